//! The cold store on disk.
//!
//! - `options`: RocksDB options
//! - `manifest`: detects a lost or truncated list of files
//! - `salvage`, `blob_file`, `pending_parts`, `unfinished`: copies the readable part of a damaged store to a new one
//! - `compaction`: frees the space of deleted chunks

mod blob_file;
mod compaction;
mod manifest;
mod options;
mod pending_parts;
mod salvage;
mod unfinished;

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use rocksdb::{
    Cache, ColumnFamily, DB, DBIterator, ErrorKind, FlushOptions, IteratorMode, ReadOptions, Snapshot,
    WriteBatch, WriteOptions,
};

use super::batch::{BatchOperation, Family};
use super::engine::{ColdRows, Engine, KeyRange, View};
use super::{ColdBatch, ColdOptions, ColdStore};
use crate::{
    directory::create_dir, error::StorageError, state_file::StateFile, unreadable::LOST_DATA_ERRORS,
};
use compaction::DeletedChunks;

pub(super) const FORMAT_KEY: &[u8] = b"format";
const FORMAT: &[u8] = b"2";
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(1);

struct Rocks {
    db: DB,
    dir: PathBuf,
    state_file: StateFile,
    deleted_chunks: Mutex<DeletedChunks>,
    /// The cache for blocks of tables with its capacity, unless the store is opened only for reading.
    cache: Option<(Cache, usize)>,
}

impl ColdStore {
    /// Whether `dir` contains a store, which may be damaged.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        manifest::has_store(dir)
    }

    /// Opens the store in `dir`, and creates it if it is missing.
    ///
    /// # Errors
    /// When the store is damaged, has another format, or cannot be read or written.
    pub fn open(dir: &Path, options: &ColdOptions) -> Result<Self, StorageError> {
        if pending_parts::PendingParts::exist(dir) {
            let reason = format!("a salvage of '{}' was interrupted", dir.display());
            return Err(StorageError::DamagedStore { reason });
        }
        Self::with_engine(Rocks::open(dir, options)?, dir)
    }
}

impl Rocks {
    fn open(dir: &Path, options: &ColdOptions) -> Result<Self, StorageError> {
        create_dir(dir)?;
        manifest::check(dir)?;
        let cache = options.cache();
        let db = DB::open_cf_descriptors(&options.database(), dir, options.families(&cache))
            .map_err(rocksdb_error("open its files"))?;
        let rocks = Self { cache: Some((cache, options.cache_bytes)), ..Self::new(db, dir)? };
        manifest::record(dir, &rocks.state_file)?;
        rocks.check_format()?;
        Ok(rocks)
    }

    fn new(db: DB, dir: &Path) -> Result<Self, StorageError> {
        let state_file = StateFile::open(dir.join(manifest::STATE_FILE))?;
        Ok(Self { db, dir: dir.to_path_buf(), state_file, deleted_chunks: Mutex::default(), cache: None })
    }

    fn check_format(&self) -> Result<(), StorageError> {
        match self.get(Family::Default, FORMAT_KEY)?.as_deref() {
            Some(FORMAT) => Ok(()),
            Some(found) => Err(StorageError::Format {
                path: self.dir.clone(),
                found: format!("cold store format {}", String::from_utf8_lossy(found)),
                expected: format!("cold store format {}", String::from_utf8_lossy(FORMAT)),
            }),
            None => {
                let mut batch = ColdBatch::new();
                batch.put_row(Family::Default, FORMAT_KEY, FORMAT);
                self.write(&batch)?;
                self.flush()
            }
        }
    }

    fn family(&self, family: Family) -> Result<&ColumnFamily, StorageError> {
        let missing = || StorageError::Cold {
            action: "find column family",
            reason: format!("no column family '{}'", family.name()),
        };
        self.db.cf_handle(family.name()).ok_or_else(missing)
    }

    /// Returns all column families in the order of [`Family`].
    fn families(&self) -> Result<[&ColumnFamily; Family::ALL.len()], StorageError> {
        let [default, metadata, queues, chunks, data] = Family::ALL.map(|family| self.family(family));
        Ok([default?, metadata?, queues?, chunks?, data?])
    }

    fn encode(&self, batch: &ColdBatch) -> Result<WriteBatch, StorageError> {
        let families = self.families()?;
        let mut writes = WriteBatch::with_capacity_bytes(batch.bytes() + batch.bytes() / 8);
        let mut value = Vec::new();
        for (family, operation) in batch.operations() {
            for (family, prefix) in locations(family) {
                let family = families[*family as usize];
                let stored = |key: &[u8]| [prefix, key].concat();
                match operation {
                    BatchOperation::Put(key, [whole, []] | [[], whole]) => {
                        writes.put_cf(family, stored(key), whole);
                    }
                    BatchOperation::Put(key, parts) => {
                        value.clear();
                        parts.iter().for_each(|part| value.extend_from_slice(part));
                        writes.put_cf(family, stored(key), &value);
                    }
                    BatchOperation::Delete(key) => writes.delete_cf(family, stored(key)),
                    BatchOperation::DeleteRange(from, to) => {
                        writes.delete_range_cf(family, stored(from), stored(to));
                    }
                }
            }
        }
        if batch.operations().any(|(family, _)| family == Family::Data) {
            let mark = self.db.latest_sequence_number().to_be_bytes();
            for family in [Family::Default, Family::Data] {
                writes.put_cf(families[family as usize], unfinished::MARK_KEY, mark);
            }
        }
        Ok(writes)
    }

    /// Returns `false`, and writes nothing, while RocksDB stalls writes for a flush or a compaction.
    ///
    /// The caller must do the waiting. If the flush finds the disk full, RocksDB reports that to each new write, but keeps a
    /// write that it has stalled waiting for free space. The node would then neither work nor stop.
    fn try_write(&self, writes: WriteBatch) -> Result<bool, StorageError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(true);
        match self.db.write_opt(writes, &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            result => result.map(|()| true).map_err(rocksdb_error("write")),
        }
    }

    fn iterate<'d>(
        &self,
        family: Family,
        range: KeyRange,
        open: impl FnOnce(&ColumnFamily, ReadOptions) -> DBIterator<'d>,
    ) -> ColdRows<'d> {
        let mut options = ReadOptions::default();
        if let Some((from, to)) = range {
            options.set_iterate_range(from..to);
        }
        match self.family(family) {
            Ok(family) => Box::new(open(family, options).map(|row| row.map_err(rocksdb_error("read")))),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }
}

impl View for Rocks {
    fn rows(&self, family: Family, range: KeyRange) -> ColdRows<'_> {
        self.iterate(family, range, |family, options| {
            self.db.iterator_cf_opt(family, options, IteratorMode::Start)
        })
    }
}

impl Engine for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.db.get_cf(self.family(family)?, key).map_err(|error| match rocksdb_error("read")(error) {
            // A damaged chunk affects only its queue.
            StorageError::DamagedStore { reason } if family == Family::Data => {
                StorageError::corrupt(&self.dir, 0, reason)
            }
            error => error,
        })
    }

    fn snapshot(&self) -> Box<dyn View + Send + '_> {
        Box::new(RocksSnapshot { rocks: self, snapshot: self.db.snapshot() })
    }

    fn write(&self, batch: &ColdBatch) -> Result<(), StorageError> {
        while !self.try_write(self.encode(batch)?)? {
            while !self.try_write(WriteBatch::default())? {
                std::thread::sleep(STALL_POLL_INTERVAL);
            }
        }
        self.note_deleted(batch);
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cfs_opt(&self.families()?, &options).map_err(rocksdb_error("flush"))?;
        manifest::record(&self.dir, &self.state_file)
    }

    /// A second instance has no caches, and also reads the list of files and the footers of the tables.
    fn verify_rows(&self) -> Result<(), StorageError> {
        let verify = || {
            manifest::check(&self.dir)?;
            // With a lower limit of open files, RocksDB would open fewer tables than at a start, and miss their damage.
            let options = ColdOptions::default();
            let cache = Cache::new_lru_cache(1 << 20);
            let db = DB::open_cf_descriptors_read_only(
                &options.database(),
                &self.dir,
                options.families(&cache),
                false,
            );
            let second = Self::new(db.map_err(rocksdb_error("open its files"))?, &self.dir)?;
            let families = [Family::Default, Family::Metadata, Family::Queues, Family::Chunks];
            families
                .into_iter()
                .try_for_each(|family| second.rows(family, None).try_for_each(|row| row.map(drop)))
        };
        // A flush or compaction can replace files under the second instance. Its error then proves nothing, and the
        // next pass tries again.
        let before = manifest::position(&self.dir);
        verify()
            .or_else(|error| if manifest::position(&self.dir) == before { Err(error) } else { Ok(()) })?;
        // The tables with the places of chunks are read with each chunk. A cached block would hide their damage.
        if let Some((mut cache, bytes)) = self.cache.clone() {
            cache.set_capacity(0);
            cache.set_capacity(bytes);
        }
        Ok(())
    }

    fn compact(&self) -> Result<(), StorageError> {
        self.compact_deleted()
    }

    fn shrink(&self, bytes_max: u64, room_bytes: u64) -> Result<bool, StorageError> {
        self.relocate_live_blobs(bytes_max, room_bytes)
    }
}

struct RocksSnapshot<'d> {
    rocks: &'d Rocks,
    snapshot: Snapshot<'d>,
}

impl Drop for RocksSnapshot<'_> {
    /// Compactions could not free the chunks of this snapshot, so the next one must cover all keys again.
    fn drop(&mut self) {
        *crate::lock(&self.rocks.deleted_chunks) = DeletedChunks::default();
    }
}

impl View for RocksSnapshot<'_> {
    fn rows(&self, family: Family, range: KeyRange) -> ColdRows<'_> {
        self.rocks.iterate(family, range, |family, mut options| {
            options.fill_cache(false);
            self.snapshot.iterator_cf_opt(family, options, IteratorMode::Start)
        })
    }
}

/// Returns where the rows of a column family are stored: column family and prefix of the keys.
///
/// Messages cannot be found without the rows that describe them. Therefore these rows have a second copy in
/// other files, which a salvage reads if the first one is damaged.
fn locations(family: Family) -> &'static [(Family, &'static [u8])] {
    match family {
        Family::Default => &[(Family::Default, b"")],
        Family::Metadata => &[(Family::Metadata, b""), (Family::Default, b"\xffmeta")],
        Family::Queues => &[(Family::Queues, b""), (Family::Default, b"\xffqueues")],
        Family::Chunks => &[(Family::Chunks, b""), (Family::Default, b"\xffchunks")],
        Family::Data => &[(Family::Data, b"")],
    }
}

fn rocksdb_error(action: &'static str) -> impl FnOnce(rocksdb::Error) -> StorageError {
    move |error| {
        let (kind, reason) = (error.kind(), error.into_string());
        let is_lost =
            kind == ErrorKind::IOError && (reason.contains("No such file") || is_failed_read(&reason));
        if kind == ErrorKind::Corruption || is_lost {
            StorageError::DamagedStore { reason }
        } else {
            StorageError::Cold { action, reason }
        }
    }
}

/// Whether the text of an I/O error of RocksDB describes a read of lost data. RocksDB passes no error number on. A
/// failed write has the same number, but is no damage: it must stop the node.
fn is_failed_read(reason: &str) -> bool {
    let names_error = |errno: &rustix::io::Errno| {
        let text = std::io::Error::from(*errno).to_string();
        text.split(" (os error").next().is_some_and(|text| reason.contains(text))
    };
    (reason.contains("While pread") || reason.contains("While reading"))
        && LOST_DATA_ERRORS.iter().any(names_error)
}
