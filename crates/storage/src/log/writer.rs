//! The log's writer. It writes all pending records as one group, syncs once and reports them, while the next
//! group collects.
//!
//! A body of 16 MiB keeps the disk busy for as long as a hundred syncs. So its sender asks the writer to write it ahead,
//! and appends its record only afterwards. The writer takes turns between one piece of it and one group:
//!
//! ```text
//! | piece | group | piece | piece | group | piece | group with the record, which refers to the pieces |
//! ```
//!
//! A reference never leaves its segment, so segments are released and salvaged as without pieces. If the segment ends
//! before the record has arrived, the record contains its whole body, like any other.
#![expect(clippy::disallowed_methods, reason = "the log schedules its own syncs; no time is stored")]

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use warren_platform::{thread, time::Instant};

use super::{
    Append, LogHandle, LogOptions, LogPosition, READABLE_SHARDS, SyncPolicy,
    file::{self, FileWrapper, LogFile},
    frame::Frame,
    handle::{APPEND_DELAY, AppendQueue, LogEnd, WakeReason},
    last_index::LastIndexes,
    record::{BodyReference, Form, PAYLOAD_BYTES_MAX, RECORD_HEADER_LEN, record_size, reference_size},
    record_index::RecordPosition,
    segment::{self, SEGMENT_HEADER_LEN, SegmentHeader, segment_path},
    segment_table::{ClosedSegment, SegmentTable},
    skipped::SkippedParts,
    stall::DiskActivity,
};
use crate::{
    error::StorageError,
    lock,
    marks::SharedMarks,
    shared_buffers::{Sharing, sharing_of},
};

/// A larger scratch buffer is not kept between groups, in bytes.
const SCRATCH_BYTES_MAX: usize = 1 << 20;

/// Space for records that refer to a shared body, in a segment that is created for a very large one.
const REFERENCES_BYTES: u64 = 256 << 10;

/// Size of the first segment of a run whose log is still smaller than that, so that an unused node needs little space.
const FIRST_SEGMENT_BYTES: u64 = 1 << 20;

/// Pieces are synced after this many, because the next group would otherwise wait until the disk has flushed them all.
const UNSYNCED_PIECES_MAX: u64 = 4;

/// Time for which a large body leaves the segment open for the record of the body before it.
const REFERENCE_WAIT: Duration = Duration::from_millis(50);

pub(super) type OnSynced = Box<dyn Fn(&[LogPosition]) + Send>;
type OnFailure = Box<dyn FnOnce(StorageError) + Send>;

/// A recovered log that is ready to continue.
pub struct LogWriter {
    options: LogOptions,
    table: Arc<SegmentTable>,
    file_wrapper: FileWrapper,
    disk_activity: Arc<DiskActivity>,
    active: ActiveSegment,
    /// Records written since the last report.
    unreported: LastIndexes,
    /// The last index of each readable shard.
    last_indexes: LastIndexes,
    /// Positions of readable records written since the last report.
    positions: Vec<RecordPosition>,
    scratch: Vec<u8>,
    /// Time of the oldest write that is not synced.
    unsynced_since: Option<Instant>,
    /// The damaged parts that recovery has skipped. The writer takes and overwrites them before its first append.
    skipped: SkippedParts,
    large_bodies: VecDeque<LargeBody>,
    /// How far the first large body is written.
    progress: Option<Progress>,
    /// The number of the last body that was written ahead, until its record has arrived or this time has passed.
    awaited_reference: Option<(u64, Instant)>,
}

/// See [`super::ReadableLog::write_ahead`].
pub(super) struct LargeBody {
    pub(super) bytes: Bytes,
    /// The number of the buffer.
    pub(super) number: u64,
    pub(super) then: Box<dyn FnOnce() + Send>,
}

#[derive(Clone, Copy)]
struct Progress {
    segment: u64,
    written_bytes: usize,
    /// Offset of the last piece, or 0.
    last_piece: u64,
}

/// The segment being written.
struct ActiveSegment {
    header: SegmentHeader,
    path: PathBuf,
    file: Box<dyn LogFile>,
    size: u64,
    /// Offset of the next record.
    end: u64,
    /// Offset up to which the segment is synced.
    synced_end: u64,
    /// Offset up to which a mark in the segment confirms the sync.
    marked_end: u64,
    /// Offset up to which the state file confirms the sync.
    recorded_end: u64,
    last_indexes: LastIndexes,
    /// Offsets of the records with shared bodies, by the number of the buffer.
    shared_bodies: BTreeMap<u64, u64>,
}

impl std::fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").field("segment", &self.active.path).finish_non_exhaustive()
    }
}

impl LogWriter {
    /// Creates a writer that begins segment `header`.
    pub(super) fn begin(
        options: &LogOptions,
        table: SegmentTable,
        header: SegmentHeader,
        skipped: SkippedParts,
    ) -> Result<Self, StorageError> {
        let file_wrapper = file::file_wrapper(options.sync);
        let last_indexes = table.record_index.last_indexes();
        let is_small = table.live_bytes() < FIRST_SEGMENT_BYTES && !table.has_spare();
        let bytes = options.segment_bytes.min(if is_small { FIRST_SEGMENT_BYTES } else { u64::MAX });
        let active = ActiveSegment::create(&table, header, bytes, &file_wrapper)?;
        table.state_file.set_oldest(table.oldest_closed().unwrap_or(header.number))?;
        // Otherwise the first power failure could leave the file empty, which the next start reports as damage.
        table.state_file.sync()?;
        table.marks.set_synced(header.mark(SEGMENT_HEADER_LEN));
        Ok(Self {
            options: options.clone(),
            table: Arc::new(table),
            file_wrapper,
            disk_activity: Arc::default(),
            active,
            unreported: LastIndexes::default(),
            last_indexes,
            positions: Vec::new(),
            scratch: Vec::new(),
            unsynced_since: None,
            skipped,
            large_bodies: VecDeque::new(),
            progress: None,
            awaited_reference: None,
        })
    }

    #[cfg(test)]
    pub(super) fn with_file_wrapper(mut self, file_wrapper: FileWrapper) -> Self {
        let mut file =
            warren_platform::fs::File::options().read(true).write(true).open(&self.active.path).unwrap();
        std::io::Seek::seek(&mut file, std::io::SeekFrom::Start(self.active.end)).unwrap();
        self.active.file = file_wrapper(file, self.active.end).unwrap();
        self.file_wrapper = file_wrapper;
        self
    }

    /// Starts the writer thread.
    ///
    /// After each group, `on_synced` runs on this thread with the new last index of each shard. It delays the
    /// next group. `on_failure` runs once if a write or sync fails or the thread panics. Nothing is reported
    /// afterwards, and the process should end, because a later successful sync proves nothing.
    pub fn start(self, on_synced: OnSynced, on_failure: OnFailure) -> LogHandle {
        let queue = Arc::new(AppendQueue::default());
        let (table, disk_activity) = (self.table.clone(), self.disk_activity.clone());
        let failure = Arc::new(Mutex::new(Some(on_failure)));
        let thread = thread::Builder::new().name("log".to_owned()).spawn({
            let (queue, failure) = (queue.clone(), failure.clone());
            move || match self.guarded_run(&queue, &on_synced) {
                Ok(()) => queue.end(LogEnd::Synced),
                Err(error) => report_failure(&queue, &failure, error),
            }
        });
        let thread = thread
            .map_err(StorageError::io("start the writer of", &table.dir))
            .map_err(|error| report_failure(&queue, &failure, error))
            .ok();
        LogHandle::new(queue, table, disk_activity, thread)
    }

    /// Returns the marks for [`crate::ColdStore::follow_log`].
    #[must_use]
    pub fn marks(&self) -> Arc<SharedMarks> {
        self.table.marks.clone()
    }

    pub(super) fn release(&self, up_to: &[LogPosition]) {
        // Not in steps: in the scratch copy of `warren check`, the segments are links to those of a node.
        self.table.release(up_to, segment::remove);
    }

    fn guarded_run(mut self, queue: &AppendQueue, on_synced: &OnSynced) -> Result<(), StorageError> {
        // The writer is not used after a panic.
        catch_unwind(AssertUnwindSafe(|| self.run(queue, on_synced)))
            .unwrap_or(Err(StorageError::WriterPanicked))
    }

    fn run(&mut self, queue: &AppendQueue, on_synced: &OnSynced) -> Result<(), StorageError> {
        self.disk_activity.run(|| std::mem::take(&mut self.skipped).erase(&self.table.dir));
        let mut group = Vec::new();
        loop {
            let piece_due = self.piece_due();
            // If each group is synced at once, only pieces can be unsynced here, and nothing waits for them.
            let is_first = |due: &Instant| {
                piece_due.is_none_or(|piece_due| self.options.sync != SyncPolicy::Always && *due <= piece_due)
            };
            let sync_due = self.sync_due().filter(is_first);
            match queue.take(&mut group, sync_due.or(piece_due).or_else(|| self.record_due())) {
                WakeReason::LargeBody(body) => {
                    self.large_bodies.push_back(body);
                    continue;
                }
                WakeReason::Appends => self.commit(&group, on_synced)?,
                WakeReason::Due if sync_due.is_some() => self.sync()?,
                WakeReason::Due if piece_due.is_some() => {}
                WakeReason::Due => self.record_sync(),
                WakeReason::SyncRequests(requests) => {
                    self.sync()?;
                    for request in requests {
                        let _ = request.send(());
                    }
                }
                WakeReason::Damage if self.table.record_index.is_damaged(self.active.header.number) => {
                    self.roll(0)?;
                }
                WakeReason::Damage => {}
                WakeReason::Stopped => return self.finish(),
            }
            group.clear();
            if self.piece_due().is_some_and(|due| due <= Instant::now()) {
                self.continue_large_body()?;
            }
        }
    }

    /// Returns when the next piece of a large body can be written.
    fn piece_due(&self) -> Option<Instant> {
        let body = self.large_bodies.front()?;
        let ends_segment = self.progress.is_none() && !self.active.has_room(room_for(&body.bytes));
        Some(self.awaited_reference.filter(|_| ends_segment).map_or_else(Instant::now, |(_, until)| until))
    }

    /// Writes one piece of the first large body, and tells its sender if no more will follow.
    fn continue_large_body(&mut self) -> Result<(), StorageError> {
        let Some(body) = self.large_bodies.pop_front() else { return Ok(()) };
        self.progress = self.write_piece(&body)?;
        if self.progress.is_some() {
            self.large_bodies.push_front(body);
        } else {
            (body.then)();
        }
        let unsynced_pieces = (self.active.end - self.active.synced_end) / self.table.piece_bytes() as u64;
        let is_due = self.options.sync == SyncPolicy::Always && unsynced_pieces >= UNSYNCED_PIECES_MAX;
        if is_due { self.sync() } else { Ok(()) }
    }

    /// Returns `None` if the body is complete, or if its segment has no place for the rest.
    fn write_piece(&mut self, body: &LargeBody) -> Result<Option<Progress>, StorageError> {
        // The segment may have the body already: a connection that ends sends its record without waiting for the pieces.
        if self.active.shared_bodies.contains_key(&body.number) {
            return Ok(None);
        }
        if self.progress.is_none() && !self.active.has_room(room_for(&body.bytes)) {
            self.roll(room_for(&body.bytes))?;
        }
        let segment = self.active.header.number;
        let before = self.progress.unwrap_or(Progress { segment, written_bytes: 0, last_piece: 0 });
        let written_bytes = body.bytes.len().min(before.written_bytes + self.table.piece_bytes());
        let bytes = body.bytes.slice(before.written_bytes..written_bytes);
        let piece = Append { index: before.last_piece, body: bytes, ..Append::default() };
        let len = payload_len(&piece)?;
        if before.segment != segment
            || !self.active.has_room(RECORD_HEADER_LEN as u64 + record_size(len.into()))
        {
            return Ok(None);
        }
        let mut frame = self.begin_frame();
        let last_piece = self.active.end + frame.len();
        frame.push(&piece, len, Form::Piece);
        self.write_frame(frame)?;
        if written_bytes < body.bytes.len() {
            return Ok(Some(Progress { segment, written_bytes, last_piece }));
        }
        self.active.shared_bodies.insert(body.number, last_piece);
        self.awaited_reference = Some((body.number, Instant::now() + REFERENCE_WAIT));
        Ok(None)
    }

    fn commit(&mut self, group: &[Vec<Append>], on_synced: &OnSynced) -> Result<(), StorageError> {
        self.write(group)?;
        match self.sync_due() {
            Some(due) if due <= Instant::now() => self.sync()?,
            _ => {}
        }
        self.report(on_synced);
        Ok(())
    }

    /// Reports everything written since the last report.
    fn report(&mut self, on_synced: &OnSynced) {
        let is_synced = self.active.synced_end == self.active.end || self.options.sync != SyncPolicy::Always;
        debug_assert!(is_synced, "unsynced records would be confirmed");
        self.table.record_index.add(&self.positions);
        self.positions.clear();
        on_synced(self.unreported.as_slice());
        self.unreported.clear();
    }

    /// Returns the time at which written records must be synced.
    fn sync_due(&self) -> Option<Instant> {
        let since = self.unsynced_since?;
        match self.options.sync {
            SyncPolicy::Always => Some(since),
            SyncPolicy::Interval { ms } => since.checked_add(Duration::from_millis(ms)),
            SyncPolicy::Os => None,
        }
    }

    /// Returns the time for [`Self::record_sync`] if no group arrives before it. Without the delay, a publisher that
    /// awaits each confirm would cause two writes per message.
    fn record_due(&self) -> Option<Instant> {
        (self.active.recorded_end < self.active.synced_end).then(|| Instant::now() + APPEND_DELAY)
    }

    pub(super) fn write(&mut self, group: &[Vec<Append>]) -> Result<(), StorageError> {
        let mut frame = self.begin_frame();
        for append in group.iter().flatten() {
            let len = payload_len(append)?;
            let sharing = sharing_of(&append.body);
            let reference = sharing.and_then(|sharing| {
                let offset = *self.active.shared_bodies.get(&sharing.number)?;
                Some(BodyReference {
                    offset,
                    len: u32::try_from(append.body.len()).ok()?,
                    queues: sharing.queues,
                })
            });
            if let Some(reference) = reference
                && self.active.has_room(frame.len() + reference_size(append))
            {
                self.awaited_reference.take_if(|(number, _)| sharing.is_some_and(|it| it.number == *number));
                self.note_position(append, frame.len())?;
                frame.push_reference(append, reference);
            } else {
                let size = record_size(u64::from(len));
                if !self.active.has_room(frame.len() + size) {
                    self.write_frame(frame)?;
                    let references = if sharing.is_some() { REFERENCES_BYTES } else { 0 };
                    self.roll(size + references)?;
                    frame = self.begin_frame();
                }
                if let Some(Sharing { number, .. }) = sharing {
                    self.active.shared_bodies.insert(number, self.active.end + frame.len());
                }
                self.note_position(append, frame.len())?;
                frame.push(append, len, Form::Whole);
            }
            self.active.last_indexes.raise(append.shard, append.index);
            self.unreported.raise(append.shard, append.index);
        }
        self.write_frame(frame)
    }

    /// Remembers the position of a readable record at `offset_in_frame` in the current frame.
    fn note_position(&mut self, append: &Append, offset_in_frame: u64) -> Result<(), StorageError> {
        let Append { shard, index, .. } = *append;
        if !READABLE_SHARDS.contains(&shard) {
            return Ok(());
        }
        if let Some(last) = self.last_indexes.get(shard).filter(|last| *last >= index) {
            return Err(StorageError::IndexNotIncreasing { shard, index, last });
        }
        self.last_indexes.raise(shard, index);
        let (segment, offset) = (self.active.header.number, self.active.end + offset_in_frame);
        self.positions.push(RecordPosition { segment, shard, index, offset });
        Ok(())
    }

    /// Begins a frame, with a sync mark if more was synced since the last one.
    fn begin_frame<'g>(&mut self) -> Frame<'g> {
        let mut frame = Frame::new(self.active.header.seed(), std::mem::take(&mut self.scratch));
        if self.active.synced_end > self.active.marked_end && self.active.has_room(RECORD_HEADER_LEN as u64) {
            frame.push_mark(self.active.synced_end, false);
            self.active.marked_end = self.active.synced_end;
        }
        frame
    }

    fn write_frame(&mut self, frame: Frame<'_>) -> Result<(), StorageError> {
        let len = frame.len();
        let scratch = self.disk_activity.run_write(len, || frame.write(&mut *self.active.file));
        self.scratch = scratch.map_err(StorageError::io("write", &self.active.path))?;
        if self.scratch.capacity() > SCRATCH_BYTES_MAX {
            self.scratch = Vec::new();
        }
        self.active.end += len;
        debug_assert!(self.active.end <= self.active.size, "a record ends behind its segment");
        debug_assert!(self.active.marked_end <= self.active.synced_end, "a mark claims more than is synced");
        self.table.add_live(len);
        self.disk_activity.counters.count_write(len);
        self.unsynced_since.get_or_insert_with(Instant::now);
        Ok(())
    }

    pub(super) fn sync(&mut self) -> Result<(), StorageError> {
        let synced = self.disk_activity.run_sync(|| self.active.file.sync());
        synced.map_err(StorageError::io("sync", &self.active.path))?;
        self.active.synced_end = self.active.end;
        self.table.marks.set_synced(self.active.header.mark(self.active.end));
        self.unsynced_since = None;
        Ok(())
    }

    /// Records in the state file how much is synced, so that damage to the newest records does not look like an
    /// interrupted write. Only necessary when no group follows, because each group begins with a mark.
    pub(super) fn record_sync(&mut self) {
        let Self { table, active, .. } = self;
        if active.recorded_end < active.synced_end {
            self.disk_activity.run(|| table.state_file.set_newest(&active.header, active.synced_end));
            active.recorded_end = active.synced_end;
        }
    }

    /// Closes the segment and begins the next one, with space for a record of `size` bytes.
    fn roll(&mut self, size: u64) -> Result<(), StorageError> {
        self.sync()?;
        let SegmentHeader { number, salt, .. } = self.active.header;
        let end = self.active.end;
        let header = SegmentHeader { number: number + 1, salt, previous_end: end };
        let bytes = self.options.segment_bytes.max(SEGMENT_HEADER_LEN + size);
        let create = || ActiveSegment::create(&self.table, header, bytes, &self.file_wrapper);
        let next = self.disk_activity.run(create)?;
        let full = std::mem::replace(&mut self.active, next);
        self.table.push_closed(ClosedSegment { number, end, last_indexes: full.last_indexes });
        self.table.marks.set_synced(header.mark(SEGMENT_HEADER_LEN));
        Ok(())
    }

    /// Syncs the log and writes a final mark. After this clean stop, any invalid record is known to be
    /// damage.
    fn finish(&mut self) -> Result<(), StorageError> {
        self.sync()?;
        if self.active.has_room(RECORD_HEADER_LEN as u64) {
            let mut frame = Frame::new(self.active.header.seed(), Vec::new());
            frame.push_mark(self.active.synced_end, true);
            self.write_frame(frame)?;
            self.sync()?;
        }
        self.record_sync();
        Ok(())
    }
}

impl ActiveSegment {
    fn create(
        table: &SegmentTable,
        header: SegmentHeader,
        size: u64,
        file_wrapper: &FileWrapper,
    ) -> Result<Self, StorageError> {
        let file = segment::create(&table.dir, &header, size, table.take_spare())?;
        let path = segment_path(&table.dir, header.number);
        let file = file_wrapper(file, SEGMENT_HEADER_LEN).map_err(StorageError::io("open", &path))?;
        table.add_live(SEGMENT_HEADER_LEN);
        table.record_index.begin_segment(&header);
        table.state_file.set_newest(&header, SEGMENT_HEADER_LEN);
        Ok(Self {
            header,
            path,
            file,
            size,
            end: SEGMENT_HEADER_LEN,
            synced_end: SEGMENT_HEADER_LEN,
            marked_end: SEGMENT_HEADER_LEN,
            recorded_end: SEGMENT_HEADER_LEN,
            last_indexes: LastIndexes::default(),
            shared_bodies: BTreeMap::new(),
        })
    }

    fn has_room(&self, bytes: u64) -> bool {
        bytes <= self.size.saturating_sub(self.end)
    }
}

fn report_failure(queue: &AppendQueue, on_failure: &Mutex<Option<OnFailure>>, error: StorageError) {
    queue.end(LogEnd::Failed);
    let on_failure = lock(on_failure).take();
    if let Some(on_failure) = on_failure {
        on_failure(error);
    }
}

/// Returns the space for a large body, and for the records that will probably come between its pieces.
fn room_for(body: &[u8]) -> u64 {
    let bytes = body.len() as u64;
    bytes + (bytes / 8).max(REFERENCES_BYTES.min(bytes))
}

fn payload_len(append: &Append) -> Result<u32, StorageError> {
    let bytes = append.head.len() + append.body.len();
    u32::try_from(bytes)
        .ok()
        .filter(|_| bytes <= PAYLOAD_BYTES_MAX)
        .ok_or(StorageError::RecordTooLarge { bytes, bytes_max: PAYLOAD_BYTES_MAX })
}
