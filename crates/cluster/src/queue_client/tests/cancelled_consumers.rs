//! Tests of consumers whose deliveries cross a cancellation or a change of the server.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::sync::oneshot::Receiver;
use warren_broker::channel::unacked::Settlement;
use warren_broker::queue::{Delivery, DeliveryEntry, GetReply};
use warren_node::base::inputs::{ClientInput, ShardInput};
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};

use super::harness::TestClient;
use super::test_group::{QUEUE, batch, consumer_spec};
use crate::queue_requests::{QueueHome, RequestBatch, Response};

fn consume(test: &TestClient) -> Receiver<QueueResponse> {
    let (reply, answer) = oneshot::channel();
    let (spec, client) = (Box::new(consumer_spec(8)), Arc::clone(&test.client));
    test.request(ShardInput::Request(QUEUE, QueueRequest::Consume(spec), ReplyTo::Consumer(client, reply)));
    answer
}

fn delivery() -> Response {
    let entries = vec![DeliveryEntry { seq: 44, offset: 0, redelivered: false, requeues: 0 }];
    Response::Deliver(Delivery { consumer: 8, data: batch(0..1, true).records, entries })
}

fn received(test: &TestClient) -> Vec<u64> {
    let mut received = Vec::new();
    test.client.mailbox.take(&mut received);
    let deliveries = received.into_iter().filter_map(|input| match input {
        ClientInput::Deliver(delivery) => Some(delivery.entries[0].seq),
        _ => None,
    });
    deliveries.collect()
}

fn requests(test: &TestClient) -> Vec<QueueRequest> {
    test.sent_batches(2).into_iter().flat_map(|sent| sent.requests).map(|request| request.operation).collect()
}

#[test]
fn a_delivery_with_no_ack_is_acknowledged_only_if_it_reaches_the_client() {
    for (no_ack, is_late) in [(true, false), (true, true), (false, true)] {
        let mut test = TestClient::new(QueueHome::Group(1), "");
        let (reply, _answer) = oneshot::channel();
        let mut spec = Box::new(consumer_spec(8));
        spec.no_ack = no_ack;
        let reply_to = ReplyTo::Consumer(Arc::clone(&test.client), reply);
        test.request(ShardInput::Request(QUEUE, QueueRequest::Consume(spec), reply_to));
        test.announce_leader(2, 1);
        test.round(0);
        let sent = test.sent_batches(2).pop().unwrap();
        test.answer(&sent, vec![Response::Reply(sent.first_number, QueueResponse::Consume(Ok(())))]);
        test.round(0);
        if is_late {
            test.announce_leader(2, 2);
        }
        test.answer(&sent, vec![delivery()]);
        test.round(0);
        let is_ack = |it: &QueueRequest| matches!(it, QueueRequest::Settle { kind: Settlement::Ack, .. });
        assert_eq!(requests(&test).iter().any(is_ack), !is_late);
        assert_eq!(received(&test), if is_late { vec![] } else { vec![44] });
    }
}

#[test]
fn a_consumer_cancelled_without_a_leader_is_never_started() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    let mut confirmed = consume(&test);
    test.round(0);
    let (reply, mut suspended) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Suspend(8), ReplyTo::Requester(reply)));
    test.round(0);
    assert!(suspended.try_recv().is_ok() && matches!(confirmed.try_recv(), Ok(QueueResponse::Unavailable)));
    let (reply, mut ended) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Cancel(8), ReplyTo::Requester(reply)));
    test.announce_leader(2, 1);
    test.round(0);
    test.round(0);
    let requested = requests(&test);
    assert!(!requested.iter().any(|request| matches!(request, QueueRequest::Consume(_))), "{requested:?}");
    assert!(
        ended.try_recv().is_ok()
            || requested.iter().any(|request| matches!(request, QueueRequest::Cancel(8)))
    );
}

#[test]
fn deliveries_to_a_client_that_is_gone_are_requeued() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    drop(consume(&test));
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.answer(
        &sent,
        vec![delivery(), Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)],
    );
    test.round(0);
    assert!(received(&test).is_empty());
    let requested = requests(&test);
    let QueueRequest::Settle { consumer: 8, kind: Settlement::Unseen, ranges } = &requested[0] else {
        panic!("{requested:?}")
    };
    assert_eq!(*ranges, [(44, 1)]);
    assert!(matches!(requested[1], QueueRequest::Cancel(8)));
}

#[test]
fn early_deliveries_reach_the_client_after_the_consumer_is_confirmed() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let mut confirmed = consume(&test);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.answer(&sent, vec![delivery()]);
    test.round(0);
    assert!(received(&test).is_empty());
    test.answer(&sent, vec![Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)]);
    test.round(0);
    assert!(matches!(confirmed.try_recv(), Ok(QueueResponse::Consume(Ok(())))));
    assert_eq!(received(&test), [44]);
}

#[test]
fn deliveries_of_an_ended_attempt_are_not_duplicated() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let _taken = consume(&test);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.answer(&sent, vec![delivery()]);
    test.announce_leader(2, 2);
    test.round(0);
    let sent = test.sent_batches(2).pop().unwrap();
    test.answer(
        &sent,
        vec![delivery(), Response::Reply(2, QueueResponse::Consume(Ok(()))), Response::Done(1, 2)],
    );
    test.round(0);
    assert_eq!(received(&test), [44]);
}

/// A leader appears just before requests time out.
fn find_leader_late(test: &mut TestClient) {
    test.round(11_000);
    test.announce_leader(2, 3);
    test.round(0);
    test.sent_batches(2);
}

/// The request is sent, but no response arrives in time.
fn send_without_response(test: &mut TestClient) -> RequestBatch {
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.round(1000);
    sent
}

#[test]
fn a_message_received_after_the_request_timed_out_is_requeued() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    find_leader_late(&mut test);
    let (reply, mut got) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Get { no_ack: false }, ReplyTo::Requester(reply)));
    let sent = send_without_response(&mut test);
    assert!(matches!(got.try_recv(), Ok(QueueResponse::Unavailable)));
    let message = GetReply::Message {
        consumer: 0,
        seq: 44,
        record: batch(0..1, true).records,
        redelivered: false,
        requeues: 0,
        ready: 0,
    };
    test.answer(&sent, vec![Response::Reply(1, QueueResponse::Get(Some(message))), Response::Done(1, 1)]);
    test.round(0);
    let requested = requests(&test);
    let QueueRequest::Settle { kind: Settlement::Withdraw, ranges, .. } = &requested[0] else {
        panic!("{requested:?}")
    };
    assert_eq!(*ranges, [(44, 1)]);
}

#[test]
fn a_consumer_confirmed_after_the_request_timed_out_is_cancelled() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    find_leader_late(&mut test);
    let mut confirmed = consume(&test);
    let sent = send_without_response(&mut test);
    assert!(matches!(confirmed.try_recv(), Ok(QueueResponse::Unavailable)));
    test.answer(
        &sent,
        vec![delivery(), Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)],
    );
    test.round(0);
    assert!(received(&test).is_empty());
    let requested = requests(&test);
    assert!(
        matches!(
            requested[..],
            [QueueRequest::Settle { kind: Settlement::Unseen, .. }, QueueRequest::Cancel(8)]
        ),
        "{requested:?}"
    );
}

#[test]
fn deliveries_to_a_consumer_whose_cancel_timed_out_are_requeued() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let _taken = consume(&test);
    test.round(0);
    let started = test.sent_batches(2).remove(0);
    test.answer(&started, vec![Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)]);
    test.round(0);
    // The leader stops responding.
    test.announce_no_leader(2);
    test.round(0);
    find_leader_late(&mut test);
    let (reply, mut suspended) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Suspend(8), ReplyTo::Requester(reply)));
    let sent = send_without_response(&mut test);
    assert!(suspended.try_recv().is_ok());
    let (reply, _ended) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Cancel(8), ReplyTo::Requester(reply)));
    test.round(0);
    test.sent_batches(2);
    test.answer(&sent, vec![delivery(), Response::Reply(3, QueueResponse::Done), Response::Done(2, 3)]);
    test.round(0);
    assert!(received(&test).is_empty());
    let requested = requests(&test);
    assert!(
        matches!(requested[..], [QueueRequest::Settle { kind: Settlement::Unseen, .. }]),
        "{requested:?}"
    );
}

#[test]
fn requests_without_a_waiting_client_are_not_repeated() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    find_leader_late(&mut test);
    let confirmed = consume(&test);
    let (reply, got) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Get { no_ack: false }, ReplyTo::Requester(reply)));
    send_without_response(&mut test);
    drop((confirmed, got));
    test.announce_leader(3, 4);
    test.round(0);
    assert!(test.sent_batches(3).iter().all(|sent| sent.requests.is_empty()));
}
