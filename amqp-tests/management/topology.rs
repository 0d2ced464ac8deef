//! Queues, exchanges and bindings over HTTP.

use serde_json::{Value, json};

use super::http::Http;
use crate::support::broker::Broker;
use crate::support::wait::eventually;

#[test]
fn errors_have_the_reasons_of_rabbitmq() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/queues/%2F/q", "{}").status, 201);
    let get = r#"{"ackmode": "a", "count": 1, "encoding": "auto"}"#;
    let ackmode = "Invalid ackmode value: a. Valid values are: ack_requeue_true, ack_requeue_false, \
                   reject_requeue_true, reject_requeue_false";
    for (path, status, reason) in [
        ("/queues/%2F/q/get", 400, ackmode),
        ("/queues/%2F/none/get", 404, "queue_not_found"),
        ("/queues/none/q/get", 404, "vhost_not_found"),
        ("/exchanges/%2F/none/publish", 404, "exchange_not_found"),
    ] {
        let response = http.send("POST", path, get, &[]);
        assert_eq!((response.status, response.reason()), (status, reason), "{path}");
    }
    for (limit, value, reason) in [
        ("max-queues", r#""1""#, r#"max-queues should be a number, actually was <<"1">>"#),
        ("nope", "1", r#"Unrecognised terms [{<<"nope">>,1}] in limits"#),
    ] {
        let response = http.put(&format!("/vhost-limits/%2F/{limit}"), format!(r#"{{"value": {value}}}"#));
        assert_eq!(response.reason(), format!("Validation failed\n\n{reason}\n"));
    }
}

#[test]
fn put_and_delete_are_idempotent_for_equal_declarations() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/queues/%2F/q", "{}").status, 201);
    assert_eq!(http.put("/queues/%2F/q", r#"{"durable": false}"#).status, 204);
    let unequal = http.put("/queues/%2F/q", r#"{"durable": true}"#);
    assert_eq!((unequal.status, &unequal.body["error"]), (400, &json!("bad_request")));
    let reason =
        "inequivalent arg 'durable' for queue 'q' in vhost '/': received 'true' but current is 'false'";
    assert_eq!(unequal.reason(), reason);
    assert_eq!(unequal.body["hint"], "declare it as before, or delete it first");
    let bad = http.put("/queues/%2F/q2", r#"{"arguments": {"x-max-length": "a"}}"#);
    assert_eq!(bad.status, 400);
    assert!(bad.reason().starts_with("invalid arg 'x-max-length' for queue 'q2' in vhost '/'"), "{bad:?}");
    assert_eq!(http.delete("/queues/%2F/q").status, 204);
    assert_eq!(http.delete("/queues/%2F/q").status, 404);
    assert_eq!(http.put("/exchanges/%2F/x", r#"{"type": "topic"}"#).status, 201);
    assert_eq!(http.put("/exchanges/%2F/x", r#"{"type": "topic"}"#).status, 204);
    assert_eq!(http.put("/exchanges/%2F/x", r#"{"type": "direct"}"#).status, 400);
    let strange = http.put("/exchanges/%2F/y", r#"{"type": "nope"}"#);
    assert_eq!(strange.status, 400);
    assert_eq!(http.delete("/exchanges/%2F/x").status, 204);
    assert_eq!(http.delete("/exchanges/%2F/x").status, 404);
    let nowhere = http.put("/queues/none/q", "{}");
    assert_eq!((nowhere.status, nowhere.reason()), (404, "vhost_not_found"));
}

#[test]
fn if_empty_and_if_unused_prevent_a_delete() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    http.put("/exchanges/%2F/x", r#"{"type": "topic"}"#);
    http.put("/queues/%2F/q", "{}");
    http.post("/bindings/%2F/e/x/q/q", r#"{"routing_key": "k"}"#);
    let used = http.delete("/exchanges/%2F/x?if-unused=true");
    assert_eq!((used.status, used.reason()), (400, "exchange 'x' in vhost '/' in use"));
    let connection = broker.connect();
    connection.channel(1).put("q", "x");
    eventually("the message to be counted", || {
        let queue = http.get("/queues/%2F/q").body;
        (queue["messages"] == 1).then_some(())
    });
    assert_eq!(http.delete("/queues/%2F/q?if-empty=true").status, 400);
    assert_eq!(http.delete("/queues/%2F/q").status, 204);
    assert_eq!(http.delete("/exchanges/%2F/x?if-unused=true").status, 204);
}

#[test]
fn bodies_with_invalid_json_or_missing_keys_are_refused() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    for bad in ["{", "[]", "5", "null", "\"x\""] {
        let response = http.put("/queues/%2F/q", bad);
        assert_eq!((response.status, response.reason()), (400, "not_json"), "{bad}");
    }
    let response = http.put("/permissions/%2F/guest", r#"{"configure": ""}"#);
    assert_eq!((response.status, response.reason()), (400, "[{key_missing,write},{key_missing,read}]"));
    assert_eq!(http.put("/global-parameters/x", "{}").reason(), "[{key_missing,value}]");
    assert_eq!(http.put("/cluster-name", "{}").reason(), "[{key_missing,name}]");
    let response = http.put("/queues/%2F/q", r#"{"durable": "no"}"#);
    assert_eq!((response.status, &response.body["reason"]), (400, &json!(["not_boolean", "no"])));
    let long = format!("{{\"x\": \"{}\"}}", "y".repeat(21_000_000));
    let response = http.put("/queues/%2F/q", long);
    assert_eq!((response.status, response.reason()), (400, "Exceeded HTTP request body size limit"));
    assert_eq!(http.get("/queues/%2F/q").status, 404, "none of these requests created the queue");
}

#[test]
fn queues_have_the_fields_that_clients_read() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    http.put("/queues/%2F/q", r#"{"durable": true, "arguments": {"x-max-length": 10, "x-owner": "shop"}}"#);
    let policy = r#"{"pattern": "^q$", "definition": {"message-ttl": 60000}, "apply-to": "queues"}"#;
    assert_eq!(http.put("/policies/%2F/p", policy).status, 201);
    let connection = broker.connect();
    connection.channel(1).put("q", "x");
    let queue = eventually("the message to be counted", || {
        let queue = http.get("/queues/%2F/q").body;
        (queue["message_stats"]["publish"] == 1).then_some(queue)
    });
    let expected = json!({
        "name": "q", "vhost": "/", "durable": true, "auto_delete": false, "exclusive": false,
        "arguments": {"x-max-length": 10, "x-owner": "shop"}, "type": "classic", "state": "running",
        "node": "warren", "consumers": 0, "messages": 1, "messages_ready": 1, "messages_unacknowledged": 0,
        "policy": "p", "operator_policy": null, "effective_policy_definition": {"message-ttl": 60000},
        "consumer_details": [],
    });
    for (field, value) in expected.as_object().expect("an object") {
        assert_eq!(&queue[field], value, "{field}");
    }
    assert!(queue["message_stats"]["publish_details"]["rate"].is_number());
    assert!(queue["message_stats"]["deliver_get"].is_number());
    assert!(queue["message_bytes"].as_u64().expect("a number") > 0);
    let listed = http.get("/queues/%2F").body;
    assert_eq!(listed[0]["name"], "q");
    assert_eq!(http.get("/queues?disable_stats=true").body[0].get("messages"), None);
    let totals = http.get("/queues?disable_stats=true&enable_queue_totals=true").body;
    assert_eq!(totals[0]["messages"], 1);
}

#[test]
fn bindings_are_identified_by_their_properties_key() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    http.put("/exchanges/%2F/x", r#"{"type": "headers"}"#);
    http.put("/queues/%2F/q", "{}");
    let path = "/bindings/%2F/e/x/q/q";
    let bodies = [
        (r#"{"routing_key": "a b/c~", "arguments": {}}"#, "a+b%2Fc%7E"),
        ("{}", "~"),
        (r#"{"routing_key": "k", "arguments": {"x-match": "any", "n": 1}}"#, "k~"),
    ];
    for (body, key) in bodies {
        let created = http.post(path, body);
        assert_eq!(created.status, 201, "{body}");
        let location =
            created.headers.get("location").expect("a location").to_str().expect("a string").to_owned();
        let found = location.strip_prefix("q/").expect("below the destination");
        // Clients use the location as a path segment, so its escapes are escaped again.
        let shown = http.get(&format!("{path}/{found}"));
        assert_eq!(shown.status, 200, "{found}");
        let properties_key = shown.body["properties_key"].as_str().expect("a string");
        assert!(properties_key.starts_with(key), "{properties_key}");
        assert_eq!(found, properties_key.replace('%', "%25").replace('+', "%2B"));
        for (field, value) in
            [("source", "x"), ("vhost", "/"), ("destination", "q"), ("destination_type", "queue")]
        {
            assert_eq!(shown.body[field], value);
        }
    }
    assert_eq!(http.get(path).body.as_array().expect("a list").len(), 3);
    assert_eq!(http.get("/exchanges/%2F/x/bindings/source").body.as_array().expect("a list").len(), 3);
    let of_queue = http.get("/queues/%2F/q/bindings").body;
    assert_eq!(of_queue.as_array().expect("a list").len(), 4);
    assert_eq!(of_queue[0]["source"], "", "the binding of the default exchange is included");
    assert_eq!(http.delete(&format!("{path}/~")).status, 204);
    assert_eq!(http.delete(&format!("{path}/~")).status, 404);
    assert_eq!(http.get(path).body.as_array().expect("a list").len(), 2);
}

#[test]
fn bindings_need_an_existing_source_and_destination() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let missing = http.post("/bindings/%2F/e/amq.topic/q/none", "{}");
    assert_eq!((missing.status, &missing.body["error"]), (404, &json!("not_found")));
    assert_eq!(missing.reason(), "no queue 'none' in vhost '/'");
    let missing = http.post("/bindings/%2F/e/none/e/amq.topic", "{}");
    assert_eq!((missing.status, missing.reason()), (404, "no exchange 'none' in vhost '/'"));
    let refused = http.post("/bindings/%2F/e/amq.default/e/amq.topic", "{}");
    assert_eq!((refused.status, refused.reason()), (401, "Access refused."));
}

#[test]
fn missing_queues_and_exchanges_have_no_bindings() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    for path in [
        "queues/%2F/none/bindings",
        "exchanges/%2F/none/bindings/source",
        "exchanges/%2F/none/bindings/destination",
    ] {
        let response = http.get(&format!("/{path}"));
        assert_eq!((response.status, response.body), (200, json!([])), "{path}");
    }
    assert_eq!(http.get("/queues/none/q/bindings").status, 404, "the vhost does not exist");
}

#[test]
fn queues_can_be_purged_and_default_exchanges_cannot_be_deleted() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    http.put("/queues/%2F/q", "{}");
    let connection = broker.connect();
    connection.channel(1).put("q", "x");
    let message_count = || http.get("/queues/%2F/q").body["messages"].clone();
    eventually("the message to be counted", || (message_count() == 1).then_some(()));
    assert_eq!(http.delete("/queues/%2F/q/contents").status, 204);
    assert_eq!(message_count(), 0);
    assert_eq!(http.delete("/queues/%2F/none/contents").status, 404);
    for path in ["/exchanges/%2F/amq.direct", "/exchanges/%2F/amq.default"] {
        let refused = http.delete(path);
        assert_eq!((refused.status, refused.reason()), (401, "Access refused."), "{path}");
    }
    let reserved = http.put("/exchanges/%2F/amq.mine", r#"{"type": "topic"}"#);
    assert_eq!((reserved.status, reserved.reason()), (401, "Access refused."));
}

#[test]
fn names_in_paths_are_percent_encoded() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/vhosts/a%2Fb%20c", "").status, 201);
    assert_eq!(http.put("/queues/a%2Fb%20c/q%2F%C3%A4%20%25", "").status, 201);
    let queue = http.get("/queues/a%2Fb%20c/q%2F%C3%A4%20%25");
    assert_eq!((&queue.body["name"], &queue.body["vhost"]), (&json!("q/ä %"), &json!("a/b c")));
    assert_eq!(http.get("/queues/%zz").status, 400);
    assert_eq!(http.get("/queues/%ff").status, 404);
    assert_eq!(http.delete("/vhosts/a%2Fb%20c").status, 204);
}

#[test]
fn exclusive_queues_show_their_owner_and_are_locked() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let connection = broker.connect();
    connection.channel(1).queue_declare("mine").exclusive().ok();
    let queue: Value = http.get("/queues/%2F/mine").body;
    assert_eq!(queue["exclusive"], true);
    assert!(
        eventually("the owner to be known", || {
            let queue = http.get("/queues/%2F/mine").body;
            queue["owner_pid_details"]["name"].as_str().map(str::to_owned)
        })
        .contains(" -> ")
    );
    let locked = http.delete("/queues/%2F/mine");
    assert_eq!(locked.status, 400);
    assert!(locked.reason().contains("locked"), "{locked:?}");
}

#[test]
fn arguments_without_a_value_are_undefined() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/queues/%2F/q", r#"{"arguments": {"x-note": null}}"#).status, 201);
    assert_eq!(http.get("/queues/%2F/q").body["arguments"], json!({"x-note": "undefined"}));
}

#[test]
fn messages_that_wait_for_a_retry_are_not_ready() {
    let Some(broker) = Broker::own() else { return };
    let (http, connection) = (Http::of(&broker), broker.connect());
    let channel = connection.channel(1);
    let arguments = json!({"x-delayed-retry-type": "all", "x-delayed-retry-min": 60_000});
    assert_eq!(http.put("/queues/%2F/q", json!({"arguments": arguments}).to_string()).status, 201);
    channel.put("q", "a");
    let tag = channel.get_soon("q").tag;
    channel.reject(tag).requeue().send();
    channel.sync();
    eventually("the message to wait", || {
        let queue = http.get("/queues/%2F/q").body;
        let shown = ["messages", "messages_ready", "messages_delayed"].map(|field| queue[field].as_u64());
        (shown == [Some(1), Some(0), Some(1)]).then_some(())
    });
}
