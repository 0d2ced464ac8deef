//! The effect of each policy key on existing queues, and what happens when the policy is deleted.

use serde_json::json;

use super::{clear_policy, delete, get, is_nacked, publish, put, set_policy};
use crate::support::waiting::confirming;
use crate::support::wire::*;

#[test]
fn message_ttl_applies_to_existing_and_new_messages() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    publish(ch, "q", "old");
    broker.advance(30);
    set_policy(&broker, "^q$", json!({"message-ttl": 20}));
    ch.await_ready("q", 0);
    publish(ch, "q", "new");
    ch.await_ready("q", 0);
    clear_policy(&broker);
    publish(ch, "q", "kept");
    broker.advance(100);
    assert_eq!(ch.counts("q").0, 1);
}

#[test]
fn expires_counts_from_the_time_of_the_policy() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    ch.queue_declare("stays").durable().ok();
    broker.advance(160_000);
    set_policy(&broker, "^q$", json!({"expires": 150_000}));
    // Time before the policy does not count.
    ch.queue_declare("q").passive().ok();
    broker.advance(150_000);
    ch.queue_declare("stays").passive().ok();
    assert!(!ch.queue_declare("q").passive().try_ok());
}

#[test]
fn max_length_drops_the_oldest_messages_until_it_is_cleared() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    publish(ch, "q", "1 2 3");
    set_policy(&broker, "^q$", json!({"max-length": 1}));
    ch.await_ready("q", 1);
    publish(ch, "q", "4");
    assert_eq!(ch.counts("q").0, 1);
    clear_policy(&broker);
    publish(ch, "q", "5");
    assert_eq!(ch.pull_all("q"), ["4", "5"]);
}

#[test]
fn max_length_bytes_counts_existing_messages() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    publish(ch, "q", "1111 2222 3333");
    set_policy(&broker, "^q$", json!({"max-length-bytes": 9}));
    ch.await_ready("q", 2);
    publish(ch, "q", "4");
    assert_eq!(ch.pull_all("q"), ["2222", "3333", "4"]);
}

#[test]
fn overflow_selects_between_dropping_and_rejecting() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    publish(ch, "q", "1");
    set_policy(&broker, "^q$", json!({"max-length": 1, "overflow": "reject-publish"}));
    assert!(is_nacked(ch, "q", "2"));
    clear_policy(&broker);
    publish(ch, "q", "3");
    assert_eq!(ch.pull_all("q"), ["1", "3"]);
}

#[test]
fn a_policy_sets_the_dead_letter_exchange_for_later_messages() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().arg("x-max-length", 1).ok();
    ch.queue_declare("dead").durable().ok();
    publish(ch, "q", "1 2");
    set_policy(&broker, "^q$", json!({"dead-letter-exchange": "", "dead-letter-routing-key": "dead"}));
    publish(ch, "q", "3");
    assert_eq!(ch.pull_soon("dead").text(), "2");
    clear_policy(&broker);
    publish(ch, "q", "4");
    broker.advance(50);
    assert_eq!(ch.counts("dead").0, 0);
}

#[test]
fn a_policy_sets_the_delivery_limit() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    let definition = json!({"delivery-limit": 1});
    put(
        &broker,
        "/policies/%2F/p",
        json!({"pattern": "^q$", "apply-to": "classic_queues", "definition": definition}),
    );
    publish(ch, "q", "1");
    for _ in 0..2 {
        ch.nack(ch.get_soon("q").tag).requeue().send();
    }
    assert!(ch.get("q").is_none());
}

#[test]
fn the_lower_limit_of_policy_and_argument_applies() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().arg("x-max-length", 2).ok();
    set_policy(&broker, "^q$", json!({"max-length": 5}));
    publish(ch, "q", "1 2 3");
    assert_eq!(ch.counts("q").0, 2);
    set_policy(&broker, "^q$", json!({"max-length": 1}));
    ch.await_ready("q", 1);
    ch.queue_declare("q").durable().arg("x-max-length", 2).ok();
    let refusal = ch.queue_declare("q").durable().reply().method().close().text;
    assert!(refusal.contains("inequivalent arg 'x-max-length'"), "{refusal}");
}

#[test]
fn the_highest_priority_applies_within_the_operator_policy() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    set_policy(&broker, "", json!({"max-length": 1}));
    let high = json!({"max-length": 4, "message-ttl": 60_000});
    put(
        &broker,
        "/policies/%2F/high",
        json!({"pattern": "q", "apply-to": "queues", "priority": 7, "definition": high}),
    );
    put(&broker, "/operator-policies/%2F/op", json!({"pattern": "^q$", "definition": {"max-length": 3}}));
    publish(ch, "q", "1 2 3 4 5");
    assert_eq!(ch.counts("q").0, 3);
    let queue = get(&broker, "/queues/%2F/q");
    assert_eq!([&queue["policy"], &queue["operator_policy"]], ["high", "op"]);
    assert_eq!(queue["effective_policy_definition"], json!({"max-length": 3, "message-ttl": 60_000}));
    delete(&broker, "/operator-policies/%2F/op");
    publish(ch, "q", "6");
    assert_eq!(ch.counts("q").0, 4);
}

#[test]
fn apply_to_selects_the_objects_of_a_policy() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    ch.queue_declare("quorum").durable().arg("x-queue-type", "quorum").ok();
    for (apply_to, classic, quorum) in [
        ("queues", true, true),
        ("classic_queues", true, false),
        ("quorum_queues", false, true),
        ("exchanges", false, false),
        ("streams", false, false),
        ("all", true, true),
    ] {
        let policy = json!({"pattern": "", "apply-to": apply_to, "definition": {"max-length": 9}});
        put(&broker, "/policies/%2F/p", policy);
        let applies = |name| get(&broker, &format!("/queues/%2F/{name}"))["policy"] == "p";
        assert_eq!((applies("q"), applies("quorum")), (classic, quorum), "{apply_to}");
    }
}

#[test]
fn invalid_policies_are_rejected_with_rabbitmqs_texts() {
    let Some(broker) = Broker::own() else { return };
    let api = HttpApi::of(&broker);
    for (pattern, definition, expected) in [
        ("", json!({"nope": 1}), "[{<<\"nope\">>,1}] are not recognised policy settings"),
        ("", json!({"message-ttl": -1}), "-1 is not a valid message TTL"),
        ("", json!({}), "no policy provided"),
        (
            "(",
            json!({"message-ttl": 1}),
            "pattern should be regular expression but is invalid: {\"missing closing parenthesis\",1}",
        ),
    ] {
        let (status, answer) =
            api.put("/policies/%2F/p", &json!({"pattern": pattern, "definition": definition}));
        assert_eq!(status, 400, "{answer}");
        assert_eq!(answer["reason"], format!("Validation failed\n\n{expected}\n"));
    }
    assert_eq!(api.delete("/policies/%2F/p").0, 404);
    let valid = json!({"pattern": "", "definition": {"message-ttl": 1}});
    assert_eq!(api.put("/policies/gone/p", &valid).0, 404);
    assert_eq!(get(&broker, "/policies"), json!([]));
}

#[test]
fn a_policy_does_not_affect_unacknowledged_messages() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    publish(ch, "q", "1 2 3");
    ch.consume("q", "c").ok();
    let held = ch.deliveries(3);
    set_policy(&broker, "", json!({"max-length": 1, "max-length-bytes": 1}));
    held.iter().for_each(|delivery| ch.ack(delivery.tag).send());
    assert_eq!(ch.counts("q"), (0, 1));
}
