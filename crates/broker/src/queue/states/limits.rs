//! Length limits (RabbitMQ: Queue Length Limit).
//!
//! Only ready messages count, and only the bodies count towards the limit of bytes. Bytes are tracked only if
//! the queue has such a limit.

use super::{MessageStates, remove_due_time};
use crate::debug_unreachable;

use crate::arguments::Overflow;
use crate::batch::{self, Batch};
use crate::exit::Exit;
use crate::queue::command::MESSAGES_PER_STEP;
use crate::queue::store::{Change, Segment, SegmentPosition};
use crate::queue::{DeliveryEntry, Effect, Options, QuotaStatus};

/// Limits of a queue and its usage.
#[derive(Debug)]
pub(in crate::queue) struct Limits {
    /// Maximum number of ready messages; `u64::MAX` means unlimited.
    length: u64,
    /// Maximum total body size of ready messages; `u64::MAX` means unlimited.
    bytes: u64,
    overflow: Overflow,
    /// Total body size of ready messages. Tracked only with a limit of bytes.
    pub(super) ready_bytes: u64,
    /// Boxed, because most queues never have any.
    quota: Option<Box<QuotaStatus>>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { length: u64::MAX, bytes: u64::MAX, overflow: Overflow::DropHead, ready_bytes: 0, quota: None }
    }
}

impl Limits {
    fn new(options: &Options) -> Self {
        Self {
            length: options.settings.max_length.unwrap_or(u64::MAX),
            bytes: options.settings.max_length_bytes.unwrap_or(u64::MAX),
            overflow: options.settings.overflow,
            ready_bytes: 0,
            quota: None,
        }
    }

    #[inline]
    pub(in crate::queue) fn quota(&self) -> Option<&QuotaStatus> {
        self.quota.as_deref()
    }

    #[inline]
    pub(in crate::queue) fn counts_bytes(&self) -> bool {
        self.bytes != u64::MAX
    }

    /// Whether new messages can be rejected.
    #[inline]
    pub(in crate::queue) fn may_reject(&self) -> bool {
        self.overflow != Overflow::DropHead
    }

    /// Whether new messages can push out older ones.
    pub(in crate::queue) fn may_drop(&self) -> bool {
        (self.length != u64::MAX || self.counts_bytes()) && !self.may_reject()
    }

    pub(in crate::queue) fn must_drop(&self, ready: u64) -> bool {
        self.exceeded_by(ready, self.ready_bytes) && self.overflow == Overflow::DropHead
    }

    #[inline]
    pub(in crate::queue) fn exceeded_by(&self, ready: u64, bytes: u64) -> bool {
        ready > self.length || bytes > self.bytes
    }

    /// Subtracts the body of a message that is no longer ready.
    fn remove_ready_bytes(&mut self, bytes: u64) {
        debug_assert!(bytes <= self.ready_bytes, "the body was never counted");
        self.ready_bytes = self.ready_bytes.saturating_sub(bytes);
    }

    #[cfg(test)]
    pub(in crate::queue) fn ready_bytes(&self) -> u64 {
        self.ready_bytes
    }
}

impl MessageStates {
    pub(in crate::queue) fn quota_mut(&mut self) -> &mut Option<Box<QuotaStatus>> {
        &mut self.limits.quota
    }

    /// Sets the limits of a new or recovering queue.
    pub(in crate::queue) fn set_limits(&mut self, options: &Options) {
        self.limits = Limits::new(options);
        self.recount_ready_bytes();
    }

    /// Changes the limits at runtime. With a new limit of bytes, the existing bodies are counted in steps.
    pub(in crate::queue) fn change_limits(&mut self, options: &Options) {
        let (was_counted, ready_bytes) = (self.limits.counts_bytes(), self.limits.ready_bytes);
        self.limits = Limits::new(options);
        if was_counted && self.limits.counts_bytes() {
            self.limits.ready_bytes = ready_bytes;
        } else {
            let is_counted = !self.limits.counts_bytes();
            self.set_uncounted(!is_counted);
        }
    }

    /// Returns the number of messages that count towards the limit: ready ones and those in a retry delay.
    pub(in crate::queue) fn limited_count(&self) -> u64 {
        self.ready + self.retries.len()
    }

    /// Returns the number and body size of ready and reserved messages. The size is tracked only with a limit
    /// of bytes.
    pub(in crate::queue) fn usage_with_reservations(&self) -> (u64, u64) {
        let reserved = || self.store.reserved_changes().filter_map(Change::appended).map(|(_, batch)| batch);
        let count: u64 = reserved().map(|batch| u64::from(batch.count)).sum();
        let bytes: u64 = reserved().filter(|_| self.limits.counts_bytes()).map(body_bytes).sum();
        (self.limited_count() + count, self.limits.ready_bytes + bytes)
    }

    /// Returns the usage for messages that must not push out others. It includes claimed messages, because those
    /// that their job cannot move become ready again. Returns `None` while the older bodies are being counted.
    pub(in crate::queue) fn usage_with_claims(&self) -> Option<(u64, u64)> {
        let (count, mut bytes) = self.usage_with_reservations();
        if self.limits.counts_bytes() {
            if self.next_uncounted().is_some() {
                return None;
            }
            let body_length = |seq: &u64| Some(self.store.segment_of(*seq)?.body_length(*seq));
            bytes += self.claims.keys().filter_map(body_length).sum::<u64>();
        }
        Some((count + self.claims.len() as u64, bytes))
    }

    /// Whether messages must be dropped now.
    pub(in crate::queue) fn has_excess(&self) -> bool {
        self.limited_count() > 0 && self.limits.must_drop(self.limited_count())
    }

    /// Drops up to `max` messages of one segment that were never delivered, starting with `first`. Their
    /// chunk is not loaded, so a due time that only the record contains stays in the set and is ignored
    /// later. Returns how many more messages may be dropped.
    pub(in crate::queue) fn drop_undelivered(
        &mut self,
        at: SegmentPosition,
        first: u64,
        mut max: u64,
    ) -> u64 {
        let Some(segment) = self.store.get(at) else {
            debug_unreachable!("a position refers to a segment");
            return 0;
        };
        let uncounted_below = self.marks_of(at.lane).uncounted_below;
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
        self.settle(first, dropped_below, Exit::DropHead);
        self.marks_mut(at.lane).cursor = dropped_below;
        max
    }

    /// Updates the byte count for a message that has become ready, or is no longer ready.
    pub(super) fn count_body(&mut self, seq: u64, is_ready: bool) {
        if !self.limits.counts_bytes() || seq < self.marks_at(seq).uncounted_below {
            return;
        }
        let segment = self.store.segment_of(seq);
        let bytes = segment.map_or(0, |segment| segment.body_length(seq));
        if is_ready {
            self.limits.ready_bytes += bytes;
        } else {
            self.limits.remove_ready_bytes(bytes);
        }
    }

    /// Adds the bodies of a batch to the byte count.
    pub(super) fn count_batch(&mut self, batch: &Batch) {
        self.limits.ready_bytes += body_bytes(batch);
    }

    /// Subtracts the bodies of delivered messages from the byte count. `data` contains their records.
    #[inline]
    pub(in crate::queue) fn uncount_deliveries(&mut self, entries: &[DeliveryEntry], data: &[u8]) {
        if self.limits.counts_bytes() {
            let counted =
                entries.iter().filter(|entry| entry.seq >= self.marks_at(entry.seq).uncounted_below);
            let records = counted.filter_map(|entry| data.get(usize::try_from(entry.offset).ok()?..));
            self.limits.remove_ready_bytes(records.map(|record| u64::from(batch::body_length(record))).sum());
        }
    }

    /// Recalculates the byte count. No message may be in delivery.
    pub(super) fn recount_ready_bytes(&mut self) {
        if self.limits.counts_bytes() {
            self.limits.ready_bytes = self.store.segments().map(Segment::body_bytes).sum();
        }
    }

    /// Returns the chunks that must be loaded before the byte count is known. They were written before the
    /// queue had a limit of bytes.
    pub(in crate::queue) fn chunks_without_lengths(&self) -> Vec<u64> {
        let segments = self.store.segments().filter(|segment| !segment.knows_body_lengths());
        segments.filter(|_| self.limits.counts_bytes()).map(|segment| segment.first()).collect()
    }

    /// Counts bodies that are older than the limit of bytes, starting with those delivered last. Once they
    /// exceed the limit, all messages before them must be dropped and need not be counted or loaded.
    pub(in crate::queue) fn count_older_bodies(&mut self, effects: &mut Vec<Effect>) {
        let mut left = MESSAGES_PER_STEP;
        while left > 0 && !self.has_excess() {
            let Some(at) = self.next_uncounted() else { return };
            let is_measured = self.store.get(at).is_some_and(|segment| segment.knows_body_lengths());
            if !is_measured {
                self.ensure_hot(at, effects);
                return;
            }
            left = self.count_bodies_in(at, left);
        }
    }

    /// Counts bodies in one segment. Returns how many more messages this step may count.
    fn count_bodies_in(&mut self, at: SegmentPosition, left: u64) -> u64 {
        let Some(segment) = self.store.get(at) else {
            debug_unreachable!("a position refers to a segment");
            return 0;
        };
        let end = self.marks_of(at.lane).uncounted_below.min(segment.end());
        let from = end.saturating_sub(left).max(segment.first());
        let counted = (from..end).filter(|seq| self.is_ready(*seq) || self.retries.contains(*seq));
        let bytes: u64 = counted.map(|seq| segment.body_length(seq)).sum();
        self.limits.ready_bytes += bytes;
        self.marks_mut(at.lane).uncounted_below = from;
        left - (end - from)
    }

    /// Returns the last segment, in the order of delivery, with bodies that are not counted yet.
    fn next_uncounted(&self) -> Option<SegmentPosition> {
        let lanes = self.lanes();
        (0..lanes.count()).rev().find_map(|lane| {
            let state = lanes.get(lane);
            let below = self.marks(state).uncounted_below;
            // The last segment of a lane may be empty.
            let has_uncounted = |index: &usize| {
                state
                    .segments()
                    .get(*index)
                    .is_some_and(|segment| segment.first() < below && segment.span() > 0)
            };
            let index = (0..=state.position_from(below)).rev().find(has_uncounted)?;
            Some(SegmentPosition { lane, index })
        })
    }

    /// Returns whether the byte count includes all bodies, and if so records this in the lanes.
    pub(in crate::queue) fn finish_counting(&mut self) -> bool {
        let is_counted = self.next_uncounted().is_none();
        if is_counted {
            self.set_uncounted(false);
        }
        is_counted
    }

    /// Whether older bodies can be counted without waiting for a chunk.
    pub(in crate::queue) fn can_count_bodies(&self) -> bool {
        let segment = self.next_uncounted().and_then(|at| self.store.get(at));
        segment.is_some_and(|segment| !segment.is_loading())
    }

    /// Drops the data of a segment that the cold store has, except for the messages in `window`.
    pub(in crate::queue) fn drop_bytes(&mut self, at: SegmentPosition, window: &[u64]) {
        self.store.unload(at, window, self.limits.counts_bytes());
    }

    /// Restarts the byte count, so that the queue counts the existing bodies while it runs.
    pub(in crate::queue) fn count_bytes_later(&mut self) {
        self.limits.ready_bytes = 0;
        self.set_uncounted(true);
    }

    /// Says for the bodies of all present messages whether they are missing in the byte count.
    fn set_uncounted(&mut self, are_uncounted: bool) {
        for lane in 0..self.lanes().count() {
            let below = if are_uncounted { self.lanes().get(lane).next_seq() } else { 0 };
            if self.marks_of(lane).uncounted_below != below {
                self.marks_mut(lane).uncounted_below = below;
            }
        }
    }
}

fn body_bytes(batch: &Batch) -> u64 {
    batch::messages(&batch.records).map(|message| message.body.len() as u64).sum()
}
