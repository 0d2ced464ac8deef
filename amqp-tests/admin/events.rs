//! Events published to `amq.rabbitmq.event`: the routing key is the name, the headers contain the data.

use std::time::Duration;

use serde_json::json;

use crate::support::wire::*;

/// Declares a queue for events that match `pattern`.
fn subscribe(ch: Channel<'_>, queue: &str, pattern: &str) {
    ch.queue_declare(queue).ok();
    ch.queue_bind(queue, "amq.rabbitmq.event", pattern).ok();
}

/// Returns the next event of this name.
fn next_event(ch: Channel<'_>, queue: &str, name: &str) -> Delivery {
    eventually("an event", || ch.pull(queue).filter(|event| event.routing_key == name))
}

#[test]
fn declarations_emit_events() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("before").ok();
    subscribe(ch, "events", "#");
    ch.queue_declare("new").durable().arg("x-max-length", 9).ok();
    let event = next_event(ch, "events", "queue.created");
    assert_eq!((event.exchange.as_str(), event.text()), ("amq.rabbitmq.event", String::new()));
    assert_eq!((event.props.header("name").text(), event.props.header("vhost").text()), ("new", "/"));
    assert_eq!(lookup(event.props.header("arguments").fields(), "x-max-length").map(Value::int), Some(9));
    assert_eq!(event.props.delivery_mode, Some(2));
    assert!(event.props.header("timestamp_in_ms").int() > 1_500_000_000_000);
    ch.queue_declare("new").durable().arg("x-max-length", 9).ok();
    ch.exchange_declare("x", "topic").ok();
    let event = next_event(ch, "events", "exchange.created");
    assert_eq!((event.props.header("name").text(), event.props.header("type").text()), ("x", "topic"));
    ch.queue_bind("new", "x", "a.b").ok();
    let event = next_event(ch, "events", "binding.created");
    let header_text = |name: &str| event.props.header(name).text().to_owned();
    let headers = ["source_name", "source_kind", "destination_name", "destination_kind", "routing_key"]
        .map(header_text);
    assert_eq!(headers, ["x", "exchange", "new", "queue", "a.b"]);
    ch.queue_unbind("new", "x", "a.b").ok();
    next_event(ch, "events", "binding.deleted");
    ch.exchange_delete("x").ok();
    assert_eq!(next_event(ch, "events", "exchange.deleted").props.header("name").text(), "x");
    ch.queue_delete("new").ok();
    assert_eq!(next_event(ch, "events", "queue.deleted").props.header("name").text(), "new");
    assert_eq!(api.put("/vhosts/new", &json!({})).0, 201);
    assert_eq!(next_event(ch, "events", "vhost.created").props.header("name").text(), "new");
    assert_eq!(api.delete("/vhosts/new").0, 204);
    next_event(ch, "events", "vhost.deleted");
}

#[test]
fn connections_channels_and_consumers_emit_events() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    for (queue, pattern) in
        [("users", "user.#"), ("conns", "connection.#"), ("chans", "channel.#"), ("cons", "consumer.#")]
    {
        subscribe(ch, queue, pattern);
    }
    let other = broker.connect();
    let event = next_event(ch, "users", "user.authentication.success");
    assert_eq!(event.props.header("name").text(), "guest");
    let created = next_event(ch, "conns", "connection.created");
    let name = created.props.header("name").text().to_owned();
    assert_eq!((created.props.header("user").text(), created.props.header("vhost").text()), ("guest", "/"));
    assert!(name.contains(" -> ") && created.props.has_header("client_properties"));
    let second = other.channel(5);
    let event = next_event(ch, "chans", "channel.created");
    assert_eq!(event.props.header("name").text(), format!("{name} (5)"));
    second.queue_declare("quiet").ok();
    second.consume("quiet", "tag").ok();
    second.cancel("tag").ok();
    second.close().ok();
    next_event(ch, "chans", "channel.closed");
    drop(other);
    let event = next_event(ch, "conns", "connection.closed");
    assert_eq!(event.props.header("name").text(), name);
    let created = next_event(ch, "cons", "consumer.created");
    assert_eq!(
        (created.props.header("consumer_tag").text(), created.props.header("queue").text()),
        ("tag", "quiet")
    );
    next_event(ch, "cons", "consumer.deleted");
}

#[test]
fn no_events_are_published_after_unbinding() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    subscribe(ch, "events", "queue.#");
    ch.queue_declare("one").ok();
    next_event(ch, "events", "queue.created");
    ch.queue_unbind("events", "amq.rabbitmq.event", "queue.#").ok();
    ch.queue_declare("two").ok();
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(ch.counts("events").0, 0);
}

/// Returns the values of these headers.
fn headers<const N: usize>(event: &Delivery, names: [&str; N]) -> [String; N] {
    names.map(|name| event.props.header(name).text().to_owned())
}

#[test]
fn permission_and_parameter_events_name_the_user() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    subscribe(ch, "events", "#");
    api.put("/users/ops", &json!({"password": "pw", "tags": "administrator"}));
    let by = "user_who_performed_action";
    assert_eq!(headers(&next_event(ch, "events", "user.created"), ["name", by]), ["ops", "guest"]);
    assert_eq!(
        headers(&next_event(ch, "events", "user.tags.set"), ["name", "tags"]),
        ["ops", "administrator"]
    );
    api.put("/permissions/%2F/ops", &json!({"configure": "c", "write": "w", "read": "r"}));
    let event = next_event(ch, "events", "permission.created");
    let names = ["user", "vhost", "configure", "write", "read", by];
    assert_eq!(headers(&event, names), ["ops", "/", "c", "w", "r", "guest"]);
    api.put("/topic-permissions/%2F/ops", &json!({"exchange": "amq.topic", "write": "w", "read": "r"}));
    let event = next_event(ch, "events", "topic.permission.created");
    assert_eq!(headers(&event, ["user", "exchange", "write", "read"]), ["ops", "amq.topic", "w", "r"]);
    api.delete("/topic-permissions/%2F/ops");
    next_event(ch, "events", "topic.permission.deleted");
    api.delete("/permissions/%2F/ops");
    assert_eq!(headers(&next_event(ch, "events", "permission.deleted"), ["user", by]), ["ops", "guest"]);
    api.put("/global-parameters/motto", &json!({"value": {"a": [1, "x"]}}));
    let event = next_event(ch, "events", "parameter.set");
    assert_eq!(headers(&event, ["component", "name", by]), ["global", "motto", "guest"]);
    assert_eq!(lookup(event.props.header("value").fields(), "a").map(|a| a.items().len()), Some(2));
    api.delete("/global-parameters/motto");
    next_event(ch, "events", "parameter.cleared");
    api.put("/vhost-limits/%2F/max-queues", &json!({"value": 40}));
    assert_eq!(next_event(ch, "events", "vhost.limits.set").props.header("max-queues").int(), 40);
    api.delete("/vhost-limits/%2F/max-queues");
    next_event(ch, "events", "vhost.limits.cleared");
    api.delete("/users/ops");
    assert_eq!(headers(&next_event(ch, "events", "user.deleted"), ["name", by]), ["ops", "guest"]);
}

#[test]
fn policy_events_include_the_affected_queues() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("short").ok();
    ch.queue_declare("other").ok();
    subscribe(ch, "events", "#.policy.#");
    let policy =
        json!({"pattern": "^short", "definition": {"max-length": 3}, "priority": 4, "apply-to": "queues"});
    api.put("/policies/%2F/p", &policy);
    let event = next_event(ch, "events", "queue.policy.updated");
    assert_eq!(headers(&event, ["name", "vhost", "pattern"]), ["short", "/", "^short"]);
    let event = next_event(ch, "events", "policy.set");
    let names = ["name", "apply-to", "user_who_performed_action"];
    assert_eq!(headers(&event, names), ["p", "queues", "guest"]);
    assert_eq!(event.props.header("priority").int(), 4);
    api.delete("/policies/%2F/p");
    assert_eq!(headers(&next_event(ch, "events", "queue.policy.cleared"), ["name"]), ["short"]);
    next_event(ch, "events", "policy.cleared");
    api.put("/operator-policies/%2F/o", &policy);
    assert_eq!(headers(&next_event(ch, "events", "policy.set"), ["name"]), ["o"]);
    api.delete("/operator-policies/%2F/o");
    assert_eq!(headers(&next_event(ch, "events", "operator.policy.cleared"), ["name"]), ["o"]);
}

#[test]
fn automatic_deletions_emit_events() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    subscribe(ch, "events", "#.deleted");
    ch.queue_declare("passing").arg("x-expires", 50).ok();
    let event = next_event(ch, "events", "queue.deleted");
    assert_eq!(headers(&event, ["name", "user_who_performed_action"]), ["passing", "rmq-internal"]);
    ch.exchange_declare("fleeting", "fanout").auto_delete().ok();
    ch.queue_declare("bound").ok();
    ch.queue_unbind("bound", "fleeting", "k").ok();
    ch.queue_bind("bound", "fleeting", "").ok();
    ch.queue_unbind("bound", "fleeting", "").ok();
    let event = next_event(ch, "events", "binding.deleted");
    assert_eq!(headers(&event, ["routing_key"]), [""], "deleting a missing binding emits no event");
    let event = next_event(ch, "events", "exchange.deleted");
    assert_eq!(headers(&event, ["name", "user_who_performed_action"]), ["fleeting", "guest"]);
}

#[test]
fn deleting_a_queue_or_exchange_emits_events_for_its_bindings() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("gone").ok();
    ch.queue_declare("other").ok();
    ch.exchange_declare("x", "topic").ok();
    ch.exchange_declare("last", "topic").auto_delete().ok();
    ch.queue_bind("gone", "x", "a").ok();
    ch.queue_bind("gone", "x", "b").ok();
    ch.queue_bind("gone", "last", "c").ok();
    ch.queue_bind("other", "x", "d").ok();
    ch.exchange_bind("x", "amq.topic", "e").ok();
    api.put("/vhosts/v", &json!({}));
    api.put("/queues/v/inside", &json!({}));
    api.post("/bindings/v/e/amq.direct/q/inside", &json!({"routing_key": "f"}));
    subscribe(ch, "events", "*.deleted");
    let names = ["source_name", "destination_name", "routing_key", "vhost", "user_who_performed_action"];
    let deleted_bindings = |count: usize| {
        let mut deleted_bindings: Vec<_> =
            (0..count).map(|_| headers(&next_event(ch, "events", "binding.deleted"), names)).collect();
        deleted_bindings.sort();
        deleted_bindings
    };
    ch.queue_delete("gone").ok();
    let bindings = [["last", "gone", "c"], ["x", "gone", "a"], ["x", "gone", "b"]];
    assert_eq!(deleted_bindings(3), bindings.map(|[source, to, key]| [source, to, key, "/", "guest"]));
    let event = next_event(ch, "events", "exchange.deleted");
    assert_eq!(headers(&event, ["name"]), ["last"], "deleted with its last binding");
    assert_eq!(headers(&next_event(ch, "events", "queue.deleted"), ["name"]), ["gone"]);
    ch.exchange_delete("x").ok();
    let bindings = [["amq.topic", "x", "e"], ["x", "other", "d"]];
    assert_eq!(deleted_bindings(2), bindings.map(|[source, to, key]| [source, to, key, "/", "guest"]));
    assert_eq!(headers(&next_event(ch, "events", "exchange.deleted"), ["name"]), ["x"]);
    api.delete("/vhosts/v");
    assert_eq!(deleted_bindings(1), [["amq.direct", "inside", "f", "v", "guest"]]);
}

#[test]
fn pausing_queues_and_protecting_vhosts_emits_events() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("held").ok();
    subscribe(ch, "events", "#");
    let by = "user_who_performed_action";
    for (path, event) in [("pause", "queue.paused"), ("resume", "queue.resumed")] {
        api.put(&format!("/queues/%2F/held/{path}"), &json!({}));
        api.put(&format!("/queues/%2F/held/{path}"), &json!({}));
        assert_eq!(headers(&next_event(ch, "events", event), ["name", "vhost", by]), ["held", "/", "guest"]);
    }
    api.post("/vhosts/%2F/deletion/protection", &json!({}));
    let event = next_event(ch, "events", "vhost.updated");
    assert_eq!(headers(&event, ["name", by]), ["/", "guest"]);
    assert_eq!(event.props.header("deletion_protection"), &Value::Bool(true));
    api.delete("/vhosts/%2F/deletion/protection");
    let event = next_event(ch, "events", "vhost.updated");
    assert_eq!(event.props.header("deletion_protection"), &Value::Bool(false));
    api.put("/vhosts/%2F", &json!({"description": "main vhost"}));
    let event = next_event(ch, "events", "vhost.updated");
    assert_eq!(headers(&event, ["name", "description", by]), ["/", "main vhost", "guest"]);
    assert!(ch.pull("events").is_none(), "unchanged objects emit no events");
}
