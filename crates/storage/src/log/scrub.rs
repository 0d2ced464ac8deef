//! Reads the synced records of a running log and verifies their checksums. A node otherwise reads its log only at the
//! next start, when the messages are no longer in memory.

use std::io;

use warren_platform::fs::File;

use super::{
    scan::Scan,
    segment::{SEGMENT_HEADER_LEN, SegmentHeader, segment_path},
    segment_table::SegmentTable,
};
use crate::error::StorageError;

/// Bytes that one step verifies. A larger record is read completely.
const STEP_BYTES: u64 = 1 << 20;

/// The progress of one pass through a log. The default value is its beginning.
#[derive(Debug, Default)]
pub struct LogScrub {
    segment: u64,
    /// Offset of the next record, or 0 for the header of the segment.
    offset: u64,
    /// The pass ends at the place where the log ended when it began. Otherwise a busy log would never let it end.
    end: Option<(u64, u64)>,
}

impl LogScrub {
    /// See [`super::LogHandle::scrub`].
    pub(super) fn step(&mut self, table: &SegmentTable) -> Result<Option<u64>, StorageError> {
        let synced = table.marks.synced();
        let last = *self.end.get_or_insert_with(|| synced.position());
        let Some((number, end)) = table.segment_from(self.segment).filter(|(number, _)| *number <= last.0)
        else {
            return Ok(None);
        };
        let end = if number == last.0 { last.1 } else { end };
        let from = if number == self.segment { self.offset } else { 0 };
        let header = SegmentHeader { number, salt: synced.salt, previous_end: 0 };
        let is_known = table.record_index.is_damaged(number);
        let reached = if is_known { Ok(end) } else { verify(table, &header, from, end) };
        (self.segment, self.offset) = match reached {
            Ok(offset) if offset < end => (number, offset),
            _ => (number + 1, 0),
        };
        match reached {
            Ok(offset) if !is_known => Ok(Some(offset - from)),
            Err(error) if !error.is_damage() || table.record_index.note_damage(number) => Err(error),
            _ => Ok(Some(0)),
        }
    }
}

/// Verifies records from the offset `from` on, and returns the offset of the next one.
fn verify(table: &SegmentTable, header: &SegmentHeader, from: u64, end: u64) -> Result<u64, StorageError> {
    let path = segment_path(&table.dir, header.number);
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => StorageError::MissingSegment { path: path.clone() },
        io::ErrorKind::UnexpectedEof => {
            StorageError::corrupt(&path, from, "the file ends before its records")
        }
        _ => StorageError::read(&path, from)(error),
    };
    let file = File::open(&path).map_err(failed)?;
    forget_cached(&file, from);
    if from == 0 {
        SegmentHeader::read_from(&file, &path, header.number)?;
    }
    let mut scan = Scan::new(&file, header.seed(), end);
    let mut at = from.max(SEGMENT_HEADER_LEN);
    while at < end.min(from + STEP_BYTES) {
        let Some((record, _)) = scan.record(at).map_err(failed)? else {
            return Err(StorageError::corrupt(&path, at, super::recover::DAMAGED_RECORD));
        };
        at += record.size();
    }
    Ok(at)
}

/// Makes the next step read from the disk. The page cache may have a good copy of a damaged sector.
fn forget_cached(file: &File, offset: u64) {
    // If this fails, damage is found after the system has dropped the pages by itself.
    warren_platform::fs::forget_cached(file, offset, 2 * STEP_BYTES);
}
