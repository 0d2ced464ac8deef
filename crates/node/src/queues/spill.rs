//! Moves queues to the cold store: messages when memory is short, and everything at a checkpoint.
//!
//! Shards and followers keep their queues in slots of their own. They decide when to spill, and when the
//! writes may reach the cold store, because this depends on their log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Deref, DerefMut};

use warren_core::broker::ids::QueueId;
use warren_core::broker::maps::{Map, Set};
use warren_core::broker::queue::{ChunkWrite, MemoryPressure, Queue, SPILL_BYTES_MIN};

use super::cold::ColdLink;
use crate::base::containment::contain;

/// Queues with less than this in memory are spilled last, and only under high pressure.
const SMALL_QUEUE_BYTES: usize = 16 * 1024;
/// Maximum number of queues per spilling round, and again as many small ones.
const SPILL_CANDIDATES_MAX: usize = 256;
/// Maximum number of bytes being spilled at a time, because spilling keeps more than one copy in memory.
const SPILLING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes written per checkpoint round, so that the task does not stall.
const CHECKPOINT_ROUND_BYTES: usize = 4 * 1024 * 1024;
/// Each queue counts as this number of bytes in addition to its data.
const CHECKPOINT_QUEUE_BYTES: usize = 64;

/// A queue, with its state as last counted in [`QueueMemory`] and as last written by a [`CheckpointWriter`].
pub(crate) struct TrackedQueue {
    queue: Queue,
    counted_bytes: usize,
    written_row: Vec<u8>,
    /// Whether the queue has panicked. It is then neither changed, nor spilled, nor written.
    is_broken: bool,
    /// The panic, until [`QueueMemory`] has noted it.
    panic: Option<Box<str>>,
}

impl TrackedQueue {
    pub(crate) fn new(queue: Queue) -> Self {
        Self { queue, counted_bytes: 0, written_row: Vec::new(), is_broken: false, panic: None }
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken
    }

    pub(crate) fn mark_broken(&mut self) {
        self.is_broken = true;
    }

    /// Returns `None` if the queue is broken, or breaks now. The next [`QueueMemory::update`] notes the panic.
    pub(crate) fn change<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.is_broken {
            return None;
        }
        contain(|| change(self))
            .map_err(|reason| (self.is_broken, self.panic) = (true, Some(reason.into())))
            .ok()
    }

    pub(crate) fn into_inner(self) -> Queue {
        self.queue
    }

    /// Writes the queue with its current `row` and returns the size, unless nothing has changed.
    fn write_changes(&mut self, id: QueueId, mut row: Vec<u8>, cold: &mut ColdLink) -> Option<usize> {
        if row == self.written_row && !self.queue.needs_checkpoint() {
            return None;
        }
        let chunks = self.queue.checkpoint();
        self.written_row.clone_from(&row);
        self.queue.append_tables(&mut row);
        let bytes = row.len() + chunks.iter().map(ChunkWrite::length).sum::<usize>();
        cold.store_queue(id, &row, chunks);
        Some(bytes)
    }
}

impl Deref for TrackedQueue {
    type Target = Queue;

    fn deref(&self) -> &Queue {
        &self.queue
    }
}

impl DerefMut for TrackedQueue {
    fn deref_mut(&mut self) -> &mut Queue {
        &mut self.queue
    }
}

/// The memory that a set of queues uses for messages.
#[derive(Default)]
pub(crate) struct QueueMemory {
    limit_bytes: usize,
    hot_bytes: usize,
    /// Queues worth spilling, grouped by the binary logarithm of their size.
    classes: BTreeMap<u32, Set<QueueId>>,
    /// Small queues worth spilling, and the one checked last. They take turns, because many of them may have
    /// nothing to spill.
    small: BTreeSet<QueueId>,
    last_small_checked: QueueId,
    /// Number of chunks being spilled.
    spilling: usize,
    /// Queues that have panicked since the last [`Self::take_panics`].
    panics: Vec<(QueueId, Box<str>)>,
}

impl QueueMemory {
    pub(crate) fn new(limit_bytes: usize, spilling: usize) -> Self {
        Self { limit_bytes, spilling, ..Self::default() }
    }

    pub(crate) fn hot_bytes(&self) -> usize {
        self.hot_bytes
    }

    pub(crate) fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    pub(crate) fn is_over_limit(&self) -> bool {
        self.hot_bytes > self.limit_bytes
    }

    pub(crate) fn spilling_chunks(&self) -> usize {
        self.spilling
    }

    /// Counts the memory of a queue after a change.
    #[inline]
    pub(crate) fn update(&mut self, id: QueueId, queue: &mut TrackedQueue) {
        // A broken queue cannot be spilled. If it counted, it could leave no memory for all others.
        let hot_bytes = if queue.is_broken {
            self.panics.extend(queue.panic.take().map(|reason| (id, reason)));
            0
        } else {
            queue.hot_bytes()
        };
        if hot_bytes != queue.counted_bytes {
            self.queue_changed(id, queue.counted_bytes, hot_bytes);
            queue.counted_bytes = hot_bytes;
        }
    }

    pub(crate) fn check_invariants<'q>(&self, queues: impl Iterator<Item = &'q TrackedQueue> + Clone) {
        assert_eq!(self.hot_bytes, queues.clone().map(|queue| queue.counted_bytes).sum::<usize>());
        let is_counted = |queue: &TrackedQueue| queue.is_broken || queue.counted_bytes == queue.hot_bytes();
        assert!(queues.clone().all(is_counted), "the memory of each queue must be counted");
        let candidates = self.classes.values().flatten().chain(&self.small).count();
        assert_eq!(candidates, queues.filter(|queue| queue.counted_bytes >= SPILL_BYTES_MIN).count());
    }

    pub(crate) fn take_panics(&mut self) -> Vec<(QueueId, Box<str>)> {
        std::mem::take(&mut self.panics)
    }

    pub(crate) fn has_panics(&self) -> bool {
        !self.panics.is_empty()
    }

    pub(crate) fn remove(&mut self, id: QueueId, queue: &TrackedQueue) {
        self.queue_changed(id, queue.counted_bytes, 0);
    }

    fn queue_changed(&mut self, id: QueueId, before: usize, after: usize) {
        self.hot_bytes = self.hot_bytes + after - before;
        if is_small(after) && !is_small(before) {
            self.small.insert(id);
        } else if is_small(before) && !is_small(after) {
            self.small.remove(&id);
        }
        let (before, after) = (class(before), class(after));
        if before == after {
            return;
        }
        if let Some(queues) = before.and_then(|class| self.classes.get_mut(&class)) {
            queues.remove(&id);
        }
        if let Some(class) = after {
            self.classes.entry(class).or_default().insert(id);
        }
    }

    /// Returns the largest queues, followed by small ones under high pressure.
    fn spill_candidates(&self, pressure: MemoryPressure) -> Vec<QueueId> {
        let mut candidates: Vec<_> =
            self.classes.values().rev().flatten().take(SPILL_CANDIDATES_MAX).copied().collect();
        if pressure == MemoryPressure::High {
            let after_last = self.small.range((Bound::Excluded(self.last_small_checked), Bound::Unbounded));
            let next = after_last.chain(self.small.range(..=self.last_small_checked));
            candidates.extend(next.take(SPILL_CANDIDATES_MAX));
        }
        candidates
    }

    pub(crate) fn pressure(&self) -> MemoryPressure {
        if self.hot_bytes > self.limit_bytes / 2 * 3 { MemoryPressure::High } else { MemoryPressure::Normal }
    }

    /// Frees memory, beginning with the queues that use most. Returns these queues with their chunks, if any. The
    /// caller writes the chunks, and reports each to [`Self::chunk_stored`].
    pub(crate) fn spill(
        &mut self,
        slots: &mut Map<QueueId, impl AsMut<TrackedQueue>>,
        pressure: fn(&Self) -> MemoryPressure,
        now_ms: u64,
    ) -> Vec<(QueueId, Vec<ChunkWrite>)> {
        let mut bytes_left = self.hot_bytes.saturating_sub(self.limit_bytes / 8 * 7).min(SPILLING_BYTES_MAX);
        let (mut spilled, hot_bytes_before) = (Vec::new(), self.hot_bytes);
        for id in self.spill_candidates(pressure(self)) {
            if bytes_left == 0 {
                debug_assert!(
                    spilled.is_empty() || self.spilling > 0 || self.hot_bytes != hot_bytes_before,
                    "a round that frees no memory must ask all candidates"
                );
                break;
            }
            let Some(queue) = slots.get_mut(&id).map(AsMut::as_mut) else { continue };
            let bytes_before = queue.counted_bytes;
            if is_small(bytes_before) {
                self.last_small_checked = id;
            }
            let chunks =
                queue.change(|queue| queue.spill(bytes_left, pressure(self), now_ms)).unwrap_or_default();
            self.spilling += chunks.len();
            self.update(id, queue);
            // A large queue may have nothing left to spill. It must not keep all smaller ones in memory.
            if self.spilling > 0 || queue.counted_bytes < bytes_before {
                bytes_left = bytes_left.saturating_sub(bytes_before);
            }
            spilled.push((id, chunks));
        }
        spilled
    }

    /// Notes that the cold store has a chunk. A spilled one leaves memory. The queue may have been deleted.
    pub(crate) fn chunk_stored(
        &mut self,
        slots: &mut Map<QueueId, impl AsMut<TrackedQueue>>,
        id: QueueId,
        first: u64,
        is_spilled: bool,
        now_ms: u64,
    ) {
        self.spilling = self.spilling.saturating_sub(usize::from(is_spilled));
        if let Some(queue) = slots.get_mut(&id).map(AsMut::as_mut) {
            queue.change(|queue| queue.chunk_stored(first, is_spilled, now_ms));
            self.update(id, queue);
        }
    }
}

/// Writes all queues that exist at the start of a checkpoint, in several rounds.
pub(crate) struct CheckpointWriter {
    remaining: Vec<QueueId>,
}

impl CheckpointWriter {
    pub(crate) fn new<S>(slots: &Map<QueueId, S>) -> Self {
        let mut remaining: Vec<_> = slots.keys().copied().collect();
        remaining.sort_unstable();
        Self { remaining }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Adds the next changed queues to the writes of `cold`, and returns them and the broken ones. Queues without a
    /// row are skipped.
    pub(crate) fn write_round<S: AsMut<TrackedQueue>>(
        &mut self,
        slots: &mut Map<QueueId, S>,
        has_row: impl Fn(&S) -> bool,
        row_of: fn(&Queue) -> Vec<u8>,
        cold: &mut ColdLink,
    ) -> Vec<QueueId> {
        let (mut written, mut bytes) = (Vec::new(), 0);
        while bytes < CHECKPOINT_ROUND_BYTES
            && let Some(id) = self.remaining.pop()
        {
            bytes += CHECKPOINT_QUEUE_BYTES;
            let Some(slot) = slots.get_mut(&id).filter(|slot| has_row(slot)) else { continue };
            let changed = slot.as_mut().change(|queue| queue.write_changes(id, row_of(queue), cold));
            if let Some(queue_bytes) = changed.unwrap_or(Some(0)) {
                bytes += queue_bytes;
                written.push(id);
            }
        }
        written
    }
}

/// Returns the size class of a queue, or `None` if it is small.
fn class(bytes: usize) -> Option<u32> {
    (bytes >= SMALL_QUEUE_BYTES).then(|| bytes.ilog2())
}

fn is_small(bytes: usize) -> bool {
    (SPILL_BYTES_MIN..SMALL_QUEUE_BYTES).contains(&bytes)
}
