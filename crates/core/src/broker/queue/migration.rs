//! Migration: a queue that replaces another one and receives its messages.
//!
//! The migrated messages use separate lanes, which precede those for newly published messages of the same
//! priority. So they are delivered first, whenever they arrive. Until the migration is complete, only
//! migrated messages are delivered.
//!
//! A queue that drops duplicates is never migrated. Its successor would accept publishes before it has the old IDs and
//! sequence numbers, and could not tell which of them are repetitions.

use super::priorities::split_by_priority;
use super::store::{Change, base_of};
use super::{Effect, Options, Queue};
use crate::broker::batch::Batch;

/// Each priority needs two lanes, so a queue with a higher maximum cannot be migrated.
pub const MIGRATED_PRIORITY_MAX: u8 = u8::MAX / 2;

/// Progress of a migration from another queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MigrationState {
    /// The queue does not replace another one.
    #[default]
    None,
    /// The predecessor still has messages.
    InProgress,
    /// The queue is the predecessor, and delivers only to the migration.
    Replaced,
    /// All messages of the predecessor have arrived, except those that a late node still publishes to it.
    Complete,
}

impl Options {
    /// Returns the lowest message number of the lane for this priority.
    #[inline]
    pub(super) fn lane_base(&self, priority: u8, is_migrated: bool) -> u64 {
        match self.migration {
            MigrationState::None | MigrationState::Replaced if self.priorities.is_none() => 0,
            MigrationState::None | MigrationState::Replaced => base_of(priority),
            _ => base_of(priority.min(MIGRATED_PRIORITY_MAX) * 2 + u8::from(is_migrated)),
        }
    }

    pub(super) fn is_migrated_lane(&self, base: u64) -> bool {
        super::store::priority_of(base) % 2 == 1
    }
}

impl Queue {
    /// Enqueues messages of the predecessor. They ignore length limits and count as redelivered, because the
    /// predecessor may have delivered them.
    pub(super) fn enqueue_migrated(
        &mut self,
        batch: &Batch,
        requeues: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let parts = match self.lane_priorities() {
            Some(priorities) => split_by_priority(batch, priorities),
            None => vec![(MIGRATED_PRIORITY_MAX, batch.clone())],
        };
        let mut changes = Vec::new();
        for (priority, part) in parts {
            let (first, count) =
                (self.states.store.next_seq(self.options.lane_base(priority, true)), part.count.into());
            changes.push(Change::append(first, part));
            changes.extend((requeues > 0).then_some(Change::Requeued((first, count), requeues)));
        }
        changes.iter().for_each(|change| self.states.store.record(change));
        for (first, _) in changes.iter().filter_map(Change::appended) {
            self.states.mark_redelivered(self.states.lanes().lane_of(first));
        }
        self.on_added(&changes, false, effects);
        self.expire(now_ms, effects);
    }
}
