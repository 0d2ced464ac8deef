//! A `tx.commit` as a request, and the order in which its parts take effect in a cluster.
//!
//! A *place* is a Raft group, or a node with its queues that are not replicated. A place executes its part of a
//! transaction as a whole, or refuses it and requeues the deliveries that it would have settled. Most transactions have
//! one place, and need nothing more. One with several places takes four steps, each after the previous one has
//! succeeded everywhere:
//!
//! 1. All places check their parts, so that a full queue normally refuses the commit before it has any effect.
//! 2. All places but one store their publishes.
//! 3. The remaining place, which has settlements, executes its whole part.
//! 4. The other places settle their deliveries.
//!
//! The order keeps a job from being lost. A worker acknowledges a job in one group and publishes its result to another.
//! If both were sent at once and the worker's node failed in between, the job could be gone without a result. In this
//! order, the worst case is a result whose job is delivered again.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::broker::arguments::describe_object;
use crate::broker::batch::Batch;
use crate::broker::channel::transaction::QueuePublishes;
use crate::broker::channel::unacked::{SettledDeliveries, Settlement};
use crate::broker::ids::{QueueId, TargetQueue};
use crate::broker::queue::{BASIC_GET_CONSUMER, ConsumerId, SeqRange};
use crate::node::errors::stopped_error;
use crate::node::inputs::{ShardInput, TransactionInput};
use crate::node::queues::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::node::resources::disk_budget;
use crate::node::shared::{Shared, shutdown_error};
use crate::protocol::error::{AmqpError, precondition_failed};

/// Maximum duration of a commit while the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The part of a transaction for one place.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// At most one for each queue, because each is compared with the queue's limits separately.
    pub(crate) publishes: Vec<CommitPublish>,
    pub(crate) settlements: Vec<CommitSettlement>,
    /// The place only says whether it would refuse the commit. It stores, settles and requeues nothing.
    pub(crate) is_check: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CommitPublish {
    pub(crate) queue: QueueId,
    /// `cluster::transport::wire` encodes it without a copy.
    #[serde(skip)]
    pub(crate) batch: Batch,
    /// Total size of the bodies.
    pub(crate) body_bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CommitSettlement {
    pub(crate) queue: QueueId,
    /// `None` if the place has found that the channel's consumer does not hold these messages, because they were
    /// delivered before a link broke or the leader changed.
    pub(crate) consumer: Option<ConsumerId>,
    pub(crate) kind: Settlement,
    pub(crate) ranges: Vec<SeqRange>,
}

/// Reason why a place has not executed a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommitRefusal {
    /// A target does not take the messages. The text follows the name of the queue.
    Target(QueueId, String),
    /// A settled message no longer belongs to the channel, so another worker may have it or may have finished it.
    Returned(QueueId),
    Stopped(QueueId),
    /// The commit does not fit into one log record. It has this number of bytes.
    TooLarge(usize),
    /// A previous leader has refused the commit. The group keeps only this fact, not the reason.
    Forgotten,
}

impl Commit {
    /// Returns the queue that stands for the commit in requests and in errors.
    pub(crate) fn first_queue(&self) -> Option<QueueId> {
        let published = self.publishes.first().map(|publish| publish.queue);
        published.or_else(|| self.settlements.first().map(|settlement| settlement.queue))
    }

    pub(crate) fn message_bytes(&self) -> usize {
        self.publishes.iter().map(|publish| publish.batch.records.len()).sum()
    }

    /// Removes and returns the settlements that must be executed before the publishes.
    ///
    /// A consumer retries a message by acknowledging it and publishing it again. If a queue with deduplication still had
    /// the original when it checks the copy, it would drop the copy as a duplicate and then remove the original.
    pub(crate) fn take_early_settlements(
        &mut self,
        deduplicating_targets: &[QueueId],
    ) -> Vec<CommitSettlement> {
        self.settlements.extract_if(.., |settlement| settlement.frees_ids_in(deduplicating_targets)).collect()
    }

    /// Returns the requests that return the deliveries of a commit that has failed.
    pub(crate) fn requeues(&self) -> impl Iterator<Item = ShardInput> {
        let requeue = |held: &CommitSettlement| CommitSettlement { kind: Settlement::Fail, ..held.clone() };
        self.settlements.iter().map(requeue).filter_map(CommitSettlement::into_request)
    }
}

impl CommitSettlement {
    fn is_final(&self) -> bool {
        matches!(self.kind, Settlement::Ack | Settlement::Reject)
    }

    fn frees_ids_in(&self, queues: &[QueueId]) -> bool {
        self.is_final() && queues.contains(&self.queue)
    }

    /// Returns `None` for a requeue of messages that no consumer holds, which are in their queue already.
    pub(crate) fn into_request(self) -> Option<ShardInput> {
        let consumer = self.consumer.or_else(|| self.is_final().then_some(BASIC_GET_CONSUMER))?;
        let Self { queue, kind, ranges, .. } = self;
        Some(ShardInput::Request(queue, QueueRequest::Settle { consumer, kind, ranges }, ReplyTo::None))
    }
}

impl CommitRefusal {
    pub(crate) fn into_error(self, shared: &Shared) -> AmqpError {
        let entry = |id| shared.topology().queue_by_id(id).cloned();
        let name = |id| {
            let deleted = || "a deleted queue".to_owned();
            entry(id).map_or_else(deleted, |queue| describe_object("queue", &queue.name, &queue.vhost))
        };
        precondition_failed(match self {
            Self::Target(id, reason) => format!("cannot commit: {} {reason}", name(id)),
            Self::Returned(id) => format!("cannot commit: a message was returned to {}", name(id)),
            Self::Stopped(id) => match entry(id) {
                Some(queue) => return stopped_error(&queue),
                None => "cannot commit: a queue has stopped".to_owned(),
            },
            Self::TooLarge(bytes) => format!("a transaction of {bytes} bytes is too large"),
            Self::Forgotten => {
                "cannot commit: a queue has refused the transaction just before its leader changed".to_owned()
            }
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    ThisNode,
    /// The index of its queue client's mailbox.
    Remote(u16),
}

/// A transaction, divided by place.
#[derive(Default)]
struct Parts(BTreeMap<Place, Commit>);

/// Commits a transaction. It is durable and visible when this returns.
///
/// # Errors
/// 406 if a queue refuses it, 404 if one has stopped or is unreachable, 320 if this node is stopping. The deliveries
/// that it would have settled are requeued. A place that did not answer may have executed its part all the same.
pub(crate) async fn commit(
    shared: &Shared,
    publishes: Vec<QueuePublishes>,
    settled: Vec<SettledDeliveries>,
) -> Result<(), AmqpError> {
    let copied = |it: &QueuePublishes| disk_budget::batch_bytes(shared, it.target, &it.batch.records);
    let copied_bytes = publishes.iter().map(copied).sum();
    let targets = publishes.iter().map(|publishes| publishes.target);
    let deduplicating: Vec<_> = targets.filter(|it| it.drops_duplicates).map(|target| target.id).collect();
    let mut parts = Parts::new(shared, publishes, settled);
    let steps = async {
        shared.resources.disk_budget.check(copied_bytes, || "the transaction".to_owned())?;
        disk_budget::spend(shared, copied_bytes);
        parts.execute(shared, &deduplicating).await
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
    parts.0.iter().for_each(|(place, unsent)| place.requeue(shared, unsent.requeues()));
    result
}

impl Parts {
    fn new(shared: &Shared, publishes: Vec<QueuePublishes>, settled: Vec<SettledDeliveries>) -> Self {
        let mut parts = Self::default();
        for QueuePublishes { target, batch, body_bytes } in publishes {
            parts.of(shared, target).publishes.push(CommitPublish { queue: target.id, batch, body_bytes });
        }
        for SettledDeliveries { source, settlement: kind, ranges } in settled {
            let (queue, consumer) = (source.target.id, Some(source.consumer));
            let settlement = CommitSettlement { queue, consumer, kind, ranges };
            parts.of(shared, source.target).settlements.push(settlement);
        }
        parts
    }

    fn of(&mut self, shared: &Shared, queue: TargetQueue) -> &mut Commit {
        let is_local = queue.shard < shared.layout.shards;
        self.0.entry(if is_local { Place::ThisNode } else { Place::Remote(queue.shard) }).or_default()
    }

    /// Takes the steps of the module's header. After an error, `self` has the parts that were not sent.
    async fn execute(&mut self, shared: &Shared, deduplicating: &[QueueId]) -> Result<(), AmqpError> {
        if self.0.len() == 1 {
            return std::mem::take(self).send(shared).await;
        }
        let deciding = self.deciding_place(deduplicating)?;
        self.select(|_, part| Commit { is_check: true, ..part.clone() }).send(shared).await?;
        let publishes = self.select(|place, part| match Some(place) == deciding {
            true => Commit::default(),
            false => Commit { publishes: std::mem::take(&mut part.publishes), ..Commit::default() },
        });
        publishes.send(shared).await?;
        let decision = deciding.and_then(|place| self.0.remove_entry(&place));
        Self(decision.into_iter().collect()).send(shared).await?;
        // The transaction has taken effect, so an error would mislead the client. A settlement that fails now only
        // causes a redelivery.
        let _ = std::mem::take(self).send(shared).await;
        Ok(())
    }

    /// Returns the place whose settlements are atomic with its publishes, if there are any settlements.
    ///
    /// A place with [early settlements](Commit::take_early_settlements) must be that one. In any other, the publishes
    /// come first, and so a copy would be dropped as a duplicate of the original that is acknowledged afterwards.
    fn deciding_place(&self, deduplicating: &[QueueId]) -> Result<Option<Place>, AmqpError> {
        let settling = || self.0.iter().filter(|(_, part)| !part.settlements.is_empty());
        let mut replacing =
            settling().filter(|(_, part)| part.settlements.iter().any(|it| it.frees_ids_in(deduplicating)));
        let place = replacing.next().or_else(|| settling().next()).map(|(place, _)| *place);
        if replacing.next().is_some() {
            return Err(precondition_failed(
                "cannot commit: the transaction settles and publishes in several queues that drop duplicates, and these \
                 are not stored together; use one transaction for each of them",
            ));
        }
        Ok(place)
    }

    fn select(&mut self, mut select: impl FnMut(Place, &mut Commit) -> Commit) -> Self {
        Self(self.0.iter_mut().map(|(place, part)| (*place, select(*place, part))).collect())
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

impl Place {
    fn send(self, shared: &Shared, queue: QueueId, part: Box<Commit>, reply_to: ReplyTo) {
        let Self::Remote(mailbox) = self else {
            return shared.transactions.push(TransactionInput::Commit(part, reply_to));
        };
        let bytes = part.message_bytes();
        let request = ShardInput::Request(queue, QueueRequest::Commit(part), reply_to);
        shared.shards[usize::from(mailbox)].push_counted(request, bytes);
    }

    fn requeue(self, shared: &Shared, requests: impl Iterator<Item = ShardInput>) {
        for request in requests {
            let ShardInput::Request(queue, ..) = &request else { continue };
            let mailbox = match self {
                Self::ThisNode => shared.layout.local_shard(*queue),
                Self::Remote(mailbox) => mailbox,
            };
            shared.shards[usize::from(mailbox)].push(request);
        }
    }
}
