//! Length limits of queues (behaviours 136, 201, 205-208).

use crate::support::wire::*;

fn declare_limited(ch: Channel<'_>, limits: Table) -> String {
    let queue = unique("q");
    ch.queue_declare(&queue).scratch().args(limits).ok();
    queue
}

fn declare_rejecting(ch: Channel<'_>, max: i32) -> String {
    declare_limited(ch, table([("x-max-length", max.into()), ("x-overflow", "reject-publish".into())]))
}

/// Publishes bodies of these sizes, filled with "a", "b" and so on.
fn publish_sizes(ch: Channel<'_>, queue: &str, sizes: &[usize]) {
    for (character, size) in ('a'..).zip(sizes) {
        ch.put(queue, character.to_string().repeat(*size));
    }
}

/// Publishes `N` messages, each after the confirm of the previous one. Returns whether each was acked.
fn publish_and_confirm<const N: usize>(ch: Channel<'_>, queue: &str, first: u64) -> [bool; N] {
    std::array::from_fn(|at| {
        ch.put(queue, "m");
        let confirm = ch.confirm();
        assert_eq!(confirm.number, first + at as u64);
        confirm.acked
    })
}

// behaviour 205
#[test]
fn a_full_queue_drops_its_oldest_messages() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_limited(ch, table([("x-max-length", 3.into())]));
    for n in 0..10 {
        ch.put(&queue, n.to_string());
    }
    assert_eq!(ch.pull_all(&queue), ["7", "8", "9"]);
    let queue = declare_limited(ch, table([("x-max-length", 2.into()), ("x-overflow", "drop-head".into())]));
    ch.confirm_select().ok();
    (0..1000).for_each(|n| ch.put(&queue, n.to_string()));
    assert!(ch.confirms(1, 1000).iter().all(|acked| *acked), "messages that are dropped later are acked");
    assert_eq!(ch.pull_all(&queue), ["998", "999"]);
}

// behaviour 205
#[test]
fn only_bodies_count_towards_the_byte_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_limited(ch, table([("x-max-length-bytes", 10.into())]));
    for body in ["aaaa", "bbbb", "cc", "", ""] {
        ch.publish("", &queue, body).header("large", "x".repeat(1000).as_str()).send();
    }
    assert_eq!(ch.counts(&queue).0, 5, "ten bytes are within the limit");
    ch.put(&queue, "d");
    assert_eq!(ch.pull_all(&queue), ["bbbb", "cc", "", "", "d"]);
    ch.put(&queue, "m");
    ch.put(&queue, "x".repeat(11));
    assert_eq!(ch.counts(&queue).0, 0, "a message above the limit empties the queue");
}

// behaviour 205
#[test]
fn a_queue_of_length_0_delivers_only_to_ready_consumers() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_limited(ch, table([("x-max-length", 0.into())]));
    ch.put(&queue, "no consumer");
    assert_eq!(ch.counts(&queue).0, 0);
    ch.qos(0, 1, false).ok();
    ch.consume(&queue, "t").ok();
    ch.put(&queue, "delivered");
    ch.put(&queue, "dropped");
    let delivery = ch.delivery();
    assert_eq!(delivery.text(), "delivered");
    ch.ack(delivery.tag).send();
    ch.expect_silence();
}

// behaviour 206
#[test]
fn unacknowledged_messages_count_only_after_a_requeue() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_limited(ch, table([("x-max-length", 2.into())]));
    publish_sizes(ch, &queue, &[1, 1]);
    let (a, b) = (ch.get_soon(&queue), ch.get_soon(&queue));
    ch.put(&queue, "c");
    ch.put(&queue, "d");
    assert_eq!(ch.counts(&queue).0, 2);
    ch.nack(b.tag).requeue().send();
    assert_eq!(ch.counts(&queue).0, 2, "the requeued message was the oldest and is dropped");
    assert_eq!(ch.pull(&queue).map(|m| m.text()).as_deref(), Some("c"));
    ch.nack(a.tag).requeue().send();
    assert_eq!(ch.pull_all(&queue), ["a", "d"]);
}

// behaviours 191, 205, 206
#[test]
fn dropped_messages_are_dead_lettered() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let arguments = table([
        ("x-max-length", 1.into()),
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", (&target).into()),
    ]);
    let queue = declare_limited(ch, arguments);
    (0..5).for_each(|n| ch.put(&queue, n.to_string()));
    for n in 0..4 {
        let dead = ch.pull_soon(&target);
        assert_eq!(dead.text(), n.to_string());
        let death = dead.props.deaths()[0];
        assert_eq!(lookup(death, "reason").map(Value::text), Some("maxlen"));
        assert_eq!(lookup(death, "queue").map(Value::text), Some(&*queue));
    }
    assert_eq!(ch.pull_all(&queue), ["4"]);
}

// behaviours 198, 205
#[test]
fn dead_letters_do_not_circulate_between_full_queues() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (one, two) = (unique("one"), unique("two"));
    for (queue, next) in [(&one, &two), (&two, &one)] {
        let call = ch.queue_declare(queue).scratch().arg("x-max-length", 1);
        call.arg("x-dead-letter-exchange", "").arg("x-dead-letter-routing-key", next).ok();
    }
    (0..50).for_each(|n| ch.put(&one, n.to_string()));
    eventually("the dead letters to settle", || {
        (ch.counts(&one).0 == 1 && ch.counts(&two).0 == 1).then_some(())
    });
    assert_eq!(ch.pull(&one).map(|m| m.text()).as_deref(), Some("49"));
}

// behaviours 136, 207
#[test]
fn a_full_queue_with_reject_publish_nacks() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    let queue = declare_rejecting(ch, 2);
    assert_eq!(publish_and_confirm(ch, &queue, 1), [true, true, false, false]);
    assert_eq!(ch.get_soon(&queue).text(), "m");
    assert_eq!(publish_and_confirm(ch, &queue, 5), [true, false]);
    ch.expect_silence();
    assert_eq!(ch.counts(&queue).0, 2);
}

// behaviours 136, 207
#[test]
fn a_burst_fills_a_queue_exactly_to_its_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    let name = unique("durable");
    let call = ch.queue_declare(&name).durable().arg("x-expires", 60_000);
    call.arg("x-max-length", 700).arg("x-overflow", "reject-publish").ok();
    for n in 0..2000 {
        ch.publish("", &name, n.to_string()).persistent().send();
    }
    let acks = ch.confirms(1, 2000);
    assert!(acks.iter().enumerate().all(|(n, acked)| *acked == (n < 700)));
    assert_eq!(ch.pull_all(&name), (0..700).map(|n| n.to_string()).collect::<Vec<_>>());
    ch.queue_delete(&name).ok();
}

// behaviour 207
#[test]
fn without_confirms_rejected_messages_are_dropped_silently() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = declare_rejecting(ch, 1);
    ch.put(&queue, "accepted");
    ch.publish("", &queue, "refused").mandatory().send();
    ch.expect_silence();
    assert_eq!(ch.pull_all(&queue), ["accepted"]);
    // Numbering starts with `confirm.select`, even if publishes before and after it arrive together.
    ch.put(&queue, "accepted");
    ch.confirm_select().nowait().send();
    ch.put(&queue, "refused");
    assert_eq!(ch.confirm(), Confirm { number: 1, multiple: false, acked: false });
}

// behaviour 207
#[test]
fn a_message_is_nacked_if_one_of_its_queues_rejects_it() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    let exchange = ch.temp_exchange("fanout");
    let (full, free) = (declare_rejecting(ch, 1), ch.temp_queue());
    [&full, &free].into_iter().for_each(|queue| drop(ch.queue_bind(queue, &exchange, "").ok()));
    (0..3).for_each(|_| ch.publish(&exchange, "", "m").send());
    assert_eq!(ch.confirms(1, 3), [true, false, false]);
    assert_eq!((ch.counts(&full).0, ch.counts(&free).0), (1, 3));
    ch.exchange_delete(&exchange).ok();
}

// behaviours 136, 207
#[test]
fn a_consumer_keeps_a_limited_queue_accepting() {
    let conn = Conn::open();
    let (ch, consumer) = (conn.channel(1), conn.channel(2));
    ch.confirm_select().ok();
    let queue = declare_rejecting(ch, 1);
    consumer.consume(&queue, "t").no_ack().ok();
    (0..100).for_each(|n| ch.put(&queue, n.to_string()));
    assert!(ch.confirms(1, 100).iter().all(|acked| *acked));
    assert_eq!(consumer.texts(100), (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
}

// behaviour 201
#[test]
fn reject_publish_dlx_dead_letters_rejected_messages() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let target = ch.temp_queue();
    let arguments = table([
        ("x-max-length", 1.into()),
        ("x-overflow", "reject-publish-dlx".into()),
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", (&target).into()),
    ]);
    let queue = declare_limited(ch, arguments);
    ch.put(&queue, "accepted");
    ch.put(&queue, "without confirms");
    ch.confirm_select().ok();
    ch.put(&queue, "with confirms");
    assert!(!ch.confirm().acked);
    for body in ["without confirms", "with confirms"] {
        let dead = ch.pull_soon(&target);
        assert_eq!(dead.text(), body);
        let death = dead.props.deaths()[0];
        assert_eq!(lookup(death, "reason").map(Value::text), Some("maxlen"));
        assert_eq!(lookup(death, "queue").map(Value::text), Some(&*queue));
    }
    assert_eq!(ch.pull_all(&queue), ["accepted"]);
}

// behaviours 199, 207: the full target drops or dead-letters the message, and the source deletes it
#[test]
fn a_full_target_does_not_block_dead_letters() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let last = ch.temp_queue();
    for overflow in ["reject-publish", "reject-publish-dlx"] {
        let full = declare_limited(
            ch,
            table([
                ("x-max-length", 1.into()),
                ("x-overflow", overflow.into()),
                ("x-dead-letter-exchange", "".into()),
                ("x-dead-letter-routing-key", (&last).into()),
            ]),
        );
        let source = declare_limited(
            ch,
            table([
                ("x-message-ttl", 1.into()),
                ("x-dead-letter-exchange", "".into()),
                ("x-dead-letter-routing-key", (&full).into()),
            ]),
        );
        (0..5).for_each(|n| ch.put(&source, n.to_string()));
        ch.await_ready(&source, 0);
        ch.await_ready(&full, 1);
        let expected = if overflow == "reject-publish" { 0 } else { 4 };
        ch.await_ready(&last, expected);
        assert_eq!((ch.pull_all(&full).len(), ch.pull_all(&last).len()), (1, expected as usize));
    }
}

// behaviour 208
#[test]
fn the_limit_reached_first_applies() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let both = || table([("x-max-length", 3.into()), ("x-max-length-bytes", 10.into())]);
    let queue = declare_limited(ch, both());
    publish_sizes(ch, &queue, &[1, 1, 1, 1]);
    assert_eq!(ch.counts(&queue).0, 3);
    ch.put(&queue, "x".repeat(9));
    assert_eq!(ch.counts(&queue).0, 2);
    let mut arguments = both();
    arguments.push(("x-overflow".to_owned(), "reject-publish".into()));
    let queue = declare_limited(ch, arguments);
    ch.confirm_select().ok();
    publish_sizes(ch, &queue, &[9, 2, 1, 0, 0]);
    assert_eq!(ch.confirms(1, 5), [true, false, true, true, false]);
}

// behaviours 129, 205, 207
#[test]
fn length_limits_apply_after_a_restart() {
    let Some(mut broker) = single_node(Broker::own) else { return };
    let (dropping, rejecting) = (unique("dropping"), unique("rejecting"));
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    for (queue, overflow) in [(&dropping, "drop-head"), (&rejecting, "reject-publish")] {
        let call = ch.queue_declare(queue).durable().arg("x-max-length-bytes", 100);
        call.arg("x-overflow", overflow).ok();
        for n in 0..30 {
            ch.publish("", queue, format!("{n:010}")).persistent().send();
        }
    }
    let acks = ch.confirms(1, 60);
    assert!(acks.iter().enumerate().all(|(n, acked)| *acked == (n < 40)), "{acks:?}");
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!((ch.counts(&dropping).0, ch.counts(&rejecting).0), (10, 10));
    ch.confirm_select().ok();
    for (queue, acked) in [(&dropping, true), (&rejecting, false)] {
        ch.publish("", queue, "x").persistent().send();
        assert_eq!(ch.confirm().acked, acked);
    }
    let texts = |from: u32, to: u32| (from..to).map(|n| format!("{n:010}")).collect::<Vec<_>>();
    assert_eq!(ch.pull_all(&dropping), [texts(21, 30), vec!["x".to_owned()]].concat());
    assert_eq!(ch.pull_all(&rejecting), texts(0, 10));
}
