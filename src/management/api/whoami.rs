//! The current user, and information about this API.

use axum::Router;
use axum::response::Response;
use axum::routing::get;
use serde::Serialize;
use serde_json::json;

use crate::management::http::{Api, Caller, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/whoami", get(whoami))
        .route("/api/extensions", get(extensions))
        .route("/api/auth", get(auth))
}

#[derive(Serialize)]
struct CurrentUser<'a> {
    name: &'a str,
    tags: &'a [String],
}

async fn whoami(caller: Caller) -> Response {
    reply::json(&CurrentUser { name: caller.name(), tags: &caller.identity.tags })
}

/// Returns the scripts of RabbitMQ's web UI extensions.
async fn extensions(_: Caller) -> Response {
    reply::json(&json!([{"javascript": "dispatcher.js"}]))
}

/// Returns the OAuth 2.0 settings for web UIs. Needs no login.
async fn auth() -> Response {
    reply::json(
        &json!({"oauth_enabled": false, "enable_uaa": false, "uaa_client_id": "", "uaa_location": ""}),
    )
}
