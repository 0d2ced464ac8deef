//! Message deduplication: duplicates are dropped, and confirmed when the first message is safe.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::conn::frame;
use crate::support::wire::*;

const HEADER: &str = "x-deduplication-header";

/// Declares a queue with deduplication and these further arguments, and turns on confirms.
fn declare_queue(ch: Channel<'_>, arguments: Table) -> String {
    let queue = unique("dedup");
    ch.queue_declare(&queue).scratch().arg("x-message-deduplication", true).args(arguments).ok();
    ch.confirm_select().ok();
    queue
}

fn argument(name: &str, value: impl Into<Value>) -> Table {
    vec![(name.to_owned(), value.into())]
}

fn put(ch: Channel<'_>, queue: &str, id: impl Into<Value>, body: &str) {
    ch.publish("", queue, body).header(HEADER, id).send();
}

#[test]
fn duplicates_are_dropped_and_confirmed() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_queue(ch, Table::new());
    for (id, body) in [("a", "1"), ("a", "2"), ("b", "3"), ("a", "4")] {
        put(ch, &queue, id, body);
    }
    put(ch, &queue, 5, "5");
    put(ch, &queue, Value::I64(5), "6");
    ch.publish("", &queue, "7").send();
    ch.publish("", &queue, "8").send();
    assert_eq!(ch.confirms(1, 8), [true; 8]);
    assert_eq!(ch.pull_all(&queue), ["1", "3", "5", "7", "8"]);
    put(ch, &queue, "a", "9");
    assert_eq!(ch.confirms(9, 9), [true]);
    assert_eq!(ch.pull_all(&queue), ["9"], "after consuming the first one");
}

// As RabbitMQ's plugin: the ID is free again when the first message has left the queue.
#[test]
fn a_queue_accepts_the_id_of_a_settled_message() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("dedup");
    let declare = ch.queue_declare(&queue).scratch().arg("x-message-deduplication", true);
    declare.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", "nowhere").ok();
    let publish = |body: &str| ch.publish("", &queue, body).header(HEADER, "customer-17");
    publish("0").send();
    for n in 1..=20 {
        let delivery = ch.get_soon(&queue);
        assert_eq!(delivery.text(), (n - 1).to_string());
        publish("duplicate of an unacknowledged message").send();
        // Settlement and publish arrive together.
        let settlement = match n % 3 {
            0 => Encoder::method(60, 80).u64(delivery.tag).u8(0),
            1 => Encoder::method(60, 90).u64(delivery.tag).u8(0),
            _ => Encoder::method(60, 120).u64(delivery.tag).u8(0),
        };
        conn.raw(&[frame(1, 1, &settlement.0), publish(&n.to_string()).bytes()].concat());
    }
    assert_eq!(ch.pull_all(&queue), ["20"]);
}

#[test]
fn a_queue_with_a_cache_size_remembers_consumed_messages() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for arguments in [argument("x-cache-size", 9), argument("x-cache-ttl", 60_000)] {
        let queue = unique("dedup");
        ch.queue_declare(&queue).scratch().arg("x-message-deduplication", true).args(arguments).ok();
        let put = |id: &str| ch.publish("", &queue, id).header(HEADER, id).send();
        put("a");
        assert_eq!(ch.pull_all(&queue), ["a"]);
        put("a");
        put("b");
        assert_eq!(ch.pull_all(&queue), ["b"]);
    }
}

// A user with many IDs must not take the memory of others, nor make their queues forget IDs.
#[test]
fn queues_with_most_ids_forget_the_oldest_if_memory_is_short() {
    const MANY: u32 = 20_000;
    let Some(broker) = Broker::own_with("[memory]\nmessage_ids_bytes = 1048576\n") else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    let arguments = [argument("x-message-deduplication", true), argument("x-cache-size", 1_000_000)].concat();
    for queue in ["few", "many"] {
        ch.queue_declare(queue).args(arguments.clone()).ok();
    }
    let put = |queue: &str, id: u32| ch.publish("", queue, "").header(HEADER, Value::I64(id.into())).send();
    (0..100).for_each(|id| put("few", id));
    (0..MANY).for_each(|id| put("many", id));
    // IDs are forgotten before the messages are confirmed.
    let confirmed = u64::from(MANY) + 100;
    assert!(ch.confirms(1, confirmed).iter().all(|acked| *acked));
    put("few", 0);
    put("many", 0);
    put("many", MANY - 1000);
    assert_eq!(ch.confirms(confirmed + 1, confirmed + 3), [true; 3]);
    assert_eq!((ch.counts("few").0, ch.counts("many").0), (100, MANY + 1));
}

#[test]
fn pipelined_publishes_with_the_same_id_are_deduplicated() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_queue(ch, Table::new());
    let bytes: Vec<u8> = (0..100)
        .flat_map(|n: u32| ch.publish("", &queue, n.to_string()).header(HEADER, "same").bytes())
        .collect();
    conn.raw(&bytes);
    assert_eq!(ch.confirms(1, 100), [true; 100]);
    assert_eq!(ch.pull_all(&queue), ["0"]);
}

#[test]
fn ids_are_remembered_until_their_ttl_ends() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = declare_queue(ch, argument("x-cache-ttl", 30_000));
    put(ch, &queue, "short", "1");
    ch.publish("", &queue, "2").header(HEADER, "long").header("x-cache-ttl", 600_000).send();
    put(ch, &queue, "short", "3");
    assert_eq!(ch.confirms(1, 3), [true; 3]);
    broker.advance(40_000);
    put(ch, &queue, "short", "4");
    put(ch, &queue, "long", "5");
    assert_eq!(ch.confirms(4, 5), [true; 2]);
    assert_eq!(ch.pull_all(&queue), ["1", "2", "4"]);
}

#[test]
fn the_oldest_ids_are_forgotten_first() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_queue(ch, argument("x-cache-size", 2));
    for (number, id) in (1..).zip(["a", "b", "c", "c", "b", "a"]) {
        put(ch, &queue, id, id);
        assert_eq!(ch.confirms(number, number), [true]);
    }
    assert_eq!(ch.pull_all(&queue), ["a", "b", "c", "a"]);
}

#[test]
fn the_header_name_can_be_configured() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_queue(ch, argument(HEADER, "message"));
    put(ch, &queue, "a", "1");
    put(ch, &queue, "a", "2");
    ch.publish("", &queue, "3").header("message", "a").send();
    ch.publish("", &queue, "4").header("message", "a").send();
    assert_eq!(ch.confirms(1, 4), [true; 4]);
    assert_eq!(ch.pull_all(&queue), ["1", "2", "3"]);
}

#[test]
fn invalid_arguments_are_rejected_by_name() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("dedup");
    let cases: [(&str, Value, &str); 6] = [
        (
            "x-message-deduplication",
            "true".into(),
            "expected the boolean true or false, got the string 'true'",
        ),
        ("x-cache-size", 0.into(), "expected an integer from 1 to 1000000, got the integer '0'"),
        ("x-cache-size", "many".into(), "expected an integer from 1 to 1000000, got the string 'many'"),
        (
            "x-cache-ttl",
            (-5).into(),
            "expected an integer of milliseconds, from 1 to ten years, got the integer '-5'",
        ),
        (
            "x-cache-ttl",
            true.into(),
            "expected an integer of milliseconds, from 1 to ten years, got the bool 'true'",
        ),
        (HEADER, 1.into(), "expected a string of at most 255 bytes, got the integer '1'"),
    ];
    for (name, value, reason) in cases {
        let text =
            format!("PRECONDITION_FAILED - invalid arg '{name}' for queue '{queue}' in vhost '/': {reason}");
        ch.queue_declare(&queue).arg(name, value).expect_close(406, (50, 10), &text);
        ch.open().ok();
    }
    ch.queue_declare(&queue).scratch().arg("x-message-deduplication", true).arg("x-cache-size", 5).ok();
    let other =
        ch.queue_declare(&queue).scratch().arg("x-message-deduplication", true).arg("x-cache-size", 6);
    other.expect_close(406, (50, 10), "PRECONDITION_FAILED - inequivalent arg 'x-cache-size' for queue ...");
}

#[test]
fn an_exchange_refuses_deduplication() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for name in [&*unique("dedup"), "amq.fanout"] {
        let text = format!(
            "PRECONDITION_FAILED - invalid arg 'x-message-deduplication' for exchange '{name}' in vhost '/': Warren \
             deduplicates in queues, not in exchanges: declare the queues with x-message-deduplication instead"
        );
        let declare = ch.exchange_declare(name, "fanout").durable().arg("x-message-deduplication", true);
        declare.expect_close(406, (40, 10), &text);
        ch.open().ok();
        let declare = ch.exchange_declare(name, "fanout").durable().arg("x-message-deduplication", "true");
        declare.expect_close(406, (40, 10), &text);
        ch.open().ok();
    }
    let text = "PRECONDITION_FAILED - unknown exchange type 'x-message-deduplication': Warren deduplicates in queues, not in \
                exchanges: declare the queues with x-message-deduplication instead";
    ch.exchange_declare(&unique("dedup"), "x-message-deduplication").expect_close(406, (40, 10), text);
}

#[test]
fn rejected_messages_can_be_published_again() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue =
        declare_queue(ch, [argument("x-max-length", 1), argument("x-overflow", "reject-publish")].concat());
    let mut number = 0;
    let mut is_acked = |id: &str| {
        put(ch, &queue, id, id);
        number += 1;
        ch.confirms(number, number)[0]
    };
    assert_eq!(["a", "b", "a", "b"].map(&mut is_acked), [true, false, true, false]);
    assert_eq!(ch.pull_all(&queue), ["a"]);
    assert_eq!(["b", "b"].map(is_acked), [true, true]);
    assert_eq!(ch.pull_all(&queue), ["b"]);
}

#[test]
fn dead_letters_that_return_are_not_duplicates() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (work, wait) = (unique("work"), unique("wait"));
    ch.queue_declare(&work)
        .scratch()
        .arg("x-message-deduplication", true)
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", &*wait)
        .ok();
    ch.queue_declare(&wait)
        .scratch()
        .arg("x-message-ttl", 20)
        .arg("x-dead-letter-exchange", "")
        .arg("x-dead-letter-routing-key", &*work)
        .ok();
    ch.publish("", &work, "m").header(HEADER, "id").send();
    for _ in 0..3 {
        let delivery = ch.get_soon(&work);
        assert_eq!(delivery.text(), "m");
        ch.reject(delivery.tag).send();
    }
    let delivery = ch.get_soon(&work);
    ch.nack(delivery.tag).requeue().send();
    assert_eq!(ch.pull_soon(&work).text(), "m");
}

#[test]
fn purged_messages_can_be_published_again() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("dedup");
    ch.queue_declare(&queue).scratch().arg("x-message-deduplication", true).ok();
    for _ in 0..2 {
        ch.publish("", &queue, "m").header(HEADER, "id").send();
        ch.await_ready(&queue, 1);
        assert_eq!(ch.queue_purge(&queue).ok().count(), 1);
    }
}

// All publishers send the same IDs. One copy of each message is stored, and every publish is confirmed.
#[test]
fn concurrent_publishers_of_the_same_ids_store_one_copy() {
    const IDS: i32 = 500;
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = &*unique("dedup");
    ch.queue_declare(queue).durable().arg("x-message-deduplication", true).arg("x-expires", 60_000).ok();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let conn = Conn::open();
                let ch = conn.channel(1);
                ch.confirm_select().ok();
                for id in 0..IDS {
                    ch.publish("", queue, id.to_string()).header(HEADER, id).persistent().send();
                }
                assert!(ch.confirms(1, 500).iter().all(|acked| *acked));
            });
        }
    });
    let mut bodies = ch.pull_all(queue);
    bodies.sort_by_key(|body| body.parse::<i32>().expect("a number"));
    assert_eq!(bodies, (0..IDS).map(|id| id.to_string()).collect::<Vec<_>>());
    ch.queue_delete(queue).ok();
}

/// Declares a durable queue that also remembers the IDs of consumed messages, and returns its name.
fn declare_durable_queue(ch: Channel<'_>) -> &'static str {
    ch.queue_declare("dedup").durable().arg("x-message-deduplication", true).arg("x-cache-size", 10_000).ok();
    "dedup"
}

#[test]
fn ids_of_confirmed_messages_survive_kills_stops_and_checkpoints() {
    let Some(mut broker) = single_node(Broker::with_small_log) else { return };
    let mut sent = 0;
    for (round, (is_pressed, is_killed)) in
        [(false, true), (true, true), (false, false), (true, false), (false, true)].into_iter().enumerate()
    {
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queue = declare_durable_queue(ch);
        ch.confirm_select().ok();
        // All earlier messages and 20 new ones.
        for id in 0..sent + 20 {
            ch.publish("", queue, id.to_string()).header(HEADER, id).persistent().send();
        }
        let last = u64::try_from(sent + 20).expect("positive");
        assert!(ch.confirms(1, last).iter().all(|acked| *acked));
        let expected: Vec<_> = (sent..sent + 20).map(|id| id.to_string()).collect();
        assert_eq!(ch.pull_all(queue), expected, "round {round}, {queue}");
        // This confirm proves that the earlier acknowledgements are on disk too.
        ch.publish("", queue, "last").persistent().expiration("0").send();
        assert_eq!(ch.confirms(last + 1, last + 1), [true]);
        sent += 20;
        if is_pressed {
            conn.channel(3).fill_log();
            std::thread::sleep(Duration::from_millis(700)); // until the checkpoint is finished
        }
        if is_killed {
            broker.kill();
        } else {
            broker.terminate();
            assert!(broker.await_end());
        }
        broker.restart();
    }
}

#[test]
fn ids_of_queued_messages_survive_kills_and_checkpoints() {
    let Some(mut broker) = single_node(Broker::with_small_log) else { return };
    for is_pressed in [false, true, false] {
        {
            let conn = broker.connect();
            let ch = conn.channel(1);
            ch.queue_declare("queued").durable().arg("x-message-deduplication", true).ok();
            ch.confirm_select().ok();
            let put = |body: &str| {
                let ids = 0..50;
                ids.for_each(|id| ch.publish("", "queued", body).header(HEADER, id).persistent().send());
            };
            put("first");
            put("repeat");
            assert_eq!(ch.confirms(1, 100), [true; 100]);
            if is_pressed {
                conn.channel(3).fill_log();
                std::thread::sleep(Duration::from_millis(700)); // until the checkpoint is finished
            }
        }
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.confirm_select().ok();
        (0..50).for_each(|id| ch.publish("", "queued", "again").header(HEADER, id).persistent().send());
        assert_eq!(ch.confirms(1, 50), [true; 50]);
        assert_eq!(ch.pull_all("queued"), ["first"; 50]);
    }
}

#[test]
fn transient_messages_can_be_published_again_after_a_restart() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    for _ in 0..2 {
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queue = declare_durable_queue(ch);
        ch.confirm_select().ok();
        for _ in 0..2 {
            ch.publish("", queue, "m").header(HEADER, "id").send();
        }
        ch.confirms(1, 2);
        assert_eq!(ch.counts(queue).0, 1);
        broker.kill();
        broker.restart();
    }
}

// A publisher repeats each message until it is confirmed, while the broker is killed several times.
#[test]
fn confirmed_messages_are_neither_lost_nor_duplicated_by_kills() {
    let Some(mut broker) = single_node(Broker::with_small_log) else { return };
    let setup = broker.connect();
    let queue = declare_durable_queue(setup.channel(1));
    let address = broker.address().to_owned();
    let stop = AtomicBool::new(false);
    let confirmed: Vec<String> = std::thread::scope(|scope| {
        let publisher = scope.spawn(|| publish_until_confirmed(&address, queue, &stop));
        for round in 0..6_u64 {
            std::thread::sleep(Duration::from_millis(300 + round * 37 % 90));
            broker.kill();
            broker.restart();
        }
        std::thread::sleep(Duration::from_millis(300));
        stop.store(true, Ordering::Relaxed);
        publisher.join().expect("a publisher")
    });
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert!(confirmed.len() > 100, "only {} were confirmed", confirmed.len());
    let mut copies: BTreeMap<String, u32> = BTreeMap::new();
    for body in ch.pull_all(queue) {
        *copies.entry(body).or_default() += 1;
    }
    let lost: Vec<_> = confirmed.iter().filter(|id| !copies.contains_key(*id)).take(9).collect();
    assert!(lost.is_empty(), "{queue}: confirmed but lost: {lost:?}");
    // A queue stores ID and message together, so neither can be missing.
    let duplicates: Vec<_> = copies.iter().filter(|(_, count)| **count > 1).take(9).collect();
    assert!(duplicates.is_empty(), "{queue}: duplicates: {duplicates:?}");
    let again = conn.channel(2);
    again.confirm_select().ok();
    for id in confirmed.iter().rev().take(200) {
        again.publish("", queue, id).header(HEADER, &**id).persistent().send();
    }
    let last = confirmed.len().min(200) as u64;
    assert!(again.confirms(1, last).iter().all(|acked| *acked));
    assert_eq!(ch.pull_all(queue), [""; 0], "{queue}: duplicate of a confirmed message");
}

/// Publishes numbers in batches of 16 and repeats each batch until it is confirmed. Returns the confirmed
/// ones.
fn publish_until_confirmed(address: &str, queue: &str, stop: &AtomicBool) -> Vec<String> {
    let mut confirmed: Vec<String> = Vec::new();
    let mut next = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let Some(conn) = Dial::to(address).try_open() else {
            std::thread::sleep(Duration::from_millis(5));
            continue;
        };
        let ch = conn.unopened(1);
        if !ch.open().try_ok() || !ch.confirm_select().try_ok() {
            continue;
        }
        let mut base = 1;
        'connected: while !stop.load(Ordering::Relaxed) {
            for id in next..next + 16 {
                let id = id.to_string();
                ch.publish("", queue, &id).header(HEADER, &*id).persistent().send();
            }
            let mut open: std::collections::BTreeSet<u64> = (base..base + 16).collect();
            while !open.is_empty() {
                let Event::Method(method) = ch.next() else { break 'connected };
                if method.ids == (10, 50) {
                    break 'connected;
                }
                let confirm = method.confirm();
                assert!(confirm.acked, "the broker rejected a message: {confirm:?}");
                if confirm.multiple {
                    open = open.split_off(&(confirm.number + 1));
                } else {
                    open.remove(&confirm.number);
                }
            }
            confirmed.extend((next..next + 16).map(|id| id.to_string()));
            base += 16;
            next += 16;
        }
    }
    confirmed
}
