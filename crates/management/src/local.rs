//! The paths that only the control socket has. The listeners for TCP get a router without them, so no login or tag can
//! reach them: one would let a stolen password stop the node, the other would test passwords without any delay.

use std::sync::Arc;

use axum::Router;
use axum::routing::post;
use tokio::sync::Notify;

use crate::http::{Administrator, Api, ApiResult, Body, reply};

/// Returns the routes. `stop` is notified when the node shall stop.
pub(super) fn routes(stop: Arc<Notify>) -> Router<Api> {
    let request_stop = move |_: Administrator| async move {
        stop.notify_one();
        reply::no_content()
    };
    Router::new()
        .route("/api/local/stop", post(request_stop))
        .route("/api/local/authenticate", post(authenticate))
}

/// Answers `true` if the user exists and has the password, whatever its tags.
async fn authenticate(caller: Administrator, body: Body) -> ApiResult {
    let (user, password) =
        (body.text("user")?.unwrap_or_default(), body.text("password")?.unwrap_or_default());
    Ok(reply::json(&caller.control.has_login(user, password).await))
}
