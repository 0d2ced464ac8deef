//! Length limits (RabbitMQ: Queue Length Limit).
//!
//! Only ready messages count, and only the bodies count towards the limit of bytes. Bytes are tracked only if
//! the queue has such a limit.

use super::delivery::remove_due_time;
use super::effect::{DeathReason, Effect};
use super::lanes::SegmentPosition;
use super::segment::Segment;
use super::{Options, Queue};
use crate::broker::arguments::Overflow;
use crate::broker::batch::{self, Batch};
use crate::broker::trace::Event;

/// Limits of a queue and its usage.
#[derive(Debug)]
pub(super) struct Limits {
    /// Maximum number of ready messages; `u64::MAX` means unlimited.
    length: u64,
    /// Maximum total body size of ready messages; `u64::MAX` means unlimited.
    bytes: u64,
    overflow: Overflow,
    /// Total body size of ready messages. Tracked only with a limit of bytes.
    pub(super) ready_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { length: u64::MAX, bytes: u64::MAX, overflow: Overflow::DropHead, ready_bytes: 0 }
    }
}

impl Limits {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            length: options.max_length.unwrap_or(u64::MAX),
            bytes: options.max_length_bytes.unwrap_or(u64::MAX),
            overflow: options.overflow,
            ready_bytes: 0,
        }
    }

    #[inline]
    pub(super) fn counts_bytes(&self) -> bool {
        self.bytes != u64::MAX
    }

    /// Whether new messages can be rejected.
    #[inline]
    pub(super) fn may_reject(&self) -> bool {
        self.overflow != Overflow::DropHead
    }

    pub(super) fn must_drop(&self, ready: u64) -> bool {
        self.exceeded_by(ready, self.ready_bytes) && self.overflow == Overflow::DropHead
    }

    #[inline]
    pub(super) fn exceeded_by(&self, ready: u64, bytes: u64) -> bool {
        ready > self.length || bytes > self.bytes
    }

    /// Subtracts the body of a message that is no longer ready.
    pub(super) fn remove_ready_bytes(&mut self, bytes: u64) {
        debug_assert!(bytes <= self.ready_bytes, "the body was never counted");
        self.ready_bytes = self.ready_bytes.saturating_sub(bytes);
    }
}

impl Queue {
    /// Enqueues the messages of a batch that fit and rejects the others. `position` is the index of the first
    /// message in the original batch.
    pub(super) fn enqueue_fitting(
        &mut self,
        batch: &Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let mut rest = batch.clone();
        while rest.count > 0 {
            let position = position + batch.count - rest.count;
            let (run, fits) = self.split_fitting(&mut rest);
            if fits {
                self.enqueue_all(&run, now_ms, effects);
            } else {
                effects.push(Effect::PublishRejected { position, count: run.count, records: run.records });
            }
        }
    }

    /// Removes the longest run from the start of `rest` whose messages either all fit or all exceed a limit.
    fn split_fitting(&self, rest: &mut Batch) -> (Batch, bool) {
        let (mut run, mut at, mut first) = (Batch::default(), 0, None);
        let (mut ready, mut bytes) = self.usage_with_reservations();
        let mut tenant_shares = self.tenant_shares();
        while let Some(record) = rest.records.get(at..)
            && let Some(summary) = batch::summarize(record)
        {
            let body = u64::from(batch::body_length(record));
            let fits = !self.limits.exceeded_by(ready.saturating_add(1), bytes.saturating_add(body))
                && tenant_shares.as_mut().is_none_or(|shares| shares.take(record));
            if *first.get_or_insert(fits) != fits {
                break;
            }
            if fits {
                (ready, bytes) = (ready + 1, bytes + body);
            }
            run.count += 1;
            run.persistent += u32::from(summary.persistent);
            at += summary.length;
        }
        debug_assert!(run.count > 0, "the batch contains fewer records than its count");
        run.records = rest.records.split_to(at);
        rest.count = if run.count == 0 { 0 } else { rest.count - run.count };
        rest.persistent -= run.persistent;
        (run, first.unwrap_or(true))
    }

    /// Returns the number of messages that count towards the limit: ready ones and those in a retry delay.
    pub(super) fn limited_count(&self) -> u64 {
        self.ready + self.retries.len()
    }

    /// Drops messages in the order of delivery until the limits are met, but at most `max`.
    pub(super) fn drop_excess(&mut self, mut max: u64, effects: &mut Vec<Effect>) {
        while max > 0 && self.limits.must_drop(self.limited_count()) {
            let Some((at, seq)) = self.oldest_of_largest_tenant().or_else(|| self.next_ready()) else {
                return;
            };
            if self.options.dead_letters || !self.requeued.is_empty() || self.options.features.is_some() {
                self.trace(Event::Dropped, seq, effects);
                self.remove_ready(seq, DeathReason::MaxLength, effects);
                max -= 1;
            } else {
                max = self.drop_undelivered(at, seq, max);
            }
        }
    }

    /// Drops up to `max` messages of one segment that were never delivered, starting with `first`. Their
    /// chunk is not loaded, so a due time that only the record contains stays in the set and is ignored
    /// later. Returns how many more messages may be dropped.
    fn drop_undelivered(&mut self, at: SegmentPosition, first: u64, mut max: u64) -> u64 {
        let Some(segment) = self.messages.get(at) else { return 0 };
        let uncounted_below = self.messages.lanes.get(at.lane).uncounted_below;
        let next_withheld = self.withheld.range(first..).next().copied();
        let end = next_withheld.unwrap_or(u64::MAX).min(segment.end());
        let (mut next, mut dropped_below, delayed) = (Some(first), first, self.retries.len());
        while let Some(seq) =
            next.filter(|seq| *seq < end && max > 0 && self.limits.must_drop(self.ready + delayed))
        {
            remove_due_time(segment, seq, &mut self.due_times);
            self.ready -= 1;
            max -= 1;
            if self.limits.counts_bytes() && seq >= uncounted_below {
                self.limits.remove_ready_bytes(segment.body_length(seq));
            }
            dropped_below = seq + 1;
            next = segment.next_alive(dropped_below);
        }
        self.messages.settle(first, dropped_below);
        self.messages.lanes.get_mut(at.lane).cursor = dropped_below;
        max
    }

    /// Updates the byte count for a message that has become ready, or is no longer ready.
    pub(super) fn count_body(&mut self, seq: u64, is_ready: bool) {
        if !self.limits.counts_bytes() || seq < self.messages.lanes.uncounted_below(seq) {
            return;
        }
        let segment = self.messages.position(seq).and_then(|at| self.messages.get(at));
        let bytes = segment.map_or(0, |segment| segment.body_length(seq));
        if is_ready {
            self.limits.ready_bytes += bytes;
        } else {
            self.limits.remove_ready_bytes(bytes);
        }
    }

    /// Adds the bodies of a batch to the byte count.
    pub(super) fn count_batch(&mut self, batch: &Batch) {
        let mut records: &[u8] = &batch.records;
        while let Some(summary) = batch::summarize(records) {
            self.limits.ready_bytes += u64::from(batch::body_length(records));
            records = records.get(summary.length..).unwrap_or_default();
        }
    }

    /// Recalculates the byte count. No message may be in delivery.
    pub(super) fn recount_ready_bytes(&mut self) {
        if self.limits.counts_bytes() {
            self.limits.ready_bytes = self.messages.segments().map(Segment::body_bytes).sum();
        }
    }

    /// Returns the chunks that must be loaded before the byte count is known. They were written by an earlier
    /// version or before the queue had a limit of bytes.
    pub(super) fn chunks_without_lengths(&self) -> Vec<u64> {
        let segments = self.messages.segments().filter(|segment| !segment.knows_body_lengths());
        segments.filter(|_| self.limits.counts_bytes()).map(|segment| segment.first).collect()
    }
}
