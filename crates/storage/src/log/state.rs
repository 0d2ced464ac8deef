//! The log's state file: which segments must exist, and how much of the newest one is synced.
//!
//! Without it, a log whose first or last segment is missing would look complete, and damage to the newest
//! record would look like a write that a crash has interrupted.

use std::path::Path;

use super::segment::SegmentHeader;
use crate::{error::StorageError, marks::LogMark, state_file::StateFile};

/// Sector written by the log writer: salt, number of the newest segment, offset up to which it is synced.
const NEWEST: u32 = 0;
/// Sector written when segments are released: number of the oldest segment.
const OLDEST: u32 = 1;
/// Sector written when segments are released: number of a batch that the cold store must contain.
const REQUIRED_BATCH: u32 = 2;

/// The open state file.
#[derive(Debug)]
pub(super) struct LogState(StateFile);

/// The log's last known state. Later segments and records may exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KnownState {
    pub(super) oldest: Option<u64>,
    pub(super) newest: Option<LogMark>,
    /// The cold store has the released records from this batch on.
    pub(super) required_batch: u64,
}

impl LogState {
    pub(super) fn open(dir: &Path) -> Result<Self, StorageError> {
        Ok(Self(StateFile::open(dir.join("STATE"))?))
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(super) fn read(&self) -> KnownState {
        let newest = self.0.read(NEWEST).and_then(|[salt, number, synced_end]| {
            Some(LogMark { salt: u32::try_from(salt).ok()?, number, synced_end })
        });
        let [required_batch] = self.0.read(REQUIRED_BATCH).unwrap_or_default();
        KnownState { oldest: self.0.read(OLDEST).map(|[number]| number), newest, required_batch }
    }

    /// Records that the segment exists and is synced up to `synced_end`.
    ///
    /// Errors are ignored: the log itself is not affected, only the detection of later damage is weaker.
    pub(super) fn set_newest(&self, header: &SegmentHeader, synced_end: u64) {
        let value = [u64::from(header.salt), header.number, synced_end];
        if let Err(error) = self.0.write(NEWEST, value) {
            tracing::debug!("damage to the newest log records may stay undetected: {error}");
        }
    }

    /// Records that all segments before `number` were released. Must be synced before they are removed.
    pub(super) fn set_oldest(&self, number: u64) -> Result<(), StorageError> {
        self.0.write(OLDEST, [number])
    }

    /// Records that the log relies on this batch of the cold store. Must be synced before segments are removed.
    pub(super) fn set_required_batch(&self, number: u64) -> Result<(), StorageError> {
        self.0.write(REQUIRED_BATCH, [number])
    }

    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.0.sync()
    }
}
