//! Detects that this node was removed from the cluster while it was down, or runs with an outdated data
//! directory. Finds members that returned at new addresses.
//!
//! Node IDs are never reused. A known ID that is not in the member list therefore belongs to a removed node,
//! and any member can tell, even if its metadata is outdated. Other members do not link to a removed node, so
//! the node must ask them itself.

use std::time::Duration;

use tokio::time::sleep;
use warren_broker::ids::{NodeId, RunNumber};
use warren_node::base::cluster::members::MemberNode;

use super::local_node::LocalNode;
use super::{Environment, ManagerOptions};
use crate::inputs::GroupStatus;
use crate::manager::admin_requests::{AdminRequest, AdminResponse, LogEnd, MembershipStatus};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl<E: Environment> LocalNode<E> {
    /// Returns the status of a node that claims this run number.
    pub(super) fn membership_status_of(&self, node: NodeId, run: RunNumber) -> MembershipStatus {
        // Read before the members: otherwise a node that joins in between would appear to have been removed.
        let next_node = self.environment.next_node();
        match self.environment.members().get(&node) {
            Some(known) if known.run > run => MembershipStatus::Outdated,
            None if node < next_node => MembershipStatus::Removed,
            Some(_) | None => MembershipStatus::Member,
        }
    }

    /// Returns whether a starting node lacks entries that it has acknowledged to this node.
    pub(super) async fn has_lost_entries(&self, node: NodeId, log_ends: &[LogEnd]) -> bool {
        let shows_loss = |group: &GroupStatus| self.leads(group) && group.has_lost_entries(node, log_ends);
        !log_ends.is_empty() && self.environment.groups().await.iter().any(shows_loss)
    }

    /// Periodically asks members without a link whether this node is still a member. Returns when it is not.
    pub(super) async fn monitor_membership(&self, options: &ManagerOptions) {
        loop {
            let changed = self.environment.next_change();
            if self.environment.members().keys().all(|node| self.is_up(*node)) {
                changed.await;
                continue;
            }
            match self.own_membership_status().await {
                MembershipStatus::Member => {
                    self.find_moved_nodes(options).await;
                    sleep(self.environment.until_next(CHECK_INTERVAL)).await;
                }
                // Another node can answer before the leader's notice arrives. A requested departure is no failure.
                MembershipStatus::Removed if self.has_asked_to_leave() => return self.finish_leaving().await,
                MembershipStatus::Removed => return self.environment.removed_from_cluster(&self.own).await,
                MembershipStatus::Outdated => return self.environment.found_outdated_data(&self.own).await,
            }
        }
    }

    /// For a removed node. Only one that was running can have applied its own removal, and `forget` refuses such a node.
    fn has_asked_to_leave(&self) -> bool {
        let has_been_listed = self.own.node < self.environment.next_node();
        self.environment.members().get(&self.own.node).map_or(has_been_listed, |own| own.is_leaving)
    }

    /// Stops this node after its requested removal.
    pub(super) async fn finish_leaving(&self) {
        tracing::info!(cluster = self.own.cluster, "this node has left the cluster");
        self.environment.left_cluster().await;
    }

    /// Looks for members without a link at the addresses of the seeds. If a majority has moved, no node can
    /// report its new address to the cluster.
    async fn find_moved_nodes(&self, options: &ManagerOptions) {
        let mut nodes = self.environment.members();
        for seed in options.seeds.iter().filter(|seed| **seed != options.peer_address) {
            let is_of_linked =
                |(node, known): (&NodeId, &MemberNode)| known.peer_address == *seed && self.is_up(*node);
            if nodes.keys().all(|node| self.is_up(*node)) || nodes.iter().any(is_of_linked) {
                continue;
            }
            if let Some(node) = self.member_at(seed).await
                && !self.is_up(node)
                && let Some(known) = nodes.get_mut(&node)
            {
                known.peer_address.clone_from(seed);
                self.environment.set_linked_nodes(&nodes);
            }
        }
    }

    /// Returns this node's status according to members that do not link to it. Without a contrary answer, it
    /// is a member.
    pub(super) async fn own_membership_status(&self) -> MembershipStatus {
        let (cluster, node, run) = (self.own.cluster.clone(), self.own.node, self.own.run);
        let request = AdminRequest::CheckMembership { cluster, node, run, log_ends: Vec::new() };
        for (node, known) in self.environment.members() {
            if self.is_up(node) {
                continue;
            }
            let response = self.environment.ask_address(&known.peer_address, &request).await;
            if let Ok(AdminResponse::Membership(
                status @ (MembershipStatus::Removed | MembershipStatus::Outdated),
            )) = response
            {
                return status;
            }
        }
        MembershipStatus::Member
    }
}

impl GroupStatus {
    /// Returns whether a starting node lacks entries that it has acknowledged. This must be the status of the group's
    /// leader. In one term, the log of a member only grows.
    pub(crate) fn has_lost_entries(&self, node: NodeId, log_ends: &[LogEnd]) -> bool {
        let Some(member) = self.members.iter().find(|member| member.node == node) else { return false };
        let acknowledged = self.last_index.saturating_sub(member.lag_entries);
        let end = log_ends.iter().find(|end| end.group == self.group);
        acknowledged > 0 && end.map_or((0, 0), |end| (end.term, end.last_index)) < (self.term, acknowledged)
    }
}
