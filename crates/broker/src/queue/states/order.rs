//! The order of ready messages, and their assignment to consumers.
//!
//! `x-message-ttl` is the same for all messages, so the oldest ready message of each lane is also the next to expire.

use std::ops::Range;

use super::cursors::{Cursors, LaneMarks};
use super::{MessageStates, Requeued, remove_due_time};
use crate::exit::Exit;
use crate::queue::consumers::{MessageSource, QueueConsumers, take_plain_run};
use crate::queue::expiry::due_times::DueTimes;
use crate::queue::store::{Lane, Segment, SegmentPosition, StoreState};
use crate::queue::{DeliveryEntry, Options};

/// Maximum number of withheld messages that are skipped to find the oldest ready one.
const HEADS_SEARCHED_MAX: usize = 256;

/// Messages of one segment that were assigned in a round.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::queue) struct DeliveredSpan {
    pub(in crate::queue) count: u64,
    /// The number of the last message.
    last: u64,
    /// Range of bytes in the segment that contains their records.
    pub(in crate::queue) from: u32,
    pub(in crate::queue) to: u32,
}

impl DeliveredSpan {
    fn add(&mut self, first: u64, count: u64, records: Range<u32>) {
        self.last = first + count - 1;
        self.from = if self.count == 0 { records.start } else { self.from.min(records.start) };
        self.to = self.to.max(records.end);
        self.count += count;
    }
}

/// Messages of one segment that were never delivered.
struct UndeliveredMessages<'q> {
    segment: &'q Segment,
    next: Option<u64>,
    /// End of the segment, the next withheld message, or the high-water mark.
    end: u64,
    marks: LaneMarks,
    cursors: &'q Cursors,
    due_times: &'q mut DueTimes,
    delivered: DeliveredSpan,
}

impl MessageSource for UndeliveredMessages<'_> {
    #[inline]
    fn is_empty(&self) -> bool {
        self.next.is_none_or(|seq| seq >= self.end)
    }

    #[inline]
    fn take(&mut self) -> Option<(DeliveryEntry, u32)> {
        let seq = self.next?;
        let (offset, length) = self.segment.locate(seq)?;
        remove_due_time(self.segment, seq, self.due_times);
        self.marks.cursor = seq + 1;
        self.next = self.segment.next_alive(seq + 1);
        self.delivered.add(seq, 1, offset..offset + length);
        let requeues = self.segment.entry_requeues(seq);
        let redelivered = seq < self.marks.redelivered_below && !self.cursors.is_undelivered(seq);
        Some((DeliveryEntry { seq, offset, redelivered, requeues }, length))
    }

    fn take_run(&mut self, max: u64, bytes: u64, entries: &mut Vec<DeliveryEntry>) -> u64 {
        let Some(first) = self.next.filter(|seq| *seq >= self.marks.redelivered_below) else { return 0 };
        let end = self.end.min(first.saturating_add(max));
        let Some((count, records)) = take_plain_run(self.segment, first..end, bytes, entries) else {
            return 0;
        };
        self.delivered.add(first, count, records.clone());
        self.marks.cursor = first + count;
        self.next = self.segment.next_alive(self.marks.cursor);
        u64::from(records.end - records.start)
    }
}

/// Requeued messages of one segment.
struct RequeuedMessages<'q> {
    segment: &'q Segment,
    /// The first one may be preceded by requeued messages that cannot be delivered yet.
    next: Option<u64>,
    end: u64,
    requeued: &'q mut Requeued,
    due_times: &'q mut DueTimes,
    delivered: DeliveredSpan,
}

impl MessageSource for RequeuedMessages<'_> {
    fn is_empty(&self) -> bool {
        self.next.is_none_or(|seq| seq >= self.end)
    }

    fn take(&mut self) -> Option<(DeliveryEntry, u32)> {
        let seq = self.next?;
        let (offset, length) = self.segment.locate(seq)?;
        remove_due_time(self.segment, seq, self.due_times);
        let redelivered = self.requeued.remove(seq);
        self.next = self.requeued.first_from(seq);
        self.delivered.add(seq, 1, offset..offset + length);
        let requeues = self.segment.entry_requeues(seq);
        Some((DeliveryEntry { seq, offset, redelivered, requeues }, length))
    }

    fn take_run(&mut self, _: u64, _: u64, _: &mut Vec<DeliveryEntry>) -> u64 {
        0
    }
}

impl MessageStates {
    /// Returns the next ready message and its segment.
    #[inline(always)]
    pub(in crate::queue) fn next_ready(&mut self) -> Option<(SegmentPosition, u64)> {
        let lanes = self.lanes();
        let requeued = self.requeued.iter().next();
        // Requeued messages precede the others of their lane, but lanes of higher priority come first.
        let lanes_before = requeued.map_or_else(|| lanes.count(), |seq| lanes.lane_of(seq));
        for lane in 0..lanes_before {
            if let Some(next) = self.next_undelivered(lane) {
                return Some(next);
            }
        }
        let seq = requeued?;
        self.store.position(seq).map(|at| (at, seq))
    }

    /// Returns the oldest ready message of a lane and its segment.
    pub(in crate::queue) fn oldest_ready_of(&mut self, lane: usize) -> Option<(SegmentPosition, u64)> {
        let state = self.store.lanes().get(lane);
        match self.requeued.first_from(state.base()).filter(|seq| *seq < self.marks(state).cursor) {
            Some(seq) => self.store.position(seq).map(|at| (at, seq)),
            None => self.next_undelivered(lane),
        }
    }

    /// Returns the next message of a lane that was never delivered. Moves the cursor past withheld messages.
    #[inline(always)]
    fn next_undelivered(&mut self, lane: usize) -> Option<(SegmentPosition, u64)> {
        loop {
            let (at, seq) = self.first_undelivered(lane)?;
            if self.withheld.is_empty() || !self.withheld.contains(&seq) {
                return Some((at, seq));
            }
            self.marks_mut(lane).cursor = seq + 1;
            if !self.has_left(seq) {
                self.watch.examine(seq);
            }
        }
    }

    /// Returns the next ready message of a lane.
    pub(in crate::queue) fn head_of<'q>(&self, lane: &'q Lane) -> Option<(&'q Segment, u64)> {
        let cursor = self.marks(lane).cursor;
        let mut from = self.requeued.first_from(lane.base()).filter(|seq| *seq < cursor).unwrap_or(cursor);
        for _ in 0..HEADS_SEARCHED_MAX {
            let (index, seq) = lane.next_alive(from)?;
            if !self.withheld.contains(&seq) {
                return lane.segments().get(index).map(|segment| (segment, seq));
            }
            from = seq + 1;
        }
        None
    }

    /// Returns the next expiry by the queue's time to live. The oldest message of each lane is a candidate.
    pub(in crate::queue) fn next_ttl_expiry(&mut self, options: &Options) -> Option<(u64, u64)> {
        let ttl_ms = options.settings.message_ttl_ms.filter(|_| self.ready > 0)?;
        (0..self.store.lanes().count()).filter_map(|lane| self.next_ttl_expiry_of(lane, ttl_ms)).min()
    }

    /// Returns `None` while the oldest message is being loaded, because it cannot be processed before. A message that stayed
    /// in memory must expire even while the rest of its chunk is loading, or a consumer would get it after its TTL.
    fn next_ttl_expiry_of(&mut self, lane: usize, ttl_ms: u64) -> Option<(u64, u64)> {
        let (at, seq) = self.oldest_ready_of(lane)?;
        let segment = self.store.get(at)?;
        let enqueued_ms = if segment.has_in_memory(seq) {
            segment.message(seq)?.enqueued_ms
        } else if segment.is_loading() {
            return None;
        } else {
            segment.first_enqueued_ms()
        };
        Some((ttl_expiry_ms(enqueued_ms, ttl_ms), seq))
    }

    /// Assigns requeued or new messages to consumers. Also returns the first number of the segment. Returns `None` while they wait
    /// for a high-water mark.
    #[inline]
    pub(in crate::queue) fn assign_to_consumers(
        &mut self,
        consumers: &mut QueueConsumers,
        at: SegmentPosition,
        seq: u64,
        served: &mut Vec<usize>,
    ) -> Option<(u64, DeliveredSpan)> {
        let allowed_below = self.deliverable_below(seq)?;
        let (segment, lane) = (self.store.get(at)?, self.marks_of(at.lane));
        let end = segment.end_in_memory().min(allowed_below);
        let (first, hint) = (segment.first(), u64::from(segment.alive()));
        let span = if seq >= lane.cursor {
            let next_withheld = self.withheld.range(seq..).next().copied();
            let mut run = UndeliveredMessages {
                segment,
                next: Some(seq),
                end: next_withheld.unwrap_or(u64::MAX).min(end),
                marks: lane,
                cursors: &self.cursors,
                due_times: &mut self.due_times,
                delivered: DeliveredSpan::default(),
            };
            consumers.serve(&mut run, hint, served);
            let (cursor, span) = (run.marks.cursor, run.delivered);
            self.marks_mut(at.lane).cursor = cursor;
            span
        } else {
            let mut run = RequeuedMessages {
                segment,
                next: Some(seq),
                end,
                requeued: &mut self.requeued,
                due_times: &mut self.due_times,
                delivered: DeliveredSpan::default(),
            };
            consumers.serve(&mut run, hint, served);
            run.delivered
        };
        self.ready -= span.count;
        self.unacked += span.count;
        if span.count > 0 {
            self.cover_delivery(span.last);
        }
        Some((first, span))
    }

    /// Records the delivery of a requeued message, or of the next one of its lane. Returns whether it was delivered
    /// before.
    pub(in crate::queue) fn take_one(&mut self, at: SegmentPosition, seq: u64, no_ack: bool) -> bool {
        if let Some(segment) = self.store.get(at) {
            remove_due_time(segment, seq, &mut self.due_times);
        }
        self.count_body(seq, false);
        let marks = self.marks_of(at.lane);
        let redelivered =
            seq < marks.cursor && self.requeued.remove(seq) || self.may_have_been_delivered(seq);
        self.cover_delivery(seq);
        self.marks_mut(at.lane).cursor = marks.cursor.max(seq + 1);
        self.ready -= 1;
        self.unacked += 1;
        if no_ack {
            self.unacked -= self.settle(seq, seq + 1, Exit::NoAck);
        }
        redelivered
    }

    /// Moves the cursor past the next message of a lane without delivering it.
    pub(in crate::queue) fn pass(&mut self, lane: usize, seq: u64, is_ready: bool) {
        self.marks_mut(lane).cursor = seq + 1;
        if is_ready {
            self.requeued.insert(seq, self.may_have_been_delivered(seq));
        }
    }

    pub(in crate::queue) fn settle_each(&mut self, mut seqs: Vec<u64>) {
        seqs.sort_unstable();
        self.unacked -= self.settle_runs(&seqs, Exit::NoAck);
    }

    /// Drops delivered messages from memory if the cold store has them.
    pub(in crate::queue) fn unload_behind_cursor(&mut self, options: &Options, first: u64) {
        // The segment is gone if its messages needed no acknowledgement.
        let Some(at) = self.store.position_of_first(first) else { return };
        let cursor = self.marks_of(at.lane).cursor;
        let can_unload = self.store.get(at).is_some_and(|segment| {
            segment.store_state() == StoreState::Stored
                && (segment.is_hot() || segment.is_window())
                && segment.end() <= cursor
                && !self.requeued.has_any_in(segment.first(), segment.end())
        });
        // The trace entry for an acknowledgement needs the IDs of its message.
        if can_unload && !options.features().is_traced {
            self.drop_bytes(at, &[]);
        }
    }
}

/// Adds one millisecond because arrival times are truncated, and a message must not expire early. A time to
/// live of 0 allows only immediate delivery.
pub(in crate::queue) fn ttl_expiry_ms(enqueued_ms: u64, ttl_ms: u64) -> u64 {
    enqueued_ms.saturating_add(ttl_ms).saturating_add(u64::from(ttl_ms > 0))
}
