//! Consumer timeout: unacknowledged messages are requeued and the consumer is cancelled or its channel closed
//! (behaviour 162).

use std::time::{Duration, Instant};

use crate::support::wire::*;

/// Tolerance, because both clocks are read in milliseconds.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(2);

fn queue_with_timeout(ch: Channel<'_>, timeout_ms: i32) -> String {
    let queue = unique("timeout");
    ch.queue_declare(&queue)
        .durable()
        .arg("x-queue-type", "quorum")
        .arg("x-consumer-timeout", timeout_ms)
        .ok();
    queue
}

/// Expects Basic.Cancel as the next event; returns the consumer tag.
fn expect_cancel(ch: Channel<'_>) -> String {
    ch.method().is((60, 30)).short()
}

fn timeout_text(timeout_ms: u64) -> String {
    format!(
        "PRECONDITION_FAILED - delivery acknowledgement on channel 1 timed out. Timeout value used: {timeout_ms} ms. \
         This timeout value can be configured, see consumers doc guide to learn more"
    )
}

#[test]
fn a_timeout_cancels_the_consumer_and_requeues_its_messages_in_order() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 300);
    for text in ["a", "b", "c", "d"] {
        ch.put(&queue, text);
    }
    ch.qos(0, 3, false).ok();
    ch.consume(&queue, "slow").ok();
    let held = ch.deliveries(3);
    ch.ack(held[1].tag).send();
    assert_eq!(ch.delivery().text(), "d");
    assert_eq!(expect_cancel(ch), "slow");
    assert_eq!(ch.counts(&queue), (3, 0), "the channel stays open");
    let requeued: Vec<_> = (0..3).map(|_| ch.pull_soon(&queue)).collect();
    let messages: Vec<_> = requeued.iter().map(|message| (message.text(), message.redelivered)).collect();
    assert_eq!(messages, ["a", "c", "d"].map(|text| (text.to_owned(), true)));
    ch.consume(&queue, "slow").ok();
    ch.put(&queue, "e");
    assert_eq!(ch.delivery().text(), "e", "tag and prefetch can be used again");
}

#[test]
fn a_timeout_is_noticed_in_time_and_never_early() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 2000);
    ch.consume(&queue, "t").ok();
    ch.put(&queue, "first");
    let first = ch.delivery();
    std::thread::sleep(Duration::from_millis(250));
    ch.put(&queue, "second");
    ch.ack(first.tag).send();
    let sent = Instant::now();
    ch.delivery();
    assert_eq!(expect_cancel(ch), "t");
    let (elapsed, due) = (sent.elapsed(), Duration::from_millis(2000));
    assert!(elapsed + CLOCK_TOLERANCE >= due, "early: after {elapsed:?}");
    assert_punctual(elapsed.saturating_sub(due));
}

#[test]
fn consumers_that_acknowledge_in_time_are_not_cancelled() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 300_000);
    ch.consume(&queue, "t").ok();
    for n in 0..8 {
        ch.put(&queue, n.to_string());
        let delivery = ch.delivery();
        broker.advance(100_000);
        ch.ack(delivery.tag).send();
    }
    ch.expect_silence();
    assert_eq!(ch.counts(&queue), (0, 1));
}

#[test]
fn a_timeout_counts_from_the_oldest_unacknowledged_delivery() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 3_600_000);
    ch.consume(&queue, "t").ok();
    let held = ["acknowledged", "oldest", "newest"].map(|text| {
        broker.advance(1_000_000);
        ch.put(&queue, text);
        ch.delivery()
    });
    ch.ack(held[0].tag).send();
    ch.sync();
    broker.advance(2_540_000);
    ch.expect_silence();
    broker.advance(60_000);
    assert_eq!(expect_cancel(ch), "t");
}

#[test]
fn a_late_acknowledgement_is_ignored_once() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 200);
    ch.put(&queue, "a");
    ch.put(&queue, "b");
    ch.consume(&queue, "t").ok();
    let held = ch.deliveries(2);
    assert_eq!(expect_cancel(ch), "t");
    let other = ch.get_soon(&queue);
    assert_eq!(other.text(), "a");
    ch.ack(held[0].tag).send();
    ch.nack(held[1].tag).requeue().send();
    ch.sync();
    assert_eq!(ch.counts(&queue).0, 1);
    ch.nack(other.tag).requeue().send();
    ch.await_ready(&queue, 2);
    ch.ack(held[0].tag).expect_close(
        406,
        (60, 80),
        &format!("PRECONDITION_FAILED - unknown delivery tag {}", held[0].tag),
    );
}

#[test]
fn a_commit_with_a_late_acknowledgement_is_refused() {
    let conn = Conn::open();
    let (slow, fast) = (conn.channel(1), conn.channel(2));
    let (jobs, results) = (queue_with_timeout(slow, 60_000), fast.temp_queue());
    fast.put(&jobs, "job");
    slow.tx_select().ok();
    slow.consume(&jobs, "t").arg("x-consumer-timeout", 200).ok();
    let late = slow.delivery();
    assert_eq!(expect_cancel(slow), "t");
    fast.tx_select().ok();
    fast.ack(fast.get_soon(&jobs).tag).send();
    fast.put(&results, "first");
    fast.tx_commit().ok();
    slow.ack(late.tag).send();
    slow.tx_rollback().ok();
    slow.tx_commit().ok();
    slow.put(&results, "second");
    slow.ack(late.tag).send();
    let text =
        format!("PRECONDITION_FAILED - cannot commit: a message was returned to queue '{jobs}' in vhost '/'");
    slow.tx_commit().expect_close(406, (90, 20), &text);
    assert_eq!((fast.pull_all(&results), fast.counts(&jobs).0), (vec!["first".to_owned()], 0));
}

#[test]
fn the_consumers_timeout_overrides_that_of_the_queue() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (quick, slow) = (queue_with_timeout(ch, 200), queue_with_timeout(ch, 60_000));
    ch.put(&quick, "kept");
    ch.put(&slow, "given up");
    ch.consume(&quick, "patient").arg("x-consumer-timeout", 60_000).ok();
    ch.delivery();
    ch.consume(&slow, "hasty").arg("x-consumer-timeout", 250).ok();
    ch.delivery();
    assert_eq!(expect_cancel(ch), "hasty");
    ch.expect_silence();
    assert_eq!((ch.counts(&quick), ch.counts(&slow)), ((0, 1), (1, 0)));
    ch.cancel("patient").ok();
    ch.consume(&slow, "unlimited").arg("x-consumer-timeout", 0).ok();
    ch.delivery();
    ch.expect_silence();
}

#[test]
fn the_configured_timeout_applies_unless_the_queue_disables_it() {
    let Some(broker) = Broker::own_with("[limits]\nconsumer_timeout_ms = 250\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let (plain, unlimited) = (ch.temp_queue(), queue_with_timeout(ch, 0));
    ch.put(&unlimited, "kept");
    ch.consume(&unlimited, "unlimited").ok();
    ch.delivery();
    ch.put(&plain, "m");
    let other = conn.channel(2);
    other.consume(&plain, "plain").ok();
    other.delivery();
    other.expect_close(406, (0, 0), &timeout_text(250).replace("channel 1", "channel 2"));
    ch.expect_silence();
    assert_eq!(ch.counts(&unlimited), (0, 1));
}

#[test]
fn the_next_single_active_consumer_takes_over_after_a_timeout() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("timeout");
    ch.queue_declare(&queue)
        .durable()
        .arg("x-queue-type", "quorum")
        .arg("x-consumer-timeout", 250)
        .arg("x-single-active-consumer", true)
        .ok();
    ch.qos(0, 2, false).ok();
    ch.consume(&queue, "first").ok();
    ch.consume(&queue, "second").ok();
    for text in ["a", "b", "c"] {
        ch.put(&queue, text);
    }
    assert_eq!(ch.texts(2), ["a", "b"]);
    // Cancellation and deliveries may arrive in any order.
    let events: Vec<_> = (0..3).map(|_| ch.method()).collect();
    let cancel = events.iter().position(|event| event.ids == (60, 30)).expect("a cancel");
    assert_eq!(events[cancel].short(), "first");
    let next = events.into_iter().filter(|event| event.ids == (60, 60)).map(|event| event.delivery());
    let messages: Vec<_> = next.map(|message| (message.consumer_tag.clone(), message.text())).collect();
    assert_eq!(messages, ["a", "b"].map(|text| ("second".to_owned(), text.to_owned())));
}

#[test]
fn without_the_cancel_capability_a_timeout_closes_the_channel() {
    let conn = Dial { capabilities: Table::new(), ..Dial::shared() }.open();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 200);
    ch.put(&queue, "m");
    ch.consume(&queue, "t").ok();
    ch.delivery();
    ch.expect_close(406, (0, 0), &timeout_text(200));
    ch.open().ok();
    assert_eq!(ch.counts(&queue), (1, 0));
}

#[test]
fn a_timeout_after_basic_get_closes_the_channel() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = queue_with_timeout(ch, 200);
    ch.put(&queue, "m");
    ch.get_soon(&queue);
    ch.expect_close(406, (0, 0), &timeout_text(200));
    ch.open().ok();
    ch.await_ready(&queue, 1);
}

#[test]
fn a_timeout_starts_the_retry_delay_but_is_no_delivery_attempt() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("timeout");
    ch.queue_declare(&queue)
        .durable()
        .args(table([
            ("x-queue-type", "quorum".into()),
            ("x-consumer-timeout", 200.into()),
            ("x-delivery-limit", 0.into()),
            ("x-delayed-retry-type", "returned".into()),
            ("x-delayed-retry-min", 300.into()),
        ]))
        .ok();
    ch.put(&queue, "m");
    ch.consume(&queue, "t").ok();
    ch.delivery();
    assert_eq!(expect_cancel(ch), "t");
    let start = Instant::now();
    let requeued = ch.pull_soon(&queue);
    assert!(start.elapsed() > Duration::from_millis(200), "the retry delay applies");
    assert!(requeued.redelivered);
    ch.queue_delete(&queue).ok();
}

#[test]
fn a_timeout_in_a_classic_queue_closes_the_channel_and_counts_for_none_of_its_deliveries() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queues = [200, 0].map(|timeout_ms| {
        let queue = unique("timeout");
        ch.queue_declare(&queue)
            .scratch()
            .arg("x-consumer-timeout", timeout_ms)
            .arg("x-delivery-limit", 0)
            .ok();
        ch.put(&queue, "m");
        queue
    });
    ch.get_soon(&queues[1]);
    ch.consume(&queues[0], "t").ok();
    ch.delivery();
    ch.expect_close(406, (0, 0), &timeout_text(200));
    ch.open().ok();
    for queue in &queues {
        assert!(ch.pull_soon(queue).redelivered);
    }
}

#[test]
fn the_timeout_must_be_a_non_negative_integer() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let head = |queue: &str| {
        format!("PRECONDITION_FAILED - invalid arg 'x-consumer-timeout' for queue '{queue}' in vhost '/': ")
    };
    let text = format!("{}{{value_negative,-1}}", head("new"));
    ch.queue_declare("new").arg("x-consumer-timeout", -1).expect_close(406, (50, 10), &text);
    ch.open().ok();
    let queue = ch.temp_queue();
    for (value, reason) in
        [(Value::I32(-1), "{value_negative,-1}"), (Value::from("1"), "\"expected integer, got longstr\"")]
    {
        let text = format!("{}{reason}", head(&queue));
        ch.consume(&queue, "t").arg("x-consumer-timeout", value).expect_close(406, (60, 20), &text);
        ch.open().ok();
    }
}

#[test]
fn basic_qos_renews_the_timeout_of_its_channel() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let [renewing, silent] = [1, 2].map(|number| {
        let ch = conn.channel(number);
        let queue = queue_with_timeout(ch, 150_000);
        ch.put(&queue, "long job");
        ch.qos(0, 1, false).ok();
        ch.consume(&queue, "worker").ok();
        ch.delivery();
        (ch, queue)
    });
    for _ in 0..45 {
        broker.advance(10_000);
        renewing.0.qos(0, 1, false).ok();
    }
    assert_eq!(renewing.0.counts(&renewing.1), (0, 1), "the job has taken three times the timeout");
    // Without further renewals, the timeout applies to both.
    broker.advance(150_000);
    for (ch, queue) in [silent, renewing] {
        assert_eq!(expect_cancel(ch), "worker");
        assert!(ch.pull_soon(&queue).redelivered);
    }
}
