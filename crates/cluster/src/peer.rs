//! Messages between nodes. `wire` encodes the skipped fields without a copy.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_broker::ids::{GroupId, NodeId};
use warren_node::base::connections::replies::RemoteReply;
use warren_node::base::resources::resource_alarm::NodeSpace;
pub(crate) use warren_replication::LinkState;
use warren_replication::has_entries;

use super::queue_requests::{QueueHome, RequestBatch, ResponseBatch};

/// A message between nodes. Raft messages and direct replies may be lost. All others arrive once, or the link is
/// reported as down. Those with the same home arrive in order, and so do those without one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Encoded Raft messages of a group.
    Raft(GroupId, #[serde(skip)] Vec<Bytes>),
    /// The sender leads these groups: (group, term).
    Leadership(Vec<(GroupId, u64)>),
    Requests(RequestBatch),
    Responses(ResponseBatch),
    Snapshot(SnapshotPiece),
    /// A metadata change for the leader of the metadata group: the sender's request number and the encoded
    /// command.
    Propose(u64, #[serde(skip)] Bytes),
    /// The receiver did not accept this proposal. Contains its number and the node to ask instead; 0 means
    /// try again later.
    ProposalRejected(u64, NodeId),
    /// An encoded administrative request and its response, matched by number.
    AdminRequest(u64, #[serde(skip)] Bytes),
    AdminResponse(u64, #[serde(skip)] Bytes),
    MetadataProgress(MetadataProgress),
    NodeSpace(NodeSpace),
    /// A direct reply to a channel on the receiving node.
    DirectReply(#[serde(skip)] RemoteReply),
}

impl PeerMessage {
    /// Returns whether the message may overtake others. Heartbeats delayed by a large message would cause
    /// elections.
    pub(crate) fn is_prioritized(&self) -> bool {
        matches!(self, Self::Raft(_, messages) if !messages.iter().any(|message| has_entries(message)))
    }

    /// Returns the group or node whose queues the message concerns.
    pub(crate) fn home(&self) -> Option<QueueHome> {
        match self {
            Self::Raft(group, _) => Some(QueueHome::Group(*group)),
            Self::Snapshot(piece) => Some(QueueHome::Group(piece.group())),
            Self::Requests(batch) => Some(batch.home),
            Self::Responses(batch) => Some(batch.home),
            _ => None,
        }
    }
}

/// Progress of the nodes in applying the metadata log. All messages are sent to the leader of the metadata
/// group, or by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataProgress {
    /// The sender has applied the metadata log up to this index.
    Applied(u64),
    /// Asks for a lease. Contains the time of the request, which the leader returns.
    Query(u64),
    /// The time of the request and an index, usually the committed one. When the receiver has applied the log up to
    /// there, it is up to date for some time after its request.
    Committed(u64, u64),
    /// All nodes that may consider themselves up to date have applied the log up to this index.
    Known(u64),
    /// Like `Query`, from a node that is busy with committed entries. Answers will wait for it, unless it is behind.
    QueryWhileApplying(u64),
}

/// Part of a snapshot transfer, sent in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SnapshotPiece {
    /// Starts a transfer: ID of the snapshot, its log index and term, and its `SnapshotMeta::context`.
    Begin {
        group: GroupId,
        id: u64,
        index: u64,
        term: u64,
        #[serde(skip)]
        context: Bytes,
    },
    /// Rows of the cold store as (key, value), to be written unchanged.
    Rows {
        group: GroupId,
        id: u64,
        #[serde(skip)]
        rows: Bytes,
    },
    /// All rows were sent.
    End { group: GroupId, id: u64 },
    /// The receiver has written this number of pieces. The sender stays only a few pieces ahead.
    Received { group: GroupId, id: u64, pieces: u64 },
    /// The receiver has the whole snapshot on disk.
    Done { group: GroupId, id: u64 },
    /// The sender or the receiver aborts the transfer.
    Failed { group: GroupId, id: u64 },
    /// The receiver aborts the transfer because its disk is too full. The sender waits before it tries again.
    NoRoom { group: GroupId, id: u64 },
}

impl SnapshotPiece {
    pub fn group(&self) -> GroupId {
        match self {
            Self::Begin { group, .. }
            | Self::Rows { group, .. }
            | Self::End { group, .. }
            | Self::Received { group, .. }
            | Self::Done { group, .. }
            | Self::Failed { group, .. }
            | Self::NoRoom { group, .. } => *group,
        }
    }
}
