//! Moves queues to the cold store: messages when memory is short, and everything at a checkpoint. Used by shards and by
//! the followers of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::cold::ColdLink;
use crate::broker::ids::QueueId;
use crate::broker::maps::Set;
use crate::broker::queue::{ChunkWrite, MemoryPressure, Queue, SPILL_BYTES_MIN};

/// Queues with less than this in memory are spilled last, and only under high pressure.
const SMALL_QUEUE_BYTES: usize = 16 * 1024;
/// Maximum number of queues per spilling round, and again as many small ones.
const SPILL_CANDIDATES_MAX: usize = 256;
/// Maximum number of bytes being spilled at a time, because spilling keeps more than one copy in memory.
const SPILLING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes written per checkpoint round, so that the task does not stall.
pub(crate) const CHECKPOINT_ROUND_BYTES: usize = 4 * 1024 * 1024;
/// Each queue counts as this number of bytes in addition to its data.
pub(crate) const CHECKPOINT_QUEUE_BYTES: usize = 64;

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

    pub(crate) fn queue_changed(&mut self, id: QueueId, before: usize, after: usize) {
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

    /// Returns the queues to spill next, and how many bytes each should free.
    pub(crate) fn choose(
        &mut self,
        pressure: MemoryPressure,
        hot_bytes_of: impl Fn(QueueId) -> usize,
    ) -> Vec<(QueueId, usize)> {
        let mut bytes_left = self.hot_bytes.saturating_sub(self.limit_bytes / 8 * 7).min(SPILLING_BYTES_MAX);
        let mut chosen = Vec::new();
        for id in self.spill_candidates(pressure) {
            if bytes_left == 0 {
                break;
            }
            chosen.push((id, bytes_left));
            let hot_bytes = hot_bytes_of(id);
            bytes_left = bytes_left.saturating_sub(hot_bytes);
            if is_small(hot_bytes) {
                self.last_small_checked = id;
            }
        }
        chosen
    }

    /// Writes the chunks from [`Queue::spill`].
    pub(crate) fn spill(&mut self, cold: &mut ColdLink, id: QueueId, chunks: Vec<ChunkWrite>) {
        self.spilling += chunks.len();
        chunks.into_iter().for_each(|chunk| cold.store_chunk(id, chunk, true));
    }

    pub(crate) fn chunk_stored(&mut self, is_spilled: bool) {
        self.spilling = self.spilling.saturating_sub(usize::from(is_spilled));
    }
}

/// Writes a queue with its current `row` and returns the size, unless nothing has changed since `written_row`.
pub(crate) fn checkpoint(
    cold: &mut ColdLink,
    id: QueueId,
    queue: &mut Queue,
    mut row: Vec<u8>,
    written_row: &mut Vec<u8>,
) -> Option<usize> {
    if row == *written_row && !queue.needs_checkpoint() {
        return None;
    }
    let chunks = queue.checkpoint();
    written_row.clone_from(&row);
    queue.append_ids(&mut row);
    let bytes = row.len() + chunks.iter().map(ChunkWrite::length).sum::<usize>();
    cold.store_queue(id, &row, chunks);
    Some(bytes)
}

/// Returns the size class of a queue, or `None` if it is small.
fn class(bytes: usize) -> Option<u32> {
    (bytes >= SMALL_QUEUE_BYTES).then(|| bytes.ilog2())
}

fn is_small(bytes: usize) -> bool {
    (SPILL_BYTES_MIN..SMALL_QUEUE_BYTES).contains(&bytes)
}
