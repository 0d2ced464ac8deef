//! AMQP over WebSocket. A WebSocket request with the subprotocol `amqp` on any path opens an AMQP connection
//! in binary messages.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper_util::rt::TokioIo;
use warren_machine::task;

use super::web_pages::is_from_foreign_page;
use super::websocket_stream::WebSocketStream;
use super::{Api, ApiError, Peer};

const SUBPROTOCOL: &str = "amqp";
/// Appended to the key of the client (RFC 6455, section 1.3).
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Handles requests for AMQP over WebSocket and passes on all others.
pub(crate) async fn amqp_over_websocket(
    State(api): State<Api>,
    mut request: Request,
    next: Next,
) -> Response {
    let peer = request.extensions().get::<Peer>().copied();
    let Some(peer) = peer.filter(|_| wants_amqp(request.headers())) else {
        return next.run(request).await;
    };
    let Some(accept) = accept_key(&request) else {
        return ApiError::bad_request("not a WebSocket request of version 13").into_response();
    };
    let may_be_foreign_page = is_from_foreign_page(request.headers());
    let upgrade = hyper::upgrade::on(&mut request);
    // AMQP connections must not wait for HTTP requests.
    let threads = api.amqp_threads.clone();
    threads.spawn(task::adopt(async move {
        match upgrade.await {
            Ok(stream) => {
                let stream = WebSocketStream::new(TokioIo::new(stream));
                api.control.serve_stream(stream, peer.address, may_be_foreign_page).await;
            }
            Err(error) => tracing::debug!(peer = %peer.address, %error, "WebSocket failed"),
        }
    }));
    let headers = [
        (header::CONNECTION, HeaderValue::from_static("upgrade")),
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(SUBPROTOCOL)),
        (header::SEC_WEBSOCKET_ACCEPT, accept),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Returns whether a request asks for AMQP over WebSocket.
pub(super) fn wants_amqp(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE) && has_token(headers, &header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL)
}

/// Returns the response to the client's key, or `None` if the request is no valid handshake.
fn accept_key(request: &Request) -> Option<HeaderValue> {
    let headers = request.headers();
    let is_valid = request.method() == Method::GET
        && has_token(headers, &header::CONNECTION, "upgrade")
        && has_token(headers, &header::UPGRADE, "websocket")
        && has_token(headers, &header::SEC_WEBSOCKET_VERSION, "13");
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_valid)?;
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX.as_bytes()].concat());
    HeaderValue::try_from(STANDARD.encode(hash)).ok()
}

/// Returns whether a header contains a word, in a list separated by commas.
fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|text| text.split(',')).any(|part| part.trim().eq_ignore_ascii_case(token))
}
