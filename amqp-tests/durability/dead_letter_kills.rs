//! Dead letters are in every target queue, for each reason and whenever the broker is killed (behaviours 191,
//! 199, 201).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::support::wire::*;

const ROUNDS: u64 = 8;
const MESSAGES: u64 = 150;
const TARGETS: [&str; 3] = ["dead.1", "dead.2", "dead.3"];

/// Declares a queue whose messages are dead-lettered for all four reasons, and three target queues.
fn declare(ch: Channel<'_>) {
    ch.exchange_declare("dead", "fanout").durable().ok();
    for target in TARGETS {
        ch.queue_declare(target).durable().ok();
        ch.queue_bind(target, "dead", "").ok();
    }
    ch.queue_declare("source")
        .durable()
        .arg("x-dead-letter-exchange", "dead")
        .arg("x-delivery-limit", 1)
        .arg("x-max-length", 60)
        .ok();
}

/// Publishes messages and waits for the confirms. Every third message expires before it can be consumed.
fn publish(ch: Channel<'_>, first: u64) {
    ch.confirm_select().ok();
    for n in first..first + MESSAGES {
        let message = ch.publish("", "source", n.to_string()).persistent();
        if n % 3 == 0 { message.expiration("1").send() } else { message.send() }
    }
    assert!(ch.confirms(1, MESSAGES).iter().all(|acked| *acked));
}

/// Consumes for some time. Odd numbers are rejected, even ones requeued until they reach the delivery limit.
fn consume(conn: &Conn, number: u16, time: Duration) {
    let ch = conn.channel(number);
    ch.qos(0, 10, false).ok();
    ch.consume("source", "t").ok();
    let end = Instant::now() + time;
    while Instant::now() < end {
        match conn.next_within(number, Duration::from_millis(5)) {
            Event::Method(m) if m.ids == (60, 60) => {
                let d = m.delivery();
                let odd = d.text().parse::<u64>().expect("a number") % 2 == 1;
                if odd { ch.reject(d.tag).send() } else { ch.reject(d.tag).requeue().send() }
            }
            _ => {}
        }
    }
}

#[test]
fn dead_letters_reach_all_targets_when_the_broker_is_killed() {
    let _alone = alone();
    let Some(mut broker) = Broker::own() else { return };
    declare(broker.connect().channel(1));
    for round in 0..ROUNDS {
        let conn = broker.connect();
        publish(conn.channel(1), round * MESSAGES);
        consume(&conn, 2, Duration::from_millis(3 + round * 7));
        broker.kill();
        broker.restart();
    }
    let conn = broker.connect();
    consume(&conn, 1, Duration::from_millis(500));
    let ch = conn.channel(2);
    eventually("all messages to be dead-lettered", || (ch.counts("source").0 == 0).then_some(()));
    let mut reasons = BTreeMap::new();
    for target in TARGETS {
        let mut received = BTreeSet::new();
        ch.sync();
        while let Some(d) = ch.pull(target) {
            received.insert(d.text().parse::<u64>().expect("a number"));
            let reason = lookup(d.props.deaths()[0], "reason").expect("a reason").text().to_owned();
            *reasons.entry(reason).or_insert(0) += 1;
        }
        let lost: Vec<_> = (0..ROUNDS * MESSAGES).filter(|n| !received.contains(n)).take(10).collect();
        assert!(lost.is_empty(), "confirmed but not in {target}, such as {lost:?}");
    }
    assert_eq!(
        reasons.keys().collect::<Vec<_>>(),
        ["delivery_limit", "expired", "maxlen", "rejected"],
        "every reason must occur: {reasons:?}"
    );
}
