//! Shovels run on the node of their queue, and on another node when that one fails.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use crate::support::waiting::{acked, confirming};

/// Repeats a request until it succeeds, because leaders change in this test.
fn send(api: &HttpApi, method: &str, path: &str, body: &Value) -> Value {
    eventually(path, || {
        Some(api.request(method, path, body)).filter(|(status, _)| (200..300).contains(status))
    })
    .1
}

/// Waits until the shovel with the name of a queue runs on the queue's node. Returns the index of the node.
fn await_placement(api: &HttpApi, name: &str) -> usize {
    eventually("the shovel on the node of its queue", || {
        let [shovel, queue] =
            ["shovels/vhost", "queues"].map(|kind| api.get(&format!("/{kind}/%2F/{name}")).1);
        let is_placed =
            shovel["state"] == "running" && shovel["node"] == queue["node"] && queue["consumers"] == 1;
        let number: usize = shovel["node"].as_str()?.strip_prefix("node")?.parse().ok()?;
        is_placed.then_some(number - 1)
    })
}

#[test]
#[ignore = "long"]
fn a_shovel_follows_its_queue_and_survives_the_loss_of_its_node() {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let apis: Vec<_> = nodes.management().iter().map(|address| HttpApi::at(address)).collect();
    for (name, is_durable) in [("to", true), ("replicated", true), ("single", false)] {
        let queue = json!({"durable": is_durable});
        send(&apis[2], "PUT", &format!("/queues/%2F/{name}"), &queue);
    }
    for name in ["replicated", "single"] {
        let value =
            json!({"src-uri": "amqp://", "src-queue": name, "dest-uri": "amqp://", "dest-queue": "to"});
        send(&apis[0], "PUT", &format!("/parameters/shovel/%2F/{name}"), &json!({"value": value}));
    }
    await_placement(&apis[0], "single");
    let failed = await_placement(&apis[0], "replicated");
    let api = &apis[(failed + 1) % 3];
    for number in 0..20 {
        if number == 10 {
            nodes.kill(failed);
            assert_ne!(await_placement(api, "replicated"), failed);
        }
        let message = json!({
            "routing_key": "replicated", "payload": number.to_string(), "payload_encoding": "string",
            "properties": {"delivery_mode": 2},
        });
        send(api, "POST", "/exchanges/%2F/amq.default/publish", &message);
    }
    eventually("all messages", || {
        let (_, page) = api.get("/queues/%2F/to/messages?count=100");
        let bodies: BTreeSet<_> =
            page["messages"].as_array()?.iter().map(|got| got["payload"].as_str()).collect();
        (bodies.len() == 20).then_some(())
    });
}

#[test]
fn a_shovel_that_was_deleted_while_its_node_was_paused_moves_nothing() {
    let nodes = Nodes::healthy(3);
    let apis: Vec<_> = nodes.management().iter().map(|address| HttpApi::at(address)).collect();
    for name in ["from", "to"] {
        let queue = json!({"durable": true, "arguments": {"x-queue-type": "quorum"}});
        send(&apis[0], "PUT", &format!("/queues/%2F/{name}"), &queue);
    }
    let (value, path) = (
        json!({"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}),
        "/parameters/shovel/%2F/from",
    );
    send(&apis[0], "PUT", path, &json!({"value": value}));
    let paused = await_placement(&apis[0], "from");
    let other = (paused + 1) % 3;
    nodes.signal(paused, "STOP");
    eventually("the deletion", || {
        matches!(apis[other].request("DELETE", path, &json!({})).0, 204 | 404).then_some(())
    });
    let conn = nodes.connect(other);
    let ch = confirming(&conn, 1);
    (0..20).for_each(|_| acked(ch, ch.publish("", "from", "late")));
    nodes.signal(paused, "CONT");
    eventually("the end of the shovel", || {
        (ch.counts("from").1 == 0 && apis[paused].get("/shovels").1 == json!([])).then_some(())
    });
    ch.await_ready("from", 20);
    assert_eq!(ch.counts("to").0, 0);
}
