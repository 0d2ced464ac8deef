//! Chooses the Raft group of a new replicated queue: the one with the fewest queues.
//!
//! The choice depends only on the declared queues, so all nodes make the same one. The ID of a queue always tells its
//! group, because a node that deletes its replica of a group must recognize stored queues whose declarations it has
//! not received. A new queue therefore gets the next ID that belongs to the chosen group, and the IDs before it are
//! never used.

use crate::broker::ids::{GroupId, Home, QueueId, group_of};

/// The number of queues in the groups 1, 2, ...
#[derive(Debug)]
pub(super) struct GroupLoad(Vec<u64>);

impl GroupLoad {
    pub(super) fn new(groups: u16) -> Self {
        Self(vec![0; usize::from(groups)])
    }

    pub(super) fn add(&mut self, home: Home) {
        if let Some(count) = self.count_mut(home) {
            *count += 1;
        }
    }

    pub(super) fn remove(&mut self, home: Home) {
        if let Some(count) = self.count_mut(home) {
            *count = count.saturating_sub(1);
        }
    }

    fn count_mut(&mut self, home: Home) -> Option<&mut u64> {
        let Home::Group(group) = home else { return None };
        self.0.get_mut(usize::from(group.checked_sub(1)?))
    }

    /// Returns the first ID from `next_id` on that belongs to the least loaded group; `next_id` without a cluster.
    ///
    /// Groups with equally many queues take their turns in another order in each round. In a fixed order, applications
    /// that each declare as many queues as there are groups would all have their first queue in the same group, and
    /// that is often the busy one.
    pub(super) fn choose_id(&self, next_id: u64) -> u64 {
        let groups = u16::try_from(self.0.len()).unwrap_or(u16::MAX);
        let rank = |id: &u64| {
            let group = group_of(QueueId(*id), groups)?;
            let count = *self.0.get(usize::from(group - 1))?;
            Some((count, turn(count, group)))
        };
        (next_id..next_id + u64::from(groups)).min_by_key(rank).unwrap_or(next_id)
    }
}

/// Returns a number that looks random but is the same on all nodes. It is 0 for all empty groups.
fn turn(count: u64, group: GroupId) -> u64 {
    let mixed = count.wrapping_mul(u64::from(group)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}
