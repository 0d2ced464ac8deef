//! Nodes and groups without a majority.

use std::time::Duration;

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::declarations::{declare, open};
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::program;
use crate::support::waiting::{acked, confirming};
use crate::support::wire::{Encoder, Table};

/// Time limit for each step.
const TIMEOUT: Duration = Duration::from_secs(60);
const BLOCKED: (u16, u16) = (10, 60);
const UNBLOCKED: (u16, u16) = (10, 61);
const THREE_REPLICAS: [(&str, &str); 2] =
    [("WARREN_CLUSTER__REPLICAS", "3"), ("WARREN_CLUSTER__LEADER_TIMEOUT_MS", "1000")];

/// Five nodes with three replicas of each group. The loss of two of them stops some groups, but not the metadata.
pub(super) struct PartialOutage {
    pub(super) nodes: Nodes,
    /// A durable queue that stops during the outage.
    pub(super) lost: &'static str,
    /// A durable queue that keeps its majority.
    pub(super) kept: &'static str,
    /// A node that stays up.
    pub(super) survivor: usize,
    victims: [usize; 2],
}

impl PartialOutage {
    /// Starts the nodes, and declares the queues with these arguments.
    pub(super) fn prepare(arguments: &Table) -> Self {
        let mut nodes = Nodes::not_started(5);
        (0..5).for_each(|index| nodes.start_program(index, &program(), &THREE_REPLICAS));
        nodes.await_healthy();
        let (conn, api) = (nodes.connect(0), HttpApi::at(&nodes.management()[0]));
        let ch = conn.channel(1);
        let one_in_each_group = ["a", "b", "c", "d"].map(|queue| {
            ch.queue_declare(queue).durable().args(arguments.clone()).ok();
            let members: Vec<_> = eventually("three replicas", || {
                let names = api.get(&format!("/queues/%2F/{queue}")).1["members"].to_string();
                let members = (0..5).filter(|index| names.contains(&format!("node{}", index + 1)));
                Some(Vec::from_iter(members)).filter(|members| members.len() == 3)
            });
            (queue, members)
        });
        let (lost, members) = &one_in_each_group[0];
        let (kept, others) = one_in_each_group.iter().find(|(_, it)| it != members).expect("other members");
        // The other group has at most two of the three members, and loses at most one of them.
        let mut members = members.clone();
        members.sort_by_key(|index| others.contains(index));
        Self { nodes, lost, kept, survivor: members[2], victims: [members[0], members[1]] }
    }

    /// Kills two nodes, and waits until the survivor knows that [`Self::lost`] has no leader.
    pub(super) fn begin(&mut self) {
        self.victims.into_iter().for_each(|index| self.nodes.kill(index));
        let api = HttpApi::at(&self.nodes.management()[self.survivor]);
        let state = |queue: &str| api.get(&format!("/queues/%2F/{queue}")).1["state"].clone();
        eventually("the outage", || {
            (state(self.lost) == "minority" && state(self.kept) == "running").then_some(())
        });
        // This waits for the election of the metadata group, if there is one.
        self.nodes.connect(self.survivor).channel(1).queue_declare("after").ok();
    }

    /// Starts one of the killed nodes, which gives each group a majority.
    pub(super) fn end(&mut self) {
        self.nodes.start_program(self.victims[0], &program(), &THREE_REPLICAS);
    }
}

#[test]
fn a_minority_blocks_publishers_until_it_has_a_majority() {
    let mut nodes = Nodes::on_loopback(3);
    let runtime = Runtime::new().expect("a runtime");
    let (connection, channel) = runtime.block_on(open(&nodes.addresses()[2]));
    runtime.block_on(declare(&channel, "kept"));
    nodes.await_healthy();
    let api = HttpApi::at(&nodes.management()[2]);
    let target_size = || api.get("/health/checks/reached-target-cluster-size");
    eventually("three of three nodes", || (target_size().0 == 200).then_some(()));
    let is_critical = || api.get("/health/checks/node-is-quorum-critical");
    eventually("no node to be critical", || (is_critical().0 == 200).then_some(()));
    let outsider = json!({"password": "pw", "tags": "management"});
    assert_eq!(api.request("PUT", "/users/outsider", &outsider).0, 201);
    nodes.kill(0);
    nodes.kill(1);
    let response = eventually("one of three nodes", || {
        let (status, response) = target_size();
        (status == 503 && response["online"] == 1).then_some(response)
    });
    assert_eq!(response["reason"], "target cluster size not reached: 1 of 3 nodes are online");
    // Also after this node has given up its own leadership.
    let leaderless = "/health/checks/quorum-queues-without-elected-leaders/all-vhosts";
    eventually("no leader", || (api.get(leaderless).0 == 503).then_some(()));
    let (status, response) = is_critical();
    assert_eq!((status, &response["queues"][0]["name"]), (503, &"kept".into()), "{response}");
    let (status, response) = api.as_user("outsider", "pw").get("/health/checks/node-is-quorum-critical");
    assert_eq!(
        (status, &response["queues"]),
        (503, &json!([])),
        "queue names are hidden without permissions for the vhost"
    );
    let options = BasicPublishOptions::default();
    let properties = BasicProperties::default().with_delivery_mode(2);
    let publishing = channel.basic_publish("".into(), "kept".into(), options, b"kept", properties);
    let mut confirm = Box::pin(runtime.block_on(publishing).expect("it can be published"));
    runtime.block_on(async {
        let blocked = async {
            while !connection.status().blocked() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TIMEOUT, blocked).await.expect("connection.blocked in time");
        let early = timeout(Duration::from_secs(2), &mut confirm).await;
        assert!(early.is_err(), "unexpected confirm: {early:?}");
    });
    nodes.start_node(0);
    nodes.start_node(1);
    runtime.block_on(async {
        let confirmed = timeout(TIMEOUT, confirm).await.expect("an answer in time").expect("a confirm");
        std::assert_matches!(confirmed, lapin::Confirmation::Ack(_));
        assert!(!connection.status().blocked());
        assert_eq!(declare(&channel, "kept").await, 1, "the message is stored once");
    });
}

#[test]
fn a_group_without_a_majority_blocks_only_its_own_publishers_and_gets_no_new_queues() {
    let mut outage = PartialOutage::prepare(&Table::new());
    let conns: Vec<_> = (0..3).map(|_| outage.nodes.connect(outage.survivor)).collect();
    let [first, late, bystander] = [0, 1, 2].map(|at| confirming(&conns[at], 1));
    outage.begin();
    for (ch, conn) in [(first, &conns[0]), (late, &conns[1])] {
        ch.put(outage.lost, "waits");
        assert!(conn.next_within(0, TIMEOUT).method().is(BLOCKED).short().contains("no majority"));
        acked(bystander, bystander.publish("", outage.kept, "passes").persistent());
    }
    // By load alone, each of the four groups would get two of these queues.
    for queue in (0..8).map(|number| format!("new {number}")) {
        bystander.queue_declare(&queue).durable().ok();
        acked(bystander, bystander.publish("", &queue, "passes").persistent());
    }
    // The node routes a publish before it reads the body, so waiting clients do not fill its memory.
    let unread = outage.nodes.connect(outage.survivor);
    unread.channel(1);
    unread.send(1, Encoder::method(60, 40).u16(0).short("").short(outage.lost).u8(0));
    unread.frame(2, 1, &[[0, 60, 0, 0].as_slice(), &200_000_u64.to_be_bytes(), &[0, 0]].concat());
    unread.next_within(0, TIMEOUT).method().is(BLOCKED);
    outage.end();
    for (ch, conn) in [(first, &conns[0]), (late, &conns[1])] {
        conn.next_within(0, TIMEOUT).method().is(UNBLOCKED);
        assert!(ch.confirm().acked);
    }
}

#[test]
fn definitions_are_imported_when_the_majority_starts_late() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    (0..3).for_each(|index| nodes.kill(index));
    let file = nodes.dir().join("definitions.json");
    std::fs::write(&file, r#"{"vhosts": [{"name": "late"}]}"#).expect("a writable file");
    let variable = ("WARREN_MANAGEMENT__LOAD_DEFINITIONS", file.to_str().expect("a path in UTF-8"));
    nodes.start_program(0, &program(), &[variable]);
    nodes.await_log(0, "no majority of the cluster found");
    // A declaration fails after 10 s without a majority.
    std::thread::sleep(Duration::from_secs(12));
    nodes.start_node(1);
    nodes.await_log(0, "definitions imported");
    let log = nodes.log_of(0);
    assert!(log.contains(r#""imported":1,"#), "{log}");
}
