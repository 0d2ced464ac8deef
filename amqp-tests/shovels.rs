//! Shovels move messages within a broker and between two. `management/shovels.rs` tests their definitions.

use std::ops::Range;

use serde_json::{Value as Json, json};

use crate::alarms::NO_DISK;
use crate::support::certificates::{Authority, Folder};
use crate::support::wire::*;

const STATUS: &str = "/shovels/vhost/%2F/s";

pub(crate) fn uri(broker: &Broker) -> String {
    format!("amqp://guest:guest@{}", broker.address())
}

pub(crate) fn numbers(range: Range<u32>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Publishes numbers to a durable queue, and waits for their confirms.
pub(crate) fn fill(broker: &Broker, queue: &str, range: Range<u32>) {
    let (conn, count) = (broker.connect(), range.len() as u64);
    let ch = conn.channel(1);
    ch.queue_declare(queue).durable().ok();
    ch.confirm_select().ok();
    numbers(range).iter().for_each(|body| ch.publish("", queue, body).persistent().send());
    assert!(!ch.confirms(1, count).contains(&false));
    conn.close();
}

/// Sets the shovel `s` from the queue `from` to the queue `to`, with these changes.
fn shovel(broker: &Broker, changes: &Json) {
    let mut value = json!({
        "src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to", "reconnect-delay": 0.1,
    });
    changes.as_object().expect("an object").iter().for_each(|(key, change)| value[key] = change.clone());
    let (status, body) = HttpApi::of(broker).put("/parameters/shovel/%2F/s", &json!({"value": value}));
    assert!(matches!(status, 201 | 204), "{body}");
}

fn await_status(broker: &Broker, field: &str, value: impl Into<Json>) -> Json {
    let (api, value) = (HttpApi::of(broker), value.into());
    eventually(&format!("{field} to be {value}"), || {
        Some(api.get(STATUS).1).filter(|status| status[field] == value)
    })
}

#[test]
fn messages_of_all_sizes_arrive_unchanged_and_in_order() {
    let (Some(here), Some(there)) = (Broker::own(), Broker::own()) else { return };
    let (source, destination) = (there.connect(), here.connect());
    let (from, to) = (source.channel(1), destination.channel(1));
    let props = Props { message_id: Some("id".into()), priority: Some(3), ..Props::default() };
    for mode in ["on-confirm", "on-publish", "no-ack"] {
        let uris = ["amqp://127.0.0.1:1".to_owned(), uri(&there)];
        shovel(
            &here,
            &json!({"src-uri": uris, "dest-queue": mode, "src-queue": mode, "ack-mode": mode, "src-prefetch-count": 2}),
        );
        await_status(&here, "forwarded", 0);
        let status = await_status(&here, "state", "running");
        assert_eq!(status["src_uri"], format!("amqp://{}", there.address()));
        let bodies = [0, 1, 131_064, 131_065, 1_000_000, 5].map(|size| vec![7; size]);
        bodies
            .iter()
            .for_each(|body| from.publish("", mode, body).props(props.clone()).header("h", 1).send());
        for body in &bodies {
            let got = to.pull_soon(mode);
            assert!(got.body == *body && got.props.header("h").int() == 1);
            assert_eq!(Props { headers: None, ..got.props }, props);
        }
        await_status(&here, "forwarded", bodies.len());
    }
}

#[test]
fn an_exchange_is_forwarded_with_new_properties_and_headers() {
    let Some(broker) = Broker::own() else { return };
    let changes = json!({
        "src-protocol": "local", "src-queue": null, "src-exchange": "amq.topic", "src-exchange-key": "eu.#",
        "dest-queue": null, "dest-exchange": "amq.direct", "dest-publish-properties": {"delivery_mode": 2},
        "dest-add-forward-headers": true, "dest-add-timestamp-header": true, "dest-uri": uri(&broker),
    });
    shovel(&broker, &changes);
    await_status(&broker, "state", "running");
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    for key in ["us.order", "eu.order"] {
        ch.queue_bind(&queue, "amq.direct", key).ok();
        ch.publish("amq.topic", key, key).send();
    }
    let got = ch.pull_soon(&queue);
    assert_eq!((got.routing_key.as_str(), got.props.delivery_mode), ("eu.order", Some(2)));
    assert!(got.props.header("x-shovelled-timestamp").int() > 1_600_000_000);
    let path = format!("{:?}", got.props.header("x-shovelled"));
    assert!(path.contains("shovel-name") && path.contains("eu.#") && !path.contains("guest"), "{path}");
}

#[test]
fn a_shovel_deletes_itself_after_a_count_or_the_queue_length() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..10);
    let conn = broker.connect();
    let ch = conn.channel(1);
    for (limit, moved) in [(json!(3), 0..3), (json!("queue-length"), 3..10), (json!("queue-length"), 10..10)]
    {
        shovel(&broker, &json!({"src-delete-after": limit, "src-prefetch-count": 2}));
        eventually("the deletion", || (HttpApi::of(&broker).get(STATUS).0 == 404).then_some(()));
        ch.await_ready("from", 10 - moved.end);
        assert_eq!(ch.pull_all("to"), numbers(moved));
    }
}

#[test]
fn a_shovel_without_a_prefetch_limit_does_not_fetch_the_whole_queue_for_one_message() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..10);
    shovel(&broker, &json!({"src-delete-after": 1, "src-prefetch-count": 0}));
    eventually("the deletion", || (HttpApi::of(&broker).get(STATUS).0 == 404).then_some(()));
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.await_ready("from", 9);
    let redelivered = (0..9).filter(|_| ch.pull("from").expect("a message").redelivered).count();
    assert!(redelivered <= 1, "{redelivered} messages were fetched without being forwarded");
}

#[test]
fn a_blocked_destination_gets_only_the_prefetch_count_and_its_crash_loses_nothing() {
    let (Some(mut here), Some(mut there)) = (Broker::own(), Broker::own_with(NO_DISK)) else { return };
    fill(&here, "from", 0..30);
    shovel(&here, &json!({"dest-uri": uri(&there), "src-prefetch-count": 10}));
    await_status(&here, "blocked_status", "blocked");
    assert_eq!(await_status(&here, "pending", 10)["forwarded"], 0);
    assert_eq!(here.connect().channel(1).counts("from"), (20, 1));
    there.kill();
    await_status(&here, "state", "terminated");
    there.rewrite_config("");
    there.restart();
    assert!(await_status(&here, "forwarded", 30)["last_error"].is_string());
    let conn = there.connect();
    let ch = conn.channel(1);
    ch.consume("to", "c").no_ack().ok();
    for (number, got) in ch.deliveries(30).iter().enumerate() {
        assert_eq!(
            (got.text(), got.props.has_header("x-shovel-redelivered")),
            (number.to_string(), number < 10)
        );
    }
    here.terminate();
    assert!(here.await_end());
    here.restart();
    fill(&here, "from", 30..31);
    assert_eq!(ch.delivery().text(), "30", "the shovel survives a restart, without duplicates");
}

#[test]
fn restarts_of_a_busy_shovel_cause_no_duplicates() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..600);
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("to").ok();
    ch.consume("to", "c").no_ack().ok();
    shovel(&broker, &json!({"src-prefetch-count": 3}));
    for first in [0, 200, 400] {
        assert_eq!(ch.texts(200), numbers(first..first + 200));
        assert_eq!(HttpApi::of(&broker).delete(&format!("{STATUS}/restart")).0, 204);
    }
}

#[test]
fn a_named_consumer_of_a_stream_continues_after_a_restart() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("from").durable().arg("x-queue-type", "stream").ok();
    ch.put("from", "before");
    let arguments = json!({"x-stream-offset": "first", "x-stream-consumer-name": "s"});
    shovel(&broker, &json!({"src-consumer-args": arguments}));
    await_status(&broker, "forwarded", 1);
    assert_eq!(HttpApi::of(&broker).delete(&format!("{STATUS}/restart")).0, 204);
    await_status(&broker, "forwarded", 0);
    ch.put("from", "after");
    assert_eq!([(); 2].map(|()| ch.pull_soon("to").text()), ["before", "after"]);
}

#[test]
fn a_full_or_deleted_destination_queue_loses_nothing() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..4);
    shovel(&broker, &json!({"dest-queue-args": {"x-max-length": 2, "x-overflow": "reject-publish"}}));
    await_status(&broker, "blocked_status", "blocked");
    let conn = broker.connect();
    let ch = conn.channel(1);
    let mut bodies = [(); 4].map(|()| ch.pull_soon("to").text());
    bodies.sort();
    assert_eq!(bodies.to_vec(), numbers(0..4));
    await_status(&broker, "forwarded", 4);
    ch.queue_delete("to").ok();
    ch.put("from", "later");
    eventually("the message in a new queue", || {
        (HttpApi::of(&broker).get("/queues/%2F/to").1["messages"] == 1).then_some(())
    });
}

#[test]
fn without_reconnects_a_failed_shovel_waits_for_a_restart() {
    let Some(broker) = Broker::own() else { return };
    shovel(&broker, &json!({"src-predeclared": true, "reconnect-delay": 0}));
    await_status(&broker, "reason", "source: NOT_FOUND - no queue 'from' in vhost '/'");
    fill(&broker, "from", 0..1);
    await_status(&broker, "state", "terminated");
    HttpApi::of(&broker).delete(&format!("{STATUS}/restart"));
    await_status(&broker, "forwarded", 1);
}

#[test]
fn a_silent_broker_is_detected_by_heartbeats() {
    let (Some(here), Some(there)) = (Broker::own(), Broker::own()) else { return };
    shovel(&here, &json!({"src-uri": format!("{}?heartbeat=2", uri(&there))}));
    await_status(&here, "state", "running");
    there.signal("STOP");
    await_status(&here, "state", "terminated");
    there.signal("CONT");
    await_status(&here, "state", "running");
}

#[test]
fn on_demand_messages_move_only_for_consumers_with_free_prefetch() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..50);
    shovel(&broker, &json!({"dest-on-demand": true, "src-prefetch-count": 10}));
    await_status(&broker, "state", "running");
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.expect_silence();
    assert_eq!(ch.counts("from"), (50, 0));
    ch.qos(0, 1, false).ok();
    ch.consume("to", "c").ok();
    let mut last = ch.delivery();
    let (left, _) =
        eventually("the shovel to pause", || Some(ch.counts("from")).filter(|counts| counts.1 == 0));
    assert!(left >= 39, "{left}");
    for body in numbers(1..50) {
        ch.ack(last.tag).send();
        last = ch.delivery();
        assert_eq!(last.text(), body);
    }
}

#[test]
fn tls_verifies_the_server_and_logs_in_with_a_certificate() {
    let (authority, folder) = (Authority::new("ours"), Folder::new());
    let config =
        folder.config(&authority.sign("localhost")) + &folder.ca(&authority) + "verify = \"optional\"\n";
    let Some(broker) = Broker::own_with(&config) else { return };
    let address = format!("amqps://{}?server_name_indication=localhost", broker.tls());
    fill(&broker, "from", 0..3);
    shovel(&broker, &json!({"dest-uri": address}));
    let reason = await_status(&broker, "state", "terminated")["reason"].to_string();
    assert!(reason.contains("UnknownIssuer"), "{reason}");
    let (certificate, key) = folder.put_signed("client", &authority.sign("guest"));
    let [ca, certificate, key] =
        [folder.path("ca.pem"), certificate, key].map(|path| path.display().to_string());
    let verified =
        format!("{address}&cacertfile={ca}&certfile={certificate}&keyfile={key}&auth_mechanism=external");
    shovel(&broker, &json!({"src-uri": format!("{address}&verify=verify_none"), "dest-uri": verified}));
    await_status(&broker, "forwarded", 3);
}
