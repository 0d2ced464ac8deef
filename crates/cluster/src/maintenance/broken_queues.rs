//! The checkpoint of queues that have panicked.
//!
//! Their memory may lack messages, so it must not be written. But the log must be shortened, or one stopped queue would
//! fill the disk with the traffic of all others. So their state is rebuilt as a restart would do it, from the cold store
//! and the log, and that state is written.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::queue::Queue;
use warren_broker::topology::QueueEntry;
use warren_storage::{ColdBatch, ColdStore, Entry, Log, StorageError};

use warren_node::base::shared::METADATA_SHARD;
use warren_node::queues::cold::put_chunk;
use warren_node::queues::replay::{ReplayError, ReplayQueues, batches_of_entry, replay};
use warren_node::queues::restore::restore_queue;
use warren_node::queues::shard::queue_options;

struct RebuiltQueues(BTreeMap<u64, Queue>);

impl ReplayQueues for RebuiltQueues {
    fn update_queue(&mut self, id: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError> {
        // The log also has the records of all queues that are not broken.
        if let Some(queue) = self.0.get_mut(&id) {
            change(queue);
        }
        Ok(())
    }
}

/// Writes the state of these queues after the log indexes `applied`, which must be synced, to the cold store.
///
/// # Errors
/// If a record is missing or damaged, or the store fails. The log must not be released then.
pub(super) fn write_from_log(
    store: &ColdStore,
    log_dir: &Path,
    entries: &[Arc<QueueEntry>],
    applied: &[(u16, u64)],
) -> Result<(), StorageError> {
    let mut queues = RebuiltQueues(BTreeMap::new());
    for id in entries.iter().map(|entry| entry.id.0) {
        queues.0.insert(id, restore_queue(store, id, store.queue_row(id)?.as_deref())?);
    }
    let ends: BTreeMap<_, _> =
        applied.iter().copied().filter(|(shard, _)| *shard != METADATA_SHARD).collect();
    let mut reached: BTreeMap<_, _> = store.applied()?.into_iter().collect();
    Log::read_running(log_dir, &mut |entry: Entry<'_>| {
        let reached = reached.entry(entry.shard).or_default();
        if entry.index <= *reached || ends.get(&entry.shard).is_none_or(|end| entry.index > *end) {
            return Ok(());
        }
        *reached = entry.index;
        match replay(entry.kind, entry.payload, &batches_of_entry(&entry), &mut queues) {
            Ok(()) | Err(ReplayError::NotAMessageRecord) => Ok(()),
            Err(_) => Err(StorageError::invalid_entry(entry.shard, entry.index, "the payload is malformed")),
        }
    })?;
    if let Some((shard, end)) = ends.into_iter().find(|(shard, end)| reached.get(shard).unwrap_or(&0) < end) {
        return Err(StorageError::invalid_entry(shard, end, "the record cannot be read"));
    }
    let mut batch = ColdBatch::new();
    for entry in entries {
        let Some(mut queue) = queues.0.remove(&entry.id.0) else {
            debug_unreachable!("each entry was restored above, and occurs once");
            continue;
        };
        queue.set_options(queue_options(entry));
        queue.take_obsolete_chunks().into_iter().for_each(|first| batch.delete_chunk(entry.id.0, first));
        let (mut row, chunks) = (queue.follower_row(), queue.checkpoint());
        queue.append_tables(&mut row);
        batch.put_queue(entry.id.0, &row);
        chunks.into_iter().for_each(|chunk| _ = put_chunk(&mut batch, entry.id, chunk));
    }
    store.write(batch)
}
