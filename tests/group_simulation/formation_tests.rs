//! New nodes form exactly one cluster, whatever the order of their `cluster.seeds`, their start times, and the
//! requests that are lost. The search is the real code; members accept every node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::broker_node::lock;
use super::random::Random;
use crate::config::Config;
use crate::node::cluster::formation::{
    NodeAddresses, SeedTransport, answer_without_cluster, designated_creator, form,
};
use crate::node::cluster::manager::admin_requests::{
    AdminRequest, AdminResponse, JoinedCluster, NodeIdentity, decode, encode,
};

/// Seeds per test run.
const SEEDS: u64 = 200;

enum FormingNode {
    Searching { creator: String },
    Member { cluster: String },
}

struct FormationNetwork {
    /// Running nodes by address.
    nodes: Mutex<BTreeMap<String, FormingNode>>,
    random: Mutex<Random>,
    lost_per_mille: u64,
}

impl FormationNetwork {
    async fn transmit(&self) -> Result<(), String> {
        let delay_ms = lock(&self.random).skewed(0, 700);
        sleep(Duration::from_millis(delay_ms)).await;
        if lock(&self.random).per_mille(self.lost_per_mille) { Err("lost".to_owned()) } else { Ok(()) }
    }

    /// Starts a node and returns the ID of its cluster.
    async fn run_node(&self, address: &str, mut seeds: Vec<String>, dir: &Path) -> String {
        let mut random = lock(&self.random).fork();
        random.shuffle(&mut seeds);
        seeds.retain(|seed| seed != address || random.per_mille(800));
        let (dir, text) = (dir.join(address), format!("[cluster]\nbind = {address:?}\nseeds = {seeds:?}\n"));
        let file = dir.join("warren.toml");
        std::fs::create_dir(&dir).and_then(|()| std::fs::write(&file, text)).unwrap();
        let config = Config::load(Some(&file)).unwrap();
        let own = NodeAddresses { peers: address.to_owned(), clients: String::new() };
        sleep(Duration::from_millis(random.skewed(0, 5000))).await;
        let cluster = config.cluster.as_ref().unwrap();
        let creator = designated_creator(cluster, &own);
        lock(&self.nodes).insert(own.peers.clone(), FormingNode::Searching { creator });
        let member = form(&config.node.name, cluster, &dir, &own, self, false).await.unwrap();
        // A node answers nothing while it opens its stores.
        lock(&self.nodes).remove(address);
        sleep(Duration::from_millis(random.skewed(0, 5000))).await;
        lock(&self.nodes).insert(own.peers, FormingNode::Member { cluster: member.cluster.clone() });
        member.cluster
    }
}

impl SeedTransport for FormationNetwork {
    async fn request(&self, address: &str, request: Bytes) -> Result<Bytes, String> {
        self.transmit().await?;
        let response = match lock(&self.nodes).get(address).ok_or("connection refused")? {
            FormingNode::Searching { creator } => answer_without_cluster(creator, &request),
            FormingNode::Member { cluster } => encode(&answer_as_member(cluster.clone(), &request)),
        };
        self.transmit().await?;
        Ok(response.into())
    }
}

fn answer_as_member(cluster: String, request: &[u8]) -> AdminResponse {
    match decode(request) {
        Some(AdminRequest::Join(_)) => {
            AdminResponse::Joined(JoinedCluster { cluster, node: 2, groups: 16, members: Vec::new() })
        }
        _ => AdminResponse::Identity(NodeIdentity { cluster, node: 1, name: String::new(), now_ms: 0 }),
    }
}

#[tokio::test(start_paused = true)]
async fn new_nodes_form_one_cluster() {
    for seed in super::seeds(SEEDS) {
        let (dir, mut random) = (super::temp_dir(), Random::new(seed ^ 0xf0));
        let addresses: Vec<_> =
            (1..=random.between(2, 5)).map(|node| format!("127.0.0.{node}:25682")).collect();
        let network = FormationNetwork {
            nodes: Mutex::default(),
            lost_per_mille: random.below(400),
            random: random.into(),
        };
        let nodes = addresses.iter().map(|address| network.run_node(address, addresses.clone(), dir.path()));
        let clusters = timeout(Duration::from_secs(600), join_all(nodes)).await;
        let count = clusters.map(|clusters| BTreeSet::from_iter(clusters).len());
        assert_eq!(count, Ok(1), "seed {seed}: number of clusters");
    }
}
