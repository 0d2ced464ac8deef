//! Options of the log.

/// Options of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a segment file in bytes. A larger record gets a segment of matching size.
    pub segment_bytes: u64,
    /// When records are reported as durable.
    pub sync: SyncPolicy,
    /// Maximum number of released segments kept for reuse.
    pub spare_segments: usize,
}

/// When a group of records is reported as durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncPolicy {
    /// After a sync.
    Always,
    /// After the write. The log syncs at least every `ms` milliseconds.
    Interval {
        /// Maximum time between a write and its sync, in milliseconds.
        ms: u64,
    },
    /// After the write. The operating system decides when to sync.
    Os,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, sync: SyncPolicy::Always, spare_segments: 2 }
    }
}
