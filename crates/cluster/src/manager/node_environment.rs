//! Implementation of [`Environment`] for a running node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;
use warren_broker::arguments::describe_object;
use warren_broker::ids::{GroupId, Home, NodeId};
use warren_broker::topology::QueueEntry;
use warren_broker::versions::ClusterVersion;
use warren_node::base::cluster::members::MemberNode;
use warren_node::base::node_requests::{EncodedResponse, Handlers};
use warren_node::base::shared::Shared;
use warren_platform::sync::lock;
use warren_platform::task;
use warren_replication::MembersChange;

use super::{Environment, KnownNodes};
use crate::formation::membership::{KnownMember, Membership};
use crate::formation::outdated_data_error;
use crate::handle::{Cluster, LOCAL_TIMEOUT, Peers};
use crate::inputs::MetadataGroupInput;
use crate::inputs::{GroupControl, GroupStatus};
use crate::manager::admin_requests::{AdminRequest, AdminResponse, decode, encode};
use crate::manager::cluster_status::QueueOverview;
use crate::metadata_command::{MetadataCommand, MetadataReply};
use crate::peer::PeerMessage;
use crate::transport::PeerLinks;
use crate::upgrade::{self, NodeVersions};

/// Timeout for other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const NO_LINK: &str = "there is no connection to the node";
pub(super) const NO_ANSWER: &str = "no answer in time";

/// Stops the node with an error.
pub type FailNode = Box<dyn Fn(&str) + Send + Sync>;

pub struct NodeEnvironment {
    pub(super) shared: Arc<Shared>,
    pub(super) cluster: Arc<Cluster>,
    links: Arc<PeerLinks>,
    fail: FailNode,
    pub(super) handlers: Handlers,
    /// Contents of `cluster.toml`.
    membership: Arc<Mutex<Membership>>,
    linked_nodes: Mutex<BTreeSet<NodeId>>,
    /// Unanswered requests to other nodes.
    pending_requests: Mutex<BTreeMap<u64, (NodeId, oneshot::Sender<Bytes>)>>,
    next_request_id: AtomicU64,
}

impl NodeEnvironment {
    pub fn new(
        shared: Arc<Shared>,
        cluster: Arc<Cluster>,
        links: Arc<PeerLinks>,
        membership: Membership,
        fail: FailNode,
        handlers: Handlers,
    ) -> Self {
        Self {
            shared,
            cluster,
            links,
            fail,
            handlers,
            membership: Arc::new(Mutex::new(membership)),
            linked_nodes: Mutex::default(),
            pending_requests: Mutex::default(),
            next_request_id: AtomicU64::new(1),
        }
    }

    /// Sends an encoded request over the link to a node, and waits for the response.
    pub(super) async fn request(&self, node: NodeId, request: Bytes) -> EncodedResponse {
        let number = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        lock(&self.pending_requests).insert(number, (node, reply));
        if !self.is_linked(node) {
            // The link was already down, so no notification will fail this request.
            self.fail_requests_to(node);
        }
        self.cluster.peers.send(node, PeerMessage::AdminRequest(number, request));
        let answer = timeout(REQUEST_TIMEOUT, answer).await;
        lock(&self.pending_requests).remove(&number);
        match answer {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(NO_LINK.to_owned()),
            Err(_) => Err(NO_ANSWER.to_owned()),
        }
    }

    /// Handles the answer of another node.
    pub(super) fn complete_request(&self, number: u64, answer: Bytes) {
        if let Some((_, reply)) = lock(&self.pending_requests).remove(&number) {
            // The caller may have disappeared.
            let _ = reply.send(answer);
        }
    }

    /// Fails all requests to a node whose link is down.
    pub(super) fn fail_requests_to(&self, node: NodeId) {
        lock(&self.pending_requests).retain(|_, (target, _)| *target != node);
    }

    /// Updates `cluster.toml` in the background. Updates are serialized.
    fn update_membership_file(
        &self,
        change: impl FnOnce(&mut Membership) + Send + 'static,
    ) -> tokio::task::JoinHandle<()> {
        let (membership, data_dir) = (Arc::clone(&self.membership), self.shared.config.node.data_dir.clone());
        task::spawn_blocking(move || {
            let mut membership = lock(&membership);
            let before = membership.clone();
            change(&mut membership);
            if *membership == before {
                return;
            }
            if let Err(problem) = membership.write(&data_dir) {
                tracing::warn!(error = problem, "cannot update cluster.toml");
            }
        })
    }
}

impl Environment for NodeEnvironment {
    fn members(&self) -> KnownNodes {
        let members = self.cluster.state.members();
        if members.nodes.is_empty() {
            // No metadata has arrived yet. Use the members stored by the last run, or received when joining.
            let known = lock(&self.membership).members.clone();
            let member = |KnownMember { node, name, address }| {
                (node, MemberNode { name, peer_address: address, ..MemberNode::default() })
            };
            return known.into_iter().map(member).collect();
        }
        members.nodes.clone()
    }

    fn next_node(&self) -> NodeId {
        self.cluster.state.members().next_node
    }

    fn versions(&self) -> NodeVersions {
        upgrade::own_versions(&self.shared)
    }

    async fn raise_version(&self, version: ClusterVersion) -> Result<(), String> {
        upgrade::raise(&self.shared, version).await
    }

    fn now_ms(&self) -> u64 {
        self.shared.clock.now_ms()
    }

    fn until_next(&self, interval: Duration) -> Duration {
        self.shared.clock.until_next(interval)
    }

    fn next_change(&self) -> impl Future<Output = ()> + Send {
        let mut changes = self.cluster.state.changes();
        async move { drop(changes.changed().await) }
    }

    fn disk_delay_ms(&self) -> u64 {
        self.shared.statistics.disk_delay_ms()
    }

    fn is_up_to_date(&self) -> bool {
        self.shared.is_up_to_date(self.shared.clock.now_ms())
    }

    fn is_forming(&self) -> bool {
        self.cluster.state.is_forming.load(Ordering::Relaxed)
    }

    fn finish_forming(&self) {
        self.cluster.state.is_forming.store(false, Ordering::Relaxed);
    }

    fn is_linked(&self, node: NodeId) -> bool {
        self.links.is_up(node)
    }

    fn is_responsive(&self, node: NodeId) -> bool {
        self.links.is_responsive(node)
    }

    fn set_linked_nodes(&self, nodes: &KnownNodes) {
        let mut linked = lock(&self.linked_nodes);
        let is_leaving = nodes.get(&self.cluster.own_node()).is_some_and(|own| own.is_leaving);
        for (node, known) in nodes {
            self.links.set_node(*node, &known.name, &known.peer_address);
            self.links.note_run(*node, known.run);
            self.links.set_parting(*node, is_leaving || known.is_leaving);
        }
        for removed in linked.iter().filter(|node| !nodes.contains_key(node)) {
            self.links.remove_node(*removed);
        }
        *linked = nodes.keys().copied().collect();
    }

    fn save_members(&self, members: Vec<KnownMember>) {
        drop(self.update_membership_file(|membership| membership.members = members));
    }

    fn unreplicated_queues(&self, node: NodeId) -> Vec<String> {
        let queues = self.shared.topology().unreplicated_queues().into_iter().filter(|it| it.node == node);
        // A policy has replicated the later messages of such a queue, and they stay.
        let part = |is_predecessor| if is_predecessor { "the unreplicated part of queue" } else { "queue" };
        queues.map(|it| describe_object(part(it.is_predecessor), &it.entry.name, &it.entry.vhost)).collect()
    }

    fn rescue_node(&self) {
        self.cluster.rescue_node();
    }

    fn groups_of_partitions(&self) -> Vec<Vec<GroupId>> {
        self.shared.topology().groups_of_partitions()
    }

    fn requested_replicas(&self, group: GroupId) -> usize {
        self.shared.topology().requested_replicas(group)
    }

    fn replicated_queues(&self) -> Vec<QueueOverview> {
        let queues = self.shared.topology().all_queues();
        let overview = |queue: &Arc<QueueEntry>| {
            let Home::Group(group) = queue.home else { return None };
            Some(QueueOverview { vhost: queue.vhost.to_string(), name: queue.name.to_string(), group })
        };
        queues.iter().filter_map(overview).collect()
    }

    async fn groups(&self) -> Vec<GroupStatus> {
        self.cluster.group_statuses().await
    }

    async fn set_members(&self, group: GroupId, change: MembersChange) -> bool {
        let (reply, answer) = oneshot::channel();
        self.cluster.control(group, GroupControl::SetMembers(change, reply));
        matches!(timeout(LOCAL_TIMEOUT, answer).await, Ok(Ok(true)))
    }

    async fn continue_alone(&self, group: GroupId) -> Option<bool> {
        let (reply, answer) = oneshot::channel();
        self.cluster.control(group, GroupControl::ContinueAlone(reply));
        timeout(LOCAL_TIMEOUT, answer).await.ok()?.ok()
    }

    async fn drain_clients(&self, is_on: bool) {
        self.shared.connections.drain.set(is_on).await;
    }

    fn transfer(&self, group: GroupId, to: NodeId) {
        self.cluster.control(group, GroupControl::TransferLeadership(to));
    }

    async fn ask(&self, node: NodeId, request: &AdminRequest) -> Result<AdminResponse, String> {
        decode_response(&self.request(node, encode(request).into()).await?)
    }

    async fn ask_address(&self, address: &str, request: &AdminRequest) -> Result<AdminResponse, String> {
        let is_for_any_cluster = matches!(request, AdminRequest::Introduce(_));
        decode_response(&self.links.request(address, &encode(request), is_for_any_cluster).await?)
    }

    async fn propose(&self, command: MetadataCommand) -> Result<MetadataReply, String> {
        let (reply, answer) = oneshot::channel();
        self.cluster.metadata.push(MetadataGroupInput::Propose(Box::new(command), reply));
        match timeout(REQUEST_TIMEOUT, answer).await {
            Ok(Ok(Ok(answer))) => Ok(answer),
            Ok(Ok(Err(error))) => Err(error.text),
            Ok(Err(_)) | Err(_) => Err("timed out waiting for a majority of the nodes; try again".to_owned()),
        }
    }

    async fn left_cluster(&self) {
        // The other nodes reject this node even if the file cannot be written.
        let _ = self.update_membership_file(|membership| membership.has_left = true).await;
        self.shared.shutdown.begin();
    }

    async fn removed_from_cluster(&self, own: &Membership) {
        let data_dir = self.shared.config.node.data_dir.display();
        let _ = self.update_membership_file(|membership| membership.has_left = true).await;
        (self.fail)(&format!(
            "node '{}' was removed from its cluster. To add it again, start it with an empty data directory \
             instead of {data_dir}",
            own.name
        ));
    }

    async fn found_outdated_data(&self, own: &Membership) {
        (self.fail)(&outdated_data_error(&self.shared.config.node.data_dir, &own.name));
    }
}

fn decode_response(bytes: &[u8]) -> Result<AdminResponse, String> {
    decode(bytes).ok_or_else(|| "unknown response; the node runs another version".to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::Topology;
    use warren_config::{Config, PeerSecurity, Secret};
    use warren_node::base::clock::Clock;

    use super::*;
    use crate::dispatch::Dispatcher;
    use crate::transport::LinkOptions;
    use crate::transport::handshake::PeerIdentity;
    use crate::transport::security::Security;

    async fn node_environment() -> NodeEnvironment {
        let security = PeerSecurity { secret: Some(Secret("a secret".into())), tls: None };
        let options = LinkOptions::new(Security::load(&security).unwrap());
        let identity = PeerIdentity { cluster: "aa".to_owned(), node: 1, name: "node1".to_owned(), run: 1 };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let incoming = Arc::new(Dispatcher::default());
        let links = PeerLinks::start(identity, options, incoming, listener).unwrap();
        let links = Arc::new(links);
        let layout = MailboxLayout { node: 1, shards: 1, groups: 1 };
        let peers = Arc::clone(&links) as Arc<dyn Peers>;
        let cluster = Arc::new(Cluster::new(layout, peers, std::iter::once(2), usize::MAX));
        let config = Config::load(None).unwrap();
        let topology = Topology::new(layout);
        let shared = Shared::new(config, Clock::start(), topology, layout, Some(Arc::clone(&cluster.state)));
        let membership = Membership {
            cluster: "aa".to_owned(),
            node: 1,
            name: "node1".to_owned(),
            run: 1,
            groups: 1,
            is_founder: true,
            has_left: false,
            has_log: true,
            election_ms: 0,
            used_directory: None,
            members: Vec::new(),
        };
        NodeEnvironment::new(
            Arc::new(shared),
            cluster,
            links,
            membership,
            Box::new(|reason| panic!("{reason}")),
            Handlers::default(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn requests_to_a_node_without_a_link_fail_immediately() {
        let environment = node_environment().await;
        let before = tokio::time::Instant::now();
        assert_eq!(
            environment.ask(2, &AdminRequest::Report).await,
            Err("there is no connection to the node".to_owned())
        );
        assert_eq!(before.elapsed(), Duration::ZERO);
    }
}
