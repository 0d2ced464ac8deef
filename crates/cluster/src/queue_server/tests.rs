//! Tests of sessions from other nodes, with mailboxes instead of shards.

use std::sync::Arc;

use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::QueueId;
use warren_broker::queue::{ConsumerSpec, Delivery, DeliveryEntry, QueueCounts};
use warren_broker::source::Source;
use warren_node::base::inputs::{ClientInput, ClientLink, ShardInput};
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::shared::Shared;

use super::QueueServer;
use crate::handle::QueueServerInput;
use crate::peer::LinkState;
use crate::queue_client::tests::test_group::{FakePeers, QUEUE, batch, shared};
use crate::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, Response};

struct TestServer {
    shared: Arc<Shared>,
    peers: Arc<FakePeers>,
    queue_server: QueueServer,
}

impl TestServer {
    fn new() -> Self {
        let (shared, cluster, peers) = shared(1, "");
        let queue_server = QueueServer::new(&shared.queues, &shared.transactions, cluster);
        Self { shared, peers, queue_server }
    }

    fn forward(&mut self, first_number: u64, metadata_index: u64, requests: Vec<QueueRequest>) {
        let queue_requests =
            requests.into_iter().map(|operation| ForwardedRequest { queue: QUEUE, operation }).collect();
        let (session, from, home) = (70, 2, QueueHome::Node(1));
        let forward = RequestBatch {
            session,
            from,
            home,
            attempt: 1,
            completed_below: 1,
            metadata_index,
            first_number,
            recovered_below: 0,
            holds_since: None,
            is_awaited: false,
            requests: queue_requests,
        };
        self.notify(QueueServerInput::Requests(forward));
    }

    fn notify(&mut self, input: QueueServerInput) {
        self.queue_server.cluster.queue_server.push(input);
        self.queue_server.round();
    }

    fn shard(&self) -> Vec<ShardInput> {
        let mut inputs = Vec::new();
        self.shared.queues.local()[0].take(&mut inputs);
        inputs
    }

    fn responses(&mut self) -> Vec<Response> {
        self.queue_server.round();
        let received = std::mem::take(&mut *self.peers.responses.lock().unwrap());
        assert!(received.iter().all(|(node, responses)| (*node, responses.session) == (2, 70)));
        let all = received.into_iter().flat_map(|(_, batch)| batch.responses);
        all.filter(|answer| !matches!(answer, Response::AcceptsMessages(true))).collect()
    }

    /// Starts a consumer and returns the client that the shard sees.
    fn consume(&mut self) -> Arc<ClientLink> {
        let consumer = Box::new(ConsumerSpec {
            id: 8,
            no_ack: false,
            exclusive: false,
            prefetch: 0,
            priority: 0,
            window_bytes: 1000,
            is_remote: true,
            is_recovered: false,
            was_active: false,
            may_return: false,
            ..ConsumerSpec::default()
        });
        self.forward(1, 0, vec![QueueRequest::Consume(consumer)]);
        let Some(ShardInput::Request(_, QueueRequest::Consume(_), ReplyTo::Consumer(link, reply))) =
            self.shard().pop()
        else {
            panic!()
        };
        reply.send(QueueResponse::Consume(Ok(()))).unwrap();
        let responses = self.responses();
        assert!(matches!(
            responses.as_slice(),
            [Response::Reply(1, QueueResponse::Consume(Ok(()))), Response::Done(1, 1)]
        ));
        link
    }
}

fn deliver(link: &ClientLink, seqs: std::ops::Range<u64>) {
    let entry = |seq| DeliveryEntry { seq, offset: 0, redelivered: false, requeues: 0 };
    let data = batch(0..1, true).records;
    let delivery = Delivery { consumer: 8, data, entries: seqs.map(entry).collect() };
    link.mailbox.push(ClientInput::Deliver(delivery));
}

#[test]
fn requests_wait_for_the_metadata_that_their_sender_knows() {
    let mut server = TestServer::new();
    server.forward(1, 7, vec![QueueRequest::Counts]);
    assert!(server.shard().is_empty());
    server.queue_server.cluster.set_metadata_index(7);
    server.notify(QueueServerInput::MetadataApplied);
    let Some(ShardInput::Request(QUEUE, QueueRequest::Counts, reply)) = server.shard().pop() else {
        panic!()
    };
    assert!(server.responses().is_empty());
    reply.respond(QueueResponse::Counts(Some(QueueCounts { ready: 3, ..QueueCounts::default() })));
    assert!(server.queue_server.wants_round());
    let responses = server.responses();
    assert!(
        matches!(&responses[..], [Response::Reply(1, QueueResponse::Counts(Some(counts))), Response::Done(1, 1)] if counts.ready == 3)
    );
}

#[test]
fn publishes_complete_after_the_shard_and_rejections_contain_positions() {
    let mut server = TestServer::new();
    let publish = |ids| QueueRequest::publish(batch(ids, true), Source::Publisher);
    server.forward(1, 0, vec![publish(0..2), publish(2..6)]);
    let mut inputs = server.shard().into_iter();
    let mut reply_to = || match inputs.next() {
        Some(ShardInput::Request(_, QueueRequest::Publish { .. }, ReplyTo::Publisher(client, confirm))) => {
            (client, confirm)
        }
        other => panic!("{other:?}"),
    };
    let ((client, first), (_, second)) = (reply_to(), reply_to());
    let (accepted, nacked) = second.split(4, &[(1, 2)]);
    client.mailbox.push(ClientInput::Confirmed(nacked, false));
    assert!(server.responses().is_empty(), "some of its messages are not durable yet");
    client.mailbox.push(ClientInput::Confirmed(accepted, true));
    let responses = server.responses();
    assert!(
        matches!(&responses[..], [Response::Rejected(2, positions), Response::Done(2, 2)] if *positions == [(1, 2)]),
        "{responses:?}"
    );
    client.mailbox.push(ClientInput::Confirmed(first, true));
    assert!(matches!(server.responses()[..], [Response::Done(1, 1)]));
}

#[test]
fn moved_messages_keep_their_source() {
    let mut server = TestServer::new();
    server.forward(1, 0, vec![QueueRequest::publish(batch(0..1, true), Source::Move)]);
    let Some(ShardInput::Request(
        _,
        QueueRequest::Publish { source: Source::Move, .. },
        ReplyTo::Publisher(client, confirm),
    )) = server.shard().pop()
    else {
        panic!()
    };
    client.mailbox.push(ClientInput::Confirmed(confirm, false));
    let responses = server.responses();
    assert!(
        matches!(&responses[..], [Response::Rejected(1, positions), Response::Done(1, 1)] if *positions == [(0, 1)])
    );
}

#[test]
fn a_pending_dead_letter_does_not_delay_other_requests() {
    let mut server = TestServer::new();
    let publish = |source| QueueRequest::publish(batch(0..1, true), source);
    server.forward(1, 0, vec![publish(Source::DeadLetters), publish(Source::Publisher)]);
    let mut inputs = server.shard();
    let Some(ShardInput::Request(_, QueueRequest::Publish { .. }, ReplyTo::Publisher(client, confirm))) =
        inputs.pop()
    else {
        panic!()
    };
    let Some(ShardInput::Request(
        _,
        QueueRequest::Publish { source: Source::DeadLetters, .. },
        ReplyTo::Tickets(tickets),
    )) = inputs.pop()
    else {
        panic!()
    };
    client.mailbox.push(ClientInput::Confirmed(confirm, true));
    assert!(matches!(server.responses()[..], [Response::Done(2, 2)]));
    tickets.iter().flatten().for_each(|ticket| ticket.target_done());
    assert!(matches!(server.responses()[..], [Response::Done(1, 1)]));
}

#[test]
fn repeated_requests_are_not_executed_again() {
    let mut server = TestServer::new();
    let publish = || QueueRequest::publish(batch(0..1, true), Source::Publisher);
    server.forward(1, 0, vec![publish()]);
    assert_eq!(server.shard().len(), 1);
    server.forward(1, 0, vec![publish(), publish()]);
    assert_eq!(server.shard().len(), 1);
    // A request is missing, so the later ones must not be executed.
    server.forward(4, 0, vec![publish()]);
    assert!(server.shard().is_empty());
    assert!(matches!(server.responses()[..], [Response::ResendFrom(3)]));
}

#[test]
fn unsettled_messages_are_requeued_before_other_consumers_continue() {
    let mut server = TestServer::new();
    let link = server.consume();
    deliver(&link, 10..14);
    assert!(matches!(server.responses()[..], [Response::Deliver(_)]));
    let settled = QueueRequest::Settle { consumer: 8, kind: Settlement::Ack, ranges: vec![(11, 1)] };
    server.forward(2, 0, vec![settled, QueueRequest::Get { no_ack: false }]);
    let Some(ShardInput::Request(_, QueueRequest::Get { no_ack: false }, got)) = server.shard().pop() else {
        panic!()
    };
    assert!(matches!(server.responses()[..], [Response::Done(2, 2)]));
    server.notify(QueueServerInput::Link(2, LinkState::Down));
    let inputs = server.shard();
    let [ShardInput::Request(QUEUE, QueueRequest::Suspend(8), _)] = inputs.as_slice() else {
        panic!("{inputs:?}")
    };
    // In flight when the link broke.
    deliver(&link, 14..15);
    let Some(ShardInput::Request(_, QueueRequest::Suspend(_), reply)) = inputs.into_iter().next() else {
        panic!()
    };
    reply.respond(QueueResponse::Done);
    server.queue_server.round();
    let inputs = server.shard();
    let [
        ShardInput::Request(
            QUEUE,
            QueueRequest::Settle { consumer: 8, kind: Settlement::Withdraw, ranges },
            ReplyTo::None,
        ),
        ShardInput::Request(QUEUE, QueueRequest::ConsumerLost(8), _),
    ] = inputs.as_slice()
    else {
        panic!("{inputs:?}")
    };
    assert_eq!(ranges, &[(10, 1), (12, 3)]);
    // A get receives a message, but its client no longer waits.
    let record = batch(0..1, true).records;
    let message = warren_broker::queue::GetReply::Message {
        consumer: 0,
        seq: 20,
        record,
        redelivered: false,
        requeues: 0,
        ready: 0,
    };
    got.respond(QueueResponse::Get(Some(message)));
    server.queue_server.round();
    let inputs = server.shard();
    assert!(
        matches!(inputs.as_slice(), [ShardInput::Request(QueueId(5), QueueRequest::Settle { consumer: 0, kind: Settlement::Withdraw, ranges }, ReplyTo::None)] if ranges == &[(20, 1)])
    );
    // A session that does not know that it has ended must be notified.
    server.forward(4, 0, vec![QueueRequest::Counts]);
    assert!(matches!(server.responses()[..], [Response::ResendFrom(4)]));
}

#[test]
fn sessions_are_notified_when_shards_are_overloaded() {
    let mut server = TestServer::new();
    server.forward(1, 0, Vec::new());
    server.shared.queues.local()[0].set_paused(true);
    assert!(matches!(server.responses()[..], [Response::AcceptsMessages(false)]));
    let is_woken =
        |server: &mut TestServer| futures_util::FutureExt::now_or_never(server.queue_server.wait()).is_some();
    assert!(!is_woken(&mut server));
    server.shared.queues.local()[0].set_paused(false);
    assert!(is_woken(&mut server));
    assert!(server.responses().is_empty());
    assert!(!is_woken(&mut server));
}
