//! Planted bugs: a panic costs one command or one queue, and no confirmed message.

use serde_json::json;

use crate::support::program::warren;
use crate::support::wire::*;

/// A planted bug panics for every name or message that contains this text.
const POISON: &str = "planted-panic";

fn restart_with_bug_in(place: &str, broker: &mut Broker) {
    broker.kill();
    broker.restart_with(&[("WARREN_TEST_PANIC", place)]);
}

/// Publishes persistent messages on a new channel, and returns which of them are confirmed.
fn publish(conn: &Conn, channel: u16, queue: &str, bodies: &[&str]) -> Vec<bool> {
    let ch = conn.channel(channel);
    ch.confirm_select().ok();
    let publish = |body: &&str| {
        ch.publish("", queue, body).persistent().send();
        ch.confirm().acked
    };
    bodies.iter().map(publish).collect()
}

fn assert_reported(broker: &Broker, reason: &str) {
    // The publisher may get its nack before the node has noted the stop.
    let health = eventually("the health check", || {
        Some(warren(broker, &["health"])).filter(|health| health.code != 0)
    });
    for report in [health.out, warren(broker, &["status"]).out, broker.log_with(&["has stopped"])] {
        assert!(report.contains("queue 'q' in vhost '/'") && report.contains(reason), "{report}");
    }
    HttpApi::of(broker).await_queue("q", json!({"state": "stopped"}));
}

/// Returns the messages of the stopped queue `q`, by way of a copy.
fn export(broker: &Broker, ch: Channel<'_>) -> Vec<String> {
    ch.queue_declare("saved").ok();
    warren(broker, &["copy", "q", "saved"]).expect_success();
    ch.pull_all("saved")
}

#[test]
fn a_policy_with_a_back_reference_to_its_own_group_is_harmless() {
    let Some(mut broker) = Broker::own() else { return };
    let policy = json!({"pattern": r"^(?:(x\1?)-)+", "definition": {"max-length": 10}});
    assert_eq!(HttpApi::of(&broker).put("/policies/%2F/p", &policy).0, 201);
    broker.connect().channel(1).queue_declare("x-x").durable().ok();
    broker.kill();
    broker.restart();
    assert_eq!(HttpApi::of(&broker).get("/queues/%2F/x-x").1["policy"], "p");
}

#[test]
fn a_declaration_that_panics_is_undone_and_all_other_objects_stay() {
    let Some(mut broker) = Broker::own() else { return };
    restart_with_bug_in("declaration", &mut broker);
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("durable").durable().ok();
    let (exchange, transient) = (ch.temp_exchange("fanout"), ch.temp_queue());
    for queue in ["durable", &transient] {
        ch.queue_bind(queue, &exchange, "").ok();
    }
    ch.exchange_declare("later", "x-delayed-message").arg("x-delayed-type", "fanout").ok();
    ch.publish(&exchange, "", "before").persistent().send();
    conn.channel(2).queue_declare(POISON).durable().expect_close(406, (50, 10), "...internal error...");
    conn.channel(3).queue_declare(POISON).expect_close(406, (50, 10), "...internal error...");
    let policy = json!({"pattern": "", "definition": {"max-length": 0}});
    assert_eq!(api.put(&format!("/policies/%2F/{POISON}"), &policy).0, 400);
    broker.log_with(&["planted in the declaration", "was rolled back"]);
    assert_eq!(api.get(&format!("/queues/%2F/{POISON}")).0, 404);
    assert_eq!(api.get("/policies").1, json!([]));
    ch.exchange_declare("later", "x-delayed-message").passive().ok();
    ch.queue_declare("later").durable().ok();
    ch.publish(&exchange, "", "after").persistent().send();
    assert_eq!(ch.pull_all(&transient), ["before", "after"]);
    assert_eq!(publish(&conn, 4, "later", &["kept"]), [true]);
    warren(&broker, &["health"]).expect_success();

    restart_with_bug_in("declaration", &mut broker);
    let conn = broker.connect();
    assert_eq!(conn.channel(1).pull_all("durable"), ["before", "after"]);
    assert_eq!(conn.channel(2).pull_all("later"), ["kept"]);
}

#[test]
fn a_queue_that_panics_stops_alone_and_keeps_its_messages() {
    let Some(mut broker) = Broker::with_small_log() else { return };
    restart_with_bug_in("queue", &mut broker);
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    assert_eq!(publish(&conn, 2, "q", &["1", "2", POISON, "late"]), [true, true, false, false]);
    assert_reported(&broker, "planted in the queue");
    conn.channel(3).basic_get("q").expect_close(404, (60, 70), "...has stopped...");
    conn.channel(4).consume("q", "").expect_close(404, (60, 20), "...has stopped...");
    conn.channel(5).queue_purge("q").expect_close(404, (50, 30), "...has stopped...");
    conn.channel(6).queue_delete("q").if_empty().expect_close(406, (50, 40), "...not empty...");
    let tx = conn.channel(7);
    tx.tx_select().ok();
    tx.put("q", "in a transaction");
    tx.tx_commit().expect_close(404, (90, 20), "...has stopped...");
    // The queue had the last one in its memory when it panicked. A copy of it would stop its target too.
    let shown = warren(&broker, &["peek", "q", "--output", "json"]).json();
    assert_eq!([0, 1, 2].map(|at| shown[at]["payload"].as_str()), ["1", "2", POISON].map(Some));
    // At least one of these shares its shard.
    for number in 0..64 {
        let other = format!("other{number}");
        ch.queue_declare(&other).ok();
        ch.put(&other, "passes");
        assert_eq!(ch.pull_all(&other), ["passes"]);
    }
    ch.fill_log();
    assert_eq!(publish(&conn, 8, "bulk", &["last"]), [true]);
    // If most of this was written during a checkpoint, the next one begins only when the log has grown further.
    eventually("a checkpoint", || {
        ch.publish("", "bulk", [7; 64 * 1024]).persistent().send();
        (broker.metric("warren_log_bytes") < 12 << 20).then_some(())
    });

    restart_with_bug_in("queue", &mut broker);
    assert_eq!(broker.connect().channel(1).pull_all("q"), ["1", "2"]);
    warren(&broker, &["health"]).expect_success();
}

#[test]
fn a_queue_whose_replay_panics_can_be_exported_and_keeps_its_log() {
    let Some(mut broker) = Broker::with_small_log() else { return };
    let conn = broker.connect();
    conn.channel(1).queue_declare("q").durable().ok();
    assert_eq!(publish(&conn, 2, "q", &["1", POISON, "3"]), [true; 3]);
    restart_with_bug_in("replay", &mut broker);
    assert_reported(&broker, "planted in the replay");
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!(export(&broker, ch), ["1", POISON, "3"]);
    ch.fill_log();
    broker.log_with(&["the write-ahead log cannot be truncated"]);

    restart_with_bug_in("nothing", &mut broker);
    assert_eq!(broker.connect().channel(1).pull_all("q"), ["1", POISON, "3"]);
}

#[test]
fn a_node_starts_without_a_queue_which_can_be_exported_and_deleted() {
    let Some(mut broker) = Broker::own() else { return };
    let conn = broker.connect();
    conn.channel(1).queue_declare("q").durable().ok();
    assert_eq!(publish(&conn, 2, "q", &["1", "2"]), [true; 2]);
    broker.kill();
    broker.rewrite_config("[recovery]\nwithout_queues = [\"q@/\"]\n");
    broker.restart();
    assert_reported(&broker, "recovery.without_queues");
    let conn = broker.connect();
    assert_eq!(publish(&conn, 2, "q", &["3"]), [false]);
    assert_eq!(export(&broker, conn.channel(1)), ["1", "2"]);
    conn.channel(3).queue_delete("q").ok();
    warren(&broker, &["health"]).expect_success();
}
