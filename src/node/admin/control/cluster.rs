//! Cluster status and administration.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::ControlError;

use crate::broker::ids::GroupId;
use crate::node::cluster::inputs::ManagerInput;
use crate::node::cluster::manager::admin_requests::{AdminRequest, AdminResponse, decode, encode};
use crate::node::cluster::manager::cluster_status::{ClusterStatus, NodeStatus};
use crate::node::shared::Shared;
use crate::node::upgrade;

const MAJORITY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An operator's command for the cluster. Nodes are given by name or ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterRequest {
    /// Moves all replicas away from a node, then removes it.
    Leave {
        /// Defaults to the node that receives the request.
        node: Option<String>,
        /// Remove the node even if this deletes queues that exist only there.
        force: bool,
    },
    /// Removes a node that is permanently lost.
    Forget { node: String },
    /// Lets the receiving node continue alone after the others were lost for good.
    ContinueAlone,
    /// Transfers the leadership of a group.
    Transfer {
        group: GroupId,
        /// The new leader.
        node: String,
    },
    /// Balances the leaders at once.
    Rebalance,
    /// Raises the cluster version if all nodes support a newer one.
    FinalizeUpgrade,
    /// Starts or ends draining a node: a drained node leads no group.
    Drain {
        /// Defaults to the node that receives the request.
        node: Option<String>,
        /// `true` starts draining, `false` ends it.
        on: bool,
    },
}

/// Handle for the cluster's status and commands.
pub struct ClusterAdmin {
    shared: Arc<Shared>,
}

impl ClusterAdmin {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: Arc::clone(shared) }
    }

    /// Returns the cluster's status, with its replicated queues if `queues` is set. A single node has no groups.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn status(&self, queues: bool) -> Result<ClusterStatus, ControlError> {
        if self.shared.cluster.is_none() {
            return Ok(self.single_node_status());
        }
        match ask_manager(&self.shared, &AdminRequest::Status { queues }).await? {
            AdminResponse::Status(status) => Ok(status),
            _ => Err(ControlError::Stopping),
        }
    }

    /// Waits until this node has contact with a majority and knows all declarations, or is stopping.
    pub async fn wait_for_majority(&self) {
        while !self.shared.is_up_to_date(self.shared.clock.now_ms()) && !self.shared.is_stopping() {
            tokio::time::sleep(MAJORITY_POLL_INTERVAL).await;
        }
    }

    /// Returns the status of a single node in the form of a cluster with one member.
    fn single_node_status(&self) -> ClusterStatus {
        let this_node = NodeStatus {
            node: 1,
            name: self.shared.config.node.name.clone(),
            client_address: self.shared.config.listener.bind.to_string(),
            is_up: true,
            cluster_versions: upgrade::own_versions(&self.shared),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..NodeStatus::default()
        };
        ClusterStatus { reporting_node: 1, replicas: 1, nodes: vec![this_node], ..ClusterStatus::default() }
    }

    /// Executes a cluster command and returns a line for the operator. Commands that name no node apply to
    /// this one.
    ///
    /// # Errors
    /// Fails if the node is not clustered, or the cluster rejects the command.
    pub async fn run(&self, command: ClusterRequest) -> Result<String, ControlError> {
        if self.shared.cluster.is_none() {
            if command == ClusterRequest::FinalizeUpgrade {
                let raise = |version| upgrade::raise(&self.shared, version);
                return upgrade::finalize(&self.single_node_status(), raise)
                    .await
                    .map_err(ControlError::Invalid);
            }
            return Err(ControlError::Invalid("this node is not clustered".to_owned()));
        }
        let own = || self.shared.config.node.name.clone();
        let request = match command {
            ClusterRequest::Leave { node, force } => {
                AdminRequest::Leave { node: node.unwrap_or_else(own), force }
            }
            ClusterRequest::Forget { node } => AdminRequest::Forget { node },
            ClusterRequest::ContinueAlone => AdminRequest::ContinueAlone,
            ClusterRequest::Transfer { group, node } => AdminRequest::TransferLeadership { group, node },
            ClusterRequest::Rebalance => AdminRequest::Rebalance,
            ClusterRequest::FinalizeUpgrade => AdminRequest::FinalizeUpgrade,
            ClusterRequest::Drain { node, on } => AdminRequest::Drain { node, on },
        };
        match ask_manager(&self.shared, &request).await? {
            AdminResponse::Done(text) => Ok(text),
            _ => Err(ControlError::Stopping),
        }
    }
}

/// Sends a request to the cluster manager of this node.
pub(super) async fn ask_manager(
    shared: &Shared,
    request: &AdminRequest,
) -> Result<AdminResponse, ControlError> {
    let Some(cluster) = &shared.cluster else { return Err(ControlError::Stopping) };
    let (reply, answer) = oneshot::channel();
    cluster.manager.push(ManagerInput::LocalRequest(encode(request).into(), reply));
    let stopped = shared.stopped();
    let answer = tokio::select! {
        answer = answer => answer.ok(),
        () = stopped => None,
    };
    match answer.and_then(|answer| decode(&answer)) {
        Some(AdminResponse::Rejected(rejected)) => Err(ControlError::Invalid(rejected.reason)),
        Some(answer) => Ok(answer),
        None => Err(ControlError::Stopping),
    }
}
