//! Exchanges of type `x-delayed-message`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::broker::Broker;
use crate::support::wire::*;

/// Tolerance, because both clocks are read in milliseconds.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(2);

const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

/// Declares an auto-delete exchange with delays.
fn declare_delayed(ch: Channel<'_>, inner: &str) -> String {
    let name = unique("delayed");
    ch.exchange_declare(&name, "x-delayed-message").auto_delete().arg("x-delayed-type", inner).ok();
    name
}

/// Declares a delayed direct exchange and a queue bound with `k`.
fn declare_direct(ch: Channel<'_>) -> (String, String) {
    let (exchange, queue) = (declare_delayed(ch, "direct"), ch.temp_queue());
    ch.queue_bind(&queue, &exchange, "k").ok();
    (exchange, queue)
}

#[test]
fn each_message_arrives_when_its_delay_ends() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    ch.consume(&queue, &exchange).no_ack().ok();
    let start = Instant::now();
    let delays_ms = [900, 300, 600, 0, 150];
    for delay_ms in delays_ms {
        ch.publish(&exchange, "k", delay_ms.to_string()).header("x-delay", delay_ms).send();
    }
    for expected in [0, 150, 300, 600, 900] {
        let text = ch.delivery().text();
        let (elapsed, due) = (start.elapsed(), Duration::from_millis(expected));
        assert_eq!(text, expected.to_string());
        assert!(elapsed + CLOCK_TOLERANCE >= due, "{expected} is early, after {elapsed:?}");
        assert_punctual(elapsed.saturating_sub(due));
    }
}

#[test]
fn the_delay_can_have_any_numeric_type() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    ch.consume(&queue, "t").no_ack().ok();
    for (text, delay) in [
        ("negative", Value::I32(-5000)),
        ("zero", Value::I64(0)),
        ("no number", Value::from("soon")),
        ("bool", Value::Bool(true)),
    ] {
        ch.publish(&exchange, "k", text).header("x-delay", delay).send();
        assert_eq!(ch.delivery().text(), text);
    }
    ch.publish(&exchange, "k", "none").send();
    assert_eq!(ch.delivery().text(), "none");
    for delay in [
        Value::I64(150),
        Value::I32(150),
        Value::U32(150),
        Value::I16(150),
        Value::U8(150),
        Value::F64(150.9),
        Value::from("150"),
    ] {
        let start = Instant::now();
        ch.publish(&exchange, "k", format!("{delay:?}")).header("x-delay", delay.clone()).send();
        let delivery = ch.delivery();
        assert!(start.elapsed() + CLOCK_TOLERANCE >= Duration::from_millis(150), "{delay:?}");
        assert_eq!(
            (delivery.text(), delivery.props.header("x-delay")),
            (format!("{delay:?}"), &Value::I64(-150))
        );
    }
}

#[test]
fn messages_with_the_same_delay_keep_their_order() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    ch.consume(&queue, "t").no_ack().ok();
    let burst: Vec<u8> = (0..2000)
        .flat_map(|n| ch.publish(&exchange, "k", n.to_string()).header("x-delay", 200).bytes())
        .collect();
    conn.raw(&burst);
    assert_eq!(ch.texts(2000), (0..2000).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[test]
fn delayed_messages_keep_their_properties() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    let props = Props {
        content_type: Some("text/plain".to_owned()),
        headers: Some(table([("mine", 7.into()), ("x-delay", 100.into()), ("behind", "b".into())])),
        delivery_mode: Some(1),
        priority: Some(3),
        correlation_id: Some("c".to_owned()),
        reply_to: Some("r".to_owned()),
        message_id: Some("m".to_owned()),
        timestamp: Some(9),
        kind: Some("k".to_owned()),
        user_id: Some("guest".to_owned()),
        app_id: Some("a".to_owned()),
        ..Props::default()
    };
    ch.publish(&exchange, "k", "body").props(props.clone()).send();
    let delivery = ch.pull_soon(&queue);
    let headers = table([("mine", 7.into()), ("x-delay", Value::I64(-100)), ("behind", "b".into())]);
    assert_eq!(delivery.props, Props { headers: Some(headers), ..props });
    assert_eq!(
        (delivery.text(), delivery.exchange, delivery.routing_key),
        ("body".into(), exchange, "k".into())
    );
    assert!(!delivery.redelivered);
}

#[test]
fn the_ttl_starts_when_the_delay_ends() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    ch.publish(&exchange, "k", "short").header("x-delay", 200).expiration("150").send();
    ch.publish(&exchange, "k", "long").header("x-delay", 200).expiration("60000").send();
    ch.await_ready(&queue, 2);
    ch.await_ready(&queue, 1);
    let delivery = ch.pull_soon(&queue);
    assert_eq!((delivery.text().as_str(), delivery.props.expiration.as_deref()), ("long", Some("60000")));
}

#[test]
fn messages_are_routed_by_the_bindings_at_the_end_of_the_delay() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, early, late) = (declare_delayed(ch, "topic"), ch.temp_queue(), ch.temp_queue());
    ch.queue_bind(&early, &exchange, "a.*").ok();
    ch.publish(&exchange, "a.b", "m").header("x-delay", 300).send();
    ch.publish(&exchange, "other", "lost").header("x-delay", 100).send();
    ch.queue_bind(&late, &exchange, "#.b").ok();
    ch.queue_unbind(&early, &exchange, "a.*").ok();
    assert_eq!(ch.pull_soon(&late).text(), "m");
    assert_eq!((ch.counts(&early).0, ch.counts(&late).0), (0, 0));

    let (headers, queue) = (declare_delayed(ch, "headers"), ch.temp_queue());
    ch.queue_bind(&queue, &headers, "").arg("x-match", "all").arg("kind", "tea").ok();
    ch.publish(&headers, "", "no").header("x-delay", 50).header("kind", "mud").send();
    ch.publish(&headers, "", "yes").header("x-delay", 100).header("kind", "tea").send();
    assert_eq!(ch.pull_soon(&queue).text(), "yes");

    let hash = unique("delayed");
    ch.exchange_declare(&hash, "x-delayed-message")
        .auto_delete()
        .args(table([("x-delayed-type", "x-consistent-hash".into()), ("hash-header", "h".into())]))
        .ok();
    let queues = [ch.temp_queue(), ch.temp_queue()];
    queues.iter().for_each(|queue| drop(ch.queue_bind(queue, &hash, "1").ok()));
    for n in 0..20 {
        ch.publish(&hash, "same", "m").header("x-delay", 50).header("h", &n.to_string()).send();
    }
    eventually("all to be routed", || {
        let counts = queues.each_ref().map(|queue| ch.counts(queue).0);
        (counts[0] + counts[1] == 20).then(|| assert!(counts[0] > 0 && counts[1] > 0, "{counts:?}"))
    });
}

#[test]
fn cc_and_bcc_are_used_at_the_end_of_the_delay() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, main) = declare_direct(ch);
    let (copy, blind) = (ch.temp_queue(), ch.temp_queue());
    ch.queue_bind(&copy, &exchange, "cc").ok();
    ch.queue_bind(&blind, &exchange, "bcc").ok();
    ch.publish(&exchange, "k", "m")
        .header("CC", vec![Value::from("cc")])
        .header("BCC", vec![Value::from("bcc")])
        .header("x-delay", 100)
        .send();
    for queue in [&main, &copy, &blind] {
        let delivery = ch.pull_soon(queue);
        assert!(delivery.props.has_header("CC") && !delivery.props.has_header("BCC"));
        assert_eq!(delivery.routing_key, "k");
    }
}

#[test]
fn mandatory_messages_are_returned_at_once() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    ch.confirm_select().ok();
    ch.publish(&exchange, "unbound", "back").header("x-delay", 100).mandatory().send();
    let back = ch.method().is((60, 50)).delivery();
    assert_eq!((back.text(), &back.reply), ("back".to_owned(), &(312, "NO_ROUTE".to_owned())));
    assert_eq!(back.props.header("x-delay"), &Value::I32(100));
    assert!(ch.confirm().acked);
    ch.publish(&exchange, "k", "kept").header("x-delay", 100).mandatory().send();
    assert!(ch.confirm().acked);
    assert_eq!(ch.pull_soon(&queue).text(), "kept");
    // The returned message is not delayed, although it could be routed now.
    ch.queue_bind(&queue, &exchange, "unbound").ok();
    ch.expect_silence();
    assert_eq!(ch.counts(&queue).0, 0);
}

#[test]
fn unroutable_messages_reach_the_alternate_exchange_after_the_delay() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, alternate, queue) = (unique("delayed"), ch.temp_exchange("fanout"), ch.temp_queue());
    ch.queue_bind(&queue, &alternate, "").ok();
    ch.exchange_declare(&exchange, "x-delayed-message")
        .args(table([("x-delayed-type", "direct".into()), ("alternate-exchange", (&alternate).into())]))
        .ok();
    let start = Instant::now();
    ch.publish(&exchange, "unbound", "m").header("x-delay", 150).mandatory().send();
    assert_eq!(ch.pull_soon(&queue).text(), "m");
    assert!(start.elapsed() + CLOCK_TOLERANCE >= Duration::from_millis(150), "not before the delay ends");
    ch.exchange_delete(&exchange).ok();
    ch.exchange_delete(&alternate).ok();
    ch.expect_silence();
}

#[test]
fn messages_from_other_exchanges_and_dead_letters_are_delayed_once() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    let front = ch.temp_exchange("fanout");
    ch.exchange_bind(&exchange, &front, "").ok();
    let start = Instant::now();
    ch.publish(&front, "k", "m").header("x-delay", 150).send();
    let delivery = ch.pull_soon(&queue);
    assert!(start.elapsed() + CLOCK_TOLERANCE >= Duration::from_millis(150));
    assert_eq!(
        (delivery.exchange.as_str(), delivery.props.header("x-delay")),
        (front.as_str(), &Value::I64(-150))
    );
    ch.exchange_delete(&front).ok();

    let source = unique("q");
    ch.queue_declare(&source)
        .scratch()
        .args(table([
            ("x-dead-letter-exchange", (&exchange).into()),
            ("x-dead-letter-routing-key", "k".into()),
            ("x-message-ttl", 0.into()),
        ]))
        .ok();
    let start = Instant::now();
    ch.publish("", &source, "dead").header("x-delay", 150).send();
    let delivery = ch.pull_soon(&queue);
    assert!(start.elapsed() + CLOCK_TOLERANCE >= Duration::from_millis(150));
    assert_eq!(
        (delivery.text().as_str(), delivery.props.deaths().len()),
        ("dead", 1),
        "the delay adds no x-death entry"
    );
    assert_eq!(delivery.exchange, exchange);
}

#[test]
fn deleting_the_exchange_drops_delayed_messages() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, queue) = declare_direct(ch);
    ch.confirm_select().ok();
    ch.publish(&exchange, "k", "gone").header("x-delay", 200).send();
    ch.confirms(1, 1);
    ch.exchange_delete(&exchange).ok();
    ch.exchange_declare(&exchange, "x-delayed-message").auto_delete().arg("x-delayed-type", "direct").ok();
    ch.queue_bind(&queue, &exchange, "k").ok();
    ch.publish(&exchange, "k", "new").header("x-delay", 400).send();
    assert_eq!(ch.pull_soon(&queue).text(), "new");
}

#[test]
fn the_queue_of_delayed_messages_is_hidden() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, _queue) = declare_direct(ch);
    ch.publish(&exchange, "k", "m").header("x-delay", 60_000).send();
    ch.queue_declare(&exchange).passive().expect_close(404, (50, 10), "NOT_FOUND - no queue...");
    ch.open().ok();
    ch.consume(&exchange, "t").expect_close(404, (60, 20), "NOT_FOUND - no queue...");
    ch.open().ok();
    ch.queue_declare(&exchange).scratch().ok();
    assert_eq!(ch.counts(&exchange), (0, 0), "a queue with the same name is independent");
}

#[test]
fn the_delayed_type_must_be_another_existing_type() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let expect_error = |call: fn(&str, Channel<'_>), text: &str| {
        call(text, ch);
        ch.open().ok();
    };
    let none = "PRECONDITION_FAILED - Invalid argument, 'x-delayed-type' must be an existing exchange type";
    expect_error(
        |text, ch| ch.exchange_declare("x", "x-delayed-message").expect_close(406, (40, 10), text),
        none,
    );
    let number = |text: &str, ch: Channel<'_>| {
        ch.exchange_declare("x", "x-delayed-message").arg("x-delayed-type", 1).expect_close(
            406,
            (40, 10),
            text,
        );
    };
    expect_error(number, none);
    let itself = |text: &str, ch: Channel<'_>| {
        let declare =
            ch.exchange_declare("x", "x-delayed-message").arg("x-delayed-type", "x-delayed-message");
        declare.expect_close(406, (40, 10), text);
    };
    let text =
        "PRECONDITION_FAILED - Invalid argument, 'x-delayed-message' can't be used for 'x-delayed-type'";
    expect_error(itself, text);
    let unknown = |text: &str, ch: Channel<'_>| {
        ch.exchange_declare("x", "x-delayed-message").arg("x-delayed-type", "nox").expect_close(
            406,
            (40, 10),
            text,
        );
    };
    expect_error(unknown, "PRECONDITION_FAILED - unknown exchange type 'nox'");
}

/// Publishes messages with these delays and one with a delay of years, and waits for the confirms.
fn publish_delays(ch: Channel<'_>, exchange: &str, delays_ms: &[i32]) {
    ch.confirm_select().ok();
    for delay_ms in delays_ms {
        // Transient messages are on disk too while they are delayed.
        ch.publish(exchange, "k", delay_ms.to_string()).header("x-delay", *delay_ms).send();
    }
    ch.publish(exchange, "k", "years").persistent().header("x-delay", Value::I64(20 * YEAR_MS)).send();
    assert!(ch.confirms(1, delays_ms.len() as u64 + 1).iter().all(|acked| *acked));
}

#[test]
fn a_hundred_thousand_delayed_messages_survive_a_kill() {
    let Some(mut broker) = single_node(|| {
        Broker::own_with(
            "[memory]\nmessages_bytes = 16_777_216\n[storage]\nsegment_bytes = 4_194_304\nlog_bytes_max = 33_554_432\n",
        )
    }) else {
        return;
    };
    let (exchange, queue) = (unique("delayed"), unique("q"));
    let count = 100_000_u64;
    {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.exchange_declare(&exchange, "x-delayed-message").durable().arg("x-delayed-type", "direct").ok();
        ch.queue_declare(&queue).durable().ok();
        ch.queue_bind(&queue, &exchange, "k").ok();
        ch.confirm_select().ok();
        let body = [b'.'; 400];
        for chunk in 0..count / 1000 {
            let burst: Vec<u8> = (chunk * 1000..(chunk + 1) * 1000)
                .flat_map(|n| {
                    let delay_ms = i32::try_from(3000 + n * 7919 % 3000).expect("a few seconds");
                    let text = [n.to_string().as_bytes(), &body].concat();
                    ch.publish(&exchange, "k", text).persistent().header("x-delay", delay_ms).bytes()
                })
                .collect();
            conn.raw(&burst);
            ch.confirms(chunk * 1000 + 1, (chunk + 1) * 1000);
        }
    }
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.qos(0, 5000, false).ok();
    ch.consume(&queue, "t").ok();
    // A message that was being routed when the broker was killed may arrive twice.
    let mut missing: BTreeSet<u64> = (0..count).collect();
    for place in 1.. {
        let delivery = ch.delivery();
        missing.remove(&delivery.text().trim_end_matches('.').parse().expect("a number"));
        if missing.is_empty() {
            break;
        }
        if place % 1000 == 0 {
            ch.ack(delivery.tag).multiple().send();
        }
    }
}

#[test]
fn messages_that_may_have_left_before_a_crash_are_marked_as_redelivered() {
    for is_crash in [true, false] {
        let Some(mut broker) = single_node(Broker::own) else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.exchange_declare("later", "x-delayed-message").durable().arg("x-delayed-type", "fanout").ok();
        for queue in ["consumed", "fetched"] {
            ch.queue_declare(queue).durable().ok();
            ch.queue_bind(queue, "later", "").ok();
        }
        ch.confirm_select().ok();
        for delay_ms in [2000, 2000, 6000] {
            ch.publish("later", "", "m").header("x-delay", delay_ms).persistent().send();
        }
        assert_eq!(ch.confirms(1, 3), [true; 3]);
        if is_crash {
            broker.kill();
        } else {
            broker.terminate();
            drop(conn);
            assert!(broker.await_end());
        }
        std::thread::sleep(Duration::from_secs(2));
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.consume("consumed", "c").no_ack().ok();
        assert_eq!([(); 3].map(|()| ch.delivery().redelivered), [is_crash, is_crash, false]);
        assert_eq!(ch.pull_soon("fetched").redelivered, is_crash);
    }
}

#[test]
fn delayed_messages_that_a_full_queue_refuses_are_counted() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let exchange = declare_delayed(ch, "fanout");
    ch.queue_declare("full").arg("x-max-length", 1).arg("x-overflow", "reject-publish").ok();
    ch.queue_bind("full", &exchange, "").ok();
    (0..4).for_each(|_| ch.publish(&exchange, "", "m").header("x-delay", 10).send());
    broker.await_metric("warren_undeliverable_total", 3);
    assert_eq!(broker.metric("warren_undeliverable_dropped_total"), 0);
    ch.await_ready("full", 1);
}

mod measurements {
    use super::*;

    #[test]
    fn delays_survive_a_kill_and_end_in_time() {
        let Some(mut broker) = Broker::own() else { return };
        let (exchange, queue) = (unique("delayed"), unique("q"));
        let start = {
            let conn = broker.connect();
            let ch = conn.channel(1);
            ch.exchange_declare(&exchange, "x-delayed-message")
                .durable()
                .arg("x-delayed-type", "direct")
                .ok();
            ch.queue_declare(&queue).durable().ok();
            ch.queue_bind(&queue, &exchange, "k").ok();
            let start = Instant::now();
            publish_delays(ch, &exchange, &[4000, 1, 3000]);
            assert_eq!(ch.pull_soon(&queue).text(), "1");
            // The delivery is written to disk within 5 ms. After an earlier kill the message would be delivered
            // again.
            std::thread::sleep(Duration::from_millis(200));
            start
        };
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.consume(&queue, "t").no_ack().ok();
        for delay_ms in [3000, 4000] {
            assert_eq!(ch.delivery().text(), delay_ms.to_string());
            let (elapsed, due) = (start.elapsed(), Duration::from_millis(delay_ms));
            assert!(elapsed + CLOCK_TOLERANCE >= due, "{delay_ms} is early, after {elapsed:?}");
            assert_punctual(elapsed.saturating_sub(due));
        }
        ch.expect_silence();
        // A clean stop, with a delay that ends while the broker is down.
        ch.cancel("t").ok();
        ch.publish(&exchange, "k", "due during the stop").persistent().header("x-delay", 500).send();
        ch.sync();
        drop(conn);
        broker.terminate();
        assert!(broker.await_end());
        std::thread::sleep(Duration::from_millis(500));
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        assert_eq!(ch.pull_soon(&queue).text(), "due during the stop");
        ch.exchange_delete(&exchange).ok();
    }

    /// The memory for messages holds a tenth of them. If each due message needed a read of its neighbours, the
    /// broker would read several gigabytes, and the last messages would be many seconds late.
    #[test]
    fn waiting_messages_are_read_from_disk_in_the_order_of_their_due_times() {
        const COUNT: u32 = 60_000;
        let Some(broker) = Broker::own_with("[memory]\nmessages_bytes = 1048576\n[node]\nshards = 1\n")
        else {
            return;
        };
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.exchange_declare("delayed", "x-delayed-message").arg("x-delayed-type", "direct").ok();
        ch.queue_declare("due").ok();
        ch.queue_bind("due", "delayed", "due").ok();
        let wait = ch.queue_declare("wait").arg("x-dead-letter-exchange", "");
        wait.arg("x-dead-letter-routing-key", "due").ok();
        let start = Instant::now();
        for first in (0..COUNT).step_by(1000) {
            let publishes = (first..first + 1000).map(|n| {
                let elapsed_ms = u32::try_from(start.elapsed().as_millis()).expect("a few seconds");
                let delay_ms = (6000 + n * 7919 % 3000).saturating_sub(elapsed_ms);
                match n % 2 {
                    0 => ch.publish("delayed", "due", n.to_string()).header("x-delay", Value::U32(delay_ms)),
                    _ => ch.publish("", "wait", n.to_string()).expiration(&delay_ms.to_string()),
                }
            });
            conn.raw(&publishes.flat_map(|publish| publish.bytes()).collect::<Vec<_>>());
        }
        ch.sync();
        let before = broker.read_bytes();
        ch.consume("due", "t").no_ack().ok();
        let mut seen = vec![false; COUNT as usize];
        ch.texts(COUNT as usize)
            .iter()
            .for_each(|text| seen[text.parse::<usize>().expect("a number")] = true);
        assert!(seen.iter().all(|seen| *seen), "every message must arrive");
        let megabytes = (broker.read_bytes() - before) >> 20;
        assert!(megabytes < 300, "read {megabytes} MB for 10 MB of messages");
    }
}
