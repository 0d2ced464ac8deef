//! Consumers on nodes that have lost their link to this leader.
//!
//! Their queues requeue the unacknowledged messages at once, so that other consumers get them. If only the
//! link is broken, the consumers soon return. Until then, deletions with `if_unused` are delayed, because it
//! is unknown whether the queue is still in use.

use std::collections::BTreeSet;

use warren_broker::ids::{NodeId, QueueId};
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::QueueRequest;

use super::consumer_recovery::RECOVERY_TIMEOUT_MS;
use crate::queue_server::remote_sessions::RemoteSessions;

/// A node whose consumers may return.
#[derive(Debug)]
struct DisconnectedNode {
    node: NodeId,
    until_ms: u64,
    /// Queues with consumers of that node.
    queues: BTreeSet<QueueId>,
}

/// Disconnected nodes, and the deletions that wait for them.
#[derive(Debug, Default)]
pub(super) struct DisconnectedNodes {
    nodes: Vec<DisconnectedNode>,
    delayed_deletes: Vec<(QueueId, ShardInput)>,
}

impl DisconnectedNodes {
    /// Handles a lost link. `queues` are those with consumers of that node.
    pub(super) fn node_down(&mut self, node: NodeId, queues: BTreeSet<QueueId>, now_ms: u64) {
        if !queues.is_empty() {
            self.nodes.push(DisconnectedNode { node, until_ms: now_ms + RECOVERY_TIMEOUT_MS, queues });
        }
    }

    /// Handles the end of a node's process: its consumers do not return.
    pub(super) fn node_dead(&mut self, node: NodeId) {
        self.nodes.retain(|disconnected| disconnected.node != node);
    }

    /// Holds back a deletion with `if_unused` while consumers of the queue may return. Returns all other
    /// inputs.
    pub(super) fn delay_delete(&mut self, input: ShardInput) -> Option<ShardInput> {
        match &input {
            ShardInput::Request(id, QueueRequest::Delete(condition), _)
                if condition.if_unused && may_regain_consumers(&self.nodes, *id) =>
            {
                self.delayed_deletes.push((*id, input));
                None
            }
            _ => Some(input),
        }
    }

    /// Returns deletions that no longer have to wait. Call it only after the shard has processed earlier
    /// inputs of the sessions.
    pub(super) fn take_released(&mut self, sessions: &RemoteSessions, now_ms: u64) -> Vec<ShardInput> {
        let Self { nodes, delayed_deletes } = self;
        nodes.retain(|disconnected| {
            now_ms < disconnected.until_ms && !sessions.are_consumers_recovered(disconnected.node)
        });
        let released = delayed_deletes.extract_if(.., |(id, _)| !may_regain_consumers(nodes, *id));
        released.map(|(_, input)| input).collect()
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.nodes.iter().map(|disconnected| disconnected.until_ms).min()
    }
}

fn may_regain_consumers(nodes: &[DisconnectedNode], queue: QueueId) -> bool {
    nodes.iter().any(|disconnected| disconnected.queues.contains(&queue))
}
