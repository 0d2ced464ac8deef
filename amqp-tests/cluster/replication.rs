//! In a cluster, every durable queue is replicated, whatever its type, its arguments and its policy.

use std::time::{Duration, Instant};

use serde_json::json;

use super::http_api::eventually;
use super::nodes::Nodes;
use super::program;
use crate::support::waiting::{acked, confirming};
use crate::support::wire::{Channel, Conn, Delivery, Dial, HttpApi, Props, is_long};

/// Removes all ready messages. Returns their bodies, and whether any of them was marked as redelivered.
fn take_all(ch: Channel<'_>, queue: &str) -> (Vec<String>, bool) {
    let messages: Vec<_> = std::iter::from_fn(|| ch.pull(queue)).collect();
    (messages.iter().map(Delivery::text).collect(), messages.iter().any(|got| got.redelivered))
}

fn connect_after_start(nodes: &Nodes, index: usize) -> Conn {
    eventually("a connection", || Dial::to(&nodes.addresses()[index]).try_open())
}

#[test]
fn durable_classic_queues_survive_the_loss_of_a_node_and_of_its_disk() {
    let mut nodes = Nodes::healthy(3);
    let api = HttpApi::at(&nodes.management()[0]);
    for (name, priority, definition) in
        [("mirror", 0, json!({"ha-mode": "all"})), ("limit", 1, json!({"max-length": 100}))]
    {
        let policy = json!({"pattern": "^limited$", "priority": priority, "definition": definition});
        assert_eq!(api.put(&format!("/policies/%2F/{name}"), &policy).0, 201);
    }
    let conn = nodes.connect(2);
    let ch = confirming(&conn, 1);
    ch.queue_declare("plain").durable().ok();
    ch.queue_declare("limited").durable().ok();
    ch.queue_declare("unique").durable().arg("x-message-deduplication", true).ok();
    ch.queue_declare("ranked").durable().arg("x-max-priority", 255).ok();
    let queues = ["plain", "limited", "unique", "ranked"];
    // The messages are transient, and their bodies are also their priorities and their IDs.
    let publish_to_all = |ch: Channel<'_>, number: u8| {
        for queue in queues {
            let props = Props { priority: Some(number), ..Props::default() };
            let publish = ch.publish("", queue, number.to_string()).props(props);
            acked(ch, publish.header("x-deduplication-header", number.to_string().as_str()));
        }
    };
    [1, 254].into_iter().for_each(|number| publish_to_all(ch, number));

    nodes.kill(2);
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    queues.iter().for_each(|queue| assert_eq!(ch.counts(queue).0, 2, "{queue}"));
    nodes.wipe(2);
    nodes.start_node(2);
    eventually("the second join", || {
        (nodes.log_of(2).matches("joined a cluster").count() == 2).then_some(())
    });
    nodes.await_healthy();
    let conn = nodes.connect(2);
    let ch = confirming(&conn, 1);
    [255, 1].into_iter().for_each(|number| publish_to_all(ch, number));

    // Each majority now needs the node that was wiped.
    nodes.kill(0);
    let expected = ["1 254 255 1", "1 254 255 1", "1 254 255", "255 254 1 1"];
    assert_eq!(queues.map(|queue| ch.pull_all(queue).join(" ")), expected);
}

#[test]
fn by_default_five_nodes_survive_the_loss_of_any_two() {
    let mut nodes = Nodes::healthy(5);
    let one_in_each_group = ["a", "b", "c", "d"];
    let (conn, api) = (nodes.connect(0), HttpApi::at(&nodes.management()[0]));
    let ch = conn.channel(1);
    for queue in one_in_each_group {
        ch.queue_declare(queue).durable().ok();
        eventually("five replicas", || {
            (api.get(&format!("/queues/%2F/{queue}")).1["in_sync"].as_array()?.len() == 5).then_some(())
        });
    }
    let pairs = (0..5).flat_map(|first| (first + 1..5).map(move |second| [first, second]));
    for pair in pairs.take(if is_long() { 10 } else { 1 }) {
        nodes.await_healthy();
        let (conn, body) = (nodes.connect(pair[0]), format!("{pair:?}"));
        let ch = confirming(&conn, 1);
        one_in_each_group.iter().for_each(|queue| acked(ch, ch.publish("", queue, &body).persistent()));
        let conn = nodes.connect((0..5).find(|index| !pair.contains(index)).expect("three other nodes"));
        let ch = conn.channel(1);
        pair.into_iter().for_each(|index| nodes.kill(index));
        for queue in one_in_each_group {
            let got = ch.get(queue).expect("the confirmed message");
            assert_eq!(got.text(), body, "{queue}");
            ch.ack(got.tag).send();
            assert_eq!(ch.counts(queue).0, 0, "{queue}");
        }
        conn.close();
        pair.into_iter().for_each(|index| nodes.start_node(index));
    }
}

#[test]
fn a_single_node_that_becomes_a_cluster_replicates_its_durable_queues() {
    let mut nodes = Nodes::not_started(3);
    let file = nodes.dir().join("node1.toml");
    let config = std::fs::read_to_string(&file).expect("a configuration");
    let (single, _) = config.split_once("[cluster]").expect("the last section");
    std::fs::write(&file, single).expect("a writable file");
    nodes.start_node(0);
    let conn = connect_after_start(&nodes, 0);
    let ch = confirming(&conn, 1);
    let (queues, bodies) = (["orders", "invoices"], Vec::from_iter((0..20).map(|number| number.to_string())));
    for queue in queues {
        ch.queue_declare(queue).durable().ok();
        ch.queue_bind(queue, "amq.fanout", "").ok();
    }
    bodies[..19].iter().for_each(|body| acked(ch, ch.publish("amq.fanout", "", body).persistent()));
    conn.close();
    nodes.stop(0);

    std::fs::write(&file, &config).expect("a writable file");
    nodes.start_program(0, &program(), &[("WARREN_CLUSTER__SEEDS", "[]")]);
    connect_after_start(&nodes, 0);
    (1..3).for_each(|index| nodes.start_node(index));
    nodes.await_healthy();
    let conn = nodes.connect(1);
    let ch = confirming(&conn, 1);
    acked(ch, ch.publish("amq.fanout", "", &bodies[19]).persistent());
    nodes.kill(0);
    for queue in queues {
        assert_eq!(take_all(ch, queue), (bodies.clone(), false), "{queue}");
    }
}

#[test]
fn delays_are_on_time_and_unmarked_when_a_node_is_lost() {
    const TTL: Duration = Duration::from_secs(6);
    let mut nodes = Nodes::healthy(3);
    super::waiting_messages::await_balanced_leaders(&nodes);
    let conn = nodes.connect(0);
    let ch = conn.channel(1);
    for (queue, next) in [("first", "second"), ("second", "due")] {
        let declare =
            ch.queue_declare(queue).durable().arg("x-message-ttl", i32::try_from(TTL.as_millis()).unwrap());
        declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", next).ok();
    }
    ch.queue_declare("due").durable().ok();
    let (_, first) = HttpApi::at(&nodes.management()[0]).get("/queues/%2F/first");
    assert_eq!(
        [&first["members"], &first["in_sync"]].map(|nodes| nodes.as_array().map(Vec::len)),
        [Some(3); 2]
    );
    let leader = first["leader"].as_str().and_then(|name| name.strip_prefix("node")?.parse::<usize>().ok());
    let leader = leader.expect("the name of a node") - 1;

    let conn = nodes.connect((leader + 1) % 3);
    let ch = confirming(&conn, 1);
    let sent = Instant::now();
    acked(ch, ch.publish("", "first", "order"));
    let confirmed = Instant::now();
    std::thread::sleep(TTL / 2);
    nodes.kill(leader);
    std::thread::sleep(TTL);
    let order = ch.pull_soon("due");
    assert!(sent.elapsed() >= 2 * TTL, "early, after {:?}", sent.elapsed());
    assert!(confirmed.elapsed() < 2 * TTL + Duration::from_secs(2), "late, after {:?}", confirmed.elapsed());
    assert!(!order.redelivered);
}
