//! Tests of sessions with the leader of a group. `queue_server/tests.rs` tests sessions with local shards.

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::batch::{self, Batch, Message};
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::QueueId;
use warren_broker::named::{Action, Failure, Request};
use warren_broker::queue::{ConsumerSpec, Delivery, DeliveryEntry, QueueCommand};
use warren_broker::source::Source;
use warren_node::base::inputs::{ClientInput, ShardInput};
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::ticket::Ticket;

use super::{ROUND_BYTES_MAX, RemoteSessions, SessionTable};
use crate::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, Response};

fn publish() -> QueueRequest {
    publish_of(b"one")
}

fn publish_of(body: &[u8]) -> QueueRequest {
    let mut records = Vec::new();
    Message { body, persistent: true, ..Message::default() }.encode(&mut records);
    QueueRequest::publish(Batch::new(records, 1, 1), Source::Publisher)
}

fn settle() -> QueueRequest {
    QueueRequest::Settle { consumer: 1, kind: Settlement::Ack, ranges: vec![(1, 1)] }
}

fn request_batch(
    attempt: u64,
    completed_below: u64,
    first_number: u64,
    requests: Vec<QueueRequest>,
) -> RequestBatch {
    let queue_requests =
        requests.into_iter().map(|operation| ForwardedRequest { queue: QueueId(5), operation }).collect();
    let (session, from, home, metadata_index, recovered_below) = (70, 2, QueueHome::Group(1), 0, 0);
    RequestBatch {
        session,
        from,
        home,
        attempt,
        completed_below,
        metadata_index,
        first_number,
        recovered_below,
        holds_since: None,
        is_awaited: false,
        requests: queue_requests,
    }
}

fn take(sessions: &mut RemoteSessions) -> Vec<ShardInput> {
    let mut inputs = Vec::new();
    sessions.take_requests(0, &mut |input| inputs.push(input));
    inputs
}

fn responses_at(sessions: &mut RemoteSessions, synced: u64) -> Vec<Response> {
    let all = sessions.take_responses(synced, true).flat_map(|(_, batch)| batch.responses);
    all.filter(|answer| !matches!(answer, Response::AcceptsMessages(true))).collect()
}

#[test]
fn settlements_complete_when_the_log_is_synced() {
    let mut sessions = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    sessions.receive(request_batch(1, 1, 1, vec![settle(), settle()]));
    assert_eq!(take(&mut sessions).len(), 2);
    sessions.logged(7);
    assert!(responses_at(&mut sessions, 6).is_empty());
    assert!(matches!(responses_at(&mut sessions, 7)[..], [Response::Done(1, 2)]));
}

#[test]
fn the_next_leader_repeats_a_rejection() {
    let mut first = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    first.receive(request_batch(1, 1, 1, vec![publish(), publish()]));
    for input in take(&mut first) {
        let ShardInput::Request(_, QueueRequest::Publish { .. }, ReplyTo::Publisher(client, confirm)) = input
        else {
            panic!()
        };
        let is_rejected = confirm.ranges[0].0 == 0;
        client.mailbox.push(ClientInput::Confirmed(confirm, !is_rejected));
    }
    let marks = first.marks().unwrap();
    assert_eq!(first.marks(), None, "there was no new request");
    let mut table = SessionTable::default();
    table.apply(&marks).unwrap();
    let mut next = RemoteSessions::new(QueueHome::Group(1), table);
    next.receive(request_batch(2, 1, 1, vec![publish(), publish()]));
    assert!(take(&mut next).is_empty());
    let received = responses_at(&mut next, 0);
    assert!(
        matches!(&received[..], [Response::Rejected(1, positions), Response::Done(1, 2)] if *positions == [(0, 1)]),
        "{received:?}"
    );
}

#[test]
fn the_next_leader_repeats_a_failure_that_was_not_confirmed_yet() {
    let request = Request { action: Action::Cancel, id: vec![1], is_mandatory: true };
    let requests = vec![QueueRequest::ChangeWaiting { request, publisher: 0, held_bytes: 0 }];
    let mut first = next(&[]);
    first.receive(request_batch(1, 1, 1, requests.clone()));
    let [ShardInput::Request(.., reply_to)] = &take(&mut first)[..] else { panic!("one request") };
    reply_to.report_failure(Failure::NoDelayedMessage);
    let mut second = next(&[first.marks().unwrap()]);
    assert!(responses_at(&mut first, 0).is_empty());
    second.receive(request_batch(2, 1, 1, requests));
    assert!(take(&mut second).is_empty());
    let received = responses_at(&mut second, 0);
    assert!(
        matches!(received[..], [Response::Failed(1, Failure::NoDelayedMessage), Response::Done(1, 1)]),
        "{received:?}"
    );
}

#[test]
fn read_requests_are_not_logged_and_leave_no_gap_for_the_next_leader() {
    let mut first = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    first.receive(request_batch(1, 1, 1, vec![QueueRequest::Counts, QueueRequest::RefillWindow(1, 1)]));
    assert_eq!((take(&mut first).len(), first.marks()), (2, None));
    let mut next = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    next.receive(request_batch(2, 3, 3, vec![publish()]));
    assert_eq!(take(&mut next).len(), 1);
}

#[test]
fn requests_in_flight_to_a_new_leader_do_not_advance_its_numbers() {
    let mut next = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    // Requests 1 to 4 went to the previous leader, which lost them.
    next.receive(request_batch(1, 1, 5, vec![publish()]));
    assert!(take(&mut next).is_empty());
    assert!(matches!(responses_at(&mut next, 0)[..], [Response::ResendFrom(1)]));
    next.receive(request_batch(2, 1, 1, vec![publish()]));
    assert_eq!(take(&mut next).len(), 1);
    // Late requests of an earlier attempt are dropped.
    next.receive(request_batch(1, 1, 2, vec![publish()]));
    assert!(take(&mut next).is_empty());
}

#[test]
fn a_new_run_of_a_node_starts_with_the_first_number() {
    let mut sessions = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    sessions.receive(request_batch(1, 1, 1, vec![settle(), settle()]));
    assert_eq!(take(&mut sessions).len(), 2);
    sessions.logged(1);
    sessions.receive(RequestBatch { session: 71, ..request_batch(1, 1, 1, vec![settle()]) });
    assert_eq!(take(&mut sessions).len(), 1);
    sessions.logged(2);
    assert!(matches!(responses_at(&mut sessions, 2)[..], [Response::Done(1, 1)]));
}

#[test]
fn many_requests_are_passed_on_in_several_rounds() {
    let mut sessions = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    let large = || publish_of(&vec![0; ROUND_BYTES_MAX / 2]);
    (1..=5).for_each(|first| sessions.receive(request_batch(1, 1, first, vec![large()])));
    let taken = [0; 3].map(|_| (take(&mut sessions).len(), sessions.by_node[&2].has_more));
    assert_eq!(taken, [(2, true), (2, true), (1, false)]);
}

#[test]
fn sessions_share_the_limit_of_a_round_and_take_turns() {
    let mut sessions = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    for from in 1..=3 {
        for first in 1..=2 {
            let mut batch = request_batch(1, 1, first, vec![publish_of(&vec![0; ROUND_BYTES_MAX])]);
            batch.requests[0].queue = QueueId(from.into());
            sessions.receive(RequestBatch { from, ..batch });
        }
    }
    for (round, node) in [1, 2, 3, 1, 2, 3].into_iter().enumerate() {
        let inputs = take(&mut sessions);
        assert!(matches!(inputs[..], [ShardInput::Request(queue, ..)] if queue == QueueId(node)), "{round}");
        responses_at(&mut sessions, 0);
        assert_eq!(sessions.wants_round(), round < 5, "{round}");
    }
}

#[test]
fn all_sessions_are_notified_when_leadership_ends() {
    let mut sessions = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    sessions.receive(request_batch(3, 1, 1, vec![settle()]));
    take(&mut sessions);
    let out: Vec<_> = sessions.resign().collect();
    assert_eq!(out.len(), 1);
    assert_eq!((out[0].0, out[0].1.attempt), (2, 3));
    assert!(matches!(out[0].1.responses[..], [Response::NotLeader]));
}

/// Creates sessions in which consumer 1 holds messages 1 to 3.
fn with_a_consumer(home: QueueHome) -> RemoteSessions {
    let mut sessions = RemoteSessions::new(home, SessionTable::default());
    let consumer = Box::new(ConsumerSpec {
        id: 1,
        no_ack: false,
        exclusive: false,
        prefetch: 0,
        priority: 0,
        window_bytes: 9,
        is_remote: true,
        is_recovered: false,
        was_active: false,
        may_return: false,
        ..ConsumerSpec::default()
    });
    sessions.receive(RequestBatch { home, ..request_batch(1, 1, 1, vec![QueueRequest::Consume(consumer)]) });
    let Some(ShardInput::Request(_, QueueRequest::Consume(_), ReplyTo::Consumer(client, reply))) =
        take(&mut sessions).pop()
    else {
        panic!()
    };
    reply.send(QueueResponse::Consume(Ok(()))).unwrap();
    let entry = |seq| DeliveryEntry { seq, offset: 0, redelivered: false, requeues: 0 };
    let entries = (1..4).map(entry).collect();
    client.mailbox.push(ClientInput::Deliver(Delivery { consumer: 1, data: Bytes::new(), entries }));
    assert!(responses_at(&mut sessions, 0).iter().any(|answer| matches!(answer, Response::Deliver(_))));
    sessions
}

fn settled(home: QueueHome, kind: Settlement, first: u64, count: u64) -> Vec<String> {
    let mut sessions = with_a_consumer(home);
    let settle = QueueRequest::Settle { consumer: 1, kind, ranges: vec![(first, count)] };
    sessions.receive(RequestBatch { home, ..request_batch(1, 2, 2, vec![settle]) });
    let command = |input| match input {
        ShardInput::Request(_, QueueRequest::Settle { consumer, kind, ranges }, ReplyTo::None) => {
            format!("{kind:?}({consumer}, {ranges:?})")
        }
        ShardInput::Command(_, QueueCommand::SettleReturned(kind, ranges)) => {
            format!("{kind:?}(returned, {ranges:?})")
        }
        _ => panic!(),
    };
    take(&mut sessions).into_iter().map(command).collect()
}

#[test]
fn a_group_accepts_acks_for_messages_that_a_consumer_no_longer_holds() {
    let group = QueueHome::Group(1);
    assert_eq!(settled(group, Settlement::Ack, 2, 2), ["Ack(1, [(2, 2)])"]);
    assert_eq!(settled(group, Settlement::Ack, 2, 4), ["Ack(1, [(2, 2)])", "Ack(returned, [(4, 2)])"]);
    assert_eq!(settled(group, Settlement::Reject, 7, 1), ["Reject(returned, [(7, 1)])"]);
}

#[test]
fn requeues_of_messages_that_a_consumer_no_longer_holds_are_ignored() {
    let group = QueueHome::Group(1);
    assert_eq!(settled(group, Settlement::Requeue, 2, 4), ["Requeue(1, [(2, 2)])"]);
    assert_eq!(settled(group, Settlement::Fail, 7, 1), [""; 0]);
}

#[test]
fn a_home_node_ignores_acks_for_messages_that_a_consumer_no_longer_holds() {
    assert_eq!(settled(QueueHome::Node(1), Settlement::Ack, 2, 4), ["Ack(1, [(2, 2)])"]);
    assert_eq!(settled(QueueHome::Node(1), Settlement::Ack, 7, 1), [""; 0]);
}

fn dead_letters(bodies: &[&[u8]]) -> QueueRequest {
    let mut records = Vec::new();
    for body in bodies {
        Message { body, persistent: true, ..Message::default() }.encode(&mut records);
    }
    let count = u32::try_from(bodies.len()).unwrap();
    QueueRequest::publish(Batch::new(records, count, count), Source::DeadLetters)
}

fn bodies(batch: &Batch) -> Vec<Vec<u8>> {
    let (mut bodies, mut records) = (Vec::new(), &batch.records[..]);
    while let Some((message, length)) = batch::read(records) {
        bodies.push(message.body.to_vec());
        records = &records[length..];
    }
    bodies
}

/// Takes the only request, a publish of dead letters.
fn take_dead_letters(sessions: &mut RemoteSessions) -> (Batch, Vec<Arc<Ticket>>) {
    let mut inputs = take(sessions);
    assert_eq!(inputs.len(), 1);
    let Some(ShardInput::Request(
        _,
        QueueRequest::Publish { batch, source: Source::DeadLetters, .. },
        ReplyTo::Tickets(tickets),
    )) = inputs.pop()
    else {
        panic!()
    };
    (batch, tickets.into_iter().flatten().collect())
}

#[test]
fn the_tickets_of_at_least_once_dead_letters_have_their_guarantee() {
    let mut sessions = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    let request = QueueRequest::publish(Batch::of([Message::default()]), Source::AtLeastOnce);
    sessions.receive(request_batch(1, 1, 1, vec![request]));
    let Some(ShardInput::Request(_, _, ReplyTo::Tickets(tickets))) = take(&mut sessions).pop() else {
        panic!()
    };
    assert!(matches!(&tickets[..], [Some(ticket)] if ticket.is_at_least_once()));
}

/// Creates the sessions of a new leader with this logged progress.
fn next(marks: &[Vec<u8>]) -> RemoteSessions {
    let mut table = SessionTable::default();
    marks.iter().for_each(|mark| table.apply(mark).unwrap());
    RemoteSessions::new(QueueHome::Group(1), table)
}

#[test]
fn the_next_leader_does_not_store_dead_letters_again() {
    let mut first = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    let operations = || vec![dead_letters(&[b"a", b"b"])];
    first.receive(request_batch(1, 1, 1, operations()));
    let (_, tickets) = take_dead_letters(&mut first);
    let marks = first.marks().unwrap();
    assert!(responses_at(&mut first, 9).is_empty(), "they are not durable yet");
    drop(tickets);
    let mut next = next(&[marks]);
    next.receive(request_batch(2, 1, 1, operations()));
    assert!(take(&mut next).is_empty());
    assert!(matches!(responses_at(&mut next, 0)[..], [Response::Done(1, 1)]));
}

#[test]
fn the_next_leader_sends_only_rejected_dead_letters_again() {
    let mut first = RemoteSessions::new(QueueHome::Group(1), SessionTable::default());
    let operations = || vec![dead_letters(&[b"a", b"b", b"c", b"d"])];
    first.receive(request_batch(1, 1, 1, operations()));
    let (_, tickets) = take_dead_letters(&mut first);
    for ticket in [&tickets[1], &tickets[3]] {
        ticket.mark_passed_on();
    }
    let first_marks = first.marks().unwrap();
    let mut second = next(std::slice::from_ref(&first_marks));
    second.receive(request_batch(2, 1, 1, operations()));
    let (batch, tickets) = take_dead_letters(&mut second);
    assert_eq!(bodies(&batch), [b"b", b"d"]);
    assert_eq!((batch.count, batch.persistent), (2, 2));
    // The queue has accepted one of them in the meantime.
    tickets[1].mark_passed_on();
    let second_marks = second.marks().unwrap();
    let mut third = next(&[first_marks.clone(), second_marks.clone()]);
    third.receive(request_batch(3, 1, 1, operations()));
    let (batch, tickets) = take_dead_letters(&mut third);
    assert_eq!(bodies(&batch), [b"d"]);
    tickets.iter().for_each(|ticket| ticket.target_done());
    let third_marks = third.marks().unwrap();
    assert!(matches!(responses_at(&mut third, 0)[..], [Response::Done(1, 1)]));
    let mut last = next(&[first_marks, second_marks, third_marks]);
    last.receive(request_batch(4, 1, 1, operations()));
    assert!(take(&mut last).is_empty());
    assert!(matches!(responses_at(&mut last, 0)[..], [Response::Done(1, 1)]));
}

/// Returns whether a new leader with this logged progress takes over a delivery that node 2 reports.
fn believes_report(marks: &[Vec<u8>], holds_since: u64) -> bool {
    let mut sessions = next(marks);
    sessions.set_recovers_deliveries(true);
    let report = QueueRequest::RecoverDeliveries { consumer: 1, ranges: vec![(1, 1)] };
    sessions.receive(RequestBatch { holds_since: Some(holds_since), ..request_batch(9, 5, 5, vec![report]) });
    !take(&mut sessions).is_empty()
}

#[test]
fn no_leader_takes_over_deliveries_that_a_broken_link_has_returned() {
    let mut first = with_a_consumer(QueueHome::Group(1));
    let mut marks = vec![first.marks().unwrap()];
    assert!(believes_report(&marks, 1));
    first.node_down(2);
    marks.extend(first.marks());
    assert!(!believes_report(&marks, 1));
}

#[test]
fn a_node_that_has_missed_a_leader_keeps_only_later_deliveries() {
    let mut marks = vec![with_a_consumer(QueueHome::Group(1)).marks().unwrap()];
    let mut second = next(&marks);
    second.set_recovers_deliveries(true);
    assert_eq!(second.marks(), None, "the node may still report");
    second.set_recovers_deliveries(false);
    marks.extend(second.marks());
    assert!(!believes_report(&marks, 1));

    let get = request_batch(2, 2, 2, vec![QueueRequest::Get { no_ack: false }]);
    second.receive(RequestBatch { holds_since: Some(1), ..get });
    let _unanswered = take(&mut second);
    marks.extend(second.marks());
    assert!(matches!(responses_at(&mut second, 0)[..], [Response::DeliveriesReturned]));
    assert!(believes_report(&marks, 2));
    assert!(!believes_report(&marks, 1), "the node has not got that response");
}
