//! The calls of `std::fs` that the broker uses, on the disk of the current host.

pub use std::fs::TryLockError;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::io::Errno;
use tokio::time::Instant;

use super::disk::{FileState, Node};
use super::{Process, current, locked, thread, time};
pub use crate::private::Existing;

pub struct File {
    process: Arc<Process>,
    node: Node,
    position: AtomicU64,
}

#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    creates: bool,
    truncates: bool,
}

pub struct Metadata(Node);

pub struct DirEntry(PathBuf);

/// Precedes each change of a disk: the moment at which a process can crash, or the disk can fail.
fn before_change(process: &Arc<Process>) -> rustix::io::Result<()> {
    if !process.is_dead() {
        process.before_disk_change();
    }
    if process.is_dead() {
        return Err(Errno::IO);
    }
    let left = &mut locked(&process.host.disk.faults).changes_until_error;
    let fails = *left == Some(0);
    *left = left.and_then(|left| left.checked_sub(1));
    if fails { Err(Errno::IO) } else { Ok(()) }
}

/// Gives `path` a new target, or removes it.
fn link(path: &Path, node: Option<Node>) -> io::Result<()> {
    let process = current();
    let (parent, name) = process.host.disk.find_parent(path)?;
    before_change(&process)?;
    locked(&parent).change(vec![(name, node)]);
    Ok(())
}

fn find(path: impl AsRef<Path>) -> io::Result<Node> {
    current().host.disk.find(path.as_ref())
}

fn create(path: &Path, node: Node) -> io::Result<()> {
    if is_present(path) { Err(Errno::EXIST.into()) } else { link(path, Some(node)) }
}

pub fn is_present(path: impl AsRef<Path>) -> bool {
    find(path).is_ok()
}

pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    find(path).map(Metadata)
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    create(path, Node::Directory(Arc::default()))
}

pub fn create_private_dirs(path: &Path) -> io::Result<()> {
    create_dir_all(path)
}

pub fn restrict_dir(_: &Path) {}

pub fn open_private(path: impl AsRef<Path>, existing: Existing) -> io::Result<File> {
    if existing == Existing::Refuse && is_present(&path) {
        return Err(Errno::EXIST.into());
    }
    File::options().create(true).truncate(existing == Existing::Truncate).open(path)
}

pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let missing: Vec<_> = path.as_ref().ancestors().filter(|path| !is_present(path)).collect();
    missing.into_iter().rev().try_for_each(create_private_dir)
}

pub fn read_dir(path: impl AsRef<Path>) -> io::Result<std::vec::IntoIter<io::Result<DirEntry>>> {
    let directory = find(&path)?.directory()?;
    let mut entries: Vec<_> =
        locked(&directory).entries.keys().map(|name| Ok(DirEntry(path.as_ref().join(name)))).collect();
    // Real file systems promise no order either.
    entries.reverse();
    Ok(entries.into_iter())
}

pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    find(&path)?.file()?;
    link(path.as_ref(), None)
}

pub fn hard_link(original: impl AsRef<Path>, new: impl AsRef<Path>) -> io::Result<()> {
    create(new.as_ref(), find(original)?)
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let (process, node) = (current(), find(&from)?);
    let (source, old) = process.host.disk.find_parent(from.as_ref())?;
    let (target, new) = process.host.disk.find_parent(to.as_ref())?;
    assert!(Arc::ptr_eq(&source, &target), "renames between directories are not simulated");
    before_change(&process)?;
    locked(&source).change(vec![(old, None), (new, Some(node))]);
    Ok(())
}

pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut bytes = vec![0; file.node.bytes() as usize];
    file.read_at(&mut bytes, 0).map(|_| bytes)
}

pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|_| io::ErrorKind::InvalidData.into())
}

pub fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(bytes.as_ref())
}

pub fn link_count(file: &Metadata) -> u64 {
    let Node::File(file) = &file.0 else { return 1 };
    current().host.disk.files().iter().filter(|(_, other)| Arc::ptr_eq(file, other)).count() as u64
}

pub fn allocate(file: &File, bytes: u64) -> rustix::io::Result<()> {
    let state = file.grow_to(bytes)?;
    let mut state = locked(&state);
    state.len = state.len.max(bytes);
    Ok(())
}

pub fn space(_: &Path) -> io::Result<(u64, u64)> {
    Ok((current().host.disk.free_bytes(), super::disk::CAPACITY_BYTES))
}

pub fn set_direct(file: &File, _: bool) -> bool {
    file.process.host.world.conditions.has_direct_io
}

pub fn read_ahead(_: &File) {}

pub fn forget_cached(_: &File, _: u64, _: u64) {}

impl OpenOptions {
    pub fn read(&mut self, _: bool) -> &mut Self {
        self
    }

    pub fn write(&mut self, _: bool) -> &mut Self {
        self
    }

    pub fn create(&mut self, creates: bool) -> &mut Self {
        self.creates = creates;
        self
    }

    pub fn truncate(&mut self, truncates: bool) -> &mut Self {
        self.truncates = truncates;
        self
    }

    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        if self.creates && !is_present(&path) {
            create(path.as_ref(), Node::File(Arc::new(Mutex::new(FileState::new(time::unix_time())))))?;
        }
        let file = File { process: current(), node: find(path)?, position: AtomicU64::new(0) };
        if self.truncates && file.node.bytes() > 0 {
            file.set_len(0)?;
        }
        Ok(file)
    }
}

impl File {
    pub fn options() -> OpenOptions {
        OpenOptions::default()
    }

    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::options().open(path)
    }

    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::options().create(true).truncate(true).open(path)
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        Ok(Metadata(self.node.clone()))
    }

    pub fn set_len(&self, len: u64) -> io::Result<()> {
        locked(&*self.grow_to(len)?).set_len(len);
        Ok(())
    }

    pub fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    /// Takes time on a thread, so other work goes ahead while the data is not yet safe.
    pub fn sync_all(&self) -> io::Result<()> {
        let host = &self.process.host;
        let stall = locked(&host.disk.faults).stalled_until.map(|until| until - Instant::now());
        let usual = Duration::from_millis(host.world.below(host.world.conditions.sync_ms_max + 1));
        thread::delay(stall.unwrap_or_default() + usual);
        before_change(&self.process)?;
        self.node.sync();
        Ok(())
    }

    pub fn try_lock(&self) -> Result<(), TryLockError> {
        let file = self.node.file().map_err(TryLockError::Error)?;
        let mut file = locked(&file);
        if file.locked_by.upgrade().is_some_and(|holder| !holder.is_dead()) {
            return Err(TryLockError::WouldBlock);
        }
        file.locked_by = Arc::downgrade(&self.process);
        Ok(())
    }

    pub fn unlock(&self) -> io::Result<()> {
        if !self.process.is_dead() {
            locked(&*self.node.file()?).locked_by = Weak::new();
        }
        Ok(())
    }

    /// Begins a change after which the file has at least this length.
    fn grow_to(&self, len: u64) -> rustix::io::Result<Arc<Mutex<FileState>>> {
        let Node::File(file) = &self.node else { return Err(Errno::ISDIR) };
        before_change(&self.process)?;
        let growth = len.saturating_sub(self.node.bytes());
        if growth > 0 && growth > self.process.host.disk.free_bytes() {
            return Err(Errno::NOSPC);
        }
        Ok(Arc::clone(file))
    }

    fn advance(&self, transfer: impl FnOnce(u64) -> io::Result<usize>) -> io::Result<usize> {
        let count = transfer(self.position.load(Ordering::Relaxed))?;
        self.position.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

impl FileExt for File {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = locked(&*self.node.file()?).read(into, offset)?;
        locked(&self.process.work).bytes_read +=
            into[..count].iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
        Ok(count)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        locked(&*self.grow_to(offset + bytes.len() as u64)?).write(bytes, offset);
        self.process.host.world.add_to_fingerprint(bytes);
        Ok(bytes.len())
    }
}

impl Read for File {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.advance(|position| self.read_at(into, position))
    }
}

impl Write for &File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.advance(|position| self.write_at(bytes, position))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = self.position.get_mut();
        *position = match to {
            SeekFrom::Start(offset) => offset,
            SeekFrom::Current(by) => position.saturating_add_signed(by),
            SeekFrom::End(by) => self.node.bytes().saturating_add_signed(by),
        };
        Ok(*position)
    }
}

impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}

#[expect(clippy::len_without_is_empty, reason = "the same methods as in the standard library")]
impl Metadata {
    pub fn len(&self) -> u64 {
        self.0.bytes()
    }

    pub fn is_dir(&self) -> bool {
        matches!(self.0, Node::Directory(_))
    }

    pub fn created(&self) -> io::Result<SystemTime> {
        Ok(UNIX_EPOCH + locked(&*self.0.file()?).created)
    }
}

impl DirEntry {
    pub fn path(&self) -> PathBuf {
        self.0.clone()
    }

    pub fn file_name(&self) -> std::ffi::OsString {
        self.0.file_name().unwrap_or_default().to_owned()
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        metadata(&self.0)
    }
}
