//! The key-value store below the cold store: RocksDB, or memory in tests.

use super::batch::{ColdBatch, Family};
use crate::error::StorageError;

/// Key and value.
pub(super) type ColdRow = (Box<[u8]>, Box<[u8]>);
pub(super) type ColdRows<'s> = Box<dyn Iterator<Item = Result<ColdRow, StorageError>> + 's>;
/// Start and excluded end; `None` for all keys.
pub(super) type KeyRange = Option<(Vec<u8>, Vec<u8>)>;

/// Rows that are ordered by key.
pub(super) trait View {
    fn rows(&self, family: Family, range: KeyRange) -> ColdRows<'_>;
}

pub(super) trait Engine: View + Send + Sync {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Returns the current rows. Later writes do not change them.
    fn snapshot(&self) -> Box<dyn View + Send + '_>;

    /// Applies all changes of a batch or none.
    fn write(&self, batch: &ColdBatch) -> Result<(), StorageError>;

    /// Makes all earlier writes durable.
    fn flush(&self) -> Result<(), StorageError>;

    /// Reads everything except the bytes of chunks from the disk, not from a cache. Later reads of chunks do
    /// not use earlier content of a cache either.
    fn verify_rows(&self) -> Result<(), StorageError>;

    /// Removes the files that contain only deleted chunks, if the engine keeps any.
    fn compact(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// See [`ColdStore::shrink`](super::ColdStore::shrink).
    fn shrink(&self, _bytes_max: u64, _room_bytes: u64) -> Result<bool, StorageError> {
        Ok(false)
    }
}
