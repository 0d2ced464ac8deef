//! Frees the disk space of deleted chunks.
//!
//! RocksDB deletes a blob file when no key refers to it, and a deleted key stops referring to it only after a
//! compaction. Keys are few and small, so compacting the deleted ranges is cheap. Queues delete their oldest
//! chunks first, so most files become unused as a whole. Only when half of all blob data is garbage, the live
//! chunks in the oldest files are moved, a limited amount at a time.

use std::{collections::BTreeMap, ops::Range};

use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions};

use super::{Rocks, rocksdb_error};
use crate::cold::{batch::Family, keys};
use crate::{error::StorageError, lock};

/// Maximum number of compactions per call. The next call continues.
const COMPACTIONS_MAX: usize = 32;
/// Do not move live chunks for less garbage than this, in bytes.
const GARBAGE_BYTES_MIN: u64 = 128 << 20;
/// Maximum size of the blob files that are emptied per call.
const MOVED_BYTES_MAX: u64 = 512 << 20;

/// Chunks deleted since the last compaction.
#[derive(Debug, Default)]
pub(super) struct DeletedChunks {
    /// By queue, the range of first sequence numbers.
    ranges: BTreeMap<u64, Range<u64>>,
    /// Whether the first compaction has covered all keys. It includes chunks deleted before the store was
    /// opened, whose ranges are unknown.
    has_covered_all: bool,
}

impl DeletedChunks {
    fn note(&mut self, queue: u64, seqs: &Range<u64>) {
        let range = self.ranges.entry(queue).or_insert_with(|| seqs.clone());
        range.start = range.start.min(seqs.start);
        range.end = range.end.max(seqs.end);
    }

    /// Takes the next range to compact: from (queue, first sequence number) to (queue, first sequence
    /// number). Queues with consecutive IDs are merged. The first call returns the whole key space.
    fn take(&mut self) -> Option<((u64, u64), (u64, u64))> {
        if !self.has_covered_all {
            *self = Self { has_covered_all: true, ..Self::default() };
            return Some(((0, 0), (u64::MAX, u64::MAX)));
        }
        let (first, range) = self.ranges.pop_first()?;
        let mut end = (first, range.end);
        while let Some(next) = end.0.checked_add(1).and_then(|next| self.ranges.remove(&next)) {
            end = (end.0 + 1, next.end);
        }
        Some(((first, range.start), end))
    }
}

impl Rocks {
    pub(super) fn compact_deleted(&self) -> Result<(), StorageError> {
        let data = self.family(Family::Data)?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        for _ in 0..COMPACTIONS_MAX {
            let Some((from, to)) = lock(&self.deleted_chunks).take() else { break };
            let (from, to) = (keys::chunk(from.0, from.1), keys::chunk(to.0, to.1));
            self.db.compact_range_cf_opt(data, Some(from), Some(to), &options);
        }
        self.relocate_live_blobs(data)
    }

    /// Moves live chunks out of the oldest blob files if half of all blob data is garbage.
    fn relocate_live_blobs(&self, data: &ColumnFamily) -> Result<(), StorageError> {
        let size = self.blob_bytes(data, "rocksdb.live-blob-file-size")?;
        let garbage = self.blob_bytes(data, "rocksdb.live-blob-file-garbage-size")?;
        if garbage < GARBAGE_BYTES_MIN || garbage < size / 2 {
            return Ok(());
        }
        let percent = (MOVED_BYTES_MAX.saturating_mul(100) / size).clamp(1, 50);
        let share = format!("0.{percent:02}");
        self.set_blob_options(
            data,
            &[("enable_blob_garbage_collection", "true"), ("blob_garbage_collection_age_cutoff", &share)],
        )?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(data, None::<&[u8]>, None::<&[u8]>, &options);
        self.set_blob_options(data, &[("enable_blob_garbage_collection", "false")])
    }

    fn set_blob_options(&self, data: &ColumnFamily, options: &[(&str, &str)]) -> Result<(), StorageError> {
        self.db.set_options_cf(data, options).map_err(rocksdb_error("set options"))
    }

    fn blob_bytes(&self, data: &ColumnFamily, name: &str) -> Result<u64, StorageError> {
        Ok(self.db.property_int_value_cf(data, name).map_err(rocksdb_error("read properties"))?.unwrap_or(0))
    }

    pub(super) fn note_deleted(&self, deleted: &[(u64, Range<u64>)]) {
        if deleted.is_empty() {
            return;
        }
        let mut deleted_chunks = lock(&self.deleted_chunks);
        deleted.iter().for_each(|(queue, seqs)| deleted_chunks.note(*queue, seqs));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_queues_are_compacted_together() {
        let mut garbage = DeletedChunks::default();
        garbage.note(3, &(1..2));
        assert_eq!(
            garbage.take(),
            Some(((0, 0), (u64::MAX, u64::MAX))),
            "the first compaction covers everything"
        );
        assert_eq!(garbage.take(), None);
        for (queue, seqs) in [(5, 10..20), (6, 0..3), (5, 2..4), (9, 1..2), (u64::MAX, 7..8)] {
            garbage.note(queue, &seqs);
        }
        assert_eq!(garbage.take(), Some(((5, 2), (6, 3))));
        assert_eq!(garbage.take(), Some(((9, 1), (9, 2))));
        assert_eq!(garbage.take(), Some(((u64::MAX, 7), (u64::MAX, 8))));
        assert_eq!(garbage.take(), None);
    }
}
