//! Tests of upstreams, and of the names, bindings and headers of links. The expected values are those of RabbitMQ 4.2.

use std::sync::Arc;

use serde_json::{Value, json};
use warren_protocol::json::{table_from_json, table_to_json};
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::server_frames::ReceivedMessage;
use warren_protocol::table;

use super::*;

fn link(kind: LinkKind, object: &str, upstream: &Value) -> Link {
    let upstream = Arc::new(Upstream::parse("shop", "oslo", upstream, None).unwrap());
    Link::new(&"shop".into(), kind, &object.into(), &upstream, None)
}

fn raw(fields: &Value) -> Vec<u8> {
    table::from_field_table(&table_from_json(fields).unwrap())
}

fn site(name: &str) -> Value {
    json!({"cluster-name": name, "vhost": "shop"})
}

/// Returns the headers and the user ID with which a message arrives.
fn arrival(link: &Link, headers: &Value) -> (Value, bool) {
    let editor = LinkHeaders::new(link, "paris", &link.upstream().uris()[0], "oslo");
    let headers = raw(headers);
    let properties = Properties { headers: Some(&headers), user_id: Some(b"ann"), ..Properties::default() };
    let (header, exchange, routing_key) = (encode_header(0, &properties).into(), "x".into(), "k".into());
    let edited = editor
        .edit(&ReceivedMessage { header, exchange, routing_key, ..ReceivedMessage::default() })
        .unwrap();
    let properties = Properties::parse(&edited).unwrap();
    (
        table_to_json(&table::to_field_table(properties.headers.unwrap()).unwrap()),
        properties.user_id.is_some(),
    )
}

#[test]
fn unknown_keys_and_bad_values_are_refused() {
    let parse = |key: &str, value| Upstream::parse("/", "u", &json!({"uri": "amqp://", key: value}), None);
    for (key, value) in
        [("bind-nowait", json!(true)), ("ha-policy", json!("all")), ("ack-mode", json!("no-ack"))]
    {
        parse(key, value).unwrap();
    }
    let refused = [
        ("max-hop", json!(2)),
        ("max-hops", json!(0)),
        ("expires", json!("1h")),
        ("queue-type", json!("stream")),
        ("trust-user-id", json!("yes")),
        ("uri", json!([])),
        ("uri", json!(null)),
        ("uri", json!("http://ann:secret@host")),
    ];
    for (key, value) in refused {
        let error = parse(key, value).unwrap_err();
        assert!(error.contains(key) && !error.contains("secret"), "{error}");
    }
    for set in [json!({"upstream": "u"}), json!([{}]), json!([{"upstream": "u", "uri": "amqp://"}])] {
        SetMember::parse_set(&set).unwrap_err();
    }
}

#[test]
fn the_queue_upstream_names_what_differs_downstream() {
    let name = |object: &str, upstream| {
        link(LinkKind::Exchange, object, &upstream).source_queue("paris").to_string()
    };
    assert_eq!(name("x", json!({"uri": "amqp://oslo"})), "federation: x -> paris");
    assert_eq!(name("x", json!({"uri": "amqp://oslo/shop", "exchange": "y"})), "federation: y -> paris:x");
    assert_eq!(name("x", json!({"uri": "amqp://oslo/%2F"})), "federation: x -> paris:shop:x");
    let [one, other] = ["1", "2"].map(|end| name(&("é".repeat(127) + end), json!({"uri": "amqp://oslo"})));
    assert!(one != other && one.len() <= 245, "{one}");
}

#[test]
fn a_link_fetches_no_more_than_its_queue_can_hold() {
    let upstream = Arc::new(Upstream::parse("/", "u", &json!({"uri": "amqp://"}), None).unwrap());
    for (room, prefetch) in [(None, 1000), (Some(1_000_000), 1000), (Some(10), 5), (Some(0), 1)] {
        let link = Link::new(&"/".into(), LinkKind::Queue, &"q".into(), &upstream, room);
        assert_eq!(link.into_shovel("paris", None).settings().prefetch, prefetch);
    }
}

#[test]
fn a_binding_travels_as_far_as_its_messages_may() {
    let link = link(LinkKind::Exchange, "x", &json!({"uri": "amqp://oslo", "max-hops": 3}));
    let [.., collecting] = CollectingExchange::all(&link, "paris", ("oslo", "shop"));
    let copy =
        |arguments: Value| Some(table_to_json(&collecting.copy_of("k", &raw(&arguments))?.arguments()?));
    let own = |hops| json!({"cluster-name": "paris", "vhost": "shop", "exchange": "shop:x B", "hops": hops});
    let from = |name: &str, hops: i64| json!({"cluster-name": name, "vhost": "shop", "hops": hops});
    assert_eq!(
        copy(json!({"a": 1, "x-match": "all-with-x"})),
        Some(json!({"a": 1, "x-match": "all", "x-bound-from": [own(3)]}))
    );
    for (hops, left) in [(2, 1), (9, 3)] {
        let expected = json!({"x-bound-from": [own(left), from("rome", hops)]});
        assert_eq!(copy(json!({"x-bound-from": [from("rome", hops)]})), Some(expected));
    }
    for path in [
        json!([from("rome", 1)]),
        json!([from("rome", i64::MIN)]),
        json!([from("rome", 5), from("oslo", 6)]),
        json!([7]),
    ] {
        assert_eq!(copy(json!({"x-bound-from": path})), None);
    }
}

#[test]
fn a_message_for_an_exchange_gets_one_more_entry_and_loses_an_untrusted_user() {
    let own = json!({"cluster-name": "oslo", "vhost": "shop", "uri": "amqp://oslo", "exchange": "x", "redelivered": false});
    for is_trusted in [false, true] {
        let link = link(
            LinkKind::Exchange,
            "x",
            &json!({"uri": "amqp://ann:secret@oslo", "trust-user-id": is_trusted}),
        );
        let headers = json!({"CC": ["a"], "x-received-from": [site("rome")], "x-delivery-count": 19});
        assert_eq!(
            arrival(&link, &headers),
            (json!({"CC": ["a"], "x-received-from": [own, site("rome")]}), is_trusted)
        );
        assert_eq!(
            arrival(&link, &json!({"x-received-from": "nonsense"})).0,
            json!({"x-received-from": [own]})
        );
    }
}

#[test]
fn a_message_for_a_queue_keeps_its_first_route_and_counts_its_visits() {
    let link = link(LinkKind::Queue, "q", &json!({"uri": "amqp://oslo"}));
    let expected = |visits| {
        json!({
            "x-original-cc": ["a"], "x-original-exchange": "x", "x-original-routing-key": "k",
            "x-received-from": [{"uri": "amqp://oslo", "queue": "q", "redelivered": false, "visit-count": visits}],
        })
    };
    assert_eq!(arrival(&link, &json!({"CC": ["a"], "BCC": ["b"]})).0, expected(1));
    assert_eq!(arrival(&link, &expected(1)).0, expected(2));
}
