//! Addresses of brokers: `amqp://user:password@host:port/vhost?option=value` (RabbitMQ: URI Specification).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

/// Shown instead of a password.
pub const HIDDEN_PASSWORD: &str = "****";

/// Begins the option with the password of `keyfile`.
const KEY_PASSWORD: &str = "password=";

/// User name and password of URIs that contain none.
const GUEST: &str = "guest";

/// The address of a broker, with the login and the vhost. Neither `Display` nor `Debug` shows the login.
#[derive(Clone, PartialEq, Eq)]
pub struct AmqpUri {
    without_login: String,
    is_tls: bool,
    user: Option<String>,
    password: Option<String>,
    address: Option<(String, u16)>,
    vhost: String,
    options: BTreeMap<String, String>,
}

impl AmqpUri {
    /// Parses a URI. `default_vhost` applies if it names none.
    ///
    /// # Errors
    /// The text never quotes the URI, because any part of a malformed one may be the password.
    pub fn parse(text: &str, default_vhost: &str) -> Result<Self, &'static str> {
        let (scheme, login, location) = split(text);
        let (is_tls, default_port) = match scheme {
            "amqp" => (false, 5672),
            "amqps" => (true, 5671),
            _ => return Err("it must begin with amqp:// or amqps://"),
        };
        let (user, password) = login.split_once(':').map_or((login, None), |(user, rest)| (user, Some(rest)));
        // Only the login is hidden when a URI is shown. A second URI, or a password with an unencoded `/` or `?`, would
        // put a password into the other parts.
        let (plain_user, is_blank) = (decode(user)?, |c: char| c.is_whitespace() || c.is_control());
        if location.contains('@') || location.contains("://") || text.contains(is_blank) {
            return Err(
                "use a list for several URIs, and percent-encode spaces, @, / and ? within their parts",
            );
        }
        if password.is_none() && plain_user.contains(':') {
            return Err("the colon between user and password must not be percent-encoded");
        }
        let (path, query) = location.split_once('?').unwrap_or((location, ""));
        let (address, vhost) = path.split_once('/').unwrap_or((path, ""));
        let options = query.split('&').filter_map(|option| option.split_once('='));
        let options = options.map(|(name, value)| Ok((name.to_owned(), decode(value)?)));
        let uri = Self {
            without_login: replace_key_password(&format!("{scheme}://{location}"), HIDDEN_PASSWORD),
            is_tls,
            user: Some(plain_user).filter(|user| !user.is_empty()),
            password: password.map(decode).transpose()?,
            address: (!address.is_empty()).then(|| parse_address(address, default_port)).transpose()?,
            vhost: if vhost.is_empty() { default_vhost.to_owned() } else { decode(vhost)? },
            options: options.collect::<Result<_, &'static str>>()?,
        };
        if uri.vhost.len() > 255 {
            return Err("the vhost is longer than 255 bytes");
        }
        if uri.address().is_some_and(|(host, _)| host.contains('@')) {
            return Err("the @ before the host must not be percent-encoded");
        }
        let is_misspelt = |option: &str| {
            !option.starts_with(KEY_PASSWORD)
                && option.split('=').next().is_some_and(|it| it.to_lowercase().contains("pass"))
        };
        if query.split('&').any(is_misspelt) {
            return Err("the password of a key file must be in the option password");
        }
        Ok(uri)
    }

    /// Returns the URI of a vhost of this broker.
    #[must_use]
    pub fn local(vhost: &str) -> Self {
        let (without_login, vhost) = ("amqp://".to_owned(), vhost.to_owned());
        Self {
            without_login,
            is_tls: false,
            user: None,
            password: None,
            address: None,
            vhost,
            options: BTreeMap::new(),
        }
    }

    /// Returns host and port, or `None` if the URI means this broker, as `amqp:///vhost` does.
    #[must_use]
    pub fn address(&self) -> Option<(&str, u16)> {
        self.address.as_ref().map(|(host, port)| (host.as_str(), *port))
    }

    /// Makes the URI mean this broker.
    pub fn remove_address(&mut self) {
        self.address = None;
    }

    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Returns user name and password.
    #[must_use]
    pub fn login(&self) -> (&str, &str) {
        (self.user.as_deref().unwrap_or(GUEST), self.password.as_deref().unwrap_or(GUEST))
    }

    #[must_use]
    pub fn has_password(&self) -> bool {
        self.password.is_some()
    }

    /// Returns the vhost, which has at most 255 bytes.
    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    /// Returns a query parameter.
    #[must_use]
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }
}

impl FromStr for AmqpUri {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text, "/")
    }
}

impl fmt::Display for AmqpUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.without_login)
    }
}

impl fmt::Debug for AmqpUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns a URI with [`HIDDEN_PASSWORD`] instead of its password, and of that of its key file.
#[must_use]
pub fn hide_password(uri: &str) -> String {
    let uri = &replace_key_password(uri, HIDDEN_PASSWORD);
    let (scheme, login, location) = split(uri);
    match login.split_once(':') {
        Some((user, _)) => format!("{scheme}://{user}:{HIDDEN_PASSWORD}@{location}"),
        None => uri.to_owned(),
    }
}

/// Returns the password of a URI's key file, still percent-encoded.
#[must_use]
pub fn key_password(uri: &str) -> Option<&str> {
    uri.split_once('?')?.1.rsplit('&').find_map(|option| option.strip_prefix(KEY_PASSWORD))
}

/// Replaces the password of the key file, if the URI has one.
#[must_use]
pub fn replace_key_password(uri: &str, password: &str) -> String {
    let Some((front, query)) = uri.split_once('?') else { return uri.to_owned() };
    let new = format!("{KEY_PASSWORD}{password}");
    let options: Vec<_> =
        query.split('&').map(|it| if it.starts_with(KEY_PASSWORD) { &new } else { it }).collect();
    format!("{front}?{}", options.join("&"))
}

/// Returns a URI with another vhost, which must be percent-encoded.
#[must_use]
pub fn with_vhost(uri: &str, vhost: &str) -> String {
    let (_, _, location) = split(uri);
    let from = |signs: &[char]| location.trim_start_matches(|c| !signs.contains(&c));
    let authority = uri.strip_suffix(from(&['/', '?'])).unwrap_or(uri);
    format!("{authority}/{vhost}{}", from(&['?']))
}

/// Splits a URI into the scheme, the login and the rest. Missing parts are empty.
fn split(uri: &str) -> (&str, &str, &str) {
    let (scheme, rest) = uri.split_once("://").unwrap_or(("", uri));
    match rest.split(['/', '?']).next().and_then(|authority| authority.rfind('@')) {
        Some(at) => (scheme, &rest[..at], &rest[at + 1..]),
        None => (scheme, "", rest),
    }
}

fn parse_address(address: &str, default_port: u16) -> Result<(String, u16), &'static str> {
    let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
        Some((host, port)) => (host, port.parse().map_err(|_| "the port is not a number up to 65535")?),
        None => (address, default_port),
    };
    Ok((decode(if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) })?, port))
}

fn decode(text: &str) -> Result<String, &'static str> {
    percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| "it is not valid UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parts_have_defaults() {
        let cases = [
            ("amqp://", None, ("guest", "guest"), "/"),
            ("amqp:///a%2Fb", None, ("guest", "guest"), "a/b"),
            ("amqp://ann@/v", None, ("ann", "guest"), "v"),
            ("amqps://[::1]?heartbeat=5", Some(("::1", 5671)), ("guest", "guest"), "/"),
            ("amqp://%61:p@:%2f@host:7/v", Some(("host", 7)), ("a", "p@:/"), "v"),
        ];
        for (text, address, login, vhost) in cases {
            let uri: AmqpUri = text.parse().unwrap();
            assert_eq!((uri.address(), uri.login(), uri.vhost()), (address, login, vhost), "{text}");
        }
    }

    #[test]
    fn a_uri_that_would_show_its_password_is_refused() {
        for text in [
            "amqp://a:b@one/v amqp://a:secret@two",
            "amqp://a:b@one/v,amqp://a:secret@two",
            "amqp://a:12/secret@host",
            "amqp://a:12?secret@host",
            "amqp://a%3Asecret@host",
            "amqp://a%3Asecret%40host",
            "amqp://host?Password=secret",
        ] {
            assert!(text.parse::<AmqpUri>().is_err_and(|reason| !reason.contains("secret")), "{text}");
        }
    }

    #[test]
    fn password_and_vhost_are_replaced() {
        assert_eq!(hide_password("amqp://a:b@c@host:1/v?x=@"), "amqp://a:****@host:1/v?x=@");
        assert_eq!(hide_password("amqp://host:1"), "amqp://host:1");
        let (uri, hidden) = ("amqps://host?password=secret&x=1", "amqps://host?password=****&x=1");
        assert_eq!([hide_password(uri), uri.parse::<AmqpUri>().unwrap().to_string()], [hidden; 2]);
        assert_eq!(with_vhost("amqp://a:b@host", "w"), "amqp://a:b@host/w");
        assert_eq!(with_vhost("amqps://host/v?cacertfile=/ca", "w"), "amqps://host/w?cacertfile=/ca");
    }
}
