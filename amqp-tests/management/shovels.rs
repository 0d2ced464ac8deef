//! Definitions of shovels: validation, permissions, passwords, import and export.

use serde_json::{Value, json};

use super::http::{Http, Response};
use crate::support::broker::Broker;
use crate::support::wait::eventually;

const PARAMETER: &str = "/parameters/shovel/%2F/s";
const STATUS: &str = "/shovels/vhost/%2F/s";

/// Sets a valid shovel with one changed key.
fn put(http: &Http, key: &str, change: impl Into<Value>) -> Response {
    let mut value =
        json!({"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"});
    value[key] = change.into();
    http.put(PARAMETER, json!({"value": value}).to_string())
}

fn await_text(http: &Http, path: &str, field: &str, text: &str) {
    eventually(text, || http.get(path).body[field].to_string().contains(text).then_some(()));
}

#[test]
fn invalid_definitions_are_refused_with_the_reason() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    for (key, value, reason) in [
        ("src-queue", Value::Null, "Must specify 'src-exchange' or 'src-queue'"),
        ("src-exchange", json!("x"), "Cannot specify 'src-exchange' and 'src-queue'"),
        ("dest-exchange", json!("x"), "Cannot specify 'dest-exchange' and 'dest-queue'"),
        ("dest-protocol", json!("amqp10"), "amqp10 (AMQP 1.0) is not supported"),
        ("src-uri", Value::Null, "Key \"src-uri\" not found"),
        ("src-uri", json!([]), "should contain 1 to"),
        ("src-uri", json!("amqp://ann:secret"), "not a valid URI"),
        ("src-uri", json!("amqp:///other"), "user \"guest\" may not connect to vhost \"other\""),
        ("src-queue", json!("q".repeat(256)), "at most 255 bytes"),
        ("src-delete-after", json!(-1), "should be a number greater than or equal to 0"),
        ("ack-mode", json!("never"), "should be one of"),
        ("reconnect-delay", json!(-1), "should be a number"),
        ("dest-publish-properties", json!({"priority": 256}), "message properties"),
        ("colour", json!(1), "Unrecognised terms"),
    ] {
        let refused = put(&http, key, value);
        assert!(refused.status == 400 && refused.reason().contains(reason), "{refused:?}");
        assert!(!refused.reason().contains("secret"));
    }
    assert_eq!(http.get("/shovels").body, json!([]));
    assert_eq!([http.get(STATUS).status, http.delete(STATUS).status], [404; 2]);
}

#[test]
fn a_shovel_has_the_permissions_of_its_creator() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let (ann, bob) = (http.user("ann", "policymaker"), http.user("bob", "management"));
    http.put("/permissions/%2F/ann", r#"{"configure": ".*", "write": ".*", "read": "^ann"}"#);
    assert_eq!(put(&bob, "src-queue", "private").status, 401);
    assert_eq!(put(&ann, "src-queue", "private").status, 201);
    await_text(&bob, STATUS, "reason", "refused for user 'ann'");
    assert_eq!([bob.delete(STATUS).status, bob.delete(&format!("{STATUS}/restart")).status], [401; 2]);
    http.delete("/permissions/%2F/bob");
    assert_eq!((bob.get(STATUS).status, bob.get("/shovels").body), (401, json!([])));
    assert_eq!(put(&ann, "src-uri", "amqp://bob:wrong@").status, 204);
    await_text(&http, STATUS, "reason", "Login was refused");
    assert_eq!(put(&ann, "src-queue", "ann").status, 204);
    await_text(&http, STATUS, "state", "running");
    http.delete("/users/ann");
    await_text(&http, STATUS, "reason", "user 'ann', who set this URI, has been deleted");
    assert_eq!([http.delete(STATUS).status, http.get(PARAMETER).status], [204, 404]);
}

#[test]
fn passwords_are_never_shown_but_survive_an_update() {
    let Some(broker) = Broker::own() else { return };
    let (http, conn) = (Http::of(&broker), broker.connect());
    let ch = conn.channel(1);
    let events = ch.temp_queue();
    ch.queue_bind(&events, "amq.rabbitmq.event", "parameter.set").ok();
    http.user("ann", "");
    let uri = |password: &str| format!("amqp://ann:{password}@{}", broker.address());
    put(&http, "dest-uri", vec![uri("pw")]);
    let shown =
        ["/parameters", "/shovels", "/definitions"].map(|path| http.get(path).body.to_string()).concat();
    assert!(!format!("{shown} {:?}", ch.pull_soon(&events).props).contains(":pw"));
    let mut parameter = http.get(PARAMETER).body;
    assert_eq!(parameter["value"]["dest-uri"], json!([uri("****")]));
    assert_eq!(http.post("/definitions", http.get("/definitions").body.to_string()).status, 204);
    parameter["value"]["dest-queue"] = json!("new");
    let of_another = http.user("eve", "policymaker").put(PARAMETER, parameter.to_string());
    assert!(of_another.reason().contains("password that another user set"), "{of_another:?}");
    assert_eq!(http.put(PARAMETER, parameter.to_string()).status, 204);
    await_text(&http, "/queues/%2F/new", "name", "new");
    assert!(put(&http, "dest-uri", "amqp://ann:****@elsewhere").reason().contains("hidden password"));
}

#[test]
fn an_export_and_import_gives_a_shovel_no_more_permissions() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let eve = http.user("eve", "policymaker");
    let rights = json!({"configure": ".*", "write": ".*", "read": "^eve"});
    assert_eq!(http.put("/permissions/%2F/eve", rights.to_string()).status, 204);
    let value = json!({"src-uri": "amqp://", "src-queue": "pay", "dest-uri": "amqp://", "dest-queue": "eve"});
    assert_eq!(eve.put("/parameters/shovel/%2F/s", json!({"value": value}).to_string()).status, 201);
    let exported = http.get("/definitions").body;
    assert_eq!(http.delete("/parameters/shovel/%2F/s").status, 204);
    assert_eq!(http.post("/definitions", exported.to_string()).status, 204);
    await_text(&http, "/shovels/vhost/%2F/s", "reason", "refused for user 'eve'");
}

#[test]
fn only_the_shovels_of_administrators_log_in_as_guest_on_this_machine() {
    let Some(broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    let eve = http.user("eve", "policymaker");
    let rights = json!({"configure": ".*", "write": ".*", "read": "^eve"});
    assert_eq!(http.put("/permissions/%2F/eve", rights.to_string()).status, 204);
    for uri in [format!("amqp://{}", broker.address()), "amqp://guest:guest@".to_owned()] {
        assert_eq!(put(&eve, "src-uri", &*uri).status, 201);
        await_text(&http, STATUS, "reason", "security.loopback_users");
        assert_eq!(put(&http, "src-uri", uri).status, 204);
        await_text(&http, STATUS, "state", "running");
        assert_eq!(http.delete(PARAMETER).status, 204);
    }
}

#[test]
fn an_option_that_looks_like_a_password_is_refused() {
    let Some(mut broker) = Broker::own() else { return };
    let http = Http::of(&broker);
    assert_eq!(put(&http, "dest-uri", "amqp://").status, 201);
    assert_eq!(put(&http, "dest-uri", "amqp://?x=:****@").status, 400);
    broker.kill();
    broker.restart();
    assert_eq!(Http::of(&broker).get(PARAMETER).status, 200);
}

#[test]
fn shovels_of_rabbitmq_are_imported_exported_and_deleted_with_their_vhost() {
    let Some(mut broker) = Broker::own() else { return };
    let (http, text) = (Http::of(&broker), include_str!("../fixtures/shovels.json"));
    let imported = http.post("/definitions", text);
    assert_eq!(imported.status, 204, "{imported:?}");
    await_text(&http, "/shovels/vhost/shop/local", "state", "running");
    assert_eq!(http.get("/queues/shop/orders").body["type"], "quorum");
    let file: Value = serde_json::from_str(text).expect("JSON");
    assert_eq!(http.get("/definitions").body["parameters"], file["parameters"]);
    assert_eq!(http.delete("/vhosts/shop").status, 204);
    broker.kill();
    broker.restart();
    assert_eq!(Http::of(&broker).get("/parameters").body, json!([file["parameters"][0]]));
}
