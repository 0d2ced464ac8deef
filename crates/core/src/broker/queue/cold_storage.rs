//! Chooses the messages that move from memory to the cold store: checkpoints and spilling.

use super::Queue;
use super::store::{ADOPT_BYTES, ChunkWrite, SEGMENT_MESSAGES_MAX, Segment, SegmentPosition, StoreState};

/// Queues that use less memory are not spilled.
pub const SPILL_BYTES_MIN: usize = 1024;
/// Unless memory is short, spilling pauses after this many messages with due times. Each takes about a microsecond to
/// sort and to unload, in which no due message can leave.
const TIMED_MESSAGES_PER_SPILL: u32 = SEGMENT_MESSAGES_MAX / 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemoryPressure {
    #[default]
    Normal,
    /// Spilling has not kept up. No queue keeps more than its share, and fewer due messages are loaded at a time.
    High,
}

impl Queue {
    /// Returns the data that a restart needs and the cold store does not have. After these writes the log up to this
    /// point can be deleted. A transient queue only updates its descriptors, from which compaction learns what is settled.
    pub fn checkpoint(&mut self) -> Vec<ChunkWrite> {
        let is_durable = self.options.durable;
        if is_durable {
            self.states.store.seal_last_segments();
        }
        let mut writes = Vec::new();
        for at in self.states.store.positions() {
            let Some(segment) = self.states.store.get(at) else { break };
            if is_durable && segment.needs_chunk_write() {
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
        let is_cold = |segment: &&Segment| !segment.is_hot() && !segment.is_window() && !segment.is_loading();
        let Some(segment) = self.states.store.get(at).filter(is_cold) else { return false };
        let mut withheld = self.states.withheld().range(segment.first()..segment.end());
        segment.first() >= self.states.marks_of(at.lane).cursor
            && withheld.all(|seq| segment.record(*seq).is_some())
    }

    /// Frees about `bytes_to_free` bytes of memory, but keeps the next messages as far as they fit into the queue's
    /// [share](Self::set_memory_share). Drops data that is already stored, and returns the writes for the rest.
    pub fn spill(&mut self, bytes_to_free: usize, pressure: MemoryPressure, now_ms: u64) -> Vec<ChunkWrite> {
        self.memory_pressure = pressure;
        self.states.allowance.review(pressure, now_ms);
        let bytes_to_keep = self.states.store.hot_bytes().saturating_sub(bytes_to_free);
        let mut candidates = self.spill_candidates(bytes_to_free);
        let sealed = candidates.iter().filter_map(|at| self.states.store.get(*at));
        if sealed.map(Segment::hot_bytes).sum::<usize>() < bytes_to_free && self.seal_for_spill() {
            candidates = self.spill_candidates(bytes_to_free);
        }
        let mut writes = Vec::new();
        let (mut writing, mut timed) = (0, 0);
        for at in candidates {
            if self.states.store.hot_bytes().saturating_sub(writing) <= bytes_to_keep {
                break;
            }
            if self.memory_pressure == MemoryPressure::Normal && timed >= TIMED_MESSAGES_PER_SPILL {
                return writes;
            }
            let Some(segment) = self.states.store.get(at) else { break };
            timed += if segment.has_due_times() { segment.alive() } else { 0 };
            match segment.store_state() {
                StoreState::Stored => self.unload(at, now_ms),
                StoreState::Absent => {
                    writing += segment.hot_bytes();
                    writes.push(self.prepare_write(at));
                }
                StoreState::Writing => writing += segment.hot_bytes(),
            }
        }
        if self.states.store.hot_bytes().saturating_sub(writing) > bytes_to_keep {
            self.due_loading.release_due_messages(&mut self.states, self.memory_pressure);
            if let Some(stream) = self.kind.stream() {
                stream.shrink_loaded(&mut self.states, bytes_to_keep + writing);
            }
        }
        writes
    }

    /// Seals the growing segments that need not stay in memory, so that they can be written. Returns whether it did.
    ///
    /// Small segments are written as they are, because there may be many small queues. But each chunk costs some memory
    /// too, so the more chunks a queue has, the larger its next one must be.
    fn seal_for_spill(&mut self) -> bool {
        let store = &self.states.store;
        let open = store.lanes().iter().enumerate().filter_map(|(lane, state)| {
            let last = state.segments().back().filter(|last| last.is_open())?;
            let at = SegmentPosition { lane, index: state.segments().len() - 1 };
            (!self.is_kept(at)).then_some((lane, last.hot_bytes()))
        });
        let (lanes, sizes): (Vec<_>, Vec<_>) = open.unzip();
        let bytes_min = store.segments().take(ADOPT_BYTES / SPILL_BYTES_MIN).count() * SPILL_BYTES_MIN;
        if lanes.is_empty() || sizes.iter().sum::<usize>() < bytes_min {
            return false;
        }
        for lane in lanes {
            self.states.store.seal_last(lane);
        }
        true
    }

    /// Records that a chunk was written. With `spilling` its data is dropped from memory.
    pub fn chunk_stored(&mut self, first: u64, spilling: bool, now_ms: u64) {
        let Some(at) = self.states.store.position_of_first(first) else { return };
        self.states.store.mark_stored(at);
        if spilling && !self.is_kept(at) {
            self.unload(at, now_ms);
        }
    }

    /// Drops a loaded segment from memory again, unless it contains the next messages.
    pub(super) fn unload_unless_next(&mut self, at: SegmentPosition, now_ms: u64) {
        if !self.next_segments().any(|next| next == at) && self.oldest_with_ttl(at).is_none() {
            self.unload(at, now_ms);
        }
    }

    /// Drops the data of a stored segment, except for the messages that are needed next.
    fn unload(&mut self, at: SegmentPosition, now_ms: u64) {
        let window = self.window_of(at, now_ms);
        let is_needed = |segment: &Segment| !window.is_empty() && window.len() == segment.records_in_memory();
        if !self.states.store.get(at).is_some_and(is_needed) {
            self.due_loading.unload(&mut self.states, self.memory_pressure, at, &window, now_ms);
        }
    }

    /// Returns segments in the order in which they can be spilled: first the newest of the lowest priority,
    /// last the unacknowledged ones.
    pub(super) fn spill_candidates(&mut self, bytes_to_free: usize) -> Vec<SegmentPosition> {
        if let Some(candidates) = self.kind.spill_candidates(&self.states, bytes_to_free) {
            return candidates;
        }
        let states = &self.states;
        let delivered = (0..states.lanes().count()).rev().flat_map(|lane| {
            let state = states.lanes().get(lane);
            (0..state.position_from(states.marks(state).cursor))
                .map(move |index| SegmentPosition { lane, index })
        });
        let all = states.undelivered_segments().rev().chain(delivered);
        // Most segments of a backlog are cold, so that is checked first.
        let in_memory = all.filter(|at| states.store.get(*at).is_some_and(|it| it.records_in_memory() > 0));
        states.store.take_spillable(in_memory.filter(|at| !self.is_kept(*at)), bytes_to_free)
    }
}
