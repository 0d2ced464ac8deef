//! The HTTP API while the node converts the data of an earlier release. Its queues do not run, so the API offers only what an
//! operator needs to find a missing member and to remove a lost one.

use axum::Router;
use axum::body::Body;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use hyper::Request;

use crate::health::ALIVE;
use crate::http::ApiError;

const PATHS: [&str; 5] =
    [ALIVE, "/api/cluster", "/api/cluster/status", "/api/cluster/forget", "/api/cluster/continue-alone"];

pub(super) fn limit(routes: Router) -> Router {
    routes.layer(from_fn(refuse_other_paths))
}

/// The refusal precedes the login, so it names no node.
async fn refuse_other_paths(request: Request<Body>, next: Next) -> Response {
    if PATHS.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let reason = "the node is converting the data of an earlier release; `warren cluster status` shows what it waits for";
    ApiError::unavailable(reason).into_response()
}
