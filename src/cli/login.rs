//! Chooses the address of a command and the credentials that are sent to it.
//!
//! A password or token that is stored goes only to the address that it was stored for. Otherwise one `--node` in a pasted
//! command, or a typing error, would hand the login of an administrator to a stranger.
//!
//! | Password or token in | Is stored for |
//! |---|---|
//! | an option | nothing: the user has chosen it for this command |
//! | the environment | `WARREN_NODE`, or else the file's `node`; without both, it goes to any address |
//! | the file | the file's `node`, or else `WARREN_NODE`, or else the default address |
//!
//! This is the only place that reads stored credentials, and a client sends them to no other address: it follows no
//! redirect, and uses no address from a response.

use ureq::http::Uri;

use super::access::Target;
use super::error::CliError;

const DEFAULT_NODE: &str = "http://127.0.0.1:15672";
/// The default of both user and password.
const GUEST: &str = "guest";

/// The settings of the options, the environment or the file.
#[derive(Default)]
pub(super) struct Source {
    pub(super) node: Option<String>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) token: Option<String>,
}

impl Source {
    pub(super) fn is_empty(&self) -> bool {
        self.node.is_none() && self.user.is_none() && !self.has_secret()
    }

    fn has_secret(&self) -> bool {
        self.password.is_some() || self.token.is_some()
    }
}

/// Fails if the only credentials are stored for another address, unless `sends_anywhere` is set. Continuing as guest would
/// hide that the command does not run as the user that the operator expects.
pub(super) fn choose(
    options: &Source,
    environment: &Source,
    file: &Source,
    sends_anywhere: bool,
) -> Result<Target, CliError> {
    let (in_environment, in_file) = (environment.node.as_deref(), file.node.as_deref());
    let node = base_url(options.node.as_deref().or(in_environment).or(in_file).unwrap_or(DEFAULT_NODE));
    let sources = [
        (options, None),
        (environment, in_environment.or(in_file)),
        (file, in_file.or(in_environment).or(Some(DEFAULT_NODE))),
    ];
    let (mut allowed, mut withheld_for) = (Vec::new(), None);
    for (source, stored_for) in sources.into_iter().filter(|(source, _)| source.has_secret()) {
        match stored_for.map(base_url).filter(|own| !sends_anywhere && !is_same_address(own, &node)) {
            Some(other) => withheld_for = withheld_for.or(Some(other)),
            None => allowed.push(source),
        }
    }
    if let Some(other) = withheld_for.filter(|_| allowed.is_empty()) {
        return Err(CliError::usage(format!(
            "the stored login is for {other}, so nothing was sent to {node}. If you trust that address, add \
             --send-stored-login, or give a login for it with --user and --password, or with WARREN_NODE, WARREN_USER and \
             WARREN_PASSWORD."
        )));
    }
    let user = sources.iter().find_map(|(source, _)| source.user.as_deref());
    let password = allowed.iter().find_map(|source| source.password.as_deref());
    Ok(Target {
        node,
        socket: None,
        user: user.unwrap_or(GUEST).to_owned(),
        password: password.unwrap_or(GUEST).to_owned(),
        token: allowed.iter().find_map(|source| source.token.clone()),
        authorities: None,
    })
}

/// Returns an address with a scheme, and without `/api`.
fn base_url(address: &str) -> String {
    let scheme = if address.contains("://") { "" } else { "http://" };
    format!("{scheme}{}", address.trim_end_matches('/').trim_end_matches("/api"))
}

/// Compares URLs as the HTTP client reads them. The scheme counts, so that a password for `https://` is never sent in the
/// clear, and so does the path, by which a proxy may choose among brokers.
fn is_same_address(one: &str, other: &str) -> bool {
    let parts = |url: &str| {
        let uri: Uri = url.parse().ok()?;
        let scheme = uri.scheme_str()?.to_ascii_lowercase();
        let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
        Some((scheme, uri.host()?.to_ascii_lowercase(), port, uri.path().to_owned()))
    };
    one == other || parts(one).is_some_and(|one| Some(one) == parts(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the node and the password, each empty if it is not set.
    fn source((node, password): (&str, &str)) -> Source {
        let [node, password] = [node, password].map(|text| (!text.is_empty()).then(|| text.to_owned()));
        Source { node, password, ..Source::default() }
    }

    #[test]
    fn a_stored_password_goes_only_to_its_address() {
        const NONE: (&str, &str) = ("", "");
        // The options, the environment, the file, and the password that is sent.
        let cases = [
            (("b", ""), NONE, NONE, Some("guest")),
            (("b", ""), ("", "env"), NONE, Some("env")),
            (("b", ""), ("a", "env"), NONE, None),
            (("b", ""), ("", "env"), ("a", ""), None),
            (("b", ""), NONE, ("a", "file"), None),
            (("b", ""), NONE, ("", "file"), None),
            (NONE, ("b", ""), ("a", "file"), None),
            (NONE, ("b", ""), ("", "file"), Some("file")),
            (NONE, NONE, ("", "file"), Some("file")),
            (NONE, ("", "env"), ("a", "file"), Some("env")),
            (("b", ""), ("a", "env"), ("b", "file"), Some("file")),
            (("b", "option"), ("a", "env"), ("a", "file"), Some("option")),
            (("http://A:80/api/", ""), ("a", "env"), NONE, Some("env")),
            (("a:1", ""), ("a:2", "env"), NONE, None),
            (("a:1@b", ""), ("a:1", "env"), NONE, None),
            (("a:1/other", ""), ("a:1", "env"), NONE, None),
            (("http://a:1", ""), ("https://a:1", "env"), NONE, None),
        ];
        for case @ (options, environment, file, expected) in cases {
            let sent = |anywhere| choose(&source(options), &source(environment), &source(file), anywhere);
            assert_eq!(sent(false).ok().map(|target| target.password).as_deref(), expected, "{case:?}");
            assert!(sent(true).is_ok(), "{case:?}");
        }
    }

    #[test]
    fn a_stored_token_does_not_join_the_password_for_another_address() {
        let file = Source { token: Some("token".to_owned()), ..source(("a", "")) };
        let token = |options| choose(&source(options), &Source::default(), &file, false).map(|it| it.token);
        assert_eq!(token(("a", "")).unwrap().as_deref(), Some("token"));
        assert_eq!(token(("b", "option")).unwrap(), None);
        assert!(token(("b", "")).is_err());
    }
}
