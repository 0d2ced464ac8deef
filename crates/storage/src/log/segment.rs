//! Segment files: header, names, creation and recycling.
//!
//! `NNNNNNNNNNNNNNNN.log` is a segment, `.spare` a released segment kept for reuse, `.tmp` a segment that is
//! being created or removed. The header, little endian:
//!
//! ```text
//!  0 magic | 8 version u32 | 12 salt u32 | 16 number u64 | 24 end of the segment before u64 | 32 CRC32C | 36 zeros
//! ```

use std::{
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use crc32c::crc32c;
use rustix::io::Errno;
use warren_platform::fs::{self, Existing, File};
use warren_platform::{sync::mpsc, time::Instant};

use crate::{
    directory::{list, sync_dir},
    error::StorageError,
    marks::LogMark,
};

const HEADER_BYTES: usize = 40;
/// Offset of the first record.
pub(super) const SEGMENT_HEADER_LEN: u64 = HEADER_BYTES as u64;
const REMOVED_BYTES_MAX: u64 = 4 << 20;
const PAUSE_MAX: Duration = Duration::from_millis(5);
const MAGIC: [u8; 8] = *b"WRNLOG\r\n";
const VERSION: u32 = 1;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    /// Random, but the same in all segments of a log. Clients do not know it, so they cannot forge a record
    /// inside a message body.
    pub(super) salt: u32,
    /// End of the previous segment's records, all of which are synced.
    pub(super) previous_end: u64,
}

impl SegmentHeader {
    /// Returns the initial value of all checksums in the segment. It is unique within a log.
    pub(super) fn seed(&self) -> u32 {
        let [a, b, c, d, ..] = self.number.to_le_bytes();
        self.salt ^ u32::from_le_bytes([a, b, c, d])
    }

    /// Returns the mark for this segment if it is synced up to `synced_end`.
    pub(super) fn mark(&self, synced_end: u64) -> LogMark {
        LogMark { salt: self.salt, number: self.number, synced_end }
    }

    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.salt.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.number.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.previous_end.to_le_bytes());
        let crc = crc32c(&bytes[..32]);
        bytes[32..36].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads the header of segment `number`.
    pub(super) fn read(path: &Path, number: u64) -> Result<Self, StorageError> {
        Self::read_from(&File::open(path).map_err(StorageError::io("open", path))?, path, number)
    }

    /// Reads the header from the open file of segment `number`.
    pub(super) fn read_from(file: &File, path: &Path, number: u64) -> Result<Self, StorageError> {
        let mut bytes = [0; HEADER_BYTES];
        match file.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged(path, "is truncated")),
            Err(error) => Err(StorageError::read(path, 0)(error)),
            Ok(()) => Self::decode(&bytes, path, number),
        }
    }

    fn decode(bytes: &[u8; HEADER_BYTES], path: &Path, number: u64) -> Result<Self, StorageError> {
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        if bytes[..8] != MAGIC || crc32c(&bytes[..32]) != u32_at(32) {
            return Err(damaged(path, "does not match its checksum"));
        }
        if u32_at(8) != VERSION {
            let (found, expected) = (format!("log version {}", u32_at(8)), format!("log version {VERSION}"));
            return Err(StorageError::Format { path: path.to_path_buf(), found, expected });
        }
        if u64_at(16) != number {
            return Err(damaged(path, "belongs to another segment"));
        }
        Ok(Self { number, salt: u32_at(12), previous_end: u64_at(24) })
    }
}

fn damaged(path: &Path, reason: &str) -> StorageError {
    StorageError::corrupt(path, 0, format!("the segment header {reason}"))
}

/// The files in a log directory. Numbers are sorted.
#[derive(Debug, Default)]
pub(super) struct SegmentFiles {
    pub(super) segments: Vec<u64>,
    pub(super) spares: Vec<u64>,
    /// Segments that are being created, or whose creation was interrupted.
    pub(super) drafts: Vec<PathBuf>,
}

impl SegmentFiles {
    /// Changes nothing, because a writer may be running.
    pub(super) fn list(dir: &Path) -> Result<Self, StorageError> {
        let mut files = Self::default();
        for path in list(dir)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let Some((stem, suffix)) = name.split_once('.') else { continue };
            let Some(number) = stem.parse().ok().filter(|_| stem.len() == 16) else { continue };
            match suffix {
                "log" => files.segments.push(number),
                "spare" => files.spares.push(number),
                "tmp" => files.drafts.push(path.clone()),
                _ => {}
            }
        }
        files.segments.sort_unstable();
        files.spares.sort_unstable();
        Ok(files)
    }

    /// Returns a number that was never used in this directory.
    pub(super) fn next_number(&self) -> u64 {
        let last = self.segments.last().max(self.spares.last());
        last.map_or(1, |last| last + 1)
    }
}

pub(super) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.log"))
}

pub(super) fn spare_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.spare"))
}

pub(super) fn remove(path: &Path) -> Result<(), StorageError> {
    fs::remove_file(path).map_err(StorageError::io("remove", path))
}

/// Removes a released segment while the log runs.
///
/// A file system that discards freed blocks stops all writes for 40 ms to remove a segment, and a checkpoint removes many.
/// So the file shrinks in steps, and each step is followed by a short pause. It loses its name first,
/// because a start would take a short segment for a damaged one.
#[expect(clippy::disallowed_methods, reason = "only a duration is measured")]
pub(super) fn remove_in_steps(path: &Path) -> Result<(), StorageError> {
    let file = File::options().write(true).open(path);
    let draft = path.with_extension("tmp");
    // A backup may have a hard link to the file.
    let own =
        fs::metadata(path).ok().filter(|file| fs::link_count(file) == 1 && file.len() > REMOVED_BYTES_MAX);
    let (Ok(file), Some(metadata), Some(dir)) = (file, own, path.parent()) else { return remove(path) };
    if fs::rename(path, &draft).is_err() {
        return remove(path);
    }
    sync_dir(dir)?;
    let (_sender, pause) = mpsc::channel::<()>();
    for steps in (0..metadata.len() / REMOVED_BYTES_MAX).rev() {
        let started = Instant::now();
        if file.set_len(steps * REMOVED_BYTES_MAX).is_err() {
            break;
        }
        let _ = pause.recv_timeout(started.elapsed().saturating_mul(2).min(PAUSE_MAX));
    }
    remove(&draft)
}

/// Creates segment `header.number` with `bytes` bytes, ready for its first record. Reuses `spare` if there is
/// one.
pub(super) fn create(
    dir: &Path,
    header: &SegmentHeader,
    bytes: u64,
    spare: Option<PathBuf>,
) -> Result<File, StorageError> {
    let path = segment_path(dir, header.number);
    let draft = spare.unwrap_or_else(|| path.with_extension("tmp"));
    let file = write_draft(&draft, header, bytes).map_err(StorageError::io("create", &path))?;
    fs::rename(&draft, &path).map_err(StorageError::io("create", &path))?;
    sync_dir(dir)?;
    Ok(file)
}

/// The returned file is positioned after the header.
fn write_draft(draft: &Path, header: &SegmentHeader, bytes: u64) -> io::Result<File> {
    let mut file = fs::open_private(draft, Existing::Keep)?;
    preallocate(&file, bytes)?;
    io::Write::write_all(&mut file, &header.encode())?;
    file.sync_all()?;
    Ok(file)
}

/// Allocates the file's final size, so that later syncs do not have to write metadata.
fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    if file.metadata()?.len() > bytes {
        file.set_len(bytes)?;
    }
    match fs::allocate(file, bytes) {
        // Some file systems do not support this. A sparse file is slower, but just as safe.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.set_len(bytes),
        done => Ok(done?),
    }
}

#[test]
fn a_removal_in_steps_leaves_the_link_of_a_backup_intact() {
    let (dir, bytes) = (tempfile::tempdir().unwrap(), 2 * REMOVED_BYTES_MAX + 1);
    let (paths, backup) = ([1, 2].map(|number| segment_path(dir.path(), number)), dir.path().join("backup"));
    paths.iter().for_each(|path| fs::open_private(path, Existing::Keep).unwrap().set_len(bytes).unwrap());
    fs::hard_link(&paths[0], &backup).unwrap();
    paths.iter().for_each(|path| remove_in_steps(path).unwrap());
    assert_eq!(fs::metadata(&backup).unwrap().len(), bytes);
    assert_eq!(list(dir.path()).unwrap(), [backup]);
}
