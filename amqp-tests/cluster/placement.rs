//! The number of replicas, zones, and nodes that stay away.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::declarations::{declare, is_confirmed, open};
use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::program;

/// Returns the names of the voters of each group, if all groups have a leader and all members are in sync.
fn voters(nodes: &Nodes, through: usize) -> Option<Vec<BTreeSet<String>>> {
    let (_, status) = HttpApi::at(&nodes.management()[through]).get("/cluster");
    let name = |member: &Value| {
        let node = status["nodes"].as_array()?.iter().find(|node| node["node"] == member["node"])?;
        node["name"].as_str().filter(|_| member["is_in_sync"] == true).map(str::to_owned)
    };
    let voters = |group: &Value| {
        let members = group["members"].as_array().filter(|members| !members.is_empty())?;
        members.iter().filter(|member| member["is_voter"] == true).map(name).collect()
    };
    status["groups"].as_array()?.iter().map(voters).collect()
}

#[test]
fn a_queue_or_policy_gets_the_replicas_that_it_asks_for_or_is_refused() {
    let mut nodes = Nodes::healthy(4);
    let groups = eventually("the voters", || voters(&nodes, 0));
    assert!(groups[1..].iter().all(|voters| voters.len() == 3), "the default of four nodes: {groups:?}");
    let api = HttpApi::at(&nodes.management()[1]);
    let queue =
        |kind, key: &str, size| json!({"durable": true, "arguments": {"x-queue-type": kind, key: size}});
    let policy = |pattern: &str, definition: Value| json!({"pattern": pattern, "definition": definition});
    let requests = |size: u16| {
        [
            ("/queues/%2f/quorum", queue("quorum", "x-quorum-initial-group-size", size)),
            ("/queues/%2f/stream", queue("stream", "x-initial-cluster-size", size)),
            ("/policies/%2f/target", policy("^targeted$", json!({"target-group-size": size}))),
            ("/policies/%2f/mirrors", policy("^mirrored$", json!({"ha-mode": "exactly", "ha-params": size}))),
        ]
    };
    for (path, body) in requests(5) {
        let (status, answer) = api.request("PUT", path, &body);
        assert_eq!((status, api.get(path).0), (400, 404), "{path}: {answer}");
        assert!(answer.to_string().contains("asks for 5 replicas, but the number of nodes is 4"), "{answer}");
    }
    let [.., (path, mirrors)] = requests(4);
    let warning = "The queues get 4 replicas instead of 3, and so do all other queues of their Raft groups.";
    assert_eq!(api.request("PUT", &format!("{path}?dry_run=true"), &mirrors).1["warnings"], json!([warning]));
    for (path, body) in requests(4) {
        assert_eq!(api.request("PUT", path, &body).0, 201, "{path}");
    }
    // Each of the four groups gets one queue, which asks for its replicas in another way than the others.
    for (name, kind) in [("targeted", "quorum"), ("mirrored", "classic")] {
        let body = json!({"durable": true, "arguments": {"x-queue-type": kind}});
        assert_eq!(api.request("PUT", &format!("/queues/%2f/{name}"), &body).0, 201, "{name}");
    }
    nodes.await_healthy();
    let groups = eventually("the voters", || voters(&nodes, 0));
    assert!(groups.iter().all(|voters| voters.len() == 4), "{groups:?}");
    // In a cluster that has become smaller, only new objects are refused.
    nodes.kill(3);
    nodes.forget(3);
    for (path, body) in requests(4) {
        assert_eq!(api.request("PUT", path, &body).0, 204, "{path}");
        assert_eq!(api.request("PUT", &format!("{path}2"), &body).0, 400, "{path}");
    }
}

#[test]
fn replicas_are_spread_over_zones_and_rebuilt_when_their_node_stays_away() {
    let mut nodes = Nodes::not_started(4);
    let start = |nodes: &mut Nodes, index: usize| {
        let zone = ("WARREN_CLUSTER__ZONE", ["a", "a", "b", "c"][index]);
        let settings = [zone, ("WARREN_CLUSTER__REPLICAS", "3"), ("WARREN_CLUSTER__REBUILD_AFTER_S", "2")];
        nodes.start_program(index, &program(), &settings);
    };
    (0..4).for_each(|index| start(&mut nodes, index));
    nodes.await_healthy();
    let voters_with = |name: &str| BTreeSet::from([name, "node3", "node4"].map(str::to_owned));
    let await_spread = |nodes: &Nodes| {
        eventually("one voter in each zone, on both nodes of the first", || {
            let sets: BTreeSet<_> = voters(nodes, 2)?.into_iter().collect();
            (sets == BTreeSet::from([voters_with("node1"), voters_with("node2")])).then_some(())
        });
    };
    await_spread(&nodes);
    let runtime = Runtime::new().expect("a runtime");
    let address = nodes.addresses()[2].clone();
    let publish = async |earlier_messages| {
        let (_connection, channel) = open(&address).await;
        for queue in ["a", "b", "c", "d"] {
            assert_eq!(declare(&channel, queue).await, earlier_messages);
            assert!(is_confirmed(&channel, queue).await);
        }
    };
    runtime.block_on(publish(0));
    nodes.kill(0);
    eventually("all replicas of the first zone on its other node", || {
        voters(&nodes, 2)?.iter().all(|voters| *voters == voters_with("node2")).then_some(())
    });
    // Without the rebuilt replicas, the loss of a second node would stop some groups.
    nodes.kill(3);
    runtime.block_on(publish(1));
    [0, 3].into_iter().for_each(|index| start(&mut nodes, index));
    nodes.await_healthy();
    await_spread(&nodes);
    runtime.block_on(publish(2));
}
