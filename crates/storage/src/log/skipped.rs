//! Makes the losses of a salvage permanent.
//!
//! A sector that cannot be read at one start may be readable at the next, for instance after a fault of a cable or of
//! network storage. The run in between has continued after the last record that it could read, and so has used the
//! indexes of the skipped records again. If these came back, the log would have two different records with one index,
//! and the node could not start. Therefore the writer overwrites them with zeros before it appends its first record.
//!
//! Recovery itself leaves them alone: the start may still be refused, and the next attempt may then find them intact.

use std::{io, ops::Range, os::unix::fs::FileExt, path::Path};

use warren_platform::fs::File;

use super::segment::segment_path;

/// Size of one write. Writes are aligned to it where possible: to write a part of a page, the kernel first reads the
/// page, and that fails on an unreadable sector.
const BLOCK_BYTES: u64 = 1 << 16;

/// The parts of a log that a salvage has skipped: numbers of segments, and offsets in them.
#[derive(Debug, Default)]
pub(super) struct SkippedParts(Vec<(u64, Range<u64>)>);

impl SkippedParts {
    pub(super) fn add(&mut self, segment: u64, offsets: Range<u64>) {
        self.0.push((segment, offsets));
    }

    /// Overwrites the skipped parts of the log in `dir` with zeros. A failure is only a warning: otherwise one sector
    /// that can neither be read nor written would prevent every start.
    pub(super) fn erase(self, dir: &Path) {
        for parts in self.0.chunk_by(|(first, _), (second, _)| first == second) {
            let path = segment_path(dir, parts[0].0);
            match write_zeros(&path, parts.iter().map(|(_, offsets)| offsets.clone())) {
                Ok(()) => {}
                // A segment without an intact record is released at once.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(
                    "salvage: cannot overwrite the damaged records in '{}': {error}; replace the disk",
                    path.display()
                ),
            }
        }
    }
}

fn write_zeros(path: &Path, parts: impl Iterator<Item = Range<u64>>) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    for Range { mut start, end } in parts {
        while start < end {
            let len = (end - start).min(BLOCK_BYTES - start % BLOCK_BYTES);
            file.write_all_at(&vec![0; usize::try_from(len).map_err(io::Error::other)?], start)?;
            start += len;
        }
    }
    file.sync_all()
}
