//! `warren alter queue`, which changes a queue's arguments with the effects of a policy.

use serde_json::{Value as Json, json};

use super::{get, publish, put};
use crate::support::program::warren;
use crate::support::waiting::confirming;
use crate::support::wire::*;

fn alter(broker: &Broker, query: &str, body: Json) -> (u16, Json) {
    HttpApi::of(broker).patch(&format!("/queues/%2F/q{query}"), &body)
}

fn accepts_ttl(broker: &Broker, ttl_ms: i32) -> bool {
    broker.connect().channel(1).queue_declare("q").durable().arg("x-message-ttl", ttl_ms).try_ok()
}

#[test]
fn an_altered_queue_keeps_its_messages_and_accepts_both_declarations() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    broker.log_info();
    let conn = broker.connect();
    let (ch, events) = (confirming(&conn, 1), conn.channel(2));
    let altered = events.temp_queue();
    events.queue_bind(&altered, "amq.rabbitmq.event", "queue.altered").ok();
    ch.queue_declare("q").durable().arg("x-message-ttl", 600_000).ok();
    publish(ch, "q", "1 2");
    warren(&broker, &["alter", "queue", "q", "-a", "x-message-ttl=900000"]).expect_success();
    assert_eq!(events.pull_soon(&altered).props.header("user_who_performed_action"), &"guest".into());
    broker.log_with(&["queue altered", "guest", "900000"]);
    assert_eq!(ch.counts("q").0, 2);

    broker.kill();
    broker.restart();
    assert_eq!([600_000, 900_000, 1].map(|ms| accepts_ttl(&broker, ms)), [true, true, false]);
    assert_eq!(get(&broker, "/definitions")["queues"][0]["arguments"]["x-message-ttl"], 900_000);
    warren(&broker, &["alter", "queue", "q", "--forget-previous"]).expect_success();
    assert_eq!([600_000, 900_000].map(|ms| accepts_ttl(&broker, ms)), [false, true]);
}

#[test]
fn a_change_that_discards_messages_needs_a_confirmation() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    ch.queue_declare("dead").durable().ok();
    publish(ch, "q", "1 2");
    broker.advance(600_000);
    publish(ch, "q", "3 4 5");
    let limits = json!({"x-message-ttl": 300_000, "x-max-length": 2});
    let (_, effects) = alter(&broker, "?dry_run=true", json!({"arguments": limits}));
    assert_eq!([&effects["messages_expired"], &effects["messages_dropped"]], [2, 1]);
    let nowhere = json!({"x-max-length": 2, "x-dead-letter-exchange": "missing"});
    for arguments in [&limits, &nowhere, &json!({"x-expires": 1000})] {
        let (status, refusal) = alter(&broker, "", json!({"arguments": arguments}));
        assert!(status == 400 && refusal.to_string().contains("--discard-messages"), "{refusal}");
    }
    assert_eq!(ch.counts("q").0, 5);

    let to_dead =
        json!({"x-message-ttl": 300_000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"});
    assert_eq!(alter(&broker, "", json!({"arguments": to_dead})).0, 200);
    ch.await_ready("dead", 2);
    let arguments = json!({"x-dead-letter-exchange": null, "x-dead-letter-routing-key": null});
    assert_eq!(alter(&broker, "", json!({"arguments": arguments})).0, 400, "the others would expire later");
    assert_eq!(alter(&broker, "", json!({"arguments": arguments, "discard_messages": true})).0, 200);
    assert_eq!(ch.pull_all("q"), ["3", "4", "5"]);

    publish(ch, "q", "6");
    ch.get_soon("q");
    let empty = json!({"arguments": {"x-max-length": 0}});
    assert_eq!(alter(&broker, "", empty).0, 400, "its consumer may return the message");
    assert_eq!(alter(&broker, "?dry-run=true", json!({"forget_previous": true})).0, 400);
}

#[test]
fn a_change_needs_the_permissions_of_a_declaration() {
    let Some(broker) = Broker::temporary() else { return };
    put(&broker, "/queues/%2F/q", json!({"durable": true}));
    put(&broker, "/users/ann", json!({"password": "secret", "tags": "management"}));
    let body = json!({"arguments": {"x-dead-letter-exchange": "dlx"}});
    for ([configure, write, read], status) in
        [(["", "dlx", "q"], 401), (["q", "", "q"], 401), (["q", "dlx", ""], 401), (["q", "dlx", "q"], 200)]
    {
        put(&broker, "/permissions/%2F/ann", json!({"configure": configure, "write": write, "read": read}));
        let ann = HttpApi::of(&broker).with_login("ann", "secret");
        assert_eq!(ann.patch("/queues/%2F/q", &body).0, status, "{configure},{write},{read}");
    }
}

#[test]
fn an_import_alters_queues_only_on_request() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("q").durable().ok();
    publish(ch, "q", "1 2 3");
    let import = |query: &str, arguments: Json| {
        let file = json!({
            "exchanges": [{"name": "dlx", "type": "fanout"}],
            "queues": [{"name": "q", "arguments": arguments}, {"name": "dead"}],
            "bindings": [{"source": "dlx", "destination": "dead"}],
        });
        let (_, body) = HttpApi::of(&broker).post(&format!("/definitions/%2F?report=true&{query}"), &file);
        let objects = body.get("report").unwrap_or(&body)["objects"].as_array().unwrap();
        objects.iter().find(|object| object["name"] == "q").unwrap()["outcome"].clone()
    };
    let dead_lettering = json!({"x-max-length": 1, "x-dead-letter-exchange": "dlx"});
    assert_eq!(import("update=true&dry_run=true", json!({"x-max-length": 1})), "failed");
    assert_eq!(import("update=true&dry_run=true", dead_lettering.clone()), "imported");
    assert_eq!(ch.counts("q").0, 3);
    assert_eq!(import("update=true", dead_lettering.clone()), "imported");
    ch.await_ready("dead", 2);
    assert_eq!(import("update=true", dead_lettering), "unchanged");
    assert_eq!(import("", json!({})), "skipped", "the previous arguments are a difference too");
    assert_eq!(import("update=true", json!({"x-max-priority": 5})), "failed");
}
