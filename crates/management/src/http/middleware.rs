//! Processing that applies to all requests.

use std::str;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use hyper::header::{self, AUTHORIZATION, CACHE_CONTROL, HeaderValue, ORIGIN, VARY};
use hyper::service::Service;
use hyper::{Method, Request, StatusCode, Uri};
use hyper_util::service::TowerToHyperService;
use warren_server::{Control, OUTDATED};

use super::error::ApiError;
use super::web_pages::is_cross_site;
use super::{Api, CallerCell, Peer};

/// Maximum time for a response. The largest import of definitions needs a fraction of it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// Resources that a page from this server may load. This limits the damage of injected text.
const CONTENT_SECURITY_POLICY: &str = "default-src 'self'; connect-src 'self' ws: wss:; img-src 'self' data:; \
                      style-src 'self' 'unsafe-inline'; object-src 'none'; frame-ancestors 'none'";

/// Handles a request, whose path may begin with `path_prefix`.
pub(crate) async fn handle_request(
    router: TowerToHyperService<Router>,
    path_prefix: &str,
    request: Request<Body>,
) -> Response {
    let method = request.method().clone();
    if !is_supported(&method) {
        return StatusCode::NOT_IMPLEMENTED.into_response();
    }
    if is_cross_site(&request) {
        let origin = request.headers().get(ORIGIN);
        let peer = request.extensions().get::<Peer>().map(|peer| peer.address);
        tracing::info!(?peer, ?origin, "rejected a request from a web page of another site");
        return ApiError::cross_site().into_response();
    }
    // The web UI names its files relative to its page, so that address must end with a slash.
    if !path_prefix.is_empty() && request.uri().path() == path_prefix {
        return Redirect::temporary(&format!("{path_prefix}/")).into_response();
    }
    let mut request = match normalize(request, path_prefix) {
        Ok(request) => request,
        Err(StatusCode::NOT_FOUND) => return ApiError::object_not_found().into_response(),
        Err(status) => return status.into_response(),
    };
    let is_api = request.uri().path().starts_with("/api/");
    let caller_cell = CallerCell::default();
    request.extensions_mut().insert(caller_cell.clone());
    let Ok(result) = tokio::time::timeout(RESPONSE_TIMEOUT, router.call(request)).await else {
        return ApiError::unavailable("the request timed out").into_response();
    };
    let Ok(mut response) = result;
    if response.status() == StatusCode::METHOD_NOT_ALLOWED && method == Method::OPTIONS {
        *response.status_mut() = StatusCode::OK;
    }
    add_headers(&mut response, is_api);
    caller_cell.hold_until_sent(response)
}

/// Keeps the requests of one user from delaying probes and other users. There are only two threads for HTTP, and a list
/// of a million bindings occupies one for seconds.
pub(crate) async fn share_threads(
    State(control): State<Control>,
    request: Request<Body>,
    next: Next,
) -> Response {
    let cell = request.extensions().get::<CallerCell>().cloned().unwrap_or_default();
    cell.run_in_turns(next.run(request), control.has_large_vhosts()).await
}

/// Turns 404 and 401 into 503 while this node is not up to date. The object, the user or the permission may have been
/// created through another node, and tools take both statuses for final: one would create the object a second time.
pub(crate) async fn doubt_refusals(State(api): State<Api>, request: Request<Body>, next: Next) -> Response {
    let is_in_doubt = request.uri().path().starts_with("/api/") && !api.control.cluster().is_up_to_date();
    let has_login = request.headers().contains_key(AUTHORIZATION);
    let response = next.run(request).await;
    let status = response.status();
    if is_in_doubt && (status == StatusCode::NOT_FOUND || status == StatusCode::UNAUTHORIZED && has_login) {
        return ApiError::unavailable(OUTDATED).into_response();
    }
    response
}

fn is_supported(method: &Method) -> bool {
    [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::DELETE, Method::OPTIONS, Method::PATCH]
        .contains(method)
}

/// Removes the prefix and trailing slashes from the path, and checks its escape sequences.
fn normalize(mut request: Request<Body>, prefix: &str) -> Result<Request<Body>, StatusCode> {
    let path = request.uri().path();
    if !is_utf8_path(path)? {
        return Err(StatusCode::NOT_FOUND);
    }
    let below = path.strip_prefix(prefix).filter(|rest| rest.starts_with('/'));
    let trimmed = below.unwrap_or(path).trim_end_matches('/');
    if path.len() > 1 && trimmed != path {
        let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
        let uri = format!("{}{query}", if trimmed.is_empty() { "/" } else { trimmed });
        *request.uri_mut() = Uri::try_from(uri).map_err(|_| StatusCode::BAD_REQUEST)?;
    }
    Ok(request)
}

/// Returns whether the decoded path is valid UTF-8.
fn is_utf8_path(path: &str) -> Result<bool, StatusCode> {
    let begins_with_byte = |part: &str| part.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !path.split('%').skip(1).all(begins_with_byte) {
        return Err(StatusCode::BAD_REQUEST);
    }
    Ok(percent_encoding::percent_decode_str(path).decode_utf8().is_ok())
}

fn add_headers(response: &mut Response, is_api: bool) {
    let headers = response.headers_mut();
    if is_api {
        headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache"));
        headers.insert(VARY, HeaderValue::from_static("accept, accept-encoding, origin"));
    }
    // The web UI sets a stricter policy.
    headers
        .entry(header::CONTENT_SECURITY_POLICY)
        .or_insert(HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path_of(path: &str) -> Result<String, StatusCode> {
        let request = Request::builder().uri(path).body(Body::empty()).unwrap();
        normalize(request, "/mq").map(|request| request.uri().to_string())
    }

    #[test]
    fn trailing_slashes_are_ignored() {
        assert_eq!(path_of("/api/queues/?a=b/"), Ok("/api/queues?a=b/".to_owned()));
        assert_eq!(path_of("/api/queues/%2F//"), Ok("/api/queues/%2F".to_owned()));
        assert_eq!(path_of("/"), Ok("/".to_owned()));
    }

    #[test]
    fn the_prefix_is_optional_and_ends_at_a_slash() {
        for (path, routed) in
            [("/mq/api/queues?a=b", "/api/queues?a=b"), ("/mq/", "/"), ("/mqtt/x", "/mqtt/x")]
        {
            assert_eq!(path_of(path), Ok(routed.to_owned()));
        }
    }

    #[test]
    fn escape_sequences_must_be_valid_utf8() {
        assert_eq!(path_of("/api/queues/%zz"), Err(StatusCode::BAD_REQUEST));
        assert_eq!(path_of("/api/queues/%2"), Err(StatusCode::BAD_REQUEST));
        assert_eq!(path_of("/api/queues/%+1"), Err(StatusCode::BAD_REQUEST));
        assert_eq!(path_of("/api/queues/%ff"), Err(StatusCode::NOT_FOUND));
        assert!(path_of("/api/queues/%C3%A4").is_ok());
    }
}
