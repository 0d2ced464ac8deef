//! Operators browse and claim messages of replicated queues.

use warren_broker::ids::{NodeId, QueueId};
use warren_broker::queue::BrowseRequest;
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::{OperatorRequest, PendingResponse, QueueResponse, ReplyTo};

use super::cluster::{NODES, Session, TestCluster, publish};
use crate::inputs::GroupInput;

fn inspect(cluster: &TestCluster, node: NodeId, queue: QueueId, request: OperatorRequest) -> PendingResponse {
    let (reply_to, response) = ReplyTo::requester();
    let input = ShardInput::Request(queue, request.into(), reply_to);
    cluster.send_input(node, GroupInput::Inspect(Box::new(input)));
    response
}

fn browse(cluster: &TestCluster, node: NodeId, queue: QueueId) -> PendingResponse {
    let all = BrowseRequest { from: 0, skip: 0, messages_max: usize::MAX, bytes_max: usize::MAX };
    inspect(cluster, node, queue, OperatorRequest::Browse(all))
}

fn claim(cluster: &TestCluster, node: NodeId, queue: QueueId, seq: u64) -> PendingResponse {
    inspect(cluster, node, queue, OperatorRequest::Claim(vec![seq]))
}

#[test]
fn operators_only_see_committed_messages() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    cluster.advance(300);
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, publish(&["kept"]));
    cluster.advance(100);
    let mut browsed = browse(&cluster, leader, queue);
    cluster.advance(100);
    let Some(QueueResponse::Browse(Some(page))) = browsed.get() else { panic!("{browsed:?}") };
    assert_eq!(page.messages.len(), 1);
    let seq = page.messages[0].seq;
    let mut claimed = claim(&cluster, leader, queue, seq);
    cluster.advance(100);
    assert!(matches!(claimed.get(), Some(QueueResponse::Claim(Some(seqs))) if seqs == [seq]));
    inspect(&cluster, leader, queue, OperatorRequest::ReleaseClaims(vec![seq]));

    // An isolated leader accepts messages but cannot commit them.
    cluster.cut_links.extend(NODES.iter().filter(|node| **node != leader).map(|other| (leader, *other)));
    session.request(&cluster, leader, queue, publish(&["lost"]));
    cluster.advance(10);
    let (mut browsed, mut claimed) = (browse(&cluster, leader, queue), claim(&cluster, leader, queue, seq));
    cluster.advance(100);
    assert!(browsed.get().is_none());
    assert!(claimed.get().is_none());
    cluster.leader_except(&[leader]);
    cluster.advance(1500);
    assert!(matches!(browsed.get(), Some(QueueResponse::Unavailable)), "another node leads");
    assert!(matches!(claimed.get(), Some(QueueResponse::Unavailable)));
}
