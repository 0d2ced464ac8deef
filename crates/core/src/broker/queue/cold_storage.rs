//! Chooses the messages that move between memory and the cold store: checkpoints, spilling and loading.

use super::Effect;
use super::Queue;
use super::states::MessageStates;
use super::store::{
    ADOPT_BYTES, ChunkWrite, Layout, SEGMENT_MESSAGES_MAX, Segment, SegmentPosition, StoreState,
};

/// Queues that use less memory are not spilled.
pub const SPILL_BYTES_MIN: usize = 1024;
/// Number of chunks that are loaded before they are needed.
const CHUNKS_READ_AHEAD: usize = 2;
/// Unless memory is short, spilling pauses after this many messages with due times. Each takes about a microsecond to
/// sort and to unload, in which no due message can leave.
const TIMED_MESSAGES_PER_SPILL: u32 = SEGMENT_MESSAGES_MAX / 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryPressure {
    /// The next messages stay in memory.
    #[default]
    Normal,
    /// Only messages that a consumer can receive now stay in memory.
    High,
}

impl Queue {
    /// Returns the data that a restart needs and the cold store does not have. After these writes the log up to this
    /// point can be deleted.
    pub fn checkpoint(&mut self) -> Vec<ChunkWrite> {
        self.states.store.seal_last_segments();
        let mut writes = Vec::new();
        for at in self.states.store.positions() {
            let Some(segment) = self.states.store.get(at) else { break };
            if segment.needs_chunk_write() {
                writes.push(self.prepare_write(at));
            } else if segment.needs_descriptor_write() {
                let knows_all_due_times = self.knows_all_due_times(at);
                writes.push(self.states.store.prepare_descriptor(at, knows_all_due_times));
            }
        }
        writes
    }

    fn prepare_write(&mut self, at: SegmentPosition) -> ChunkWrite {
        let counts_bytes = self.states.limits().counts_bytes();
        self.states.store.prepare_write(at, counts_bytes)
    }

    /// Whether all unsettled messages of a segment will be found when they are due, because they are loaded
    /// or will be. Others are known only after they are requeued.
    fn knows_all_due_times(&self, at: SegmentPosition) -> bool {
        let Some(segment) =
            self.states.store.get(at).filter(|segment| !segment.is_hot() && !segment.is_loading())
        else {
            return false;
        };
        let mut withheld = self.states.withheld().range(segment.first()..segment.end());
        segment.first() >= self.states.marks_of(at.lane).cursor
            && withheld.all(|seq| segment.record(*seq).is_some())
    }

    /// Frees about `bytes_to_free` bytes of memory. Drops data that is already stored, and returns the writes for the
    /// rest.
    pub fn spill(&mut self, bytes_to_free: usize, pressure: MemoryPressure, now_ms: u64) -> Vec<ChunkWrite> {
        self.memory_pressure = pressure;
        let bytes_to_keep = self.states.store.hot_bytes().saturating_sub(bytes_to_free);
        self.seal_for_spill();
        let mut writes = Vec::new();
        let (mut writing, mut timed) = (0, 0);
        let candidates = self.kind.spill_candidates(&self.states, bytes_to_free);
        for at in candidates.unwrap_or_else(|| self.spill_candidates(bytes_to_free)) {
            if self.states.store.hot_bytes().saturating_sub(writing) <= bytes_to_keep {
                break;
            }
            if self.memory_pressure == MemoryPressure::Normal && timed >= TIMED_MESSAGES_PER_SPILL {
                return writes;
            }
            let Some(segment) = self.states.store.get(at) else { break };
            timed += if segment.has_due_times() { segment.alive() } else { 0 };
            // Out of memory, a ready message counts as having arrived with the oldest one of its segment. If that one is
            // past its time to live but cannot expire, the segment would be loaded again at once.
            let oldest = segment.next_alive(segment.first()).and_then(|seq| segment.message(seq));
            let seems_expired = oldest
                .zip(self.options.message_ttl_ms)
                .is_some_and(|(oldest, ttl_ms)| oldest.enqueued_ms.saturating_add(ttl_ms) <= now_ms);
            let (store_state, hot_bytes) = (segment.store_state(), segment.hot_bytes());
            match store_state {
                StoreState::Stored if seems_expired && self.holds_oldest(at) => {}
                StoreState::Stored => {
                    self.due_loading.unload(&mut self.states, self.memory_pressure, at, now_ms);
                }
                StoreState::Absent => {
                    writing += hot_bytes;
                    writes.push(self.prepare_write(at));
                }
                StoreState::Writing => writing += hot_bytes,
            }
        }
        if self.states.store.hot_bytes().saturating_sub(writing) > bytes_to_keep {
            self.due_loading.release_due_messages(&mut self.states, self.memory_pressure);
        }
        writes
    }

    /// Seals growing segments that may have to be written.
    fn seal_for_spill(&mut self) {
        if self.may_spill_everything() && self.states.store.hot_bytes() >= self.seal_bytes_min() {
            self.states.store.seal_last_segments();
        } else if self.states.lanes().count() > 1 {
            let next_lanes: Vec<_> = self.next_segments().map(|at| at.lane).collect();
            for lane in (0..self.states.lanes().count()).filter(|lane| !next_lanes.contains(lane)) {
                let last = self.states.lanes().get(lane).segments().back();
                if last.is_some_and(|last| last.hot_bytes() >= ADOPT_BYTES) {
                    self.states.store.seal_last(lane);
                }
            }
        }
    }

    /// Small segments are written as they are, because there may be many small queues. The more chunks a
    /// queue has, the larger its next one must be.
    fn seal_bytes_min(&self) -> usize {
        let segments = self.states.store.segments().take(ADOPT_BYTES / SPILL_BYTES_MIN);
        segments.count() * SPILL_BYTES_MIN
    }

    /// Records that a chunk was written. With `spilling` its data is dropped from memory.
    pub fn chunk_stored(&mut self, first: u64, spilling: bool, now_ms: u64) {
        let Some(at) = self.states.store.position_of_first(first) else { return };
        self.states.store.mark_stored(at);
        if spilling && !self.stays_in_memory(at) {
            self.due_loading.unload(&mut self.states, self.memory_pressure, at, now_ms);
        }
    }

    /// Drops a loaded segment from memory again, unless it contains the next messages.
    pub(super) fn unload_unless_next(&mut self, at: SegmentPosition, now_ms: u64) {
        if !self.is_next_segment(at) && !self.holds_oldest(at) {
            self.due_loading.unload(&mut self.states, self.memory_pressure, at, now_ms);
        }
    }

    /// Returns segments in the order in which they can be spilled: first the newest of the lowest priority,
    /// last the unacknowledged ones.
    pub(super) fn spill_candidates(&self, bytes_to_free: usize) -> Vec<SegmentPosition> {
        let kept: Vec<_> = self.next_segments().filter(|at| self.keeps_next_segment(*at)).collect();
        let delivered = (0..self.states.lanes().count()).rev().flat_map(|lane| {
            let state = self.states.lanes().get(lane);
            (0..state.position_from(self.states.marks(state).cursor))
                .map(move |index| SegmentPosition { lane, index })
        });
        let all = self.states.undelivered_segments().rev().chain(delivered);
        // Most segments of a backlog are cold, so that is checked before the list is searched.
        let hot = all.filter(|at| self.states.store.get(*at).is_some_and(Segment::is_hot));
        self.states.store.take_spillable(hot.filter(|at| !kept.contains(at)), bytes_to_free)
    }

    /// Returns the segments with the next messages. Segments that only contain withheld messages are skipped, and
    /// so are those that wait for older messages. Otherwise the segments after them would be loaded, dropped and
    /// loaded again without end.
    fn next_segments(&self) -> impl Iterator<Item = SegmentPosition> {
        let is_in_turn = |at: &SegmentPosition| {
            let (lane, segment) = (self.states.lanes().get(at.lane), self.states.store.get(*at));
            !self.options.must_lane_wait(lane.base())
                && segment
                    .is_some_and(|it| it.next_alive(self.states.marks(lane).cursor.max(it.first())).is_some())
        };
        let (in_order, lanes) = match (self.states.store.layout(), self.memory_pressure) {
            (Layout { is_stream: true, .. }, _) => (0, 0),
            // Each tenant has its turn soon.
            (Layout { tenants: Some(_), .. }, MemoryPressure::Normal) => (0, self.states.lanes().count()),
            _ => (CHUNKS_READ_AHEAD + 1, 0),
        };
        let first_of_lanes = (0..lanes).filter_map(|lane| Some(self.states.first_undelivered(lane)?.0));
        self.states.undelivered_segments().filter(is_in_turn).take(in_order).chain(first_of_lanes)
    }

    /// Whether a segment stays in memory because its messages are delivered next.
    fn stays_in_memory(&self, at: SegmentPosition) -> bool {
        self.is_next_segment(at) && self.keeps_next_segment(at)
    }

    /// Whether one of the next segments stays in memory. A large one stays only while a consumer can receive
    /// it.
    fn keeps_next_segment(&self, at: SegmentPosition) -> bool {
        let is_large = self.states.store.get(at).is_some_and(Segment::is_large);
        !self.may_spill_everything() && (self.has_receiver() || !is_large)
    }

    /// Whether even the next messages may leave memory, because memory is short and no consumer will remove them.
    fn may_spill_everything(&self) -> bool {
        self.memory_pressure == MemoryPressure::High && (self.options.is_stream() || !self.has_receiver())
    }

    /// Whether a segment contains the next messages.
    fn is_next_segment(&self, at: SegmentPosition) -> bool {
        self.next_segments().any(|next| next == at)
    }

    /// Whether a segment contains the oldest message of its lane and the queue has a time to live. It then
    /// stays in memory, because the arrival time in its descriptor may be too early and would cause it to be
    /// loaded again at once.
    fn holds_oldest(&mut self, at: SegmentPosition) -> bool {
        self.options.message_ttl_ms.is_some()
            && self.states.oldest_ready_of(at.lane).is_some_and(|(oldest, _)| oldest == at)
    }

    /// Whether a consumer or a `basic.get` can receive a message now.
    fn has_receiver(&self) -> bool {
        self.consumers.any_ready(&self.options) || self.consumers.next_get().is_some()
    }
}

impl MessageStates {
    /// Returns whether a segment is in memory. Requests its chunk if it is not.
    #[inline]
    pub(super) fn ensure_hot(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) -> bool {
        let Some(segment) = self.store.get(at) else { return false };
        let is_hot = segment.is_hot();
        if !is_hot && !segment.is_loading() {
            effects.push(Effect::LoadChunk(segment.first()));
            self.store.mark_loading(at);
        }
        is_hot
    }

    /// Returns the segments with undelivered messages in the order of delivery.
    fn undelivered_segments(&self) -> impl DoubleEndedIterator<Item = SegmentPosition> {
        let all = (0..self.lanes().count()).flat_map(|lane| {
            let state = self.lanes().get(lane);
            (state.position_from(self.marks(state).cursor)..state.segments().len())
                .map(move |index| SegmentPosition { lane, index })
        });
        all.filter(|at| self.store.get(*at).is_some_and(|segment| segment.alive() > 0))
    }

    /// Requests the next chunks before they are needed.
    pub(super) fn read_ahead(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) {
        if self.store.get(at).is_some_and(Segment::is_large) {
            // The next messages are probably large as well, so one chunk at a time is enough.
            return;
        }
        let segments_left = self.lanes().get(at.lane).segments().len() - at.index - 1;
        for step in 1..=segments_left.min(CHUNKS_READ_AHEAD) {
            self.ensure_hot(SegmentPosition { index: at.index + step, ..at }, effects);
        }
        if segments_left < CHUNKS_READ_AHEAD && at.lane + 1 < self.lanes().count() {
            let next = self
                .undelivered_segments()
                .filter(|next| next.lane > at.lane)
                .take(CHUNKS_READ_AHEAD - segments_left);
            for next in next.collect::<Vec<_>>() {
                self.ensure_hot(next, effects);
            }
        }
    }
}
