//! Collects status reports of all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use warren_broker::ids::NodeId;
use warren_node::base::cluster::placement::{Capacity, staying};
use warren_platform::task;

use super::planner::Planner;
use super::{Environment, Manager};
use crate::manager::admin_requests::{AdminRequest, AdminResponse};
use crate::manager::cluster_status::{ClusterStatus, GroupOverview, NodeReport, NodeStatus, merge_groups};

/// Timeout for a node's status report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) type Reports = BTreeMap<NodeId, NodeReport>;

impl<E: Environment> Manager<E> {
    /// Returns the status report of this node.
    pub(super) async fn report(&self) -> NodeReport {
        let groups = self.local.environment.groups().await;
        NodeReport {
            node: self.local.own.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_versions: self.local.environment.versions(),
            is_draining: self.handover.is_draining(),
            groups: groups.iter().map(GroupOverview::from).collect(),
            is_leaving: self.local.is_leaving(),
            reachable_nodes: self.local.reachable_nodes(),
            yields_leadership: self.handover.yields(),
            disk_delay_ms: self.local.environment.disk_delay_ms(),
            foreign_peer: self.foreign_peer(),
            is_behind: !self.local.environment.is_up_to_date(),
        }
    }

    /// Returns the status report of a node, or `None` if it does not respond in time.
    pub(super) async fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        if node == self.local.own.node {
            return Some(self.report().await);
        }
        if !self.local.environment.is_responsive(node) {
            return None;
        }
        match timeout(REPORT_TIMEOUT, self.local.environment.ask(node, &AdminRequest::Report)).await {
            Ok(Ok(AdminResponse::Report(report))) => Some(report).filter(|report| report.node == node),
            _ => None,
        }
    }

    /// Returns the status reports of all nodes that respond.
    pub(super) async fn reports(self: &Arc<Self>) -> Reports {
        let mut pending = JoinSet::new();
        for node in self.local.environment.members().into_keys() {
            let manager = Arc::clone(self);
            pending.spawn(task::adopt(async move { manager.report_of(node).await }));
        }
        let mut reports = Reports::new();
        while let Some(report) = pending.join_next().await {
            reports.extend(report.ok().flatten().map(|report| (report.node, report)));
        }
        reports
    }

    /// Returns all groups as their leaders see them, with the replicas that their queues ask for.
    pub(super) fn merged_groups(&self, reports: &Reports) -> Vec<GroupOverview> {
        let mut groups = merge_groups(self.local.own.groups, reports.values());
        for group in &mut groups {
            group.requested_replicas = self.local.environment.requested_replicas(group.group);
        }
        groups
    }

    /// Returns the status of the cluster.
    pub(crate) async fn status(self: &Arc<Self>, queues: bool) -> ClusterStatus {
        let reports = self.reports().await;
        let groups = self.merged_groups(&reports);
        let count = |matches: &dyn Fn(&GroupOverview) -> bool| {
            groups.iter().filter(|group| matches(group)).count() as u64
        };
        let members = self.local.environment.members();
        let replicas = u16::try_from(Capacity::of(staying(&members)).replicas(0)).unwrap_or(u16::MAX);
        let nodes = members.into_iter().map(|(node, known)| {
            let report = reports.get(&node);
            NodeStatus {
                node,
                name: known.name,
                address: known.peer_address,
                client_address: known.client_address,
                is_up: report.is_some(),
                version: report.map(|report| report.version.clone()).unwrap_or_default(),
                cluster_versions: report.map(|report| report.cluster_versions).unwrap_or_default(),
                leaders: count(&|group| group.leader == node),
                replicas: count(&|group| group.members.iter().any(|member| member.node == node)),
                is_draining: report.is_some_and(|report| report.is_draining),
                is_leaving: known.is_leaving,
                zone: known.placement.zone,
                has_slow_disk: known.has_slow_disk,
                disk_delay_ms: report.map_or(0, |report| report.disk_delay_ms),
                foreign_peer: report.and_then(|report| report.foreign_peer.clone()),
            }
        });
        ClusterStatus {
            cluster: self.local.own.cluster.clone(),
            reporting_node: self.local.own.node,
            replicas,
            is_moving_replicas: Planner::new(self.options.plan).would_move_replicas(&self.view(&reports)),
            nodes: nodes.collect(),
            queues: if queues { self.local.environment.replicated_queues() } else { Vec::new() },
            groups,
        }
    }
}
