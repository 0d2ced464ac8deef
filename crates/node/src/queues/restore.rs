//! The state with which a queue begins: after its declaration, a restart, or an election.

use warren_broker::queue::Queue;
use warren_broker::topology::QueueEntry;
use warren_storage::{ColdStore, StorageError};

use crate::base::cluster::ClusterState;

/// Returns the state with which a declared queue begins: empty, unless its messages were recovered before its
/// declaration.
pub(crate) fn declared_queue(cluster: Option<&ClusterState>, entry: &QueueEntry, now_ms: u64) -> Queue {
    let options = crate::queues::shard::queue_options(entry);
    let recovered = cluster.and_then(|cluster| cluster.take_undeclared_queue(entry.id));
    let Some(mut queue) = recovered else { return Queue::new(options, now_ms) };
    queue.set_options(options);
    queue.finish_recovery(None, now_ms);
    // The log may have been damaged or unsynced at that recovery, and an outdated mark would hide repetitions.
    queue.distrust_high_water_marks(now_ms);
    queue
}

/// Loads a queue from the cold store: its row, if there is one, and its chunks.
pub fn restore_queue(cold: &ColdStore, id: u64, row: Option<&[u8]>) -> Result<Queue, StorageError> {
    let mut queue = Queue::default();
    if let Some(row) = row {
        queue.restore_row(row).ok_or_else(|| damaged("the row", id))?;
    }
    for chunk in cold.chunks(id) {
        let (first, descriptor) = chunk?;
        queue.restore_chunk(first, &descriptor).ok_or_else(|| damaged("a chunk", id))?;
    }
    Ok(queue)
}

pub(crate) fn damaged(part: &str, queue: u64) -> StorageError {
    let reason = format!("{part} of queue {queue} is missing or malformed");
    StorageError::Cold { action: "read", reason }
}
