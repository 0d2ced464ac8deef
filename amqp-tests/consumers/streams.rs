//! Streams. Their declaration and most errors are in `differential/scripts/stream.txt`.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::support::call::Call;
use crate::support::setup::*;
use crate::support::wire::*;

fn declare(ch: Channel<'_>) -> Call<'_> {
    ch.queue_declare("q").durable().arg("x-queue-type", "stream")
}

/// Publishes numbers in bodies of this length.
fn fill(ch: Channel<'_>, numbers: Range<i32>, length: usize) {
    assert!(
        !ch.offer("q", numbers.map(|number| (format!("{number:length$}"), Table::new()))).contains(&false)
    );
}

fn consume(ch: Channel<'_>, prefetch: u16, arguments: Table) -> Channel<'_> {
    ch.qos(0, prefetch, false).ok();
    ch.consume("q", "c").args(arguments).ok();
    ch
}

fn from(start: impl Into<Value>) -> Table {
    table([("x-stream-offset", start.into())])
}

fn named() -> Table {
    with(from("first"), "x-stream-consumer-name", "n")
}

fn with(arguments: Table, name: &str, value: impl Into<Value>) -> Table {
    [arguments, table([(name, value.into())])].concat()
}

fn offsets(ch: Channel<'_>, count: usize) -> Vec<i64> {
    ch.deliveries(count).iter().map(Delivery::offset).collect()
}

#[test]
fn consumers_start_at_an_offset_or_a_time() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..2000, 1000);
    let second = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs() + 2;
    std::thread::sleep(Duration::from_millis(2100));
    fill(ch, 2000..4000, 1000);
    broker.kill();
    broker.restart();
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    let starts: [(Value, i32); 9] = [
        ("first".into(), 0),
        ("last".into(), 3999),
        (1234.into(), 1234),
        ((-10).into(), 3990),
        (Value::I64(i64::MIN), 0),
        ("1h".into(), 0),
        (Value::Time(second), 2000),
        ("next".into(), 4000),
        (Value::I64(i64::MAX), 4000),
    ];
    let channels: Vec<_> = (2..)
        .zip(&starts)
        .map(|(number, (start, _))| consume(conn.channel(number), 1, from(start.clone())))
        .collect();
    fill(ch, 4000..4001, 1);
    for (ch, (start, first)) in channels.into_iter().zip(starts) {
        let got = ch.delivery();
        assert_eq!((got.offset(), got.number(), got.redelivered), (first.into(), first, false), "{start:?}");
    }
    assert_eq!(api.put("/queues/%2F/q/offsets/n", &json!({"timestamp": second})).0, 204);
    assert_eq!(offsets(consume(ch, 1, named()), 1), [2000]);
}

#[test]
fn offsets_begin_at_the_initial_offset() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let first = (1 << 62) - 1;
    declare(ch).arg("x-stream-initial-offset", Value::I64(first + 1)).expect_close(
        406,
        (50, 10),
        "...invalid arg",
    );
    ch.open().ok();
    declare(ch).arg("x-stream-initial-offset", Value::I64(first)).ok();
    fill(ch, 0..2, 1);
    ch.fill_log();
    broker.kill();
    broker.restart();
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    fill(ch, 2..3, 1);
    assert_eq!(offsets(consume(ch, 9, from(0)), 3), [first, first + 1, first + 2]);
    api.await_queue("q/messages", json!({"messages": [{}, {}, {}]}));
}

#[test]
fn all_messages_are_stored_and_delivered_as_published() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.queue_bind("q", "amq.fanout", "").ok();
    let props = Props { priority: Some(9), expiration: Some("0".into()), ..Props::default() };
    let bodies = [0, 0, 5, 5, 5000, 5000, 300_000].map(|length| vec![7; length]);
    ch.confirm_select().ok();
    for body in &bodies {
        ch.publish("amq.fanout", "k", body)
            .props(props.clone())
            .header("x-stream-offset", "old")
            .header("z", 1)
            .send();
    }
    ch.confirms(1, 7);
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    for frame_max in [4096, 131_072] {
        let conn = Dial { frame_max, ..Dial::to(broker.address()) }.open();
        let ch = consume(conn.channel(1), 9, from(0));
        for (offset, body) in (0..).zip(&bodies) {
            let (got, headers) =
                (ch.delivery(), table([("z", 1.into()), ("x-stream-offset", Value::I64(offset))]));
            assert_eq!(got.props, Props { headers: Some(headers), ..props.clone() });
            assert!(got.body == *body && got.exchange == "amq.fanout" && got.routing_key == "k");
        }
    }
    assert_eq!(ch.counts("q").0, 7);
}

#[test]
fn dead_letters_transactions_and_deduplication_work() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).arg("x-message-deduplication", true).ok();
    ch.queue_bind("q", "amq.fanout", "").ok();
    ch.queue_declare("source")
        .durable()
        .arg("x-message-ttl", 0)
        .arg("x-dead-letter-exchange", "amq.fanout")
        .ok();
    ch.put("source", "dead");
    assert_eq!(consume(ch, 9, named()).texts(1), ["dead"]);
    ch.offer("q", ["a", "a", "b"].map(|id| (id.to_owned(), table([("x-deduplication-header", id.into())]))));
    assert_eq!(offsets(ch, 2), [1, 2]);
    ch.tx_select().ok();
    ch.ack(3).multiple().send();
    ch.put("q", "committed");
    ch.tx_commit().ok();
    assert_eq!(offsets(ch, 1), [3]);
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!(consume(ch, 9, from(0)).texts(4), ["dead", "a", "b", "committed"]);
}

#[test]
fn unnamed_consumers_never_receive_a_message_again() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..9, 1);
    assert_eq!(offsets(consume(ch, 2, from(0)), 2), [0, 1]);
    ch.nack(1).requeue().send();
    ch.reject(2).requeue().send();
    assert_eq!(offsets(ch, 2), [2, 3]);
    let other = ch.temp_queue();
    ch.put(&other, "m");
    ch.get_soon(&other);
    ch.recover(true).ok();
    ch.await_ready(&other, 1);
    ch.expect_silence();
    ch.ack(4).multiple().send();
    assert_eq!(offsets(ch, 2), [4, 5]);
}

#[test]
fn filters_are_exact() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..1, 1);
    ch.offer(
        "q",
        ["a", "ab", "b", "a", ""]
            .map(|value| (String::new(), table([("x-stream-filter-value", value.into())]))),
    );
    let filter = with(from(0), "x-stream-filter", vec![Value::from("a"), "b".into()]);
    assert_eq!(
        offsets(consume(conn.channel(2), 9, with(filter, "x-stream-match-unfiltered", true)), 5),
        [0, 1, 3, 4, 5]
    );
    assert_eq!(offsets(consume(ch, 9, with(named(), "x-stream-filter", "a")), 2), [1, 4]);
    ch.ack(2).multiple().send();
    api.await_queue("q/offsets", json!([{"offset": 6, "lag": 0}]));
}

#[test]
fn the_stored_offset_is_the_lowest_unacknowledged_one() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..4, 1);
    consume(ch, 9, named()).deliveries(4);
    ch.ack(1).send();
    ch.reject(2).send();
    ch.ack(4).send();
    ch.nack(3).requeue().send();
    let again = ch.delivery();
    assert_eq!((again.offset(), again.redelivered), (2, true));
    api.await_queue("q/offsets", json!([{"name": "n", "offset": 2, "lag": 2, "consumer": "c"}]));
    ch.fill_log();
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.qos(0, 1, false).ok();
    ch.consume("q", "n").arg("x-stream-automatic-offset-tracking", true).ok();
    assert_eq!(offsets(ch, 1), [2]);
}

#[test]
fn a_named_consumer_skips_nothing_in_1000_kills() {
    const COUNT: i32 = 30_000;
    let Some(broker) = Broker::own_with(SMALL_NODE) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..COUNT, 50);
    let (mut open, mut dice) = ((0..COUNT).collect::<std::collections::BTreeSet<_>>(), Dice(1));
    for _ in 0..scaled(1000) {
        let conn = broker.connect();
        let ch = consume(conn.channel(1), 500, named());
        for index in 0..dice.below(30) {
            let got = ch.delivery();
            assert!(index > 0 || Some(&got.number()) <= open.first(), "{:?} was skipped", open.first());
            match dice.below(40) {
                0 => {}
                1 => ch.nack(got.tag).requeue().send(),
                _ => {
                    open.remove(&got.number());
                    ch.ack(got.tag).send();
                }
            }
        }
    }
    let first = consume(ch, 500, named()).delivery().number();
    assert!(first > 0 && Some(&first) <= open.first());
    for number in first + 1..COUNT {
        let got = ch.delivery();
        assert_eq!(got.number(), number);
        ch.ack(got.tag).multiple().send();
    }
    api.await_queue("q/offsets", json!([{"offset": COUNT}]));
}

#[test]
fn a_stored_offset_after_a_failed_commit_skips_nothing_after_a_crash() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    // A queue on each shard refuses a commit after the stream has reserved an offset for it.
    for full in ["a", "b", "c"] {
        ch.queue_declare(full).durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
        ch.tx_select().ok();
        ch.put("q", "");
        ch.put(full, "");
        ch.tx_commit().expect_close(406, (90, 20), "PRECONDITION_FAILED...");
        ch.open().ok();
    }
    assert_eq!(api.put("/queues/%2F/q/offsets/n", &json!({"offset": "next"})).0, 204);
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    fill(ch, 0..9, 1);
    assert_eq!(consume(ch, 1, named()).texts(1), ["0"]);
}

#[test]
fn a_commit_stores_the_offset_together_with_its_results() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.queue_declare("results").durable().ok();
    fill(ch, 0..9, 1);
    for expected in 0..3 {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.tx_select().ok();
        let job = consume(ch, 9, named()).deliveries(9 - expected).remove(0);
        assert_eq!(job.text(), expected.to_string());
        ch.publish("", "results", job.text()).persistent().send();
        ch.ack(job.tag).send();
        ch.tx_commit().ok();
        broker.kill();
        broker.restart();
    }
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.tx_select().ok();
    ch.ack(consume(ch, 9, named()).deliveries(6)[1].tag).send();
    ch.put("results", "out of order");
    ch.tx_commit().expect_close(406, (90, 20), "...acknowledge its messages in order");
    assert_eq!(conn.channel(2).pull_all("results"), ["0", "1", "2"]);
}

#[test]
fn one_consumer_of_a_name_is_active() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..9, 1);
    assert_eq!(offsets(consume(ch, 1, named()), 1), [0]);
    let younger = consume(conn.channel(2), 1, named());
    let urgent = consume(conn.channel(3), 1, with(with(named(), "x-priority", 5), "x-consumer-timeout", 50));
    ch.ack(1).send();
    assert_eq!(offsets(urgent, 1), [1]);
    urgent.method().is((60, 30));
    assert_eq!(offsets(ch, 1), [1]);
    younger.expect_silence();
    ch.close().ok();
    assert_eq!(offsets(younger, 1), [1]);
}

#[test]
fn slow_consumers_continue_at_the_oldest_retained_message() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).arg("x-max-length-bytes", 2_000_000).ok();
    let slow = [consume(ch, 1, named()), consume(conn.channel(2), 1, from(0))];
    fill(ch, 0..1, 1);
    slow.iter().for_each(|ch| assert_eq!(offsets(*ch, 1), [0]));
    fill(ch, 1..6000, 1000);
    let first =
        api.await_queue("q", json!({"committed_offset": 5999}))["first_offset"].as_i64().expect("an offset");
    assert!((4000..5500).contains(&first), "{first}");
    for ch in slow {
        ch.ack(1).send();
        assert_eq!(offsets(ch, 1), [first]);
    }
    broker.await_metric("warren_stream_missed_messages_total", first.unsigned_abs() - 1);
    broker.log_with(&["has missed messages"]);
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    fill(ch, 6000..6001, 1);
    assert!(ch.counts("q").0 < 2000);
    assert_eq!(offsets(consume(ch, 1, from("last")), 1), [6000]);
}

#[test]
fn policies_apply_to_existing_messages() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).arg("x-max-age", "1Y").arg("x-max-length-bytes", 1).ok();
    api.apply_policy(json!({"max-length-bytes": 1, "message-ttl": 1}));
    api.await_queue("q", json!({"name": "q", "policy": null}));
    api.apply_policy(json!({"max-length-bytes": 100_000_000}));
    fill(ch, 0..3000, 1000);
    broker.kill();
    broker.restart();
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    assert_eq!(ch.counts("q").0, 3000);
    api.apply_policy(json!({"max-length-bytes": 100_000_000, "max-age": "1s"}));
    eventually("old messages to be deleted", || (ch.counts("q").0 < 1500).then_some(()));
    assert_eq!(offsets(consume(ch, 1, from("last")), 1), [2999]);
}

#[test]
fn consumers_at_many_offsets_share_little_memory() {
    let Some(broker) = Broker::own_with(SMALL_NODE) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..5100, 2000);
    let channels: Vec<_> =
        (0..100).map(|index| consume(conn.channel(index + 2), 20, from(i32::from(index) * 50))).collect();
    for round in 0..3 {
        for (first, ch) in (round * 20..).step_by(50).zip(&channels) {
            let all = ch.deliveries(20);
            assert!(all.iter().map(Delivery::number).eq(first..first + 20));
            ch.ack(all[19].tag).multiple().send();
        }
    }
}

#[test]
fn operators_manage_offsets_and_copy_messages() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..9, 1);
    let path = "/queues/%2F/q/offsets/n";
    assert_eq!((api.delete(path).0, api.put(path, &json!({"offset": "soon"})).0), (404, 400));
    for (start, offset) in [(json!("1h"), 0), (json!("last"), 8), (json!(99), 9), (json!(-3), 6)] {
        assert_eq!(api.put(path, &json!({"offset": start})).0, 204);
        api.await_queue("q/offsets", json!([{"offset": offset, "lag": 9 - offset, "consumer": null}]));
    }
    assert_eq!(offsets(consume(ch, 1, named()), 1), [6]);
    assert_eq!((api.delete(path).0, api.put(path, &json!({"offset": 0})).0), (409, 409));
    let stream = api.await_queue("q", json!({
        "type": "stream", "messages": 9, "messages_ready": 9, "messages_unacknowledged": 0, "consumers": 1,
        "committed_offset": 8, "consumer_details": [{"arguments": {"x-stream-consumer-name": "n"}}],
    }));
    assert_eq!(stream["readers"][stream["leader"].as_str().expect("a leader")], 1);
    ch.close().ok();
    assert_eq!(api.delete(path).0, 204);
    ch.open().ok();
    ch.queue_declare("copies").durable().ok();
    let filter = json!({"from_offset": 2, "before_offset": 4});
    let (_, found) = api.post("/queues/%2F/q/messages/search", &json!({"filter": filter}));
    assert_eq!(found["messages"].as_array().map(Vec::len), Some(2), "{found}");
    let job = json!({"filter": filter, "destination_queue": "copies"});
    api.job("/queues/%2F/q/messages/copy", &job);
    assert_eq!(ch.get_words("copies"), "2 3");
    assert_eq!(api.post("/queues/%2F/q/messages/move", &job).0, 405);
    assert_eq!(api.post("/queues/%2F/q/messages/delete", &json!({"filter": {}})).0, 405);
    assert!((400..500).contains(&api.delete("/queues/%2F/q/contents").0));
    assert_eq!((ch.counts("q").0, api.get("/queues/%2F/copies/offsets").0), (9, 404));
}

#[test]
fn a_trace_has_an_entry_for_each_event_of_a_message() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("dead").durable().ok();
    ch.queue_declare("q")
        .durable()
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", "dead")
        .ok();
    api.apply_policy(json!({"trace": true}));
    let publish = |id: &str| {
        ch.publish("", "q", "secret").props(Props { message_id: Some(id.into()), ..Props::default() })
    };
    publish("one").send();
    ch.nack(ch.get_soon("q").tag).requeue().send();
    ch.ack(ch.get_soon("q").tag).send();
    publish("two").expiration("0").send();
    ch.qos(0, 99, false).ok();
    for (id, expected) in [
        ("one", "acknowledged delivered delivered published requeued routed"),
        ("two", "dead_lettered expired published routed routed"),
    ] {
        ch.consume("warren.trace", id).args(from(0)).arg("x-stream-filter", id).ok();
        let mut events = Vec::new();
        for text in ch.texts(expected.split(' ').count()) {
            let entry: serde_json::Value = serde_json::from_str(&text).expect("JSON");
            assert!(entry["message_id"] == id && !text.contains("secret"), "{text}");
            events.push(entry["event"].as_str().expect("an event").to_owned());
        }
        events.sort();
        assert_eq!(events.join(" "), expected);
    }
    api.delete("/policies/%2F/p");
    publish("one").send();
    ch.expect_silence();
}

#[test]
fn a_quiet_stream_deletes_old_messages_except_the_newest() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    fill(ch, 0..5, 1);
    broker.advance(3_601_000);
    HttpApi::of(&broker).apply_policy(json!({"max-age": "1h"}));
    ch.await_ready("q", 1);
    assert_eq!(offsets(consume(ch, 1, from("first")), 1), [4]);
}
