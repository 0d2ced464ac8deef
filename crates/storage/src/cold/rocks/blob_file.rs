//! Reads RocksDB's blob files without RocksDB, which forgets them when it repairs a store.
//!
//! Little endian, from RocksDB's `blob_log_format.h`. All checksums are masked CRC32C:
//!
//! ```text
//! file:    magic u32 | version u32 | column family u32 | flags u8 | compression u8 | 2 x u64 | records
//! record:  key length u64 | value length u64 | expiration u64 | checksum of this u32 | checksum of the rest u32
//!          key | value
//! ```

use std::{fs::File, path::Path};

use crc32c::crc32c;

use crate::{error::StorageError, unreadable::read_all_around};

const HEADER_BYTES: usize = 30;
const RECORD_HEADER_BYTES: usize = 32;
/// Length of the key of a chunk.
const KEY_BYTES: u64 = 16;

/// Receives the key and value of a record.
type RecordHandler<'h> = &'h mut dyn FnMut(&[u8], &[u8]) -> Result<(), StorageError>;

/// Passes the key and value of each undamaged record to `handle`, in the order of writing.
pub(super) fn read_records(path: &Path, handle: RecordHandler<'_>) -> Result<(), StorageError> {
    let file = File::open(path).and_then(|file| read_all_around(&file));
    let file = file.map_err(StorageError::io("read", path))?;
    // The header of the file says nothing that differs between our files, so damage to it costs no record.
    let mut rest = file.get(HEADER_BYTES..).unwrap_or_default();
    while let Some((_, after_first_byte)) = rest.split_first() {
        // After a damaged record header the next record can begin anywhere. The footer is no record either.
        let Some((record, next)) = Record::next(rest) else {
            rest = after_first_byte;
            continue;
        };
        rest = next;
        if record.is_intact {
            handle(record.key, record.value)?;
        }
    }
    Ok(())
}

struct Record<'f> {
    key: &'f [u8],
    value: &'f [u8],
    /// Key and value match their checksum.
    is_intact: bool,
}

impl<'f> Record<'f> {
    fn next(file: &'f [u8]) -> Option<(Self, &'f [u8])> {
        let (header, rest) = file.split_at_checked(RECORD_HEADER_BYTES)?;
        if !header.starts_with(&KEY_BYTES.to_le_bytes()) || u32_at(header, 24)? != masked_crc(&header[..24]) {
            return None;
        }
        let length_at =
            |at: usize| usize::try_from(u64::from_le_bytes(*header.get(at..)?.first_chunk()?)).ok();
        let (key_length, value_length) = (length_at(0)?, length_at(8)?);
        let (content, rest) = rest.split_at_checked(key_length.checked_add(value_length)?)?;
        let (key, value) = content.split_at(key_length);
        Some((Self { key, value, is_intact: u32_at(header, 28)? == masked_crc(content) }, rest))
    }
}

fn masked_crc(bytes: &[u8]) -> u32 {
    crc32c(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::cold::{ColdBatch, ColdOptions, ColdStore, compression::decompress, rocks::Rocks};

    #[test]
    fn blobs_written_by_rocksdb_are_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let rocks = Rocks::open(dir.path(), &ColdOptions::default()).unwrap();
        let store = ColdStore::with_engine(rocks, dir.path()).unwrap();
        let mut state = 1u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        };
        let noise: Vec<_> = (0..100_000).map(|_| random()).collect();
        let mixed = [&noise[..5000], &[7; 70_000], &noise[..9000], b"the end"].concat();
        let chunks = [noise.clone(), mixed, noise[..20_000].to_vec(), noise[20_000..].to_vec()];
        let mut batch = ColdBatch::new();
        (0..).zip(&chunks).for_each(|(first, chunk)| batch.put_chunk(1, first, b"descriptor", chunk));
        store.write(batch).unwrap();
        store.flush().unwrap();
        let files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
        let path =
            files.into_iter().find(|path| path.extension().is_some_and(|kind| kind == "blob")).unwrap();
        let mut found = Vec::new();
        let mut read = |path: &Path| {
            found.clear();
            read_records(path, &mut |key, value| {
                let (chunk, first) = (decompress(value.to_vec()).unwrap(), key[15]);
                assert!(chunk == chunks[usize::from(first)]);
                found.push(first);
                Ok(())
            })
            .unwrap();
            found.clone()
        };
        assert_eq!(read(&path), [0, 1, 2, 3]);
        let mut damaged = fs::read(&path).unwrap();
        let last = damaged.len() - 100;
        damaged[last] ^= 1;
        fs::write(&path, &damaged).unwrap();
        assert_eq!(read(&path), [0, 1, 2]);
        // The headers of the file and of its first record.
        damaged[..512].fill(0);
        fs::write(&path, damaged).unwrap();
        assert_eq!(read(&path), [1, 2]);
    }
}
