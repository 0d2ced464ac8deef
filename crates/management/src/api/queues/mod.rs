//! Queues: list, show, declare, delete, purge, pause and resume.

mod quorum;
mod row;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{delete, get, post, put};
use serde_json::{Value, json};
use warren_core::broker::topology::QueueEntry;
use warren_node::QueueSpec;
use warren_node::statistics::HistoryOf;

use super::numbers::{Histories, reply_with_histories};
use super::rights::Rights;
use crate::http::{
    Api, ApiError, ApiResult, Body, Caller, ListQuery, ListScope, ObjectPath, Parameters, reply,
};
use crate::json::table_from_json;
use row::{BasicRow, Row};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/queues", get(list))
        .route("/api/queues/detailed", get(list))
        .route("/api/queues/{vhost}", get(list))
        .route("/api/queues/{vhost}/{queue}", get(show).put(declare).delete(remove))
        .route("/api/queues/{vhost}/{queue}/contents", delete(purge))
        .route("/api/queues/{vhost}/{queue}/actions", post(mirror_action))
        .route("/api/queues/{vhost}/{queue}/pause", put(set_paused::<true>))
        .route("/api/queues/{vhost}/{queue}/resume", put(set_paused::<false>))
        .route("/api/queues/quorum/{vhost}/{queue}/status", get(quorum::status))
        .route("/api/queues/quorum/{vhost}/{queue}/replicas/add", post(quorum::reject_placement))
        .route("/api/queues/quorum/{vhost}/{queue}/replicas/delete", delete(quorum::reject_placement))
        .route("/api/queues/quorum/replicas/on/{node}/grow", post(quorum::reject_placement))
        .route("/api/queues/quorum/replicas/on/{node}/shrink", delete(quorum::reject_placement))
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let (control, vhosts) = (&scope.caller.control, scope.vhosts());
    let mut all = control.statistics().queue_list(scope.vhost.as_deref()).await;
    all.retain(|queue| vhosts.contains(&queue.entry.vhost));
    let now_ms = control.now_ms();
    if !query.parameters.is_set("disable_stats") {
        let rows = all.into_iter().map(|queue| Row::new(queue, now_ms)).collect();
        return reply_with_histories(control, &query, rows).await;
    }
    let with_totals = query.parameters.is_set("enable_queue_totals");
    query.reply(all.into_iter().map(|queue| BasicRow { queue, with_totals }).collect())
}

/// Returns a queue if the caller may access its vhost.
pub(super) fn require_queue(caller: &Caller, vhost: &str, name: &str) -> Result<Arc<QueueEntry>, ApiError> {
    caller.require_access(vhost)?;
    caller.control.topology().queue(vhost, name).cloned().ok_or_else(ApiError::object_not_found)
}

async fn show(caller: Caller, Path((vhost, name)): ObjectPath, query: ListQuery) -> ApiResult {
    caller.require_visible(&vhost)?;
    let detail = caller.control.statistics().queue_detail(&vhost, &name).await;
    let detail = detail.ok_or_else(ApiError::object_not_found)?;
    let history_of = HistoryOf::Queue(detail.queue.entry.id.0);
    let histories = Histories::fetch(&caller.control, history_of, &query.parameters).await;
    Ok(query.reply_one(&Row::with_detail(detail, histories, caller.control.now_ms())))
}

async fn declare(
    State(api): State<Api>,
    caller: Caller,
    Path((vhost, name)): ObjectPath,
    body: Body,
) -> ApiResult {
    caller.require_access_to_create(&vhost)?;
    let arguments = Value::Object(body.object("arguments")?);
    let spec = QueueSpec {
        durable: body.boolean("durable")?,
        auto_delete: body.boolean("auto_delete")?,
        arguments: table_from_json(&arguments).map_err(ApiError::bad_request)?,
    };
    body.boolean("exclusive")?;
    if let Some(node) = body.text("node")?.filter(|node| *node != api.config.node.name) {
        return Err(ApiError::bad_request(format!("Node {node} could not be contacted")));
    }
    Rights::new(&caller, &vhost).declare_queue(&name, &spec.arguments)?;
    Ok(reply::put(caller.control.apply(spec.declare(&vhost, &name)).await?))
}

async fn remove(caller: Caller, Path((vhost, name)): ObjectPath, parameters: Parameters) -> ApiResult {
    require_queue(&caller, &vhost, &name)?;
    Rights::new(&caller, &vhost).configure_queue(&name)?;
    let (if_unused, if_empty) = (parameters.is_set("if-unused"), parameters.is_set("if-empty"));
    caller.control.delete_queue(&vhost, &name, if_unused, if_empty).await?;
    Ok(reply::no_content())
}

async fn purge(caller: Caller, Path((vhost, name)): ObjectPath) -> ApiResult {
    require_queue(&caller, &vhost, &name)?;
    Rights::new(&caller, &vhost).read_queue(&name)?;
    caller.control.purge_queue(&vhost, &name).await?;
    Ok(reply::no_content())
}

/// RabbitMQ synchronizes mirrors with this path. Replicas synchronize automatically, so it has no effect.
async fn mirror_action(caller: Caller, Path((vhost, name)): ObjectPath, body: Body) -> ApiResult {
    require_queue(&caller, &vhost, &name)?;
    body.require(&["action"])?;
    match body.0["action"].as_str() {
        Some("sync" | "cancel_sync") => Ok(reply::no_content()),
        _ => Err(ApiError::bad_request(json!(["unknown", body.0["action"]]))),
    }
}

/// LavinMQ has the same paths for this; RabbitMQ does not have them.
async fn set_paused<const IS_PAUSED: bool>(caller: Caller, Path((vhost, name)): ObjectPath) -> ApiResult {
    require_queue(&caller, &vhost, &name)?;
    Rights::new(&caller, &vhost).configure_queue(&name)?;
    caller.control.pause_queue(&vhost, &name, IS_PAUSED).await?;
    Ok(reply::no_content())
}
