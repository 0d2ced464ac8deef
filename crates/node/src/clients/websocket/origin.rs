//! Recognises web pages of other hosts, so that they cannot log in as a user that is restricted to this machine.
//!
//! A browser lets each page open WebSockets to any address that it can reach. The owner of a public name can also point it to
//! this machine after the page was loaded (DNS rebinding); the browser then takes this server for the page's own. Such pages
//! know only the password of the default user.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderMap, Uri, header};

/// Returns whether the client has addressed this server by a name that may belong to a public domain.
#[must_use]
pub fn has_public_host(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else { return false };
    Authority::try_from(host.as_bytes()).map_or(true, |host| is_public_name(host.host()))
}

/// Returns whether the request comes from a web page that may not be from this machine. Browsers allow each
/// page to open WebSockets to any host and report its origin (RFC 6455, section 10.2).
#[must_use]
pub fn is_from_foreign_page(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return has_public_host(headers) };
    let origin = Uri::try_from(origin.as_bytes()).ok();
    let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    match (origin.as_ref().and_then(Uri::host), &host) {
        (Some(origin), Some(host)) => !origin.eq_ignore_ascii_case(host.host()) || !is_loopback(origin),
        _ => true,
    }
}

/// Returns whether a host name can belong to a public domain. Addresses and names without a dot cannot.
fn is_public_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    name.contains('.') && !name.ends_with(".localhost") && address(&name).is_none()
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || address(host).is_some_and(|address| address.to_canonical().is_loopback())
}

fn address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_host(host: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::HOST, host.parse().unwrap())])
    }

    #[test]
    fn only_names_with_a_dot_can_be_public() {
        for private in
            ["localhost:15672", "127.0.0.1", "[::1]:15672", "10.1.2.3:1", "rabbitmq", "mq.localhost"]
        {
            assert!(!has_public_host(&with_host(private)), "{private}");
        }
        for public in ["evil.example:15672", "127.0.0.1.evil.example", "evil.example."] {
            assert!(has_public_host(&with_host(public)), "{public}");
        }
        assert!(!has_public_host(&HeaderMap::new()));
    }

    #[test]
    fn only_pages_from_the_requested_loopback_host_are_trusted() {
        let cases = [
            ("localhost:15672", None, false),
            ("localhost:15672", Some("http://localhost:15672"), false),
            ("localhost:15672", Some("http://LOCALHOST:3000"), false),
            ("[::1]:15672", Some("https://[::1]"), false),
            ("127.0.0.1:15672", Some("http://127.0.0.1:15672"), false),
            ("127.0.0.1:15672", Some("http://localhost:15672"), true),
            ("evil.example:15672", None, true),
            ("evil.example:15672", Some("http://evil.example:15672"), true),
            ("127.0.0.1.evil.example", Some("http://127.0.0.1.evil.example"), true),
            ("localhost:15672", Some("https://evil.example"), true),
            ("localhost:15672", Some("https://localhost.evil.example"), true),
            ("localhost:15672", Some("null"), true),
            ("localhost:15672", Some("file://"), true),
            ("", Some("http://localhost"), true),
        ];
        for (host, origin, expected) in cases {
            let mut headers = with_host(host);
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, origin.parse().unwrap());
            }
            assert_eq!(is_from_foreign_page(&headers), expected, "{host} {origin:?}");
        }
    }
}
