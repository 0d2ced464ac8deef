//! Replays log records on queues: at a restart from the node's own log, and on followers of a group from the
//! leader's records.
//!
//! Replay is idempotent because queues compare sequence numbers (`broker::queue`).

use bytes::Bytes;

use crate::broker::batch::Batch;
use crate::broker::queue::Queue;
use crate::node::queues::shard::record;
use crate::storage::StorageError;

/// Access to the queues by ID.
pub(crate) trait ReplayQueues {
    /// Changes a queue. Ignores queues that are not restored.
    ///
    /// # Errors
    /// If the queue cannot be loaded from the cold store.
    fn update_queue(&mut self, id: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayOutcome {
    Applied,
    /// The record does not change messages.
    NotAMessageRecord,
    Malformed,
}

/// Replays one record. `read_batch` turns the messages in the payload into a batch.
pub(crate) fn replay(
    kind: u8,
    payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
    queues: &mut impl ReplayQueues,
) -> Result<ReplayOutcome, StorageError> {
    let replayed = match kind {
        record::ENQUEUE => replay_enqueue(payload, read_batch, queues)?,
        record::ENQUEUE_WITH_IDS => replay_enqueue_with_ids(payload, read_batch, queues)?,
        record::IDS => replay_ids(payload, queues)?,
        record::SETTLE => replay_settle(payload, queues)?,
        record::REQUEUED => replay_requeued(payload, queues)?,
        record::RETRY => replay_retry(payload, queues)?,
        record::TRANSACTION => replay_transaction(payload, read_batch, queues)?,
        _ => return Ok(ReplayOutcome::NotAMessageRecord),
    };
    Ok(replayed.map_or(ReplayOutcome::Malformed, |()| ReplayOutcome::Applied))
}

/// `None` if the record is malformed.
type ReplayResult = Result<Option<()>, StorageError>;

fn replay_enqueue(
    payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
    queues: &mut impl ReplayQueues,
) -> ReplayResult {
    let Some((queue, first, records)) = record::read_u64_pair(payload) else { return Ok(None) };
    let Some(batch) = read_batch(records) else { return Ok(None) };
    queues.update_queue(queue, |queue| queue.replay_enqueue(first, &batch)).map(Some)
}

fn replay_enqueue_with_ids(
    payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
    queues: &mut impl ReplayQueues,
) -> ReplayResult {
    let Some((queue, first, ids, records)) = record::read_enqueue_with_ids(payload) else { return Ok(None) };
    let Some(batch) = read_batch(records) else { return Ok(None) };
    let mut result = Some(());
    // In one update, because after each a follower forgets IDs whose messages it does not have.
    queues.update_queue(queue, |queue| {
        result = queue.replay_ids(ids).map(|()| queue.replay_enqueue(first, &batch));
    })?;
    Ok(result)
}

fn replay_ids(payload: &[u8], queues: &mut impl ReplayQueues) -> ReplayResult {
    let Some((queue, ids)) = record::read_ids(payload) else { return Ok(None) };
    let mut result = Some(());
    queues.update_queue(queue, |queue| result = queue.replay_ids(ids))?;
    Ok(result)
}

fn replay_settle(payload: &[u8], queues: &mut impl ReplayQueues) -> ReplayResult {
    let Some((queue, ranges)) = record::read_settle(payload) else { return Ok(None) };
    queues.update_queue(queue.0, |queue| queue.replay_settle(&ranges)).map(Some)
}

fn replay_requeued(payload: &[u8], queues: &mut impl ReplayQueues) -> ReplayResult {
    let Some((queue, runs)) = record::read_changes(payload) else { return Ok(None) };
    queues.update_queue(queue.0, |queue| queue.replay_requeues(&runs)).map(Some)
}

fn replay_retry(payload: &[u8], queues: &mut impl ReplayQueues) -> ReplayResult {
    let Some((queue, runs)) = record::read_changes(payload) else { return Ok(None) };
    queues.update_queue(queue.0, |queue| queue.replay_retries(&runs)).map(Some)
}

/// Replays a commit. It is complete because the whole transaction is one record.
fn replay_transaction(
    payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
    queues: &mut impl ReplayQueues,
) -> ReplayResult {
    let Some((publishes, settled)) = record::read_transaction(payload) else { return Ok(None) };
    for (queue, first, records) in publishes {
        let Some(batch) = read_batch(records) else { return Ok(None) };
        queues.update_queue(queue.0, |queue| queue.replay_transaction(first, &batch))?;
    }
    for (queue, ranges) in settled {
        queues.update_queue(queue.0, |queue| queue.replay_settle(&ranges))?;
    }
    Ok(Some(()))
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
        let outcome = replay(record::ENQUEUE_WITH_IDS, &payload, &batches_in(&payload), &mut follower);
        assert_eq!(outcome.unwrap(), ReplayOutcome::Applied);
        assert!(follower.0.has_seen_id(&[7], 0));
    }
}
