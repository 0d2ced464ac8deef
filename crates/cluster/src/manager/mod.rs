//! Cluster manager: executes administrative requests. On the leader of the metadata group, it also keeps
//! replicas and leaders balanced.
//!
//! - `connectivity`: prefers leaders with better connectivity
//! - `draining`: transfers leadership before a stop
//! - `environment`: interface to the node; `node_environment`: its implementation
//! - `join_command`: joins a cluster before the first start
//! - `local_node`: this node and its view of the other members
//! - `membership`: join, leave, forget
//! - `membership_check`: detects that this node was removed from the cluster
//! - `own_state`: publishes this node's zone, and whether its disk is slow
//! - `reconcile`: executes the planner's steps
//! - `reports`: collects status reports of all nodes
//! - `requests`: handles requests of other nodes and of operators
//! - `seeds`: waits until a new cluster is formed, and detects nodes of another cluster
//! - `service`: the manager's task
//! - `sole_survivor`: continues with one node after the others were lost

pub mod admin_requests;
pub mod cluster_status;
mod connectivity;
mod draining;
mod environment;
pub mod join_command;
mod local_node;
mod membership;
mod membership_check;
mod node_environment;
mod own_state;
pub mod planner;
mod reconcile;
mod reports;
mod requests;
mod seeds;
mod service;
mod sole_survivor;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use warren_node::base::cluster::members::MemberNode;
use warren_node::base::cluster::placement::Placement;
use warren_platform::sync::lock;

use crate::formation::membership::Membership;
use crate::manager::planner::{PlanOptions, Planner};
use draining::Handover;
pub(crate) use environment::{Environment, KnownNodes};
use local_node::LocalNode;
use membership::MemberChanges;
pub use node_environment::{FailNode, NodeEnvironment};
pub use service::run;

#[derive(Clone, Debug)]
pub struct ManagerOptions {
    pub plan: PlanOptions,
    /// Current addresses of this node for other nodes and for clients.
    pub peer_address: String,
    pub client_address: String,
    pub placement: Placement,
    /// A disk with a shorter delay never counts as slow.
    pub slow_disk_ms: u64,
    /// Addresses at which members may be found if they have moved.
    pub seeds: Vec<String>,
    /// Maximum time for transferring leadership before the node stops.
    pub drain: Duration,
}

/// State of the manager.
#[derive(Debug)]
pub(crate) struct Manager<E> {
    local: Arc<LocalNode<E>>,
    options: ManagerOptions,
    planner: Mutex<Planner>,
    members: MemberChanges<E>,
    handover: Handover<E>,
    /// The name of a node of another cluster, and the time of the last contact with it.
    foreign_peer: Mutex<Option<(String, Instant)>>,
    /// Signals that there may be work.
    wake_up: Notify,
}

impl<E: Environment> Manager<E> {
    pub(crate) fn new(environment: E, own: Membership, options: ManagerOptions) -> Self {
        let local = Arc::new(LocalNode { environment, own });
        Self {
            planner: Mutex::new(Planner::new(options.plan)),
            members: MemberChanges::new(Arc::clone(&local)),
            handover: Handover::new(Arc::clone(&local)),
            foreign_peer: Mutex::default(),
            wake_up: Notify::new(),
            local,
            options,
        }
    }

    /// Runs the reconciliation loop without waiting for its interval.
    pub(crate) fn wake(&self) {
        self.wake_up.notify_one();
    }

    fn planner(&self) -> MutexGuard<'_, Planner> {
        lock(&self.planner)
    }
}

/// Describes a node in messages to operators.
fn describe_node(known: &MemberNode) -> String {
    format!("node '{}'", known.name)
}
