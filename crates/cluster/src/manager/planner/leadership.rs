//! Plans which node leads each group.

use std::collections::BTreeMap;

use warren_broker::ids::{GroupId, NodeId};

use super::{ClusterView, GroupOverview, NodeIntent, PlanStep, Planner};

/// Number of groups that each node leads.
type LeaderCounts = BTreeMap<NodeId, usize>;

/// Cost of one transfer; the allowance counts in thousandths.
const TRANSFER_COST: u64 = 1000;

impl Planner {
    pub(super) fn plan_leadership(&mut self, now_ms: u64, view: &ClusterView, steps: &mut Vec<PlanStep>) {
        let mut counts = leader_counts(view);
        self.plan_drains(now_ms, view, &mut counts, steps);
        while self.transfer_allowance >= TRANSFER_COST {
            let Some((group, to)) = self.best_transfer(view, &counts) else {
                return self.spread_partitions(now_ms, view, &mut counts, steps);
            };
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

    /// Exchanges the leaders of two groups if that spreads the partitions of topics better.
    ///
    /// Equal numbers of groups are not enough: all six partitions of a busy topic could be in the groups of one node. An
    /// exchange keeps these numbers, and lowers the number of pairs of partitions with the same leader. So it is never
    /// undone, and the exchanges come to an end.
    fn spread_partitions(
        &mut self,
        now_ms: u64,
        view: &ClusterView,
        counts: &mut LeaderCounts,
        steps: &mut Vec<PlanStep>,
    ) {
        // Leaders that are changing would make the count wrong.
        if !steps.is_empty() || !view.led_groups().all(|group| self.may_transfer(group)) {
            return;
        }
        let pairs = partition_pairs(view);
        let is_led_by = |group, node| view.led_groups().any(|it| it.group == group && it.leader == node);
        let neighbours = |group: &GroupOverview, node, except: GroupId| -> u64 {
            let of_group = pairs.range((group.group, 0)..=(group.group, GroupId::MAX));
            of_group
                .filter(|((_, other), _)| *other != except && is_led_by(*other, node))
                .map(|(_, count)| count)
                .sum()
        };
        let can_lead =
            |node, group| view.is_fit_to_lead(node) && view.ready_voters(group).any(|voter| voter == node);
        let all = view.led_groups().flat_map(|one| view.led_groups().map(move |other| (one, other)));
        let possible = all.filter(|(one, other)| {
            one.leader < other.leader && can_lead(one.leader, other) && can_lead(other.leader, one)
        });
        let gains = possible.filter_map(|(one, other)| {
            let crowding =
                |first, second| neighbours(one, first, other.group) + neighbours(other, second, one.group);
            let gain = crowding(one.leader, other.leader).checked_sub(crowding(other.leader, one.leader))?;
            (gain > 0).then_some((gain, one, other))
        });
        if let Some((_, one, other)) = gains.max_by_key(|(gain, ..)| *gain) {
            self.transfer_allowance -= TRANSFER_COST;
            self.transfer_leadership(now_ms, one, other.leader, counts, steps);
            self.transfer_leadership(now_ms, other, one.leader, counts, steps);
        }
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

/// Returns for each two groups the number of pairs of partitions that belong to one topic and are in these groups.
fn partition_pairs(view: &ClusterView) -> BTreeMap<(GroupId, GroupId), u64> {
    let mut pairs = BTreeMap::new();
    for topic in &view.topics {
        let mut counts = BTreeMap::<_, u64>::new();
        topic.iter().for_each(|group| *counts.entry(*group).or_default() += 1);
        for (one, count) in &counts {
            for (other, other_count) in counts.iter().filter(|(other, _)| *other != one) {
                *pairs.entry((*one, *other)).or_default() += count * other_count;
            }
        }
    }
    pairs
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
