//! Makes one sector of a file unreadable for a broker, without a special device or rights.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// The compiled `bad_sector.c`.
pub(crate) struct BadSectors(TempDir);

impl BadSectors {
    /// Compiles the library with the C compiler that the build needs too.
    pub(crate) fn compile() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("bad.c"), include_str!("bad_sector.c")).expect("a file");
        let arguments = ["-shared", "-fPIC", "-o", "bad.so", "bad.c", "-ldl"];
        let status = Command::new("cc").args(arguments).current_dir(dir.path()).status();
        assert!(status.expect("cc runs").success(), "bad_sector.c does not compile");
        Self(dir)
    }

    /// Returns the environment of a process that cannot read the sector at `offset` until the file is written.
    pub(crate) fn at(&self, file: &Path, offset: u64) -> Vec<(&'static str, String)> {
        let status = std::fs::metadata(file).expect("an existing file");
        vec![
            ("LD_PRELOAD", self.0.path().join("bad.so").display().to_string()),
            ("SECTOR_INODE", status.ino().to_string()),
            ("SECTOR_CHANGED_NS", status.mtime_nsec().to_string()),
            ("SECTOR_OFFSET", offset.to_string()),
        ]
    }
}
