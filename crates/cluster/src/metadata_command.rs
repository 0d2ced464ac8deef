//! Entries of the metadata log: a command, its sender and its number.

use serde::{Deserialize, Serialize};
use warren_broker::codec::{self, DecodeError};
use warren_broker::ids::{GroupId, NodeId, QueueId, RunNumber};
use warren_broker::topology::Command;

use warren_node::base::cluster::placement::Placement;

const VERSION: u8 = 1;

/// A change of the replicated metadata.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MetadataCommand {
    /// A change of the topology.
    Topology(Command),
    /// Adds a node, optionally as a replacement that removes another one. The reply contains the new node's
    /// ID.
    AddMember {
        name: String,
        peer_address: String,
        client_address: String,
        placement: Placement,
        replaces: Option<NodeId>,
    },
    /// Changes the addresses of a node.
    SetAddresses { node: NodeId, peer_address: String, client_address: String },
    /// Starts or cancels the removal of a node. The node first gives up its replicas.
    SetLeaving { node: NodeId, is_leaving: bool },
    /// Removes a node permanently, including queues that exist only there. Removing it again has no effect.
    RemoveMember { node: NodeId },
    /// Marks a run of a node as up. State in the memory of earlier runs is lost.
    NodeUp { node: NodeId, run: RunNumber },
    /// Marks a run of a node as down. State in its memory counts as lost.
    NodeDown { node: NodeId, run: RunNumber },
    /// Changes the zone of a node, or the number of replicas that it is configured with.
    SetPlacement { node: NodeId, placement: Placement },
    /// Marks the disk of a node as slow, or removes the mark.
    SetSlowDisk { node: NodeId, is_slow: bool },
    /// Reports that the sender has panicked at a command of an earlier entry. It changes nothing; the nodes count these
    /// reports (`metadata/refusals.rs`).
    Panicked { index: u64, position: usize },
    /// Like [`Self::Topology`], while some groups have no majority. New queues avoid them.
    TopologyInOutage { command: Command, unavailable_groups: Vec<GroupId> },
}

impl MetadataCommand {
    /// Returns the change of the topology, if this is one.
    pub(crate) fn topology(&self) -> Option<&Command> {
        match self {
            Self::Topology(command) | Self::TopologyInOutage { command, .. } => Some(command),
            _ => None,
        }
    }
}

/// Result of a successful command. Stored until the sender has received it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataReply {
    /// Whether the command created an object.
    pub created: bool,
    /// The declared or found queue.
    pub queue: Option<QueueId>,
    /// ID of the new node.
    pub node: Option<NodeId>,
}

/// One run of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct NodeRun {
    pub(crate) node: NodeId,
    pub(crate) run: RunNumber,
}

/// A command and its sender.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MetadataEntry {
    pub(crate) node_run: NodeRun,
    /// Number chosen by the sender. A repeated command with the same number is executed only once.
    pub(crate) number: u64,
    /// The sender has the result of all commands below this number or no longer waits for it. Such commands
    /// must not be executed any more.
    pub(crate) settled_below: u64,
    pub(crate) command: MetadataCommand,
}

impl MetadataEntry {
    /// Appends the encoded entry. Entries need no separator.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        codec::append(out, VERSION, self);
    }

    /// Decodes consecutive entries.
    pub(crate) fn decode_all(mut bytes: &[u8]) -> Result<Vec<Self>, DecodeError> {
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            entries.push(codec::decode_first(VERSION, &mut bytes)?);
        }
        Ok(entries)
    }
}
