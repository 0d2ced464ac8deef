//! Reconciliation loop: the leader of the metadata group executes the planner's steps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use warren_broker::ids::{METADATA_GROUP, NodeId};
use warren_replication::MembersChange;

use super::connectivity::better_connected_nodes;
use super::reports::Reports;
use super::requests::RequestSource;
use super::{Environment, KnownNodes, Manager, ManagerOptions};
use crate::manager::admin_requests::{AdminRequest, AdminResponse};
use crate::manager::cluster_status::GroupOverview;
use crate::manager::planner::{ClusterView, NodeIntent, NodeView, PlanStep};

/// Intervals for asking the other nodes for their reports, without and with recent changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const ACTIVE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for reporting a new address of this node, until the others know it.
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl<E: Environment> Manager<E> {
    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.reconcile_regularly(), self.publish_own_state(), self.watch_seeds());
    }

    async fn reconcile_regularly(self: &Arc<Self>) {
        let started = Instant::now();
        let mut linked = KnownNodes::new();
        let mut requested_transfers = BTreeMap::new();
        let mut last_report = None;
        loop {
            let changed = self.local.environment.next_change();
            self.update_links(&mut linked);
            let has_new_address = self.has_new_address();
            if has_new_address && last_report.is_none_or(|at: Instant| at.elapsed() >= ADDRESS_RETRY_INTERVAL)
            {
                last_report = Some(Instant::now());
                self.report_address().await;
            }
            let groups = self.local.environment.groups().await;
            let leader =
                groups.iter().find(|group| group.group == METADATA_GROUP).and_then(|group| group.leader);
            let is_leader = leader == Some(self.local.own.node);
            if !is_leader {
                self.planner().forget_absences();
            }
            let needs_reports = is_leader || !self.local.reaches_all() || self.handover.refuses_to_lead();
            let reports = if needs_reports { self.reports().await } else { Reports::new() };
            let is_less_connected = self.handover.compare_connectivity(&reports);
            self.handover.continue_drain(&groups, &reports, &mut requested_transfers);
            // A conversion waits for the absent members, so their replicas must not be rebuilt elsewhere.
            let plans = is_leader && self.local.environment.versions().conversion.is_none();
            let is_active = plans && self.reconcile(started, &reports).await || is_less_connected;
            // Without a known leader, the metadata group may only have answered too late, and this node may lead it.
            if needs_reports || has_new_address || leader.is_none() {
                let interval = if is_active { ACTIVE_INTERVAL } else { IDLE_INTERVAL };
                let _ = timeout(self.local.environment.until_next(interval), self.wake_up.notified()).await;
            } else {
                tokio::select! {
                    biased;
                    () = self.wake_up.notified() => {}
                    () = changed => {}
                }
            }
        }
    }

    /// Establishes links to all members, and removes all others.
    fn update_links(&self, linked: &mut KnownNodes) {
        let mut members = self.local.environment.members();
        // A node that goes down or becomes slow is no change: that would discard the addresses at which moved nodes
        // were found.
        members.values_mut().for_each(|member| (member.is_up, member.has_slow_disk) = (false, false));
        if members.is_empty() || members == *linked {
            return;
        }
        self.local.environment.set_linked_nodes(&members);
        self.local.environment.save_members(self.local.known_members());
        *linked = members;
    }

    /// Whether the list of members has another address of this node than its configuration.
    fn has_new_address(&self) -> bool {
        let ManagerOptions { peer_address, client_address, .. } = &self.options;
        self.local.environment.members().get(&self.local.own.node).is_some_and(|known| {
            known.peer_address != *peer_address
                || !known.client_address.is_empty() && known.client_address != *client_address
        })
    }

    /// Reports this node's new address. The other nodes may be unable to connect, so this node contacts them.
    async fn report_address(self: &Arc<Self>) {
        let members = self.local.environment.members();
        let ManagerOptions { peer_address, client_address, .. } = &self.options;
        let request = AdminRequest::AddressesChanged {
            node: self.local.own.node,
            name: self.local.own.name.clone(),
            peer_address: peer_address.clone(),
            client_address: client_address.clone(),
        };
        if Box::pin(self.answer(RequestSource::Local, request.clone())).await.into_result().is_ok() {
            return;
        }
        for (_, other) in members.iter().filter(|(node, _)| **node != self.local.own.node) {
            if matches!(
                self.local.environment.ask_address(&other.peer_address, &request).await,
                Ok(AdminResponse::Done(_))
            ) {
                tracing::info!(
                    address = peer_address,
                    "reported the new address of this node to the cluster"
                );
                return;
            }
        }
    }

    /// Runs the planner once and executes its steps. Returns true if more work is expected soon.
    async fn reconcile(self: &Arc<Self>, started: Instant, reports: &Reports) -> bool {
        let view = self.view(reports);
        let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let steps = self.planner().plan(now_ms, &view);
        for step in &steps {
            self.execute(step).await;
        }
        let is_catching_up = |group: &GroupOverview| group.members.iter().any(|member| !member.is_voter);
        !steps.is_empty() || view.groups.iter().any(is_catching_up)
    }

    pub(super) fn view(&self, reports: &Reports) -> ClusterView {
        // Read before the members: otherwise a node that joins in between would appear to have been removed.
        let next_node = self.local.environment.next_node();
        let nodes = self.local.environment.members().into_iter().map(|(node, known)| {
            let report = reports.get(&node);
            let intent = match report {
                _ if known.is_leaving => NodeIntent::Leave,
                _ if known.has_slow_disk => NodeIntent::Drain,
                Some(report) if report.is_draining || report.yields_leadership => NodeIntent::Drain,
                _ => NodeIntent::Active,
            };
            let syncs_in_time =
                report.is_some_and(|report| report.disk_delay_ms < self.local.own.election_ms);
            let is_behind = report.is_some_and(|report| report.is_behind);
            let is_less_connected = report
                .is_some_and(|report| !better_connected_nodes(&report.reachable_nodes, reports).is_empty());
            (
                node,
                NodeView {
                    name: known.name,
                    is_up: report.is_some(),
                    intent,
                    placement: known.placement,
                    syncs_in_time,
                    is_behind,
                    is_less_connected,
                },
            )
        });
        let groups = self.merged_groups(reports);
        ClusterView {
            nodes: nodes.collect(),
            next_node,
            groups,
            topics: self.local.environment.groups_of_partitions(),
        }
    }

    async fn execute(self: &Arc<Self>, step: &PlanStep) {
        match step.clone() {
            PlanStep::SetMembers { group, leader, change } => {
                let MembersChange { voters, learners, leaving, .. } = &change;
                tracing::debug!(group, ?voters, ?learners, ?leaving, "changing group members");
                if !self.execute_planned(leader, AdminRequest::SetMembers { group, change }).await {
                    self.planner().change_rejected(group);
                }
            }
            PlanStep::TransferLeadership { group, from, to } => {
                tracing::debug!(group, from, to, "transferring group leadership");
                self.execute_planned(from, AdminRequest::HandOverLeadership { group, to }).await;
            }
            PlanStep::RemoveNode(node) => {
                if self.report_of(node).await.is_some_and(|report| report.is_leaving) {
                    self.members.finish_leave(node).await;
                }
            }
        }
    }

    /// Executes a request on a group's leader. Returns whether it succeeded. The planner repeats failed
    /// requests.
    async fn execute_planned(&self, node: NodeId, request: AdminRequest) -> bool {
        let result = self.execute_on(node, request).await.into_result();
        if let Err(rejection) = &result {
            tracing::debug!(node, reason = rejection.reason, "a planned change was rejected");
        }
        result.is_ok()
    }

    /// Executes a request for a group on the node that leads it.
    pub(super) async fn execute_on(&self, leader: NodeId, request: AdminRequest) -> AdminResponse {
        if leader != self.local.own.node {
            return self.forward(leader, &request).await;
        }
        match request {
            AdminRequest::SetMembers { group, change } => {
                let has_started = self.local.environment.set_members(group, change).await;
                if !has_started {
                    let name = &self.local.own.name;
                    return AdminResponse::retry_later(format!(
                        "{name} does not lead group {group}, or its members have changed in the meantime"
                    ));
                }
            }
            AdminRequest::HandOverLeadership { group, to } => {
                if !self.local.may_hand_over_to(self.report_of(to).await.as_ref()) {
                    return AdminResponse::retry_later(format!(
                        "node '{}' remains the leader of group {group}, because {} is not connected to all \
                         running nodes and would cut off their clients; try again, and check the network \
                         between the nodes if this persists",
                        self.local.own.name,
                        self.local.describe(to)
                    ));
                }
                self.local.environment.transfer(group, to);
            }
            _ => {}
        }
        AdminResponse::Done(String::new())
    }
}
