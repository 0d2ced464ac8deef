//! Shovels move messages within a broker and between two. `management/shovels.rs` tests their definitions.

use std::ops::Range;

use serde_json::{Value as Json, json};

use crate::resources::alarms::NO_DISK;
use crate::support::certificates::{Authority, Folder, Signed};
use crate::support::program::output_of;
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
pub(super) fn shovel(broker: &Broker, changes: &Json) {
    let mut value = json!({
        "src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to", "reconnect-delay": 0.1,
    });
    changes.as_object().expect("an object").iter().for_each(|(key, change)| value[key] = change.clone());
    let (status, body) = HttpApi::of(broker).put("/parameters/shovel/%2F/s", &json!({"value": value}));
    assert!(matches!(status, 201 | 204), "{body}");
}

pub(super) fn await_status(broker: &Broker, field: &str, value: impl Into<Json>) -> Json {
    let (api, value) = (HttpApi::of(broker), value.into());
    eventually(&format!("{field} to be {value}"), || {
        Some(api.get(STATUS).1).filter(|status| status[field] == value)
    })
}

/// Deletes the shovel, and waits until its source has this many messages and no others. The destination alone would not show an
/// acknowledgement that has also covered a message which was set aside.
pub(super) fn count_source(runner: &Broker, source: &Broker, queue: &str, count: u32) {
    HttpApi::of(runner).delete(STATUS);
    eventually(&format!("{count} messages in the source"), || {
        let found = HttpApi::of(source).get(&format!("/queues/%2F/{queue}")).1;
        (found["messages_ready"] == count && found["messages"] == count).then_some(())
    });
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
        count_source(&here, &there, mode, 0);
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
    assert_eq!(ch.pull_all("to"), ["0"]);
}

#[test]
fn a_blocked_destination_gets_only_the_prefetch_count_and_its_crash_loses_nothing() {
    let (Some(mut here), Some(mut there)) = (Broker::own(), Broker::own_with(NO_DISK)) else { return };
    fill(&here, "from", 0..30);
    shovel(&here, &json!({"dest-uri": uri(&there), "src-prefetch-count": 10}));
    await_status(&here, "blocked_status", "blocked");
    assert_eq!(await_status(&here, "pending", 10)["forwarded"], 0);
    assert_eq!(here.connect().channel(1).counts("from").0, 20);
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
            (number.to_string(), number == 0)
        );
    }
    here.terminate();
    assert!(here.await_end());
    here.restart();
    fill(&here, "from", 30..31);
    assert_eq!(ch.delivery().text(), "30", "the shovel survives a restart, without duplicates");
    count_source(&here, &here, "from", 0);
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
    count_source(&broker, &broker, "from", 0);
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
    count_source(&broker, &broker, "from", 0);
}

#[test]
fn a_full_queue_behind_an_exchange_gets_its_messages_later_and_the_others_get_them_once() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..40);
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("work").durable().ok();
    ch.queue_declare("dead").ok();
    let full =
        ch.queue_declare("full").durable().arg("x-max-length", 20).arg("x-overflow", "reject-publish-dlx");
    full.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "dead").ok();
    ["work", "full"].iter().for_each(|queue| drop(ch.queue_bind(queue, "amq.fanout", "").ok()));
    shovel(&broker, &json!({"dest-queue": null, "dest-exchange": "amq.fanout"}));
    await_status(&broker, "forwarded", 40);
    let mut late: Vec<_> = (0..40).map(|_| ch.pull_soon("full").text()).collect();
    late.sort_by_key(|body| body.parse::<u32>().expect("a number"));
    assert_eq!([late, ch.pull_all("work")], [numbers(0..40), numbers(0..40)]);
    assert_eq!(ch.counts("dead").0, 0, "a message that is delivered later is no dead letter");
    count_source(&broker, &broker, "from", 0);
}

/// Fills a quorum queue that gives a message up when it is returned for the second time.
fn fill_fragile_source(broker: &Broker, bodies: &[String]) {
    let conn = broker.connect();
    let ch = conn.channel(1);
    let declare = ch.queue_declare("from").durable().arg("x-queue-type", "quorum");
    declare.arg("x-delivery-limit", 1).arg("x-consumer-timeout", 300).ok();
    bodies.iter().for_each(|body| ch.put("from", body));
    ch.await_ready("from", u32::try_from(bodies.len()).expect("few messages"));
}

#[test]
fn a_destination_that_keeps_failing_does_not_use_up_the_delivery_limit() {
    let Some(broker) = Broker::own() else { return };
    let api = HttpApi::of(&broker);
    fill_fragile_source(&broker, &numbers(0..40));
    api.put("/users/ann", &json!({"password": "pw", "tags": ""}));
    api.put("/permissions/%2F/ann", &json!({"configure": ".*", "write": "", "read": ".*"}));
    shovel(&broker, &json!({"dest-uri": "amqp://ann:pw@", "src-delete-after": "queue-length"}));
    for _ in 0..3 {
        let last = await_status(&broker, "state", "terminated");
        assert!(last["reason"].to_string().contains("refused for user 'ann'"), "{last}");
        eventually("the next failure", || {
            (api.get(STATUS).1["timestamp"] != last["timestamp"]).then_some(())
        });
    }
    api.put("/permissions/%2F/ann", &json!({"configure": ".*", "write": ".*", "read": ".*"}));
    eventually("the deletion", || (api.get(STATUS).0 == 404).then_some(()));
    assert_eq!(broker.connect().channel(1).pull_all("to"), numbers(0..40));
    count_source(&broker, &broker, "from", 0);
}

#[test]
fn a_stalled_shovel_stops_consuming_and_its_restarts_are_not_counted() {
    let Some(broker) = Broker::own() else { return };
    fill_fragile_source(&broker, &numbers(0..10));
    let conn = broker.connect();
    let ch = conn.channel(1);
    for _ in 0..3 {
        let full = json!({"x-max-length": 1, "x-overflow": "reject-publish"});
        shovel(&broker, &json!({"dest-queue-args": full}));
        await_status(&broker, "blocked_status", "blocked");
        eventually("the cancel", || (ch.counts("from").1 == 0).then_some(()));
        assert_eq!(HttpApi::of(&broker).delete(STATUS).0, 204);
        ch.await_ready("from", 9);
    }
    assert_eq!(ch.pull_all("to"), ["0"]);
}

#[test]
fn a_message_that_is_too_large_costs_no_other_and_causes_no_copies() {
    let (Some(here), Some(there)) = (Broker::own(), Broker::own_with("[limits]\nmessage_bytes_max = 1000\n"))
    else {
        return;
    };
    let bodies = [numbers(0..60), vec!["x".repeat(2000)], numbers(60..100)].concat();
    fill_fragile_source(&here, &bodies);
    shovel(&here, &json!({"dest-uri": uri(&there), "src-delete-after": "queue-length"}));
    let status = await_status(&here, "forwarded", 100);
    assert_eq!([&status["refused"], &status["remaining"]], [1, 1]);
    assert_eq!(there.connect().channel(1).pull_all("to"), numbers(0..100));
    count_source(&here, &here, "from", 1);
}

#[test]
fn the_shovel_of_an_administrator_keeps_any_user_id_and_does_not_apply_cc_again() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..0);
    let api = HttpApi::of(&broker);
    let message = json!({
        "routing_key": "none", "payload": "x", "payload_encoding": "string", "properties": {"headers": {"CC": ["from"]}},
    });
    api.post("/exchanges/%2F/amq.default/publish", &message);
    shovel(&broker, &json!({"dest-publish-properties": {"user_id": "ann"}}));
    await_status(&broker, "forwarded", 1);
    let conn = broker.connect();
    let ch = conn.channel(1);
    let props = ch.pull_soon("to").props;
    assert!(props.has_header("x-shovel-cc") && !props.has_header("CC"));
    assert_eq!((props.user_id.as_deref(), ch.counts("from").0, ch.counts("to").0), (Some("ann"), 0, 0));
}

#[test]
fn a_message_that_is_unroutable_or_comes_back_stays_in_the_source() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..1);
    shovel(&broker, &json!({"dest-queue": null, "dest-exchange": "amq.fanout"}));
    assert!(await_status(&broker, "refused", 1)["reason"].to_string().contains("routes them to no queue"));
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_bind("from", "amq.fanout", "").ok();
    let has_looped = |status: &Json| status["reason"].to_string().contains("back to the source");
    let status = eventually("the loop", || Some(HttpApi::of(&broker).get(STATUS).1).filter(has_looped));
    assert_eq!([&status["forwarded"], &status["pending"]], [1, 1]);
    count_source(&broker, &broker, "from", 1);
}

#[test]
fn a_shovel_that_would_close_a_circle_of_queues_is_refused() {
    let Some(broker) = Broker::own() else { return };
    let put = |name: &str, from: &str, to: &str, delete_after: &str| {
        let value = json!({
            "src-uri": "amqp://", "src-queue": from, "dest-uri": "amqp://", "dest-queue": to,
            "src-delete-after": delete_after,
        });
        HttpApi::of(&broker).put(&format!("/parameters/shovel/%2F/{name}"), &json!({"value": value}))
    };
    assert_eq!([put("one", "a", "b", "never").0, put("two", "b", "c", "never").0], [201, 201]);
    for (from, to) in [("a", "a"), ("b", "a"), ("c", "a")] {
        let (status, body) = put("three", from, to, "never");
        assert!(status == 400 && body.to_string().contains("in an endless loop"), "{from} to {to}: {body}");
    }
    assert_eq!([put("three", "d", "d", "queue-length").0, put("one", "b", "a", "never").0], [201, 204]);
}

#[test]
fn an_unroutable_message_with_a_delay_header_stays_in_the_source() {
    let (Some(here), Some(there)) = (Broker::own(), Broker::own()) else { return };
    let conn = here.connect();
    let ch = conn.channel(1);
    ch.queue_declare("from").durable().ok();
    [-5, 5].into_iter().for_each(|delay_ms| ch.publish("", "from", "m").header("x-delay", delay_ms).send());
    for destination in ["amqp://".to_owned(), uri(&there)] {
        shovel(&here, &json!({"dest-uri": destination, "dest-queue": null, "dest-exchange": "amq.fanout"}));
        assert_eq!(await_status(&here, "refused", 2)["forwarded"], 0);
        HttpApi::of(&here).delete("/parameters/shovel/%2F/s");
        ch.await_ready("from", 2);
    }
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
    assert_eq!(broker.connect().channel(1).pull_all("to"), ["0"]);
    count_source(&broker, &broker, "from", 0);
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
    // Without a consumer, an auto-delete source would be deleted, and one with `x-expires` would expire.
    std::thread::sleep(std::time::Duration::from_millis(1500));
    let (left, consumers) = ch.counts("from");
    assert!(left >= 39 && consumers == 1, "{left} messages, {consumers} consumers");
    for body in numbers(1..50) {
        ch.ack(last.tag).send();
        last = ch.delivery();
        assert_eq!(last.text(), body);
    }
    count_source(&broker, &broker, "from", 0);
}

#[test]
fn a_source_does_not_expire_while_the_destination_is_away() {
    let Some(broker) = Broker::own() else { return };
    fill(&broker, "from", 0..5);
    shovel(&broker, &json!({"dest-queue": null, "dest-exchange": "missing"}));
    await_status(&broker, "state", "terminated");
    HttpApi::of(&broker)
        .put("/policies/%2F/brief", &json!({"pattern": "from", "definition": {"expires": 2500}}));
    std::thread::sleep(std::time::Duration::from_secs(4));
    assert_eq!(broker.connect().channel(1).counts("from"), (5, 0));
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
    let unnamed = format!("amqps://{}?server_name_indication=disable", broker.tls());
    shovel(&broker, &json!({"dest-uri": unnamed}));
    await_status(&broker, "dest_uri", unnamed.as_str());
    assert!(await_status(&broker, "state", "terminated")["reason"].to_string().contains("UnknownIssuer"));

    let (client, mut openssl) = (authority.sign("guest"), std::process::Command::new("openssl"));
    let key = output_of(openssl.args(["pkey", "-aes256", "-passout", "pass:secret"]), &client.key)
        .expect_success()
        .out;
    let (certificate, key) = folder.put_signed("client", &Signed { key, ..client });
    let [ca, certificate, key] =
        [folder.path("ca.pem"), certificate, key].map(|path| path.display().to_string());
    let verified = format!(
        "{unnamed}&cacertfile={ca}&certfile={certificate}&keyfile={key}&password=secret&auth_mechanism=external"
    );
    shovel(&broker, &json!({"src-uri": format!("{address}&verify=verify_none"), "dest-uri": verified}));
    await_status(&broker, "forwarded", 3);
    // Tools send a definition back as they have got it.
    let (api, path) = (HttpApi::of(&broker), "/parameters/shovel/%2F/s");
    let mut shown = api.get(path).1;
    assert!(!format!("{shown} {}", api.get(STATUS).1).contains("secret"));
    shown["value"]["dest-queue"] = json!("other");
    api.put(path, &shown);
    await_status(&broker, "dest_queue", "other");
    fill(&broker, "from", 3..4);
    await_status(&broker, "forwarded", 1);
    count_source(&broker, &broker, "from", 0);
}

// behaviour 113
#[test]
fn an_auto_delete_source_keeps_its_messages_while_its_shovel_restarts() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("from").auto_delete().ok();
    ch.queue_declare("to").durable().arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
    numbers(0..5).iter().for_each(|body| ch.put("from", body));
    ch.await_ready("from", 5);
    shovel(&broker, &json!({"src-prefetch-count": 1}));
    ch.await_ready("to", 1);
    shovel(&broker, &json!({"src-prefetch-count": 1, "dest-queue": "roomy"}));
    await_status(&broker, "dest_queue", "roomy");
    await_status(&broker, "forwarded", 4);
    assert_eq!([ch.pull_all("to"), ch.pull_all("roomy")].concat(), numbers(0..5));
}

#[test]
fn a_message_that_is_published_after_the_deletion_of_a_shovel_stays_in_the_source() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    fill(&broker, "from", 0..0);
    for round in 0..5 {
        shovel(&broker, &json!({}));
        await_status(&broker, "forwarded", round.min(1));
        eventually("the consumer", || (ch.counts("from") == (0, 1)).then_some(()));
        // After a change, the supervisor pauses before it looks at the next one.
        ch.temp_queue();
        api.delete(STATUS);
        ch.put("from", "late");
        ch.await_ready("from", 1);
        assert_eq!(ch.counts("to").0, round);
    }
}
