//! How a `tx.commit` is atomic over the nodes and groups of a cluster.
//!
//! A *place* is a Raft group, or a node with its queues that are not replicated. A place executes its part of a
//! transaction as a whole, or refuses it and requeues the deliveries that it would have settled. Most transactions have
//! one place, and need nothing more. With several, one of them decides:
//!
//! 1. The other places check their parts, so that a full queue refuses the commit before it has any effect.
//! 2. The deciding place logs its own part together with the messages for all others. That is the decision.
//! 3. The other places settle their deliveries.
//! 4. The deciding place transfers the messages, and repeats that after each failure until their targets have them.
//!    The targets recognise a repetition. The client gets `commit-ok` when all have arrived.
//!
//! A worker acknowledges a job in one group, and publishes its result to another. The job's group decides, so the
//! acknowledgement and the result are in one Raft entry. If the worker's node sent each to its own place and failed in
//! between, the job would be gone without a result, or be delivered again and get a second one.
//!
//! Messages for a deleted queue become undeliverable. Another queue of the transaction forwards them, so that they are
//! in the record of the decision. If there is none, the commit has no other effect, and the client's node keeps them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use warren_core::broker::batch;
use warren_core::broker::channel::transaction::QueuePublishes;
use warren_core::broker::channel::unacked::SettledDeliveries;
use warren_core::broker::ids::{QueueId, TargetQueue};
use warren_core::broker::queue::{CommitPart, CommitSettlement};
use warren_core::broker::undeliverable::ObjectName;
use warren_core::protocol::error::{AmqpError, precondition_failed};

use super::transfer::TaskTransfers;
use crate::base::commit::{Commit, CommitRefusal, Forward};
use crate::base::inputs::{ShardInput, TransactionInput};
use crate::base::requests::{PublishSource, QueueRequest, QueueResponse, ReplyTo};
use crate::base::resources::disk_budget;
use crate::base::shared::{Shared, shutdown_error};
use crate::base::ticket::MissingCopy;

/// Maximum duration of a commit while the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a client waits for the targets of a decided commit.
const TARGETS_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for which a client of a cluster waits for the queue of undeliverable messages, which needs a majority.
const UNDELIVERABLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a deciding place that was not reached is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The index of the mailbox of a queue client; `None` for this node.
    remote: Option<u16>,
    /// Queues that were deleted since the publish count as another place. Their messages are then forwarded, and
    /// become undeliverable. Otherwise the commit would acknowledge a job, and drop its result in silence.
    is_deleted: bool,
}

/// Commits a transaction. It is durable when this returns, and visible unless there is an [`Arrival`] to wait for.
///
/// # Errors
/// 406 if a queue refuses it, 404 if one has stopped or its node is down, 541 if it is unreachable otherwise. The
/// deliveries that it would have settled are requeued. If the deciding place did not answer, the whole transaction may have
/// taken effect all the same. 320 if this node is stopping.
pub(crate) async fn commit(
    shared: &Shared,
    vhost: &str,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Result<Option<Arrival>, AmqpError> {
    let copied = |it: &QueuePublishes| disk_budget::batch_bytes(shared, it.target, &it.batch.records);
    let copied_bytes = publishes.iter().map(copied).sum();
    let mut queues = by_queue(shared, publishes, settled);
    let mut places = Places::of(&queues);
    let steps = async {
        shared.resources.disk_budget.check(copied_bytes, || "the transaction".to_owned())?;
        disk_budget::spend(shared, copied_bytes);
        check_settled_once(shared, &queues)?;
        while let Some((place, deciding)) = deciding_queue(&queues)? {
            let id = match places.execute(shared, place, deciding).await? {
                Attempt::Committed(arrival) => return Ok(arrival),
                Attempt::Deleted(id) => id,
            };
            // Each attempt takes one queue out, so the loop ends.
            let deleted = queues.iter_mut().find(|it| it.place == place && it.target.id == id);
            deleted.ok_or_else(|| CommitRefusal::Deleted(id).into_error(shared))?.place.is_deleted = true;
            places = Places::of(&queues);
        }
        keep_messages(shared, vhost, &queues).await.map(|()| None)
    };
    let timeout = async {
        shared.stopped().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    let result = tokio::select! {
        biased;
        result = steps => result,
        () = timeout => Err(shutdown_error()),
    };
    places.0.iter().for_each(|(place, unsent)| place.requeue(shared, unsent.requeues()));
    result
}

struct QueuePart {
    target: TargetQueue,
    /// Present if the part has messages.
    name: Option<ObjectName>,
    place: Place,
    part: CommitPart,
}

/// The result of an attempt that no queue has refused.
enum Attempt {
    Committed(Option<Arrival>),
    /// This queue of the deciding place is closed or deleted, although this node still knows it. Nothing has taken effect.
    Deleted(QueueId),
}

/// Keeps the messages of a transaction whose queues are all deleted.
async fn keep_messages(shared: &Shared, vhost: &str, queues: &[QueuePart]) -> Result<(), AmqpError> {
    let (vhost, mut transfers) = (Arc::<str>::from(vhost), TaskTransfers::new(PublishSource::Transfer));
    for QueuePart { target, name, part, .. } in queues {
        let Some(name) = name else { continue };
        for record in batch::split_records(part.batch.records.clone()) {
            transfers.add_missing(MissingCopy::of_commit(&vhost, target.id, name, record));
        }
    }
    let timeout = async {
        if shared.cluster.is_none() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(UNDELIVERABLE_TIMEOUT).await;
    };
    if transfers.store(shared, timeout, Duration::ZERO).await.contains(&false) {
        return Err(AmqpError::temporary(format!(
            "the queues of the transaction were deleted, and vhost '{vhost}' cannot keep its messages as undeliverable \
             now: start the nodes that are down, and publish them again"
        )));
    }
    Ok(())
}

fn by_queue(
    shared: &Shared,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Vec<QueuePart> {
    let mut parts = BTreeMap::<_, (_, _, CommitPart)>::new();
    for QueuePublishes { target, name, batch } in publishes {
        let name = (batch.count > 0).then_some(name);
        parts.insert(target.id, (target, name, CommitPart { batch, settlements: Vec::new() }));
    }
    for SettledDeliveries { source, settlement: kind, ranges } in settled {
        let settlement =
            CommitSettlement { consumer: Some(source.consumer), kind, ranges, is_named: source.is_named };
        parts
            .entry(source.target.id)
            .or_insert_with(|| (source.target, None, CommitPart::default()))
            .2
            .settlements
            .push(settlement);
    }
    parts
        .into_values()
        .map(|(target, name, part)| QueuePart { target, name, place: Place::of(shared, target), part })
        .collect()
}

/// Refuses a commit that settles two deliveries of one message.
///
/// When a link breaks, the queue takes its messages back, and may deliver them to the same consumer again. A worker that
/// collects several jobs in a transaction then has the same job twice, with two results. The queue would see only that
/// the consumer holds the message, and accept the commit.
fn check_settled_once(shared: &Shared, queues: &[QueuePart]) -> Result<(), AmqpError> {
    for QueuePart { target, part, .. } in queues {
        let finals = part.settlements.iter().filter(|settlement| settlement.is_final());
        let mut ranges: Vec<_> = finals.flat_map(|settlement| &settlement.ranges).collect();
        ranges.sort_unstable();
        // Each consumer of a stream gets every message.
        let is_stream = || shared.topology().queue_by_id(target.id).is_some_and(|it| it.settings.is_stream());
        if ranges.windows(2).any(|pair| pair[1].0 - pair[0].0 < pair[0].1) && !is_stream() {
            return Err(CommitRefusal::Returned(target.id).into_error(shared));
        }
    }
    Ok(())
}

/// Returns the queue that keeps the messages for other places, if there are any. Returns `None` if all queues are deleted.
///
/// Only the settlements in the deciding place are atomic with the publishes. The choice follows these rules, in order:
///
/// 1. If the transaction both settles and publishes in a queue with deduplication, that queue's place decides. Otherwise
///    the copy could arrive first, and be dropped as a duplicate of the original, which is acknowledged afterwards.
/// 2. The queue is durable. Any other would lose the messages that it keeps in a crash.
/// 3. The queue has settlements, so that its jobs cannot be delivered again after their results are stored.
fn deciding_queue(queues: &[QueuePart]) -> Result<Option<(Place, TargetQueue)>, AmqpError> {
    if queues.iter().all(|queue| queue.place == queues[0].place) {
        return Ok(queues
            .first()
            .filter(|queue| !queue.place.is_deleted)
            .map(|queue| (queue.place, queue.target)));
    }
    let settles = |queue: &QueuePart| queue.part.settlements.iter().any(CommitSettlement::is_final);
    let replaces =
        |queue: &&QueuePart| queue.target.drops_duplicates && queue.part.batch.count > 0 && settles(queue);
    let existing = || queues.iter().filter(|queue| !queue.place.is_deleted);
    let required = existing().find(replaces).map(|queue| queue.place);
    if existing().filter(replaces).any(|queue| Some(queue.place) != required) {
        return Err(precondition_failed(
            "cannot commit: the transaction settles and publishes in several queues that drop duplicates, and these \
             are not stored together; use one transaction for each of them",
        ));
    }
    let best =
        existing().max_by_key(|queue| (Some(queue.place) == required, queue.target.durable, settles(queue)));
    Ok(best.map(|queue| (queue.place, queue.target)))
}

/// The parts of a transaction that were not sent yet.
#[derive(Default)]
struct Places(BTreeMap<Place, Commit>);

impl Places {
    fn of(queues: &[QueuePart]) -> Self {
        let mut places = Self::default();
        for QueuePart { target, name, place, part } in queues {
            let commit = places.0.entry(*place).or_default();
            commit.parts.push((target.id, part.clone()));
            commit.names.extend(name.clone().map(|name| (target.id, name)));
        }
        places
    }

    /// Takes the steps of the module's header. With one place, that is only the decision.
    async fn execute(
        &mut self,
        shared: &Shared,
        place: Place,
        deciding: TargetQueue,
    ) -> Result<Attempt, AmqpError> {
        let others = self.0.iter().filter(|(other, _)| **other != place && !other.is_deleted);
        Self(others.map(|(other, it)| (*other, Commit { is_check: true, ..it.clone() })).collect())
            .send(shared)
            .await?;
        let mut decision = self.0.remove(&place).unwrap_or_default();
        decision.parts.sort_by_key(|(queue, _)| *queue != deciding.id);
        for other in self.0.values_mut() {
            // Exactly the parts with messages have names, in the same order.
            let parts = other.parts.iter_mut().filter(|(_, part)| part.batch.count > 0);
            for ((target, part), (_, name)) in parts.zip(other.names.drain(..)) {
                decision.forwards.push(Forward {
                    target: *target,
                    name,
                    batch: std::mem::take(&mut part.batch),
                });
            }
            other.parts.retain(|(_, part)| !part.settlements.is_empty());
        }
        let arrival = (!decision.forwards.is_empty()).then(|| Arrival { deciding, token: shared.next_id() });
        decision.token = arrival.as_ref().map_or(0, |arrival| arrival.token);
        if let Some(id) = Self([(place, decision)].into()).send(shared).await? {
            return Ok(Attempt::Deleted(id));
        }
        // The transaction has taken effect, so an error would mislead the client. A settlement that fails now only
        // causes a redelivery.
        let _ = std::mem::take(self).send(shared).await;
        Ok(Attempt::Committed(arrival))
    }

    /// Sends all parts at once, and waits for all of them. Returns the first error, or a queue that its place has
    /// reported as deleted.
    async fn send(self, shared: &Shared) -> Result<Option<QueueId>, AmqpError> {
        let mut sent = Vec::new();
        for (place, part) in self.0 {
            let Some(queue) = part.first_queue() else { continue };
            let (reply_to, response) = ReplyTo::requester();
            place.send(shared, queue, Box::new(part), reply_to);
            sent.push((queue, response));
        }
        let (mut errors, mut deleted) = (Vec::new(), None);
        for (queue, response) in sent {
            match response.wait().await {
                QueueResponse::Commit(Ok(())) => {}
                QueueResponse::Commit(Err(CommitRefusal::Deleted(id))) => deleted = Some(id),
                QueueResponse::Commit(Err(refusal)) => errors.push(refusal.into_error(shared)),
                _ => errors.push(shared.unavailable_error_for(queue).await),
            }
        }
        errors.into_iter().next().map_or(Ok(deleted), Err)
    }
}

/// The messages of a decided transaction, which the deciding queue still sends to other places.
pub(crate) struct Arrival {
    deciding: TargetQueue,
    token: u64,
}

impl Arrival {
    /// Waits until the messages are in their targets. Returns false if that takes too long, or cannot be learned.
    pub(crate) async fn wait(self, shared: &Shared) -> bool {
        let arrival = async {
            while shared.topology().queue_by_id(self.deciding.id).is_some() {
                match shared.request(self.deciding, QueueRequest::AwaitCommit(self.token)).wait().await {
                    QueueResponse::Commit(result) => return result.is_ok(),
                    _ => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
            false
        };
        tokio::time::timeout(TARGETS_TIMEOUT, arrival).await == Ok(true)
    }
}

impl Place {
    fn of(shared: &Shared, queue: TargetQueue) -> Self {
        Self {
            remote: Some(queue.shard).filter(|shard| *shard >= shared.layout.shards),
            is_deleted: shared.topology().queue_by_id(queue.id).is_none(),
        }
    }

    fn send(self, shared: &Shared, queue: QueueId, part: Box<Commit>, reply_to: ReplyTo) {
        let Some(mailbox) = self.remote else {
            return shared.transactions.push(TransactionInput::Commit(part, reply_to));
        };
        let bytes = part.message_bytes();
        let request = ShardInput::Request(queue, QueueRequest::Commit(part), reply_to);
        shared.shards[usize::from(mailbox)].push_counted(request, bytes);
    }

    fn requeue(self, shared: &Shared, requests: impl Iterator<Item = ShardInput>) {
        for request in requests {
            let ShardInput::Request(queue, ..) = &request else { continue };
            let mailbox = self.remote.unwrap_or_else(|| shared.layout.local_shard(*queue));
            shared.shards[usize::from(mailbox)].push(request);
        }
    }
}
