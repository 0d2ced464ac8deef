//! Broker addresses: `amqp://user:password@host:port/vhost`.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

/// The address of a broker, the login and the virtual host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uri {
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) vhost: String,
}

impl Uri {}

/// Shows host and port only, because the password must stay hidden.
impl fmt::Display for Uri {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            return write!(to, "[{}]:{}", self.host, self.port);
        }
        write!(to, "{}:{}", self.host, self.port)
    }
}

impl FromStr for Uri {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rest = text.strip_prefix("amqp://").ok_or("expected a URI that starts with amqp://")?;
        let (authority, vhost) = rest.split_once('/').map_or((rest, None), |(a, v)| (a, Some(v)));
        let (login, address) = authority.rsplit_once('@').unwrap_or(("guest:guest", authority));
        let (user, password) =
            login.split_once(':').ok_or("the password is missing, expected USER:PASSWORD@")?;
        let (host, port) = host_and_port(address)?;
        Ok(Self {
            user: decoded(user)?,
            password: decoded(password)?,
            host: host.to_owned(),
            port,
            vhost: decoded(vhost.filter(|name| !name.is_empty()).unwrap_or("/"))?,
        })
    }
}

fn host_and_port(address: &str) -> Result<(&str, u16), String> {
    let (host, port) = match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, "5672"),
        Some((host, rest)) => (host, rest.strip_prefix(':').ok_or("the port is missing")?),
        None => address.split_once(':').unwrap_or((address, "5672")),
    };
    let host = if host.is_empty() { "localhost" } else { host };
    Ok((host, port.parse().map_err(|_| format!("'{port}' is not a port"))?))
}

/// Decodes percent-encoded characters.
fn decoded(text: &str) -> Result<String, &'static str> {
    // The decoder would keep an invalid sequence as it is.
    let is_valid = |part: &str| part.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_valid) {
        return Err("expected two hexadecimal digits after %");
    }
    percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| "the URI is not valid UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parts_have_defaults() {
        let full: Uri = "amqp://ann:s%40lt@broker:1234/a%2fb".parse().unwrap();
        assert_eq!((full.user.as_str(), full.password.as_str()), ("ann", "s@lt"));
        assert_eq!((full.host.as_str(), full.port, full.vhost.as_str()), ("broker", 1234, "a/b"));
        let short: Uri = "amqp://127.0.0.1".parse().unwrap();
        assert_eq!((short.user.as_str(), short.password.as_str()), ("guest", "guest"));
        assert_eq!((short.host.as_str(), short.port, short.vhost.as_str()), ("127.0.0.1", 5672, "/"));
        assert_eq!("amqp://[::1]:7".parse::<Uri>().unwrap().to_string(), "[::1]:7");
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for text in
            ["127.0.0.1", "amqp://h:port", "amqp://guest@h", "amqp://h/%2", "amqp://h/%zz", "amqp://h/%+5"]
        {
            assert!(text.parse::<Uri>().is_err(), "{text}");
        }
    }
}
