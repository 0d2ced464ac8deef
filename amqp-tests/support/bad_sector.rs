//! Makes one sector of a file unreadable for a broker, without a special device or rights.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tempfile::TempDir;

/// The compiled `bad_sector.c`.
pub(crate) struct BadSectors(TempDir);

impl BadSectors {
    pub(crate) fn compile() -> Self {
        Self(super::preload::compile(include_str!("bad_sector.c")))
    }

    /// Returns the environment of a process that cannot read the sector at `offset` until the file is written.
    pub(crate) fn at(&self, file: &Path, offset: u64) -> Vec<(&'static str, String)> {
        let status = std::fs::metadata(file).expect("an existing file");
        vec![
            super::preload::variable(&self.0),
            ("SECTOR_INODE", status.ino().to_string()),
            ("SECTOR_CHANGED_NS", status.mtime_nsec().to_string()),
            ("SECTOR_OFFSET", offset.to_string()),
        ]
    }
}
