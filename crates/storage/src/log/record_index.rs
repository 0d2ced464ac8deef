//! Index of the records of [`super::READABLE_SHARDS`], for reading them while the log runs.
//!
//! Positions are added when their records are reported as synced, and removed before the segment's file is
//! reused. A concurrent reader may still find new content in a reused file, but its checksums have another
//! seed and never match.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use warren_platform::fs::File;

use super::{
    StoredRecord,
    last_index::LastIndexes,
    record::{Form, RECORD_ALIGNMENT, RecordHeader},
    scan::{OriginalBody, Scan},
    segment::{SegmentHeader, segment_path},
};
use crate::{DamageCount, error::StorageError, lock};

/// Maximum number of positions fetched at a time.
const POSITIONS_MAX: usize = 512;
/// Limits for the bytes read at a time. Longer records are read completely.
const WINDOW_BYTES_MAX: usize = 256 << 10;
const WINDOW_BYTES_MIN: usize = 16 << 10;

/// Position of a readable record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordPosition {
    pub(super) segment: u64,
    pub(super) shard: u16,
    pub(super) index: u64,
    pub(super) offset: u64,
}

/// Positions of all readable records in a log.
#[derive(Debug)]
pub(super) struct RecordIndex {
    dir: PathBuf,
    /// Oldest first.
    segments: Mutex<VecDeque<IndexedSegment>>,
    /// Number of segments in which damage was found, including released ones.
    damage_found: AtomicU64,
}

#[derive(Debug)]
struct IndexedSegment {
    number: u64,
    seed: u32,
    is_damaged: bool,
    shards: BTreeMap<u16, ShardPositions>,
}

/// Positions of a shard's records in a segment. Each takes four bytes.
#[derive(Debug, Default)]
struct ShardPositions {
    /// Runs of consecutive indexes: the first index, and its position in `offsets`.
    runs: Vec<(u64, usize)>,
    /// In units of [`RECORD_ALIGNMENT`].
    offsets: Vec<u32>,
}

/// Consecutive records in a segment.
struct RecordRun {
    segment: u64,
    seed: u32,
    offsets: Vec<u64>,
}

impl RecordIndex {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, segments: Mutex::default(), damage_found: AtomicU64::new(0) }
    }

    /// Adds a new segment at the end.
    pub(super) fn begin_segment(&self, header: &SegmentHeader) {
        let mut segments = lock(&self.segments);
        let closed = segments.back_mut().into_iter().flat_map(|segment| &mut segment.shards);
        closed.for_each(|(_, positions)| positions.offsets.shrink_to_fit());
        segments.push_back(IndexedSegment {
            number: header.number,
            seed: header.seed(),
            is_damaged: false,
            shards: BTreeMap::new(),
        });
    }

    /// Makes records readable. Those in removed segments are ignored.
    pub(super) fn add(&self, positions: &[RecordPosition]) {
        if positions.is_empty() {
            return;
        }
        let mut segments = lock(&self.segments);
        for record in positions {
            if let Some(at) = position(&segments, record.segment) {
                segments[at].shards.entry(record.shard).or_default().push(record.index, record.offset);
            }
        }
    }

    pub(super) fn forget_segment(&self, segment: u64) {
        let mut segments = lock(&self.segments);
        if let Some(at) = position(&segments, segment) {
            segments.remove(at);
        }
    }

    /// Notes damage in a segment. Returns false if the segment was released: its file is then gone or has other
    /// content, so a failed read means nothing.
    pub(super) fn note_damage(&self, segment: u64) -> bool {
        let mut segments = lock(&self.segments);
        let Some(at) = position(&segments, segment) else { return false };
        let was_damaged = std::mem::replace(&mut segments[at].is_damaged, true);
        self.damage_found.fetch_add(u64::from(!was_damaged), Ordering::Relaxed);
        true
    }

    pub(super) fn is_damaged(&self, segment: u64) -> bool {
        let segments = lock(&self.segments);
        position(&segments, segment).is_some_and(|at| segments[at].is_damaged)
    }

    pub(super) fn damage(&self) -> DamageCount {
        let present = lock(&self.segments).iter().filter(|segment| segment.is_damaged).count() as u64;
        DamageCount { present, found: self.damage_found.load(Ordering::Relaxed) }
    }

    /// Returns the last index of each shard.
    pub(super) fn last_indexes(&self) -> LastIndexes {
        let mut last_indexes = LastIndexes::default();
        for (shard, positions) in lock(&self.segments).iter().flat_map(|segment| &segment.shards) {
            if let Some(last) = positions.last() {
                last_indexes.raise(*shard, last);
            }
        }
        last_indexes
    }

    /// See [`super::ReadableLog::read`].
    pub(super) fn read(
        &self,
        shard: u16,
        indexes: RangeInclusive<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let (from, to) = indexes.into_inner();
        let mut progress = ReadProgress { shard, next: from, bytes_left: bytes_max, records: Vec::new() };
        while progress.next <= to {
            let not_in_log = || StorageError::NotInLog { shard, index: progress.next };
            let run = self.find_run(shard, progress.next, to).ok_or_else(not_in_log)?;
            let path = segment_path(&self.dir, run.segment);
            let is_full = run.read(&path, &mut progress).map_err(|error| {
                // If the segment was released in the meantime, its file is gone or was reused.
                if error.is_damage() {
                    self.note_damage(run.segment);
                }
                let is_indexed = position(&lock(&self.segments), run.segment).is_some();
                if is_indexed { error } else { StorageError::NotInLog { shard, index: progress.next } }
            })?;
            if is_full || progress.next == 0 {
                break;
            }
        }
        Ok(progress.records)
    }

    /// Returns the record `from` and those that follow it in its segment.
    fn find_run(&self, shard: u16, from: u64, to: u64) -> Option<RecordRun> {
        let segments = lock(&self.segments);
        // Recent records are requested most often.
        segments.iter().rev().find_map(|segment| {
            let offsets = segment.shards.get(&shard)?.offsets_from(from, to)?;
            Some(RecordRun { segment: segment.number, seed: segment.seed, offsets })
        })
    }
}

fn position(segments: &VecDeque<IndexedSegment>, number: u64) -> Option<usize> {
    segments.binary_search_by_key(&number, |segment| segment.number).ok()
}

impl ShardPositions {
    /// `index` must be greater than all earlier ones.
    fn push(&mut self, index: u64, offset: u64) {
        if self.last().is_none_or(|last| last.checked_add(1) != Some(index)) {
            self.runs.push((index, self.offsets.len()));
        }
        // Segments have at most 4 GiB. An offset that does not fit would point to no valid record.
        self.offsets.push(u32::try_from(offset / RECORD_ALIGNMENT).unwrap_or(u32::MAX));
    }

    fn last(&self) -> Option<u64> {
        let (first, start) = self.runs.last()?;
        Some(first + (self.offsets.len() - start - 1) as u64)
    }

    /// Returns the offsets of `from` and of the indexes that follow it without a gap, up to `to`.
    fn offsets_from(&self, from: u64, to: u64) -> Option<Vec<u64>> {
        let next = self.runs.partition_point(|(first, _)| *first <= from);
        let (first, start) = self.runs.get(next.checked_sub(1)?)?;
        let end = self.runs.get(next).map_or(self.offsets.len(), |(_, start)| *start);
        let skipped = usize::try_from(from - first).ok()?;
        let offsets = self.offsets.get(*start..end)?.get(skipped..).filter(|offsets| !offsets.is_empty())?;
        let wanted = usize::try_from(to - from).unwrap_or(usize::MAX).saturating_add(1);
        let offsets = &offsets[..offsets.len().min(wanted).min(POSITIONS_MAX)];
        Some(offsets.iter().map(|offset| u64::from(*offset) * RECORD_ALIGNMENT).collect())
    }
}

impl RecordRun {
    /// Reads the records. Returns true if the next one does not fit.
    fn read(&self, path: &Path, progress: &mut ReadProgress) -> Result<bool, StorageError> {
        let file = File::open(path).map_err(StorageError::io("open", path))?;
        let size = file.metadata().map_err(StorageError::io("read the metadata of", path))?.len();
        let window_bytes = progress.bytes_left.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        let mut scan = Scan::new(&file, self.seed, size).with_window(window_bytes as u64);
        let unreadable = |error| StorageError::io("read", path)(error);
        for &offset in &self.offsets {
            let (shard, index) = (progress.shard, progress.next);
            let damaged = || {
                let reason = format!("record {index} of shard {shard} cannot be read back");
                StorageError::corrupt(path, offset, reason)
            };
            let is_expected = |header: &RecordHeader| {
                matches!(header.form, Form::Whole | Form::Reference)
                    && header.shard == shard
                    && header.index == index
            };
            let header = scan.header(offset).map_err(unreadable)?.filter(is_expected).ok_or_else(damaged)?;
            // The body of a reference is very large, so it comes alone.
            let is_reference = header.form == Form::Reference;
            if (is_reference || header.len as usize > progress.bytes_left) && !progress.records.is_empty() {
                return Ok(true);
            }
            let mut payload = scan.record(offset).map_err(unreadable)?.ok_or_else(damaged)?.1.to_vec();
            if is_reference {
                let mut original = OriginalBody::default();
                let (head, body) =
                    original.read(&mut scan, &payload).map_err(unreadable)?.ok_or_else(damaged)?;
                payload = [head, body].concat();
            }
            progress.bytes_left = progress.bytes_left.saturating_sub(payload.len());
            progress.records.push(StoredRecord { index, kind: header.kind, payload: payload.into() });
            progress.next = index.wrapping_add(1);
        }
        Ok(false)
    }
}

/// Records read so far, and the limits for the rest.
struct ReadProgress {
    shard: u16,
    next: u64,
    bytes_left: usize,
    records: Vec<StoredRecord>,
}
