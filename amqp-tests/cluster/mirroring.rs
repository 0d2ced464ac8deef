//! Queues under a policy with `ha-mode`, also those that are not durable, as pika and oslo.messaging declare them.

use serde_json::{Value, json};

use super::nodes::Nodes;
use crate::support::wait::eventually;
use crate::support::waiting::{acked, all_acked, confirming};
use crate::support::wire::HttpApi;

fn set_policy(nodes: &Nodes) {
    let policy = json!({"pattern": "", "definition": {"ha-mode": "all"}, "apply-to": "queues"});
    assert_eq!(HttpApi::at(&nodes.management()[0]).put("/policies/%2F/mirror", &policy).0, 201);
}

#[test]
fn a_transient_queue_is_mirrored_only_if_it_is_declared_under_the_policy() {
    let mut nodes = Nodes::healthy(3);
    let (conn, api) = (nodes.connect(2), HttpApi::at(&nodes.management()[0]));
    let ch = confirming(&conn, 1);
    ch.exchange_declare("calls", "fanout").ok();
    let add_queue_and_publish = |queue: &str, body: &str| {
        ch.queue_declare(queue).ok();
        ch.queue_bind(queue, "calls", "").ok();
        acked(ch, ch.publish("calls", "", body));
    };
    add_queue_and_publish("old", "1");
    set_policy(&nodes);
    add_queue_and_publish("new", "2");
    let problem = "'ha-mode' has no effect. The queue is not durable, and was declared before the policy applied. \
                   Delete it, and declare it again.";
    api.await_queue("old", json!({"messages": 2, "members": null, "policy_problem": problem}));
    nodes.kill(2);
    nodes.start_node(2);
    nodes.await_healthy();

    let conn = nodes.connect(0);
    let ch = confirming(&conn, 1);
    conn.channel(2).await_gone("old");
    acked(ch, ch.publish("calls", "", "3"));
    ch.queue_declare("new").ok();
    assert_eq!(ch.pull_all("new"), ["2", "3"]);
    api.await_queue("new", json!({"durable": false, "policy_problem": null}));
    ch.queue_declare("own").exclusive().ok();
    let problem = "'ha-mode' has no effect. Exclusive queues are never replicated.";
    api.await_queue("own", json!({"policy_problem": problem}));
}

#[test]
fn a_policy_says_what_it_will_do_and_leaves_existing_messages_where_they_are() {
    const MESSAGES: u32 = 1000;
    let nodes = Nodes::healthy(3);
    let (conn, api) = (nodes.connect(2), HttpApi::at(&nodes.management()[0]));
    let ch = conn.channel(1);
    ch.queue_declare("durable").durable().ok();
    ch.queue_declare("transient").ok();
    let warnings = |pattern: &str, definition: Value| {
        let policy = json!({"pattern": pattern, "definition": definition, "apply-to": "queues"});
        api.put("/policies/%2F/mirror?dry_run=true", &policy).1["warnings"].clone()
    };
    let too_late = "For 1 queue (transient), ha-mode has no effect, because a queue that is not durable is mirrored \
                    only if the policy exists at its declaration. Delete these queues, and declare them again.";
    assert_eq!(warnings("", json!({"ha-mode": "all"})), json!([too_late]));
    let exactly = |replicas: u8| warnings("^durable$", json!({"ha-mode": "exactly", "ha-params": replicas}));
    let too_few =
        "The queues get 3 replicas instead of 2, because a policy cannot lower the cluster's number.";
    assert_eq!([exactly(2), exactly(3)], [json!([too_few]), json!([])]);
    let no_choice = "The nodes in ha-params have no effect: the queues get 3 replicas, on nodes that the cluster chooses.";
    assert_eq!(
        warnings("^durable$", json!({"ha-mode": "nodes", "ha-params": ["node1"]})),
        json!([no_choice])
    );
    let policy = json!({"name": "m", "pattern": "", "definition": {"ha-mode": "exactly", "ha-params": 2}});
    let report = api.post("/definitions/%2F?dry_run=true", &json!({"policies": [policy]})).1.to_string();
    assert!([too_late, too_few].iter().all(|text| report.contains(text.trim_end_matches('.'))), "{report}");

    let queues = ["durable", "transient"];
    for queue in queues {
        all_acked(&conn, 0..MESSAGES as usize, |ch, body| ch.publish("", queue, body).persistent());
    }
    set_policy(&nodes);
    let conn = nodes.connect(1);
    let ch = confirming(&conn, 1);
    for queue in queues {
        assert_eq!(ch.counts(queue).0, MESSAGES, "{queue}");
        assert_eq!(ch.queue_purge(queue).ok().count(), MESSAGES, "{queue}");
        acked(ch, ch.publish("", queue, "after the purge"));
        assert_eq!(ch.pull_all(queue), ["after the purge"], "{queue}");
    }
}

#[test]
fn an_auto_delete_queue_waits_for_the_consumer_of_a_node_that_ends() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    set_policy(&nodes);
    let conn = nodes.connect(0);
    let ch = confirming(&conn, 1);
    let queues = ["replies", "durable"];
    ch.queue_declare("replies").auto_delete().ok();
    ch.queue_declare("durable").durable().auto_delete().ok();
    for queue in queues {
        acked(ch, ch.publish("", queue, "reply"));
    }
    let consume_through = |nodes: &Nodes, index| {
        let consumer = nodes.connect(index);
        let ch = consumer.channel(1);
        for queue in queues {
            ch.consume(queue, queue).ok();
            ch.delivery();
        }
        consumer
    };
    for end in [Nodes::kill, Nodes::stop] {
        let _consumer = consume_through(&nodes, 2);
        end(&mut nodes, 2);
        nodes.start_node(2);
        nodes.await_healthy();
        queues.iter().for_each(|queue| ch.await_ready(queue, 1));
    }
    let _consumer = consume_through(&nodes, 2);
    nodes.command(1, &["drain", "node3"]).expect("a drain");
    eventually("the end of the consumers", || queues.iter().all(|it| ch.counts(it) == (1, 0)).then_some(()));
    consume_through(&nodes, 1).abort();
    queues.iter().for_each(|queue| ch.await_gone(queue));
}
