//! The node's log. All durable changes share one order and one sync.
//!
//! - `options`: segment size and sync policy
//! - `record`: format of records and sync marks
//! - `segment`: header, names, creation and recycling of segment files
//! - `scan`: reads segments that may be torn or damaged
//! - `recover`: replays a log and returns a writer that continues it
//! - `skipped`: overwrites the records that a salvage has skipped
//! - `read`: reads all records of a running log
//! - `scrub`: verifies the records of a running log
//! - `frame`: arranges a group of records for one vectored write
//! - `file`: write and sync operations, replaceable in tests; `direct_io`: the same without the page cache
//! - `last_index`: the last index of each shard
//! - `record_index`: reads records of some shards while the log runs
//! - `metrics`: disk metrics
//! - `stall`: detects a disk that does not respond
//! - `state`: which segments must exist, and how much of the newest one is synced
//! - `segment_table`: releases and recycles closed segments
//! - `writer`: the thread that writes and syncs groups of records, and large bodies in pieces between them
//! - `handle`: the handle through which other threads use the log
//!
//! Crash safety depends on five rules:
//! 1. A segment's header is durable before its file gets its name, and the name is durable before the first
//!    record is written.
//! 2. A segment is synced completely before the next one is created, and the next header contains the end of
//!    the previous segment. Therefore only the last segment can have a torn tail, and the header of the next
//!    segment fixes where that tail was cut.
//! 3. Checksums are seeded with the segment number, and numbers are never reused. Old content of a recycled
//!    file is therefore never valid.
//! 4. The state file says which segments must exist. It is updated after a segment was created and before one is
//!    removed, so a missing file is always detected.
//! 5. A failed write or sync ends the log. Nothing is confirmed after it.

mod direct_io;
mod file;
mod frame;
mod handle;
mod last_index;
mod metrics;
mod options;
mod read;
mod record;
mod record_index;
mod recover;
mod scan;
mod scrub;
mod segment;
mod segment_table;
mod skipped;
mod stall;
mod state;
#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "tests use small numbers")]
mod tests;
mod writer;

use bytes::Bytes;

pub use handle::{APPEND_DELAY_MS, LogHandle};
pub use metrics::{LogMetrics, LogStats, SYNC_BUCKETS_US};
pub use options::{LogOptions, SyncPolicy};
pub use record::PAYLOAD_BYTES_MAX;
pub use recover::{Log, LogReader, LostRecords};
pub use scrub::LogScrub;
pub use writer::LogWriter;

use super::error::StorageError;

/// A record to append. Its payload is `head` followed by `body`, both opaque to the log.
///
/// A payload of more than [`PAYLOAD_BYTES_MAX`] bytes ends the log with an error, so callers must limit it.
#[derive(Clone, Debug, Default)]
pub struct Append {
    /// The shard that owns the record.
    pub shard: u16,
    /// Index of the record, which must increase within a shard. For [`READABLE_SHARDS`], an index that does
    /// not increase ends the log with an error.
    pub index: u64,
    /// Type of the payload, defined by the caller.
    pub kind: u8,
    /// First part of the payload; may be empty.
    pub head: Vec<u8>,
    /// Second part of the payload; may be empty. It is not copied before it is written.
    pub body: Bytes,
}

/// A log record found during recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// As in [`Append`].
    pub shard: u16,
    /// As in [`Append`].
    pub index: u64,
    /// As in [`Append`].
    pub kind: u8,
    /// `head` followed by `body`.
    pub payload: &'a [u8],
    /// The body, if it is in an earlier record. It is then not part of `payload`, and the same buffer for all
    /// records that share it.
    pub shared_body: Option<&'a Bytes>,
}

/// A position in the records of a shard: everything up to and including `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// The shard.
    pub shard: u16,
    /// Index of the last record.
    pub index: u64,
}

/// Log shards whose records can be read while the node runs.
pub const READABLE_SHARDS: std::ops::Range<u16> = 0x4000..0x8000;

/// A record read from a running log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// As in [`Append`].
    pub index: u64,
    /// As in [`Append`].
    pub kind: u8,
    /// `head` followed by `body`.
    pub payload: Bytes,
}

/// A log whose records can be read again, as replication needs it.
pub trait ReadableLog: std::fmt::Debug + Send + Sync {
    /// See [`LogHandle::append`].
    fn append(&self, records: Vec<Append>);
    /// Whether a body is so large that other records should not wait for it, see [`Self::write_ahead`].
    fn is_large(&self, _body: &[u8]) -> bool {
        false
    }
    /// Writes a large body in pieces between other records, and then calls `then`, unless the log has ended. A record
    /// with the returned buffer that is appended soon afterwards only refers to these pieces.
    ///
    /// This changes no guarantee. The record is complete whenever it is appended, and the pieces mean nothing without it.
    fn write_ahead(&self, body: Bytes, then: Box<dyn FnOnce() + Send>) -> Bytes {
        then();
        body
    }
    /// Returns records of a shard in [`READABLE_SHARDS`], in order: as many as fit into `bytes_max` bytes,
    /// but at least one. Only records that were reported as synced and not released can be read.
    ///
    /// # Errors
    /// When a record is missing or the disk fails.
    fn read(
        &self,
        shard: u16,
        indexes: std::ops::RangeInclusive<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError>;
}
