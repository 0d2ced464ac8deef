//! Producer sequences.

use serde_json::json;

use crate::support::call::Call;
use crate::support::setup::*;
use crate::support::wire::*;

const MODE: &str = "x-producer-sequences";

fn declare(ch: Channel<'_>) -> Call<'_> {
    ch.queue_declare("q").durable().arg(MODE, "detect-gaps")
}

fn headers(name: &str, number: impl Into<Value>) -> Table {
    table([("x-producer-name", name.into()), ("x-sequence-number", number.into())])
}

/// Publishes numbers of the producer `p`; returns whether each was acked.
fn offer(ch: Channel<'_>, numbers: impl IntoIterator<Item = i32>) -> Vec<bool> {
    ch.offer("q", numbers.into_iter().map(|number| (number.to_string(), headers("p", number))))
}

fn send(ch: Channel<'_>, queue: &str, number: i32) {
    ch.publish("", queue, number.to_string())
        .props(Props { headers: Some(headers("p", number)), ..Props::default() })
        .send();
}

#[test]
fn arguments_are_checked_and_compared() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.expect_refused(
        table([(MODE, "yes".into())]),
        "for queue 'q' in vhost '/': expected one of the strings",
    );
    for max in [0, 1_000_001] {
        let text = &format!("expected an integer from 1 to 1000000, got the integer '{max}'");
        ch.expect_refused(table([(MODE, "deduplicate".into()), ("x-max-producers", max.into())]), text);
    }
    declare(ch).ok();
    ch.expect_refused(table([(MODE, "deduplicate".into())]), "inequivalent arg");
}

#[test]
fn messages_with_invalid_headers_are_accepted() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    let invalid =
        [headers("", 1), headers("p", -1), headers("p", "1"), table([("x-producer-name", "p".into())])];
    let valid = [Table::new(), headers("p", 0), headers("p", Value::I64(i64::MAX))];
    ch.offer(
        "q",
        invalid.iter().chain(&valid).cycle().take(14).map(|headers| (String::new(), headers.clone())),
    );
    assert_eq!(ch.counts("q").0, 12);
    broker.await_metric("warren_queue_sequence_invalid_total", 8);
    api.await_queue("q/producers/p", json!({"highest": i64::MAX, "missing_count": i64::MAX - 1}));
}

#[test]
fn only_numbers_that_were_received_before_are_dropped() {
    let Some(mut broker) = single_node(|| Broker::own_with(SMALL_NODE)) else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    api.apply_policy(json!({"producer-sequences": "deduplicate"}));
    assert_eq!(offer(ch, [5, 6, 9, 6, 7, 2, 9, 2]), [true; 8]);
    api.await_queue(
        "q/producers",
        json!([{"name": "p", "highest": 9, "received": 5, "duplicates": 3, "missing": [[8, 8]]}]),
    );
    broker.await_metric("warren_queue_sequence_duplicates_total", 3);
    assert_eq!(ch.queue_purge("q").ok().count(), 5);
    ch.fill_log();
    offer(ch, [10]);
    broker.kill();
    broker.restart();
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    offer(ch, 1..12);
    assert_eq!(ch.get_words("q"), "10 1 3 4 8 11");
    assert_eq!([(); 2].map(|()| api.delete("/queues/%2F/q/producers/p").0), [204, 404]);
    offer(ch, [5, 5]);
    assert_eq!(ch.get_words("q"), "5");
    api.delete("/policies/%2F/p");
    offer(ch, [5, 5]);
    assert_eq!(ch.get_words("q"), "5 5");
}

#[test]
fn a_commit_that_is_repeated_after_a_crash_is_dropped() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    for end in [2, 2, 4, 4] {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.tx_select().ok();
        (0..end).chain([1]).for_each(|number| send(ch, "q", number));
        ch.tx_commit().ok();
        broker.kill();
        broker.restart();
    }
    assert_eq!(broker.connect().channel(1).get_words("q"), "0 1 2 3");
}

#[test]
fn a_publisher_that_is_disconnected_1000_times_stores_each_number_once() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).ok();
    let (mut confirmed, mut dice) = (0, Dice(1));
    for _ in 0..scaled(1000) {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.confirm_select().ok();
        (confirmed..=confirmed + dice.below(20)).for_each(|number| send(ch, "q", number));
        if dice.below(4) == 0 {
            let confirm = ch.confirm();
            assert!(confirm.acked);
            confirmed += if confirm.multiple {
                confirm.number.try_into().expect("few")
            } else {
                i32::from(confirm.number == 1)
            };
        }
    }
    offer(ch, confirmed..confirmed + 20);
    ch.consume("q", "").no_ack().ok();
    (0..confirmed + 20).for_each(|number| assert_eq!(ch.delivery().number(), number));
    ch.expect_silence();
}

#[test]
fn refused_messages_do_not_use_their_numbers() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare(ch).arg("x-max-length", 2).arg("x-overflow", "reject-publish").ok();
    assert_eq!(offer(ch, [1, 2, 3, 1, 3]), [true, true, false, true, false]);
    assert_eq!(ch.get_words("q"), "1 2");
    offer(ch, 1..4);
    assert_eq!(ch.get_words("q"), "3");
}

#[test]
fn producers_and_missing_ranges_are_limited() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    let acked = offer(ch, (0..=10_001).map(|number| number * 2));
    assert!(!acked.contains(&false), "gaps must not cause refusals");
    assert_eq!(offer(ch, [1, 20_002]), [true, true]);
    let acked = ch.offer("q", (0..100_000).map(|name| (String::new(), headers(&name.to_string(), 0))));
    assert_eq!(acked.iter().position(|acked| !acked), Some(99_999));
    assert_eq!(offer(ch, [3]), [true]);
    let reason = "the queue has reached x-max-producers";
    api.await_queue("q", json!({"producers": {"count": 100_000, "refused": 1, "refused_reason": reason}}));
    broker.log_with(&["messages of a producer are refused"]);
}

#[test]
fn dead_letters_and_copies_are_not_checked() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    ch.queue_declare("source")
        .durable()
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", "q")
        .ok();
    offer(ch, [1]);
    send(ch, "source", 1);
    ch.await_ready("source", 1);
    api.job("/queues/%2F/source/messages/copy", &json!({"filter": {}, "destination_queue": "q"}));
    ch.reject(ch.get_soon("source").tag).send();
    ch.await_ready("q", 3);
}

#[test]
fn a_duplicate_by_id_leaves_no_gap() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).arg("x-message-deduplication", true).ok();
    let message = |(number, id): (i32, &str)| {
        (id.to_owned(), [headers("p", number), table([("x-deduplication-header", id.into())])].concat())
    };
    ch.offer("q", [(1, "a"), (2, "a"), (3, "b"), (3, "c")].map(message));
    assert_eq!(ch.get_words("q"), "a b");
    api.await_queue("q/producers/p", json!({"received": 3, "missing_count": 0}));
}

#[test]
fn gaps_and_shared_names_are_reported() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    let ch = conn.channel(1);
    declare(ch).ok();
    let events = ch.temp_queue();
    ch.queue_bind(&events, "amq.rabbitmq.event", "queue.sequence.*").ok();
    let other = broker.connect();
    offer(ch, [100]);
    offer(other.channel(1), [3]);
    api.await_queue("q/producers/p", json!({"connections": 2}));
    assert_eq!(ch.pull_soon(&events).routing_key, "queue.sequence.shared_name");
    offer(other.unopened(1), (101..5100).filter(|number| number % 100 != 50));
    let missing: Vec<_> = (150..5100).step_by(100).map(|number| [number, number]).collect();
    api.await_queue("q/producers/p", json!({"missing": missing, "missing_count": 50}));
    broker.await_metric("warren_queue_sequence_missing", 50);
    let gap = ch.pull_soon(&events);
    assert_eq!(gap.routing_key, "queue.sequence.gap");
    assert_eq!((gap.props.header("producer").text(), gap.props.header("from").int()), ("p", 150));
}

#[test]
fn a_shared_name_is_reported_for_transactions() {
    let Some(broker) = Broker::own() else { return };
    let (conn, api) = (broker.connect(), HttpApi::of(&broker));
    declare(conn.channel(1)).ok();
    for number in [1, 2] {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.tx_select().ok();
        send(ch, "q", number);
        ch.tx_commit().ok();
        api.await_queue("q/producers/p", json!({"connections": number}));
    }
}

#[test]
fn increasing_numbers_may_have_any_number_of_gaps() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg(MODE, "increasing").ok();
    for _ in 0..2 {
        assert!(!offer(ch, (0..10_500).map(|number| number * 3)).contains(&false));
        assert_eq!(ch.counts("q").0, 10_500);
    }
}
