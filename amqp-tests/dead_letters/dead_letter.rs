//! Dead letters (behaviours 191-203).

use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::support::call::Call;
use crate::support::wire::*;

/// Declares a queue with a dead-letter exchange and routing key, and further arguments.
fn queue_with_dead_letters(ch: Channel<'_>, exchange: &str, key: Option<&str>, more: Table) -> String {
    let queue = unique("q");
    let call = ch.queue_declare(&queue).scratch().arg("x-dead-letter-exchange", exchange).args(more);
    match key {
        Some(key) => call.arg("x-dead-letter-routing-key", key).ok(),
        None => call.ok(),
    };
    queue
}

fn text<'t>(death: &'t Table, key: &str) -> &'t str {
    lookup(death, key).unwrap_or_else(|| panic!("no {key} in {death:?}")).text()
}

/// Returns queue, reason and count of a death.
fn summary(death: &Table) -> (String, String, i64) {
    let count = lookup(death, "count").expect("a count");
    assert!(matches!(count, Value::I64(_)), "count is a long: {count:?}");
    (text(death, "queue").to_owned(), text(death, "reason").to_owned(), count.int())
}

fn death_of(queue: &str, reason: &str, count: i64) -> (String, String, i64) {
    (queue.to_owned(), reason.to_owned(), count)
}

// behaviours 191-193, 196, 197
#[test]
fn rejected_messages_have_x_death_headers() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for nack in [false, true] {
        let target = ch.temp_queue();
        let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
        let props = Props {
            message_id: Some("id".to_owned()),
            delivery_mode: Some(2),
            headers: Some(table([("mine", 1.into())])),
            ..Props::default()
        };
        ch.publish("", &queue, "m").props(props).send();
        let tag = ch.get_soon(&queue).tag;
        if nack {
            ch.nack(tag).send();
        } else {
            ch.reject(tag).send();
        }
        let dead = ch.pull_soon(&target);
        assert_eq!((&*dead.text(), &*dead.exchange, &*dead.routing_key), ("m", "", &*target));
        assert!(!dead.redelivered || !nack);
        assert_eq!((dead.props.message_id.as_deref(), dead.props.delivery_mode), (Some("id"), Some(2)));
        assert_eq!(dead.props.header("mine"), &Value::I32(1));
        let deaths = dead.props.deaths();
        assert_eq!(deaths.len(), 1);
        assert_eq!(summary(deaths[0]), death_of(&queue, "rejected", 1));
        assert_eq!(text(deaths[0], "exchange"), "");
        assert_eq!(lookup(deaths[0], "routing-keys"), Some(&vec![Value::from(&queue)].into()));
        assert_eq!(lookup(deaths[0], "original-expiration"), None);
        let Some(Value::Time(at)) = lookup(deaths[0], "time") else { panic!("no time in {deaths:?}") };
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
        assert!(now.abs_diff(*at) < 120, "time of death {at}, now {now}");
        for (key, value) in [("exchange", ""), ("queue", &*queue), ("reason", "rejected")] {
            assert_eq!(dead.props.header(&format!("x-first-death-{key}")).text(), value);
        }
    }
}

// behaviours 191, 193, 195
#[test]
fn expired_messages_move_their_expiration_to_x_death() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
    ch.publish("", &queue, "m").expiration("50").send();
    let dead = ch.pull_soon(&target);
    assert_eq!((dead.props.expiration.as_deref(), dead.redelivered), (None, false));
    let deaths = dead.props.deaths();
    assert_eq!(summary(deaths[0]), death_of(&queue, "expired", 1));
    assert_eq!(text(deaths[0], "original-expiration"), "50");
    assert_eq!(dead.props.header("x-first-death-reason").text(), "expired");
}

// behaviours 191, 193
#[test]
fn messages_expired_by_the_queue_have_no_original_expiration() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = queue_with_dead_letters(ch, "", Some(&target), table([("x-message-ttl", 50.into())]));
    ch.put(&queue, "m");
    let dead = ch.pull_soon(&target);
    assert_eq!(summary(dead.props.deaths()[0]), death_of(&queue, "expired", 1));
    assert_eq!(lookup(dead.props.deaths()[0], "original-expiration"), None);
}

// behaviour 195: also after a rejection
#[test]
fn rejected_messages_move_their_expiration_to_x_death() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
    ch.publish("", &queue, "m").expiration("60000").send();
    ch.reject(ch.get_soon(&queue).tag).send();
    let dead = ch.pull_soon(&target);
    assert_eq!(dead.props.expiration, None);
    assert_eq!(text(dead.props.deaths()[0], "original-expiration"), "60000");
}

// behaviours 192, 196
#[test]
fn without_a_dead_letter_routing_key_the_original_one_is_used() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("direct");
    let (target, key) = (ch.temp_queue(), unique("k"));
    ch.queue_bind(&target, &exchange, &key).ok();
    let queue = queue_with_dead_letters(ch, &exchange, None, Table::new());
    ch.queue_bind(&queue, "amq.direct", &key).ok();
    ch.publish("amq.direct", &key, "m").send();
    let got = ch.get_soon(&queue);
    assert_eq!(got.exchange, "amq.direct");
    ch.reject(got.tag).send();
    let dead = ch.pull_soon(&target);
    assert_eq!((&dead.exchange, &dead.routing_key), (&exchange, &key));
    assert_eq!(text(dead.props.deaths()[0], "exchange"), "amq.direct");
    assert_eq!(dead.props.header("x-first-death-exchange").text(), "amq.direct");
    ch.exchange_delete(&exchange).ok();
}

// behaviour 194
#[test]
fn x_death_lists_the_latest_death_first() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let second = queue_with_dead_letters(ch, "", Some(&target), table([("x-message-ttl", 50.into())]));
    let first = queue_with_dead_letters(ch, "", Some(&second), Table::new());
    ch.put(&first, "m");
    ch.reject(ch.get_soon(&first).tag).send();
    let dead = ch.pull_soon(&target);
    let deaths: Vec<_> = dead.props.deaths().into_iter().map(summary).collect();
    assert_eq!(deaths, [death_of(&second, "expired", 1), death_of(&first, "rejected", 1)]);
    assert_eq!(dead.props.header("x-first-death-queue").text(), first);
    assert_eq!(dead.props.header("x-first-death-reason").text(), "rejected");
    if dead.props.has_header("x-last-death-queue") {
        assert_eq!(dead.props.header("x-last-death-queue").text(), second);
        assert_eq!(dead.props.header("x-last-death-reason").text(), "expired");
    }
}

// behaviours 194, 198
#[test]
fn a_cycle_with_a_rejection_continues_and_is_counted() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (work, wait) = (unique("work"), unique("wait"));
    for (queue, next) in [(&work, &wait), (&wait, &work)] {
        let call = ch.queue_declare(queue).scratch();
        let call = call.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", next);
        if queue == &wait {
            call.arg("x-message-ttl", 30).ok()
        } else {
            call.ok()
        };
    }
    ch.put(&work, "m");
    for round in 0..5_i64 {
        let got = ch.get_soon(&work);
        if round > 0 {
            let deaths: Vec<_> = got.props.deaths().into_iter().map(summary).collect();
            assert_eq!(deaths, [death_of(&wait, "expired", round), death_of(&work, "rejected", round)]);
        }
        ch.reject(got.tag).send();
    }
}

// behaviour 198
#[test]
fn a_cycle_of_expired_messages_ends() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (one, two, own) = (unique("one"), unique("two"), unique("own"));
    for (queue, next) in [(&one, &two), (&two, &one), (&own, &own)] {
        ch.queue_declare(queue)
            .scratch()
            .arg("x-message-ttl", 30)
            .arg("x-dead-letter-exchange", "")
            .arg("x-dead-letter-routing-key", next)
            .ok();
    }
    ch.put(&one, "m");
    ch.put(&own, "m");
    eventually("both cycles to end", || {
        let calm = || [&one, &two, &own].iter().all(|queue| ch.counts(queue).0 == 0);
        (0..10)
            .all(|_| {
                conn.heartbeats_within(Duration::from_millis(10));
                calm()
            })
            .then_some(())
    });
}

// behaviour 198: only a rejection within the cycle keeps it going. RabbitMQ 3 lists three deaths in the wrong
// order, therefore finds the rejection within the cycle and continues.
#[test]
fn a_cycle_ends_despite_an_earlier_rejection() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (one, two, seen) = (unique("one"), unique("two"), ch.temp_queue());
    let exchange = ch.temp_exchange("fanout");
    ch.queue_bind(&seen, &exchange, "").ok();
    let first = queue_with_dead_letters(ch, "", Some(&one), Table::new());
    let ttl = || table([("x-message-ttl", 30.into())]);
    ch.queue_declare(&one).scratch().args(ttl()).arg("x-dead-letter-exchange", &exchange).ok();
    ch.queue_declare(&two)
        .scratch()
        .args(ttl())
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", &one)
        .ok();
    ch.queue_bind(&two, &exchange, "").ok();
    ch.put(&first, "m");
    ch.reject(ch.get_soon(&first).tag).send();
    let deaths: Vec<_> = ch.pull_soon(&seen).props.deaths().into_iter().map(summary).collect();
    assert_eq!(deaths, [death_of(&one, "expired", 1), death_of(&first, "rejected", 1)]);
    ch.await_ready(&two, 0);
    conn.heartbeats_within(Duration::from_millis(300));
    assert!(ch.pull(&seen).is_none(), "the cycle continued");
    ch.exchange_delete(&exchange).ok();
}

// behaviour 199
#[test]
fn without_the_dead_letter_exchange_messages_are_dropped() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = queue_with_dead_letters(ch, &unique("missing"), None, Table::new());
    ch.put(&queue, "m");
    ch.reject(ch.get_soon(&queue).tag).send();
    ch.expect_silence();
    assert_eq!(ch.counts(&queue).0, 0);
}

// behaviour 199
#[test]
fn unroutable_dead_letters_use_the_alternate_exchange_or_are_dropped() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (alternate, exchange, target) = (ch.temp_exchange("fanout"), unique("x"), ch.temp_queue());
    ch.exchange_declare(&exchange, "direct").arg("alternate-exchange", &alternate).ok();
    let queue = queue_with_dead_letters(ch, &exchange, Some("unbound"), Table::new());
    ch.put(&queue, "dropped");
    ch.reject(ch.get_soon(&queue).tag).send();
    ch.expect_silence();
    ch.queue_bind(&target, &alternate, "").ok();
    ch.put(&queue, "kept");
    ch.reject(ch.get_soon(&queue).tag).send();
    let kept = ch.pull_soon(&target);
    assert_eq!((&*kept.text(), &*kept.routing_key), ("kept", "unbound"));
    ch.exchange_delete(&exchange).ok();
    ch.exchange_delete(&alternate).ok();
}

// behaviour 200
#[test]
fn purged_and_deleted_messages_are_not_dead_lettered() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
    ch.put(&queue, "purged");
    assert_eq!(ch.queue_purge(&queue).ok().count(), 1);
    for n in 0..200 {
        ch.put(&queue, n.to_string());
    }
    ch.consume(&queue, "t").ok();
    let last = ch.deliveries(200).pop().expect("200 deliveries");
    ch.nack(last.tag).multiple().send();
    ch.await_ready(&target, 200);
    ch.put(&queue, "deleted");
    ch.queue_delete(&queue).ok();
    assert_eq!(ch.pull_all(&target), (0..200).map(|n| n.to_string()).collect::<Vec<_>>());
}

// behaviour 200
#[test]
fn dead_letters_keep_their_order_when_the_queue_is_partly_on_disk() {
    const COUNT: u32 = 6000;
    let Some(broker) = Broker::own_with("[memory]\nmessages_bytes = 8388608\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("target").durable().ok();
    let call = ch.queue_declare("source").durable().arg("x-dead-letter-exchange", "");
    call.arg("x-dead-letter-routing-key", "target").ok();
    for n in 0..COUNT {
        ch.publish("", "source", format!("{n:<4096}")).persistent().send();
    }
    ch.await_ready("source", COUNT);
    ch.consume("source", "t").ok();
    (0..COUNT).for_each(|_| drop(ch.delivery()));
    ch.nack(0).multiple().send();
    ch.await_ready("target", COUNT);
    for n in 0..COUNT {
        assert_eq!(ch.pull_soon("target").text().trim_end(), n.to_string());
    }
}

// behaviours 192, 202
#[test]
fn cc_keys_are_used_without_a_dead_letter_routing_key() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("direct");
    let (by_key, by_cc) = (ch.temp_queue(), ch.temp_queue());
    let (key, cc, bcc) = (unique("key"), unique("cc"), unique("bcc"));
    ch.queue_bind(&by_key, &exchange, &key).ok();
    ch.queue_bind(&by_cc, &exchange, &cc).ok();
    for own_key in [false, true] {
        let queue = queue_with_dead_letters(ch, &exchange, own_key.then_some(&*key), Table::new());
        ch.queue_bind(&queue, "amq.direct", &key).ok();
        ch.publish("amq.direct", &key, "m")
            .header("CC", Value::Array(vec![(&cc).into()]))
            .header("BCC", Value::Array(vec![(&bcc).into()]))
            .send();
        ch.reject(ch.get_soon(&queue).tag).send();
        let dead = ch.pull_soon(&by_key);
        let keys = lookup(dead.props.deaths()[0], "routing-keys").expect("keys").items().to_vec();
        assert_eq!(keys, [Value::from(&key), Value::from(&cc)]);
        if own_key {
            assert_eq!(ch.counts(&by_cc).0, 0);
            assert!(!dead.props.has_header("CC"), "unlike in RabbitMQ 4");
        } else {
            assert!(dead.props.has_header("CC"));
            assert_eq!(ch.pull_soon(&by_cc).text(), "m");
        }
        ch.queue_delete(&queue).ok();
    }
    ch.exchange_delete(&exchange).ok();
}

// behaviour 203: merged as in 3.10; clients encode the count in any integer type
#[test]
fn a_dead_letter_that_is_published_again_is_counted() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
    let counts = [
        Value::I8(5),
        Value::U8(5),
        Value::I16(5),
        Value::U16(5),
        Value::I32(5),
        Value::U32(5),
        Value::I64(5),
    ];
    for count in counts {
        let death = table([
            ("count", count.clone()),
            ("reason", "rejected".into()),
            ("queue", (&queue).into()),
            ("time", Value::Time(1)),
            ("exchange", "".into()),
            ("routing-keys", Value::Array(vec![(&queue).into()])),
        ]);
        ch.publish("", &queue, "m").header("x-death", Value::Array(vec![death.into()])).send();
        ch.nack(ch.get_soon(&queue).tag).send();
        let dead = ch.pull_soon(&target);
        assert_eq!(summary(dead.props.deaths()[0]), death_of(&queue, "rejected", 6), "{count:?}");
        assert_eq!(dead.props.deaths().len(), 1);
    }
}

// behaviour 203: RabbitMQ 3.10 loses such a message
#[test]
fn a_malformed_x_death_header_is_replaced() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    for forged in [Value::from("nonsense"), Value::Array(vec![1.into()]), Value::Array(vec![]), Value::Void] {
        let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
        ch.publish("", &queue, "m").header("x-death", forged).send();
        ch.nack(ch.get_soon(&queue).tag).send();
        let dead = ch.pull_soon(&target);
        let deaths = dead.props.header("x-death").items();
        assert_eq!(summary(deaths[0].fields()), death_of(&queue, "rejected", 1));
    }
}

// behaviours 200, 263: messages of a lost consumer are requeued
#[test]
fn messages_of_a_lost_consumer_are_not_dead_lettered() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = queue_with_dead_letters(ch, "", Some(&target), Table::new());
    let other = conn.channel(2);
    ch.put(&queue, "m");
    other.consume(&queue, "t").ok();
    other.delivery();
    other.close().ok();
    ch.await_ready(&queue, 1);
    assert_eq!(ch.counts(&target).0, 0);
}

// behaviour 192: several targets of a fanout exchange
#[test]
fn dead_letters_reach_all_queues_of_the_exchange() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let exchange = ch.temp_exchange("fanout");
    let targets = [(); 3].map(|()| ch.temp_queue());
    targets.iter().for_each(|target| drop(ch.queue_bind(target, &exchange, "").ok()));
    let queue = queue_with_dead_letters(ch, &exchange, None, table([("x-message-ttl", 20.into())]));
    ch.put(&queue, "m");
    for target in &targets {
        assert_eq!(summary(ch.pull_soon(target).props.deaths()[0]), death_of(&queue, "expired", 1));
    }
    ch.exchange_delete(&exchange).ok();
}

/// Allows fewer copies than two steps of dead-lettering between [`LINKED_QUEUES`] queues would make.
const FEW_COPIES: &str = "[limits]\ndead_letter_copies_max = 20\n";
const LINKED_QUEUES: u64 = 7;

fn bind_queues(ch: Channel<'_>) {
    for index in 0..LINKED_QUEUES {
        let queue = format!("q{index}");
        ch.queue_declare(&queue).durable().ok();
        ch.queue_bind(&queue, "amq.fanout", "").ok();
    }
}

/// Lets the queues dead-letter to each other, for the reason that `definition` causes.
fn dead_letter_to_each_other(broker: &Broker, mut definition: serde_json::Value) {
    definition["dead-letter-exchange"] = "amq.fanout".into();
    let policy = json!({"pattern": "^q", "definition": definition});
    assert_eq!(HttpApi::of(broker).put("/policies/%2F/links", &policy).0, 201);
}

/// Waits for these numbers of dead letters and of undeliverable messages, and checks that no more follow.
fn expect_dead_letters(broker: &Broker, reason: &str, count: u64, undeliverable: u64) {
    let metric = format!("rabbitmq_global_messages_dead_lettered_{reason}_total");
    let counts = || (broker.metric(&metric), broker.metric("warren_undeliverable_total"));
    eventually(&format!("{count} dead letters, of which {undeliverable} are undeliverable"), || {
        Some(counts()).filter(|now| now.0 >= count && now.1 >= undeliverable)
    });
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(counts(), (count, undeliverable), "no more copies than allowed");
}

// behaviour 300
#[test]
fn queues_that_dead_letter_to_each_other_make_a_limited_number_of_copies() {
    let Some(broker) = Broker::own_with(FEW_COPIES) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queues(ch);
    dead_letter_to_each_other(&broker, json!({"message-ttl": 1}));
    ch.put("q0", "m");
    // The message becomes 6 copies. The next step would create 6 * 5.
    expect_dead_letters(&broker, "expired", 1 + 6, 6);
    broker.log_with(&["source_queue", "limits.dead_letter_copies_max"]);
}

#[test]
fn full_queues_that_dead_letter_to_each_other_make_a_limited_number_of_copies() {
    let Some(broker) = Broker::own_with(FEW_COPIES) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queues(ch);
    dead_letter_to_each_other(&broker, json!({"max-length": 0, "overflow": "reject-publish-dlx"}));
    ch.put("q0", "m");
    expect_dead_letters(&broker, "maxlen", 1 + 6, 6);
}

#[test]
fn copies_of_dead_letters_are_counted_across_restarts() {
    let Some(mut broker) = single_node(|| Broker::own_with(FEW_COPIES)) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    bind_queues(ch);
    let delay = ch.queue_declare("delay").durable().arg("x-message-ttl", 1);
    delay.arg("x-dead-letter-exchange", "amq.fanout").ok();
    ch.publish("", "delay", "m").persistent().send();
    (0..LINKED_QUEUES).for_each(|index| ch.await_ready(&format!("q{index}"), 1));
    // The source deletes the message after the targets have stored it. An earlier kill would repeat the dead letter.
    ch.await_ready("delay", 0);
    std::thread::sleep(Duration::from_secs(1));
    broker.kill();
    broker.restart();
    dead_letter_to_each_other(&broker, json!({"message-ttl": 1}));
    expect_dead_letters(&broker, "expired", 7, 7);
}

#[test]
fn one_dead_letter_may_reach_more_queues_than_copies_are_allowed() {
    let Some(broker) = Broker::own_with("[limits]\ndead_letter_copies_max = 2\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("delay").arg("x-message-ttl", 1).arg("x-dead-letter-exchange", "amq.fanout").ok();
    ch.queue_declare("last").ok();
    let queues = ["a", "b", "c", "d"];
    for queue in queues {
        let call = ch.queue_declare(queue).arg("x-message-ttl", 1).arg("x-dead-letter-exchange", "");
        call.arg("x-dead-letter-routing-key", "last").ok();
        ch.queue_bind(queue, "amq.fanout", "").ok();
    }
    ch.put("delay", "m");
    ch.await_ready("last", 4);
    assert_eq!(broker.metric("warren_undeliverable_total"), 0);
}

#[test]
fn rejected_messages_may_be_copied_again() {
    let Some(broker) = Broker::own_with("[limits]\ndead_letter_copies_max = 2\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    // Each rejection sends the message to the audit queue, and after a delay back to the work queue.
    ch.queue_declare("work").arg("x-dead-letter-exchange", "amq.fanout").ok();
    let retry = ch.queue_declare("retry").arg("x-message-ttl", 1).arg("x-dead-letter-exchange", "");
    retry.arg("x-dead-letter-routing-key", "work").ok();
    ch.queue_declare("audit").ok();
    ch.queue_bind("retry", "amq.fanout", "").ok();
    ch.queue_bind("audit", "amq.fanout", "").ok();
    ch.put("work", "m");
    for _ in 0..5 {
        ch.reject(ch.get_soon("work").tag).send();
    }
    ch.await_ready("audit", 5);
    ch.await_ready("work", 1);
}

const FAST_PUBLISHES: u64 = 100_000;

/// Publishes numbered messages to these queues in turn, without a pause. Calls `check` with the number of confirmed ones.
fn publish_fast(conn: &Conn, queues: &[&str], mut check: impl FnMut(u64)) {
    const STEP: usize = 2500;
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    let publishes = (0..FAST_PUBLISHES).zip(queues.iter().cycle());
    let publishes = publishes.map(|(number, queue)| ch.publish("", queue, number.to_string()).bytes());
    let steps: Vec<_> = publishes.collect::<Vec<_>>().chunks(STEP).map(<[_]>::concat).collect();
    let (mut sent, mut confirmed) = (0, 0);
    for bytes in steps {
        conn.raw(&bytes);
        sent += STEP as u64;
        let unconfirmed_max = if sent == FAST_PUBLISHES { 0 } else { 4 * STEP as u64 };
        while confirmed + unconfirmed_max < sent {
            let confirm = ch.confirm();
            assert!(confirm.acked);
            confirmed = if confirm.multiple { confirmed.max(confirm.number) } else { confirmed + 1 };
        }
        check(confirmed);
    }
}

// behaviour 302
#[test]
fn publishers_wait_for_queues_with_many_dead_letters() {
    /// A queue has about 20,000 dead letters in flight. Others were sent before the publisher stopped.
    const WAITING_MAX: u64 = 50_000;
    let Some(broker) = Broker::own() else { return };
    let (conn, other) = (broker.connect(), broker.connect());
    let ch = other.channel(1);
    ch.queue_declare("q").arg("x-max-length", 1).arg("x-dead-letter-exchange", "amq.fanout").ok();
    ch.queue_declare("target").ok();
    ch.queue_bind("target", "amq.fanout", "").ok();
    // Copying a dead letter to many queues takes longer than publishing a message.
    for index in 0..16 {
        let queue = format!("copy{index}");
        ch.queue_declare(&queue).arg("x-max-length", 0).ok();
        ch.queue_bind(&queue, "amq.fanout", "").ok();
    }
    publish_fast(&conn, &["q"], |confirmed| {
        let waiting = confirmed.saturating_sub(ch.counts("target").0.into());
        assert!(waiting < WAITING_MAX, "{waiting} of {confirmed} messages wait");
    });
    ch.await_ready("q", 1);
    ch.consume("target", "t").no_ack().ok();
    for number in 0..FAST_PUBLISHES - 1 {
        assert_eq!(ch.delivery().text(), number.to_string());
    }
}

// behaviour 302
#[test]
fn queues_that_dead_letter_to_each_other_do_not_stop_their_publisher() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let consumer = conn.channel(2);
    for (queue, next) in [("a", "b"), ("b", "a"), ("self", "self")] {
        let call = consumer.queue_declare(queue).arg("x-max-length", 1);
        call.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", next).ok();
    }
    // The publisher also consumes, and cannot acknowledge while it waits.
    consumer.qos(0, 10, false).ok();
    consumer.consume("b", "t").ok();
    publish_fast(&conn, &["a", "b", "self"], |_| {
        while let Event::Method(method) = conn.next_within(2, Duration::ZERO) {
            consumer.ack(method.delivery().tag).send();
        }
    });
}

/// Messages of 1 KiB whose dead letters need many rounds of a shard.
const BACKLOG: u32 = 10_000;

/// Declares the queue `target`, and prepares the declaration of `source`, which dead-letters to it.
fn declare_source(ch: Channel<'_>) -> Call<'_> {
    ch.queue_declare("target").ok();
    ch.queue_declare("source").arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "target")
}

/// Fills `source` and receives all its messages with the consumer `t`.
fn receive_backlog(ch: Channel<'_>) {
    (0..BACKLOG).for_each(|_| ch.put("source", [7; 1024]));
    ch.consume("source", "t").ok();
    (0..BACKLOG).for_each(|_| drop(ch.delivery()));
}

/// Rejects all deliveries and sends `next` in the same write, so that it directly follows the rejection.
fn reject_all_then(ch: Channel<'_>, next: &Call<'_>) {
    ch.conn.raw(&[ch.nack(0).multiple().bytes(), next.bytes()].concat());
}

/// Waits for the deletion of `source`, then checks `target`. A passive declaration would keep the queue.
fn expect_deletion_without_loss(broker: &Broker) {
    let api = HttpApi::of(broker);
    eventually("the queue to be deleted", || (api.get("/queues/%2F/source").0 == 404).then_some(()));
    assert_eq!(broker.connect().channel(1).counts("target").0, BACKLOG);
    assert_eq!(broker.metric("warren_undeliverable_total"), 0);
}

// behaviour 355
#[test]
fn an_auto_delete_queue_is_deleted_after_its_dead_letters_have_arrived() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare_source(ch).auto_delete().ok();
    receive_backlog(ch);
    reject_all_then(ch, &ch.cancel("t"));
    expect_deletion_without_loss(&broker);
}

// behaviour 355
#[test]
fn a_queue_expires_after_its_dead_letters_have_arrived() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare_source(ch).ok();
    receive_backlog(ch);
    // As an argument, such a short time would delete the queue before its consumer has started.
    let api = HttpApi::of(&broker);
    let policy = json!({"pattern": "^source$", "definition": {"expires": 1}});
    assert_eq!(api.put("/policies/%2F/short", &policy).0, 201);
    reject_all_then(ch, &ch.cancel("t"));
    expect_deletion_without_loss(&broker);
}

// behaviour 356
#[test]
fn a_delete_waits_for_dead_letters() {
    for if_empty in [false, true] {
        let Some(broker) = Broker::own() else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        declare_source(ch).ok();
        receive_backlog(ch);
        let delete = ch.queue_delete("source");
        reject_all_then(ch, &if if_empty { delete.if_empty() } else { delete });
        expect_deletion_without_loss(&broker);
    }
}

// behaviour 356
#[test]
fn an_exclusive_queue_is_deleted_after_its_dead_letters_have_arrived() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    declare_source(ch).exclusive().ok();
    receive_backlog(ch);
    ch.nack(0).multiple().send();
    conn.close();
    expect_deletion_without_loss(&broker);
}
