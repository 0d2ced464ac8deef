//! Client IDs, sessions and retained messages of MQTT across nodes.

use std::collections::BTreeSet;

use super::nodes::Nodes;
use super::program;
use crate::support::mqtt::{Connect, RETAIN};
use crate::support::wait::eventually;

fn address(nodes: &Nodes, index: usize) -> String {
    let amqp = &nodes.addresses()[index % 3];
    format!("{}:11883", amqp.rsplit_once(':').expect("a port").0)
}

fn start(nodes: &mut Nodes, index: usize) {
    let bind = address(nodes, index);
    nodes.start_program(
        index,
        &program(),
        &[("WARREN_MQTT__BIND", &bind), ("WARREN_MQTT__DURABLE_QUEUE_TYPE", "quorum")],
    );
}

fn three_nodes() -> Nodes {
    let mut nodes = Nodes::not_started(3);
    (0..3).for_each(|index| start(&mut nodes, index));
    nodes.await_healthy();
    // The two nodes that have joined may connect to each other a second later, and a claim of a client ID needs that link.
    for index in 0..3 {
        eventually("both links", || {
            (nodes.log_of(index).matches("link established").count() >= 2).then_some(())
        });
    }
    nodes
}

#[test]
fn a_client_id_has_one_connection_in_the_cluster_and_retained_messages_reach_all_nodes() {
    let mut nodes = three_nodes();
    let addresses = [0, 1, 2].map(|index| address(&nodes, index));
    for _ in 0..5 {
        let rivals = std::thread::scope(|scope| {
            addresses
                .each_ref()
                .map(|address| scope.spawn(|| Connect::clean("c").open(address)))
                .map(|it| it.join().expect("a CONNACK"))
        });
        assert_eq!(rivals.into_iter().filter_map(|mut client| client.publish(0, "t", &[], b"")).count(), 1);
    }
    let (mut first, body) = (Connect::clean("c").open(&addresses[0]), vec![1; 5 << 20]);
    first.subscribe("other", 1);
    assert!(first.publish(RETAIN, "t", &[], &body).is_some());
    nodes.kill(0);
    for address in &addresses[1..] {
        let mut next = Connect::clean("c").open(address);
        assert_eq!((next.has_session, next.subscribe("t", 1)), (false, 1));
        assert!(next.receive().body == body);
    }
}

#[test]
fn a_node_that_returns_closes_old_connections_and_leaves_the_new_sessions_alone() {
    let mut nodes = three_nodes();
    let (old_node, new_node) = (address(&nodes, 0), address(&nodes, 1));
    let mut old = Connect { will: Some(("state", 0)), ..Connect::clean("c") }.open(&old_node);
    old.subscribe("t", 1);
    nodes.signal(0, "STOP");
    // The claim must not wait in the link.
    nodes.await_log(1, "link lost");
    let mut new = Connect::lasting("c").open(&new_node);
    new.subscribe("t", 1);
    for topic in ["t", "state"] {
        assert!(new.publish(RETAIN, topic, &[], b"new").is_some());
    }
    nodes.signal(0, "CONT");
    old.last_error();
    nodes.await_healthy();
    // A stop waits until the will is published or discarded.
    nodes.stop(0);
    drop(new);
    let mut last = Connect::lasting("c").open(&new_node);
    assert_eq!((last.has_session, last.receive().topic.as_str()), (true, "t"));
    last.subscribe("state", 1);
    assert_eq!(last.receive().body, b"new");
}

#[test]
#[ignore = "long"]
fn messages_with_a_puback_survive_twenty_kills() {
    let mut nodes = three_nodes();
    assert_eq!(Connect::lasting("device").open(&address(&nodes, 0)).subscribe("t/#", 1), 1);
    let (mut sent, mut open, mut retained) = (0, BTreeSet::new(), BTreeSet::new());
    for round in 0..20 {
        // The device loses its own node or another one, with messages that it has not acknowledged.
        let mut device = Connect::lasting("device").open(&address(&nodes, round + round % 2));
        (0..open.len().min(20)).for_each(|_| _ = open.remove(&device.receive().topic));
        let mut sender = Connect::clean("sender").open(&address(&nodes, round + 1));
        std::thread::scope(|scope| {
            let kill = scope.spawn(|| {
                nodes.kill(round % 3);
                start(&mut nodes, round % 3);
                nodes.await_healthy();
            });
            while !kill.is_finished() {
                sent += 1;
                let topic = format!("t/{sent}");
                if sender.publish(RETAIN, &topic, &[], b"m") == Some(0) {
                    retained.insert(topic.clone());
                    open.insert(topic);
                }
            }
        });
    }
    assert!(open.len() > 20, "too few of {sent} messages were acknowledged");
    let (mut device, mut reader) =
        (Connect::lasting("device").open(&address(&nodes, 0)), Connect::clean("").open(&address(&nodes, 1)));
    reader.subscribe("t/+", 0);
    // A lost message ends this with a timeout.
    for (client, missing) in [(&mut device, &mut open), (&mut reader, &mut retained)] {
        while !missing.is_empty() {
            missing.remove(&client.receive().topic);
        }
    }
}
