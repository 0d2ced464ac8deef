//! Determines the node's role in its cluster before the data directory is opened.

use warren_broker::ids::MailboxLayout;
use warren_cluster::formation::membership::Membership;
use warren_cluster::formation::{
    NodeAddresses, SeedClient, answer_without_cluster, check_log, check_not_member, cluster_time,
    designated_creator, form,
};
use warren_cluster::manager::admin_requests::LogEnd;
use warren_cluster::transport::handshake::PeerIdentity;
use warren_cluster::transport::security::Security;
use warren_cluster::transport::{LinkOptions, answer_all};
use warren_config::Config;
use warren_node::base::clock::ReportedTime;
use warren_node::clients::bound_socket::ListenError;
use warren_platform::net::TcpListener;

use super::failure::StartError;

/// Everything needed to link to other nodes.
pub(super) struct PeerSetup {
    pub(super) membership: Membership,
    pub(super) listener: TcpListener,
    pub(super) options: LinkOptions,
    /// Addresses at which other nodes and clients reach this node.
    pub(super) addresses: NodeAddresses,
    /// Time of a running node of the cluster.
    pub(super) cluster_time: Option<ReportedTime>,
}

impl PeerSetup {
    /// Joins or creates the configured cluster. Returns `None` if the node is not clustered.
    ///
    /// # Errors
    /// Fails if the address for other nodes is in use, or configuration, data directory and cluster do not
    /// match.
    pub(super) async fn prepare(config: &Config, salvage: bool) -> Result<Option<Self>, StartError> {
        let data_dir = &config.node.data_dir;
        let Some(cluster) = &config.cluster else {
            check_not_member(data_dir).map_err(StartError::Cluster)?;
            return Ok(None);
        };
        let listen_error = |error| StartError::from(ListenError(cluster.bind, "cluster.bind", error));
        let listener = TcpListener::bind(cluster.bind).await.map_err(listen_error)?;
        let bound = listener.local_addr().map_err(listen_error)?;
        let options = LinkOptions::new(Security::load(&cluster.security).map_err(StartError::Cluster)?);
        let addresses = NodeAddresses {
            peers: cluster.advertise(bound),
            clients: cluster.client_address(config.listener.bind, bound),
        };
        let seeds = SeedClient::new(&options, &config.node.name);
        // While it looks for a cluster, this node answers other seeds that it has none. A seed creates a
        // cluster only after all others have said so.
        let creator = designated_creator(cluster, &addresses);
        let answer = move |request: &[u8]| answer_without_cluster(&creator, request);
        let answer_requests = answer_all(&options, &seeds.own, &listener, answer);
        let listen = async {
            let is_new = Membership::read(data_dir).is_ok_and(|known| known.is_none());
            if is_new { answer_requests.await } else { std::future::pending().await }
        };
        let joined = tokio::select! {
            biased;
            joined = form(&config.node.name, cluster, data_dir, &addresses, &seeds, salvage) => joined,
            never = listen => match never {},
        };
        let membership = joined.map_err(StartError::Cluster)?;
        let cluster_time = cluster_time(&membership, cluster, &addresses, &seeds).await;
        Ok(Some(Self { membership, listener, options, addresses, cluster_time }))
    }

    /// Checks with the other members that this node's log is complete.
    ///
    /// # Errors
    /// If the data directory is outdated.
    pub(super) async fn check_log(&self, config: &Config, log_ends: Vec<LogEnd>) -> Result<(), StartError> {
        let seeds = SeedClient::new(&self.options, &config.node.name);
        let checked = check_log(&self.membership, log_ends, config, &self.addresses, &seeds).await;
        checked.map_err(StartError::Cluster)
    }

    /// Returns how this node assigns mailboxes to queues.
    pub(super) fn mailbox_layout(&self, shards: u16) -> MailboxLayout {
        MailboxLayout { node: self.membership.node, shards, groups: self.membership.groups }
    }

    /// Returns the identity that this node presents to others.
    pub(super) fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            cluster: self.membership.cluster.clone(),
            node: self.membership.node,
            name: self.membership.name.clone(),
            run: self.membership.run,
        }
    }
}
