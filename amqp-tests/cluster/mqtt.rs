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
    nodes.start_program(index, &program(), &[("WARREN_MQTT__BIND", &bind)]);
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
fn a_paused_node_publishes_the_wills_of_only_those_devices_that_are_away() {
    let mut nodes = three_nodes();
    let (paused, other) = (address(&nodes, 0), address(&nodes, 1));
    let mut watcher = Connect::clean("watcher").open(&other);
    watcher.subscribe("#", 1);
    let [back, away] = ["back", "away"].map(|id| Connect { will: Some((id, 0)), ..Connect::lasting(id) });
    let old = [back.open(&paused), away.open(&paused)];
    nodes.signal(0, "STOP");
    drop(old);
    let _back = back.open(&other);
    away.open(&other).disconnect();
    nodes.signal(0, "CONT");
    assert_eq!(watcher.receive().topic, "away");
    nodes.await_log(0, "its client reconnected");
    nodes.await_healthy();
    watcher.publish(0, "end", &[], b"");
    assert_eq!(watcher.receive().topic, "end");
}

#[test]
fn a_burst_with_qos_0_reaches_a_subscriber_on_another_node() {
    let nodes = three_nodes();
    let (conn, mut device) = (nodes.connect(0), Connect::clean("device").open(&address(&nodes, 1)));
    device.subscribe("t", 0);
    let ch = conn.channel(1);
    (0..7000).for_each(|_| ch.publish("amq.topic", "t", vec![0; 2048]).send());
    (0..7000).for_each(|_| _ = device.receive());
}

#[test]
fn a_connect_that_its_device_has_given_up_has_no_effect() {
    let mut nodes = three_nodes();
    let (paused, other) = (address(&nodes, 0), address(&nodes, 1));
    let first = |id| Connect { is_clean: true, ..Connect::lasting(id) };
    nodes.signal(0, "STOP");
    drop(first("closed").send(&paused));
    let left_open = first("open").send(&paused);
    nodes.await_log(1, "link lost");
    for id in ["closed", "open"] {
        let mut device = first(id).open(&other);
        device.subscribe("t", 1);
        device.disconnect();
    }
    assert_eq!(Connect::clean("").open(&other).publish(0, "t", &[], b"m"), Some(0));
    nodes.signal(0, "CONT");
    assert_eq!(left_open.connack().err(), Some(0x88));
    nodes.await_log(0, "the CONNECT of MQTT client 'closed' has no effect");
    nodes.await_healthy();
    for id in ["closed", "open"] {
        assert_eq!(Connect::lasting(id).open(&other).receive().body, b"m");
    }
}

#[test]
fn a_stop_publishes_a_will_before_its_device_can_return() {
    let mut nodes = three_nodes();
    let (stopping, other) = (address(&nodes, 0), address(&nodes, 1));
    let mut watcher = Connect::clean("watcher").open(&other);
    watcher.subscribe("state", 1);
    let connect = Connect { will: Some(("state", 0)), ..Connect::clean("c") };
    let device = connect.open(&stopping);
    let _device = std::thread::scope(|scope| {
        scope.spawn(|| nodes.stop(0));
        device.last_error();
        let mut device = connect.open(&other);
        assert_eq!(device.publish(RETAIN, "state", &[], b"back"), Some(0));
        device
    });
    assert_eq!([(); 2].map(|()| watcher.receive().body), [b"gone", b"back"]);
}

#[test]
fn the_subscribers_of_a_lost_node_harm_no_publisher() {
    for signal in ["KILL", "STOP"] {
        let nodes = three_nodes();
        let subscribe = |connect: Connect<'_>, index, topic, qos| {
            let mut client = connect.open(&address(&nodes, index));
            assert_eq!(client.subscribe(topic, qos), qos);
            client
        };
        let _lost = [
            (Connect::lasting("sleeper"), "#", 1),
            (Connect::lasting("lossy"), "#", 0),
            (Connect::clean("clean"), "t", 1),
        ]
        .map(|(connect, topic, qos)| subscribe(connect, 2, topic, qos));
        let mut healthy = subscribe(Connect::clean("healthy"), 1, "#", 1);
        let [mut sender, mut exact] =
            ["sender", "exact"].map(|id| Connect::lasting(id).open(&address(&nodes, 0)));
        let conn = nodes.connect(0);
        let ch = conn.channel(1);
        ch.tx_select().ok();
        nodes.signal(2, signal);
        ch.publish("amq.topic", "t", "0").send();
        ch.tx_commit().send();
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(exact.publish_once("t", b"2"), Some(0)));
            assert_eq!(sender.publish(0, "t", &[], b"1"), Some(0));
        });
        let mut sleeper = Connect::lasting("sleeper").open(&address(&nodes, 0));
        assert_eq!(exact.publish_once("end", b"3"), Some(0));
        for client in [&mut healthy, &mut sleeper] {
            let mut bodies = [(); 4].map(|()| client.receive().body);
            bodies.sort();
            assert_eq!(bodies, [b"0", b"1", b"2", b"3"], "{signal}");
        }
        ch.next().method().is((90, 21));
    }
}

#[test]
#[ignore = "long"]
fn messages_with_qos_2_are_stored_once_through_kills_and_pauses() {
    let mut nodes = three_nodes();
    let addresses = [0, 1, 2].map(|index| address(&nodes, index));
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    for queue in ["first", "second"] {
        ch.queue_declare(queue).durable().arg("x-queue-type", "quorum").ok();
        ch.queue_bind(queue, "amq.topic", "t").ok();
    }
    // For a moment after its pause, a node cannot tell a new `CONNECT` from an old one, and asks the device to connect again.
    let connect = |address: &str| {
        eventually("a CONNACK", || {
            Connect::lasting("meter").dial(address).inspect_err(|code| assert_eq!(*code, 0x88)).ok()
        })
    };
    let (mut completed, mut is_received) = (0_u32, false);
    for round in 0..12 {
        let (victim, mut meter) = (round % 3, connect(&addresses[(round + round / 6) % 3]));
        std::thread::scope(|scope| {
            let fault = scope.spawn(|| {
                if round % 2 == 0 {
                    nodes.kill(victim);
                    start(&mut nodes, victim);
                } else {
                    nodes.signal(victim, "STOP");
                    // Its node is passed over, so this takes the session from a connection that is paused in any step.
                    drop(Connect::lasting("meter").dial(&addresses[(victim + 1) % 3]));
                    nodes.signal(victim, "CONT");
                }
                nodes.await_healthy();
            });
            while !fault.is_finished() {
                is_received = is_received || meter.publish_once("t", &completed.to_be_bytes()) == Some(0);
                if !is_received || !meter.release() {
                    break;
                }
                (completed, is_received) = (completed + 1, false);
            }
        });
    }
    let mut meter = connect(&addresses[0]);
    assert!(is_received || meter.publish_once("t", &completed.to_be_bytes()) == Some(0));
    assert!(meter.release() && meter.publish_once("t", b"end") == Some(0) && completed > 12);
    let conn = nodes.connect(0);
    for queue in ["first", "second"] {
        let ch = conn.channel(if queue == "first" { 1 } else { 2 });
        let mut numbers: Vec<_> =
            (0..completed + 2).map(|_| ch.pull_soon(queue).body).filter(|body| body != b"end").collect();
        numbers.sort();
        assert!(
            numbers.into_iter().eq((0..=completed).map(|number| number.to_be_bytes().to_vec())),
            "{queue}"
        );
        assert_eq!(ch.counts(queue).0, 0);
    }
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
