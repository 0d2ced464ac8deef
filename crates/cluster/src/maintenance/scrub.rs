//! Scrubbing: a thread that slowly reads the log and the cold store, so that damage is found before a consumer or a
//! restart needs the data.
//!
//! The thread only finds damage. The remedy depends on the place:
//!
//! - **A log segment** is replaced by a checkpoint (`checkpoint`), which writes its content from memory.
//! - **A chunk** is reported to its queue like a failed read for a consumer.
//! - **Rows** of the cold store are in memory and have a second copy, from which a salvage restores them. A node of
//!   a cluster restarts for that by itself.
//!
//! The thread also passes the number of damaged places to the statistics, including those that other reads have found.

use std::sync::Arc;
use std::time::Duration;

use warren_broker::ids::{Home, QueueId};
use warren_broker::queue::part_count;
use warren_node::base::inputs::ShardInput;
use warren_node::base::shared::Shared;
use warren_platform::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use warren_platform::thread::{self, JoinHandle};
use warren_storage::cold::ChunkState;
use warren_storage::log::LogScrub;
use warren_storage::{ColdStore, DamageCount, LogHandle, StorageError};

use crate::repair::restart_for_repair;

/// Maximum time before the first pass. A node that is restarted often must be scrubbed too.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Time between two updates of the statistics.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Each read counts as at least this number of bytes, because a disk is limited by their number too.
const READ_BYTES_MIN: u64 = 32 * 1024;
/// Shorter pauses are added up, because waking the thread costs more than reading a small chunk.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The running thread. It also ends when this value is dropped.
pub struct Scrubber {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl Scrubber {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system cannot start a thread.
    pub fn start(shared: Arc<Shared>, log: LogHandle, store: Arc<ColdStore>) -> std::io::Result<Self> {
        let (stop, stopped) = channel();
        let mut passes =
            Passes { shared, log, store, stopped, rows: DamageCount::default(), pause: Duration::ZERO };
        let thread = thread::Builder::new().name("scrub".to_owned()).spawn(move || _ = passes.run())?;
        Ok(Self { stop, thread })
    }

    /// Ends the thread, and waits until it has released log and cold store.
    pub fn stop(self) {
        drop(self.stop);
        if self.thread.join().is_err() {
            tracing::error!("the thread for scrubbing panicked");
        }
    }
}

/// The state of the thread. Its methods return `None` when it must end.
struct Passes {
    shared: Arc<Shared>,
    log: LogHandle,
    store: Arc<ColdStore>,
    stopped: Receiver<()>,
    /// Damage to the rows of the cold store, which counts as one place.
    rows: DamageCount,
    /// The time that the reads since the last pause should have taken.
    pause: Duration,
}

impl Passes {
    fn run(&mut self) -> Option<()> {
        let storage = &self.shared.config.storage;
        let (interval, is_on) =
            (Duration::from_secs(storage.scrub_interval_s), storage.scrub_bytes_per_s > 0);
        self.wait(if is_on { interval.min(FIRST_PASS_DELAY) } else { Duration::MAX })?;
        loop {
            self.scrub_log()?;
            self.scrub_rows();
            self.scrub_chunks()?;
            tracing::debug!("scrubbing has read all stored data");
            self.wait(interval)?;
        }
    }

    fn scrub_log(&mut self) -> Option<()> {
        let mut pass = LogScrub::default();
        loop {
            match self.log.scrub(&mut pass) {
                Ok(Some(bytes)) => self.pause_after(bytes)?,
                Ok(None) => return Some(()),
                Err(error) if error.is_damage() => tracing::error!(
                    %error,
                    "scrubbing has found damage in the write-ahead log: a checkpoint will replace the \
                     segment without data loss; check the disk"
                ),
                Err(error) => warn_of_failure(&error),
            }
        }
    }

    fn scrub_rows(&mut self) {
        match self.store.verify_rows() {
            Ok(()) => self.rows.present = 0,
            Err(error) if error.is_damage() => {
                tracing::error!(
                    %error,
                    "scrubbing has found damage in the cold store that will also affect the next start; \
                     check the disk"
                );
                self.rows = DamageCount { present: 1, found: self.rows.found + 1 - self.rows.present };
                restart_for_repair(
                    &self.shared.config,
                    &self.shared.shutdown,
                    self.shared.cluster.as_deref(),
                );
            }
            Err(error) => warn_of_failure(&error),
        }
    }

    fn scrub_chunks(&mut self) -> Option<()> {
        let mut previous = None;
        while let Ok(Some((queue, first))) = self.store.chunk_after(previous).inspect_err(warn_of_failure) {
            previous = Some((queue, first));
            let state = self.store.verify_chunk(queue, first, part_count).inspect_err(warn_of_failure).ok();
            if state == Some(ChunkState::Damaged) {
                self.report_chunk(QueueId(queue), first);
            }
            self.pause_after(if let Some(ChunkState::Intact(bytes)) = state { bytes } else { 0 })?;
        }
        Some(())
    }

    fn report_chunk(&self, id: QueueId, first: u64) {
        let Some(entry) = self.shared.topology().queue_by_id(id).cloned() else { return };
        let (vhost, queue) = (&*entry.vhost, &*entry.name);
        tracing::error!(
            vhost,
            queue,
            first,
            "scrubbing has found damaged messages of a queue; check the disk"
        );
        if let Some(cluster) = &self.shared.cluster {
            cluster.report_unreadable(&entry);
        }
        if entry.home == Home::Node(self.shared.queues.own_node()) {
            self.shared.queues.all()[usize::from(entry.shard)].push(ShardInput::ChunkLoaded(id, first, None));
        }
    }

    fn pause_after(&mut self, bytes: u64) -> Option<()> {
        let bytes_per_s = self.shared.config.storage.scrub_bytes_per_s.max(1);
        self.pause +=
            Duration::from_micros(bytes.max(READ_BYTES_MIN).saturating_mul(1_000_000) / bytes_per_s);
        if self.pause < PAUSE_MIN {
            return Some(());
        }
        let pause = std::mem::take(&mut self.pause);
        self.wait(pause)
    }

    fn wait(&self, mut left: Duration) -> Option<()> {
        loop {
            let alarms = self.shared.cluster.as_ref().map_or(0, |cluster| cluster.damage_alarms());
            let replicas = DamageCount { present: alarms, found: 0 };
            let counts = [self.log.damage(), self.store.damage(), self.rows, replicas];
            let sum = |of: fn(&DamageCount) -> u64| counts.iter().map(of).sum();
            let total = DamageCount { present: sum(|count| count.present), found: sum(|count| count.found) };
            self.shared.statistics.set_damage(total);
            if left.is_zero() {
                return Some(());
            }
            let step = left.min(REPORT_INTERVAL);
            if self.stopped.recv_timeout(step) != Err(RecvTimeoutError::Timeout) {
                return None;
            }
            left -= step;
        }
    }
}

fn warn_of_failure(error: &StorageError) {
    tracing::warn!(%error, "scrubbing has skipped some data, and tries again in its next pass");
}
