//! Compaction: keeps the cold store within a small multiple of the messages that are still there.
//!
//! A chunk is deleted with its last message, and a file of RocksDB with its last chunk. If one message in a thousand is
//! delayed for a day, neither happens. So each pass
//!
//! 1. reads the descriptors, which checkpoints keep up to date, to find the *sparse* chunks that are mostly settled,
//! 2. rewrites these without their settled records, and
//! 3. has RocksDB move the live chunks out of files that are mostly garbage.
//!
//! No queue takes part, so leaders, followers and transient queues are treated alike; [`compact_chunk`] explains why that
//! is safe. The files end up at most about three and a half times as large as the live records, plus the few megabytes
//! that are not worth a pass.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_broker::maps::Map;
use warren_broker::queue::{ChunkSize, compact_chunk, measure_chunk, part_count};
use warren_platform::{IS_SIMULATED, sometimes};
use warren_storage::{ColdBatch, ColdStore, StorageError};

use warren_node::base::resources::machine;
use warren_node::base::resources::resource_alarm::Resource;
use warren_node::base::shared::Shared;
use warren_node::queues::cold::CheckpointLink;

const INTERVAL: Duration = Duration::from_secs(if IS_SIMULATED { 1 } else { 10 });
/// After reading the descriptors, the task rests at least this many times as long as that took.
const REST_FACTOR: u32 = 50;
/// Sparse chunks are left alone while all of them together are smaller than this.
const SPARSE_BYTES_MIN: u64 = if IS_SIMULATED { 1 } else { 2 << 20 };
/// Size of the chunks that one step reads. Spilling waits for each step.
const STEP_BYTES: u64 = if IS_SIMULATED { 1 } else { 2 << 20 };
/// The files may be this many times larger than the live messages, unless the disk is short.
const FILE_SIZE_FACTOR: u64 = 3;
/// A pass moves at most this many groups of files, so that it ends even if RocksDB cannot free their space yet.
const SHRINK_STEPS_MAX: usize = 100;

/// The queue and the first message number of a chunk.
type ChunkKey = (u64, u64);
/// For each chunk that a pass has read: its size according to its descriptor, and its real size. Descriptors belong to
/// their queues and keep the original size. After a restart, each such chunk is therefore read once more.
type KnownSizes = Map<ChunkKey, (ChunkSize, ChunkSize)>;

#[derive(Default)]
struct Plan {
    /// The chunks to compact, each with its size in bytes.
    sparse: Vec<(ChunkKey, u64)>,
    /// A lower bound for the size of the unsettled records.
    live_bytes: u64,
    known: KnownSizes,
}

/// Compacts the cold store until the node ends.
pub async fn run(shared: Arc<Shared>, cold: CheckpointLink) {
    let (mut known, mut rest) = (KnownSizes::default(), INTERVAL);
    loop {
        sleep(rest).await;
        let (started, must_look) = (Instant::now(), shared.resources.alarms.is_active(Resource::Disk));
        let look = move |store: &ColdStore| {
            // Scrubbing reports damaged descriptors.
            let plan =
                (store.take_has_changed() || must_look).then(|| Plan::new(store, &known).ok()).flatten();
            plan.ok_or(known)
        };
        let Some(plan) = cold.read(look).await else { return };
        rest = INTERVAL.max(started.elapsed() * REST_FACTOR).min(INTERVAL * 4);
        known = match plan {
            Ok(mut plan) => {
                if plan.execute(&shared, &cold).await.is_none() {
                    return;
                }
                plan.known
            }
            Err(unchanged) => unchanged,
        };
    }
}

impl Plan {
    fn new(store: &ColdStore, known: &KnownSizes) -> Result<Self, StorageError> {
        let (mut plan, mut of_queue, mut live_bytes) = (Self::default(), Vec::new(), 0);
        let mut chunks = store.all_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            let (queue, first, descriptor) = chunk?;
            if let Some((alive, settled, written)) = measure_chunk(&descriptor) {
                let sizes = known.get(&(queue, first)).filter(|(original, _)| *original == written);
                plan.known.extend(sizes.map(|sizes| ((queue, first), *sizes)));
                let size = sizes.map_or(written, |(_, real)| *real);
                let bytes = u64::from(size.bytes());
                // The queues of a fanout may share one file. Their own copies must not need more space than it does.
                let saves_space = || {
                    let sharers = store.sharers(queue, first);
                    sharers == 1 || u64::from(alive) * sharers <= u64::from(alive + settled)
                };
                if !size.is_sparse(alive) {
                    live_bytes += if settled == 0 { bytes } else { bytes / 2 };
                } else if saves_space() {
                    of_queue.push(((queue, first), bytes));
                }
            }
            if !matches!(chunks.peek(), Some(Ok((next, ..))) if *next == queue) {
                // The first chunk of an ordinary backlog is often sparse, but is about to be deleted.
                if total_bytes(&of_queue) > live_bytes {
                    plan.sparse.append(&mut of_queue);
                }
                plan.live_bytes += std::mem::take(&mut live_bytes);
                of_queue.clear();
            }
        }
        if total_bytes(&plan.sparse) < SPARSE_BYTES_MIN {
            plan.sparse.clear();
        }
        Ok(plan)
    }

    /// Returns `None` if the cold store has failed.
    ///
    /// Rewriting takes disk space before it frees any. So whenever it has used a part of the free space, it pauses until
    /// the old copies are gone.
    async fn execute(&mut self, shared: &Shared, cold: &CheckpointLink) -> Option<()> {
        let (mut chunks, mut written_bytes) = (std::mem::take(&mut self.sparse).into_iter().peekable(), 0);
        while chunks.peek().is_some() && room_bytes(shared) >= STEP_BYTES {
            let (mut step, mut bytes) = (Vec::new(), 0);
            while let Some((key, chunk_bytes)) = chunks.next_if(|_| bytes < STEP_BYTES) {
                step.push(key);
                bytes += chunk_bytes;
            }
            for (key, sizes) in cold.write(move |store| rewrite(store, &step)).await? {
                written_bytes += u64::from(sizes.1.bytes());
                self.live_bytes += u64::from(sizes.1.bytes()) / 2;
                self.known.insert(key, sizes);
            }
            if written_bytes >= room_bytes(shared) / 2 {
                written_bytes = 0;
                cold.flush(Vec::new()).await.then_some(())?;
                shrink_files(shared, cold, 0).await?;
            }
        }
        if written_bytes > 0 {
            cold.flush(Vec::new()).await.then_some(())?;
        }
        let factor = if shared.resources.alarms.is_active(Resource::Disk) { 1 } else { FILE_SIZE_FACTOR };
        shrink_files(shared, cold, self.live_bytes * factor).await
    }
}

fn total_bytes(chunks: &[(ChunkKey, u64)]) -> u64 {
    chunks.iter().map(|(_, bytes)| bytes).sum()
}

/// Returns the disk space that compaction may use for a moment.
fn room_bytes(shared: &Shared) -> u64 {
    machine::free_bytes(&shared.config.node.data_dir).map_or(u64::MAX, |bytes| bytes / 2)
}

async fn shrink_files(shared: &Shared, cold: &CheckpointLink, bytes_max: u64) -> Option<()> {
    for _ in 0..SHRINK_STEPS_MAX {
        let room_bytes = room_bytes(shared);
        if !cold.write(move |store| store.shrink(bytes_max, room_bytes)).await? {
            break;
        }
    }
    Some(())
}

/// Compacts chunks, and returns their sizes.
///
/// This runs on the writer thread, and reads each descriptor again. Otherwise a queue could delete a chunk between the
/// reading and the writing, and the compaction would bring its records back without a descriptor.
fn rewrite(store: &ColdStore, chunks: &[ChunkKey]) -> Result<KnownSizes, StorageError> {
    let (mut batch, mut sizes) = (ColdBatch::new(), KnownSizes::default());
    for (queue, first) in chunks.iter().copied() {
        let Ok(Some(descriptor)) = store.descriptor(queue, first) else { continue };
        let Some((.., written)) = measure_chunk(&descriptor) else { continue };
        let parts = store.readable_parts(queue, first, part_count).ok().flatten();
        // A damaged chunk is left to scrubbing and salvage. With the default size, it is not tried again.
        let (size, replaced) = parts.and_then(|parts| compact_chunk(&descriptor, &parts)).unwrap_or_default();
        sizes.insert((queue, first), (written, size));
        for (number, part) in replaced {
            batch.replace_part(queue, first + number, part.index, part.records);
        }
    }
    if !batch.is_empty() {
        store.write(batch)?;
        sometimes!("a chunk is compacted but not flushed");
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use warren_broker::batch::{Batch, Message};
    use warren_broker::ids::QueueId;
    use warren_broker::queue::{BASIC_GET_CONSUMER, Options, Queue, QueueCommand, Settlement};
    use warren_broker::source::Source;
    use warren_node::queues::cold::put_chunk;

    use super::*;

    /// Stores a queue with 40 chunks of 100 messages, of which those are settled that `is_settled` selects.
    fn store_queue(store: &ColdStore, id: u64, is_settled: impl Fn(&u64) -> bool) {
        let (mut queue, mut batch) =
            (Queue::new(Options { durable: true, ..Options::default() }, 0), ColdBatch::new());
        let mut checkpoint = |queue: &mut Queue| {
            queue.checkpoint().into_iter().for_each(|it| _ = put_chunk(&mut batch, QueueId(id), it));
        };
        let message = Message { body: &[7; 1024], persistent: true, ..Message::default() };
        for _ in 0..40 {
            queue.apply(
                QueueCommand::Enqueue(Batch::of([message; 100]), Source::Publisher),
                0,
                &mut Vec::new(),
            );
        }
        checkpoint(&mut queue);
        (0..4000).for_each(|_| queue.apply(QueueCommand::Get { no_ack: false }, 0, &mut Vec::new()));
        let settled = (0..4000).filter(is_settled).map(|seq| (seq, 1)).collect();
        queue.apply(QueueCommand::Settle(Settlement::Ack, BASIC_GET_CONSUMER, settled), 0, &mut Vec::new());
        checkpoint(&mut queue);
        store.write(batch).unwrap();
    }

    #[test]
    fn scattered_survivors_are_rewritten_once_and_an_ordinary_backlog_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let store = ColdStore::in_memory(Arc::default(), dir.path()).unwrap();
        store_queue(&store, 1, |seq| *seq < 99);
        store_queue(&store, 2, |seq| seq % 100 != 0);
        let sparse: Vec<_> =
            Plan::new(&store, &KnownSizes::default()).unwrap().sparse.iter().map(|it| it.0).collect();
        assert_eq!(sparse, (0..40).map(|number| (2, number * 100)).collect::<Vec<_>>());
        let known = rewrite(&store, &sparse).unwrap();
        assert!(store.get_chunk(2, 100).unwrap().unwrap().len() < 1200);
        assert!(Plan::new(&store, &known).unwrap().sparse.is_empty());
    }
}
