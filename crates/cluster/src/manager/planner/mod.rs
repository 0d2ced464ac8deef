//! Plans replicas and leaders so that every group has its members and every node leads its share.
//!
//! The planner does no I/O. The leader of the metadata group regularly passes it the state of the cluster and
//! executes the returned steps. The planner remembers only its recent steps, so a new leader can continue
//! without them.
//!
//! - `selection`: the nodes that each group should have, by zone, absence and load
//! - `members`: the steps towards them. New members start as learners and are promoted when they are in sync
//! - `leadership`: the leader of each group, changed at a limited rate

mod leadership;
mod members;
mod selection;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use warren_broker::ids::{GroupId, METADATA_GROUP, NodeId};
use warren_node::base::cluster::placement::Placement;
use warren_replication::MembersChange;

use crate::manager::cluster_status::{GroupMember, GroupOverview};

/// A change that is not visible after this time is requested again.
const CHANGE_TIMEOUT_MS: u64 = 10_000;
/// Minimum time between two leadership transfers of a group.
const LEADER_HOLD_TIME_MS: u64 = 5_000;
/// The maximum number of groups.
const REBALANCE_TRANSFERS: u64 = 1024;
/// All nodes replicate the metadata group, but at most this number vote.
pub(super) const METADATA_VOTERS_MAX: usize = 5;

#[derive(Clone, Copy, Debug)]
pub struct PlanOptions {
    /// Time after which the replicas of a node that is down are rebuilt on other nodes; `None` means never.
    pub rebuild_after_ms: Option<u64>,
    /// Maximum number of leadership transfers per second for balancing.
    pub transfers_per_second: u32,
    /// Maximum number of groups that change their members at the same time.
    pub changes_max: usize,
}

/// State of the cluster as seen by the planner.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterView {
    /// Members of the cluster; removed nodes are not included.
    pub(crate) nodes: BTreeMap<NodeId, NodeView>,
    /// A lower ID that is not in `nodes` belongs to a removed node. A higher one may belong to a node that
    /// joined just now.
    pub(crate) next_node: NodeId,
    /// Groups as reported by their leaders. A group without a known leader has no members.
    pub(crate) groups: Vec<GroupOverview>,
    /// For each topic, the groups of its partitions.
    pub(crate) topics: Vec<Vec<GroupId>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeView {
    pub(crate) name: String,
    pub(crate) is_up: bool,
    pub(crate) intent: NodeIntent,
    pub(crate) placement: Placement,
    /// Whether the node's disk can store a vote within an election timeout. If not, a transfer to this node would
    /// depose the leader, and the group might not be able to elect another one.
    pub(crate) syncs_in_time: bool,
    /// Whether the node is still applying declarations. As a leader, it would hold back all requests until it has them.
    pub(crate) is_behind: bool,
    /// Whether another node reaches more nodes, as in the first moments after a start. As a leader, this one would get no
    /// report from the others, and would take the messages of their consumers back.
    pub(crate) is_less_connected: bool,
}

/// The role that a node or its operator requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeIntent {
    /// Host replicas and lead groups.
    Active,
    /// Lead no group because the node will stop soon, is badly connected or has a slow disk.
    Drain,
    /// Lead no group and host no replicas.
    Leave,
}

/// A step for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PlanStep {
    /// The leader of the group must change the members.
    SetMembers {
        group: GroupId,
        leader: NodeId,
        change: MembersChange,
    },
    TransferLeadership {
        group: GroupId,
        from: NodeId,
        to: NodeId,
    },
    /// The node wants to leave and is in no group any more, so it can be removed from the cluster.
    RemoveNode(NodeId),
}

#[derive(Debug)]
pub(crate) struct Planner {
    options: PlanOptions,
    changes: BTreeMap<GroupId, PendingChange>,
    /// Time of the last leadership transfer of each group.
    transferred_at_ms: BTreeMap<GroupId, u64>,
    /// Number of transfers allowed now, in thousandths.
    transfer_allowance: u64,
    planned_at_ms: u64,
    /// Since when each node that is down has been seen so.
    down_since_ms: BTreeMap<NodeId, u64>,
    /// Nodes that have been down for [`PlanOptions::rebuild_after_ms`].
    absent: BTreeSet<NodeId>,
}

/// A requested change of members.
#[derive(Debug)]
struct PendingChange {
    requested_at_ms: u64,
    members: GroupMembers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct GroupMembers {
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
}

impl GroupMembers {
    fn of(group: &GroupOverview) -> Self {
        let of = |is_voter: bool| {
            let members = group.members.iter().filter(move |member| member.is_voter == is_voter);
            members.map(|member| member.node).collect()
        };
        Self { voters: of(true), learners: of(false) }
    }

    /// Returns the step that changes the group to these members.
    fn change_step(&self, group: &GroupOverview) -> PlanStep {
        let in_order = |nodes: &BTreeSet<NodeId>| nodes.iter().copied().collect();
        let now = Self::of(group);
        let demoted = now.voters.intersection(&self.learners);
        let change = MembersChange {
            from: group.members_version,
            voters: in_order(&self.voters),
            learners: in_order(&self.learners),
            leaving: now.all().difference(&self.all()).chain(demoted).copied().collect(),
        };
        PlanStep::SetMembers { group: group.group, leader: group.leader, change }
    }

    fn all(&self) -> BTreeSet<NodeId> {
        self.voters.union(&self.learners).copied().collect()
    }
}

impl ClusterView {
    fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.is_up)
    }

    fn has_intent(&self, node: NodeId, intent: NodeIntent) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.intent == intent)
    }

    fn share_zone(&self, one: NodeId, other: NodeId) -> bool {
        let zone_of = |node| self.nodes.get(&node)?.placement.zone.as_ref();
        zone_of(one).is_some_and(|zone| zone_of(other) == Some(zone))
    }

    /// Returns whether leadership may be transferred to a node without need.
    fn is_fit_to_lead(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| {
            node.intent == NodeIntent::Active
                && node.syncs_in_time
                && !node.is_behind
                && !node.is_less_connected
        })
    }

    /// Returns whether a node may host replicas: it is in the cluster and does not leave.
    fn may_host_replicas(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.intent != NodeIntent::Leave)
    }

    /// Returns whether a node must lose its replicas because it is leaving or was removed. A node that is
    /// merely unknown may have joined just now.
    fn must_be_removed(&self, node: NodeId) -> bool {
        self.has_intent(node, NodeIntent::Leave) || (node < self.next_node && !self.nodes.contains_key(&node))
    }

    /// Returns whether a leaving node may still have a replica of queues. A group without a
    /// leader reports no members, so it may include the node.
    fn may_have_queues(&self, node: NodeId) -> bool {
        let may_include = |group: &GroupOverview| {
            !is_metadata_group(group.group)
                && (group.members.is_empty() || group.members.iter().any(|member| member.node == node))
        };
        self.nodes.contains_key(&node) && self.groups.iter().any(may_include)
    }

    /// Returns whether the node is unknown. It may have joined just now.
    fn is_unknown(&self, node: NodeId) -> bool {
        !self.nodes.contains_key(&node) && !self.must_be_removed(node)
    }

    /// Returns the groups whose leader reported their status.
    fn led_groups(&self) -> impl Iterator<Item = &GroupOverview> {
        self.groups.iter().filter(|group| !group.members.is_empty())
    }

    /// Returns the voters that could take over leadership at once.
    fn ready_voters<'a>(&'a self, group: &'a GroupOverview) -> impl Iterator<Item = NodeId> + 'a {
        let ready = group.members.iter().filter(|member| self.is_ready(member) && member.is_voter);
        ready.map(|member| member.node)
    }

    fn is_ready(&self, member: &GroupMember) -> bool {
        member.is_in_sync && !member.is_receiving_snapshot && self.is_up(member.node)
    }
}

impl Planner {
    pub(crate) fn new(options: PlanOptions) -> Self {
        Self {
            options,
            changes: BTreeMap::new(),
            transferred_at_ms: BTreeMap::new(),
            transfer_allowance: 1000,
            planned_at_ms: 0,
            down_since_ms: BTreeMap::new(),
            absent: BTreeSet::new(),
        }
    }

    /// Returns the steps to execute now. Steps that fail are planned again later.
    pub(crate) fn plan(&mut self, now_ms: u64, view: &ClusterView) -> Vec<PlanStep> {
        self.observe(now_ms, view);
        self.observe_absences(now_ms, view);
        let mut steps = Vec::new();
        self.plan_members(now_ms, view, &mut steps);
        self.plan_leadership(now_ms, view, &mut steps);
        steps.extend(removals(view));
        steps
    }

    /// Notes that the group's leader rejected a change. The next plan may contain another one.
    pub(crate) fn change_rejected(&mut self, group: GroupId) {
        self.changes.remove(&group);
    }

    /// Allows all leadership transfers at once.
    pub(crate) fn rebalance(&mut self) {
        self.transferred_at_ms.clear();
        self.transfer_allowance = REBALANCE_TRANSFERS * 1000;
    }

    /// Forgets since when nodes are down. A planner that does not run cannot see them return in between.
    pub(crate) fn forget_absences(&mut self) {
        self.down_since_ms.clear();
        self.absent.clear();
    }

    fn observe_absences(&mut self, now_ms: u64, view: &ClusterView) {
        let down = view.nodes.keys().filter(|node| !view.is_up(**node));
        let since = |node: &NodeId| (*node, self.down_since_ms.get(node).copied().unwrap_or(now_ms));
        self.down_since_ms = down.map(since).collect();
        self.absent.retain(|node| self.down_since_ms.contains_key(node));
        let Some(limit_ms) = self.options.rebuild_after_ms else { return };
        for (node, since_ms) in &self.down_since_ms {
            if now_ms.saturating_sub(*since_ms) >= limit_ms && self.absent.insert(*node) {
                tracing::warn!(
                    node = view.nodes[node].name,
                    "a node has been down for longer than cluster.rebuild_after_s: rebuilding its replicas \
                     on spare nodes, if there are any. Start the node, or remove it with `warren cluster \
                     forget`"
                );
            }
        }
    }

    /// Updates the allowance and removes completed changes.
    fn observe(&mut self, now_ms: u64, view: &ClusterView) {
        let elapsed_ms = now_ms.saturating_sub(self.planned_at_ms).min(1000);
        let per_second = u64::from(self.options.transfers_per_second);
        let full = 1000 * per_second;
        if self.transfer_allowance < full {
            self.transfer_allowance = (self.transfer_allowance + elapsed_ms * per_second).min(full);
        }
        self.planned_at_ms = now_ms;
        self.transferred_at_ms.retain(|_, moved_ms| now_ms.saturating_sub(*moved_ms) < LEADER_HOLD_TIME_MS);
        for group in view.led_groups() {
            let is_done = |change: &PendingChange| {
                change.members == GroupMembers::of(group)
                    || now_ms.saturating_sub(change.requested_at_ms) >= CHANGE_TIMEOUT_MS
            };
            if self.changes.get(&group.group).is_some_and(is_done) {
                self.changes.remove(&group.group);
            }
        }
    }
}

/// Returns leaving nodes that are in no group any more. Returns none while the status of a group is unknown
/// or its members change.
fn removals(view: &ClusterView) -> Vec<PlanStep> {
    let settled = view.led_groups().filter(|group| group.has_stable_members());
    if view.groups.is_empty() || settled.count() != view.groups.len() {
        return Vec::new();
    }
    let is_member =
        |node| view.led_groups().any(|group| group.members.iter().any(|member| member.node == node));
    let leaving =
        view.nodes.keys().filter(|node| view.has_intent(**node, NodeIntent::Leave) && !is_member(**node));
    leaving.map(|node| PlanStep::RemoveNode(*node)).collect()
}

fn is_metadata_group(group: GroupId) -> bool {
    group == METADATA_GROUP
}
