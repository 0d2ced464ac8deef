//! A `tx.commit` as a request to one node or group. `queues/commit.rs` says how these requests make it atomic.

use serde::{Deserialize, Serialize};
use warren_broker::arguments::describe_object;
use warren_broker::batch::Batch;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::QueueId;
use warren_broker::queue::{CommitPart, CommitSettlement, ForwardedPart};
use warren_broker::topology::Topology;
use warren_broker::undeliverable::ObjectName;
use warren_protocol::error::{AmqpError, precondition_failed};

use crate::base::inputs::ShardInput;
use crate::base::queue_mailboxes::stopped_error;
use crate::base::requests::{QueueRequest, ReplyTo};

/// The reason in [`CommitRefusal::Target`] if the queue that was to forward the messages is gone.
pub(crate) const DELETED: &str = "was deleted during the commit";

/// The part of a transaction for one participant.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    /// One for each queue, because each is compared with the queue's limits separately.
    pub parts: Vec<(QueueId, CommitPart)>,
    /// The names of the queues in `parts` that get messages, for `forward_deleted`.
    pub names: Vec<(QueueId, ObjectName)>,
    /// The parts for other participants, if this one decides. The first queue of `parts` keeps them.
    pub forwards: Vec<ForwardedPart>,
    /// Identifies the forwarded messages in [`QueueRequest::AwaitCommit`]; 0 if the client does not ask for them.
    pub token: u64,
    /// The participant only says whether it would refuse the commit. It stores, settles and requeues nothing.
    pub is_check: bool,
}

/// Reason why a participant has not executed a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitRefusal {
    /// A target does not take the messages. The text follows the name of the queue.
    Target(QueueId, String),
    /// A settled message no longer belongs to the channel, so another worker may have it or may have finished it.
    Returned(QueueId),
    Stopped(QueueId),
    /// The commit does not fit into one log record. It has this number of bytes.
    TooLarge(usize),
    /// A previous leader has refused the commit. The group keeps only this fact, not the reason.
    Forgotten,
    /// This queue no longer exists. As the answer of a participant, it means that the commit can be repeated without it.
    Deleted(QueueId),
    /// A named consumer of this stream has settled a message before an earlier one.
    OutOfOrder(QueueId),
}

impl Commit {
    /// Returns the queue that stands for the commit in requests and in errors.
    pub(crate) fn first_queue(&self) -> Option<QueueId> {
        self.parts.first().map(|(queue, _)| *queue)
    }

    pub fn batches(&self) -> impl Iterator<Item = &Batch> {
        self.parts
            .iter()
            .map(|(_, part)| &part.batch)
            .chain(self.forwards.iter().map(|forward| &forward.batch))
    }

    pub fn batches_mut(&mut self) -> impl Iterator<Item = &mut Batch> {
        let forwarded = self.forwards.iter_mut().map(|forward| &mut forward.batch);
        self.parts.iter_mut().map(|(_, part)| &mut part.batch).chain(forwarded)
    }

    pub fn message_bytes(&self) -> usize {
        self.batches().map(|batch| batch.records.len()).sum()
    }

    pub fn settlements(&self) -> impl Iterator<Item = (QueueId, &CommitSettlement)> {
        self.parts
            .iter()
            .flat_map(|(queue, part)| part.settlements.iter().map(|settlement| (*queue, settlement)))
    }

    /// Takes the part of a deleted queue out, so that the participant can try the commit again. Its messages become a
    /// forward of another queue, which finds no target and makes them undeliverable.
    ///
    /// So they are in the record of the commit. If the client's node kept them afterwards, a crash in between would
    /// leave a job acknowledged and its result nowhere.
    ///
    /// That is needed only if other queues of the participant have settlements, because a refusal requeues their
    /// deliveries. Otherwise the client's node begins again, which can choose among all participants and wait for the
    /// messages.
    ///
    /// # Errors
    /// If no other queue has settlements, or the client would wait for this one to forward its messages.
    pub(crate) fn forward_deleted(&mut self, topology: &Topology, id: QueueId) -> Result<(), CommitRefusal> {
        let at = match self.parts.iter().position(|(queue, _)| *queue == id) {
            Some(_) if self.settlements().all(|(queue, _)| queue == id) => {
                return Err(CommitRefusal::Deleted(id));
            }
            Some(at) if at > 0 || self.token == 0 => at,
            _ => return Err(CommitRefusal::Target(id, DELETED.to_owned())),
        };
        let (_, CommitPart { batch, .. }) = self.parts.remove(at);
        if let Some((_, name)) = self.names.iter().find(|(queue, _)| *queue == id).filter(|_| batch.count > 0)
        {
            self.forwards.push(ForwardedPart { target: id, name: name.clone(), is_prepared: false, batch });
        }
        if self.token == 0 {
            self.parts.sort_by_key(|(queue, _)| {
                !topology.queue_by_id(*queue).is_some_and(|it| it.survives_restart())
            });
        }
        Ok(())
    }

    /// Returns the requests that return the deliveries of a commit that has failed. Messages that no consumer holds are
    /// in their queue already.
    ///
    /// This does not count towards the delivery limit. The job is not to blame for a full target. Besides, its consumer may
    /// get it once more before the error closes the channel, and one failure would then count twice.
    pub fn requeues(&self) -> impl Iterator<Item = ShardInput> {
        self.settlements().filter_map(|(queue, held)| {
            let request = QueueRequest::Settle {
                consumer: held.consumer?,
                kind: Settlement::Withdraw,
                ranges: held.ranges.clone(),
            };
            Some(ShardInput::Request(queue, request, ReplyTo::None))
        })
    }
}

impl CommitRefusal {
    pub(crate) fn into_error(self, topology: &Topology) -> AmqpError {
        let entry = |id| topology.queue_by_id(id).cloned();
        let name = |id| {
            let deleted = || "one of its queues".to_owned();
            entry(id).map_or_else(deleted, |queue| describe_object("queue", &queue.name, &queue.vhost))
        };
        let blames_client = matches!(self, Self::TooLarge(_) | Self::OutOfOrder(_));
        let queue = match self {
            Self::Target(id, _)
            | Self::Returned(id)
            | Self::Stopped(id)
            | Self::Deleted(id)
            | Self::OutOfOrder(id) => entry(id),
            Self::TooLarge(_) | Self::Forgotten => None,
        };
        let mut error = precondition_failed(match self {
            Self::Target(id, reason) => format!("cannot commit: {} {reason}", name(id)),
            Self::Returned(id) => format!("cannot commit: a message was returned to {}", name(id)),
            Self::Stopped(id) => match entry(id) {
                Some(queue) => return stopped_error(&queue),
                None => "cannot commit: a queue has stopped".to_owned(),
            },
            Self::Deleted(id) => format!("cannot commit: {} {DELETED}", name(id)),
            Self::TooLarge(bytes) => format!("a transaction of {bytes} bytes is too large"),
            Self::Forgotten => {
                "cannot commit: a queue has refused the transaction just before its leader changed".to_owned()
            }
            Self::OutOfOrder(id) => format!(
                "cannot commit: {} stores one offset for a named consumer: acknowledge its messages in order",
                name(id)
            ),
        });
        if let Some(queue) = queue {
            error = error.about_queue(&queue.name);
        }
        if blames_client { error } else { error.excused() }
    }
}
