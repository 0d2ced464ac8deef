//! Reads from a disk that may have unreadable sectors.
//!
//! A disk that cannot return a sector fails the read with `EIO`, and a file system with checksums of its own does the
//! same. For Warren this is damage like a wrong checksum: the bytes of that sector are gone, and all others are still
//! good. A read of one megabyte fails as a whole, though. [`read_around`] therefore repeats it sector by sector and
//! returns zeros for the lost ones. The checksums then reject exactly the records that have lost bytes.

use std::{io, os::unix::fs::FileExt};

use rustix::io::Errno;

const SECTOR_BYTES: usize = 512;

/// The errors with which systems report lost data. Linux file systems use the last two for their own checksums.
pub(crate) const LOST_DATA_ERRORS: &[Errno] = &[
    Errno::IO,
    Errno::BADMSG,
    #[cfg(target_os = "linux")]
    Errno::UCLEAN,
];

/// Whether a read has failed because the data is lost, and not for a reason such as missing rights or memory.
pub(crate) fn is_lost_data(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| LOST_DATA_ERRORS.contains(&errno))
}

/// Fills `buffer` from `offset` on, with zeros for unreadable sectors.
pub(crate) fn read_around(file: &impl FileExt, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    match file.read_exact_at(buffer, offset) {
        Err(error) if is_lost_data(&error) => {}
        read => return read,
    }
    let (mut rest, mut offset) = (buffer, offset);
    while !rest.is_empty() {
        let in_sector = usize::try_from(offset % SECTOR_BYTES as u64).unwrap_or(0);
        let (sector, after) = rest.split_at_mut(rest.len().min(SECTOR_BYTES - in_sector));
        match file.read_exact_at(sector, offset) {
            Err(error) if is_lost_data(&error) => sector.fill(0),
            read => read?,
        }
        offset += sector.len() as u64;
        rest = after;
    }
    Ok(())
}

/// Returns the content of a file, with zeros for unreadable sectors.
#[cfg(feature = "rocksdb")]
pub(crate) fn read_all_around(file: &std::fs::File) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.metadata()?.len()).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let mut bytes = vec![0; len];
    read_around(file, &mut bytes, 0).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file of ones whose second sector fails with this error.
    struct BadDisk(Errno);

    impl FileExt for BadDisk {
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            if offset < 1024 && offset + buffer.len() as u64 > 512 {
                return Err(self.0.into());
            }
            buffer.fill(1);
            Ok(buffer.len())
        }

        fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn only_the_unreadable_sector_is_lost() {
        let mut buffer = [7; 1500];
        read_around(&BadDisk(Errno::IO), &mut buffer, 500).unwrap();
        assert_eq!(buffer[..], [&[1; 12][..], &[0; 512], &[1; 976]].concat());
    }

    #[test]
    fn other_errors_are_not_damage() {
        assert!(read_around(&BadDisk(Errno::NOMEM), &mut [0; 1500], 0).is_err());
    }
}
