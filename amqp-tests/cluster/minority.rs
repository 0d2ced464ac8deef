//! Nodes without a majority.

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
use crate::support::wire::Encoder;

/// Time limit for each step.
const TIMEOUT: Duration = Duration::from_secs(60);
const BLOCKED: (u16, u16) = (10, 60);
const UNBLOCKED: (u16, u16) = (10, 61);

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
fn a_group_without_a_majority_blocks_only_its_own_publishers() {
    let mut nodes = Nodes::not_started(5);
    let settings = [("WARREN_CLUSTER__REPLICAS", "3"), ("WARREN_CLUSTER__LEADER_TIMEOUT_MS", "1000")];
    (0..5).for_each(|index| nodes.start_program(index, &program(), &settings));
    nodes.await_healthy();
    let setup = nodes.connect(0);
    setup.channel(1).queue_declare("lost").durable().arg("x-queue-type", "quorum").ok();
    let members = HttpApi::at(&nodes.management()[0]).get("/queues/%2F/lost").1["members"].to_string();
    // The metadata keeps its majority with three of five nodes.
    let (mut killed, others): (Vec<_>, Vec<_>) =
        (0..5).partition(|at| members.contains(&format!("node{}", at + 1)));
    killed.truncate(2);
    let conns: Vec<_> = (0..3).map(|_| nodes.connect(others[0])).collect();
    let [first, late, bystander] = [0, 1, 2].map(|at| confirming(&conns[at], 1));
    bystander.queue_declare("local").durable().ok();
    killed.iter().for_each(|index| nodes.kill(*index));
    // This waits for the election of the metadata group, if there is one.
    bystander.queue_declare("after").ok();
    for (ch, conn) in [(first, &conns[0]), (late, &conns[1])] {
        ch.put("lost", "waits");
        assert!(conn.next_within(0, TIMEOUT).method().is(BLOCKED).short().contains("no majority"));
        acked(bystander, bystander.publish("", "local", "passes").persistent());
    }
    // The node routes a publish before it reads the body, so waiting clients do not fill its memory.
    let unread = nodes.connect(others[0]);
    unread.channel(1);
    unread.send(1, Encoder::method(60, 40).u16(0).short("").short("lost").u8(0));
    unread.frame(2, 1, &[[0, 60, 0, 0].as_slice(), &200_000_u64.to_be_bytes(), &[0, 0]].concat());
    unread.next_within(0, TIMEOUT).method().is(BLOCKED);
    nodes.start_program(killed[0], &program(), &settings);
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
