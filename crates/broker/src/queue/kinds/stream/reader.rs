//! The position of one consumer in a stream, and its deliveries.

use std::ops::Range;

use super::retained_offsets;
use crate::arguments::{StreamConsumer, StreamStart};
use crate::debug_unreachable;
use crate::queue::consumers::{MessageSource, take_plain_run};
use crate::queue::core::Core;
use crate::queue::store::{Change, Segment, SegmentPosition, StoredReader};
use crate::queue::{ConsumerId, Delivery, DeliveryEntry, Effect, Notice, SeqRange};
use crate::seq_set::SeqSet;

#[derive(Debug)]
pub(super) struct Reader {
    id: ConsumerId,
    arguments: StreamConsumer,
    /// The next offset to examine.
    cursor: u64,
    /// Messages are skipped until one has this arrival time or a later one; 0 after that.
    start_ms: u64,
    unacked: SeqSet,
    /// Messages that a named consumer receives again.
    requeued: SeqSet,
    /// Offsets that a named consumer has settled or skipped, and that are not logged yet; see [`Self::log_passed`].
    passed: SeqSet,
    /// A named consumer that is on standby, is being replaced, or was cancelled.
    is_paused: bool,
    is_in_turns: bool,
    is_waiting: bool,
}

#[derive(Default)]
pub(super) struct Turn {
    /// If above 0, the reader may be able to continue.
    pub(super) examined: u64,
    /// Deleted messages that a named consumer has passed.
    pub(super) missed: u64,
    /// The reader needs new messages or a chunk, and did not before.
    pub(super) begins_waiting: bool,
}

impl Reader {
    pub(super) fn new(id: ConsumerId, arguments: StreamConsumer, cursor: u64) -> Self {
        let start_ms = if let StreamStart::TimeMs(at_ms) = arguments.start { at_ms } else { 0 };
        let (unacked, requeued, is_paused) = (SeqSet::default(), SeqSet::default(), arguments.name.is_some());
        Self {
            id,
            arguments,
            cursor,
            start_ms,
            unacked,
            requeued,
            passed: SeqSet::default(),
            is_paused,
            is_in_turns: false,
            is_waiting: false,
        }
    }

    /// Returns the reader of a consumer that was active under the previous leader, and may have got any message in `open`.
    pub(super) fn restore(id: ConsumerId, name: &str, stored: &StoredReader, open: Range<u64>) -> Self {
        let (name, start) = (Some(name.to_owned()), StreamStart::Offset(open.start));
        let arguments = StreamConsumer { name, start, filter: Default::default(), matches_unfiltered: false };
        let mut reader = Self::new(id, arguments, open.start);
        reader.move_to(open.start, open.end);
        reader.requeued.remove_ranges(&stored.passed.ranges(), drop);
        reader
    }

    /// Continues for a consumer that has returned. No consumer of its name has got a message from `delivered_below` on.
    pub(super) fn resume(&mut self, arguments: StreamConsumer, delivered_below: u64) {
        self.arguments = arguments;
        self.cursor = self.cursor.min(delivered_below);
        self.requeued.remove(self.cursor, u64::MAX, drop);
    }

    /// Logs the offsets that a named consumer needs no more, if the stream is replicated.
    ///
    /// Each command that delivers must call this. If a filter had skipped message 4 without a record, the next leader would
    /// count it as unsettled, and refuse the commit of message 5 as out of order.
    pub(super) fn log_passed(&mut self, core: &mut Core) {
        let passed = std::mem::take(&mut self.passed);
        if let Some(name) = self.name().filter(|_| core.options.replicated && !passed.is_empty()) {
            core.states.store.record(&Change::Passed(name.to_owned(), passed.ranges()));
        }
    }

    pub(super) fn name(&self) -> Option<&str> {
        self.arguments.name.as_deref()
    }

    pub(super) fn cursor(&self) -> u64 {
        self.cursor
    }

    /// Returns the offset that is examined next, which may be that of a requeued message.
    pub(super) fn next_offset(&self) -> u64 {
        self.requeued.first().map_or(self.cursor, |requeued| requeued.start)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub(super) fn has_unacked(&self) -> bool {
        !self.unacked.is_empty()
    }

    /// Returns false if the reader is in the turns already.
    pub(super) fn enter_turns(&mut self) -> bool {
        !std::mem::replace(&mut self.is_in_turns, true)
    }

    pub(super) fn end_waiting(&mut self) {
        self.is_waiting = false;
    }

    /// Continues at `offset`. Messages below `delivered_below` are marked as redelivered.
    pub(super) fn move_to(&mut self, offset: u64, delivered_below: u64) {
        self.cursor = offset.max(delivered_below);
        self.start_ms = 0;
        self.requeued = Default::default();
        self.passed = Default::default();
        self.requeued.insert(offset, delivered_below);
    }

    pub(super) fn has_delivered(&self, (first, count): SeqRange) -> bool {
        self.unacked.contains(first, first.saturating_add(count))
    }

    /// Returns the lowest offset that is not acknowledged, if these messages are.
    pub(super) fn offset_after(&self, acknowledged: &[SeqRange]) -> u64 {
        let mut unacked = self.unacked.clone();
        unacked.remove_ranges(acknowledged, drop);
        let open = unacked.first().into_iter().chain(self.requeued.first());
        open.map(|range| range.start).fold(self.cursor, u64::min)
    }

    /// Returns how many of the messages were unacknowledged.
    pub(super) fn settle(&mut self, ranges: &[SeqRange], requeues: bool) -> u64 {
        let into = if requeues { &mut self.requeued } else { &mut self.passed };
        self.unacked.remove_ranges(ranges, |range| {
            if self.arguments.name.is_some() {
                into.insert_ranges(&[range]);
            }
        })
    }

    /// Adds deliveries of the previous leader, and returns their number. A named consumer keeps only those that are still
    /// its own: it may have lost them with its link, and another consumer may have taken over.
    pub(super) fn recover(&mut self, ranges: &[SeqRange]) -> u64 {
        if self.name().is_some() {
            return self.requeued.remove_ranges(ranges, |range| self.unacked.insert_ranges(&[range]));
        }
        self.unacked.insert_ranges(ranges);
        ranges.iter().map(|(_, count)| count).sum()
    }

    /// Delivers messages of one segment, below the offset `end`.
    pub(super) fn take_turn(&mut self, core: &mut Core, end: u64, effects: &mut Vec<Effect>) -> Turn {
        self.is_in_turns = false;
        if self.is_paused || core.consumers.can_receive(self.id) != Some(true) {
            return Turn::default();
        }
        let missed = self.skip_deleted(retained_offsets(&core.states).start, effects);
        let requeued = self.requeued.first();
        let range = requeued.clone().unwrap_or(self.cursor..end);
        let next = core.states.lanes().get(0).next_alive(range.start).filter(|(_, seq)| *seq < range.end);
        if next.is_none() && requeued.is_some() {
            // The stream has left these offsets unused.
            self.requeued.remove(range.start, range.end, |unused| self.passed.insert_ranges(&[unused]));
            return Turn { examined: 1, missed, begins_waiting: false };
        }
        let next = next.map(|(index, seq)| (SegmentPosition { lane: 0, index }, seq));
        let Some((at, _)) = next.filter(|(at, seq)| core.states.ensure_in_memory(*at, *seq, effects)) else {
            return Turn {
                examined: 0,
                missed,
                begins_waiting: !std::mem::replace(&mut self.is_waiting, true),
            };
        };
        let reached = self.deliver(core, at, range.clone(), requeued.is_some(), effects);
        let examined = reached - range.start;
        // Only for fast consumers. The next chunks of many slow ones would displace those that are in use.
        if core.states.store.get(at).is_some_and(|segment| examined * 2 >= segment.span().into()) {
            core.states.read_ahead(at, effects);
        }
        match requeued {
            Some(_) => self.requeued.remove(range.start, reached, drop),
            None => self.cursor = reached,
        }
        Turn { examined, missed, begins_waiting: false }
    }

    /// Moves to the oldest retained message. Returns the number of messages that a named consumer has missed.
    fn skip_deleted(&mut self, first: u64, effects: &mut Vec<Effect>) -> u64 {
        let mut count = first.saturating_sub(self.cursor);
        self.cursor += count;
        self.requeued.remove(0, first, |(_, removed)| count += removed);
        let Some(name) = self.name().filter(|_| count > 0) else { return 0 };
        effects.push(Effect::Notify(Box::new(Notice::MissedMessages { consumer: name.to_owned(), count })));
        self.passed.insert(0, first);
        self.passed.remove_ranges(&self.unacked.ranges(), drop);
        count
    }

    /// Returns the offset at which the reader continues.
    fn deliver(
        &mut self,
        core: &mut Core,
        at: SegmentPosition,
        range: Range<u64>,
        redelivered: bool,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        let Some(segment) = core.states.store.get(at) else {
            debug_unreachable!("a position refers to a segment");
            return range.start;
        };
        let (next, end) = (range.start, range.end.min(segment.end()));
        let mut source = Matches {
            segment,
            next,
            end,
            arguments: &self.arguments,
            start_ms: &mut self.start_ms,
            redelivered,
        };
        source.seek(next);
        let mut entries = core.consumers.serve_only(self.id, &mut source);
        let reached = source.next;
        if self.name().is_some() && (entries.len() as u64) < reached - range.start {
            self.passed.insert(range.start, reached);
            entries.iter().for_each(|entry| self.passed.remove(entry.seq, entry.seq + 1, drop));
        }
        let last = entries.last().and_then(|entry| segment.locate(entry.seq));
        if let (Some(from), Some((offset, length))) = (entries.first().map(|entry| entry.offset), last) {
            entries.iter_mut().for_each(|entry| entry.offset -= from);
            self.unacked.extend(entries.iter().map(|entry| entry.seq));
            core.counters.messages.deliver += entries.len() as u64;
            core.counters.messages.redeliver += if redelivered { entries.len() as u64 } else { 0 };
            let data = segment.share(from, offset + length);
            effects.push(Effect::DeliverCopies(Delivery { consumer: self.id, data, entries }));
            self.log_passed(core);
        }
        reached
    }
}

/// The messages of a segment that a reader wants.
struct Matches<'a> {
    segment: &'a Segment,
    /// A match, or `end`.
    next: u64,
    end: u64,
    arguments: &'a StreamConsumer,
    start_ms: &'a mut u64,
    redelivered: bool,
}

impl Matches<'_> {
    fn seek(&mut self, mut from: u64) {
        self.next = loop {
            let Some(seq) = self.segment.next_alive(from).filter(|seq| *seq < self.end) else {
                break self.end;
            };
            // A window ends here. The message must not count as skipped, because the next turn loads it.
            let Some(message) = self.segment.message(seq) else {
                self.end = seq;
                break seq;
            };
            if message.enqueued_ms >= *self.start_ms {
                *self.start_ms = 0;
                if self.arguments.accepts(message.header) {
                    break seq;
                }
            }
            from = seq + 1;
        };
    }
}

impl MessageSource for Matches<'_> {
    fn is_empty(&self) -> bool {
        self.next >= self.end
    }

    fn take(&mut self) -> Option<(DeliveryEntry, u32)> {
        let seq = self.next;
        let (offset, length) = self.segment.locate(seq)?;
        self.seek(seq + 1);
        Some((DeliveryEntry { seq, offset, redelivered: self.redelivered, requeues: 0 }, length))
    }

    fn take_run(&mut self, max: u64, bytes: u64, entries: &mut Vec<DeliveryEntry>) -> u64 {
        if self.redelivered || !self.arguments.filter.is_empty() {
            return 0;
        }
        let end = self.end.min(self.next.saturating_add(max));
        let Some((count, records)) = take_plain_run(self.segment, self.next..end, bytes, entries) else {
            return 0;
        };
        self.seek(self.next + count);
        u64::from(records.end - records.start)
    }
}
