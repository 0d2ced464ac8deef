//! Queues: list, show, declare, alter, delete, purge, pause and resume.

mod quorum;
mod row;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{delete, get, post, put};
use serde::Serialize;
use serde_json::{Value, json};
use warren_broker::topology::{Alteration, QueueEntry, fingerprint};
use warren_server::statistics::HistoryOf;
use warren_server::{AlterationPreview, ControlError, QueueSpec};

use super::numbers::{Histories, reply_with_selected};
use super::rights::Rights;
use crate::http::{
    Api, ApiError, ApiResult, Body, Caller, List, ListQuery, ListScope, ObjectPath, Parameters, reply,
};
use crate::json::table_from_json;
use row::{BasicRow, Row};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/queues", get(list))
        .route("/api/queues/detailed", get(list))
        .route("/api/queues/{vhost}", get(list))
        .route("/api/queues/{vhost}/{queue}", get(show).put(declare).patch(alter).delete(remove))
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

/// A queue as far as the topology knows it. The name is repeated, so that sorting need not read the entry.
struct Declared<'t> {
    name: &'t str,
    entry: &'t Arc<QueueEntry>,
}

/// In the order of names, only the queues on the requested page are asked for their statistics. Any other order needs those
/// of all queues.
async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let (control, vhosts) = (&scope.caller.control, scope.vhosts());
    let is_visible = |entry: &QueueEntry| vhosts.binary_search(&entry.vhost).is_ok();
    let (entries, page) = if matches!(query.sort_field(), None | Some("name" | "vhost")) {
        let topology = control.topology();
        let visible = topology.named_queues().filter(|entry| is_visible(entry));
        let all = visible.map(|entry| Declared { name: &entry.name, entry }).collect();
        let page = query.apply_with(
            all,
            |queue, _| Some(queue.name.into()),
            |all| sorted_by_name(all, query.sort_field() != Some("name")),
        )?;
        (
            page.items.iter().map(|queue| Arc::clone(queue.entry)).collect(),
            Some(page.with_items(Vec::<()>::new())),
        )
    } else {
        (control.statistics().declared_queues(is_visible), None)
    };
    let (queues, now_ms) = (control.statistics().queue_list(entries).await.into_iter(), control.now_ms());
    if query.parameters.is_set("disable_stats") {
        let with_totals = query.parameters.is_set("enable_queue_totals");
        let rows = queues.map(|queue| BasicRow { queue, with_totals }).collect();
        return Ok(query.reply_with(select(&query, page, rows)?));
    }
    let rows = queues.map(|queue| Row::new(queue, now_ms)).collect();
    Ok(reply_with_selected(control, &query, select(&query, page, rows)?).await)
}

/// Sorts by name and then by vhost, or the other way round.
fn sorted_by_name(mut queues: Vec<Declared<'_>>, is_vhost_first: bool) -> Vec<Declared<'_>> {
    queues.sort_unstable_by(|one, other| {
        one.name.cmp(other.name).then_with(|| one.entry.vhost.cmp(&other.entry.vhost))
    });
    if is_vhost_first {
        queues.sort_by(|one, other| one.entry.vhost.cmp(&other.entry.vhost));
    }
    queues
}

/// Filters, sorts and cuts the rows, unless they are those of a `page` that was selected before.
fn select<T: Serialize>(
    query: &ListQuery,
    page: Option<List<()>>,
    rows: Vec<T>,
) -> Result<List<T>, ApiError> {
    match page {
        Some(page) => Ok(page.with_items(rows)),
        None => query.apply(rows),
    }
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

/// Sets and removes arguments. The response describes the effects, also for a dry run.
async fn alter(
    caller: Caller,
    Path((vhost, name)): ObjectPath,
    parameters: Parameters,
    body: Body,
) -> ApiResult {
    const FIELDS: [&str; 3] = ["arguments", "discard_messages", "forget_previous"];
    let (before, rights) = (require_queue(&caller, &vhost, &name)?, Rights::new(&caller, &vhost));
    rights.configure_queue(&name)?;
    // A misspelt request for a dry run must not make the change.
    if !parameters.are_flags_among(&["dry_run"]) {
        return Err(ApiError::bad_request("the only parameter is dry_run, with the value true or false"));
    }
    if let Some(field) = body.0.keys().find(|field| !FIELDS.contains(&field.as_str())) {
        return Err(ApiError::bad_request(format!(
            "cannot change '{field}': the only fields are {}. For other properties, declare a new queue, and move the \
             messages with `warren move`",
            FIELDS.join(", ")
        )));
    }
    let (is_loss_confirmed, forgets_previous) =
        (body.boolean("discard_messages")?, body.boolean("forget_previous")?);
    let patch = table_from_json(&Value::Object(body.object("arguments")?)).map_err(ApiError::bad_request)?;
    let alteration = Alteration::new(&before, &patch).map_err(ControlError::from)?;
    rights.declare_queue(&name, &alteration.after.arguments)?;
    let mut preview = AlterationPreview::new(&caller.control, &caller.control.topology(), &alteration).await;
    if let Some(previous) = &before.previous_arguments
        && (forgets_previous || !preview.changes.is_empty())
        && fingerprint(&previous.0) != fingerprint(&alteration.after.arguments)
    {
        preview.name_outdated_clients(&caller.control, &before).await;
    }
    if !parameters.is_set("dry_run") {
        preview.check_loss(is_loss_confirmed)?;
        caller.control.apply(alteration.command(forgets_previous)).await?;
    }
    Ok(reply::json(&preview))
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
