//! All storage is charged to a queue or a vhost: waiting at-least-once messages, and the limit `max-stored-bytes`.

use serde_json::json;

use super::{delete, get, put};
use crate::support::waiting::{acked, cancel, confirming, delay, delayed_exchange, response};
use crate::support::wire::*;

const LIMIT: &str = "/vhost-limits/%2F/max-stored-bytes";

/// Publishes 10 kB. Returns whether the message is confirmed.
fn is_taken(ch: Channel<'_>, queue: &str) -> bool {
    response(ch, ch.publish("", queue, "x".repeat(10_000)).persistent()) == "ack"
}

/// Offers 30 messages, and returns the number of confirmed ones.
fn taken(ch: Channel<'_>, queue: &str) -> usize {
    (0..30).filter(|_| is_taken(ch, queue)).count()
}

/// Declares a queue whose messages become at-least-once dead letters for the queue `dead` at once.
fn declare_expiring(ch: Channel<'_>, queue: &str, overflow: &str) {
    let declare = ch.queue_declare(queue).durable().arg("x-queue-type", "quorum").arg("x-overflow", overflow);
    let declare = declare.arg("x-dead-letter-strategy", "at-least-once").arg("x-message-ttl", 0);
    declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead").ok();
}

fn cap_queues(broker: &Broker, pattern: &str) {
    put(broker, "/operator-policies/%2F/cap", json!({"pattern": pattern, "definition": {"max-length": 5}}));
}

fn undeliverable(broker: &Broker) -> usize {
    let groups = get(broker, "/undeliverable");
    let count: u64 =
        groups.as_array().into_iter().flatten().filter_map(|group| group["count"].as_u64()).sum();
    usize::try_from(count).expect("a small number")
}

fn restart(broker: &mut Broker) {
    broker.terminate();
    assert!(broker.await_end());
    broker.restart();
}

#[test]
fn at_least_once_dead_letters_count_against_their_queue_and_then_against_its_successors() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    cap_queues(&broker, "^q");
    let mut confirmed = 0;
    for overflow in ["reject-publish", "drop-head", "reject-publish-dlx"] {
        let queue = format!("q-{overflow}");
        declare_expiring(ch, &queue, overflow);
        let count = taken(ch, &queue);
        assert!((5..=10).contains(&count), "{overflow}: {count}");
        confirmed += count;
    }
    // A full queue with `reject-publish-dlx` may also have passed on publishes that it has refused.
    eventually("the dead letters", || (undeliverable(&broker) >= confirmed).then_some(()));
    ch.queue_delete("q-drop-head").ok();
    declare_expiring(ch, "q-new", "reject-publish");
    assert_eq!(taken(ch, "q-new"), 0);

    let kept = undeliverable(&broker);
    ch.queue_declare("dead").durable().ok();
    ch.await_ready("dead", u32::try_from(kept).expect("a small number"));
    eventually("room", || is_taken(ch, "q-new").then_some(()));
}

#[test]
fn jobs_cannot_store_copies_for_full_queues_without_end() {
    for (action, is_kept) in [("copy", false), ("copy", true), ("move", false)] {
        let Some(broker) = Broker::own_with(&format!("[undeliverable]\nkeep = {is_kept}\n")) else { return };
        let (conn, api) = (broker.connect(), HttpApi::of(&broker));
        let ch = confirming(&conn, 1);
        cap_queues(&broker, ".*");
        ch.queue_declare("source").durable().ok();
        ch.queue_declare("ring").durable().ok();
        ch.queue_declare("full").durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
        ["ring", "full"].iter().for_each(|queue| drop(ch.queue_bind(queue, "amq.fanout", "").ok()));
        for _ in 0..8 {
            ch.queue_purge("source").ok();
            assert!(is_taken(ch, "source"));
            let request = json!({"filter": {}, "destination_exchange": "amq.fanout"});
            api.job(&format!("/queues/%2F/source/messages/{action}"), &request);
        }
        let expected = if action == "copy" && !is_kept { 0 } else { 5 };
        assert_eq!(undeliverable(&broker), expected, "{action}");
        if action == "move" {
            assert_eq!(ch.counts("source").0, 1);
        }
    }
}

#[test]
fn a_full_vhost_refuses_new_messages_on_every_way_and_lets_the_others_leave() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    put(&broker, LIMIT, json!({"value": 50_000}));
    ["q", "other"].iter().for_each(|queue| drop(ch.queue_declare(queue).durable().ok()));
    delayed_exchange(ch, "later").ok();
    acked(ch, delay(ch, "id", 3_600_000, &"x".repeat(20_000)));
    assert_eq!(taken(ch, "q"), 3);
    conn.close();
    restart(&mut broker);

    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = confirming(&conn, 1);
    assert!(get(&broker, "/vhosts/%2F")["stored_bytes"].as_u64() >= Some(50_000));
    assert!(!is_taken(ch, "other"));
    assert_eq!(response(ch, delay(ch, "more", 3_600_000, "")), "nack");
    let in_transaction = conn.channel(2);
    in_transaction.tx_select().ok();
    in_transaction.put("other", "");
    in_transaction.tx_commit().send();
    assert!(conn.next(2).method().close().text.contains("max-stored-bytes"));
    let job = |action: &str| {
        api.job(
            &format!("/queues/%2F/q/messages/{action}"),
            &json!({"filter": {}, "destination_queue": "other"}),
        )
    };
    assert_eq!((&job("copy")["failed"], &job("move")["done"]), (&json!(3), &json!(3)));

    acked(ch, cancel(ch, "id"));
    assert_eq!(taken(ch, "q"), 2);
    ch.queue_purge("other").ok();
    assert_eq!(taken(ch, "q"), 3);
    delete(&broker, LIMIT);
    assert!(is_taken(ch, "q"));
}

#[test]
fn dead_letters_that_have_filled_a_vhost_arrive_when_they_get_a_target() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    put(&broker, LIMIT, json!({"value": 100_000}));
    declare_expiring(ch, "q", "reject-publish");
    let confirmed = taken(ch, "q");
    assert!((5..=15).contains(&confirmed), "{confirmed}");
    eventually("the dead letters", || (undeliverable(&broker) == confirmed).then_some(()));
    put(&broker, LIMIT, json!({"value": 1}));
    ch.queue_declare("dead").durable().ok();
    ch.await_ready("dead", u32::try_from(confirmed).expect("a small number"));
}

#[test]
fn a_dead_letter_is_not_multiplied_far_above_the_limit_of_its_vhost() {
    let Some(broker) = Broker::own_with("[undeliverable]\nkeep = false\n") else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().arg("x-dead-letter-exchange", "amq.fanout").ok();
    for queue in ["a", "b"] {
        ch.queue_declare(queue).durable().ok();
        ch.queue_bind(queue, "amq.fanout", "").ok();
    }
    put(&broker, LIMIT, json!({"value": 1000}));
    assert!(is_taken(ch, "q"));
    ch.reject(ch.get_soon("q").tag).send();
    eventually("one copy", || (undeliverable(&broker) == 1).then_some(()));
    assert_eq!(ch.counts("a").0, 0);
    delete(&broker, LIMIT);
    ["a", "b"].iter().for_each(|queue| ch.await_ready(queue, 1));
}

#[test]
fn producers_are_charged_and_expired_message_ids_are_not() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    put(&broker, LIMIT, json!({"value": 5000}));
    ch.queue_declare("none").arg("x-max-length", 0).arg("x-producer-sequences", "deduplicate").ok();
    ch.queue_declare("other").arg("x-max-length", 0).ok();
    let once = ch.queue_declare("once").arg("x-max-length", 0).arg("x-message-deduplication", true);
    once.arg("x-cache-size", 1000).arg("x-cache-ttl", 1500).ok();
    let mut number = 0;
    let mut fill = |queue: &str, header: &str| {
        eventually("a full vhost", || {
            (0..20).find(|_| {
                number += 1;
                let publish = ch.publish("", queue, "").header(header, format!("{number:0200}").as_str());
                response(ch, publish.header("x-sequence-number", 1)) == "nack"
            })
        })
    };
    fill("once", "x-deduplication-header");
    eventually("room after the IDs have expired", || is_taken(ch, "other").then_some(()));
    eventually("an empty vhost", || (get(&broker, "/vhosts/%2F")["stored_bytes"] == 0).then_some(()));
    fill("none", "x-producer-name");
}

#[test]
fn checks_of_transactions_wait_far_above_the_limit_of_their_vhost() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("kept").ok();
    ch.queue_declare("checks")
        .arg("x-max-length", 0)
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", "kept")
        .ok();
    let declare = ch.exchange_declare("halves", "fanout").arg("x-transaction-check-queue", "checks");
    declare.arg("x-transaction-timeout", 1000).arg("x-transaction-check-interval", 1000).ok();
    put(&broker, LIMIT, json!({"value": 15_000}));
    let half = ch.publish("halves", "", "x".repeat(10_000)).header("x-transaction-id", "a");
    acked(ch, half.header("x-transaction-action", "prepare"));
    (0..10).for_each(|_| broker.advance(1000));
    let kept = ch.counts("kept").0;
    assert!((1..5).contains(&kept), "{kept}");
    delete(&broker, LIMIT);
    eventually("further checks", || (ch.counts("kept").0 > kept).then_some(()));
}
