//! Publishes that are not stored are counted and logged, also if their publisher is not told.

use crate::support::wire::*;

fn await_refused(broker: &Broker, reason: &str, count: u64) {
    broker.await_metric(&format!("warren_publishes_refused_total{{reason=\"{reason}\"}}"), count);
}

// behaviour 412
#[test]
fn publishes_without_confirms_are_counted_under_the_reason_of_their_refusal() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("limited").arg("x-max-length", 2).arg("x-overflow", "reject-publish").ok();
    (0..7).for_each(|_| ch.put("limited", "m"));
    ch.put("no such queue", "m");
    await_refused(&broker, "queue_full", 5);

    let ch = conn.channel(2);
    ch.tx_select().ok();
    (0..3).for_each(|_| ch.put("limited", "m"));
    ch.tx_rollback().ok();
    ch.put("limited", "m");
    assert!(!ch.tx_commit().try_ok());
    await_refused(&broker, "not_committed", 4);

    let ch = conn.channel(3);
    let frames = [("no such exchange", ""), ("", "limited")]
        .map(|(exchange, key)| ch.publish(exchange, key, "m").bytes());
    conn.raw(&frames.concat());
    await_refused(&broker, "channel_closed", 2);

    let log = broker.log_with(&["queue=\"limited\"", "channel_closed"]);
    assert_eq!(log.matches("publishes were refused").count(), 2, "{log}");
}

// behaviour 412
#[test]
fn publishes_that_follow_an_error_of_the_connection_are_counted() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let publish = ch.publish("", "q", [7; 1000]).bytes();
    // The error finds the third message incomplete.
    let (begun, rest) = publish.split_at(500);
    conn.raw(&[&ch.publish("", "q", "m").immediate().bytes(), &publish, begun].concat());
    conn.next(0).method().is((10, 50));
    conn.raw(&[rest, &publish].concat());
    await_refused(&broker, "channel_closed", 4);
}

// behaviour 426
#[test]
fn a_return_to_a_closed_socket_costs_none_of_the_later_publishes() {
    let Some(broker) = single_node(Broker::own) else { return };
    let (conn, leaving) = (broker.connect(), broker.connect());
    let (ch, own) = (conn.channel(1), leaving.channel(1));
    ch.queue_declare("q").ok();
    let frames = [own.publish("", "nowhere", "m").mandatory().bytes(), own.publish("", "q", "m").bytes()];
    // The broker needs several reads for these, and finds the socket closed when it answers the first.
    broker.signal("STOP");
    leaving.raw(&frames.concat().repeat(200));
    leaving.abort();
    broker.signal("CONT");
    ch.await_ready("q", 200);
}
