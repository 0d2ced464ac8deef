//! The log and the cold store of a simulated node, and what it recovers from them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use warren_broker::ids::{METADATA_GROUP, RunNumber};
use warren_broker::topology::{Change, Row};
use warren_node::base::shared::METADATA_SHARD;
use warren_replication::{PersistentState, PersistentStateBuilder, shard_of};
use warren_storage::cold::MemoryFiles;
use warren_storage::log::{ReadableLog, StoredRecord};
use warren_storage::{Append, ColdStore, Entry, StorageError};

use crate::metadata::replicated_state::MetadataState;

/// In-memory log that keeps synced records after a crash.
#[derive(Debug, Default)]
pub(super) struct MemoryLog(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    synced: Vec<(u16, StoredRecord)>,
    waiting: Vec<(u16, StoredRecord)>,
}

impl MemoryLog {
    /// Syncs all records and returns the last index of each shard.
    pub(super) fn sync(&self) -> BTreeMap<u16, u64> {
        let mut records = self.0.lock().unwrap();
        let waiting = std::mem::take(&mut records.waiting);
        let last = waiting.iter().map(|(shard, record)| (*shard, record.index)).collect();
        records.synced.extend(waiting);
        last
    }

    pub(super) fn release(&self, shard: u16, up_to: u64) {
        self.0.lock().unwrap().synced.retain(|(of, record)| *of != shard || record.index > up_to);
    }

    pub(super) fn crash(&self) {
        self.0.lock().unwrap().waiting.clear();
    }

    pub(super) fn len(&self) -> usize {
        self.0.lock().unwrap().synced.len()
    }
}

impl ReadableLog for MemoryLog {
    fn append(&self, appends: Vec<Append>) {
        let record = |append: Append| {
            let payload = [&append.head[..], &append.body].concat().into();
            (append.shard, StoredRecord { index: append.index, kind: append.kind, payload })
        };
        self.0.lock().unwrap().waiting.extend(appends.into_iter().map(record));
    }

    fn read(
        &self,
        shard: u16,
        indexes: RangeInclusive<u64>,
        _: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let records = self.0.lock().unwrap();
        let found =
            records.synced.iter().filter(|(of, record)| *of == shard && indexes.contains(&record.index));
        Ok(found.map(|(_, record)| record.clone()).collect())
    }
}

/// State that survives a crash.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) log: Arc<MemoryLog>,
    pub(super) files: Arc<MemoryFiles>,
    pub(super) run: RunNumber,
}

/// Returns the rows that a node recovers, and the index of their last log record.
pub(super) fn rows_of(store: &ColdStore, log: &MemoryLog) -> (Vec<Row>, u64) {
    let applied = store.applied().unwrap().into_iter().find(|(shard, _)| *shard == METADATA_SHARD);
    let mut last = applied.map_or(0, |(_, index)| index);
    let from = last;
    let mut rows = BTreeMap::new();
    for row in store.metadata() {
        let (key, value) = row.unwrap();
        rows.insert(key.to_vec(), value.to_vec());
    }
    for (_, record) in log.0.lock().unwrap().synced.iter().filter(|(shard, _)| *shard == METADATA_SHARD) {
        if record.index <= from {
            continue;
        }
        last = record.index;
        let mut payload = &record.payload[..];
        while !payload.is_empty() {
            match Change::decode(&mut payload).unwrap() {
                Change::Put(row) => drop(rows.insert(row.key().0, row.value())),
                Change::Delete(key) => drop(rows.remove(&key.0)),
            }
        }
    }
    (rows.iter().map(|(key, value)| Row::decode(key, value).unwrap()).collect(), last)
}

pub(super) fn stored(log: &MemoryLog, state: &MetadataState, is_new_cluster: bool) -> PersistentState {
    if is_new_cluster {
        return PersistentState::bootstrap(&[1]);
    }
    let mut builder = PersistentStateBuilder::new(METADATA_GROUP);
    for (shard, record) in log.0.lock().unwrap().synced.iter() {
        if *shard == shard_of(METADATA_GROUP) {
            let (shard, index, kind) = (*shard, record.index, record.kind);
            builder.add(&Entry { shard, index, kind, payload: &record.payload, shared_body: None }).unwrap();
        }
    }
    builder.finish(state.applied_index(), state.is_restoring()).unwrap()
}
