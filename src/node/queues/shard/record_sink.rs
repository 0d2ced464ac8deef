//! Destination of a shard's records: the node's log, or the Raft group whose queues the shard owns.
//!
//! A group's records are final when a majority of its members has stored them. Until then their consequences
//! must stay inside the shard. Transfers to other queues and writes to the cold store wait here; the group's
//! task holds back replies to sessions.

use super::Shard;
use crate::broker::ids::QueueId;
use crate::storage::{Append, LogHandle};

/// Destination of records.
pub(crate) enum RecordSink {
    /// The node's log. It reports synced indexes.
    Log(LogHandle),
    /// A Raft group. Its task takes the records after each round and reports committed indexes.
    Group(Vec<Append>),
}

impl RecordSink {
    /// Takes all records.
    pub(super) fn append(&mut self, appends: &mut Vec<Append>) {
        match self {
            Self::Log(log) => log.append(std::mem::take(appends)),
            Self::Group(records) => records.append(appends),
        }
    }

    /// Whether records may still be lost after they were appended, because they are not committed.
    pub(super) fn is_group(&self) -> bool {
        matches!(self, Self::Group(_))
    }
}

impl Shard {
    /// Returns the index of the last record, including records that are not sent yet.
    pub(crate) fn last_index(&self) -> u64 {
        self.index
    }

    /// For groups: takes the records to replicate.
    pub(crate) fn take_appends(&mut self) -> Vec<Append> {
        match &mut self.record_sink {
            RecordSink::Log(_) => Vec::new(),
            RecordSink::Group(records) => std::mem::take(records),
        }
    }

    /// For groups: whether there are records to replicate.
    pub(crate) fn has_appends(&self) -> bool {
        let has_records = matches!(&self.record_sink, RecordSink::Group(records) if !records.is_empty());
        has_records || !self.appends.is_empty()
    }

    /// Sends all delayed records, because a client waits for them.
    pub(crate) fn flush_appends(&mut self) {
        if !self.appends.is_empty() {
            self.send_appends();
        }
    }

    /// For groups: sets the end of the leader lease.
    pub(crate) fn set_lease(&mut self, until_ms: u64) {
        self.lease_until_ms = until_ms;
    }

    /// Whether publishers should pause to let consumers, the disk or the log catch up.
    pub(crate) fn is_paused(&self) -> bool {
        !self.mailbox.has_capacity()
    }

    /// Whether the shard owns this queue.
    pub(crate) fn has_queue(&self, id: QueueId) -> bool {
        self.slots.contains_key(&id)
    }

    /// Returns the IDs of all queues.
    pub(crate) fn queue_ids(&self) -> Vec<QueueId> {
        self.slots.keys().copied().collect()
    }

    /// Returns the number of queues.
    pub(crate) fn queue_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns a digest of each queue's contents. `read` returns chunks that are only in the cold store.
    #[cfg(test)]
    pub(crate) fn digests(
        &self,
        read: &dyn Fn(QueueId, u64) -> Option<bytes::Bytes>,
    ) -> std::collections::BTreeMap<QueueId, Option<crate::broker::queue::Digest>> {
        let digest =
            |(id, slot): (&QueueId, &super::Slot)| (*id, slot.queue.digest(|first| read(*id, first)));
        self.slots.iter().map(digest).collect()
    }
}
