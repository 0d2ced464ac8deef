//! Protection against web pages of other sites. A browser sends their requests to any address that it can
//! reach, also to one behind a firewall, and may add a stored login.
//!
//! A page may send a few simple requests to every server. Before all others, browsers ask the server (CORS preflight), and
//! this one never agrees. Simple requests of other sites are rejected here.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Method, Request, Uri, header};

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// Returns whether a page of another site may have sent the request without the consent of this server.
/// Programs that are no browsers send neither `Sec-Fetch-Site` nor `Origin`.
pub(super) fn is_cross_site(request: &Request<Body>) -> bool {
    let headers = request.headers();
    // The page has to log in with AMQP, so it cannot use a stored login.
    if super::websocket::wants_amqp(headers) {
        return false;
    }
    match text(headers, &FETCH_SITE) {
        Some("same-origin" | "none") => false,
        Some(_) => !is_link(request),
        // Browsers do not send this header over plain HTTP. Then the host of the page is compared, unless the
        // browser has asked before the request: a reverse proxy may have changed `Host`.
        None => is_simple(request) && has_other_origin(headers),
    }
}

/// Returns whether the user has followed a link or entered the address.
fn is_link(request: &Request<Body>) -> bool {
    [Method::GET, Method::HEAD].contains(request.method())
        && text(request.headers(), &FETCH_MODE) == Some("navigate")
}

/// Returns whether browsers send such a request without asking the server.
fn is_simple(request: &Request<Body>) -> bool {
    let content_type = text(request.headers(), &header::CONTENT_TYPE).unwrap_or_default();
    [Method::GET, Method::HEAD, Method::POST].contains(request.method())
        && !content_type.trim_start().to_ascii_lowercase().starts_with("application/json")
}

fn has_other_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let origin = Uri::try_from(origin.as_bytes()).ok();
    let host = text(headers, &header::HOST);
    !origin
        .as_ref()
        .and_then(Uri::authority)
        .is_some_and(|origin| host.is_some_and(|host| origin.as_str().eq_ignore_ascii_case(host)))
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a request from its method and headers, such as `POST host: a origin: http://a`.
    fn request(text: &str) -> Request<Body> {
        let mut words = text.split(' ');
        let mut request = Request::builder().method(words.next().unwrap());
        while let (Some(name), Some(value)) = (words.next(), words.next()) {
            request = request.header(name.trim_end_matches(':'), value);
        }
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn simple_requests_of_other_sites_are_recognized() {
        let accepted = [
            "GET",
            "POST host: mq:15672",
            "POST host: mq:15672 content-type: application/x-www-form-urlencoded",
            "POST host: mq:15672 origin: http://MQ:15672",
            "POST host: mq.example origin: https://mq.example sec-fetch-site: same-origin",
            "POST host: 10.0.0.1:15672 origin: https://mq.example sec-fetch-site: same-origin",
            "POST host: 10.0.0.1:15672 origin: http://mq.example content-type: application/json",
            "DELETE host: 10.0.0.1:15672 origin: http://mq.example",
            "GET host: mq sec-fetch-site: none sec-fetch-mode: navigate",
            "GET host: mq sec-fetch-site: cross-site sec-fetch-mode: navigate",
            "GET host: mq origin: https://app.example sec-fetch-site: cross-site upgrade: websocket \
             sec-websocket-protocol: amqp",
        ];
        for text in accepted {
            assert!(!is_cross_site(&request(text)), "{text}");
        }
        let rejected = [
            "POST host: mq:15672 origin: http://evil.example",
            "POST host: mq:15672 origin: http://mq:8080 content-type: text/plain",
            "POST host: mq:15672 origin: null content-type: multipart/form-data",
            "POST host: mq origin: http://evil.example sec-fetch-site: cross-site sec-fetch-mode: navigate",
            "PUT host: mq sec-fetch-site: cross-site content-type: application/json",
            "GET host: localhost:15672 sec-fetch-site: same-site sec-fetch-mode: no-cors",
        ];
        for text in rejected {
            assert!(is_cross_site(&request(text)), "{text}");
        }
    }
}
