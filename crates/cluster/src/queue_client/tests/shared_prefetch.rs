//! Tests of remote consumers that share the prefetch limit of their channel.

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::channel::unacked::Settlement;
use warren_broker::queue::{ConsumerId, ConsumerSpec, Delivery, DeliveryEntry, SharedPrefetch};
use warren_node::base::inputs::{ClientInput, ShardInput};
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};

use super::harness::TestClient;
use super::test_group::{QUEUE, batch, consumer_spec};
use crate::queue_requests::{QueueHome, RequestBatch, Response};

/// Creates the confirmed consumers 7 and 8 on a channel with this limit. Also returns the batch that
/// requested them.
fn two_consumers(limit: u16) -> (TestClient, Arc<SharedPrefetch>, RequestBatch) {
    let shared = Arc::<SharedPrefetch>::default();
    shared.set_limit(limit);
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let confirmed = [7, 8].map(|id| {
        let spec = ConsumerSpec { shared: Arc::clone(&shared), ..consumer_spec(id) };
        let (reply, confirmed) = oneshot::channel();
        test.request(ShardInput::Request(
            QUEUE,
            QueueRequest::Consume(Box::new(spec)),
            ReplyTo::Consumer(Arc::clone(&test.client), reply),
        ));
        confirmed
    });
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    let is_taken = |number| Response::Reply(number, QueueResponse::Consume(Ok(())));
    test.answer(&sent, vec![is_taken(1), is_taken(2), Response::Done(1, 2)]);
    test.round(0);
    drop(confirmed);
    (test, shared, sent)
}

fn deliver(test: &mut TestClient, sent: &RequestBatch, consumer: ConsumerId, seqs: Range<u64>) {
    let entry = |seq| DeliveryEntry { seq, offset: 0, redelivered: false, requeues: 0 };
    let delivery = Delivery { consumer, data: batch(0..1, true).records, entries: seqs.map(entry).collect() };
    test.answer(sent, vec![Response::Deliver(delivery)]);
    test.round(0);
}

/// The channel has prefetch capacity again, or its limit has changed.
fn resume(test: &mut TestClient) {
    for id in [7, 8] {
        test.request(ShardInput::Request(QUEUE, QueueRequest::Resume(id), ReplyTo::None));
    }
    test.round(0);
}

/// Returns the delivered messages as (consumer, sequence number).
fn received(test: &TestClient) -> Vec<(ConsumerId, u64)> {
    let mut received = Vec::new();
    test.client.mailbox.take(&mut received);
    let mut given = Vec::new();
    for input in received {
        let ClientInput::Deliver(delivery) = input else { panic!("{input:?}") };
        given.extend(delivery.entries.iter().map(|entry| (delivery.consumer, entry.seq)));
    }
    given
}

fn requested(test: &mut TestClient) -> Vec<QueueRequest> {
    test.round(0);
    test.sent_batches(2).into_iter().flat_map(|sent| sent.requests).map(|request| request.operation).collect()
}

fn limits(test: &mut TestClient) -> Vec<(ConsumerId, u16)> {
    let limit = |request| match request {
        QueueRequest::SetPrefetch(consumer, prefetch) => (consumer, prefetch),
        other => panic!("{other:?}"),
    };
    requested(test).into_iter().map(limit).collect()
}

#[test]
fn deliveries_wait_for_prefetch_capacity_of_their_channel() {
    let (mut test, shared, sent) = two_consumers(5);
    let is_bounded =
        |request: &QueueRequest| matches!(request, QueueRequest::Consume(spec) if spec.prefetch == 5);
    assert!(sent.requests.iter().all(|request| is_bounded(&request.operation)), "{sent:?}");
    deliver(&mut test, &sent, 7, 0..3);
    deliver(&mut test, &sent, 8, 3..8);
    assert_eq!(received(&test), [(7, 0), (7, 1), (7, 2), (8, 3), (8, 4)]);
    deliver(&mut test, &sent, 8, 8..9);
    resume(&mut test);
    assert_eq!(received(&test), []);
    shared.release(2);
    resume(&mut test);
    assert_eq!(received(&test), [(8, 5), (8, 6)]);
    shared.release(5);
    resume(&mut test);
    assert_eq!(received(&test), [(8, 7), (8, 8)]);
    // Each message counts only once.
    assert!((0..3).all(|_| shared.try_take()) && !shared.has_capacity());
}

#[test]
fn a_changed_prefetch_limit_applies() {
    let (mut test, shared, sent) = two_consumers(0);
    shared.set_limit(1);
    resume(&mut test);
    assert_eq!(limits(&mut test), [(7, 1), (8, 1)]);
    deliver(&mut test, &sent, 7, 0..1);
    deliver(&mut test, &sent, 8, 1..2);
    assert_eq!(received(&test), [(7, 0)]);
    shared.set_limit(3);
    resume(&mut test);
    assert_eq!(received(&test), [(8, 1)]);
    assert_eq!(limits(&mut test), [(7, 3), (8, 3)]);
    resume(&mut test);
    assert_eq!(limits(&mut test), [], "the server already has this limit");
    shared.set_limit(0);
    resume(&mut test);
    assert_eq!(limits(&mut test), [(7, 0), (8, 0)]);
}

/// Ends a consumer from which messages 1 and 2 are withheld, and returns the resulting requests.
fn requests_at_the_end(
    end: impl FnOnce(oneshot::Sender<QueueResponse>) -> ShardInput,
) -> (TestClient, RequestBatch, Vec<QueueRequest>) {
    let (mut test, _, sent) = two_consumers(1);
    deliver(&mut test, &sent, 7, 0..1);
    deliver(&mut test, &sent, 8, 1..3);
    let (reply, _ended) = oneshot::channel();
    test.request(end(reply));
    test.round(0);
    let requested = requested(&mut test);
    assert_eq!(received(&test), [(7, 0)]);
    (test, sent, requested)
}

#[test]
fn withheld_messages_are_requeued_before_their_consumer_is_cancelled() {
    let (mut test, sent, cancelled) = requests_at_the_end(|reply| {
        ShardInput::Request(QUEUE, QueueRequest::Cancel(8), ReplyTo::Requester(reply))
    });
    let [
        QueueRequest::Suspend(8),
        QueueRequest::Settle { consumer: 8, kind: Settlement::Withdraw, ranges },
        QueueRequest::Cancel(8),
    ] = &cancelled[..]
    else {
        panic!("{cancelled:?}")
    };
    assert_eq!(*ranges, [(1, 1), (2, 1)]);
    // Sent before the server received the cancel.
    deliver(&mut test, &sent, 8, 3..4);
    let late = requested(&mut test);
    assert!(matches!(&late[..], [QueueRequest::Settle { ranges, .. }] if *ranges == [(3, 1)]), "{late:?}");
    assert_eq!(received(&test), []);
}

#[test]
fn withheld_messages_are_requeued_when_the_channel_closes() {
    let (.., suspended) = requests_at_the_end(|reply| {
        ShardInput::Request(QUEUE, QueueRequest::Suspend(8), ReplyTo::Requester(reply))
    });
    let [QueueRequest::Suspend(8), QueueRequest::Settle { kind: Settlement::Withdraw, ranges, .. }] =
        &suspended[..]
    else {
        panic!("{suspended:?}")
    };
    assert_eq!(*ranges, [(1, 1), (2, 1)]);
}

#[test]
fn withheld_messages_are_delivered_once_after_a_leader_change() {
    let (mut test, shared, sent) = two_consumers(1);
    deliver(&mut test, &sent, 7, 0..1);
    deliver(&mut test, &sent, 8, 1..2);
    assert_eq!(received(&test), [(7, 0)]);
    test.announce_no_leader(2);
    test.round(0);
    shared.release(1);
    resume(&mut test);
    test.announce_leader(3, 3);
    test.round(0);
    resume(&mut test);
    assert_eq!(received(&test), [], "the next leader delivers it again");
    let sent = test.sent_batches(3).remove(0);
    deliver(&mut test, &sent, 8, 1..2);
    assert_eq!(received(&test), [(8, 1)]);
}
