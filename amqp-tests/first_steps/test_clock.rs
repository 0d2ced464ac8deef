//! The clock of a temporary broker. No test waits after an advance, because its answer must follow its effects.

use std::time::{Duration, SystemTime};

use jsonwebtoken::{EncodingKey, Header, encode};
use serde_json::json;

use crate::support::waiting::*;
use crate::support::wire::*;

const HOUR: u64 = 3_600_000;
const MINUTE: u64 = 60_000;
const TEN_YEARS: u64 = 3653 * 24 * HOUR;

/// Declares a durable queue whose messages move to `next` after `ttl_ms`.
fn declare_waiting(ch: Channel<'_>, name: &str, ttl_ms: i32, next: &str) {
    let declare = ch.queue_declare(name).durable().arg("x-message-ttl", ttl_ms);
    declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", next).ok();
}

/// Checks that `queue` gets one message after `due_ms`, and not a minute earlier.
#[track_caller]
fn expect_arrival(broker: &Broker, ch: Channel<'_>, queue: &str, due_ms: u64) {
    broker.advance(due_ms - MINUTE);
    assert_eq!(ch.counts(queue).0, 0, "too early");
    broker.advance(MINUTE);
    assert_eq!(ch.counts(queue).0, 1, "not in time");
}

#[test]
fn an_advance_goes_from_one_due_time_to_the_next() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("10").durable().ok();
    (0..10).for_each(|n| declare_waiting(ch, &n.to_string(), HOUR_MS, &(n + 1).to_string()));
    // Without a confirm: the advance must find the message in the socket.
    for round in 1..=20 {
        ch.publish("", "0", "m").persistent().send();
        broker.advance(10 * HOUR);
        assert_eq!(ch.counts("10").0, round);
    }
    ch.queue_purge("10").ok();
    ch.put("0", "m");
    expect_arrival(&broker, ch, "10", 10 * HOUR);
}

#[test]
fn an_advance_waits_for_messages_on_disk() {
    let Some(broker) = Broker::temporary_with(SMALL_LIMITS) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare_waiting(ch, "first", 2 * HOUR_MS, "second");
    declare_waiting(ch, "second", HOUR_MS, "last");
    ch.queue_declare("last").durable().ok();
    for n in 0..4000 {
        let publish = ch.publish("", "first", [0; 2000]).persistent();
        publish.expiration(&(HOUR - n % 7 * MINUTE).to_string()).send();
    }
    ch.sync();
    broker.advance(2 * HOUR);
    assert_eq!(["first", "second", "last"].map(|queue| ch.counts(queue).0), [0, 0, 4000]);
}

#[test]
fn an_advance_ends_delays_and_retry_delays() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    delayed_exchange(ch, "later").ok();
    let declare = ch.queue_declare("q").durable().arg("x-delayed-retry-type", "all");
    declare.arg("x-delayed-retry-min", 2 * HOUR_MS).ok();
    ch.queue_bind("q", "later", "").ok();
    delay(ch, "id", HOUR_MS, "m").send();
    expect_arrival(&broker, ch, "q", HOUR);
    ch.reject(ch.get("q").expect("a message").tag).requeue().send();
    expect_arrival(&broker, ch, "q", 2 * HOUR);
}

#[test]
fn an_advance_deletes_unused_queues_and_keeps_undeliverable_messages() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("unused").durable().arg("x-expires", HOUR_MS).ok();
    declare_waiting(ch, "waiting", 2 * HOUR_MS, "unused");
    ch.publish("", "waiting", "m").persistent().send();
    broker.advance(HOUR - MINUTE);
    assert_eq!(api.get("/queues/%2F/unused").0, 200);
    broker.advance(HOUR + MINUTE);
    assert_eq!(api.get("/queues/%2F/unused").0, 404);
    let (_, kept) = api.get("/undeliverable/%2F/messages");
    assert_eq!(kept["messages"].as_array().map(Vec::len), Some(1), "its target had expired before: {kept}");
}

#[test]
fn an_advance_checks_half_messages() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.queue_declare("checks").durable().ok();
    shop(ch, "fanout", HOUR_MS, 2 * HOUR_MS).ok();
    bind_new(ch, "q", "classic", "shop");
    acked(ch, prepare(ch, "id", "m"));
    expect_arrival(&broker, ch, "checks", HOUR);
    broker.advance(4 * HOUR);
    let check = ch.pull("checks").expect("a check");
    assert_eq!(check.props.header("x-transaction-check-count").int(), 3, "the earlier checks have expired");
}

#[test]
fn an_advance_applies_the_retention_of_streams_and_forgets_ids() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    let stream = ch.queue_declare("stream").durable().arg("x-queue-type", "stream").arg("x-max-age", "90D");
    stream.arg("x-message-deduplication", true).arg("x-cache-ttl", HOUR_MS).ok();
    for (after_ms, length) in [(0, 1), (HOUR - MINUTE, 1), (MINUTE, 2), (HOUR, 3)] {
        broker.advance(after_ms);
        acked(ch, ch.publish("", "stream", "m").header("x-deduplication-header", "id"));
        assert_eq!(ch.counts("stream").0, length);
    }
    broker.advance(89 * 24 * HOUR);
    assert_eq!(ch.counts("stream").0, 3);
    broker.advance(25 * HOUR);
    assert_eq!(ch.counts("stream").0, 1, "the newest message stays");
}

#[test]
fn a_consumer_timeout_begins_with_a_delivery_during_the_advance() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-queue-type", "quorum").arg("x-consumer-timeout", HOUR_MS).ok();
    declare_waiting(ch, "waiting", HOUR_MS, "q");
    conn.channel(2).consume("q", "slow").ok();
    ch.put("waiting", "m");
    expect_arrival(&broker, ch, "q", 2 * HOUR);
    assert_eq!(ch.counts("q"), (1, 0));
}

#[test]
fn ten_years_end_no_connection_and_no_token() {
    let folder = tempfile::tempdir().expect("a folder");
    let (file, secret) = (folder.path().join("key"), "a secret that is hard to guess");
    std::fs::write(&file, secret).expect("a file");
    let oauth = format!("resource_server_id = \"w\"\nalgorithms = [\"HS256\"]\nkeys = [{file:?}]");
    let config = format!("[limits]\nconsumer_timeout_ms = 0\n[security.oauth2]\n{oauth}");
    let Some(broker) = Broker::temporary_with(&config) else { return };
    let expires_s = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs() + 600;
    let claims = json!({"sub": "u", "aud": "w", "exp": expires_s, "scope": "w.read:*/*"});
    let key = EncodingKey::from_secret(secret.as_bytes()).expect("a secret");
    let password = encode(&Header::default(), &claims, &key);
    let with_token = Dial { password: password.expect("a token"), ..Dial::to(broker.address()) };
    let (conn, other) = (Dial { heartbeat_s: 30, ..Dial::to(broker.address()) }.open(), with_token.open());
    let in_handshake = Dial::to(broker.address()).tcp();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.put(&queue, "unacknowledged");
    let held = ch.get_soon(&queue);
    broker.advance(TEN_YEARS);
    assert_eq!(conn.heartbeats_within(Duration::from_millis(100)), 0);
    ch.ack(held.tag).send();
    ch.sync();
    other.channel(1).close().ok();
    with_token.open().close();
    in_handshake.raw(b"AMQP\0\0\x09\x01");
    in_handshake.next(0).method().is((10, 10));
    assert_eq!(HttpApi::of(&broker).get("/overview?lengths_age=60&lengths_incr=5").0, 200);
}

#[test]
fn invalid_advances_are_refused() {
    let Some(broker) = Broker::temporary() else { return };
    let api = HttpApi::of(&broker);
    for by_ms in [json!(null), json!(-1), json!(1.5), json!("1"), json!(TEN_YEARS + 1), json!(u64::MAX)] {
        assert_eq!(api.post("/test/clock", &json!({"advance_ms": by_ms})).0, 400, "{by_ms}");
    }
    (0..5).for_each(|_| broker.advance(TEN_YEARS));
    assert_eq!(api.post("/test/clock", &json!({"advance_ms": 1})).0, 400);
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-max-priority", 255).ok();
    ch.put("q", "fifty years later");
    assert_eq!(ch.pull_soon("q").text(), "fifty years later");
}

#[test]
fn an_advance_stops_after_a_hundred_thousand_steps() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    (1..=100_100).for_each(|n| ch.publish("", "q", "").expiration(&(HOUR + n * MINUTE).to_string()).send());
    conn.close();
    let api = HttpApi::of(&broker);
    let (status, body) = api.post("/test/clock", &json!({"advance_ms": TEN_YEARS}));
    assert_eq!(status, 409, "{body}");
    let minutes = body["advanced_ms"].as_u64().expect("a time") / MINUTE;
    assert!((100_050..=100_061).contains(&minutes), "{body}");
    assert!(body["reason"].as_str().is_some_and(|text| text.contains(", at 2")), "{body}");
    assert_eq!(broker.connect().channel(1).counts("q").0, 100);
}
