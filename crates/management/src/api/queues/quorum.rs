//! The replicas of a queue, in RabbitMQ's format. Replicas belong to Raft groups, not to single queues.

use axum::extract::{Path, State};
use axum::response::Response;
use hyper::StatusCode;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_server::{GroupMember, GroupOverview};

use crate::api::common::Object;
use crate::http::{Administrator, Api, ApiError, ApiResult, Caller, ObjectPath, reply};

/// A replica with RabbitMQ's field names. Unknown values are empty strings.
struct Row<'a> {
    node: String,
    /// `None` if the queue has a single replica and no group.
    member: Option<(&'a GroupOverview, &'a GroupMember)>,
}

impl Serialize for Row<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_leader = self.member.is_none_or(|(group, member)| member.node == group.leader);
        let is_voter = self.member.is_none_or(|(_, member)| member.is_voter);
        let last_index =
            self.member.map(|(group, member)| group.commit_index.saturating_sub(member.lag_entries));
        let or_empty = |number: Option<u64>| number.map_or_else(|| json!(""), Value::from);
        let mut object = Object::new(serializer)?;
        object.field("Node Name", &self.node)?;
        object.field("Raft State", if is_leader { "leader" } else { "follower" })?;
        object.field("Membership", if is_voter { "voter" } else { "promotable" })?;
        object.field("Last Log Index", or_empty(last_index))?;
        object.field("Last Written", or_empty(last_index))?;
        object.field("Last Applied", or_empty(last_index))?;
        object.field("Commit Index", or_empty(self.member.map(|(group, _)| group.commit_index)))?;
        object.field("Snapshot Index", "")?;
        object.field("Term", or_empty(self.member.map(|(group, _)| group.term)))?;
        object.field("Machine Version", "")?;
        object.end()
    }
}

/// Returns the status of each replica of a quorum queue or a replicated classic queue.
pub(super) async fn status(
    State(api): State<Api>,
    caller: Caller,
    Path((vhost, name)): ObjectPath,
) -> ApiResult {
    let queue = super::require_queue(&caller, &vhost, &name)?;
    if !queue.is_replicated() && !queue.settings.is_quorum() || queue.settings.is_stream() {
        let failed = json!({"status": "failed", "reason": "classic_queue_not_supported"});
        return Ok(reply::with_status(StatusCode::SERVICE_UNAVAILABLE, &failed));
    }
    let status = api.control.cluster().status(true).await?;
    if status.groups.is_empty() {
        return Ok(reply::json(&[Row { node: api.config.node.name.clone(), member: None }]));
    }
    let overview = status.queues.iter().find(|queue| queue.vhost == vhost && queue.name == name);
    let group = overview.and_then(|queue| status.groups.iter().find(|group| group.group == queue.group));
    let group = group
        .ok_or_else(|| ApiError::unavailable("no node reports the replicas of this queue at the moment"))?;
    let name_of = |member: &GroupMember| {
        let node = status.nodes.iter().find(|node| node.node == member.node);
        node.map_or_else(|| member.node.to_string(), |node| node.name.clone())
    };
    let rows =
        group.members.iter().map(|member| Row { node: name_of(member), member: Some((group, member)) });
    Ok(reply::json(&rows.collect::<Vec<_>>()))
}

/// Rejects requests to place replicas, as RabbitMQ does if this is disabled.
pub(super) async fn reject_placement(_: Administrator) -> Response {
    let reason = "Replicas are placed automatically: new nodes receive replicas, and \
                  'warren cluster leave' moves the replicas of a node away.";
    let body = json!({"error": "method_not_allowed", "reason": reason});
    reply::with_status(StatusCode::METHOD_NOT_ALLOWED, &body)
}
