//! Memory limit and cold store: spills messages when memory is short, and takes part in checkpoints.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::Shard;
use super::inputs::send_reply;
use crate::broker::ids::QueueId;
use crate::broker::maps::Set;
use crate::broker::queue::{ChunkWrite, DueMessages, MemoryPressure, QueueCommand, SPILL_BYTES_MIN};

/// Queues with less than this in memory are spilled last, and only under high pressure.
const SMALL_QUEUE_BYTES: usize = 16 * 1024;
/// Maximum number of queues per spilling round, and again as many small ones.
const SPILL_CANDIDATES_MAX: usize = 256;
/// Publishers are paused when memory exceeds the limit by this amount (or by the limit, if that is smaller).
const EXCESS_BYTES_MAX: usize = 24 * 1024 * 1024;
/// A batch of this size holds one large message.
const LARGE_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Publishers are paused when more bytes than this wait for the log's sync.
const UNSYNCED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of bytes being spilled at a time, because spilling keeps more than one copy in memory.
const SPILLING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// At this rate it is better to let consumers catch up than to write messages to disk.
const FAST_CONSUMER_BYTES_PER_MS: u64 = 20 * 1024;
/// Interval over which the rate of consumers is measured.
const SPEED_WINDOW_MS: u64 = 10;
/// How long publishers are paused before the effect is evaluated, and the delay before the next attempt if it
/// did not help.
const EVALUATION_INTERVAL_MS: u64 = 200;
const RETRY_DELAY_MS: u64 = 1000;
/// Bytes written per checkpoint round, so that the shard does not stall.
const CHECKPOINT_ROUND_BYTES: usize = 4 * 1024 * 1024;

/// Memory used by a shard's queues.
pub(super) struct MemoryAccount {
    limit_bytes: usize,
    hot_bytes: usize,
    /// Largest batch since memory was last within the limit. Another batch of this size must fit.
    largest_batch_bytes: usize,
    /// Queues worth spilling, grouped by the binary logarithm of their size.
    classes: BTreeMap<u32, Set<QueueId>>,
    /// Small queues worth spilling, and the one checked last. They take turns, because many of them may have
    /// nothing to spill.
    small: BTreeSet<QueueId>,
    last_small_checked: QueueId,
    /// Number of chunks being spilled.
    spilling: usize,
    /// Chunks to delete once the log is synced up to an index. Until then they may be the only copy.
    chunks_to_delete: VecDeque<(u64, QueueId, u64)>,
    /// Log index at which a queue with features last wrote to the cold store. Its chunks must not be ahead of the
    /// log: they may lack a replaced message, or have a message whose sequence number is only in the log.
    features_index: u64,
    checkpoint: Option<Checkpoint>,
    consumer_speed: ConsumerSpeed,
}

/// Rate at which consumers free memory, and whether pausing publishers for them helps.
#[derive(Default)]
struct ConsumerSpeed {
    delivered_bytes: u64,
    since_ms: u64,
    is_fast: bool,
    /// Memory in use at the last evaluation.
    evaluated_bytes: usize,
    evaluated_ms: u64,
    /// Pausing publishers did not help; do not try again before this time.
    retry_at_ms: u64,
}

impl ConsumerSpeed {
    /// Whether publishers should be paused so that consumers can catch up.
    fn is_worth_waiting(&mut self, now_ms: u64, hot_bytes: usize) -> bool {
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        if elapsed_ms >= SPEED_WINDOW_MS {
            self.is_fast = self.delivered_bytes / elapsed_ms >= FAST_CONSUMER_BYTES_PER_MS;
            self.delivered_bytes = 0;
            self.since_ms = now_ms;
        }
        if now_ms.saturating_sub(self.evaluated_ms) >= EVALUATION_INTERVAL_MS {
            // Consumers may be fast, but on queues other than those that use the memory.
            if self.evaluated_bytes > 0 && hot_bytes >= self.evaluated_bytes {
                self.retry_at_ms = now_ms + RETRY_DELAY_MS;
            }
            self.evaluated_bytes = hot_bytes;
            self.evaluated_ms = now_ms;
        }
        self.is_fast && now_ms >= self.retry_at_ms
    }

    /// Memory is within its limit again.
    fn reset(&mut self, now_ms: u64) {
        self.evaluated_bytes = 0;
        self.evaluated_ms = now_ms;
        self.retry_at_ms = 0;
    }
}

struct Checkpoint {
    /// Everything applied up to this index is in the cold store when the checkpoint ends.
    index: u64,
    /// The cold store may contain everything only when the log is synced up to this index. This
    /// is the index at which the last queue was written.
    safe_index: u64,
    remaining: Vec<QueueId>,
    reply: oneshot::Sender<u64>,
}

impl MemoryAccount {
    pub(super) fn new(limit_bytes: usize, spilling: usize) -> Self {
        Self {
            limit_bytes,
            hot_bytes: 0,
            largest_batch_bytes: 0,
            classes: BTreeMap::new(),
            small: BTreeSet::new(),
            last_small_checked: QueueId::default(),
            spilling,
            chunks_to_delete: VecDeque::new(),
            features_index: 0,
            checkpoint: None,
            consumer_speed: ConsumerSpeed::default(),
        }
    }

    /// Notes the size of a received batch.
    pub(super) fn batch_received(&mut self, bytes: usize) {
        if bytes >= LARGE_BATCH_BYTES {
            self.largest_batch_bytes = self.largest_batch_bytes.max(bytes);
        }
    }

    pub(super) fn delivered(&mut self, bytes: usize) {
        self.consumer_speed.delivered_bytes += bytes as u64;
    }

    /// When to check memory again even if nothing happens.
    pub(super) fn next_check_ms(&self, now_ms: u64) -> Option<u64> {
        (self.hot_bytes > self.limit_bytes).then_some(now_ms + SPEED_WINDOW_MS)
    }

    pub(super) fn queue_changed(&mut self, id: QueueId, before: usize, after: usize) {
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
    fn spill_candidates(&self) -> Vec<QueueId> {
        let mut candidates: Vec<_> =
            self.classes.values().rev().flatten().take(SPILL_CANDIDATES_MAX).copied().collect();
        if self.pressure() == MemoryPressure::High {
            let after_last = self.small.range((Bound::Excluded(self.last_small_checked), Bound::Unbounded));
            let next = after_last.chain(self.small.range(..=self.last_small_checked));
            candidates.extend(next.take(SPILL_CANDIDATES_MAX));
        }
        candidates
    }

    pub(super) fn delete_chunk_later(&mut self, index: u64, id: QueueId, first: u64) {
        self.chunks_to_delete.push_back((index, id, first));
    }

    /// Whether a checkpoint has queues left.
    pub(super) fn is_checkpointing(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.remaining.is_empty())
    }

    fn pressure(&self) -> MemoryPressure {
        if self.hot_bytes > self.limit_bytes / 2 * 3 { MemoryPressure::High } else { MemoryPressure::Normal }
    }

    /// Above this, publishers wait for the disk.
    fn hard_limit_bytes(&self) -> usize {
        self.limit_bytes.saturating_add(self.limit_bytes.min(EXCESS_BYTES_MAX))
    }

    fn bytes_to_spill(&self) -> usize {
        if self.hot_bytes > self.limit_bytes { self.hot_bytes - self.limit_bytes / 8 * 7 } else { 0 }
    }
}

impl Shard {
    /// Keeps memory within its limit. If consumers are fast, publishers are paused until they catch up.
    /// Otherwise the coldest messages are spilled, and publishers are paused only if the disk or the log
    /// cannot keep up.
    pub(super) fn spill(&mut self, now_ms: u64) {
        let memory = &mut self.memory;
        let is_over_limit = memory.hot_bytes > memory.limit_bytes;
        if !is_over_limit {
            memory.largest_batch_bytes = 0;
            memory.consumer_speed.reset(now_ms);
        }
        let wait_for_consumers =
            is_over_limit && memory.consumer_speed.is_worth_waiting(now_ms, memory.hot_bytes);
        if is_over_limit && !wait_for_consumers {
            self.spill_largest(now_ms);
        }
        let memory = &self.memory;
        // Memory that cannot be spilled must not pause publishers indefinitely.
        let expected_bytes = memory.hot_bytes.saturating_add(memory.largest_batch_bytes);
        let wait_for_disk = expected_bytes > memory.hard_limit_bytes() && memory.spilling > 0;
        let wait_for_log = self.log.unsynced_bytes() > UNSYNCED_BYTES_MAX;
        self.mailbox.set_paused(wait_for_consumers || wait_for_disk || wait_for_log);
    }

    fn spill_largest(&mut self, now_ms: u64) {
        let mut bytes_left = self.memory.bytes_to_spill().min(SPILLING_BYTES_MAX);
        for id in self.memory.spill_candidates() {
            if bytes_left == 0 {
                break;
            }
            let wanted_bytes = bytes_left;
            let hot_bytes = self.slots.get(&id).map_or(0, |slot| slot.hot_bytes);
            bytes_left = bytes_left.saturating_sub(hot_bytes);
            if is_small(hot_bytes) {
                self.memory.last_small_checked = id;
            }
            self.spill_queue(id, wanted_bytes, now_ms);
        }
    }

    pub(super) fn spill_queue(&mut self, id: QueueId, wanted_bytes: usize, now_ms: u64) {
        let pressure = self.memory.pressure();
        let Some(slot) = self.slots.get_mut(&id) else { return };
        let chunks = slot.queue.spill(wanted_bytes, pressure, now_ms);
        if !chunks.is_empty() && !slot.entry.durable {
            // The row lets a restart find and delete the chunks of a transient queue.
            self.cold.batch().put_queue(id.0, &slot.queue.row());
        }
        if !chunks.is_empty() && slot.queue.has_features() {
            self.memory.features_index = self.log.last_index();
        }
        self.memory.spilling += chunks.len();
        chunks.into_iter().for_each(|chunk| self.cold.store_chunk(id, chunk, true));
        self.update_slot(id);
    }

    pub(super) fn chunk_stored(&mut self, id: QueueId, first: u64, is_spilled: bool, now_ms: u64) {
        self.memory.spilling -= usize::from(is_spilled);
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.queue.chunk_stored(first, is_spilled, now_ms);
            self.update_slot(id);
        }
    }

    pub(super) fn chunk_loaded(&mut self, id: QueueId, first: u64, chunk: Option<Bytes>, now_ms: u64) {
        match chunk {
            Some(chunk) => drop(self.apply(id, QueueCommand::ChunkLoaded(first, chunk), now_ms)),
            None => self.chunk_lost(id, first, now_ms),
        }
    }

    pub(super) fn due_messages_loaded(&mut self, id: QueueId, messages: Box<DueMessages>, now_ms: u64) {
        messages.lost_chunks.iter().for_each(|first| self.chunk_lost(id, *first, now_ms));
        self.apply(id, QueueCommand::DueMessagesLoaded(messages), now_ms);
    }

    fn chunk_lost(&mut self, id: QueueId, first: u64, now_ms: u64) {
        // Otherwise the chunk was purged or deleted while it was being read.
        if let Some(slot) = self.slots.get(&id).filter(|slot| slot.queue.needs_chunk(first)) {
            let (vhost, queue) = (&*slot.entry.vhost, &*slot.entry.name);
            tracing::error!(
                vhost,
                queue,
                number = id.0,
                first,
                "messages of a queue are missing or damaged on disk, so its delivery has stopped: restart with \
                 --salvage to drop only them, or purge or delete the queue"
            );
            self.apply(id, QueueCommand::ChunkLost(first), now_ms);
        }
    }

    /// Deletes chunks whose settlement is synced.
    pub(super) fn delete_settled_chunks(&mut self) {
        if self.memory.chunks_to_delete.front().is_none_or(|(index, ..)| *index > self.log.synced_index()) {
            return;
        }
        // Writes that wait for the log do not affect these chunks. If the deletions waited for them, the chunks
        // would still exist when a checkpoint releases the log records that settle them.
        self.send_cold_writes();
        while let Some((index, id, first)) = self.memory.chunks_to_delete.front().copied() {
            if index > self.log.synced_index() {
                break;
            }
            self.memory.chunks_to_delete.pop_front();
            self.cold.delete_chunk(id, first);
        }
        self.cold.send();
    }

    /// Sends the writes to the cold store that need not wait for the log.
    pub(super) fn send_cold_writes(&mut self) {
        let index = if self.log.is_group() { self.log.last_index() } else { self.memory.features_index };
        if self.cold.hold_until_committed(index) {
            self.log.hurry_up_to(index);
        }
        self.cold.send_committed(self.log.synced_index());
    }

    pub(super) fn begin_checkpoint(&mut self, reply: oneshot::Sender<u64>) {
        let mut remaining: Vec<_> = self.slots.keys().copied().collect();
        remaining.sort_unstable();
        let index = self.log.last_index();
        self.memory.checkpoint = Some(Checkpoint { index, safe_index: index, remaining, reply });
    }

    /// Writes one round of the checkpoint.
    pub(super) fn work_on_checkpoint(&mut self) {
        let Some(mut checkpoint) = self.memory.checkpoint.take() else { return };
        let mut bytes = 0;
        while bytes < CHECKPOINT_ROUND_BYTES {
            let Some(id) = checkpoint.remaining.pop() else { break };
            bytes += self.checkpoint_queue(id);
        }
        if bytes > 0 {
            checkpoint.safe_index = self.log.last_index();
        }
        self.log.hurry_up_to(checkpoint.safe_index);
        if checkpoint.remaining.is_empty() && self.log.synced_index() >= checkpoint.safe_index {
            // Delete the chunks before the log forgets their settlement.
            self.delete_settled_chunks();
            self.send_cold_writes();
            return send_reply(checkpoint.reply, checkpoint.index);
        }
        self.memory.checkpoint = Some(checkpoint);
    }

    fn checkpoint_queue(&mut self, id: QueueId) -> usize {
        let Some(slot) = self.slots.get_mut(&id).filter(|slot| slot.entry.durable) else { return 64 };
        let row = slot.queue.row();
        if row == slot.written_row && !slot.queue.needs_checkpoint() {
            return 64;
        }
        if slot.queue.has_features() {
            self.memory.features_index = self.log.last_index();
        }
        let chunks = slot.queue.checkpoint();
        slot.written_row.clone_from(&row);
        let mut row = row;
        slot.queue.append_ids(&mut row);
        let bytes = row.len() + chunks.iter().map(ChunkWrite::length).sum::<usize>();
        self.cold.store_queue(id, &row, chunks);
        self.update_slot(id);
        bytes + 64
    }
}

/// Returns the size class of a queue, or `None` if it is small.
fn class(bytes: usize) -> Option<u32> {
    (bytes >= SMALL_QUEUE_BYTES).then(|| bytes.ilog2())
}

fn is_small(bytes: usize) -> bool {
    (SPILL_BYTES_MIN..SMALL_QUEUE_BYTES).contains(&bytes)
}
