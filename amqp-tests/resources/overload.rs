//! Consumers and disks slower than publishers: memory stays bounded, and no accepted message is lost.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::support::wire::*;

const MIB: u64 = 1 << 20;
/// Little memory for messages, so that any other growth becomes visible.
const SMALL_MEMORY: &str = "[memory]\nmessages_bytes = 16777216\n[node]\nshards = 2\n";
/// Limit for the growth of the broker's memory, including buffers and caches of its storage.
const GROWTH_BYTES_MAX: u64 = 300 * MIB;
/// Messages of 1 KiB: twice as much as [`GROWTH_BYTES_MAX`].
const COUNT: u32 = 600 * 1024;

fn body(n: u32, size: usize) -> Vec<u8> {
    n.to_be_bytes().repeat(size / 4)
}

/// Publishes `count` messages at full speed without confirms, and waits until the broker has processed them.
fn flood(ch: Channel<'_>, queue: &str, count: u32, size: usize) {
    let group = u32::try_from(100_000 / size + 1).expect("a few");
    for first in (0..count).step_by(group as usize) {
        let bodies = (first..count.min(first + group)).map(|n| body(n, size));
        let publishes = bodies.map(|body| ch.publish("", queue, body));
        let frames =
            publishes.map(|publish| if size > 1024 { publish.persistent() } else { publish }.bytes());
        ch.conn.raw(&frames.collect::<Vec<_>>().concat());
    }
    ch.sync();
}

/// Runs `work` and checks that the broker's memory grows by less than [`GROWTH_BYTES_MAX`].
fn assert_bounded_growth<T>(broker: &Broker, before: u64, work: impl FnOnce() -> T) -> T {
    let (stop_sender, stop_receiver) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let monitor = scope.spawn(move || {
            let mut growth_max = 0;
            while stop_receiver.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                growth_max = growth_max.max(broker.resident_bytes().saturating_sub(before));
            }
            growth_max
        });
        // Dropped at the end and when `work` panics, which stops the monitor.
        let stop_sender = stop_sender;
        let out = work();
        drop(stop_sender);
        let growth_max = monitor.join().expect("the broker runs");
        assert!(growth_max < GROWTH_BYTES_MAX, "grew by {} MiB", growth_max / MIB);
        out
    })
}

/// Checks that a consumer that reads nothing until everything is published gets all messages in order.
fn check_late_reader(no_ack: bool) {
    let Some(broker) = Broker::own_with(SMALL_MEMORY) else { return };
    let (late_reader, publisher) = (broker.connect(), broker.connect());
    let ch = late_reader.channel(1);
    ch.queue_declare("q").ok();
    let call = ch.consume("q", "late reader");
    if no_ack {
        call.no_ack().ok()
    } else {
        call.ok()
    };
    let before = broker.resident_bytes();
    assert_bounded_growth(&broker, before, || flood(publisher.channel(1), "q", COUNT, 1024));
    let (ready, _) = broker.connect().channel(1).counts("q");
    assert!(ready > COUNT / 2, "only {ready} of {COUNT} messages stayed in the queue");
    assert_bounded_growth(&broker, before, move || {
        let ch = late_reader.unopened(1);
        for n in 0..COUNT {
            let d = ch.delivery();
            assert!(d.body == body(n, 1024) && !d.redelivered, "message {n}");
            if !no_ack && (n % 500 == 499 || n + 1 == COUNT) {
                ch.ack(d.tag).multiple().send();
            }
        }
        ch.expect_silence();
        assert_eq!(ch.counts("q"), (0, 1));
    });
}

#[test]
fn a_late_reader_without_acks_gets_all_messages() {
    check_late_reader(true);
}

#[test]
fn a_late_reader_without_prefetch_limit_gets_all_messages() {
    check_late_reader(false);
}

// Unacknowledged messages must not stay in memory either.
#[test]
fn unacknowledged_messages_need_little_memory() {
    let Some(broker) = Broker::own_with(SMALL_MEMORY) else { return };
    let (consumer_conn, publisher) = (broker.connect(), broker.connect());
    let ch = consumer_conn.channel(1);
    ch.queue_declare("q").ok();
    ch.consume("q", "consumer").ok();
    let before = broker.resident_bytes();
    assert_bounded_growth(&broker, before, || {
        std::thread::scope(|scope| {
            scope.spawn(move || flood(publisher.channel(1), "q", COUNT, 1024));
            let ch = consumer_conn.unopened(1);
            (0..COUNT).for_each(|n| assert!(ch.delivery().body == body(n, 1024), "message {n}"));
            consumer_conn.abort();
        });
    });
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.await_ready("q", COUNT);
    for n in 0..1000 {
        let d = ch.pull("q").expect("a message");
        assert!(d.body == body(n, 1024) && d.redelivered, "redelivered message {n}");
    }
}

/// Publishes numbered messages. Returns the bodies of acked messages and the number of nacked ones.
fn publish_and_confirm(ch: Channel<'_>, queue: &str, source: u32) -> (BTreeSet<Vec<u8>>, usize) {
    ch.confirm_select().ok();
    let (mut acked, mut nacked) = (BTreeSet::new(), 0);
    for group in 0..40 {
        let numbers = group * 250..(group + 1) * 250;
        let bodies: Vec<Vec<u8>> =
            numbers.map(|n: u32| [source.to_be_bytes(), n.to_be_bytes()].concat()).collect();
        let frames = bodies.iter().map(|body| ch.publish("", queue, body).bytes());
        ch.conn.raw(&frames.collect::<Vec<_>>().concat());
        let first = u64::from(group) * 250 + 1;
        for (body, is_acked) in bodies.into_iter().zip(ch.confirms(first, first + 249)) {
            if is_acked {
                acked.insert(body);
            } else {
                nacked += 1;
            }
        }
    }
    ch.expect_silence();
    (acked, nacked)
}

#[test]
fn a_full_queue_delivers_exactly_the_acked_messages() {
    const LENGTH_MAX: usize = 100;
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = &unique("full");
    let call = ch.queue_declare(queue).arg("x-expires", 120_000).arg("x-overflow", "reject-publish");
    call.arg("x-max-length", i32::try_from(LENGTH_MAX).expect("small")).ok();
    ch.qos(0, 20, false).ok();
    ch.consume(queue, "t").ok();
    let done = &AtomicBool::new(false);
    let (acked, nacked, received) = std::thread::scope(|scope| {
        let publishers = [1, 2, 3]
            .map(|source| scope.spawn(move || publish_and_confirm(Conn::open().channel(1), queue, source)));
        let consumer = scope.spawn(move || consume_slowly(conn.unopened(1), done));
        let mut all = (BTreeSet::new(), 0);
        for (acked, nacked) in publishers.map(|publisher| publisher.join().expect("a publisher")) {
            all.0.extend(acked);
            all.1 += nacked;
        }
        done.store(true, Ordering::Relaxed);
        (all.0, all.1, consumer.join().expect("a consumer"))
    });
    assert_eq!(acked.len() + nacked, 30_000);
    assert!(nacked > 0 && acked.len() > 2 * LENGTH_MAX, "{} acked, {nacked} nacked", acked.len());
    let set: BTreeSet<_> = received.iter().cloned().collect();
    assert_eq!(set.len(), received.len(), "no message is delivered twice");
    assert!(set == acked, "{} arrived of {} that were acked", set.len(), acked.len());
    Conn::open().channel(1).queue_delete(queue).ok();
}

/// Acknowledges messages one by one with pauses, until the publishers are done and the queue is empty.
fn consume_slowly(ch: Channel<'_>, done: &AtomicBool) -> Vec<Vec<u8>> {
    let mut received = Vec::new();
    loop {
        let is_done = done.load(Ordering::Relaxed);
        match ch.conn.next_within(ch.number, Duration::from_millis(300)) {
            Event::Nothing if is_done => return received,
            Event::Nothing => {}
            event => {
                let d = event.method().is((60, 60)).delivery();
                ch.ack(d.tag).send();
                received.push(d.body);
                if received.len().is_multiple_of(20) && !is_done {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        }
    }
}

/// Publishes a message to a new queue and gets it.
fn round_trip(conn: &Conn, size: usize) {
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.put(&queue, vec![0; size]);
    assert_eq!(ch.pull_soon(&queue).body.len(), size);
    ch.queue_delete(&queue).ok();
    ch.close().ok();
}

// Idle connections must not keep the buffers of earlier large messages. Another connection stays active,
// because the allocator returns free memory to the system only when it is used.
#[test]
fn idle_connections_release_their_buffers() {
    const CONNECTIONS: usize = 24;
    const SIZE: usize = 8 << 20;
    const KEPT_BYTES_MAX: u64 = 48 * MIB;
    let Some(broker) = Broker::own_with("[memory]\nmessages_bytes = 1073741824\n") else { return };
    let conns: Vec<_> = (0..CONNECTIONS).map(|_| broker.connect()).collect();
    let channels: Vec<_> = conns.iter().map(|conn| conn.channel(1)).collect();
    let queues: Vec<_> = channels.iter().map(|ch| ch.temp_queue()).collect();
    let other = broker.connect();
    round_trip(&other, SIZE / 4);
    let before = broker.resident_bytes();
    let grown = || broker.resident_bytes().saturating_sub(before);
    let large = vec![1; SIZE];
    let last: Vec<_> = channels
        .iter()
        .zip(&queues)
        .map(|(ch, queue)| {
            let mut frames = ch.publish("", queue, &large).bytes();
            let last = frames.split_off(frames.len() - 1);
            ch.conn.raw(&frames);
            last
        })
        .collect();
    let burst = (CONNECTIONS * SIZE) as u64 / 2;
    eventually("the broker to receive all but the last octets", || (grown() > burst).then_some(()));
    conns.iter().zip(&last).for_each(|(conn, last)| conn.raw(last));
    channels.iter().zip(&queues).for_each(|(ch, queue)| ch.await_ready(queue, 1));
    channels.iter().zip(&queues).for_each(|(ch, queue)| drop(ch.consume(queue, "t").no_ack().ok()));
    channels.iter().for_each(|ch| assert_eq!(ch.delivery().body.len(), SIZE));
    let end = Instant::now() + Duration::from_secs(15);
    while grown() > KEPT_BYTES_MAX {
        assert!(Instant::now() < end, "idle connections keep {} MiB", grown() / MIB);
        round_trip(&other, SIZE / 4);
        std::thread::sleep(Duration::from_millis(100));
    }
    channels.iter().zip(&queues).for_each(|(ch, queue)| assert_eq!(ch.counts(queue), (0, 1)));
}

/// Starts a thread that publishes these frames repeatedly on a separate connection until the broker exits.
fn publish_repeatedly(broker: &Broker, frames: Vec<u8>) {
    let conn = broker.connect();
    conn.channel(1);
    let pid = broker.pid();
    std::thread::spawn(move || {
        while std::path::Path::new(&format!("/proc/{pid}")).exists() {
            conn.raw(&frames);
        }
    });
}

mod measurements {
    use super::*;

    #[test]
    fn a_publisher_faster_than_the_disk_is_throttled() {
        const SIZE: usize = 64 << 10;
        const LARGE: u32 = COUNT / 64;
        let Some(broker) = Broker::own_with(SMALL_MEMORY) else { return };
        let publisher = broker.connect();
        let ch = publisher.channel(1);
        ch.queue_declare("q").durable().ok();
        let before = broker.resident_bytes();
        assert_bounded_growth(&broker, before, move || flood(publisher.unopened(1), "q", LARGE, SIZE));
        assert_bounded_growth(&broker, before, || {
            let conn = broker.connect();
            let ch = conn.channel(1);
            ch.qos(0, 50, false).ok();
            ch.consume("q", "t").ok();
            for n in 0..LARGE {
                let d = ch.delivery();
                assert!(d.body == body(n, SIZE), "message {n}");
                ch.ack(d.tag).send();
            }
            ch.expect_silence();
        });
    }

    // Small messages that are routed to thousands of queues need much work, which must not delay other clients.
    #[test]
    fn publishing_to_many_queues_does_not_block_other_clients() {
        const QUEUES: usize = 1500;
        const PUBLISHERS: usize = 20;
        let Some(broker) = Broker::own() else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        for _ in 0..QUEUES {
            let queue = ch.temp_queue();
            ch.queue_bind(&queue, "amq.fanout", "").ok();
        }
        for n in 0..PUBLISHERS {
            let body = vec![0; n % 2 * 10];
            publish_repeatedly(&broker, ch.publish("amq.fanout", "", body).persistent().bytes().repeat(300));
        }
        std::thread::sleep(Duration::from_secs(1));
        let end = Instant::now() + Duration::from_secs(3);
        while Instant::now() < end {
            let start = Instant::now();
            let other = broker.connect();
            round_trip(&other, 10);
            other.close();
            assert!(start.elapsed() < Duration::from_secs(5), "another client waited {:?}", start.elapsed());
        }
    }
}
