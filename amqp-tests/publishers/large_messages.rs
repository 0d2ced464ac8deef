//! Large messages arrive intact and need little more memory than their size (behaviours 48, 267).

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::support::wire::*;

const MIB: usize = 1 << 20;
/// Upper bound for the resident memory of a broker without messages.
const BASE_MEMORY_BYTES: u64 = 120 << 20;

/// Publishes a message of `length` octets that repeats `number`, without holding it in memory.
fn put_large(ch: Channel<'_>, queue: &str, number: u32, length: usize, persistent: bool) {
    begin_large(ch, queue, length, persistent);
    send_body(ch, number, length);
}

/// Sends the method and the content header, but no body.
fn begin_large(ch: Channel<'_>, queue: &str, length: usize, persistent: bool) {
    let props = Props { delivery_mode: Some(1 + u8::from(persistent)), ..Props::default() };
    ch.conn.send(ch.number, Encoder::method(60, 40).u16(0).short("").short(queue).u8(0));
    ch.conn.frame(2, ch.number, &props.encode(60, length as u64));
}

/// Sends `length` octets of a body in frames of 128 KiB.
fn send_body(ch: Channel<'_>, number: u32, length: usize) {
    let piece = number.to_be_bytes().repeat((131_072 - 8) / 4);
    let mut left = length;
    while left > 0 {
        let taken = left.min(piece.len());
        ch.conn.frame(3, ch.number, &piece[..taken]);
        left -= taken;
    }
}

/// Checks that a message is complete, and returns the number that it repeats.
fn number_of(d: &Delivery, length: usize) -> u32 {
    let number: [u8; 4] = d.body[..4].try_into().expect("four octets");
    assert_eq!(d.body.len(), length);
    assert!(d.body == number.repeat(length / 4), "a message is damaged");
    u32::from_be_bytes(number)
}

// behaviours 48, 267
#[test]
fn a_large_message_is_held_in_memory_once() {
    const LENGTH: usize = 128 * MIB;
    let Some(broker) = single_node(Broker::own) else { return };
    let (conn, other) = (broker.connect(), broker.connect());
    let (ch, theirs) = (conn.channel(1), other.channel(1));
    ch.queue_declare("q").durable().ok();
    ch.confirm_select().ok();
    theirs.consume("q", "t").ok();
    put_large(ch, "q", 7, LENGTH, true);
    let d = theirs.delivery();
    assert_eq!(number_of(&d, LENGTH), 7);
    theirs.ack(d.tag).send();
    assert!(ch.confirm().acked);
    theirs.expect_silence();
    let peak = broker.peak_bytes();
    assert!(peak < LENGTH as u64 + BASE_MEMORY_BYTES, "{} MiB for a message of 128 MiB", peak >> 20);
}

/// Returns the disk space of all files in a directory. Links to the same file count once.
fn disk_bytes(dir: &Path, counted: &mut BTreeSet<u64>) -> u64 {
    let entries = std::fs::read_dir(dir).expect("a directory").flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path(), counted),
        Ok(metadata) if counted.insert(metadata.ino()) => metadata.blocks() * 512,
        // The broker may have removed it.
        _ => 0,
    });
    sizes.sum()
}

// The log writes a large body before its queue has decided about it.
#[test]
fn large_messages_that_are_refused_again_and_again_are_not_written() {
    let Some(broker) = single_node(Broker::own) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().arg("x-max-length", 0).arg("x-overflow", "reject-publish").ok();
    ch.confirm_select().ok();
    for number in [0x1111_1111, 0x2222_2222, 0x2222_2222] {
        put_large(ch, "q", number, 4 * MIB, true);
        assert!(!ch.confirm().acked);
    }
    let files = std::fs::read_dir(broker.data_dir().join("log")).expect("the log").flatten();
    let log: Vec<_> = files.filter_map(|file| std::fs::read(file.path()).ok()).collect();
    let is_written = |fill| log.iter().any(|file| file.chunks(4096).any(|block| block == [fill; 4096]));
    assert_eq!([0x11, 0x22].map(is_written), [true, false]);
}

// A fanout must not multiply the bytes on disk: neither in the log nor in checkpoints nor after a restart.
#[test]
fn a_large_message_for_many_queues_is_stored_once() {
    check_stored_once("amq.fanout", "");
}

#[test]
fn a_large_dead_letter_for_many_queues_is_stored_once() {
    check_stored_once("", "expiring");
}

fn check_stored_once(exchange: &str, routing_key: &str) {
    const QUEUES: u8 = 40;
    const MESSAGES: u8 = 3;
    let Some(mut broker) = single_node(Broker::with_small_log) else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = |n: u8| format!("q{n}");
    for n in 0..QUEUES {
        ch.queue_declare(queue(n)).durable().ok();
        ch.queue_bind(&queue(n), "amq.fanout", "").ok();
    }
    ch.confirm_select().ok();
    ch.queue_declare("expiring")
        .durable()
        .arg("x-message-ttl", 0)
        .arg("x-dead-letter-exchange", "amq.fanout")
        .ok();
    let check_disk = |broker: &Broker, when: &str| {
        let bytes = disk_bytes(&broker.data_dir(), &mut BTreeSet::new());
        assert!(bytes < 40 * MIB as u64, "{} MiB on disk {when}", bytes >> 20);
    };
    for n in 0..MESSAGES {
        ch.publish(exchange, routing_key, vec![n; MIB]).persistent().send();
        assert_eq!(ch.confirms(u64::from(n) + 1, u64::from(n) + 1), [true]);
        ch.await_ready(&queue(0), u32::from(n) + 1);
        check_disk(&broker, "after a publish");
    }
    // A dead letter that its queue has not settled on disk would be sent again after the kill.
    let api = HttpApi::of(&broker);
    eventually("the settlements", || {
        (api.get("/queues/%2F/expiring/messages").1["scanned"] == 0).then_some(())
    });
    // This confirm follows them in the log. Its message goes nowhere.
    (0..QUEUES).for_each(|n| drop(ch.queue_unbind(&queue(n), "amq.fanout", "").ok()));
    ch.publish("", "expiring", "last").persistent().send();
    assert_eq!(ch.confirms(u64::from(MESSAGES) + 1, u64::from(MESSAGES) + 1), [true]);
    for when in ["after a kill", "after a second kill"] {
        broker.kill();
        broker.restart();
        check_disk(&broker, when);
    }
    let conn = broker.connect();
    let ch = conn.channel(1);
    for n in [0, 1, QUEUES - 1] {
        for fill in 0..MESSAGES {
            assert!(
                ch.pull(&queue(n)).expect("a message").body == vec![fill; MIB],
                "message {fill} of queue {n}"
            );
        }
    }
    for n in 0..QUEUES {
        assert!(ch.queue_delete(&queue(n)).ok().count() <= u32::from(MESSAGES));
    }
}

// behaviour 267: incomplete messages of several publishers do not fill the memory together
#[test]
fn publishers_of_large_messages_take_turns() {
    const LENGTH: usize = 24 * MIB;
    const PUBLISHERS: u32 = 8;
    let config = "[memory]\nmessages_bytes = 50331648\nlarge_messages_bytes = 8388608\n";
    let Some(broker) = single_node(|| Broker::own_with(config)) else { return };
    for durable in [false, true] {
        let conn = broker.connect();
        let ch = conn.channel(1);
        let queue = unique("q");
        let declare = ch.queue_declare(&queue);
        if durable {
            declare.durable().ok()
        } else {
            declare.ok()
        };
        std::thread::scope(|scope| {
            for publisher in 0..PUBLISHERS {
                let (broker, queue) = (&broker, &queue);
                scope.spawn(move || {
                    let conn = broker.connect();
                    let ch = conn.channel(1);
                    ch.confirm_select().ok();
                    for n in 0..2 {
                        put_large(ch, queue, publisher * 2 + n, LENGTH, durable);
                    }
                    assert_eq!(ch.confirms(1, 2), [true, true]);
                });
            }
        });
        let mut numbers: Vec<_> =
            (0..PUBLISHERS * 2).map(|_| number_of(&ch.pull_soon(&queue), LENGTH)).collect();
        for publisher in 0..PUBLISHERS {
            assert!(numbers.iter().filter(|n| **n / 2 == publisher).is_sorted(), "out of order: {numbers:?}");
        }
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..PUBLISHERS * 2), "{numbers:?}");
        let peak = broker.peak_bytes() >> 20;
        assert!(peak < 300, "{peak} MiB for 384 MiB of messages, durable: {durable}");
    }
}

// A publisher that sends nothing loses its turn, but the part of the message that it has sent is kept.
#[test]
fn a_stalled_large_message_does_not_block_other_publishers() {
    let Some(broker) = Broker::own_with("[memory]\nlarge_messages_bytes = 1048576\n") else { return };
    let (stopped, gone, other) = (broker.connect(), broker.connect(), broker.connect());
    let (slow, lost, ch) = (stopped.channel(1), gone.channel(1), other.channel(1));
    ch.queue_declare("q").ok();
    ch.confirm_select().ok();
    for half_sent in [slow, lost] {
        begin_large(half_sent, "q", 16 * MIB, false);
        send_body(half_sent, 1, 4 * (131_072 - 8));
    }
    gone.abort();
    let start = Instant::now();
    for n in 1..=4 {
        put_large(ch, "q", 10, 8 * MIB, false);
        assert_eq!(ch.confirm().number, n);
    }
    assert!(start.elapsed() < Duration::from_secs(10), "waited {:?}", start.elapsed());
    send_body(slow, 1, 16 * MIB - 4 * (131_072 - 8));
    ch.await_ready("q", 5);
    let mut all: Vec<_> = (0..5).map(|_| ch.pull_soon("q")).collect();
    assert_eq!(number_of(&all.pop().expect("the fifth"), 16 * MIB), 1);
    assert!(all.iter().all(|d| number_of(d, 8 * MIB) == 10));
}

// A single-threaded client reads deliveries only after it has written all of its publish.
#[test]
fn a_client_may_publish_a_large_message_before_reading_one() {
    const LENGTH: usize = 32 * MIB;
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").ok();
    put_large(ch, "q", 1, LENGTH, false);
    ch.await_ready("q", 1);
    ch.consume("q", "t").ok();
    ch.put("q", 2_u32.to_be_bytes().repeat(LENGTH / 4));
    for number in [1, 2] {
        assert_eq!(number_of(&ch.delivery(), LENGTH), number);
    }
}

// The broker must resume reading from such a connection, or it would miss the `close-ok`.
#[test]
fn a_connection_waiting_to_send_a_large_message_can_be_closed() {
    const PIECE: usize = 131_072 - 8;
    let Some(broker) = Broker::own_with("[memory]\nlarge_messages_bytes = 1048576\n") else { return };
    let api = HttpApi::of(&broker);
    let conn = broker.connect();
    let ch = conn.channel(1);
    let (is_over, (turn_sender, turn_receiver)) = (AtomicBool::new(false), mpsc::channel());
    std::thread::scope(|scope| {
        let (broker, is_over) = (&broker, &is_over);
        scope.spawn(move || {
            let conn = broker.connect();
            let ch = conn.channel(1);
            begin_large(ch, "q", 128 * MIB, false);
            send_body(ch, 1, 128 * PIECE);
            turn_sender.send(()).expect("the test waits");
            // Keeps its turn by sending slowly, for up to eight seconds.
            for _ in 0..800 {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                send_body(ch, 1, PIECE);
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        turn_receiver.recv().expect("the other publisher sends");
        begin_large(ch, "q", 16 * MIB, false);
        let name = eventually("the connection to wait", || {
            // Only connections with unread data are in state `flow`.
            send_body(ch, 2, PIECE);
            std::thread::sleep(Duration::from_millis(100));
            let (_, list) = api.get("/connections");
            // On a busy machine, the other publisher has unread data too.
            let first = list.as_array()?.iter().min_by_key(|one| one["connected_at"].as_u64());
            let waiting = first.filter(|one| one["state"] == "flow")?;
            waiting["name"].as_str().map(str::to_owned)
        });
        let start = Instant::now();
        let path = format!("/connections/{}", name.replace(' ', "%20").replace('>', "%3E"));
        assert_eq!(api.delete(&path).0, 204);
        conn.expect_close(320, (0, 0), "CONNECTION_FORCED - ...");
        is_over.store(true, Ordering::Relaxed);
        assert!(start.elapsed() < Duration::from_secs(5), "ended after {:?}", start.elapsed());
    });
}

// Covers messages that exceed the memory limit, in the log and in the cold store.
#[test]
fn large_messages_survive_a_kill() {
    const LENGTH: usize = 6 * MIB;
    let config =
        "[memory]\nmessages_bytes = 1048576\n[storage]\nsegment_bytes = 4194304\nlog_bytes_max = 8388608\n";
    let Some(mut broker) = single_node(|| Broker::own_with(config)) else { return };
    {
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.queue_declare("q").durable().ok();
        ch.confirm_select().ok();
        for n in 0..8 {
            put_large(ch, "q", n, LENGTH, true);
            assert!(ch.confirm().acked);
        }
        let d = ch.get("q").expect("a message");
        assert_eq!(number_of(&d, LENGTH), 0);
        ch.ack(d.tag).send();
        ch.expect_silence();
        std::thread::sleep(Duration::from_millis(500)); // a checkpoint or two
        put_large(ch, "q", 8, LENGTH, true);
        assert!(ch.confirm().acked);
    }
    for _ in 0..2 {
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        let unacked: Vec<_> = (1..9).map(|n| (n, ch.get_soon("q"))).collect();
        for (n, d) in &unacked {
            assert_eq!(number_of(d, LENGTH), *n);
        }
        assert!(ch.get("q").is_none());
    }
}

// Large bodies are split into frames while they are written, small ones before.
#[test]
fn large_and_small_messages_stay_in_order() {
    let conn = Dial { frame_max: 5000, ..Dial::shared() }.open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    let sizes = [1, 3 * MIB, 10, 256 * 1024, 256 * 1024 - 1, 0, 1_000_003];
    for (n, size) in (0..).zip(sizes) {
        ch.publish("", &queue, [n].repeat(size)).send();
    }
    ch.consume(&queue, "t").ok();
    // The reply to a durable declaration waits for the disk and delays everything after it.
    let durable = unique("durable");
    ch.queue_declare(&durable).durable().send();
    ch.conn.answer(1).method().is((50, 11));
    for (n, size) in (0..).zip(sizes) {
        let d = ch.delivery();
        assert!(d.body == [n].repeat(size), "message {n} is out of order or damaged");
    }
    for (n, size) in (0..).zip(sizes) {
        ch.publish("", &queue, [n].repeat(size)).mandatory().send();
        assert_eq!(ch.delivery().body.len(), size);
    }
    assert!(conn.frame_size_max_seen() <= 5000, "a frame of {}", conn.frame_size_max_seen());
    ch.queue_delete(&durable).ok();
}
