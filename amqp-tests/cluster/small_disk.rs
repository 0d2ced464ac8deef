//! A small disk in memory that can be filled.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// Enough for a short test, including preallocated files.
const SIZE_BYTES: usize = 400 << 20;

pub(super) struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Returns `None` and prints a note if nothing can be mounted.
    pub(super) fn new() -> Option<Self> {
        let dir = TempDir::with_prefix("warren-disk-").expect("a temporary directory");
        let size = format!("size={SIZE_BYTES}");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "warren-test"]).arg(dir.path()).output();
        if mounted.is_ok_and(|mounted| mounted.status.success()) {
            return Some(Self { dir });
        }
        crate::support::skip::skip("it needs permission to mount a disk");
        None
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Uses up all free space.
    pub(super) fn fill(&self) {
        let mut ballast = File::create(self.dir.path().join("ballast")).expect("a file");
        let zeros = vec![0; 64 * 1024];
        while ballast.write_all(&zeros).is_ok() {}
    }

    /// Uses up half of the space.
    pub(super) fn fill_half(&self) {
        fs::write(self.dir.path().join("ballast"), vec![1; SIZE_BYTES / 2]).expect("there is space");
    }

    /// Deletes all files.
    pub(super) fn clear(&self) {
        for entry in fs::read_dir(self.path()).expect("a mounted disk") {
            let path = entry.expect("a file").path();
            fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).expect("it can be deleted");
        }
    }

    pub(super) fn make_room(&self) {
        fs::remove_file(self.dir.path().join("ballast")).expect("the ballast is there");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.dir.path()).output();
    }
}
