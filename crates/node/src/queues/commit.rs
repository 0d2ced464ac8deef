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

use std::collections::BTreeMap;
use std::time::Duration;

use warren_core::broker::channel::transaction::QueuePublishes;
use warren_core::broker::channel::unacked::SettledDeliveries;
use warren_core::broker::ids::{QueueId, TargetQueue};
use warren_core::broker::queue::{CommitPart, CommitSettlement};
use warren_core::protocol::error::{AmqpError, precondition_failed};

use crate::base::commit::{Commit, CommitRefusal, Forward};
use crate::base::inputs::{ShardInput, TransactionInput};
use crate::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::base::resources::disk_budget;
use crate::base::shared::{Shared, shutdown_error};

/// Maximum duration of a commit while the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a client waits for the targets of a decided commit.
const TARGETS_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before a deciding place that was not reached is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The index of the mailbox of a queue client; `None` for this node.
    remote: Option<u16>,
    /// Durable queues that were deleted since the publish count as another place. Their messages are then forwarded, and
    /// become undeliverable. Otherwise the commit would acknowledge a job, and drop its result in silence.
    is_deleted: bool,
}

/// Commits a transaction. It is durable when this returns, and visible unless there is an [`Arrival`] to wait for.
///
/// # Errors
/// 406 if a queue refuses it, 404 if one has stopped or is unreachable. The deliveries that it would have settled are
/// requeued. If the deciding place did not answer, the whole transaction may have taken effect all the same. 320 if this
/// node is stopping.
pub(crate) async fn commit(
    shared: &Shared,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Result<Option<Arrival>, AmqpError> {
    let copied = |it: &QueuePublishes| disk_budget::batch_bytes(shared, it.target, &it.batch.records);
    let copied_bytes = publishes.iter().map(copied).sum();
    let queues = by_queue(shared, publishes, settled);
    let deciding = check_settled_once(shared, &queues).and_then(|()| deciding_queue(shared, &queues));
    let mut places = Places::default();
    for QueuePart { target, place, part } in queues {
        places.0.entry(place).or_default().parts.push((target.id, part));
    }
    let steps = async {
        shared.resources.disk_budget.check(copied_bytes, || "the transaction".to_owned())?;
        disk_budget::spend(shared, copied_bytes);
        match deciding? {
            Some((place, deciding)) => places.execute(shared, place, deciding).await,
            None => std::mem::take(&mut places).send(shared).await.map(|()| None),
        }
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
    place: Place,
    part: CommitPart,
}

fn by_queue(
    shared: &Shared,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Vec<QueuePart> {
    let mut parts = BTreeMap::<_, (_, CommitPart)>::new();
    for QueuePublishes { target, batch } in publishes {
        parts.insert(target.id, (target, CommitPart { batch, settlements: Vec::new() }));
    }
    for SettledDeliveries { source, settlement: kind, ranges } in settled {
        let settlement =
            CommitSettlement { consumer: Some(source.consumer), kind, ranges, is_named: source.is_named };
        parts
            .entry(source.target.id)
            .or_insert_with(|| (source.target, CommitPart::default()))
            .1
            .settlements
            .push(settlement);
    }
    parts
        .into_values()
        .map(|(target, part)| QueuePart { target, place: Place::of(shared, target), part })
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

/// Returns the queue that keeps the messages for other places. Returns `None` if there is only one place, or all queues
/// are deleted.
///
/// Only the settlements in the deciding place are atomic with the publishes. The choice follows these rules, in order:
///
/// 1. If the transaction both settles and publishes in a queue with deduplication, that queue's place decides. Otherwise
///    the copy could arrive first, and be dropped as a duplicate of the original, which is acknowledged afterwards.
/// 2. The queue is durable. Any other would lose the messages that it keeps in a crash.
/// 3. The queue has settlements, so that its jobs cannot be delivered again after their results are stored.
fn deciding_queue(shared: &Shared, queues: &[QueuePart]) -> Result<Option<(Place, TargetQueue)>, AmqpError> {
    if queues.iter().all(|queue| queue.place == queues[0].place) {
        return Ok(None);
    }
    let settles = |queue: &QueuePart| queue.part.settlements.iter().any(CommitSettlement::is_final);
    let replaces =
        |queue: &&QueuePart| queue.target.drops_duplicates && queue.part.batch.count > 0 && settles(queue);
    let required = queues.iter().find(replaces).map(|queue| queue.place);
    if queues.iter().filter(replaces).any(|queue| Some(queue.place) != required) {
        return Err(precondition_failed(
            "cannot commit: the transaction settles and publishes in several queues that drop duplicates, and these \
             are not stored together; use one transaction for each of them",
        ));
    }
    let topology = shared.topology();
    let existing = queues.iter().filter(|queue| topology.queue_by_id(queue.target.id).is_some());
    let best =
        existing.max_by_key(|queue| (Some(queue.place) == required, queue.target.durable, settles(queue)));
    Ok(best.map(|queue| (queue.place, queue.target)))
}

/// The parts of a transaction that were not sent yet.
#[derive(Default)]
struct Places(BTreeMap<Place, Commit>);

impl Places {
    /// Takes the steps of the module's header.
    async fn execute(
        &mut self,
        shared: &Shared,
        place: Place,
        deciding: TargetQueue,
    ) -> Result<Option<Arrival>, AmqpError> {
        let token = shared.next_id();
        let others = self.0.iter().filter(|(other, _)| **other != place);
        Self(others.map(|(other, it)| (*other, Commit { is_check: true, ..it.clone() })).collect())
            .send(shared)
            .await?;
        let mut decision = Commit { token, ..self.0.remove(&place).unwrap_or_default() };
        decision.parts.sort_by_key(|(queue, _)| *queue != deciding.id);
        for other in self.0.values_mut() {
            for (target, part) in other.parts.iter_mut().filter(|(_, part)| part.batch.count > 0) {
                decision.forwards.push(Forward { target: *target, batch: std::mem::take(&mut part.batch) });
            }
            other.parts.retain(|(_, part)| !part.settlements.is_empty());
        }
        let has_forwards = !decision.forwards.is_empty();
        Self([(place, decision)].into()).send(shared).await?;
        // The transaction has taken effect, so an error would mislead the client. A settlement that fails now only
        // causes a redelivery.
        let _ = std::mem::take(self).send(shared).await;
        Ok(has_forwards.then_some(Arrival { deciding, token }))
    }

    /// Sends all parts at once, and waits for all of them. Returns the first error.
    async fn send(self, shared: &Shared) -> Result<(), AmqpError> {
        let mut sent = Vec::new();
        for (place, part) in self.0 {
            let Some(queue) = part.first_queue() else { continue };
            let (reply_to, response) = ReplyTo::requester();
            place.send(shared, queue, Box::new(part), reply_to);
            sent.push((queue, response));
        }
        let mut result = Ok(());
        for (queue, response) in sent {
            result = result.and(match response.wait().await {
                QueueResponse::Commit(result) => result.map_err(|refusal| refusal.into_error(shared)),
                _ => Err(shared.unavailable_error_for(queue)),
            });
        }
        result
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
            is_deleted: queue.durable && shared.topology().queue_by_id(queue.id).is_none(),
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
