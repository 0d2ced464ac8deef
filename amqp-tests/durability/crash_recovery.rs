//! Recovery after kills and shutdowns (behaviours 33, 84, 118, 135, 189).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::support::wire::*;

const KILLS: u64 = 20;
const PUBLISHERS: u64 = 3;

/// Progress shared by the threads that publish and consume during the kills.
#[derive(Default)]
struct Progress {
    stop: AtomicBool,
    confirmed: AtomicU64,
    delivered: AtomicU64,
}

/// A delivery: publisher, sequence number, redelivered.
type Received = (u64, u64, bool);

// behaviours 118, 129, 135, 179
#[test]
fn confirmed_messages_survive_20_kills() {
    let Some(mut broker) = Broker::own() else { return };
    let queue = unique("survive");
    broker.connect().channel(1).queue_declare(&queue).durable().ok();
    let address = broker.address().to_owned();
    let progress = Progress::default();
    let (confirmed, received) = std::thread::scope(|scope| {
        let publishers: Vec<_> = (0..PUBLISHERS)
            .map(|id| {
                scope.spawn({
                    let (a, q, p) = (&address, &queue, &progress);
                    move || publish(a, q, id, p)
                })
            })
            .collect();
        let consumer = scope.spawn(|| consume(&address, &queue, &progress));
        for round in 0..KILLS {
            await_progress(&progress, 200);
            std::thread::sleep(Duration::from_millis(round * 13 % 70)); // a different moment in each round
            broker.kill();
            broker.restart();
        }
        await_progress(&progress, 200);
        progress.stop.store(true, Ordering::Relaxed);
        let confirmed: Vec<_> = publishers.into_iter().map(|p| p.join().expect("a publisher")).collect();
        (confirmed, consumer.join().expect("the consumer"))
    });
    check_no_message_is_lost(&confirmed, &received);
    check_order_of_first_deliveries(&received);
    check_duplicates_are_marked(&received);
}

/// Waits until `more` messages have been confirmed and at least one delivered.
fn await_progress(progress: &Progress, more: u64) {
    let now = || (progress.confirmed.load(Ordering::Relaxed), progress.delivered.load(Ordering::Relaxed));
    let (confirmed, delivered) = now();
    eventually("further confirms and deliveries", || {
        (now().0 >= confirmed + more && now().1 > delivered).then_some(())
    });
}

/// Publishes each number once and reconnects after each kill. Returns the confirmed numbers.
fn publish(address: &str, queue: &str, id: u64, progress: &Progress) -> BTreeSet<u64> {
    let (mut confirmed, mut next) = (BTreeSet::new(), 0);
    while !progress.stop.load(Ordering::Relaxed) {
        let Some(conn) = reconnect(address) else { continue };
        let ch = conn.unopened(1);
        if !ch.open().try_ok() || !ch.confirm_select().try_ok() {
            continue;
        }
        let (base, mut open) = (next, BTreeSet::new());
        loop {
            let stop = progress.stop.load(Ordering::Relaxed);
            while open.len() < 64 && !stop {
                ch.publish("", queue, format!("{id} {next} {:200}", "")).persistent().send();
                open.insert(next);
                next += 1;
            }
            if open.is_empty() {
                break;
            }
            let Event::Method(m) = ch.next() else { break };
            if m.ids == (10, 50) {
                break;
            }
            let c = m.confirm();
            assert!(c.acked, "the broker refused a message: {c:?}");
            let last = base + c.number - 1;
            let done: Vec<_> = if c.multiple { open.range(..=last).copied().collect() } else { vec![last] };
            for number in done {
                assert!(open.remove(&number), "{number} was confirmed twice");
                confirmed.insert(number);
                progress.confirmed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
    confirmed
}

/// Consumes with acknowledgements until the publishers have stopped and the queue is empty.
fn consume(address: &str, queue: &str, progress: &Progress) -> Vec<Received> {
    let mut received = Vec::new();
    loop {
        let Some(conn) = reconnect(address) else { continue };
        let ch = conn.unopened(1);
        if !ch.open().try_ok() || !ch.qos(0, 100, false).try_ok() || !ch.consume(queue, "t").try_ok() {
            continue;
        }
        loop {
            match conn.next_within(1, Duration::from_millis(500)) {
                Event::Method(m) if m.ids == (60, 60) => {
                    let d = m.delivery();
                    received.push(parse(&d));
                    progress.delivered.fetch_add(1, Ordering::Relaxed);
                    if d.tag.is_multiple_of(16) {
                        ch.ack(d.tag).multiple().send();
                    }
                }
                Event::Nothing => {
                    ch.ack(0).multiple().send();
                    if progress.stop.load(Ordering::Relaxed) && conn.channel(2).counts(queue).0 == 0 {
                        return received;
                    }
                }
                _ => break,
            }
        }
    }
}

fn reconnect(address: &str) -> Option<Conn> {
    let conn = Dial::to(address).try_open();
    if conn.is_none() {
        std::thread::sleep(Duration::from_millis(5));
    }
    conn
}

fn parse(d: &Delivery) -> Received {
    let text = d.text();
    let mut words = text.split(' ').map_while(|word| word.parse().ok());
    let (id, number) = words.next().zip(words.next()).expect("publisher and number");
    (id, number, d.redelivered)
}

fn check_no_message_is_lost(confirmed: &[BTreeSet<u64>], received: &[Received]) {
    let all: u64 = confirmed.iter().map(|numbers| numbers.len() as u64).sum();
    assert!(all >= KILLS * 200, "only {all} messages were confirmed");
    for (id, numbers) in (0..).zip(confirmed) {
        let numbers_received: BTreeSet<_> = received.iter().filter(|s| s.0 == id).map(|s| s.1).collect();
        let lost: Vec<_> = numbers.difference(&numbers_received).take(10).collect();
        assert!(lost.is_empty(), "publisher {id}: confirmed but lost, at most ten shown: {lost:?}");
    }
}

fn check_order_of_first_deliveries(received: &[Received]) {
    let (mut numbers_received, mut last) = (BTreeSet::new(), BTreeMap::new());
    for &(id, number, _) in received {
        if numbers_received.insert((id, number)) {
            let before = last.insert(id, number);
            assert!(before < Some(number), "publisher {id}: {number} was delivered after {before:?}");
        }
    }
}

fn check_duplicates_are_marked(received: &[Received]) {
    let mut numbers_received = BTreeSet::new();
    for &(id, number, redelivered) in received {
        assert!(
            numbers_received.insert((id, number)) || redelivered,
            "publisher {id}: duplicate {number} is not marked as redelivered"
        );
    }
}

// behaviours 84, 118
#[test]
fn durable_objects_and_persistent_messages_survive_a_kill() {
    let Some(mut broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.exchange_declare("kept", "topic").durable().arg("alternate-exchange", "amq.fanout").ok();
    ch.exchange_declare("kept too", "headers").durable().ok();
    ch.exchange_declare("deleted", "fanout").durable().ok();
    ch.queue_declare("kept").durable().arg("x-message-ttl", 3_600_000).ok();
    ch.queue_declare("transient").ok();
    ch.queue_declare("exclusive").exclusive().durable().ok();
    ch.queue_declare("deleted").durable().ok();
    ch.queue_bind("kept", "kept", "a.*").ok();
    ch.queue_bind("kept", "kept", "unbound").ok();
    ch.queue_bind("kept", "kept too", "").arg("x-match", "any").arg("h", 1).ok();
    ch.exchange_bind("kept", "amq.direct", "through").ok();
    ch.queue_bind("transient", "kept", "to transient").ok();
    ch.queue_unbind("kept", "kept", "unbound").ok();
    ch.exchange_delete("deleted").ok();
    ch.queue_delete("deleted").ok();
    ch.confirm_select().ok();
    for n in 0..100 {
        let publish = ch.publish("kept", "a.b", n.to_string()).header("n", n);
        if n % 2 == 0 { publish.persistent().send() } else { publish.send() }
    }
    ch.confirms(1, 100);
    broker.kill();
    broker.restart();

    let conn = broker.connect();
    let ch = conn.channel(1);
    let assert_missing = |exchange: bool, name: &str| {
        let other = conn.channel(2);
        if exchange {
            other.exchange_declare(name, "fanout").passive().expect_close(404, (40, 10), "NOT_FOUND - ...");
        } else {
            other.queue_declare(name).passive().expect_close(404, (50, 10), "NOT_FOUND - ...");
        }
    };
    for (exchange, name) in
        [(true, "deleted"), (false, "transient"), (false, "exclusive"), (false, "deleted")]
    {
        assert_missing(exchange, name);
    }
    let (_, ready, _) = ch.queue_declare("kept").durable().arg("x-message-ttl", 3_600_000).ok().declare_ok();
    assert_eq!(ready, 50, "the persistent half");
    ch.exchange_declare("kept", "topic").durable().arg("alternate-exchange", "amq.fanout").ok();
    for n in (0..100).step_by(2) {
        let d = ch.pull("kept").expect("a persistent message");
        assert_eq!((d.text(), d.props.header("n")), (n.to_string(), &Value::I32(n)));
        assert_eq!((&*d.exchange, &*d.routing_key), ("kept", "a.b"));
    }
    for (exchange, key) in [("kept", "a.c"), ("kept too", "any"), ("amq.direct", "through")] {
        ch.publish(exchange, key, exchange).header("h", 1).mandatory().send();
    }
    ch.publish("kept", "unbound", "m").mandatory().send();
    ch.publish("kept", "to transient", "m").mandatory().send();
    for _ in 0..3 {
        ch.method().is((60, 50));
    }
    assert_eq!(ch.pull_all("kept"), ["kept", "kept too"]);
}

#[test]
fn transient_exchanges_survive_a_kill_with_their_bindings() {
    let Some(mut broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.exchange_declare("events", "fanout").ok();
    for exchange in ["bound", "never bound", "unbound by the kill"] {
        ch.exchange_declare(exchange, "fanout").auto_delete().ok();
    }
    ch.queue_declare("billing").durable().ok();
    ch.queue_declare("own").exclusive().ok();
    ch.exchange_bind("bound", "events", "").ok();
    ch.queue_bind("billing", "bound", "").ok();
    ch.queue_bind("own", "unbound by the kill", "").ok();
    // The second start replays what the first one has deleted.
    for _ in 0..2 {
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.publish("events", "", "order").send();
        assert_eq!(ch.pull_soon("billing").text(), "order");
        ch.exchange_declare("never bound", "fanout").passive().ok();
        ch.exchange_declare("unbound by the kill", "fanout").passive().expect_close(
            404,
            (40, 10),
            "NOT_FOUND - ...",
        );
    }
}

// behaviour 33
#[test]
fn a_graceful_shutdown_notifies_clients_and_loses_nothing() {
    let Some(mut broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.confirm_select().ok();
    for n in 0..500 {
        ch.publish("", "q", n.to_string()).persistent().send();
    }
    ch.confirms(1, 500);
    for _ in 0..100 {
        let tag = ch.get("q").expect("a message").tag;
        ch.ack(tag).send();
    }
    let unacked = ch.get("q").expect("a message");
    ch.sync();
    let idle = broker.connect();
    broker.terminate();
    let text = "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'";
    conn.expect_close(320, (0, 0), text);
    idle.expect_close(320, (0, 0), text);
    assert!(broker.await_end(), "the broker exits successfully");
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!(ch.counts("q"), (400, 0));
    let first = ch.pull("q").expect("the unacknowledged message");
    assert_eq!((first.text(), first.redelivered), (unacked.text(), true));
    assert_eq!(ch.pull_all("q"), (101..500).map(|n| n.to_string()).collect::<Vec<_>>());
}

// behaviour 118
#[test]
fn acked_purged_and_deleted_messages_stay_deleted_after_restarts() {
    let Some(mut broker) = Broker::own() else { return };
    for stop in ["kill", "terminate", "kill"] {
        let conn = broker.connect();
        let ch = conn.channel(1);
        for queue in ["acked", "purged", "remade"] {
            ch.queue_declare(queue).durable().ok();
        }
        ch.confirm_select().ok();
        for n in 0..300 {
            for queue in ["acked", "purged", "remade"] {
                ch.publish("", queue, n.to_string()).persistent().send();
            }
        }
        ch.confirms(1, 900);
        ch.consume("acked", "t").ok();
        let last = ch.deliveries(300).pop().expect("300 deliveries");
        ch.ack(last.tag).multiple().send();
        ch.sync();
        assert_eq!(ch.queue_purge("purged").ok().count(), 300);
        ch.queue_delete("remade").ok();
        ch.queue_declare("remade").durable().ok();
        // A confirm after the acknowledgements proves that these are on disk as well.
        ch.publish("", "acked", "last").persistent().send();
        while ch.method().ids != (60, 80) {}
        if stop == "kill" {
            broker.kill();
        } else {
            broker.terminate();
            broker.await_end();
        }
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        assert_eq!(["purged", "remade"].map(|queue| ch.counts(queue).0), [0, 0]);
        assert_eq!(ch.pull_all("acked"), ["last"]);
    }
}

#[test]
fn message_bytes_are_exact_in_memory_and_on_disk_after_a_restart() {
    let Some(mut broker) = Broker::own_with(crate::support::setup::SMALL_NODE) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    let lengths = (1..=300).map(|number| number * 97);
    ch.offer("q", lengths.clone().map(|length| ("x".repeat(length), Table::new())));
    let bytes: usize = lengths.sum();
    ch.get_soon("q");
    let expected = serde_json::json!({"message_bytes": bytes, "messages_unacknowledged": 1});
    HttpApi::of(&broker).await_queue("q", expected);
    broker.kill();
    broker.restart();
    HttpApi::of(&broker)
        .await_queue("q", serde_json::json!({"message_bytes": bytes, "message_bytes_ready": bytes}));
}

/// Together the queues exceed the memory for messages, but each is too small to be spilled.
#[test]
fn many_small_queues_are_recovered_in_linear_time() {
    const QUEUES: u64 = 10_000;
    let Some(mut broker) = Broker::own_with("[memory]\nmessages_bytes = 1048576\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    (0..QUEUES).for_each(|number| ch.queue_declare(format!("q{number}")).durable().nowait().send());
    ch.confirm_select().ok();
    for round in 0..4 {
        (0..QUEUES)
            .for_each(|number| ch.publish("", &format!("q{number}"), "x".repeat(50)).persistent().send());
        assert!(!ch.confirms(1 + round * QUEUES, (round + 1) * QUEUES).contains(&false));
    }
    broker.kill();
    broker.restart();
    assert!(broker.cpu_ticks() < 1000, "the start took {} ticks", broker.cpu_ticks());
    assert_eq!(broker.connect().channel(1).pull_all("q9999").len(), 4);
}

#[test]
fn jobs_find_messages_from_before_a_restart() {
    let Some(mut broker) = Broker::with_small_log() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.confirm_select().ok();
    ch.publish("", "q", "old").persistent().send();
    assert!(ch.confirm().acked);
    broker.kill();
    broker.restart();
    assert_eq!(
        HttpApi::of(&broker).job("/queues/%2F/q/messages/delete", &serde_json::json!({"filter": {}}))["done"],
        1
    );
}

mod measurements {
    use super::*;

    // behaviours 118, 189
    #[test]
    fn delayed_messages_survive_kills_and_are_delivered_on_time() {
        let Some(mut broker) = Broker::own() else { return };
        let (wait, target) = (unique("wait"), unique("target"));
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.queue_declare(&target).durable().ok();
        ch.queue_declare(&wait)
            .durable()
            .arg("x-dead-letter-exchange", "")
            .arg("x-dead-letter-routing-key", &target)
            .ok();
        ch.confirm_select().ok();
        let mut sent = HashMap::new();
        for n in 0..300_u64 {
            let delay_ms = 500 + n * 691 % 4000;
            sent.insert(n, (Instant::now(), Duration::from_millis(delay_ms)));
            ch.publish("", &wait, n.to_string()).persistent().expiration(&delay_ms.to_string()).send();
        }
        assert!(ch.confirms(1, 300).iter().all(|acked| *acked));
        let all_sent = Instant::now();
        for _ in 0..3 {
            broker.kill();
            broker.restart();
            std::thread::sleep(Duration::from_millis(300)); // some messages expire between the kills
        }
        let up = Instant::now();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.consume(&target, "t").ok();
        while !sent.is_empty() {
            let d = ch.delivery();
            ch.ack(d.tag).send();
            let Some((at, delay)) = sent.remove(&d.text().parse().expect("a number")) else {
                assert!(
                    d.redelivered || up.elapsed() < Duration::from_secs(1),
                    "{} was delivered twice",
                    d.text()
                );
                continue;
            };
            assert!(
                at.elapsed() + Duration::from_millis(3) >= delay,
                "{} with delay {delay:?} is early",
                d.text()
            );
            assert_punctual((all_sent + delay).max(up).elapsed());
            assert_eq!(
                d.props.deaths()[0].len(),
                7,
                "count, reason, queue, time, exchange, keys, original expiration"
            );
        }
        ch.expect_silence();
        assert_eq!((ch.counts(&wait).0, ch.counts(&target).0), (0, 0));
    }
}
