//! What operators can do with the retained messages of MQTT, and what they learn about its devices.

use serde_json::json;

use crate::support::backup::BackupFile;
use crate::support::mqtt::{Connect, QOS_1, RETAIN, text};
use crate::support::program::warren;
use crate::support::wire::*;

fn retain(broker: &Broker, messages: &[(&str, &str)]) {
    let mut device = Connect::clean("").open(broker.port("MQTT"));
    for (topic, body) in messages {
        assert!(device.publish(RETAIN, topic, &[], body.as_bytes()).is_some_and(|code| code < 0x80));
    }
}

fn topics(list: &serde_json::Value) -> Vec<&str> {
    list.as_array().expect("a list").iter().map(|row| row["topic"].as_str().expect("a topic")).collect()
}

fn listed(broker: &Broker) -> serde_json::Value {
    warren(broker, &["retained", "list", "--output", "json"]).json()
}

// behaviour 498
#[test]
fn retained_messages_are_listed_read_and_deleted_also_during_alarms() {
    let Some(broker) = Broker::temporary() else { return };
    let (api, large) = (HttpApi::of(&broker), "x".repeat(5 << 20));
    assert_eq!(listed(&broker), json!([]));
    retain(&broker, &[("$own", "1"), ("a/1", &large), ("a/2", "2"), ("b", "3")]);
    let all = listed(&broker);
    assert_eq!(topics(&all), ["$own", "a/1", "a/2", "b"]);
    assert_eq!((&all[1]["payload_bytes"], &all[1]["payload"]), (&json!(large.len()), &json!(large[..100])));
    assert!(warren(&broker, &["retained", "get", "a/1", "--output", "json"]).json()["payload"] == large);
    assert_eq!(warren(&broker, &["retained", "get", "a"]).code, 4);
    for invalid in ["", "?filter=a/%23/b", "?filter=a%2B"] {
        assert_eq!(api.delete(&format!("/retained/%2F{invalid}")).0, 400, "{invalid}");
    }
    for resource in ["memory", "disk"] {
        assert_eq!(api.put(&format!("/test/alarms/{resource}"), &json!({})).0, 204);
    }
    assert_eq!(warren(&broker, &["retained", "delete", "a/+", "--output", "json"]).json()["deleted"], 2);
    assert_eq!(topics(&listed(&broker)), ["$own", "b"]);
}

// behaviour 498
#[test]
fn retained_messages_need_the_permissions_of_subscribers_and_publishers() {
    let Some(broker) = Broker::temporary() else { return };
    let (api, ann) = (HttpApi::of(&broker), HttpApi::of(&broker).with_login("ann", "ann"));
    retain(&broker, &[("ann/own", "1"), ("bob", "2"), ("public", "3"), ("secret", "4")]);
    api.put("/users/ann", &json!({"password": "ann", "tags": "management"}));
    api.put("/permissions/%2F/ann", &json!({"configure": "", "write": "amq.topic", "read": "amq.topic"}));
    let patterns = json!({"exchange": "amq.topic", "write": "^{username}", "read": "^({username}|public)"});
    api.put("/topic-permissions/%2F/ann", &patterns);
    let page = ann.get("/retained/%2F?count=1").1;
    assert_eq!((topics(&page["messages"]), &page["next"]), (vec!["ann/own"], &json!("public")));
    assert_eq!(ann.delete("/retained/%2F?filter=%23").1, json!({"deleted": 1, "refused": 1}));
    assert_eq!(topics(&listed(&broker)), ["bob", "public", "secret"]);
}

// behaviour 499
#[test]
fn a_restore_returns_retained_messages_and_replaces_no_newer_ones() {
    let Some((old, new)) = Broker::temporary().zip(Broker::temporary()) else { return };
    let mut device = Connect::clean("").open(old.port("MQTT"));
    device.send(0x30 | RETAIN, &[&text("transient"), &[0], b"QoS 0"]);
    let properties = [&[0x02, 0, 0, 1, 0, 0x26][..], &text("unit"), &text("bar")].concat();
    device.publish(RETAIN, "pressure", &properties, b"7");
    retain(&old, &[("$own", "1"), ("large", &"x".repeat(3 << 20)), ("status", "offline")]);
    retain(&new, &[("status", "online")]);
    let file = BackupFile::of(old.management());
    assert!(file.run("restore", new.management(), &[]).err.contains("use --append"));
    file.run("restore", new.management(), &["--append"]).expect_success();
    let all = listed(&new);
    assert_eq!(topics(&all), ["$own", "large", "pressure", "status", "transient"]);
    assert_eq!((&all[3]["payload"], &all[4]["qos"]), (&json!("online"), &json!(0)));
    let mut subscriber = Connect::clean("").open(new.port("MQTT"));
    subscriber.subscribe("pressure", 1);
    let message = subscriber.receive();
    assert!(message.flags == RETAIN | QOS_1 && message.properties.ends_with(&properties[5..]), "{message:?}");
    new.advance(257_000);
    assert!(!topics(&listed(&new)).contains(&"pressure"), "it has expired");
}

// behaviour 501
#[test]
fn a_takeover_is_recorded_with_its_client_id() {
    let Some(broker) = Broker::temporary() else { return };
    let _connections = [(); 2].map(|()| Connect::clean("gateway").open(broker.port("MQTT")));
    let failure = eventually("a failure", || HttpApi::of(&broker).get("/failures").1.get(0).cloned());
    assert!(failure["reason"] == "taken_over" && failure.to_string().contains("gateway"), "{failure}");
}
