//! Stores the metadata rows of a clustered node: first in the log, and after its sync in the cold store.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::log_record_of;
use super::replicated_state::{MetadataState, applied_row, restoring_row};
use crate::broker::topology::{Change, Row, RowKey};
use crate::node::queues::cold::ColdLink;
use crate::node::shared::METADATA_SHARD;
use crate::storage::log::ReadableLog;

pub(super) struct RowLog {
    log: Arc<dyn ReadableLog>,
    cold: ColdLink,
    /// Index of the last metadata record, and index up to which the log is synced.
    index: u64,
    synced_index: u64,
    /// Raft index that the logged rows contain.
    applied: u64,
    /// Checkpoints that wait until the log is synced up to an index.
    checkpoints: Vec<(u64, oneshot::Sender<u64>)>,
    /// Raft index in the last checkpoint.
    checkpointed: u64,
}

impl RowLog {
    pub(super) fn new(log: Arc<dyn ReadableLog>, cold: ColdLink, index: u64, applied: u64) -> Self {
        Self { log, cold, index, synced_index: index, applied, checkpoints: Vec::new(), checkpointed: 0 }
    }

    /// Logs the changes that resulted in `state` as one record, and returns its index.
    pub(super) fn append(&mut self, changes: &[Change], state: &MetadataState) -> u64 {
        self.index += 1;
        self.applied = state.applied_index();
        self.log.append(vec![log_record_of(changes, self.index, &mut self.cold)]);
        self.cold.hold_until_committed(self.index);
        self.index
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

    pub(super) fn start_checkpoint(&mut self, state: &MetadataState, reply: oneshot::Sender<u64>) {
        if self.applied != state.applied_index() {
            // Raft's own entries change no rows, but the log must not begin after the index that the rows
            // contain.
            self.append(&[Change::Put(applied_row(state.applied_index()))], state);
        }
        self.checkpointed = state.applied_index();
        self.checkpoints.push((self.index, reply));
    }

    /// Returns the Raft index in the last checkpoint.
    pub(super) fn checkpointed(&self) -> u64 {
        self.checkpointed
    }

    /// Replaces the `old` rows by those of a snapshot at the Raft index `applied`, and adds the marker of an
    /// incomplete installation. All records must be synced.
    pub(super) fn replace(
        &mut self,
        old: &[Row],
        new: &[Row],
        applied: u64,
        on_durable: impl FnOnce() + Send + 'static,
    ) {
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
        // Do not log the index before the store has the snapshot: after a crash, the node would find old
        // metadata without a marker.
        self.applied = applied;
    }
}
