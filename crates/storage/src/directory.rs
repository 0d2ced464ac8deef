//! The data directory: used by one process at a time, with a known format.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use warren_platform::fs::{self, Existing, File, TryLockError};

use super::error::StorageError;
use super::format_file::{FormatFile, newest_version};

/// An open data directory. It is unlocked when the value is dropped or the process ends.
#[derive(Debug)]
pub struct DirectoryLock {
    dir: PathBuf,
    lock: File,
    format: Arc<FormatFile>,
}

impl DirectoryLock {
    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Returns the file that says which releases may open the directory.
    pub fn format(&self) -> &Arc<FormatFile> {
        &self.format
    }

    /// Returns the directory for [`super::Log::recover`].
    pub fn log_dir(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns the directory for [`super::ColdStore::open`].
    pub fn cold_dir(&self) -> PathBuf {
        self.dir.join("cold")
    }
}

impl Drop for DirectoryLock {
    /// Unlocks explicitly. Closing the file is not enough, because a child process has a copy of the
    /// descriptor between fork and exec.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

/// Opens and locks the data directory. Creates it if it is missing.
///
/// # Errors
/// When another process uses the directory, it cannot be read or written, or it has an unknown format.
pub fn open_directory(dir: &Path) -> Result<DirectoryLock, StorageError> {
    create_dir(dir)?;
    let lock = lock(dir)?;
    let format = Arc::new(FormatFile::open(dir, newest_version())?);
    Ok(DirectoryLock { dir: dir.to_path_buf(), lock, format })
}

/// Creates a directory and its missing parents durably. Only their owner can read them, because they contain
/// messages and password hashes. That also holds for a directory that an operator has created before.
pub(super) fn create_dir(dir: &Path) -> Result<(), StorageError> {
    create_missing(dir).map(|()| fs::restrict_dir(dir))
}

fn create_missing(dir: &Path) -> Result<(), StorageError> {
    if is_dir(dir) {
        return Ok(());
    }
    let parent = parent_of(dir);
    create_missing(parent)?;
    match fs::create_private_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(StorageError::io("create directory", dir)(error))
        }
        _ => sync_dir(parent),
    }
}

pub(super) fn is_dir(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.is_dir())
}

/// Makes creations, renames and removals inside `dir` durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), StorageError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(StorageError::io("sync directory", dir))
}

/// Returns the paths of all entries in a directory.
pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.map_err(StorageError::io("list", dir))
}

fn parent_of(dir: &Path) -> &Path {
    match dir.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => dir,
    }
}

fn lock(dir: &Path) -> Result<File, StorageError> {
    let path = dir.join("LOCK");
    let file = fs::open_private(&path, Existing::Keep);
    let file = file.map_err(StorageError::io("open", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StorageError::Locked { dir: dir.to_path_buf() }),
        Err(TryLockError::Error(error)) => Err(StorageError::io("lock", path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn directory_is_created_locked_and_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("a/b");
        let lock = open_directory(&dir).unwrap();
        assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o077, 0, "only the owner has access");
        let refused = open_directory(&dir).unwrap_err();
        assert!(matches!(&refused, StorageError::Locked { dir: named } if *named == dir));
        assert!(refused.to_string().contains(dir.to_str().unwrap()));
        drop(lock);
        fs::create_dir(dir.join("log")).unwrap();
        open_directory(&dir).unwrap();
    }

    #[test]
    fn existing_files_and_directories_become_private_and_links_are_not_followed() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        let (lock, outside) = (dir.join("LOCK"), parent.path().join("outside"));
        fs::create_dir(&dir).unwrap();
        fs::write(&lock, "").unwrap();
        let paths = [parent.path(), &dir, &lock];
        paths.iter().for_each(|path| fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap());
        open_directory(&dir).unwrap();
        assert_eq!(paths.map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o077), [0o055, 0, 0]);
        fs::remove_file(&lock).unwrap();
        std::os::unix::fs::symlink(&outside, &lock).unwrap();
        assert!(open_directory(&dir).is_err() && !outside.exists());
    }

    #[test]
    fn copied_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let lock = open_directory(dir.path()).unwrap();
        let _copy = lock.lock.try_clone().unwrap();
        drop(lock);
        open_directory(dir.path()).unwrap();
    }
}
