//! The table of closed segments. Releases and recycles them.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use warren_platform::fs;

use super::{
    LogOptions, LogPosition,
    last_index::LastIndexes,
    record_index::RecordIndex,
    segment::{self, SegmentFiles, segment_path, spare_path},
    state::LogState,
};
use crate::{
    directory::sync_dir, error::StorageError, lock, marks::SharedMarks, shared_buffers::SHARED_BYTES_MIN,
};

/// Removes a file that is not kept for reuse.
type Remove = fn(&Path) -> Result<(), StorageError>;

/// A segment that is complete and synced.
#[derive(Debug)]
pub(super) struct ClosedSegment {
    pub(super) number: u64,
    /// End of its records.
    pub(super) end: u64,
    pub(super) last_indexes: LastIndexes,
}

/// Shared by the writer, which adds closed segments, and the threads that release records.
#[derive(Debug)]
pub(super) struct SegmentTable {
    pub(super) dir: PathBuf,
    pub(super) record_index: RecordIndex,
    pub(super) state_file: LogState,
    pub(super) marks: Arc<SharedMarks>,
    segment_bytes: u64,
    spares_max: usize,
    live_bytes: AtomicU64,
    state: Mutex<SegmentTableState>,
    /// Held during a release, so that segments are removed in order.
    release_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct SegmentTableState {
    /// Oldest first, with consecutive numbers.
    closed: VecDeque<ClosedSegment>,
    spares: Vec<PathBuf>,
    released: LastIndexes,
}

impl SegmentTable {
    pub(super) fn new(dir: PathBuf, options: &LogOptions, state_file: LogState) -> Self {
        Self {
            record_index: RecordIndex::new(dir.clone()),
            dir,
            state_file,
            marks: Arc::default(),
            segment_bytes: options.segment_bytes,
            spares_max: options.spare_segments,
            live_bytes: AtomicU64::new(0),
            state: Mutex::default(),
            release_lock: Mutex::default(),
        }
    }

    /// Takes over spare segments found on disk, and removes those beyond the limit.
    pub(super) fn adopt_spares(&self, files: &SegmentFiles) -> Result<(), StorageError> {
        for (position, number) in files.spares.iter().enumerate() {
            let path = spare_path(&self.dir, *number);
            if position < self.spares_max {
                lock(&self.state).spares.push(path);
            } else {
                segment::remove(&path)?;
            }
        }
        Ok(())
    }

    pub(super) fn push_closed(&self, closed: ClosedSegment) {
        lock(&self.state).closed.push_back(closed);
    }

    /// Returns the number of the oldest closed segment.
    pub(super) fn oldest_closed(&self) -> Option<u64> {
        lock(&self.state).closed.front().map(|closed| closed.number)
    }

    /// Returns the number of the first segment from `number` on, and the end of its synced records.
    pub(super) fn segment_from(&self, number: u64) -> Option<(u64, u64)> {
        let active = self.marks.synced().position();
        let state = lock(&self.state);
        let closed = state.closed.iter().map(|closed| (closed.number, closed.end));
        closed.chain([active]).find(|(found, _)| *found >= number)
    }

    pub(super) fn has_spare(&self) -> bool {
        !lock(&self.state).spares.is_empty()
    }

    /// Returns the size of the pieces of a large body. Another record waits for about one of them.
    pub(super) fn piece_bytes(&self) -> usize {
        usize::try_from(self.segment_bytes / 4).unwrap_or(usize::MAX).clamp(SHARED_BYTES_MIN, 1 << 20)
    }

    pub(super) fn take_spare(&self) -> Option<PathBuf> {
        lock(&self.state).spares.pop()
    }

    /// Returns the bytes of records and headers in segments that were not released.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn add_live(&self, bytes: u64) {
        self.live_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Releases records, and then the oldest segments that contain only released records.
    ///
    /// A segment in the middle is kept until all earlier ones are released, so that a gap always means a
    /// missing file.
    pub(super) fn release(&self, up_to: &[LogPosition], remove: Remove) {
        let _lock = lock(&self.release_lock);
        lock(&self.state).released.raise_all(up_to);
        let Some(last) = self.last_released() else { return };
        let recorded = self.state_file.set_required_batch(self.marks.flushed_batch());
        let recorded = recorded.and_then(|()| self.state_file.set_oldest(last + 1));
        if let Err(error) = recorded.and_then(|()| self.state_file.sync()) {
            tracing::warn!("cannot release log segments up to {last}: {error}");
            return;
        }
        while let Some(closed) = self.take_closed_up_to(last) {
            if let Err(error) = self.discard(&closed, remove) {
                // The segment will be replayed again after a restart, which is harmless.
                tracing::warn!("cannot release log segment {}: {error}", closed.number);
                lock(&self.state).closed.push_front(closed);
                return;
            }
            self.live_bytes.fetch_sub(closed.end, Ordering::Relaxed);
        }
    }

    /// Returns the number of the last segment before which all records are released.
    fn last_released(&self) -> Option<u64> {
        let state = lock(&self.state);
        let is_released = |closed: &&ClosedSegment| closed.last_indexes.is_covered_by(&state.released);
        state.closed.iter().take_while(is_released).last().map(|closed| closed.number)
    }

    fn take_closed_up_to(&self, last: u64) -> Option<ClosedSegment> {
        let mut state = lock(&self.state);
        state.closed.front().filter(|closed| closed.number <= last)?;
        state.closed.pop_front()
    }

    /// Syncs the directory before the file is reused: the old name must never refer to new content.
    fn discard(&self, closed: &ClosedSegment, remove: Remove) -> Result<(), StorageError> {
        // The disk may fail at the same place again, so a damaged file is not reused.
        let is_damaged = self.record_index.is_damaged(closed.number);
        self.record_index.forget_segment(closed.number);
        let path = segment_path(&self.dir, closed.number);
        let bytes = match fs::metadata(&path) {
            Ok(metadata) => metadata.len(),
            // An earlier attempt removed the file and failed afterwards.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return sync_dir(&self.dir),
            Err(error) => return Err(StorageError::io("read the metadata of", &path)(error)),
        };
        if is_damaged || bytes != self.segment_bytes || lock(&self.state).spares.len() >= self.spares_max {
            remove(&path)?;
            return sync_dir(&self.dir);
        }
        let spare = spare_path(&self.dir, closed.number);
        fs::rename(&path, &spare).map_err(StorageError::io("rename", &path))?;
        sync_dir(&self.dir)?;
        lock(&self.state).spares.push(spare);
        Ok(())
    }
}
