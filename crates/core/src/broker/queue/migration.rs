//! Migration: a queue that replaces another one and receives its messages as dead letters.
//!
//! The migrated messages use separate lanes, which precede those for newly published messages of the same
//! priority. So they are delivered first, whenever they arrive. Until the migration is complete, only
//! migrated messages are delivered.

use super::lanes::{SegmentPosition, priority_of};
use super::priorities::split_by_priority;
use super::{Batch, Effect, Queue};

/// Maximum priority of queues that can be migrated, because each priority needs two lanes.
pub const MIGRATED_PRIORITY_MAX: u8 = u8::MAX / 2;
/// Distinguishes the lanes of migrated messages.
const MIGRATED_LANE: u8 = 1;

/// Progress of a migration from another queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MigrationState {
    /// The queue does not replace another one.
    #[default]
    None,
    /// Messages that arrive as dead letters come from the predecessor.
    InProgress,
    /// All messages of the predecessor have arrived.
    Complete,
}

impl Queue {
    /// Returns the lane for published messages if the queue ignores priorities.
    #[inline]
    pub(super) fn publish_lane(&mut self) -> usize {
        if !self.messages.lanes.is_split() {
            return 0;
        }
        let priority = self.options.priorities.map_or(0, |priorities| priorities.of(None));
        self.messages.lanes.lane_of_priority(priority)
    }

    /// Returns the priority of the lane for published messages of this priority.
    pub(super) fn lane_priority(&self, priority: u8) -> u8 {
        if self.options.migration == MigrationState::None { priority } else { priority.saturating_mul(2) }
    }

    /// Enqueues messages of the predecessor. They ignore length limits and count as redelivered, because the
    /// predecessor may have delivered them.
    pub(super) fn enqueue_migrated(&mut self, batch: &Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let parts = match self.options.priorities {
            Some(priorities) => split_by_priority(batch, priorities),
            // This selects the first lane, which existing queues on disk use for migrated messages.
            None => vec![(MIGRATED_PRIORITY_MAX, batch.clone())],
        };
        let mut enqueued = Vec::with_capacity(parts.len());
        for (priority, part) in parts {
            let lane = self.messages.lanes.lane_of_priority(priority.saturating_mul(2) | MIGRATED_LANE);
            enqueued.push((self.enqueue(lane, &part, now_ms, effects), part));
            let lane = self.messages.lanes.get_mut(lane);
            lane.redelivered_below = lane.next_seq;
        }
        self.serve_consumers(effects);
        enqueued.iter().for_each(|(first, part)| self.record_due_times(*first, part));
        self.expire(now_ms, effects);
    }

    /// Returns the next message that may be delivered, and its segment.
    pub(super) fn next_deliverable(&mut self) -> Option<(SegmentPosition, u64)> {
        if self.options.migration == MigrationState::InProgress {
            return self.next_ready_in(|lane| priority_of(lane.base) & MIGRATED_LANE != 0);
        }
        self.next_ready()
    }
}
