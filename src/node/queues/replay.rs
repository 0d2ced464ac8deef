//! Replays log records on queues: at a restart from the node's own log, and on followers of a group from the
//! leader's records.
//!
//! Replay is idempotent because queues compare sequence numbers (`broker::queue`).

use bytes::Bytes;

use crate::broker::batch::Batch;
use crate::broker::queue::Queue;
use crate::node::containment::planted_panic;
use crate::node::queues::shard::record;
use crate::storage::{Entry, StorageError};

/// Access to the queues by ID.
pub(crate) trait ReplayQueues {
    /// Changes a queue. Ignores queues that are not restored.
    ///
    /// # Errors
    /// If the queue cannot be loaded from the cold store.
    fn update_queue(&mut self, id: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError>;
}

#[derive(Debug)]
pub(crate) enum ReplayError {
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
pub(crate) fn replay(
    kind: u8,
    payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
    queues: &mut impl ReplayQueues,
) -> Result<(), ReplayError> {
    use ReplayError::Malformed;

    let mut ids_result = Some(());
    match kind {
        record::ENQUEUE => {
            let (queue, first, records) = record::read_u64_pair(payload).ok_or(Malformed)?;
            let batch = read_batch(records).ok_or(Malformed)?;
            queues.update_queue(queue, |queue| {
                queue.replay_enqueue(first, &batch);
                planted_panic("replay", &batch.records);
            })?;
        }
        record::ENQUEUE_WITH_IDS => {
            let (queue, first, ids, records) = record::read_enqueue_with_ids(payload).ok_or(Malformed)?;
            let batch = read_batch(records).ok_or(Malformed)?;
            // In one update, because after each a follower forgets IDs whose messages it does not have.
            queues.update_queue(queue, |queue| {
                ids_result = queue.replay_ids(ids).map(|()| queue.replay_enqueue(first, &batch));
            })?;
        }
        record::IDS => {
            let (queue, ids) = record::read_ids(payload).ok_or(Malformed)?;
            queues.update_queue(queue, |queue| ids_result = queue.replay_ids(ids))?;
        }
        record::SETTLE => {
            let (queue, ranges) = record::read_settle(payload).ok_or(Malformed)?;
            queues.update_queue(queue.0, |queue| queue.replay_settle(&ranges))?;
        }
        record::REQUEUED => {
            let (queue, runs) = record::read_changes(payload).ok_or(Malformed)?;
            queues.update_queue(queue.0, |queue| queue.replay_requeues(&runs))?;
        }
        record::RETRY => {
            let (queue, runs) = record::read_changes(payload).ok_or(Malformed)?;
            queues.update_queue(queue.0, |queue| queue.replay_retries(&runs))?;
        }
        // The commit is complete, because the whole transaction is one record.
        record::TRANSACTION => {
            let (publishes, settled) = record::read_transaction(payload).ok_or(Malformed)?;
            for (queue, first, records) in publishes {
                let batch = read_batch(records).ok_or(Malformed)?;
                queues.update_queue(queue.0, |queue| queue.replay_transaction(first, &batch))?;
            }
            for (queue, ranges) in settled {
                queues.update_queue(queue.0, |queue| queue.replay_settle(&ranges))?;
            }
        }
        _ => return Err(ReplayError::NotAMessageRecord),
    }
    ids_result.ok_or(Malformed)
}

/// Returns a function that reads the batches of a record in the node's log. Messages that several queues share are not
/// in its payload.
pub(crate) fn batches_of_entry(entry: &Entry<'_>) -> impl Fn(&[u8]) -> Option<Batch> {
    |part| match entry.shared_body {
        Some(records) if part.is_empty() => Batch::parse(records.clone()),
        _ => Batch::parse(Bytes::copy_from_slice(part)),
    }
}

/// Returns a function that reads batches from a payload without copying it. Queues must not keep them, because
/// the payload may contain much more.
pub(crate) fn batches_in(payload: &Bytes) -> impl Fn(&[u8]) -> Option<Batch> {
    |part| Some(Batch { has_excess_capacity: true, ..Batch::parse(payload.slice_ref(part))? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::batch::Message;
    use crate::broker::deduplication::{IdCache, Lifetime};
    use crate::broker::ids::QueueId;

    /// Ends a round after each update, like a replica.
    struct Follower(Queue);

    impl ReplayQueues for Follower {
        fn update_queue(&mut self, _: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError> {
            change(&mut self.0);
            self.0.finish_replay_round();
            Ok(())
        }
    }

    #[test]
    fn a_follower_keeps_the_id_of_a_queued_message() {
        let mut ids = Vec::new();
        IdCache::default().record([7].into(), Lifetime::WhileQueued(0), true, &mut ids);
        let mut payload = record::enqueue_with_ids(QueueId(1), 0, &ids);
        Message { persistent: true, ..Message::default() }.encode(&mut payload);
        let (payload, mut follower) = (Bytes::from(payload), Follower(Queue::default()));
        replay(record::ENQUEUE_WITH_IDS, &payload, &batches_in(&payload), &mut follower).unwrap();
        assert!(follower.0.has_seen_id(&[7], 0));
    }
}
