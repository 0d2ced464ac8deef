//! A small file for facts that other files cannot prove about themselves, such as how many of them exist.
//!
//! Each value has its own disk sector and is overwritten in place, usually without a sync. If the process is
//! killed, the last value remains. After a power failure it may be an earlier one, so only store values that
//! stay true when more is written, such as "at least up to here".

use std::{
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use crc32c::crc32c_append;
use warren_platform::fs::{Existing, File, open_private};

use super::error::StorageError;

/// A disk writes a sector completely or not at all.
const SECTOR_BYTES: usize = 512;

/// An open state file.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    file: File,
}

impl StateFile {
    /// Opens the file, and creates it if it is missing.
    pub fn open(path: PathBuf) -> Result<Self, StorageError> {
        let file = open_private(&path, Existing::Keep);
        let file = file.map_err(StorageError::io("open", &path))?;
        Ok(Self { path, file })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the value in a sector, or `None` if it was never written or is damaged.
    pub fn read<const N: usize>(&self, sector: u32) -> Option<[u64; N]> {
        let mut bytes = vec![0; N * 8 + 4];
        self.file.read_exact_at(&mut bytes, offset_of(sector)).ok()?;
        let (numbers, crc) = bytes.split_at(N * 8);
        if crc != checksum(sector, numbers).to_le_bytes() {
            return None;
        }
        let mut value = [0; N];
        for (number, &bytes) in value.iter_mut().zip(numbers.as_chunks().0) {
            *number = u64::from_le_bytes(bytes);
        }
        Some(value)
    }

    /// Replaces the value in a sector. A killed process cannot lose it any more.
    pub fn write<const N: usize>(&self, sector: u32, value: [u64; N]) -> Result<(), StorageError> {
        let mut bytes = [0; SECTOR_BYTES];
        let written = N * 8 + 4;
        for (bytes, number) in bytes.as_chunks_mut().0.iter_mut().zip(value) {
            *bytes = number.to_le_bytes();
        }
        let crc = checksum(sector, &bytes[..N * 8]);
        bytes[N * 8..written].copy_from_slice(&crc.to_le_bytes());
        self.file
            .write_all_at(&bytes[..written], offset_of(sector))
            .map_err(StorageError::io("write", &self.path))
    }

    /// Makes all values durable.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.file.sync_data().map_err(StorageError::io("sync", &self.path))
    }
}

fn offset_of(sector: u32) -> u64 {
    u64::from(sector) * SECTOR_BYTES as u64
}

/// Differs for each sector, and never matches a sector of zeros.
fn checksum(sector: u32, bytes: &[u8]) -> u32 {
    crc32c_append(!sector, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_and_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("STATE");
        let state = StateFile::open(path.clone()).unwrap();
        assert_eq!((state.read::<3>(0), state.read::<1>(1)), (None, None));
        state.write(1, [7]).unwrap();
        assert_eq!((state.read::<3>(0), state.read(1)), (None, Some([7])));
        state.write(0, [1, u64::MAX, 3]).unwrap();
        state.write(0, [1, 2, 3]).unwrap();
        drop(state);
        let state = StateFile::open(path.clone()).unwrap();
        assert_eq!((state.read(0), state.read(1)), (Some([1, 2, 3]), Some([7])));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[9] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!((state.read::<3>(0), state.read(1)), (None, Some([7])));
    }
}
