//! The messages of a store: segments sorted by message number, in lanes.

use super::segment::{ADOPT_TIMED_BYTES, SegmentData};
use super::{
    ADOPT_BYTES, Change, Lane, Lanes, SEGMENT_BYTES_MAX, Segment, SegmentPosition, Store, StoreState,
};
use crate::batch::{self, Batch};

/// Batches of at least this size are not copied if they will be delivered at once. For smaller ones a copy is
/// cheaper than a separate segment.
const PASS_THROUGH_BYTES: usize = 2 * 1024;
/// A stream copies smaller batches into full segments. All its segments become chunks, and four small chunks cost more
/// to write and to read than one copy.
const ADOPT_STREAM_BYTES: usize = SEGMENT_BYTES_MAX / 2;

impl Store {
    #[inline]
    pub(crate) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Returns the number of unsettled messages.
    #[inline]
    pub(crate) fn alive(&self) -> u64 {
        self.alive
    }

    pub(crate) fn hot_bytes(&self) -> usize {
        self.hot_bytes
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.lanes.iter().flat_map(|lane| &lane.segments)
    }

    /// Returns the positions of all segments in order.
    pub(crate) fn positions(&self) -> Vec<SegmentPosition> {
        let lanes = self.lanes.iter().enumerate();
        lanes
            .flat_map(|(lane, state)| {
                (0..state.segments.len()).map(move |index| SegmentPosition { lane, index })
            })
            .collect()
    }

    #[inline]
    pub(crate) fn get(&self, at: SegmentPosition) -> Option<&Segment> {
        self.lane(at.lane).segments.get(at.index)
    }

    /// Returns the segment that contains a message number.
    #[inline]
    pub(crate) fn position(&self, seq: u64) -> Option<SegmentPosition> {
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
    pub(crate) fn position_of_first(&self, first: u64) -> Option<SegmentPosition> {
        let at = self.position_from(first);
        self.get(at).filter(|segment| segment.first == first).map(|_| at)
    }

    #[inline]
    pub(crate) fn segment_of(&self, seq: u64) -> Option<&Segment> {
        self.position(seq).and_then(|at| self.get(at))
    }

    pub(crate) fn is_alive(&self, seq: u64) -> bool {
        self.segment_of(seq).is_some_and(|segment| !segment.is_settled(seq))
    }

    pub(crate) fn requeues(&self, seq: u64) -> u32 {
        self.segment_of(seq).map_or(0, |segment| segment.requeues(seq))
    }

    /// Returns when a message arrived. If it is only on disk, this is the time of its segment.
    pub(crate) fn arrival_ms(&self, seq: u64) -> Option<u64> {
        self.segment_of(seq).map(|segment| segment.arrival_ms(seq))
    }

    /// Adds a batch at its numbers. A segment before the last one may stay open, because a replay often continues it.
    #[inline(never)]
    pub(super) fn insert(&mut self, first: u64, batch: &Batch, is_passing: bool) {
        let (lane, length) = (self.lanes.lane_or_new(first), batch.records.len());
        let is_stream = self.layout().is_stream;
        let adopt_bytes = match batch::summarize(&batch.records) {
            Some(record) if record.has_due_time => ADOPT_TIMED_BYTES,
            _ if is_stream => ADOPT_STREAM_BYTES,
            _ => ADOPT_BYTES,
        };
        let is_adopted =
            length >= adopt_bytes && !batch.has_excess_capacity || is_passing && length >= PASS_THROUGH_BYTES;
        if is_adopted || self.lane(lane).segments.back().is_some_and(|last| last.end() != first) {
            self.drop_empty_last(lane);
        }
        let segments = &self.lane(lane).segments;
        let is_last = segments.back().is_none_or(|last| last.end() <= first);
        let index = if is_last { segments.len() } else { self.lane(lane).position_from(first) };
        let open = index.checked_sub(1).filter(|at| segments[*at].is_open());
        // A stream keeps its messages, so it is never a short queue.
        let count = if is_stream { usize::MAX } else { segments.len() };
        let continued = open.filter(|at| {
            !is_adopted && segments[*at].end() == first && segments[*at].has_room_for(length, count)
        });
        let at = SegmentPosition { lane, index: continued.unwrap_or(index) };
        if continued.is_none() {
            if let Some(index) = open {
                self.change(SegmentPosition { lane, index }, Segment::seal);
            }
            // After a full segment of a stream the next one will probably be filled too, and growing would copy it.
            let capacity = if is_stream && is_last && open.is_some() { SEGMENT_BYTES_MAX } else { 0 };
            self.add_at(
                at,
                match is_adopted {
                    true => Segment::adopt(first, batch.records.clone(), batch.count),
                    false => Segment {
                        data: SegmentData::Open(Vec::with_capacity(capacity)),
                        ..Segment::open(first)
                    },
                },
            );
        }
        if !is_adopted {
            self.change(at, |segment| segment.append(&batch.records));
        }
        let end = first + u64::from(batch.count);
        debug_assert_eq!(self.get(at).map(Segment::end), Some(end), "the count of the batch is wrong");
        self.count_alive(lane, batch.count);
        self.appended_bytes += length as u64;
        let state = self.lanes.get_mut(lane);
        state.next_seq = state.next_seq.max(end);
        self.index_names(at, first, batch);
    }

    /// Notes that the replay has reached a batch, and returns whether the store lacks it. `was_open` says that the row
    /// has not covered its numbers.
    pub(super) fn note_replayed(&mut self, first: u64, count: u32, was_open: bool) -> bool {
        let is_valid = |end: &u64| count > 0 && self.lanes.is_single_lane(first, *end);
        // The record comes from the disk or from another node, so its numbers are checked.
        let Some(end) = first.checked_add(count.into()).filter(is_valid) else { return false };
        let lane = self.lanes.lane_or_new(first);
        let lane = self.lanes.get_mut(lane);
        lane.replayed_below = lane.replayed_below.max(end);
        if first < lane.stored_below && !was_open {
            return false;
        }
        let is_missing = self.position(first).is_none();
        if !is_missing {
            self.repeat_settlements(first, end);
        }
        is_missing
    }

    /// Lets the next leader log the settlements that a chunk has for these replayed messages.
    ///
    /// A chunk can reach the disk before the record that has settled one of its messages, and a crash can lose that record.
    /// The queue would then be without the message until it deletes the chunk. The next restart would find the message in
    /// the log and no settlement, and deliver it again, possibly days later.
    fn repeat_settlements(&mut self, first: u64, end: u64) {
        for seq in first..end {
            let change = Change::Settle((seq, 1));
            if !self.is_alive(seq) && !self.unlogged.last_mut().is_some_and(|last| last.absorb(&change)) {
                self.unlogged.push(change);
            }
        }
    }

    /// Removes the messages in `from..to`, which must be in one lane. Returns whether a restart may have had any.
    #[inline(never)]
    pub(super) fn remove(&mut self, from: u64, to: u64) -> bool {
        let lane = self.lanes.lane_of(from);
        let state = self.lanes.get_mut(lane);
        let start = state.position_from(from);
        let (mut index, mut count, mut had_persistent) = (start, 0, false);
        // Only the first and the last segment can keep messages, so the empty ones are adjacent.
        let (mut empty_start, mut empty_end) = (start, start);
        while let Some(segment) = state.segments.get_mut(index).filter(|segment| segment.first < to) {
            let before = segment.hot_bytes();
            let newly_settled = segment.settle(from, to);
            had_persistent |= newly_settled > 0 && segment.has_persistent();
            if newly_settled > 0 {
                self.garbage_bytes = self.garbage_bytes.saturating_add(segment.count_garbage());
            }
            if segment.is_sparse() {
                segment.compact();
            }
            if let Some(names) = &mut self.names {
                names.remove(segment, from, to);
            }
            count += u64::from(newly_settled);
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
            self.remove_segments(lane, empty_start..empty_end);
        }
        self.alive -= count;
        self.lanes.get_mut(lane).alive -= count;
        had_persistent
    }

    /// Changes the segments with messages in `from..to`. Returns whether one of them has persistent messages.
    pub(super) fn change_range(&mut self, from: u64, to: u64, change: impl Fn(&mut Segment)) -> bool {
        let (mut at, mut has_persistent) = (self.position_from(from), false);
        while let Some(segment) = self.get(at).filter(|segment| segment.first < to) {
            has_persistent |= segment.has_persistent();
            self.change(at, &change);
            at.index += 1;
        }
        has_persistent
    }

    /// Adds a segment from its descriptor. Chunks must be restored in order. Returns `None` if the descriptor is invalid.
    ///
    /// A segment without messages stays until the replay ends. The log may contain its messages again, and only the
    /// segment shows that they are settled.
    pub(crate) fn restore_chunk(&mut self, first: u64, descriptor: &[u8]) -> Option<()> {
        let mut segment = Segment::restore(first, descriptor)?;
        let last = self.lanes.iter().filter_map(|lane| lane.segments.back()).last();
        if last.is_some_and(|last| last.end() > first) || !self.lanes.is_single_lane(first, segment.end()) {
            return None;
        }
        let lane = self.lanes.lane_or_new(first);
        self.count_alive(lane, segment.alive);
        if segment.is_dirty {
            self.garbage_bytes = self.garbage_bytes.saturating_add(segment.count_garbage());
        }
        if segment.has_names() {
            self.names.get_or_insert_default().restore(&mut segment);
        }
        let state = self.lanes.get_mut(lane);
        state.next_seq = state.next_seq.max(segment.end());
        let index = state.segments.len();
        self.add_at(SegmentPosition { lane, index }, segment);
        Some(())
    }

    /// Ends a replay: seals all segments, and drops those without messages.
    pub(crate) fn seal_all(&mut self) {
        for at in self.positions() {
            self.change(at, Segment::seal);
        }
        self.drop_empty();
    }

    pub(super) fn seal_unless_last(&mut self, seq: u64) {
        if let Some(at) = self.position(seq).filter(|at| at.index + 1 < self.lane(at.lane).segments.len()) {
            self.change(at, Segment::seal);
        }
    }

    pub(crate) fn drop_empty(&mut self) {
        for lane in self.lanes.iter_mut() {
            let empty = lane.segments.iter().filter(|segment| segment.alive == 0);
            let stored = empty.filter(|segment| segment.store_state != StoreState::Absent);
            self.obsolete_chunks.extend(stored.flat_map(Segment::chunk_keys));
            lane.segments.retain(|segment| segment.alive > 0);
        }
        self.hot_bytes = self.segments().map(Segment::hot_bytes).sum();
    }

    /// Seals the last segment of each lane, so that it cannot grow any more.
    pub(crate) fn seal_last_segments(&mut self) {
        (0..self.lanes.count()).for_each(|lane| self.seal_last(lane));
    }

    pub(crate) fn seal_last(&mut self, lane: usize) {
        self.drop_empty_last(lane);
        if let Some(index) = self.lane(lane).segments.len().checked_sub(1) {
            self.change(SegmentPosition { lane, index }, Segment::seal);
        }
    }

    /// Drops unused lanes if the queue is empty. Their numbers are skipped in all later lanes, which is not logged, so the
    /// leader of a replicated queue must not call this.
    #[inline]
    pub(crate) fn drop_idle_lanes(&mut self) {
        if self.lanes.count() > 1 && self.alive == 0 {
            self.hot_bytes -= self.lanes.drop_idle().iter().map(Segment::hot_bytes).sum::<usize>();
        }
    }

    /// Modifies a segment and updates the memory usage.
    pub(super) fn change<T>(&mut self, at: SegmentPosition, change: impl FnOnce(&mut Segment) -> T) -> T {
        let segment = &mut self.lanes.get_mut(at.lane).segments[at.index];
        let before = segment.hot_bytes();
        let result = change(segment);
        self.hot_bytes = self.hot_bytes + segment.hot_bytes() - before;
        result
    }

    #[inline]
    fn count_alive(&mut self, lane: usize, count: u32) {
        self.alive += u64::from(count);
        self.lanes.get_mut(lane).alive += u64::from(count);
    }

    fn add_at(&mut self, at: SegmentPosition, segment: Segment) {
        self.hot_bytes += segment.hot_bytes();
        self.lanes.get_mut(at.lane).segments.insert(at.index, segment);
    }

    #[inline]
    fn lane(&self, lane: usize) -> &Lane {
        self.lanes.get(lane)
    }

    fn remove_segments(&mut self, lane: usize, indexes: std::ops::Range<usize>) {
        for segment in self.lanes.get_mut(lane).segments.drain(indexes) {
            self.hot_bytes -= segment.hot_bytes();
            if segment.store_state != StoreState::Absent {
                self.obsolete_chunks.extend(segment.chunk_keys());
            }
        }
    }

    fn drop_empty_last(&mut self, lane: usize) {
        let segments = &self.lane(lane).segments;
        if segments.back().is_some_and(|last| last.is_open() && last.span == 0) {
            self.remove_segments(lane, segments.len() - 1..segments.len());
        }
    }
}
