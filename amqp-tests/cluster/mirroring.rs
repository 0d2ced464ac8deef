//! Queues that are not durable under a policy with `ha-mode`, as pika and oslo.messaging declare them.

use serde_json::json;

use super::nodes::Nodes;
use crate::support::waiting::confirming;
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
