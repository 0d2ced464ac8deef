//! Cluster status and administration.

use std::sync::Arc;

use warren_broker::ids::GroupId;
use warren_cluster::manager::admin_requests::{AdminRequest, AdminResponse};
use warren_cluster::manager::cluster_status::{ClusterStatus, NodeStatus};
use warren_cluster::upgrade;
use warren_node::base::connections::service::OutOfService;
use warren_node::base::node_requests::Rejection;
use warren_node::base::shared::Shared;

use super::ControlError;
use crate::admin::Admin;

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
        let _ = self.shared.up_to_date().await;
    }

    /// Returns whether this node knows all declarations that were confirmed so far.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        self.shared.is_up_to_date(self.shared.clock.now_ms())
    }

    /// Returns why clients should use another node, or `None` if this one is ready.
    #[must_use]
    pub fn out_of_service(&self) -> Option<&'static str> {
        self.shared.out_of_service().map(OutOfService::text)
    }

    /// Returns the number of other nodes that this one has no connection with. It asks none of them.
    #[must_use]
    pub fn unreachable_nodes(&self) -> usize {
        self.admin.unlinked_nodes().len()
    }

    /// Returns the status of a single node in the form of a cluster with one member.
    fn single_node_status(&self) -> ClusterStatus {
        let this_node = NodeStatus {
            node: 1,
            name: self.shared.config.node.name.clone(),
            client_address: self.shared.config.listener.bind.to_string(),
            is_up: true,
            is_draining: self.shared.connections.drain.is_on(),
            cluster_versions: upgrade::own_versions(&self.shared),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..NodeStatus::default()
        };
        ClusterStatus { reporting_node: 1, replicas: 1, nodes: vec![this_node], ..ClusterStatus::default() }
    }

    /// Executes a cluster command and returns a line for the operator.
    ///
    /// # Errors
    /// Fails if the command needs a cluster and the node has none, or if the cluster rejects it.
    pub async fn run(&self, command: ClusterCommand) -> Result<String, ControlError> {
        if self.shared.cluster.is_none() {
            return self.run_on_single_node(command).await.map_err(ControlError::Invalid);
        }
        match ask_manager(&self.admin, &command.into_request()).await? {
            AdminResponse::Done(text) => Ok(text),
            _ => Err(ControlError::Stopping),
        }
    }

    /// Scripts for upgrades run the same steps on any number of nodes, so a single node accepts these steps too.
    async fn run_on_single_node(&self, command: ClusterCommand) -> Result<String, String> {
        let name = &self.shared.config.node.name;
        match command {
            ClusterCommand::FinalizeUpgrade => {
                let raise = |version| upgrade::raise(&self.shared, version);
                upgrade::finalize(&self.single_node_status(), raise).await
            }
            ClusterCommand::Drain { node, on } if node.as_ref().is_none_or(|node| node == name) => {
                self.shared.connections.drain.set(on).await;
                Ok(match on {
                    true => format!(
                        "node '{name}' accepts no clients and closes its connections until it restarts or \
                         you run `warren cluster drain --end`"
                    ),
                    false => format!("node '{name}' is in service"),
                })
            }
            _ => Err("this node is not clustered".to_owned()),
        }
    }
}

/// An operator's command for the cluster. Nodes are named by `node.name`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Balances the leaders at once.
    Rebalance,
    /// Transfers the leadership of a group to a node.
    TransferLeadership { group: GroupId, node: String },
    /// Starts (`true`) or ends draining a node, by default this one.
    Drain { node: Option<String>, on: bool },
    /// Moves all replicas away from a node, then removes it.
    Leave { node: String },
    /// Removes a node that is permanently lost.
    Forget { node: String },
    /// Lets this node continue alone after the others were lost for good.
    ContinueAlone,
    /// Raises the cluster version if all nodes support a newer one.
    FinalizeUpgrade,
}

impl ClusterCommand {
    fn into_request(self) -> AdminRequest {
        match self {
            Self::Rebalance => AdminRequest::Rebalance,
            Self::TransferLeadership { group, node } => AdminRequest::TransferLeadership { group, node },
            Self::Drain { node, on } => AdminRequest::Drain { node, on },
            Self::Leave { node } => AdminRequest::Leave { node },
            Self::Forget { node } => AdminRequest::Forget { node },
            Self::ContinueAlone => AdminRequest::ContinueAlone,
            Self::FinalizeUpgrade => AdminRequest::FinalizeUpgrade,
        }
    }
}

/// Sends a request to the cluster manager of this node.
pub(in crate::admin) async fn ask_manager(
    admin: &Admin,
    request: &AdminRequest,
) -> Result<AdminResponse, ControlError> {
    let Some(cluster) = &admin.cluster else { return Err(ControlError::Stopping) };
    let stopped = admin.shared.shutdown.begun();
    let answer = tokio::select! {
        biased;
        answer = cluster.ask_manager(request) => answer,
        () = stopped => None,
    };
    match answer {
        Some(AdminResponse::Rejected(rejection)) => Err(rejection.into()),
        Some(answer) => Ok(answer),
        None => Err(ControlError::Stopping),
    }
}

impl From<Rejection> for ControlError {
    fn from(rejection: Rejection) -> Self {
        if rejection.is_temporary {
            Self::Unavailable(rejection.reason)
        } else {
            Self::Invalid(rejection.reason)
        }
    }
}
