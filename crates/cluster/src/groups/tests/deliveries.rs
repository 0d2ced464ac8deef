//! Deliveries of a leader that another one replaces.

use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{NodeId, QueueId};
use warren_broker::queue::ConsumerSpec;
use warren_node::base::requests::QueueRequest;

use super::FIRST_SEQ;
use super::cluster::{self, Session, TestCluster, consume, delivered, publish, settle};
use crate::inputs::{GroupControl, GroupInput};

/// Returns a request for a consumer that receives at most this many messages.
fn limited(id: u64, prefetch: u16, is_recovered: bool) -> QueueRequest {
    let QueueRequest::Consume(consumer) = consume(id, is_recovered) else { unreachable!() };
    QueueRequest::Consume(Box::new(ConsumerSpec { prefetch, ..*consumer }))
}

/// Returns body and redelivered flag of the deliveries to a node since the last call.
fn take_delivered(cluster: &mut TestCluster, node: NodeId) -> Vec<(String, bool)> {
    let answers = cluster.answers.remove(&node).unwrap_or_default();
    delivered(&answers).into_iter().map(|(_, body, redelivered)| (body, redelivered)).collect()
}

fn of(deliveries: &[(&str, bool)]) -> Vec<(String, bool)> {
    deliveries.iter().map(|(body, redelivered)| ((*body).to_owned(), *redelivered)).collect()
}

/// Starts a cluster with the messages a to e, of which a consumer on another node than the leader has two.
fn cluster_with_deliveries() -> (TestCluster, QueueId, NodeId, Session) {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    cluster.advance(500);
    let node = *cluster::NODES.iter().find(|node| **node != leader).unwrap();
    let mut session = Session::new(node);
    session.request(&cluster, leader, queue, limited(5, 2, false));
    session.request(&cluster, leader, queue, publish(&["a", "b", "c", "d", "e"]));
    cluster.advance(100);
    assert_eq!(take_delivered(&mut cluster, node), of(&[("a", false), ("b", false)]));
    cluster.nodes_without_hello.insert(node);
    (cluster, queue, leader, session)
}

/// Registers the consumer with a new leader, as its node does.
fn recover(cluster: &TestCluster, leader: NodeId, queue: QueueId, session: &mut Session, unacked: [u64; 2]) {
    session.attempt += 1;
    session.sent.clear();
    session.request(cluster, leader, queue, limited(5, 2, true));
    let ranges = unacked.map(|position| (FIRST_SEQ + position, 1)).to_vec();
    session.request(cluster, leader, queue, QueueRequest::RecoverDeliveries { consumer: 5, ranges });
}

#[test]
fn a_transferred_leadership_repeats_no_delivery_and_marks_only_delivered_messages() {
    let (mut cluster, queue, leader, mut session) = cluster_with_deliveries();
    let next = *cluster::NODES.iter().find(|node| ![leader, session.node].contains(node)).unwrap();
    cluster.send_input(leader, GroupInput::Control(GroupControl::TransferLeadership(next)));
    assert_eq!(cluster.leader_except(&[leader]), next);
    // Another consumer must not receive the messages before the first one has reported them.
    let mut other = Session::new(next);
    other.attempt = 2;
    other.request(&cluster, next, queue, limited(6, 1, true));
    cluster.advance(100);
    assert_eq!(take_delivered(&mut cluster, next), []);
    recover(&cluster, next, queue, &mut session, [0, 1]);
    cluster.advance(100);
    assert_eq!(take_delivered(&mut cluster, next), of(&[("c", false)]));
    assert_eq!(take_delivered(&mut cluster, session.node), []);
    session.request(&cluster, next, queue, settle(5, Settlement::Ack, &[(FIRST_SEQ, 1)]));
    session.request(&cluster, next, queue, settle(5, Settlement::Requeue, &[(FIRST_SEQ + 1, 1)]));
    cluster.advance(100);
    assert_eq!(take_delivered(&mut cluster, session.node), of(&[("d", false), ("b", true)]));

    // After a sudden loss the next leader does not know what was delivered since the transfer.
    cluster.kill(next);
    let last = cluster.leader_except(&[next]);
    recover(&cluster, last, queue, &mut session, [1, 3]);
    cluster.advance(100);
    assert_eq!(take_delivered(&mut cluster, session.node), []);
    session.request(
        &cluster,
        last,
        queue,
        settle(5, Settlement::Ack, &[(FIRST_SEQ + 1, 1), (FIRST_SEQ + 3, 1)]),
    );
    // Nothing is delivered before the lease of the killed leader has expired.
    cluster.advance(1000);
    assert_eq!(take_delivered(&mut cluster, session.node), of(&[("c", true), ("e", true)]));
}

#[test]
fn deliveries_after_a_failed_transfer_are_marked_by_the_next_leader() {
    let (mut cluster, queue, leader, mut session) = cluster_with_deliveries();
    let target = *cluster::NODES.iter().find(|node| ![leader, session.node].contains(node)).unwrap();
    cluster.cut_links.insert((leader, target));
    cluster.send_input(leader, GroupInput::Control(GroupControl::TransferLeadership(target)));
    session.request(&cluster, leader, queue, settle(5, Settlement::Ack, &[(FIRST_SEQ, 2)]));
    cluster.advance(50);
    assert_eq!(take_delivered(&mut cluster, session.node), [], "the other member may already lead");
    cluster.advance(3000);
    assert_eq!(cluster.leader(), leader);
    assert_eq!(take_delivered(&mut cluster, session.node), of(&[("c", false), ("d", false)]));
    cluster.cut_links.clear();
    cluster.advance(500);
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]);
    session.attempt += 1;
    session.sent.clear();
    session.request(&cluster, next, queue, limited(5, 0, true));
    // Nothing is delivered before the lease of the killed leader has expired.
    cluster.advance(500);
    assert_eq!(take_delivered(&mut cluster, session.node), of(&[("c", true), ("d", true), ("e", true)]));
}

#[test]
fn a_node_that_reports_no_deliveries_delays_others_only_briefly() {
    let (mut cluster, queue, leader, session) = cluster_with_deliveries();
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]);
    let other = *cluster::NODES.iter().find(|node| ![leader, session.node].contains(node)).unwrap();
    let mut consumer = Session::new(other);
    consumer.attempt = 2;
    consumer.request(&cluster, next, queue, limited(6, 1, true));
    cluster.advance(800);
    assert_eq!(take_delivered(&mut cluster, other), []);
    cluster.advance(300);
    assert_eq!(take_delivered(&mut cluster, other), of(&[("a", true)]));
}

/// A transaction may contain only acknowledgements. The clock stands still after they are sent.
#[test]
fn acknowledgements_are_committed_without_a_timer_if_a_client_waits_for_them() {
    for is_awaited in [false, true] {
        let mut cluster = TestCluster::new();
        let queue = cluster.declare("q");
        let leader = cluster.leader();
        let mut session = Session::new(leader);
        session.request(&cluster, leader, queue, publish(&["a"]));
        session.request(&cluster, leader, queue, consume(5, false));
        cluster.advance(500);
        let seq = delivered(&cluster.answers[&leader])[0].0;
        session.is_awaited = is_awaited;
        let number = session.request(&cluster, leader, queue, settle(5, Settlement::Ack, &[(seq, 1)]));
        (0..20).for_each(|_| cluster.step());
        session.process_answers(&cluster);
        assert_eq!(session.sent.iter().all(|(pending, _)| *pending != number), is_awaited);
    }
}

/// The clock stands still, so only the commit of the first entry can release the second.
#[test]
fn publishes_that_arrive_during_a_commit_share_the_next_entry() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["first"]));
    cluster.advance(500);
    let before = cluster.status(leader).last_index;
    for body in ["a", "b", "c", "d"] {
        session.request(&cluster, leader, queue, publish(&[body]));
        cluster.run_round(leader);
        assert_eq!(cluster.status(leader).last_index, before + 1, "only the first is proposed at once");
    }
    (0..20).for_each(|_| cluster.step());
    session.process_answers(&cluster);
    assert!(session.sent.is_empty(), "all must be confirmed");
    assert_eq!(cluster.status(leader).last_index, before + 2);
}

#[test]
fn an_unseen_message_stays_unmarked_unless_a_former_leader_may_have_delivered_it_again() {
    let mut cluster = TestCluster::new();
    let (queue, leader) = (cluster.declare("q"), cluster.leader());
    cluster.advance(2_000);
    let mut session = Session::new(cluster::NODES.into_iter().find(|node| *node != leader).unwrap());
    let take_marks = |cluster: &mut TestCluster, session: &mut Session| {
        cluster.advance(2_000);
        session.process_answers(cluster);
        let answers = cluster.answers.remove(&session.node).unwrap_or_default();
        delivered(&answers).into_iter().map(|(_, _, is_marked)| is_marked).collect::<Vec<_>>()
    };
    for request in [publish(&["a"]), consume(5, false)] {
        session.request(&cluster, leader, queue, request);
    }
    assert_eq!(take_marks(&mut cluster, &mut session), [false]);
    session.request(&cluster, leader, queue, settle(5, Settlement::Unseen, &[(FIRST_SEQ, 1)]));
    assert_eq!(take_marks(&mut cluster, &mut session), [false]);
    cluster.nodes_without_hello.insert(session.node);
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]);
    session.attempt += 1;
    for request in [settle(5, Settlement::Unseen, &[(FIRST_SEQ, 1)]), consume(5, true)] {
        session.request(&cluster, next, queue, request);
    }
    assert_eq!(take_marks(&mut cluster, &mut session), [true]);
}
