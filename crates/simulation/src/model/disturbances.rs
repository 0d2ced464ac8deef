//! The faults of a run, each with its nodes and its span of time. A fault excuses nothing outside of these.
//!
//! ```text
//! began          repaired                        end
//!   |--- fault ---|--- time for the recovery ---|
//! ```

use super::{Time, WORK_MS, now};
use crate::machines::SLOWNESS;
use crate::scenario::NodeId;

/// Time in which a node, or a cluster, must have recovered from all faults.
const RECOVERY_MS: u64 = 3_000 * SLOWNESS;
pub(crate) const CLUSTER_RECOVERY_MS: u64 = 15_000;

/// A set of nodes, one bit for each.
pub(crate) type Nodes = u8;

/// The effect of a fault on its nodes. Each excuses all that the earlier ones excuse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Harm {
    /// Clients only wait.
    Delay,
    /// Requests may be refused, because of an alarm or a bad disk.
    Refusals,
    /// The links to other nodes may break.
    Separation,
    /// The process ends.
    End,
}

struct Disturbance {
    harm: Harm,
    nodes: Nodes,
    began: Time,
    /// `Time::MAX` while the fault lasts.
    repaired: Time,
    /// From the repair to the end.
    recovery_ms: u64,
}

impl Disturbance {
    fn end(&self) -> Time {
        self.repaired.saturating_add(self.recovery_ms)
    }
}

pub(super) struct Disturbances {
    /// Sorted by their beginning.
    all: Vec<Disturbance>,
    /// When a node with a new disk was last forgotten, so that it can join again.
    rejoining: Option<(NodeId, Time)>,
    recovery_ms: u64,
}

impl Disturbances {
    pub(super) fn new(is_cluster: bool) -> Self {
        let recovery_ms = if is_cluster { CLUSTER_RECOVERY_MS } else { RECOVERY_MS };
        Self { all: Vec::new(), rejoining: None, recovery_ms }
    }

    pub(super) fn recovery_ms(&self) -> u64 {
        self.recovery_ms
    }

    /// `aftermath_ms` is the time for which the fault may continue after its repair, like a sync that has stalled.
    pub(super) fn begin(&mut self, harm: Harm, nodes: Nodes, aftermath_ms: u64) {
        let recovery_ms = self.recovery_ms + aftermath_ms;
        let mut lasting = self.all.iter().rev().take_while(|it| it.repaired == Time::MAX);
        if !lasting.any(|it| it.harm == harm && it.nodes & nodes == nodes && it.recovery_ms >= recovery_ms) {
            self.all.push(Disturbance { harm, nodes, began: now(), repaired: Time::MAX, recovery_ms });
        }
    }

    pub(super) fn repair(&mut self) {
        self.all.iter_mut().for_each(|it| it.repaired = it.repaired.min(now()));
    }

    fn during(&self, harm: Harm, from: Time, to: Time) -> impl Iterator<Item = &Disturbance> {
        self.all.iter().filter(move |it| it.harm >= harm && it.began <= to && from <= it.end())
    }

    /// Whether any node has suffered at least this harm at some time in a span.
    pub(super) fn any(&self, harm: Harm, from: Time, to: Time) -> bool {
        self.during(harm, from, to).next().is_some()
    }

    /// Returns the nodes that have suffered at least this harm at some time in a span.
    pub(super) fn nodes(&self, harm: Harm, from: Time, to: Time) -> Nodes {
        self.during(harm, from, to).fold(0, |nodes, it| nodes | it.nodes)
    }

    /// Whether a node was separated in a span while `tolerated` others were out too. If it has led a group, the group may have
    /// had no majority to replace it, so that it is still the leader when its links return.
    pub(super) fn may_keep_separated_leader(&self, tolerated: u32, from: Time, to: Time) -> bool {
        let outages = || self.during(Harm::Separation, from, to);
        outages().filter(|leader| leader.harm == Harm::Separation).any(|leader| {
            let overlapping =
                outages().filter(|other| other.began <= leader.repaired && leader.began <= other.repaired);
            let nodes = overlapping.fold(0, |nodes, other| nodes | other.nodes);
            nodes != leader.nodes && nodes.count_ones() > tolerated
        })
    }

    pub(super) fn begin_rejoin(&mut self, node: NodeId) {
        self.rejoining = Some((node, now()));
    }

    /// Returns a node that may still be outside the cluster, because a fault has begun before it had time to join again.
    /// The two others are then the whole cluster, and one of them is no majority.
    pub(super) fn kept_outside(&self, since: Time) -> Nodes {
        let Some((node, at)) = self.rejoining else { return 0 };
        let mut faults = self.during(Harm::Separation, since, now());
        Nodes::from(faults.any(|it| it.began <= at + self.recovery_ms)) << node
    }

    pub(super) fn hit(&self, node: NodeId, harm: Harm, from: Time, to: Time) -> bool {
        self.nodes(harm, from, to) >> node & 1 == 1
    }

    /// Whether a process of the node may have ended in a span. The time for its recovery does not count.
    pub(super) fn may_have_ended(&self, node: NodeId, from: Time, to: Time) -> bool {
        self.during(Harm::End, from, to).any(|it| it.nodes >> node & 1 == 1 && from <= it.repaired)
    }

    /// Returns when the broker has certainly finished or forgotten what it has received at this time.
    pub(super) fn done_by(&self, received: Time) -> Time {
        let extend = |done: Time, it: &Disturbance| if it.began <= done { done.max(it.end()) } else { done };
        self.all.iter().fold(received.saturating_add(WORK_MS), extend)
    }

    /// Returns since when there have been disturbances without a break.
    pub(super) fn unbroken_since(&self) -> Time {
        self.all.iter().rev().fold(now(), |since, it| if it.end() >= since { it.began } else { since })
    }
}
