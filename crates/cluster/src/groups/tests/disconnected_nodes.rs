//! Deletions with `if_unused` while a consumer's node is disconnected.

use warren_broker::ids::{NodeId, QueueId};
use warren_node::base::requests::{DeleteCondition, QueueRequest, QueueResponse};

use super::cluster::{self, Session, TestCluster, consume};
use crate::inputs::GroupInput;
use crate::peer::LinkState;
use crate::queue_requests::Response;

/// Returns the results of a node's delete checks.
fn delete_checks(cluster: &TestCluster, node: NodeId) -> Vec<bool> {
    let replies = cluster.answers.get(&node).into_iter().flatten().filter_map(|answer| match answer {
        Response::Reply(_, QueueResponse::Delete(answer)) => Some(answer.is_ok()),
        _ => None,
    });
    replies.collect()
}

fn if_unused() -> QueueRequest {
    QueueRequest::Delete(DeleteCondition { if_unused: true, only_closes: true, ..DeleteCondition::default() })
}

/// Returns a queue, its leader, and sessions of the other two nodes. The first one has a consumer, which does
/// not register again automatically.
fn cluster_with_consumer() -> (TestCluster, QueueId, NodeId, Session, Session) {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let others: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != leader).collect();
    let (mut consumer, deleter) = (Session::new(others[0]), Session::new(others[1]));
    consumer.request(&cluster, leader, queue, consume(5, false));
    cluster.advance(300);
    consumer.process_answers(&cluster);
    cluster.nodes_without_hello.insert(consumer.node);
    (cluster, queue, leader, consumer, deleter)
}

/// Breaks the link to the node with the consumer. Another node then asks whether the queue is unused.
fn cluster_with_broken_link(state: LinkState) -> (TestCluster, QueueId, NodeId, Session, Session) {
    let (mut cluster, queue, leader, consumer, mut deleter) = cluster_with_consumer();
    cluster.send_input(leader, GroupInput::Link(consumer.node, state));
    cluster.send_input(leader, GroupInput::Link(consumer.node, LinkState::Up));
    cluster.advance(50);
    deleter.request(&cluster, leader, queue, if_unused());
    cluster.advance(500);
    (cluster, queue, leader, consumer, deleter)
}

#[test]
fn a_queue_is_in_use_if_its_consumer_returns() {
    let (mut cluster, queue, leader, mut consumer, deleter) = cluster_with_broken_link(LinkState::Down);
    assert!(delete_checks(&cluster, deleter.node).is_empty(), "the check must wait");
    consumer.attempt = 2;
    consumer.request(&cluster, leader, queue, consume(5, true));
    cluster.advance(100);
    assert_eq!(delete_checks(&cluster, deleter.node), [false]);
}

#[test]
fn a_queue_is_unused_if_its_consumer_does_not_return() {
    let (mut cluster, _, _, _, deleter) = cluster_with_broken_link(LinkState::Down);
    assert!(delete_checks(&cluster, deleter.node).is_empty());
    cluster.advance(5_000);
    assert_eq!(delete_checks(&cluster, deleter.node), [true]);
}

#[test]
fn consumers_of_an_ended_process_are_not_waited_for() {
    let (cluster, _, _, _, deleter) = cluster_with_broken_link(LinkState::Dead);
    assert_eq!(delete_checks(&cluster, deleter.node), [true]);
}

#[test]
fn a_new_leader_checks_for_consumers_after_they_have_returned() {
    let (mut cluster, queue, leader, mut consumer, mut deleter) = cluster_with_consumer();
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]);
    (consumer.attempt, deleter.attempt) = (2, 2);
    deleter.request(&cluster, next, queue, if_unused());
    cluster.advance(500);
    assert!(delete_checks(&cluster, deleter.node).is_empty(), "the consumer may return");
    consumer.request(&cluster, next, queue, consume(5, true));
    cluster.advance(100);
    assert_eq!(delete_checks(&cluster, deleter.node), [false]);
}
