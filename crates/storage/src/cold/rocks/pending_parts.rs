//! The file `PENDING` of a rebuilt store: the parts of chunks that are still in the blob files of the damaged one.
//!
//! Blob files hold almost all data of a store. If a salvage copied them before it deleted any, one flipped bit would keep
//! a node down whose disk is more than half full. So the new store takes over as soon as it has the rows, and the blob
//! files move into it one at a time. While this file exists, the store cannot be opened, and the next salvage continues
//! with the remaining blob files.
//!
//! ```text
//! file:  rows are outdated u8 | rows of groups are outdated u8 | parts
//! part:  key, 16 bytes | CRC32C of the value u32, little endian
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;

use crc32c::crc32c;

use warren_platform::private::{Existing, open_private};

use super::salvage::{files, put_part};
use super::{Rocks, blob_file};
use crate::cold::{ColdBatch, ColdLosses, ColdOptions, ColdStore};
use crate::{directory::sync_dir, error::StorageError};

const FILE: &str = "PENDING";
const KEY_BYTES: usize = 16;

#[derive(Default)]
pub(super) struct PendingParts {
    /// The checksums tell the current value of a part from older ones, which blob files keep too.
    checksums: BTreeMap<[u8; KEY_BYTES], u32>,
    /// The findings of the salvage, which one that continues it must report.
    losses: ColdLosses,
}

impl PendingParts {
    pub(super) fn exist(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    pub(super) fn insert(&mut self, key: &[u8], part: &[u8]) {
        self.checksums.extend(key.first_chunk().map(|key| (*key, crc32c(part))));
    }

    /// Moves the parts from the blob files in `damaged_dir` to the store in `dir`. A file is deleted as soon as its parts
    /// are durable there. Files without such a part stay, because lost rows may have described their messages.
    pub(super) fn move_parts(
        &self,
        damaged_dir: &Path,
        dir: &Path,
        options: &ColdOptions,
    ) -> Result<(), StorageError> {
        let new = ColdStore::with_engine(Rocks::open(dir, options)?, dir)?;
        // An operator may have deleted the folder after an interruption.
        let blob_files = if damaged_dir.exists() { files(damaged_dir, "blob")? } else { Vec::new() };
        for path in blob_files {
            let (mut batch, mut has_parts) = (ColdBatch::new(), false);
            blob_file::read_records(&path, &mut |key, part| {
                if self.checksums.get(key).is_none_or(|checksum| *checksum != crc32c(part)) {
                    return Ok(());
                }
                has_parts = true;
                put_part(&new, &mut batch, options, key, part)
            })?;
            if has_parts {
                new.write(batch)?;
                new.flush()?;
                fs::remove_file(&path).map_err(StorageError::io("remove", &path))?;
            }
        }
        Ok(())
    }

    pub(super) fn into_losses(self) -> ColdLosses {
        self.losses
    }

    pub(super) fn write(
        self,
        dir: &Path,
        is_outdated: bool,
        are_group_rows_outdated: bool,
    ) -> Result<(), StorageError> {
        let mut bytes = vec![u8::from(is_outdated), u8::from(are_group_rows_outdated)];
        for (key, checksum) in self.checksums {
            bytes.extend(key.into_iter().chain(checksum.to_le_bytes()));
        }
        let path = dir.join(FILE);
        let written = open_private(&path, Existing::Truncate)
            .and_then(|mut file| file.write_all(&bytes).and_then(|()| file.sync_all()));
        written.map_err(StorageError::io("write", &path))?;
        sync_dir(dir)
    }

    pub(super) fn read(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join(FILE);
        let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
        let ([rows, group_rows], parts) = bytes.split_first_chunk().unwrap_or((&[1, 1], &[]));
        let decode = |part: &[u8]| Some((*part.first_chunk()?, u32::from_le_bytes(*part.last_chunk()?)));
        Ok(Self {
            checksums: parts.chunks(KEY_BYTES + 4).filter_map(decode).collect(),
            losses: ColdLosses {
                is_outdated: *rows != 0,
                are_group_rows_outdated: *group_rows != 0,
                ..ColdLosses::default()
            },
        })
    }

    pub(super) fn remove(dir: &Path) -> Result<(), StorageError> {
        fs::remove_file(dir.join(FILE)).map_err(StorageError::io("remove", dir.join(FILE)))?;
        sync_dir(dir)
    }
}
