//! Tests of leader discovery.

use tokio::sync::oneshot;
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::{QueueRequest, ReplyTo};

use super::harness::{TestClient, confirms};
use super::test_group::QUEUE;
use crate::queue_requests::{QueueHome, Response};

#[test]
fn without_an_announcement_all_nodes_are_queried_in_turn() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.publish(0..2);
    test.round(199);
    assert!(
        test.local_batches().is_empty() && test.sent_batches(2).is_empty(),
        "an announcement may still arrive"
    );
    test.round(1);
    let hello = test.local_batches().remove(0);
    assert!(hello.requests.is_empty(), "messages are only sent to a confirmed leader");
    test.answer(&hello, vec![Response::NotLeader]);
    test.round(0);
    test.round(199);
    assert!(test.sent_batches(2).is_empty());
    test.round(1);
    let unanswered = test.sent_batches(2).remove(0);
    test.round(200);
    let hello = test.sent_batches(3).remove(0);
    assert!(unanswered.attempt < hello.attempt);
    test.answer(&unanswered, vec![Response::AcceptsMessages(true)]);
    test.round(0);
    assert!(test.sent_batches(2).is_empty(), "the response came too late");
    test.answer(&hello, vec![Response::AcceptsMessages(true)]);
    test.round(0);
    let sent = test.sent_batches(3).remove(0);
    assert_eq!((sent.attempt, sent.first_number, sent.requests.len()), (hello.attempt, 1, 1));
    test.answer(&sent, vec![Response::Done(1, 1)]);
    test.round(10_000);
    assert_eq!(confirms(&test.client), [(vec![(0, 2)], true)]);
    assert!(test.local_batches().is_empty() && test.sent_batches(2).is_empty(), "the leader was found");
}

#[test]
fn an_announced_leader_is_used_at_once() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.publish(0..2);
    test.round(200);
    let guess = test.local_batches().remove(0);
    test.announce_leader(1, 7);
    test.round(0);
    let announced = test.local_batches().remove(0);
    assert_eq!((announced.attempt, announced.requests.len()), (guess.attempt + 1, 1));
}

#[test]
fn an_unresponsive_leader_is_replaced_by_a_search() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(3, 4);
    let (reply, _answer) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(reply)));
    test.publish(0..1);
    test.round(0);
    assert_eq!(test.sent_batches(3).remove(0).requests.len(), 2);
    test.round(1999);
    assert!(test.local_batches().is_empty());
    test.round(1);
    let hello = test.local_batches().remove(0);
    test.answer(&hello, vec![Response::AcceptsMessages(true)]);
    test.round(0);
    let again = test.local_batches().remove(0);
    assert!(again.requests.iter().any(|request| matches!(request.operation, QueueRequest::Counts)));
    assert!(matches!(again.requests[0].operation, QueueRequest::Noop | QueueRequest::Publish { .. }));
    assert!(again.requests.iter().any(|request| matches!(request.operation, QueueRequest::Publish { .. })));
}

#[test]
fn no_search_starts_while_the_leader_responds() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(3, 4);
    test.round(0);
    let hello = test.sent_batches(3).remove(0);
    test.answer(&hello, vec![Response::AcceptsMessages(true)]);
    test.round(60_000);
    assert!(test.sent_batches(3).is_empty() && test.local_batches().is_empty());
    assert!(!test.shared.resources.alarms.missing_majorities.any());
}

#[test]
fn a_leader_that_needs_half_a_second_to_answer_is_found() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.publish(0..1);
    let is_found = (0..50).any(|_| {
        test.round(100);
        let Some(hello) = test.sent_batches(3).pop() else { return false };
        test.round(500);
        test.answer(&hello, vec![Response::AcceptsMessages(true)]);
        test.round(0);
        test.sent_batches(3).iter().any(|batch| !batch.requests.is_empty())
    });
    assert!(is_found);
}
