//! Prefers leaders with better connectivity.
//!
//! If the link between two nodes is broken but a third node is connected to both, clients of one node cannot
//! reach the queues led by the other, although no majority is missing. Both nodes then transfer their groups
//! to the third one.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use warren_broker::ids::NodeId;

use super::reports::Reports;
use crate::manager::cluster_status::NodeReport;

/// Nodes detect the end of another node at slightly different times. A shorter difference in connectivity is
/// ignored.
const DISCONNECT_GRACE: Duration = Duration::from_millis(400);
/// Minimum time without leadership, so that an unstable link does not cause constant transfers.
const HOLD_TIME: Duration = Duration::from_secs(10);

/// Comparison of this node's connectivity with that of others.
#[derive(Debug, Default)]
pub(super) struct Connectivity {
    /// Better connected nodes at the last comparison that found any.
    better_connected: BTreeSet<NodeId>,
    outdone_since: Option<Instant>,
    yields_until: Option<Instant>,
    /// This node has been connected to all others. Before that, missing connections are normal.
    has_reached_all: bool,
}

impl Connectivity {
    fn update(&mut self, better_connected: BTreeSet<NodeId>) {
        if better_connected.is_empty() {
            self.outdone_since = None;
            return;
        }
        self.better_connected = better_connected;
        let now = Instant::now();
        if self.outdone_since.get_or_insert(now).elapsed() >= DISCONNECT_GRACE {
            self.yields_until = Some(now + HOLD_TIME);
        }
    }

    /// Returns whether this node must not lead, because other nodes are better connected.
    pub(super) fn yields(&self) -> bool {
        self.yields_until.is_some_and(|deadline| Instant::now() < deadline)
    }

    /// Returns whether a node can take over groups of this one.
    pub(super) fn may_lead(&self, node: NodeId) -> bool {
        !self.yields() || self.better_connected.contains(&node)
    }

    /// Compares connectivity with the other nodes. Returns true if another node is better connected, so that
    /// the next comparison is due soon.
    pub(super) fn compare(
        &mut self,
        reachable: &BTreeSet<NodeId>,
        reaches_all: bool,
        reports: &Reports,
    ) -> bool {
        let better_connected = better_connected_nodes(reachable, reports);
        let is_outdone = !better_connected.is_empty();
        let yielded_before = self.yields();
        self.has_reached_all |= reaches_all;
        self.update(better_connected);
        if yielded_before || !self.yields() {
            return is_outdone;
        }
        if self.has_reached_all {
            tracing::warn!(
                ?reachable,
                "lost connections to other nodes: transferring leadership to better-connected nodes"
            );
        } else {
            tracing::info!(
                ?reachable,
                "not connected to all nodes yet: leaving leadership to better-connected nodes"
            );
        }
        is_outdone
    }
}

pub(super) fn better_connected_nodes(reachable: &BTreeSet<NodeId>, reports: &Reports) -> BTreeSet<NodeId> {
    let is_better = |report: &&NodeReport| {
        reachable.len() < report.reachable_nodes.len() && reachable.is_subset(&report.reachable_nodes)
    };
    reports.values().filter(is_better).map(|report| report.node).collect()
}
