//! Threads that access the cold store, so that no task waits for RocksDB. One writes, one reads chunks, and one
//! reads messages before they are due.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::QueueId;
use warren_broker::queue::{ChunkWrite, DueRequest, join_parts, part_count};
use warren_platform::sync::mpsc::{Receiver, Sender, channel};
use warren_platform::thread::{self, JoinHandle};
use warren_storage::{ColdBatch, ColdStore, LogHandle, SnapshotScope, StorageError};

use super::shard::take_up_to;
use crate::base::inputs::ShardInput;
use crate::base::mailbox::Mailbox;
use crate::base::requests::{QueueResponse, ReplyTo};
use crate::queues::snapshots;
use crate::queues::snapshots::{Piece, RestoreLink, SnapshotLink, SnapshotThreads};

/// Limit for the waiting writes that share one sync of the log.
const WRITES_PER_SYNC_MAX: usize = 1024;

/// Requests to the writer thread, executed in order.
pub(crate) enum WriteRequest {
    /// Writes a batch, then reports which chunks are stored.
    Batch(Writes),
    /// Runs a function after all earlier writes.
    Run(WriterJob),
    /// Takes a snapshot after all earlier writes.
    Snapshot(snapshots::SnapshotRequest),
    /// Ends the thread.
    Stop,
}

pub(crate) type WriterJob = Box<dyn FnOnce(&Arc<ColdStore>) -> Result<(), StorageError> + Send>;

type ReaderJob = Box<dyn FnOnce(&ColdStore) -> Result<(), StorageError> + Send>;

pub(crate) struct Writes {
    batch: ColdBatch,
    stored: Vec<StoredChunk>,
}

struct StoredChunk {
    shard: Arc<Mailbox<ShardInput>>,
    queue: QueueId,
    first: u64,
    is_spilled: bool,
}

/// Requests to the reader threads.
enum ReadRequest {
    Chunk(Arc<Mailbox<ShardInput>>, QueueId, u64),
    DueMessages(Arc<Mailbox<ShardInput>>, QueueId, DueRequest),
    /// Reads a chunk for browsing.
    Browse(QueueId, u64, ReplyTo),
    Run(ReaderJob),
    Stop,
}

/// The senders of requests to the threads. If a thread has ended, it has reported why and the node is stopping, so
/// errors of sending are ignored.
#[derive(Clone)]
struct Channels {
    write: Sender<WriteRequest>,
    read: Sender<ReadRequest>,
    /// Requests for due messages. They take longer than reading a chunk, for which consumers wait.
    read_due: Sender<ReadRequest>,
    /// Estimates the disk space that the next checkpoint can free.
    deleted_bytes: Arc<AtomicU64>,
}

impl Channels {
    fn link(&self, shard: Arc<Mailbox<ShardInput>>) -> ColdLink {
        let channels = self.clone();
        ColdLink {
            shard,
            channels,
            batch: ColdBatch::new(),
            stored: Vec::new(),
            uncommitted: VecDeque::new(),
            loads: 0,
        }
    }
}

/// The threads of the cold store.
pub struct ColdThreads {
    channels: Channels,
    threads: Vec<JoinHandle<()>>,
}

impl ColdThreads {
    /// Starts the threads. `on_failure` is called once if the store fails. `relaxed_log` is the log if it
    /// reports records before it has synced them.
    ///
    /// # Errors
    /// When the system cannot start a thread.
    pub fn start(
        store: Arc<ColdStore>,
        relaxed_log: Option<LogHandle>,
        on_failure: impl Fn(StorageError) + Clone + Send + 'static,
    ) -> std::io::Result<Self> {
        let (write, writes) = channel();
        let (read, reads) = channel();
        let (read_due, due_reads) = channel();
        let (writer, mut snapshots) = (Arc::clone(&store), SnapshotThreads::default());
        let execute = move |write| execute_write(&writer, write, |request| snapshots.start(&writer, request));
        let mut threads = vec![start_thread(
            "cold-writer",
            after_log_sync(writes, relaxed_log),
            execute,
            on_failure.clone(),
        )?];
        for (name, reads) in [("cold-reader", reads), ("cold-due-reader", due_reads)] {
            let store = Arc::clone(&store);
            threads.push(start_thread(
                name,
                std::iter::from_fn(move || reads.recv().ok()),
                move |read| execute_read(&store, read),
                on_failure.clone(),
            )?);
        }
        Ok(Self { channels: Channels { write, read, read_due, deleted_bytes: Arc::default() }, threads })
    }

    /// Returns a link for a shard or, with an unused mailbox, for the metadata task.
    pub fn link(&self, shard: Arc<Mailbox<ShardInput>>) -> ColdLink {
        self.channels.link(shard)
    }

    /// Returns a link for checkpoints.
    pub fn checkpoints(&self) -> CheckpointLink {
        CheckpointLink { channels: self.channels.clone() }
    }

    /// Lets the threads finish pending requests, and waits for them.
    pub fn stop(self) {
        let _ = self.channels.write.send(WriteRequest::Stop);
        let _ = self.channels.read.send(ReadRequest::Stop);
        let _ = self.channels.read_due.send(ReadRequest::Stop);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the cold store panicked");
            }
        }
    }
}

/// Executes the requests of both threads one by one, for the simulation.
#[cfg(any(test, feature = "testing"))]
pub struct SteppedColdThreads {
    store: Arc<ColdStore>,
    writes: Receiver<WriteRequest>,
    reads: Receiver<ReadRequest>,
    due_reads: Receiver<ReadRequest>,
    snapshots: std::cell::RefCell<Vec<snapshots::SimulatedSnapshot>>,
}

#[cfg(any(test, feature = "testing"))]
impl SteppedColdThreads {
    /// Like [`ColdThreads::start`], without threads.
    pub fn new(store: Arc<ColdStore>) -> (ColdThreads, Self) {
        let (write, writes) = channel();
        let (read, reads) = channel();
        let (read_due, due_reads) = channel();
        let channels = Channels { write, read, read_due, deleted_bytes: Arc::default() };
        (
            ColdThreads { channels, threads: Vec::new() },
            Self { store, writes, reads, due_reads, snapshots: std::cell::RefCell::default() },
        )
    }

    /// Executes the next write. Returns false if there is none.
    pub fn write(&self) -> Result<bool, StorageError> {
        let snapshot = |request| {
            self.snapshots.borrow_mut().push(snapshots::SimulatedSnapshot::take(&self.store, request));
        };
        self.writes.try_recv().map_or(Ok(false), |write| execute_write(&self.store, write, snapshot))
    }

    /// Executes the next read, of a snapshot or another request. Returns false if there is none.
    pub fn read(&self) -> Result<bool, StorageError> {
        let mut snapshots = self.snapshots.borrow_mut();
        let is_read = snapshots.iter_mut().any(snapshots::SimulatedSnapshot::step);
        snapshots.retain(|snapshot| !snapshot.is_over());
        drop(snapshots);
        if is_read {
            Ok(true)
        } else {
            let read = self.reads.try_recv().or_else(|_| self.due_reads.try_recv());
            read.map_or(Ok(false), |read| execute_read(&self.store, read))
        }
    }
}

/// Link for checkpoints and compaction.
pub struct CheckpointLink {
    channels: Channels,
}

impl CheckpointLink {
    /// Returns the size of deleted messages that may still take space on disk, in log and cold store.
    pub fn deleted_bytes(&self) -> u64 {
        self.channels.deleted_bytes.load(Ordering::Relaxed)
    }

    /// Must be called before the checkpoint that frees their space.
    pub fn reset_deleted_bytes(&self) {
        self.channels.deleted_bytes.store(0, Ordering::Relaxed);
    }

    /// Returns the store when it has all earlier writes, or `None` if it has failed.
    pub async fn store_after_writes(&self) -> Option<Arc<ColdStore>> {
        self.write(|store| Ok(Arc::clone(store))).await
    }

    /// Records the applied log indexes, waits until all writes are durable, and frees the space of deleted messages.
    /// Returns false if the store has failed.
    pub async fn flush(&self, applied: Vec<(u16, u64)>) -> bool {
        self.write(move |store| make_durable(store, &applied).and_then(|()| store.compact_deleted()))
            .await
            .is_some()
    }

    /// Like [`Self::flush`], but frees no space. A compaction can hold up all spilling for a second, and with it the
    /// publishers of full shards, so nothing that any client can cause with one request may start one.
    pub async fn flush_without_compaction(&self, applied: Vec<(u16, u64)>) -> bool {
        self.write(move |store| make_durable(store, &applied)).await.is_some()
    }

    /// Runs a function on the writer thread, after all earlier and before all later writes. An error ends the node. Returns
    /// `None` if the store has failed.
    pub async fn write<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Arc<ColdStore>) -> Result<T, StorageError> + Send + 'static,
    ) -> Option<T> {
        let (reply, result) = oneshot::channel();
        // The requester may be gone.
        let job: WriterJob = Box::new(move |store| job(store).map(|value| _ = reply.send(value)));
        self.channels.write.send(WriteRequest::Run(job)).ok()?;
        result.await.ok()
    }

    /// Like [`ColdLink::read_in_background`], with a result. Returns `None` if the store has failed.
    pub async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&ColdStore) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, result) = oneshot::channel();
        let job: ReaderJob = Box::new(move |store| {
            // The requester may be gone.
            let _ = reply.send(job(store));
            Ok(())
        });
        self.channels.read_due.send(ReadRequest::Run(job)).ok()?;
        result.await.ok()
    }
}

/// A task's link to the cold store. Writes are collected until [`Self::send`].
pub struct ColdLink {
    shard: Arc<Mailbox<ShardInput>>,
    channels: Channels,
    batch: ColdBatch,
    stored: Vec<StoredChunk>,
    /// Writes that must wait until this index is committed.
    uncommitted: VecDeque<(u64, Writes)>,
    /// Number of reads for queues whose result has not arrived.
    loads: usize,
}

impl ColdLink {
    pub fn store_spilled(&mut self, queue: QueueId, chunks: Vec<ChunkWrite>) {
        for chunk in chunks {
            self.store_chunk(queue, chunk, true);
        }
    }

    fn store_chunk(&mut self, queue: QueueId, chunk: ChunkWrite, is_spilled: bool) {
        let first = chunk.first;
        if put_chunk(&mut self.batch, queue, chunk) {
            self.stored.push(StoredChunk { shard: Arc::clone(&self.shard), queue, first, is_spilled });
        }
    }

    /// Writes a queue's row and chunks, which must become visible together.
    pub(crate) fn store_queue(&mut self, queue: QueueId, row: &[u8], chunks: Vec<ChunkWrite>) {
        self.batch.put_queue(queue.0, row);
        for chunk in chunks {
            self.store_chunk(queue, chunk, false);
        }
    }

    /// Notes that messages of this size were deleted, so that their space is freed soon.
    #[inline]
    pub fn count_deleted(&self, bytes: u64) {
        if bytes > 0 {
            self.channels.deleted_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub fn delete_chunk(&mut self, queue: QueueId, first: u64) {
        self.batch.delete_chunk(queue.0, first);
    }

    pub fn delete_queue(&mut self, queue: QueueId) {
        self.batch.delete_queue_all(queue.0);
    }

    /// Returns the current batch, for rows of the topology.
    pub fn batch(&mut self) -> &mut ColdBatch {
        &mut self.batch
    }

    /// Returns a link for another mailbox.
    pub fn for_mailbox(&self, shard: Arc<Mailbox<ShardInput>>) -> Self {
        self.channels.link(shard)
    }

    /// Holds the collected writes back until [`Self::send_committed`] is called with this index. Returns
    /// false if there are none.
    pub fn hold_until_committed(&mut self, index: u64) -> bool {
        let Some(writes) = self.take_writes() else { return false };
        self.uncommitted.push_back((index, writes));
        true
    }

    /// Sends the writes that were held back up to this index.
    pub fn send_committed(&mut self, index: u64) {
        for writes in take_up_to(&mut self.uncommitted, index) {
            let _ = self.channels.write.send(WriteRequest::Batch(writes));
        }
    }

    /// Sends the collected writes.
    pub fn send(&mut self) {
        if let Some(writes) = self.take_writes() {
            let _ = self.channels.write.send(WriteRequest::Batch(writes));
        }
    }

    /// Whether writes were collected or held back.
    #[inline]
    pub(crate) fn has_writes(&self) -> bool {
        !self.batch.is_empty() || !self.uncommitted.is_empty()
    }

    fn take_writes(&mut self) -> Option<Writes> {
        let Self { batch, stored, .. } = self;
        (!batch.is_empty()).then(|| Writes { batch: std::mem::take(batch), stored: std::mem::take(stored) })
    }

    /// Runs a function on the writer thread, after all earlier and before all later writes. It delays other
    /// writes, and an error ends the node.
    pub fn run_after_writes(
        &self,
        job: impl FnOnce(&Arc<ColdStore>) -> Result<(), StorageError> + Send + 'static,
    ) {
        let _ = self.channels.write.send(WriteRequest::Run(Box::new(job)));
    }

    /// Runs a function on the thread for due messages, for which no consumer of an ordinary queue waits. An error ends
    /// the node.
    pub fn read_in_background(
        &self,
        job: impl FnOnce(&ColdStore) -> Result<(), StorageError> + Send + 'static,
    ) {
        let _ = self.channels.read_due.send(ReadRequest::Run(Box::new(job)));
    }

    /// Makes all earlier writes durable, then calls `then`. If the store fails, `then` is not called and the
    /// node ends.
    pub fn flush(&self, then: impl FnOnce() + Send + 'static) {
        self.run_after_writes(|store| store.flush().map(|()| then()));
    }

    /// Takes a snapshot after all earlier writes. Each [`SnapshotLink::next`] causes one call of `on_piece`
    /// on another thread, until the last piece.
    pub fn snapshot(&self, scope: SnapshotScope, on_piece: impl Fn(Piece) + Send + 'static) -> SnapshotLink {
        let (link, request) = snapshots::SnapshotRequest::new(scope, Box::new(on_piece));
        let _ = self.channels.write.send(WriteRequest::Snapshot(request));
        link
    }

    /// Returns a link to restore a snapshot of another node. Delete the stored data of its queues first.
    pub fn restore(&self) -> RestoreLink {
        RestoreLink::new(self.channels.write.clone())
    }

    pub(crate) fn load_chunk(&mut self, queue: QueueId, first: u64) {
        self.loads += 1;
        let _ = self.channels.read.send(ReadRequest::Chunk(Arc::clone(&self.shard), queue, first));
    }

    /// Reads a chunk for a requester other than its queue.
    pub fn read_chunk(&self, queue: QueueId, first: u64, reply_to: ReplyTo) {
        let _ = self.channels.read.send(ReadRequest::Browse(queue, first, reply_to));
    }

    /// Notes the result of a load. In a group, it may belong to the link of an earlier term.
    pub(crate) fn end_load(&mut self) {
        self.loads = self.loads.saturating_sub(1);
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.loads > 0
    }

    pub(crate) fn load_due_messages(&mut self, queue: QueueId, request: DueRequest) {
        self.loads += 1;
        let _ =
            self.channels.read_due.send(ReadRequest::DueMessages(Arc::clone(&self.shard), queue, request));
    }
}

/// Adds a chunk to a batch. Returns false if only its descriptor was added, because its bytes are already
/// stored.
pub fn put_chunk(batch: &mut ColdBatch, queue: QueueId, chunk: ChunkWrite) -> bool {
    let ChunkWrite { first, descriptor, parts } = chunk;
    let mut parts = parts.into_iter();
    let Some(front) = parts.next() else {
        batch.put_descriptor(queue.0, first, &descriptor);
        return false;
    };
    batch.put_records(queue.0, first, &descriptor, front.index, front.records);
    for (number, part) in (first + 1..).zip(parts) {
        batch.put_part(queue.0, number, part.index, part.records);
    }
    true
}

/// Returns each write when the records that the log had reported before it are on disk. Ends if the log fails.
///
/// With a relaxed `storage.sync`, a power failure may lose the latest records, but the cold store must not be ahead of
/// them. A queue deletes a chunk when the log reports that its messages have become dead letters in another queue. If only
/// the deletion survived, these messages would be lost, however old they are. Likewise, a chunk could survive without the
/// IDs of its messages. See `chunk-is-deleted-before-a-relaxed-sync.jsonl` in the simulation.
fn after_log_sync(
    writes: Receiver<WriteRequest>,
    relaxed_log: Option<LogHandle>,
) -> impl Iterator<Item = WriteRequest> {
    let next_writes = move || {
        let (first, mut others) = (writes.recv().ok()?, Vec::new());
        if let Some(log) = &relaxed_log {
            others.extend((1..WRITES_PER_SYNC_MAX).map_while(|_| writes.recv_timeout(Duration::ZERO).ok()));
            if !log.wait_for_sync() {
                return None;
            }
        }
        Some(std::iter::once(first).chain(others))
    };
    std::iter::from_fn(next_writes).flatten()
}

/// Starts a thread that executes requests until `execute` returns false or fails. A panic is reported as a failure too,
/// so that no task waits for the thread indefinitely.
fn start_thread<T>(
    name: &str,
    requests: impl Iterator<Item = T> + Send + 'static,
    mut execute: impl FnMut(T) -> Result<bool, StorageError> + Send + 'static,
    on_failure: impl Fn(StorageError) + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let run = || -> Result<(), StorageError> {
            for request in requests {
                if !execute(request)? {
                    break;
                }
            }
            Ok(())
        };
        let panicked =
            |_| Err(StorageError::Cold { action: "continue", reason: "its thread panicked".to_owned() });
        if let Err(error) =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(panicked)
        {
            on_failure(error);
        }
    })
}

/// Returns false when the thread must end.
fn execute_write(
    store: &Arc<ColdStore>,
    write: WriteRequest,
    start_snapshot: impl FnOnce(snapshots::SnapshotRequest),
) -> Result<bool, StorageError> {
    match write {
        WriteRequest::Batch(writes) => store.write(writes.batch).map(|()| notify_stored(writes.stored))?,
        WriteRequest::Run(job) => job(store)?,
        WriteRequest::Snapshot(request) => start_snapshot(request),
        WriteRequest::Stop => return Ok(false),
    }
    Ok(true)
}

fn notify_stored(stored: Vec<StoredChunk>) {
    for StoredChunk { shard, queue, first, is_spilled } in stored {
        shard.push(ShardInput::ChunkStored(queue, first, is_spilled));
    }
}

fn make_durable(store: &ColdStore, applied: &[(u16, u64)]) -> Result<(), StorageError> {
    let mut batch = ColdBatch::new();
    for (shard, index) in applied {
        batch.put_applied(*shard, *index);
    }
    store.write(batch)?;
    store.flush()
}

/// Returns false when the thread must end.
fn execute_read(store: &ColdStore, read: ReadRequest) -> Result<bool, StorageError> {
    match read {
        ReadRequest::Chunk(shard, queue, first) => {
            shard.push(ShardInput::ChunkLoaded(queue, first, read_chunk(store, queue, first)?));
        }
        ReadRequest::DueMessages(shard, queue, request) => {
            let messages = request.load(|part| read_part(store, queue, part))?;
            for first in &messages.lost_chunks {
                store.verify_chunk(queue.0, *first, part_count)?;
            }
            shard.push(ShardInput::DueMessagesLoaded(queue, Box::new(messages)));
        }
        ReadRequest::Browse(queue, first, reply_to) => {
            reply_to.respond(QueueResponse::ReadChunk(read_chunk(store, queue, first)?));
        }
        ReadRequest::Run(job) => job(store)?,
        ReadRequest::Stop => return Ok(false),
    }
    Ok(true)
}

/// Reads a chunk. If it has several parts, they are joined. Returns `None` if it is deleted or damaged.
pub fn read_chunk(store: &ColdStore, queue: QueueId, first: u64) -> Result<Option<Bytes>, StorageError> {
    let chunk = read_parts(first, |number| read_part(store, queue, number))?;
    if chunk.is_none() {
        // The store distinguishes the two cases, and counts the damage for metrics and health checks.
        store.verify_chunk(queue.0, first, part_count)?;
    }
    Ok(chunk)
}

pub(super) fn read_parts(
    first: u64,
    read: impl Fn(u64) -> Result<Option<Bytes>, StorageError>,
) -> Result<Option<Bytes>, StorageError> {
    let Some(chunk) = read(first)? else { return Ok(None) };
    let count = part_count(&chunk);
    if count == 1 {
        return Ok(Some(chunk));
    }
    let mut parts = vec![chunk];
    for number in 1..count {
        let Some(part) = read(first.saturating_add(number))? else { return Ok(None) };
        parts.push(part);
    }
    Ok(join_parts(&parts))
}

/// Treats a damaged part as missing, so that only its queue stops and all others continue.
fn read_part(store: &ColdStore, queue: QueueId, number: u64) -> Result<Option<Bytes>, StorageError> {
    match store.get_chunk(queue.0, number) {
        Err(error @ StorageError::Corrupt { .. }) => {
            tracing::error!(%error, "cannot read messages from the cold store");
            Ok(None)
        }
        read => read,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_chunk_counts_as_missing_and_others_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(ColdStore::in_memory(Arc::default(), dir.path()).unwrap());
        let (threads, stepped_threads) = SteppedColdThreads::new(store);
        let mailbox = Arc::new(Mailbox::new(1000));
        let mut cold = threads.link(Arc::clone(&mailbox));
        cold.batch().put_records(1, 5, b"descriptor", Vec::new(), vec![7; 4 << 20].into());
        cold.batch().put_records(2, 6, b"descriptor", Vec::new(), Bytes::from_static(b"whole"));
        cold.send();
        assert!(stepped_threads.write().unwrap());
        let mut files = std::fs::read_dir(dir.path().join("large")).unwrap();
        std::fs::write(files.next().unwrap().unwrap().path(), b"damaged").unwrap();
        cold.load_chunk(QueueId(1), 5);
        cold.load_chunk(QueueId(2), 6);
        while stepped_threads.read().unwrap() {}
        let mut inputs = Vec::new();
        mailbox.take(&mut inputs);
        let [
            ShardInput::ChunkLoaded(QueueId(1), 5, None),
            ShardInput::ChunkLoaded(QueueId(2), 6, Some(whole)),
        ] = &inputs[..]
        else {
            panic!("{} answers", inputs.len());
        };
        assert_eq!(whole, b"whole".as_slice());
    }
}
