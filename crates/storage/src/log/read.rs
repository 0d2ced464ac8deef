//! Reads all records of a log while it is being written, and changes nothing.

use std::path::Path;

use warren_platform::fs::File;

use super::{
    Entry, Log,
    record::Form,
    scan::{OriginalBody, Scan},
    segment::{SEGMENT_HEADER_LEN, SegmentFiles, SegmentHeader, segment_path},
};
use crate::error::StorageError;

impl Log {
    /// Visits the records of a running log in order. No segment may be released meanwhile.
    ///
    /// The newest segment has no known end, so it is read up to its first invalid record. The caller must check that it
    /// has got the records that it needs from there.
    ///
    /// # Errors
    /// When an earlier segment is damaged, a file cannot be read, or `visit` fails.
    pub fn read_running(
        dir: &Path,
        visit: &mut dyn FnMut(Entry<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let header_of = |number: &u64| SegmentHeader::read(&segment_path(dir, *number), *number);
        let headers =
            SegmentFiles::list(dir)?.segments.iter().map(header_of).collect::<Result<Vec<_>, _>>()?;
        for (position, header) in headers.iter().enumerate() {
            let path = segment_path(dir, header.number);
            let unreadable = |error| StorageError::io("read", &path)(error);
            let damaged =
                |at| StorageError::corrupt(&path, at, "a synced record does not match its checksum");
            let file = File::open(&path).map_err(unreadable)?;
            let end = headers.get(position + 1).map(|next| next.previous_end);
            let size = file.metadata().map_err(unreadable)?.len();
            let mut scan = Scan::new(&file, header.seed(), end.unwrap_or(size));
            let (mut at, mut original) = (SEGMENT_HEADER_LEN, OriginalBody::default());
            while let Some((record, payload)) = scan.record(at).map_err(unreadable)? {
                if record.form == Form::Reference {
                    let payload = payload.to_vec();
                    let parts = original.read(&mut scan, &payload).map_err(unreadable)?;
                    let (head, body) = parts.ok_or_else(|| damaged(at))?;
                    visit(record.entry(head, Some(body)))?;
                } else if record.form == Form::Whole {
                    visit(record.entry(payload, None))?;
                }
                at += record.size();
            }
            if end.is_some_and(|end| at < end) {
                return Err(damaged(at));
            }
        }
        Ok(())
    }
}
