//! The replicas of a queue, in RabbitMQ's format. Replicas belong to Raft groups, not to single queues.

use axum::extract::{Path, State};
use axum::response::Response;
use hyper::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};

use crate::broker::arguments::QueueType;
use crate::management::http::{Administrator, Api, ApiError, ApiResult, Caller, ObjectPath, reply};
use crate::node::{GroupMember, GroupOverview};

/// A replica with RabbitMQ's field names. Unknown values are empty strings.
#[derive(Serialize)]
struct Row {
    #[serde(rename = "Node Name")]
    node: String,
    #[serde(rename = "Raft State")]
    state: &'static str,
    #[serde(rename = "Membership")]
    membership: &'static str,
    #[serde(rename = "Last Log Index")]
    last: Value,
    #[serde(rename = "Last Written")]
    written: Value,
    #[serde(rename = "Last Applied")]
    applied: Value,
    #[serde(rename = "Commit Index")]
    commit: Value,
    #[serde(rename = "Snapshot Index")]
    snapshot: Value,
    #[serde(rename = "Term")]
    term: Value,
    #[serde(rename = "Machine Version")]
    machine: Value,
}

impl Row {
    /// Returns the row of a queue with a single replica.
    fn single_replica(node: String) -> Self {
        let none = || Value::from("");
        Self {
            node,
            state: "leader",
            membership: "voter",
            last: none(),
            written: none(),
            applied: none(),
            commit: none(),
            snapshot: none(),
            term: none(),
            machine: none(),
        }
    }

    fn from_member(group: &GroupOverview, member: &GroupMember, node: String) -> Self {
        let last_index = Value::from(group.commit_index.saturating_sub(member.lag_entries));
        Self {
            state: if member.node == group.leader { "leader" } else { "follower" },
            membership: if member.is_voter { "voter" } else { "promotable" },
            last: last_index.clone(),
            written: last_index.clone(),
            applied: last_index,
            commit: group.commit_index.into(),
            term: group.term.into(),
            ..Self::single_replica(node)
        }
    }
}

/// Returns the status of each replica of a quorum queue.
pub(super) async fn status(
    State(api): State<Api>,
    caller: Caller,
    Path((vhost, name)): ObjectPath,
) -> ApiResult {
    let queue = super::require_queue(&caller, &vhost, &name)?;
    if queue.settings.queue_type != QueueType::Quorum {
        let failed = json!({"status": "failed", "reason": "classic_queue_not_supported"});
        return Ok(reply::with_status(StatusCode::SERVICE_UNAVAILABLE, &failed));
    }
    let status = api.control.cluster().status(true).await?;
    if status.groups.is_empty() {
        return Ok(reply::json(&[Row::single_replica(api.config.node.name.clone())]));
    }
    let overview = status.queues.iter().find(|queue| queue.vhost == vhost && queue.name == name);
    let group = overview.and_then(|queue| status.groups.iter().find(|group| group.group == queue.group));
    let group = group
        .ok_or_else(|| ApiError::unavailable("no node reports the replicas of this queue at the moment"))?;
    let name_of = |member: &GroupMember| {
        let node = status.nodes.iter().find(|node| node.node == member.node);
        node.map_or_else(|| member.node.to_string(), |node| node.name.clone())
    };
    let rows = group.members.iter().map(|member| Row::from_member(group, member, name_of(member)));
    Ok(reply::json(&rows.collect::<Vec<_>>()))
}

/// Rejects requests to place replicas, as RabbitMQ does if this is disabled.
pub(super) async fn reject_placement(_: Administrator) -> Response {
    let reason = "Replicas are placed automatically: new nodes receive replicas, and \
                  'warren cluster leave' moves the replicas of a node away.";
    let body = json!({"error": "method_not_allowed", "reason": reason});
    reply::with_status(StatusCode::METHOD_NOT_ALLOWED, &body)
}
