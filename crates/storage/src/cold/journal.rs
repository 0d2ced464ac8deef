//! The cold store of the simulation, which cannot run RocksDB: rows in memory, and a file to which each flush appends the
//! batches since the last one. It makes the same promise. A crash leaves a prefix of the batches, each of them complete,
//! and at least those that were flushed.
//!
//! Damage to this file is not simulated, because the remedy depends on the files of RocksDB.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use warren_platform::fs::{self, Existing, File};
use warren_platform::{random, sometimes};

use super::MemoryFiles;
use super::batch::{BatchOperation, ColdBatch, Family};
use super::engine::{ColdRows, Engine, KeyRange, View};
use crate::directory::{create_dir, sync_dir};
use crate::{error::StorageError, lock};

const FILE: &str = "JOURNAL";
/// RocksDB also flushes by itself, when its buffers are full.
const WRITES_PER_FLUSH: u32 = 4;

const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;

pub(super) struct Journal {
    rows: Arc<MemoryFiles>,
    path: PathBuf,
    file: File,
    /// The length of the file, and the encoded operations that are not in it yet.
    tail: Mutex<(u64, Vec<u8>)>,
}

impl Journal {
    pub(super) fn exists(dir: &Path) -> bool {
        fs::is_present(dir.join(FILE))
    }

    pub(super) fn open(dir: &Path) -> Result<Self, StorageError> {
        create_dir(dir)?;
        let path = dir.join(FILE);
        let file = fs::open_private(&path, Existing::Keep);
        let file = file.map_err(StorageError::io("open", &path))?;
        let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
        let (rows, mut rest) = (Arc::<MemoryFiles>::default(), bytes.as_slice());
        while let Some(operations) = take_record(&mut rest) {
            replay(&rows, operations);
        }
        let len = (bytes.len() - rest.len()) as u64;
        file.set_len(len).and_then(|()| file.sync_all()).map_err(StorageError::io("cut", &path))?;
        sync_dir(dir)?;
        Ok(Self { rows, path, file, tail: Mutex::new((len, Vec::new())) })
    }
}

impl Engine for Journal {
    fn write(&self, batch: &ColdBatch) -> Result<(), StorageError> {
        let mut tail = lock(&self.tail);
        for (family, operation) in batch.operations() {
            let (kind, first, second) = match operation {
                BatchOperation::Put(key, value) => (PUT, key, value.concat()),
                BatchOperation::Delete(key) => (DELETE, key, Vec::new()),
                BatchOperation::DeleteRange(from, to) => (DELETE_RANGE, from, to.to_vec()),
            };
            [&[family as u8, kind][..], first, &second].into_iter().for_each(|part| put(&mut tail.1, part));
            self.rows.apply_directly(family, operation);
        }
        drop(tail);
        if random::u32().is_ok_and(|number| number.is_multiple_of(WRITES_PER_FLUSH)) {
            self.flush()?;
            sometimes!("the cold store has flushed by itself");
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        let (len, operations) = &mut *lock(&self.tail);
        if operations.is_empty() {
            return Ok(());
        }
        let mut record = Vec::new();
        put(&mut record, &crc32c::crc32c(operations).to_le_bytes());
        put(&mut record, operations);
        let written = self.file.write_all_at(&record, *len).and_then(|()| self.file.sync_data());
        written.map_err(StorageError::io("write", &self.path))?;
        *len += record.len() as u64;
        operations.clear();
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.rows.get(family, key)
    }

    fn snapshot(&self) -> Box<dyn View + Send + '_> {
        self.rows.snapshot()
    }

    fn verify_rows(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

impl Drop for Journal {
    /// RocksDB flushes when it is closed. After a crash, the disk refuses that.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = self.flush();
        }
    }
}

impl View for Journal {
    fn rows(&self, family: Family, range: KeyRange) -> ColdRows<'_> {
        self.rows.rows(family, range)
    }
}

fn put(into: &mut Vec<u8>, part: &[u8]) {
    into.extend((part.len() as u64).to_le_bytes());
    into.extend(part);
}

fn take<'b>(from: &mut &'b [u8]) -> Option<&'b [u8]> {
    let (len, rest) = from.split_first_chunk()?;
    let (part, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)?;
    *from = rest;
    Some(part)
}

/// Returns the operations of the next flush, unless a crash has interrupted it.
fn take_record<'b>(from: &mut &'b [u8]) -> Option<&'b [u8]> {
    let mut rest = *from;
    let (checksum, operations) = (take(&mut rest)?, take(&mut rest)?);
    (checksum == crc32c::crc32c(operations).to_le_bytes()).then(|| {
        *from = rest;
        operations
    })
}

fn replay(rows: &MemoryFiles, mut operations: &[u8]) {
    while let (Some(&[family, kind]), Some(first), Some(second)) =
        (take(&mut operations), take(&mut operations), take(&mut operations))
    {
        let operation = match kind {
            PUT => BatchOperation::Put(first, [second, &[]]),
            DELETE => BatchOperation::Delete(first),
            _ => BatchOperation::DeleteRange(first, second),
        };
        rows.apply_directly(Family::ALL[usize::from(family)], operation);
    }
}
