//! Prefetch (behaviours 165-171).

use std::collections::HashMap;

use crate::support::wire::*;

fn fill(ch: Channel<'_>, queue: &str, n: usize) {
    for m in 1..=n {
        ch.put(queue, m.to_string());
    }
}

/// Returns deliveries until none arrive any longer.
fn drain(ch: Channel<'_>) -> Vec<Delivery> {
    ch.sync();
    std::iter::from_fn(|| match ch.conn.next_within(ch.number, crate::support::wait::QUIET) {
        Event::Nothing => None,
        event => Some(event.method().is((60, 60)).delivery()),
    })
    .collect()
}

// behaviour 165
#[test]
fn a_prefetch_size_is_not_implemented() {
    let conn = Conn::open();
    conn.channel(1).qos(1, 0, false).expect_conn_close(
        540,
        (60, 10),
        "NOT_IMPLEMENTED - prefetch_size!=0 (1)",
    );
}

// behaviour 166
#[test]
fn a_prefetch_limit_applies_to_each_later_consumer() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 2, false).ok();
    ch.consume(&queue, "a").ok();
    ch.qos(0, 3, false).ok();
    ch.consume(&queue, "b").ok();
    fill(ch, &queue, 20);
    let got = drain(ch);
    let of = |tag: &str| got.iter().filter(|d| d.consumer_tag == tag).count();
    assert_eq!((of("a"), of("b")), (2, 3));
}

// behaviours 166, 168
#[test]
fn existing_consumers_keep_their_prefetch_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.consume(&queue, "a").ok();
    ch.qos(0, 1, false).ok();
    fill(ch, &queue, 10);
    assert_eq!(drain(ch).len(), 10);
}

// behaviour 167
#[test]
fn a_global_limit_is_shared_by_all_consumers_of_the_channel() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.consume(&queue, "a").ok();
    ch.qos(0, 3, true).ok();
    ch.consume(&queue, "b").ok();
    fill(ch, &queue, 10);
    assert_eq!(drain(ch).len(), 3);
}

// behaviour 167
#[test]
fn the_lower_of_consumer_and_global_limit_applies() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 2, false).ok();
    ch.qos(0, 3, true).ok();
    ch.consume(&queue, "a").ok();
    fill(ch, &queue, 10);
    assert_eq!(drain(ch).len(), 2);
    ch.consume(&queue, "b").ok();
    assert_eq!(drain(ch).len(), 1);
}

// behaviour 167
#[test]
fn a_consumer_limit_replaces_the_global_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, true).ok();
    ch.consume(&queue, "a").ok();
    fill(ch, &queue, 10);
    assert_eq!(drain(ch).len(), 1);
    // The consumer was started without a limit.
    ch.qos(0, 3, false).ok();
    assert_eq!(drain(ch).len(), 9);
    ch.cancel("a").ok();
    ch.consume(&queue, "b").ok();
    fill(ch, &queue, 5);
    assert_eq!(drain(ch).len(), 3);
}

// behaviour 168
#[test]
fn prefetch_0_no_ack_and_get_are_unlimited() {
    let conn = Conn::open();
    let queue = conn.channel(1).temp_queue();
    let unlimited = conn.channel(2);
    unlimited.qos(0, 0, false).ok();
    unlimited.consume(&queue, "a").ok();
    fill(unlimited, &queue, 300);
    assert_eq!(drain(unlimited).len(), 300);
    unlimited.ack(0).multiple().send();
    unlimited.cancel("a").ok();

    let automatic = conn.channel(3);
    automatic.qos(0, 1, false).ok();
    automatic.consume(&queue, "b").no_ack().ok();
    fill(automatic, &queue, 50);
    assert_eq!(drain(automatic).len(), 50);
    automatic.cancel("b").ok();

    let getter = conn.channel(4);
    getter.qos(0, 1, false).ok();
    fill(getter, &queue, 3);
    assert_eq!([(); 3].map(|()| getter.get_soon(&queue).text()), ["1", "2", "3"]);
}

// behaviour 168
#[test]
fn unacked_gets_count_towards_a_global_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    fill(ch, &queue, 5);
    ch.get_soon(&queue);
    ch.qos(0, 2, true).ok();
    ch.consume(&queue, "t").ok();
    assert_eq!(drain(ch).len(), 1);
}

// behaviour 168
#[test]
fn gets_do_not_affect_a_global_limit_set_before() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, true).ok();
    ch.consume(&queue, "t").ok();
    fill(ch, &queue, 5);
    let first = ch.delivery();
    let got = ch.get_soon(&queue);
    ch.ack(first.tag).send();
    assert_eq!(drain(ch).len(), 1);
    ch.ack(got.tag).send();
    assert_eq!(drain(ch).len(), 0);
}

// behaviour 167
#[test]
fn queues_share_a_global_limit_evenly() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    ch.qos(0, 1, true).ok();
    let queues = [ch.temp_queue(), ch.temp_queue(), ch.temp_queue()];
    for queue in &queues {
        ch.consume(queue, queue).ok();
    }
    queues.iter().for_each(|queue| fill(ch, queue, 60));
    let mut served = HashMap::new();
    for _ in 0..60 {
        let delivery = ch.delivery();
        *served.entry(delivery.consumer_tag).or_insert(0) += 1;
        ch.ack(delivery.tag).send();
    }
    assert!(queues.iter().all(|queue| served.get(queue) >= Some(&2)), "{served:?}");
}

// behaviour 167
#[test]
fn consumers_of_one_queue_alternate_under_a_global_limit() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, true).ok();
    ch.consume(&queue, "one").ok();
    ch.consume(&queue, "two").ok();
    fill(ch, &queue, 6);
    let mut served = Vec::new();
    for ready in (0..6).rev() {
        let delivery = ch.delivery();
        served.push(delivery.consumer_tag);
        // A free place is offered to each consumer in turn. An acknowledgement that overtakes the remaining offers frees a
        // place for one of them, out of turn. The queue answers this request only after it has handled them all.
        assert_eq!(ch.counts(&queue).0, ready);
        ch.ack(delivery.tag).send();
    }
    assert_eq!(served, ["one", "two", "one", "two", "one", "two"]);
}

// behaviour 167
#[test]
fn a_full_channel_takes_no_message_in_advance() {
    let (conn, other) = (Conn::open(), Conn::open());
    let (ch, idle) = (conn.channel(1), other.channel(1));
    let [busy, jobs] = [unique("busy"), unique("jobs")];
    ch.qos(0, 1, true).ok();
    for queue in [&busy, &jobs] {
        ch.queue_declare(queue).durable().arg("x-max-priority", 9).ok();
        ch.consume(queue, queue).ok();
    }
    ch.put(&busy, "long job");
    let long_job = ch.delivery();
    fill(ch, &jobs, 3);
    ch.await_ready(&jobs, 3);
    let first = idle.get_soon(&jobs);
    assert_eq!((&*first.text(), first.redelivered), ("1", false));
    assert_eq!(ch.queue_purge(&jobs).ok().count(), 2);
    ch.publish("", &jobs, "low").send();
    ch.publish("", &jobs, "high").props(Props { priority: Some(9), ..Props::default() }).send();
    ch.await_ready(&jobs, 2);
    ch.ack(long_job.tag).send();
    assert_eq!(ch.delivery().text(), "high");
    for queue in [&busy, &jobs] {
        ch.cancel(queue).ok();
        ch.queue_delete(queue).ok();
    }
}

// behaviour 168: as in RabbitMQ's classic queues
#[test]
fn a_reached_global_limit_also_stops_consumers_with_no_ack() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let (limited, automatic) = (ch.temp_queue(), ch.temp_queue());
    ch.qos(0, 1, true).ok();
    ch.consume(&limited, "a").ok();
    ch.consume(&automatic, "b").no_ack().ok();
    fill(ch, &limited, 1);
    let unacked = ch.delivery();
    fill(ch, &automatic, 20);
    assert_eq!(drain(ch).len(), 0);
    ch.ack(unacked.tag).send();
    assert_eq!(drain(ch).len(), 20);
}

// behaviour 172: as in RabbitMQ 4
#[test]
fn a_global_limit_applies_to_quorum_queues() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = unique("q");
    ch.queue_declare(&queue).durable().arg("x-queue-type", "quorum").ok();
    ch.qos(0, 2, true).ok();
    ch.consume(&queue, "a").ok();
    ch.consume(&queue, "b").ok();
    fill(ch, &queue, 5);
    assert_eq!(drain(ch).len(), 2);
    ch.queue_delete(&queue).ok();
}

// behaviour 169
#[test]
fn ack_nack_and_reject_free_prefetch() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, false).ok();
    ch.consume(&queue, "t").ok();
    fill(ch, &queue, 4);
    let first = ch.delivery();
    ch.expect_silence();
    ch.ack(first.tag).send();
    let second = ch.delivery();
    ch.expect_silence();
    ch.nack(second.tag).send();
    let third = ch.delivery();
    ch.reject(third.tag).send();
    assert_eq!(ch.delivery().text(), "4");
}

// behaviour 169
#[test]
fn changes_of_the_global_limit_apply_to_further_deliveries() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, true).ok();
    ch.consume(&queue, "t").ok();
    fill(ch, &queue, 10);
    assert_eq!(drain(ch).len(), 1);
    ch.qos(0, 3, true).ok();
    assert_eq!(drain(ch).len(), 2);
    ch.qos(0, 1, true).ok();
    ch.ack(2).multiple().send();
    assert_eq!(drain(ch).len(), 0);
    ch.ack(3).send();
    assert_eq!(drain(ch).len(), 1);
    ch.qos(0, 0, true).ok();
    assert_eq!(drain(ch).len(), 6);
}

// behaviour 170
#[test]
fn a_requeued_message_is_redelivered_before_the_next() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, false).ok();
    ch.consume(&queue, "t").ok();
    fill(ch, &queue, 2);
    for tag in 1..=5 {
        let d = ch.delivery();
        assert_eq!((d.tag, &*d.text(), d.redelivered), (tag, "1", tag > 1));
        ch.nack(tag).requeue().send();
    }
    ch.delivery();
    ch.ack(6).send();
    assert_eq!(ch.delivery().text(), "2");
}

// behaviour 171
#[test]
fn unacked_messages_of_a_cancelled_consumer_do_not_limit_a_new_one() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 2, false).ok();
    ch.consume(&queue, "a").ok();
    fill(ch, &queue, 4);
    assert_eq!(ch.texts(2), ["1", "2"]);
    ch.cancel("a").ok();
    ch.consume(&queue, "b").ok();
    assert_eq!(ch.texts(2), ["3", "4"]);
    ch.expect_silence();
}

#[test]
fn a_multiple_ack_frees_prefetch_for_each_message() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 10, false).ok();
    ch.consume(&queue, "t").ok();
    fill(ch, &queue, 25);
    assert_eq!(drain(ch).len(), 10);
    ch.ack(7).multiple().send();
    assert_eq!(drain(ch).len(), 7);
    ch.ack(0).multiple().send();
    assert_eq!(drain(ch).len(), 8);
}
