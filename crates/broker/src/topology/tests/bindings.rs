//! Tests of bindings, and of their removal with queues and exchanges.

use super::*;

#[test]
fn refused_bindings() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    let default = "Channel 403 ACCESS_REFUSED - operation not permitted on the default exchange";
    let no_exchange = "Channel 404 NOT_FOUND - no exchange 'nox' in vhost '/'";
    let mode = table(&[("x-match", string("some"))]);
    let cases = [
        (bind("", to_queue("q"), ""), default),
        (unbind("", to_queue("q"), ""), default),
        (bind("amq.direct", to_exchange(""), ""), default),
        (bind("nox", to_queue("q"), ""), no_exchange),
        (bind("nox", to_queue("none"), ""), no_exchange),
        (bind("nox", to_exchange("amq.direct"), ""), no_exchange),
        (bind("amq.direct", to_exchange("nox"), ""), no_exchange),
        (bind("amq.direct", to_queue("none"), ""), "Channel 404 NOT_FOUND - no queue 'none' in vhost '/'"),
        (
            bind_with("amq.headers", to_queue("q"), "", mode),
            "Channel 406 PRECONDITION_FAILED - Invalid x-match field value <<\"some\">>; expected all, any, \
             all-with-x, or any-with-x",
        ),
    ];
    for (command, expected) in cases {
        assert_eq!(fixture.error_of(command), expected);
    }
}

#[test]
fn unbinding_a_missing_binding_succeeds() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(with_flag(queue("ex"), "exclusive"));
    fixture.apply(unbind("amq.direct", to_queue("q"), "k"));
    fixture.apply(unbind("nox", to_queue("q"), "k"));
    fixture.apply(unbind("amq.direct", to_queue("none"), "k"));
    fixture.apply(from_other_connection(unbind("amq.direct", to_queue("ex"), "k")));
}

#[test]
fn bindings_differ_by_key_and_arguments() {
    let mut fixture = TestTopology::new();
    let (one, two) = (table(&[("a", AMQPValue::LongInt(1))]), table(&[("a", AMQPValue::LongInt(2))]));
    fixture.apply(queue("q"));
    assert!(fixture.apply(bind_with("amq.direct", to_queue("q"), "k", one.clone())).created);
    assert!(!fixture.apply(bind_with("amq.direct", to_queue("q"), "k", one.clone())).created);
    assert!(fixture.apply(bind_with("amq.direct", to_queue("q"), "k", two.clone())).created);
    assert_eq!(fixture.targets("amq.direct", "k"), ["q"]);
    fixture.apply(unbind_with("amq.direct", to_queue("q"), "k", one));
    assert_eq!(fixture.targets("amq.direct", "k"), ["q"]);
    fixture.apply(unbind_with("amq.direct", to_queue("q"), "k", two));
    assert!(fixture.targets("amq.direct", "k").is_empty());
}

#[test]
fn a_binding_is_stored_unless_its_queue_is_transient() {
    let mut fixture = TestTopology::new();
    fixture.apply(with_flag(queue("durable"), "durable"));
    fixture.apply(queue("transient"));
    fixture.apply(exchange("e", "fanout"));
    for source in ["amq.fanout", "e"] {
        assert_eq!(fixture.apply(bind(source, to_queue("durable"), "")).changes.len(), 1);
        assert_eq!(fixture.apply(bind(source, to_exchange("amq.direct"), "")).changes.len(), 1);
        assert!(fixture.apply(bind(source, to_queue("transient"), "")).changes.is_empty());
    }
}

#[test]
fn if_unused_refuses_exchanges_with_outgoing_bindings() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(exchange("e", "direct"));
    fixture.apply(bind("amq.direct", to_exchange("e"), "k"));
    fixture.apply(bind("e", to_queue("q"), "k"));
    let text = "Channel 406 PRECONDITION_FAILED - exchange 'e' in vhost '/' in use";
    assert_eq!(fixture.error_of(delete_exchange("e", true)), text);
    fixture.apply(unbind("e", to_queue("q"), "k"));
    fixture.apply(delete_exchange("e", true));
    assert!(fixture.topology.bindings("/").is_empty());
}

#[test]
fn an_auto_delete_exchange_is_deleted_with_its_last_binding() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(with_flag(exchange("e", "direct"), "auto_delete"));
    assert!(fixture.has_exchange("e"));
    fixture.apply(bind("e", to_queue("q"), "1"));
    fixture.apply(bind("e", to_queue("q"), "2"));
    fixture.apply(unbind("e", to_queue("q"), "1"));
    assert!(fixture.has_exchange("e"));
    fixture.apply(unbind("e", to_queue("q"), "2"));
    assert!(!fixture.has_exchange("e"));
}

#[test]
fn auto_delete_cascades_to_source_exchanges() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    for name in ["a", "b", "c"] {
        fixture.apply(with_flag(with_flag(exchange(name, "fanout"), "auto_delete"), "durable"));
    }
    fixture.apply(exchange("stays", "fanout"));
    fixture.apply(bind("a", to_exchange("b"), ""));
    fixture.apply(bind("b", to_exchange("c"), ""));
    fixture.apply(bind("c", to_queue("q"), ""));
    fixture.apply(bind("stays", to_exchange("a"), ""));
    fixture.apply(bind("c", to_exchange("c"), ""));
    fixture.apply(unbind("c", to_exchange("c"), ""));
    let outcome = fixture.delete_queue("q");
    assert_eq!(outcome.changes.len(), 6, "three exchanges, and the three bindings that lead to them");
    assert_eq!(["a", "b", "c", "stays"].map(|name| fixture.has_exchange(name)), [false, false, false, true]);
    assert!(fixture.topology.bindings("/").is_empty());
}

#[test]
fn deleted_exchanges_leave_no_bindings() {
    let mut fixture = TestTopology::new();
    fixture.apply(queue("q"));
    fixture.apply(exchange("e", "topic"));
    fixture.apply(bind("amq.direct", to_exchange("e"), "k"));
    fixture.apply(bind("e", to_queue("q"), "#"));
    fixture.apply(bind("e", to_queue("q"), "a"));
    fixture.apply(bind("e", to_exchange("amq.fanout"), "a.b"));
    assert_eq!(fixture.targets("amq.direct", "k"), ["q"]);
    fixture.apply(delete_exchange("e", false));
    assert!(fixture.topology.bindings("/").is_empty());
    assert!(fixture.targets("amq.direct", "k").is_empty());
    // The next exchange reuses the slot of the deleted one, but not its bindings.
    fixture.apply(exchange("next", "fanout"));
    fixture.apply(bind("next", to_queue("q"), ""));
    assert!(fixture.targets("amq.direct", "k").is_empty());
}

#[test]
fn bindings_are_listed_in_order() {
    let mut fixture = TestTopology::new();
    for name in ["z", "y"] {
        fixture.apply(queue(name));
        fixture.apply(bind("amq.topic", to_queue(name), "k"));
        fixture.apply(bind("amq.direct", to_queue(name), "k"));
    }
    let listed: Vec<_> =
        fixture.topology.bindings("/").into_iter().map(|b| (b.source, b.destination)).collect();
    let expected = [("amq.direct", "y"), ("amq.direct", "z"), ("amq.topic", "y"), ("amq.topic", "z")];
    assert_eq!(listed, expected.map(|(source, name)| (source.into(), to_queue(name))));
}
