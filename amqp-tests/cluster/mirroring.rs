//! Queues under a policy with `ha-mode`, also those that are not durable, as pika and oslo.messaging declare them.

use std::time::{Duration, Instant};

use serde_json::json;

use super::nodes::Nodes;
use crate::support::waiting::{acked, confirming};
use crate::support::wire::HttpApi;

fn set_policy(nodes: &Nodes) {
    let policy = json!({"pattern": "", "definition": {"ha-mode": "all"}, "apply-to": "queues"});
    assert_eq!(HttpApi::at(&nodes.management()[0]).put("/policies/%2F/mirror", &policy).0, 201);
}

#[test]
fn transient_queues_keep_messages_and_bindings_without_their_node() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let conn = nodes.connect(2);
    let ch = confirming(&conn, 1);
    ch.exchange_declare("calls", "fanout").ok();
    let add_queue_and_publish = |queue: &str, body: &str| {
        ch.queue_declare(queue).ok();
        ch.queue_bind(queue, "calls", "").ok();
        ch.publish("calls", "", body).send();
        assert!(ch.confirm().acked);
    };
    add_queue_and_publish("old", "1");
    set_policy(&nodes);
    nodes.await_log(2, "queue migrated to a replicated type");
    add_queue_and_publish("new", "2");
    nodes.kill(2);
    nodes.start_node(2);
    nodes.await_healthy();

    let conn = nodes.connect(0);
    let ch = confirming(&conn, 1);
    ch.publish("calls", "", "3").send();
    assert!(ch.confirm().acked);
    for (queue, expected) in [("old", "123"), ("new", "23")] {
        ch.queue_declare(queue).ok();
        assert_eq!(ch.pull_all(queue).concat(), expected, "{queue}");
        let fields = json!({"durable": false, "policy_problem": null});
        HttpApi::at(&nodes.management()[0]).await_queue(queue, fields);
    }
    ch.queue_declare("own").exclusive().ok();
    let problem = "'ha-mode' has no effect. Exclusive queues are never replicated.";
    HttpApi::at(&nodes.management()[0]).await_queue("own", json!({"policy_problem": problem}));
}

#[test]
fn an_auto_delete_queue_waits_for_the_consumer_of_a_node_that_ends() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    set_policy(&nodes);
    let conn = nodes.connect(0);
    let ch = confirming(&conn, 1);
    ch.queue_declare("replies").auto_delete().ok();
    ch.put("replies", "reply");
    assert!(ch.confirm().acked);
    let consume_through = |nodes: &Nodes, index| {
        let consumer = nodes.connect(index);
        consumer.channel(1).consume("replies", "c").ok();
        consumer
    };
    for end in [Nodes::kill, Nodes::stop] {
        let _consumer = consume_through(&nodes, 2);
        end(&mut nodes, 2);
        nodes.start_node(2);
        nodes.await_healthy();
        ch.await_ready("replies", 1);
    }
    consume_through(&nodes, 1).abort();
    ch.await_gone("replies");
}

#[test]
fn delays_are_on_time_and_unmarked_when_a_node_is_lost() {
    const TTL: Duration = Duration::from_secs(6);
    let mut nodes = Nodes::healthy(3);
    super::waiting_messages::await_balanced_leaders(&nodes);
    set_policy(&nodes);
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
