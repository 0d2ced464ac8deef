//! Counts the queues of each Raft group and the replicas that they ask for. A new replicated queue goes to the group
//! with the fewest queues.
//!
//! The choice depends only on the command and the declared queues, so all nodes make the same one. The ID of a queue always tells its
//! group, because a node that deletes its replica of a group must recognize stored queues whose declarations it has
//! not received. A new queue therefore gets the next ID that belongs to the chosen group, and the IDs before it are
//! never used.

use std::collections::BTreeMap;
use std::sync::Arc;

use amq_protocol::types::FieldTable;

use super::vhost::Vhost;
use super::{QueueEntry, Topology};
use crate::arguments::{number, text};
use crate::exchange::{ExchangeKind, Hop, Steps};
use crate::ids::{GroupId, Home, QueueId, group_of};

/// Partitions with lower numbers get groups of their own. The others are placed by load alone.
const SPREAD_PARTITIONS_MAX: u16 = 16;

/// A number of replicas that a queue or policy asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaRequest {
    pub replicas: usize,
    /// The argument or policy key with the number.
    pub key: &'static str,
}

impl ReplicaRequest {
    /// Returns the request in the arguments of a queue.
    #[must_use]
    pub fn in_arguments(arguments: &FieldTable) -> Option<Self> {
        Self::largest(arguments, ["x-quorum-initial-group-size", "x-initial-cluster-size"])
    }

    /// Returns the largest request in the definition of a policy.
    #[must_use]
    pub fn in_policy(definition: &FieldTable) -> Option<Self> {
        let mirrors = text(definition, "ha-mode").filter(|mode| mode == "exactly").map(|_| "ha-params");
        Self::largest(definition, ["target-group-size", "initial-cluster-size"].into_iter().chain(mirrors))
    }

    fn of_queue(queue: &QueueEntry) -> Option<Self> {
        let by_policy =
            queue.effective_policy.as_ref().and_then(|policy| Self::in_policy(&policy.definition));
        Self::in_arguments(&queue.arguments).max(by_policy)
    }

    fn largest(table: &FieldTable, keys: impl IntoIterator<Item = &'static str>) -> Option<Self> {
        let request = |key| Some(Self { replicas: usize::try_from(number(table, key)?).ok()?, key });
        keys.into_iter().filter_map(request).max()
    }
}

/// For the groups 1, 2, ...: the number of queues by the replicas that they ask for, which are 0 for most queues.
#[derive(Clone, Debug)]
pub(super) struct GroupLoad(Arc<[BTreeMap<usize, u64>]>);

impl GroupLoad {
    pub(super) fn new(groups: u16) -> Self {
        Self(vec![BTreeMap::new(); usize::from(groups)].into())
    }

    pub(super) fn add(&mut self, queue: &QueueEntry) {
        self.change_count(queue, 1);
    }

    pub(super) fn remove(&mut self, queue: &QueueEntry) {
        self.change_count(queue, -1);
    }

    fn change_count(&mut self, queue: &QueueEntry, change: i64) {
        let Home::Group(group) = queue.home else { return };
        let Some(counts) = Arc::make_mut(&mut self.0).get_mut(usize::from(group).wrapping_sub(1)) else {
            return;
        };
        let replicas = ReplicaRequest::of_queue(queue).map_or(0, |request| request.replicas);
        let count = counts.entry(replicas).or_default();
        *count = count.saturating_add_signed(change);
        if *count == 0 {
            counts.remove(&replicas);
        }
    }

    fn counts(&self, group: GroupId) -> Option<&BTreeMap<usize, u64>> {
        self.0.get(usize::from(group.checked_sub(1)?))
    }

    /// Returns the most replicas that a queue of the group asks for; 0 if none does.
    pub(super) fn requested_replicas(&self, group: GroupId) -> usize {
        self.counts(group).and_then(BTreeMap::last_key_value).map_or(0, |(replicas, _)| *replicas)
    }

    /// Returns the first ID from `next_id` on that belongs to the least loaded group; `next_id` without a cluster.
    ///
    /// Groups with equally many queues take their turns in another order in each round. In a fixed order, applications
    /// that each declare as many queues as there are groups would all have their first queue in the same group, and
    /// that is often the busy one.
    ///
    /// The `unavailable` groups come last, and the `avoided` ones before them.
    pub(super) fn choose_id(&self, next_id: u64, unavailable: &[GroupId], avoided: &[GroupId]) -> u64 {
        let groups = u16::try_from(self.0.len()).unwrap_or(u16::MAX);
        let rank = |id: &u64| {
            let group = group_of(QueueId(*id), groups)?;
            let count: u64 = self.counts(group)?.values().sum();
            Some((unavailable.contains(&group), avoided.contains(&group), count, turn(count, group)))
        };
        (next_id..next_id + u64::from(groups)).min_by_key(rank).unwrap_or(next_id)
    }
}

/// Returns a number that looks random but is the same on all nodes. It is 0 for all empty groups.
fn turn(count: u64, group: GroupId) -> u64 {
    let mixed = count.wrapping_mul(u64::from(group)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

impl Vhost {
    /// Returns the groups of the queues that look like other partitions of the same topic: `orders-0` and `orders-2` for
    /// `orders-1`. Partitions in one group would always have the same leader. An import declares them in any order.
    pub(super) fn groups_of_other_partitions(&self, name: &str) -> Vec<GroupId> {
        let stem = name.trim_end_matches(|it: char| it.is_ascii_digit());
        let is_partition = name[stem.len()..].parse().is_ok_and(|index: u16| index < SPREAD_PARTITIONS_MAX);
        (0..SPREAD_PARTITIONS_MAX)
            .take_while(|_| is_partition)
            .filter_map(|other| replicated_in(self.queues.get(&*format!("{stem}{other}"))?))
            .collect()
    }
}

impl Topology {
    /// Returns for each hash exchange the groups of its replicated queues, one entry for each queue.
    #[must_use]
    pub fn groups_of_partitions(&self) -> Vec<Vec<GroupId>> {
        let exchanges = self.vhosts.values().flat_map(|vhost| vhost.exchanges.iter());
        let topics = exchanges
            .filter(|it| matches!(it.kind, ExchangeKind::ConsistentHash | ExchangeKind::ModulusHash));
        let group = |hop| match hop {
            Hop::Queue(target) => replicated_in(self.queue_by_id(target.id)?),
            Hop::Exchange(_) => None,
        };
        topics
            .map(|topic| topic.matcher.hops(&Steps::new(0)).into_iter().filter_map(group).collect())
            .collect()
    }
}

fn replicated_in(queue: &QueueEntry) -> Option<GroupId> {
    if let Home::Group(group) = queue.home { Some(group) } else { None }
}
