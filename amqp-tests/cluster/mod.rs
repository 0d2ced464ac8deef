//! Clusters of real processes that lose nodes, connections and disks while clients publish and consume.
//!
//! - `nodes`: starts and stops the processes
//! - `network`: a virtual network whose connections can be cut
//! - `load`: publishers and consumers that check for lost and duplicate messages
//! - `kills`: killed, paused and restarted processes
//! - `disks`: lost and full disks; `small_disk`: a disk that can be filled. Skipped if it cannot be mounted
//! - `slow_disks`: disks that need long for a sync
//! - `placement`: the number of replicas, zones, and nodes that stay away
//! - `damage`: damaged files, which the other nodes repair
//! - `lost_entries`: committed entries that a reset volume or an operator has given up
//! - `members`: nodes that create, join and return to a cluster
//! - `partitions`: cut and slow connections. Skipped if network namespaces are not available
//! - `panics`: planted bugs in declarations, queues and groups
//! - `upgrades`: nodes of different releases; `conversion`: data of the first release
//! - `minority`: nodes and groups without a majority; `service`: nodes that send their clients away
//! - `passing_states`: requests just after a crash, and to a node that is behind
//! - `declarations`: queues declared on one node and used on another
//! - `replication`: durable queues, which need no policy; `mirroring`: transient ones under a policy with `ha-mode`
//! - `consumers`, `dead_letters`, `large_messages`, `reply_to`, `returns`, `shovels`: these features across nodes
//! - `streams`: consumers of streams when the leader fails
//! - `waiting_messages`: named delayed messages and transactional messages
//! - `http_api`: client of the nodes' HTTP API
//! - `backup`, `events`, `message_jobs`, `metrics`, `permissions`: administration of several nodes
//!
//! `WARREN_CLUSTER_ROUNDS` sets how often each list of faults is run; the default is once.

mod amqp10;
mod backup;
mod consumers;
mod conversion;
mod damage;
mod dead_letters;
mod declarations;
mod disks;
mod events;
mod http_api;
mod kills;
mod large_messages;
mod load;
mod lost_entries;
mod members;
mod message_jobs;
mod metrics;
mod minority;
mod mirroring;
mod mqtt;
mod network;
mod nodes;
mod panics;
mod partitions;
mod passing_states;
mod permissions;
mod placement;
mod rabbitmq_tools;
mod replication;
mod reply_to;
mod returns;
mod service;
mod shovels;
mod slow_disks;
mod small_disk;
mod storage;
mod streams;
mod transactions;
mod upgrades;
mod waiting_messages;

use crate::support::broker::program;
use crate::support::fixtures;

/// Returns how often each list of faults is run.
fn rounds() -> usize {
    std::env::var("WARREN_CLUSTER_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(1)
}
