//! Requests to queues on other nodes, and the responses.
//!
//! A **session** carries the requests of one node's clients to one [`QueueHome`]: a group, or the local
//! shards of another node. It numbers its requests. The leader of a group replicates the highest number
//! together with the queues, so that a request repeated after a leader change is executed only once.
//!
//! `cluster::wire` encodes the skipped fields without copying messages.

use serde::{Deserialize, Serialize};
use warren_broker::ids::{GroupId, NodeId, QueueId};
use warren_broker::named::Failure;
use warren_broker::queue::{ConsumerId, Delivery};

use warren_node::base::requests::{QueueRequest, QueueResponse};

/// Identifies a session. Never reused, because it is derived from the node and its run.
pub(crate) type SessionId = u64;

/// Location of queues that a session connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueueHome {
    /// A replicated group; its leader executes the requests.
    Group(GroupId),
    /// The local shards of a node.
    Node(NodeId),
}

/// Consecutive requests of a session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestBatch {
    pub(crate) session: SessionId,
    /// The node of the session, which receives the responses.
    pub from: NodeId,
    pub(crate) home: QueueHome,
    /// Number of the session's current connection. It increases with each new leader and each new link. The
    /// receiver first discards the in-memory state of earlier attempts, and ignores batches of an earlier
    /// attempt. A new session of the same process continues the numbers, because they also identify its gets.
    pub(crate) attempt: u64,
    /// The session knows the results of all requests below this number.
    pub(crate) completed_below: u64,
    /// Index of the metadata log that the sender has applied. The receiver executes the requests only when it has
    /// applied it too. Otherwise a publish could reach the leader before the declaration of its queue, and be confirmed
    /// as a message for a deleted queue.
    pub metadata_index: u64,
    /// Number of the first request. Numbers are consecutive and start at 1.
    pub(crate) first_number: u64,
    /// All consumers from before this attempt are among the requests below this number.
    pub(crate) recovered_below: u64,
    /// The attempt of the last [`Response::DeliveriesReturned`]. The session reports no delivery from before that.
    pub(crate) holds_since: Option<u64>,
    /// A client waits for one of the requests, so a leader must not delay their log entry. It cannot see this from the
    /// requests: a commit may contain only acknowledgements.
    pub(crate) is_awaited: bool,
    #[serde(skip)]
    pub(crate) requests: Vec<ForwardedRequest>,
}

impl RequestBatch {
    pub(crate) fn message_count(&self) -> u64 {
        self.requests
            .iter()
            .filter_map(|request| request.operation.batch())
            .map(|it| u64::from(it.count))
            .sum()
    }

    /// Returns the total size of all published messages.
    pub(crate) fn message_bytes(&self) -> usize {
        self.requests.iter().map(|request| request.operation.message_bytes()).sum()
    }
}

/// An operation on one queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedRequest {
    pub(crate) queue: QueueId,
    pub(crate) operation: QueueRequest,
}

/// Responses to a session, in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResponseBatch {
    pub(crate) session: SessionId,
    pub(crate) home: QueueHome,
    /// The attempt whose requests are answered.
    pub(crate) attempt: u64,
    #[serde(skip)]
    pub(crate) responses: Vec<Response>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// Messages of this publish that the queue rejected, as (first position, count). Sent before
    /// [`Self::Done`].
    Rejected(u64, Vec<(u32, u32)>),
    /// The requests from the first to the last number are complete and durable. Rejections and replies were
    /// sent before. Earlier requests may still be pending.
    Done(u64, u64),
    /// The publishes in this range of numbers are complete. A leader without a valid lease reports publishes
    /// separately, because their results are final.
    PublishesDone(u64, u64),
    /// The reply to the request with this number.
    Reply(u64, QueueResponse),
    Deliver(#[serde(skip)] Delivery),
    ConsumerCancelled(ConsumerId),
    /// The receiver does not lead the group. The session must find the leader and repeat all incomplete
    /// requests.
    NotLeader,
    /// The receiver expects this number next. The session must repeat all requests from there.
    ResendFrom(u64),
    /// Whether the server accepts more messages. Publishers wait while it does not.
    AcceptsMessages(bool),
    /// A consumer of a stream begins at this offset.
    StreamPosition(ConsumerId, u64),
    /// The messages of this publish are rejected because their queue is deleted. Sent before [`Self::Rejected`].
    QueueGone(u64),
    /// The deliveries before this response are back in their queues, and other consumers may have become the active ones.
    /// The session forgets these deliveries and which of its consumers were active. This attempt becomes its
    /// [`RequestBatch::holds_since`].
    DeliveriesReturned,
    /// This mandatory publish must be returned. Sent before it is reported as complete.
    Failed(u64, Failure),
    /// The credit of this consumer has ended after the deliveries before this response.
    Drained(ConsumerId),
}
