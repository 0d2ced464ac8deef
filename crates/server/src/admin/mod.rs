//! Functions for operators, and the interface for the HTTP API.
//!
//! - `control`: the interface for the HTTP API
//! - `messages`: searches, jobs, backups and other work on the messages in queues
//! - `collector`, `sampler`: collect the statistics of this node, and keep their history
//! - `findings`: draws conclusions from statistics and topology
//! - `node_requests`: lists the requests that other nodes may send for all of this
//! - `storage`: measures what each vhost stores, on all nodes
//! - `logging`: the log
//! - `upgrade`: finalizes an upgrade when its time has come
//! - `testing`: the clock, resets and alarms of a temporary broker

pub(crate) mod collector;
pub(crate) mod control;
pub(crate) mod findings;
pub(crate) mod logging;
pub(crate) mod messages;
pub(crate) mod node_requests;
pub(crate) mod sampler;
pub(crate) mod storage;
pub(crate) mod testing;
pub(crate) mod upgrade;

use std::sync::{Arc, OnceLock};

use tokio::sync::Mutex;
use warren_broker::ids::NodeId;
use warren_cluster::handle::Cluster;
use warren_node::base::shared::Shared;
use warren_node::clients::Clients;

use super::shovels::supervisor::Shovels;
use logging::Logging;
use messages::backup::images::KeptImages;
use messages::jobs::registry::MessageJobs;

/// The handle for the requests of operators, which can concern all parts of a node.
#[derive(Debug)]
pub(crate) struct Admin {
    shared: Arc<Shared>,
    cluster: Option<Arc<Cluster>>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) shovels: Arc<Shovels>,
    /// Log filters of the process, if it has set them.
    pub(crate) logging: OnceLock<Arc<Logging>>,
    /// Jobs that move, copy or delete messages.
    pub(crate) message_jobs: MessageJobs,
    backups: KeptImages,
    findings: findings::Monitor,
    policy_turns: control::PolicyTurns,
    /// The last measurements of this node, for the other nodes.
    storage_report: std::sync::Mutex<storage::StorageReport>,
    /// Held while a test advances the clock or resets the broker.
    test_request: Mutex<()>,
}

impl Admin {
    pub(crate) fn new(shovels: Arc<Shovels>, cluster: Option<Arc<Cluster>>) -> Self {
        Self {
            shared: Arc::clone(&shovels.clients.shared),
            cluster,
            clients: Arc::clone(&shovels.clients),
            shovels,
            logging: OnceLock::new(),
            message_jobs: MessageJobs::default(),
            backups: KeptImages::default(),
            findings: findings::Monitor::default(),
            policy_turns: control::PolicyTurns::default(),
            storage_report: std::sync::Mutex::default(),
            test_request: Mutex::default(),
        }
    }

    /// Returns the other members of the cluster to which this node has no link.
    fn unlinked_nodes(&self) -> Vec<NodeId> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let is_unlinked = |node: &NodeId| *node != cluster.own_node() && !cluster.peers.is_up(*node);
        cluster.state.members().nodes.keys().copied().filter(is_unlinked).collect()
    }

    #[cfg(test)]
    fn of_single_node(shared: &Arc<Shared>) -> Arc<Self> {
        let clients = Arc::new(Clients::new(Arc::clone(shared), None));
        Arc::new(Self::new(Arc::new(Shovels::new(clients)), None))
    }
}
