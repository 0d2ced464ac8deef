//! Recovery: replays the files of a log and returns a writer that continues it.

use std::{io, ops::Range, os::unix::fs::FileExt, path::Path};

use warren_platform::fs::{self, File};

use super::{
    Entry, LogOptions, LogWriter, READABLE_SHARDS,
    last_index::LastIndexes,
    record::{Form, RECORD_HEADER_LEN},
    record_index::RecordPosition,
    scan::{OriginalBody, Scan},
    segment::{self, SEGMENT_HEADER_LEN, SegmentFiles, SegmentHeader, segment_path, spare_path},
    segment_table::{ClosedSegment, SegmentTable},
    skipped::SkippedParts,
    state::{KnownState, LogState},
};
use crate::{directory::create_dir, error::StorageError, marks::StoreMark, unreadable::read_around};

/// Number of segments that are read from disk ahead of the replay.
const PREFETCHED_SEGMENTS: usize = 3;

/// Reason in the error for a record that cannot be verified.
pub(super) const DAMAGED_RECORD: &str = "a synced record is unreadable or does not match its checksum";

/// Receives the content of a log, in its order.
pub trait LogReader {
    /// Replays an intact record.
    ///
    /// # Errors
    /// An error ends the recovery.
    fn record(&mut self, entry: Entry<'_>) -> Result<(), StorageError>;

    /// Notes damage that a salvage has accepted, at its place among the records.
    fn damage(&mut self, error: &StorageError, lost: LostRecords<'_>);
}

/// The records that are lost with some damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostRecords<'a> {
    /// The damage has not hit a record.
    None,
    /// One record. Shard, index and kind are verified, but any byte of the payload may be wrong.
    One(Entry<'a>),
    /// Any number of records of any shard.
    Unknown,
    /// The cold store is not the one that the log relies on. It may lack any record that the log has released.
    Released,
}

/// A reader that wants only the intact records.
struct IntactRecords<'r>(&'r mut dyn FnMut(Entry<'_>) -> Result<(), StorageError>);

impl LogReader for IntactRecords<'_> {
    fn record(&mut self, entry: Entry<'_>) -> Result<(), StorageError> {
        (self.0)(entry)
    }

    fn damage(&mut self, _: &StorageError, _: LostRecords<'_>) {}
}

/// A log on disk.
#[derive(Debug)]
pub struct Log;

impl Log {
    /// Whether `dir` contains a log.
    ///
    /// # Errors
    /// When the directory exists and cannot be read.
    pub fn exists(dir: &Path) -> Result<bool, StorageError> {
        Ok(crate::directory::is_dir(dir) && !SegmentFiles::list(dir)?.segments.is_empty())
    }

    /// Replays the log in `dir` in order and returns a writer that continues it.
    ///
    /// A torn tail was never reported as synced and is dropped. Damage to synced records is an error; with
    /// `salvage`, it is logged as a warning and the damaged records are skipped. A missing directory is
    /// created.
    ///
    /// # Errors
    /// When the log is damaged (the error names segment and offset), cannot be read or written, or `replay`
    /// fails.
    pub fn recover(
        dir: &Path,
        options: &LogOptions,
        replay: &mut dyn FnMut(Entry<'_>) -> Result<(), StorageError>,
        salvage: bool,
    ) -> Result<LogWriter, StorageError> {
        Self::recover_beside(None, dir, options, &mut IntactRecords(replay), salvage)
    }

    /// Like [`Self::recover`], for a log that must fit a cold store with the mark `store`.
    ///
    /// # Errors
    /// Also when log and store are not from the same node and moment.
    pub fn recover_beside(
        store: Option<StoreMark>,
        dir: &Path,
        options: &LogOptions,
        reader: &mut dyn LogReader,
        salvage: bool,
    ) -> Result<LogWriter, StorageError> {
        create_dir(dir)?;
        let files = SegmentFiles::list(dir)?;
        files.drafts.iter().try_for_each(|draft| segment::remove(draft))?;
        let state_file = LogState::open(dir)?;
        let known = state_file.read();
        if !files.segments.is_empty() && (known.oldest.is_none() || known.newest.is_none()) {
            tracing::warn!(
                "'{}' was missing or damaged: cannot check whether log segments are missing",
                state_file.path().display()
            );
        }
        let table = SegmentTable::new(dir.to_path_buf(), options, state_file);
        table.marks.raise_flushed_batch(known.required_batch);
        let mut skipped = SkippedParts::default();
        let next = if files.segments.is_empty() {
            first_header(dir, &files)?
        } else {
            table.adopt_spares(&files)?;
            let last_indexes = LastIndexes::default();
            Recovery { dir, table: &table, reader, salvage, known, last_indexes, skipped: &mut skipped }
                .run(&files, store)?
        };
        let writer = LogWriter::begin(options, table, next, skipped)?;
        // Remove segments without records, so that restarts do not accumulate them.
        writer.release(&[]);
        Ok(writer)
    }
}

/// Returns the header of a new log. Removes spare segments of a lost log: its salt is unknown, so their old
/// records could appear valid.
fn first_header(dir: &Path, files: &SegmentFiles) -> Result<SegmentHeader, StorageError> {
    for number in &files.spares {
        segment::remove(&spare_path(dir, *number))?;
    }
    let salt = warren_platform::random::u32()
        .map_err(io::Error::other)
        .map_err(StorageError::io("generate a salt for", dir))?;
    Ok(SegmentHeader { number: files.next_number(), salt, previous_end: 0 })
}

struct Recovery<'r> {
    dir: &'r Path,
    table: &'r SegmentTable,
    reader: &'r mut dyn LogReader,
    salvage: bool,
    known: KnownState,
    /// The last index of each readable shard.
    last_indexes: LastIndexes,
    skipped: &'r mut SkippedParts,
}

/// Result of reading a segment.
struct ScannedSegment {
    last_indexes: LastIndexes,
    /// End of its records.
    end: u64,
    /// Offset up to which its marks prove a sync.
    synced_end: u64,
}

impl Recovery<'_> {
    /// Replays all segments. Returns the header of the next segment.
    fn run(mut self, files: &SegmentFiles, store: Option<StoreMark>) -> Result<SegmentHeader, StorageError> {
        let headers = self.read_headers(&files.segments)?;
        let salt = headers.iter().flatten().next().map(|header| header.salt);
        let Some(salt) = salt.or_else(|| self.known.newest.map(|newest| newest.salt)) else {
            return self.set_aside(files);
        };
        if let Some(store) = store {
            self.check_store(store, salt)?;
        }
        let mut expected =
            self.known.oldest.into_iter().chain(files.segments.first().copied()).min().unwrap_or(0);
        let known_end = self.known.newest.map_or(0, |newest| newest.number + 1);
        let found_end = files.segments.last().map_or(0, |last| last + 1);
        if !self.salvage {
            // Before the replay, which would cut off a segment that only seems to be the last one.
            self.check_gap(found_end, known_end)?;
        }
        let mut previous_end = 0;
        files.segments.iter().take(PREFETCHED_SEGMENTS).for_each(|number| self.prefetch(*number));
        for (position, number) in files.segments.iter().enumerate() {
            if let Some(ahead) = files.segments.get(position + PREFETCHED_SEGMENTS) {
                self.prefetch(*ahead);
            }
            self.check_gap(expected, *number)?;
            expected = number + 1;
            let header = SegmentHeader { number: *number, salt, previous_end: 0 };
            let next = headers.get(position + 1);
            // After a gap, the next header names the end of a missing segment.
            let successor = next.and_then(Option::as_ref).filter(|next| next.number == expected);
            let end = successor.map(|next| next.previous_end);
            self.table.record_index.begin_segment(&header);
            if headers.get(position).is_some_and(Option::is_none) {
                self.table.record_index.note_damage(*number);
            }
            let scanned = self.replay_segment(&header, end, next.is_none())?;
            self.table.add_live(scanned.end);
            self.table.push_closed(ClosedSegment {
                number: *number,
                end: scanned.end,
                last_indexes: scanned.last_indexes,
            });
            previous_end = scanned.end;
        }
        self.check_gap(found_end, known_end)?;
        Ok(SegmentHeader { number: files.next_number(), salt, previous_end })
    }

    /// Checks that the cold store belongs to this log and has all that the log has released. Its mark also proves a
    /// sync of the log, so the replay treats a log that ends before the mark as damaged.
    fn check_store(&mut self, store: StoreMark, salt: u32) -> Result<(), StorageError> {
        let dir = self.dir.parent().unwrap_or(self.dir);
        let differ = |reason| StorageError::PartsDiffer { dir: dir.to_path_buf(), reason };
        if store.log.salt != salt {
            return self
                .salvage_or_fail(differ("they are from different data directories"), LostRecords::Released);
        }
        if self.known.newest.is_none_or(|newest| newest.position() < store.log.position()) {
            self.known.newest = Some(store.log);
        }
        if store.batch < self.known.required_batch {
            let reason = "cold/ is older than log/, and lacks data that a later checkpoint moved there";
            return self.salvage_or_fail(differ(reason), LostRecords::Released);
        }
        Ok(())
    }

    /// Asks the system to read a segment soon. Segments written with direct I/O are not cached, and the disk
    /// is faster with more requests in flight.
    fn prefetch(&self, number: u64) {
        if let Ok(file) = File::open(segment_path(self.dir, number)) {
            fs::read_ahead(&file);
        }
    }

    /// Without the salt no record can be verified. `salvage` keeps the segments under another name and begins
    /// a new log.
    fn set_aside(&mut self, files: &SegmentFiles) -> Result<SegmentHeader, StorageError> {
        let last = segment_path(self.dir, files.next_number() - 1);
        self.salvage_or_fail(
            StorageError::corrupt(&last, 0, "no segment has a readable header"),
            LostRecords::Unknown,
        )?;
        for number in &files.segments {
            let path = segment_path(self.dir, *number);
            let damaged = path.with_extension("damaged");
            fs::rename(&path, &damaged).map_err(StorageError::io("rename", &path))?;
            tracing::warn!("salvage: no record can be verified; the segment is now '{}'", damaged.display());
        }
        first_header(self.dir, files)
    }

    /// Checks that no segment is missing from `expected` up to the one that was `found`.
    fn check_gap(&mut self, expected: u64, found: u64) -> Result<(), StorageError> {
        if found <= expected {
            return Ok(());
        }
        let path = segment_path(self.dir, expected);
        self.salvage_or_fail(StorageError::MissingSegment { path }, LostRecords::Unknown)
    }

    /// Reads all headers. Contains `None` for damaged ones that are skipped by `salvage`.
    fn read_headers(&mut self, numbers: &[u64]) -> Result<Vec<Option<SegmentHeader>>, StorageError> {
        let mut headers = Vec::with_capacity(numbers.len());
        for number in numbers {
            headers.push(match SegmentHeader::read(&segment_path(self.dir, *number), *number) {
                Ok(header) => Some(header),
                Err(error @ StorageError::Corrupt { .. }) => {
                    self.salvage_or_fail(error, LostRecords::None)?;
                    None
                }
                Err(error) => return Err(error),
            });
        }
        Ok(headers)
    }

    /// Replays a segment. `end` is its end according to the next segment's header.
    fn replay_segment(
        &mut self,
        header: &SegmentHeader,
        end: Option<u64>,
        is_last: bool,
    ) -> Result<ScannedSegment, StorageError> {
        let path = segment_path(self.dir, header.number);
        let file = File::options().read(true).write(is_last).open(&path);
        let file = file.map_err(StorageError::io("open", &path))?;
        let size = file.metadata().map_err(StorageError::io("read the metadata of", &path))?.len();
        let newest = self.known.newest.filter(|newest| newest.number == header.number);
        let synced_end = newest.map_or(SEGMENT_HEADER_LEN, |newest| newest.synced_end);
        let known_end = end.unwrap_or(synced_end);
        let reason = || format!("the file ends here, but its records end at {known_end}");
        let truncation = (known_end > size).then(|| StorageError::corrupt(&path, size, reason()));
        let truncation = match truncation {
            Some(error) if !self.salvage => return Err(error),
            truncation => truncation,
        };
        let limit = end.map_or(size, |end| end.min(size));
        let scan = Scan::new(&file, header.seed(), limit);
        let scanned =
            self.replay_records(&path, header.number, scan, limit, known_end.min(size), end.is_some())?;
        if let Some(error) = truncation {
            self.table.record_index.note_damage(header.number);
            self.salvage_or_fail(error, LostRecords::Unknown)?;
        }
        if is_last {
            finish_last_segment(&file, &scanned).map_err(StorageError::io("write", &path))?;
        }
        Ok(scanned)
    }

    fn replay_records(
        &mut self,
        path: &Path,
        segment: u64,
        mut scan: Scan<'_>,
        limit: u64,
        known_end: u64,
        is_closed: bool,
    ) -> Result<ScannedSegment, StorageError> {
        let mut scanned = ScannedSegment {
            last_indexes: LastIndexes::default(),
            end: SEGMENT_HEADER_LEN,
            synced_end: SEGMENT_HEADER_LEN,
        };
        let mut original = OriginalBody::default();
        let unreadable = |error| StorageError::io("read", path)(error);
        // Invalid data before this offset is damage; after it, it is a torn tail that was never reported as
        // synced.
        let mut synced_end = is_closed.then_some(limit);
        while scanned.end < limit {
            if let Some((header, payload)) = scan.record(scanned.end).map_err(unreadable)? {
                let offset = scanned.end;
                scanned.end += header.size();
                let position = RecordPosition { segment, shard: header.shard, index: header.index, offset };
                match header.form {
                    Form::SyncMark => scanned.synced_end = scanned.synced_end.max(header.index),
                    Form::Piece => {}
                    Form::Whole => {
                        scanned.last_indexes.raise(header.shard, header.index);
                        self.replay(header.entry(payload, None), position)?;
                    }
                    Form::Reference => {
                        scanned.last_indexes.raise(header.shard, header.index);
                        let payload = payload.to_vec();
                        if let Some((head, body)) = original.read(&mut scan, &payload).map_err(unreadable)? {
                            self.replay(header.entry(head, Some(body)), position)?;
                        } else {
                            let reason = "this record refers to a message in a damaged record";
                            let lost = LostRecords::One(header.entry(&payload, None));
                            self.salvage_or_fail(StorageError::corrupt(path, offset, reason), lost)?;
                            // Its index may be used again, so the record must stay lost if its body becomes readable.
                            self.table.record_index.note_damage(segment);
                            self.skipped.add(segment, offset + RECORD_HEADER_LEN as u64..scanned.end);
                        }
                    }
                }
                if header.is_final_mark() && !is_closed {
                    break;
                }
                continue;
            }
            let end = match synced_end {
                Some(end) => end,
                None => {
                    let marked = scan.highest_synced_offset(scanned.end).map_err(unreadable)?;
                    *synced_end.insert(marked.max(known_end))
                }
            };
            if scanned.end >= end {
                warn_of_torn_record(path, &mut scan, scanned.end)?;
                break;
            }
            self.table.record_index.note_damage(segment);
            let lost = self.skip_damage(path, &mut scan, scanned.end, end)?;
            scanned.end = lost.end;
            self.skipped.add(segment, lost);
        }
        Ok(scanned)
    }

    /// Readable records are indexed, and have their whole payload, as when they are read later.
    fn replay(&mut self, entry: Entry<'_>, position: RecordPosition) -> Result<(), StorageError> {
        let RecordPosition { shard, index, .. } = position;
        if !READABLE_SHARDS.contains(&shard) {
            return self.reader.record(entry);
        }
        let joined = entry.shared_body.map(|body| [entry.payload, body].concat());
        self.reader.record(Entry {
            payload: joined.as_deref().unwrap_or(entry.payload),
            shared_body: None,
            ..entry
        })?;
        if let Some(last) = self.last_indexes.get(shard).filter(|last| *last >= index) {
            return self
                .salvage_or_fail(StorageError::IndexNotIncreasing { shard, index, last }, LostRecords::None);
        }
        self.last_indexes.raise(shard, index);
        self.table.record_index.add(&[position]);
        Ok(())
    }

    /// Skips the damage at `at`, but not beyond `end`. Returns the offsets of the lost bytes, which end where the next
    /// record begins. An intact header is not among them, because it says which record is lost.
    fn skip_damage(
        &mut self,
        path: &Path,
        scan: &mut Scan<'_>,
        at: u64,
        end: u64,
    ) -> Result<Range<u64>, StorageError> {
        let damaged = StorageError::corrupt(path, at, DAMAGED_RECORD);
        if !self.salvage {
            return Err(damaged);
        }
        let unreadable = |error| StorageError::io("read", path)(error);
        if let Some((header, payload)) = scan.unverified_record(at).map_err(unreadable)? {
            // The record that refers to a piece reports the loss.
            let lost = if header.form == Form::Piece {
                LostRecords::None
            } else {
                LostRecords::One(header.entry(payload, None))
            };
            self.salvage_or_fail(damaged, lost)?;
            return Ok(at + RECORD_HEADER_LEN as u64..end.min(at + header.size()));
        }
        let next = scan.next_record(at).map_err(unreadable)?.min(end);
        // Only sync marks and other records without a payload fit into the length of a header.
        let lost =
            if next - at > RECORD_HEADER_LEN as u64 { LostRecords::Unknown } else { LostRecords::None };
        let reason = format!("{DAMAGED_RECORD}, and the next intact one begins {} bytes later", next - at);
        self.salvage_or_fail(StorageError::corrupt(path, at, reason), lost)?;
        Ok(at..next)
    }

    fn salvage_or_fail(&mut self, error: StorageError, lost: LostRecords<'_>) -> Result<(), StorageError> {
        if !self.salvage {
            return Err(error);
        }
        tracing::warn!("skipping damaged data: {error}");
        self.reader.damage(&error, lost);
        Ok(())
    }
}

/// An interrupted write is normal after a crash. Still, the log should say what is dropped.
fn warn_of_torn_record(path: &Path, scan: &mut Scan<'_>, at: u64) -> Result<(), StorageError> {
    if scan.header(at).map_err(StorageError::io("read", path))?.is_some() {
        tracing::warn!(
            "'{}': dropped an incomplete record at offset {at}: its write was interrupted before the sync",
            path.display()
        );
    }
    Ok(())
}

/// Cuts off the tail of the last segment and makes the rest durable.
///
/// Data without a mark is written again. After a failed sync, the page cache may contain data as clean that
/// never reached the disk, and another sync would not write it.
fn finish_last_segment(file: &File, scanned: &ScannedSegment) -> io::Result<()> {
    file.set_len(scanned.end)?;
    let mut buffer = vec![0; 1 << 16];
    let mut offset = scanned.synced_end;
    while offset < scanned.end {
        let len = usize::try_from(scanned.end - offset)
            .map_or(buffer.len(), |bytes_left| bytes_left.min(buffer.len()));
        let block = &mut buffer[..len];
        read_around(file, block, offset)?;
        file.write_all_at(block, offset)?;
        offset += len as u64;
    }
    file.sync_all()
}
