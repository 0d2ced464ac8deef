//! Faulty clients, invalid input and usage patterns of client libraries (behaviours 262-268).

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::wait::PATIENCE;
use crate::support::wire::*;

/// Checks that the broker still accepts connections and delivers messages.
fn assert_broker_works() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.put(&queue, "still working");
    assert_eq!(ch.pull_soon(&queue).text(), "still working");
}

// behaviour 268
#[test]
fn an_incomplete_frame_ends_with_a_heartbeat_timeout() {
    let conn = Dial { heartbeat_s: 1, ..Dial::shared() }.open();
    conn.channel(1);
    conn.raw(&[1, 0, 1, 0, 0, 1]);
    assert_broker_works();
    conn.heartbeats_within(Duration::from_secs(6));
    conn.expect_socket_closed();
}

// behaviour 263
#[test]
fn incomplete_publishes_of_lost_connections_are_discarded() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    for cut in [1, 7, 12, 30, 45, 50] {
        let lost = Conn::open();
        lost.channel(1);
        let mut bytes = crate::support::conn::frame(
            1,
            1,
            &Encoder::method(60, 40).u16(0).short("").short(&queue).u8(0).0,
        );
        bytes.extend(crate::support::conn::frame(2, 1, &Props::default().encode(60, 1000)));
        bytes.extend(crate::support::conn::frame(3, 1, &[0; 500]));
        lost.raw(&bytes[..bytes.len() * cut / 50]);
        lost.abort();
    }
    ch.put(&queue, "whole");
    assert_eq!(ch.pull_soon(&queue).text(), "whole");
    assert_eq!(ch.counts(&queue).0, 0);
}

#[test]
fn random_octets_do_not_affect_other_connections() {
    let other = Conn::open();
    let ch = other.channel(1);
    let mut runner = TestRunner::new(Config { cases: 48, failure_persistence: None, ..Config::default() });
    let outcome = runner.run(&proptest::collection::vec(any::<u8>(), 0..300), |octets| {
        let conn = Conn::open();
        conn.channel(1);
        conn.raw(&octets);
        conn.abort();
        ch.sync();
        Ok(())
    });
    outcome.expect("the other connection keeps working");
    assert_broker_works();
}

#[test]
fn malformed_methods_do_not_affect_other_connections() {
    let other = Conn::open();
    let ch = other.channel(1);
    let ids = prop_oneof![
        Just((50_u16, 10_u16)),
        Just((40, 10)),
        Just((50, 20)),
        Just((60, 20)),
        Just((60, 40)),
        Just((60, 80)),
        Just((60, 10)),
        Just((20, 40)),
        Just((10, 50)),
        Just((10, 11)),
        Just((60, 70)),
        Just((85, 10))
    ];
    let fields = proptest::collection::vec(any::<u8>(), 0..60);
    let mut runner = TestRunner::new(Config { cases: 64, failure_persistence: None, ..Config::default() });
    let outcome = runner.run(&(ids, fields, 0..3_u16, 1..4_u8), |(ids, fields, channel, kind)| {
        let conn = Conn::open();
        conn.channel(1);
        conn.frame(kind, channel, &Encoder::method(ids.0, ids.1).raw(&fields).0);
        conn.frame(2, channel, &fields);
        let close = Encoder::method(10, 50).u16(200).short("").u16(0).u16(0);
        conn.send(0, close);
        while matches!(conn.next(0), Event::Method(m) if m.ids != (10, 51) && m.ids != (10, 50)) {}
        conn.abort();
        ch.sync();
        Ok(())
    });
    outcome.expect("the other connection keeps working");
    assert_broker_works();
}

#[test]
fn deep_tables_and_wrong_lengths_do_not_affect_other_connections() {
    let mut deep = b"V".to_vec();
    for _ in 0..3000 {
        deep = Encoder::default().u8(b'F').long(Encoder::default().short("t").raw(&deep).0).0;
    }
    let conn = Conn::open();
    conn.channel(1).queue_declare(unique("deep")).exclusive().arg("deep", Value::Raw(deep)).send();
    conn.heartbeats_within(Duration::from_millis(100));
    let conn = Conn::open();
    let head = Encoder::default().u16(0).short(unique("wrong-length")).u8(4);
    for length in [u32::MAX, 1000, 5] {
        conn.unopened(1).open().send();
        conn.unopened(1).any((50, 10), &head.clone().u32(length).short("k").raw(b"S").u32(u32::MAX).0).send();
    }
    conn.heartbeats_within(Duration::from_millis(100));
    assert_broker_works();
}

// behaviours 16, 262
#[test]
fn channel_2047_can_be_opened() {
    let conn = Conn::open();
    conn.channel(2047).sync();
}

// behaviour 262
#[test]
fn hundreds_of_connections_can_be_opened_and_closed() {
    for _ in 0..3 {
        let conns: Vec<_> = (0..100).map(|_| Conn::open()).collect();
        for conn in &conns {
            conn.channel(1).temp_queue();
        }
        for (n, conn) in conns.into_iter().enumerate() {
            if n % 2 == 0 { conn.close() } else { conn.abort() }
        }
    }
    assert_broker_works();
}

// behaviour 265
#[test]
fn tasks_of_a_lost_worker_are_redelivered_to_another() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("tasks");
    ch.queue_declare(&queue).arg("x-expires", 60_000).ok();
    let lost = Conn::open();
    let theirs = lost.channel(1);
    theirs.qos(0, 4, false).ok();
    theirs.consume(&queue, "lost").ok();
    for n in 0..4 {
        ch.put(&queue, n.to_string());
    }
    theirs.deliveries(4);
    ch.qos(0, 4, false).ok();
    ch.consume(&queue, "next").ok();
    lost.abort();
    for n in 0..4 {
        let d = ch.delivery();
        assert_eq!((d.text(), d.redelivered), (n.to_string(), true));
        ch.ack(d.tag).send();
    }
    ch.queue_delete(&queue).ok();
}

// behaviour 265
#[test]
fn the_global_prefetch_can_be_raised_for_each_task() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, true).ok();
    ch.consume(&queue, "t").ok();
    for n in 1..=30_u16 {
        ch.put(&queue, n.to_string());
        assert_eq!(ch.delivery().text(), n.to_string());
        ch.qos(0, n + 1, true).ok();
    }
}

// behaviour 265: Celery's remote control commands
#[test]
fn a_broadcast_reaches_all_workers_and_their_replies_return() {
    let controller = Conn::open();
    let ch = controller.channel(1);
    let (control, replies) = (unique("pidbox"), unique("reply.pidbox"));
    ch.exchange_declare(&control, "fanout").auto_delete().ok();
    ch.exchange_declare(&replies, "direct").auto_delete().ok();
    let inbox = |ch: Channel<'_>, exchange: &str, key: &str| {
        let queue = unique("inbox");
        ch.queue_declare(&queue).auto_delete().arg("x-expires", 10_000).arg("x-message-ttl", 300_000).ok();
        ch.queue_bind(&queue, exchange, key).ok();
        ch.consume(&queue, "t").no_ack().ok();
        queue
    };
    let key = unique("ticket");
    let reply_queue = inbox(ch, &replies, &key);
    let workers: Vec<_> = (0..3).map(|_| Conn::open()).collect();
    let inboxes: Vec<_> = workers.iter().map(|conn| inbox(conn.channel(1), &control, "")).collect();
    ch.publish(&control, "", "ping").send();
    for (n, conn) in workers.iter().enumerate() {
        let worker = conn.unopened(1);
        assert_eq!(worker.delivery().text(), "ping");
        worker.publish(&replies, &key, format!("pong {n}")).send();
    }
    let mut pongs = ch.texts(3);
    pongs.sort();
    assert_eq!(pongs, ["pong 0", "pong 1", "pong 2"]);
    workers.into_iter().for_each(Conn::abort);
    let observer = controller.channel(2);
    inboxes.iter().for_each(|queue| observer.await_gone(queue));
    let text = format!("NOT_FOUND - no exchange '{control}' in vhost '/'");
    observer.exchange_declare(&control, "fanout").passive().expect_close(404, (40, 10), &text);
    assert_eq!(ch.counts(&reply_queue), (0, 1));
}

// behaviour 264
#[test]
fn deleted_queues_release_their_memory() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let round = || {
        let names: Vec<_> = (0..1000).map(|n| format!("queue {n}")).collect();
        for (n, name) in names.iter().enumerate() {
            let call = ch.queue_declare(name).nowait();
            let call = if n % 10 == 0 { call.durable() } else { call };
            call.send();
            ch.queue_bind(name, "amq.topic", &format!("{n}.#")).nowait().send();
            ch.put(name, "m");
        }
        ch.sync();
        names.iter().for_each(|name| ch.queue_delete(name).nowait().send());
        ch.sync();
        ch.publish("amq.topic", "7.x", "m").mandatory().send();
        ch.method().is((60, 50));
    };
    (0..3).for_each(|_| round());
    let before = broker.resident_bytes();
    // Over 28 rounds, a leak stands out from the buffers of the allocator and the store.
    (0..28).for_each(|_| round());
    let grown_mib = broker.resident_bytes().saturating_sub(before) >> 20;
    assert!(grown_mib < 40, "28,000 deleted queues need {grown_mib} MiB");
}

// behaviour 266
#[test]
fn names_of_exclusive_queues_can_be_reused_after_close() {
    let queue = unique("mine");
    for _ in 0..20 {
        let conn = Conn::open();
        let ch = conn.channel(1);
        ch.queue_declare(&queue).exclusive().ok();
        ch.consume(&queue, "t").exclusive().ok();
        ch.consume(&queue, "t").send();
        conn.expect_close(530, (60, 20), "NOT_ALLOWED - ...");
    }
}

#[test]
fn too_many_connections_leave_file_descriptors_for_the_log() {
    let Some(broker) = Broker::with_ulimit("-n 256") else { return };
    // The client sockets belong to this process, so its own limit must be high enough.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .expect("the limit can be raised up to the maximum");
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("q").durable().ok();
    ch.confirm_select().ok();
    let connections = [(broker.management(), 20), (broker.metrics(), 20), (broker.address(), 260)];
    let sockets = connections.into_iter().flat_map(|(address, count)| std::iter::repeat_n(address, count));
    let mut idle: Vec<_> =
        sockets.map(|address| TcpStream::connect(address).expect("the broker listens")).collect();
    // Connections are accepted in order, so the broker has reached its limit when the last one is closed.
    let last = idle.last_mut().expect("many");
    last.set_read_timeout(Some(PATIENCE)).expect("a socket option");
    assert_eq!(last.read(&mut [0]).ok(), Some(0), "connections above the limit are closed");
    for _ in 0..40 {
        ch.publish("", "q", vec![7; 100_000]).persistent().send();
        assert!(ch.confirm().acked);
    }
}

// behaviours 161, 267
#[test]
fn a_consumer_with_acks_receives_20000_messages() {
    let conn = Conn::open();
    let publisher = Conn::open();
    let (ch, out) = (conn.channel(1), publisher.channel(1));
    let queue = ch.temp_queue();
    ch.qos(0, 50, false).ok();
    ch.consume(&queue, "t").ok();
    for n in 0..20_000 {
        out.put(&queue, n.to_string());
    }
    for n in 0..20_000_u64 {
        let d = ch.delivery();
        assert_eq!(d.text(), n.to_string());
        if n % 25 == 24 {
            ch.ack(d.tag).multiple().send();
        }
    }
}
