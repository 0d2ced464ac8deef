//! Client for `warren cluster`: sends requests to a running node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::admin_requests::{AdminRequest, AdminResponse, decode, encode};
use crate::broker::ids::GroupId;
use crate::config::{Config, PeerSecurity};
use crate::node::cluster::formation::{NodeAddresses, SeedTransport, join_before_start};
use crate::node::cluster::manager::cluster_status::ClusterStatus;
use crate::node::cluster::manager::socket_file;
use crate::node::cluster::transport::handshake::PeerIdentity;
use crate::node::cluster::transport::security::Security;
use crate::node::cluster::transport::{LinkOptions, send_request};
use crate::storage::open_directory;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An administrative request. Nodes are given by name or ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterRequest {
    /// Requests the status of the cluster.
    Status {
        /// Include the replicated queues.
        queues: bool,
    },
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

/// Response to an administrative request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterReply {
    Status(Box<ClusterStatus>),
    /// The request was completed or started; a message for the operator.
    Done(String),
}

/// The node that receives a request.
#[derive(Clone, Debug)]
pub enum RequestTarget {
    /// The node running with this data directory.
    Directory(PathBuf),
    /// The node with this cluster address (host and port), and the credentials for it.
    Address(String, PeerSecurity),
}

/// Sends a request to a node.
///
/// # Errors
/// The reason, as a message for the operator.
pub async fn send_cluster_request(
    to: &RequestTarget,
    request: ClusterRequest,
) -> Result<ClusterReply, String> {
    let admin_request = match request {
        ClusterRequest::Status { queues } => AdminRequest::Status { queues },
        ClusterRequest::Leave { node: Some(node), force } => AdminRequest::Leave { node, force },
        ClusterRequest::Leave { node: None, force } => {
            AdminRequest::Leave { node: node_name(to).await?, force }
        }
        ClusterRequest::Forget { node } => AdminRequest::Forget { node },
        ClusterRequest::ContinueAlone => AdminRequest::ContinueAlone,
        ClusterRequest::Transfer { group, node } => AdminRequest::TransferLeadership { group, node },
        ClusterRequest::Rebalance => AdminRequest::Rebalance,
        ClusterRequest::FinalizeUpgrade => AdminRequest::FinalizeUpgrade,
        ClusterRequest::Drain { node, on } => AdminRequest::Drain { node, on },
    };
    match send_to_target(to, &admin_request).await? {
        AdminResponse::Status(status) => Ok(ClusterReply::Status(Box::new(status))),
        AdminResponse::Done(text) => Ok(ClusterReply::Done(text)),
        _ => Err("unexpected response: the node runs an incompatible version".to_owned()),
    }
}

/// Joins a cluster before this node's first start. `seed` replaces the configured seeds. Returns a message
/// for the operator.
///
/// # Errors
/// The reason, as a message for the operator.
pub async fn join_cluster(mut config: Config, seed: Option<String>) -> Result<String, String> {
    let Some(mut cluster) = config.cluster.take() else {
        return Err("the configuration has no [cluster]; see config/warren.toml".to_owned());
    };
    cluster.seeds = seed.map_or(cluster.seeds, |seed| vec![seed]);
    let _directory = open_directory(&config.node.data_dir).map_err(|error| error.to_string())?;
    let addresses = NodeAddresses {
        peers: cluster.advertise(cluster.bind),
        clients: cluster.client_address(config.listener.bind, cluster.bind),
    };
    let seeds = SeedConnector { options: options(&cluster.security)?, own: non_member(&config.node.name) };
    let joined = join_before_start(&config, &cluster, &addresses, &seeds).await.map_err(|error| error.0)?;
    Ok(format!(
        "{} joined the cluster {2} as node {1}; start it with the same configuration",
        joined.name, joined.node, joined.cluster
    ))
}

async fn node_name(to: &RequestTarget) -> Result<String, String> {
    match send_to_target(to, &AdminRequest::Identify).await? {
        AdminResponse::Identity(identity) => Ok(identity.name),
        _ => Err("the node did not return its name".to_owned()),
    }
}

async fn send_to_target(to: &RequestTarget, admin_request: &AdminRequest) -> Result<AdminResponse, String> {
    let admin_request = encode(admin_request);
    let response = match to {
        RequestTarget::Directory(data_dir) => {
            timeout(RESPONSE_TIMEOUT, send_over_socket(data_dir, admin_request)).await
        }
        RequestTarget::Address(address, security) => {
            timeout(RESPONSE_TIMEOUT, send_over_network(address, security, &admin_request)).await
        }
    };
    let response = response.unwrap_or_else(|_| Err("the node does not respond".to_owned()))?;
    let response: AdminResponse =
        decode(&response).ok_or("the node's response is from an incompatible version")?;
    response.into_result().map_err(|rejection| rejection.reason)
}

async fn send_over_socket(data_dir: &Path, mut admin_request: Vec<u8>) -> Result<Bytes, String> {
    let file = socket_file(data_dir);
    let mut stream = UnixStream::connect(&file).await.map_err(|error| {
        format!(
            "cannot connect to {}: {error}. Is a node with [cluster] running in this data directory?",
            file.display()
        )
    })?;
    let mut response = Vec::new();
    admin_request.push(b'\n');
    let exchange = async {
        stream.write_all(&admin_request).await?;
        stream.read_to_end(&mut response).await
    };
    exchange.await.map_err(|error| format!("{}: {error}", file.display()))?;
    if response.is_empty() {
        return Err("the node stopped or is too busy to respond".to_owned());
    }
    Ok(response.into())
}

async fn send_over_network(
    address: &str,
    security: &PeerSecurity,
    admin_request: &[u8],
) -> Result<Bytes, String> {
    let options = options(security)?;
    let response = send_request(&options, &non_member("warren cluster"), address, admin_request).await;
    response.map_err(|error| format!("{address}: {error}"))
}

fn options(security: &PeerSecurity) -> Result<LinkOptions, String> {
    let security = Security::load(security).map_err(|error| error.to_string())?;
    Ok(LinkOptions::new(security, 0))
}

/// Returns the identity of a process that is not a cluster member.
fn non_member(name: &str) -> PeerIdentity {
    PeerIdentity { cluster: String::new(), node: 0, name: name.to_owned(), run: 0 }
}

struct SeedConnector {
    options: LinkOptions,
    own: PeerIdentity,
}

impl SeedTransport for SeedConnector {
    async fn request(&self, address: &str, request: Bytes) -> Result<Bytes, String> {
        send_request(&self.options, &self.own, address, &request).await.map_err(|error| error.to_string())
    }
}
