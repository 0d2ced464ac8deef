//! Rolling upgrades of a cluster to a next release, whose part the program plays with a variable. `conversion` has the
//! upgrades that need a stop of all nodes.

use std::time::Duration;

use serde_json::{Value, json};

use super::http_api::{HttpApi, eventually};
use super::load::Load;
use super::nodes::Nodes;
use super::{fixtures, program};
use crate::support::wire;

/// In the order of publishing.
const PRIORITIES: [u64; 4] = [0, 4, 9, 31];

/// Returns the version that only the tests have.
fn next_version() -> u16 {
    fixtures::newest_version() + 1
}

/// The variables with which a node runs this release, and the next one.
const OLD: &[(&str, &str)] = &[];
const NEW: &[(&str, &str)] = &[fixtures::NEXT_RELEASE];

/// Declares a quorum queue and publishes a message of each priority.
fn fill_queue(nodes: &Nodes, queue: &str) {
    let api = HttpApi::at(&nodes.management()[0]);
    let quorum = json!({"durable": true, "arguments": {"x-queue-type": "quorum"}});
    eventually("the declaration", || {
        (api.request("PUT", &format!("/queues/%2F/{queue}"), &quorum).0 / 100 == 2).then_some(())
    });
    for priority in PRIORITIES {
        let properties = json!({"priority": priority, "delivery_mode": 2});
        let message = json!({"properties": properties, "routing_key": queue, "payload": "", "payload_encoding": "string"});
        assert_eq!(api.request("POST", "/exchanges/%2F/amq.default/publish", &message).1["routed"], true);
    }
}

/// Returns the priorities in the order of delivery, and requeues the messages.
fn priorities_in(nodes: &Nodes, index: usize, queue: &str) -> Vec<u64> {
    let request = json!({"count": 9, "ackmode": "ack_requeue_true", "encoding": "auto"});
    let api = HttpApi::at(&nodes.management()[index]);
    eventually("all messages", || {
        let (_, messages) = api.request("POST", &format!("/queues/%2F/{queue}/get"), &request);
        let messages = messages.as_array().filter(|messages| messages.len() >= PRIORITIES.len())?;
        messages.iter().map(|message: &Value| message["properties"]["priority"].as_u64()).collect()
    })
}

fn with_features(nodes: &Nodes, place: &str, step: fn(&wire::Conn, &wire::HttpApi, &str)) {
    step(&wire::Dial::to(&nodes.addresses()[0]).open(), &wire::HttpApi::at(&nodes.management()[0]), place);
}

/// Starts three nodes with the golden data, which has the queues `cold` and `log`.
fn golden_cluster() -> Nodes {
    let archive = fixtures::archive("cluster");
    fixtures::write_if_requested(&archive, || {
        let mut nodes = Nodes::on_loopback(3);
        nodes.await_healthy();
        fill_queue(&nodes, "cold");
        with_features(&nodes, "cold", fixtures::fill_features);
        // A new member receives a snapshot, which it keeps in the cold store.
        nodes.stop(2);
        nodes.wipe(2);
        nodes.start_node(2);
        nodes.await_healthy();
        fill_queue(&nodes, "log");
        with_features(&nodes, "log", fixtures::fill_features);
        (0..3).for_each(|index| nodes.stop(index));
        fixtures::pack(nodes.dir(), &archive);
    });
    let mut nodes = Nodes::not_started(3);
    fixtures::unpack(&archive, nodes.dir());
    (0..3).for_each(|index| nodes.start_node(index));
    nodes.await_healthy();
    nodes
}

/// Checks the golden data through the first node, and consumes a part of it.
pub(super) fn check_golden_data(nodes: &Nodes) {
    for place in ["cold", "log"] {
        assert_eq!(priorities_in(nodes, 0, place), [31, 9, 4, 0]);
        with_features(nodes, place, fixtures::check_features);
    }
}

pub(super) fn has_version(nodes: &Nodes, version: u16) -> bool {
    nodes.command(0, &["status"]).is_ok_and(|text| text.contains(&format!("cluster version {version}")))
}

#[test]
fn a_cluster_is_upgraded_downgraded_and_upgraded_again_under_load() {
    let mut nodes = golden_cluster();
    let mut load = Load::on(&mut nodes);
    let mut releases = [OLD; 3];
    let steps = [(0, NEW), (1, NEW), (2, NEW), (2, OLD), (1, OLD), (0, OLD), (0, NEW), (1, NEW), (2, NEW)];
    for (step, (index, release)) in steps.into_iter().enumerate() {
        load.fault("replace");
        nodes.stop(index);
        releases[index] = release;
        nodes.start_program(index, &program(), release);
        load.await_healthy(&mut nodes);
        fill_queue(&nodes, &format!("step{step}"));
        let killed = (step + step / 3 + 1) % 3;
        load.fault("kill");
        nodes.kill(killed);
        load.await_progress();
        if step == 0 {
            let error = nodes.command(0, &["finalize-upgrade"]).expect_err("a node is down");
            assert!(error.contains("node2 is down") && error.contains("node3 runs"), "{error}");
        }
        nodes.start_program(killed, &program(), releases[killed]);
        load.await_healthy(&mut nodes);
    }
    assert!(has_version(&nodes, fixtures::newest_version()));
    load.fault("finalize");
    eventually("the command", || nodes.command(1, &["finalize-upgrade"]).ok());
    assert!(has_version(&nodes, next_version()));
    fill_queue(&nodes, "finalized");
    load.fault("kill");
    nodes.kill(0);
    load.await_progress();
    nodes.start_program(0, &program(), NEW);
    load.await_healthy(&mut nodes);
    let gaps = load.finish();
    // Less than a second on an idle machine.
    assert!(gaps.iter().all(|(_, gap)| *gap < Duration::from_secs(5)), "{gaps:?}");
    for queue in ["cold", "log", "step0", "step2", "step8", "finalized"] {
        assert_eq!(priorities_in(&nodes, 0, queue), [31, 9, 4, 0], "{queue}");
    }
    nodes.stop(2);
    for error in ["FORMAT", "which the node's release does not support"] {
        nodes.start_program(2, &program(), OLD);
        assert!(!nodes.await_end(2).success());
        nodes.await_log(2, error);
        nodes.wipe(2);
    }
}

#[test]
fn an_upgrade_is_finalized_when_the_last_node_has_waited() {
    let mut nodes = golden_cluster();
    for index in 0..3 {
        assert!(has_version(&nodes, fixtures::newest_version()));
        nodes.stop(index);
        nodes.start_program(
            index,
            &program(),
            &[fixtures::NEXT_RELEASE, ("WARREN_CLUSTER__FINALIZE_UPGRADE_AFTER_S", "1")],
        );
        nodes.await_healthy();
        std::thread::sleep(Duration::from_secs(2));
    }
    eventually("the new version", || has_version(&nodes, next_version()).then_some(()));
    (0..3).for_each(|index| nodes.await_log(index, "cluster version in use"));
}

#[test]
fn priorities_in_data_of_this_version_survive_the_loss_of_each_node() {
    let mut nodes = golden_cluster();
    for index in 0..3 {
        nodes.kill(index);
        for queue in ["cold", "log"] {
            assert_eq!(priorities_in(&nodes, (index + 1) % 3, queue), [31, 9, 4, 0]);
        }
        nodes.start_node(index);
        nodes.await_healthy();
    }
}

#[test]
fn features_in_data_of_this_version_are_read() {
    check_golden_data(&golden_cluster());
}
