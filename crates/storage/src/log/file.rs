//! The write and sync operations of a segment file, behind a trait so that tests can make them fail.

use std::io::{self, ErrorKind, IoSlice, Write};

use warren_platform::fs::File;

use super::{SyncPolicy, direct_io::DirectFile};

/// A segment file that is written sequentially.
pub(super) trait LogFile: Send {
    /// Writes a part of `parts` after the bytes written before, like `Write::write_vectored`.
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize>;
    /// Makes all written bytes durable.
    fn sync(&mut self) -> io::Result<()>;
}

impl LogFile for File {
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.write_vectored(parts)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

/// Turns a file into a [`LogFile`]. The number is the current length of its content, where the file is
/// positioned.
pub(super) type FileWrapper = Box<dyn Fn(File, u64) -> io::Result<Box<dyn LogFile>> + Send>;

/// Uses direct I/O if each group is synced immediately and the file system supports it, otherwise the page
/// cache.
pub(super) fn file_wrapper(sync: SyncPolicy) -> FileWrapper {
    Box::new(move |file, at| {
        if sync != SyncPolicy::Always {
            return Ok(Box::new(file));
        }
        Ok(match DirectFile::open(file, at)? {
            Ok(direct) => Box::new(direct),
            Err(file) => Box::new(file),
        })
    })
}

/// Writes all of `parts`.
pub(super) fn write_all(file: &mut dyn LogFile, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
    IoSlice::advance_slices(&mut parts, 0);
    while !parts.is_empty() {
        match file.write(parts) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut parts, written),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
