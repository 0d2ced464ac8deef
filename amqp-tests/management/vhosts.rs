//! Vhosts, limits, policies and parameters over HTTP.

use serde_json::json;

use super::http::Http;
use crate::support::broker::Broker;
use crate::support::wait::eventually;

#[test]
fn vhosts_keep_their_description_tags_and_default_queue_type() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let body = r#"{"description": "d", "tags": "a,b", "default_queue_type": "quorum"}"#;
    assert_eq!(http.put("/vhosts/v", body).status, 201);
    assert_eq!(http.put("/vhosts/v", "").status, 204);
    let vhost = http.get("/vhosts/v").body;
    assert_eq!((&vhost["description"], &vhost["tags"]), (&json!("d"), &json!(["a", "b"])));
    assert_eq!(vhost["default_queue_type"], "quorum");
    assert_eq!(vhost["cluster_state"], json!({"warren": "running"}));
    assert_eq!(http.put("/vhosts/w", r#"{"tags": ["x", "y"]}"#).status, 201);
    assert_eq!(http.get("/vhosts/w").body["tags"], json!(["x", "y"]));
    for bad in
        [r#"{"tags": 5}"#, r#"{"description": 5}"#, r#"{"default_queue_type": "zz"}"#, r#"{"tracing": 5}"#]
    {
        assert_eq!(http.put("/vhosts/bad", bad).status, 400, "{bad}");
    }
    assert_eq!(http.get("/vhosts/bad").status, 404, "none of these requests created the vhost");
    assert_eq!(http.delete("/vhosts/v").status, 204);
    assert_eq!(http.delete("/vhosts/v").status, 404);
}

#[test]
fn limits_can_be_set_read_and_deleted() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/vhost-limits/%2F/max-queues", r#"{"value": 1}"#).status, 204);
    assert_eq!(http.get("/vhost-limits").body, json!([{"vhost": "/", "value": {"max-queues": 1}}]));
    assert_eq!(http.put("/queues/%2F/one", "").status, 201);
    assert_eq!(http.put("/queues/%2F/two", "").status, 400);
    assert_eq!(http.get("/parameters/vhost-limits/%2F/limits").body["value"], json!({"max-queues": 1}));
    assert_eq!(http.delete("/vhost-limits/%2F/max-queues").status, 204);
    assert_eq!(http.get("/vhost-limits/%2F").body, json!([]));
    assert_eq!(http.put("/queues/%2F/two", "").status, 201);
    for bad in [r#"{"value": "5"}"#, "{}", r#"{"value": 1.5}"#] {
        assert_eq!(http.put("/vhost-limits/%2F/max-queues", bad).status, 400, "{bad}");
        assert_eq!(http.put("/user-limits/guest/max-channels", bad).status, 400, "{bad}");
    }
    assert_eq!(http.put("/vhost-limits/%2F/max-strange", r#"{"value": 5}"#).status, 400);
    assert_eq!(http.put("/vhost-limits/none/max-queues", r#"{"value": 5}"#).status, 404);
    assert_eq!(http.put("/user-limits/guest/max-channels", r#"{"value": 5}"#).status, 204);
    assert_eq!(http.get("/user-limits/guest").body, json!([{"user": "guest", "value": {"max-channels": 5}}]));
    assert_eq!(http.get("/users/guest").body["limits"], json!({"max-channels": 5}));
    assert_eq!(http.put("/user-limits/none/max-channels", r#"{"value": 5}"#).status, 404);
    assert_eq!(http.delete("/user-limits/guest/max-channels").status, 204);
    assert_eq!(http.get("/user-limits").body, json!([]));
}

#[test]
fn policies_and_operator_policies_can_be_set_read_and_deleted() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let body = r#"{"pattern": "^a", "definition": {"max-length": 5}, "apply-to": "queues", "priority": 3}"#;
    for kind in ["policies", "operator-policies"] {
        let path = format!("/{kind}/%2F/p");
        assert_eq!(http.put(&path, body).status, 201);
        assert_eq!(http.put(&path, body).status, 204);
        let shown = json!({
            "vhost": "/", "name": "p", "pattern": "^a", "apply-to": "queues", "definition": {"max-length": 5},
            "priority": 3,
        });
        assert_eq!(http.get(&path).body, shown);
        assert_eq!(http.get(&format!("/{kind}")).body, json!([shown]));
        for bad in [
            "{}",
            r#"{"pattern": 5, "definition": {"max-length": 5}}"#,
            r#"{"pattern": "a", "definition": {"max-length": 5}, "priority": "x"}"#,
            r#"{"pattern": "a", "definition": {}}"#,
            r#"{"pattern": "a", "definition": 5}"#,
            r#"{"pattern": "(", "definition": {"max-length": 5}}"#,
        ] {
            assert_eq!(http.put(&path, bad).status, 400, "{kind} {bad}");
        }
        assert_eq!(http.put(&format!("/{kind}/none/p"), body).status, 404);
        assert_eq!(http.delete(&path).status, 204);
        assert_eq!(http.delete(&path).status, 404);
    }
    let unknown = http.put("/policies/%2F/p", r#"{"pattern": "a", "definition": {"nope": 1}}"#);
    assert!(unknown.reason().starts_with("Validation failed\n\n"), "{unknown:?}");
}

#[test]
fn global_parameters_can_be_set_read_and_deleted() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/global-parameters/g", r#"{"value": {"a": [1]}}"#).status, 201);
    assert_eq!(http.put("/global-parameters/g", r#"{"value": {"a": [1]}}"#).status, 204);
    assert_eq!(http.get("/global-parameters/g").body, json!({"name": "g", "value": {"a": [1]}}));
    assert_eq!(http.delete("/global-parameters/g").status, 204);
    assert_eq!(http.delete("/global-parameters/g").status, 404);
    assert_eq!(http.put("/cluster-name", r#"{"name": "den"}"#).status, 204);
    assert_eq!(http.get("/cluster-name").body, json!({"name": "den"}));
    assert_eq!(http.get("/overview").body["cluster_name"], "den");
    let refused = http.put("/parameters/unknown/%2F/s", r#"{"value": {}}"#);
    assert_eq!(
        (refused.status, refused.reason()),
        (400, "Validation failed\n\ncomponent unknown not found\n")
    );
}

#[test]
fn a_protected_vhost_cannot_be_deleted() {
    let Some(mut broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.put("/vhosts/v", r#"{"description": "d"}"#).status, 201);
    assert_eq!(http.post("/vhosts/v/deletion/protection", "").status, 204);
    assert_eq!(http.put("/vhosts/v", r#"{"description": "e"}"#).status, 204);
    broker.kill();
    broker.restart();
    let http = Http::of(&broker);
    let refused = http.delete("/vhosts/v");
    assert_eq!((refused.status, &refused.body["error"]), (412, &json!("precondition_failed")));
    let reason = "Refusing to delete virtual host 'v' because it is protected from deletion";
    assert_eq!(refused.reason(), reason);
    let vhost = http.get("/vhosts/v").body;
    assert_eq!((&vhost["protected_from_deletion"], &vhost["description"]), (&json!(true), &json!("e")));
    assert_eq!(http.delete("/vhosts/v/deletion/protection").status, 204);
    assert_eq!(http.get("/vhosts/v").body["protected_from_deletion"], false);
    assert_eq!(http.delete("/vhosts/v").status, 204);
    assert_eq!(http.post("/vhosts/v/deletion/protection", "").status, 404);
}

#[test]
fn limits_and_policies_are_available_as_parameters() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let limits = "/parameters/vhost-limits/%2F/limits";
    assert_eq!(http.put(limits, r#"{"value": {"max-queues": 5}}"#).status, 201);
    assert_eq!(http.put(limits, r#"{"value": {"max-queues": 6}}"#).status, 204);
    assert_eq!(http.get("/vhost-limits/%2F").body, json!([{"vhost": "/", "value": {"max-queues": 6}}]));
    for bad in [r#"{"value": 5}"#, r#"{"value": {"max-strange": 5}}"#, r#"{"value": {"max-queues": "x"}}"#] {
        assert_eq!(http.put(limits, bad).status, 400, "{bad}");
    }
    let value = json!({"pattern": "^a", "definition": {"max-length": 5}, "apply-to": "all", "priority": 0});
    let policy = "/parameters/operator_policy/%2F/p";
    assert_eq!(http.put(policy, json!({"value": value}).to_string()).status, 201);
    let shown = json!({"component": "operator_policy", "vhost": "/", "name": "p", "value": value});
    assert_eq!(http.get(policy).body, shown);
    assert_eq!(http.get("/parameters").body[1], shown);
    assert_eq!(http.get("/operator-policies/%2F/p").body["definition"], json!({"max-length": 5}));
    let policymaker = http.user("policymaker", "policymaker");
    for path in [policy, limits] {
        assert_eq!(policymaker.delete(path).status, 401, "{path}");
        assert_eq!(http.delete(path).status, 204, "{path}");
        assert_eq!(http.delete(path).status, 404, "{path}");
    }
    assert_eq!(http.get("/parameters").body, json!([]));
    assert_eq!(http.put("/policies/%2F/p", value.to_string()).status, 201);
    assert_eq!(http.get("/parameters/policy").body[0]["name"], "p");
    let refused = http.put("/parameters/policy/%2F/p", r#"{"value": {}}"#);
    assert_eq!(refused.reason(), "policies may not be set using this method");
}

#[test]
fn a_vhost_counts_each_publish_once() {
    let Some(broker) = Broker::own() else { return };
    let (http, connection) = (Http::of(&broker), broker.connect());
    let channel = connection.channel(1);
    for queue in ["a", "b", "c"] {
        channel.queue_declare(queue).ok();
        channel.queue_bind(queue, "amq.fanout", "").ok();
    }
    channel.publish("amq.fanout", "", "x").send();
    let vhost = eventually("the statistics", || {
        let vhost = http.get("/vhosts/%2F").body;
        (vhost["message_stats"]["publish"] != 0 && !vhost["message_stats"].is_null()).then_some(vhost)
    });
    assert_eq!((&vhost["message_stats"]["publish"], &vhost["messages"]), (&json!(1), &json!(3)));
}

#[test]
fn policies_that_take_too_long_are_refused() {
    let config = "[limits]\npolicy_match_ms = 1\n";
    let Some(broker) = Broker::own_with(config) else { return };
    let (http, connection) = (Http::of(&broker), broker.connect());
    let channel = connection.channel(1);
    let put = |pattern: &str| {
        let body = json!({"pattern": pattern, "definition": {"max-length": 9}, "apply-to": "queues"});
        http.put("/policies/%2F/p", body.to_string())
    };
    channel.queue_declare("Shop.Ordering.Contracts.Events:OrderSubmitted").ok();
    let refused = put(r"(.*)(.*)(.*)\1\2\3#");
    assert_eq!(refused.status, 400);
    assert!(refused.reason().contains("takes too long to match the name 'Shop."), "{}", refused.reason());
    for number in 0..3000 {
        channel.queue_declare(format!("{}{number}", "a".repeat(200))).nowait().send();
    }
    channel.sync();
    let refused = put(r"(?:(?!dlq).)*$");
    assert!(refused.reason().contains("more than 1 ms"), "{}", refused.reason());
    assert!(http.get("/policies/%2F/p").status == 404);
}

#[test]
fn a_policy_that_hides_slow_ones_cannot_be_deleted_before_them() {
    let Some(broker) = Broker::own_with("[limits]\npolicy_match_ms = 20\n") else { return };
    let (http, connection) = (Http::of(&broker), broker.connect());
    let put = |name: &str, pattern: &str, priority: i32| {
        let body = json!({"pattern": pattern, "priority": priority, "definition": {"max-length": 9}});
        http.put(&format!("/policies/%2F/{name}"), body.to_string())
    };
    assert_eq!(put("slow", r"^a{50}(.*)(.*)(.*)(.*)\1\2\3\4#", 0).status, 201);
    assert_eq!(put("first", "^a", 1).status, 201);
    let channel = connection.channel(1);
    for number in 0..3000 {
        channel.queue_declare(format!("{}{number}", "a".repeat(200))).nowait().send();
    }
    channel.sync();
    for refused in [http.delete("/policies/%2F/first"), put("first", "^b", 1)] {
        assert_eq!(refused.status, 400);
        assert!(
            refused.reason().contains("policy 'first' against the remaining policies"),
            "{}",
            refused.reason()
        );
    }
    assert_eq!(put("first", "^aa", 1).status, 204);
    assert_eq!(http.delete("/policies/%2F/slow").status, 204);
    assert_eq!(http.delete("/policies/%2F/first").status, 204);
}
