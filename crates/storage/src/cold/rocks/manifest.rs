//! Detects a lost or truncated manifest, the file that lists the files of a RocksDB store.
//!
//! RocksDB opens an older version of the store if the end of the manifest is missing, without an error, and
//! deletes all files that the manifest does not list. Therefore its size is recorded and checked first.

use std::{
    fs::{self, File},
    path::Path,
};

use super::{salvage::files, unfinished::file_number};
use crate::{error::StorageError, state_file::StateFile};

pub(super) const STATE_FILE: &str = "STATE";
/// Sector with the number and size of the manifest.
const MANIFEST: u32 = 0;
/// Sector with the highest number of a table at that time.
const LAST_TABLE: u32 = 1;

/// Returns whether the directory has contained a store.
pub(super) fn has_store(dir: &Path) -> bool {
    dir.join("CURRENT").exists() || dir.join(STATE_FILE).exists()
}

/// Fails if the manifest is older or shorter than it was.
pub(super) fn check(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(STATE_FILE);
    if !path.exists() {
        return Ok(());
    }
    let [known_number, known_bytes] = StateFile::open(path)?.read(MANIFEST).unwrap_or_default();
    let damaged = |reason: &str| {
        let reason = format!("'{}' {reason}", dir.join("CURRENT").display());
        Err(StorageError::DamagedStore { reason })
    };
    match position(dir) {
        None => damaged("or the manifest that it names is missing or damaged"),
        Some((number, _)) if number < known_number => damaged("names an old manifest"),
        Some((number, bytes)) if number == known_number && bytes < known_bytes => {
            damaged(&format!("names a manifest that was truncated from {known_bytes} to {bytes} bytes"))
        }
        Some(_) => Ok(()),
    }
}

/// Returns number and size of the current manifest. They change whenever RocksDB adds or removes a file.
pub(super) fn position(dir: &Path) -> Option<(u64, u64)> {
    current(dir).and_then(|(number, manifest)| Some((number, manifest.metadata().ok()?.len())))
}

/// Records the current manifest in the state file.
pub(super) fn record(dir: &Path, state_file: &StateFile) -> Result<(), StorageError> {
    // RocksDB may replace the manifest at any time. The next call records the new one.
    let Some((number, manifest)) = current(dir) else { return Ok(()) };
    let bytes = manifest.metadata().map_err(StorageError::io("read the manifest in", dir))?.len();
    // RocksDB may just be writing to it. After a power failure it must not be shorter than recorded.
    manifest.sync_data().map_err(StorageError::io("sync the manifest in", dir))?;
    let last_table = files(dir, "sst")?.iter().filter_map(|table| file_number(table)).max();
    state_file.write(LAST_TABLE, [last_table.unwrap_or(0), 0])?;
    state_file.write(MANIFEST, [number, bytes])
}

/// Returns the highest number of a table at the last [`record`]. Only later tables can belong to an interrupted flush.
pub(super) fn last_table(dir: &Path) -> Option<u64> {
    StateFile::open(dir.join(STATE_FILE)).ok()?.read(LAST_TABLE).map(|[number, _]| number)
}

/// Returns the number of the current manifest, and its file.
fn current(dir: &Path) -> Option<(u64, File)> {
    let name = fs::read_to_string(dir.join("CURRENT")).ok()?;
    let name = name.strip_suffix('\n')?;
    let number = name.strip_prefix("MANIFEST-")?.parse().ok()?;
    Some((number, File::open(dir.join(name)).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cold::{ColdBatch, ColdOptions, ColdStore};

    /// After a power failure, the state file can be older than the manifest.
    #[test]
    fn an_old_torn_or_missing_state_file_does_not_prevent_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ColdStore::open(dir.path(), &ColdOptions::default()).unwrap();
        drop(open());
        let path = dir.path().join(STATE_FILE);
        let old = fs::read(&path).unwrap();
        let store = open();
        let mut batch = ColdBatch::new();
        batch.put_queue(1, b"row");
        store.write(batch).unwrap();
        store.flush().unwrap();
        drop(store);
        for state in [Some(old), Some(vec![1; 600]), Some(Vec::new()), None] {
            match state {
                Some(state) => fs::write(&path, state).unwrap(),
                None => fs::remove_file(&path).unwrap(),
            }
            assert_eq!(open().queue_row(1).unwrap().as_deref(), Some(&b"row"[..]));
        }
    }
}
