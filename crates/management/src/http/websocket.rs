//! AMQP over WebSocket. A WebSocket request with the subprotocol `amqp` on any path opens an AMQP connection
//! in binary messages.

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use warren_platform::task;
use warren_server::websocket::{accept_key, has_token, is_from_foreign_page};

use super::{Api, ApiError, Peer};

const SUBPROTOCOL: &str = "amqp";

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
    let Some(accept) = accept_key(request.method(), request.headers()) else {
        return ApiError::bad_request("not a WebSocket request of version 13").into_response();
    };
    let may_be_foreign_page = is_from_foreign_page(request.headers());
    let upgrade = hyper::upgrade::on(&mut request);
    // AMQP connections must not wait for HTTP requests.
    let threads = api.amqp_threads.clone();
    threads.spawn(task::adopt(async move {
        match upgrade.await {
            Ok(stream) => {
                api.control.serve_websocket(TokioIo::new(stream), peer.address, may_be_foreign_page).await;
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
