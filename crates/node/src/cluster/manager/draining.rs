//! Transfers leadership to other nodes, so that this one can stop without a gap in service.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_core::broker::ids::{GroupId, NodeId};

use super::Environment;
use super::connectivity::Connectivity;
use super::local_node::LocalNode;
use super::reports::Reports;
use crate::cluster::inputs::GroupStatus;
use crate::lock;

const POLL_INTERVAL: Duration = Duration::from_millis(25);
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

    /// Transfers leadership of all groups and accepts none. Waits up to `at_most`; returns the number of
    /// groups that this node still leads.
    pub(super) async fn drain(&self, at_most: Duration) -> usize {
        if !self.is_draining.swap(true, Ordering::AcqRel) {
            tracing::info!("draining: transferring leadership to other nodes");
        }
        let deadline = Instant::now() + at_most;
        let mut requested = BTreeMap::new();
        loop {
            let groups = self.local.environment.groups().await;
            let remaining = groups.iter().filter(|group| self.local.leads(group)).count();
            let waiting = self.transfer_groups(&groups, &mut requested);
            if waiting == 0 || Instant::now() >= deadline {
                return remaining;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets this node lead groups again.
    pub(super) fn end_drain(&self) {
        self.is_draining.store(false, Ordering::Release);
    }

    /// Continues a drain: new members may be able to take over groups that had none.
    pub(super) fn continue_drain(&self, groups: &[GroupStatus], requested: &mut BTreeMap<GroupId, Instant>) {
        if self.is_draining() || self.yields() {
            self.transfer_groups(groups, requested);
        } else {
            requested.clear();
        }
    }

    /// Requests all possible transfers. Returns their number, including those in progress.
    fn transfer_groups(&self, groups: &[GroupStatus], requested: &mut BTreeMap<GroupId, Instant>) -> usize {
        let mut led_groups: BTreeMap<NodeId, usize> = BTreeMap::new();
        for leader in groups.iter().filter_map(|group| group.leader) {
            *led_groups.entry(leader).or_default() += 1;
        }
        let mut waiting = 0;
        for group in groups.iter().filter(|group| self.local.leads(group)) {
            let Some(to) = self.transfer_target(group, &led_groups) else { continue };
            waiting += 1;
            *led_groups.entry(to).or_default() += 1;
            if requested.get(&group.group).is_none_or(|at| at.elapsed() >= TRANSFER_TIMEOUT) {
                requested.insert(group.group, Instant::now());
                self.local.environment.transfer(group.group, to);
            }
        }
        waiting
    }

    /// Returns the member that is able to take over and leads the fewest groups. One with a slow disk comes last.
    fn transfer_target(&self, group: &GroupStatus, led_groups: &BTreeMap<NodeId, usize>) -> Option<NodeId> {
        let candidates = group.members.iter().filter(|member| {
            let is_ready = member.is_voter && member.is_in_sync && !member.is_receiving_snapshot;
            is_ready
                && member.node != self.local.own.node
                && self.local.environment.is_linked(member.node)
                && lock(&self.connectivity).may_lead(member.node)
        });
        let members = self.local.environment.members();
        let is_slow = |node: &NodeId| members.get(node).is_some_and(|known| known.has_slow_disk);
        candidates
            .map(|member| member.node)
            .min_by_key(|node| (is_slow(node), led_groups.get(node).copied().unwrap_or(0), *node))
    }
}
