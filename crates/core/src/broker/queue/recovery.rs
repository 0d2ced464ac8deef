//! Recovery of a queue: first its row and chunks from the cold store, then the remaining log records.
//!
//! Replay is idempotent by message number, because a chunk may be newer than the start of the replay.

use super::lanes::{Lane, priority_of};
use super::segment::Segment;
use super::{Queue, RequeueRun, RetryRun, SeqRange};
use crate::broker::batch::{self, Batch};

/// More messages than a queue can receive in a millisecond.
const SEQS_PER_MS: u64 = 1 << 20;
/// Lower for queues with priorities, because the priority uses part of the message number. Still three times
/// as many as a queue can receive.
const PRIORITY_SEQS_PER_MS: u64 = 1 << 15;
/// 2025-01-01, Unix milliseconds. 41 bits are enough for 69 years from this date.
const EPOCH_MS: u64 = 1_735_689_600_000;
const MS_SINCE_EPOCH_MAX: u64 = (1 << 41) - 1;

impl Queue {
    /// Adds a segment from its descriptor. Chunks must be restored in order. Returns `None` if the descriptor
    /// is invalid.
    pub fn restore_chunk(&mut self, first: u64, descriptor: &[u8]) -> Option<()> {
        let segment = Segment::restore(first, descriptor).filter(|_| self.messages.end() <= first)?;
        if !self.messages.lanes.is_single_lane(first, segment.end()) {
            return None;
        }
        // Empty segments stay until the replay ends, because the log may contain their messages again.
        self.ready += u64::from(segment.alive);
        self.messages.restore(segment);
        Some(())
    }

    /// Replays logged messages. Ignores messages that a chunk contains, and transient ones, which do not
    /// survive a restart.
    pub fn replay_enqueue(&mut self, first: u64, batch: &Batch) {
        let Some(end) = first.checked_add(batch.count.into()) else { return };
        if batch.count == 0 || !self.messages.lanes.is_single_lane(first, end) {
            return;
        }
        let at = self.messages.lanes.lane_or_new(first);
        let lane = self.messages.lanes.get_mut(at);
        lane.replayed_below = lane.replayed_below.max(end);
        let is_stored = first < lane.stored_below && !self.is_reserved(first);
        if is_stored || self.messages.position(first).is_some() {
            return;
        }
        self.messages.insert(first, batch);
        self.messages.index_names(first, batch);
        self.ready += u64::from(batch.count);
        if batch.persistent < batch.count {
            self.drop_transient(first, batch);
        }
    }

    fn drop_transient(&mut self, first: u64, batch: &Batch) {
        let mut records: &[u8] = &batch.records;
        let mut seq = first;
        while let Some(record) = batch::summarize(records) {
            if !record.persistent {
                self.ready -= self.messages.settle(seq, seq + 1);
            }
            records = records.get(record.length..).unwrap_or_default();
            seq += 1;
        }
    }

    pub fn replay_settle(&mut self, ranges: &[SeqRange]) {
        for (first, length) in ranges {
            self.ready -= self.messages.settle(*first, first.saturating_add(*length));
        }
    }

    /// Replays requeue counts. Higher counts from a chunk stay.
    pub fn replay_requeues(&mut self, runs: &[RequeueRun]) {
        for (first, length, count) in runs {
            self.messages.record_requeues(*first, first.saturating_add(*length), *count);
        }
    }

    /// Replays the ends of retry delays. The latest one applies.
    pub fn replay_retries(&mut self, runs: &[RetryRun]) {
        for (first, length, due_at_ms) in runs {
            let lanes = &self.messages.lanes;
            let end = lanes.get(lanes.lane_of(*first)).next_seq;
            for seq in *first..first.saturating_add(*length).min(end) {
                self.messages.record_retry(seq, *due_at_ms);
            }
        }
    }

    /// Returns for each lane the number from which no message was delivered or sent to another queue. It is saved
    /// at a clean shutdown.
    #[must_use]
    pub fn delivered_below(&self) -> Vec<u64> {
        let sent_below =
            |lane: &Lane| self.withheld.range(lane.base..lane.next_seq).next_back().map_or(0, |seq| seq + 1);
        self.messages.lanes.iter().map(|lane| lane.delivered_below().max(sent_below(lane))).collect()
    }

    /// Ends the replay. After a crash `delivered_below` is `None` and all messages count as delivered before.
    pub fn finish_recovery(&mut self, delivered_below: Option<&[u64]>, now_ms: u64) {
        self.messages.seal_all();
        self.remove_settled_ids();
        self.reservations.clear();
        self.recount_ready_bytes();
        self.mark_delivered(delivered_below);
        self.restore_retries(now_ms);
        self.due_times.clear();
        self.messages.positions().into_iter().for_each(|at| self.record_segment_due_times(at));
        self.reset_due_loading();
        self.last_used_ms = now_ms;
        self.recovered_ms = now_ms;
        self.resend_released();
        self.reconfigure_features();
        if !self.options.replicated && !self.is_stream() {
            self.skip_used_seqs(now_ms);
        }
        self.messages.drop_idle_lanes();
        if !self.chunks_without_lengths().is_empty() {
            // The queue counts the bytes of chunks without body lengths while it runs.
            self.limits.ready_bytes = 0;
            self.messages.lanes.iter_mut().for_each(|lane| lane.uncounted_below = lane.next_seq);
            self.is_enforcing_limits = true;
        }
    }

    /// Makes sure that new messages get higher numbers than all earlier ones.
    fn skip_used_seqs(&mut self, now_ms: u64) {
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
        let is_split = self.messages.lanes.is_split();
        for lane in self.messages.lanes.iter_mut() {
            let is_of_lane = |mark: &&u64| !is_split || priority_of(**mark) == priority_of(lane.base);
            let mark = delivered_below.and_then(|marks| marks.iter().find(is_of_lane)).copied();
            lane.redelivered_below = mark.unwrap_or(lane.next_seq);
            lane.next_seq = lane.next_seq.max(lane.redelivered_below);
        }
    }

    /// Returns the chunks that can be deleted.
    pub fn take_obsolete_chunks(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.messages.obsolete_chunks)
    }
}
