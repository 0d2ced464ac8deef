//! Delayed messages that clients cancel or replace by their ID, and that operators list, release, move or delete.

use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};

use crate::support::waiting::*;
use crate::support::wire::*;

const DELAYED: &str = "/exchanges/%2F/later/delayed";

/// Starts a broker with the exchange `later` and its queue `q`.
fn start() -> Option<(Broker, Conn, HttpApi)> {
    let broker = Broker::own_with(SMALL_LIMITS)?;
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(9);
    delayed_exchange(ch, "later").ok();
    bind_new(ch, "q", "classic", "later");
    Some((broker, conn, api))
}

fn payloads((status, page): (u16, Json)) -> Vec<Json> {
    assert_eq!(status, 200, "{page}");
    page["messages"].as_array().expect("a list").iter().map(|message| message["payload"].clone()).collect()
}

fn await_empty(api: &HttpApi) {
    eventually("all messages to leave", || {
        payloads(api.get(&format!("{DELAYED}?count=1"))).is_empty().then_some(())
    });
}

#[test]
fn a_cancellation_removes_all_messages_with_its_id_in_its_exchange() {
    let Some((_broker, conn, api)) = start() else { return };
    let ch = confirming(&conn, 1);
    delayed_exchange(ch, "other").ok();
    acked(ch, ch.publish("other", "", "other").header("x-delay-id", "a").header("x-delay", HOUR_MS));
    ["a", "b", "a"].iter().for_each(|id| acked(ch, delay(ch, id, HOUR_MS, id)));
    assert_eq!(payloads(api.get(DELAYED)), ["a", "b", "a"]);
    acked(ch, cancel(ch, "a").mandatory());
    acked(ch, cancel(ch, "a"));
    assert_eq!(response(ch, cancel(ch, "a").mandatory()), "NO_ROUTE ack");
    assert_eq!(payloads(api.get(DELAYED)), ["b"]);
    assert_eq!(payloads(api.get("/exchanges/%2F/other/delayed")), ["other"]);
    acked(ch, delay(ch, "c", 1, "c"));
    assert_eq!(ch.pull_soon("q").text(), "c", "cancellations are not messages");
    let unconfirmed = conn.channel(2);
    cancel(unconfirmed, "c").mandatory().send();
    assert_eq!(unconfirmed.method().delivery().reply, (312, "NO_ROUTE".to_owned()));
}

#[test]
fn only_the_last_replacement_is_delivered() {
    let Some((_broker, conn, api)) = start() else { return };
    let ch = confirming(&conn, 1);
    for delay_ms in [200, 0, -1] {
        all_acked(&conn, 0..2, |ch, body| delay(ch, "a", HOUR_MS, body));
        all_acked(&conn, 0..1000, |ch, body| delay(ch, "a", HOUR_MS, body).header("x-delay-replace", true));
        assert_eq!(payloads(api.get(DELAYED)), ["999"]);
        let sent = Instant::now();
        acked(
            ch,
            delay(ch, "a", delay_ms, "last").header("x-delay-replace", true).header("x-delay-cancel", false),
        );
        let last = ch.pull_soon("q");
        assert!(delay_ms <= 0 || sent.elapsed() >= Duration::from_millis(200));
        assert_eq!((last.text().as_str(), last.props.header("x-delay-id").text()), ("last", "a"));
        assert!(!last.props.has_header("x-delay-replace") && !last.props.has_header("x-delay-cancel"));
        await_empty(&api);
        assert_eq!(ch.counts("q").0, 0);
    }
}

#[test]
fn consumers_do_not_receive_flags_that_are_false() {
    let Some((_broker, conn, _)) = start() else { return };
    let ch = confirming(&conn, 1);
    for delay_ms in [0, 1] {
        for header in ["x-delay-replace", "x-delay-cancel"] {
            acked(ch, delay(ch, "a", delay_ms, "").header(header, false));
            let props = ch.pull_soon("q").props;
            assert!(props.has_header("x-delay-id") && !props.has_header(header), "{header}, {delay_ms} ms");
        }
    }
}

#[test]
fn invalid_headers_close_the_channel_but_other_exchanges_ignore_them() {
    let Some((_broker, conn, _)) = start() else { return };
    for (header, value, blamed, reason) in [
        ("id", Value::I32(7), "id", "expected a string of 1 to 255 bytes, got the integer '7'"),
        ("id", "".into(), "id", "expected a string of 1 to 255 bytes..."),
        ("id", Value::Str("x".repeat(256)), "id", "expected a string of 1 to 255 bytes..."),
        ("replace", true.into(), "id", "it is missing..."),
        ("cancel", true.into(), "id", "it is missing..."),
        ("cancel", "yes".into(), "cancel", "expected the boolean true or false..."),
    ] {
        let (ch, header) = (conn.channel(1), format!("x-delay-{header}"));
        ch.publish("", "q", "").header(&header, value.clone()).send();
        assert_eq!(ch.pull_soon("q").props.header(&header), &value);
        let text = format!(
            "PRECONDITION_FAILED - invalid header 'x-delay-{blamed}' for exchange 'later' in vhost '/': {reason}"
        );
        ch.publish("later", "", "").header(&header, value).expect_close(406, &text);
    }
}

#[test]
fn tx_mode_allows_ids_but_no_changes() {
    let Some((broker, conn, _)) = start() else { return };
    let ch = confirming(&conn, 1);
    for header in ["x-delay-cancel", "x-delay-replace"] {
        let other = broker.connect();
        let tx = other.channel(1);
        tx.tx_select().ok();
        delay(tx, "a", HOUR_MS, "").send();
        assert_eq!(response(ch, cancel(ch, "a").mandatory()), "NO_ROUTE ack");
        tx.tx_commit().ok();
        delay(tx, "a", HOUR_MS, "").header(header, true).send();
        other.expect_close_code(&[540]);
        acked(ch, cancel(ch, "a").mandatory());
    }
}

#[test]
fn the_id_of_a_dead_letter_has_no_effect() {
    let Some((_broker, conn, api)) = start() else { return };
    let ch = confirming(&conn, 1);
    ch.queue_declare("source").arg("x-message-ttl", 0).arg("x-dead-letter-exchange", "later").ok();
    acked(ch, ch.publish("", "source", "dead").header("x-delay", HOUR_MS).header("x-delay-id", "a"));
    eventually("the dead letter", || (payloads(api.get(DELAYED)) == ["dead"]).then_some(()));
    assert_eq!(response(ch, cancel(ch, "a").mandatory()), "NO_ROUTE ack");
}

#[test]
fn operators_list_search_reschedule_and_cancel() {
    let Some((broker, conn, api)) = start() else { return };
    let ch = confirming(&conn, 1);
    for (id, hours) in [("a/b", 3), ("search", 2), ("c", 1), ("a/b", 4)] {
        acked(ch, delay(ch, id, hours * HOUR_MS, id));
    }
    assert_eq!(payloads(api.get(&format!("{DELAYED}?count=2"))), ["search", "a/b"]);
    assert_eq!(payloads(api.get(&format!("{DELAYED}?offset=2"))), ["c", "a/b"]);
    assert_eq!(
        payloads(api.post(&format!("{DELAYED}/search"), &json!({"filter": {"text": "sea"}}))),
        ["search"]
    );
    let (first, exchange) = (api.get(DELAYED).1["messages"][0].take(), api.get("/exchanges/%2F/later").1);
    let ms = |time: &Json| time.as_u64().expect("a time");
    assert!((3_000_000..3_601_000).contains(&ms(&first["remaining_ms"])), "{first}");
    assert!(ms(&first["deliver_at_ms"]).abs_diff(ms(&first["arrived_ms"]) + 3_600_000) < 1000, "{first}");
    assert!(ms(&first["deliver_at_ms"]).abs_diff(ms(&exchange["next_deliver_at_ms"])) < 1000, "{exchange}");
    assert_eq!(exchange["messages_delayed"], 4);
    eventually("the metric", || (broker.metric("warren_delayed_messages") == 4).then_some(()));
    assert_eq!(api.patch(&format!("{DELAYED}/c"), &json!({})).0, 400);
    assert_eq!(api.patch(&format!("{DELAYED}/c"), &json!({"delay_ms": u64::MAX})).0, 204);
    for status in [204, 404] {
        assert_eq!(api.delete(&format!("{DELAYED}/search")).0, status);
        assert_eq!(api.patch(&format!("{DELAYED}/a%2Fb"), &json!({"delay_ms": 1})).0, status);
        ch.await_ready("q", 2);
    }
    assert_eq!(ch.pull_all("q"), ["a/b", "a/b"]);
    acked(ch, cancel(ch, "c").mandatory());
    ["amq.topic", "missing"]
        .iter()
        .for_each(|name| assert_eq!(api.get(&format!("/exchanges/%2F/{name}/delayed")).0, 404));
}

#[test]
fn concurrent_requests_find_the_message_that_they_reschedule() {
    let Some((broker, conn, api)) = start() else { return };
    let ch = confirming(&conn, 1);
    acked(ch, delay(ch, "a", HOUR_MS, "a"));
    std::thread::scope(|scope| {
        for api in [(); 4].map(|()| HttpApi::of(&broker)) {
            scope.spawn(move || {
                for _ in 0..50 {
                    let (status, body) = api.patch(&format!("{DELAYED}/a"), &json!({"delay_ms": HOUR_MS}));
                    // A request gives up if others overtake it many times.
                    assert!([204, 409].contains(&status), "{status} {body}");
                }
            });
        }
    });
    assert_eq!(payloads(api.get(DELAYED)), ["a"]);
}

#[test]
fn jobs_copy_move_release_and_delete_delayed_messages() {
    let Some((_broker, conn, api)) = start() else { return };
    let ch = confirming(&conn, 1);
    ch.queue_declare("there").ok();
    for action in ["copy", "move", "release", "delete"] {
        acked(ch, delay(ch, action, HOUR_MS, action));
        for (dry_run, done) in [(true, 0), (false, 1)] {
            let body = json!({"filter": {"headers": {"x-delay-id": action}}, "destination_queue": "there", "dry_run": dry_run});
            let job = api.job(&format!("{DELAYED}/{action}"), &body);
            assert!(
                job["matched"] == 1 && job["done"] == done && job["delayed_exchange"] == "later",
                "{job}"
            );
        }
        let expected = if action == "copy" { "ack" } else { "NO_ROUTE ack" };
        assert_eq!(response(ch, cancel(ch, action).mandatory()), expected);
    }
    await_empty(&api);
    assert_eq!(ch.pull_all("there"), ["copy", "move"]);
    assert_eq!(ch.pull_all("q"), ["release"]);
}

#[test]
fn a_release_leaves_messages_waiting_that_have_no_route_or_no_room() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = confirming(&conn, 1);
    ch.exchange_declare("later", "x-delayed-message").arg("x-delayed-type", "direct").ok();
    ch.queue_declare("short").arg("x-max-length", 2).ok();
    acked(ch, ch.publish("", "short", "old"));
    for body in ["first", "second"] {
        let hidden = vec![Value::from("hidden")];
        acked(ch, ch.publish("later", "none", body).header("x-delay", HOUR_MS).header("BCC", hidden));
    }
    let release = || {
        let job = api.job(&format!("{DELAYED}/release"), &json!({"filter": {}}));
        [job["done"].clone(), job["failed"].clone()]
    };
    assert_eq!(release(), [0, 2]);
    ch.queue_bind("short", "later", "hidden").ok();
    assert_eq!(release(), [1, 1]);
    assert_eq!(ch.pull_all("short"), ["old", "first"]);
    assert_eq!(payloads(api.get(DELAYED)), ["second"]);
}

#[test]
fn a_message_whose_delay_ends_during_a_job_is_handled_once() {
    let Some((_broker, conn, api)) = start() else { return };
    for action in ["move", "release", "delete"] {
        let delay_ms = |id: &str| 1 + id.parse::<i32>().expect("a number") * 37 % 400;
        all_acked(&conn, 0..2000, |ch, id| delay(ch, id, delay_ms(id), &format!("{id:1024}")));
        let job = api.job(
            &format!("{DELAYED}/{action}"),
            &json!({"filter": {}, "destination_queue": "q", "rate": 5000}),
        );
        await_empty(&api);
        let arrived = numbers_in(&conn, "q");
        let deleted = job["done"].as_u64().filter(|_| action == "delete").unwrap_or(0);
        assert!(arrived.is_sorted_by(|one, next| one < next), "{job}");
        assert_eq!(arrived.len() as u64 + deleted, 2000, "{job}");
    }
}

#[test]
fn release_ends_retry_delays() {
    let Some((_broker, conn, api)) = start() else { return };
    let ch = conn.channel(1);
    ch.queue_declare("retry").arg("x-delayed-retry-type", "all").arg("x-delayed-retry-min", HOUR_MS).ok();
    ["first", "second", "ready"].iter().for_each(|body| ch.put("retry", body));
    (0..2).for_each(|_| ch.reject(ch.get_soon("retry").tag).requeue().send());
    eventually("the delays", || {
        (api.get("/queues/%2F/retry/messages").1["messages"][1]["state"] == "delayed").then_some(())
    });
    assert_eq!(api.job("/queues/%2F/retry/messages/release", &json!({"filter": {"text": "d"}}))["done"], 1);
    assert_eq!(ch.pull_all("retry"), ["second", "ready"]);
}

#[test]
fn changes_of_messages_on_disk_survive_kills() {
    let Some((mut broker, conn, _)) = single_node(start) else { return };
    all_acked(&conn, 0..4000, |ch, id| delay(ch, id, HOUR_MS, &format!("{id:1024}")));
    for round in 0..2 {
        let conn = broker.connect();
        all_acked(&conn, (round..2000).step_by(2), |ch, id| cancel(ch, id).mandatory());
        all_acked(&conn, (3000 + round..4000).step_by(2), |ch, id| {
            delay(ch, id, HOUR_MS, &format!("1{id}")).header("x-delay-replace", true)
        });
        if round == 0 {
            conn.channel(1).fill_log();
        }
        broker.kill();
        broker.restart();
    }
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    assert_eq!(api.patch(&format!("{DELAYED}/2500"), &json!({"delay_ms": 0})).0, 204);
    conn.channel(1).await_ready("q", 1);
    assert_eq!(api.job(&format!("{DELAYED}/release"), &json!({"filter": {}}))["done"], 1999);
    await_empty(&api);
    assert_eq!(numbers_in(&conn, "q"), (2000..3000).chain(13_000..14_000).collect::<Vec<_>>());
}
