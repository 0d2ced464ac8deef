//! Managers of several nodes in a simulated cluster that executes all requests immediately.

mod environment;
mod links;
mod lost_data;
mod slow_disks;
mod upgrades;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Weak};

use warren_broker::ids::{GroupId, NODES_MAX, NodeId};
use warren_broker::versions::NEWEST;
use warren_replication::MembersChange;

use super::requests::RequestSource;
use super::*;
use crate::formation::membership::KnownMember;
use crate::inputs::GroupStatus;
use crate::manager::admin_requests::{
    AdminRequest, AdminResponse, JoinedCluster, JoiningNode, LogEnd, MembershipStatus,
};
use crate::manager::cluster_status::{GroupMember, QueueOverview};
use crate::upgrade::NodeVersions;

const GROUPS: u16 = 8;
const PLACEMENT: Placement = Placement { zone: None, replicas: 3 };

type AnswerFuture = Pin<Box<dyn Future<Output = Result<AdminResponse, String>> + Send>>;

/// State shared by all nodes.
#[derive(Default)]
struct ClusterState {
    members: KnownNodes,
    /// Nodes last passed to `set_linked_nodes`.
    linked: KnownNodes,
    down: BTreeSet<NodeId>,
    unlinked: BTreeSet<NodeId>,
    /// Broken links between two nodes, lower ID first.
    cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Nodes that have found all groups with their replicas.
    formed: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
    notified_of_removal: BTreeSet<NodeId>,
    unreplicated_queues: u64,
    groups: Vec<(NodeId, BTreeSet<NodeId>, BTreeSet<NodeId>)>,
    managers: BTreeMap<NodeId, Weak<Manager<FakeEnvironment>>>,
    next: NodeId,
    /// Number of releases that each node is ahead of the first one.
    upgrades: BTreeMap<NodeId, u16>,
    finalized_upgrades: u16,
    /// A node that is also `down` for the others, which wait to convert their data.
    on_earlier_release: Option<NodeId>,
    /// Time for a sync on each node whose disk is not fast.
    sync_ms: BTreeMap<NodeId, u64>,
    /// Nodes that have not synced anything since the last proposal, and so do not know their disk's delay.
    idle: BTreeSet<NodeId>,
    /// Nodes that have ever marked their disk as slow.
    marked_slow: BTreeSet<NodeId>,
}

struct FakeEnvironment {
    node: NodeId,
    state: Arc<Mutex<ClusterState>>,
}

impl FakeEnvironment {
    fn state(&self) -> MutexGuard<'_, ClusterState> {
        self.state.lock().unwrap()
    }
}

/// A simulated cluster, created by node 1.
struct TestCluster {
    state: Arc<Mutex<ClusterState>>,
    managers: Vec<Arc<Manager<FakeEnvironment>>>,
}

impl TestCluster {
    fn create() -> Self {
        let groups = vec![(1, BTreeSet::from([1]), BTreeSet::new()); usize::from(GROUPS) + 1];
        let state = Arc::new(Mutex::new(ClusterState { groups, ..ClusterState::default() }));
        let mut cluster = Self { state, managers: Vec::new() };
        let creator = MemberNode {
            name: "node1".to_owned(),
            peer_address: "node1:25682".to_owned(),
            client_address: "node1:5672".to_owned(),
            is_up: true,
            run: 1,
            ..MemberNode::default()
        };
        cluster.state().members.insert(1, creator);
        cluster.state().next = 1;
        cluster.start(1);
        cluster
    }

    /// Creates a cluster with this number of nodes and waits until its groups are balanced.
    async fn with_nodes(nodes: NodeId) -> Self {
        let mut cluster = Self::create();
        for node in 2..=nodes {
            assert_eq!(cluster.join(&format!("node{node}"), u64::from(node)).await.unwrap().node, node);
            cluster.start(node);
        }
        cluster.settle().await;
        cluster
    }

    fn start(&mut self, node: NodeId) {
        let own = Membership {
            cluster: "aa".to_owned(),
            node,
            name: format!("node{node}"),
            run: 1,
            groups: GROUPS,
            is_founder: node == 1,
            has_left: false,
            has_log: true,
            election_ms: 400,
            used_directory: None,
            members: Vec::new(),
        };
        let options = ManagerOptions {
            plan: PlanOptions { rebuild_after_ms: None, transfers_per_second: 2, changes_max: 4 },
            placement: PLACEMENT,
            slow_disk_ms: 250,
            peer_address: format!("node{node}:25682"),
            client_address: format!("node{node}:5672"),
            seeds: Vec::new(),
            drain: Duration::from_secs(5),
        };
        let manager = Manager::new(FakeEnvironment { node, state: Arc::clone(&self.state) }, own, options);
        let manager = Arc::new(manager);
        self.state().managers.insert(node, Arc::downgrade(&manager));
        self.managers.push(Arc::clone(&manager));
        #[expect(clippy::disallowed_methods, reason = "tests may start tasks")]
        tokio::spawn(manager.run());
    }

    fn state(&self) -> MutexGuard<'_, ClusterState> {
        self.state.lock().unwrap()
    }

    /// Waits. With the paused clock, this takes no real time.
    async fn settle(&self) {
        tokio::time::sleep(Duration::from_secs(60)).await;
    }

    async fn ask(&self, node: NodeId, request: AdminRequest) -> AdminResponse {
        let source = if request.needs_link() { RequestSource::Local } else { RequestSource::External };
        self.managers[usize::from(node) - 1].answer(source, request).await
    }

    async fn join(&self, name: &str, token: u64) -> Result<JoinedCluster, String> {
        let joining_node = JoiningNode {
            newest_version: NEWEST,
            placement: PLACEMENT,
            name: name.to_owned(),
            peer_address: format!("{name}:25682"),
            client_address: format!("{name}:5672"),
            token,
        };
        match self.ask(1, AdminRequest::Join(joining_node)).await.into_result() {
            Ok(AdminResponse::Joined(joined)) => Ok(joined),
            Ok(other) => panic!("{other:?}"),
            Err(rejection) => Err(rejection.reason),
        }
    }

    async fn command(&self, node: NodeId, request: AdminRequest) -> Result<String, String> {
        match self.ask(node, request).await.into_result() {
            Ok(AdminResponse::Done(text)) => Ok(text),
            Ok(other) => panic!("{other:?}"),
            Err(rejection) => Err(rejection.reason),
        }
    }

    /// Stops a node. Groups that still have a majority elect another leader if necessary; the others have none.
    fn stop(&self, node: NodeId) {
        let ClusterState { down, groups, .. } = &mut *self.state();
        down.insert(node);
        for (leader, voters, _) in groups {
            let up: Vec<_> = voters.difference(down).copied().collect();
            if up.len() <= voters.len() / 2 {
                *leader = 0;
            } else if !up.contains(leader) {
                *leader = up[0];
            }
        }
    }

    fn led_groups(&self, node: NodeId) -> usize {
        self.state().groups.iter().filter(|(leader, ..)| *leader == node).count()
    }

    fn replicas(&self, node: NodeId) -> usize {
        self.state().groups.iter().filter(|(_, voters, _)| voters.contains(&node)).count()
    }
}

#[tokio::test(start_paused = true)]
async fn joining_nodes_automatically_get_replicas_and_leaders() {
    let cluster = TestCluster::with_nodes(3).await;
    for node in 1..=3 {
        assert_eq!((cluster.replicas(node), cluster.led_groups(node)), (9, 3));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_join_request_adds_one_node() {
    let cluster = TestCluster::create();
    let first = cluster.join("node2", 7).await.unwrap();
    let again = cluster.join("node2", 7).await.unwrap();
    assert_eq!((first.node, again.node, again.groups), (2, 2, GROUPS));
    assert_eq!(
        again.members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>(),
        ["node1", "node2"]
    );
}

#[tokio::test(start_paused = true)]
async fn names_and_addresses_in_use_are_rejected() {
    let cluster = TestCluster::with_nodes(2).await;
    let rejection = async |name: &str, peer_address: &str| {
        let (name, peer_address) = (name.to_owned(), peer_address.to_owned());
        let joining_node = JoiningNode {
            newest_version: NEWEST,
            placement: PLACEMENT,
            name,
            peer_address,
            client_address: String::new(),
            token: 8,
        };
        cluster.ask(1, AdminRequest::Join(joining_node)).await.into_result().unwrap_err()
    };
    let answer = rejection("node2", "node9:25682").await;
    assert_eq!(
        answer.reason,
        "the name \"node2\" is in use by the node at node2:25682; choose another cluster.name"
    );
    assert!(!answer.is_temporary);
    // The same node with an empty disk, before the end of its old process was noticed.
    assert!(rejection("node2", "node2:25682").await.is_temporary);
    let joining_node = JoiningNode {
        newest_version: NEWEST,
        placement: PLACEMENT,
        name: "other".to_owned(),
        peer_address: "node2:25682".to_owned(),
        client_address: String::new(),
        token: 9,
    };
    let answer = cluster.ask(1, AdminRequest::Join(joining_node)).await;
    let AdminResponse::Rejected(rejection) = answer else { panic!("{answer:?}") };
    assert!(
        rejection.reason.starts_with("the address node2:25682 is in use by node 'node2'"),
        "{}",
        rejection.reason
    );
    assert!(!rejection.is_temporary);
}

#[tokio::test(start_paused = true)]
async fn joining_is_permanently_rejected_when_all_node_ids_are_used_up() {
    let cluster = TestCluster::create();
    cluster.state().next = NODES_MAX - 2;
    assert_eq!(cluster.join("last", 7).await.unwrap().node, NODES_MAX - 1);
    // Also if the node would replace one that has lost its disk.
    cluster.state().down.insert(NODES_MAX - 1);
    for name in ["other", "last"] {
        let joining_node = JoiningNode {
            newest_version: NEWEST,
            placement: PLACEMENT,
            name: name.to_owned(),
            peer_address: format!("{name}:25682"),
            client_address: String::new(),
            token: 8,
        };
        let rejection = cluster.ask(1, AdminRequest::Join(joining_node)).await.into_result().unwrap_err();
        assert!(
            !rejection.is_temporary && rejection.reason.contains("Create a new cluster"),
            "{rejection:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_empty_disk_replaces_its_former_self() {
    let mut cluster = TestCluster::with_nodes(3).await;
    cluster.state().down.insert(3);
    for group in &mut cluster.state().groups {
        group.0 = 1;
    }
    let joined = cluster.join("node3", 99).await.unwrap();
    assert_eq!(joined.node, 4);
    cluster.start(4);
    cluster.settle().await;
    assert_eq!(cluster.state().members.keys().copied().collect::<Vec<_>>(), [1, 2, 4]);
    assert_eq!((cluster.replicas(3), cluster.replicas(4)), (0, 9));
}

#[tokio::test(start_paused = true)]
async fn a_node_reports_its_changed_address() {
    let cluster = TestCluster::with_nodes(2).await;
    cluster.state().members.get_mut(&2).unwrap().peer_address = "an.earlier.one:25682".to_owned();
    cluster.settle().await;
    assert_eq!(cluster.state().members[&2].peer_address, "node2:25682");
}

#[tokio::test(start_paused = true)]
async fn any_node_accepts_a_join_request() {
    let cluster = TestCluster::with_nodes(2).await;
    cluster.state().groups[0].0 = 2;
    assert_eq!(cluster.join("node3", 3).await.unwrap().node, 3);
    cluster.state().groups[0].0 = 0;
    let problem = cluster.join("node4", 4).await.unwrap_err();
    assert_eq!(problem, "the cluster has no leader: a majority of its nodes must be up");
}

#[tokio::test(start_paused = true)]
async fn a_node_leaves_after_its_replicas_have_moved() {
    let cluster = TestCluster::with_nodes(3).await;
    let text = cluster.command(2, AdminRequest::Leave { node: "node1".to_owned() }).await.unwrap();
    assert_eq!(text, "node 'node1' will leave the cluster when its data has been moved to other nodes");
    cluster.settle().await;
    assert_eq!((cluster.replicas(1), cluster.led_groups(1)), (0, 0));
    assert_eq!(cluster.state().members.keys().copied().collect::<Vec<_>>(), [2, 3]);
    assert_eq!(cluster.state().notified_of_removal, BTreeSet::from([1]));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_node_and_the_last_one_cannot_leave() {
    let cluster = TestCluster::with_nodes(2).await;
    let leave = |node: &str| AdminRequest::Leave { node: node.to_owned() };
    let problem = cluster.command(1, leave("node9")).await.unwrap_err();
    assert_eq!(problem, "no node is named \"node9\"; the members are node1, node2");
    cluster.command(1, leave("2")).await.unwrap();
    cluster.settle().await;
    let problem = cluster.command(1, leave("1")).await.unwrap_err();
    assert!(problem.starts_with("node 'node1' is the last node of the cluster"), "{problem}");
}

#[tokio::test(start_paused = true)]
async fn only_nodes_that_are_down_can_be_forgotten() {
    let cluster = TestCluster::with_nodes(4).await;
    let forget = AdminRequest::Forget { node: "node4".to_owned() };
    let problem = cluster.command(1, forget.clone()).await.unwrap_err();
    assert_eq!(problem, "node 'node4' is up; to remove it, use: warren cluster leave -- node4");
    cluster.stop(4);
    cluster.command(1, forget).await.unwrap();
    cluster.settle().await;
    assert_eq!(cluster.replicas(4), 0);
    assert!((1..=3).all(|node| cluster.replicas(node) == 9));
}

#[tokio::test(start_paused = true)]
async fn commands_of_operators_are_rejected_on_the_cluster_port() {
    let cluster = TestCluster::with_nodes(4).await;
    let leave = AdminRequest::Leave { node: "node4".to_owned() };
    for request in [AdminRequest::Status { queues: false }, AdminRequest::Rebalance, leave] {
        let answer = cluster.managers[0].answer(RequestSource::External, request).await;
        assert_eq!(answer, AdminResponse::reject("only members of the cluster may send this request"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drained_node_leads_no_group_until_the_drain_ends() {
    let cluster = TestCluster::with_nodes(3).await;
    let drain = |on| AdminRequest::Drain { node: Some("node2".to_owned()), on };
    let text = cluster.command(1, drain(true)).await.unwrap();
    assert!(text.starts_with("node2 is drained"), "{text}");
    assert_eq!(cluster.led_groups(2), 0);
    cluster.settle().await;
    assert_eq!((cluster.led_groups(2), cluster.replicas(2)), (0, 9));
    cluster.command(1, drain(false)).await.unwrap();
    cluster.settle().await;
    assert_eq!(cluster.led_groups(2), 3);
}

#[tokio::test(start_paused = true)]
async fn a_drain_without_other_members_ends_immediately() {
    let cluster = TestCluster::with_nodes(1).await;
    let before = Instant::now();
    let text = cluster.command(1, AdminRequest::Drain { node: None, on: true }).await.unwrap();
    assert!(text.starts_with("node1 still leads 9 groups"), "{text}");
    assert_eq!(before.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_to_the_requested_member() {
    let cluster = TestCluster::with_nodes(3).await;
    let transfer = |node: &str| AdminRequest::TransferLeadership { group: 5, node: node.to_owned() };
    let leader = cluster.state().groups[5].0;
    let other = leader % 3 + 1;
    let text = cluster.command(1, transfer(&format!("node{other}"))).await.unwrap();
    assert_eq!(text, format!("leadership of group 5 is being transferred to node 'node{other}'"));
    assert_eq!(cluster.state().groups[5].0, other);
    cluster.state().down.insert(leader);
    let problem = cluster.command(other, transfer(&leader.to_string())).await.unwrap_err();
    assert_eq!(problem, format!("node 'node{leader}' is not in sync with group 5"));
    let problem = cluster
        .command(other, AdminRequest::TransferLeadership { group: 99, node: "1".to_owned() })
        .await
        .unwrap_err();
    assert_eq!(problem, "group 99 does not exist; valid groups are 0 to 8");
}

#[tokio::test(start_paused = true)]
async fn the_status_contains_all_nodes_and_groups() {
    let cluster = TestCluster::with_nodes(3).await;
    cluster.state().down.insert(3);
    for group in &mut cluster.state().groups {
        group.0 = 1 + group.0 % 2;
    }
    let AdminResponse::Status(status) = cluster.ask(2, AdminRequest::Status { queues: true }).await else {
        panic!()
    };
    let up: Vec<_> = status.nodes.iter().map(|node| (node.node, node.is_up, node.replicas)).collect();
    assert_eq!(up, [(1, true, 9), (2, true, 9), (3, false, 9)]);
    assert_eq!(status.nodes.iter().map(|node| node.leaders).sum::<u64>(), 9);
    assert_eq!((status.reporting_node, status.groups.len(), status.queues.len()), (2, 9, 1));
    assert!(status.groups.iter().all(|group| group.in_sync().eq([1, 2])));
    assert_eq!(status.nodes[0].version, env!("CARGO_PKG_VERSION"));
}
