//! Direct reply-to: requests and replies without a queue for the replies (behaviours 223, 224).

use std::time::{Duration, Instant};

use crate::support::wire::*;

const REPLY_TO: &str = "amq.rabbitmq.reply-to";
const PREFIX: &str = "amq.rabbitmq.reply-to.";

/// Returns the properties of a request with this correlation ID.
fn request_props(id: &str) -> Props {
    let text = |value: &str| Some(value.to_owned());
    Props { reply_to: text(REPLY_TO), correlation_id: text(id), ..Props::default() }
}

/// Returns the unique reply address of a received request.
fn reply_address(request: &Delivery) -> String {
    let name = request.props.reply_to.clone().expect("a request has a reply address");
    assert!(name.len() >= PREFIX.len() + 22 && name.starts_with(PREFIX), "{name}");
    name
}

/// Sends a request through `queue` and returns its reply address.
fn request_address(ch: Channel<'_>, queue: &str) -> String {
    ch.publish("", queue, "request").props(request_props("1")).send();
    reply_address(&ch.pull_soon(queue))
}

#[test]
fn replies_are_delivered_to_the_requesting_channel() {
    let (requester, responder) = (Conn::open(), Conn::open());
    let (ch, other) = (requester.channel(1), responder.channel(5));
    let queue = other.queue_declare(unique("rpc")).auto_delete().ok().declare_ok().0;
    other.consume(&queue, "server").no_ack().ok();
    assert_eq!(ch.consume(REPLY_TO, "replies").no_ack().ok().short(), "replies");
    let mut names = Vec::new();
    for n in 1..=3_u64 {
        let id = n.to_string();
        ch.publish("", &queue, "question")
            .props(Props { kind: Some("t".to_owned()), ..request_props(&id) })
            .send();
        let asked = other.delivery();
        assert_eq!(
            (asked.text(), asked.props.correlation_id.clone()),
            ("question".to_owned(), Some(id.clone()))
        );
        assert_eq!(asked.props.kind.as_deref(), Some("t"));
        let name = reply_address(&asked);
        let props = Props { correlation_id: Some(id), delivery_mode: Some(2), ..Props::default() };
        other.publish("", &name, "answer").props(props.clone()).mandatory().send();
        let got = ch.delivery();
        assert_eq!((got.text(), got.props, got.tag, got.redelivered), ("answer".to_owned(), props, n, false));
        assert_eq!(
            (got.consumer_tag.as_str(), got.exchange.as_str(), got.routing_key),
            ("replies", "", name.clone())
        );
        names.push(name);
    }
    names.dedup();
    assert_eq!(names.len(), 1, "a consumer has a single reply address");
    other.expect_silence();
    ch.expect_silence();
}

#[test]
fn replies_share_the_delivery_tags_of_the_channel() {
    let conn = Dial { frame_max: 8192, ..Dial::shared() }.open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let queue = ch.temp_queue();
    ch.consume(REPLY_TO, "").no_ack().ok();
    let name = request_address(ch, &queue);
    ch.consume(&queue, "own").ok();
    ch.put(&queue, "m");
    assert_eq!(ch.delivery().tag, 2, "the previous get had tag 1");
    let body = vec![7; 100_000];
    other.publish("", &name, &body).send();
    let got = ch.delivery();
    assert_eq!((got.tag, got.body == body), (3, true));
    ch.ack(2).send();
    ch.ack(3).expect_close(406, (60, 80), "PRECONDITION_FAILED - unknown delivery tag 3");
}

// behaviour 223
#[test]
fn a_channel_has_one_reply_consumer_without_acks() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let text = "PRECONDITION_FAILED - reply consumer cannot acknowledge";
    ch.consume(REPLY_TO, "a").expect_close(406, (60, 20), text);
    ch.open().ok();
    ch.consume(REPLY_TO, "a").no_ack().ok();
    conn.channel(2).consume(REPLY_TO, "a").no_ack().ok();
    for tag in ["a", "b"] {
        let text = "PRECONDITION_FAILED - reply consumer already set";
        ch.consume(REPLY_TO, tag).no_ack().expect_close(406, (60, 20), text);
        ch.open().ok();
        ch.consume(REPLY_TO, "a").no_ack().ok();
    }
    ch.cancel("a").ok();
    ch.consume(REPLY_TO, "b").no_ack().ok();
    assert_eq!(ch.cancel("b").ok().short(), "b");
    assert!(ch.consume(REPLY_TO, "").no_ack().ok().short().starts_with("amq.ctag-"));
    let queue = ch.temp_queue();
    ch.consume(&queue, "own").ok();
    let third = conn.channel(3);
    third.consume(REPLY_TO, "taken").no_ack().ok();
    let text = "NOT_ALLOWED - attempt to reuse consumer tag 'taken'";
    third.consume(&queue, "taken").expect_conn_close(530, (60, 20), text);
}

// behaviour 224
#[test]
fn a_request_requires_a_reply_consumer_on_its_channel() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    other.consume(REPLY_TO, "").no_ack().ok();
    let queue = other.temp_queue();
    let text = "PRECONDITION_FAILED - fast reply consumer does not exist";
    ch.publish("", &queue, "m").props(request_props("1")).expect_close(406, text);
    ch.open().ok();
    ch.consume(REPLY_TO, "a").no_ack().ok();
    let first = request_address(ch, &queue);
    // The consumer is cancelled between identical requests, whose route the broker caches.
    let same = |body: &str| ch.publish("", &queue, body).props(request_props("1")).bytes();
    let all = [same("1"), same("2"), same("3"), ch.cancel("a").bytes(), same("4")];
    conn.raw(&all.concat());
    ch.method().is((60, 31));
    ch.expect_close(406, (60, 40), text);
    for body in ["1", "2", "3"] {
        let got = other.pull_soon(&queue);
        assert_eq!((got.text(), reply_address(&got)), (body.to_owned(), first.clone()));
    }
    assert!(other.pull(&queue).is_none());
}

#[test]
fn each_reply_consumer_has_its_own_address() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let queue = other.temp_queue();
    let same = |body: &str| ch.publish("", &queue, body).props(request_props("1")).bytes();
    let consume = |tag: &str| ch.consume(REPLY_TO, tag).no_ack().nowait().bytes();
    let cancel = |tag: &str| ch.cancel(tag).nowait().bytes();
    let all = [consume("a"), same("1"), same("2"), cancel("a"), consume("b"), same("3"), same("4")];
    conn.raw(&all.concat());
    let names: Vec<_> = (0..4).map(|_| reply_address(&other.pull_soon(&queue))).collect();
    assert_eq!((&names[0], &names[2]), (&names[1], &names[3]));
    assert_ne!(names[0], names[2]);
    other.publish("", &names[1], "old").mandatory().send();
    assert_eq!(other.method().is((60, 50)).delivery().reply, (312, "NO_ROUTE".to_owned()));
    other.put(&names[2], "new");
    assert_eq!((ch.delivery().consumer_tag, other.pull(&queue).is_none()), ("b".to_owned(), true));
}

#[test]
fn replies_without_a_consumer_are_unroutable() {
    let (requester, conn) = (Conn::open(), Conn::open());
    let (ch, responding_ch) = (requester.channel(1), conn.channel(1));
    let queue = ch.temp_queue();
    responding_ch.confirm_select().ok();
    for round in 0..3_u64 {
        ch.consume(REPLY_TO, "a").no_ack().ok();
        let name = request_address(ch, &queue);
        // The replies are identical, so the broker could wrongly reuse the route of the first one.
        let same = responding_ch.publish("", &name, "r").mandatory().bytes();
        conn.raw(&same.repeat(3));
        assert_eq!(ch.texts(3), ["r", "r", "r"]);
        responding_ch.confirms(round * 6 + 1, round * 6 + 3);
        match round {
            0 => drop(ch.cancel("a").ok()),
            1 => {
                ch.close().ok();
                ch.open().ok();
            }
            _ => requester.close(),
        }
        conn.raw(&same.repeat(2));
        for n in 4..=5 {
            let returned = responding_ch.method().is((60, 50)).delivery();
            assert_eq!((returned.reply, returned.routing_key), ((312, "NO_ROUTE".to_owned()), name.clone()));
            assert_eq!(responding_ch.confirms(round * 6 + n, round * 6 + n), [true]);
        }
        responding_ch.put(&name, "not mandatory");
        assert_eq!(responding_ch.confirms(round * 6 + 6, round * 6 + 6), [true]);
    }
    responding_ch.publish("", &format!("{PREFIX}g1h2AA5yZXBseUA"), "x").mandatory().send();
    responding_ch.method().is((60, 50));
    responding_ch.publish("", REPLY_TO, "x").mandatory().send();
    assert_eq!(responding_ch.confirm().number, 19);
    responding_ch.method().is((60, 50));
}

#[test]
fn a_passive_declare_shows_whether_a_reply_consumer_exists() {
    let (requester, conn) = (Conn::open(), Conn::open());
    let (ch, other) = (requester.channel(1), conn.channel(1));
    let declared = |name: &str| (name.to_owned(), 0, 1);
    assert_eq!(other.queue_declare(REPLY_TO).passive().ok().declare_ok(), declared(REPLY_TO));
    assert_eq!(other.queue_declare(REPLY_TO).ok().declare_ok(), declared(REPLY_TO));
    let queue = ch.temp_queue();
    ch.consume(REPLY_TO, "").no_ack().ok();
    let name = request_address(ch, &queue);
    assert_eq!(other.queue_declare(&name).passive().ok().declare_ok(), declared(&name));
    requester.abort();
    other.await_gone(&name);
    let text = format!("NOT_FOUND - no queue '{PREFIX}nosuch' in vhost '/'");
    other.queue_declare(format!("{PREFIX}nosuch")).passive().expect_close(404, (50, 10), &text);
}

#[test]
fn replies_need_the_default_exchange_but_may_use_cc() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let queue = ch.temp_queue();
    ch.consume(REPLY_TO, "").no_ack().ok();
    let name = request_address(ch, &queue);
    let keys = Value::Array(vec![name.as_str().into(), name.as_str().into()]);
    other.publish("", &queue, "both").header("CC", keys).mandatory().send();
    assert_eq!(ch.delivery().text(), "both");
    assert_eq!(other.pull_soon(&queue).text(), "both");
    other.publish("amq.direct", &name, "m").mandatory().send();
    other.method().is((60, 50));
    ch.expect_silence();
    other.expect_silence();
}

#[test]
fn dead_lettered_requests_keep_their_reply_address() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let (queue, dead) = (unique("expiring"), other.temp_queue());
    let declare =
        other.queue_declare(&queue).durable().arg("x-dead-letter-exchange", "").arg("x-expires", 60_000);
    declare.arg("x-dead-letter-routing-key", dead.as_str()).ok();
    ch.consume(REPLY_TO, "").no_ack().ok();
    let props = Props { delivery_mode: Some(2), expiration: Some("1".to_owned()), ..request_props("9") };
    ch.publish("", &queue, "m").props(props).send();
    let got = other.pull_soon(&dead);
    assert_eq!((got.props.delivery_mode, got.props.expiration.as_deref()), (Some(2), None));
    other.put(&reply_address(&got), "late");
    assert_eq!(ch.delivery().text(), "late");
    other.queue_delete(&queue).ok();
}

// A requester that keeps reading must not lose replies, even if the responder is faster.
#[test]
fn a_slow_requester_gets_all_replies() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.consume(REPLY_TO, "").no_ack().ok();
    let name = request_address(ch, &queue);
    let count = 2000;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let responder = Conn::open();
            let (responding_ch, body) = (responder.channel(1), vec![1; 32 << 10]);
            (0..count).for_each(|_| responding_ch.put(&name, &body));
            responding_ch.sync();
        });
        for n in 0..count {
            if n % 100 == 0 {
                std::thread::sleep(Duration::from_millis(20));
            }
            assert_eq!(ch.delivery().body.len(), 32 << 10);
        }
    });
    ch.expect_silence();
}

// A single-threaded client reads replies only after it has written all of its publish.
#[test]
fn a_client_may_publish_a_large_message_before_reading_its_reply() {
    const LENGTH: usize = 32 << 20;
    let Some(broker) = Broker::own() else { return };
    let (requester, responder) = (broker.connect(), broker.connect());
    let (ch, responding_ch) = (requester.channel(1), responder.channel(1));
    let queue = ch.temp_queue();
    ch.consume(REPLY_TO, "").no_ack().ok();
    let name = request_address(ch, &queue);
    responding_ch.put(&name, vec![1; LENGTH]);
    responding_ch.sync();
    ch.put(&queue, vec![2; LENGTH]);
    assert_eq!(ch.delivery().body, vec![1; LENGTH]);
    assert_eq!(ch.pull_soon(&queue).body, vec![2; LENGTH]);
}

mod measurements {
    use super::*;

    // Replies to a client that does not read must need bounded memory and must not delay other clients.
    #[test]
    fn replies_to_a_stalled_requester_are_dropped() {
        let Some(broker) = Broker::own() else { return };
        let (requester, slow, conn) = (broker.connect(), broker.connect(), broker.connect());
        let (ch, theirs, responding_ch) = (requester.channel(1), slow.channel(1), conn.channel(1));
        let [queue, their_queue] = [ch.temp_queue(), theirs.temp_queue()];
        ch.consume(REPLY_TO, "").no_ack().ok();
        theirs.consume(REPLY_TO, "").no_ack().ok();
        let (good, bad) = (request_address(ch, &queue), request_address(theirs, &their_queue));
        let before = broker.resident_bytes();
        let start = Instant::now();
        let body = vec![1; 64 << 10];
        let round = [
            responding_ch.publish("", &bad, &body).bytes(),
            responding_ch.publish("", &good, "good").bytes(),
        ]
        .concat();
        for n in 0..4000 {
            conn.raw(&round);
            if n % 100 == 99 {
                assert_eq!(ch.texts(100).len(), 100);
            }
        }
        assert!(start.elapsed() < Duration::from_secs(15), "{:?}", start.elapsed());
        let grown = broker.resident_bytes().saturating_sub(before) >> 20;
        assert!(grown < 50, "{grown} MiB for unread replies");
        // The requester reads the replies that were kept, and then receives new ones.
        responding_ch.sync();
        let kept = std::iter::from_fn(|| match slow.next_within(1, Duration::from_millis(300)) {
            Event::Method(reply) => Some(reply.delivery()),
            _ => None,
        });
        let tags: Vec<_> = kept.map(|reply| reply.tag).collect();
        assert!((10..4000).contains(&tags.len()), "{} kept", tags.len());
        responding_ch.put(&bad, "again");
        assert_eq!(theirs.delivery().text(), "again");
    }
}
