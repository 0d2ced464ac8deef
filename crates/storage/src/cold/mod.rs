//! The cold store: RocksDB without its own write-ahead log, because the node's log replaces it.
//!
//! - `keys`: keys of each column family
//! - `batch`: atomic batches of changes
//! - `read`: queries
//! - `damage`: chunks that cannot be read
//! - `compression`: the stored form of chunks
//! - `large_chunks`: chunks stored as files
//! - `snapshot`, `restore`: snapshots of queues for other nodes
//! - `engine`: the key-value store; `rocks`: RocksDB; `simulated`, `journal`: its replacement in tests
//!
//! Writes are durable only after [`ColdStore::flush`] has returned. A crash before that leaves a prefix of
//! the written batches, each of them complete. The log replays the rest.

mod batch;
mod compression;
mod damage;
mod engine;
#[cfg(not(feature = "rocksdb"))]
mod journal;
mod keys;
mod large_chunks;
mod read;
mod restore;
#[cfg(feature = "rocksdb")]
mod rocks;
mod simulated;
mod snapshot;
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod snapshot_tests;
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

pub use batch::ColdBatch;
pub use damage::{ChunkState, ColdLosses, UnreadableChunk};
pub use restore::SnapshotRestore;
pub use simulated::MemoryFiles;
pub use snapshot::{ColdSnapshot, SNAPSHOT_PIECE_BYTES, SnapshotScope};

use super::error::StorageError;
use super::marks::{SharedMarks, StoreMark};
use crate::lock;
use batch::Family;
use damage::{ChunkCheck, DamagedChunks, PartCount};
use engine::Engine;
use large_chunks::LargeChunks;

/// Options of the cold store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdOptions {
    /// Size of the cache for index, filter and small data blocks, in bytes.
    pub cache_bytes: usize,
    /// Size of all write buffers together, in bytes.
    pub write_buffer_bytes: usize,
    /// Maximum number of open files.
    pub open_files_max: i32,
    /// Whether the store is opened only to see what a salvage would lose. A salvage then copies only the beginning of
    /// each chunk, so that it needs little disk space.
    pub is_trial: bool,
}

impl Default for ColdOptions {
    fn default() -> Self {
        Self { cache_bytes: 8 << 20, write_buffer_bytes: 24 << 20, open_files_max: 256, is_trial: false }
    }
}

/// The open cold store. It can be used by several threads.
pub struct ColdStore {
    engine: Box<dyn Engine>,
    dir: PathBuf,
    large_chunks: LargeChunks,
    damaged_chunks: Mutex<DamagedChunks>,
    /// Locked while a batch is written, so that the numbers of the batches are in their order.
    followed_log: Mutex<Option<FollowedLog>>,
    /// See [`Self::take_has_changed`].
    has_changed: AtomicBool,
}

/// The log whose marks the store writes with each batch.
struct FollowedLog {
    marks: Arc<SharedMarks>,
    last_batch: u64,
}

impl std::fmt::Debug for ColdStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ColdStore").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl ColdStore {
    /// Opens a store in memory, for tests. Large chunks are still files in `dir`.
    ///
    /// # Errors
    /// When `dir` cannot be read or written.
    pub fn in_memory(files: Arc<MemoryFiles>, dir: &Path) -> Result<Self, StorageError> {
        Self::with_engine(files, dir)
    }

    fn with_engine(engine: impl Engine + 'static, dir: &Path) -> Result<Self, StorageError> {
        let needs_file = |queue, first| {
            let key = keys::chunk(queue, first);
            // After a failed read the file stays, because it may be the only copy.
            Ok(engine.get(Family::Chunks, &key)?.is_some()
                && !matches!(engine.get(Family::Data, &key), Ok(Some(_))))
        };
        let large_chunks = LargeChunks::open(dir.join("large"), needs_file)?;
        Ok(Self {
            engine: Box::new(engine),
            dir: dir.to_path_buf(),
            large_chunks,
            damaged_chunks: Mutex::default(),
            followed_log: Mutex::default(),
            has_changed: AtomicBool::new(true),
        })
    }

    /// Ties the store to a recovered log, durably. From now on, a start notices if one of the two is replaced by a
    /// copy from another moment.
    ///
    /// # Errors
    /// When the store cannot be read or written.
    pub fn follow_log(&self, marks: Arc<SharedMarks>) -> Result<(), StorageError> {
        // After a salvage, the log may remember a batch that this store has never had.
        let last_batch = self.mark()?.map_or(0, |mark| mark.batch).max(marks.flushed_batch());
        *lock(&self.followed_log) = Some(FollowedLog { marks, last_batch });
        self.write(ColdBatch::new())?;
        self.flush()
    }

    /// Tells the store whether a crash can undo a settlement for which a chunk was deleted. The file of a large chunk must
    /// then exist as long as its descriptor can return, or the next start would take it for damage.
    ///
    /// That is so if the log reports records before it has synced them. It is also so in a cluster: a replica applies
    /// entries that only the others have synced, and after a restart it has to learn again that they are committed.
    #[must_use]
    pub fn with_revocable_settlements(mut self, are_revocable: bool) -> Self {
        self.large_chunks.set_keeps_settled(are_revocable);
        self
    }

    /// Applies all changes of a batch atomically. They are visible to readers when this returns.
    ///
    /// # Errors
    /// When RocksDB fails. All later writes fail too, until the store is opened again.
    pub fn write(&self, mut batch: ColdBatch) -> Result<(), StorageError> {
        batch.compress_chunks();
        let write_lock = self.large_chunks.lock_for_write();
        self.large_chunks.write(batch.large_chunks())?;
        let mut followed_log = lock(&self.followed_log);
        if let Some(log) = &mut *followed_log {
            log.last_batch += 1;
            let mark = StoreMark { batch: log.last_batch, log: log.marks.synced() };
            batch.put_row(Family::Default, keys::MARK, &mark.encode());
        }
        self.engine.write(&batch)?;
        drop(followed_log);
        lock(&self.damaged_chunks).remove_deleted(batch.deleted_chunks());
        self.large_chunks.remove(batch.deleted_chunks(), batch.large_chunks())?;
        self.large_chunks.retire(batch.replaced_parts());
        if batch.operations().any(|(family, _)| family == Family::Chunks) {
            self.has_changed.store(true, Ordering::Relaxed);
        }
        // A flush takes the lock exclusively.
        drop(write_lock);
        if self.large_chunks.needs_flush() { self.flush() } else { Ok(()) }
    }

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// When RocksDB cannot write its files.
    pub fn flush(&self) -> Result<(), StorageError> {
        let deleted = self.large_chunks.take_kept_chunks();
        let written = lock(&self.followed_log).as_ref().map(|log| (Arc::clone(&log.marks), log.last_batch));
        self.engine.flush()?;
        if let Some((marks, batch)) = written {
            marks.raise_flushed_batch(batch);
        }
        self.large_chunks.remove_kept_chunks(&deleted)
    }

    /// Compacts the ranges deleted since the last call, so that files without any live chunk are removed. The first call
    /// compacts everything.
    ///
    /// Call it after [`Self::flush`]. It blocks while RocksDB works, usually for some milliseconds.
    ///
    /// # Errors
    /// When the store cannot be used.
    pub fn compact_deleted(&self) -> Result<(), StorageError> {
        self.engine.compact()
    }

    /// Performs one step towards files of at most `bytes_max` bytes: moves the live chunks out of the oldest files, so that
    /// these can be removed. A step needs at most `room_bytes` of free disk space, and blocks for up to a second. Returns
    /// whether it has moved anything, so that another step may help.
    ///
    /// # Errors
    /// When the store cannot be used.
    pub fn shrink(&self, bytes_max: u64, room_bytes: u64) -> Result<bool, StorageError> {
        // RocksDB ends the node if it finds damage while it moves chunks.
        if self.damage().present > 0 { Ok(false) } else { self.engine.shrink(bytes_max, room_bytes) }
    }

    /// Returns whether descriptors have changed or a snapshot has ended since the last call. Otherwise there is no new
    /// space to be freed.
    pub fn take_has_changed(&self) -> bool {
        self.has_changed.swap(false, Ordering::Relaxed)
    }

    /// Opens the store in `dir`. If a part of it is unreadable, replaces it by a store with the rest. Also
    /// returns what is lost. `part_count` returns the number of parts of a chunk, given the
    /// first one.
    ///
    /// # Errors
    /// When the store cannot be read or written for another reason than damage.
    pub fn salvage(
        dir: &Path,
        options: &ColdOptions,
        part_count: PartCount,
        fits: ChunkCheck,
    ) -> Result<(Self, ColdLosses), StorageError> {
        let (store, losses) = Self::salvage_rows(dir, options, part_count)?;
        let chunks = store.drop_unreadable_chunks(part_count, fits, &|_| true)?;
        Ok((store, ColdLosses { chunks, ..losses }))
    }

    /// Returns all chunks with missing or damaged parts, and those that do not fit their descriptors. Deletes those of the
    /// queues that `is_dropped` selects, so that these continue with their next messages.
    ///
    /// # Errors
    /// When the store cannot be read or written.
    pub fn drop_unreadable_chunks(
        &self,
        part_count: PartCount,
        fits: ChunkCheck,
        is_dropped: &dyn Fn(u64) -> bool,
    ) -> Result<Vec<UnreadableChunk>, StorageError> {
        let (mut batch, mut chunks) = (ColdBatch::new(), Vec::new());
        for chunk in self.all_chunks() {
            let (queue, first, descriptor) = chunk?;
            let is_unreadable = match self.readable_parts(queue, first, part_count)? {
                Some(parts) => !fits(&descriptor, &parts),
                None => self.verify_chunk(queue, first, part_count)? == ChunkState::Damaged,
            };
            if is_unreadable {
                let parts = self.readable_part(queue, first)?.as_deref().map_or(1, part_count);
                if is_dropped(queue) {
                    (0..parts).for_each(|number| batch.delete_chunk(queue, first.saturating_add(number)));
                }
                chunks.push((queue, first, descriptor));
            }
        }
        self.write(batch)?;
        self.flush()?;
        Ok(chunks)
    }
}

#[cfg(not(feature = "rocksdb"))]
impl ColdStore {
    /// Whether `dir` contains a store.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        journal::Journal::exists(dir)
    }

    /// Opens the store in `dir`, and creates it if it is missing.
    ///
    /// # Errors
    /// When the store cannot be read or written.
    pub fn open(dir: &Path, _: &ColdOptions) -> Result<Self, StorageError> {
        Self::with_engine(journal::Journal::open(dir)?, dir)
    }

    /// Opens the store, whose rows are never damaged.
    ///
    /// # Errors
    /// Like [`Self::open`].
    pub fn salvage_rows(
        dir: &Path,
        options: &ColdOptions,
        _: PartCount,
    ) -> Result<(Self, ColdLosses), StorageError> {
        Ok((Self::open(dir, options)?, ColdLosses::default()))
    }
}

fn malformed(family: Family) -> StorageError {
    StorageError::Cold { action: "read", reason: format!("malformed key or value in '{}'", family.name()) }
}
