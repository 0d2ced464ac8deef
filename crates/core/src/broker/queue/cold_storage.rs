//! Moves messages between memory and the cold store: checkpoints, spilling and loading.

use super::Options;
use super::chunk::ChunkData;
use super::consumers::QueueConsumers;
use super::due_index::DueIndex;
use super::due_loading::DueLoading;
use super::effect::Effect;
use super::lanes::SegmentPosition;
use super::messages::Messages;
use super::segment::{ADOPT_BYTES, SEGMENT_MESSAGES_MAX, Segment, SegmentData, StoreState};
use super::states::MessageStates;
use super::stream::Stream;
use super::tables::QueueTables;
use crate::broker::arguments::Features;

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

/// A write to the cold store.
#[derive(Clone, Debug)]
pub struct ChunkWrite {
    /// Number of the first message, which is the key of the chunk.
    pub first: u64,
    /// Data that a restart needs without reading the chunk.
    pub descriptor: Vec<u8>,
    /// The parts of the chunk. Their keys are consecutive numbers from `first` on. Empty if only the
    /// descriptor has changed.
    pub parts: Vec<ChunkData>,
}

impl ChunkWrite {
    /// Returns the length in bytes.
    #[must_use]
    pub fn length(&self) -> usize {
        self.descriptor.len() + self.parts.iter().map(ChunkData::length).sum::<usize>()
    }
}

/// Chooses the segments that are written or leave memory.
pub(super) struct ColdStorage<'q> {
    pub(super) options: &'q Options,
    pub(super) states: &'q mut MessageStates,
    pub(super) consumers: &'q QueueConsumers,
    pub(super) tables: &'q QueueTables,
    pub(super) due_loading: &'q mut DueLoading,
    pub(super) stream: Option<&'q mut Stream>,
    pub(super) memory_pressure: MemoryPressure,
}

impl ColdStorage<'_> {
    pub(super) fn checkpoint(&mut self) -> Vec<ChunkWrite> {
        self.states.messages.seal_last_segments();
        let mut writes = Vec::new();
        for at in self.states.messages.positions() {
            let Some(segment) = self.states.messages.get(at) else { break };
            if needs_chunk_write(segment) {
                // A replay may have opened the segment, but written data must not grow.
                self.states.messages.change(at, Segment::seal);
                writes.push(self.prepare_write(at));
            } else if needs_descriptor_write(segment) {
                let knows_all_due_times = self.knows_all_due_times(at);
                writes.push(self.states.messages.change(at, |segment| {
                    segment.is_dirty = false;
                    if let Some(index) = segment.due_index.as_mut().filter(|_| knows_all_due_times) {
                        index.record_drained();
                    }
                    let (first, descriptor) = (segment.first, segment.descriptor());
                    ChunkWrite { first, descriptor, parts: Vec::new() }
                }));
            }
        }
        writes
    }

    /// Whether all unsettled messages of a segment will be found when they are due, because they are loaded
    /// or will be. Others are known only after they are requeued.
    fn knows_all_due_times(&self, at: SegmentPosition) -> bool {
        let Some(segment) =
            self.states.messages.get(at).filter(|segment| !segment.is_hot() && !segment.is_loading)
        else {
            return false;
        };
        let mut withheld = self.states.withheld().range(segment.first..segment.end());
        segment.first >= self.states.lanes().get(at.lane).cursor
            && withheld.all(|seq| segment.record(*seq).is_some())
    }

    pub(super) fn spill(&mut self, bytes_to_free: usize, now_ms: u64) -> Vec<ChunkWrite> {
        let bytes_to_keep = self.states.messages.hot_bytes().saturating_sub(bytes_to_free);
        self.seal_for_spill();
        let mut writes = Vec::new();
        let (mut writing, mut timed) = (0, 0);
        let candidates =
            self.stream.as_mut().map(|stream| stream.spill_candidates(self.states, bytes_to_free));
        for at in candidates.unwrap_or_else(|| self.spill_candidates(bytes_to_free)) {
            if self.states.messages.hot_bytes().saturating_sub(writing) <= bytes_to_keep {
                break;
            }
            if self.memory_pressure == MemoryPressure::Normal && timed >= TIMED_MESSAGES_PER_SPILL {
                return writes;
            }
            let Some(segment) = self.states.messages.get(at) else { break };
            timed += if segment.has_due_times { segment.alive } else { 0 };
            // Out of memory, a ready message counts as having arrived with the oldest one of its segment. If that one is
            // past its time to live but cannot expire, the segment would be loaded again at once.
            let oldest = segment.next_alive(segment.first).and_then(|seq| segment.message(seq));
            let seems_expired = oldest
                .zip(self.options.message_ttl_ms)
                .is_some_and(|(oldest, ttl_ms)| oldest.enqueued_ms.saturating_add(ttl_ms) <= now_ms);
            let (store_state, hot_bytes) = (segment.store_state, segment.hot_bytes());
            match store_state {
                StoreState::Stored if seems_expired && self.holds_oldest(at) => {}
                StoreState::Stored => self.due_loading.unload(self.states, self.memory_pressure, at, now_ms),
                StoreState::Absent => {
                    writing += hot_bytes;
                    writes.push(self.prepare_write(at));
                }
                StoreState::Writing => writing += hot_bytes,
            }
        }
        if self.states.messages.hot_bytes().saturating_sub(writing) > bytes_to_keep {
            self.due_loading.release_due_messages(self.states, self.memory_pressure);
        }
        writes
    }

    /// Seals growing segments that may have to be written.
    fn seal_for_spill(&mut self) {
        if self.may_spill_everything() && self.states.messages.hot_bytes() >= self.seal_bytes_min() {
            self.states.messages.seal_last_segments();
        } else if self.states.lanes().is_split() {
            let next_lanes: Vec<_> = self.next_segments().map(|at| at.lane).collect();
            for lane in (0..self.states.lanes().count()).filter(|lane| !next_lanes.contains(lane)) {
                let last = self.states.lanes().get(lane).segments.back();
                if last.is_some_and(|last| last.hot_bytes() >= ADOPT_BYTES) {
                    self.states.messages.seal_last(lane);
                }
            }
        }
    }

    /// Small segments are written as they are, because there may be many small queues. The more chunks a
    /// queue has, the larger its next one must be.
    fn seal_bytes_min(&self) -> usize {
        let segments = self.states.messages.segments().take(ADOPT_BYTES / SPILL_BYTES_MIN);
        segments.count() * SPILL_BYTES_MIN
    }

    pub(super) fn chunk_stored(&mut self, first: u64, spilling: bool, now_ms: u64) {
        let Some(at) = self.states.messages.position_of_first(first) else { return };
        self.states.messages.change(at, |segment| segment.store_state = StoreState::Stored);
        if spilling && !self.stays_in_memory(at) {
            self.due_loading.unload(self.states, self.memory_pressure, at, now_ms);
        }
    }

    /// Drops a loaded segment from memory again, unless it contains the next messages.
    pub(super) fn unload_unless_next(&mut self, at: SegmentPosition, now_ms: u64) {
        if !self.is_next_segment(at) && !self.holds_oldest(at) {
            self.due_loading.unload(self.states, self.memory_pressure, at, now_ms);
        }
    }

    /// Returns segments in the order in which they can be spilled: first the newest of the lowest priority,
    /// last the unacknowledged ones.
    pub(super) fn spill_candidates(&self, bytes_to_free: usize) -> Vec<SegmentPosition> {
        let kept: Vec<_> = self.next_segments().filter(|at| self.keeps_next_segment(*at)).collect();
        let delivered = (0..self.states.lanes().count()).rev().flat_map(|lane| {
            let state = self.states.lanes().get(lane);
            (0..state.position_from(state.cursor)).map(move |index| SegmentPosition { lane, index })
        });
        let all = self.states.messages.undelivered_segments().rev().chain(delivered);
        // Most segments of a backlog are cold, so that is checked before the list is searched.
        let hot = all.filter(|at| self.states.messages.get(*at).is_some_and(Segment::is_hot));
        self.states.messages.take_spillable(hot.filter(|at| !kept.contains(at)), bytes_to_free)
    }

    /// Returns the segments with the next messages. Segments that only contain withheld messages are skipped, and
    /// so are those that wait for the end of a migration. Otherwise the segments after them would be loaded, dropped and
    /// loaded again without end.
    fn next_segments(&self) -> impl Iterator<Item = SegmentPosition> {
        let is_in_turn = |at: &SegmentPosition| {
            let (lane, segment) = (self.states.lanes().get(at.lane), self.states.messages.get(*at));
            let waits = self.options.migration == super::MigrationState::InProgress
                && !self.options.is_migrated_lane(lane.base);
            !waits && segment.is_some_and(|it| it.next_alive(lane.cursor.max(it.first)).is_some())
        };
        let (in_order, lanes) = match (self.options.settings(), self.memory_pressure) {
            (Features { stream: Some(_), .. }, _) => (0, 0),
            // Each tenant has its turn soon.
            (Features { tenants: Some(_), .. }, MemoryPressure::Normal) => (0, self.states.lanes().count()),
            _ => (CHUNKS_READ_AHEAD + 1, 0),
        };
        let first_of_lanes =
            (0..lanes).filter_map(|lane| Some(self.states.messages.next_undelivered(lane)?.0));
        self.states.messages.undelivered_segments().filter(is_in_turn).take(in_order).chain(first_of_lanes)
    }

    /// Whether a segment stays in memory because its messages are delivered next.
    fn stays_in_memory(&self, at: SegmentPosition) -> bool {
        self.is_next_segment(at) && self.keeps_next_segment(at)
    }

    /// Whether one of the next segments stays in memory. A large one stays only while a consumer can receive
    /// it.
    fn keeps_next_segment(&self, at: SegmentPosition) -> bool {
        let is_large = self.states.messages.get(at).is_some_and(Segment::is_large);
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

    fn prepare_write(&mut self, at: SegmentPosition) -> ChunkWrite {
        // The options are unknown during a replay.
        let is_stream = self.tables.offsets().is_some();
        let counts_bytes = self.states.limits().counts_bytes();
        self.states.messages.change(at, |segment| {
            segment.store_state = StoreState::Writing;
            segment.is_dirty = false;
            segment.record_transient();
            if is_stream {
                segment.record_extent();
            }
            if counts_bytes {
                segment.record_body_lengths();
            }
            let parts = segment.encode_parts();
            ChunkWrite { first: segment.first, descriptor: segment.descriptor(), parts }
        })
    }

    /// Whether a consumer or a `basic.get` can receive a message now.
    fn has_receiver(&self) -> bool {
        self.consumers.any_ready(self.options) || self.consumers.next_get().is_some()
    }
}

impl Messages {
    /// Returns the segments with undelivered messages in the order of delivery.
    fn undelivered_segments(&self) -> impl DoubleEndedIterator<Item = SegmentPosition> {
        let all = (0..self.lanes.count()).flat_map(|lane| {
            let state = self.lanes.get(lane);
            (state.position_from(state.cursor)..state.segments.len())
                .map(move |index| SegmentPosition { lane, index })
        });
        all.filter(|at| self.get(*at).is_some_and(|segment| segment.alive > 0))
    }

    /// Returns the segments among `all` that can leave memory. Stops after `bytes` bytes, so that frequent spilling
    /// does not search a long queue each time.
    pub(super) fn take_spillable(
        &self,
        all: impl Iterator<Item = SegmentPosition>,
        bytes: usize,
    ) -> Vec<SegmentPosition> {
        let (mut spillable, mut found) = (Vec::new(), 0);
        for at in all {
            let Some(SegmentData::Sealed(records)) = self.get(at).map(|segment| &segment.data) else {
                continue;
            };
            spillable.push(at);
            // Only the records are counted, because other data of a segment may stay in memory.
            found += records.len();
            if found >= bytes {
                break;
            }
        }
        spillable
    }

    /// Returns whether a segment is in memory. Requests its chunk if it is not.
    pub(super) fn ensure_hot(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) -> bool {
        let Some(segment) = self.get(at) else { return false };
        if segment.is_hot() {
            return true;
        }
        if !segment.is_loading {
            effects.push(Effect::LoadChunk(segment.first));
            self.change(at, |segment| segment.is_loading = true);
        }
        false
    }

    /// Requests the next chunks before they are needed.
    pub(super) fn read_ahead(&mut self, at: SegmentPosition, effects: &mut Vec<Effect>) {
        if self.get(at).is_some_and(Segment::is_large) {
            // The next messages are probably large as well, so one chunk at a time is enough.
            return;
        }
        let segments_left = self.lanes.get(at.lane).segments.len() - at.index - 1;
        for step in 1..=segments_left.min(CHUNKS_READ_AHEAD) {
            self.ensure_hot(SegmentPosition { index: at.index + step, ..at }, effects);
        }
        if segments_left < CHUNKS_READ_AHEAD && at.lane + 1 < self.lanes.count() {
            let next = self
                .undelivered_segments()
                .filter(|next| next.lane > at.lane)
                .take(CHUNKS_READ_AHEAD - segments_left);
            for next in next.collect::<Vec<_>>() {
                self.ensure_hot(next, effects);
            }
        }
    }

    /// Records that a chunk is missing or damaged. Its messages cannot be delivered.
    pub(super) fn chunk_lost(&mut self, first: u64) {
        if let Some(at) = self.position_of_first(first) {
            self.change(at, |segment| segment.is_lost = true);
        }
    }

    pub(super) fn change_due_index(&mut self, at: SegmentPosition, change: impl FnOnce(&mut DueIndex)) {
        self.change(at, |segment| segment.due_index.as_deref_mut().map(change));
    }

    /// Whether a checkpoint would write a chunk or a descriptor.
    pub(super) fn has_unsaved_segments(&self) -> bool {
        self.segments().any(|segment| needs_chunk_write(segment) || needs_descriptor_write(segment))
    }
}

/// Whether the segment has persistent messages that are only in the log.
fn needs_chunk_write(segment: &Segment) -> bool {
    segment.alive > 0 && segment.store_state == StoreState::Absent && segment.has_persistent()
}

/// Whether the stored descriptor is outdated, or will be after pending writes.
fn needs_descriptor_write(segment: &Segment) -> bool {
    segment.is_dirty && segment.store_state != StoreState::Absent
}
