//! Clustering: connects several nodes to one broker.
//!
//! - `formation`: creates or joins a cluster
//! - `transport`: connections to other nodes
//! - `peer`: messages between nodes; `dispatch`: passes them to the tasks
//! - `raft_driver`: the part that all Raft groups share
//! - `groups`: one task for each Raft group that owns queues
//! - `queue_client`, `queue_server`: access to queues on other nodes; `queue_requests`: the requests
//! - `snapshots`: sends and receives snapshots for members that are too far behind
//! - `repair`: restarts a node whose cold store must be rebuilt
//! - `rescue`: keeps the messages of a replica that has more than the group's leader
//! - `manager`: administers the cluster, on request and automatically
//! - `upgrade`: switches to the formats of a new release
//! - `handle`, `inputs`: the mailboxes of the tasks, and their inputs; `metadata_command`: the entries of group 0
//!
//! Two folders build on these modules. They run on a single node too, but must know whether it has a cluster:
//!
//! - `metadata`: declarations of exchanges, queues, users and other objects, which a cluster replicates
//! - `maintenance`: background tasks such as checkpoints, scrubbing and alarms

pub mod dispatch;
pub mod formation;
pub mod groups;
pub mod handle;
pub mod inputs;
pub mod maintenance;
pub mod manager;
pub mod metadata;
pub mod metadata_command;
pub mod peer;
pub mod queue_client;
pub mod queue_requests;
pub mod queue_server;
pub(crate) mod raft_driver;
pub mod repair;
pub mod rescue;
pub(crate) mod snapshots;
pub mod transport;
pub mod upgrade;

/// Decodes bytes in each format that another node can send, and drops the results. It exists for the fuzz targets, to
/// which these types are not visible.
pub fn decode_peer_bytes(bytes: &bytes::Bytes) {
    let _ = transport::handshake::Hello::decode(bytes);
    let _ = transport::handshake::Challenge::decode(bytes);
    let _ = transport::wire::decode(bytes, bytes.len());
    let _ = groups::row::GroupRow::decode(bytes);
    let _ = metadata_command::MetadataEntry::decode_all(bytes);
}
