//! Memory limit and cold store: spills messages when memory is short, and takes part in checkpoints.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::queue::{ChunkWrite, DueMessages, Queue, QueueCommand};
use warren_broker::topology::QueueEntry;

use super::Shard;
use super::inputs::send_reply;
use super::log::take_up_to;
use crate::base::resources::message_budget::Account;
use crate::queues::spill::{CheckpointWriter, QueueMemory};

/// Publishers are paused when memory exceeds the limit by this amount (or by the limit, if that is smaller).
const EXCESS_BYTES_MAX: usize = 24 * 1024 * 1024;
/// A batch of this size holds one large message.
const LARGE_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Publishers are paused when more bytes than this wait for the log's sync.
const UNSYNCED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// At this rate it is better to let consumers catch up than to write messages to disk.
const FAST_CONSUMER_BYTES_PER_MS: u64 = 20 * 1024;
/// Interval over which the rate of consumers is measured.
const SPEED_WINDOW_MS: u64 = 10;
/// How long publishers are paused before the effect is evaluated, and the delay before the next attempt if it
/// did not help.
const EVALUATION_INTERVAL_MS: u64 = 200;
const RETRY_DELAY_MS: u64 = 1000;

/// Memory used by a shard's queues.
pub(super) struct MemoryAccount {
    pub(super) queues: QueueMemory,
    /// Largest batch since memory was last within the limit. Another batch of this size must fit.
    largest_batch_bytes: usize,
    /// Chunks to delete once the log is synced up to an index. Until then they may be the only copy.
    chunks_to_delete: VecDeque<(u64, (QueueId, u64))>,
    /// Log index at which a queue whose chunks must not be ahead of the log last wrote to the cold store.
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
    evaluated_bytes: Option<usize>,
    evaluated_ms: u64,
    /// Pausing publishers did not help; do not try again before this time.
    retry_at_ms: Option<u64>,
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
            if self.evaluated_bytes.is_some_and(|bytes| hot_bytes >= bytes) {
                self.retry_at_ms = Some(now_ms + RETRY_DELAY_MS);
            }
            self.evaluated_bytes = Some(hot_bytes);
            self.evaluated_ms = now_ms;
        }
        self.is_fast && self.retry_at_ms.is_none_or(|retry_at_ms| now_ms >= retry_at_ms)
    }

    /// Memory is within its limit again.
    fn reset(&mut self, now_ms: u64) {
        self.evaluated_bytes = None;
        self.evaluated_ms = now_ms;
        self.retry_at_ms = None;
    }
}

struct Checkpoint {
    /// Everything applied up to this index is in the cold store when the checkpoint ends.
    index: u64,
    /// The cold store may contain everything only when the log is synced up to this index. This
    /// is the index at which the last queue was written.
    safe_index: u64,
    writer: CheckpointWriter,
    reply: oneshot::Sender<u64>,
}

impl MemoryAccount {
    pub(super) fn new(account: Account, spilling: usize) -> Self {
        Self {
            queues: QueueMemory::new(account, spilling),
            largest_batch_bytes: 0,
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
        self.queues.is_over_limit().then_some(now_ms + SPEED_WINDOW_MS)
    }

    pub(super) fn delete_chunk_later(&mut self, index: u64, id: QueueId, first: u64) {
        self.chunks_to_delete.push_back((index, (id, first)));
    }

    /// Whether a checkpoint has queues left.
    pub(super) fn is_checkpointing(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.writer.is_complete())
    }

    /// Above this, publishers wait for the disk.
    fn hard_limit_bytes(&self) -> usize {
        self.queues.limit_bytes().saturating_add(self.queues.limit_bytes().min(EXCESS_BYTES_MAX))
    }
}

impl Shard {
    /// The last step of a round: checkpoints, the memory limit, and writes to the cold store.
    #[inline]
    pub(super) fn manage_memory(&mut self, now_ms: u64) {
        if self.core.memory.checkpoint.is_some() {
            self.work_on_checkpoint();
        }
        if self.core.memory.queues.check(now_ms) {
            let idle = self.core.memory.queues.sweep(&mut self.core.slots, now_ms);
            self.store_spilled(idle);
        }
        let wait_for_memory = if self.core.memory.queues.is_over_limit() {
            self.spill(now_ms)
        } else {
            self.core.memory.largest_batch_bytes = 0;
            self.core.memory.consumer_speed.reset(now_ms);
            false
        };
        let wait_for_log =
            self.core.log.unsynced_bytes() + self.commits.held_back_bytes() > UNSYNCED_BYTES_MAX;
        self.core.mailbox.set_paused(wait_for_memory || wait_for_log);
        if !self.core.memory.chunks_to_delete.is_empty() {
            self.delete_settled_chunks();
        }
        self.core.cold.count_deleted(self.core.memory.queues.take_garbage_bytes());
        if self.core.cold.has_writes() {
            self.send_cold_writes();
        }
    }

    /// Brings memory back to its limit, and returns whether publishers must pause. They do if consumers are fast enough to
    /// catch up. Otherwise the coldest messages are spilled, and publishers pause only if the disk cannot keep up.
    #[inline(never)]
    fn spill(&mut self, now_ms: u64) -> bool {
        let memory = &mut self.core.memory;
        if memory.consumer_speed.is_worth_waiting(now_ms, memory.queues.hot_bytes()) {
            return true;
        }
        let spilled = memory.queues.spill(&mut self.core.slots, QueueMemory::pressure, now_ms);
        self.store_spilled(spilled);
        let memory = &self.core.memory;
        // Memory that cannot be spilled must not pause publishers indefinitely.
        let expected_bytes = memory.queues.hot_bytes().saturating_add(memory.largest_batch_bytes);
        expected_bytes > memory.hard_limit_bytes() && memory.queues.spilling_chunks() > 0
    }

    fn store_spilled(&mut self, spilled: Vec<(QueueId, Vec<ChunkWrite>)>) {
        for (id, chunks) in spilled {
            if !chunks.is_empty() {
                self.store_chunks(id, chunks);
            }
            self.core.update_slot(&self.transfers, id);
        }
    }

    fn store_chunks(&mut self, id: QueueId, chunks: Vec<ChunkWrite>) {
        if let Some(slot) = self.core.slots.get(&id).filter(|slot| !slot.entry.survives_restart()) {
            // The row lets a restart find and delete the chunks of a transient queue.
            self.core.cold.batch().put_queue(id.0, &slot.queue.row());
        }
        self.core.cold.store_spilled(id, chunks);
        self.mark_as_stored(id);
    }

    /// Notes that the next writes to the cold store contain a part of this queue.
    fn mark_as_stored(&mut self, id: QueueId) {
        let Some(slot) = self.core.slots.get_mut(&id) else {
            return debug_unreachable!("the queue has just been written");
        };
        slot.is_stored = true;
        if slot.queue.chunks_wait_for_log() {
            self.core.memory.features_index = self.core.log.last_index();
        }
    }

    pub(super) fn chunk_stored(&mut self, id: QueueId, first: u64, is_spilled: bool, now_ms: u64) {
        self.core.memory.queues.chunk_stored(&mut self.core.slots, id, first, is_spilled, now_ms);
        self.core.update_slot(&self.transfers, id);
        self.stop_panicked_queues();
    }

    pub(super) fn chunk_loaded(&mut self, id: QueueId, first: u64, chunk: Option<Bytes>, now_ms: u64) {
        self.core.cold.end_load();
        let Some(chunk) = chunk else { return self.chunk_lost(id, first, now_ms) };
        if let Some(slot) = self.core.slots.get_mut(&id) {
            self.core.memory.queues.add_reader(&mut slot.queue);
        }
        self.apply(id, QueueCommand::ChunkLoaded(first, chunk), now_ms);
        // A chunk with a correct checksum may still not fit its descriptor. Its queue must not stop in silence.
        if let Some(slot) = self.core.slots.get(&id).filter(|slot| slot.queue.is_chunk_lost(first)) {
            self.report_unreadable(&slot.entry, first);
        }
    }

    pub(super) fn due_messages_loaded(&mut self, id: QueueId, messages: Box<DueMessages>, now_ms: u64) {
        self.core.cold.end_load();
        for first in &messages.lost_chunks {
            self.chunk_lost(id, *first, now_ms);
        }
        self.apply(id, QueueCommand::DueMessagesLoaded(messages), now_ms);
    }

    fn chunk_lost(&mut self, id: QueueId, first: u64, now_ms: u64) {
        // Otherwise the chunk was purged or deleted while it was being read.
        if let Some(slot) =
            self.core.slots.get(&id).filter(|slot| !slot.is_stopped && slot.queue.needs_chunk(first))
        {
            self.report_unreadable(&slot.entry, first);
            self.apply(id, QueueCommand::ChunkLost(first), now_ms);
        }
    }

    fn report_unreadable(&self, entry: &QueueEntry, first: u64) {
        if !self.core.shared.cluster.as_ref().is_some_and(|cluster| cluster.report_unreadable(entry)) {
            tracing::error!(
                vhost = &*entry.vhost,
                queue = &*entry.name,
                number = entry.id.0,
                first,
                "messages of a queue are missing or damaged on disk, so delivery stops at the first of \
                 them: restart with --salvage to drop only these messages, or purge or delete the queue"
            );
        }
    }

    /// Deletes chunks whose settlement is synced.
    ///
    /// A chunk must outlive the record that settles its last message, because that record can still be lost. It may also
    /// contain the message's replacement, or belong to a Raft entry that the next leader discards. The message would be
    /// back in the queue then, and its only copy gone.
    fn delete_settled_chunks(&mut self) {
        if self
            .core
            .memory
            .chunks_to_delete
            .front()
            .is_none_or(|(index, ..)| *index > self.core.log.synced_index())
        {
            return;
        }
        // Writes that wait for the log do not affect these chunks. If the deletions waited for them, the chunks
        // would still exist when a checkpoint releases the log records that settle them.
        self.send_cold_writes();
        for (id, first) in take_up_to(&mut self.core.memory.chunks_to_delete, self.core.log.synced_index()) {
            self.core.cold.delete_chunk(id, first);
        }
        self.core.cold.send();
    }

    /// Sends the writes to the cold store that need not wait for the log.
    ///
    /// In a group, all writes wait until the records before them are committed. The cold store cannot be rolled back,
    /// so a chunk with an entry that the next leader discards would make this replica differ from the others for good.
    /// On a single node, only the chunks of queues with tables wait, see [`Queue::chunks_wait_for_log`].
    fn send_cold_writes(&mut self) {
        let index = if self.core.log.is_group() {
            self.core.log.last_index()
        } else {
            self.core.memory.features_index
        };
        if self.core.cold.hold_until_committed(index) {
            self.core.log.hurry_up_to(index);
        }
        self.core.cold.send_committed(self.core.log.synced_index());
    }

    pub(super) fn begin_checkpoint(&mut self, reply: oneshot::Sender<u64>) {
        let writer = CheckpointWriter::new(&self.core.slots);
        let index = self.core.log.last_index();
        self.core.memory.checkpoint = Some(Checkpoint { index, safe_index: index, writer, reply });
    }

    /// Writes one round of the checkpoint.
    #[inline(never)]
    fn work_on_checkpoint(&mut self) {
        let Some(mut checkpoint) = self.core.memory.checkpoint.take() else { return };
        if !checkpoint.writer.is_complete() {
            let written = checkpoint.writer.write_round(
                &mut self.core.slots,
                |slot| slot.entry.survives_restart() || slot.is_stored,
                Queue::row,
                &mut self.core.cold,
            );
            for id in written {
                self.mark_as_stored(id);
                self.core.update_slot(&self.transfers, id);
            }
            // The checkpoint task must know them when it gets the reply.
            self.stop_panicked_queues();
            checkpoint.safe_index = self.core.log.last_index();
        }
        self.core.log.hurry_up_to(checkpoint.safe_index);
        if checkpoint.writer.is_complete() && self.core.log.synced_index() >= checkpoint.safe_index {
            // The reply lets the log drop its old records, among them settlements. A chunk that still existed then
            // would bring its acknowledged messages back at the next restart, so the deletions go first.
            self.delete_settled_chunks();
            self.send_cold_writes();
            return send_reply(checkpoint.reply, checkpoint.index);
        }
        self.core.memory.checkpoint = Some(checkpoint);
    }

    #[inline(never)]
    pub(super) fn limit_message_ids(&mut self, now_ms: u64) {
        let limit_bytes = self.core.shared.config.memory.message_ids_bytes;
        for (id, bytes_max) in self.core.message_ids.limits(
            limit_bytes,
            self.core.shared.share_of(limit_bytes),
            &self.core.slots,
        ) {
            self.apply(id, QueueCommand::ForgetIds(bytes_max), now_ms);
        }
    }
}
