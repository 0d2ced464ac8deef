//! Dead letters from replicated queues to queues elsewhere.

use std::sync::Arc;

use warren_broker::batch::read;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{NodeId, QueueId, TargetQueue};
use warren_broker::source::Source;
use warren_broker::topology::Command;
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::{Leadership, QueueRequest, ReplyTo};

use super::cluster::{Session, TestCluster, consume, declare, publish, settle};
use super::message_count;
use crate::inputs::{GroupControl, GroupInput};
use crate::queue_requests::Response;

/// Returns a queue, its leader, and the target of its dead letters.
fn declare_with_target(cluster: &mut TestCluster) -> (QueueId, NodeId, TargetQueue) {
    let arguments = [("x-dead-letter-exchange", ""), ("x-dead-letter-routing-key", "target")];
    let queue = cluster.declare_with("q", &arguments);
    let targets = [1, 2, 3].map(|node| {
        cluster.nodes[&node].task.shared.change_topology(|topology| {
            topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
            topology.apply(declare("target", &[])).unwrap().queue.unwrap().target()
        })
    });
    let leader = cluster.leader();
    (queue, leader, targets[usize::from(leader) - 1])
}

#[test]
fn dead_letters_stay_in_their_queue_while_the_target_is_full() {
    let mut cluster = TestCluster::new();
    let (queue, leader, target) = declare_with_target(&mut cluster);
    let shared = Arc::clone(&cluster.nodes[&leader].task.shared);
    let handle = Arc::clone(shared.cluster.as_ref().unwrap());
    handle.set_dead_letter_backlog(target.shard, true);
    let mut session = Session::new(leader);
    session.request(&cluster, leader, queue, consume(5, false));
    session.request(&cluster, leader, queue, publish(&["a", "b", "c", "d"]));
    cluster.advance(500);
    let deliveries = super::cluster::delivered(&cluster.answers[&leader]);
    session.request(&cluster, leader, queue, settle(5, Settlement::Reject, &[(deliveries[0].0, 3)]));
    cluster.advance(500);
    assert!(shared.queues.of(target).is_empty(), "the target is full");
    assert_eq!(message_count(&mut cluster, queue), 4);
    handle.set_dead_letter_backlog(target.shard, false);
    // Dead-lettered when there is capacity again, but before the earlier ones were sent.
    session.request(&cluster, leader, queue, settle(5, Settlement::Reject, &[(deliveries[3].0, 1)]));
    cluster.advance(100);
    let mut sent = Vec::new();
    shared.queues.of(target).take(&mut sent);
    let mut bodies = Vec::new();
    for input in sent {
        let ShardInput::Request(_, QueueRequest::Publish { batch, source, .. }, ReplyTo::Tickets(tickets)) =
            input
        else {
            panic!("{input:?}")
        };
        assert_eq!(source, Source::DeadLetters);
        let mut records = &batch.records[..];
        while let Some((message, length)) = read(records) {
            bodies.extend_from_slice(message.body);
            records = &records[length..];
        }
        tickets.iter().flatten().for_each(|ticket| ticket.target_done());
    }
    assert_eq!(bodies, b"abcd", "each message is sent once and in order");
    assert_eq!(message_count(&mut cluster, queue), 0);
}

#[test]
fn dead_letters_of_a_former_leader_are_marked_as_duplicates() {
    let mut cluster = TestCluster::new();
    let queue = cluster.declare("q");
    let leader = cluster.leader();
    let mut session = Session::new(leader);
    for (body, term) in [("a", 100), ("b", 101), ("c", 100), ("d", 101)] {
        let QueueRequest::Publish { batch, .. } = publish(&[body]) else { panic!() };
        let (source, leadership) = (Source::DeadLetters, Some(Leadership { group: 1, term }));
        session.request(&cluster, leader, queue, QueueRequest::Publish { batch, source, leadership });
    }
    session.request(&cluster, leader, queue, consume(5, false));
    cluster.advance(500);
    let mut marks = Vec::new();
    for answer in &cluster.answers[&leader] {
        let Response::Deliver(delivery) = answer else { continue };
        let records =
            delivery.entries.iter().filter_map(|entry| read(&delivery.data[entry.offset as usize..]));
        marks.extend(records.map(|(message, _)| message.may_be_duplicate));
    }
    assert_eq!(marks, [false, false, true, false]);
}

#[test]
fn a_handover_waits_a_while_for_dead_letters_in_flight_and_sends_no_others() {
    for target_answers in [true, false] {
        let mut cluster = TestCluster::new();
        let (queue, leader, target) = declare_with_target(&mut cluster);
        let mailbox = Arc::clone(cluster.nodes[&leader].task.shared.queues.of(target));
        let (mut session, next, mut sent) = (Session::new(leader), leader % 3 + 1, Vec::new());
        session.request(&cluster, leader, queue, consume(5, false));
        session.request(&cluster, leader, queue, publish(&["a", "b"]));
        cluster.advance(500);
        for (seq, ..) in super::cluster::delivered(&cluster.answers[&leader]) {
            session.request(&cluster, leader, queue, settle(5, Settlement::Reject, &[(seq, 1)]));
            cluster.advance(100);
            assert_eq!(cluster.status(leader).leader, Some(leader));
            cluster.send_input(leader, GroupInput::Control(GroupControl::TransferLeadership(next)));
        }
        mailbox.take(&mut sent);
        let Ok([ShardInput::Request(.., reply_to)]) = <[_; 1]>::try_from(sent) else {
            panic!("only the first leaves")
        };
        if target_answers {
            reply_to.complete(true);
        }
        cluster.advance(if target_answers { 100 } else { 600 });
        assert_ne!(cluster.status(leader).leader, Some(leader));
        assert_eq!(cluster.leader_except(&[leader]), next);
        assert_eq!(message_count(&mut cluster, queue), if target_answers { 1 } else { 2 });
    }
}
