//! Endpoints for features that Warren does not have or that are always enabled, so that monitoring tools
//! work.

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{delete, get, post, put};
use serde::Serialize;
use serde_json::json;

use crate::http::{Administrator, Api, ApiError, ApiResult, Caller, Monitoring, reply};

/// Lists that are always empty, because Warren has no stream protocol or traces.
const EMPTY: [&str; 10] = [
    "/api/stream/connections",
    "/api/stream/connections/{vhost}",
    "/api/stream/consumers",
    "/api/stream/consumers/{vhost}",
    "/api/stream/publishers",
    "/api/stream/publishers/{vhost}",
    "/api/traces",
    "/api/trace-files",
    "/api/deprecated-features",
    "/api/deprecated-features/used",
];

/// RabbitMQ's feature flags that clients check. All of them are always enabled.
const FLAGS: [(&str, &str); 18] = [
    ("classic_mirrored_queue_version", "Support setting version for classic mirrored queues"),
    ("drop_unroutable_metric", "Count unroutable publishes to be dropped in stats"),
    ("empty_basic_get_metric", "Count AMQP `basic.get` on empty queues in stats"),
    (
        "implicit_default_bindings",
        "Default bindings are now implicit, instead of being stored in the database",
    ),
    ("maintenance_mode_status", "Maintenance mode status"),
    ("quorum_queue", "Support queues of type `quorum`"),
    ("user_limits", "Configure connection and channel limits for a user"),
    ("virtual_host_metadata", "Virtual host metadata (description, tags, etc)"),
    ("direct_exchange_routing_v2", "v2 direct exchange routing implementation"),
    ("stream_queue", "Support queues of type `stream`"),
    ("stream_filtering", "Consumers of streams can filter messages"),
    ("stream_single_active_consumer", "Single active consumer for streams"),
    ("detailed_queues_endpoint", "The HTTP API lists queues with all details at `/api/queues/detailed`"),
    ("khepri_db", "Declarations are replicated with Raft and need a majority, as with Khepri"),
    ("rabbitmq_4.0.0", "Behaviour of RabbitMQ 4.0"),
    ("rabbitmq_4.1.0", "Behaviour of RabbitMQ 4.1"),
    ("rabbitmq_4.2.0", "Behaviour of RabbitMQ 4.2"),
    ("rabbitmq_4.3.0", "Behaviour of RabbitMQ 4.3"),
];

pub(super) fn routes() -> Router<Api> {
    let lists = EMPTY.iter().fold(Router::new(), |router, path| router.route(path, get(empty_list)));
    lists
        .route("/api/extensions", get(extensions))
        .route("/api/feature-flags", get(flags))
        .route("/api/feature-flags/{name}/enable", put(enable))
        .route("/api/rebalance/queues", post(rebalance))
        .route("/api/reset", delete(reset))
        .route("/api/reset/{node}", delete(reset_node))
}

async fn empty_list(_: Caller) -> Response {
    reply::json(&json!([]))
}

/// Returns the scripts of RabbitMQ's web UI extensions.
async fn extensions(_: Caller) -> Response {
    reply::json(&json!([{"javascript": "dispatcher.js"}]))
}

#[derive(Serialize)]
struct Flag {
    name: &'static str,
    desc: &'static str,
    doc_url: &'static str,
    state: &'static str,
    stability: &'static str,
    provided_by: &'static str,
}

async fn flags(_: Caller) -> Response {
    let flag = |(name, desc)| Flag {
        name,
        desc,
        doc_url: "",
        state: "enabled",
        stability: "stable",
        provided_by: "rabbit",
    };
    reply::json(&FLAGS.map(flag))
}

async fn enable(_: Administrator, Path(name): Path<String>) -> ApiResult {
    if name == "all" || FLAGS.iter().any(|(flag, _)| *flag == name) {
        return Ok(reply::no_content());
    }
    Err(ApiError::bad_request("unsupported"))
}

/// Leaders are always balanced automatically.
async fn rebalance(_: Administrator) -> Response {
    reply::no_content()
}

/// RabbitMQ can reset its statistics. Warren's are counters, which clients compare over time, so they stay.
async fn reset(_: Administrator) -> Response {
    reply::no_content()
}

async fn reset_node(State(api): State<Api>, _: Monitoring, Path(node): Path<String>) -> ApiResult {
    if node == api.config.node.name { Ok(reply::no_content()) } else { Err(ApiError::object_not_found()) }
}
