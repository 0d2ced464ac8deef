//! Merges a successor and its predecessor in the cold store. [`Renumbering`] decides where their messages go.

use warren_broker::queue::{Queue, Renumbering, part_count};
use warren_broker::topology::QueueEntry;
use warren_node::queues::restore::restore_queue;
use warren_node::queues::shard::queue_options;
use warren_storage::{ColdBatch, ColdStore, StorageError};

/// The key of a chunk: its queue, and the number of its first message.
type ChunkKey = (u64, u64);

/// Idempotent. The predecessor stays unchanged, because other nodes may still be copying it.
pub(super) fn merge(store: &ColdStore, entry: &QueueEntry) -> Result<(), StorageError> {
    let id = entry.id.0;
    let older_id =
        entry.migration.and_then(|it| it.predecessor).filter(|_| entry.durable).map(|(id, _)| id.0);
    let restore = |id| restore_queue(store, id, store.queue_row(id)?.as_deref());
    let (successor, predecessor) = (restore(id)?, older_id.map_or_else(|| Ok(Queue::default()), restore)?);
    let renumbering = Renumbering::new(&queue_options(entry), &successor, &predecessor);
    let mut moves = Vec::new();
    for first in chunks_of(store, id)? {
        moves.push(((id, first), renumbering.of_successor(first)));
    }
    if let Some(older_id) = older_id {
        let firsts = chunks_of(store, older_id)?.into_iter();
        moves
            .extend(firsts.filter_map(|first| Some(((older_id, first), renumbering.of_predecessor(first)?))));
    }
    for (from, new_first) in moves.into_iter().filter(|(from, new_first)| *from != (id, *new_first)) {
        copy_chunk(store, from, (id, new_first))?;
    }
    let mut batch = ColdBatch::new();
    if let Some(row) = renumbering.merged_row(successor, &predecessor) {
        batch.put_queue(id, &row);
    }
    store.write(batch)
}

fn chunks_of(store: &ColdStore, queue: u64) -> Result<Vec<u64>, StorageError> {
    store.chunks(queue).map(|chunk| chunk.map(|(first, _)| first)).collect()
}

/// Within one queue, the same write deletes the original.
fn copy_chunk(store: &ColdStore, (queue, first): ChunkKey, to: ChunkKey) -> Result<(), StorageError> {
    let Some(descriptor) = store.descriptor(queue, first)? else { return Ok(()) };
    // Without its parts, the chunk is still found damaged later, and repaired from another replica.
    let parts = store.readable_parts(queue, first, part_count)?.unwrap_or_default();
    let mut batch = ColdBatch::new();
    if queue == to.0 {
        (first..).take(parts.len().max(1)).for_each(|number| batch.delete_chunk(queue, number));
    }
    let mut parts = parts.into_iter();
    match parts.next() {
        Some(front) => batch.put_records(to.0, to.1, &descriptor, Vec::new(), front),
        None => batch.put_descriptor(to.0, to.1, &descriptor),
    }
    (to.1 + 1..).zip(parts).for_each(|(number, part)| batch.put_part(to.0, number, Vec::new(), part));
    store.write(batch)
}
