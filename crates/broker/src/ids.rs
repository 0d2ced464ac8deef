//! IDs that the parts of the broker share.

use serde::{Deserialize, Serialize};

/// Unique on this node and never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QueueId(pub u64);

/// Identifies the owner of exclusive queues. In a cluster it starts with the node and its run number, see
/// [`connection_id_base`].
pub type ConnectionId = u64;

/// Identifies a consumer. Unique in the cluster.
pub type ConsumerId = u64;

/// A queue to which a message is routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TargetQueue {
    pub id: QueueId,
    /// Index of the mailbox for the queue, see [`MailboxLayout::mailbox_of`].
    pub shard: u16,
    /// Whether the queue survives a restart. Only then confirms of persistent messages wait for the log.
    pub durable: bool,
    /// Whether the queue drops messages whose IDs repeat. Earlier settlements of a client must reach it
    /// first.
    pub drops_duplicates: bool,
    /// Whether the queue has MQTT subscriptions with QoS 0. No confirm waits for it, and no publisher learns of its refusals.
    pub is_best_effort: bool,
}

/// Assigned when a node joins a cluster, starting with 1. Never reused.
pub type NodeId = u16;

/// The ID of a cluster's first node, and of a node without a cluster.
pub const FIRST_NODE: NodeId = 1;

/// Node IDs are below this limit, because a connection ID has 8 bits for them.
pub const NODES_MAX: u16 = 256;

/// ID of a Raft group: 0 replicates the metadata, the others replicate queues.
pub type GroupId = u16;

/// The group that replicates the metadata.
pub const METADATA_GROUP: GroupId = 0;

/// Returns the group that holds a replicated queue, given the number of groups for queues; `None` if there are none.
#[must_use]
pub fn group_of(id: QueueId, groups: u16) -> Option<GroupId> {
    GroupId::try_from(1 + id.0.checked_rem(u64::from(groups))?).ok()
}

/// The place where the operations of a queue are ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Home {
    /// One node with its own log; the queue is not replicated.
    Node(NodeId),
    /// A Raft group; every member has a replica.
    Group(GroupId),
}

/// Number of starts of a node, beginning with 1.
pub type RunNumber = u64;

const COUNTER_BITS: u32 = 40;
const RUN_BITS: u32 = 16;

/// Returns the base for the IDs of connections and consumers of a node. They are unique in the cluster and
/// differ from those of the node's last 65,536 runs.
#[must_use]
pub fn connection_id_base(node: NodeId, run: RunNumber) -> ConnectionId {
    let run = run & ((1 << RUN_BITS) - 1);
    (u64::from(node) << (COUNTER_BITS + RUN_BITS)) | (run << COUNTER_BITS)
}

/// Returns a number that is the same for all IDs of one run of a node. Within a run, later IDs are higher.
pub(crate) fn run_of(id: u64) -> u64 {
    id >> COUNTER_BITS
}

/// Returns the node of a connection or consumer.
#[must_use]
pub fn node_of(connection: ConnectionId) -> NodeId {
    NodeId::try_from(connection >> (COUNTER_BITS + RUN_BITS)).unwrap_or(NodeId::MAX)
}

/// Assigns mailboxes to queues.
///
/// The mailboxes of the node's own shards come first, then one for each Raft group, then one for each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MailboxLayout {
    /// This node.
    pub node: NodeId,
    /// Number of shards on this node.
    pub shards: u16,
    /// Number of Raft groups for queues; 0 without a cluster.
    pub groups: u16,
}

impl MailboxLayout {
    /// Creates the layout of a node without a cluster.
    #[must_use]
    pub fn single_node(shards: u16) -> Self {
        Self { node: FIRST_NODE, shards, groups: 0 }
    }

    /// Returns the mailbox for a queue.
    #[must_use]
    pub fn mailbox_of(&self, home: Home, id: QueueId) -> u16 {
        match home {
            Home::Node(node) if node == self.node => self.local_shard(id),
            Home::Group(group) => self.shards + group.saturating_sub(1),
            Home::Node(node) => self.shards + self.groups + node,
        }
    }

    /// Returns the shard of a queue that is on this node and is not replicated.
    #[must_use]
    pub fn local_shard(&self, id: QueueId) -> u16 {
        u16::try_from(id.0 % u64::from(self.shards.max(1))).unwrap_or(0)
    }

    /// Returns the number of mailboxes.
    #[must_use]
    pub fn mailbox_count(&self) -> u16 {
        if self.groups == 0 { self.shards } else { self.shards + self.groups + NODES_MAX }
    }
}
