//! Checkpoints write the store of a queue, and a recovery reads it.
//!
//! A recovery restores first the row and the chunks from the cold store, then replays the remaining log records. It
//! changes only the store. [`Queue::finish_recovery`] then derives a leader from it.
//!
//! A follower of a replicated queue is a recovery that does not end: it replays the leader's records, and spills and
//! writes checkpoints as usual. When it becomes the leader, the messages that the previous one had delivered are ready
//! again, until the nodes of the clients have reported which of them the clients still have. Clients may settle such
//! messages in any state.

use bytes::Bytes;

use super::consumers::throttle;
use super::incoming::producers;
use super::kinds::stream::commands;
use super::store::{Change, ChunkWrite, HighWaterMarks, Lane, Segment};
use super::transactions::commits;
use super::{Changes, Delivered, Digest, Effect, MemoryPressure, Queue, cold_storage, read_ahead};
use crate::seq_set::SeqSet;

/// The clock of the previous leader may have differed by this much.
pub(super) const CLOCK_DIFFERENCE_MS: u64 = 1000;

/// The knowledge that a leader keeps for its first command.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Start {
    /// See `throttle::take_tokens_in_doubt`.
    pub(super) are_tokens_in_doubt: bool,
    /// See [`Queue::distrust_high_water_marks`].
    pub(super) are_marks_in_doubt: bool,
}

impl Queue {
    /// Returns the memory usage of the messages.
    #[must_use]
    pub fn hot_bytes(&self) -> usize {
        self.core.states.store.hot_bytes()
    }

    /// Whether a checkpoint would write anything for this queue.
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        let store = &self.core.states.store;
        if self.core.options.durable {
            store.is_unsaved()
        } else {
            store.segments().any(Segment::needs_descriptor_write)
        }
    }

    /// Returns the size of the chunks that have become sparse or empty since the last call. Their space is freed after
    /// the next checkpoint.
    #[inline]
    pub fn take_garbage_bytes(&mut self) -> u64 {
        self.core.states.store.take_garbage_bytes()
    }

    /// Whether chunks may be written only after the log is synced.
    ///
    /// A chunk has messages, but not the changes of tables that were logged with them. If it reached the disk first, a
    /// crash could keep a message without its ID or sequence number, and the publisher's repetition would be stored
    /// too. Its descriptor could also keep the removal of a delayed message without the replacement. And a message that
    /// was delivered at once could survive without its high-water mark.
    #[must_use]
    pub fn chunks_wait_for_log(&self) -> bool {
        self.core.has_features() || self.core.states.has_unsynced_marks()
    }

    /// Whether a chunk in the cold store contains messages of this queue that are not in memory. They may have
    /// been settled while it was read.
    #[must_use]
    pub fn needs_chunk(&self, first: u64) -> bool {
        let segment =
            self.core.states.store.position_of_first(first).and_then(|at| self.core.states.store.get(at));
        segment.is_some_and(Segment::must_be_read)
    }

    /// Whether a chunk was missing or damaged, or did not fit its descriptor.
    #[must_use]
    pub fn is_chunk_lost(&self, first: u64) -> bool {
        let at = self.core.states.store.position_of_first(first);
        at.and_then(|at| self.core.states.store.get(at)).is_some_and(|segment| segment.is_lost())
    }

    /// Encodes the row without the tables.
    #[must_use]
    pub fn row(&self) -> Vec<u8> {
        self.core.states.store.row()
    }

    /// Encodes the row of a follower. The cold store may have chunks from an earlier run that are ahead of
    /// the replay. Messages before them are not settled but will still be replayed.
    #[must_use]
    pub fn follower_row(&self) -> Vec<u8> {
        self.core.states.store.follower_row()
    }

    /// Appends the tables to a row that is about to be saved.
    pub fn append_tables(&mut self, row: &mut Vec<u8>) {
        self.core.states.store.append_tables(row);
    }

    /// Returns what the queue logs at a clean stop. `ranges_left` limits its size, and is shared by all queues of a log entry.
    #[must_use]
    pub fn delivered(&self, ranges_left: &mut usize) -> Delivered {
        self.core.states.delivered(&self.core.dead_letters.unsent(), ranges_left)
    }

    /// Restores the state from a row. Returns `None` if the row is invalid.
    pub fn restore_row(&mut self, row: &[u8]) -> Option<()> {
        self.core.states.store.restore_row(row)
    }

    /// Adds a segment from its descriptor. Chunks must be restored in order. Returns `None` if the descriptor
    /// is invalid.
    pub fn restore_chunk(&mut self, first: u64, descriptor: &[u8]) -> Option<()> {
        self.core.states.store.restore_chunk(first, descriptor)
    }

    /// Applies a logged record, as far as the row and the chunks do not contain it.
    pub fn replay(&mut self, changes: &Changes) {
        self.core.states.store.replay(changes);
    }

    /// Returns the number of messages. Unlike [`Self::counts`], it is also right during a replay.
    #[must_use]
    pub fn stored_count(&self) -> u64 {
        self.core.states.store.alive()
    }

    /// Drops empty segments. The cold store covers the log up to here, so their messages cannot be replayed
    /// again.
    pub fn drop_empty(&mut self) {
        self.core.states.store.drop_empty();
    }

    /// Returns the chunks that can be deleted.
    pub fn take_obsolete_chunks(&mut self) -> Vec<u64> {
        self.core.states.store.take_obsolete_chunks()
    }

    /// Ends the replay, and makes the queue a leader. After a crash `delivered` is `None`, and all messages count
    /// as delivered before, unless the queue has high-water marks.
    pub fn finish_recovery(&mut self, delivered: Option<&Delivered>, now_ms: u64) {
        let (mut store, options) =
            (std::mem::take(&mut self.core.states.store), std::mem::take(&mut self.core.options));
        store.seal_all();
        *self = Self::lead(store, options, delivered, now_ms);
        let logged_ms =
            self.core.states.store.high_water_marks().map_or(u64::MAX, HighWaterMarks::expired_until_ms);
        let sent_until_ms = logged_ms.min(now_ms + CLOCK_DIFFERENCE_MS);
        self.core.dead_letters.set_recovered(sent_until_ms, self.core.states.store.issue_stamp());
        if !self.core.options.replicated && !self.core.options.is_stream() {
            self.core.states.skip_used_seqs(now_ms);
            self.core.pending_start =
                Some(Start { are_tokens_in_doubt: delivered.is_none(), ..Start::default() });
        }
        self.drop_idle_lanes();
    }

    /// Prepares a recovered queue of one node for a Raft group. Its leaders learn only from the row which messages may have
    /// left, and would otherwise mark the whole backlog as redelivered.
    pub fn record_high_water_marks(&mut self) {
        let core = &mut self.core;
        if core.options.is_stream() {
            return;
        }
        let states = &core.states;
        let head = |lane: &Lane| lane.next_alive(lane.base());
        let may_have_sent = states.lanes().iter().filter_map(head).any(|(_, seq)| states.may_have_left(seq));
        core.states.log_known_marks(true, if may_have_sent { core.dead_letters.sent_until_ms } else { 0 });
    }

    /// Treats a recovered queue as if it had no high-water marks, because records that counted as synced may be lost.
    pub fn distrust_high_water_marks(&mut self, now_ms: u64) {
        self.core.states.assume_delivered();
        self.core.dead_letters.sent_until_ms = now_ms + CLOCK_DIFFERENCE_MS;
        if let Some(start) = &mut self.core.pending_start {
            start.are_marks_in_doubt = true;
        }
    }

    /// Does the part of a leader's start that changes the store or has effects.
    #[cold]
    pub(super) fn start(&mut self, start: Start, now_ms: u64, effects: &mut Vec<Effect>) {
        // Transient messages are gone after a restart, and others after a salvage, without a settlement in the log.
        let store = &mut self.core.states.store;
        let lost: Vec<_> = store.tables().messages().filter(|seq| !store.is_alive(*seq)).collect();
        for seq in lost {
            store.record(&Change::Settle((seq, 1)));
        }
        if start.are_marks_in_doubt {
            self.core.log_known_marks(now_ms);
        }
        commits::resume(&mut self.core, effects);
        if start.are_tokens_in_doubt {
            throttle::take_tokens_in_doubt(&mut self.core, now_ms);
        } else {
            throttle::skip_clock_difference(&mut self.core, now_ms);
        }
        throttle::configure(&mut self.core, now_ms);
        self.kind.configure(&mut self.core, now_ms);
        producers::configure(&mut self.core, now_ms);
        self.kind.restore_holders(&mut self.core, now_ms);
    }

    /// Returns the numbers of the unsettled, persistent messages of a chunk with this descriptor.
    #[must_use]
    pub fn seqs_in_chunk(first: u64, descriptor: &[u8]) -> Vec<u64> {
        Segment::restore(first, descriptor).map(|segment| segment.alive_seqs().collect()).unwrap_or_default()
    }

    /// Returns the number after the messages that the last checkpoint has covered, in the lane of `seq`.
    #[must_use]
    pub fn stored_below(&self, seq: u64) -> u64 {
        self.core.states.lanes().containing(seq).stored_below()
    }

    /// Removes the numbers of all messages that a recovering queue has got from chunks or the log.
    pub fn remove_recovered(&self, seqs: &mut SeqSet) {
        self.core
            .states
            .store
            .segments()
            .for_each(|segment| seqs.remove(segment.first(), segment.end(), drop));
    }

    /// Starts the recovery of deliveries, which ends with [`super::QueueCommand::DeliveriesRecovered`].
    pub fn begin_delivery_recovery(&mut self) {
        self.core.are_deliveries_recovering = true;
    }

    /// Starts the recovery of consumers, which ends with [`super::QueueCommand::ConsumersRecovered`].
    pub fn begin_consumer_recovery(&mut self) {
        self.core.consumers.set_recovering(true);
    }

    /// Returns the digest. `read` loads chunks from the cold store. Returns `None` if one is missing or
    /// damaged.
    pub fn digest(&self, read: impl FnMut(u64) -> Option<Bytes>) -> Option<Digest> {
        self.core.states.store.digest(read)
    }

    /// Describes the durable state without reading a chunk. Like the digest, the text is equal on all
    /// replicas that have replayed the same records.
    #[must_use]
    pub fn outline(&self) -> String {
        self.core.states.store.outline()
    }

    /// Returns the data that a restart needs and the cold store does not have. After these writes the log up to this
    /// point can be deleted. A transient queue only updates its descriptors, from which compaction learns what is settled.
    pub fn checkpoint(&mut self) -> Vec<ChunkWrite> {
        cold_storage::checkpoint(&mut self.core)
    }

    /// Frees about `bytes_to_free` bytes of memory, but keeps the next messages as far as they fit into the queue's
    /// [share](Self::set_memory_share). Drops data that is already stored, and returns the writes for the rest.
    pub fn spill(&mut self, bytes_to_free: usize, pressure: MemoryPressure, now_ms: u64) -> Vec<ChunkWrite> {
        cold_storage::spill(&mut self.core, &mut self.kind, bytes_to_free, pressure, now_ms)
    }

    /// Records that a chunk was written. With `spilling` its data is dropped from memory.
    pub fn chunk_stored(&mut self, first: u64, spilling: bool, now_ms: u64) {
        cold_storage::chunk_stored(&mut self.core, first, spilling, now_ms);
    }

    /// Whether the recovered state is that of a stream. This is known without the declaration.
    #[must_use]
    pub fn has_stream_state(&self) -> bool {
        self.core.has_stream_state()
    }

    /// Lets a stream that may have lost its newest messages continue above their offsets. Returns the offset of its next
    /// message, or `None` if the queue is no stream.
    pub fn skip_offsets(&mut self, now_ms: u64) -> Option<u64> {
        commands::skip_offsets(&mut self.core, now_ms)
    }

    /// Sets the memory in bytes that the next messages may use. It is 0 at first, which suits a queue that is not read.
    pub fn set_memory_share(&mut self, bytes: usize) {
        read_ahead::set_memory_share(&mut self.core, bytes);
    }
}
