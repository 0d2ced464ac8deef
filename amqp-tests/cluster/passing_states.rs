//! Requests that arrive before the cluster has noticed a crash, or before a node has caught up.

use serde_json::json;

use super::http_api::{HttpApi, eventually};
use super::nodes::Nodes;
use super::program;
use crate::support::wait::QUIET;
use crate::support::wire::Encoder;

#[test]
fn queues_of_a_crashed_node_can_be_declared_again_at_once() {
    let mut nodes = Nodes::healthy(3);
    let owner = nodes.connect(2);
    let ch = owner.channel(1);
    ch.queue_declare("exclusive").exclusive().ok();
    ch.queue_declare("deleted").exclusive().ok();
    ch.queue_declare("transient").ok();
    ch.queue_declare("durable").durable().ok();
    let connections = [0, 1, 0, 1].map(|index| nodes.connect(index));
    let [exclusive, deleted, transient, durable] = connections.each_ref().map(|conn| conn.channel(1));
    exclusive.queue_declare("exclusive").exclusive().expect_close(405, (50, 10), "RESOURCE_LOCKED...");
    exclusive.open().ok();
    let worker = nodes.connect(0);
    let committing = worker.channel(1);
    committing.tx_select().ok();
    committing.put("transient", "m");
    committing.sync();
    nodes.kill(2);
    committing.tx_commit().send();
    exclusive.queue_declare("exclusive").exclusive().send();
    deleted.queue_delete("deleted").send();
    transient.queue_declare("transient").send();
    assert!(durable.get("durable").is_none());
    assert_eq!([exclusive, deleted, transient].map(|ch| ch.method().ids), [(50, 11), (50, 41), (50, 11)]);
    exclusive.consume("exclusive", "c").ok();
    worker.expect_close_code(&[541]);
}

#[test]
fn a_node_that_is_behind_does_not_deny_new_objects() {
    let nodes = Nodes::healthy(3);
    let connections = [2, 2, 0].map(|index| nodes.connect(index));
    let [consuming, publishing, declaring] = connections.each_ref().map(|conn| conn.channel(1));
    publishing.confirm_select().ok();
    nodes.signal(2, "STOP");
    declaring.queue_declare("new").durable().ok();
    declaring.exchange_declare("new", "fanout").ok();
    declaring.queue_bind("new", "new", "").ok();
    // The node cannot learn that it is up to date while the others are paused.
    (0..2).for_each(|index| nodes.signal(index, "STOP"));
    consuming.consume("new", "c").send();
    publishing.publish("new", "", "m").send();
    nodes.signal(2, "CONT");
    let api = HttpApi::at(&nodes.management()[2]);
    assert_eq!(api.request("DELETE", "/queues/%2F/missing", &json!({})).0, 503);
    (0..2).for_each(|index| nodes.signal(index, "CONT"));
    assert_eq!(consuming.method().ids, (60, 21));
    // The message is rejected if it was routed before the node had caught up.
    publishing.confirm();
    eventually("a final answer", || (api.get("/queues/%2F/missing").0 == 404).then_some(()));
}

// behaviour 428
#[test]
fn close_ok_waits_until_the_messages_have_reached_their_group() {
    let nodes = Nodes::healthy(3);
    let [early, late] = [0, 0].map(|index| nodes.connect(index));
    let [stored, waiting] = [&early, &late].map(|conn| conn.channel(1));
    stored.queue_declare("q").durable().arg("x-queue-type", "quorum").ok();
    stored.confirm_select().ok();
    stored.put("q", "stored");
    assert!(stored.confirm().acked);
    (1..3).for_each(|index| nodes.signal(index, "STOP"));
    waiting.put("q", "waiting");
    late.send(0, Encoder::method(10, 50).u16(200).short("bye").u16(0).u16(0));
    early.close();
    late.next_within(0, QUIET).expect_silence();
    (1..3).for_each(|index| nodes.signal(index, "CONT"));
    // The client may learn in the meantime that the majority is missing.
    std::iter::repeat_with(|| late.next(0).method().ids).find(|ids| *ids == (10, 51));
    assert_eq!(nodes.connect(1).channel(1).counts("q").0, 2);
}

// behaviour 237
#[test]
fn a_memory_alarm_blocks_the_publishers_of_other_nodes() {
    let mut nodes = Nodes::healthy(3);
    nodes.stop(2);
    nodes.start_program(2, &program(), &[("WARREN_MEMORY__LIMIT_BYTES", "2MiB")]);
    nodes.await_log(0, "memory alarm on another node: publishers are blocked");
    let conn = nodes.connect(0);
    conn.channel(1).put("q", "m");
    assert!(conn.next(0).method().is((10, 60)).args.ends_with(b"low on memory"));
    nodes.kill(2);
    conn.next(0).method().is((10, 61));
}
