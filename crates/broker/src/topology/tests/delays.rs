//! Tests of delayed exchanges and their internal queues.

use warren_protocol::properties::Properties;
use warren_protocol::table as raw;

use super::*;

fn delayed_exchange(name: &str, kind: AMQPValue) -> Command {
    exchange_with(name, "x-delayed-message", table(&[("x-delayed-type", kind)]))
}

/// Returns the queues for a message with this `x-delay`, and the number of internal queues that delay it.
fn route(fixture: &TestTopology, exchange: &str, delay_ms: i32, is_delay_over: bool) -> (Vec<String>, usize) {
    let mut headers = Vec::new();
    raw::put_field(&mut headers, b"x-delay", &AMQPValue::LongInt(delay_ms));
    let properties = Properties { headers: Some(&headers), ..Properties::default() };
    let query = RouteQuery {
        vhost: "/",
        exchange,
        keys: &["k"],
        properties: Some(&properties),
        is_delay_over,
        ..RouteQuery::default()
    };
    let routed = fixture.topology.route(&query, &mut Vec::new()).unwrap();
    (fixture.route(&query).unwrap(), routed.waiting_queues.len())
}

#[test]
fn the_delayed_type_must_be_another_existing_type() {
    let mut fixture = TestTopology::new();
    let head = "Channel 406 PRECONDITION_FAILED - ";
    let must = format!("{head}Invalid argument, 'x-delayed-type' must be an existing exchange type");
    let itself = format!("{head}Invalid argument, 'x-delayed-message' can't be used for 'x-delayed-type'");
    for (command, expected) in [
        (exchange("x", "x-delayed-message"), must.clone()),
        (delayed_exchange("x", AMQPValue::LongInt(1)), must),
        (delayed_exchange("x", string("x-delayed-message")), itself),
        (delayed_exchange("x", string("nonsense")), format!("{head}unknown exchange type 'nonsense'")),
    ] {
        assert_eq!(fixture.error_of(command), expected);
    }
    for kind in ["direct", "fanout", "topic", "headers", "x-consistent-hash", "x-modulus-hash", "x-random"] {
        let declared = fixture.apply(delayed_exchange(kind, string(kind)));
        assert!(declared.created);
        assert_eq!(fixture.topology.exchange("/", kind).unwrap().type_name(), "x-delayed-message");
    }
    let wrong = table(&[
        ("x-delayed-type", string("x-consistent-hash")),
        ("hash-header", string("h")),
        ("hash-property", string("message_id")),
    ]);
    assert!(fixture.error_of(exchange_with("x", "x-delayed-message", wrong)).contains("406"));
}

#[test]
fn redeclaring_compares_the_types() {
    let mut fixture = TestTopology::new();
    fixture.apply(delayed_exchange("x", string("topic")));
    fixture.apply(exchange("plain", "topic"));
    assert!(!fixture.apply(delayed_exchange("x", string("topic"))).created);
    assert!(!fixture.apply(exchange("x", "x-delayed-message")).created);
    let head = "Channel 406 PRECONDITION_FAILED - inequivalent arg";
    let inner = "for exchange 'x' in vhost '/': received 'direct' but current is 'topic'";
    assert_eq!(
        fixture.error_of(delayed_exchange("x", string("direct"))),
        format!("{head} 'x-delayed-type' {inner}")
    );
    let outer = "for exchange 'x' in vhost '/': received 'topic' but current is 'x-delayed-message'";
    assert_eq!(fixture.error_of(exchange("x", "topic")), format!("{head} 'type' {outer}"));
    let plain = "for exchange 'plain' in vhost '/': received 'x-delayed-message' but current is 'topic'";
    assert_eq!(
        fixture.error_of(delayed_exchange("plain", string("topic"))),
        format!("{head} 'type' {plain}")
    );
}

#[test]
fn only_messages_with_a_delay_are_delayed() {
    let mut fixture = TestTopology::new();
    fixture.apply(delayed_exchange("x", string("topic")));
    fixture.apply(exchange("front", "fanout"));
    fixture.apply(queue("q"));
    fixture.apply(queue("side"));
    fixture.apply(bind("x", to_queue("q"), "*"));
    fixture.apply(bind("front", to_exchange("x"), ""));
    fixture.apply(bind("front", to_queue("side"), ""));
    assert_eq!(route(&fixture, "x", 5, false), (vec![], 1));
    for (delay_ms, is_due) in [(0, false), (-5, false), (5, true)] {
        assert_eq!(route(&fixture, "x", delay_ms, is_due), (vec!["q".to_owned()], 0));
    }
    assert_eq!(route(&fixture, "front", 5, false), (vec!["side".to_owned()], 1));
    assert_eq!(fixture.targets("x", "k"), ["q"]);
    let query = RouteQuery { vhost: "/", exchange: "x", keys: &["k"], ..RouteQuery::default() };
    assert!(
        !fixture.topology.route(&query, &mut Vec::new()).unwrap().is_cacheable,
        "every message may have a delay"
    );
}

#[test]
fn waiting_queues_are_hidden_and_share_the_lifetime_of_their_exchange() {
    let mut fixture = TestTopology::new();
    let declared = fixture.apply(with_flag(delayed_exchange("x", string("direct")), "durable"));
    let waiting_queue = declared.queue.unwrap();
    assert!(waiting_queue.durable && waiting_queue.exchange() == Some("x"));
    assert!(fixture.topology.queues("/").is_empty() && fixture.topology.queue("/", "x").is_none());
    fixture.apply(queue("x"));
    fixture.apply(bind("x", to_queue("x"), "k"));
    fixture.apply(Command::DeleteQueueById { id: waiting_queue.id });
    assert!(
        fixture.topology.queue("/", "x").is_some()
            && fixture.topology.queue_by_id(waiting_queue.id).is_some()
    );
    let deleted = fixture.apply(delete_exchange("x", false));
    assert!(deleted.deleted_queues.len() == 1 && deleted.deleted_queues[0] == waiting_queue);
    assert!(
        fixture.topology.queue_by_id(waiting_queue.id).is_none()
            && fixture.topology.queue("/", "x").is_some()
    );

    let declared = fixture.apply(with_flag(delayed_exchange("auto", string("direct")), "auto_delete"));
    let waiting_queue = declared.queue.unwrap();
    assert!(waiting_queue.durable, "also in a transient exchange");
    fixture.apply(bind("auto", to_queue("x"), "k"));
    let unbound = fixture.apply(unbind("auto", to_queue("x"), "k"));
    assert!(unbound.deleted_queues.is_empty(), "its messages must become undeliverable first");
    assert_eq!(
        (unbound.changed_queues[0].id, unbound.changed_queues[0].settings.message_ttl_ms),
        (waiting_queue.id, Some(0))
    );
    assert_eq!(
        fixture.apply(Command::DeleteQueueById { id: waiting_queue.id }).deleted_queues,
        unbound.changed_queues
    );

    let in_vhost = fixture.apply(delayed_exchange("y", string("direct"))).queue.unwrap();
    let deleted = fixture.apply(Command::DeleteVhost { name: "/".to_owned() });
    assert!(deleted.deleted_queues.contains(&in_vhost));
    assert!(fixture.topology.all_queues().is_empty());
}
