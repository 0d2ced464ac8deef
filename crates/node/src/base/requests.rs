//! Requests to a queue and their responses. They are the same wherever the queue is: a shard executes them, and a
//! queue client forwards them to the shard of another node or of a group's leader.
//!
//! The order of variants and fields is part of the format between nodes. Variants that are never sent come last.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot::{self, error::TryRecvError};
use warren_broker::batch::{self, Batch};
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::unacked::Settlement;
use warren_broker::debug_unreachable;
use warren_broker::exit::Exit;
use warren_broker::ids::{GroupId, QueueId};
use warren_broker::named::{self, Failure};
use warren_broker::queue::{
    BrowsePage, BrowseRequest, BrowsedMessage, ConsumerId, ConsumerSpec, GetReply, MarkerRequest, Operation,
    OperationResult, QueueCounts, RetainedPage, SeqRange,
};
use warren_broker::source::Source;
use warren_protocol::translation::{Credit, RetainedQuery};

use crate::base::commit::{Commit, CommitRefusal};
use crate::base::inputs::{ClientInput, ClientLink, UnplacedBatch};
use crate::base::ticket::Ticket;

/// Approximate memory of a [`QueueRequest::ChangeWaiting`] in mailboxes, sessions and the log. It is not shared with a batch.
const CHANGE_OVERHEAD_BYTES: usize = 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum QueueRequest {
    Publish {
        #[serde(skip)]
        batch: Batch,
        source: Source,
        /// Present if the leader of a group sends the messages.
        leadership: Option<Leadership>,
    },
    Settle {
        consumer: ConsumerId,
        kind: Settlement,
        ranges: Vec<SeqRange>,
    },
    /// Starts a consumer, or restores it after a change of the leader.
    Consume(Box<ConsumerSpec>),
    /// Deliveries of the previous leader that a client still has. The consumer may have been cancelled.
    RecoverDeliveries {
        consumer: ConsumerId,
        ranges: Vec<SeqRange>,
    },
    /// Stops deliveries to a consumer. None follow the response.
    Suspend(ConsumerId),
    /// Removes a consumer. No deliveries follow the response.
    Cancel(ConsumerId),
    /// This number of bytes was written to the consumer's socket.
    RefillWindow(ConsumerId, u64),
    /// Sets the maximum number of unacknowledged messages; 0 means no limit.
    SetPrefetch(ConsumerId, u16),
    Get {
        no_ack: bool,
    },
    Purge,
    Delete(DeleteCondition),
    /// Counts as a use of the queue.
    Counts,
    /// Fills a gap in the numbering: the request was completed or cancelled earlier.
    Noop,
    /// The queue is about to be deleted: dead letters whose targets are not available become undeliverable.
    GiveUpDeadLetters,
    /// The part of a transaction for all queues of the same participant as this one.
    Commit(Box<Commit>),
    /// Gets its response when the transaction with this token, which the queue has decided, has reached all its targets.
    AwaitCommit(u64),
    /// For the internal queue of an exchange: a cancellation, commit or rollback. It is confirmed like a publish.
    ChangeWaiting {
        request: named::Request,
        /// See [`Batch::publisher`].
        #[serde(skip)]
        publisher: u32,
        /// Size of the publish, which its connection keeps in order to return it.
        #[serde(skip)]
        held_bytes: usize,
    },
    /// Asks for the size of all messages. Unlike [`Self::Counts`], this is no use of the queue.
    MessageBytes,
    /// Tells a queue the outcome of a transaction for which it has prepared settlements. The response waits until it is
    /// logged.
    ResolvePrepared {
        token: u64,
        is_committed: bool,
    },
    /// Asks the coordinator to give up the transaction with this token, unless it has decided it.
    Abandon(u64),
    /// Gets the counts when they have reached the goal, and otherwise after some seconds.
    AwaitCounts(Goal),
    SetCredit(ConsumerId, Credit),
    ReadRetained(Box<RetainedQuery>),
    /// The response waits until the change is durable.
    Marker(Box<MarkerRequest>),
    /// Like [`Self::Cancel`], for a consumer whose node has failed, stops or sends its clients away. An auto-delete queue with
    /// replicas waits for the client to return through another node.
    ConsumerLost(ConsumerId),
    /// The prefetch that the consumers of a channel share has capacity again, or has changed.
    #[serde(skip)]
    Resume(ConsumerId),
    #[serde(skip)]
    Operator(Box<OperatorRequest>),
}

impl QueueRequest {
    /// Returns a request for messages that do not come from the leader of a group.
    pub fn publish(batch: Batch, source: Source) -> Self {
        Self::Publish { batch, source, leadership: None }
    }

    /// Returns the messages in the request.
    pub fn batch(&self) -> Option<&Batch> {
        match self {
            Self::Publish { batch, .. } => Some(batch),
            _ => None,
        }
    }

    pub fn message_bytes(&self) -> usize {
        match self {
            Self::Commit(commit) => commit.message_bytes(),
            Self::ChangeWaiting { request, held_bytes, .. } => {
                CHANGE_OVERHEAD_BYTES + request.id.len() + held_bytes
            }
            request => request.batch().map_or(0, |batch| batch.records.len()),
        }
    }

    /// Returns the number of messages that come directly from a publisher, outside a transaction.
    pub fn publish_count(&self) -> u64 {
        match self {
            Self::Publish { batch, source, .. } if source.is_client() => batch.count.into(),
            Self::ChangeWaiting { .. } => 1,
            _ => 0,
        }
    }

    /// Returns the [connection](Batch::publisher) if the request comes directly from a publisher.
    pub fn publisher(&self) -> Option<u32> {
        match self {
            Self::ChangeWaiting { publisher, .. } => Some(*publisher),
            _ => self.batch().filter(|_| self.publish_count() > 0).map(|batch| batch.publisher),
        }
    }

    /// Returns the commit in the request, unless it is only checked.
    pub fn effective_commit(&self) -> Option<&Commit> {
        if let Self::Commit(commit) = self { Some(&**commit).filter(|commit| !commit.is_check) } else { None }
    }

    /// Returns the number of positions that the queue accepts or rejects.
    pub fn result_count(&self) -> u32 {
        match self {
            Self::Publish { batch, .. } => batch.count,
            Self::ChangeWaiting { .. } => 1,
            _ => 0,
        }
    }

    /// Whether the request has messages from a [final](Source::is_final) source. Most of these are dead letters.
    pub fn has_dead_letters(&self) -> bool {
        matches!(self, Self::Publish { source, .. } if source.is_final())
    }

    /// Whether the request has messages from [`Source::AtLeastOnce`].
    pub fn is_at_least_once(&self) -> bool {
        matches!(self, Self::Publish { source: Source::AtLeastOnce, .. })
    }

    /// Whether the requester gets a [`QueueResponse`].
    pub fn has_response(&self) -> bool {
        self.affects_deliveries()
            || matches!(
                self,
                Self::Purge
                    | Self::Delete(_)
                    | Self::Counts
                    | Self::MessageBytes
                    | Self::ReadRetained(_)
                    | Self::Marker(_)
                    | Self::AwaitCounts(_)
                    | Self::Commit(_)
                    | Self::AwaitCommit(_)
                    | Self::ResolvePrepared { .. }
                    | Self::Abandon(_)
                    | Self::Operator(_)
            )
    }

    /// Whether the request begins or ends deliveries. Its response matters even if the requester has gone.
    pub fn affects_deliveries(&self) -> bool {
        matches!(
            self,
            Self::Get { .. } | Self::Consume(_) | Self::Suspend(_) | Self::Cancel(_) | Self::ConsumerLost(_)
        )
    }

    /// Returns the consumer that the operation starts.
    pub fn started_consumer(&self) -> Option<ConsumerId> {
        match self {
            Self::Consume(consumer) => Some(consumer.id),
            _ => None,
        }
    }
}

/// A state of a queue that a task waits for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Goal {
    /// Fewer than this number of dead letters have not reached their targets.
    FewerDeadLetters(u64),
    /// The transactions up to this number, which the queue has decided, have reached their targets.
    CommitsArrived(u64),
    /// [`QueueCounts::is_starved`] has this value.
    Starved(bool),
}

impl Goal {
    pub(crate) fn is_reached(self, counts: &QueueCounts) -> bool {
        match self {
            Self::FewerDeadLetters(count) => counts.dead_lettering < count,
            Self::CommitsArrived(last) => counts.pending_commits.is_none_or(|(oldest, _)| oldest > last),
            Self::Starved(is_starved) => counts.is_starved == is_starved,
        }
    }
}

/// Requests of operators. Only the node that leads the queue makes them, so queue clients do not forward them.
#[derive(Clone, Debug)]
pub enum OperatorRequest {
    /// Reads messages without changing the queue.
    Browse(BrowseRequest),
    /// Reads messages by sequence number.
    BrowseMessages(Vec<u64>),
    /// Reads the chunk that begins with this sequence number, without loading it into the queue.
    ReadChunk(u64),
    /// Claims ready messages for a job, which must settle or release them.
    Claim(Vec<u64>),
    SettleClaimed(Vec<u64>, Exit),
    ReleaseClaims(Vec<u64>),
    /// A target may have these claimed messages, so a later job must mark them as redelivered.
    MarkAsSent(Vec<u64>),
    /// Gets its response when all earlier changes are durable.
    Sync,
    /// Executes an operation with the records that it needs. The response waits until its effects are durable.
    Operate {
        operation: Operation,
        records: Vec<(u64, Bytes)>,
    },
}

impl From<OperatorRequest> for QueueRequest {
    fn from(request: OperatorRequest) -> Self {
        Self::Operator(Box::new(request))
    }
}

/// A Raft term of a group. It has at most one leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leadership {
    pub group: GroupId,
    pub term: u64,
}

/// `None` means that the queue no longer exists.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum QueueResponse {
    Counts(Option<QueueCounts>),
    Consume(Result<(), ConsumeError>),
    /// The request has no other result.
    Done,
    Get(Option<GetReply>),
    /// The number of deleted messages.
    Purge(Option<u64>),
    /// The number of ready messages.
    Delete(Result<u64, DeleteError>),
    /// The queue has stopped, and has not executed the request.
    Stopped,
    Commit(Result<(), CommitRefusal>),
    MessageBytes(u64),
    /// The queue cannot abandon the transaction, and will send its outcome. Otherwise the response is [`Self::Done`].
    Decided,
    Retained(Box<RetainedPage>),
    /// Whether the marker was found; `None` if a newer connection has the client ID, or the queue no longer exists.
    Marker(Option<bool>),
    /// The node stops, or cannot reach the queue. The request may have been executed.
    #[serde(skip)]
    Unavailable,
    #[serde(skip)]
    Browse(Option<Box<BrowsePage>>),
    #[serde(skip)]
    BrowseMessages(Option<Vec<BrowsedMessage>>),
    /// `None` if the queue no longer exists, or the chunk is no longer in the cold store.
    #[serde(skip)]
    ReadChunk(Option<Bytes>),
    /// The sequence numbers of the claimed messages.
    #[serde(skip)]
    Claim(Option<Vec<u64>>),
    #[serde(skip)]
    Operate(Option<OperationResult>),
}

/// Conditions for deleting a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteCondition {
    /// Only without consumers.
    pub if_unused: bool,
    /// Only without messages, except unacknowledged ones.
    pub if_empty: bool,
    /// Only if the queue was not used after this time, Unix milliseconds.
    pub idle_since_ms: Option<u64>,
    /// The broker deletes the queue by itself, because of auto-delete or `x-expires`.
    pub is_automatic: bool,
    /// The queue only closes, see `queues/shard/deletion.rs`. It is deleted later, together with its declaration.
    pub only_closes: bool,
}

/// Reason why a queue was not deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteError {
    InUse,
    NotEmpty,
}

/// Reason why a consumer was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumeError {
    QueueGone,
    /// Another consumer is exclusive, or exclusive access was requested and the queue has consumers.
    Exclusive,
    /// The stream cannot store the offset of another named consumer.
    TooManyNames,
    /// The consumer and its peers disagree about `x-partition-index`.
    OtherPartition,
    /// The queue has stopped.
    Stopped,
}

/// Receives the result of a request.
#[derive(Debug, Default)]
pub enum ReplyTo {
    #[default]
    None,
    Requester(oneshot::Sender<QueueResponse>),
    /// A requester that starts a consumer, with the receiver of its deliveries.
    Consumer(Arc<ClientLink>, oneshot::Sender<QueueResponse>),
    /// Gets its confirms when the messages are durable.
    Publisher(Arc<ClientLink>, PendingConfirms),
    /// One for each transferred message whose source waits for the result.
    Tickets(Vec<Option<Arc<Ticket>>>),
}

impl ReplyTo {
    /// Returns both ends for one response.
    pub fn requester() -> (Self, PendingResponse) {
        let (sender, receiver) = oneshot::channel();
        (Self::Requester(sender), PendingResponse::Waiting(receiver))
    }

    /// Returns both ends for the response to [`QueueRequest::Consume`].
    pub fn consumer(client: &Arc<ClientLink>) -> (Self, PendingResponse) {
        let (sender, receiver) = oneshot::channel();
        (Self::Consumer(Arc::clone(client), sender), PendingResponse::Waiting(receiver))
    }

    /// Returns whether a requester has received the response.
    #[inline]
    pub fn respond(self, response: QueueResponse) -> bool {
        let (Self::Requester(sender) | Self::Consumer(_, sender)) = self else { return false };
        sender.send(response).is_ok()
    }

    /// Reports that a queue has stored `count` messages, except those at the `rejected` positions: (first, count).
    pub fn report(mut self, count: u32, rejected: &[(u32, u32)]) {
        if !rejected.is_empty() {
            self.split_off(count, rejected).complete(false);
        }
        self.complete(true);
    }

    /// Reports the same result for all messages.
    pub fn complete(self, is_stored: bool) {
        match self {
            Self::Publisher(client, confirm) if !confirm.ranges.is_empty() => {
                client.mailbox.push(ClientInput::Confirmed(confirm, is_stored));
            }
            Self::Tickets(tickets) => {
                for ticket in tickets.iter().flatten() {
                    if !is_stored {
                        ticket.mark_refused();
                    }
                    ticket.target_done();
                }
            }
            _ => {}
        }
    }

    /// Reports why a mandatory publish will be returned. That takes effect only with the confirm that follows.
    pub fn report_failure(&self, failure: Failure) {
        if let Self::Publisher(client, PendingConfirms { channel: None, ranges }) = self
            && let [(number, _)] = ranges[..]
        {
            client.mailbox.push(ClientInput::Failed(number, failure));
        }
    }

    /// Reports that the queue of a publish no longer exists.
    pub fn report_gone(self, queue: QueueId, batch: Batch) {
        match self {
            Self::Publisher(client, confirm) => {
                client.mailbox.push(ClientInput::QueueGone(Box::new(UnplacedBatch {
                    queue,
                    batch,
                    confirm,
                })));
            }
            other => other.complete(false),
        }
    }

    /// Notes that the request may have reached its queue, although it is about to fail.
    pub fn mark_in_doubt(&self) {
        if let Self::Tickets(tickets) = self {
            tickets.iter().flatten().for_each(|ticket| ticket.mark_in_doubt());
        }
    }

    /// Returns the dead letters at these positions of a batch to their sources, because `target` has not stored them.
    pub fn refuse_dead_letters(&mut self, target: QueueId, batch: &Batch, positions: &[(u32, u32)]) {
        // Only the messages of transfers have a source to return to.
        let Self::Tickets(tickets) = self else { return };
        if positions.is_empty() {
            return;
        }
        let records: Vec<_> = batch::split_records(batch.records.clone()).collect();
        for at in positions.iter().flat_map(|(first, count)| *first..first.saturating_add(*count)) {
            let Some((ticket, record)) = tickets.get_mut(at as usize).zip(records.get(at as usize)) else {
                debug_unreachable!("each refused dead letter has a ticket and a record");
                break;
            };
            if let Some(ticket) = ticket.take() {
                ticket.refuse(target, record.clone());
            }
        }
    }

    /// Removes and returns the part for some of `count` messages. The positions are ascending: (first, count).
    pub fn split_off(&mut self, count: u32, positions: &[(u32, u32)]) -> Self {
        match self {
            Self::Publisher(client, confirm) => {
                let (kept, removed) = confirm.clone().split(count, positions);
                *confirm = kept;
                Self::Publisher(Arc::clone(client), removed)
            }
            Self::Tickets(tickets) => {
                let positions =
                    positions.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
                Self::Tickets(positions.map_while(|at| Some(tickets.get_mut(at as usize)?.take())).collect())
            }
            _ => Self::None,
        }
    }

    /// Whether a requester still waits for a response.
    pub fn is_waiting(&self) -> bool {
        matches!(self, Self::Requester(sender) | Self::Consumer(_, sender) if !sender.is_closed())
    }
}

/// A response that may not have arrived yet.
#[derive(Debug)]
pub enum PendingResponse {
    Waiting(oneshot::Receiver<QueueResponse>),
    Ready(QueueResponse),
}

impl PendingResponse {
    /// Returns the response if it has arrived.
    pub fn get(&mut self) -> Option<QueueResponse> {
        match self {
            Self::Ready(response) => return Some(response.clone()),
            Self::Waiting(receiver) => match receiver.try_recv() {
                Err(TryRecvError::Empty) => return None,
                response => *self = Self::Ready(response.unwrap_or(QueueResponse::Unavailable)),
            },
        }
        self.get()
    }

    /// Like [`Self::get`], but wakes the task when the response arrives.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<QueueResponse> {
        if let Self::Waiting(receiver) = self {
            let response = std::task::ready!(Pin::new(receiver).poll(cx));
            *self = Self::Ready(response.unwrap_or(QueueResponse::Unavailable));
        }
        self.get().map_or(Poll::Pending, Poll::Ready)
    }

    pub async fn wait(self) -> QueueResponse {
        match self {
            Self::Waiting(receiver) => receiver.await.unwrap_or(QueueResponse::Unavailable),
            Self::Ready(response) => response,
        }
    }
}
