//! Tests of exchanges that select one of their destinations by a hash or at random.

use std::collections::{BTreeMap, BTreeSet};

use warren_protocol::properties::Properties;

use super::*;

const TYPES: [&str; 4] = ["x-consistent-hash", "x-modulus-hash", "x-random", "x-local-random"];

/// Returns a valid binding key for this exchange type.
fn key_for(kind: &str) -> &'static str {
    if kind == "x-consistent-hash" { "1" } else { "" }
}

/// Returns a topology with a durable exchange `x` and a durable queue bound to it for each character in
/// `queues`.
fn topology_with_queues(kind: &str, queues: &str) -> (TestTopology, Vec<Change>) {
    let mut fixture = TestTopology::new();
    let mut changes = vec![Change::Put(Row::Vhost { name: "/".to_owned() })];
    changes.extend(fixture.apply(with_flag(exchange("x", kind), "durable")).changes);
    for name in queues.chars().map(String::from) {
        changes.extend(fixture.apply(with_flag(queue(&name), "durable")).changes);
        changes.extend(fixture.apply(bind("x", to_queue(&name), key_for(kind))).changes);
    }
    (fixture, changes)
}

/// Returns the queue for each of 200 keys. Each key must be routed to one queue.
fn destinations_of_keys(fixture: &TestTopology, exchange: &str) -> Vec<String> {
    let one = |n: u32| match &fixture.targets(exchange, &format!("k{n}"))[..] {
        [one] => one.clone(),
        other => panic!("key {n} goes to {other:?}"),
    };
    (0..200).map(one).collect()
}

fn used_queues(fixture: &TestTopology, exchange: &str) -> String {
    BTreeSet::from_iter(destinations_of_keys(fixture, exchange)).into_iter().collect()
}

#[test]
fn each_message_goes_to_one_queue_and_every_queue_gets_some() {
    for kind in TYPES {
        let (mut fixture, _) = topology_with_queues(kind, "abcde");
        assert_eq!(used_queues(&fixture, "x"), "abcde", "{kind}");
        fixture.apply(unbind("x", to_queue("b"), key_for(kind)));
        fixture.delete_queue("d");
        assert_eq!(used_queues(&fixture, "x"), "ace", "{kind}");
        for name in ["a", "c", "e"] {
            fixture.delete_queue(name);
        }
        assert!(fixture.targets("x", "k").is_empty(), "{kind}");
    }
}

#[test]
fn hashes_map_to_the_same_queues_after_a_restart() {
    for kind in ["x-consistent-hash", "x-modulus-hash"] {
        let (mut before, mut changes) = topology_with_queues(kind, "abc");
        for command in [
            before.delete_command("a"),
            with_flag(queue("z"), "durable"),
            bind("x", to_queue("z"), "2"),
            bind("x", to_queue("z"), "3"),
            with_flag(exchange("other", "fanout"), "durable"),
            bind("x", to_exchange("other"), "3"),
            bind("other", to_queue("b"), ""),
        ] {
            changes.extend(before.apply(command).changes);
        }
        let mut rows = BTreeMap::new();
        for change in changes {
            match change {
                Change::Put(row) => drop(rows.insert(row.key(), row)),
                Change::Delete(key) => drop(rows.remove(&key)),
            }
        }
        let after = TestTopology {
            topology: Topology::restore(MailboxLayout::single_node(3), rows.into_values().rev()).unwrap(),
        };
        assert_eq!(destinations_of_keys(&after, "x"), destinations_of_keys(&before, "x"), "{kind}");
        assert_eq!(after.topology.exchange("/", "x").unwrap().kind.name(), kind);
    }
}

#[test]
fn only_routes_that_depend_on_the_key_alone_are_cacheable() {
    let cacheable = |fixture: &TestTopology, exchange| {
        let query = RouteQuery { vhost: "/", exchange, keys: &["k"], ..RouteQuery::default() };
        fixture.topology.route(&query, &mut Vec::new()).unwrap().is_cacheable
    };
    for (kind, expected) in TYPES.into_iter().zip([true, true, false, false]) {
        let (mut fixture, _) = topology_with_queues(kind, "ab");
        assert_eq!(cacheable(&fixture, "x"), expected, "{kind}");
        fixture.apply(bind("amq.fanout", to_exchange("x"), ""));
        assert_eq!(cacheable(&fixture, "amq.fanout"), expected, "{kind} through another exchange");
        fixture.apply(exchange_with("first", "direct", table(&[("alternate-exchange", string("x"))])));
        assert_eq!(cacheable(&fixture, "first"), expected, "{kind} as alternate exchange");
    }
    let mut fixture = TestTopology::new();
    fixture.apply(exchange_with("h", "x-consistent-hash", table(&[("hash-header", string("h"))])));
    fixture.apply(exchange_with("p", "x-consistent-hash", table(&[("hash-property", string("timestamp"))])));
    assert!(!cacheable(&fixture, "h") && !cacheable(&fixture, "p"));
}

#[test]
fn properties_are_passed_through_exchange_bindings() {
    let mut fixture = TestTopology::new();
    fixture.apply(exchange_with("x", "x-consistent-hash", table(&[("hash-property", string("message_id"))])));
    fixture.apply(bind("amq.fanout", to_exchange("x"), ""));
    for name in ["a", "b", "c"] {
        fixture.apply(queue(name));
        fixture.apply(bind("x", to_queue(name), "1"));
    }
    let found: BTreeSet<_> = (0..50_u8)
        .flat_map(|id| {
            let id = [id];
            let properties = Some(&Properties { message_id: Some(&id), ..Properties::default() });
            let query = RouteQuery {
                vhost: "/",
                exchange: "amq.fanout",
                keys: &["k"],
                properties,
                ..RouteQuery::default()
            };
            fixture.route(&query).unwrap()
        })
        .collect();
    assert_eq!(found.len(), 3);
}

#[test]
fn additional_keys_do_not_duplicate_a_message() {
    for kind in TYPES {
        let (fixture, _) = topology_with_queues(kind, "abcde");
        let keys: &[&str] = &["k", "l", "m", "n"];
        let query = RouteQuery { vhost: "/", exchange: "x", keys, ..RouteQuery::default() };
        assert_eq!(fixture.route(&query).unwrap().len(), 1, "{kind}");
    }
}

#[test]
fn binding_a_destination_twice_does_not_change_the_distribution() {
    let (mut fixture, _) = topology_with_queues("x-modulus-hash", "ab");
    let before = destinations_of_keys(&fixture, "x");
    fixture.apply(bind("x", to_queue("a"), "another"));
    assert_eq!(destinations_of_keys(&fixture, "x"), before);
    fixture.apply(unbind("x", to_queue("a"), "another"));
    assert_eq!(destinations_of_keys(&fixture, "x"), before);
}

#[test]
fn the_alternate_exchange_is_used_while_there_are_no_bindings() {
    for kind in TYPES {
        let mut fixture = TestTopology::new();
        fixture.apply(exchange_with("x", kind, table(&[("alternate-exchange", string("amq.fanout"))])));
        for name in ["a", "b"] {
            fixture.apply(queue(name));
        }
        fixture.apply(bind("amq.fanout", to_queue("a"), ""));
        assert_eq!(used_queues(&fixture, "x"), "a", "{kind}");
        fixture.apply(bind("x", to_queue("b"), key_for(kind)));
        assert_eq!(used_queues(&fixture, "x"), "b", "{kind}");
    }
}

#[test]
fn two_random_exchanges_choose_independently() {
    let mut fixture = TestTopology::new();
    for source in ["one", "two"] {
        fixture.apply(exchange(source, "x-random"));
        fixture.apply(bind("amq.fanout", to_exchange(source), ""));
        for number in ["1", "2"] {
            let name = format!("{source} {number}");
            fixture.apply(queue(&name));
            fixture.apply(bind(source, to_queue(&name), ""));
        }
    }
    let pairs: BTreeSet<_> = (0..100).map(|_| fixture.targets("amq.fanout", "k")).collect();
    assert_eq!(pairs.len(), 4, "{pairs:?}");
}

#[test]
fn invalid_declarations_and_bindings_get_rabbitmqs_errors() {
    let head = "Channel 406 PRECONDITION_FAILED - ";
    let mut fixture = TestTopology::new();
    for kind in TYPES {
        fixture.apply(exchange(kind, kind));
        fixture.apply(exchange(kind, kind));
    }
    fixture.apply(queue("q"));
    let quorum = queue_with("quorum", table(&[("x-queue-type", string("quorum"))]));
    fixture.apply(with_flag(quorum, "durable"));
    let both = table(&[("hash-header", string("h")), ("hash-property", string("message_id"))]);
    let cases = [
        (exchange_with("c", TYPES[0], both), "hash-header and hash-property are mutually exclusive"),
        (bind(TYPES[0], to_queue("q"), "many"), "The binding key must be an integer: <<\"many\">>"),
        (bind(TYPES[0], to_queue("q"), "0"), "The binding key must be greater than 0"),
        (bind(TYPES[3], to_queue("q"), "k"), "Non empty binding 'k' key not permitted"),
        (bind(TYPES[3], to_exchange("amq.fanout"), ""), "Destination not found"),
        (
            bind(TYPES[3], to_queue("quorum"), ""),
            "Queue type rabbit_quorum_queue not valid for this exchange type",
        ),
    ];
    for (command, text) in cases {
        assert_eq!(fixture.error_of(command), format!("{head}{text}"));
    }
    assert!(!fixture.has_exchange("c"));
}
