//! Messages: publish and get as in RabbitMQ; browsing, searching and message jobs are Warren's own.
//!
//! - `payload`: message bodies and properties as JSON
//! - `publish_get`: publish and get
//! - `routing`: the way of a message, and the messages that pass an exchange
//! - `browse`: browse and search
//! - `jobs`: delete, move, copy, redrive, release
//! - `operations`: offsets, groups, tenants, producers, and waiting messages by their ID
//! - `undeliverable`: the routes for undeliverable messages, and their groups
//! - `retained`: the retained messages of MQTT
//! - `source`: the queue or exchange in the path

mod browse;
mod jobs;
mod operations;
mod payload;
mod publish_get;
mod retained;
mod routing;
mod source;
mod undeliverable;

use axum::Router;
use axum::routing::{get, post};

use super::super::http::Api;

/// Returns the routes for messages.
pub(super) fn routes() -> Router<Api> {
    let delayed = "/api/exchanges/{vhost}/{name}/delayed";
    let queue = "/api/queues/{vhost}/{name}/messages";
    let mut router = operations::routes().merge(undeliverable::routes());
    for (last, handler) in [
        ("search", post(browse::search)),
        ("delete", post(jobs::delete)),
        ("move", post(jobs::move_to)),
        ("copy", post(jobs::copy_to)),
        ("release", post(jobs::release)),
    ] {
        // A delayed message may have one of these words as its ID.
        let or_by_id = handler.clone().merge(operations::delayed_by_id());
        router =
            router.route(&format!("{queue}/{last}"), handler).route(&format!("{delayed}/{last}"), or_by_id);
    }
    router
        .route(queue, get(browse::browse))
        .route(delayed, get(browse::browse))
        .route("/api/exchanges/{vhost}/{name}/transactions", get(browse::browse))
        .route("/api/exchanges/{vhost}/{name}/publish", post(publish_get::publish))
        .route("/api/exchanges/{vhost}/{name}/route", get(routing::route))
        .route("/api/exchanges/{vhost}/{name}/tail", get(routing::tail))
        .route("/api/queues/{vhost}/{name}/get", post(publish_get::get))
        .route("/api/queues/{vhost}/{name}/messages/redrive", post(jobs::redrive))
        .route("/api/messages/search", post(browse::search_vhost))
        .route("/api/retained/{vhost}", get(retained::list).delete(retained::delete))
        .route("/api/jobs", get(jobs::list))
        .route("/api/jobs/{id}", get(jobs::show).delete(jobs::cancel))
}
