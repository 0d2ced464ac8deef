//! A queue client, its clients, and a simulated group with changing leaders. Only the group's log survives a
//! leader change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Write;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;
use warren_broker::batch::{self, Batch, Message};
use warren_broker::channel::outgoing::PendingConfirms;
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{MailboxLayout, NodeId, QueueId};
use warren_broker::queue::{ConsumerId, ConsumerSpec, Delivery, DeliveryEntry, QueueCommand, QueueCounts};
use warren_broker::topology::Topology;
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::inputs::{ClientInput, ClientLink, ShardInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::shared::Shared;

use crate::handle::{Cluster, Peers};
use crate::inputs::{GroupInput, QueueClientInput};
use crate::peer::{LinkState, PeerMessage};
use crate::queue_client::QueueClient;
use crate::queue_requests::{QueueHome, RequestBatch, Response, ResponseBatch};
use crate::queue_server::remote_sessions::{RemoteSessions, SessionTable, not_leader};

pub(crate) const QUEUE: QueueId = QueueId(5);
const SHARDS: u16 = 1;

/// A link with this number of queued batches is busy.
pub(crate) const BUSY_BATCHES: usize = 3;

/// Links that hold messages until the test delivers them.
#[derive(Debug, Default)]
pub(crate) struct FakePeers {
    pub(crate) sent: Mutex<BTreeMap<NodeId, VecDeque<RequestBatch>>>,
    pub(crate) responses: Mutex<Vec<(NodeId, ResponseBatch)>>,
    pub(crate) down: Mutex<BTreeSet<NodeId>>,
}

impl Peers for FakePeers {
    fn send(&self, to: NodeId, message: PeerMessage) {
        match message {
            _ if !self.is_up(to) => {}
            PeerMessage::Requests(batch) => {
                self.sent.lock().unwrap().entry(to).or_default().push_back(batch);
            }
            PeerMessage::Responses(responses) => self.responses.lock().unwrap().push((to, responses)),
            other => panic!("{other:?}"),
        }
    }

    fn has_capacity(&self, node: NodeId) -> bool {
        self.sent.lock().unwrap().get(&node).is_none_or(|sent| sent.len() < BUSY_BATCHES)
    }

    fn is_up(&self, node: NodeId) -> bool {
        node <= 3 && !self.down.lock().unwrap().contains(&node)
    }
}

/// One entry of the group's log.
#[derive(Default)]
struct LogEntry {
    published: Vec<u64>,
    settled: Vec<u64>,
    marks: Option<Vec<u8>>,
}

/// A leader with its in-memory state.
struct TestLeader {
    node: NodeId,
    sessions: RemoteSessions,
    index: u64,
    open: VecDeque<LogEntry>,
    pending_confirms: Vec<(u64, ReplyTo)>,
    consumers: Vec<(ConsumerId, Arc<ClientLink>)>,
}

pub(crate) struct TestGroup {
    pub(crate) shared: Arc<Shared>,
    pub(crate) peers: Arc<FakePeers>,
    pub(crate) queue_client: QueueClient,
    pub(crate) now_ms: u64,
    pub(crate) client: Arc<ClientLink>,
    leader: Option<TestLeader>,
    term: u64,
    committed_index: u64,
    table: SessionTable,
    /// The committed messages and settlements, in order.
    pub(crate) published: Vec<u64>,
    pub(crate) settled: Vec<u64>,
    /// Responses in flight.
    responses: VecDeque<(NodeId, ResponseBatch)>,
    messages: u64,
    next_consumer: ConsumerId,
    next_delivery: u64,
    consumes: Vec<oneshot::Receiver<QueueResponse>>,
    /// Events that the client has received.
    pub(crate) confirmed: Vec<(u64, bool)>,
    pub(crate) delivered: Vec<u64>,
    pub(crate) cancelled: Vec<ConsumerId>,
    pub(crate) alive: Vec<ConsumerId>,
    pub(crate) stats: Vec<oneshot::Receiver<QueueResponse>>,
}

pub(crate) fn shared(groups: u16, settings: &str) -> (Arc<Shared>, Arc<Cluster>, Arc<FakePeers>) {
    let text = format!("[cluster]\n{settings}\n");
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    let config = Config::load(Some(file.path())).unwrap();
    let layout = MailboxLayout { node: 1, shards: SHARDS, groups };
    let peers = Arc::new(FakePeers::default());
    let dyn_peers: Arc<dyn Peers> = Arc::clone(&peers) as _;
    let cluster = Cluster::new(layout, dyn_peers, 2..4, 1 << 20);
    let topology = Topology::new(layout);
    let shared = Shared::new(config, Clock::start(), topology, layout, Some(Arc::clone(&cluster.state)));
    (Arc::new(shared), Arc::new(cluster), peers)
}

pub(crate) fn batch(ids: impl Iterator<Item = u64>, persistent: bool) -> Batch {
    let (mut records, mut count) = (Vec::new(), 0);
    for id in ids {
        Message { body: &id.to_le_bytes(), persistent, ..Message::default() }.encode(&mut records);
        count += 1;
    }
    Batch::new(records, count, if persistent { count } else { 0 })
}

pub(crate) fn ids(batch: &Batch) -> Vec<u64> {
    let (mut ids, mut records) = (Vec::new(), &batch.records[..]);
    while let Some((message, length)) = batch::read(records) {
        ids.push(u64::from_le_bytes(message.body.try_into().unwrap()));
        records = &records[length..];
    }
    ids
}

/// Messages that the queue rejects.
pub(crate) fn is_rejected(id: u64) -> bool {
    id % 7 == 3
}

pub(crate) fn client() -> Arc<ClientLink> {
    Arc::new(ClientLink { id: 9, mailbox: Mailbox::new(usize::MAX) })
}

pub(crate) fn consumer_spec(id: ConsumerId) -> ConsumerSpec {
    ConsumerSpec {
        credit: None,
        delivered: 0,
        id,
        no_ack: false,
        exclusive: false,
        prefetch: 0,
        priority: 0,
        window_bytes: 1 << 20,
        channel: None,
        shared: Arc::default(),
        is_remote: false,
        is_recovered: false,
        was_active: false,
        may_return: false,
        stream: None,
        partition: None,
    }
}

impl TestGroup {
    pub(crate) fn new() -> Self {
        let (shared, cluster, peers) = shared(1, "leader_timeout_ms = 3600000");
        let queue_client = QueueClient::new(&shared, cluster, QueueHome::Group(1)).unwrap();
        Self {
            peers,
            queue_client,
            now_ms: shared.clock.now_ms(),
            client: client(),
            leader: None,
            term: 0,
            committed_index: 0,
            table: SessionTable::default(),
            published: Vec::new(),
            settled: Vec::new(),
            responses: VecDeque::new(),
            messages: 0,
            next_consumer: 100,
            next_delivery: 1000,
            consumes: Vec::new(),
            confirmed: Vec::new(),
            delivered: Vec::new(),
            cancelled: Vec::new(),
            alive: Vec::new(),
            stats: Vec::new(),
            shared,
        }
    }

    fn queues(&self) -> &Mailbox<ShardInput> {
        &self.shared.queues.all()[usize::from(SHARDS)]
    }

    pub(crate) fn notify(&self, input: QueueClientInput) {
        self.queue_client.cluster.queue_clients[&QueueHome::Group(1)].push(input);
    }

    pub(crate) fn publish(&mut self, count: u64) {
        let first = self.messages;
        self.messages += count;
        let confirm = PendingConfirms { channel: None, ranges: vec![(first, count)] };
        let reply_to = ReplyTo::Publisher(Arc::clone(&self.client), confirm);
        let batch = batch(first..first + count, first.is_multiple_of(2));
        self.queues().push(ShardInput::publish(QUEUE, batch, reply_to));
    }

    pub(crate) fn consume(&mut self) {
        self.next_consumer += 1;
        self.alive.push(self.next_consumer);
        let spec = Box::new(consumer_spec(self.next_consumer));
        let (reply, answer) = oneshot::channel();
        self.queues().push(ShardInput::Request(
            QUEUE,
            QueueRequest::Consume(spec),
            ReplyTo::Consumer(Arc::clone(&self.client), reply),
        ));
        self.consumes.push(answer);
    }

    pub(crate) fn cancel_oldest(&mut self) {
        if !self.alive.is_empty() {
            let ((reply, _), oldest) = (oneshot::channel(), self.alive.remove(0));
            self.queues().push(ShardInput::Request(
                QUEUE,
                QueueRequest::Cancel(oldest),
                ReplyTo::Requester(reply),
            ));
        }
    }

    pub(crate) fn ack(&self, seq: u64) {
        self.queues().push(ShardInput::Request(
            QUEUE,
            QueueRequest::Settle { consumer: 1, kind: Settlement::Ack, ranges: vec![(seq, 1)] },
            ReplyTo::None,
        ));
    }

    pub(crate) fn request_counts(&mut self) {
        let (reply, answer) = oneshot::channel();
        self.queues().push(ShardInput::Request(QUEUE, QueueRequest::Counts, ReplyTo::Requester(reply)));
        self.stats.push(answer);
    }

    pub(crate) fn round(&mut self) {
        self.now_ms += 1;
        self.queue_client.round(self.now_ms);
        let mut received = Vec::new();
        self.client.mailbox.take(&mut received);
        for input in received {
            match input {
                ClientInput::Confirmed(confirm, accepted) => {
                    for (first, count) in confirm.ranges {
                        self.confirmed.extend((first..first + count).map(|id| (id, accepted)));
                    }
                }
                ClientInput::Deliver(delivery) => {
                    self.delivered.extend(delivery.entries.iter().map(|entry| entry.seq));
                }
                ClientInput::ConsumerCancelled(id) => self.cancelled.push(id),
                ClientInput::DeliveriesReturned(..) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Elects a new leader. Of the uncommitted entries, the first `surviving` ones are kept.
    pub(crate) fn elect(&mut self, node: NodeId, surviving: usize) {
        for _ in 0..surviving {
            self.commit();
        }
        self.term += 1;
        if let Some(old) = self.leader.take() {
            self.responses.extend(old.sessions.resign().map(|(_, responses)| (old.node, responses)));
        }
        self.leader = Some(TestLeader {
            node,
            sessions: RemoteSessions::new(QueueHome::Group(1), self.table.clone()),
            index: self.committed_index,
            open: VecDeque::new(),
            pending_confirms: Vec::new(),
            consumers: Vec::new(),
        });
    }

    /// Announces the leader to the queue client.
    pub(crate) fn announce(&self) {
        if let Some(leader) = &self.leader {
            self.notify(QueueClientInput::Leader(Some(leader.node), self.term));
        }
    }

    /// Breaks the link to a node. Messages in flight are lost, and both ends are notified.
    pub(crate) fn break_link(&mut self, node: NodeId) {
        self.peers.down.lock().unwrap().insert(node);
        self.peers.sent.lock().unwrap().remove(&node);
        self.responses.retain(|(from, _)| *from != node);
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.node == node) {
            leader.sessions.node_down(1);
        }
        self.notify(QueueClientInput::Link(node, LinkState::Down));
    }

    pub(crate) fn restore_link(&self, node: NodeId) {
        if self.peers.down.lock().unwrap().remove(&node) {
            self.notify(QueueClientInput::Link(node, LinkState::Up));
            self.announce();
        }
    }

    /// Delivers all sent batches.
    pub(crate) fn arrive(&mut self) {
        let cluster = Arc::clone(&self.queue_client.cluster);
        let mut own = Vec::new();
        cluster.group(1).unwrap().take(&mut own);
        let own = own.into_iter().filter_map(|input| match input {
            GroupInput::Requests(batch) => Some((1, batch)),
            _ => None,
        });
        let sent = std::mem::take(&mut *self.peers.sent.lock().unwrap());
        let sent = sent.into_iter().flat_map(|(node, sent)| sent.into_iter().map(move |one| (node, one)));
        for (node, batch) in own.chain(sent) {
            match self.leader.as_mut().filter(|leader| leader.node == node) {
                Some(leader) => leader.sessions.receive(batch),
                None => self.responses.push_back((node, not_leader(&batch).1)),
            }
        }
        self.lead();
    }

    fn lead(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let mut inputs = Vec::new();
        leader.sessions.take_requests(0, &mut |input| inputs.push(input));
        let mut entry = LogEntry::default();
        leader.index += 1;
        for input in inputs {
            leader.handle(input, &mut entry);
        }
        entry.marks = leader.sessions.marks();
        leader.open.push_back(entry);
        leader.sessions.logged(leader.index);
    }

    /// Commits the oldest entry.
    pub(crate) fn commit(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let Some(entry) = leader.open.pop_front() else { return };
        self.committed_index += 1;
        self.published.extend(entry.published);
        self.settled.extend(entry.settled);
        if let Some(marks) = entry.marks {
            self.table.apply(&marks).unwrap();
        }
        let committed = self.committed_index;
        for (_, reply_to) in leader.pending_confirms.extract_if(.., |(index, _)| *index <= committed) {
            if let ReplyTo::Publisher(client, confirm) = reply_to {
                client.mailbox.push(ClientInput::Confirmed(confirm, true));
            }
        }
    }

    /// Sends the leader's responses.
    pub(crate) fn respond(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let out = leader.sessions.take_responses(self.committed_index, true);
        let node = leader.node;
        let is_up = self.peers.is_up(node);
        self.responses.extend(out.filter(|_| is_up).map(|(_, responses)| (node, responses)));
    }

    /// Delivers the responses to the queue client. With `twice`, repeats the responses that may be repeated.
    pub(crate) fn deliver_responses(&mut self, twice: bool) {
        for (_, responses) in std::mem::take(&mut self.responses) {
            if twice {
                let mut again = responses.clone();
                again.responses.retain(|response| {
                    matches!(response, Response::Done(..) | Response::Rejected(..) | Response::Reply(..))
                });
                self.notify(QueueClientInput::Responses(responses));
                self.notify(QueueClientInput::Responses(again));
            } else {
                self.notify(QueueClientInput::Responses(responses));
            }
        }
    }

    pub(crate) fn deliver(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        let Some((consumer, link)) = leader.consumers.first() else { return };
        self.next_delivery += 1;
        let data = batch(std::iter::once(self.next_delivery), true).records;
        let entry = DeliveryEntry { seq: self.next_delivery, offset: 0, redelivered: false, requeues: 0 };
        let delivery = Delivery { consumer: *consumer, data, entries: vec![entry] };
        link.mailbox.push(ClientInput::Deliver(delivery));
    }

    /// Runs without faults until everything is complete, with or without an announcement of the leader.
    pub(crate) fn settle(&mut self, is_announced: bool) {
        (2..4).for_each(|node| self.restore_link(node));
        self.elect(2, 100);
        if is_announced {
            self.announce();
        }
        for _ in 0..25 {
            self.round();
            self.arrive();
            (0..3).for_each(|_| self.commit());
            self.respond();
            self.deliver_responses(false);
            self.now_ms += 1000;
        }
        self.round();
    }

    pub(crate) fn published_count(&self) -> u64 {
        self.messages
    }

    pub(crate) fn consumers_of_leader(&self) -> Vec<ConsumerId> {
        self.leader.iter().flat_map(|leader| leader.consumers.iter().map(|(id, _)| *id)).collect()
    }
}

impl TestLeader {
    fn handle(&mut self, input: ShardInput, entry: &mut LogEntry) {
        match input {
            ShardInput::Request(
                _,
                QueueRequest::Publish { batch, .. },
                ReplyTo::Publisher(client, confirm),
            ) => {
                assert_eq!(batch.persistent, batch.count, "all messages in a group must be persistent");
                let rejected: Vec<_> = (0u32..)
                    .zip(ids(&batch))
                    .filter(|(_, id)| is_rejected(*id))
                    .map(|(at, _)| (at, 1))
                    .collect();
                entry.published.extend(ids(&batch).into_iter().filter(|id| !is_rejected(*id)));
                let (accepted, nacked) = confirm.split(batch.count, &rejected);
                if !rejected.is_empty() {
                    client.mailbox.push(ClientInput::Confirmed(nacked, false));
                }
                if !accepted.ranges.is_empty() {
                    self.pending_confirms.push((self.index, ReplyTo::Publisher(client, accepted)));
                }
            }
            ShardInput::Request(
                _,
                QueueRequest::Settle { consumer: _, kind: Settlement::Ack, ranges },
                ReplyTo::None,
            )
            | ShardInput::Command(_, QueueCommand::SettleReturned(Settlement::Ack, ranges)) => {
                entry.settled.extend(ranges.iter().map(|(seq, _)| *seq));
            }
            ShardInput::Request(
                _,
                QueueRequest::Settle {
                    kind: Settlement::Fail | Settlement::Withdraw | Settlement::Unseen,
                    ..
                },
                ReplyTo::None,
            ) => {}
            ShardInput::Request(_, QueueRequest::Consume(spec), ReplyTo::Consumer(link, reply)) => {
                assert!(
                    self.consumers.iter().all(|(id, _)| *id != spec.id),
                    "consumer {} was started twice",
                    spec.id
                );
                self.consumers.push((spec.id, link));
                let _ = reply.send(QueueResponse::Consume(Ok(())));
            }
            ShardInput::Request(_, QueueRequest::Suspend(_), reply) => {
                reply.respond(QueueResponse::Done);
            }
            ShardInput::Request(
                _,
                QueueRequest::Cancel(consumer) | QueueRequest::ConsumerLost(consumer),
                reply,
            ) => {
                self.consumers.retain(|(id, _)| *id != consumer);
                reply.respond(QueueResponse::Done);
            }
            ShardInput::Request(_, QueueRequest::Counts, reply) => {
                reply.respond(QueueResponse::Counts(Some(QueueCounts::default())));
            }
            other => panic!("{other:?}"),
        }
    }
}
