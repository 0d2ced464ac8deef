//! Kills right after a commit. The simulation tests kills during one.

use std::time::Duration;

use crate::support::wire::*;

// No client waits for this message, so it may be written to the log late, but not after its acknowledgement.
#[test]
fn messages_acked_in_a_transaction_stay_deleted_after_a_kill() {
    let Some(mut broker) = Broker::own_with("[node]\nshards = 1\n") else { return };
    let (queue, confirmed_queue) = (unique("q"), unique("q"));
    for round in 0..20 {
        let (conn, others) = (broker.connect(), broker.connect());
        let (ch, publisher, other) = (conn.channel(1), conn.channel(2), others.channel(1));
        [&queue, &confirmed_queue].iter().for_each(|name| drop(ch.queue_declare(name).durable().ok()));
        assert_eq!(ch.pull_all(&queue), [""; 0], "in round {round}");
        ch.tx_select().ok();
        other.confirm_select().ok();
        publisher.publish("", &queue, "once").persistent().send();
        ch.ack(ch.get_soon(&queue).tag).send();
        ch.tx_commit().send();
        std::thread::sleep(Duration::from_micros(round * 25));
        // This publish makes the log write its buffer before the shard receives the commit.
        other.publish("", &confirmed_queue, "confirmed").persistent().send();
        ch.method().is((90, 21));
        broker.kill();
        broker.restart();
    }
    let conn = broker.connect();
    assert_eq!(conn.channel(1).pull_all(&queue), [""; 0]);
}

// Deduplication IDs and dropped duplicates are stored after the commit, but before `commit-ok` is sent.
#[test]
fn deduplication_in_transactions_survives_a_kill() {
    let Some(mut broker) = Broker::own_with("[node]\nshards = 2\n") else { return };
    for round in 0..8 {
        let queue = unique("q");
        let conn = broker.connect();
        let (ch, other) = (conn.channel(1), conn.channel(2));
        ch.queue_declare(&queue).durable().arg("x-message-deduplication", true).ok();
        ch.tx_select().ok();
        let put = |ch: Channel<'_>, body: &str| {
            ch.publish("", &queue, body).persistent().header("x-deduplication-header", "id").send();
        };
        put(ch, "first");
        ch.tx_commit().ok();
        if round % 2 == 0 {
            other.confirm_select().ok();
            other.publish("", &queue, "other").persistent().send();
            assert_eq!(other.confirms(1, 1), [true]);
            put(ch, "duplicate");
            ch.tx_commit().ok();
        }
        broker.kill();
        broker.restart();
        let conn = broker.connect();
        let ch = conn.channel(1);
        ch.confirm_select().ok();
        put(ch, "duplicate after the kill");
        assert_eq!(ch.confirms(1, 1), [true]);
        let expected = if round % 2 == 0 { vec!["first", "other"] } else { vec!["first"] };
        assert_eq!(ch.pull_all(&queue), expected, "in round {round}");
    }
}
