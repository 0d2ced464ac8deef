//! Detects nodes that are down. Each node declares itself up, and the leader declares unreachable nodes down.

use std::collections::BTreeMap;

use super::group::MetadataGroup;
use super::proposals::ProposalReply;
use crate::broker::ids::{METADATA_GROUP, NodeId};
use crate::node::admin::events::members::publish_member_changes;
use crate::node::cluster::inputs::{GroupControl, GroupStatus};
use crate::node::cluster::peer::{LinkState, PeerMessage};
use crate::node::metadata::replicated_state::MetadataCommand;
use crate::replication::Role;

/// Time after which an unreachable node counts as down.
const DOWN_TIMEOUT_MS: u64 = 10_000;
/// The same for a node whose process has ended, with a margin for false detections.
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
}

impl MetadataGroup {
    pub(super) fn link_changed(&mut self, node: NodeId, state: LinkState) {
        self.raft.group.on_link_change(node, state, self.now_ms);
        self.propagation_link_changed(node, state);
        match state {
            LinkState::Up => {
                self.node_monitor.down_at_ms.remove(&node);
                if let Role::Leader { term } = self.raft.group.role() {
                    self.cluster.peers.send(node, PeerMessage::Leadership(vec![(METADATA_GROUP, term)]));
                }
                if node == self.leader() {
                    self.proposals.resend_all();
                }
            }
            LinkState::Down => {
                self.node_monitor.down_at_ms.entry(node).or_insert(self.now_ms + DOWN_TIMEOUT_MS);
                self.snapshots.transfers.abort_with(&mut self.raft, node);
            }
            LinkState::Dead => {
                let known_ms = self.node_monitor.down_at_ms.get(&node).copied().unwrap_or(u64::MAX);
                self.node_monitor.down_at_ms.insert(node, known_ms.min(self.now_ms + DEAD_TIMEOUT_MS));
                self.snapshots.transfers.abort_with(&mut self.raft, node);
            }
        }
    }

    /// Declares nodes down that have been unreachable for too long. Their transient queues are deleted.
    pub(super) fn check_nodes(&mut self) {
        let is_leader = self.raft.group.is_leader();
        let is_new_leader = is_leader && !self.node_monitor.was_leader;
        self.node_monitor.was_leader = is_leader;
        if !is_leader {
            return;
        }
        let others = self.state.members.nodes.iter().filter(|(node, _)| **node != self.own_run.node);
        for (node, member) in others {
            let is_missing = is_new_leader && member.is_up && !self.cluster.peers.is_up(*node);
            if is_missing {
                self.node_monitor.down_at_ms.entry(*node).or_insert(self.now_ms + DOWN_TIMEOUT_MS);
            }
        }
        let is_due = |at_ms: &u64| *at_ms <= self.now_ms;
        let unreachable = self.node_monitor.down_at_ms.iter();
        let due: Vec<_> = unreachable.filter(|(_, at_ms)| is_due(at_ms)).map(|(node, _)| *node).collect();
        for node in due {
            self.node_monitor.down_at_ms.remove(&node);
            let Some(member) = self.state.members.nodes.get(&node).filter(|member| member.is_up) else {
                continue;
            };
            tracing::warn!(node, name = member.name, "node does not respond: declaring it down");
            let command = MetadataCommand::NodeDown { node, run: member.run };
            self.proposals.add(command, ProposalReply::None, false, self.now_ms);
        }
    }

    /// Declares this run of the node up.
    pub(super) fn announce_up(&mut self) {
        let command = MetadataCommand::NodeUp { node: self.own_run.node, run: self.own_run.run };
        if !self.proposals.contains(&command) {
            self.proposals.add(command, ProposalReply::None, true, self.now_ms);
        }
    }

    pub(super) fn members_changed(&mut self) {
        let own = self.state.members.nodes.get(&self.own_run.node);
        let is_declared_down = own.is_some_and(|own| own.run == self.own_run.run && !own.is_up);
        if self.raft.group.is_leader() {
            publish_member_changes(&self.shared, &self.cluster.members(), &self.state.members);
        }
        self.cluster.set_members(self.state.members.clone());
        if is_declared_down {
            tracing::warn!(
                "the cluster declared this node down and deleted its transient and exclusive queues"
            );
            self.announce_up();
        }
    }

    pub(super) fn handle_control(&mut self, control: GroupControl) {
        match control {
            GroupControl::Status(reply) => {
                let status = self.raft.status(self.leader());
                // The caller may have disappeared.
                let _ = reply.send(GroupStatus { applied_index: self.state.applied_index(), ..status });
            }
            control => self.raft.apply_control(control),
        }
    }
}
