//! The messages of a queue: segments sorted by message number, in lanes.

use bytes::Bytes;

use super::lanes::{Lane, Lanes, SegmentPosition};
use super::named::NameIndex;
use super::segment::{ADOPT_BYTES, ADOPT_TIMED_BYTES, SEGMENT_BYTES_MAX, Segment, SegmentData, StoreState};
use super::{Effect, Options, SeqRange};
use crate::broker::batch::{self, Batch};
use crate::broker::exit::{Exit, MessageFlow};
use crate::broker::trace::Event;

/// Batches of at least this size are not copied if they will be delivered at once. For smaller ones a copy is
/// cheaper than a separate segment.
const PASS_THROUGH_BYTES: usize = 2 * 1024;
/// A stream copies smaller batches into full segments. All its segments become chunks, and four small chunks cost more
/// to write and to read than one copy.
const ADOPT_STREAM_BYTES: usize = SEGMENT_BYTES_MAX / 2;

/// All unsettled messages of a queue.
#[derive(Debug, Default)]
pub(super) struct Messages {
    pub(super) lanes: Lanes,
    /// Number of unsettled messages.
    pub(super) alive: u64,
    entered: u64,
    /// The exits that have occurred, with their counts. Most queues know only one or two.
    exits: Vec<(Exit, u64)>,
    hot_bytes: usize,
    /// Chunks and parts of chunks in the cold store whose messages are all settled.
    pub(super) obsolete_chunks: Vec<u64>,
    /// Ranges settled since the last command, if they contain persistent messages.
    pub(super) settled: Vec<SeqRange>,
    /// Finds the messages of an exchange by their IDs.
    pub(super) names: Option<Box<NameIndex>>,
    pub(super) is_stream: bool,
}

impl Messages {
    /// Adds a batch to a lane and returns its first number. `delivered_at_once` means that a consumer will
    /// probably receive the messages immediately, so a copy would be wasted.
    pub(super) fn push(&mut self, lane: usize, batch: &Batch, delivered_at_once: bool) -> u64 {
        let state = self.lanes.get_mut(lane);
        let first = state.next_seq;
        state.next_seq += u64::from(batch.count);
        self.append(lane, first, batch, delivered_at_once);
        first
    }

    /// Adds a batch at message numbers that were reserved for it.
    pub(super) fn fill(&mut self, first: u64, batch: &Batch, delivered_at_once: bool) {
        let lane = self.lanes.lane_or_new(first);
        if self.lane(lane).segments.back().is_some_and(|last| last.end() > first) {
            self.drop_empty_last(lane);
        }
        let index = self.lane(lane).position_from(first);
        if index == self.lane(lane).segments.len() {
            return self.append(lane, first, batch, delivered_at_once);
        }
        // Later messages exist already, so the batch becomes a segment before theirs.
        let records = if batch.has_excess_capacity {
            Bytes::copy_from_slice(&batch.records)
        } else {
            batch.records.clone()
        };
        self.count_alive(lane, batch.count);
        self.add_at(SegmentPosition { lane, index }, Segment::adopt(first, records, batch.count));
    }

    #[inline]
    fn append(&mut self, lane: usize, first: u64, batch: &Batch, delivered_at_once: bool) {
        let length = batch.records.len();
        self.count_alive(lane, batch.count);
        let is_timed = batch::summarize(&batch.records).is_some_and(|record| record.has_due_time);
        let adopt_bytes = match (is_timed, self.is_stream) {
            (true, _) => ADOPT_TIMED_BYTES,
            (false, true) => ADOPT_STREAM_BYTES,
            (false, false) => ADOPT_BYTES,
        };
        if length >= adopt_bytes && !batch.has_excess_capacity
            || delivered_at_once && length >= PASS_THROUGH_BYTES
        {
            self.seal_last(lane);
            self.add(lane, Segment::adopt(first, batch.records.clone(), batch.count));
        } else {
            let last = self.lane(lane).segments.back();
            if !last.is_some_and(|last| last.has_room_for(length) && last.end() == first) {
                // After a full segment the next one will probably be filled too, and growing would copy it.
                let is_filling = self.is_stream && last.is_some_and(Segment::is_open);
                let data =
                    SegmentData::Open(Vec::with_capacity(if is_filling { SEGMENT_BYTES_MAX } else { 0 }));
                self.seal_last(lane);
                self.add(lane, Segment { data, ..Segment::open(first) });
            }
            let index = self.lane(lane).segments.len() - 1;
            self.change(SegmentPosition { lane, index }, |segment| segment.append(&batch.records));
        }
        let end = self.lane(lane).segments.back().map(Segment::end);
        let expected = first + u64::from(batch.count);
        debug_assert_eq!(end, Some(expected), "the count of the batch is wrong");
    }

    /// Adds logged messages at their original numbers, which may be lower than existing ones. Segments in the
    /// middle stay open until [`Self::seal_all`].
    pub(super) fn insert(&mut self, first: u64, batch: &Batch) {
        let lane = self.lanes.lane_or_new(first);
        self.drop_empty_last(lane);
        let segments = &self.lane(lane).segments;
        let insert_at = self.lane(lane).position_from(first);
        let length = batch.records.len();
        // It would fill a segment anyway, and other queues may have the same buffer.
        let is_adopted = length >= SEGMENT_BYTES_MAX && !batch.has_excess_capacity;
        let before = insert_at.checked_sub(1).filter(|at| segments[*at].is_open());
        let continued = before
            .filter(|at| !is_adopted && segments[*at].end() == first && segments[*at].has_room_for(length));
        self.count_alive(lane, batch.count);
        let state = self.lanes.get_mut(lane);
        state.next_seq = state.next_seq.max(first + u64::from(batch.count));
        let at = SegmentPosition { lane, index: continued.unwrap_or(insert_at) };
        if continued.is_none() {
            if let Some(index) = before {
                self.change(SegmentPosition { lane, index }, Segment::seal);
            }
            if is_adopted {
                return self.add_at(at, Segment::adopt(first, batch.records.clone(), batch.count));
            }
            self.add_at(at, Segment::open(first));
        }
        // Copy the messages so that the large buffer of the log can be freed.
        self.change(at, |segment| segment.append(&batch.records));
    }

    /// Adds a segment from the cold store. Segments must be added in order.
    pub(super) fn restore(&mut self, mut segment: Segment) {
        let at = self.lanes.lane_or_new(segment.first);
        self.count_alive(at, segment.alive);
        if segment.has_names() {
            self.names.get_or_insert_default().restore(&mut segment);
        }
        let lane = self.lanes.get_mut(at);
        lane.next_seq = lane.next_seq.max(segment.end());
        self.add(at, segment);
    }

    /// Completes the work of [`Self::restore`] and [`Self::insert`]: drops empty segments and seals the
    /// others.
    pub(super) fn seal_all(&mut self) {
        for at in self.positions() {
            self.change(at, Segment::seal);
        }
        self.drop_empty();
        self.settled.clear();
    }

    pub(super) fn drop_empty(&mut self) {
        for lane in self.lanes.iter_mut() {
            let empty = lane.segments.iter().filter(|segment| segment.alive == 0);
            let stored = empty.filter(|segment| segment.store_state != StoreState::Absent);
            self.obsolete_chunks.extend(stored.flat_map(Segment::chunk_keys));
            lane.segments.retain(|segment| segment.alive > 0);
        }
        self.hot_bytes = self.segments().map(Segment::hot_bytes).sum();
    }

    #[inline]
    fn count_alive(&mut self, lane: usize, count: u32) {
        self.entered += u64::from(count);
        self.alive += u64::from(count);
        self.lanes.get_mut(lane).alive += u64::from(count);
    }

    fn add(&mut self, lane: usize, segment: Segment) {
        self.hot_bytes += segment.hot_bytes();
        self.lanes.get_mut(lane).segments.push_back(segment);
    }

    fn add_at(&mut self, at: SegmentPosition, segment: Segment) {
        self.hot_bytes += segment.hot_bytes();
        self.lanes.get_mut(at.lane).segments.insert(at.index, segment);
    }

    #[inline]
    fn lane(&self, lane: usize) -> &Lane {
        self.lanes.get(lane)
    }

    pub(super) fn hot_bytes(&self) -> usize {
        self.hot_bytes
    }

    /// Returns the end of the last segment.
    pub(super) fn end(&self) -> u64 {
        self.segments().last().map_or(0, Segment::end)
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.lanes.iter().flat_map(|lane| &lane.segments)
    }

    /// Returns the positions of all segments in order.
    pub(super) fn positions(&self) -> Vec<SegmentPosition> {
        let lanes = self.lanes.iter().enumerate();
        lanes
            .flat_map(|(lane, state)| {
                (0..state.segments.len()).map(move |index| SegmentPosition { lane, index })
            })
            .collect()
    }

    #[inline]
    pub(super) fn get(&self, at: SegmentPosition) -> Option<&Segment> {
        self.lane(at.lane).segments.get(at.index)
    }

    /// Modifies a segment and updates the memory usage.
    pub(super) fn change<T>(&mut self, at: SegmentPosition, change: impl FnOnce(&mut Segment) -> T) -> T {
        let segment = &mut self.lanes.get_mut(at.lane).segments[at.index];
        let before = segment.hot_bytes();
        let result = change(segment);
        self.hot_bytes = self.hot_bytes + segment.hot_bytes() - before;
        result
    }

    /// Returns the segment that contains a message number.
    #[inline]
    pub(super) fn position(&self, seq: u64) -> Option<SegmentPosition> {
        let at = self.position_from(seq);
        self.get(at).filter(|segment| segment.first <= seq).map(|_| at)
    }

    /// Returns the first position in a message's lane whose segment ends after it. There may be no segment at
    /// this position.
    #[inline]
    fn position_from(&self, seq: u64) -> SegmentPosition {
        let lane = self.lanes.lane_of(seq);
        SegmentPosition { lane, index: self.lane(lane).position_from(seq) }
    }

    /// Returns the segment that starts with this message number.
    pub(super) fn position_of_first(&self, first: u64) -> Option<SegmentPosition> {
        let at = self.position_from(first);
        self.get(at).filter(|segment| segment.first == first).map(|_| at)
    }

    pub(super) fn is_alive(&self, seq: u64) -> bool {
        self.segment_of(seq).is_some_and(|segment| !segment.is_settled(seq))
    }

    /// Returns the first number in a message's lane that was never delivered.
    #[inline]
    pub(super) fn cursor(&self, seq: u64) -> u64 {
        self.lanes.containing(seq).cursor
    }

    /// Returns the first message of a lane that was never delivered, and its segment.
    pub(super) fn next_undelivered(&self, lane: usize) -> Option<(SegmentPosition, u64)> {
        let state = self.lane(lane);
        if state.cursor >= state.next_seq {
            return None;
        }
        state.next_alive(state.cursor).map(|(index, seq)| (SegmentPosition { lane, index }, seq))
    }

    /// Settles `from..to`, which must be in one lane. Returns how many of the messages were unsettled.
    ///
    /// This is the one exit of a queue: no other code removes a message, so each one is counted with its reason.
    #[inline]
    pub(super) fn settle(&mut self, from: u64, to: u64, exit: Exit) -> u64 {
        let count = self.replay_settle(from, to);
        self.count_exit(exit, count);
        count
    }

    fn count_exit(&mut self, exit: Exit, count: u64) {
        match self.exits.iter_mut().find(|(known, _)| *known == exit) {
            Some((_, sum)) => *sum += count,
            None if count > 0 => self.exits.push((exit, count)),
            None => {}
        }
    }

    pub(super) fn flow(&self) -> MessageFlow {
        let mut flow = MessageFlow::default();
        flow.enter(self.entered);
        self.exits.iter().for_each(|(exit, count)| flow.leave(*exit, *count));
        flow
    }

    /// Counts messages that leave without having been stored.
    pub(super) fn pass_through(&mut self, exit: Exit, count: u64) {
        self.entered += count;
        self.count_exit(exit, count);
    }

    /// Starts the counters after a replay, with the messages that it has restored.
    pub(super) fn restart_flow(&mut self) {
        (self.entered, self.exits) = (self.alive, Vec::new());
    }

    /// Repeats a [`Self::settle`] from the log. The leader that wrote the record has counted it.
    pub(super) fn replay_settle(&mut self, from: u64, to: u64) -> u64 {
        let lane = self.lanes.lane_of(from);
        let state = self.lanes.get_mut(lane);
        let start = state.position_from(from);
        let (mut index, mut count) = (start, 0);
        // Only the first and the last segment can keep messages, so the empty ones are adjacent.
        let (mut empty_start, mut empty_end) = (start, start);
        while let Some(segment) = state.segments.get_mut(index).filter(|segment| segment.first < to) {
            let before = segment.hot_bytes();
            let newly_settled = settle_in_segment(segment, &mut self.settled, from, to);
            if let Some(names) = &mut self.names {
                names.remove(segment, from, to);
            }
            count += newly_settled;
            // Segments that were empty before stay, because a continuing replay needs them.
            let is_empty = newly_settled > 0 && segment.alive == 0;
            if is_empty && !state.reuse(index) {
                empty_start = if empty_start == empty_end { index } else { empty_start };
                empty_end = index + 1;
            }
            self.hot_bytes = self.hot_bytes + state.segments[index].hot_bytes() - before;
            index += 1;
        }
        if empty_start < empty_end {
            self.remove(lane, empty_start..empty_end);
        }
        self.alive -= count;
        self.lanes.get_mut(lane).alive -= count;
        count
    }

    /// Settles consecutive numbers together, so that a segment does not compact the rest of them first. Lanes have no
    /// adjacent numbers. Returns how many of the messages were unsettled.
    pub(super) fn settle_runs(&mut self, seqs: &[u64], exit: Exit) -> u64 {
        let runs = seqs.chunk_by(|seq, next| seq + 1 == *next);
        runs.map(|run| self.settle(run[0], run[0] + run.len() as u64, exit)).sum()
    }

    pub(super) fn requeues(&self, seq: u64) -> u32 {
        self.segment_of(seq).map_or(0, |segment| segment.requeues(seq))
    }

    /// Raises the requeue count of the unsettled messages in `from..to`, which must be in one lane.
    pub(super) fn record_requeues(&mut self, from: u64, to: u64, count: u32) {
        let mut at = self.position_from(from);
        while self.get(at).is_some_and(|segment| segment.first < to) {
            self.change(at, |segment| segment.record_requeues(from, to, count));
            at.index += 1;
        }
    }

    /// Sets the end of the retry delay of an unsettled message.
    pub(super) fn record_retry(&mut self, seq: u64, due_at_ms: u64) {
        if let Some(at) = self.position(seq) {
            self.change(at, |segment| segment.record_retry(seq, due_at_ms));
        }
    }

    fn remove(&mut self, lane: usize, indexes: std::ops::Range<usize>) {
        for segment in self.lanes.get_mut(lane).segments.drain(indexes) {
            self.hot_bytes -= segment.hot_bytes();
            if segment.store_state != StoreState::Absent {
                self.obsolete_chunks.extend(segment.chunk_keys());
            }
        }
    }

    /// Seals the last segment of each lane, so that it cannot grow any more.
    pub(super) fn seal_last_segments(&mut self) {
        (0..self.lanes.count()).for_each(|lane| self.seal_last(lane));
    }

    pub(super) fn seal_last(&mut self, lane: usize) {
        self.drop_empty_last(lane);
        if let Some(index) = self.lane(lane).segments.len().checked_sub(1) {
            self.change(SegmentPosition { lane, index }, Segment::seal);
        }
    }

    fn drop_empty_last(&mut self, lane: usize) {
        let segments = &self.lane(lane).segments;
        if segments.back().is_some_and(|last| last.is_open() && last.span == 0) {
            self.remove(lane, segments.len() - 1..segments.len());
        }
    }

    /// Drops unused lanes if the queue is empty.
    #[inline]
    pub(super) fn drop_idle_lanes(&mut self) {
        if self.alive == 0 {
            self.hot_bytes -= self.lanes.drop_idle().iter().map(Segment::hot_bytes).sum::<usize>();
        }
    }

    /// Loads a chunk from the cold store into its segment. Returns `None` if they do not match.
    pub(super) fn load_chunk(&mut self, first: u64, chunk: &Bytes) -> Option<SegmentPosition> {
        let at = self.position_of_first(first)?;
        self.change(at, |segment| if segment.is_hot() { Some(()) } else { segment.load(chunk) })?;
        Some(at)
    }

    pub(super) fn segment_of(&self, seq: u64) -> Option<&Segment> {
        self.position(seq).and_then(|at| self.get(at))
    }

    /// Returns when a message arrived. If it is only on disk, this is the time of its segment.
    pub(super) fn arrival_ms(&self, seq: u64) -> Option<u64> {
        self.segment_of(seq).map(|segment| segment.arrival_ms(seq))
    }

    /// Returns the message numbers in these ranges that were delivered at least once.
    pub(super) fn delivered_seqs(&self, ranges: &[SeqRange]) -> impl Iterator<Item = u64> + use<> {
        let ranges = ranges
            .iter()
            .map(|(first, length)| *first..first.saturating_add(*length).min(self.cursor(*first)));
        ranges.collect::<Vec<_>>().into_iter().flatten()
    }

    /// Returns the lane for published messages if the queue ignores priorities.
    ///
    /// That is the lane of the default priority, unless a lower one still has messages from before a policy for groups.
    /// New messages then go behind those, because they would otherwise pass older ones of their own group.
    #[inline]
    pub(super) fn publish_lane(&mut self, options: &Options) -> usize {
        if !self.lanes.is_split() {
            return 0;
        }
        let default = options.priorities.map_or(0, |priorities| priorities.of(None));
        let has_messages = |priority: &u8| self.lanes.find(*priority).is_some_and(|lane| lane.alive > 0);
        let priority = (0..default).find(has_messages).unwrap_or(default);
        self.lanes.lane_of_priority(priority)
    }

    #[inline]
    pub(super) fn trace(&self, options: &Options, event: Event, seq: u64, effects: &mut Vec<Effect>) {
        if options.settings().is_traced {
            let record = self.segment_of(seq).and_then(|segment| segment.share_record(seq));
            effects.push(Effect::Trace(event, seq, record));
        }
    }
}

/// Settles `from..to` in one segment and records the range for the log.
fn settle_in_segment(segment: &mut Segment, settled: &mut Vec<SeqRange>, from: u64, to: u64) -> u64 {
    let newly_settled = segment.settle(from, to);
    if newly_settled > 0 && segment.has_persistent() {
        let (from, to) = (from.max(segment.first), to.min(segment.end()));
        match settled.last_mut() {
            Some((first, length)) if *first + *length == from => *length += to - from,
            Some(_) | None => settled.push((from, to - from)),
        }
    }
    if segment.is_sparse() {
        segment.compact();
    }
    u64::from(newly_settled)
}
