//! The data directory of `rabbitmq-server`: `/var/lib/rabbitmq/warren`, beside RabbitMQ's `mnesia`, whose files are never
//! read or changed.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use super::env_file::EnvFile;
use super::sources::system_path;
use crate::cli::access::variable;
use crate::cli::output::print_warning;

/// User and group of the broker in RabbitMQ's image. Existing volumes and certificates belong to them.
pub(super) const RABBITMQ_ID: u32 = 999;

/// The variables that name the folder of RabbitMQ's data.
pub(super) const VARIABLES: [&str; 2] = ["RABBITMQ_MNESIA_BASE", "RABBITMQ_MNESIA_DIR"];

const NAME: &str = "warren";
const IGNORE_VARIABLE: &str = "WARREN_IGNORE_RABBITMQ_DATA";

pub(super) struct DataDir {
    path: PathBuf,
    /// The folder in which RabbitMQ would keep its data.
    mnesia: PathBuf,
    /// Whether `rabbitmq-env.conf` has chosen the place.
    is_from_file: bool,
}

impl DataDir {
    /// Finds the directory without reading `rabbitmq.conf`, so that health checks stay cheap.
    pub(super) fn find() -> Self {
        // The server reads this file again with its other settings, and does not start if that fails.
        let mut env_file = EnvFile::read().unwrap_or_default();
        let found = VARIABLES.iter().find_map(|name| Some((name, env_file.take(name).ok()??)));
        let is_from_file = found.as_ref().is_some_and(|(name, _)| variable(name).is_none());
        let named = found.map(|(_, folder)| PathBuf::from(folder));
        if let Some(path) = variable("WARREN_NODE__DATA_DIR").map(PathBuf::from) {
            return Self {
                mnesia: named.unwrap_or_else(|| path.with_file_name("mnesia")),
                path,
                is_from_file: false,
            };
        }
        let mnesia = named.unwrap_or_else(|| system_path("var/lib/rabbitmq/mnesia"));
        // Many Compose files mount their volume at `mnesia` or at `mnesia/rabbit@HOST`. A folder beside `mnesia` would be
        // outside the volume, and all confirmed messages would be lost when the container is created again.
        let mut places: Vec<_> = volumes_in(&mnesia).iter().map(|volume| volume.join(NAME)).collect();
        places.sort_by_key(|place| !place.exists());
        let path = places.into_iter().next().unwrap_or_else(|| mnesia.with_file_name(NAME));
        Self { path, mnesia, is_from_file }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn mnesia(&self) -> &Path {
        &self.mnesia
    }

    /// Refuses to start beside RabbitMQ's data. As root, creates the directory for the user 999 and becomes that user.
    /// The process must not have other threads yet.
    pub(super) fn prepare(&self) -> Result<(), String> {
        let (path, mnesia) = (self.path.display(), self.mnesia.display());
        let is_ignored = variable(IGNORE_VARIABLE).is_some_and(|value| value == "true");
        if !is_ignored && !self.path.exists() && has_files(&self.mnesia) {
            return Err(format!(
                "{mnesia} contains RabbitMQ data, which Warren cannot read, so its queues would seem to be \
                 lost. Move them from the running RabbitMQ with `warren migrate` \
                 (docs/guides/from-rabbitmq.md), or set {IGNORE_VARIABLE}=true to start with an empty \
                 broker. RabbitMQ's files stay as they are."
            ));
        }
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        if let Some(folder) = self.closed_folder() {
            let folder = folder.display();
            // Any user of the image can create `rabbitmq-env.conf`, so that file must not keep the server running as root.
            if self.is_from_file {
                return Err(format!(
                    "rabbitmq-env.conf puts the data in {folder}, which the user {RABBITMQ_ID} cannot \
                     access; change its permissions, or choose another directory"
                ));
            }
            print_warning(&format!(
                "running as root, because the data is in {folder}, which the user {RABBITMQ_ID} cannot access"
            ));
            return Ok(());
        }
        self.hand_over().and_then(|()| become_rabbitmq()).map_err(|error| {
            format!(
                "cannot continue as the user {RABBITMQ_ID} with the data directory {path}: {error}. Start the container as \
                 a user who may write there, for instance with --user {RABBITMQ_ID}"
            )
        })
    }

    /// Returns a folder above the data that only root can enter, and that is not RabbitMQ's own. Test runners that run as root
    /// choose such a place.
    fn closed_folder(&self) -> Option<&Path> {
        let home = system_path("var/lib/rabbitmq");
        let is_closed = |found: fs::Metadata| (found.uid(), found.gid(), found.mode() & 0o001) == (0, 0, 0);
        let mut foreign = self.path.ancestors().skip(1).filter(|folder| !folder.starts_with(&home));
        foreign.find(|folder| fs::metadata(folder).is_ok_and(is_closed))
    }

    fn hand_over(&self) -> io::Result<()> {
        let parent = self.path.parent().unwrap_or(&self.path);
        fs::create_dir_all(parent)?;
        warren_platform::private::create_private_dirs(&self.path)?;
        // A folder with another name was chosen by the user, and may contain files that are not ours.
        if !self.path.ends_with(NAME) {
            return lchown(&self.path, Some(RABBITMQ_ID), Some(RABBITMQ_ID));
        }
        // A mounted folder of the host may be closed to other users. RabbitMQ's image takes it over as well.
        let home = system_path("var/lib/rabbitmq");
        for folder in parent.ancestors().take_while(|folder| folder.starts_with(&home)) {
            if fs::metadata(folder)?.mode() & 0o001 == 0 {
                lchown(folder, Some(RABBITMQ_ID), None)?;
            }
        }
        hand_over_tree(&self.path)
    }
}

/// Gives a folder with its content to the user 999, for instance after it was copied. The folder itself comes last, so an
/// interrupted change is repeated by the next start. Links are not followed.
fn hand_over_tree(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.uid() == RABBITMQ_ID {
        return Ok(());
    }
    if metadata.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| hand_over_tree(&entry?.path()))?;
    }
    lchown(path, Some(RABBITMQ_ID), Some(RABBITMQ_ID))
}

/// Changes the user of this thread, from which all later threads inherit it.
#[cfg(target_os = "linux")]
fn become_rabbitmq() -> io::Result<()> {
    use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
    set_thread_groups(&[])?;
    set_thread_gid(Gid::from_raw(RABBITMQ_ID))?;
    Ok(set_thread_uid(Uid::from_raw(RABBITMQ_ID))?)
}

#[cfg(not(target_os = "linux"))]
fn become_rabbitmq() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns whether a folder contains a file at any depth. One that cannot be read counts as filled, except the
/// `lost+found` of a new file system.
fn has_files(folder: &Path) -> bool {
    match fs::read_dir(folder) {
        Ok(entries) => entries
            .flatten()
            .filter(|entry| entry.file_name() != "lost+found")
            .any(|entry| !entry.file_type().is_ok_and(|kind| kind.is_dir()) || has_files(&entry.path())),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// Returns the folders that are mounted at or below this one, sorted. It reads the list of mounts, because a folder that
/// is mounted from the same file system has the same device.
fn volumes_in(folder: &Path) -> Vec<PathBuf> {
    let Ok(folder) = folder.canonicalize() else { return Vec::new() };
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let paths =
        mounts.lines().filter_map(|line| Some(PathBuf::from(line.split(' ').nth(4)?.replace("\\040", " "))));
    let mut volumes: Vec<_> = paths.filter(|path| path.starts_with(&folder) && path.is_dir()).collect();
    volumes.sort();
    volumes
}
