//! Delayed retry: requeued messages wait before the next delivery, longer each time.

use std::time::{Duration, Instant};

use crate::support::wire::*;

/// Tolerance, because both clocks are read in milliseconds.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(2);

const HOUR_MS: u64 = 3_600_000;
/// More than the real time that passes during a test, because it counts in addition to the skipped time.
const MARGIN_MS: u64 = 60_000;

fn hours(count: i32) -> i32 {
    count * 3_600_000
}

fn declare_queue(ch: Channel<'_>, arguments: &[(&str, Value)]) -> String {
    let queue = unique("retry");
    let pairs = arguments.iter().map(|(key, value)| ((*key).to_owned(), value.clone()));
    ch.queue_declare(&queue).durable().args(pairs.collect()).ok();
    queue
}

fn declare_linear(ch: Channel<'_>, kind: &str, min_ms: i32, max_ms: i32) -> String {
    let pairs = [
        ("x-delayed-retry-type", kind.into()),
        ("x-delayed-retry-min", min_ms.into()),
        ("x-delayed-retry-max", max_ms.into()),
    ];
    declare_queue(ch, &pairs)
}

/// Returns the delivery count of a message, 0 without one.
fn delivery_count(delivery: &Delivery) -> i64 {
    let props = &delivery.props;
    if props.has_header("x-delivery-count") { props.header("x-delivery-count").int() } else { 0 }
}

/// Rejects a message after each delivery, and skips the time until just before and just after each retry.
fn assert_delays(broker: &Broker, ch: Channel<'_>, queue: &str, delays_h: &[u64]) {
    ch.consume(queue, "t").ok();
    ch.put(queue, "m");
    let mut delivery = ch.delivery();
    for (count, delay_h) in (1..).zip(delays_h) {
        ch.reject(delivery.tag).requeue().send();
        assert_eq!(ch.counts(queue).0, 0);
        broker.advance(delay_h * HOUR_MS - MARGIN_MS);
        ch.expect_silence();
        broker.advance(MARGIN_MS);
        delivery = ch.delivery();
        assert_eq!((delivery_count(&delivery), delivery.redelivered), (count, true));
    }
}

#[test]
fn a_retry_is_neither_early_nor_late() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_linear(ch, "all", 100, 100);
    ch.consume(&queue, "t").ok();
    ch.put(&queue, "m");
    let (tag, start) = (ch.delivery().tag, Instant::now());
    ch.reject(tag).requeue().send();
    ch.delivery();
    let (arrived, due) = (start.elapsed(), Duration::from_millis(100));
    assert!(arrived + CLOCK_TOLERANCE >= due, "early: after {arrived:?}");
    assert_punctual(arrived.saturating_sub(due));
    ch.queue_delete(&queue).ok();
}

#[test]
fn delays_grow_linearly_up_to_the_maximum() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = declare_linear(ch, "all", hours(2), hours(5));
    assert_delays(&broker, ch, &queue, &[2, 4, 5, 5]);
}

#[test]
fn delays_grow_by_the_multiplier() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = declare_queue(
        ch,
        &[
            ("x-delayed-retry-type", "failed".into()),
            ("x-delayed-retry-min", hours(2).into()),
            ("x-delayed-retry-max", hours(10).into()),
            ("x-delayed-retry-multiplier", Value::F64(2.5)),
        ],
    );
    assert_delays(&broker, ch, &queue, &[2, 5, 10]);
}

#[test]
fn jitter_spreads_retries() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = declare_queue(
        ch,
        &[
            ("x-delayed-retry-type", "all".into()),
            ("x-delayed-retry-min", hours(4).into()),
            ("x-delayed-retry-jitter", 50.into()),
        ],
    );
    for n in 0..100 {
        ch.put(&queue, n.to_string());
    }
    ch.consume(&queue, "t").ok();
    let last = ch.deliveries(100).pop().expect("100 deliveries");
    ch.cancel("t").ok();
    ch.nack(last.tag).multiple().requeue().send();
    assert_eq!(ch.counts(&queue).0, 0);
    let ready = [2 * HOUR_MS - MARGIN_MS, HOUR_MS, 2 * HOUR_MS, HOUR_MS + MARGIN_MS].map(|step_ms| {
        broker.advance(step_ms);
        ch.counts(&queue).0
    });
    assert!(matches!(ready, [0, 1..50, 50..100, 100]), "ready after 2, 3, 5 and 6 hours: {ready:?}");
}

#[test]
fn the_retry_type_selects_which_messages_are_delayed() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for (kind, failed, returned) in [
        ("failed", true, false),
        ("returned", false, true),
        ("disabled", false, false),
        ("other", false, false),
    ] {
        let queue = declare_linear(ch, kind, 60_000, 60_000);
        for (is_reject, waits) in [(true, failed), (false, returned)] {
            ch.put(&queue, "m");
            let tag = ch.get_soon(&queue).tag;
            let settle = if is_reject { ch.reject(tag) } else { ch.nack(tag) };
            settle.requeue().send();
            assert_eq!(ch.counts(&queue).0, u32::from(!waits), "{kind}, reject {is_reject}");
            assert_eq!(ch.queue_purge(&queue).ok().count(), 1);
        }
        ch.put(&queue, "m");
        ch.get_soon(&queue);
        ch.recover(true).ok();
        assert_eq!(ch.counts(&queue).0, u32::from(!returned), "{kind}, recover");
        assert_eq!(ch.queue_purge(&queue).ok().count(), 1);
        ch.put(&queue, "m");
        ch.get_soon(&queue);
        ch.close().ok();
        ch.open().ok();
        assert_eq!(ch.counts(&queue).0, u32::from(!failed), "{kind}, the channel closed");
        ch.queue_delete(&queue).ok();
    }
}

#[test]
fn delayed_messages_are_not_ready_and_do_not_block_others() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_linear(ch, "all", 300, 300);
    ch.put(&queue, "waits");
    let tag = ch.get_soon(&queue).tag;
    ch.reject(tag).requeue().send();
    ch.put(&queue, "passes");
    ch.await_ready(&queue, 1);
    let passes = ch.get(&queue).expect("a ready message");
    assert_eq!((passes.text().as_str(), passes.left), ("passes", 0));
    assert!(ch.get(&queue).is_none());
    ch.queue_delete(&queue).if_empty().expect_close(406, (50, 40), "PRECONDITION_FAILED - queue...");
    ch.open().ok();
    let arrived = ch.get_soon(&queue);
    assert!(arrived.redelivered);
    ch.queue_delete(&queue).ok();
}

#[test]
fn retries_end_at_the_delivery_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = declare_queue(
        ch,
        &[
            ("x-delayed-retry-type", "all".into()),
            ("x-delayed-retry-min", 50.into()),
            ("x-delivery-limit", 2.into()),
            ("x-dead-letter-exchange", "".into()),
            ("x-dead-letter-routing-key", (&target).into()),
        ],
    );
    ch.put(&queue, "poison");
    ch.consume(&queue, "t").ok();
    for count in 0..=2 {
        let delivery = ch.delivery();
        assert_eq!(delivery_count(&delivery), count);
        ch.reject(delivery.tag).requeue().send();
    }
    let dead = ch.pull_soon(&target);
    assert_eq!(lookup(dead.props.deaths()[0], "reason").map(Value::text), Some("delivery_limit"));
    ch.expect_silence();
    ch.queue_delete(&queue).ok();
}

#[test]
fn messages_expire_at_the_end_of_the_delay() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = declare_queue(
        ch,
        &[
            ("x-delayed-retry-type", "all".into()),
            ("x-delayed-retry-min", 300.into()),
            ("x-dead-letter-exchange", "".into()),
            ("x-dead-letter-routing-key", (&target).into()),
        ],
    );
    ch.publish("", &queue, "m").expiration("100").send();
    let tag = ch.get_soon(&queue).tag;
    let start = Instant::now();
    ch.reject(tag).requeue().send();
    assert_eq!(ch.pull_soon(&target).text(), "m");
    assert!(start.elapsed() + CLOCK_TOLERANCE >= Duration::from_millis(300));
    assert_eq!(ch.counts(&queue).0, 0);
    ch.queue_delete(&queue).ok();
}

#[test]
fn quorum_queues_support_it_and_arguments_are_validated() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_queue(
        ch,
        &[
            ("x-queue-type", "quorum".into()),
            ("x-delayed-retry-type", "all".into()),
            ("x-delayed-retry-min", 60_000.into()),
        ],
    );
    ch.put(&queue, "m");
    let tag = ch.get_soon(&queue).tag;
    ch.nack(tag).requeue().send();
    assert_eq!(ch.counts(&queue).0, 0);
    ch.queue_delete(&queue).ok();
    for (name, value, reason) in [
        (
            "x-delayed-retry-multiplier",
            Value::I32(1),
            "expected a number above 1, up to 1000000, got the integer '1'",
        ),
        (
            "x-delayed-retry-jitter",
            Value::I32(101),
            "expected an integer from 0 to 100, got the integer '101'",
        ),
    ] {
        let text =
            format!("PRECONDITION_FAILED - invalid arg '{name}' for queue 'new' in vhost '/': {reason}");
        ch.queue_declare("new").arg(name, value).expect_close(406, (50, 10), &text);
        ch.open().ok();
    }
}

mod measurements {
    use super::*;

    #[test]
    fn delays_survive_a_kill() {
        let Some(mut broker) = Broker::own() else { return };
        let (queue, start) = {
            let conn = broker.connect();
            let ch = conn.channel(1);
            let queue = declare_linear(ch, "all", 3000, 3000);
            ch.confirm_select().ok();
            ch.publish("", &queue, "waits").persistent().send();
            ch.confirms(1, 1);
            let tag = ch.get_soon(&queue).tag;
            let start = Instant::now();
            ch.reject(tag).requeue().send();
            ch.sync();
            // The log is written in order, so this confirm proves that the requeue is on disk.
            ch.publish("", &queue, "behind").persistent().send();
            ch.confirms(2, 2);
            (queue, start)
        };
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        assert_eq!(ch.counts(&queue).0, 1, "one message is delayed");
        ch.consume(&queue, "t").no_ack().ok();
        assert_eq!(ch.delivery().text(), "behind");
        let arrived = ch.delivery();
        assert_eq!(
            (arrived.text().as_str(), delivery_count(&arrived), arrived.redelivered),
            ("waits", 1, true)
        );
        let due = Duration::from_millis(3000);
        assert!(
            start.elapsed() + CLOCK_TOLERANCE >= due && start.elapsed() < due + Duration::from_millis(300),
            "{:?}",
            start.elapsed()
        );
        ch.queue_delete(&queue).ok();
    }
}
