//! The limit of a vhost for its stored bytes, with queues on several nodes.

use serde_json::json;

use super::http_api::{HttpApi, eventually};
use super::message_jobs::leader_index;
use super::nodes::Nodes;
use crate::support::waiting::{confirming, response};

#[test]
fn a_vhost_is_charged_once_for_a_replicated_queue_on_all_nodes_and_after_a_failover() {
    let mut nodes = Nodes::healthy(3);
    let apis: Vec<_> = nodes.management().iter().map(|address| HttpApi::at(address)).collect();
    let limit = apis[0].request("PUT", "/vhost-limits/%2F/max-stored-bytes", &json!({"value": 50_000}));
    assert_eq!(limit.0, 204);
    let first = nodes.connect(0);
    let ch = confirming(&first, 1);
    ch.queue_declare("replicated").durable().arg("x-queue-type", "quorum").ok();
    assert_eq!(response(ch, ch.publish("", "replicated", "x".repeat(60_000))), "ack");
    first.close();

    let leader = eventually("a leader", || leader_index(&apis[0], "replicated"));
    let other = (leader + 1) % 3;
    let await_charge = || {
        eventually("the charge", || {
            let bytes = apis[other].get("/vhosts/%2F").1["stored_bytes"].as_u64()?;
            (60_000..61_000).contains(&bytes).then_some(())
        });
    };
    await_charge();
    let conn = nodes.connect(other);
    let ch = confirming(&conn, 1);
    let local = ch.temp_queue();
    assert_eq!(response(ch, ch.publish("", &local, "")), "nack");

    nodes.kill(leader);
    eventually("another leader", || {
        leader_index(&apis[other], "replicated").filter(|index| *index != leader)
    });
    await_charge();
    assert_eq!(response(ch, ch.publish("", &local, "")), "nack");
    ch.queue_purge("replicated").ok();
    eventually("room", || (response(ch, ch.publish("", &local, "")) == "ack").then_some(()));
}
