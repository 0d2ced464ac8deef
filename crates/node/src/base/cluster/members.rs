//! The nodes of a cluster, as recorded in the replicated metadata.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_broker::ids::{FIRST_NODE, NODES_MAX, NodeId, RunNumber};
use warren_protocol::error::{AmqpError, not_found, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use super::placement::Placement;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterMembers {
    /// Random number chosen when the cluster was created.
    pub cluster_id: u64,
    /// Number of groups that hold queues. It never changes.
    pub groups: u16,
    /// ID for the next node that joins. IDs are never reused.
    pub next_node: NodeId,
    pub nodes: BTreeMap<NodeId, MemberNode>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNode {
    /// Unique in the cluster.
    pub name: String,
    /// Address for other nodes, as host and port.
    pub peer_address: String,
    /// Address for clients.
    pub client_address: String,
    /// Number of the latest run that was up; 0 before the first start.
    pub run: RunNumber,
    pub is_up: bool,
    /// The node is giving up its replicas and will then be removed.
    pub is_leaving: bool,
    pub placement: Placement,
    /// The node has found its disk much slower than those of the others. It leads no group.
    pub has_slow_disk: bool,
}

impl ClusterMembers {
    /// Creates a cluster with one node.
    pub fn create(cluster_id: u64, groups: u16, first: MemberNode) -> Self {
        Self { cluster_id, groups, next_node: FIRST_NODE + 1, nodes: BTreeMap::from([(FIRST_NODE, first)]) }
    }

    pub fn name(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node).map(|member| member.name.as_str())
    }

    /// Returns whether the cluster considers the node available.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|member| member.is_up)
    }

    /// Adds a node and returns its ID.
    pub fn add(&mut self, member: MemberNode, replaces: Option<NodeId>) -> Result<NodeId, AmqpError> {
        if self.nodes.iter().any(|(node, known)| known.name == member.name && Some(*node) != replaces) {
            return Err(precondition_failed(format!("node '{}' is already a member", member.name)));
        }
        if self.next_node >= NODES_MAX {
            let text = format!("all node IDs up to {NODES_MAX} are used");
            return Err(AmqpError::channel(ReplyCode::ResourceError, text));
        }
        let number = self.next_node;
        self.next_node += 1;
        self.nodes.insert(number, member);
        Ok(number)
    }

    /// Returns whether the node was a member once, but is not any more. IDs are never reused.
    pub fn was_removed(&self, node: NodeId) -> bool {
        (FIRST_NODE..self.next_node).contains(&node) && !self.nodes.contains_key(&node)
    }

    pub fn remove(&mut self, node: NodeId) -> Result<(), AmqpError> {
        self.get(node)?;
        if self.nodes.len() == 1 {
            return Err(precondition_failed("the last node of a cluster cannot be removed"));
        }
        self.nodes.remove(&node);
        Ok(())
    }

    pub fn get(&mut self, node: NodeId) -> Result<&mut MemberNode, AmqpError> {
        self.nodes.get_mut(&node).ok_or_else(|| not_found("the node is not a member of this cluster"))
    }
}
