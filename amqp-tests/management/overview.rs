//! Overview, nodes, listeners and effective configuration.

use serde_json::Value;

use super::http::Http;
use crate::support::broker::Broker;
use crate::support::wait::eventually;

const HISTORIES: &str =
    "lengths_age=60&lengths_incr=5&msg_rates_age=60&msg_rates_incr=5&data_rates_age=60&data_rates_incr=5";

#[test]
fn overview_nodes_and_whoami_have_the_fields_that_tools_read() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let overview = http.get("/overview?lengths_age=60&lengths_incr=5&msg_rates_age=60&msg_rates_incr=5").body;
    for field in [
        "rabbitmq_version",
        "management_version",
        "cluster_name",
        "node",
        "object_totals",
        "queue_totals",
        "message_stats",
        "listeners",
        "exchange_types",
        "churn_rates",
        "contexts",
    ] {
        assert!(!overview[field].is_null(), "{field}");
    }
    assert_eq!(overview["object_totals"]["exchanges"], 9);
    assert!(overview["queue_totals"]["messages_details"]["rate"].is_number());
    let node = &http.get("/nodes").body[0];
    assert_eq!((&node["name"], &node["running"]), (&"warren".into(), &true.into()));
    for field in ["mem_used", "mem_limit", "disk_free", "disk_free_limit", "fd_used", "fd_total", "uptime"] {
        assert!(node[field].is_number(), "{field}");
    }
    assert_eq!(node["applications"][0]["name"], "rabbit", "tools read the version of this entry");
    assert_eq!(node["applications"][0]["version"], overview["rabbitmq_version"]);
    assert_eq!(http.get("/nodes/warren").body["name"], "warren");
    assert!(http.get("/nodes/warren/memory").body["memory"]["total"]["rss"].is_number());
    assert_eq!(http.get("/nodes/warren/memory/relative").body["memory"]["total"], 100);
    assert_eq!(http.get("/whoami").body, serde_json::json!({"name": "guest", "tags": ["administrator"]}));
    assert_eq!(http.get("/cluster").body["nodes"][0]["name"], "warren");
    assert_eq!(http.put("/global-parameters/cluster_tags", r#"{"value": {"region": "north"}}"#).status, 201);
    assert_eq!(http.get("/overview").body["cluster_tags"]["region"], "north");
}

#[test]
fn resource_usage_of_a_node_has_a_history() {
    let Some(broker) = Broker::own() else { return };
    let (http, _connection) = (Http::of(&broker), broker.connect());
    assert_eq!(http.put("/vhosts/written", "").status, 201);
    for path in [
        "/nodes/warren?node_stats_age=60&node_stats_incr=5",
        "/nodes/warren?msg_rates_age=60&msg_rates_incr=5",
    ] {
        for field in ["mem_used", "disk_free", "fd_used", "sockets_used", "io_write_bytes"] {
            eventually("a sample", || {
                let sample = &http.get(path).body[format!("{field}_details")]["samples"][0]["sample"];
                sample.as_u64().filter(|sample| *sample > 0)
            });
        }
    }
}

#[test]
fn rates_of_active_objects_have_a_history() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let connection = broker.connect();
    let channel = connection.channel(1);
    channel.queue_declare("q").ok();
    let name = eventually("the connection to be listed", || {
        http.get("/connections").body[0]["name"]
            .as_str()
            .map(|name| name.replace(' ', "%20").replace('>', "%3E"))
    });
    let objects = [
        ("/exchanges/%2F/amq.default".to_owned(), "/message_stats/publish_in_details"),
        ("/vhosts/%2F".to_owned(), "/message_stats/publish_details"),
        ("/vhosts/%2F".to_owned(), "/messages_ready_details"),
        ("/vhosts/%2F".to_owned(), "/recv_oct_details"),
        ("/queues/%2F/q".to_owned(), "/message_stats/publish_details"),
        (format!("/connections/{name}"), "/recv_oct_details"),
        (format!("/channels/{name}%20(1)"), "/message_stats/publish_details"),
    ];
    for (path, field) in objects {
        let number = |object: &Value, field| object[field].as_f64().expect("a number");
        eventually(&format!("growth of {path}{field}"), || {
            channel.publish("", "q", "x").send();
            let details = http.get(&format!("{path}?{HISTORIES}")).body.pointer(field).cloned()?;
            let samples = details["samples"].as_array()?;
            let (newest, oldest) = (samples.first()?, samples.last()?);
            let growth = number(newest, "sample") - number(oldest, "sample");
            let passed_s = (number(newest, "timestamp") - number(oldest, "timestamp")) / 1000.0;
            assert!(passed_s >= 0.0, "the newest sample comes first: {samples:?}");
            assert!((number(&details, "avg_rate") * passed_s - growth).abs() < 0.01, "{details}");
            (growth > 0.0).then_some(())
        });
        let details = http.get(&path).body.pointer(field).cloned().expect("a rate");
        assert!(details["rate"].is_number() && details["samples"].is_null(), "{path}: not requested");
    }
}

#[test]
fn queue_arguments_and_policy_keys_are_listed() {
    let Some(broker) = Broker::own() else { return };
    let settings = Http::of(&broker).get("/queue-settings").body;
    let find = |field: &str, name: &str| {
        settings.as_array().expect("a list").iter().find(|setting| setting[field] == name).expect(name)
    };
    let overflow = find("argument", "x-overflow");
    assert_eq!((&overflow["policy_key"], &overflow["operator_policy"]), (&"overflow".into(), &true.into()));
    assert_eq!(overflow["queue_types"], serde_json::json!(["classic", "quorum"]));
    assert_eq!(overflow["values"], serde_json::json!(["drop-head", "reject-publish", "reject-publish-dlx"]));
    assert!(find("argument", "x-max-priority")["policy_key"].is_null());
    assert!(find("policy_key", "trace")["argument"].is_null());
}

#[test]
fn unsupported_features_return_empty_lists() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    for path in ["/stream/connections", "/traces", "/deprecated-features"] {
        assert_eq!(http.get(path).body, serde_json::json!([]), "{path}");
    }
    let flags = http.get("/feature-flags").body;
    assert!(flags.as_array().expect("a list").iter().all(|flag| flag["state"] == "enabled"));
    assert_eq!(http.post("/rebalance/queues", "").status, 204);
}

#[test]
fn version_feature_flags_and_delivery_limits_are_those_of_rabbitmq_4() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(http.get("/overview").body["rabbitmq_version"], "4.3.0");
    assert_eq!(http.get("/definitions").body["rabbitmq_version"], "4.3.0");
    assert_eq!(http.get("/nodes").body[0]["rabbitmq_version"], "4.3.0");
    let flags = http.get("/feature-flags").body;
    assert!(flags.as_array().expect("a list").iter().any(|flag| flag["name"] == "stream_queue"));
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("default").durable().arg("x-queue-type", "quorum").ok();
    ch.queue_declare("lifted").durable().arg("x-queue-type", "quorum").arg("x-delivery-limit", -1).ok();
    assert_eq!(http.get("/queues/%2F/default").body["delivery_limit"], 20);
    assert_eq!(http.get("/queues/%2F/lifted").body["delivery_limit"], "unlimited");
}

#[test]
fn listeners_are_listed_with_their_actual_ports() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let overview = http.get("/overview").body;
    for (protocol, address) in
        [("amqp", broker.address()), ("http", broker.management()), ("http/prometheus", broker.metrics())]
    {
        let port: u16 = address.rsplit(':').next().expect("a port").parse().expect("a number");
        let listeners = overview["listeners"].as_array().expect("a list");
        let found = listeners.iter().find(|listener| listener["protocol"] == protocol).expect("a listener");
        assert_eq!(found["port"], port, "{protocol}");
        assert_eq!(http.get(&format!("/health/checks/port-listener/{port}")).status, 200, "{protocol}");
    }
    let several = |protocols: &str| http.get(&format!("/health/checks/protocol-listener/{protocols}"));
    assert_eq!(several("amqp,http").status, 200);
    let response = several("amqp091,stomp");
    assert_eq!((response.status, &response.body["missing"]), (503, &serde_json::json!(["stomp"])));
}

#[test]
fn the_effective_configuration_is_shown_and_reloaded() {
    let Some(broker) = Broker::own_with("[limits]\nheartbeat_s = 17\n") else { return };
    let http = Http::of(&broker);
    let text = http.text("/config/effective");
    assert!(text.contains("\n[limits]\n") && text.contains("\nheartbeat_s = 17\n"), "{text}");
    assert_eq!(http.user("m", "monitoring").get("/config/effective").status, 401);
    broker.rewrite_config("[limits]\nheartbeat_s = 18\n");
    broker.signal("HUP");
    eventually("the new value", || {
        http.text("/config/effective").contains("\nheartbeat_s = 18\n").then_some(())
    });
}

#[test]
fn replicas_of_quorum_queues_are_shown_but_not_configurable() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let quorum = r#"{"durable": true, "arguments": {"x-queue-type": "quorum"}}"#;
    assert_eq!(http.put("/queues/%2F/q", quorum).status, 201);
    let status = http.get("/queues/quorum/%2F/q/status");
    assert_eq!((status.status, &status.body[0]["Node Name"]), (200, &"warren".into()));
    assert_eq!(status.body[0]["Raft State"], "leader");
    assert_eq!(http.get("/queues/quorum/%2F/none/status").status, 404);
    assert_eq!(http.put("/queues/%2F/classic", "").status, 201);
    assert_eq!(http.get("/queues/quorum/%2F/classic/status").status, 503);
    for (method, path) in [
        ("POST", "/queues/quorum/%2F/q/replicas/add"),
        ("DELETE", "/queues/quorum/%2F/q/replicas/delete"),
        ("POST", "/queues/quorum/replicas/on/warren/grow"),
        ("DELETE", "/queues/quorum/replicas/on/warren/shrink"),
    ] {
        let refused = http.send(method, path, "{}", &[]);
        assert_eq!((refused.status, &refused.body["error"]), (405, &"method_not_allowed".into()), "{path}");
    }
    // A vhost may have the same name as a segment of these paths.
    assert_eq!(http.put("/vhosts/quorum", "").status, 201);
    assert_eq!(http.put("/queues/quorum/q", "").status, 201);
    assert_eq!(http.get("/queues/quorum/q").body["vhost"], "quorum");
    assert_eq!(http.get("/queues/quorum/q/bindings").status, 200);
}

#[test]
fn users_see_only_the_totals_of_their_vhosts() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let tenant = http.user("tenant", "management");
    assert_eq!(http.put("/vhosts/other", "").status, 201);
    for queue in ["a", "b"] {
        assert_eq!(http.put(&format!("/queues/other/{queue}"), "").status, 201);
    }
    assert_eq!(http.put("/queues/%2F/mine", "").status, 201);
    let message = r#"{"properties": {}, "routing_key": "a", "payload": "x", "payload_encoding": "string"}"#;
    assert_eq!(http.post("/exchanges/other/amq.default/publish", message).status, 200);
    let totals = |http: &Http| {
        let overview = http.get("/overview").body;
        let number = |total: &Value| total.as_u64().expect("a number");
        [number(&overview["object_totals"]["queues"]), number(&overview["queue_totals"]["messages"])]
    };
    assert_eq!((totals(&http), totals(&tenant)), ([3, 1], [1, 0]));
}
