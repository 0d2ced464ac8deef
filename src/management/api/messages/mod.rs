//! Messages: publish and get as in RabbitMQ; browsing, searching and message jobs are Warren's own.
//!
//! - `payload`: message bodies and properties as JSON
//! - `publish_get`: publish and get
//! - `browse`: browse and search
//! - `jobs`: delete, move, copy, redrive

mod browse;
mod jobs;
mod payload;
mod publish_get;

use axum::Router;
use axum::routing::{get, post};

use super::super::http::{Api, ApiError, Caller};

/// Returns the routes for messages.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/exchanges/{vhost}/{name}/publish", post(publish_get::publish))
        .route("/api/queues/{vhost}/{name}/get", post(publish_get::get))
        .route("/api/queues/{vhost}/{name}/messages", get(browse::browse))
        .route("/api/queues/{vhost}/{name}/messages/search", post(browse::search))
        .route("/api/queues/{vhost}/{name}/messages/delete", post(jobs::delete))
        .route("/api/queues/{vhost}/{name}/messages/move", post(jobs::move_to))
        .route("/api/queues/{vhost}/{name}/messages/copy", post(jobs::copy_to))
        .route("/api/queues/{vhost}/{name}/messages/redrive", post(jobs::redrive))
        .route("/api/messages/search", post(browse::search_vhost))
        .route("/api/jobs", get(jobs::list))
        .route("/api/jobs/{id}", get(jobs::show).delete(jobs::cancel))
}

/// Checks that the queue exists and that the user has access to its virtual host.
fn require_queue(caller: &Caller, api: &Api, vhost: &str, queue: &str) -> Result<(), ApiError> {
    caller.require_access(api, vhost)?;
    if api.control.queue(vhost, queue).is_some() { Ok(()) } else { Err(ApiError::object_not_found()) }
}
