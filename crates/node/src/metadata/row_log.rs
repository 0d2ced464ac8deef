//! Stores the metadata rows: first in the log, and after its sync in the cold store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_core::broker::topology::{Change, Row, RowKey};
use warren_storage::{PAYLOAD_BYTES_MAX, ReadableLog};

use super::replicated_state::restoring_row;
use crate::base::shared::METADATA_SHARD;
use crate::queues::cold::ColdLink;
use crate::queues::shard::{record, take_up_to};

pub(super) struct RowLog {
    log: Arc<dyn ReadableLog>,
    cold: ColdLink,
    /// Index of the last metadata record, and index up to which the log is synced.
    index: u64,
    synced_index: u64,
    /// Checkpoints that wait until the log is synced up to an index.
    checkpoints: Vec<(u64, oneshot::Sender<u64>)>,
    /// The encoded changes that were not sent to the cold store yet: those of the closed batches with their indexes, and
    /// those of the open batch.
    closed_changes: VecDeque<(u64, Vec<u8>)>,
    open_changes: Vec<u8>,
}

impl RowLog {
    pub(super) fn new(log: Arc<dyn ReadableLog>, cold: ColdLink, index: u64) -> Self {
        Self {
            log,
            cold,
            index,
            synced_index: index,
            checkpoints: Vec::new(),
            closed_changes: VecDeque::new(),
            open_changes: Vec::new(),
        }
    }

    /// Logs the changes so that a crash keeps all or none, and adds them to the open batch of the cold store. Returns
    /// the index of their last record.
    pub(super) fn append(&mut self, changes: &[Change]) -> u64 {
        let mut rows = Vec::new();
        for change in changes {
            change.encode(&mut rows);
            match change {
                Change::Put(row) => self.cold.batch().put_metadata(&row.key().0, &row.value()),
                Change::Delete(key) => self.cold.batch().delete_metadata(&key.0),
            }
        }
        self.open_changes.extend_from_slice(&rows);
        let records = record::metadata_rows(self.index + 1, rows, PAYLOAD_BYTES_MAX);
        // The index passes all records at once, so no batch or checkpoint ends between them.
        self.index += records.len() as u64;
        self.log.append(records);
        self.index
    }

    /// Returns all rows that were appended, or `None` if the cold store fails. It blocks the thread until the store has
    /// caught up, so it is only for undoing a panic.
    pub(super) fn read_rows(&self) -> Option<Vec<Row>> {
        let (sender, receiver) = warren_machine::sync::mpsc::channel();
        self.cold.run_after_writes(move |store| {
            // The receiver waits for it.
            let _ = sender.send(store.metadata().collect::<Result<Vec<_>, _>>());
            Ok(())
        });
        let mut rows = BTreeMap::new();
        for (key, value) in receiver.recv().ok()?.ok()? {
            rows.insert(RowKey(key.to_vec()), Row::decode(&key, &value).ok()?);
        }
        for changes in self.closed_changes.iter().map(|(_, changes)| changes).chain([&self.open_changes]) {
            let mut changes = changes.as_slice();
            while !changes.is_empty() {
                match Change::decode(&mut changes).ok()? {
                    Change::Put(row) => rows.insert(row.key(), row),
                    Change::Delete(key) => rows.remove(&key),
                };
            }
        }
        Some(rows.into_values().collect())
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
        if self.cold.hold_until_committed(self.index) {
            self.closed_changes.push_back((self.index, std::mem::take(&mut self.open_changes)));
        }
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
        take_up_to(&mut self.closed_changes, self.synced_index).for_each(drop);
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
        self.closed_changes.clear();
        self.open_changes.clear();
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
