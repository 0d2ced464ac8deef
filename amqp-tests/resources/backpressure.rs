//! Clients that do not read or stop responding, and low memory: other clients are not affected (behaviours
//! 262-268).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::support::conn::frame;
use crate::support::wire::*;

const MIB: u64 = 1 << 20;
const KIB_64: usize = 64 << 10;
/// Maximum memory for a client that does not read.
const GROWTH_MAX: u64 = 150 * MIB;
/// The same, including buffers and caches of the store.
const GROWTH_WITH_STORE_MAX: u64 = 250 * MIB;
/// A low limit for messages, so that other memory use is visible.
const LOW_MEMORY: &str = "[memory]\nmessages_bytes = 16777216\n";

/// Checks the memory of the broker for some time. Meanwhile another client publishes and gets messages, which
/// must be fast.
fn check_memory(broker: &Broker, resident_max: u64, time: Duration) {
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.confirm_select().ok();
    let end = Instant::now() + time;
    while Instant::now() < end {
        let start = Instant::now();
        ch.put(&queue, "round");
        ch.confirm();
        assert_eq!(ch.pull_soon(&queue).text(), "round");
        assert!(start.elapsed() < Duration::from_secs(2), "another client waited {:?}", start.elapsed());
        let resident = broker.resident_bytes() / MIB;
        assert!(resident < resident_max / MIB, "{resident} MiB for a client that does not read");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Publishes transient messages of 64 KiB to `queue`, 40 at a time.
fn fill(ch: Channel<'_>, queue: &str, count: u64) {
    ch.confirm_select().ok();
    for group in 0..count / 40 {
        (0..40).for_each(|_| ch.put(queue, [0; KIB_64]));
        ch.confirms(group * 40 + 1, group * 40 + 40);
    }
}

/// Waits until an exclusive queue of another connection is deleted.
fn await_deleted(ch: Channel<'_>, queue: &str, end: Instant) {
    loop {
        let close = ch.queue_declare(queue).passive().reply().method().is((20, 40)).close();
        ch.close_ok().send();
        ch.open().ok();
        if close.code == 404 {
            return;
        }
        assert_eq!(close.code, 405, "{close:?}");
        assert!(Instant::now() < end, "{queue} still exists after its connection was closed");
        std::thread::sleep(Duration::from_millis(10));
    }
}

// Missing heartbeats must close a connection even if its outgoing data was not read (behaviours 28, 268).
#[test]
fn a_consumer_that_does_not_read_is_closed_without_heartbeats() {
    check_silent_client_is_closed(|client_ch, queue| {
        client_ch.consume(queue, "hung").ok();
    });
}

// The same if the broker has stopped reading requests because too many responses are waiting.
#[test]
fn a_client_with_waiting_requests_is_closed_without_heartbeats() {
    check_silent_client_is_closed(|client_ch, queue| {
        let get = frame(1, client_ch.number, &client_ch.basic_get(queue).encode().0);
        client_ch.conn.raw(&get.repeat(1500));
    });
}

/// `request_messages` requests 24 MB of messages. The client neither reads nor writes afterwards.
fn check_silent_client_is_closed(request_messages: impl Fn(Channel<'_>, &str)) {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("hung");
    ch.queue_declare(&queue).arg("x-expires", 60_000).ok();
    for n in 0..1500 {
        ch.put(&queue, format!("{n} {:16000}", ""));
    }
    ch.await_ready(&queue, 1500);
    let client = Dial { heartbeat_s: 1, ..Dial::shared() }.open();
    let client_ch = client.channel(1);
    let owned = client_ch.temp_queue();
    request_messages(client_ch, &queue);
    let end = Instant::now() + Duration::from_secs(6);
    std::thread::sleep(Duration::from_millis(700)); // until the buffers of socket and broker are full
    let ready = ch.queue_purge(&queue).ok().count();
    assert!((1..1500).contains(&ready), "{ready} of 1500 messages were not sent");
    ch.qos(0, 10, false).ok();
    ch.consume(&queue, "other").ok();
    for n in 0..1500 - ready {
        let d = ch.delivery();
        assert!(Instant::now() < end, "{n} arrived late");
        assert_eq!((d.text().split(' ').next(), d.redelivered), (Some(&*n.to_string()), true));
        ch.ack(d.tag).send();
    }
    ch.expect_silence();
    await_deleted(conn.channel(2), &owned, end + Duration::from_secs(1));
    ch.queue_delete(&queue).ok();
    drop(client);
}

// Heartbeats can come from another thread of the client than the one that reads.
#[test]
fn a_consumer_that_does_not_read_is_closed_despite_heartbeats() {
    let Some(broker) = Broker::own_with("[limits]\nsend_timeout_ms = 1500\n") else { return };
    broker.log_info();
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").arg("x-single-active-consumer", true).ok();
    let stuck = Dial { heartbeat_s: 5, ..Dial::to(broker.address()) }.open();
    stuck.channel(1).consume("q", "stuck").ok();
    ch.consume("q", "next").ok();
    // More than the buffers of socket and broker hold.
    for n in 0..1500 {
        ch.put("q", format!("{n} {:16000}", ""));
    }
    let end = Instant::now() + Duration::from_secs(30);
    let delivery = loop {
        stuck.frame(8, 0, &[]);
        if let Event::Method(method) = conn.next_within(1, Duration::from_millis(200)) {
            break method.delivery();
        }
        assert!(Instant::now() < end, "the next consumer is not served");
    };
    assert_eq!((delivery.text().split(' ').next(), delivery.redelivered), (Some("0"), true));
    broker.log_with(&["read nothing for 1500 ms"]);
}

// Without a consumer, a chunk loaded for `basic.get` must stay in memory until the message was sent.
#[test]
fn get_returns_messages_from_disk_without_a_consumer() {
    let config = "[memory]\nmessages_bytes = 1048576\n[node]\nshards = 1\n";
    let Some(broker) = Broker::own_with(config) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    fill(ch, "q", 200);
    std::thread::sleep(Duration::from_millis(200)); // until the messages are on disk only
    (0..200).for_each(|n| assert!(ch.pull("q").is_some_and(|d| d.body.len() == KIB_64), "message {n}"));
    assert!(ch.pull("q").is_none());
}

// Requests wait while the client does not read the responses, and are answered later.
#[test]
fn unread_responses_to_pipelined_gets_use_little_memory() {
    const COUNT: u32 = 4000;
    let Some(broker) = Broker::own_with(LOW_MEMORY) else { return };
    let (conn, client) = (broker.connect(), broker.connect());
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    fill(ch, "q", u64::from(COUNT));
    let client_ch = client.channel(1);
    let before = broker.resident_bytes();
    let get = frame(1, 1, &client_ch.basic_get("q").encode().0);
    client.raw(&get.repeat(COUNT as usize));
    check_memory(&broker, before + GROWTH_MAX, Duration::from_millis(1500));
    let left = ch.counts("q").0;
    assert!(left > COUNT / 2, "only {left} of {COUNT} messages were not fetched");
    for tag in 1..=u64::from(COUNT) {
        let d = client_ch.method().is((60, 71)).delivery();
        assert_eq!((d.tag, d.body.len(), d.redelivered), (tag, KIB_64, false));
    }
    assert_eq!(ch.counts("q").0, 0);
}

// Many consumers started at once may deliver only a few messages to a client that does not read.
#[test]
fn unread_deliveries_to_pipelined_consumers_use_little_memory() {
    const COUNT: usize = 300;
    let Some(broker) = Broker::own_with("[memory]\nmessages_bytes = 268435456\n") else { return };
    let (conn, client) = (broker.connect(), broker.connect());
    let (ch, client_ch) = (conn.channel(1), client.channel(1));
    ch.queue_declare("q").ok();
    (0..COUNT).for_each(|_| ch.put("q", vec![0; 4 * KIB_64]));
    ch.await_ready("q", 300);
    // Long tags, so that a single read does not return all requests.
    let consume = |n: usize| client_ch.consume("q", &format!("{n:0>250}")).no_ack().bytes();
    client.raw(&(0..COUNT).flat_map(consume).collect::<Vec<_>>());
    std::thread::sleep(Duration::from_millis(500)); // time for deliveries that should not happen
    let left = ch.counts("q").0;
    assert!(left > 150, "only {left} of {COUNT} messages were not sent");
    let (mut started, mut received) = (0, 0);
    while started < COUNT || received < COUNT {
        match client_ch.method() {
            m if m.ids == (60, 21) => started += 1,
            m => received += usize::from(m.is((60, 60)).delivery().body.len() == 4 * KIB_64),
        }
    }
}

// The broker must stop reading from a publisher that does not read its returned messages.
#[test]
fn unread_returned_messages_use_little_memory() {
    const COUNT: u64 = 4800;
    let Some(broker) = Broker::own_with(LOW_MEMORY) else { return };
    let before = broker.resident_bytes();
    let client = broker.connect();
    let sent = Arc::new(AtomicU64::new(0));
    std::thread::spawn({
        let sent = Arc::clone(&sent);
        // The thread ends with the broker.
        move || {
            let ch = client.channel(1);
            for _ in 0..COUNT {
                ch.publish("", "nowhere", [0; KIB_64]).mandatory().send();
                sent.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    check_memory(&broker, before + GROWTH_MAX, Duration::from_millis(2000));
    let sent = sent.load(Ordering::Relaxed);
    assert!(
        (1..COUNT).contains(&sent),
        "the broker read {sent} of {COUNT} messages, although no returned one was read"
    );
}

// A response that waits for the log must not be lost when an earlier sync wakes the connection.
#[test]
fn concurrent_declares_and_deletes_all_get_responses() {
    let Some(broker) = Broker::own() else { return };
    std::thread::scope(|scope| {
        for client in ["a", "b"] {
            let conn = broker.connect();
            scope.spawn(move || {
                let ch = conn.channel(1);
                for group in 0..40 {
                    let names: [String; 5] = std::array::from_fn(|n| format!("{client} {group} {n}"));
                    names.iter().for_each(|name| ch.queue_declare(name).durable().send());
                    expect_responses(ch, (50, 11));
                    names.iter().for_each(|name| ch.queue_delete(name).send());
                    expect_responses(ch, (50, 41));
                }
            });
        }
    });
}

/// Expects five responses, each in time.
fn expect_responses(ch: Channel<'_>, ids: (u16, u16)) {
    for n in 0..5 {
        match ch.conn.next_within(ch.number, Duration::from_secs(5)) {
            Event::Method(m) => drop(m.is(ids)),
            other => panic!("response {n} of 5 to {ids:?} is missing: {other:?}"),
        }
    }
}

// A consumer that does not read must not receive more than its window, even with automatic acknowledgement.
#[test]
fn unread_deliveries_with_automatic_acknowledgement_use_little_memory() {
    const COUNT: u64 = 6000;
    let Some(broker) = Broker::own_with(LOW_MEMORY) else { return };
    let client = broker.connect();
    let client_ch = client.channel(1);
    client_ch.queue_declare("q").ok();
    client_ch.consume("q", "t").no_ack().ok();
    let resident_max = broker.resident_bytes() + GROWTH_WITH_STORE_MAX;
    let publisher = broker.connect();
    std::thread::scope(|scope| {
        let filling = scope.spawn(move || fill(publisher.channel(1), "q", COUNT));
        while !filling.is_finished() {
            check_memory(&broker, resident_max, Duration::from_millis(200));
        }
    });
    let (ready, _) = broker.connect().channel(1).counts("q");
    assert!(u64::from(ready) > COUNT / 2, "only {ready} of {COUNT} messages were not sent");
}

// Names that exceed a short string must be rejected by the declaration, not when the first message is
// dead-lettered.
#[test]
fn dead_letter_names_have_at_most_255_octets() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (exchange, key) = (format!("{:x<255}", unique("x")), "k".repeat(253) + "é");
    let long = "é".repeat(128);
    for (name, exchange, key) in [("exchange", &*long, &*key), ("routing-key", &*exchange, &*long)] {
        let queue = unique("q");
        let argument = format!("x-dead-letter-{name}");
        let refused = format!(
            "PRECONDITION_FAILED - invalid arg '{argument}' for queue '{queue}' in vhost '/': it has 256 bytes, \
             but at most 255 are allowed"
        );
        ch.queue_declare(&queue)
            .exclusive()
            .arg("x-dead-letter-exchange", exchange)
            .arg("x-dead-letter-routing-key", key)
            .expect_close(406, (50, 10), &refused);
        ch.open().ok();
    }
    ch.exchange_declare(&exchange, "direct").ok();
    let (source, target) = (unique("q"), ch.temp_queue());
    ch.queue_bind(&target, &exchange, &key).ok();
    ch.queue_declare(&source)
        .exclusive()
        .arg("x-dead-letter-exchange", &*exchange)
        .arg("x-dead-letter-routing-key", &*key)
        .ok();
    ch.put(&source, "m");
    let tag = ch.get_soon(&source).tag;
    ch.reject(tag).send();
    let dead = ch.pull_soon(&target);
    assert_eq!((dead.text(), dead.exchange, dead.routing_key), ("m".to_owned(), exchange.clone(), key));
    assert_eq!(dead.props.header("x-first-death-queue").text(), source);
    ch.exchange_delete(&exchange).ok();
}

mod measurements {
    use super::*;

    // Unacknowledged messages and exclusive queues must be released when the broker rejects a frame. The client
    // here never answers connection.close, and one connection has no open channel.
    #[test]
    fn a_rejected_frame_releases_messages_and_queues_immediately() {
        let conn = Conn::open();
        let ch = conn.channel(1);
        let queue = unique("held");
        ch.queue_declare(&queue).arg("x-expires", 60_000).ok();
        let unknown_kind = frame(7, 1, &[]);
        let no_end = [1, 0, 1, 0, 0, 0, 4, 0, 20, 0, 20, 0].to_vec();
        let too_large = [3, 0, 1, 0x7F, 0xFF, 0xFF, 0xFF].to_vec();
        let unknown_method = frame(1, 1, &[0, 60, 0, 200]);
        for (bad, what) in
            [(unknown_kind, "kind"), (no_end, "end"), (too_large, "size"), (unknown_method, "method")]
        {
            let (victim, closed) = (Conn::open(), Conn::open());
            let client_ch = victim.channel(1);
            client_ch.consume(&queue, "victim").ok();
            (0..10).for_each(|n| ch.put(&queue, n.to_string()));
            client_ch.deliveries(10);
            let owner = closed.channel(1);
            let owned = owner.temp_queue();
            owner.close().ok();
            ch.consume(&queue, "other").ok();
            let end = Instant::now() + Duration::from_secs(2);
            victim.raw(&bad);
            closed.raw(&bad);
            for n in 0..10 {
                let d = ch.delivery();
                assert!(Instant::now() < end, "{what}: {n} arrived late");
                assert_eq!((d.text(), d.redelivered), (n.to_string(), true), "{what}");
                ch.ack(d.tag).send();
            }
            await_deleted(conn.channel(2), &owned, end);
            conn.unopened(2).close().ok();
            ch.cancel("other").ok();
        }
        ch.queue_delete(&queue).ok();
    }

    // Data that cannot be moved to disk, such as the ends of many small queues or one large message, must not
    // block publishers indefinitely.
    #[test]
    fn messages_that_must_stay_in_memory_do_not_block_publishers() {
        let config = "[memory]\nmessages_bytes = 1048576\n[node]\nshards = 1\n";
        let Some(broker) = Broker::own_with(config) else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queues: Vec<_> = (0..60).map(|n| format!("q{n}")).collect();
        for queue in &queues {
            ch.queue_declare(queue).durable().send();
        }
        queues.iter().for_each(|_| assert!(ch.method().ids == (50, 11)));
        ch.confirm_select().ok();
        let start = Instant::now();
        let mut published = 0;
        let mut publish = |rounds: u64| {
            for _ in 0..rounds {
                for queue in &queues {
                    ch.publish("", queue, [0; 1024]).persistent().send();
                }
            }
            let first = published + 1;
            published += rounds * 60;
            assert!(ch.confirms(first, published).iter().all(|acked| *acked));
        };
        (0..10).for_each(|_| publish(20));
        assert!(start.elapsed() < Duration::from_secs(15), "small queues: {:?}", start.elapsed());

        let other = broker.connect();
        let large = other.channel(1);
        for durable in [false, true] {
            let queue = format!("large {durable}");
            let declare = large.queue_declare(&queue);
            if durable {
                declare.durable().ok()
            } else {
                declare.ok()
            };
            let message = large.publish("", &queue, vec![0; 8 << 20]);
            if durable {
                message.persistent().send();
            } else {
                message.send();
            }
            large.await_ready(&queue, 1);
            let start = Instant::now();
            (0..5).for_each(|_| publish(2));
            assert!(start.elapsed() < Duration::from_secs(10), "a large message: {:?}", start.elapsed());
            assert_eq!(large.pull(&queue).expect("the large message").body.len(), 8 << 20);
        }
        for queue in &queues {
            assert_eq!(ch.counts(queue).0, 220);
        }
    }
}
