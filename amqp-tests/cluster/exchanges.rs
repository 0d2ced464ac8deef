//! Exchanges with deduplication or recent history work through every node and survive the loss of one.

use std::collections::BTreeMap;
use std::ops::Range;

use super::http_api::eventually;
use super::nodes::Nodes;
use crate::support::wire::{Channel, Conn, Dial};

const ID: &str = "x-deduplication-header";

fn connect(nodes: &Nodes, index: usize) -> Conn {
    eventually("a connection", || Dial::to(&nodes.addresses()[index % 3]).try_open())
}

/// Starts three nodes with the exchange `x`, which is bound to the queue `q`.
fn cluster_with(kind: &str) -> Nodes {
    let mut nodes = Nodes::on_loopback(3);
    nodes.await_healthy();
    let conn = connect(&nodes, 0);
    let ch = conn.channel(1);
    ch.exchange_declare("x", kind).durable().arg("x-recent-history-length", 10).ok();
    bind_new_queue(ch, "q");
    nodes
}

fn bind_new_queue(ch: Channel<'_>, queue: &str) {
    ch.queue_declare(queue).durable().arg("x-queue-type", "quorum").ok();
    ch.queue_bind(queue, "x", "").ok();
}

fn texts(ids: Range<usize>) -> Vec<String> {
    ids.map(|id| id.to_string()).collect()
}

fn publish(ch: Channel<'_>, ids: Range<usize>) {
    for id in texts(ids) {
        ch.publish("x", "", &id).header(ID, id.as_str()).mandatory().send();
    }
}

/// Returns whether all messages were confirmed.
fn publish_confirmed(conn: &Conn, ids: Range<usize>) -> bool {
    let ch = conn.channel(1);
    ch.confirm_select().ok();
    publish(ch, ids.clone());
    !ch.confirms(1, ids.len() as u64).contains(&false)
}

/// Waits until a node knows the declarations and can reach the leader of `q`.
fn await_service(nodes: &Nodes, index: usize) {
    let conn = connect(nodes, index);
    let ch = conn.channel(1);
    ch.temp_exchange("direct");
    ch.counts("q");
}

#[test]
fn deduplication_works_through_every_node() {
    let nodes = cluster_with("x-message-deduplication");
    let conns = [0, 1, 2].map(|index| connect(&nodes, index));
    for (index, conn) in conns.iter().enumerate() {
        publish(conn.channel(2), index * 100..index * 100 + 100);
    }
    let ch = conns[1].channel(3);
    ch.await_ready("q", 300);
    assert!(conns.iter().all(|conn| publish_confirmed(conn, 0..310)));
    assert_eq!(ch.counts("q").0, 310);

    ch.queue_unbind("q", "x", "").ok();
    for conn in &conns {
        let ch = conn.channel(4);
        ch.confirm_select().ok();
        publish(ch, 309..310);
        assert_eq!(ch.confirms(1, 1), [true], "a duplicate is not returned");
        publish(ch, 310..311);
        assert_eq!(ch.method().is((60, 50)).delivery().text(), "310");
        assert_eq!(ch.confirms(2, 2), [true]);
    }

    let full = ch.queue_declare("full").arg("x-max-length", 1).arg("x-overflow", "reject-publish");
    full.durable().ok();
    ch.queue_bind("full", "x", "").ok();
    assert!(!publish_confirmed(&connect(&nodes, 0), 400..402));
    assert_eq!(ch.pull_all("full"), ["400"]);
    assert!(publish_confirmed(&connect(&nodes, 2), 400..402));
    assert_eq!(ch.pull_all("full"), ["401"], "the ID of a refused message is not recorded");
}

#[test]
#[ignore = "long"]
fn ids_survive_killing_each_node_and_repeated_messages_are_marked() {
    let mut nodes = cluster_with("x-message-deduplication");
    for killed in 0..3 {
        let (first, in_flight, end) = (killed * 300, killed * 300 + 100, killed * 300 + 300);
        assert!(publish_confirmed(&connect(&nodes, killed), first..in_flight));
        let conn = connect(&nodes, killed + 1);
        let ch = conn.channel(1);
        publish(ch, in_flight..end);
        nodes.kill(killed);
        eventually("confirms", || publish_confirmed(&connect(&nodes, killed + 1), 0..end).then_some(()));
        let mut copies = BTreeMap::<usize, Vec<bool>>::new();
        while let Some(message) = ch.pull("q") {
            copies.entry(message.text().parse().expect("an ID")).or_default().push(message.redelivered);
        }
        assert!(copies.keys().copied().eq(first..end), "{copies:?}");
        assert!(copies.range(..in_flight).all(|(_, marks)| marks.len() == 1), "{copies:?}");
        assert!(
            copies.values().all(|marks| marks.iter().filter(|is_marked| !**is_marked).count() <= 1),
            "{copies:?}"
        );
        nodes.start_node(killed);
        nodes.await_healthy();
    }
}

#[test]
fn the_history_reaches_queues_bound_through_any_node_while_one_is_down() {
    let mut nodes = cluster_with("x-recent-history");
    let mut end = 0;
    for killed in 0..3 {
        assert!(publish_confirmed(&connect(&nodes, killed), end..end + 12));
        end += 12;
        nodes.kill(killed);
        for index in [killed + 1, killed + 2] {
            await_service(&nodes, index);
            let (conn, queue) = (connect(&nodes, index), format!("late-{end}"));
            assert!(publish_confirmed(&conn, end..end + 2));
            end += 2;
            let ch = conn.channel(2);
            bind_new_queue(ch, &queue);
            assert_eq!(ch.pull_all(&queue), texts(end - 10..end));
        }
        nodes.start_node(killed);
        nodes.await_healthy();
    }
    assert_eq!(connect(&nodes, 0).channel(1).pull_all("q"), texts(0..end));
}

#[test]
fn a_channel_keeps_its_order_past_deduplication_on_other_nodes() {
    let nodes = cluster_with("x-message-deduplication");
    for index in 0..3 {
        await_service(&nodes, index);
        let conn = connect(&nodes, index);
        let ch = conn.channel(1);
        for (body, exchange) in texts(0..30).iter().zip(["", "x", ""].into_iter().cycle()) {
            ch.publish(exchange, "q", body).send();
        }
        ch.await_ready("q", 30);
        assert_eq!(ch.pull_all("q"), texts(0..30));
    }
}
