//! Distribution of messages among the consumers of a queue (behaviours 150, 152, 154-156, 166, 167, 169).

use std::collections::BTreeMap;

use crate::support::wire::*;

/// Acknowledges the next `n` deliveries and returns their number for each consumer tag.
fn deliveries_by_tag(ch: Channel<'_>, n: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for d in ch.deliveries(n) {
        *counts.entry(d.consumer_tag).or_default() += 1;
        ch.ack(d.tag).send();
    }
    counts
}

fn fill(ch: Channel<'_>, queue: &str, n: usize) {
    for m in 0..n {
        ch.put(queue, m.to_string());
    }
    ch.sync();
}

/// Checks that each count is within 20 % of the mean.
#[track_caller]
fn assert_even(counts: &BTreeMap<String, usize>, tags: usize) {
    assert_eq!(counts.len(), tags, "{counts:?}");
    let mean = counts.values().sum::<usize>() / tags;
    assert!(counts.values().all(|count| count.abs_diff(mean) * 5 <= mean), "uneven: {counts:?}");
}

#[test]
fn consumers_of_equal_priority_share_evenly_and_lower_priorities_wait() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 5, false).ok();
    for tag in ["high.1", "high.2", "high.3"] {
        ch.consume(&queue, tag).arg("x-priority", 1).ok();
    }
    let low = conn.channel(2);
    low.consume(&queue, "low").ok();
    // Published one at a time, so that all consumers of the highest priority have free prefetch.
    let mut counts = BTreeMap::new();
    for n in 0..60 {
        ch.put(&queue, n.to_string());
        let d = ch.delivery();
        ch.ack(d.tag).send();
        ch.sync();
        *counts.entry(d.consumer_tag).or_default() += 1;
    }
    assert_even(&counts, 3);
    low.expect_silence();
    // The lower priority gets messages only when the others have reached their prefetch.
    fill(ch, &queue, 20);
    assert_eq!(ch.deliveries(15).len(), 15);
    assert_eq!(low.texts(5), ["15", "16", "17", "18", "19"]);
}

#[test]
fn consumers_on_different_channels_share_a_backlog_evenly() {
    let conn = Conn::open();
    let filler = conn.channel(9);
    let queue = filler.temp_queue();
    let channels = [conn.channel(1), conn.channel(2), conn.channel(3)];
    fill(filler, &queue, 3000);
    for (tag, ch) in ["a", "b", "c"].into_iter().zip(channels) {
        ch.qos(0, 10, false).ok();
        ch.consume(&queue, tag).ok();
    }
    let mut sum = BTreeMap::new();
    for _ in 0..30 {
        for ch in channels {
            for (tag, count) in deliveries_by_tag(ch, 10) {
                *sum.entry(tag).or_default() += count;
            }
        }
    }
    assert_even(&sum, 3);
}

#[test]
fn changing_the_global_prefetch_takes_effect_at_once() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 1, true).ok();
    ch.consume(&queue, "t").ok();
    fill(ch, &queue, 30);
    let first = ch.delivery();
    ch.expect_silence();
    ch.qos(0, 4, true).ok();
    let three = ch.deliveries(3);
    ch.expect_silence();
    // After lowering, unacknowledged deliveries above the new limit stay with the consumer.
    ch.qos(0, 2, true).ok();
    ch.ack(first.tag).send();
    ch.ack(three[0].tag).send();
    ch.expect_silence();
    ch.ack(three[1].tag).send();
    assert_eq!(ch.delivery().text(), "4");
    ch.expect_silence();
    ch.qos(0, 0, true).ok();
    assert_eq!(ch.deliveries(25).len(), 25);
}

#[test]
fn a_changed_prefetch_applies_to_new_consumers_only() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    let queue = ch.temp_queue();
    ch.qos(0, 2, false).ok();
    ch.consume(&queue, "two").ok();
    ch.qos(0, 5, false).ok();
    ch.consume(&queue, "five").ok();
    fill(ch, &queue, 20);
    let mut counts = BTreeMap::new();
    for d in ch.deliveries(7) {
        *counts.entry(d.consumer_tag).or_default() += 1;
    }
    assert_eq!(counts, BTreeMap::from([("five".to_owned(), 5), ("two".to_owned(), 2)]));
    ch.expect_silence();
}

#[test]
fn the_next_single_active_consumer_continues_in_order() {
    let conn = Conn::open();
    let publisher = conn.channel(9);
    let queue = unique("q");
    publisher.queue_declare(&queue).scratch().arg("x-single-active-consumer", true).ok();
    let channels: Vec<_> = (1..=4).map(|number| conn.channel(number)).collect();
    for (n, ch) in channels.iter().enumerate() {
        ch.qos(0, 3, false).ok();
        ch.consume(&queue, &format!("c{n}")).ok();
    }
    fill(publisher, &queue, 100);
    // Each consumer acknowledges two of three messages and closes its channel. The next consumer gets the
    // third message first, marked as redelivered.
    let mut next = 0;
    for (n, ch) in channels.iter().enumerate() {
        let unacked = ch.deliveries(3);
        let texts: Vec<_> = unacked.iter().map(Delivery::text).collect();
        assert_eq!(texts, [next, next + 1, next + 2].map(|m| m.to_string()), "consumer {n}");
        assert_eq!(unacked[0].redelivered, n > 0, "the requeued message comes first");
        channels[n + 1..].iter().for_each(|waiting| waiting.sync());
        ch.ack(unacked[1].tag).multiple().send();
        next += 2;
        // The acknowledgement freed prefetch for two more.
        assert_eq!(ch.deliveries(2).len(), 2);
        ch.close().ok();
    }
    assert_eq!(publisher.counts(&queue), (100 - next, 0));
}

#[test]
fn short_lived_consumers_lose_no_messages() {
    let conn = Conn::open();
    let publisher = conn.channel(1);
    let queue = publisher.temp_queue();
    fill(publisher, &queue, 500);
    let mut received = Vec::new();
    for number in 2..52 {
        let ch = conn.channel(number);
        ch.qos(0, 20, false).ok();
        ch.consume(&queue, "t").ok();
        for d in ch.deliveries(10) {
            received.push(d.text());
            ch.ack(d.tag).send();
        }
        // Requeues its unacknowledged deliveries.
        ch.close().ok();
    }
    received.sort_by_key(|text| text.parse::<u32>().expect("a number"));
    let all: Vec<_> = (0..500).map(|n| n.to_string()).collect();
    assert_eq!(received, all);
    assert_eq!(publisher.counts(&queue), (0, 0));
}

#[test]
fn cancelling_an_exclusive_consumer_frees_the_queue() {
    let conn = Conn::open();
    let (ch, other) = (conn.channel(1), conn.channel(2));
    let queue = ch.temp_queue();
    ch.consume(&queue, "alone").exclusive().no_ack().ok();
    fill(other, &queue, 5);
    assert_eq!(ch.texts(5).len(), 5);
    ch.cancel("alone").ok();
    other.consume(&queue, "next").no_ack().ok();
    fill(ch, &queue, 5);
    assert_eq!(other.texts(5).len(), 5);
    ch.queue_delete(&queue).ok();
    let cancel = other.method();
    assert_eq!(cancel.ids, (60, 30), "a consumer of a deleted queue is cancelled");
}
