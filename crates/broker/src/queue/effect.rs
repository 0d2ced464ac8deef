//! Effects that a queue asks its caller to carry out.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ConsumerId;
use super::expiry::due_loading::DueRequest;
use super::store::Changes;
use crate::batch::Batch;
use crate::exit::Exit;
use crate::ids::QueueId;
use crate::trace;
use crate::undeliverable::{ObjectName, Reason};

/// Reason for which a message is transferred to other queues. The first four appear in `x-death` (RabbitMQ: Dead Letter Exchanges).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DeathReason {
    /// The time to live ended.
    Expired,
    /// A consumer rejected it without requeue.
    Rejected,
    /// A length limit was exceeded.
    MaxLength,
    /// The delivery limit was exceeded.
    DeliveryLimit,
    /// The message was left in a queue that has expired. It is not dead-lettered before its time, but undeliverable.
    QueueExpired,
    /// Its delay in an exchange has ended.
    Due,
    /// It was a half message, and its producer has committed it.
    Committed,
}

impl DeathReason {
    /// Returns the exit of a message that dies in a queue without a dead-letter exchange. Users have asked for the
    /// first three. The delivery limit of a quorum queue applies without their knowledge.
    #[must_use]
    pub fn exit(self) -> Exit {
        match self {
            Self::Expired => Exit::Expired,
            Self::Rejected => Exit::Rejected,
            Self::MaxLength => Exit::DropHead,
            Self::DeliveryLimit => Exit::Undeliverable(Reason::DeliveryLimit),
            Self::QueueExpired => Exit::QueueDeleted,
            Self::Due => Exit::Due,
            Self::Committed => Exit::Committed,
        }
    }

    /// Returns the value in `x-death`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Expired | Self::QueueExpired => "expired",
            Self::Rejected => "rejected",
            Self::MaxLength => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
            Self::Due => "due",
            Self::Committed => "committed",
        }
    }
}

/// One message of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryEntry {
    /// Message number in the queue.
    pub seq: u64,
    /// Offset of its record in the data of the delivery.
    pub offset: u32,
    /// Whether it was delivered before, or may have been.
    pub redelivered: bool,
    /// Requeue count if it is tracked; saturates at 65,535.
    pub requeues: u16,
}

/// Messages for one consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    pub consumer: ConsumerId,
    /// Contains the records; other deliveries may share it.
    pub data: Bytes,
    /// In the order of delivery.
    pub entries: Vec<DeliveryEntry>,
}

/// Reply to `basic.get`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GetReply {
    Message {
        /// The ID under which the message must be settled, see [`super::BASIC_GET_CONSUMER`].
        consumer: ConsumerId,
        /// Message number in the queue.
        seq: u64,
        /// Encoded separately, without a copy.
        #[serde(skip)]
        record: Bytes,
        /// Whether it was delivered before, or may have been.
        redelivered: bool,
        /// Requeue count if it is tracked.
        requeues: u32,
        /// Number of remaining ready messages.
        ready: u64,
    },
    Empty,
}

/// An event that operators should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Retention has deleted messages before a named consumer received them.
    MissedMessages { consumer: String, count: u64 },
    /// `count` sequence numbers between `from` and `to`, both included, have not arrived.
    SequenceGap { producer: String, from: u64, to: u64, count: u64 },
    /// Several connections publish as this producer.
    SharedProducerName(String),
    /// Messages of this producer are refused for a reason.
    ProducerRefused(String, &'static str),
    /// No check of the transaction with this ID was answered.
    InDoubt(String),
    /// This number of commits and rollbacks has failed so far.
    FailedResolutions(u64),
}

/// An action for the caller. Effects must be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Deliver(Delivery),
    /// Deliver messages that stay in their stream.
    DeliverCopies(Delivery),
    /// A consumer of a stream begins at this offset, and must do so again after a change of the leader.
    StreamPosition(ConsumerId, u64),
    /// The credit of this consumer has ended, because it is used up or the queue has nothing to deliver.
    Drained(ConsumerId),
    /// Send [`super::QueueCommand::Synced`] when everything logged so far is safe.
    AwaitSync,
    /// A client waits for the records of this command, although it is not their publisher.
    SyncNow,
    /// Confirm the last batch only when the message with this number has left the queue.
    AwaitTransfer(u64),
    /// Publish a check for this half message, with its count.
    Check(Bytes, u32),
    /// Write a trace entry for the message with this number. The record is missing if it is not in memory.
    Trace(trace::Event, u64, Option<Bytes>),
    Notify(Box<Notice>),
    /// Reply to the oldest unanswered `basic.get`.
    ReplyToGet(GetReply),
    /// Append one record to the log. It is the first effect of its command, so that all others can wait for it.
    Log(Changes),
    /// Duplicates were dropped. They can be confirmed when everything logged so far is safe.
    DuplicatesDropped,
    /// Send the messages of a decided transaction to a queue of another participant, as soon as everything logged so far is
    /// safe. Then send [`super::QueueCommand::Forwarded`]. `completed_below` is that of the [`super::CommitKey`].
    Forward {
        target: QueueId,
        name: ObjectName,
        number: u64,
        completed_below: u64,
        /// Boxed, so that the frequent effects stay small.
        batch: Box<Batch>,
    },
    /// Send [`super::QueueCommand::ResolvePrepared`] to a queue of another participant, as soon as everything logged so
    /// far is safe. Then send [`super::QueueCommand::OutcomeSent`].
    SendOutcome {
        target: QueueId,
        token: u64,
    },
    /// Call [`super::Queue::abandon`] on the coordinator. If the transaction has failed, or that queue is deleted, send
    /// [`super::QueueCommand::ResolvePrepared`]. The effect is repeated until the outcome is known.
    AskForOutcome(super::TransactionId),
    /// Publish a message to the dead-letter exchange, then send [`super::QueueCommand::DeadLettered`].
    DeadLetter {
        /// Message number in this queue.
        seq: u64,
        reason: DeathReason,
        record: Bytes,
    },
    /// Messages of the last batch were refused by a check of `admission`, usually because the queue is full.
    PublishRejected {
        /// Position of the first rejected message in the batch.
        position: u32,
        /// Number of consecutive rejected messages.
        count: u32,
        records: Bytes,
    },
    /// Load the chunk that starts with this message number, then send [`super::QueueCommand::ChunkLoaded`].
    LoadChunk(u64),
    /// Delete the chunk, or the part of a chunk, with this number.
    DeleteChunk(u64),
    /// Load the messages that are due next, then send [`super::QueueCommand::DueMessagesLoaded`].
    LoadDueMessages(DueRequest),
    /// Delete the queue, because it is auto-delete and has lost its last consumer.
    AutoDelete,
    /// Delete the queue, because it was not used for the time in `x-expires`.
    QueueExpired,
}
