//! Delivery of ready messages to consumers and `basic.get`.

use std::collections::BTreeSet;
use std::ops::Range;

use super::consumers::MessageSource;
use super::due_times::DueTimes;
use super::effect::{Delivery, DeliveryEntry, Effect, GetReply};
use super::lanes::{Lane, SegmentPosition};
use super::segment::Segment;
use super::{Queue, StoreState};
use crate::broker::batch;

/// Messages of one segment that were assigned in a round.
#[derive(Clone, Copy, Debug, Default)]
struct DeliveredSpan {
    count: u64,
    /// Range of bytes in the segment that contains their records.
    from: u32,
    to: u32,
}

impl DeliveredSpan {
    fn add(&mut self, offset: u32, length: u32) {
        self.from = if self.count == 0 { offset } else { self.from.min(offset) };
        self.to = self.to.max(offset + length);
        self.count += 1;
    }

    fn add_run(&mut self, from: u32, to: u32, count: u64) {
        self.add(from, to - from);
        self.count += count - 1;
    }
}

/// Messages of one segment that were never delivered.
struct UndeliveredMessages<'q> {
    segment: &'q Segment,
    next: Option<u64>,
    /// End of the segment, or the next withheld message.
    end: u64,
    cursor: u64,
    redelivered_below: u64,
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
        self.cursor = seq + 1;
        self.next = self.segment.next_alive(seq + 1);
        self.delivered.add(offset, length);
        let requeues = entry_requeues(self.segment, seq);
        Some((DeliveryEntry { seq, offset, redelivered: seq < self.redelivered_below, requeues }, length))
    }

    fn take_run(&mut self, max: u64, bytes: u64, entries: &mut Vec<DeliveryEntry>) -> u64 {
        let Some(first) = self.next.filter(|seq| *seq >= self.redelivered_below) else { return 0 };
        let end = self.end.min(first.saturating_add(max));
        let Some((count, records)) = self.segment.take_plain_run(first..end, bytes, entries) else {
            return 0;
        };
        self.delivered.add_run(records.start, records.end, count);
        self.cursor = first + count;
        self.next = self.segment.next_alive(self.cursor);
        u64::from(records.end - records.start)
    }
}

impl Segment {
    /// Appends entries for consecutive first deliveries, up to the one that reaches `bytes`. Returns their number and
    /// the range of their records, or `None` if the messages must be processed one by one.
    #[inline]
    pub(super) fn take_plain_run(
        &self,
        seqs: Range<u64>,
        bytes: u64,
        entries: &mut Vec<DeliveryEntry>,
    ) -> Option<(u64, Range<u32>)> {
        let (offsets, end_offset) = self.plain_run(seqs.start, seqs.end)?;
        let from = offsets.first().copied().unwrap_or(end_offset);
        let count = offsets.partition_point(|offset| u64::from(offset - from) < bytes);
        let to = offsets.get(count).copied().unwrap_or(end_offset);
        let entry = |(seq, offset): (u64, &u32)| DeliveryEntry {
            seq,
            offset: *offset,
            redelivered: false,
            requeues: 0,
        };
        entries.extend(seqs.zip(offsets.iter().take(count)).map(entry));
        (count > 0).then_some((count as u64, from..to))
    }
}

/// Requeued messages of one segment.
struct RequeuedMessages<'q> {
    segment: &'q Segment,
    /// The first one may be preceded by requeued messages that cannot be delivered yet.
    next: Option<u64>,
    requeued: &'q mut BTreeSet<u64>,
    late_arrivals: &'q mut BTreeSet<u64>,
    due_times: &'q mut DueTimes,
    delivered: DeliveredSpan,
}

impl MessageSource for RequeuedMessages<'_> {
    fn is_empty(&self) -> bool {
        self.next.is_none_or(|seq| seq >= self.segment.end())
    }

    fn take(&mut self) -> Option<(DeliveryEntry, u32)> {
        let seq = self.next?;
        let (offset, length) = self.segment.locate(seq)?;
        remove_due_time(self.segment, seq, self.due_times);
        self.requeued.remove(&seq);
        self.next = self.requeued.range(seq..).next().copied();
        self.delivered.add(offset, length);
        let requeues = entry_requeues(self.segment, seq);
        let redelivered = !self.late_arrivals.remove(&seq);
        Some((DeliveryEntry { seq, offset, redelivered, requeues }, length))
    }

    fn take_run(&mut self, _: u64, _: u64, _: &mut Vec<DeliveryEntry>) -> u64 {
        0
    }
}

/// Saturates, because a delivery entry has 16 bits for the count.
#[inline]
pub(super) fn entry_requeues(segment: &Segment, seq: u64) -> u16 {
    u16::try_from(segment.requeues(seq)).unwrap_or(u16::MAX)
}

/// Removes the due time of a message that is no longer ready. Only ready messages expire.
pub(super) fn remove_due_time(segment: &Segment, seq: u64, due_times: &mut DueTimes) {
    if segment.has_due_times
        && let Some(due_at_ms) = segment.message(seq).and_then(|message| message.due_at_ms)
    {
        due_times.remove((due_at_ms, seq));
    }
}

impl Queue {
    /// Delivers ready messages until there are none left, no consumer has capacity, or a chunk must be loaded
    /// first.
    pub(super) fn deliver_ready(&mut self, effects: &mut Vec<Effect>) {
        while self.ready > 0 && self.consumers.next_ready().is_some() {
            let Some((at, seq)) = self.next_deliverable() else { return };
            if !self.ensure_hot(at, effects) {
                return;
            }
            self.read_ahead(at, effects);
            if !self.deliver_from(at, seq, effects) {
                return;
            }
        }
    }

    /// Returns the next ready message and its segment.
    pub(super) fn next_ready(&mut self) -> Option<(SegmentPosition, u64)> {
        self.next_ready_in(|_| true)
    }

    /// Returns the next ready message in the lanes for which `accepts` returns true.
    #[inline]
    pub(super) fn next_ready_in(
        &mut self,
        accepts: impl Fn(&Lane) -> bool,
    ) -> Option<(SegmentPosition, u64)> {
        let lanes = &self.messages.lanes;
        let requeued = self.requeued.iter().copied().find(|seq| accepts(lanes.get(lanes.lane_of(*seq))));
        // Requeued messages precede the others of their lane, but lanes of higher priority come first.
        let lanes_before = requeued.map_or_else(|| lanes.count(), |seq| lanes.lane_of(seq));
        for lane in 0..lanes_before {
            if accepts(self.messages.lanes.get(lane))
                && let Some(next) = self.next_undelivered(lane)
            {
                return Some(next);
            }
        }
        let seq = requeued?;
        self.messages.position(seq).map(|at| (at, seq))
    }

    /// Returns the oldest ready message of a lane and its segment.
    pub(super) fn oldest_ready_of(&mut self, lane: usize) -> Option<(SegmentPosition, u64)> {
        let state = self.messages.lanes.get(lane);
        match self.requeued.range(state.base..).next().copied().filter(|seq| *seq < state.cursor) {
            Some(seq) => self.messages.position(seq).map(|at| (at, seq)),
            None => self.next_undelivered(lane),
        }
    }

    /// Returns the next message of a lane that was never delivered. Moves the cursor past withheld messages.
    fn next_undelivered(&mut self, lane: usize) -> Option<(SegmentPosition, u64)> {
        loop {
            let (at, seq) = self.messages.next_undelivered(lane)?;
            if self.withheld.is_empty() || !self.withheld.contains(&seq) {
                return Some((at, seq));
            }
            self.messages.lanes.get_mut(lane).cursor = seq + 1;
            if !self.has_left(seq) {
                self.features.examine(seq);
            }
        }
    }

    /// Delivers messages of one segment, starting with `seq`, as far as consumers have capacity. Returns
    /// false if nothing was delivered.
    fn deliver_from(&mut self, at: SegmentPosition, seq: u64, effects: &mut Vec<Effect>) -> bool {
        let mut served = std::mem::take(&mut self.served_slots);
        let start = self.messages.lanes.get(at.lane).cursor;
        let Some((first, span)) = self.assign_to_consumers(at, seq, &mut served) else { return false };
        self.ready -= span.count;
        self.unacked += span.count;
        if span.count > 0 {
            self.send_deliveries(at, span, (start, &served), effects);
        }
        served.clear();
        self.served_slots = served;
        self.unload_behind_cursor(first);
        span.count > 0
    }

    /// Assigns requeued or new messages to consumers. Also returns the first number of the segment.
    fn assign_to_consumers(
        &mut self,
        at: SegmentPosition,
        seq: u64,
        served: &mut Vec<usize>,
    ) -> Option<(u64, DeliveredSpan)> {
        let (segment, lane) = (self.messages.get(at)?, self.messages.lanes.get(at.lane));
        let (first, hint) = (segment.first, u64::from(segment.alive));
        let span = if seq >= lane.cursor {
            let next_withheld = self.withheld.range(seq..).next().copied();
            let mut run = UndeliveredMessages {
                segment,
                next: Some(seq),
                end: next_withheld.unwrap_or(u64::MAX).min(segment.end()),
                cursor: lane.cursor,
                redelivered_below: lane.redelivered_below,
                due_times: &mut self.due_times,
                delivered: DeliveredSpan::default(),
            };
            self.consumers.serve(&mut run, hint, served);
            let (cursor, span) = (run.cursor, run.delivered);
            self.messages.lanes.get_mut(at.lane).cursor = cursor;
            span
        } else {
            let (requeued, late_arrivals, due_times) =
                (&mut self.requeued, &mut self.late_arrivals, &mut self.due_times);
            let mut run = RequeuedMessages {
                segment,
                next: Some(seq),
                requeued,
                late_arrivals,
                due_times,
                delivered: DeliveredSpan::default(),
            };
            self.consumers.serve(&mut run, hint, served);
            run.delivered
        };
        Some((first, span))
    }

    /// Sends the assigned messages, and settles those that need no acknowledgement. `start` is the cursor
    /// before the round.
    fn send_deliveries(
        &mut self,
        at: SegmentPosition,
        span: DeliveredSpan,
        (start, served): (u64, &[usize]),
        effects: &mut Vec<Effect>,
    ) {
        let Some(segment) = self.messages.get(at) else { return };
        let data = segment.share(span.from, span.to);
        // A round delivers either new messages, which moves the cursor, or requeued ones.
        let cursor = self.messages.lanes.get(at.lane).cursor;
        let all_no_ack = cursor > start && served.iter().all(|slot| self.consumers.is_no_ack(*slot));
        let (before, several) = (effects.len(), served.len() > 1);
        let mut no_ack = Vec::new();
        for slot in served {
            let Some((spec, mut entries)) = self.consumers.take_pending(*slot) else { continue };
            let (id, is_no_ack) = (spec.id, spec.no_ack);
            entries.iter_mut().for_each(|entry| entry.offset -= span.from);
            if is_no_ack && !all_no_ack {
                no_ack.extend(entries.iter().map(|entry| entry.seq));
            }
            if self.limits.counts_bytes() {
                let lanes = &self.messages.lanes;
                let counted = entries.iter().filter(|entry| entry.seq >= lanes.uncounted_below(entry.seq));
                let records = counted.filter_map(|entry| data.get(usize::try_from(entry.offset).ok()?..));
                self.limits
                    .remove_ready_bytes(records.map(|record| u64::from(batch::body_length(record))).sum());
            }
            if !entries.is_empty() {
                self.count_delivered(at, start, &entries, is_no_ack);
                effects.push(Effect::Deliver(Delivery { consumer: id, data: data.clone(), entries }));
            }
        }
        if several && self.consumers.has_shared_channel() {
            sort_by_queue_order(effects, before);
        }
        if all_no_ack {
            self.unacked -= self.messages.settle(start, cursor);
        }
        self.settle_each(no_ack);
    }

    fn settle_each(&mut self, mut seqs: Vec<u64>) {
        seqs.sort_unstable();
        for run in seqs.chunk_by(|one, other| one + 1 == *other) {
            if let (Some(first), Some(last)) = (run.first(), run.last()) {
                self.unacked -= self.messages.settle(*first, last + 1);
            }
        }
    }

    /// Drops delivered messages from memory if the cold store has them.
    pub(super) fn unload_behind_cursor(&mut self, first: u64) {
        let Some(at) = self.messages.position_of_first(first) else { return };
        let cursor = self.messages.lanes.get(at.lane).cursor;
        let can_unload = self.messages.get(at).is_some_and(|segment| {
            segment.store_state == StoreState::Stored
                && segment.is_hot()
                && segment.end() <= cursor
                && self.requeued.range(segment.first..segment.end()).next().is_none()
        });
        // The trace entry for an acknowledgement needs the IDs of its message.
        if can_unload && !self.settings().is_traced {
            self.drop_bytes(at);
        }
    }

    /// Answers pending `basic.get` requests until a chunk must be loaded.
    pub(super) fn answer_gets(&mut self, effects: &mut Vec<Effect>) {
        while let Some(no_ack) = self.pending_gets.front().copied() {
            let next = if self.options.paused { None } else { self.next_deliverable() };
            match next {
                None => {
                    self.counters.messages.get_empty += 1;
                    effects.push(Effect::ReplyToGet(GetReply::Empty));
                }
                Some((at, _)) if !self.ensure_hot(at, effects) => return,
                Some((at, seq)) => self.answer_get(at, seq, no_ack, effects),
            }
            self.pending_gets.pop_front();
        }
    }

    pub(super) fn answer_get(
        &mut self,
        at: SegmentPosition,
        seq: u64,
        no_ack: bool,
        effects: &mut Vec<Effect>,
    ) {
        let segment = self.messages.get(at);
        let Some((segment, record)) = segment.and_then(|segment| Some((segment, segment.share_record(seq)?)))
        else {
            return effects.push(Effect::ReplyToGet(GetReply::Empty));
        };
        let (first, requeues) = (segment.first, segment.requeues(seq));
        let redelivered = self.take_one(at, seq, no_ack)
            || batch::read(&record).is_some_and(|(message, _)| message.may_be_duplicate);
        self.count_get(no_ack, redelivered);
        let ready = self.ready;
        effects.push(Effect::ReplyToGet(GetReply::Message { seq, record, redelivered, requeues, ready }));
        self.unload_behind_cursor(first);
    }

    /// Records the delivery of a requeued message, or of the next one of its lane. Returns whether it was delivered
    /// before.
    pub(super) fn take_one(&mut self, at: SegmentPosition, seq: u64, no_ack: bool) -> bool {
        if let Some(segment) = self.messages.get(at) {
            remove_due_time(segment, seq, &mut self.due_times);
        }
        self.count_body(seq, false);
        let lane = self.messages.lanes.get_mut(at.lane);
        let was_requeued = seq < lane.cursor && self.requeued.remove(&seq);
        lane.cursor = lane.cursor.max(seq + 1);
        let redelivered = was_requeued && !self.late_arrivals.remove(&seq) || seq < lane.redelivered_below;
        self.ready -= 1;
        self.unacked += 1;
        if no_ack {
            self.unacked -= self.messages.settle(seq, seq + 1);
        }
        redelivered
    }
}

/// Reorders the deliveries of one round by message number. A channel with several consumers of a queue must
/// receive its messages in the order of the queue (AMQP 0-9-1, section 4.7).
fn sort_by_queue_order(effects: &mut Vec<Effect>, from: usize) {
    let mut data = None;
    let mut all = Vec::new();
    for effect in effects.drain(from..) {
        if let Effect::Deliver(delivery) = effect {
            all.extend(delivery.entries.into_iter().map(|entry| (entry, delivery.consumer)));
            data = Some(delivery.data);
        }
    }
    let Some(data) = data else { return };
    all.sort_unstable_by_key(|(entry, _)| entry.seq);
    for run in all.chunk_by(|(_, one), (_, other)| one == other) {
        let Some((_, consumer)) = run.first() else { continue };
        let entries = run.iter().map(|(entry, _)| *entry).collect();
        effects.push(Effect::Deliver(Delivery { consumer: *consumer, data: data.clone(), entries }));
    }
}
