//! Reads and writes snapshots of queues in the cold store without blocking tasks. `crates/cluster/src/snapshots.rs`
//! sends them to members of a Raft group that are too far behind.
//!
//! Each outgoing snapshot has its own thread, which reads a piece only on request, so the sender controls how
//! many are in flight. Incoming snapshots are written by the cold store's write thread.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::QueueId;
use warren_platform::sync::lock;
use warren_platform::sync::mpsc::{Receiver, Sender, channel};
use warren_platform::thread::JoinHandle;
use warren_platform::{sometimes, thread};
use warren_storage::{ColdStore, SnapshotRestore, SnapshotScope, StorageError};

use crate::base::barrier::KeptChunks;
use crate::queues::cold::{WriteRequest, read_parts};

/// Result of a requested piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Data for [`RestoreLink::write`]. The order must be kept.
    Rows(Bytes),
    /// The snapshot is complete.
    End,
    /// The snapshot cannot be read, for this reason. No more pieces follow.
    Failed(String),
}

type OnPiece = Box<dyn Fn(Piece) + Send>;

/// Input of the thread that reads a snapshot.
#[derive(Debug)]
enum Demand {
    NextPiece,
    /// A backup reads single chunks instead of pieces.
    Chunk(QueueId, u64, oneshot::Sender<Bytes>),
    Stop,
}

/// An outgoing snapshot. Dropping it aborts the snapshot.
#[derive(Debug)]
pub struct SnapshotLink {
    requests: Sender<Demand>,
}

impl SnapshotLink {
    /// Requests the next piece.
    pub fn next(&self) {
        // If the thread has ended, it has already reported that.
        let _ = self.requests.send(Demand::NextPiece);
    }
}

impl KeptChunks for SnapshotLink {
    fn read(&self, queue: QueueId, first: u64) -> oneshot::Receiver<Bytes> {
        let (reply, chunk) = oneshot::channel();
        let _ = self.requests.send(Demand::Chunk(queue, first, reply));
        chunk
    }
}

impl Drop for SnapshotLink {
    fn drop(&mut self) {
        let _ = self.requests.send(Demand::Stop);
    }
}

/// Request to the write thread: take a snapshot after all previous writes.
pub(crate) struct SnapshotRequest {
    scope: SnapshotScope,
    requests: Sender<Demand>,
    requested: Receiver<Demand>,
    on_piece: OnPiece,
}

impl SnapshotRequest {
    pub(crate) fn new(scope: SnapshotScope, on_piece: OnPiece) -> (SnapshotLink, Self) {
        let (requests, requested) = channel();
        (SnapshotLink { requests: requests.clone() }, Self { scope, requests, requested, on_piece })
    }
}

/// Threads that read snapshots. They are stopped on drop.
#[derive(Default)]
pub(crate) struct SnapshotThreads {
    threads: Vec<(JoinHandle<()>, Sender<Demand>)>,
}

impl SnapshotThreads {
    /// Starts a thread, and returns when it has taken its snapshot.
    pub(crate) fn start(&mut self, store: &Arc<ColdStore>, request: SnapshotRequest) {
        self.threads.retain(|(thread, _)| !thread.is_finished());
        let (ready, is_ready) = channel();
        let SnapshotRequest { scope, requests, requested, on_piece } = request;
        let on_piece = Arc::new(Mutex::new(on_piece));
        let report = move |piece: Piece| lock(&on_piece)(piece);
        let report_failure = report.clone();
        let store = Arc::clone(store);
        let thread = thread::Builder::new().name("cold-snapshot".to_owned()).spawn(move || {
            let read = || serve(&store, scope, ready, &requested, &report);
            match catch_unwind(AssertUnwindSafe(read)) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => report(Piece::Failed(error.to_string())),
                Err(_) => report(Piece::Failed("the reading thread panicked".to_owned())),
            }
        });
        match thread {
            Ok(thread) => self.threads.push((thread, requests)),
            Err(error) => return report_failure(Piece::Failed(format!("cannot start a thread: {error}"))),
        }
        // Fails if no snapshot was taken. The thread reports the reason.
        let _ = is_ready.recv();
    }
}

impl Drop for SnapshotThreads {
    fn drop(&mut self) {
        for (thread, requests) in self.threads.drain(..) {
            let _ = requests.send(Demand::Stop);
            if thread.join().is_err() {
                tracing::error!("a thread that reads a snapshot panicked");
            }
        }
    }
}

fn serve(
    store: &ColdStore,
    scope: SnapshotScope,
    ready: Sender<()>,
    requested: &Receiver<Demand>,
    report: &impl Fn(Piece),
) -> Result<(), StorageError> {
    let mut snapshot = store.snapshot(scope)?;
    drop(ready);
    loop {
        match requested.recv() {
            Ok(Demand::NextPiece) => {
                let Some(piece) = snapshot.next_piece()? else { break report(Piece::End) };
                report(Piece::Rows(piece.into()));
            }
            Ok(Demand::Chunk(queue, first, reply)) => match read_parts(first, |part| {
                snapshot.get_chunk(queue.0, part)
            }) {
                Ok(Some(chunk)) => drop(reply.send(chunk)),
                Ok(None) => {
                    tracing::error!(queue = queue.0, first, "messages for a backup are missing on the disk");
                }
                Err(error) => {
                    tracing::error!(queue = queue.0, first, %error, "cannot read messages for a backup");
                }
            },
            Ok(Demand::Stop) | Err(_) => break,
        }
    }
    Ok(())
}

/// An incoming snapshot.
pub struct RestoreLink {
    write: Sender<WriteRequest>,
    restore: Arc<Mutex<SnapshotRestore>>,
}

impl RestoreLink {
    pub(crate) fn new(write: Sender<WriteRequest>) -> Self {
        Self { write, restore: Arc::default() }
    }

    /// Writes a piece after all previous writes. `then` is called with false if the piece is invalid or out
    /// of order; the snapshot must be aborted in this case. A failure of the store stops the node.
    pub fn write(&self, piece: Bytes, then: impl FnOnce(bool) + Send + 'static) {
        self.run_after_writes(move |restore, store| restore.write(store, &piece), then);
    }

    /// Makes all previous writes durable. `then` is called with whether the snapshot is complete.
    pub fn finish(&self, then: impl FnOnce(bool) + Send + 'static) {
        sometimes!("a snapshot is received but not finished");
        self.run_after_writes(SnapshotRestore::finish, then);
    }

    fn run_after_writes(
        &self,
        job: impl FnOnce(&mut SnapshotRestore, &ColdStore) -> Result<bool, StorageError> + Send + 'static,
        then: impl FnOnce(bool) + Send + 'static,
    ) {
        let restore = Arc::clone(&self.restore);
        let job = move |store: &Arc<ColdStore>| {
            let done = job(&mut lock(&restore), store)?;
            then(done);
            Ok(())
        };
        // If the thread has ended, it has reported the reason, and the node is stopping.
        let _ = self.write.send(WriteRequest::Run(Box::new(job)));
    }
}

/// A snapshot without a thread. It is read completely at first, then handed out on request.
#[cfg(any(test, feature = "testing"))]
pub(crate) struct SimulatedSnapshot {
    pieces: std::collections::VecDeque<Piece>,
    requested: Receiver<Demand>,
    on_piece: OnPiece,
}

#[cfg(any(test, feature = "testing"))]
impl SimulatedSnapshot {
    pub(crate) fn take(store: &ColdStore, request: SnapshotRequest) -> Self {
        let read = || {
            let mut snapshot = store.snapshot(request.scope)?;
            let mut pieces = std::collections::VecDeque::new();
            while let Some(piece) = snapshot.next_piece()? {
                pieces.push_back(Piece::Rows(piece.into()));
            }
            pieces.push_back(Piece::End);
            Ok(pieces)
        };
        let pieces = read().unwrap_or_else(|error: StorageError| [Piece::Failed(error.to_string())].into());
        Self { pieces, requested: request.requested, on_piece: request.on_piece }
    }

    /// Hands out a piece if one was requested.
    pub(crate) fn step(&mut self) -> bool {
        let Ok(Demand::NextPiece) = self.requested.try_recv() else { return false };
        self.pieces.pop_front().map(&self.on_piece).is_some()
    }

    pub(crate) fn is_over(&self) -> bool {
        self.pieces.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use warren_broker::ids::QueueId;
    use warren_storage::SNAPSHOT_PIECE_BYTES;

    use super::*;
    use crate::base::mailbox::Mailbox;
    use crate::queues::cold::{ColdLink, ColdThreads, SteppedColdThreads};

    fn start(dir: &Path) -> (Arc<ColdStore>, ColdThreads, ColdLink) {
        let store = Arc::new(ColdStore::in_memory(Arc::default(), dir).unwrap());
        let threads = ColdThreads::start(Arc::clone(&store), None, |error| panic!("{error}")).unwrap();
        let link = threads.link(Arc::new(Mailbox::new(1000)));
        (store, threads, link)
    }

    fn put(cold: &mut ColdLink, queue: u64, chunks: u64) {
        cold.batch().put_queue(queue, b"row");
        for first in 0..chunks {
            cold.batch().put_chunk(queue, first, b"descriptor", &vec![7; 100_000]);
        }
        cold.send();
    }

    fn scope(queues: &[u64]) -> SnapshotScope {
        SnapshotScope { queues: queues.to_vec(), group: 1, names: vec!["state"] }
    }

    /// Reads a complete snapshot, with two requested pieces at a time.
    fn pull(cold: &ColdLink, queues: &[u64], step: &dyn Fn()) -> Vec<Bytes> {
        let (sender, receiver) = channel();
        let snapshot = cold.snapshot(scope(queues), move |piece| sender.send(piece).unwrap());
        let mut pieces = Vec::new();
        snapshot.next();
        loop {
            snapshot.next();
            step();
            match receiver.recv().unwrap() {
                Piece::Rows(piece) => pieces.push(piece),
                Piece::End => return pieces,
                Piece::Failed(reason) => panic!("{reason}"),
            }
        }
    }

    fn wait(begin: impl FnOnce(Box<dyn FnOnce(bool) + Send>)) -> bool {
        let (sender, receiver) = channel();
        begin(Box::new(move |done| sender.send(done).unwrap()));
        receiver.recv().unwrap()
    }

    #[test]
    fn a_snapshot_contains_all_previous_writes_and_can_be_restored() {
        let dir = tempfile::tempdir().unwrap();
        let (_, source_threads, mut from) = start(&dir.path().join("a"));
        let (target_store, target_threads, mut to) = start(&dir.path().join("b"));
        put(&mut from, 1, 20);
        put(&mut from, 2, 20);
        from.batch().put_group(1, "state", b"state");
        from.send();
        let (sender, receiver) = channel();
        let snapshot = from.snapshot(scope(&[1]), move |piece| sender.send(piece).unwrap());
        from.delete_queue(QueueId(1));
        put(&mut from, 1, 1);
        // Pieces are only sent on request.
        assert!(receiver.recv_timeout(Duration::from_millis(300)).is_err());
        put(&mut to, 1, 3);
        to.delete_queue(QueueId(1));
        to.batch().put_group(1, "restoring", b"");
        to.send();
        let restore = to.restore();
        loop {
            snapshot.next();
            let Piece::Rows(piece) = receiver.recv().unwrap() else { break };
            assert!(piece.len() <= 2 * SNAPSHOT_PIECE_BYTES);
            assert!(wait(|then| restore.write(piece, then)));
        }
        assert!(wait(|then| restore.finish(then)));
        assert!(target_store.chunks(1).map(|chunk| chunk.unwrap().0).eq(0..20));
        assert_eq!(target_store.queue_row(2).unwrap(), None);
        assert_eq!(target_store.get_group(1, "state").unwrap().unwrap().as_ref(), b"state");
        assert!(!wait(|then| restore.write(Bytes::from_static(b"invalid"), then)));
        assert!(!wait(|then| restore.finish(then)));
        source_threads.stop();
        target_threads.stop();
    }

    #[test]
    fn abandoned_snapshots_block_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (store, threads, mut cold) = start(dir.path());
        put(&mut cold, 1, 20);
        let (sender, receiver) = channel();
        let abandoned = cold.snapshot(scope(&[1]), {
            let sender = sender.clone();
            move |piece| sender.send(piece).unwrap()
        });
        abandoned.next();
        assert!(matches!(receiver.recv().unwrap(), Piece::Rows(_)));
        drop(abandoned);
        let idle = cold.snapshot(scope(&[1]), move |piece| sender.send(piece).unwrap());
        idle.next();
        assert!(matches!(receiver.recv().unwrap(), Piece::Rows(_)));
        let (sender, is_flushed) = channel();
        put(&mut cold, 2, 1);
        cold.flush(move || sender.send(()).unwrap());
        is_flushed.recv().unwrap();
        assert!(store.queue_row(2).unwrap().is_some());
        threads.stop();
        // No thread uses the store any more.
        assert_eq!(Arc::strong_count(&store), 1);
        idle.next();
    }

    #[test]
    fn simulated_snapshots_produce_the_same_pieces() {
        let dir = tempfile::tempdir().unwrap();
        let (store, threads, mut cold) = start(dir.path());
        put(&mut cold, 1, 20);
        put(&mut cold, 3, 2);
        let pieces = pull(&cold, &[1, 2, 3], &|| {});
        threads.stop();
        let (steps_threads, steps) = SteppedColdThreads::new(store);
        let cold = steps_threads.link(Arc::new(Mailbox::new(1000)));
        let step = || while steps.write().unwrap() || steps.read().unwrap() {};
        assert_eq!(pull(&cold, &[1, 2, 3], &step), pieces);
        assert!(pieces.len() > 5);
    }
}
