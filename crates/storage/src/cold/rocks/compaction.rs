//! Frees the disk space of deleted chunks.
//!
//! RocksDB deletes a blob file when no key refers to it, and a deleted key stops referring to it only after a
//! compaction. Keys are few and small, so compacting the deleted ranges is cheap. Queues delete their oldest
//! chunks first, so most files become unused as a whole. Only when the files are much larger than their live chunks,
//! those in the oldest files are moved, a limited amount at a time.

use std::{collections::BTreeMap, ops::Range};

use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions};
use warren_platform::fs;

use super::{Rocks, locations, rocksdb_error};
use crate::cold::engine::Engine;
use crate::cold::{ColdBatch, batch::Family, keys};
use crate::{error::StorageError, lock};

/// With more ranges than this, one compaction covers them all.
const COMPACTIONS_MAX: usize = 32;
/// Live chunks are not moved for less garbage than this, in bytes.
const GARBAGE_BYTES_MIN: u64 = 4 << 20;
/// From this amount on, garbage is removed as soon as it fills half of the files.
const MUCH_GARBAGE_BYTES: u64 = 128 << 20;
/// Maximum size of the live chunks that one step moves. Spilling waits for it.
const MOVED_BYTES_MAX: u64 = 256 << 20;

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

    /// Takes the ranges to compact, each from one queue and first sequence number to another. Queues with consecutive IDs
    /// are merged.
    fn take(&mut self) -> Vec<((u64, u64), (u64, u64))> {
        let Self { ranges, has_covered_all } =
            std::mem::replace(self, Self { has_covered_all: true, ..Self::default() });
        let mut merged: Vec<(_, (u64, u64))> = Vec::new();
        for (queue, seqs) in ranges {
            match merged.last_mut() {
                Some((_, end)) if end.0 + 1 == queue => *end = (queue, seqs.end),
                _ => merged.push(((queue, seqs.start), (queue, seqs.end))),
            }
        }
        if has_covered_all && merged.len() <= COMPACTIONS_MAX {
            merged
        } else {
            vec![((0, 0), (u64::MAX, u64::MAX))]
        }
    }
}

impl Rocks {
    pub(super) fn compact_deleted(&self) -> Result<(), StorageError> {
        let ranges = lock(&self.deleted_chunks).take();
        let data = self.family(Family::Data)?;
        // RocksDB compacts small tables only when there are many. The descriptors of a backlog that is gone would remain.
        let descriptor_bytes = self.property(self.family(Family::Chunks)?, "rocksdb.live-sst-files-size")?;
        for (from, to) in &ranges {
            let (from, to) = (keys::chunk(from.0, from.1), keys::chunk(to.0, to.1));
            self.db.compact_range_cf_opt(data, Some(from), Some(to), &concurrent());
        }
        let blob_bytes = self.property(data, "rocksdb.live-blob-file-size")?;
        if !ranges.is_empty() && descriptor_bytes > GARBAGE_BYTES_MIN / 4 + blob_bytes / 16 {
            for (family, prefix) in locations(Family::Chunks) {
                let to = [prefix, &keys::queue_end(u64::MAX)[..]].concat();
                self.db.compact_range_cf_opt(self.family(*family)?, Some(prefix), Some(to), &concurrent());
            }
        }
        Ok(())
    }

    /// See [`ColdStore::shrink`](crate::ColdStore::shrink).
    pub(super) fn relocate_live_blobs(&self, bytes_max: u64, room_bytes: u64) -> Result<bool, StorageError> {
        let data = self.family(Family::Data)?;
        // Deleted chunks count as garbage only after a flush and a compaction.
        if self.property(data, "rocksdb.live-blob-file-size")? > bytes_max.max(GARBAGE_BYTES_MIN) {
            self.flush()?;
            self.compact_deleted()?;
        }
        let size = self.property(data, "rocksdb.live-blob-file-size")?;
        let garbage = self.property(data, "rocksdb.live-blob-file-garbage-size")?;
        let garbage_max =
            if size > bytes_max { GARBAGE_BYTES_MIN.max(size / 8) } else { MUCH_GARBAGE_BYTES.max(size / 2) };
        if garbage < garbage_max {
            return Ok(false);
        }
        let room_bytes = room_bytes.min(MOVED_BYTES_MAX);
        let Some(cutoff) = self.cutoff(size.saturating_sub(garbage), room_bytes) else { return Ok(false) };
        self.set_blob_options(
            data,
            &[("enable_blob_garbage_collection", "true"), ("blob_garbage_collection_age_cutoff", &cutoff)],
        )?;
        let mut options = concurrent();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(data, None::<&[u8]>, None::<&[u8]>, &options);
        self.set_blob_options(data, &[("enable_blob_garbage_collection", "false")])?;
        Ok(true)
    }

    /// Returns the fraction of the blob files, oldest first, whose live chunks are sure to fit into `room_bytes`. Returns
    /// `None` if not even those of the oldest file are.
    fn cutoff(&self, live_bytes: u64, room_bytes: u64) -> Option<String> {
        if live_bytes <= room_bytes {
            return Some("1".to_owned());
        }
        let size_of_blob_file = |file: fs::DirEntry| {
            let number: u64 = file.file_name().to_str()?.strip_suffix(".blob")?.parse().ok()?;
            Some((number, file.metadata().ok()?.len()))
        };
        let files: BTreeMap<_, _> =
            fs::read_dir(&self.dir).ok()?.flatten().filter_map(size_of_blob_file).collect();
        let mut bytes = 0;
        let fits = |length: &&u64| {
            bytes += **length;
            bytes <= room_bytes
        };
        let count = files.values().take_while(fits).count();
        // RocksDB rounds the number of files down.
        let millionths = ((2 * count + 1) * 500_000).checked_div(files.len())?.min(999_999);
        (count > 0).then(|| format!("0.{millionths:06}"))
    }

    fn set_blob_options(&self, data: &ColumnFamily, options: &[(&str, &str)]) -> Result<(), StorageError> {
        self.db.set_options_cf(data, options).map_err(rocksdb_error("set options"))
    }

    fn property(&self, family: &ColumnFamily, name: &str) -> Result<u64, StorageError> {
        Ok(self
            .db
            .property_int_value_cf(family, name)
            .map_err(rocksdb_error("read properties"))?
            .unwrap_or(0))
    }

    pub(super) fn note_deleted(&self, batch: &ColdBatch) {
        let replaced = batch.replaced_parts().iter().map(|(queue, number)| (*queue, *number..number + 1));
        for (queue, seqs) in batch.deleted_chunks().iter().cloned().chain(replaced) {
            lock(&self.deleted_chunks).note(queue, &seqs);
        }
    }
}

/// Returns the options for a compaction that does not stop those that RocksDB starts by itself.
fn concurrent() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_queues_are_compacted_together() {
        let mut garbage = DeletedChunks::default();
        garbage.note(3, &(1..2));
        let everything = [((0, 0), (u64::MAX, u64::MAX))];
        assert_eq!(garbage.take(), everything, "the first compaction covers everything");
        assert_eq!(garbage.take(), []);
        for (queue, seqs) in [(5, 10..20), (6, 0..3), (5, 2..4), (9, 1..2), (u64::MAX, 7..8)] {
            garbage.note(queue, &seqs);
        }
        assert_eq!(garbage.take(), [((5, 2), (6, 3)), ((9, 1), (9, 2)), ((u64::MAX, 7), (u64::MAX, 8))]);
        (0..100).for_each(|queue| garbage.note(2 * queue, &(0..1)));
        assert_eq!(garbage.take(), everything);
    }
}
