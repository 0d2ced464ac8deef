//! The disk of a host: a tree of files in memory that knows which of its changes are not synced.
//!
//! A power failure keeps no more than POSIX promises. Each sector that was written since the file's last sync has its
//! old or its new content, whatever happens to its neighbours, and the file has its old or its new length. Each
//! directory keeps only the first few of the changes since its own last sync: syncing a file does not save its name.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rustix::io::Errno;
use tokio::time::Instant;

use super::{Process, locked};
use crate::Random;

pub(super) const SECTOR_BYTES: u64 = 512;
pub(super) const CAPACITY_BYTES: u64 = 1 << 40;

pub(super) struct Disk {
    pub(super) root: Node,
    pub(super) faults: Mutex<DiskFaults>,
}

pub(super) struct DiskFaults {
    /// The part of the disk that other programs leave.
    pub(super) capacity_bytes: u64,
    /// Syncs do not return before this time.
    pub(super) stalled_until: Option<Instant>,
    /// Number of changes that succeed before one fails.
    pub(super) changes_until_error: Option<u64>,
}

#[derive(Clone)]
pub(super) enum Node {
    File(Arc<Mutex<FileState>>),
    Directory(Arc<Mutex<Directory>>),
}

#[derive(Default)]
pub(super) struct FileState {
    /// The beginning of the content. The rest up to `len` is zeros.
    bytes: Vec<u8>,
    pub(super) len: u64,
    synced_len: u64,
    /// The synced content of the sectors that were changed since.
    old_sectors: BTreeMap<u64, Vec<u8>>,
    /// The sectors that cannot be read, each with the number of further starts of the node that its fault outlasts.
    pub(super) unreadable_sectors: BTreeMap<u64, u32>,
    /// Unix time.
    pub(super) created: Duration,
    pub(super) locked_by: Weak<Process>,
}

/// New targets of names, which take effect together. `None` removes the name.
pub(super) type Change = Vec<(OsString, Option<Node>)>;

#[derive(Default)]
pub(super) struct Directory {
    pub(super) entries: BTreeMap<OsString, Node>,
    synced: BTreeMap<OsString, Node>,
    unsynced: Vec<Change>,
}

impl Disk {
    pub(super) fn new() -> Self {
        let faults =
            DiskFaults { capacity_bytes: CAPACITY_BYTES, stalled_until: None, changes_until_error: None };
        Self { root: Node::Directory(Arc::default()), faults: Mutex::new(faults) }
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<Node> {
        let mut node = self.root.clone();
        for component in path.components() {
            let Component::Normal(name) = component else { continue };
            let next = locked(&*node.directory()?).entries.get(name).cloned();
            node = next.ok_or(Errno::NOENT)?;
        }
        Ok(node)
    }

    /// Returns the directory that contains `path`, and the name in it.
    pub(super) fn find_parent(&self, path: &Path) -> io::Result<(Arc<Mutex<Directory>>, OsString)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok((self.find(parent)?.directory()?, name.to_owned()))
    }

    /// Notes the start of a process, for which some unreadable sectors are readable again.
    pub(super) fn count_start(&self) {
        for (_, file) in self.files() {
            let mut file = locked(&file);
            file.unreadable_sectors.retain(|_, starts| *starts > 0);
            file.unreadable_sectors.values_mut().for_each(|starts| *starts -= 1);
        }
    }

    /// Returns all files. One with several names appears under each.
    pub(super) fn files(&self) -> Vec<(PathBuf, Arc<Mutex<FileState>>)> {
        let (mut files, mut open) = (Vec::new(), vec![(PathBuf::from("/"), self.root.clone())]);
        while let Some((path, node)) = open.pop() {
            match node {
                Node::File(file) => files.push((path, file)),
                Node::Directory(directory) => {
                    open.extend(
                        locked(&directory).entries.iter().map(|(name, node)| (path.join(name), node.clone())),
                    );
                }
            }
        }
        files
    }

    pub(super) fn free_bytes(&self) -> u64 {
        locked(&self.faults).capacity_bytes.saturating_sub(self.root.bytes())
    }

    pub(super) fn lose_unsynced(&self, random: &mut Random) {
        // Losing everything and losing one sector are both rare if each sector throws the same coin.
        let kept_percent = random.pick(&[0, 0, 50, 90, 100]);
        self.root.lose_unsynced(random, kept_percent);
    }
}

impl Node {
    pub(super) fn directory(&self) -> io::Result<Arc<Mutex<Directory>>> {
        match self {
            Self::Directory(directory) => Ok(Arc::clone(directory)),
            Self::File(_) => Err(Errno::NOTDIR.into()),
        }
    }

    pub(super) fn file(&self) -> io::Result<Arc<Mutex<FileState>>> {
        match self {
            Self::File(file) => Ok(Arc::clone(file)),
            Self::Directory(_) => Err(Errno::ISDIR.into()),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::File(file) => locked(file).len,
            Self::Directory(directory) => locked(directory).entries.values().map(Self::bytes).sum(),
        }
    }

    pub(super) fn sync(&self) {
        match self {
            Self::File(file) => {
                let mut file = locked(file);
                file.synced_len = file.len;
                file.old_sectors.clear();
            }
            Self::Directory(directory) => {
                let mut directory = locked(directory);
                directory.synced = directory.entries.clone();
                directory.unsynced.clear();
            }
        }
    }

    fn lose_unsynced(&self, random: &mut Random, kept_percent: u64) {
        let mut is_kept = || random.below(100) < kept_percent;
        match self {
            Self::File(file) => {
                let mut file = locked(file);
                let len = if file.len == file.synced_len || is_kept() { file.len } else { file.synced_len };
                for (sector, old) in std::mem::take(&mut file.old_sectors) {
                    // A cut is undone as a whole.
                    if sector * SECTOR_BYTES >= file.len || !is_kept() {
                        file.overwrite(&old, sector * SECTOR_BYTES);
                    }
                }
                file.len = len;
                file.bytes.truncate(len as usize);
            }
            Self::Directory(directory) => {
                let mut directory = locked(directory);
                directory.entries = directory.synced.clone();
                let kept = std::mem::take(&mut directory.unsynced).into_iter().take_while(|_| is_kept());
                kept.for_each(|change| directory.change(change));
                directory.entries.values().for_each(|node| node.lose_unsynced(random, kept_percent));
            }
        }
        self.sync();
    }
}

impl Directory {
    pub(super) fn change(&mut self, change: Change) {
        for (name, node) in change.clone() {
            match node {
                Some(node) => self.entries.insert(name, node),
                None => self.entries.remove(&name),
            };
        }
        self.unsynced.push(change);
    }
}

impl FileState {
    pub(super) fn new(created: Duration) -> Self {
        Self { created, ..Self::default() }
    }

    pub(super) fn read(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = self.len.saturating_sub(offset).min(into.len() as u64);
        if self.unreadable_sectors.range(sectors(offset, count)).next().is_some() {
            return Err(Errno::IO.into());
        }
        self.copy_to(&mut into[..count as usize], offset);
        Ok(count as usize)
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) {
        self.remember(offset, bytes.len() as u64);
        // A disk replaces a bad sector when it is written.
        sectors(offset, bytes.len() as u64).for_each(|sector| _ = self.unreadable_sectors.remove(&sector));
        self.overwrite(bytes, offset);
        self.len = self.len.max(offset + bytes.len() as u64);
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.remember(len, (self.bytes.len() as u64).saturating_sub(len));
        self.bytes.truncate(len as usize);
        self.len = len;
    }

    /// Returns the part of the content that was ever written, to damage it.
    pub(super) fn written_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    fn remember(&mut self, offset: u64, count: u64) {
        for sector in sectors(offset, count) {
            if !self.old_sectors.contains_key(&sector) {
                let mut old = vec![0; SECTOR_BYTES as usize];
                self.copy_to(&mut old, sector * SECTOR_BYTES);
                self.old_sectors.insert(sector, old);
            }
        }
    }

    fn copy_to(&self, into: &mut [u8], offset: u64) {
        let stored = self.bytes.get(offset as usize..).unwrap_or_default();
        let (copied, zeros) = into.split_at_mut(stored.len().min(into.len()));
        copied.copy_from_slice(&stored[..copied.len()]);
        zeros.fill(0);
    }

    fn overwrite(&mut self, bytes: &[u8], offset: u64) {
        let end = offset as usize + bytes.len();
        self.bytes.resize(self.bytes.len().max(end), 0);
        self.bytes[offset as usize..end].copy_from_slice(bytes);
    }
}

fn sectors(offset: u64, count: u64) -> std::ops::Range<u64> {
    if count == 0 { 0..0 } else { offset / SECTOR_BYTES..(offset + count).div_ceil(SECTOR_BYTES) }
}
