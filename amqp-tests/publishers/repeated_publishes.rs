//! Sequences of publishes that differ only in their bodies. The broker handles them faster by comparing each
//! one with the previous one, and must notice every change in between.

use std::time::Duration;

use crate::support::conn::frame;
use crate::support::wire::*;

/// Encodes three publishes with the same exchange and key, and bodies such as "a1", "a2", "a3".
fn publish_three(ch: Channel<'_>, exchange: &str, key: &str, prefix: char) -> Vec<u8> {
    (1..=3).flat_map(|n| ch.publish(exchange, key, format!("{prefix}{n}")).bytes()).collect()
}

/// Returns the bodies that [`publish_three`] creates for each of these prefixes.
fn expected_bodies(prefixes: &str) -> Vec<String> {
    prefixes.chars().flat_map(|prefix| (1..=3).map(move |n| format!("{prefix}{n}"))).collect()
}

/// Checks that the queue contains exactly the messages with these prefixes.
fn assert_content(ch: Channel<'_>, queue: &str, prefixes: &str) {
    let wanted = expected_bodies(prefixes);
    ch.await_ready(queue, u32::try_from(wanted.len()).expect("few"));
    assert_eq!(ch.pull_all(queue), wanted);
}

// Everything is sent in one write, so the broker must apply the methods in their order.
#[test]
fn topology_changes_between_publishes_affect_the_next_one() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let fanout = ch.temp_exchange("fanout");
    let [first, second, third] = [(); 3].map(|()| ch.temp_queue());
    ch.queue_bind(&first, &fanout, "").ok();
    let all = [
        publish_three(ch, &fanout, "k", 'a'),
        ch.queue_bind(&second, &fanout, "").nowait().bytes(),
        publish_three(ch, &fanout, "k", 'b'),
        ch.queue_unbind(&first, &fanout, "").bytes(),
        publish_three(ch, &fanout, "k", 'c'),
        ch.queue_bind(&third, &fanout, "").nowait().bytes(),
        ch.queue_delete(&second).nowait().bytes(),
        publish_three(ch, &fanout, "k", 'd'),
        ch.exchange_delete(&fanout).nowait().bytes(),
        publish_three(ch, &fanout, "k", 'e'),
    ];
    conn.raw(&all.concat());
    ch.method().is((50, 51));
    let text = format!("NOT_FOUND - no exchange '{fanout}' in vhost '/'");
    ch.expect_close(404, (60, 40), &text);
    assert_content(other, &first, "ab");
    assert_content(other, &third, "d");
    other.queue_declare(&second).passive().expect_close(404, (50, 10), "NOT_FOUND...");
    ch.open().ok();
    ch.expect_silence();
}

// The publisher's connection sends only publishes, so the broker must notice changes made by others.
#[test]
fn topology_changes_of_another_connection_affect_the_next_publish() {
    let (conn, others) = (Conn::open(), Conn::open());
    let (ch, other) = (conn.channel(1), others.channel(1));
    let exchange = other.temp_exchange("direct");
    let [first, second] = [(); 2].map(|()| other.temp_queue());
    other.queue_bind(&first, &exchange, "k").ok();
    let put = |prefix| conn.raw(&publish_three(ch, &exchange, "k", prefix));
    for _ in 0..20 {
        put('a');
        assert_content(other, &first, "a");
        other.queue_bind(&second, &exchange, "k").ok();
        put('b');
        assert_content(other, &second, "b");
        other.queue_unbind(&first, &exchange, "k").ok();
        put('c');
        assert_content(other, &second, "c");
        other.queue_delete(&second).ok();
        put('d'); // unroutable
        ch.sync();
        // Another queue of the same name, and one that is bound through a second exchange.
        other.queue_declare(&second).scratch().ok();
        other.queue_bind(&second, "amq.fanout", "").ok();
        other.exchange_bind("amq.fanout", &exchange, "k").ok();
        put('e');
        other.await_ready(&second, 3);
        other.exchange_unbind("amq.fanout", &exchange, "k").ok();
        put('f'); // unroutable
        ch.sync();
        other.queue_unbind(&second, "amq.fanout", "").ok();
        assert_content(other, &second, "e");
        assert_content(other, &first, "b");
        other.queue_bind(&first, &exchange, "k").ok();
    }
    put('a');
    ch.sync();
    other.exchange_delete(&exchange).ok();
    put('b');
    ch.expect_close(404, (60, 40), &format!("NOT_FOUND - no exchange '{exchange}' in vhost '/'"));
    assert_content(other, &first, "a");
}

// Uses more keys than the broker caches, on two channels, and changes the bindings between rounds.
#[test]
fn publishes_with_alternating_keys_are_routed_correctly() {
    const KEYS: usize = 300;
    let (conn, others) = (Conn::open(), Conn::open());
    let (one, two, other) = (conn.channel(1), conn.channel(2), others.channel(1));
    let exchange = other.temp_exchange("direct");
    let queues = [(); 4].map(|()| other.temp_queue());
    two.confirm_select().ok();
    for key in 0..KEYS {
        other.queue_bind(&queues[key % 4], &exchange, &format!("k{key}")).ok();
    }
    let mut confirmed = 0;
    for round in 0..8 {
        let mut all = Vec::new();
        let mut wanted = [(); 4].map(|()| Vec::new());
        for n in 0..3 * KEYS {
            // Even rounds use only seven keys, so that these repeat often.
            let key = if round % 2 == 0 { n % 7 } else { n * (round + 1) % KEYS };
            let (ch, name) = if n % 3 == 0 { (two, "two") } else { (one, "one") };
            let body = format!("{name} {round} {n}{}", "x".repeat(n % 5 * 30));
            all.extend(ch.publish(&exchange, &format!("k{key}"), &body).bytes());
            wanted[(key + round) % 4].push(body);
        }
        conn.raw(&all);
        assert!(two.confirms(confirmed + 1, confirmed + KEYS as u64).iter().all(|acked| *acked));
        confirmed += KEYS as u64;
        one.sync();
        for (queue, mut wanted) in queues.iter().zip(wanted) {
            other.await_ready(queue, u32::try_from(wanted.len()).expect("few"));
            let mut got = other.pull_all(queue);
            // Messages are ordered only within a channel.
            for bodies in [&mut got, &mut wanted] {
                bodies.sort_by_key(|body| body.starts_with("two"));
            }
            assert!(got == wanted, "round {round}: {got:?} instead of {wanted:?}");
        }
        for key in 0..KEYS {
            let (old, new) = ((key + round) % 4, (key + round + 1) % 4);
            other.queue_unbind(&queues[old], &exchange, &format!("k{key}")).ok();
            other.queue_bind(&queues[new], &exchange, &format!("k{key}")).ok();
        }
    }
}

// Covers queues that are deleted by auto-delete, by their exclusive connection and by expiry.
#[test]
fn mandatory_publishes_are_returned_after_their_queue_is_deleted() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, others) = (broker.connect(), broker.connect());
    let (ch, other) = (conn.channel(1), others.channel(1));
    let owner = broker.connect();
    let exclusive = owner.channel(1).temp_queue();
    let [auto_delete, expiring] = ["auto-delete", "expiring"].map(unique);
    other.queue_declare(&auto_delete).auto_delete().ok();
    other.consume(&auto_delete, "t").no_ack().ok();
    other.queue_declare(&expiring).arg("x-expires", 100_000).ok();
    let deletions: [(&str, &dyn Fn()); 3] = [
        (&expiring, &|| broker.advance(100_000)),
        (&exclusive, &|| owner.close()),
        (&auto_delete, &|| drop(other.cancel("t").ok())),
    ];
    for (queue, delete) in deletions {
        let put = || conn.raw(&ch.publish("", queue, "m").mandatory().bytes().repeat(3));
        put();
        ch.expect_silence();
        delete();
        others.channel(2).await_gone(queue);
        others.unopened(2).close().ok();
        put();
        for _ in 0..3 {
            let returned = ch.method().is((60, 50)).delivery();
            assert_eq!((returned.reply.0, &*returned.routing_key), (312, queue));
        }
    }
}

#[test]
fn confirm_select_between_publishes_numbers_the_following_ones() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    let all = [
        publish_three(ch, "", &queue, 'a'),
        ch.confirm_select().nowait().bytes(),
        publish_three(ch, "", &queue, 'b'),
        ch.confirm_select().nowait().bytes(),
        publish_three(ch, "", &queue, 'c'),
    ];
    conn.raw(&all.concat());
    assert_eq!(ch.confirms(1, 6), [true; 6]);
    ch.expect_silence();
    assert_content(ch, &queue, "abc");
}

// A reopened channel must not inherit the confirm mode or an incomplete message.
#[test]
fn a_reopened_channel_starts_without_state() {
    let conn = Conn::open();
    let queue = conn.channel(1).temp_queue();
    let ch = conn.unopened(2);
    let one = ch.publish("", &queue, "half").bytes();
    for rounds in [1, 30] {
        let round = [
            ch.open().bytes(),
            ch.confirm_select().nowait().bytes(),
            publish_three(ch, "", &queue, 'a'),
            ch.close().bytes(),
            ch.open().bytes(),
            publish_three(ch, "", &queue, 'b'),
            ch.close().bytes(),
        ];
        conn.raw(&round.concat().repeat(rounds));
        let mut answers = Vec::new();
        while answers.len() < rounds * 4 {
            let m = ch.method();
            if m.ids == (60, 80) {
                // Confirms may only arrive between `open-ok` and `close-ok` of the first use.
                assert!(answers.len() % 4 == 1 && m.confirm().number <= 3, "after {answers:?}");
            } else {
                answers.push(m.ids);
            }
        }
        assert_eq!(answers, [(20, 11), (20, 41), (20, 11), (20, 41)].repeat(rounds));
        assert_content(conn.unopened(1), &queue, &"ab".repeat(rounds));
    }
    ch.open().ok();
    conn.raw(&[&one[..], &one[..], &one[..one.len() - 12]].concat());
    ch.close().send(); // before the message is complete
    conn.expect_close_code(&[501, 505]);
}

#[test]
fn a_repeated_publish_on_a_closed_channel_is_refused() {
    let conn = Conn::open();
    let queue = conn.channel(1).temp_queue();
    let ch = conn.channel(2);
    let put = publish_three(ch, "", &queue, 'a');
    conn.raw(&[&put[..], &ch.close().bytes(), &put].concat());
    ch.method().is((20, 41));
    conn.expect_close(504, (60, 40), "CHANNEL_ERROR - expected 'channel.open'");
}

// The broker ignores a channel between its `close` and the client's `close-ok`.
#[test]
fn publishes_on_a_channel_closed_by_the_broker_are_dropped() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let queue = ch.temp_queue();
    let all = [
        publish_three(ch, "", &queue, 'a'),
        publish_three(other, "", &queue, 'b'),
        ch.publish(&unique("missing"), "k", "m").bytes(),
        publish_three(ch, "", &queue, 'c'),
        publish_three(other, "", &queue, 'd'),
        publish_three(ch, "", &queue, 'e'),
        ch.close_ok().bytes(),
        ch.open().bytes(),
        publish_three(ch, "", &queue, 'f'),
    ];
    conn.raw(&all.concat());
    assert_eq!(ch.method().is((20, 40)).close().code, 404);
    ch.method().is((20, 11));
    other.await_ready(&queue, 12);
    let mut got = other.pull_all(&queue);
    got.sort_unstable();
    assert_eq!(got, expected_bodies("abdf"));
}

// Splits the octets of five publishes at every position into two or three writes.
#[test]
fn publishes_may_be_split_at_any_octet() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.confirm_select().ok();
    let bodies = ["first", "second", "", "x", "the last"];
    let whole: Vec<u8> =
        bodies.iter().flat_map(|body| ch.publish("", &queue, body).header("h", "v").bytes()).collect();
    let (mut rounds, mut confirmed) = (0, 0);
    for step in [0, 1, 13] {
        for at in 1..whole.len() - step {
            let (front, rest) = whole.split_at(at);
            let (middle, back) = rest.split_at(step);
            for piece in [front, middle, back] {
                conn.raw(piece);
                std::thread::sleep(Duration::from_micros(300)); // so that most pieces are read separately
            }
            rounds += 1;
        }
        let published = rounds * bodies.len() as u64;
        assert!(ch.confirms(confirmed + 1, published).iter().all(|acked| *acked));
        confirmed = published;
    }
    ch.consume(&queue, "t").no_ack().ok();
    for round in 0..rounds {
        assert_eq!(ch.texts(bodies.len()), bodies, "round {round}");
    }
    ch.expect_silence();
}

// Complete publishes of one channel may arrive between any two frames of another channel.
#[test]
fn publishes_of_two_channels_may_interleave_at_every_frame() {
    let conn = Dial { frame_max: 4096, ..Dial::shared() }.open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let queue = ch.temp_queue();
    let large = "l".repeat(4088 * 2 + 5);
    let frames = split_frames(&ch.publish("", &queue, &large).bytes());
    assert_eq!(frames.len(), 5);
    let mut all = Vec::new();
    for frame in &frames {
        all.extend(publish_three(other, "", &queue, 'o'));
        all.extend_from_slice(frame);
        all.extend(publish_three(other, "", &queue, 'p'));
    }
    all.extend(publish_three(ch, "", &queue, 'c'));
    conn.raw(&all);
    ch.await_ready(&queue, 34);
    let got = ch.pull_all(&queue);
    assert_eq!(got.iter().filter(|text| **text == large).count(), 1);
    let of = |prefixes: [char; 2]| {
        got.iter().filter(|text| text.starts_with(prefixes)).cloned().collect::<Vec<_>>()
    };
    assert_eq!(of(['o', 'p']), expected_bodies(&"op".repeat(5)));
    assert_eq!(of(['c', 'l'])[1..], expected_bodies("c"));
}

/// Splits octets into frames.
fn split_frames(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let size = u32::from_be_bytes([bytes[3], bytes[4], bytes[5], bytes[6]]) as usize;
        let (frame, rest) = bytes.split_at(size + 8);
        frames.push(frame.to_vec());
        bytes = rest;
    }
    frames
}

// Invalid publishes must be refused even after several equal valid ones.
#[test]
fn invalid_frames_after_valid_publishes_are_refused() {
    for before in [0, 1, 5] {
        for (fault, code) in [("inside", 505), ("end", 501), ("long", 501), ("header", 505)] {
            let conn = Conn::open();
            let ch = conn.channel(1);
            let queue = ch.temp_queue();
            let valid = ch.publish("", &queue, "body").bytes();
            let frames = split_frames(&valid);
            let invalid = match fault {
                "inside" => [&frames[0], &frames[1], &valid[..]].concat(),
                "end" => [&valid[..valid.len() - 1], &[0]].concat(),
                "long" => [&frames[0], &frames[1], &frame(3, 1, b"longer")[..]].concat(),
                _ => [&frames[0], &frames[2][..]].concat(),
            };
            conn.raw(&[&valid.repeat(before), &invalid[..]].concat());
            let close = conn.expect_close_code(&[501, 505]);
            assert_eq!(close.code, code, "{fault} after {before} publishes: {close:?}");
        }
    }
}

#[test]
fn publishes_with_bodies_of_different_sizes_are_complete() {
    let conn = Dial { frame_max: 4096, ..Dial::shared() }.open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.confirm_select().ok();
    let sizes = [5, 0, 5, 1, 0, 0, 4088, 4089, 4088, 4087, 30_000, 5, 5, 300_000, 1, 8176, 8177, 0, 255, 256];
    let bodies: Vec<Vec<u8>> = (b'a'..=b'z')
        .cycle()
        .zip(sizes.into_iter().chain(0..200))
        .map(|(prefix, size)| vec![prefix; size])
        .collect();
    let mut all: Vec<u8> = bodies.iter().flat_map(|body| ch.publish("", &queue, body).bytes()).collect();
    // An empty body may have an empty frame (behaviour 47), and other bodies may contain empty frames.
    let with_empty_frame = [ch.publish("", &queue, "").bytes(), frame(3, 1, &[])].concat();
    all.extend([with_empty_frame.repeat(3), ch.publish("", &queue, "1").bytes(), with_empty_frame].concat());
    all.extend(split_frames(&ch.publish("", &queue, "12345678").bytes())[..2].concat());
    all.extend([&b"123"[..], b"", b"45678"].iter().flat_map(|part| frame(3, 1, part)));
    conn.raw(&all);
    assert!(ch.confirms(1, bodies.len() as u64 + 6).iter().all(|acked| *acked));
    for body in &bodies {
        let d = ch.pull(&queue).expect("a message");
        assert!(d.body == *body, "{} octets arrived as {}", body.len(), d.body.len());
    }
    assert_eq!(ch.pull_all(&queue), ["", "", "", "1", "", "12345678"]);
}

// Equal messages still have different arrival times. The test starts its own broker, because topology changes
// by other tests would end the fast handling of equal publishes.
#[test]
fn repeated_publishes_expire_by_their_own_arrival_time() {
    let Some(broker) = Broker::temporary() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let queue = unique("ttl");
    ch.queue_declare(&queue).scratch().arg("x-message-ttl", 200_000).ok();
    conn.raw(&publish_three(ch, "", &queue, 'a'));
    broker.advance(100_000);
    conn.raw(&publish_three(ch, "", &queue, 'b'));
    broker.advance(120_000);
    conn.raw(&publish_three(ch, "", &queue, 'c'));
    broker.advance(30_000); // messages with a wrong arrival time would expire now
    assert_eq!(ch.pull_all(&queue), expected_bodies("bc"));
}
