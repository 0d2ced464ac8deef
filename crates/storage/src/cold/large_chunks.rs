//! Large chunks. Each has its own file, because RocksDB would need several copies in memory to write it.
//!
//! The name is `QQQQQQQQQQQQQQQQ-SSSSSSSSSSSSSSSS.chunk`: queue and first sequence number in hexadecimal. The
//! content, little endian:
//!
//! ```text
//!  0 magic | 8 CRC32C of the rest u32 | 12 zero u32 | 16 the chunk
//! ```
//! Chunks with the same records are hard links to one file.
//!
//! A file is synced before RocksDB receives the chunk's descriptor, and removed after RocksDB has deleted it.
//! Files of a deleted queue are kept until the deletion is flushed: the log may not contain it yet, and a
//! crash would restore the descriptors. The same applies to all files if a crash can undo their settlement.
//!
//! A start removes files without a descriptor, and those whose chunk is in RocksDB. A replay or a snapshot can divide the
//! same messages differently, so that a small chunk gets the number of a former large one. A power failure may then bring
//! the removed file back, and it would hide the chunk that the descriptor describes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use warren_platform::fs::{Existing, File};
use warren_platform::{fs, sync};

use super::batch::ALL_SEQS;
use crate::{
    directory::{create_dir, sync_dir},
    error::StorageError,
    lock,
    shared_buffers::{SHARED_CHUNK_BYTES, SHARING_QUEUES_MIN, Sharing, sharing_of},
};

/// Chunks of at least this size, in bytes, get a file.
const LARGE_CHUNK_BYTES: usize = if warren_platform::IS_SIMULATED { 60_000 } else { 4 << 20 };
/// Number of shared buffers whose files are remembered. Chunks of older ones get a file of their own.
const SHARED_FILES_MAX: usize = 1024;
/// The store is flushed when the files of settled chunks that wait for a flush have this size, in bytes.
const KEPT_BYTES_MAX: u64 = 64 << 20;
const MAGIC: [u8; 8] = *b"WRNCHK\r\n";
const HEADER_BYTES: usize = 16;

/// Whether a chunk with these records gets a file.
pub(super) fn is_file(records: &Bytes) -> bool {
    records.len() >= LARGE_CHUNK_BYTES
        || records.len() >= SHARED_CHUNK_BYTES
            && sharing_of(records).is_some_and(|sharing| sharing.queues >= SHARING_QUEUES_MIN)
}

/// A large chunk to write.
#[derive(Clone, Debug)]
pub(super) struct LargeChunk {
    pub(super) queue: u64,
    /// Sequence number of the first message.
    pub(super) first: u64,
    /// The part of the chunk before its records.
    pub(super) front: Vec<u8>,
    pub(super) records: Bytes,
    /// Number of deletions before this chunk in its batch.
    pub(super) deletions_before: usize,
}

/// The files of all large chunks.
#[derive(Debug)]
pub(super) struct LargeChunks {
    dir: PathBuf,
    /// Queue and first sequence number of each file.
    keys: Mutex<BTreeSet<(u64, u64)>>,
    /// Whether files of settled chunks are kept until the next flush, like those of deleted queues.
    keeps_settled: bool,
    /// Chunks that were deleted since the last flush and whose files still exist.
    kept_chunks: Mutex<Vec<(u64, u64)>>,
    /// Size of the settled ones among them.
    kept_bytes: AtomicU64,
    /// Held shared while a batch is written. Held exclusively while the files must match the descriptors in
    /// RocksDB.
    write_lock: RwLock<()>,
    /// Number of files pinned so far, for unique names.
    pin_count: AtomicU64,
    /// A file with the records of each shared buffer, by the buffer's number.
    shared_files: Mutex<BTreeMap<u64, SharedFile>>,
}

/// A file that further chunks can link to, if their bytes before the records are the same. Its chunk may have
/// been deleted.
#[derive(Debug)]
struct SharedFile {
    front: Vec<u8>,
    path: PathBuf,
}

/// A hard link that keeps a file after its chunk was deleted. Links left by a crash are removed at the next
/// start.
#[derive(Debug)]
pub(super) struct PinnedChunk {
    key: (u64, u64),
    path: PathBuf,
}

impl PinnedChunk {
    pub(super) fn key(&self) -> (u64, u64) {
        self.key
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for PinnedChunk {
    fn drop(&mut self) {
        // If this fails, the next start removes the link.
        let _ = fs::remove_file(&self.path);
    }
}

/// A large chunk that is received in parts.
#[derive(Debug)]
pub(super) struct LargeChunkDraft {
    key: (u64, u64),
    path: PathBuf,
    file: File,
    len: u64,
    header: [u8; HEADER_BYTES],
    crc: u32,
    is_finished: bool,
}

impl LargeChunkDraft {
    /// Number of bytes written.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn write(&mut self, part: &[u8]) -> Result<(), StorageError> {
        self.file.write_all(part).map_err(StorageError::io("write", &self.path))?;
        let in_header = HEADER_BYTES.saturating_sub(usize::try_from(self.len).unwrap_or(HEADER_BYTES));
        let (front, chunk) = part.split_at(part.len().min(in_header));
        let start = HEADER_BYTES - in_header;
        self.header[start..start + front.len()].copy_from_slice(front);
        self.crc = crc32c_append(self.crc, chunk);
        self.len += part.len() as u64;
        Ok(())
    }
}

impl Drop for LargeChunkDraft {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl LargeChunks {
    /// Lists the files in `dir` and removes those that no chunk needs.
    pub(super) fn open(
        dir: PathBuf,
        needs_file: impl Fn(u64, u64) -> Result<bool, StorageError>,
    ) -> Result<Self, StorageError> {
        create_dir(&dir)?;
        let mut keys = BTreeSet::new();
        // There may be millions of files, so their paths are not collected.
        for file in fs::read_dir(&dir).map_err(StorageError::io("list", &dir))? {
            let path = file.map_err(StorageError::io("list", &dir))?.path();
            match key_of(&path) {
                Some(key) if needs_file(key.0, key.1)? => drop(keys.insert(key)),
                Some(_) | None => remove(&path)?,
            }
        }
        Ok(Self {
            dir,
            keys: Mutex::new(keys),
            keeps_settled: false,
            kept_chunks: Mutex::default(),
            kept_bytes: AtomicU64::new(0),
            write_lock: RwLock::default(),
            pin_count: AtomicU64::new(0),
            shared_files: Mutex::default(),
        })
    }

    pub(super) fn set_keeps_settled(&mut self, keeps_settled: bool) {
        self.keeps_settled = keeps_settled;
    }

    /// Must be held while a batch is written.
    pub(super) fn lock_for_write(&self) -> RwLockReadGuard<'_, ()> {
        sync::read(&self.write_lock)
    }

    /// Prevents writes of batches while it is held.
    pub(super) fn block_writes(&self) -> RwLockWriteGuard<'_, ()> {
        sync::write(&self.write_lock)
    }

    /// Keeps the current files of these queues. Returns them in the order of their keys.
    pub(super) fn pin(&self, queues: &[u64]) -> Result<Vec<PinnedChunk>, StorageError> {
        let all_keys = lock(&self.keys);
        let keys_of = |queue: &u64| all_keys.range((*queue, 0)..=(*queue, u64::MAX));
        let keys: BTreeSet<_> = queues.iter().flat_map(keys_of).copied().collect();
        drop(all_keys);
        keys.into_iter().map(|key| self.pin_one(key)).collect()
    }

    fn pin_one(&self, key: (u64, u64)) -> Result<PinnedChunk, StorageError> {
        let path = self.path(key.0, key.1);
        let number = self.pin_count.fetch_add(1, Ordering::Relaxed);
        let pin = path.with_extension(format!("{number}.pin"));
        fs::hard_link(&path, &pin).map_err(StorageError::io("link", &path))?;
        Ok(PinnedChunk { key, path: pin })
    }

    /// Creates a file to be written in parts. It gets its name when it is complete.
    pub(super) fn create_draft(&self, queue: u64, first: u64) -> Result<LargeChunkDraft, StorageError> {
        let path = self.path(queue, first).with_extension("draft");
        let file = fs::open_private(&path, Existing::Truncate).map_err(StorageError::io("create", &path))?;
        Ok(LargeChunkDraft {
            key: (queue, first),
            path,
            file,
            len: 0,
            header: [0; HEADER_BYTES],
            crc: crc32c(&[]),
            is_finished: false,
        })
    }

    /// Turns a complete draft into a chunk and makes it durable. Returns false if the draft is incomplete or
    /// damaged.
    pub(super) fn finish_draft(&self, mut draft: LargeChunkDraft) -> Result<bool, StorageError> {
        if draft.len < HEADER_BYTES as u64 || !header_matches(&draft.header, draft.crc) {
            return Ok(false);
        }
        let _lock = self.lock_for_write();
        let path = self.path(draft.key.0, draft.key.1);
        draft.file.sync_data().map_err(StorageError::io("sync", &draft.path))?;
        fs::rename(&draft.path, &path).map_err(StorageError::io("create", &path))?;
        draft.is_finished = true;
        sync_dir(&self.dir)?;
        lock(&self.keys).insert(draft.key);
        Ok(true)
    }

    /// Writes chunks and makes them durable.
    pub(super) fn write(&self, chunks: &[LargeChunk]) -> Result<(), StorageError> {
        for chunk in chunks {
            let path = self.path(chunk.queue, chunk.first);
            let draft = path.with_extension("tmp");
            // An old draft may be a link to a file of other chunks, which must not be overwritten.
            remove(&draft)?;
            if !self.link_shared(chunk, &draft) {
                write_file(&draft, chunk).map_err(StorageError::io("write", &draft))?;
            }
            fs::rename(&draft, &path).map_err(StorageError::io("create", &path))?;
            self.remember_shared(chunk, path);
        }
        if chunks.is_empty() {
            return Ok(());
        }
        sync_dir(&self.dir)?;
        lock(&self.keys).extend(chunks.iter().map(|chunk| (chunk.queue, chunk.first)));
        Ok(())
    }

    /// Links to a file with the same content. Returns false if there is none, or the file system refuses.
    fn link_shared(&self, chunk: &LargeChunk, link: &Path) -> bool {
        let Some(Sharing { number, .. }) = sharing_of(&chunk.records) else { return false };
        let files = lock(&self.shared_files);
        let file = files.get(&number).filter(|file| file.front == chunk.front);
        file.is_some_and(|file| fs::hard_link(&file.path, link).is_ok())
    }

    fn remember_shared(&self, chunk: &LargeChunk, path: PathBuf) {
        let Some(Sharing { number, .. }) = sharing_of(&chunk.records) else { return };
        let mut files = lock(&self.shared_files);
        files.insert(number, SharedFile { front: chunk.front.clone(), path });
        if files.len() > SHARED_FILES_MAX {
            files.pop_first();
        }
    }

    /// Removes the files of chunks that a batch has deleted and not written again. Files that a crash could
    /// make necessary again are kept until [`Self::remove_kept_chunks`].
    pub(super) fn remove(
        &self,
        deleted: &[(u64, Range<u64>)],
        written: &[LargeChunk],
    ) -> Result<(), StorageError> {
        if deleted.is_empty() || lock(&self.keys).is_empty() {
            return Ok(());
        }
        for (position, (queue, firsts)) in deleted.iter().enumerate() {
            let within = (*queue, firsts.start)..(*queue, firsts.end);
            let deleted_keys: Vec<_> = lock(&self.keys).range(within).copied().collect();
            for key in deleted_keys {
                let is_new = |chunk: &LargeChunk| {
                    (chunk.queue, chunk.first) == key && chunk.deletions_before > position
                };
                if written.iter().any(is_new) {
                    continue;
                }
                // In this order, so that a concurrent reader does not find a key without its file.
                lock(&self.keys).remove(&key);
                let path = self.path(key.0, key.1);
                if *firsts == ALL_SEQS {
                    lock(&self.kept_chunks).push(key);
                } else if self.keeps_settled {
                    lock(&self.kept_chunks).push(key);
                    // A missing file takes no space, and the queues of a fanout share theirs.
                    let bytes =
                        fs::metadata(&path).map_or(0, |file| file.len() / fs::link_count(&file).max(1));
                    self.kept_bytes.fetch_add(bytes, Ordering::Relaxed);
                } else {
                    remove(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Stops using the files of chunks that compaction has moved into RocksDB. They are kept until the next flush,
    /// because until then a crash loses the new copies.
    pub(super) fn retire(&self, replaced: &[(u64, u64)]) {
        for key in replaced {
            if lock(&self.keys).remove(key) {
                lock(&self.kept_chunks).push(*key);
            }
        }
    }

    /// Returns the number of chunks and snapshots that share the file of a chunk, or 1 if it has no file.
    pub(super) fn links(&self, queue: u64, first: u64) -> u64 {
        let path = lock(&self.keys).contains(&(queue, first)).then(|| self.path(queue, first));
        path.and_then(|path| fs::metadata(path).ok()).map_or(1, |file| fs::link_count(&file).max(1))
    }

    /// Whether the files of settled chunks take too much space to wait for the next checkpoint.
    pub(super) fn needs_flush(&self) -> bool {
        self.kept_bytes.load(Ordering::Relaxed) >= KEPT_BYTES_MAX
    }

    /// Takes the deleted chunks whose files were kept, for [`Self::remove_kept_chunks`].
    pub(super) fn take_kept_chunks(&self) -> Vec<(u64, u64)> {
        self.kept_bytes.store(0, Ordering::Relaxed);
        std::mem::take(&mut *lock(&self.kept_chunks))
    }

    /// Removes the files of chunks after their deletion was flushed.
    pub(super) fn remove_kept_chunks(&self, keys: &[(u64, u64)]) -> Result<(), StorageError> {
        let _lock = self.block_writes();
        // A snapshot restored since then may have files with the same names.
        let is_unused = |key: &&(u64, u64)| !lock(&self.keys).contains(key);
        keys.iter().filter(is_unused).try_for_each(|key| remove(&self.path(key.0, key.1)))
    }

    /// Returns a chunk if it is stored as a file.
    pub(super) fn get(&self, queue: u64, first: u64) -> Result<Option<Bytes>, StorageError> {
        if !lock(&self.keys).contains(&(queue, first)) {
            return Ok(None);
        }
        read_file(&self.path(queue, first))
    }

    fn path(&self, queue: u64, first: u64) -> PathBuf {
        self.dir.join(format!("{queue:016x}-{first:016x}.chunk"))
    }
}

pub(super) fn read_file(path: &Path) -> Result<Option<Bytes>, StorageError> {
    let bytes = match fs::read(path) {
        // The chunk was deleted after the lookup.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(StorageError::read(path, 0))?,
    };
    let parts = bytes.split_first_chunk();
    if !parts.is_some_and(|(header, chunk)| header_matches(header, crc32c(chunk))) {
        return Err(StorageError::corrupt(path, 0, "the chunk does not match its checksum"));
    }
    Ok(Some(Bytes::from(bytes).slice(HEADER_BYTES..)))
}

fn key_of(path: &Path) -> Option<(u64, u64)> {
    let name = path.file_name()?.to_str()?.strip_suffix(".chunk")?;
    let (queue, first) = name.split_once('-')?;
    Some((u64::from_str_radix(queue, 16).ok()?, u64::from_str_radix(first, 16).ok()?))
}

/// Whether this is the header of a chunk with the checksum `crc`.
fn header_matches(header: &[u8; HEADER_BYTES], crc: u32) -> bool {
    header[..8] == MAGIC && header[8..12] == crc.to_le_bytes()
}

fn write_file(path: &Path, chunk: &LargeChunk) -> io::Result<()> {
    let mut file = fs::open_private(path, Existing::Truncate)?;
    let crc = crc32c_append(crc32c(&chunk.front), &chunk.records);
    file.write_all(&[&MAGIC[..], &crc.to_le_bytes(), &[0; 4], &chunk.front].concat())?;
    // A sync of the log waits until the disk has all that was written before it.
    for (step, records) in chunk.records.chunks(4 << 20).enumerate() {
        if step > 0 {
            file.sync_data()?;
        }
        file.write_all(records)?;
    }
    file.sync_data()
}

fn remove(path: &Path) -> Result<(), StorageError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StorageError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cold::{ColdBatch, ColdOptions, ColdStore, MemoryFiles};
    use crate::shared_buffers::share;

    fn open(dir: &Path) -> ColdStore {
        ColdStore::open(dir, &ColdOptions::default()).unwrap()
    }

    fn records(seed: u8) -> Bytes {
        (0..=250).cycle().take(LARGE_CHUNK_BYTES).map(|n: u8| seed.wrapping_add(n)).collect::<Vec<_>>().into()
    }

    fn put(batch: &mut ColdBatch, queue: u64, first: u64, seed: u8) {
        batch.put_records(queue, first, b"descriptor", b"front".to_vec(), records(seed));
    }

    fn found(store: &ColdStore, queue: u64, first: u64) -> Option<u8> {
        let chunk = store.get_chunk(queue, first).unwrap()?;
        assert!(chunk.starts_with(b"front") && chunk.len() == 5 + LARGE_CHUNK_BYTES);
        assert!(chunk[5..] == records(chunk[5]));
        Some(chunk[5])
    }

    fn files(dir: &Path) -> usize {
        fs::read_dir(dir.join("large")).unwrap().count()
    }

    #[test]
    fn large_chunk_is_a_file_until_it_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let mut batch = ColdBatch::new();
        (0..).zip(10..14).for_each(|(first, seed)| put(&mut batch, 1, first, seed));
        put(&mut batch, 2, 0, 20);
        batch.put_records(2, 1, b"descriptor", b"front".to_vec(), Bytes::from_static(b"small"));
        store.write(batch).unwrap();
        assert_eq!((files(dir.path()), found(&store, 1, 3), found(&store, 2, 0)), (5, Some(13), Some(20)));
        assert_eq!(store.get_chunk(2, 1).unwrap().unwrap(), b"frontsmall".as_slice());
        let mut batch = ColdBatch::new();
        batch.delete_chunk(1, 0);
        (2..4).for_each(|first| batch.delete_chunk(1, first));
        put(&mut batch, 1, 3, 99);
        batch.delete_queue_all(2);
        store.write(batch).unwrap();
        store.flush().unwrap();
        drop(store);
        let store = open(dir.path());
        let all = [(1, 0), (1, 1), (1, 2), (1, 3), (2, 0)].map(|(queue, first)| found(&store, queue, first));
        assert_eq!((files(dir.path()), all), (2, [None, Some(11), None, Some(99), None]));
    }

    #[test]
    fn a_removed_file_that_comes_back_does_not_hide_a_small_chunk() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut batch) = (open(dir.path()), ColdBatch::new());
        batch.put_chunk(1, 0, b"descriptor", b"small");
        store.write(batch).unwrap();
        store.flush().unwrap();
        let stale =
            LargeChunk { queue: 1, first: 0, front: Vec::new(), records: records(1), deletions_before: 0 };
        write_file(&store.large_chunks.path(1, 0), &stale).unwrap();
        drop(store);
        let (store, mut batch) = (open(dir.path()), ColdBatch::new());
        assert_eq!(store.get_chunk(1, 0).unwrap().unwrap(), b"small".as_slice());
        put(&mut batch, 1, 0, 2);
        store.write(batch).unwrap();
        store.flush().unwrap();
        drop(store);
        assert_eq!(found(&open(dir.path()), 1, 0), Some(2), "a large chunk replaces a small one");
    }

    #[test]
    fn chunks_with_the_same_records_share_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let shared = share(vec![7; SHARED_CHUNK_BYTES].into(), 11);
        let write = |queues: Range<u64>, front: &[u8]| {
            let mut batch = ColdBatch::new();
            queues
                .for_each(|queue| batch.put_records(queue, 1, b"descriptor", front.to_vec(), shared.clone()));
            store.write(batch).unwrap();
        };
        let links = |queue: u64| fs::link_count(&fs::metadata(store.large_chunks.path(queue, 1)).unwrap());
        write(0..5, b"front");
        write(5..10, b"front");
        write(10..11, b"other");
        assert_eq!((links(0), links(9), links(10)), (10, 10, 1));
        // The last file that was linked is gone, and one chunk is written again.
        let mut batch = ColdBatch::new();
        (1..11).for_each(|queue| batch.delete_chunk(queue, 1));
        store.write(batch).unwrap();
        write(0..3, b"front");
        let expected = [b"front", &shared[..]].concat();
        for queue in 0..11 {
            let chunk = store.get_chunk(queue, 1).unwrap();
            assert_eq!(chunk.as_deref(), (queue < 3).then_some(&*expected), "{queue}");
        }
    }

    #[test]
    fn files_without_a_descriptor_are_removed_at_start() {
        let dir = tempfile::tempdir().unwrap();
        let mut batch = ColdBatch::new();
        put(&mut batch, 1, 1, 1);
        let store = open(dir.path());
        store.write(batch).unwrap();
        store.flush().unwrap();
        drop(store);
        for name in ["0000000000000001-0000000000000002.chunk", "0000000000000001-0000000000000003.tmp"] {
            fs::write(dir.path().join("large").join(name), b"torn").unwrap();
        }
        let store = open(dir.path());
        assert_eq!((files(dir.path()), found(&store, 1, 1)), (1, Some(1)));
        assert_eq!(store.get_chunk(1, 2).unwrap(), None);
    }

    #[test]
    fn deleted_queue_restored_by_a_crash_keeps_its_large_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(MemoryFiles::default());
        let open = || ColdStore::in_memory(Arc::clone(&disk), dir.path()).unwrap();
        let write = |store: &ColdStore, seed| {
            let mut batch = ColdBatch::new();
            put(&mut batch, 1, 1, seed);
            store.write(batch).unwrap();
        };
        let delete = |store: &ColdStore| {
            let mut batch = ColdBatch::new();
            batch.delete_queue_all(1);
            store.write(batch).unwrap();
            assert_eq!(found(store, 1, 1), None);
        };
        let store = open();
        write(&store, 5);
        store.flush().unwrap();
        delete(&store);
        drop(store);
        disk.crash(0);
        let store = open();
        assert_eq!(found(&store, 1, 1), Some(5));
        // A restored queue with the same ID.
        delete(&store);
        write(&store, 6);
        store.flush().unwrap();
        assert_eq!(found(&store, 1, 1), Some(6));
        delete(&store);
        assert_eq!(files(dir.path()), 1);
        store.flush().unwrap();
        assert_eq!(files(dir.path()), 0);
    }

    #[test]
    fn the_file_of_a_compacted_chunk_is_kept_until_the_flush() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(MemoryFiles::default());
        let open = || ColdStore::in_memory(Arc::clone(&disk), dir.path()).unwrap();
        let compact = |store: &ColdStore| {
            let mut batch = ColdBatch::new();
            batch.replace_part(1, 1, b"survivor".to_vec(), Bytes::new());
            store.write(batch).unwrap();
            assert_eq!(store.get_chunk(1, 1).unwrap().unwrap(), b"survivor".as_slice());
        };
        let (store, mut batch) = (open(), ColdBatch::new());
        put(&mut batch, 1, 1, 5);
        store.write(batch).unwrap();
        store.flush().unwrap();
        compact(&store);
        drop(store);
        disk.crash(0);
        let store = open();
        assert_eq!(found(&store, 1, 1), Some(5));
        compact(&store);
        store.flush().unwrap();
        assert_eq!(files(dir.path()), 0);
    }

    #[test]
    fn chunk_deleted_during_a_read_is_complete_or_missing() {
        let dir = tempfile::tempdir().unwrap();
        let chunks = LargeChunks::open(dir.path().join("large"), |_, _| Ok(true)).unwrap();
        let records = Bytes::from_static(b"records");
        let large = |first| LargeChunk {
            queue: 1,
            first,
            front: Vec::new(),
            records: records.clone(),
            deletions_before: 0,
        };
        let write_and_delete = || {
            for _ in 0..30 {
                chunks.write(&(0..10).map(large).collect::<Vec<_>>()).unwrap();
                (0..10).for_each(|first| chunks.remove(&[(1, first..first + 1)], &[]).unwrap());
            }
        };
        std::thread::scope(|scope| {
            let writer = scope.spawn(write_and_delete);
            while !writer.is_finished() {
                for first in 0..10 {
                    assert!(chunks.get(1, first).unwrap().is_none_or(|chunk| chunk == records));
                }
            }
        });
    }

    #[test]
    fn damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let mut batch = ColdBatch::new();
        put(&mut batch, 1, 1, 1);
        let store = open(dir.path());
        store.write(batch).unwrap();
        let path = dir.path().join("large/0000000000000001-0000000000000001.chunk");
        let whole = fs::read(&path).unwrap();
        for damaged in
            [&whole[..whole.len() - 1], &whole[..10], &[&whole[..100], b"x", &whole[101..]].concat()]
        {
            fs::write(&path, damaged).unwrap();
            let error = store.get_chunk(1, 1).unwrap_err().to_string();
            assert!(error.contains("does not match its checksum") && error.contains(".chunk"), "{error}");
        }
    }
}
