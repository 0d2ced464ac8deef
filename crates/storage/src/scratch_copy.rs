//! A cheap, temporary copy of a data directory, on which a salvage can run without changing the original.
//!
//! The large files are never written again, only renamed or removed. The copy has symbolic links to them, so it needs
//! little space, and the original may be on another file system or a read-only one. The few files that a start
//! overwrites are real copies.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use warren_platform::private::{Existing, open_private};

use crate::{
    directory::{create_dir, list},
    error::StorageError,
    unreadable::read_around,
};

const COPY_BYTES: usize = 1 << 20;

/// The copy. It is removed when the value is dropped.
#[derive(Debug)]
pub struct ScratchCopy {
    dir: PathBuf,
    original: PathBuf,
    /// Keeps a node from starting with the original.
    _lock: Option<File>,
}

impl ScratchCopy {
    /// Copies the data directory `original` into a new directory inside `parent`.
    ///
    /// # Errors
    /// When a node uses the original, it cannot be read, or the copy cannot be written.
    pub fn create(original: &Path, parent: &Path) -> Result<Self, StorageError> {
        let original = original.canonicalize().map_err(StorageError::io("open", original))?;
        let lock = File::open(original.join("LOCK")).ok();
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(StorageError::Locked { dir: original });
        }
        let random = warren_platform::random::u64().map_err(io::Error::other);
        let random = random.map_err(StorageError::io("generate a name in", parent))?;
        let copy = Self { dir: parent.join(format!("warren-check-{random:016x}")), original, _lock: lock };
        create_dir(&copy.dir)?;
        for path in list(&copy.original)? {
            let target = copy.dir.join(name_of(&path));
            match name_of(&path) {
                name if name.starts_with("FORMAT") => copy_file(&path, &target)?,
                "log" => copy_log(&path, &target)?,
                // An interrupted salvage needs the last two.
                "cold" | "cold.damaged" | "cold.salvage" => copy_store(&path, &target)?,
                _ => {}
            }
        }
        Ok(copy)
    }

    /// Returns the path of the copy.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Replaces the paths of the copy in a text by those of the original.
    #[must_use]
    pub fn with_original_paths(&self, text: &str) -> String {
        text.replace(&*self.dir.to_string_lossy(), &self.original.to_string_lossy())
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        // This removes links and does not follow them. If it fails, the files are still temporary ones.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// A start cuts off the last segment. It overwrites spare segments, which have no records and are left out.
fn copy_log(from: &Path, to: &Path) -> Result<(), StorageError> {
    create_dir(to)?;
    let paths = list(from)?;
    let is_segment = |path: &&PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let last = paths.iter().filter(is_segment).max();
    for path in &paths {
        let target = to.join(name_of(path));
        if Some(path) == last || name_of(path) == "STATE" {
            copy_file(path, &target)?;
        } else if is_segment(&path) {
            link(path, &target)?;
        }
    }
    Ok(())
}

/// RocksDB creates the files that are left out, such as its lock and its own log.
fn copy_store(from: &Path, to: &Path) -> Result<(), StorageError> {
    create_dir(to)?;
    for entry in fs::read_dir(from).map_err(StorageError::io("list", from))? {
        let path = entry.map_err(StorageError::io("list", from))?.path();
        let (name, extension) = (name_of(&path), path.extension().and_then(|extension| extension.to_str()));
        if matches!(extension, Some("sst" | "blob" | "chunk"))
            || matches!(name, "CURRENT" | "PENDING")
            || name.starts_with("MANIFEST-")
        {
            link(&path, &to.join(name))?;
        } else if matches!(name, "STATE" | "OUTDATED") {
            copy_file(&path, &to.join(name))?;
        } else if name == "large" || name == "cold" {
            copy_store(&path, &to.join(name))?;
        }
    }
    Ok(())
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn link(original: &Path, link: &Path) -> Result<(), StorageError> {
    symlink(original, link).map_err(StorageError::io("create", link))
}

/// Unreadable sectors become zeros, which is how a start reads them too.
fn copy_file(from: &Path, to: &Path) -> Result<(), StorageError> {
    let copy = || {
        let (source, mut target) = (File::open(from)?, open_private(to, Existing::Refuse)?);
        let (len, mut buffer) = (source.metadata()?.len(), vec![0; COPY_BYTES]);
        for offset in (0..len).step_by(COPY_BYTES) {
            let block = &mut buffer[..usize::try_from(len - offset).unwrap_or(COPY_BYTES).min(COPY_BYTES)];
            read_around(&source, block, offset)?;
            target.write_all(block)?;
        }
        Ok(())
    };
    copy().map_err(StorageError::io("make a temporary copy of", from))
}
