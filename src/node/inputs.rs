//! Messages between the tasks of a node.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::cluster::inputs::GroupControl;
use super::cluster::peer::{LinkState, PeerMessage};
use super::mailbox::Mailbox;
use super::shared::shutdown_error;
use crate::broker::batch::Batch;
use crate::broker::channel::outgoing::PendingConfirms;
use crate::broker::channel::transaction::QueuePublishes;
use crate::broker::channel::unacked::{SettledDeliveries, Settlement};
use crate::broker::ids::{ConnectionId, NodeId, QueueId};
use crate::broker::queue::{
    self, BrowsePage, BrowseRequest, BrowsedMessage, ConsumerId, ConsumerSpec, DeathReason, Delivery,
    DueMessages, GetReply, QueueCounts,
};
use crate::broker::topology::{self, Outcome, QueueEntry, ReplayTarget};
use crate::node::admin::statistics::{QueueStats, TotalsByType};
use crate::node::metadata::replicated_state::{MetadataCommand, MetadataReply};
use crate::node::queues::exchange_dedup::{DedupRequest, DedupTicket};
use crate::protocol::error::AmqpError;

/// Used by other tasks to send to a client task.
#[derive(Debug)]
pub(crate) struct ClientLink {
    pub(crate) id: ConnectionId,
    pub(crate) mailbox: Mailbox<ClientInput>,
}

/// Inputs of a client task.
#[derive(Debug)]
pub(crate) enum ClientInput {
    /// Messages for a consumer.
    Deliver(Delivery),
    /// A consumer of a stream begins at this offset. Only sessions of other nodes need to know.
    StreamPosition(ConsumerId, u64),
    /// A queue has stored these publishes (`true`) or rejected them.
    Confirmed(PendingConfirms, bool),
    /// The consumer's queue was deleted.
    ConsumerCancelled(ConsumerId),
    /// The consumer's queue was migrated to this one; the consumer must follow.
    QueueMigrated(QueueId),
    /// An encoded message for the direct reply-to consumer of a channel.
    Reply {
        channel: u16,
        consumer: ConsumerId,
        record: Vec<u8>,
    },
    /// An encoded mandatory message that no queue received, for `basic.return`.
    Returned {
        channel: u16,
        epoch: u32,
        record: Vec<u8>,
    },
    /// Changes of the topology became durable.
    MetadataSynced,
    /// Memory is available again: continue receiving the large message.
    ContinueLargeMessage,
    /// All resource alarms have ended.
    AlarmsCleared,
    /// Published messages cannot be confirmed because a group has no majority.
    MajorityMissing,
    /// The connection must be closed with this error.
    Close(Box<AmqpError>),
    Stopping,
}

/// Receives the result when a batch is durable.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    None,
    Publisher(Arc<ClientLink>, PendingConfirms),
    /// An operator's move or copy. Skips deduplication; on rejection the source keeps the message.
    Transfer(Arc<ClientLink>, PendingConfirms),
    /// The source queues of dead letters: one ticket for each message, if its queue waits for the result.
    DeadLetters(Vec<Option<Arc<DeadLetterTicket>>>),
    /// An exchange with deduplication.
    Dedup(Vec<Arc<DedupTicket>>),
}

/// Tracks a dead letter with several target queues. When the last target has responded, the source queue is
/// notified.
#[derive(Debug)]
pub(crate) struct DeadLetterTicket {
    /// Shard of the source queue.
    pub(crate) shard: Arc<Mailbox<ShardInput>>,
    /// The source queue.
    pub(crate) queue: QueueId,
    /// Sequence number of the message in the source queue.
    pub(crate) seq: u64,
    /// Set if the source queue can send the message again.
    pub(crate) reason: Option<DeathReason>,
    /// Number of targets that have not responded.
    pub(crate) pending_targets: AtomicU32,
    /// At least one target has stored the message or rejected it for good.
    pub(crate) any_completed: AtomicBool,
    /// A target was full and has dead-lettered the message again or dropped it.
    pub(crate) was_rejected: AtomicBool,
}

impl DeadLetterTicket {
    /// Creates a ticket for one target.
    pub(crate) fn new(shard: Arc<Mailbox<ShardInput>>, queue: QueueId, seq: u64) -> Self {
        Self {
            shard,
            queue,
            seq,
            reason: None,
            pending_targets: AtomicU32::new(1),
            any_completed: AtomicBool::new(false),
            was_rejected: AtomicBool::new(false),
        }
    }

    /// Replaces one pending target by `targets` ones, at least one.
    pub(crate) fn split_target(&self, targets: usize) {
        let more = u32::try_from(targets.saturating_sub(1)).unwrap_or(u32::MAX);
        self.pending_targets.fetch_add(more, Ordering::AcqRel);
    }

    /// One target has stored the message or will never store it.
    pub(crate) fn target_done(&self) {
        self.any_completed.store(true, Ordering::Release);
        self.target_lost();
    }

    /// One target was lost with its node. If all were, the source routes the message again.
    pub(crate) fn target_lost(&self) {
        if self.pending_targets.fetch_sub(1, Ordering::AcqRel) == 1 {
            let again = self.reason.filter(|_| !self.any_completed.load(Ordering::Acquire));
            let command = match again {
                Some(reason) => queue::QueueCommand::ResendDeadLetter(self.seq, reason),
                None => queue::QueueCommand::DeadLettered(self.seq),
            };
            self.shard.push(ShardInput::Command(self.queue, command));
        }
    }
}

/// Conditions for deleting a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeleteCondition {
    /// Only without consumers.
    pub(crate) if_unused: bool,
    /// Only without ready messages.
    pub(crate) if_empty: bool,
    /// Only if the queue was not used after this time, Unix milliseconds.
    pub(crate) idle_since_ms: Option<u64>,
    /// Only check the conditions. The queue is deleted later, together with its declaration.
    pub(crate) check_only: bool,
}

/// Reason why a queue was not deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeleteError {
    InUse,
    NotEmpty,
}

/// Reason why a consumer was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ConsumeError {
    QueueGone,
    /// Another consumer is exclusive, or exclusive access was requested and the queue has consumers.
    Exclusive,
    /// The stream cannot store the offset of another named consumer.
    TooManyNames,
}

/// Request for queue statistics.
#[derive(Debug)]
pub(crate) struct QueueStatsRequest {
    pub(crate) queues: Vec<QueueId>,
    pub(crate) with_consumers: bool,
    pub(crate) reply: QueueStatsReplyTo,
}

/// Reply channel for queue statistics.
#[derive(Debug)]
pub(crate) enum QueueStatsReplyTo {
    PerQueue(oneshot::Sender<Vec<QueueStats>>),
    Totals(oneshot::Sender<TotalsByType>),
}

/// Inputs of a shard. A reply of `None` means that the queue no longer exists.
#[derive(Debug)]
pub(crate) enum ShardInput {
    Publish(QueueId, Batch, ReplyTo),
    /// A message for an exchange with deduplication, sent to its internal queue. Dropped if it is a
    /// duplicate.
    Deduplicate(QueueId, Box<DedupRequest>),
    /// All target queues have responded for a message that passed deduplication.
    DedupCompleted(Arc<DedupTicket>),
    /// Sends the messages of a recent-history exchange to a new binding. Replies when they were sent.
    ReplayHistory(QueueId, ReplayTarget, oneshot::Sender<()>),
    /// A command for a queue, without a reply.
    Command(QueueId, queue::QueueCommand),
    /// Reserves sequence numbers for the messages of a transaction. The reply goes to the transactions task.
    Reserve(Box<ReservationRequest>),
    /// Executes commands atomically. The responder is dropped when all their log records are durable.
    Apply(Vec<(QueueId, queue::QueueCommand)>, Option<Arc<CommitResponder>>),
    Create(Arc<QueueEntry>),
    /// Applies new settings to queues.
    Reconfigure(Vec<Arc<QueueEntry>>),
    /// Replies when all earlier [`Self::Reconfigure`] inputs were applied.
    ReconfigureBarrier(oneshot::Sender<()>),
    Statistics(Box<QueueStatsRequest>),
    /// Requests message and consumer counts for `queue.declare`. Counts as a use of the queue.
    Counts(QueueId, oneshot::Sender<Option<QueueCounts>>),
    /// Starts a consumer.
    Consume(QueueId, Box<ConsumerSpec>, Arc<ClientLink>, oneshot::Sender<Result<(), ConsumeError>>),
    /// Stops deliveries to a consumer. Replies when no more will follow.
    Suspend(QueueId, ConsumerId, oneshot::Sender<()>),
    /// Cancels a consumer. Replies when no more deliveries will follow.
    Cancel(QueueId, ConsumerId, oneshot::Sender<()>),
    /// Gets one message. The flag is `no_ack` of `basic.get`.
    Get(QueueId, bool, oneshot::Sender<Option<GetReply>>),
    /// Reads messages without changing the queue.
    Browse(QueueId, BrowseRequest, oneshot::Sender<Option<BrowsePage>>),
    /// Reads messages by sequence number.
    BrowseMessages(QueueId, Vec<u64>, oneshot::Sender<Option<Vec<BrowsedMessage>>>),
    /// Claims ready messages for an operator's job. Replies with the claimed sequence numbers.
    Claim(QueueId, Vec<u64>, oneshot::Sender<Option<Vec<u64>>>),
    /// Executes an operator's request, with the records that it needs. Replies when its effects are durable.
    Operate(
        QueueId,
        Box<(queue::Operation, Vec<(u64, Bytes)>)>,
        oneshot::Sender<Option<queue::OperationResult>>,
    ),
    /// Reads a chunk for another task. Also replies `None` if the chunk is no longer in the cold store.
    ReadChunk(QueueId, u64, oneshot::Sender<Option<Bytes>>),
    /// Deletes all ready messages. Replies with their number.
    Purge(QueueId, oneshot::Sender<Option<u64>>),
    /// Deletes the queue. Replies with the number of ready messages.
    Delete(QueueId, DeleteCondition, oneshot::Sender<Result<u64, DeleteError>>),
    /// The log is synced up to this index of the shard.
    LogSynced(u64),
    /// A chunk was written; `true` if its memory must be released.
    ChunkStored(QueueId, u64, bool),
    /// A chunk was read; `None` if it is missing.
    ChunkLoaded(QueueId, u64, Option<Bytes>),
    /// Messages that are due next were read from the cold store.
    DueMessagesLoaded(QueueId, Box<DueMessages>),
    /// Writes the complete state to the cold store. Replies with the log index that it includes.
    Checkpoint(oneshot::Sender<u64>),
    /// The node stops. Logs what the next start needs, then replies.
    Stop(oneshot::Sender<()>),
}

impl ShardInput {
    /// Returns the number of published messages.
    pub(crate) fn message_count(&self) -> usize {
        match self {
            Self::Publish(_, batch, _) => batch.count as usize,
            _ => 0,
        }
    }
}

/// Inputs of the metadata task.
#[derive(Debug)]
pub(crate) enum MetadataInput {
    /// A message from another node.
    Peer(NodeId, PeerMessage),
    /// State of the link to another node.
    Link(NodeId, LinkState),
    /// A change of the topology.
    Apply(Box<topology::Command>, oneshot::Sender<Result<AppliedCommand, AmqpError>>),
    /// A `queue.delete`. Replies with the number of ready messages.
    DeleteQueue(DeleteQueue, oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>),
    /// A shard found that a queue must be deleted, because of auto-delete or because it was unused up to this
    /// time.
    DropQueue(QueueId, Option<u64>),
    /// A change of the cluster's metadata. Replies when this node has applied it.
    Propose(Box<MetadataCommand>, oneshot::Sender<Result<MetadataReply, AmqpError>>),
    /// Control requests for the metadata group.
    Control(GroupControl),
    /// The log is synced up to this index of the topology's records.
    LogSynced(u64),
    /// The log is synced up to this index of the metadata group's records.
    GroupLogSynced(u64),
    /// Replies with the log index up to which all rows were passed to the cold store.
    Checkpoint(oneshot::Sender<u64>),
    /// The data of the last checkpoint is durable. Replies with the index up to which the group's log records
    /// can be deleted.
    Flushed(oneshot::Sender<u64>),
    /// The snapshot with this number is installed and durable.
    SnapshotInstalled(u64),
}

/// Inputs of the transactions task.
#[derive(Debug)]
pub(crate) enum TransactionInput {
    /// Commits all or nothing. Replies when the commit is durable.
    Commit(Box<Commit>, oneshot::Sender<Result<(), AmqpError>>),
    /// A shard's reply for one part of a transaction: transaction, part, result.
    Reserved(u64, usize, Result<ReservationReply, AmqpError>),
    /// Other nodes have stored the publishes of this transaction that come before its settlements.
    Published(u64, Result<(), AmqpError>),
    /// The log is synced up to this index.
    LogSynced(u64),
    /// Replies with the log index up to which the shards have received all commits.
    Checkpoint(oneshot::Sender<u64>),
}

/// The content of a `tx.commit`.
#[derive(Debug)]
pub(crate) struct Commit {
    /// Messages by queue.
    pub(crate) publishes: Vec<QueuePublishes>,
    /// Settled deliveries.
    pub(crate) settled: Vec<SettledDeliveries>,
}

/// One shard's part of a transaction.
#[derive(Debug)]
pub(crate) struct ReservationRequest {
    pub(crate) transaction: u64,
    pub(crate) part: usize,
    /// Queue, messages, and total size of their bodies.
    pub(crate) publishes: Vec<(QueueId, Batch, u64)>,
    /// Settlements by queue.
    pub(crate) settlements: Vec<(QueueId, Settlement)>,
}

/// The shard's reply.
#[derive(Debug, Default)]
pub(crate) struct ReservationReply {
    /// Messages and their first sequence numbers, by queue; empty if the queue no longer exists.
    pub(crate) publishes: Vec<Vec<(u64, Batch)>>,
    /// For each settlement, whether it must be logged.
    pub(crate) logged_settlements: Vec<bool>,
    /// Whether a queue uses deduplication. Its message IDs are then logged after the commit.
    pub(crate) logs_dedup_ids: bool,
}

/// Reports the result of a `tx.commit`, or of some of its parts, when the last reference is dropped.
#[derive(Debug)]
pub(crate) struct CommitResponder {
    receiver: Option<CommitReceiver>,
    /// Set if a part that is decided elsewhere has failed.
    error: OnceLock<AmqpError>,
}

#[derive(Debug)]
pub(crate) enum CommitReceiver {
    Client(oneshot::Sender<Result<(), AmqpError>>),
    /// The transactions task continues this transaction.
    Task(Arc<Mailbox<TransactionInput>>, u64),
}

impl CommitResponder {
    pub(crate) fn new(receiver: CommitReceiver) -> Self {
        Self { receiver: Some(receiver), error: OnceLock::new() }
    }

    /// Marks the commit as failed. The client receives the first error.
    pub(crate) fn fail(&self, error: AmqpError) {
        self.error.get_or_init(|| error);
    }
}

impl Drop for CommitResponder {
    fn drop(&mut self) {
        let result = self.error.take().map_or(Ok(()), Err);
        match self.receiver.take() {
            // The client may be gone; the result of the commit does not change.
            Some(CommitReceiver::Client(reply)) => drop(reply.send(result)),
            Some(CommitReceiver::Task(task, number)) => {
                task.push(TransactionInput::Published(number, result));
            }
            None => {}
        }
    }
}

/// A part that the commit waits for. Dropping it before [`Self::done`] fails the commit.
#[derive(Debug)]
pub(crate) struct CommitPart(Option<Arc<CommitResponder>>);

impl CommitPart {
    pub(crate) fn new(responder: &Arc<CommitResponder>) -> Self {
        Self(Some(Arc::clone(responder)))
    }

    /// Returns whether both parts belong to one commit.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.0.as_ref().zip(other.0.as_ref()).is_some_and(|(one, other)| Arc::ptr_eq(one, other))
    }

    /// The part is durable.
    pub(crate) fn done(mut self) {
        self.0 = None;
    }

    /// The part has failed.
    pub(crate) fn fail(mut self, error: AmqpError) {
        if let Some(responder) = self.0.take() {
            responder.fail(error);
        }
    }
}

impl Drop for CommitPart {
    fn drop(&mut self) {
        if let Some(responder) = self.0.take() {
            responder.fail(shutdown_error());
        }
    }
}

/// The arguments of a `queue.delete`.
#[derive(Clone, Debug)]
pub(crate) struct DeleteQueue {
    pub(crate) vhost: String,
    pub(crate) name: String,
    /// The requesting connection.
    pub(crate) connection: ConnectionId,
    pub(crate) condition: DeleteCondition,
}

/// Result of a change.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedCommand {
    pub(crate) outcome: Outcome,
    /// The client must get no reply before the log is synced up to this index; 0 if nothing durable changed.
    pub(crate) log_index: u64,
}
