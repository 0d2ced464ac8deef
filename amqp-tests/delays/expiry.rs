//! Message TTL (behaviours 184-190).

use std::time::{Duration, Instant};

use crate::support::wire::*;

/// Tolerance, because both clocks are read in milliseconds.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(2);

fn ttl_queue(ch: Channel<'_>, ttl_ms: i32) -> String {
    let queue = unique("q");
    ch.queue_declare(&queue).scratch().arg("x-message-ttl", ttl_ms).ok();
    queue
}

/// Declares a queue whose dead letters go to `target`.
fn delay_queue(ch: Channel<'_>, target: &str) -> String {
    let queue = unique("q");
    ch.queue_declare(&queue)
        .scratch()
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", target)
        .ok();
    queue
}

// behaviour 184
#[test]
fn the_shorter_ttl_of_queue_and_message_applies() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (quick, slow, none) = (ttl_queue(ch, 80), ttl_queue(ch, 60_000), ch.temp_queue());
    ch.confirm_select().ok();
    ch.put(&quick, "by queue");
    ch.publish("", &quick, "by queue still").expiration("60000").send();
    ch.publish("", &slow, "by message").expiration("80").send();
    ch.publish("", &none, "by message").expiration("80").send();
    ch.confirms(1, 4);
    for queue in [&quick, &slow, &none] {
        ch.await_ready(queue, 0);
        assert!(ch.get(queue).is_none());
    }
}

// behaviour 184
#[test]
fn expired_messages_are_never_delivered() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    for n in 0..50 {
        ch.publish("", &queue, format!("short {n}")).expiration("60").send();
    }
    ch.sync();
    conn.heartbeats_within(Duration::from_millis(61)); // expired, but perhaps not removed yet
    ch.consume(&queue, "t").no_ack().ok();
    ch.put(&queue, "live");
    assert_eq!(ch.delivery().text(), "live");
}

// behaviour 184: messages with a longer TTL stay
#[test]
fn messages_stay_until_their_ttl_ends() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.publish("", &queue, "m").expiration("60000").send();
    conn.heartbeats_within(Duration::from_millis(150));
    assert_eq!(ch.pull_soon(&queue).props.expiration.as_deref(), Some("60000"));
}

// behaviour 185
#[test]
fn a_ttl_of_zero_means_immediate_delivery_or_none() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (queue, plain) = (ttl_queue(ch, 0), ch.temp_queue());
    ch.put(&queue, "never");
    ch.publish("", &plain, "never").expiration("0").send();
    assert!(ch.get(&queue).is_none());
    assert!(ch.get(&plain).is_none());
    ch.consume(&queue, "a").no_ack().ok();
    ch.consume(&plain, "b").no_ack().ok();
    ch.put(&queue, "now");
    assert_eq!(ch.delivery().text(), "now");
    ch.publish("", &plain, "now").expiration("0").send();
    assert_eq!(ch.delivery().text(), "now");
}

// behaviour 185
#[test]
fn messages_with_a_ttl_of_zero_are_dead_lettered_without_a_consumer() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let queue = delay_queue(ch, &target);
    ch.publish("", &queue, "dead").expiration("0").send();
    let dead = ch.pull_soon(&target);
    assert_eq!((&*dead.text(), dead.props.header("x-first-death-reason").text()), ("dead", "expired"));
    ch.qos(0, 1, false).ok();
    ch.consume(&queue, "t").ok();
    ch.publish("", &queue, "taken").expiration("0").send();
    ch.publish("", &queue, "over the prefetch limit").expiration("0").send();
    assert_eq!(ch.delivery().text(), "taken");
    assert_eq!(ch.pull_soon(&target).text(), "over the prefetch limit");
}

// behaviour 186: differs from RabbitMQ on purpose
#[test]
fn messages_expire_behind_others_with_a_longer_ttl() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.publish("", &queue, "long").expiration("60000").send();
    ch.publish("", &queue, "short").expiration("80").send();
    ch.put(&queue, "unlimited");
    ch.publish("", &queue, "short").expiration("40").send();
    ch.await_ready(&queue, 2);
    assert_eq!(ch.pull_all(&queue), ["long", "unlimited"]);
}

// behaviour 187
#[test]
fn unacknowledged_messages_only_expire_after_a_requeue() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ttl_queue(ch, 80);
    ch.put(&queue, "1");
    ch.put(&queue, "2");
    let held = [ch.get_soon(&queue).tag, ch.get_soon(&queue).tag];
    conn.heartbeats_within(Duration::from_millis(120)); // until they would have expired
    ch.ack(held[0]).send();
    ch.reject(held[1]).requeue().send();
    ch.sync();
    assert!(ch.get(&queue).is_none());
}

// behaviours 188, 189
#[test]
fn expired_messages_are_dead_lettered_in_time_and_in_order() {
    let conn = Conn::open();
    let (ch, consumer) = (conn.channel(1), conn.channel(2));
    let target = ch.temp_queue();
    let queue = delay_queue(ch, &target);
    consumer.consume(&target, "t").no_ack().ok();
    let first_sent = Instant::now();
    for n in 0..1000 {
        ch.publish("", &queue, n.to_string()).expiration("500").send();
    }
    ch.sync();
    let due = Instant::now() + Duration::from_millis(500);
    for n in 0..1000 {
        assert_eq!(consumer.delivery().text(), n.to_string());
        assert!(
            first_sent.elapsed() + CLOCK_TOLERANCE >= Duration::from_millis(500),
            "early: {:?}",
            first_sent.elapsed()
        );
    }
    assert_punctual(Instant::now().saturating_duration_since(due));
}

// behaviours 186, 188: differs from RabbitMQ on purpose
#[test]
fn messages_with_different_ttls_expire_in_time() {
    let conn = Conn::open();
    let (ch, consumer) = (conn.channel(1), conn.channel(2));
    let target = ch.temp_queue();
    let queue = delay_queue(ch, &target);
    consumer.consume(&target, "t").no_ack().ok();
    let delays_ms = (0..200_u64).map(|n| 200 + n * 37 % 800);
    let mut sent = Vec::new();
    for delay_ms in delays_ms {
        sent.push(Instant::now());
        let body = format!("{} {delay_ms}", sent.len() - 1);
        ch.publish("", &queue, body).expiration(&delay_ms.to_string()).send();
    }
    ch.sync();
    let all_sent = Instant::now();
    let mut worst = Duration::ZERO;
    for _ in 0..sent.len() {
        let text = consumer.delivery().text();
        let (n, delay_ms) = text.split_once(' ').expect("number and delay");
        let sent = sent[n.parse::<usize>().expect("a number")];
        let delay = Duration::from_millis(delay_ms.parse().expect("a number"));
        assert!(sent.elapsed() + CLOCK_TOLERANCE >= delay, "{text} is early: {:?}", sent.elapsed());
        worst = worst.max((all_sent + delay).elapsed());
    }
    assert_punctual(worst);
}

// behaviour 189
#[test]
fn the_ttl_starts_again_in_each_queue() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let [second, first] = [(); 2].map(|()| unique("q"));
    for (queue, next) in [(&second, &target), (&first, &second)] {
        ch.queue_declare(queue)
            .scratch()
            .arg("x-message-ttl", 200)
            .arg("x-dead-letter-exchange", "")
            .arg("x-dead-letter-routing-key", next)
            .ok();
    }
    ch.consume(&target, "t").no_ack().ok();
    let sent = Instant::now();
    ch.put(&first, "m");
    assert_eq!(ch.delivery().props.deaths().len(), 2);
    let took = sent.elapsed();
    assert!(took + CLOCK_TOLERANCE * 2 >= Duration::from_millis(400), "early: {took:?}");
    assert_punctual(took.saturating_sub(Duration::from_millis(400)));
}
