//! Tests of the queue client with single inputs.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{NodeId, QueueId};
use warren_broker::queue::{CommitPart, CommitSettlement, Delivery, DeliveryEntry, GetReply, SeqRange};
use warren_broker::source::Source;
use warren_node::base::commit::{Commit, CommitRefusal};
use warren_node::base::inputs::{ClientInput, ClientLink, ShardInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{PendingResponse, QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::shared::Shared;
use warren_node::base::ticket::{Origin, Ticket};

use super::test_group::{BUSY_BATCHES, FakePeers, QUEUE, batch, client, consumer_spec, shared};
use crate::inputs::{GroupInput, QueueClientInput};
use crate::peer::LinkState;
use crate::queue_client::QueueClient;
use crate::queue_requests::{QueueHome, RequestBatch, Response, ResponseBatch};

/// A queue client without a server.
pub(super) struct TestClient {
    pub(super) shared: Arc<Shared>,
    pub(super) peers: Arc<FakePeers>,
    pub(super) queues: Arc<Mailbox<ShardInput>>,
    pub(super) client: Arc<ClientLink>,
    queue_client: QueueClient,
    home: QueueHome,
    now_ms: u64,
}

impl TestClient {
    pub(super) fn new(home: QueueHome, settings: &str) -> Self {
        let (shared, cluster, peers) = shared(1, settings);
        let queue_client = QueueClient::new(&shared, cluster, home).unwrap();
        let now_ms = queue_client.now_ms;
        let queues = Arc::clone(&queue_client.requests);
        Self { shared, peers, queues, client: client(), queue_client, home, now_ms }
    }

    pub(super) fn limit_bytes(&mut self, bytes_max: usize) {
        self.queue_client.bytes_max = bytes_max;
    }

    pub(super) fn round(&mut self, later_ms: u64) {
        self.now_ms += later_ms;
        self.queue_client.round(self.now_ms);
    }

    pub(super) fn request(&self, input: ShardInput) {
        self.queues.push(input);
    }

    pub(super) fn publish(&self, ids: std::ops::Range<u64>) {
        self.publish_to(QUEUE, ids);
    }

    pub(super) fn publish_to(&self, queue: QueueId, ids: std::ops::Range<u64>) {
        let ranges = vec![(ids.start, ids.end - ids.start)];
        let confirm = PendingConfirms { channel: None, ranges };
        let reply_to = ReplyTo::Publisher(Arc::clone(&self.client), confirm);
        self.request(ShardInput::publish(queue, batch(ids, true), reply_to));
    }

    pub(super) fn notify(&self, input: QueueClientInput) {
        self.queue_client.cluster.queue_clients[&self.home].push(input);
    }

    pub(super) fn announce_leader(&self, node: NodeId, term: u64) {
        self.notify(QueueClientInput::Leader(Some(node), term));
    }

    pub(super) fn announce_no_leader(&self, term: u64) {
        self.notify(QueueClientInput::Leader(None, term));
    }

    pub(super) fn break_link(&self, node: NodeId) {
        self.peers.down.lock().unwrap().insert(node);
        self.peers.sent.lock().unwrap().remove(&node);
        self.notify(QueueClientInput::Link(node, LinkState::Down));
    }

    pub(super) fn restore_link(&self, node: NodeId) {
        self.peers.down.lock().unwrap().remove(&node);
        self.notify(QueueClientInput::Link(node, LinkState::Up));
    }

    /// Returns the batches sent to a node.
    pub(super) fn sent_batches(&self, node: NodeId) -> Vec<RequestBatch> {
        self.peers.sent.lock().unwrap().remove(&node).unwrap_or_default().into()
    }

    /// Returns the batches sent to the group's task on this node.
    pub(super) fn local_batches(&self) -> Vec<RequestBatch> {
        let mut inputs = Vec::new();
        self.queue_client.cluster.group(1).unwrap().take(&mut inputs);
        let batches = inputs.into_iter().filter_map(|input| match input {
            GroupInput::Requests(sent) => Some(sent),
            _ => None,
        });
        batches.collect()
    }

    pub(super) fn answer(&self, sent: &RequestBatch, responses: Vec<Response>) {
        let RequestBatch { session, home, attempt, .. } = *sent;
        self.notify(QueueClientInput::Responses(ResponseBatch { session, home, attempt, responses }));
    }
}

pub(super) fn confirms(client: &ClientLink) -> Vec<(Vec<SeqRange>, bool)> {
    let mut received = Vec::new();
    client.mailbox.take(&mut received);
    let confirms = received.into_iter().filter_map(|input| match input {
        ClientInput::Confirmed(confirm, accepted) => Some((confirm.ranges, accepted)),
        _ => None,
    });
    confirms.collect()
}

/// Creates a ticket and the mailbox that its source queue is notified through.
pub(super) fn dead_letter_ticket(seq: u64) -> (Arc<Ticket>, Arc<Mailbox<ShardInput>>) {
    let shard = Arc::new(Mailbox::new(usize::MAX));
    (Ticket::new(&shard, Origin::Task(seq)), shard)
}

#[test]
fn requests_wait_while_the_link_is_busy() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    for id in 0..10 {
        test.publish(id..id + 1);
        test.round(0);
    }
    let sent = test.sent_batches(2);
    assert_eq!(sent.len(), BUSY_BATCHES);
    test.notify(QueueClientInput::LinkHasCapacity);
    test.round(0);
    let rest = test.sent_batches(2);
    let requests: usize = sent.iter().chain(&rest).map(|sent| sent.requests.len()).sum();
    assert_eq!((requests, rest.len()), (10, 1));
}

#[test]
fn messages_are_persistent_in_groups_and_unchanged_on_home_nodes() {
    for (home, persistent) in [(QueueHome::Group(1), 2), (QueueHome::Node(2), 0)] {
        let mut test = TestClient::new(home, "");
        test.announce_leader(2, 1);
        test.request(ShardInput::publish(QUEUE, batch(0..2, false), ReplyTo::None));
        test.round(0);
        let QueueRequest::Publish { batch, .. } = test.sent_batches(2)[0].requests[0].operation.clone()
        else {
            panic!()
        };
        assert_eq!((batch.count, batch.persistent), (2, persistent));
    }
}

#[test]
fn publishes_contain_their_source() {
    let mut test = TestClient::new(QueueHome::Node(2), "");
    let client = || Arc::clone(&test.client);
    let confirm = |number| PendingConfirms { channel: None, ranges: vec![(number, 1)] };
    let reply_tos = [
        ReplyTo::Publisher(client(), confirm(1)),
        ReplyTo::Publisher(client(), confirm(2)),
        ReplyTo::Tickets(vec![Some(dead_letter_ticket(1).0)]),
    ];
    for (reply_to, source) in
        reply_tos.into_iter().zip([Source::Publisher, Source::Move, Source::DeadLetters])
    {
        test.request(ShardInput::Request(QUEUE, QueueRequest::publish(batch(0..1, true), source), reply_to));
    }
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    let sources = sent.requests.iter().map(|request| match &request.operation {
        QueueRequest::Publish { source, .. } => *source,
        other => panic!("{other:?}"),
    });
    assert_eq!(sources.collect::<Vec<_>>(), [Source::Publisher, Source::Move, Source::DeadLetters]);
    test.answer(&sent, vec![Response::Rejected(2, vec![(0, 1)]), Response::Done(1, 3)]);
    test.round(0);
    assert_eq!(confirms(&test.client), [(vec![(1, 1)], true), (vec![(2, 1)], false)]);
}

#[test]
fn automatically_acknowledged_gets_are_settled_after_arrival() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let (reply, mut got) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Get { no_ack: true }, ReplyTo::Requester(reply)));
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    assert!(matches!(sent.requests[0].operation, QueueRequest::Get { no_ack: false }));
    let message = GetReply::Message {
        consumer: 3,
        seq: 44,
        record: batch(0..1, true).records,
        redelivered: false,
        requeues: 0,
        ready: 0,
    };
    test.answer(&sent, vec![Response::Reply(1, QueueResponse::Get(Some(message))), Response::Done(1, 1)]);
    test.round(0);
    assert!(matches!(got.try_recv(), Ok(QueueResponse::Get(Some(GetReply::Message { seq: 44, .. })))));
    let QueueRequest::Settle { consumer, kind, ranges } =
        test.sent_batches(2)[0].requests[0].operation.clone()
    else {
        panic!()
    };
    assert_eq!((consumer, kind, ranges), (3, Settlement::Ack, vec![(44, 1)]));
}

#[test]
fn a_message_for_a_cancelled_get_is_requeued() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let (reply, got) = oneshot::channel();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Get { no_ack: false }, ReplyTo::Requester(reply)));
    drop(got);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    let record = batch(0..1, true).records;
    let message =
        GetReply::Message { consumer: 3, seq: 44, record, redelivered: false, requeues: 0, ready: 0 };
    test.answer(&sent, vec![Response::Reply(1, QueueResponse::Get(Some(message)))]);
    test.round(0);
    let QueueRequest::Settle { kind, .. } = test.sent_batches(2)[0].requests[0].operation.clone() else {
        panic!()
    };
    assert_eq!(kind, Settlement::Withdraw);
}

#[test]
fn a_restored_consumer_keeps_its_remaining_window() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.announce_leader(2, 1);
    let (reply, _answer) = oneshot::channel();
    let spec = consumer_spec(8);
    let shared = Arc::clone(&spec.shared);
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::Consume(Box::new(spec)),
        ReplyTo::Consumer(Arc::clone(&test.client), reply),
    ));
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    let data = batch(0..3, true).records;
    let length = data.len() / 3;
    let entry = |at: usize| DeliveryEntry {
        seq: at as u64,
        offset: u32::try_from(at * length).unwrap(),
        redelivered: false,
        requeues: 0,
    };
    let delivery = Delivery { consumer: 8, data, entries: (0..3).map(entry).collect() };
    test.answer(
        &sent,
        vec![
            Response::Reply(1, QueueResponse::Consume(Ok(()))),
            Response::Done(1, 1),
            Response::Deliver(delivery),
        ],
    );
    test.request(ShardInput::Request(QUEUE, QueueRequest::RefillWindow(8, length as u64), ReplyTo::None));
    test.round(0);
    test.sent_batches(2);
    test.announce_leader(3, 2);
    test.round(0);
    let QueueRequest::Consume(consumer) = test.sent_batches(3)[0].requests[0].operation.clone() else {
        panic!()
    };
    assert!(consumer.is_recovered && consumer.was_active);
    assert_eq!(consumer.window_bytes, (1 << 20) - 2 * length as u64);
    // Unacknowledged messages count for the channel, too.
    shared.set_limit(3);
    assert!(!shared.has_capacity());
}

#[test]
fn publishers_wait_while_requests_pile_up_or_the_server_is_overloaded() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    test.queue_client.bytes_max = 1000;
    test.announce_leader(2, 1);
    test.publish(0..40);
    test.round(0);
    assert!(!test.queues.has_capacity());
    let sent = test.sent_batches(2).remove(0);
    test.answer(&sent, vec![Response::Done(1, 1)]);
    test.round(0);
    assert!(test.queues.has_capacity());
    test.answer(&sent, vec![Response::AcceptsMessages(false)]);
    test.round(0);
    assert!(!test.queues.has_capacity());
    test.answer(&sent, vec![Response::AcceptsMessages(true)]);
    test.round(0);
    assert!(test.queues.has_capacity());
}

#[test]
fn unsupported_requests_are_answered() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    let (reply, mut reconfigured) = oneshot::channel();
    test.request(ShardInput::ReconfigureBarrier(reply));
    let (reply, mut checkpoint) = oneshot::channel();
    test.request(ShardInput::Checkpoint(reply));
    test.round(0);
    assert!(matches!(reconfigured.try_recv(), Ok(())));
    assert!(matches!(checkpoint.try_recv(), Err(TryRecvError::Closed)));
}

fn commit(test: &TestClient) -> PendingResponse {
    let settlement =
        CommitSettlement { consumer: Some(8), kind: Settlement::Ack, ranges: vec![(5, 1)], is_named: false };
    let part = CommitPart { batch: batch(0..2, true), settlements: vec![settlement], prepares_for: None };
    let commit = Commit { parts: vec![(QUEUE, part)], ..Commit::default() };
    let (reply_to, response) = ReplyTo::requester();
    test.request(ShardInput::Request(QUEUE, QueueRequest::Commit(Box::new(commit)), reply_to));
    response
}

/// The clock stands still and the leader never answers, so only requests that wait for nothing are sent.
#[test]
fn no_request_waits_for_earlier_ones() {
    fn ack() -> ShardInput {
        let settle = QueueRequest::Settle { consumer: 8, kind: Settlement::Ack, ranges: vec![(5, 1)] };
        ShardInput::Request(QUEUE, settle, ReplyTo::None)
    }
    for kind in ["publish", "commit", "get", "declare", "purge"] {
        let mut test = TestClient::new(QueueHome::Group(1), "");
        test.announce_leader(2, 1);
        test.round(0);
        test.request(ack());
        test.round(0);
        let acks = test.sent_batches(2).pop().unwrap();
        assert!(acks.requests.len() == 1 && !acks.is_awaited);
        let (reply_to, _response) = ReplyTo::requester();
        match kind {
            "publish" => test.publish(0..1),
            "commit" => drop(commit(&test)),
            "get" => test.request(ShardInput::Request(QUEUE, QueueRequest::Get { no_ack: false }, reply_to)),
            "declare" => test.request(ShardInput::Request(QUEUE, QueueRequest::Counts, reply_to)),
            _ => test.request(ShardInput::Request(QUEUE, QueueRequest::Purge, reply_to)),
        }
        test.round(0);
        let sent: Vec<_> =
            test.sent_batches(2).iter().map(|sent| (sent.requests.len(), sent.is_awaited)).collect();
        assert_eq!(sent, [(1, true)], "{kind}");
        for number in 1..5 {
            test.publish(number..number + 1);
            test.round(0);
            assert_eq!(test.sent_batches(2).len(), 1, "{kind}");
        }
    }
}

#[test]
fn a_commit_is_repeated_under_its_number_and_gets_the_result_that_the_group_remembers() {
    let refused = (vec![Response::Rejected(1, vec![(0, 1)])], Err(CommitRefusal::Forgotten));
    for (mut responses, expected) in [(Vec::new(), Ok(())), refused] {
        let mut test = TestClient::new(QueueHome::Group(1), "");
        test.announce_leader(2, 1);
        let mut answer = commit(&test);
        test.round(0);
        test.sent_batches(2);
        test.announce_leader(2, 2);
        test.round(0);
        let sent = test.sent_batches(2).remove(0);
        assert!(sent.first_number == 1 && sent.requests[0].operation.effective_commit().is_some());
        assert!(answer.get().is_none());
        responses.push(Response::Done(1, 1));
        test.answer(&sent, responses);
        test.round(0);
        assert!(matches!(answer.get(), Some(QueueResponse::Commit(result)) if result == expected));
    }
}

#[test]
fn a_commit_fails_without_a_majority_and_its_deliveries_are_requeued() {
    let mut test = TestClient::new(QueueHome::Group(1), "leader_timeout_ms = 100");
    let mut answer = commit(&test);
    test.round(0);
    test.round(400);
    assert!(matches!(answer.get(), Some(QueueResponse::Unavailable)));
    test.announce_leader(2, 1);
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    let settled = sent.requests.iter().filter_map(|request| match &request.operation {
        QueueRequest::Settle { kind, ranges, .. } => Some((*kind, ranges.clone())),
        QueueRequest::Commit(_) => panic!("a failed commit is not sent"),
        _ => None,
    });
    assert_eq!(settled.collect::<Vec<_>>(), [(Settlement::Withdraw, vec![(5, 1)])]);
}

/// Ends a confirmed consumer while a delivery is in flight.
fn end_with_delivery_in_flight(test: &mut TestClient, end: ShardInput) {
    test.announce_leader(2, 1);
    let (reply, _answer) = oneshot::channel();
    let spec = Box::new(consumer_spec(8));
    test.request(ShardInput::Request(
        QUEUE,
        QueueRequest::Consume(spec),
        ReplyTo::Consumer(Arc::clone(&test.client), reply),
    ));
    test.round(0);
    let sent = test.sent_batches(2).remove(0);
    test.answer(&sent, vec![Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)]);
    test.round(0);
    test.request(end);
    test.round(0);
    let entries = vec![DeliveryEntry { seq: 44, offset: 0, redelivered: false, requeues: 0 }];
    let delivery = Delivery { consumer: 8, data: batch(0..1, true).records, entries };
    let sent = test.sent_batches(2).remove(0);
    assert!(matches!(sent.requests[0].operation, QueueRequest::Cancel(8)));
    let end =
        vec![Response::Deliver(delivery), Response::Reply(2, QueueResponse::Done), Response::Done(2, 2)];
    test.answer(&sent, end);
    test.round(0);
}

#[test]
fn deliveries_in_flight_reach_the_client_of_a_cancelled_consumer() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    let (reply, mut ended) = oneshot::channel();
    end_with_delivery_in_flight(
        &mut test,
        ShardInput::Request(QUEUE, QueueRequest::Cancel(8), ReplyTo::Requester(reply)),
    );
    assert!(ended.try_recv().is_ok());
    let mut received = Vec::new();
    test.client.mailbox.take(&mut received);
    assert!(matches!(&received[..], [ClientInput::Deliver(delivery)] if delivery.entries[0].seq == 44));
}

#[test]
fn deliveries_in_flight_to_a_closed_client_are_requeued() {
    let mut test = TestClient::new(QueueHome::Group(1), "");
    end_with_delivery_in_flight(
        &mut test,
        ShardInput::Request(QUEUE, QueueRequest::Cancel(8), ReplyTo::None),
    );
    let QueueRequest::Settle { consumer, kind, ranges } =
        test.sent_batches(2)[0].requests[0].operation.clone()
    else {
        panic!()
    };
    assert_eq!((consumer, kind, ranges), (8, Settlement::Unseen, vec![(44, 1)]));
    let mut received = Vec::new();
    test.client.mailbox.take(&mut received);
    assert!(received.is_empty());
}
