//! Plans the members of each group and the next step towards them.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::{
    ClusterView, GroupMembers, GroupOverview, METADATA_VOTERS_MAX, PendingChange, PlanStep, Planner,
    is_metadata_group,
};
use crate::broker::ids::{GroupId, NodeId};

/// Number of groups that each node has a replica of.
type ReplicaCounts = BTreeMap<NodeId, usize>;

impl Planner {
    pub(super) fn plan_members(&mut self, now_ms: u64, view: &ClusterView, steps: &mut Vec<PlanStep>) {
        let mut load = replica_counts(view);
        let mut busy = view.led_groups().filter(|group| self.is_busy(group)).count();
        for group in view.led_groups() {
            // The state is ambiguous during a change.
            if self.changes.contains_key(&group.group) || !group.has_stable_members() {
                continue;
            }
            let target = self.target_members(group, view, &load);
            match next_step(group, view, &target) {
                NextStep::Nothing => {}
                NextStep::TransferLeadership(to) => {
                    if let Entry::Vacant(moved) = self.transferred_at_ms.entry(group.group) {
                        moved.insert(now_ms);
                        steps.push(PlanStep::TransferLeadership {
                            group: group.group,
                            from: group.leader,
                            to,
                        });
                    }
                }
                NextStep::Change(members) => {
                    // Steps that finish a change are always allowed.
                    let was_busy = self.is_busy(group);
                    if !was_busy && busy >= self.options.changes_max {
                        continue;
                    }
                    busy += usize::from(!was_busy);
                    for node in members.learners.difference(&GroupMembers::of(group).learners) {
                        *load.entry(*node).or_default() += 1;
                    }
                    steps.push(members.change_step(group));
                    self.changes.insert(group.group, PendingChange { requested_at_ms: now_ms, members });
                }
            }
        }
        if steps.is_empty() && busy == 0 {
            self.plan_replica_rebalancing(now_ms, view, &load, steps);
        }
    }

    /// Returns whether the group has learners or a pending change.
    fn is_busy(&self, group: &GroupOverview) -> bool {
        let has_learners =
            !is_metadata_group(group.group) && group.members.iter().any(|member| !member.is_voter);
        has_learners || self.changes.contains_key(&group.group)
    }

    /// Returns the planned members of a group. Keeps members that this node does not know yet.
    fn target_members(
        &self,
        group: &GroupOverview,
        view: &ClusterView,
        load: &ReplicaCounts,
    ) -> BTreeSet<NodeId> {
        let members = group.members.iter().map(|member| member.node);
        let mut target: BTreeSet<_> = members.filter(|node| view.is_unknown(*node)).collect();
        let known =
            self.choose_members(group, view, load, self.options.replicas.saturating_sub(target.len()));
        target.extend(known);
        target
    }

    fn choose_members(
        &self,
        group: &GroupOverview,
        view: &ClusterView,
        load: &ReplicaCounts,
        most: usize,
    ) -> BTreeSet<NodeId> {
        let known = view.nodes.keys().copied().filter(|node| view.may_host_replicas(*node));
        if is_metadata_group(group.group) {
            return known.collect();
        }
        let members = GroupMembers::of(group);
        // Prefer members with data, then other available nodes, then new members that went down.
        let mut candidates: Vec<_> = known
            .filter_map(|node| {
                let (is_up, is_voter) = (view.is_up(node), members.voters.contains(&node));
                let is_learner = members.learners.contains(&node);
                let class = match (is_voter, is_learner, is_up) {
                    (true, ..) | (_, true, true) => 0,
                    (false, false, true) => 1,
                    (false, true, false) => 2,
                    (false, false, false) => return None,
                };
                let load = load.get(&node).copied().unwrap_or(0);
                // When loads are equal, prefer a new member over the voter that it replaces.
                Some(((class, !is_up, load, is_voter, tie_breaker(group.group, node)), node))
            })
            .collect();
        candidates.sort_unstable();
        candidates.truncate(most);
        candidates.into_iter().map(|(_, node)| node).collect()
    }

    /// Moves replicas to nodes that have far fewer than others, such as new nodes, one at a time.
    fn plan_replica_rebalancing(
        &mut self,
        now_ms: u64,
        view: &ClusterView,
        load: &ReplicaCounts,
        steps: &mut Vec<PlanStep>,
    ) {
        let replicas_of = |node: &NodeId| load.get(node).copied().unwrap_or(0);
        let able =
            view.nodes.keys().copied().filter(|node| view.may_host_replicas(*node) && view.is_up(*node));
        let Some(idle) = able.min_by_key(replicas_of) else { return };
        let from_load = |group: &&GroupOverview| {
            let members = GroupMembers::of(group);
            let changes = !group.has_stable_members() || !members.learners.is_empty();
            if is_metadata_group(group.group) || members.voters.contains(&idle) || changes {
                return None;
            }
            // A change needs a majority of the old and the new members, so skip groups with an unavailable
            // member.
            let all_ready = view.ready_voters(group).count() == members.voters.len();
            members.voters.iter().map(replicas_of).max().filter(|_| all_ready)
        };
        let Some(group) = view.led_groups().max_by_key(from_load) else { return };
        if from_load(&group).is_none_or(|load| load <= replicas_of(&idle) + 1) {
            return;
        }
        let mut members = GroupMembers::of(group);
        members.learners.insert(idle);
        steps.push(members.change_step(group));
        self.changes.insert(group.group, PendingChange { requested_at_ms: now_ms, members });
    }
}

enum NextStep {
    Nothing,
    /// The leader itself will be removed, so another member must lead first.
    TransferLeadership(NodeId),
    Change(GroupMembers),
}

/// Returns the next step of a group towards its planned members.
fn next_step(group: &GroupOverview, view: &ClusterView, target: &BTreeSet<NodeId>) -> NextStep {
    // All nodes leave: keep the members instead of reducing them to the last one.
    if target.is_empty() {
        return NextStep::Nothing;
    }
    let now = GroupMembers::of(group);
    let outsiders = target.iter().filter(|node| !now.voters.contains(node) && !now.learners.contains(node));
    let new_members: BTreeSet<_> = outsiders.copied().filter(|node| view.is_up(*node)).collect();
    let mut next = now.clone();
    next.learners.retain(|node| target.contains(node));
    if !new_members.is_empty() {
        next.learners.extend(new_members);
        return NextStep::Change(next);
    }
    promote(group, view, &mut next);
    let are_all_in =
        target.iter().all(|node| next.voters.contains(node) || stays_learner(group, &next, *node));
    if are_all_in {
        next.voters.retain(|node| target.contains(node) || !may_remove_voter(group, view, target, *node));
    }
    if !next.voters.contains(&group.leader) {
        return match view.ready_voters(group).find(|node| target.contains(node)) {
            Some(to) => NextStep::TransferLeadership(to),
            // Promote the new members first; then one of them can take over.
            None => {
                next.voters.insert(group.leader);
                checked_change(group, view, &now, next)
            }
        };
    }
    checked_change(group, view, &now, next)
}

fn checked_change(
    group: &GroupOverview,
    view: &ClusterView,
    now: &GroupMembers,
    next: GroupMembers,
) -> NextStep {
    if next == *now || !is_safe(group, view, &next) { NextStep::Nothing } else { NextStep::Change(next) }
}

/// Promotes learners that are in sync. The metadata group promotes only as many as it needs.
fn promote(group: &GroupOverview, view: &ClusterView, next: &mut GroupMembers) {
    let learners = group.members.iter().filter(|member| next.learners.contains(&member.node));
    let ready: Vec<_> = learners.filter(|member| view.is_ready(member)).map(|member| member.node).collect();
    for node in ready {
        let staying = next.voters.iter().filter(|voter| view.may_host_replicas(**voter)).count();
        if !is_metadata_group(group.group) || staying < METADATA_VOTERS_MAX {
            next.learners.remove(&node);
            next.voters.insert(node);
        }
    }
}

/// Returns whether a voter may be removed. A surplus voter must stay until all planned members are in sync; a
/// removed or leaving node need not.
fn may_remove_voter(
    group: &GroupOverview,
    view: &ClusterView,
    target: &BTreeSet<NodeId>,
    node: NodeId,
) -> bool {
    view.must_be_removed(node)
        || view.ready_voters(group).filter(|ready| target.contains(ready)).count() == target.len()
}

/// Returns whether the node stays a learner: all nodes replicate the metadata group, but only some vote.
fn stays_learner(group: &GroupOverview, next: &GroupMembers, node: NodeId) -> bool {
    is_metadata_group(group.group)
        && next.learners.contains(&node)
        && next.voters.len() >= METADATA_VOTERS_MAX
}

/// Returns whether a majority of the new voters is in sync.
fn is_safe(group: &GroupOverview, view: &ClusterView, next: &GroupMembers) -> bool {
    let ready =
        group.members.iter().filter(|member| next.voters.contains(&member.node) && view.is_ready(member));
    ready.count() > next.voters.len() / 2
}

fn replica_counts(view: &ClusterView) -> ReplicaCounts {
    let mut load = ReplicaCounts::new();
    for group in view.led_groups().filter(|group| !is_metadata_group(group.group)) {
        for member in &group.members {
            *load.entry(member.node).or_default() += 1;
        }
    }
    load
}

/// Varies the order of nodes between groups, so that nodes with equal load get different groups.
fn tie_breaker(group: GroupId, node: NodeId) -> Reverse<u32> {
    Reverse(
        (u32::from(group).wrapping_mul(31) ^ u32::from(node).wrapping_mul(0x9e37)).wrapping_mul(0x9e37_79b1),
    )
}
