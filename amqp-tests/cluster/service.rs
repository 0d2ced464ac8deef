//! Nodes that send their clients away: drained ones, those without a majority, and those that leave.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::http_api::{HttpApi, eventually};
use super::nodes::{CLIENT_PORT, Nodes, PEER_PORT};
use super::program;

fn is_ready(nodes: &Nodes, index: usize) -> bool {
    ureq::get(format!("http://{}/readyz", nodes.management()[index])).call().is_ok()
}

#[test]
fn a_node_that_is_drained_or_has_no_majority_fails_its_probe_and_closes_clients() {
    let mut nodes = Nodes::not_started(3);
    (0..3).for_each(|index| {
        nodes.start_program(
            index,
            &program(),
            &[("WARREN_CLUSTER__ISOLATION_TIMEOUT_S", "2"), ("WARREN_CLUSTER__LEADER_TIMEOUT_MS", "1000")],
        );
    });
    nodes.await_healthy();
    let idle = nodes.connect(0);
    nodes.command(1, &["drain", "node1"]).expect("a drain");
    idle.expect_close(320, (0, 0), "CONNECTION_FORCED - Node was put into maintenance mode");
    assert_eq!((is_ready(&nodes, 0), is_ready(&nodes, 1)), (false, true));
    eventually("the closed port", || TcpStream::connect(&nodes.addresses()[0]).err());
    let failures = || HttpApi::at(&nodes.management()[2]).get("/failures").1;
    eventually("the record on another node", || {
        (failures()[0]["reason"] == "closed_by_broker").then_some(())
    });
    let waited = nodes.command(1, &["status", "--wait", "5"]).expect_err("a node serves no clients");
    assert!(waited.contains("node 'node1' is drained"), "{waited}");
    nodes.command(1, &["drain", "node1", "--end"]).expect("the end of the drain");
    assert!(is_ready(&nodes, 0));

    let consumer = nodes.connect(0);
    let ch = consumer.channel(1);
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    ch.consume("q", "").ok();
    (1..3).for_each(|index| nodes.kill(index));
    eventually("the failing probe", || (!is_ready(&nodes, 0)).then_some(()));
    consumer.expect_close(320, (0, 0), "CONNECTION_FORCED - this node cannot reach a majority...");
    // In this time, the node also stops waiting for an election.
    let (mut connections, until) = (0, Instant::now() + Duration::from_secs(4));
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        let conn = nodes.connect(0);
        conn.channel(1).consume("q", "").send();
        conn.next_within(0, left);
        connections += 1;
    }
    assert!(connections <= 3, "{connections} connections");
    nodes.start_node(1);
    eventually("the passing probe", || is_ready(&nodes, 0).then_some(()));
}

#[test]
#[ignore = "long"]
fn a_new_node_has_replicas_after_the_wait_and_leaves_without_an_error() {
    let mut nodes = Nodes::not_started(4);
    let seeds = nodes.addresses()[..3]
        .iter()
        .map(|it| it.replace(&CLIENT_PORT.to_string(), &PEER_PORT.to_string()))
        .collect::<Vec<_>>();
    let variables = [("WARREN_CLUSTER__REPLICAS", "3"), ("WARREN_CLUSTER__SEEDS", &format!("{seeds:?}"))];
    (0..3).for_each(|index| nodes.start_program(index, &program(), &variables));
    nodes.command(0, &["status", "--wait", "90", "--nodes", "3"]).expect("a cluster");
    nodes.start_program(3, &program(), &variables);
    nodes.await_healthy();
    let status = HttpApi::at(&nodes.management()[0]).get("/cluster").1;
    let new = &status["nodes"][3]["node"];
    let groups = status["groups"].as_array().into_iter().flatten().skip(1);
    let own =
        groups.filter(|group| group["members"].as_array().into_iter().flatten().any(|it| it["node"] == *new));
    assert_eq!(own.count(), 3, "{status}");
    nodes.command(0, &["leave", "node4"]).expect("a leave");
    assert!(nodes.await_end(3).success());
    (0..4).for_each(|index| assert!(!nodes.log_of(index).contains("ERROR"), "node {index}"));
}

#[test]
fn a_new_cluster_survives_a_stop_as_soon_as_one_node_is_ready() {
    let mut nodes = Nodes::on_loopback(3);
    eventually("the passing probe", || is_ready(&nodes, 0).then_some(()));
    nodes.kill(0);
    let api = HttpApi::at(&nodes.management()[1]);
    eventually("a new leader of each group", || {
        let (status, cluster) = api.get("/cluster");
        let has_leader = |group: &serde_json::Value| group["leader"] != 0;
        (status == 200 && cluster["groups"].as_array()?.iter().all(has_leader)).then_some(())
    });
}

#[test]
fn a_peer_of_another_cluster_is_a_finding_on_both_sides() {
    let mut nodes = Nodes::healthy(3);
    nodes.kill(2);
    nodes.wipe(2);
    nodes.start_program(2, &program(), &[("WARREN_CLUSTER__SEEDS", "[]")]);
    nodes.await_log(2, "belongs to another cluster");
    for node in nodes.management() {
        let findings = || HttpApi::at(&node).get("/findings").1.to_string();
        eventually("the finding", || findings().contains("second_cluster").then_some(()));
    }
}
