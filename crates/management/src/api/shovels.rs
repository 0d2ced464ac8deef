//! Status, restart and deletion of shovels. They are created as parameters.

use std::sync::Arc;

use axum::Router;
use axum::extract::Path;
use axum::routing::{delete, get};
use serde_json::{Value, json};
use warren_broker::shovel::{Component, Shovel};
use warren_server::{Control, ShovelState, ShovelStatus};

use super::numbers::time_text;
use crate::http::{Api, ApiError, ApiResult, Caller, ListQuery, ListScope, ObjectPath, Policymaker, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/shovels", get(list))
        .route("/api/shovels/{vhost}", get(list))
        .route("/api/shovels/vhost/{vhost}/{name}", get(show).delete(remove))
        .route("/api/shovels/vhost/{vhost}/{name}/restart", delete(restart))
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let control = &scope.caller.control;
    let shovels = scope.vhosts().iter().flat_map(|vhost| of_vhost(control, vhost)).collect();
    query.reply(rows(control, shovels).await)
}

async fn show(caller: Caller, Path((vhost, name)): ObjectPath) -> ApiResult {
    caller.require_visible(&vhost)?;
    let shovel = find(&caller.control, &vhost, &name)?;
    reply::found(rows(&caller.control, vec![shovel]).await.pop())
}

async fn remove(caller: Policymaker, Path((vhost, name)): ObjectPath) -> ApiResult {
    caller.require_access(&vhost)?;
    find(&caller.control, &vhost, &name)?;
    caller.control.delete_vhost_parameter(Component::Shovel, &vhost, &name).await?;
    Ok(reply::no_content())
}

async fn restart(caller: Policymaker, Path((vhost, name)): ObjectPath) -> ApiResult {
    caller.require_access(&vhost)?;
    let shovel = find(&caller.control, &vhost, &name)?;
    caller.control.restart_shovel(&shovel).await?;
    Ok(reply::no_content())
}

/// Returns the shovels of a virtual host, sorted by name.
fn of_vhost(control: &Control, vhost: &str) -> Vec<Arc<Shovel>> {
    control.topology().shovels().filter(|shovel| shovel.vhost() == vhost).cloned().collect()
}

fn find(control: &Control, vhost: &str, name: &str) -> Result<Arc<Shovel>, ApiError> {
    control.topology().shovel(vhost, name).cloned().ok_or_else(ApiError::object_not_found)
}

async fn rows(control: &Control, shovels: Vec<Arc<Shovel>>) -> Vec<Value> {
    if shovels.is_empty() {
        return Vec::new();
    }
    let running = control.statistics().running_shovels().await;
    let not_started = ShovelStatus { since_ms: control.now_ms(), ..ShovelStatus::default() };
    let status_of = |shovel: &Shovel| running.get(shovel.id());
    shovels.iter().map(|shovel| row(shovel, status_of(shovel).unwrap_or(&not_started))).collect()
}

fn row(shovel: &Shovel, status: &ShovelStatus) -> Value {
    let mut row = json!({
        "vhost": shovel.vhost(),
        "name": shovel.name(),
        "type": "dynamic",
        "node": status.node,
        "state": status.state,
        "timestamp": time_text(status.since_ms),
        "blocked_status": if status.problem.is_some() { "blocked" } else { "running" },
        "forwarded": status.forwarded,
        "forwarded_details": {"rate": status.rate},
        "pending": status.pending,
        "dest_on_demand": shovel.settings().is_on_demand,
        "refused": status.refused,
        "remaining": status.remaining.map_or_else(|| json!("unlimited"), Value::from),
        "last_error": status.last_error,
    });
    if status.state == ShovelState::Terminated {
        row["reason"] = json!(status.last_error);
    } else if let Some(problem) = &status.problem {
        row["reason"] = json!(problem);
    }
    let ends = [("src", &shovel.settings().source), ("dest", &shovel.settings().destination)];
    for ((prefix, end), index) in ends.into_iter().zip(status.uri_indexes) {
        let uri = end.uris.get(index).map(ToString::to_string).unwrap_or_default();
        for (key, text) in end.names().chain([("protocol", end.protocol), ("uri", &uri)]) {
            row[format!("{prefix}_{}", key.replace('-', "_"))] = text.into();
        }
    }
    row
}
