//! Replays log records on queues: at a restart from the node's own log, and on followers of a group from the leader's
//! records.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_broker::batch::Batch;
use warren_broker::ids::QueueId;
use warren_broker::queue::{self, Delivered, Queue};
use warren_storage::{Entry, StorageError};

use crate::base::containment::planted_panic;
use crate::queues::shard::record;

/// Access to the queues by ID.
pub trait ReplayQueues {
    /// Changes a queue. Ignores queues that are not restored.
    ///
    /// # Errors
    /// If the queue cannot be loaded from the cold store.
    fn update_queue(&mut self, id: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError>;
}

#[derive(Debug)]
pub enum ReplayError {
    /// The record does not change messages.
    NotAMessageRecord,
    Malformed,
    Storage(StorageError),
}

impl From<StorageError> for ReplayError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// Replays one record. `read_batch` turns the messages in the payload into a batch.
pub fn replay(
    kind: u8,
    payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
    queues: &mut impl ReplayQueues,
) -> Result<(), ReplayError> {
    if ![record::ENQUEUE, record::SETTLE, record::CHANGES].contains(&kind) {
        return Err(ReplayError::NotAMessageRecord);
    }
    for (id, changes) in queue::record::decode(kind, payload, read_batch).ok_or(ReplayError::Malformed)? {
        queues.update_queue(id.0, |queue| {
            queue.replay(&changes);
            changes.appended().for_each(|(_, batch)| planted_panic("replay", &batch.records));
        })?;
    }
    Ok(())
}

/// Follows the records with which a shard stops and starts. Only after a clean stop is it known which messages were
/// never delivered, and need no flag `redelivered`.
#[derive(Default)]
pub struct CleanStop {
    /// Whether the last record of each shard is a clean stop.
    shards: BTreeMap<u16, bool>,
    delivered: BTreeMap<QueueId, (u16, Delivered)>,
}

impl CleanStop {
    /// Notes any record of a shard. Returns whether it is about a stop or a start, or `None` if it is malformed.
    pub fn note(&mut self, shard: u16, kind: u8, payload: &[u8]) -> Option<bool> {
        self.shards.insert(shard, kind == record::CLEAN_STOP);
        if kind == record::DELIVERED {
            let (id, delivered) = record::read_delivered(payload)?;
            self.delivered.insert(id, (shard, delivered));
        } else if kind == record::STARTED {
            // A queue that is broken at the next stop writes no new record, and its old one must not count then.
            self.delivered.retain(|_, (of_shard, _)| *of_shard != shard);
        }
        Some([record::STARTED, record::DELIVERED, record::CLEAN_STOP].contains(&kind))
    }

    /// Forgets a queue whose messages have got other numbers.
    pub fn forget(&mut self, id: QueueId) {
        self.delivered.remove(&id);
    }

    /// Returns the argument for [`Queue::finish_recovery`].
    pub fn delivered(&self, id: QueueId) -> Option<&Delivered> {
        let is_clean = self.shards.values().all(|is_clean| *is_clean);
        self.delivered.get(&id).filter(|_| is_clean).map(|(_, delivered)| delivered)
    }
}

/// Returns a function that reads the batches of a record in the node's log. Large messages, and those that several
/// queues share, are not in its payload.
pub fn batches_of_entry(entry: &Entry<'_>) -> impl Fn(&[u8]) -> Option<Batch> {
    |part| match entry.shared_body {
        Some(records) if part.is_empty() => Batch::parse(records.clone()),
        _ => Batch::parse(Bytes::copy_from_slice(part)),
    }
}

/// Returns a function that reads batches from a payload without copying it. Queues must not keep them, because
/// the payload may contain much more.
pub fn batches_in(payload: &Bytes) -> impl Fn(&[u8]) -> Option<Batch> {
    |part| Some(Batch { has_excess_capacity: true, ..Batch::parse(payload.slice_ref(part))? })
}
