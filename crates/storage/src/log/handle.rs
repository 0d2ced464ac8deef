//! The handle of a running log, and the queue between its users and the writer.
#![expect(clippy::disallowed_methods, reason = "the log schedules its own syncs; no time is stored")]

use std::{
    collections::VecDeque,
    fmt,
    ops::RangeInclusive,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use warren_platform::{
    sync::{Condvar, mpsc},
    thread::{self, JoinHandle},
    time::Instant,
};

use super::metrics::LogMetrics;
use super::{
    Append, LogPosition, LogScrub, ReadableLog, StoredRecord, segment_table::SegmentTable,
    stall::DiskActivity, writer::LargeBody,
};
use crate::{DamageCount, error::StorageError, lock, shared_buffers::identify};

/// The longest time, in milliseconds, for which records that no client waits for are held back to share a sync.
pub const APPEND_DELAY_MS: u64 = 5;
pub(super) const APPEND_DELAY: Duration = Duration::from_millis(APPEND_DELAY_MS);

/// A running log. Clones share it; dropping the last one stops it.
#[derive(Clone)]
pub struct LogHandle {
    running: Arc<RunningLog>,
}

impl fmt::Debug for LogHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogHandle").field("live_bytes", &self.live_bytes()).finish_non_exhaustive()
    }
}

impl LogHandle {
    pub(super) fn new(
        queue: Arc<AppendQueue>,
        table: Arc<SegmentTable>,
        disk_activity: Arc<DiskActivity>,
        thread: Option<JoinHandle<()>>,
    ) -> Self {
        Self { running: Arc::new(RunningLog { queue, table, disk_activity, thread: Mutex::new(thread) }) }
    }

    /// Appends records after all earlier ones, and has them written at once. Does not wait for the write. With an
    /// empty list, this only ends the delay of [`Self::append_later`].
    ///
    /// After the log has failed or stopped, records are dropped silently and never reported as synced.
    pub fn append(&self, records: Vec<Append>) {
        self.running.queue.push(records);
    }

    /// Like [`Self::append`], for records that no client waits for. They are written with the next urgent ones of any
    /// shard, or after [`APPEND_DELAY_MS`].
    pub fn append_later(&self, records: Vec<Append>) {
        self.running.queue.push_later(records);
    }

    /// Blocks until the records that were reported so far are on disk, whatever the sync policy. Returns false if the log
    /// has failed instead.
    #[must_use]
    pub fn wait_for_sync(&self) -> bool {
        let (queue, (request, done)) = (&self.running.queue, mpsc::channel());
        {
            let mut state = lock(&queue.state);
            if let Some(end) = state.end {
                return end == LogEnd::Synced;
            }
            state.sync_requests.push(request);
        }
        queue.wake.notify_all();
        done.recv().is_ok() || lock(&queue.state).end == Some(LogEnd::Synced)
    }

    /// Releases records that are no longer needed: for each shard, those up to and including the given index.
    ///
    /// Positions are remembered between calls. Segments at the start of the log that contain only released
    /// records are recycled or removed. This happens on the calling thread and takes time in proportion to
    /// their number.
    pub fn release(&self, up_to: &[LogPosition]) {
        self.running.table.release(up_to, super::segment::remove_in_steps);
    }

    /// Calls `on_stall` with true when a write or sync takes longer than `limit`, and with false when it has
    /// returned. The calls come from a separate thread that ends with the log.
    ///
    /// # Errors
    /// When the system cannot start a thread.
    pub fn watch_stalls(
        &self,
        limit: Duration,
        on_stall: impl Fn(bool) + Send + 'static,
    ) -> Result<(), StorageError> {
        let disk_activity = self.running.disk_activity.clone();
        let watch = thread::Builder::new().name("log-watch".to_owned());
        let watch = watch.spawn(move || disk_activity.watch(limit, on_stall));
        watch.map(drop).map_err(StorageError::io("start the stall detection of", &self.running.table.dir))
    }

    /// Verifies the next megabyte of synced records. Returns the number of bytes read, or `None` at the end of the pass.
    ///
    /// # Errors
    /// When a segment is damaged or cannot be read. The pass can continue with the next one. Damage is reported once
    /// for each segment, and counts in [`Self::damage`] until the segment is released.
    pub fn scrub(&self, pass: &mut LogScrub) -> Result<Option<u64>, StorageError> {
        pass.step(&self.running.table)
    }

    /// Counts the segments in which a read, a salvage or [`Self::scrub`] has found damage.
    #[must_use]
    pub fn damage(&self) -> DamageCount {
        self.running.table.record_index.damage()
    }

    /// Makes the writer begin a new segment if the current one is damaged, because only closed segments can be
    /// released. Returns true if there is nothing to close, so call it until then.
    #[must_use]
    pub fn close_damaged_segment(&self) -> bool {
        let RunningLog { table, queue, .. } = &*self.running;
        let is_damaged = table.record_index.is_damaged(table.marks.synced().number);
        if is_damaged {
            lock(&queue.state).has_damaged_segment = true;
            queue.wake.notify_all();
        }
        !is_damaged
    }

    /// Returns the metrics of the log. They remain readable after it has stopped.
    #[must_use]
    pub fn metrics(&self) -> LogMetrics {
        LogMetrics::new(self.running.disk_activity.clone(), self.running.table.clone())
    }

    /// Returns the number of bytes in segments that were not released.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.running.table.live_bytes()
    }

    /// Returns the directory of the log.
    #[must_use]
    pub fn dir(&self) -> &std::path::Path {
        &self.running.table.dir
    }

    /// Writes, syncs and reports all appended records, then ends the writer. Later appends are dropped.
    ///
    /// Blocks until the writer has ended. If two threads call it at the same time, only one of them waits.
    pub fn stop(&self) {
        self.running.stop();
    }
}

impl ReadableLog for LogHandle {
    fn append(&self, records: Vec<Append>) {
        self.running.queue.push(records);
    }

    fn is_large(&self, body: &[u8]) -> bool {
        body.len() >= 2 * self.running.table.piece_bytes()
    }

    fn write_ahead(&self, body: Bytes, then: Box<dyn FnOnce() + Send>) -> Bytes {
        let ((bytes, number), queue) = (identify(body), &self.running.queue);
        let mut state = lock(&queue.state);
        if !state.is_stopped {
            state.large_bodies.push_back(LargeBody { bytes: bytes.clone(), number, then });
        }
        drop(state);
        queue.wake.notify_all();
        bytes
    }

    fn read(
        &self,
        shard: u16,
        indexes: RangeInclusive<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        self.running.table.record_index.read(shard, indexes, bytes_max)
    }
}

struct RunningLog {
    queue: Arc<AppendQueue>,
    table: Arc<SegmentTable>,
    disk_activity: Arc<DiskActivity>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl RunningLog {
    fn stop(&self) {
        self.queue.stop();
        let current_thread = thread::current().id();
        // When called from one of the writer's callbacks, the writer ends after the callback has returned.
        let is_other_thread = |writer: &mut JoinHandle<()>| writer.thread().id() != current_thread;
        let writer = lock(&self.thread).take_if(is_other_thread);
        if let Some(writer) = writer {
            // `on_failure` has reported a panic of the writer.
            let _ = writer.join();
        }
        self.disk_activity.stop();
    }
}

impl Drop for RunningLog {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Records for the next group.
#[derive(Default)]
pub(super) struct AppendQueue {
    state: Mutex<AppendQueueState>,
    wake: Condvar,
}

#[derive(Default)]
struct AppendQueueState {
    pending: Vec<Vec<Append>>,
    large_bodies: VecDeque<LargeBody>,
    /// One of the pending records must be written at once.
    is_urgent: bool,
    /// When the oldest pending record of [`AppendQueue::push_later`] must be written.
    delayed_until: Option<Instant>,
    writer: WriterState,
    /// The writer must check whether its segment is damaged.
    has_damaged_segment: bool,
    /// The callers of [`LogHandle::wait_for_sync`]. The next sync answers them, and the end of the writer drops them.
    sync_requests: Vec<mpsc::Sender<()>>,
    is_stopped: bool,
    end: Option<LogEnd>,
}

/// How the writer has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LogEnd {
    Synced,
    Failed,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum WriterState {
    /// The writer looks at the queue before it sleeps again.
    #[default]
    Awake,
    /// The writer sleeps, at most until this time.
    Asleep(Option<Instant>),
}

impl AppendQueueState {
    fn take_pending(&mut self, group: &mut Vec<Vec<Append>>) {
        std::mem::swap(&mut self.pending, group);
        (self.is_urgent, self.delayed_until) = (false, None);
    }
}

/// Reason why the writer was woken.
pub(super) enum WakeReason {
    /// There are records to write.
    Appends,
    /// The deadline for a sync or for an update of the state file has passed.
    Due,
    LargeBody(LargeBody),
    /// These wait for a sync.
    SyncRequests(Vec<mpsc::Sender<()>>),
    /// Damage was found in the segment that was being written.
    Damage,
    /// The log was stopped, and all records are written.
    Stopped,
}

impl AppendQueue {
    fn push(&self, records: Vec<Append>) {
        let mut state = lock(&self.state);
        if state.is_stopped {
            return;
        }
        state.pending.extend((!records.is_empty()).then_some(records));
        state.is_urgent = !state.pending.is_empty();
        if state.is_urgent && std::mem::take(&mut state.writer) != WriterState::Awake {
            drop(state);
            self.wake.notify_all();
        }
    }

    fn push_later(&self, records: Vec<Append>) {
        let mut state = lock(&self.state);
        if state.is_stopped || records.is_empty() {
            return;
        }
        state.pending.push(records);
        let due = *state.delayed_until.get_or_insert_with(|| Instant::now() + APPEND_DELAY);
        // After each group the writer looks again within the delay anyway, so steady traffic never wakes it here.
        if matches!(state.writer, WriterState::Asleep(until) if until.is_none_or(|until| until > due)) {
            state.writer = WriterState::Awake;
            drop(state);
            self.wake.notify_all();
        }
    }

    pub(super) fn stop(&self) {
        lock(&self.state).is_stopped = true;
        self.wake.notify_all();
    }

    /// Records the end of the writer, and drops records that were not written.
    pub(super) fn end(&self, end: LogEnd) {
        let mut state = lock(&self.state);
        (state.is_stopped, state.is_urgent, state.end) = (true, false, Some(end));
        let dropped = (
            std::mem::take(&mut state.pending),
            std::mem::take(&mut state.sync_requests),
            std::mem::take(&mut state.large_bodies),
        );
        drop(state);
        drop(dropped);
    }

    /// Waits for records, at most until `due`, and swaps them into the empty `group`.
    pub(super) fn take(&self, group: &mut Vec<Vec<Append>>, due: Option<Instant>) -> WakeReason {
        let mut state = lock(&self.state);
        loop {
            if std::mem::take(&mut state.has_damaged_segment) {
                return WakeReason::Damage;
            }
            if !state.sync_requests.is_empty() {
                return WakeReason::SyncRequests(std::mem::take(&mut state.sync_requests));
            }
            if let Some(body) = state.large_bodies.pop_front() {
                return WakeReason::LargeBody(body);
            }
            if state.is_urgent || state.is_stopped && !state.pending.is_empty() {
                state.take_pending(group);
                return WakeReason::Appends;
            }
            if state.is_stopped {
                return WakeReason::Stopped;
            }
            let until = due.into_iter().chain(state.delayed_until).min();
            let left = until.map(|until| until.saturating_duration_since(Instant::now()));
            if left == Some(Duration::ZERO) {
                state.take_pending(group);
                return if group.is_empty() { WakeReason::Due } else { WakeReason::Appends };
            }
            state.writer = WriterState::Asleep(until);
            state = self.wake.wait(&self.state, state, left);
            state.writer = WriterState::Awake;
        }
    }
}
