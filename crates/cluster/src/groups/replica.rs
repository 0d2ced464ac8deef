//! Queues of a group on members that do not lead. They replay committed entries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::{GroupId, QueueId};
use warren_broker::maps::Map;
use warren_broker::queue::{MemoryPressure, Queue};
use warren_broker::topology::QueueEntry;
use warren_node::base::containment::{QueueStop, StoppedParts, contain};
use warren_node::base::inputs::ShardInput;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::resources::message_budget::MessageBudget;
use warren_node::base::shared::Shared;
use warren_node::queues::cold::ColdLink;
use warren_node::queues::replay::{CleanStop, ReplayQueues, batches_in, replay};
use warren_node::queues::shard::{RecordSink, ShardStart, queue_options, record};
use warren_node::queues::spill::{CheckpointWriter, QueueMemory, TrackedQueue};
use warren_platform::IS_SIMULATED;
use warren_replication::{CommittedEntry, shard_of};
use warren_storage::{StorageError, SyncPolicy};

use super::row::GroupRow;
use super::{entry, invariants};

/// Declared queues of a group.
pub(super) type QueueEntries = BTreeMap<QueueId, Arc<QueueEntry>>;

/// Queues in the state after the last replayed entry.
pub(super) struct Replica {
    group: GroupId,
    /// See [`invariants::first_comparable_entry`].
    comparable_from: u64,
    /// State that the store will have after everything replayed so far.
    pub(super) row: GroupRow,
    pub(super) mailbox: Arc<Mailbox<ShardInput>>,
    cold: ColdLink,
    queues: Map<QueueId, Box<TrackedQueue>>,
    memory: QueueMemory,
    /// Committed entries that have not been replayed.
    pending_entries: VecDeque<CommittedEntry>,
    checkpoint: Option<CheckpointWriter>,
    pub(super) clean_stop: CleanStop,
}

impl Replica {
    /// Creates a replica from the contents of the cold store. It gets its own link to the store.
    pub(super) fn new(
        group: GroupId,
        row: GroupRow,
        queues: Vec<(QueueId, Queue)>,
        cold: &ColdLink,
        budget: &Arc<MessageBudget>,
    ) -> Self {
        let mailbox = Arc::new(Mailbox::new(usize::MAX));
        let cold = cold.for_mailbox(Arc::clone(&mailbox));
        let mut replica = Self {
            group,
            comparable_from: invariants::first_comparable_entry(group),
            row,
            memory: QueueMemory::new(budget.open_account(&mailbox), 0),
            mailbox,
            cold,
            queues: Map::default(),
            pending_entries: VecDeque::new(),
            checkpoint: None,
            clean_stop: CleanStop::default(),
        };
        for (id, queue) in queues {
            let mut queue = Box::new(TrackedQueue::new(queue));
            replica.memory.update(id, &mut queue);
            replica.queues.insert(id, queue);
        }
        replica
    }

    pub(super) fn add_committed(&mut self, committed: impl Iterator<Item = CommittedEntry>) {
        self.pending_entries.extend(committed);
    }

    /// Returns whether entries wait to be replayed. The group must not emit more until then.
    pub(super) fn has_pending_entries(&self) -> bool {
        !self.pending_entries.is_empty()
    }

    /// Runs one round: processes results of the cold store, replays entries whose metadata has been applied,
    /// and frees memory.
    ///
    /// # Errors
    /// Fails if an entry is malformed.
    pub(super) fn round(
        &mut self,
        declared: &QueueEntries,
        metadata_index: u64,
        now_ms: u64,
    ) -> Result<(), StorageError> {
        let mut inputs = Vec::new();
        self.mailbox.take(&mut inputs);
        for input in inputs {
            match input {
                ShardInput::ChunkStored(id, first, is_spilled) => {
                    self.memory.chunk_stored(&mut self.queues, id, first, is_spilled, now_ms);
                }
                ShardInput::MemoryShort => self.memory.report(now_ms),
                _ => {}
            }
        }
        // A panic ends the round, so that its report names the entry.
        while !self.is_full() && !self.memory.has_panics() && self.replay_next(declared, metadata_index)? {
            self.spill(now_ms);
        }
        self.spill(now_ms);
        self.cold.count_deleted(self.memory.take_garbage_bytes());
        self.cold.send();
        Ok(())
    }

    /// Whether an entry waits only for the next round. Missing metadata and free memory arrive as inputs.
    pub(super) fn can_replay(&self, metadata_index: u64) -> bool {
        let has_metadata = |next: &CommittedEntry| {
            entry::decode(&next.data).is_none_or(|(needed, _)| needed <= metadata_index)
        };
        self.pending_entries.front().is_some_and(has_metadata) && !self.is_full()
    }

    fn is_full(&self) -> bool {
        self.memory.spilling_chunks() > 0
            && self.memory.hot_bytes() > self.memory.limit_bytes().saturating_mul(2)
    }

    /// Replays the next entry. Returns false if there is none, or this node has not applied the required
    /// metadata.
    fn replay_next(&mut self, declared: &QueueEntries, metadata_index: u64) -> Result<bool, StorageError> {
        let Some(next) = self.pending_entries.front() else { return Ok(false) };
        let (term, index, data) = (next.term, next.index, next.data.clone());
        debug_assert!(index > self.row.applied, "entry {index} would be replayed twice");
        if !data.is_empty() {
            let (needed, mut records) = entry::decode(&data).ok_or_else(|| malformed(index))?;
            if needed > metadata_index {
                return Ok(false);
            }
            self.row.metadata_index = self.row.metadata_index.max(needed);
            while !records.is_empty() {
                let (kind, payload) = entry::take_record(&mut records).ok_or_else(|| malformed(index))?;
                self.replay_record(declared, kind, &payload).ok_or_else(|| malformed(index))?;
            }
        }
        if IS_SIMULATED && index >= self.comparable_from {
            for (id, queue) in self.queues.iter().filter(|(_, queue)| !queue.is_broken()) {
                invariants::check_queue(self.group, (term, index), *id, queue);
            }
        }
        self.row.applied = index;
        self.pending_entries.pop_front();
        Ok(true)
    }

    /// Returns `None` if the record is malformed. Nothing else can fail, because all queues are in memory.
    fn replay_record(&mut self, declared: &QueueEntries, kind: u8, payload: &bytes::Bytes) -> Option<()> {
        match kind {
            record::SESSION => self.row.table.apply(payload)?,
            _ if self.clean_stop.note(shard_of(self.group), kind, payload)? => {}
            _ => {
                let mut queues = DeclaredQueues { replica: self, declared };
                replay(kind, payload, &batches_in(payload), &mut queues).ok()?;
            }
        }
        Some(())
    }

    /// Changes a queue, and deletes the chunks that it no longer needs. Their settlements are committed.
    fn change_queue(&mut self, id: QueueId, change: impl FnOnce(&mut Queue)) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return debug_unreachable!("the callers have just created or written the queue");
        };
        let obsolete = queue.change(|queue| {
            change(queue);
            queue.take_obsolete_chunks()
        });
        for first in obsolete.into_iter().flatten() {
            self.cold.delete_chunk(id, first);
        }
        self.memory.update(id, queue);
    }

    fn next_spill_ms(&self) -> Option<u64> {
        self.memory.next_spill_ms().filter(|_| self.memory.spilling_chunks() == 0)
    }

    fn spill(&mut self, now_ms: u64) {
        if !self.memory.check(now_ms) || self.memory.spilling_chunks() > 0 {
            return;
        }
        let mut spilled = self.memory.sweep(&mut self.queues, now_ms);
        // No consumer needs the messages of a follower.
        spilled.extend(self.memory.spill(&mut self.queues, |_| MemoryPressure::High, now_ms));
        for (id, chunks) in spilled {
            self.cold.store_spilled(id, chunks);
        }
    }

    /// Returns when the next round is due without inputs.
    pub(super) fn next_due_ms(&self, now_ms: u64) -> Option<u64> {
        if self.checkpoint.is_some() { Some(now_ms) } else { self.next_spill_ms() }
    }

    /// Starts a checkpoint and returns the group's row for it.
    pub(super) fn start_checkpoint(&mut self) -> GroupRow {
        self.checkpoint = Some(CheckpointWriter::new(&self.queues));
        self.row.clone()
    }

    pub(super) fn cancel_checkpoint(&mut self) {
        self.checkpoint = None;
    }

    /// Writes the next part of the checkpoint. Returns true once, when it is complete.
    pub(super) fn continue_checkpoint(&mut self) -> bool {
        let Some(writer) = &mut self.checkpoint else { return false };
        for id in writer.write_round(&mut self.queues, |_| true, Queue::follower_row, &mut self.cold) {
            self.change_queue(id, Queue::drop_empty);
        }
        self.cold.send();
        self.checkpoint.take_if(|writer| writer.is_complete()).is_some() && !self.memory.has_panics()
    }

    /// Reports the queues that have panicked. They miss all later entries, while the other queues continue.
    pub(super) fn report_panics(&mut self, declared: &QueueEntries, stopped: &StoppedParts) {
        for (id, reason) in self.memory.take_panics() {
            // The queue may have been deleted since its panic.
            let Some(entry) = declared.get(&id) else { continue };
            stopped.add_queue(
                entry,
                QueueStop::Broken,
                &format!("{reason}, at entry {}:{}", self.group, self.row.applied),
            );
        }
    }

    /// Applies changed queue settings.
    pub(super) fn reconfigure(&mut self, entry: &QueueEntry) {
        if let Some(queue) = self.queues.get_mut(&entry.id) {
            queue.change(|queue| queue.set_options(queue_options(entry)));
            self.memory.update(entry.id, queue);
        }
    }

    pub(super) fn delete(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.remove(&id) {
            self.memory.remove(id, &queue);
            self.cold.count_deleted(if queue.is_broken() { 0 } else { queue.sizes().persistent.1 });
        }
        self.cold.delete_queue(id);
    }

    /// Returns the queues that have received records.
    pub(super) fn into_queues(
        mut self,
        declared: &QueueEntries,
        now_ms: u64,
    ) -> Vec<(Arc<QueueEntry>, Queue)> {
        let queue_of = |(id, entry): (&QueueId, &Arc<QueueEntry>)| {
            let mut queue = self.queues.remove(id)?.into_inner();
            queue.finish_recovery(None, now_ms);
            Some((Arc::clone(entry), queue))
        };
        declared.iter().filter_map(queue_of).collect()
    }

    /// Converts the replica to the state that the shard of a leader starts with.
    pub(super) fn hand_over(
        mut self,
        shared: Arc<Shared>,
        declared: &QueueEntries,
        now_ms: u64,
    ) -> ShardStart {
        self.report_panics(declared, &shared.stopped_parts);
        let clean_stop = std::mem::take(&mut self.clean_stop);
        let queue_of = |(id, entry): (&QueueId, &Arc<QueueEntry>)| {
            let queue = self.queues.remove(id).map(|queue| queue.into_inner());
            let mut queue = queue.unwrap_or_else(|| Queue::new(queue_options(entry), now_ms));

            let finished = contain(|| {
                queue.finish_recovery(clean_stop.delivered(*id), now_ms);
                // With a relaxed sync, a power failure may have lost a mark whose messages were delivered.
                if clean_stop.delivered(*id).is_none() && shared.config.storage.sync != SyncPolicy::Always {
                    queue.distrust_high_water_marks(now_ms);
                }
                queue.begin_consumer_recovery();
                queue.begin_delivery_recovery();
                queue.take_obsolete_chunks()
            });
            let stopped = &shared.stopped_parts;
            let obsolete = finished.map_err(|reason| stopped.add_queue(entry, QueueStop::Broken, &reason));
            for first in
                obsolete.into_iter().flatten().filter(|_| stopped.queue(*id) != Some(QueueStop::Broken))
            {
                self.cold.delete_chunk(*id, first);
            }
            (Arc::clone(entry), queue)
        };
        let queues = declared.iter().map(queue_of).collect();
        let Self { group, mailbox, mut cold, memory, .. } = self;
        cold.send();
        let (log_shard, record_sink) = (shard_of(group), RecordSink::Group(Vec::new()));
        let spilling = memory.spilling_chunks();
        ShardStart { shared, mailbox, log_shard, record_sink, cold, index: 0, spilling, queues }
    }

    /// Returns digests of all queues. `read` loads chunks that are only in the cold store.
    #[cfg(test)]
    pub(super) fn digests(
        &self,
        read: &dyn Fn(QueueId, u64) -> Option<bytes::Bytes>,
    ) -> BTreeMap<QueueId, Option<warren_broker::queue::Digest>> {
        self.queues.iter().map(|(id, queue)| (*id, queue.digest(|first| read(*id, first)))).collect()
    }
}

/// Adapter for the replay that ignores records of deleted queues.
struct DeclaredQueues<'a> {
    replica: &'a mut Replica,
    declared: &'a QueueEntries,
}

impl ReplayQueues for DeclaredQueues<'_> {
    fn update_queue(&mut self, id: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError> {
        let id = QueueId(id);
        let Some(entry) = self.declared.get(&id) else { return Ok(()) };
        let new = || Box::new(TrackedQueue::new(Queue::new(queue_options(entry), 0)));
        self.replica.queues.entry(id).or_insert_with(new);
        self.replica.change_queue(id, change);
        Ok(())
    }
}

fn malformed(index: u64) -> StorageError {
    StorageError::Cold { action: "replay", reason: format!("entry {index} of a group is malformed") }
}
