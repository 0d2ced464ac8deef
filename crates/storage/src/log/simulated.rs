//! The log for the simulation: the normal writer without its thread, controlled step by step, on a disk that
//! can fail, ignore syncs and lose unsynced data.
//!
//! ```text
//! let disk = SimulatedDisk::default();
//! let writer = Log::recover(dir, &options, &mut replay, false)?;
//! let (handle, mut writer) = writer.start_stepped(on_synced, &disk);
//! handle.append(...); writer.write()?; writer.sync()?;     // reports, as the thread does
//! writer.write()?; drop((handle, writer)); disk.crash(&mut || rng.gen());      // then recover again
//! ```

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::{
    io::{self, IoSlice, Write},
    os::unix::fs::FileExt,
    sync::{Arc, Mutex},
};

use warren_machine::fs::File;

use super::{
    LogHandle, LogWriter,
    file::{FileWrapper, LogFile},
    handle::{AppendQueue, LogEnd},
    writer::OnSynced,
};
use crate::{error::StorageError, lock};

/// Unit that a disk writes completely or not at all, in bytes.
const SECTOR_BYTES: usize = 512;

/// A writer that works only when its methods are called.
pub struct SteppedWriter {
    writer: LogWriter,
    queue: Arc<AppendQueue>,
    on_synced: OnSynced,
    has_failed: bool,
    is_reported: bool,
}

impl LogWriter {
    /// Replaces [`LogWriter::start`]. The returned writer does all the work, and everything is written to
    /// `disk`.
    pub fn start_stepped(self, on_synced: OnSynced, disk: &SimulatedDisk) -> (LogHandle, SteppedWriter) {
        let writer = self.with_file_wrapper(disk.wrap());
        let queue = Arc::new(AppendQueue::default());
        let handle = LogHandle::new(queue.clone(), writer.table(), writer.disk_activity(), None);
        (handle, SteppedWriter { writer, queue, on_synced, has_failed: false, is_reported: true })
    }
}

impl SteppedWriter {
    /// Writes all appended records as one group, without a sync. Several groups can share a sync. Returns
    /// false if there is nothing to write.
    ///
    /// # Errors
    /// Like the thread's: the log has ended, and nothing more is written or reported.
    pub fn write(&mut self) -> Result<bool, StorageError> {
        let mut group = Vec::new();
        if self.has_failed || !self.queue.take_pending(&mut group) {
            return Ok(false);
        }
        self.is_reported = false;
        let written = self.writer.write(&group);
        self.stop_on_error(written).map(|()| true)
    }

    /// Syncs and reports written records. Returns false if there are none.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn sync(&mut self) -> Result<bool, StorageError> {
        if self.has_failed || self.is_reported {
            return Ok(false);
        }
        let synced = self.writer.sync();
        self.stop_on_error(synced)?;
        self.writer.report(&self.on_synced);
        self.is_reported = true;
        Ok(true)
    }

    /// Updates the state file, as the thread does when it has no more work. It is durable at once.
    pub fn record_sync(&mut self) {
        self.writer.record_sync();
    }

    /// Stops the log cleanly, like [`LogHandle::stop`].
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn stop(mut self) -> Result<(), StorageError> {
        self.queue.stop();
        self.write()?;
        self.sync()?;
        if self.has_failed { Ok(()) } else { self.writer.finish() }
    }

    /// Whether there are records to write.
    pub fn has_appends(&self) -> bool {
        !self.has_failed && !self.queue.is_empty()
    }

    /// Whether written records were not reported yet.
    pub fn awaits_sync(&self) -> bool {
        !self.has_failed && !self.is_reported
    }

    fn stop_on_error(&mut self, result: Result<(), StorageError>) -> Result<(), StorageError> {
        if result.is_err() {
            self.has_failed = true;
            self.queue.end(LogEnd::Failed);
        }
        result
    }
}

/// The disk of a simulated node. It survives crashes of the node.
///
/// Written data is visible at once, as in a page cache. A crash reverts data that was not synced. Creating
/// and removing log files is durable immediately.
#[derive(Clone, Debug, Default)]
pub struct SimulatedDisk(Arc<Mutex<SimulatedDiskState>>);

#[derive(Debug, Default)]
struct SimulatedDiskState {
    unsynced: Vec<UnsyncedWrite>,
    /// Bytes that can be written before a write fails.
    bytes_until_failure: Option<usize>,
    is_next_sync_failing: bool,
    ignores_syncs: bool,
}

#[derive(Debug)]
struct UnsyncedWrite {
    file: Arc<File>,
    at: u64,
    before: Vec<u8>,
}

impl SimulatedDisk {
    /// Makes a write fail after `bytes` more bytes, possibly in the middle.
    pub fn fail_write_after(&self, bytes: usize) {
        lock(&self.0).bytes_until_failure = Some(bytes);
    }

    /// Makes the next sync fail.
    pub fn fail_sync(&self) {
        lock(&self.0).is_next_sync_failing = true;
    }

    /// Makes all syncs succeed without effect: an injected fault.
    pub fn ignore_syncs(&self) {
        lock(&self.0).ignores_syncs = true;
    }

    /// Number of bytes that a crash may revert.
    pub fn unsynced_bytes(&self) -> usize {
        lock(&self.0).unsynced.iter().map(|written| written.before.len()).sum()
    }

    /// Simulates a power failure. For each unsynced sector, in the order of writing, `is_kept` decides
    /// whether the new content remains. Drop the log's handle and writer first. Pending faults are cleared.
    pub fn crash(&self, is_kept: &mut dyn FnMut() -> bool) {
        let mut disk = lock(&self.0);
        for UnsyncedWrite { file, at, before } in std::mem::take(&mut disk.unsynced) {
            let to_boundary = SECTOR_BYTES - usize::try_from(at % SECTOR_BYTES as u64).unwrap();
            let (first, rest) = before.split_at(to_boundary.min(before.len()));
            let mut at = at;
            for sector in std::iter::once(first).chain(rest.chunks(SECTOR_BYTES)) {
                if !is_kept() {
                    file.write_all_at(sector, at).unwrap();
                }
                at += sector.len() as u64;
            }
        }
        *disk = SimulatedDiskState::default();
    }

    fn wrap(&self) -> FileWrapper {
        let disk = self.clone();
        Box::new(move |file, at| Ok(Box::new(SimulatedFile { file: Arc::new(file), at, disk: disk.clone() })))
    }
}

/// A segment file on a simulated disk.
struct SimulatedFile {
    file: Arc<File>,
    at: u64,
    disk: SimulatedDisk,
}

impl LogFile for SimulatedFile {
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut bytes = parts.iter().flat_map(|part| part.iter().copied()).collect::<Vec<_>>();
        let mut disk = lock(&self.disk.0);
        if let Some(bytes_left) = &mut disk.bytes_until_failure {
            if *bytes_left == 0 {
                return Err(io::Error::other("the simulated disk is broken"));
            }
            bytes.truncate(*bytes_left);
            *bytes_left -= bytes.len();
        }
        let mut before = vec![0; bytes.len()];
        self.file.read_exact_at(&mut before, self.at)?;
        disk.unsynced.push(UnsyncedWrite { file: self.file.clone(), at: self.at, before });
        (&*self.file).write_all(&bytes)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    /// Syncs the whole disk, because only one file is written at a time.
    fn sync(&mut self) -> io::Result<()> {
        let mut disk = lock(&self.disk.0);
        if std::mem::take(&mut disk.is_next_sync_failing) {
            return Err(io::Error::other("the simulated disk does not sync"));
        }
        if !disk.ignores_syncs {
            disk.unsynced.clear();
        }
        Ok(())
    }
}
