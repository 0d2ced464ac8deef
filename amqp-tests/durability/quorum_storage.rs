//! Quorum queues and streams store messages that have no delivery mode, by every way into them.

use serde_json::json;

use crate::support::waiting::{acked, bind_new, confirming, delayed_exchange};
use crate::support::wire::*;

#[test]
fn transient_messages_in_quorum_queues_and_streams_survive_a_kill() {
    let Some(mut broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    ch.exchange_declare("all", "fanout").durable().ok();
    delayed_exchange(ch, "later").ok();
    for kind in ["quorum", "stream"] {
        bind_new(ch, kind, kind, "all");
        ch.queue_bind(kind, "later", "").ok();
    }
    ch.queue_declare("dying").arg("x-dead-letter-exchange", "all").ok();
    ch.queue_declare("source").ok();

    acked(ch, ch.publish("all", "", "published"));
    acked(ch, ch.publish("all", "", vec![b'x'; 300_000]));
    let tx = conn.channel(2);
    tx.tx_select().ok();
    tx.publish("all", "", "committed").send();
    tx.tx_commit().ok();
    acked(ch, ch.publish("", "dying", "dead letter").expiration("0"));
    acked(ch, ch.publish("later", "", "delayed").header("x-delay", 1));
    for kind in ["quorum", "stream"] {
        acked(ch, ch.publish("", "source", "moved"));
        let request = json!({"filter": {}, "destination_queue": kind});
        HttpApi::of(&broker).job("/queues/%2F/source/messages/move", &request);
        ch.await_ready(kind, 6);
    }
    // This confirm follows the sync of everything before it.
    acked(ch, ch.publish("all", "", "last"));

    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    assert_eq!([ch.counts("quorum").0, ch.counts("stream").0], [7, 7]);
    assert_eq!(ch.pull_soon("quorum").props.delivery_mode, None, "the properties are unchanged");
}

#[test]
fn a_kill_marks_only_what_a_quorum_queue_may_have_delivered() {
    let Some(mut broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = confirming(&conn, 1);
    for queue in ["untouched", "begun"] {
        bind_new(ch, queue, "quorum", "amq.fanout");
    }
    (0..200).for_each(|_| ch.publish("amq.fanout", "", "job").send());
    ch.confirms(1, 200);
    ch.get_soon("begun");
    broker.kill();
    broker.restart();
    let conn = broker.connect();
    let ch = conn.channel(1);
    let marked = |queue| (0..200).filter(|_| ch.pull_soon(queue).redelivered).count();
    assert_eq!(marked("untouched"), 0);
    assert!((1..=64).contains(&marked("begun")));
}
