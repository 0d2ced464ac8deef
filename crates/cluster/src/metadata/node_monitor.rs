//! Detects nodes that are down. Each node declares itself up, and the leader declares unreachable nodes down.

use std::collections::BTreeMap;

use warren_broker::ids::NodeId;
use warren_node::base::cluster::members::ClusterMembers;

use crate::handle::Cluster;
use crate::metadata_command::MetadataCommand;
use crate::peer::LinkState;

/// Time after which an unreachable node counts as down.
const DOWN_TIMEOUT_MS: u64 = 10_000;
/// Time after which a node whose process has ended counts as down, with a margin for false detections.
const DEAD_TIMEOUT_MS: u64 = 1_000;

/// Unreachable nodes, and when each will count as down.
#[derive(Debug, Default)]
pub(super) struct NodeMonitor {
    down_at_ms: BTreeMap<NodeId, u64>,
    was_leader: bool,
}

impl NodeMonitor {
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.down_at_ms.values().min().copied().filter(|_| self.was_leader)
    }

    pub(super) fn link_changed(&mut self, node: NodeId, state: LinkState, now_ms: u64) {
        match state {
            LinkState::Up => _ = self.down_at_ms.remove(&node),
            LinkState::Down => _ = self.down_at_ms.entry(node).or_insert(now_ms + DOWN_TIMEOUT_MS),
            LinkState::Dead => {
                let at_ms = self.down_at_ms.entry(node).or_insert(u64::MAX);
                *at_ms = (now_ms + DEAD_TIMEOUT_MS).min(*at_ms);
            }
        }
    }

    /// Returns the commands that declare nodes down that have been unreachable for too long. Their transient
    /// queues are deleted.
    pub(super) fn check(
        &mut self,
        is_leader: bool,
        members: &ClusterMembers,
        cluster: &Cluster,
        now_ms: u64,
    ) -> Vec<MetadataCommand> {
        self.was_leader = is_leader;
        if !is_leader {
            return Vec::new();
        }
        for (node, member) in members.nodes.iter().filter(|(node, _)| **node != cluster.own_node()) {
            // The link may have failed before this node led, or before it applied the start of that node.
            if member.is_up && !cluster.peers.is_up(*node) {
                self.down_at_ms.entry(*node).or_insert(now_ms + DOWN_TIMEOUT_MS);
            }
        }
        let mut commands = Vec::new();
        self.down_at_ms.retain(|&node, at_ms| {
            let is_due = *at_ms <= now_ms;
            if let Some(member) = members.nodes.get(&node).filter(|member| is_due && member.is_up) {
                tracing::warn!(node = member.name, "node does not respond: declaring it down");
                commands.push(MetadataCommand::NodeDown { node, run: member.run });
            }
            !is_due
        });
        commands
    }
}
