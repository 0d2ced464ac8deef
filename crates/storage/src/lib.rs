//! Durable storage: the node's log, the cold store, and the directory that contains both.
//!
//! - `error`: errors of the store
//! - `directory`: the data directory and its lock; `format_file`: its version
//! - `shared_buffers`: large messages of several queues, which are written once
//! - `state_file`: a small file with facts about other files
//! - `unreadable`: reads around sectors that the disk cannot return
//! - `marks`: proves that log and cold store are from the same moment
//! - `scratch_copy`: lets a salvage be tried without changing the data directory
//! - `log`: the append-only log that receives all durable changes first
//! - `cold`: RocksDB, for data that outlives its log segment

pub mod cold;
mod directory;
pub mod error;
mod format_file;
pub mod log;
mod marks;
mod scratch_copy;
pub mod shared_buffers;
mod state_file;
mod unreadable;

use warren_platform::sync::lock;

pub use cold::{
    ColdBatch, ColdOptions, ColdSnapshot, ColdStore, SNAPSHOT_PIECE_BYTES, SnapshotRestore, SnapshotScope,
};
pub use directory::{DirectoryLock, open_directory};
pub use error::StorageError;
pub use format_file::{FormatFile, newest_version, oldest_version};
pub use log::{
    Append, Entry, Log, LogHandle, LogOptions, LogPosition, LogWriter, PAYLOAD_BYTES_MAX, READABLE_SHARDS,
    ReadableLog, StoredRecord, SyncPolicy,
};
pub use marks::{SharedMarks, StoreMark};
pub use scratch_copy::ScratchCopy;
pub use state_file::StateFile;

/// Counts damaged places: log segments, or chunks of the cold store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DamageCount {
    /// Places that still exist.
    pub present: u64,
    /// Places that were found since the start, including those that are gone.
    pub found: u64,
}
