//! Definitions: imports files exported by RabbitMQ 3.x and 4.x, and exports them unchanged.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::conn::Dial;
use crate::support::http_api::HttpApi;
use crate::support::program::{run, warren};

/// Exported by RabbitMQ 3.10.8: 106 queues, 12 exchanges, 100 bindings, users, permissions, policies, limits,
/// parameters.
const EXPORT_3_10: &str = include_str!("../fixtures/rabbitmq-3.10.8.json");
/// Written by hand in the format of 4.x, with some unsupported objects.
const EXPORT_4: &str = include_str!("../fixtures/rabbitmq-4.json");

fn import(broker: &Broker, text: &str, more: &[&str]) -> (i32, Value, String) {
    let arguments = [&["import", "-", "--output", "json"], more].concat();
    let ran = run(&[("WARREN_NODE", broker.management())], &arguments, text);
    let report = serde_json::from_str(&ran.out).unwrap_or_else(|_| panic!("{}{}", ran.out, ran.err));
    (ran.code, report, ran.err)
}

/// Returns the objects of a section by their text, without the fields that Warren adds.
fn section(file: &Value, name: &str) -> BTreeMap<String, Value> {
    let objects = file[name].as_array().unwrap_or_else(|| panic!("no {name} in {file}"));
    // RabbitMQ exports deleted limits as an empty list.
    let objects = objects.iter().filter(|object| object["value"] != json!([]));
    let plain = objects.map(|object| {
        let mut object = object.clone();
        if let Some(fields) = object.as_object_mut() {
            for added in ["description", "tags", "metadata", "default_queue_type"] {
                if name == "vhosts" {
                    fields.remove(added);
                }
            }
            if name == "queues" {
                fields.remove("type");
            }
        }
        (object.to_string(), object)
    });
    plain.collect()
}

/// Connects and opens the vhost; fails the test if that is not possible.
fn log_in(broker: &Broker, user: &str, password: &str) {
    let dial = Dial::to(broker.address());
    drop(Dial { user: user.to_owned(), password: password.to_owned(), ..dial }.open());
}

fn assert_contains(one: &Value, other: &Value, sections: &[&str]) {
    for name in sections {
        let (one, other) = (section(one, name), section(other, name));
        let differ: Vec<_> = one.keys().filter(|key| !other.contains_key(*key)).collect();
        assert!(differ.is_empty(), "{name} lost or changed: {differ:#?}");
    }
}

/// Returns the part of the definitions that survives a restart: durable objects and bindings between them.
fn durable_part(mut file: Value) -> Value {
    let mut removed = Vec::new();
    for kind in ["queues", "exchanges"] {
        let objects = file[kind].as_array_mut().expect("a list");
        let transient = objects.extract_if(.., |object| object["durable"] == json!(false));
        removed.extend(transient.map(|object| (object["vhost"].clone(), object["name"].clone())));
    }
    let bindings = file["bindings"].as_array_mut().expect("a list");
    bindings.retain(|binding| {
        let end = |field: &str| (binding["vhost"].clone(), binding[field].clone());
        !removed.contains(&end("source")) && !removed.contains(&end("destination"))
    });
    file
}

const SECTIONS: [&str; 9] = [
    "vhosts",
    "permissions",
    "topic_permissions",
    "parameters",
    "global_parameters",
    "policies",
    "queues",
    "exchanges",
    "bindings",
];

#[test]
fn definitions_of_rabbitmq_3_are_imported_and_exported_unchanged() {
    let Some(mut broker) = Broker::own() else { return };
    let original: Value = serde_json::from_str(EXPORT_3_10).expect("a file");
    let (code, report, problems) = import(&broker, EXPORT_3_10, &[]);
    assert_eq!(code, 0, "{problems}");
    assert_eq!(report["counts"]["failed"], json!(0));
    assert_eq!(report["counts"]["adapted"], json!(2), "mirroring, and a user without a password: {report}");
    let exported = warren(&broker, &["export"]).json();
    assert_contains(&original, &exported, &SECTIONS);
    assert_contains(&exported, &original, &["queues", "exchanges", "bindings", "policies", "parameters"]);
    assert_contains(&original, &exported, &["users"]);

    // Importing the same file again changes nothing.
    let (code, report, problems) = import(&broker, EXPORT_3_10, &[]);
    assert_eq!(code, 0, "{problems}");
    assert_eq!(report["counts"]["unchanged"], json!(106 + 12 + 100 + 3), "{}", report["counts"]);
    assert_contains(&exported, &warren(&broker, &["export"]).json(), &SECTIONS);

    // The definitions are on disk.
    broker.kill();
    broker.restart();
    assert_contains(&durable_part(exported), &warren(&broker, &["export"]).json(), &SECTIONS);
}

#[test]
fn imported_users_keep_their_passwords() {
    let Some(broker) = Broker::own() else { return };
    import(&broker, EXPORT_3_10, &[]);
    log_in(&broker, "user1", "secret1");
    log_in(&broker, "sha512", "long secret");
    let management = [("WARREN_NODE", broker.management())];
    run(&management, &["list", "queues", "-u", "sha512", "-p", "long secret"], "").expect_success();
    assert_eq!(run(&management, &["list", "queues", "-u", "sha512", "-p", "wrong"], "").code, 2);
}

#[test]
fn definitions_of_rabbitmq_4_are_imported_with_a_report_of_unsupported_objects() {
    let Some(broker) = Broker::own() else { return };
    let (dry_run_code, dry_run, _) = import(&broker, EXPORT_4, &["--dry-run"]);
    assert_eq!(dry_run_code, 6);
    assert_eq!(warren(&broker, &["list", "vhosts", "-c", "name", "-o", "tsv"]).out, "name\n/\n");
    let (code, report, problems) = import(&broker, EXPORT_4, &[]);
    assert_eq!(code, 6);
    assert!(problems.contains("not recognised"), "{problems}");
    assert_eq!(dry_run["objects"], report["objects"], "a dry run must have the same report");
    let outcome = |kind: &str, name: &str| {
        let objects = report["objects"].as_array().expect("objects");
        let found = objects.iter().find(|object| object["kind"] == kind && object["name"] == name);
        let found = found.unwrap_or_else(|| panic!("no {kind} {name} in {report}"));
        (found["outcome"].as_str().unwrap_or_default().to_owned(), found["reason"].to_string())
    };
    assert_eq!(outcome("user", "four").0, "imported");
    assert_eq!(outcome("user", "strange").0, "failed");
    assert_eq!(outcome("vhost", "four").0, "imported");
    let vhosts =
        warren(&broker, &["list", "vhosts", "-f", "^four$", "-c", "protected_from_deletion", "-o", "json"]);
    assert_eq!(vhosts.json(), json!([{"protected_from_deletion": true}]));
    assert_eq!(outcome("permission", "missing-user").0, "failed");
    assert_eq!(outcome("parameter", "shovel s").0, "imported");
    assert_eq!(outcome("parameter", "operator_policy op").0, "imported");
    assert!(outcome("policy", "bad").1.contains("not recognised"));
    assert_eq!(outcome("policy", "good").0, "imported");
    assert_eq!(outcome("queue", "q").0, "imported");
    assert_eq!(outcome("queue", "c").0, "imported");
    assert_eq!(outcome("queue", "s").0, "imported");
    assert_eq!(outcome("binding", "x -> q (a.#)").0, "imported");
    assert_eq!(outcome("binding", "x -> s (a.#)").0, "imported");
    let queues = warren(&broker, &["list", "queues", "-V", "four", "-c", "name,type", "-o", "json"]).json();
    let expected = [("c", "classic"), ("q", "quorum"), ("s", "stream")];
    assert_eq!(queues, json!(expected.map(|(name, kind)| json!({"name": name, "type": kind}))));
}

#[test]
fn a_vhost_can_be_imported_into_another_one() {
    let Some(broker) = Broker::own() else { return };
    import(&broker, EXPORT_3_10, &[]);
    let one = warren(&broker, &["export", "--vhost", "eu/prod"]).json();
    warren(&broker, &["declare", "vhost", "copy"]).expect_success();
    let (code, _, problems) = import(&broker, &one.to_string(), &["--vhost", "copy"]);
    assert_eq!(code, 0, "{problems}");
    let copy = warren(&broker, &["export", "--vhost", "copy"]).json();
    assert_contains(&one, &copy, &["policies", "queues", "exchanges", "bindings"]);
    let missing = run(&[("WARREN_NODE", broker.management())], &["export", "--vhost", "none"], "");
    assert_eq!(missing.code, 4, "{}", missing.err);
}

#[test]
fn an_export_warns_about_users_that_rabbitmq_cannot_authenticate() {
    let Some(broker) = Broker::own() else { return };
    let hash = "AQIDBBX9vaUUqf6kzGZhd9cJ2yLnzbBhGMPNC0E2IjVO9K3E";
    let file = json!({"users": [
        {"name": "theirs", "password_hash": hash, "hashing_algorithm": "rabbit_password_hashing_sha256", "tags": []},
        {"name": "ours", "password": "pw", "tags": []},
    ]});
    assert_eq!(import(&broker, &file.to_string(), &[]).0, 0);
    let exported = warren(&broker, &["export"]).expect_success();
    assert!(
        exported.err.contains("change_password") && exported.err.ends_with(": guest, ours\n"),
        "{}",
        exported.err
    );
    assert_eq!(exported.json()["users"].as_array().map(Vec::len), Some(3));
    assert_eq!(warren(&broker, &["export", "--vhost", "/"]).expect_success().err, "", "a vhost has no users");
}

#[test]
fn an_export_for_rabbitmq_keeps_the_own_password_and_warns_about_refused_objects() {
    let Some(broker) = Broker::own() else { return };
    for declaration in [
        "user ann --new-password pw",
        "exchange later x-delayed-message --argument x-delayed-type=topic",
        "queue limited --argument x-delivery-limit=5",
        "queue replicated --type quorum --argument x-delivery-limit=5",
        "queue retried --argument x-delayed-retry-min=5",
        r#"policy slow .* {"delayed-retry-min":5}"#,
    ] {
        let words: Vec<_> = std::iter::once("declare").chain(declaration.split(' ')).collect();
        warren(&broker, &words).expect_success();
    }
    let exported = warren(&broker, &["export", "--for", "rabbitmq"]).expect_success();
    let warnings: Vec<_> = exported.err.lines().collect();
    let [exchange, queue, retries, policy, password] = warnings[..] else { panic!("{warnings:?}") };
    assert!(exchange.contains("rabbitmq_delayed_message_exchange: 'later' in vhost '/'"), "{exchange}");
    assert!(queue.ends_with("x-delivery-limit only on quorum queues: 'limited' in vhost '/'"), "{queue}");
    assert!(retries.ends_with("since version 4.3: 'retried' in vhost '/'"), "{retries}");
    assert!(policy.ends_with("since version 4.3: 'slow' in vhost '/'"), "{policy}");
    assert!(password.ends_with(": ann"), "{password}");
    let users = exported.json()["users"].take();
    let guest = users.as_array().and_then(|users| users.iter().find(|user| user["name"] == "guest"));
    let guest = guest.expect("the default user").clone();
    assert_eq!(guest["hashing_algorithm"], "rabbit_password_hashing_sha256");
    assert_eq!(import(&broker, &json!({"users": [guest]}).to_string(), &[]).0, 0);
    warren(&broker, &["status"]).expect_success();
    let wrong = warren(&broker, &["status", "--password", "other"]);
    assert_eq!(wrong.code, 2, "{}", wrong.err);
}

#[test]
fn existing_objects_with_other_properties_are_skipped() {
    let Some(broker) = Broker::own() else { return };
    warren(&broker, &["declare", "queue", "q", "--argument", "x-max-length=1"]).expect_success();
    let file = json!({"queues": [
        {"name": "q", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}},
        {"name": "other", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {}},
    ]});
    let (code, report, problems) = import(&broker, &file.to_string(), &[]);
    assert_eq!(code, 0, "{problems}");
    assert_eq!(report["objects"][0]["outcome"], json!("skipped"));
    assert!(report["objects"][0]["reason"].to_string().contains("x-max-length"));
    assert_eq!(report["objects"][1]["outcome"], json!("imported"));
}

#[test]
fn imported_objects_are_durable_by_default() {
    let Some(mut broker) = Broker::own() else { return };
    let file = json!({
        "exchanges": [{"name": "x", "vhost": "/", "type": "fanout"}],
        "queues": [{"name": "q", "vhost": "/"}, {"name": "passing", "vhost": "/", "durable": false}],
    });
    let (code, _, problems) = import(&broker, &file.to_string(), &[]);
    assert_eq!(code, 0, "{problems}");
    broker.kill();
    broker.restart();
    let exported = warren(&broker, &["export"]).json();
    for (kind, name) in [("exchanges", "x"), ("queues", "q")] {
        let found = exported[kind].as_array().expect("a list");
        let found: Vec<_> = found.iter().map(|object| (&object["name"], &object["durable"])).collect();
        assert_eq!(found, [(&json!(name), &json!(true))], "{kind}");
    }
}

#[test]
fn each_default_queue_type_is_imported() {
    let Some(broker) = Broker::own() else { return };
    for name in ["classic", "quorum", "stream"] {
        let file = json!({"vhosts": [{"name": name, "default_queue_type": name}]});
        let (code, _, problems) = import(&broker, &file.to_string(), &[]);
        assert_eq!(code, 0, "{problems}");
        assert_eq!(HttpApi::of(&broker).get(&format!("/vhosts/{name}")).1["default_queue_type"], name);
    }
}

#[test]
fn configured_definitions_are_loaded_at_each_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("definitions.json");
    std::fs::write(&file, EXPORT_3_10).expect("a file");
    let config = format!("[management]\nload_definitions = \"{}\"\n", file.display());
    let Some(mut broker) = Broker::own_with(&config) else { return };
    let exported = warren(&broker, &["export"]).json();
    assert_contains(&serde_json::from_str(EXPORT_3_10).expect("a file"), &exported, &SECTIONS);
    broker.kill();
    broker.restart();
    assert_contains(&exported, &warren(&broker, &["export"]).json(), &SECTIONS);
}

#[test]
fn a_whole_export_can_be_imported_into_one_vhost() {
    let Some(broker) = Broker::own() else { return };
    warren(&broker, &["declare", "vhost", "copy"]).expect_success();
    let file = json!({
        "users": [{"name": "left-out", "password": "pw", "tags": []}],
        "queues": [{"name": "q", "vhost": "eu/prod"}],
    });
    let api = HttpApi::of(&broker);
    assert_eq!(api.post("/definitions/copy", &file), (204, Value::Null));
    let (status, report) = api.post("/definitions/copy?report=true", &file);
    assert_eq!((status, &report["counts"]["failed"]), (200, &json!(0)));
    let expected = json!({
        "kind": "section", "name": "users", "outcome": "skipped",
        "reason": "this section does not apply to an import into a single vhost",
    });
    assert_eq!(report["objects"][0], expected);
    assert_eq!(warren(&broker, &["export", "--vhost", "copy"]).json()["queues"][0]["name"], "q");
    assert_eq!(api.get("/users/left-out").0, 404);
}

#[test]
fn a_byte_order_mark_is_accepted() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("definitions.json");
    let text = |queue: &str| format!("\u{feff}{}", json!({"queues": [{"name": queue, "vhost": "/"}]}));
    std::fs::write(&file, text("loaded")).expect("a file");
    let config = format!("[management]\nload_definitions = \"{}\"\n", file.display());
    let Some(broker) = Broker::own_with(&config) else { return };
    assert_eq!(import(&broker, &text("imported"), &[]).0, 0);
    let url = format!("http://{}/api/definitions", broker.management());
    let posted = ureq::post(url).header("authorization", "Basic Z3Vlc3Q6Z3Vlc3Q=").send(text("posted"));
    assert_eq!(posted.expect("a response").status(), 204);
    let queues = warren(&broker, &["list", "queues", "-c", "name", "-o", "tsv"]).expect_success();
    assert_eq!(queues.out, "name\nimported\nloaded\nposted\n");
}

#[test]
fn invalid_definitions_are_rejected() {
    let Some(broker) = Broker::own() else { return };
    for bad in ["[]", "{\"queues\": 5}", "\"text\""] {
        let ran = run(&[("WARREN_NODE", broker.management())], &["import", "-"], bad);
        assert_eq!(ran.code, 2, "{bad}: {}", ran.err);
    }
    assert_eq!(run(&[("WARREN_NODE", broker.management())], &["import", "-"], "{").code, 1);
}

#[test]
fn an_import_continues_without_bindings_to_missing_queues() {
    let Some(broker) = Broker::own() else { return };
    let api = HttpApi::of(&broker);
    let binding = |queue: &str| {
        json!({"vhost": "/", "source": "amq.direct", "destination": queue, "destination_type": "queue",
               "routing_key": "k", "arguments": {}})
    };
    let queue = json!({"vhost": "/", "name": "q", "durable": true, "auto_delete": false, "arguments": {}});
    let file = json!({"queues": [queue], "bindings": [binding("missing"), binding("q")]});
    assert_eq!(api.post("/definitions", &file).0, 204);
    assert_eq!(api.get("/exchanges/%2F/amq.direct/bindings/source").1.as_array().map(Vec::len), Some(1));
}
