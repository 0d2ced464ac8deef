//! Large numbers of objects and the limits of names, tables and channels (behaviours 14-16, 49, 262-264).

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::support::conn::frame;
use crate::support::wire::*;

/// Awaits `count` replies of this method on one channel.
fn await_replies(ch: Channel<'_>, ids: (u16, u16), count: usize) {
    (0..count).for_each(|_| drop(ch.conn.answer(ch.number).method().is(ids)));
}

// behaviour 49: reply texts are truncated to 255 octets at a character boundary
#[test]
fn non_ascii_names_of_255_octets_are_accepted_and_shown_in_errors() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for (character, left) in [("é", 1), ("兔", 0), ("🐇", 3)] {
        let stem = unique("");
        let repeats = (255 - stem.len() - left.min(1)) / character.len();
        let mut name = stem + &character.repeat(repeats);
        name += &"x".repeat(255 - name.len());
        let missing = format!("y{}", &name[1..]);
        assert_eq!((name.len(), missing.len()), (255, 255));
        assert_eq!(ch.queue_declare(&name).exclusive().ok().declare_ok().0, name);
        ch.put(&name, "through the default exchange");
        assert_eq!(ch.pull_soon(&name).routing_key, name);
        ch.exchange_declare(&name, "direct").ok();
        ch.queue_bind(&name, &name, &name).ok();
        ch.publish(&name, &name, "through another exchange").send();
        let d = ch.pull_soon(&name);
        assert_eq!((d.exchange, d.routing_key), (name.clone(), name.clone()));
        ch.consume(&name, &name).ok();
        ch.put(&name, "consumed");
        assert_eq!(ch.delivery().consumer_tag, name);
        // The text contains as much of the name as fits.
        let (begin, _) = name.split_at(name.floor_char_boundary(150));
        for (refused, code) in [
            (ch.queue_declare(&missing).passive(), 404),
            (ch.queue_declare(&name).exclusive().arg("x-max-length", 5), 406),
            (ch.exchange_declare(&name, "fanout"), 406),
            (ch.queue_bind(&name, &missing, ""), 404),
        ] {
            let close = refused.reply().method().is((20, 40)).close();
            assert_eq!((close.code, close.text.len() <= 255), (code, true), "{close:?}");
            let named = if code == 404 { &missing[..begin.len()] } else { begin };
            assert!(close.text.contains(named), "{close:?}");
            assert!(!close.text.contains('\u{fffd}'), "a character was truncated: {close:?}");
            ch.close_ok().send();
            ch.open().ok();
        }
        ch.exchange_delete(&name).ok();
        ch.queue_delete(&name).ok();
    }
}

/// Returns a table with `depth` levels.
fn nested(depth: usize) -> Table {
    (1..depth).fold(table([("innermost", 1.into())]), |inner, _| table([("in", inner.into())]))
}

// Regression: deeper tables must be refused without overflowing the stack.
#[test]
fn tables_can_be_nested_64_levels_deep() {
    const DEPTH_MAX: usize = 64;
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    // The header table itself counts as the first level.
    let headers = nested(DEPTH_MAX);
    ch.publish("", &queue, "m").props(Props { headers: Some(headers.clone()), ..Props::default() }).send();
    assert_eq!(ch.pull_soon(&queue).props.headers, Some(headers));
    ch.queue_declare(unique("deep")).exclusive().args(nested(DEPTH_MAX)).ok();
    let too_deep = Props { headers: Some(nested(DEPTH_MAX + 1)), ..Props::default() };
    ch.publish("", &queue, "m").props(too_deep).send();
    let close = conn.next(0).method().is((10, 50)).close();
    assert!(matches!(close.code, 501 | 502), "{close:?}");
    let conn = Conn::open();
    conn.channel(1).queue_declare(unique("deep")).exclusive().args(nested(DEPTH_MAX + 1)).send();
    let close = conn.next(0).method().is((10, 50)).close();
    assert!(matches!(close.code, 501 | 502), "{close:?}");
    Conn::open().channel(1).sync();
}

// behaviour 263: the system resets a connection that is closed with unread data
#[test]
fn a_connection_reset_releases_messages_and_queues_at_once() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let shared = unique("shared");
    ch.queue_declare(&shared).arg("x-expires", 60_000).ok();
    let reset_conn = Conn::open();
    let theirs = reset_conn.channel(1);
    let exclusive = theirs.temp_queue();
    let auto_delete = unique("auto");
    theirs.queue_declare(&auto_delete).auto_delete().ok();
    theirs.consume(&auto_delete, "auto").ok();
    theirs.qos(0, 50, false).ok();
    theirs.consume(&shared, "reset").ok();
    (0..50).for_each(|n| ch.put(&shared, n.to_string()));
    ch.await_ready(&shared, 0);
    std::thread::sleep(Duration::from_millis(100)); // so that the deliveries are in the socket buffer
    reset_conn.abort();
    let start = Instant::now();
    ch.await_ready(&shared, 50);
    assert_eq!(ch.counts(&shared), (50, 0));
    ch.await_gone(&auto_delete);
    ch.await_gone(&exclusive);
    assert!(start.elapsed() < Duration::from_secs(2), "it took {:?}", start.elapsed());
    let message = ch.get_soon(&shared);
    assert_eq!((message.text(), message.redelivered), ("0".to_owned(), true));
    ch.queue_delete(&shared).ok();
}

// behaviours 21, 263: the client keeps its socket open but sends nothing
#[test]
fn a_heartbeat_timeout_releases_messages_and_queues() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let shared = unique("shared");
    ch.queue_declare(&shared).arg("x-expires", 60_000).ok();
    let silent = Dial { heartbeat_s: 1, ..Dial::shared() }.open();
    let theirs = silent.channel(1);
    let exclusive = theirs.temp_queue();
    theirs.consume(&shared, "silent").exclusive().ok();
    (0..3).for_each(|n| ch.put(&shared, n.to_string()));
    theirs.deliveries(3);
    // An incomplete message does not prevent the timeout.
    theirs.conn.raw(&theirs.publish("", &shared, "half").bytes()[..60]);
    let start = Instant::now();
    ch.await_ready(&shared, 3);
    assert!(start.elapsed() < Duration::from_secs(5), "it took {:?}", start.elapsed());
    ch.await_gone(&exclusive);
    ch.consume(&shared, "next").exclusive().ok();
    assert_eq!(ch.texts(3), ["0", "1", "2"]);
    ch.queue_delete(&shared).ok();
    drop(silent);
}

mod measurements {
    use super::*;

    // behaviours 78, 264
    #[test]
    fn multiple_bindings_between_two_exchanges_create_one_copy() {
        let conn = Conn::open();
        let ch = conn.channel(1);
        let (source, target) = (ch.temp_exchange("topic"), ch.temp_exchange("fanout"));
        let queues = [ch.temp_queue(), ch.temp_queue()];
        queues.iter().for_each(|queue| drop(ch.queue_bind(queue, &target, "").ok()));
        let start = Instant::now();
        for n in 0..1000 {
            // The routing key below matches 120 of these bindings.
            let key = format!("#.{}.#", if n % 2 == 0 { n } else { n - 1 });
            ch.exchange_bind(&target, &source, &key).arg("n", n).send();
        }
        await_replies(ch, (40, 31), 1000);
        let key = (0..60).map(|n| (n * 2).to_string()).collect::<Vec<_>>().join(".");
        (0..100).for_each(|n| ch.publish(&source, &key, n.to_string()).send());
        for queue in &queues {
            ch.await_ready(queue, 100);
            assert_eq!(ch.pull_all(queue), (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
        }
        let delete_start = Instant::now();
        ch.exchange_delete(&source).ok();
        assert!(
            delete_start.elapsed() < Duration::from_secs(1),
            "the delete took {:?}",
            delete_start.elapsed()
        );
        assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
        // All bindings are deleted: the target is unused, and a new exchange named like the source has none.
        ch.exchange_declare(&source, "topic").ok();
        ch.publish(&source, &key, "unroutable").mandatory().send();
        assert_eq!(ch.method().is((60, 50)).delivery().reply.0, 312);
        ch.exchange_delete(&target).ok();
        ch.exchange_delete(&source).if_unused().ok();
    }

    // behaviours 14, 15, 262
    #[test]
    fn a_connection_can_have_65535_channels() {
        let Some(broker) = Broker::own_with("[limits]\nchannel_max = 65535\n") else { return };
        let before = broker.resident_bytes();
        let start = Instant::now();
        let conn = Dial { channel_max: 65_535, ..Dial::to(broker.address()) }.open();
        let all = 1..=65_535_u16;
        for group in all.collect::<Vec<_>>().chunks(4096) {
            let opens = group.iter().flat_map(|n| frame(1, *n, &conn.unopened(*n).open().encode().0));
            conn.raw(&opens.collect::<Vec<_>>());
            group.iter().for_each(|n| drop(conn.next(*n).method().is((20, 11))));
        }
        let grown = broker.resident_bytes().saturating_sub(before);
        assert!(grown < 65_535 * 3072, "{} bytes for each channel", grown / 65_535);
        let queue = conn.unopened(65_535).temp_queue();
        for n in [1, 32_768, 65_535] {
            conn.unopened(n).put(&queue, n.to_string());
            assert_eq!(conn.unopened(n).pull_soon(&queue).text(), n.to_string());
        }
        conn.unopened(1).open().send();
        conn.expect_close(504, (20, 10), "CHANNEL_ERROR - second 'channel.open' seen");
        assert!(start.elapsed() < Duration::from_secs(15), "{:?}", start.elapsed());
        broker.connect().channel(1).sync();
    }

    // behaviours 166, 264
    #[test]
    fn closing_a_connection_with_thousands_of_queues_does_not_block_others() {
        let (other, conn) = (Conn::open(), Conn::open());
        let ch = conn.channel(1);
        for _ in 0..16_000 {
            ch.queue_declare(unique("many")).exclusive().nowait().send();
        }
        ch.sync();
        let other_ch = other.channel(1);
        drop(conn);
        let (start, mut longest) = (Instant::now(), Duration::ZERO);
        while start.elapsed() < Duration::from_secs(2) {
            let declare_start = Instant::now();
            other_ch.queue_declare("").exclusive().ok();
            longest = longest.max(declare_start.elapsed());
        }
        assert!(longest < Duration::from_secs(1), "a declare took {longest:?}");
    }

    #[test]
    fn a_queue_can_have_10000_consumers() {
        const COUNT: usize = 10_000;
        let conn = Conn::open();
        let ch = conn.channel(1);
        let queue = ch.temp_queue();
        let other = Conn::open();
        let start = Instant::now();
        let tags: Vec<_> = (0..COUNT).map(|n| format!("consumer {n}")).collect();
        for group in tags.chunks(500) {
            group.iter().for_each(|tag| ch.consume(&queue, tag).no_ack().send());
            await_replies(ch, (60, 21), group.len());
        }
        assert_eq!(ch.counts(&queue).1 as usize, COUNT);
        let consume_time = start.elapsed();
        // Each consumer gets one message per round.
        for round in 0..2 {
            (0..COUNT).for_each(|n| ch.put(&queue, n.to_string()));
            let tags_served: HashSet<_> = ch.deliveries(COUNT).into_iter().map(|d| d.consumer_tag).collect();
            assert_eq!(tags_served.len(), COUNT, "a consumer got no message in round {round}");
        }
        let delivery_time = start.elapsed() - consume_time;
        for group in tags.chunks(500) {
            group.iter().for_each(|tag| ch.cancel(tag).send());
            await_replies(ch, (60, 31), group.len());
        }
        assert_eq!(ch.counts(&queue).1, 0);
        let times = [consume_time, delivery_time, start.elapsed() - consume_time - delivery_time];
        assert!(
            times.iter().sum::<Duration>() < Duration::from_secs(15),
            "consume, deliver, cancel: {times:?}"
        );
        other.channel(1).sync();
    }
}
