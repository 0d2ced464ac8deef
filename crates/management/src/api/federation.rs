//! Status and restart of federation links. Policies create them, from upstreams that are parameters.

use axum::Router;
use axum::extract::Path;
use axum::routing::{delete, get};
use serde_json::{Value, json};
use warren_broker::shovel::ShovelId;
use warren_broker::shovel::federation::{Link, LinkKind};
use warren_server::{ShovelState, ShovelStatus};

use super::numbers::time_text;
use crate::http::{Api, ApiError, ApiResult, ListQuery, ListScope, Policymaker, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/federation-links", get(list))
        .route("/api/federation-links/{vhost}", get(list))
        .route("/api/federation-links/state/down", get(list_down))
        .route("/api/federation-links/{vhost}/state/down", get(list_down))
        .route("/api/federation-links/vhost/{vhost}/{id}/{node}/restart", delete(restart))
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    query.reply(rows(&scope).await)
}

async fn list_down(scope: ListScope, query: ListQuery) -> ApiResult {
    query.reply(
        rows(&scope)
            .await
            .into_iter()
            .filter(|row| row["status"] == status_name(ShovelState::Terminated))
            .collect(),
    )
}

/// The node in the path does not matter, because the link may have moved since it was listed.
async fn restart(caller: Policymaker, Path((vhost, name, _)): Path<(String, String, String)>) -> ApiResult {
    caller.require_access(&vhost)?;
    let is_found = caller.control.restart_link(ShovelId { vhost, name, is_link: true }).await;
    if is_found { Ok(reply::no_content()) } else { Err(ApiError::object_not_found()) }
}

/// Returns RabbitMQ's name for the state of a link.
pub(crate) fn status_name(state: ShovelState) -> &'static str {
    match state {
        ShovelState::Starting => "starting",
        ShovelState::Running => "running",
        ShovelState::Terminated => "error",
    }
}

async fn rows(scope: &ListScope) -> Vec<Value> {
    let control = &scope.caller.control;
    let mut links: Vec<_> = scope.vhosts().iter().flat_map(|vhost| control.links(vhost)).collect();
    if links.is_empty() {
        return Vec::new();
    }
    links.sort_by(|one, other| {
        (one.vhost(), one.kind(), one.object()).cmp(&(other.vhost(), other.kind(), other.object()))
    });
    let running = control.statistics().running_shovels().await;
    let not_started = ShovelStatus { since_ms: control.now_ms(), ..ShovelStatus::default() };
    links.iter().map(|link| row(link, running.get(&link.id()).unwrap_or(&not_started))).collect()
}

fn row(link: &Link, status: &ShovelStatus) -> Value {
    let kind = link.kind().name();
    let mut row = json!({
        "id": link.id().name,
        "vhost": link.vhost(),
        "type": kind,
        kind: link.object(),
        format!("upstream_{kind}"): link.upstream_object(),
        "upstream": link.upstream().name(),
        "uri": link.upstream().uris().get(status.uri_indexes[0]).map(ToString::to_string).unwrap_or_default(),
        "node": status.node,
        "status": status_name(status.state),
        "timestamp": time_text(status.since_ms),
        "forwarded": status.forwarded,
        "forwarded_details": {"rate": status.rate},
        "pending": status.pending,
        "last_error": status.last_error,
    });
    if link.kind() == LinkKind::Queue {
        row["consumer_tag"] = json!(link.consumer_tag().as_str());
    }
    if status.state == ShovelState::Terminated {
        (row["error"], row["reason"]) = (json!(status.last_error), json!(status.last_error));
    } else if let Some(problem) = &status.problem {
        row["reason"] = json!(problem);
    }
    row
}
