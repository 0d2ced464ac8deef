//! Notices that a node may lack messages whose offsets consumers have seen, although its files are intact.
//!
//! That is so in a copy of the data directory, because the original may have run on, and after a crash with a relaxed
//! `storage.sync`. The file `OFFSETS` vouches for the opposite by containing the time of its own creation, which a copy does
//! not keep. Each start replaces it, so that it also notices a copy that is written over the original.

use std::io::{self, Write};
use std::path::Path;
use std::time::UNIX_EPOCH;

use warren_platform::fs::{self, Existing, File};
use warren_storage::StorageError;

const FILE: &str = "OFFSETS";

/// Whether streams may continue at their next offsets.
pub(super) fn are_known(data_dir: &Path) -> bool {
    let path = data_dir.join(FILE);
    fs::read_to_string(&path).is_ok_and(|text| text == creation_time(&path))
}

/// Makes [`are_known`] true for the next start.
pub(crate) fn set_known(data_dir: &Path) -> Result<(), StorageError> {
    let new = data_dir.join("OFFSETS.new");
    let write = || -> io::Result<()> {
        let mut file = fs::open_private(&new, Existing::Truncate)?;
        file.write_all(creation_time(&new).as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, data_dir.join(FILE))?;
        File::open(data_dir)?.sync_all()
    };
    // A full disk must not prevent the start, and a needless skip does no harm.
    write().or_else(|_| set_unknown(data_dir))
}

pub(super) fn set_unknown(data_dir: &Path) -> Result<(), StorageError> {
    let path = data_dir.join(FILE);
    let removed = if fs::is_present(&path) { fs::remove_file(&path) } else { Ok(()) };
    removed.and_then(|()| File::open(data_dir)?.sync_all()).map_err(|source| StorageError::Io {
        action: "remove",
        path,
        source,
    })
}

fn creation_time(path: &Path) -> String {
    let created = fs::metadata(path).and_then(|file| file.created()).unwrap_or(UNIX_EPOCH);
    format!("{}\n", created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos())
}
