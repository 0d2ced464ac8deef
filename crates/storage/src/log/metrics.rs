//! Disk metrics of the log. The writer updates them once per write and sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::segment_table::SegmentTable;
use super::stall::DiskActivity;

/// Upper bounds of the histogram of sync durations, in microseconds.
pub const SYNC_BUCKETS_US: [u64; 12] =
    [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 1_000_000];

/// Counters updated by the writer.
#[derive(Debug, Default)]
pub(super) struct DiskCounters {
    written_bytes: AtomicU64,
    syncs: AtomicU64,
    sync_us: AtomicU64,
    /// Number of syncs by histogram bucket.
    by_bucket: [AtomicU64; SYNC_BUCKETS_US.len()],
}

impl DiskCounters {
    pub(super) fn count_write(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn count_sync(&self, duration: Duration) {
        let duration_us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_us.fetch_add(duration_us, Ordering::Relaxed);
        let bucket = SYNC_BUCKETS_US.partition_point(|bound| *bound < duration_us);
        if let Some(count) = self.by_bucket.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Access to the metrics of a log. It does not keep the log running.
#[derive(Clone, Debug)]
pub struct LogMetrics {
    disk: Arc<DiskActivity>,
    table: Arc<SegmentTable>,
}

/// Metrics of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Bytes in segments that were not released.
    pub live_bytes: u64,
    /// Total bytes written.
    pub written_bytes: u64,
    /// Number of syncs.
    pub syncs: u64,
    /// Total duration of all syncs in microseconds.
    pub sync_us: u64,
    /// For each of [`SYNC_BUCKETS_US`], the number of syncs that took no longer.
    pub syncs_within: [u64; SYNC_BUCKETS_US.len()],
}

impl LogMetrics {
    pub(super) fn new(disk: Arc<DiskActivity>, table: Arc<SegmentTable>) -> Self {
        Self { disk, table }
    }

    /// Returns the second longest wait for a write or sync in the last seconds, in milliseconds; 0 for a fast or idle
    /// disk. The longest is ignored, because every disk has a single long one now and then, and so has a process that
    /// was paused.
    #[must_use]
    pub fn disk_delay_ms(&self) -> u64 {
        self.disk.delay_ms()
    }

    /// Returns the current values.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let mut total = 0;
        let syncs_within = std::array::from_fn(|at| {
            total += self.disk.counters.by_bucket.get(at).map_or(0, |count| count.load(Ordering::Relaxed));
            total
        });
        LogStats {
            live_bytes: self.table.live_bytes(),
            written_bytes: self.disk.counters.written_bytes.load(Ordering::Relaxed),
            syncs: self.disk.counters.syncs.load(Ordering::Relaxed),
            sync_us: self.disk.counters.sync_us.load(Ordering::Relaxed),
            syncs_within,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_counted_by_duration() {
        let counters = DiskCounters::default();
        for took_us in [50, 51, 700, 5_000_000] {
            counters.count_sync(Duration::from_micros(took_us));
        }
        let counted: Vec<_> = counters.by_bucket.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        assert_eq!(counted, [1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(counters.syncs.load(Ordering::Relaxed), 4);
    }
}
