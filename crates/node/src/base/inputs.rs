//! Messages between the tasks of a node.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::batch::Batch;
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::unacked::SettledDeliveries;
use warren_broker::ids::{ConnectionId, QueueId};
use warren_broker::named::Failure;
use warren_broker::queue::{ConsumerId, Delivery, DueMessages};
use warren_broker::topology::{Outcome, QueueEntry};
use warren_broker::{queue, topology};
use warren_protocol::error::AmqpError;

use super::barrier::BarrierInput;
use super::connections::service::OutOfService;
use super::mailbox::Mailbox;
use crate::base::commit::{Commit, CommitRefusal};
use crate::base::requests::{DeleteCondition, QueueRequest, ReplyTo};
use crate::base::statistics::QueueStats;
use crate::base::statistics::queues::{Observer, QueueChanges};
use crate::base::ticket::{MissingCopy, Origin, Refusal, Ticket, TransferOutcome};

/// Used by other tasks to send to a client task.
#[derive(Debug)]
pub struct ClientLink {
    pub id: ConnectionId,
    pub mailbox: Mailbox<ClientInput>,
}

/// Reply channel for the time at which a task has its next work that clients can notice. Only tests ask for it.
pub(crate) type DueReply = oneshot::Sender<Option<u64>>;

/// Inputs of a client task.
#[derive(Debug)]
pub enum ClientInput {
    /// Messages for a consumer.
    Deliver(Delivery),
    /// A consumer of a stream begins at this offset. Only sessions of other nodes need to know.
    StreamPosition(ConsumerId, u64),
    /// The credit of this consumer has ended after the deliveries before this input.
    Drained(ConsumerId),
    /// The shared prefetch limit of this channel has free places, which its consumers may not have been offered.
    PrefetchHasRoom(u16),
    /// A queue has stored these publishes (`true`) or rejected them.
    Confirmed(PendingConfirms, bool),
    /// The mandatory publish to which its sender has given this number must be returned when it is confirmed.
    Failed(u64, Failure),
    /// The queue of these publishes was deleted before they arrived.
    QueueGone(Box<UnplacedBatch>),
    /// The messages of a decided transaction have reached their queues (`true`), or the wait for them has ended.
    CommitArrived(bool),
    /// The consumer's queue was deleted.
    ConsumerCancelled(ConsumerId),
    /// The queue has taken back all earlier deliveries of the consumer, which stays subscribed.
    DeliveriesReturned(QueueId, ConsumerId),
    /// An encoded message for the direct reply-to consumer of a channel.
    Reply {
        channel: u16,
        consumer: ConsumerId,
        record: Vec<u8>,
    },
    /// Changes of the topology became durable.
    MetadataSynced,
    /// This node knows all declarations again, after a time in which it may have missed some.
    UpToDate,
    /// Memory is available again: continue receiving the large message.
    ContinueLargeMessage,
    /// The log has written the body of a large message, which can now go to its queues.
    BodyWritten,
    /// All resource alarms have ended, a group has its majority again, or an alarm for memory or a disk has begun.
    AlarmsChanged,
    /// Published messages cannot be confirmed because the group behind this mailbox has no majority.
    MajorityMissing(u16),
    /// The connection must close, unless it is that of a shovel.
    Dismiss(OutOfService),
    /// The connection must be closed with this error.
    Close(Box<AmqpError>),
    /// Another connection of an MQTT client waits for this one to end. The flag says whether it resumes the session.
    TakeOver(bool),
    /// The connection may have lost its MQTT client ID.
    ClaimChanged,
    /// Replies with the next consumer timeout, when the received input and the due timeouts are handled.
    NextDue(DueReply),
    Stopping,
}

/// Publishes that return to their connection, which decides whether they are unroutable now.
#[derive(Debug)]
pub struct UnplacedBatch {
    pub queue: QueueId,
    pub batch: Batch,
    pub confirm: PendingConfirms,
}

/// Requests for statistics of queues. Queues of other shards are omitted.
#[derive(Debug)]
pub enum QueueStatsRequest {
    PerQueue {
        queues: Vec<QueueId>,
        with_consumers: bool,
        reply: oneshot::Sender<Vec<QueueStats>>,
    },
    /// Measures the stored bytes of each queue, and brings the quota of its vhost up to date.
    StoredBytes {
        queues: Vec<QueueId>,
        reply: oneshot::Sender<Vec<(QueueId, u64)>>,
    },
    /// Reads the next queues that have changed since the observer last saw them. If they are the last ones, or the request
    /// `is_last`, the reply also has the totals.
    Changes {
        observer: Observer,
        is_last: bool,
        reply: oneshot::Sender<QueueChanges>,
    },
}

/// Inputs of a shard.
#[derive(Debug)]
pub enum ShardInput {
    /// The only input that also reaches queues on other nodes.
    Request(QueueId, QueueRequest, ReplyTo),
    /// All targets of a transfer have responded.
    Transferred(Origin, TransferOutcome),
    /// A target has refused a dead letter of a queue in this shard.
    Refused(Box<Refusal>),
    /// Keeps a message as undeliverable, and then reports to the ticket. Any shard of this node can do that.
    Keep(Box<MissingCopy>, Arc<Ticket>),
    /// A command of the node itself for a local queue.
    Command(QueueId, queue::QueueCommand),
    /// Lets queues decide their parts of a transaction. The reply goes to the transactions task.
    Reserve(Box<ReservationRequest>),
    /// Commits or aborts the reserved parts.
    FinishCommit(Vec<(QueueId, queue::QueueCommand)>),
    Create(Arc<QueueEntry>),
    /// In a conversion, after a checkpoint: leaves all durable queues to the cold store, from which their groups get them.
    ReleaseDurable(oneshot::Sender<()>),
    /// Applies new settings to queues.
    Reconfigure(Vec<Arc<QueueEntry>>),
    /// Replies when all earlier [`Self::Reconfigure`] inputs were applied.
    ReconfigureBarrier(oneshot::Sender<()>),
    Statistics(Box<QueueStatsRequest>),
    /// The log is synced up to this index of the shard.
    LogSynced(u64),
    /// The node exceeds its memory for messages, and this shard may have to give some back.
    MemoryShort,
    /// A chunk was written; `true` if its memory must be released.
    ChunkStored(QueueId, u64, bool),
    /// A chunk was read; `None` if it is missing.
    ChunkLoaded(QueueId, u64, Option<Bytes>),
    /// Messages that are due next were read from the cold store.
    DueMessagesLoaded(QueueId, Box<DueMessages>),
    /// Writes the complete state to the cold store. Replies with the log index that it includes.
    Checkpoint(oneshot::Sender<u64>),
    /// Replies with the next timer of a queue, when all due work is done and its messages have reached their queues.
    NextDue(DueReply),
    /// For the queues of other nodes and groups: keeps the sender until all messages of this
    /// [publisher](warren_broker::batch::Batch::publisher) have their results.
    AwaitPublishes(u32, Arc<oneshot::Sender<()>>),
    Barrier(Box<BarrierInput>),
    /// The node stops. Logs what the next start needs, then replies.
    Stop(oneshot::Sender<()>),
}

impl ShardInput {
    /// Returns the input for messages of a publisher.
    #[cfg(any(test, feature = "testing"))]
    pub fn publish(queue: QueueId, batch: Batch, reply_to: ReplyTo) -> Self {
        let source = warren_broker::source::Source::Publisher;
        Self::Request(queue, QueueRequest::publish(batch, source), reply_to)
    }

    pub fn settle(settled: SettledDeliveries) -> Self {
        let SettledDeliveries { source, settlement: kind, ranges } = settled;
        Self::Request(
            source.target.id,
            QueueRequest::Settle { consumer: source.consumer, kind, ranges },
            ReplyTo::None,
        )
    }

    /// Returns the number of published messages.
    #[inline]
    pub fn message_count(&self) -> usize {
        match self {
            Self::Request(_, request, _) => request.batch().map_or(0, |batch| batch.count as usize),
            _ => 0,
        }
    }
}

/// Inputs of the metadata task.
#[derive(Debug)]
pub enum MetadataInput {
    /// A change of the topology.
    Apply(Box<topology::Command>, oneshot::Sender<Result<AppliedCommand, AmqpError>>),
    /// A `queue.delete`. Replies with the number of ready messages.
    DeleteQueue(DeleteQueue, oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>),
    /// A shard found that a queue must be deleted, because of auto-delete or because it was unused up to this
    /// time.
    DropQueue(QueueId, Option<u64>),
    /// A queue has agreed to its deletion. If the requester does not carry it out, this node must.
    QueueClosed(QueueId),
    /// The log is synced up to this index of the topology's records.
    LogSynced(u64),
    /// Replies with the log index up to which all rows were passed to the cold store.
    Checkpoint(oneshot::Sender<u64>),
}

/// Inputs of the transactions task.
#[derive(Debug)]
pub enum TransactionInput {
    /// Commits all or nothing, in queues of this node. The response is sent when the commit is durable.
    Commit(Box<Commit>, ReplyTo),
    /// A shard's reply for its part of a transaction: transaction, shard, result.
    Reserved(u64, u16, Result<Vec<(QueueId, queue::Reserved)>, CommitRefusal>),
    /// The log is synced up to this index.
    LogSynced(u64),
    /// Replies with a log index when the shards have received all commits up to it, and all that are logged by now.
    Checkpoint(oneshot::Sender<u64>),
}

/// One shard's part of a transaction.
#[derive(Debug)]
pub struct ReservationRequest {
    pub(crate) transaction: u64,
    pub shard: u16,
    pub commit: Commit,
}

/// The arguments of a `queue.delete`.
#[derive(Clone, Debug)]
pub struct DeleteQueue {
    pub vhost: String,
    pub name: String,
    /// The requesting connection.
    pub connection: ConnectionId,
    pub condition: DeleteCondition,
}

/// Result of a change.
#[derive(Clone, Debug, Default)]
pub struct AppliedCommand {
    pub outcome: Outcome,
    /// The client must get no reply before the log is synced up to this index. `None` if nothing durable
    /// changed, or if the metadata group has committed the change.
    pub log_index: Option<u64>,
}
