//! Consumers that return to a new leader compete with new ones.

use warren_broker::ids::{NodeId, QueueId};
use warren_broker::queue::ConsumerSpec;
use warren_node::base::requests::{ConsumeError, QueueRequest, QueueResponse};

use super::cluster::{self, Session, TestCluster, consume, publish};
use crate::inputs::GroupInput;
use crate::peer::LinkState;
use crate::queue_requests::Response;

fn exclusive_consume(id: u64, is_recovered: bool) -> QueueRequest {
    let QueueRequest::Consume(consumer) = consume(id, is_recovered) else { unreachable!() };
    QueueRequest::Consume(Box::new(ConsumerSpec { exclusive: true, ..*consumer }))
}

/// Returns the results of a node's consume requests.
fn consume_results(cluster: &TestCluster, node: NodeId) -> Vec<Result<(), ConsumeError>> {
    let replies = cluster.answers.get(&node).into_iter().flatten().filter_map(|answer| match answer {
        Response::Reply(_, QueueResponse::Consume(result)) => Some(*result),
        _ => None,
    });
    replies.collect()
}

/// Kills the leader of a queue with an exclusive consumer. The consumer's node is slow to register it again;
/// another node tries to consume, too.
fn cluster_after_leader_loss() -> (TestCluster, QueueId, NodeId, Session, Session) {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let others: Vec<_> = cluster::NODES.into_iter().filter(|node| *node != leader).collect();
    let (mut old, mut new) = (Session::new(others[0]), Session::new(others[1]));
    old.request(&cluster, leader, queue, exclusive_consume(5, false));
    cluster.advance(300);
    assert!(matches!(consume_results(&cluster, old.node)[..], [Ok(())]));
    old.process_answers(&cluster);
    cluster.answers.clear();
    cluster.nodes_without_hello.insert(old.node);
    cluster.kill(leader);
    let next = cluster.leader_except(&[leader]);
    (old.attempt, new.attempt) = (2, 2);
    new.request(&cluster, next, queue, exclusive_consume(6, false));
    cluster.advance(500);
    assert!(consume_results(&cluster, new.node).is_empty(), "the old consumer may return");
    (cluster, queue, next, old, new)
}

#[test]
fn an_exclusive_consumer_keeps_its_queue_after_a_change_of_leader() {
    let (mut cluster, queue, leader, mut old, mut new) = cluster_after_leader_loss();
    old.request(&cluster, leader, queue, exclusive_consume(5, true));
    cluster.advance(100);
    assert!(matches!(consume_results(&cluster, old.node)[..], [Ok(())]));
    assert!(matches!(consume_results(&cluster, new.node)[..], [Err(ConsumeError::Exclusive)]));
    new.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(100);
    assert_eq!(cluster::delivered(&cluster.answers[&old.node]).len(), 1);
    assert!(cluster::delivered(&cluster.answers[&new.node]).is_empty());
}

#[test]
fn waiting_for_missing_consumers_ends_after_a_timeout() {
    let (mut cluster, queue, leader, mut old, new) = cluster_after_leader_loss();
    cluster.advance(5_000);
    assert!(matches!(consume_results(&cluster, new.node)[..], [Ok(())]));
    old.request(&cluster, leader, queue, exclusive_consume(5, true));
    cluster.advance(100);
    assert!(
        matches!(consume_results(&cluster, old.node)[..], [Err(ConsumeError::Exclusive)]),
        "the queue already has an exclusive consumer"
    );
}

#[test]
fn a_delayed_purge_does_not_drop_messages_that_follow_a_newer_purge() {
    let (mut cluster, queue, leader, _, mut new) = cluster_after_leader_loss();
    new.request(&cluster, leader, queue, QueueRequest::Purge);
    cluster.advance(1_000);
    new.request(&cluster, leader, queue, QueueRequest::Purge);
    new.request(&cluster, leader, queue, publish(&["a"]));
    cluster.advance(100);
    let purged = cluster.answers[&new.node].iter().filter_map(|answer| match answer {
        Response::Reply(_, QueueResponse::Purge(count)) => *count,
        _ => None,
    });
    assert_eq!(purged.collect::<Vec<_>>(), [0, 0]);
    cluster.advance(5_000);
    assert_eq!(cluster::delivered(&cluster.answers[&new.node]).len(), 1);
}

#[test]
fn consumers_of_a_disconnected_node_are_not_waited_for() {
    let (mut cluster, _, leader, old, new) = cluster_after_leader_loss();
    if old.node == leader {
        // A leader does not lose the link to itself.
        return;
    }
    cluster.send_input(leader, GroupInput::Link(old.node, LinkState::Down));
    cluster.advance(50);
    assert!(matches!(consume_results(&cluster, new.node)[..], [Ok(())]));
}
