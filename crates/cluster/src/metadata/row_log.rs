//! Stores the metadata rows: first in the log, and after its sync in the cold store.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::topology::{Change, Row, RowKey};
use warren_node::base::shared::METADATA_SHARD;
use warren_node::queues::cold::ColdLink;
use warren_node::queues::shard::record;
use warren_storage::{ColdBatch, PAYLOAD_BYTES_MAX, ReadableLog};

use super::replicated_state::restoring_row;

/// Changes in their forms for the log and for the cold store.
pub(super) struct EncodedChanges {
    rows: Vec<u8>,
    batch: ColdBatch,
}

impl EncodedChanges {
    pub(super) fn new(changes: &[Change]) -> Self {
        let mut batch = ColdBatch::new();
        let rows = encode(changes, &mut batch);
        // The open batch is sorted too, which is quick if its parts are.
        batch.sort();
        Self { rows, batch }
    }
}

/// Adds the changes to `batch`, and returns their form for the log.
fn encode(changes: &[Change], batch: &mut ColdBatch) -> Vec<u8> {
    let mut rows = Vec::new();
    for change in changes {
        change.encode(&mut rows);
        match change {
            Change::Put(row) => batch.put_metadata(&row.key().0, &row.value()),
            Change::Delete(key) => batch.delete_metadata(&key.0),
        }
    }
    rows
}

pub(super) struct RowLog {
    log: Arc<dyn ReadableLog>,
    cold: ColdLink,
    /// Index of the last metadata record, and index up to which the log is synced.
    index: u64,
    synced_index: u64,
    /// Checkpoints that wait until the log is synced up to an index.
    checkpoints: Vec<(u64, oneshot::Sender<u64>)>,
}

impl RowLog {
    pub(super) fn new(log: Arc<dyn ReadableLog>, cold: ColdLink, index: u64) -> Self {
        Self { log, cold, index, synced_index: index, checkpoints: Vec::new() }
    }

    /// Logs the changes so that a crash keeps all or none, and adds them to the open batch of the cold store. Returns
    /// the index of their last record.
    pub(super) fn append(&mut self, changes: &[Change]) -> u64 {
        let rows = encode(changes, self.cold.batch());
        self.log_rows(rows)
    }

    /// Like [`Self::append`], for changes that another thread has encoded.
    pub(super) fn append_encoded(&mut self, changes: EncodedChanges) {
        self.cold.batch().append(changes.batch);
        self.log_rows(changes.rows);
    }

    fn log_rows(&mut self, rows: Vec<u8>) -> u64 {
        let records = record::metadata_rows(self.index + 1, rows, PAYLOAD_BYTES_MAX);
        // The index passes all records at once, so no batch or checkpoint ends between them.
        self.index += records.len() as u64;
        self.log.append(records);
        self.index
    }

    pub(super) fn last_index(&self) -> u64 {
        self.index
    }

    /// Returns the size of the open batch.
    pub(super) fn batch_bytes(&mut self) -> usize {
        self.cold.batch().bytes()
    }

    /// Closes the open batch. [`Self::store_synced`] writes it when its records are synced.
    pub(super) fn close_batch(&mut self) {
        self.cold.batch().sort();
        self.cold.hold_until_committed(self.index);
    }

    pub(super) fn log_synced(&mut self, index: u64) {
        self.synced_index = self.synced_index.max(index);
    }

    pub(super) fn is_synced(&self, index: u64) -> bool {
        index <= self.synced_index
    }

    pub(super) fn is_all_synced(&self) -> bool {
        self.is_synced(self.index)
    }

    /// The store must never be ahead of the log, otherwise a crash could leave a change partly applied.
    pub(super) fn store_synced(&mut self) {
        self.cold.send_committed(self.synced_index);
        for (index, reply) in self.checkpoints.extract_if(.., |(index, _)| *index <= self.synced_index) {
            let _ = reply.send(index);
        }
    }

    /// Replies with the index of the last record when its rows were passed to the cold store.
    pub(super) fn start_checkpoint(&mut self, reply: oneshot::Sender<u64>) {
        self.close_batch();
        self.checkpoints.push((self.index, reply));
    }

    /// Replaces the `old` rows by those of a snapshot, and adds the marker of an incomplete installation. All records
    /// must be synced.
    pub(super) fn replace(&mut self, old: &[Row], new: &[Row], on_durable: impl FnOnce() + Send + 'static) {
        self.cold.send_committed(self.index);
        let kept_keys: BTreeSet<RowKey> = new.iter().map(Row::key).collect();
        for key in old.iter().map(Row::key).filter(|key| !kept_keys.contains(key)) {
            self.cold.batch().delete_metadata(&key.0);
        }
        for row in new.iter().chain([&restoring_row()]) {
            self.cold.batch().put_metadata(&row.key().0, &row.value());
        }
        // Rows in the log are older than the snapshot.
        self.cold.batch().put_applied(METADATA_SHARD, self.index);
        self.cold.send();
        self.cold.flush(on_durable);
    }
}
