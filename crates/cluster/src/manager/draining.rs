//! Transfers leadership to other nodes, so that this one can stop without a gap in service.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_broker::ids::{GroupId, NodeId};
use warren_platform::sync::lock;

use super::connectivity::Connectivity;
use super::local_node::LocalNode;
use super::reports::Reports;
use super::{Environment, Manager};
use crate::inputs::GroupStatus;

/// Interval in which a draining node asks the others whether they can take its groups.
const REPORT_INTERVAL: Duration = Duration::from_millis(25);
/// Time after which a transfer is requested again.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

/// Gives up this node's leadership while it is drained or other nodes are better connected.
#[derive(Debug)]
pub(super) struct Handover<E> {
    local: Arc<LocalNode<E>>,
    is_draining: AtomicBool,
    connectivity: Mutex<Connectivity>,
}

impl<E: Environment> Handover<E> {
    pub(super) fn new(local: Arc<LocalNode<E>>) -> Self {
        Self { local, is_draining: AtomicBool::new(false), connectivity: Mutex::default() }
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// See [`Connectivity::yields`].
    pub(super) fn yields(&self) -> bool {
        lock(&self.connectivity).yields()
    }

    /// See [`Connectivity::compare`].
    pub(super) fn compare_connectivity(&self, reports: &Reports) -> bool {
        let (reachable, reaches_all) = (self.local.reachable_nodes(), self.local.reaches_all());
        lock(&self.connectivity).compare(&reachable, reaches_all, reports)
    }

    /// Returns whether this node gives up every group that it leads.
    pub(super) fn refuses_to_lead(&self) -> bool {
        self.is_draining() || self.yields()
    }

    /// Lets this node lead groups again.
    pub(super) fn end_drain(&self) {
        self.is_draining.store(false, Ordering::Release);
    }

    /// Continues a drain: new members may be able to take over groups that had none.
    pub(super) fn continue_drain(
        &self,
        groups: &[GroupStatus],
        reports: &Reports,
        requested: &mut BTreeMap<GroupId, Instant>,
    ) {
        if self.refuses_to_lead() {
            self.transfer_groups(groups, reports, requested);
        } else {
            requested.clear();
        }
    }

    /// Requests all possible transfers.
    fn transfer_groups(
        &self,
        groups: &[GroupStatus],
        reports: &Reports,
        requested: &mut BTreeMap<GroupId, Instant>,
    ) {
        let mut led_groups: BTreeMap<NodeId, usize> = BTreeMap::new();
        for leader in groups.iter().filter_map(|group| group.leader) {
            *led_groups.entry(leader).or_default() += 1;
        }
        for group in groups.iter().filter(|group| self.local.leads(group)) {
            let Some(to) = self.transfer_target(group, reports, &led_groups) else { continue };
            *led_groups.entry(to).or_default() += 1;
            if requested.get(&group.group).is_none_or(|at| at.elapsed() >= TRANSFER_TIMEOUT) {
                requested.insert(group.group, Instant::now());
                self.local.environment.transfer(group.group, to);
            }
        }
    }

    /// Returns the members that have the data to take over a group. A drained one would only hand it back.
    fn successors(&self, group: &GroupStatus, reports: &Reports) -> Vec<NodeId> {
        let candidates = group.members.iter().filter(|member| {
            let is_ready = member.is_voter && member.is_in_sync && !member.is_receiving_snapshot;
            is_ready
                && member.node != self.local.own.node
                && self.local.environment.is_linked(member.node)
                && !reports.get(&member.node).is_some_and(|report| report.is_draining)
                && lock(&self.connectivity).may_lead(member.node)
        });
        candidates.map(|member| member.node).collect()
    }

    /// Returns the connected successor that leads the fewest groups. One with a slow disk comes last.
    fn transfer_target(
        &self,
        group: &GroupStatus,
        reports: &Reports,
        led_groups: &BTreeMap<NodeId, usize>,
    ) -> Option<NodeId> {
        let members = self.local.environment.members();
        let is_slow = |node: &NodeId| members.get(node).is_some_and(|known| known.has_slow_disk);
        self.successors(group, reports)
            .into_iter()
            .filter(|node| self.local.may_hand_over_to(reports.get(node)))
            .min_by_key(|node| (is_slow(node), led_groups.get(node).copied().unwrap_or(0), *node))
    }
}

impl<E: Environment> Manager<E> {
    /// Waits, at most for the timeout of a drain, while groups are getting their replicas.
    ///
    /// The groups of a new cluster begin with one voter, and get the others within seconds. A group that has only one or two
    /// when this node stops would have no majority, although two of three nodes are up.
    async fn wait_for_replicas(self: &Arc<Self>) {
        let deadline = Instant::now() + self.options.drain;
        while Instant::now() < deadline {
            let is_forming = self.local.environment.is_forming();
            if !is_forming && (!self.local.reaches_all() || self.status(false).await.has_replicas()) {
                return;
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Transfers leadership of all groups and accepts none. Waits until the timeout for a drain; returns the number of
    /// groups that this node still leads.
    pub(super) async fn drain(self: &Arc<Self>) -> usize {
        self.wait_for_replicas().await;
        if !self.handover.is_draining.swap(true, Ordering::AcqRel) {
            tracing::info!("draining: transferring leadership to other nodes");
            self.wake();
        }
        let deadline = Instant::now() + self.options.drain;
        let mut requested = BTreeMap::new();
        loop {
            let groups = self.local.environment.groups().await;
            let led: Vec<_> = groups.iter().filter(|group| self.local.leads(group)).collect();
            let reports = if led.is_empty() { Reports::new() } else { self.reports().await };
            self.handover.transfer_groups(&groups, &reports, &mut requested);
            // A successor that lacks a link is worth the wait: in a rolling restart, it has only just started.
            if led.iter().all(|group| self.handover.successors(group, &reports).is_empty())
                || Instant::now() >= deadline
            {
                return led.len();
            }
            sleep(REPORT_INTERVAL).await;
        }
    }
}
