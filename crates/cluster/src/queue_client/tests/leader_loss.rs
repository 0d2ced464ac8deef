//! Tests without a reachable leader or home node.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{Home, QueueId, TargetQueue};
use warren_broker::queue::{self, Delivery, DeliveryEntry, GetReply};
use warren_broker::source::Source;
use warren_broker::topology::Command;
use warren_node::base::inputs::{ClientInput, ShardInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::ticket::{Origin, Ticket, TransferOutcome};

use super::harness::{TestClient, confirms, dead_letter_ticket};
use super::test_group::{QUEUE, batch, client, consumer_spec};
use crate::inputs::QueueClientInput;
use crate::peer::LinkState;
use crate::queue_requests::{QueueHome, Response};

#[test]
fn a_request_fails_without_a_majority() {
    let mut test = TestClient::new(QueueHome::Group(1), "leader_timeout_ms = 100");
    let (reply, mut first) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(reply)));
    test.round(399);
    assert!(matches!(first.try_recv(), Err(TryRecvError::Empty)), "the timeout has not passed yet");
    test.round(1);
    assert!(matches!(first.try_recv(), Ok(QueueResponse::Unavailable)));
    let (reply, mut second) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(reply)));
    test.round(0);
    assert!(matches!(second.try_recv(), Ok(QueueResponse::Unavailable)), "new requests must fail at once");
}

#[test]
fn repeated_rejections_do_not_extend_the_leader_timeout() {
    let mut test = TestClient::new(QueueHome::Group(1), "leader_timeout_ms = 1000");
    test.announce_leader(2, 1);
    let (reply, mut answer) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(reply)));
    for _ in 0..41 {
        test.round(100);
        for sent in test.sent_batches(2) {
            test.answer(&sent, vec![Response::NotLeader]);
        }
    }
    assert!(matches!(answer.try_recv(), Ok(QueueResponse::Unavailable)));
}

#[test]
fn publishers_are_blocked_until_there_is_a_majority() {
    let mut test = TestClient::new(QueueHome::Group(1), "leader_timeout_ms = 100");
    let watcher = client();
    test.shared.connections.links.insert(watcher.id, Arc::clone(&watcher));
    test.round(200);
    assert!(!test.shared.resources.alarms.missing_majorities.any(), "there are no publishers");
    test.publish(0..3);
    test.round(0);
    assert!(test.shared.resources.alarms.missing_majorities.any());
    assert!(!test.shared.resources.alarms.any_active(), "other publishers continue");
    let mut received = Vec::new();
    test.client.mailbox.take(&mut received);
    assert!(matches!(received.as_slice(), [ClientInput::MajorityMissing(_)]), "{received:?}");
    test.announce_leader(1, 1);
    test.round(0);
    assert!(test.shared.resources.alarms.missing_majorities.any(), "no leader has responded");
    let sent = test.local_batches().pop().unwrap();
    test.answer(&sent, vec![Response::AcceptsMessages(true), Response::Done(1, 1)]);
    test.round(0);
    assert!(!test.shared.resources.alarms.missing_majorities.any());
    assert_eq!(confirms(&test.client), [(vec![(0, 3)], true)]);
    let mut received = Vec::new();
    watcher.mailbox.take(&mut received);
    assert!(matches!(received.as_slice(), [ClientInput::AlarmsChanged]));
}

#[test]
fn publishes_are_rejected_if_configured() {
    let mut test = TestClient::new(QueueHome::Group(1), "leader_timeout_ms = 100\nminority = \"nack\"");
    test.publish(0..3);
    test.round(99);
    assert_eq!(confirms(&test.client), []);
    test.round(1);
    assert_eq!(confirms(&test.client), [(vec![(0, 3)], false)]);
    test.publish(3..4);
    test.round(0);
    assert_eq!(confirms(&test.client), [(vec![(3, 1)], false)]);
    assert!(!test.shared.resources.alarms.missing_majorities.any() && test.queues.has_capacity());
    // Rejected messages must not be sent to the next leader.
    test.announce_leader(1, 1);
    test.publish(4..5);
    test.round(0);
    let sent = test.local_batches().remove(0);
    test.answer(&sent, vec![Response::AcceptsMessages(true)]);
    test.round(0);
    test.publish(5..6);
    test.round(0);
    let last = test.local_batches().remove(0);
    assert_eq!((last.first_number, last.requests.len()), (last.completed_below, 1));
}

#[test]
fn requests_to_an_unreachable_home_node_fail_at_once() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    let (reply, mut consuming) = oneshot::channel();
    let spec = Box::new(consumer_spec(8));
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::Consume(spec),
        ReplyTo::Consumer(Arc::clone(&test.client), reply),
    ));
    test.publish(0..2);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.answer(&sent, vec![Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)]);
    test.round(0);
    assert!(matches!(consuming.try_recv(), Ok(QueueResponse::Consume(Ok(())))));
    test.break_link(2);
    let (reply, mut counts) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(reply)));
    test.publish_to(declared(&test), 2..3);
    test.round(0);
    // The topology does not have this queue, as if it had ended with its node.
    test.publish(3..4);
    test.round(0);
    let mut received = Vec::new();
    test.client.mailbox.take(&mut received);
    assert!(matches!(received.pop(), Some(ClientInput::QueueGone(_))));
    let is_rejected = |input: &ClientInput, first| matches!(input, ClientInput::Confirmed(confirm, false) if confirm.ranges[0].0 == first);
    assert!(matches!(received[0], ClientInput::ConsumerCancelled(8)));
    assert!(
        is_rejected(&received[1], 0) && is_rejected(&received[2], 2) && received.len() == 3,
        "{received:?}"
    );
    assert!(matches!(counts.try_recv(), Ok(QueueResponse::Unavailable)));
    assert!(test.queues.has_capacity());
}

#[test]
fn dead_letters_wait_for_an_unreachable_home_node() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    test.break_link(2);
    let (ticket, source) = dead_letter_ticket(33);
    let reply_to = ReplyTo::Tickets(vec![Some(ticket)]);
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::publish(batch(0..1, true), Source::DeadLetters),
        reply_to,
    ));
    test.round(0);
    assert!(source.is_empty(), "the dead letter must stay in its source queue");
    test.restore_link(2);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    assert!(matches!(sent.requests[0].operation, QueueRequest::Publish { source: Source::DeadLetters, .. }));
    assert_eq!(sent.first_number, 1, "a restarted node does not know the previous session");
    test.answer(&sent, vec![Response::Done(1, 1)]);
    test.round(0);
    assert!(!source.is_empty());
}

/// Declares a queue on node 2 and returns its ID.
fn declared(test: &TestClient) -> QueueId {
    let vhost = Command::CreateVhost { name: "/".to_owned() };
    test.shared.change_topology(|topology| topology.apply(vhost)).unwrap();
    let queue = Command::DeclareQueue {
        vhost: "/".to_owned(),
        name: "q".to_owned(),
        generated: false,
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: Default::default(),
        owner: 1,
        restored_below: 0,
        is_relaxed: false,
    };
    test.shared.change_topology(|topology| topology.apply_from(2, queue)).unwrap().queue.unwrap().id
}

#[test]
fn dead_letters_for_a_removed_node_are_returned() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    let queue = declared(&test);
    test.break_link(2);
    let source = Arc::new(Mailbox::new(usize::MAX));
    let dead_letter = |seq| Ticket::new(&source, Origin::Task(seq));
    let (alone, one_of_two) = (dead_letter(33), dead_letter(34));
    one_of_two.split_target(2);
    one_of_two.target_done();
    let reply_to = ReplyTo::Tickets(vec![Some(alone), Some(one_of_two)]);
    test.request(ShardInput::Request(
        queue,
        QueueRequest::publish(batch(0..2, true), Source::DeadLetters),
        reply_to,
    ));
    test.round(5_000);
    assert!(source.is_empty(), "the node may return with its queue");
    test.shared.change_topology(|it| it.apply(Command::ForgetNode { node: 2 })).unwrap();
    test.round(5_000);
    let mut received = Vec::new();
    source.take(&mut received);
    let [ShardInput::Transferred(Origin::Task(33), first), ShardInput::Transferred(Origin::Task(34), second)] =
        &received[..]
    else {
        panic!("{received:?}")
    };
    assert!(matches!(first, TransferOutcome::Refused), "no queue has stored it");
    assert!(matches!(second, TransferOutcome::Refused), "another queue has stored it");
}

#[test]
fn only_a_moved_message_that_was_in_flight_when_the_link_broke_is_in_doubt() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    for expected in [TransferOutcome::InDoubt, TransferOutcome::Refused] {
        let (ticket, source) = dead_letter_ticket(1);
        let request = QueueRequest::publish(batch(0..1, true), Source::Move);
        test.request(ShardInput::Request(QUEUE, request, ReplyTo::Tickets(vec![Some(ticket)])));
        test.round(0);
        test.break_link(2);
        test.round(0);
        let mut received = Vec::new();
        source.take(&mut received);
        let [ShardInput::Transferred(_, outcome)] = &received[..] else { panic!("{received:?}") };
        assert_eq!(*outcome, expected);
    }
}

#[test]
fn a_new_session_starts_after_the_link_to_a_home_node_was_down() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    test.publish(0..1);
    test.round(0);
    let before = test.sent_batches(2).remove(0);
    test.break_link(2);
    test.restore_link(2);
    test.publish(1..2);
    test.round(0);
    let after = test.sent_batches(2).remove(0);
    assert!(before.session != after.session && after.first_number == 1);
    // Late responses to the previous session are ignored.
    test.answer(&before, vec![Response::Done(1, 1)]);
    test.round(0);
    assert_eq!(confirms(&test.client), [(vec![(0, 1)], false)]);
}

#[test]
fn closing_connections_do_not_wait_for_a_new_leader() {
    let mut test = TestClient::new(QueueHome::Group(1), "leader_timeout_ms = 100000");
    test.announce_leader(2, 1);
    let (reply, mut suspended) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Suspend(8), ReplyTo::Requester(reply)));
    test.round(0);
    assert!(matches!(suspended.try_recv(), Err(TryRecvError::Empty)));
    test.break_link(2);
    test.round(0);
    assert!(matches!(suspended.try_recv(), Ok(QueueResponse::Done)));
    let (reply, mut cancelled) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Cancel(8), ReplyTo::Requester(reply)));
    test.round(0);
    assert!(matches!(cancelled.try_recv(), Ok(QueueResponse::Done)));
}

#[test]
fn a_dead_node_is_treated_like_a_broken_link() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    let confirm = PendingConfirms { channel: None, ranges: vec![(0, 1)] };
    let reply_to = ReplyTo::Publisher(Arc::clone(&test.client), confirm);
    test.request(ShardInput::publish(QUEUE, batch(0..1, true), reply_to));
    test.round(0);
    test.peers.down.lock().unwrap().insert(2);
    test.notify(QueueClientInput::Link(2, LinkState::Dead));
    test.round(0);
    assert_eq!(confirms(&test.client), [(vec![(0, 1)], false)]);
}

#[test]
fn dead_letters_stay_in_their_queue_when_too_many_wait_for_a_node() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    test.limit_bytes(2000);
    let home = Home::Node(2);
    let shard = test.shared.queues.layout().mailbox_of(home, QUEUE);
    let target =
        TargetQueue { id: QUEUE, shard, durable: true, drops_duplicates: false, is_best_effort: false };
    test.break_link(2);
    let mut sources = Vec::new();
    while test.shared.queues.accepts_dead_letters(target) {
        let (ticket, source) = dead_letter_ticket(33);
        sources.push(source);
        let reply_to = ReplyTo::Tickets(vec![Some(ticket)]);
        test.request(ShardInput::Request(
            QUEUE,
            QueueRequest::publish(batch(0..1, true), Source::DeadLetters),
            reply_to,
        ));
        test.round(0);
        assert!(sources.len() < 100, "the number of waiting dead letters must be limited");
    }
    assert!(
        sources.len() > 3 && test.queues.has_capacity(),
        "publishers are rejected at once instead of blocked"
    );
    test.restore_link(2);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.answer(&sent, vec![Response::Done(1, sources.len() as u64)]);
    test.round(0);
    assert!(
        test.shared.queues.accepts_dead_letters(target) && sources.iter().all(|source| !source.is_empty())
    );
}

#[test]
fn dead_letters_keep_their_number_after_a_leader_change() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let (ticket, source) = dead_letter_ticket(33);
    test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(oneshot::channel().0)));
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::publish(batch(0..1, true), Source::DeadLetters),
        ReplyTo::Tickets(vec![Some(ticket)]),
    ));
    test.round(0);
    test.sent_batches(2);
    test.announce_leader(3, 2);
    test.round(0);
    let sent = test.sent_batches(3).remove(0);
    let at = sent
        .requests
        .iter()
        .position(|request| matches!(request.operation, QueueRequest::Publish { .. }))
        .unwrap();
    assert_eq!(sent.first_number + at as u64, 2);
    test.answer(&sent, vec![Response::Done(2, 2)]);
    test.round(0);
    assert!(!source.is_empty());
}

#[test]
fn the_next_leader_learns_which_deliveries_the_clients_still_have() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let _answers = [8, 9].map(|id| {
        let (reply, answer) = oneshot::channel();
        let spec = Box::new(consumer_spec(id));
        test.request(ShardInput::Request(
            QUEUE,
            QueueRequest::Consume(spec),
            ReplyTo::Consumer(Arc::clone(&test.client), reply),
        ));
        answer
    });
    let (reply, _got) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Get { no_ack: false }, ReplyTo::Requester(reply)));
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    let (data, entry) =
        (batch(0..1, true).records, |seq| DeliveryEntry { seq, offset: 0, redelivered: false, requeues: 0 });
    let deliver = |consumer, seqs: std::ops::Range<u64>| {
        Response::Deliver(Delivery { consumer, data: data.clone(), entries: seqs.map(entry).collect() })
    };
    let record = data.clone();
    let message =
        GetReply::Message { consumer: 0, seq: 30, record, redelivered: false, requeues: 0, ready: 0 };
    let answers = vec![
        Response::Reply(1, QueueResponse::Consume(Ok(()))),
        deliver(8, 0..6),
        // Not received by the client, because the consumer is not confirmed.
        deliver(9, 6..8),
        Response::Reply(3, QueueResponse::Get(Some(message))),
        Response::Done(1, 1),
        Response::Done(3, 3),
    ];
    test.answer(&sent, answers);
    test.round(0);
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::Settle { consumer: 8, kind: Settlement::Ack, ranges: vec![(0, 1)] },
        ReplyTo::None,
    ));
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::Settle { consumer: 8, kind: Settlement::Requeue, ranges: vec![(3, 2)] },
        ReplyTo::None,
    ));
    test.round(0);
    test.sent_batches(2);
    for (leader, term) in [(3, 2), (2, 3)] {
        test.announce_leader(leader, term);
        test.round(0);
        let sent = test.sent_batches(leader).remove(0);
        let reported = sent.requests.iter().filter_map(|request| match &request.operation {
            QueueRequest::RecoverDeliveries { consumer, ranges } => Some((*consumer, ranges.clone())),
            _ => None,
        });
        let expected = [(queue::BASIC_GET_CONSUMER, vec![(30, 1)]), (8, vec![(1, 2), (5, 1)])];
        assert_eq!(reported.collect::<Vec<_>>(), expected);
    }
}
