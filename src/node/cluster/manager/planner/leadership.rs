//! Plans which node leads each group.

use std::collections::BTreeMap;

use super::{ClusterView, GroupOverview, NodeIntent, PlanStep, Planner};
use crate::broker::ids::NodeId;

/// Number of groups that each node leads.
type LeaderCounts = BTreeMap<NodeId, usize>;

/// Cost of one transfer; the allowance counts in thousandths.
const TRANSFER_COST: u64 = 1000;

impl Planner {
    pub(super) fn plan_leadership(&mut self, now_ms: u64, view: &ClusterView, steps: &mut Vec<PlanStep>) {
        let mut counts = leader_counts(view);
        self.plan_drains(now_ms, view, &mut counts, steps);
        while self.transfer_allowance >= TRANSFER_COST {
            let Some((group, to)) = self.best_transfer(view, &counts) else { return };
            self.transfer_allowance -= TRANSFER_COST;
            self.transfer_leadership(now_ms, group, to, &mut counts, steps);
        }
    }

    /// Moves all leaders away from nodes that drain or leave, without a rate limit.
    fn plan_drains(
        &mut self,
        now_ms: u64,
        view: &ClusterView,
        counts: &mut LeaderCounts,
        steps: &mut Vec<PlanStep>,
    ) {
        for group in view.led_groups().filter(|group| !view.has_intent(group.leader, NodeIntent::Active)) {
            if !self.may_transfer(group) {
                continue;
            }
            if let Some(to) = least_loaded_voter(view, group, counts) {
                self.transfer_leadership(now_ms, group, to, counts, steps);
            }
        }
    }

    /// Returns the transfer that improves the balance most, or `None` if every node leads at most one group
    /// more than the members that could take over.
    fn best_transfer<'a>(
        &self,
        view: &'a ClusterView,
        counts: &LeaderCounts,
    ) -> Option<(&'a GroupOverview, NodeId)> {
        let transfers = view.led_groups().filter(|group| self.may_transfer(group)).filter_map(|group| {
            let to = least_loaded_voter(view, group, counts)?;
            let gain = leader_count(counts, group.leader).checked_sub(leader_count(counts, to))?;
            (gain > 1).then_some((gain, group, to))
        });
        transfers.max_by_key(|(gain, ..)| *gain).map(|(_, group, to)| (group, to))
    }

    fn may_transfer(&self, group: &GroupOverview) -> bool {
        !self.changes.contains_key(&group.group) && !self.transferred_at_ms.contains_key(&group.group)
    }

    fn transfer_leadership(
        &mut self,
        now_ms: u64,
        group: &GroupOverview,
        to: NodeId,
        counts: &mut LeaderCounts,
        steps: &mut Vec<PlanStep>,
    ) {
        *counts.entry(group.leader).or_default() -= 1;
        *counts.entry(to).or_default() += 1;
        self.transferred_at_ms.insert(group.group, now_ms);
        steps.push(PlanStep::TransferLeadership { group: group.group, from: group.leader, to });
    }
}

/// Returns the member with the fewest leaders among those that can take over.
fn least_loaded_voter(view: &ClusterView, group: &GroupOverview, counts: &LeaderCounts) -> Option<NodeId> {
    let able = view.ready_voters(group).filter(|node| *node != group.leader && view.is_fit_to_lead(*node));
    able.min_by_key(|node| (leader_count(counts, *node), *node))
}

fn leader_counts(view: &ClusterView) -> LeaderCounts {
    let mut counts = LeaderCounts::new();
    for group in view.led_groups() {
        *counts.entry(group.leader).or_default() += 1;
    }
    counts
}

fn leader_count(counts: &LeaderCounts, node: NodeId) -> usize {
    counts.get(&node).copied().unwrap_or(0)
}
