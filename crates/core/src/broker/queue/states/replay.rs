//! Restores messages and their states after a restart or leader change.
//!
//! Replay is idempotent by message number, because a chunk may be newer than the start of the replay.

use super::MessageStates;
use crate::broker::batch::{self, Batch};
use crate::broker::queue::lanes::count_bits;
use crate::broker::queue::reservation::Reservations;
use crate::broker::queue::segment::Segment;

/// More messages than a queue can receive in a millisecond.
const SEQS_PER_MS: u64 = 1 << 20;
/// Lower for queues with priorities, because the priority uses part of the message number. Still three times
/// as many as a queue can receive.
const PRIORITY_SEQS_PER_MS: u64 = 1 << 15;
/// 2025-01-01, Unix milliseconds. 41 bits are enough for 69 years from this date.
const EPOCH_MS: u64 = 1_735_689_600_000;
const MS_SINCE_EPOCH_MAX: u64 = (1 << 41) - 1;

impl MessageStates {
    pub(in crate::broker::queue) fn restore_segment(&mut self, segment: Segment) -> Option<()> {
        if self.messages.end() > segment.first
            || !self.messages.lanes.is_single_lane(segment.first, segment.end())
        {
            return None;
        }
        // Empty segments stay until the replay ends, because the log may contain their messages again.
        self.ready += u64::from(segment.alive);
        self.messages.restore(segment);
        Some(())
    }

    pub(in crate::broker::queue) fn replay_batch(&mut self, first: u64, batch: &Batch) {
        let Some(end) = first.checked_add(batch.count.into()) else { return };
        if batch.count == 0 || !self.messages.lanes.is_single_lane(first, end) {
            return;
        }
        let at = self.messages.lanes.lane_or_new(first);
        let lane = self.messages.lanes.get_mut(at);
        lane.replayed_below = lane.replayed_below.max(end);
        let is_stored = first < lane.stored_below && !self.reservations.contains(first);
        if is_stored || self.messages.position(first).is_some() {
            return;
        }
        self.messages.insert(first, batch);
        self.messages.index_names(first, batch);
        self.ready += u64::from(batch.count);
        if batch.persistent < batch.count {
            for (seq, message) in (first..end).zip(batch::messages(&batch.records)) {
                if !message.persistent {
                    self.replay_settle(seq, seq + 1);
                }
            }
        }
    }

    /// Derives the states from the replayed messages, which must be sealed.
    pub(in crate::broker::queue) fn finish_replay(&mut self, delivered_below: Option<&[u64]>, now_ms: u64) {
        self.reservations = Reservations::default();
        self.messages.restart_flow();
        self.recount_ready_bytes();
        self.mark_delivered(delivered_below);
        self.restore_retries(now_ms);
        self.due_times.clear();
        self.messages.positions().into_iter().for_each(|at| self.record_segment_due_times(at));
    }

    /// Makes sure that new messages get higher numbers than all earlier ones.
    pub(in crate::broker::queue) fn skip_used_seqs(&mut self, now_ms: u64) {
        // The log does not contain the numbers of transient messages, but operators may have seen them. The gap
        // is larger than any run can use.
        let lanes = &mut self.messages.lanes;
        if lanes.is_split() {
            let since_ms = now_ms.wrapping_sub(EPOCH_MS) & MS_SINCE_EPOCH_MAX;
            lanes.raise_floor(since_ms * PRIORITY_SEQS_PER_MS);
        } else {
            lanes.raise_floor(now_ms.saturating_mul(SEQS_PER_MS));
        }
    }

    fn mark_delivered(&mut self, delivered_below: Option<&[u64]>) {
        let (is_split, bits) = (self.lanes().is_split(), count_bits(self.lanes().is_halved()));
        for lane in self.messages.lanes.iter_mut() {
            let is_of_lane = |mark: &&u64| !is_split || **mark >> bits == lane.base >> bits;
            let mark = delivered_below.and_then(|marks| marks.iter().find(is_of_lane)).copied();
            lane.redelivered_below = mark.unwrap_or(lane.next_seq);
            lane.next_seq = lane.next_seq.max(lane.redelivered_below);
        }
    }

    /// Makes the ready messages in `from..to` unacknowledged, and returns their numbers.
    pub(in crate::broker::queue) fn recover_range(&mut self, from: u64, to: u64) -> Vec<u64> {
        self.move_cursor_to(from, to);
        let seqs = self.ready_in(from, to);
        seqs.iter().for_each(|seq| self.withdraw_ready(*seq));
        self.unacked += seqs.len() as u64;
        seqs
    }

    /// Moves the cursor of the lane that contains `first` up to `end`. Ready messages that it passes count as
    /// requeued.
    fn move_cursor_to(&mut self, first: u64, end: u64) {
        let lane = self.messages.lanes.lane_of(first);
        let state = self.messages.lanes.get(lane);
        let (mut from, end) = (state.cursor, end.min(state.next_seq));
        while let Some((_, seq)) = state.next_alive(from).filter(|(_, seq)| *seq < end) {
            if !self.withheld.contains(&seq) {
                self.requeued.insert(seq, true);
            }
            self.watch.examine(seq);
            from = seq + 1;
        }
        let state = self.messages.lanes.get_mut(lane);
        state.cursor = state.cursor.max(end);
    }

    pub(in crate::broker::queue) fn ready_in(&self, from: u64, to: u64) -> Vec<u64> {
        let end = to.min(self.lanes().containing(from).next_seq);
        (from..end).filter(|seq| self.is_ready(*seq)).collect()
    }
}
