//! Tests of remote consumers that share the prefetch limit of their channel.

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::queue::{ConsumerId, ConsumerSpec, Delivery, DeliveryEntry, SharedPrefetch};
use warren_node::base::inputs::{ClientInput, ShardInput};
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use warren_protocol::translation::Credit;

use super::harness::TestClient;
use super::test_group::{QUEUE, batch, consumer_spec};
use crate::queue_requests::{QueueHome, RequestBatch, Response};

/// The message that has been delivered before.
const MARKED: u64 = 6;

/// Creates the confirmed consumers 7 and 8 on a channel with this limit. Also returns the batch that
/// requested them.
fn two_consumers(limit: u16) -> (TestClient, Arc<SharedPrefetch>, RequestBatch) {
    let shared = Arc::<SharedPrefetch>::default();
    shared.set_limit(limit);
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let confirmed = [7, 8].map(|id| {
        let spec = ConsumerSpec { shared: Arc::clone(&shared), channel: Some((1, 4)), ..consumer_spec(id) };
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
    let entry = |seq| DeliveryEntry { seq, offset: 0, redelivered: seq == MARKED, requeues: 0 };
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

/// Returns the delivered messages as (consumer, sequence number), and whether the channel was told of free places.
fn received(test: &TestClient) -> (Vec<(ConsumerId, u64)>, bool) {
    let (mut received, mut given, mut has_room) = (Vec::new(), Vec::new(), false);
    test.client.mailbox.take(&mut received);
    for input in received {
        match input {
            ClientInput::Deliver(it) => given.extend(it.entries.iter().map(|entry| (it.consumer, entry.seq))),
            ClientInput::PrefetchHasRoom(4) => has_room = true,
            other => panic!("{other:?}"),
        }
    }
    (given, has_room)
}

fn requested(test: &mut TestClient) -> Vec<String> {
    test.round(0);
    let describe = |request| match request {
        QueueRequest::SetPrefetch(id, prefetch) => format!("{id}: prefetch {prefetch}"),
        QueueRequest::SetCredit(id, Credit { limit, drains: true }) => format!("{id}: up to {limit}"),
        QueueRequest::SetCredit(id, Credit { limit: u64::MAX, .. }) => format!("{id}: free"),
        QueueRequest::Settle { consumer, kind, ranges } => format!("{consumer}: {kind:?} {ranges:?}"),
        other => format!("{other:?}"),
    };
    test.sent_batches(2).into_iter().flat_map(|sent| sent.requests).map(|it| describe(it.operation)).collect()
}

fn drain(test: &mut TestClient, sent: &RequestBatch, consumers: &[ConsumerId]) {
    test.answer(sent, consumers.iter().copied().map(Response::Drained).collect());
    test.round(0);
}

/// Returns a channel whose only place has a message of consumer 7, and whose consumers wait.
fn full_channel() -> (TestClient, Arc<SharedPrefetch>, RequestBatch) {
    let (mut test, shared, sent) = two_consumers(1);
    deliver(&mut test, &sent, 7, 0..1);
    deliver(&mut test, &sent, 8, 1..2);
    drain(&mut test, &sent, &[7, 8]);
    assert_eq!(requested(&mut test), ["7: up to 0", "8: up to 0", "8: Unseen [(1, 1)]"]);
    assert_eq!(received(&test), (vec![(7, 0)], false));
    (test, shared, sent)
}

#[test]
fn a_surplus_returns_as_it_was_and_no_later_message_passes_it() {
    let (mut test, shared, sent) = two_consumers(5);
    let is_bounded =
        |request: &QueueRequest| matches!(request, QueueRequest::Consume(spec) if spec.prefetch == 5);
    assert!(sent.requests.iter().all(|request| is_bounded(&request.operation)), "{sent:?}");
    deliver(&mut test, &sent, 7, 0..3);
    deliver(&mut test, &sent, 8, 3..8);
    assert_eq!(received(&test).0, [(7, 0), (7, 1), (7, 2), (8, 3), (8, 4)]);
    assert_eq!(
        requested(&mut test),
        ["7: up to 0", "8: up to 0", "8: Withdraw [(6, 1)]", "8: Unseen [(5, 1), (7, 1)]"]
    );
    shared.release(2);
    resume(&mut test);
    deliver(&mut test, &sent, 7, 8..9);
    assert_eq!(requested(&mut test), ["7: Unseen [(8, 1)]"]);
    assert_eq!(received(&test).0, []);
    drain(&mut test, &sent, &[7, 8]);
    assert_eq!(received(&test), (vec![], true), "the consumers have missed the offer");
    resume(&mut test);
    assert_eq!(requested(&mut test), ["7: up to 6"], "the server has counted four deliveries");
    deliver(&mut test, &sent, 7, 5..7);
    drain(&mut test, &sent, &[7]);
    assert_eq!((received(&test), requested(&mut test)), ((vec![(7, 5), (7, 6)], false), vec![]));
    // Each message counts only once.
    shared.release(1);
    assert!(shared.try_take() && !shared.has_capacity());
}

#[test]
fn a_place_that_an_empty_queue_leaves_goes_to_the_next_consumer() {
    let (mut test, shared, sent) = full_channel();
    shared.release(1);
    resume(&mut test);
    assert_eq!(requested(&mut test), ["7: up to 2"]);
    assert!(!shared.has_capacity());
    drain(&mut test, &sent, &[7]);
    assert_eq!((received(&test).1, requested(&mut test)), (true, vec!["7: free".to_owned()]));
    resume(&mut test);
    assert_eq!(requested(&mut test), ["8: up to 2"]);
}

#[test]
fn a_changed_prefetch_limit_applies() {
    let (mut test, shared, _) = full_channel();
    resume(&mut test);
    assert!(requested(&mut test).is_empty(), "the server already has this limit");
    shared.set_limit(0);
    resume(&mut test);
    assert_eq!(requested(&mut test), ["7: prefetch 0", "7: free", "8: prefetch 0", "8: free"]);
    shared.set_limit(3);
    resume(&mut test);
    assert_eq!(requested(&mut test), ["7: prefetch 3", "8: prefetch 3"]);
}

#[test]
fn a_consumer_that_ends_frees_its_reserved_places() {
    for end in [QueueRequest::Cancel(7), QueueRequest::Suspend(7)] {
        let (mut test, shared, sent) = full_channel();
        shared.release(1);
        resume(&mut test);
        let (reply, _ended) = oneshot::channel();
        test.request(ShardInput::Request(QUEUE, end.clone(), ReplyTo::Requester(reply)));
        assert_eq!(requested(&mut test), ["7: up to 2".to_owned(), format!("{end:?}")]);
        // Sent before the server received the request.
        deliver(&mut test, &sent, 7, 1..2);
        assert_eq!(requested(&mut test), ["7: Unseen [(1, 1)]"]);
        assert_eq!(received(&test), (vec![], true));
        assert!(shared.has_capacity());
    }
}

#[test]
fn a_lost_leader_keeps_no_places_and_the_next_one_needs_no_credit() {
    let (mut test, shared, _) = full_channel();
    shared.release(1);
    resume(&mut test);
    test.announce_no_leader(2);
    test.round(0);
    assert!(received(&test).1 && shared.has_capacity());
    test.announce_leader(3, 3);
    test.round(0);
    let sent = test.sent_batches(3).remove(0);
    let has_credit = |it: &QueueRequest| matches!(it, QueueRequest::Consume(spec) if spec.credit.is_some());
    assert!(!sent.requests.iter().any(|request| has_credit(&request.operation)), "{sent:?}");
    deliver(&mut test, &sent, 8, 1..2);
    assert_eq!(received(&test).0, [(8, 1)]);
}
