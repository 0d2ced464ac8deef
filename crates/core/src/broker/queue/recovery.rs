//! The durable state of a queue: checkpoints and spilling write it, a recovery reads it.
//!
//! A recovery restores first the row and the chunks from the cold store, then replays the remaining log records.
//!
//! A follower of a replicated queue is a continuing recovery: it replays the leader's records. Its caller ends each
//! round with [`Queue::finish_replay_round`], and spills and checkpoints the queue as usual.
//! [`Queue::finish_recovery`] makes the follower the leader.
//!
//! Messages that the previous leader delivered are then ready again, until the nodes of the clients have
//! reported which of them the clients still have. Clients may settle such messages in any state.

use bytes::Bytes;

use super::lanes::Lane;
use super::row::QueueRow;
use super::segment::Segment;
use super::{ChunkWrite, Digest, MemoryPressure, Queue, RequeueRun, RetryRun, SeqRange};
use crate::broker::batch::Batch;
use crate::broker::seq_set::SeqSet;

impl Queue {
    /// Returns the memory usage of the messages.
    #[must_use]
    pub fn hot_bytes(&self) -> usize {
        self.states.messages.hot_bytes()
    }

    /// Whether a checkpoint would write anything for this queue.
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        self.options.durable
            && (self.ids.is_unsaved()
                || self.tables.is_unsaved()
                || self.states.messages.has_unsaved_segments())
    }

    /// Returns the data that a restart needs and the cold store does not have. After these writes the log up
    /// to this point can be deleted.
    pub fn checkpoint(&mut self) -> Vec<ChunkWrite> {
        self.cold_storage().checkpoint()
    }

    /// Whether chunks may be written only after the log is synced. Otherwise a crash could keep a message
    /// without its ID or sequence number, or the removal of a message without its replacement.
    #[must_use]
    pub fn chunks_wait_for_log(&self) -> bool {
        self.has_features() || self.drops_duplicates()
    }

    /// Frees about `bytes_to_free` bytes of memory. Drops data that is already stored, and returns the writes
    /// for the rest.
    pub fn spill(&mut self, bytes_to_free: usize, pressure: MemoryPressure, now_ms: u64) -> Vec<ChunkWrite> {
        self.memory_pressure = pressure;
        self.cold_storage().spill(bytes_to_free, now_ms)
    }

    /// Records that a chunk was written. With `spilling` its data is dropped from memory.
    pub fn chunk_stored(&mut self, first: u64, spilling: bool, now_ms: u64) {
        self.cold_storage().chunk_stored(first, spilling, now_ms);
    }

    /// Whether a chunk in the cold store contains messages of this queue that are not in memory. They may have
    /// been settled while it was read.
    #[must_use]
    pub fn needs_chunk(&self, first: u64) -> bool {
        let segment =
            self.states.messages.position_of_first(first).and_then(|at| self.states.messages.get(at));
        segment.is_some_and(Segment::must_be_read)
    }

    /// Whether a chunk was missing or damaged, or did not fit its descriptor.
    #[must_use]
    pub fn is_chunk_lost(&self, first: u64) -> bool {
        let at = self.states.messages.position_of_first(first);
        at.and_then(|at| self.states.messages.get(at)).is_some_and(|segment| segment.is_lost)
    }

    /// Encodes the row without the ID cache.
    #[must_use]
    pub fn row(&self) -> Vec<u8> {
        QueueRow::encode(&self.states, |lane| lane.next_seq)
    }

    /// Encodes the row of a follower. The cold store may have chunks from an earlier run that are ahead of
    /// the replay. Messages before them are not settled but will still be replayed.
    #[must_use]
    pub fn follower_row(&self) -> Vec<u8> {
        QueueRow::encode(&self.states, |lane| lane.replayed_below)
    }

    /// Appends the tables and the ID cache to a row that is about to be saved.
    pub fn append_ids(&mut self, row: &mut Vec<u8>) {
        self.tables.save(&self.states, row);
        self.ids.save(row);
    }

    /// Returns for each lane the number from which no message was delivered or sent to another queue. It is saved
    /// at a clean shutdown.
    #[must_use]
    pub fn delivered_below(&self) -> Vec<u64> {
        let sent_below = |lane: &Lane| {
            self.states.withheld().range(lane.base..lane.next_seq).next_back().map_or(0, |seq| seq + 1)
        };
        self.states.lanes().iter().map(|lane| lane.delivered_below().max(sent_below(lane))).collect()
    }

    /// Restores the state from a row. Returns `None` if the row is invalid.
    pub fn restore_row(&mut self, row: &[u8]) -> Option<()> {
        let ids = QueueRow::restore(&mut self.states, row)?;
        self.replay_ids(ids)
    }

    /// Adds a segment from its descriptor. Chunks must be restored in order. Returns `None` if the descriptor
    /// is invalid.
    pub fn restore_chunk(&mut self, first: u64, descriptor: &[u8]) -> Option<()> {
        self.states.restore_segment(Segment::restore(first, descriptor)?)
    }

    /// Replays logged messages. Ignores messages that a chunk contains, and transient ones, which do not
    /// survive a restart.
    pub fn replay_enqueue(&mut self, first: u64, batch: &Batch) {
        self.states.replay_batch(first, batch);
    }

    /// Replays the messages of a transaction. Its log record was written before the queue checked them, and a crash
    /// may have followed at once. So the replay records their numbers and drops duplicates itself.
    pub fn replay_transaction(&mut self, first: u64, batch: &Batch) {
        let before = self.states.ready();
        self.replay_enqueue(first, batch);
        // Otherwise the cold store has the result of the check.
        let is_unchecked = self.states.ready() > before;
        if let Some(producers) = self.tables.producers_mut() {
            producers.replay_transaction(&mut self.states, first, batch, is_unchecked);
        }
    }

    /// Applies logged changes of tables, followed by IDs. Returns `None` if they are damaged.
    pub fn replay_ids(&mut self, ids: &[u8]) -> Option<()> {
        let ids = self.tables.replay(&mut self.states, ids)?;
        if ids.is_empty() { Some(()) } else { self.ids.replay(ids) }
    }

    pub fn replay_settle(&mut self, ranges: &[SeqRange]) {
        for (first, length) in ranges {
            self.states.replay_settle(*first, first.saturating_add(*length));
        }
    }

    /// Replays requeue counts. Higher counts from a chunk stay.
    pub fn replay_requeues(&mut self, runs: &[RequeueRun]) {
        for (first, length, count) in runs {
            self.states.messages.record_requeues(*first, first.saturating_add(*length), *count);
        }
    }

    /// Replays the ends of retry delays. The last record applies, because an operator may have shortened a delay.
    pub fn replay_retries(&mut self, runs: &[RetryRun]) {
        for (first, length, due_at_ms) in runs {
            let end = self.states.lanes().containing(*first).next_seq;
            for seq in *first..first.saturating_add(*length).min(end) {
                self.states.messages.record_retry(seq, *due_at_ms);
            }
        }
    }

    /// Ends a round of replay. Returns the chunks that can be deleted.
    pub fn finish_replay_round(&mut self) -> Vec<u64> {
        // The log already contains these settlements.
        self.states.messages.settled.clear();
        self.ids.remove_settled(&self.states);
        self.take_obsolete_chunks()
    }

    /// Drops empty segments. The cold store covers the log up to here, so their messages cannot be replayed
    /// again.
    pub fn drop_empty(&mut self) {
        self.states.messages.drop_empty();
    }

    /// Returns the chunks that can be deleted.
    pub fn take_obsolete_chunks(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.states.messages.obsolete_chunks)
    }

    /// Ends the replay. After a crash `delivered_below` is `None` and all messages count as delivered before.
    pub fn finish_recovery(&mut self, delivered_below: Option<&[u64]>, now_ms: u64) {
        self.states.messages.seal_all();
        self.ids.remove_settled(&self.states);
        self.states.finish_replay(delivered_below, now_ms);
        self.due_loading.reset(&mut self.states);
        self.last_used_ms = now_ms;
        self.dead_letters.set_recovered(now_ms);
        self.named().resend_released();
        self.reconfigure_features();
        if !self.options.replicated && !self.options.is_stream() {
            self.states.skip_used_seqs(now_ms);
        }
        self.states.messages.drop_idle_lanes();
        if !self.states.chunks_without_lengths().is_empty() {
            self.states.count_bytes_later();
            self.is_enforcing_limits = true;
        }
    }

    /// Returns the numbers of the unsettled, persistent messages of a chunk with this descriptor.
    #[must_use]
    pub fn seqs_in_chunk(first: u64, descriptor: &[u8]) -> Vec<u64> {
        Segment::restore(first, descriptor).map(|segment| segment.alive().collect()).unwrap_or_default()
    }

    /// Returns the number after the messages that the last checkpoint has covered, in the lane of `seq`.
    #[must_use]
    pub fn stored_below(&self, seq: u64) -> u64 {
        self.states.lanes().containing(seq).stored_below
    }

    /// Removes the numbers of all messages that a recovering queue has got from chunks or the log.
    pub fn remove_recovered(&self, seqs: &mut SeqSet) {
        self.states.messages.segments().for_each(|segment| seqs.remove(segment.first, segment.end(), drop));
    }

    /// Whether the recovered state is that of a stream. This is known without the declaration.
    #[must_use]
    pub fn has_stream_state(&self) -> bool {
        self.tables.offsets().is_some()
    }

    /// Leaves `count` offsets of a recovered stream unused. Returns the offset of its next message, or `None` if the
    /// queue is no stream.
    pub fn skip_offsets(&mut self, count: u64) -> Option<u64> {
        let initial = self.options.settings().stream?.initial_offset;
        let lanes = &mut self.states.messages.lanes;
        let next = lanes.get(0).next_seq.max(initial).saturating_add(count);
        lanes.raise_floor(next);
        Some(next)
    }

    /// Starts the recovery of deliveries, which ends with [`super::QueueCommand::DeliveriesRecovered`].
    pub fn begin_delivery_recovery(&mut self) {
        self.are_deliveries_recovering = true;
    }

    /// Starts the recovery of consumers, which ends with [`super::QueueCommand::ConsumersRecovered`].
    pub fn begin_consumer_recovery(&mut self) {
        self.consumers.set_recovering(true);
    }

    /// Returns the digest. `read` loads chunks from the cold store. Returns `None` if one is missing or
    /// damaged.
    pub fn digest(&self, read: impl FnMut(u64) -> Option<Bytes>) -> Option<Digest> {
        Digest::new(&self.states.messages, read)
    }

    /// Describes the messages, IDs and tables without reading a chunk. Like the digest, the text is equal on all
    /// replicas that have replayed the same records.
    #[must_use]
    pub fn outline(&self) -> String {
        let (mut alive, mut numbers, mut requeues) = (0, 0_u64, 0);
        for segment in self.states.messages.segments() {
            for seq in segment.alive() {
                (alive, numbers) = (alive + 1, numbers.rotate_left(7) ^ seq);
                requeues += u64::from(segment.requeues(seq));
            }
        }
        let (ids, tables) = (self.ids.durable_count(&self.states), self.tables.outline());
        format!("{alive} messages with the numbers {numbers:x}, {requeues} requeues, {ids} IDs, {tables}")
    }
}
