//! The files that commands write. They contain messages or passwords, so only their owner can read them.
//!
//! A file is written under a new name, and gets its own only when it is complete and on disk. So a failure does not
//! destroy the previous file, and a user who could open that one cannot read the new content through it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use warren_platform::private::{Existing, open_private};

/// A file that is being written. Dropping it without [`Self::complete`] deletes it.
pub(super) struct PrivateFile {
    file: File,
    /// The present path and the final one. A device or a named pipe is written directly.
    paths: Option<(PathBuf, PathBuf)>,
}

impl PrivateFile {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        // In a folder such as `/tmp`, another user could read from a pipe, or let a link choose the file to replace.
        let is_foreign = |owner| owner != 0 && owner != rustix::process::geteuid().as_raw();
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file() && is_foreign(found.uid())) {
            return Err(io::Error::other(
                "it is not a regular file and belongs to another user: choose another name",
            ));
        }
        if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            return Ok(Self { file: File::options().write(true).open(path)?, paths: None });
        }
        let target = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let mut partial = target.clone().into_os_string();
        partial.push(format!(".{:08x}.partial", getrandom::u32().map_err(io::Error::other)?));
        Ok(Self { file: open_private(&partial, Existing::Refuse)?, paths: Some((partial.into(), target)) })
    }

    /// Creates or replaces a file with this content.
    pub(super) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
        let file = Self::create(path)?;
        file.writer()?.write_all(content)?;
        file.complete()
    }

    pub(super) fn writer(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Makes this user the owner, if the process and the file system allow it. A device or a pipe keeps its owner.
    pub(super) fn offer_to(&self, user: u32) {
        if self.paths.is_some() {
            let _ = std::os::unix::fs::fchown(&self.file, Some(user), None);
        }
    }

    pub(super) fn complete(self) -> io::Result<()> {
        let Some((partial, target)) = &self.paths else { return Ok(()) };
        self.file.sync_all()?;
        fs::rename(partial, target)?;
        target.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
    }
}

impl Drop for PrivateFile {
    fn drop(&mut self) {
        // The path no longer exists after `complete`.
        let _ = self.paths.as_ref().map(|(partial, _)| fs::remove_file(partial));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_file_that_others_could_read_is_replaced_also_behind_a_link() {
        let dir = std::env::temp_dir().join(format!("warren-private-{}", getrandom::u64().unwrap()));
        let (file, link) = (dir.join("file"), dir.join("link"));
        fs::create_dir(&dir).unwrap();
        symlink(&file, &link).unwrap();
        for path in [&file, &link] {
            fs::write(&file, "old").unwrap();
            fs::set_permissions(&file, PermissionsExt::from_mode(0o666)).unwrap();
            let opened_before = File::open(&file).unwrap();
            PrivateFile::write(path, b"secret").unwrap();
            assert_eq!(io::read_to_string(opened_before).unwrap(), "old");
            assert_eq!(fs::read(&file).unwrap(), b"secret");
            assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        }
        fs::remove_dir_all(dir).unwrap();
    }
}
