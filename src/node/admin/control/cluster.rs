//! Cluster status and administration.

use std::sync::Arc;

use std::time::Duration;

use tokio::sync::oneshot;

use super::ControlError;
use crate::node::admin::Admin;
use crate::node::base::shared::Shared;
use crate::node::cluster::inputs::ManagerInput;
use crate::node::cluster::manager::admin_requests::{AdminRequest, AdminResponse, decode, encode};
use crate::node::cluster::manager::cluster_status::{ClusterStatus, NodeStatus};
use crate::node::cluster::upgrade;

const MAJORITY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Handle for the cluster's status and commands.
pub struct ClusterAdmin {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
}

impl ClusterAdmin {
    pub(super) fn new(admin: &Arc<Admin>) -> Self {
        Self { shared: Arc::clone(&admin.shared), admin: Arc::clone(admin) }
    }

    /// Returns the cluster's status, with its replicated queues if `queues` is set. A single node has no groups.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn status(&self, queues: bool) -> Result<ClusterStatus, ControlError> {
        if self.shared.cluster.is_none() {
            return Ok(self.single_node_status());
        }
        match ask_manager(&self.admin, &AdminRequest::Status { queues }).await? {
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

    /// Executes a cluster command and returns a line for the operator.
    ///
    /// # Errors
    /// Fails if the node is not clustered, or the cluster rejects the command.
    pub(crate) async fn run(&self, request: AdminRequest) -> Result<String, ControlError> {
        if self.shared.cluster.is_none() {
            if request == AdminRequest::FinalizeUpgrade {
                let raise = |version| upgrade::raise(&self.shared, version);
                return upgrade::finalize(&self.single_node_status(), raise)
                    .await
                    .map_err(ControlError::Invalid);
            }
            return Err(ControlError::Invalid("this node is not clustered".to_owned()));
        }
        match ask_manager(&self.admin, &request).await? {
            AdminResponse::Done(text) => Ok(text),
            _ => Err(ControlError::Stopping),
        }
    }
}

/// Sends a request to the cluster manager of this node.
pub(in crate::node::admin) async fn ask_manager(
    admin: &Admin,
    request: &AdminRequest,
) -> Result<AdminResponse, ControlError> {
    let Some(cluster) = &admin.cluster else { return Err(ControlError::Stopping) };
    let (reply, answer) = oneshot::channel();
    cluster.manager.push(ManagerInput::LocalRequest(encode(request).into(), reply));
    let stopped = admin.shared.stopped();
    let answer = tokio::select! {
        biased;
        answer = answer => answer.ok(),
        () = stopped => None,
    };
    match answer.and_then(|answer| decode(&answer)) {
        Some(AdminResponse::Rejected(rejected)) => Err(ControlError::Invalid(rejected.reason)),
        Some(answer) => Ok(answer),
        None => Err(ControlError::Stopping),
    }
}
