//! Inputs of the cluster tasks.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{GroupId, NodeId, QueueId};
use warren_broker::topology::QueueEntry;
use warren_node::base::inputs::ShardInput;
use warren_node::base::node_requests::EncodedResponse;
use warren_protocol::error::AmqpError;
use warren_replication::MembersChange;

use super::metadata_command::{MetadataCommand, MetadataReply};
use super::peer::{LinkState, PeerMessage, SnapshotPiece};
use super::queue_requests::{RequestBatch, ResponseBatch};
use crate::groups::LoadedReplica;
use crate::groups::snapshot_transfer::SnapshotEvent;
use crate::manager::cluster_status::GroupMember;

/// Inputs of a group's task (`tasks/group`).
#[derive(Debug)]
pub enum GroupInput {
    /// Requests of a session from this node or another.
    Requests(RequestBatch),
    Raft(NodeId, Vec<Bytes>),
    /// The log is synced up to this index of the group's records.
    LogSynced(u64),
    /// The log has written the body of a large entry ahead of its record.
    BodyWritten,
    Snapshot(NodeId, SnapshotPiece),
    Link(NodeId, LinkState),
    /// Metadata changed on this node: new or reconfigured queues of this group, and deleted ones.
    Topology {
        changed: Vec<Arc<QueueEntry>>,
        deleted: Vec<QueueId>,
        /// The metadata index that the node has applied. It travels with the queues, because a group that knew the index
        /// but not yet the queue would confirm publishes for it as if it had been deleted.
        index: u64,
        /// A conversion has written the changed queues to the cold store.
        is_converted: bool,
    },
    /// Writes the complete state to the cold store. Replies when the data was handed over; [`Self::Flushed`]
    /// follows when it is durable.
    Checkpoint(oneshot::Sender<u64>),
    /// The data of the last [`Self::Checkpoint`] is durable. Replies with the index up to which the group's
    /// log records can be deleted.
    Flushed(oneshot::Sender<u64>),
    /// Result of a read from the cold store.
    ColdStoreRead(Box<LoadedReplica>),
    /// Progress of the cold store with a snapshot.
    SnapshotStored(SnapshotEvent),
    /// Stored messages of this queue cannot be read, so the replica needs a snapshot.
    Unreadable(QueueId),
    Control(GroupControl),
    /// The node's data is converted, so a leader may start its queues.
    Converted,
    /// An input for the group's shard. If this node is not the leader, the reply channel is dropped.
    Inspect(Box<ShardInput>),
    /// The node stops. The task hands over leadership and replies when all necessary records are with the
    /// log.
    Stop(oneshot::Sender<()>),
}

#[derive(Debug)]
pub enum GroupControl {
    TransferLeadership(NodeId),
    /// Changes the members. Replies at once whether this node leads the group and has started the change.
    SetMembers(MembersChange, oneshot::Sender<bool>),
    Status(oneshot::Sender<GroupStatus>),
    /// Makes this node the only member, because the others were lost for good. Replies whether it has the
    /// group's data. Otherwise the group continues without data, except for the metadata group.
    ContinueAlone(oneshot::Sender<bool>),
    /// The disk stopped responding (`true`) or responds again.
    DiskStalled(bool),
}

/// Status of a group as reported by one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub group: GroupId,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub commit_index: u64,
    /// Index of the last entry, committed or not.
    pub last_index: u64,
    pub applied_index: u64,
    pub queues: u64,
    /// All members if reported by the leader; otherwise only the reporting member.
    pub members: Vec<GroupMember>,
    /// Identifies this set of members, so that a change can name the set that it is based on. 0 during a
    /// change.
    pub(crate) members_version: u64,
    /// The reporting member has committed entries that the group's leader lacks.
    pub has_diverged: bool,
}

/// Inputs of the manager task (`tasks/manager`).
#[derive(Debug)]
pub enum ManagerInput {
    /// A request from another node, with the sender's request number.
    PeerRequest(NodeId, u64, Bytes),
    /// The response to the request with this number.
    PeerResponse(u64, Bytes),
    /// A request from a node without a link, such as a joining node.
    ExternalRequest(Bytes, oneshot::Sender<Bytes>),
    /// A request of this node for an operator.
    LocalRequest(Bytes, oneshot::Sender<Bytes>),
    /// Sends an encoded [request](warren_node::base::node_requests) to another node.
    Ask(NodeId, Bytes, oneshot::Sender<EncodedResponse>),
    /// Sends an encoded request to all other members. Replies with their responses after a short timeout.
    AskAll(Bytes, oneshot::Sender<Vec<(NodeId, EncodedResponse)>>),
    Link(NodeId, LinkState),
    /// A linked node has fallen silent, or responds again.
    ResponsivenessChanged,
    /// The node stops and must hand over leadership first. Replies with the number of groups that it still
    /// leads.
    Drain(oneshot::Sender<usize>),
}

/// Inputs of a queue client (`tasks/queue_client`), besides the requests in its mailbox of
/// [`warren_node::base::inputs::ShardInput`].
#[derive(Debug)]
pub enum QueueClientInput {
    Responses(ResponseBatch),
    /// The group's leader, if it is known, and the term.
    Leader(Option<NodeId>, u64),
    Link(NodeId, LinkState),
    /// A link that was busy takes requests again.
    LinkHasCapacity,
}

/// Inputs of the metadata task in a cluster, besides those that it has on a single node too.
#[derive(Debug)]
pub enum MetadataGroupInput {
    /// A message from another node.
    Peer(NodeId, PeerMessage),
    /// State of the link to another node.
    Link(NodeId, LinkState),
    /// A change of the cluster's metadata. Replies when this node has applied it.
    Propose(Box<MetadataCommand>, oneshot::Sender<Result<MetadataReply, AmqpError>>),
    /// Control requests for the metadata group.
    Control(GroupControl),
    /// The log is synced up to this index of the metadata group's records.
    LogSynced(u64),
    /// The data of the last checkpoint is durable. Replies with the index up to which the group's log records
    /// can be deleted.
    Flushed(oneshot::Sender<u64>),
    /// The snapshot with this number is installed and durable.
    SnapshotInstalled(u64),
    /// Work on another thread has a result.
    JobDone,
}
