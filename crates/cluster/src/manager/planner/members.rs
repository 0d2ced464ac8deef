//! Plans the next step of each group towards the members that `selection` has chosen.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use warren_broker::ids::NodeId;

use super::selection::{ReplicaCounts, Selection};
use super::{ClusterView, GroupMembers, GroupOverview, PendingChange, PlanStep, Planner, is_metadata_group};

impl Planner {
    pub(super) fn plan_members(&mut self, now_ms: u64, view: &ClusterView, steps: &mut Vec<PlanStep>) {
        let selection = Selection::new(view, self.absent.clone());
        let mut load = replica_counts(view);
        let mut busy = view.led_groups().filter(|group| self.is_busy(group)).count();
        for group in view.led_groups() {
            if self.changes.contains_key(&group.group) || !has_known_members(group, view) {
                continue;
            }
            let target = selection.target(group, &GroupMembers::of(group), &load);
            match next_step(group, view, &selection, &target) {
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
        if steps.is_empty()
            && busy == 0
            && let Some((group, members)) = replica_move(view, &selection, &load)
        {
            steps.push(members.change_step(group));
            self.changes.insert(group.group, PendingChange { requested_at_ms: now_ms, members });
        }
    }

    /// Returns whether some group does not have its final members. Replicas move one at a time, and between two moves all
    /// groups look complete.
    pub(crate) fn would_move_replicas(mut self, view: &ClusterView) -> bool {
        let is_changing =
            view.led_groups().any(|group| self.is_busy(group) || !has_known_members(group, view));
        let mut steps = Vec::new();
        self.plan_members(0, view, &mut steps);
        is_changing || !steps.is_empty()
    }

    /// Returns whether the group has learners or a pending change.
    fn is_busy(&self, group: &GroupOverview) -> bool {
        let has_learners =
            !is_metadata_group(group.group) && group.members.iter().any(|member| !member.is_voter);
        has_learners || self.changes.contains_key(&group.group)
    }
}

/// Returns whether a group's members are certain. They are ambiguous during a change, and nothing can be decided
/// about a member that has joined the cluster so recently that this node does not know it yet.
fn has_known_members(group: &GroupOverview, view: &ClusterView) -> bool {
    group.has_stable_members() && !group.members.iter().any(|member| view.is_unknown(member.node))
}

/// Finds a replica to move to a node that has far fewer than others, such as a new node. Returns the group, and its
/// members with that node as a learner. Later plans promote the learner and remove a voter.
fn replica_move<'a>(
    view: &'a ClusterView,
    selection: &Selection<'_>,
    load: &ReplicaCounts,
) -> Option<(&'a GroupOverview, GroupMembers)> {
    let replicas_of = |node: &NodeId| load.get(node).copied().unwrap_or(0);
    // A change needs a majority of the old and the new members, so skip groups with an unavailable member.
    let is_movable = |group: &&GroupOverview| {
        !is_metadata_group(group.group)
            && has_known_members(group, view)
            && view.ready_voters(group).count() == group.members.len()
    };
    let move_to = |idle: NodeId| {
        let mut load_after = load.clone();
        *load_after.entry(idle).or_default() += 1;
        let is_busier = |node: &NodeId| replicas_of(node) > replicas_of(&idle) + 1;
        let moves = view.led_groups().filter(is_movable).filter_map(|group| {
            let mut members = GroupMembers::of(group);
            if members.voters.contains(&idle) || !members.voters.iter().any(is_busier) {
                return None;
            }
            members.learners.insert(idle);
            // The zones decide which voter the learner would replace, if any.
            let target = selection.target(group, &members, &load_after);
            let relieved = members.voters.difference(&target.voters).copied().find(is_busier)?;
            target.voters.contains(&idle).then(|| (replicas_of(&relieved), group, members))
        });
        moves.max_by_key(|(relieved_load, ..)| *relieved_load).map(|(_, group, members)| (group, members))
    };
    let mut able: Vec<_> = view
        .nodes
        .keys()
        .copied()
        .filter(|node| view.may_host_replicas(*node) && view.is_up(*node))
        .collect();
    able.sort_by_key(replicas_of);
    able.into_iter().find_map(move_to)
}

enum NextStep {
    Nothing,
    /// The leader itself will be removed, so another member must lead first.
    TransferLeadership(NodeId),
    Change(GroupMembers),
}

/// Returns the next step of a group towards its planned members.
fn next_step(
    group: &GroupOverview,
    view: &ClusterView,
    selection: &Selection<'_>,
    target: &GroupMembers,
) -> NextStep {
    // All nodes leave: keep the members instead of reducing them to the last one.
    if target.voters.is_empty() {
        return NextStep::Nothing;
    }
    let (now, planned) = (GroupMembers::of(group), target.all());
    let new_members: BTreeSet<_> =
        planned.difference(&now.all()).copied().filter(|node| view.is_up(*node)).collect();
    let mut next = now.clone();
    next.learners.retain(|node| planned.contains(node));
    if !new_members.is_empty() {
        next.learners.extend(new_members);
        return NextStep::Change(next);
    }
    for member in &group.members {
        if target.voters.contains(&member.node) && view.is_ready(member) && next.learners.remove(&member.node)
        {
            next.voters.insert(member.node);
        }
    }
    if target.voters.is_subset(&next.voters) {
        // A surplus voter must stay until all planned voters are in sync, unless it will be of no use anyway.
        let are_all_ready = target.voters.is_subset(&view.ready_voters(group).collect());
        let may_go =
            |node: &&NodeId| are_all_ready || view.must_be_removed(**node) || selection.is_absent(**node);
        for node in now.voters.difference(&target.voters).filter(may_go) {
            next.voters.remove(node);
            next.learners.extend(target.learners.get(node));
        }
    }
    if !next.voters.contains(&group.leader) {
        let successors = view.ready_voters(group).filter(|node| target.voters.contains(node));
        return match successors.min_by_key(|node| !view.is_fit_to_lead(*node)) {
            Some(to) => NextStep::TransferLeadership(to),
            // Promote the new members first; then one of them can take over.
            None => {
                next.learners.remove(&group.leader);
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
