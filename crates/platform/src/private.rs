//! Creates files and directories that only their owner can use, on the real machine.
//!
//! Whatever Warren writes may contain messages or passwords, so every file comes from [`open_private`]; `crates/tidy`
//! refuses the other ways. The node and the store use these functions through [`crate::fs`], the command line directly.

use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// The permissions of the group and of other users.
const OTHERS: u32 = 0o077;
/// Marks a directory that several users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// The treatment of a file that exists already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    Keep,
    Truncate,
    /// For directories in which other users can write: one of them could own the file, or have it open.
    Refuse,
}

/// Opens a file for reading and writing, and creates it with mode 0600 if it is missing. One that exists loses the
/// permissions of other users before anything is written. A symbolic link is an error.
pub fn open_private(path: impl AsRef<Path>, existing: Existing) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).mode(0o600).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options.create(true).create_new(existing == Existing::Refuse).truncate(existing == Existing::Truncate);
    let file = options.open(path)?;
    if let Some(permissions) = without_others(&file.metadata()?) {
        // Some file systems have no modes, and a volume may give access to its files only through their group.
        let _ = file.set_permissions(permissions);
    }
    Ok(file)
}

/// Creates a directory that only its owner can use.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Like [`create_private_dir`], also for the missing parents. A directory that exists is restricted.
pub fn create_private_dirs(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map(|()| restrict_dir(path))
}

/// Takes the permissions of other users from a directory, unless it is meant to be shared or belongs to another user,
/// as the root of a mounted volume often does. New files in it are private in either case.
pub fn restrict_dir(path: &Path) {
    let metadata = fs::metadata(path).ok().filter(|found| found.permissions().mode() & STICKY == 0);
    if let Some(permissions) = metadata.as_ref().and_then(without_others) {
        let _ = fs::set_permissions(path, permissions);
    }
}

/// Makes the files private that libraries create in this process. RocksDB has no option for their mode.
pub fn restrict_new_files() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Returns `None` if other users have no permissions.
fn without_others(metadata: &Metadata) -> Option<Permissions> {
    let mode = metadata.permissions().mode();
    (mode & OTHERS != 0).then(|| Permissions::from_mode(mode & !OTHERS))
}
