//! In-memory cold store for the simulation, because opening RocksDB takes longer than simulating a cluster.
//! It gives the same guarantee: after a crash, a prefix of the batches since the last flush remains, each of
//! them complete.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::batch::{BatchOperation, ColdBatch, Family};
use super::engine::{ColdRows, Engine, KeyRange, View};
use crate::{error::StorageError, lock};

type MemoryRows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The stored data of a node's cold store. It survives closing the store.
#[derive(Debug, Default)]
pub struct MemoryFiles(Mutex<StoreState>);

#[derive(Debug, Default)]
struct StoreState {
    flushed: [MemoryRows; Family::ALL.len()],
    /// Data that readers see.
    visible: [MemoryRows; Family::ALL.len()],
    /// Batches since the last flush.
    unflushed: Vec<ColdBatch>,
    /// Whether writes and flushes fail.
    is_failing: bool,
}

impl MemoryFiles {
    /// Simulates a power failure after which `batches_left` of the unflushed batches remain.
    pub fn crash(&self, batches_left: usize) {
        let mut files = lock(&self.0);
        let batches = std::mem::take(&mut files.unflushed);
        batches.iter().take(batches_left).for_each(|batch| apply(&mut files.flushed, batch));
        files.visible = files.flushed.clone();
        files.is_failing = false;
    }

    /// Changes only what readers see, for a caller that keeps the data itself.
    #[cfg(not(feature = "rocksdb"))]
    pub(super) fn apply_directly(&self, family: Family, operation: BatchOperation<'_>) {
        apply_operation(&mut lock(&self.0).visible[family as usize], operation);
    }

    /// Returns the number of unflushed batches.
    pub fn unflushed_batches(&self) -> usize {
        lock(&self.0).unflushed.len()
    }

    /// Makes writes and flushes fail or succeed.
    pub fn set_failing(&self, fails: bool) {
        lock(&self.0).is_failing = fails;
    }
}

impl Engine for Arc<MemoryFiles> {
    fn write(&self, batch: &ColdBatch) -> Result<(), StorageError> {
        let mut files = lock(&self.0);
        check_disk(files.is_failing)?;
        apply(&mut files.visible, batch);
        files.unflushed.push(batch.clone());
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        let mut files = lock(&self.0);
        check_disk(files.is_failing)?;
        let batches = std::mem::take(&mut files.unflushed);
        batches.iter().for_each(|batch| apply(&mut files.flushed, batch));
        Ok(())
    }

    fn snapshot(&self) -> Box<dyn View + Send + '_> {
        let state = StoreState { visible: lock(&self.0).visible.clone(), ..StoreState::default() };
        Box::new(Self::new(MemoryFiles(Mutex::new(state))))
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(lock(&self.0).visible[family as usize].get(key).cloned())
    }

    fn verify_rows(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

impl View for Arc<MemoryFiles> {
    fn rows(&self, family: Family, range: KeyRange) -> ColdRows<'_> {
        let (from, to) = range.unzip();
        let rows: Vec<_> = lock(&self.0).visible[family as usize]
            .range(from.unwrap_or_default()..)
            .take_while(|(key, _)| to.as_ref().is_none_or(|to| *key < to))
            .map(|(key, value)| Ok((key.as_slice().into(), value.as_slice().into())))
            .collect();
        Box::new(rows.into_iter())
    }
}

fn check_disk(fails: bool) -> Result<(), StorageError> {
    let reason = || StorageError::Cold { action: "write", reason: "the simulated disk fails".to_owned() };
    if fails { Err(reason()) } else { Ok(()) }
}

fn apply(families: &mut [MemoryRows; Family::ALL.len()], batch: &ColdBatch) {
    for (family, operation) in batch.operations() {
        apply_operation(&mut families[family as usize], operation);
    }
}

fn apply_operation(rows: &mut MemoryRows, operation: BatchOperation<'_>) {
    match operation {
        BatchOperation::Put(key, value) => drop(rows.insert(key.to_vec(), value.concat())),
        BatchOperation::Delete(key) => drop(rows.remove(key)),
        BatchOperation::DeleteRange(from, to) => {
            let gone: Vec<_> = rows
                .range(from.to_vec()..to.to_vec().max(from.to_vec()))
                .map(|(key, _)| key.clone())
                .collect();
            gone.iter().for_each(|key| drop(rows.remove(key)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ColdStore;

    #[test]
    fn crash_leaves_a_prefix_of_unflushed_batches() {
        let dir = tempfile::tempdir().unwrap();
        let files = Arc::new(MemoryFiles::default());
        let store = ColdStore::in_memory(Arc::clone(&files), dir.path()).unwrap();
        let write = |key: &[u8]| {
            let mut batch = ColdBatch::new();
            batch.put_metadata(key, b"");
            store.write(batch).unwrap();
        };
        write(b"a");
        store.flush().unwrap();
        write(b"b");
        write(b"c");
        assert_eq!(store.metadata().count(), 3);
        assert_eq!(files.unflushed_batches(), 2);
        files.crash(1);
        let left: Vec<_> = store.metadata().map(|row| row.unwrap().0.into_vec()).collect();
        assert_eq!(left, [b"a", b"b"]);
    }

    #[test]
    #[cfg(feature = "rocksdb")]
    fn simulated_store_behaves_like_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let stores = [
            ColdStore::open(&dir.path().join("rocks"), &super::super::ColdOptions::default()).unwrap(),
            ColdStore::in_memory(Arc::default(), &dir.path().join("memory")).unwrap(),
        ];
        for store in &stores {
            let mut batch = ColdBatch::new();
            for queue in 1..4 {
                batch.put_queue(queue, b"row");
                for first in [1, 5, 9] {
                    batch.put_chunk(queue, first, b"descriptor", &[7; 20]);
                }
            }
            batch.delete_queue_all(2);
            batch.delete_chunk(3, 5);
            batch.put_applied(7, 99);
            store.write(batch).unwrap();
        }
        let all = |store: &ColdStore| {
            let queues: Vec<_> = store.queues().map(Result::unwrap).collect();
            let chunks: Vec<_> = (1..4).flat_map(|queue| store.chunks(queue)).map(Result::unwrap).collect();
            let data: Vec<_> = (1..4).map(|queue| store.get_chunk(queue, 5).unwrap()).collect();
            (queues, chunks, data, store.applied().unwrap())
        };
        assert_eq!(all(&stores[0]), all(&stores[1]));
        assert_eq!(all(&stores[1]).0.len(), 2);
    }
}
