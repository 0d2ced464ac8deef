//! A group on three simulated nodes in one thread, with links, logs and cold stores in memory and a manual
//! clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use amq_protocol::types::AMQPValue;
use bytes::Bytes;
use warren_broker::batch::{Batch, Message};
use warren_broker::channel::unacked::Settlement;
use warren_broker::ids::{GroupId, MailboxLayout, NodeId, QueueId};
use warren_broker::queue::{ConsumerSpec, Digest};
use warren_broker::source::Source;
use warren_broker::topology::{Command, QueueEntry, Topology};
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::QueueRequest;
use warren_node::base::shared::Shared;
use warren_node::queues::cold::{ColdThreads, SteppedColdThreads, read_chunk};
use warren_replication::{GroupOptions, PersistentState, PersistentStateBuilder, shard_of};
use warren_storage::cold::MemoryFiles;
use warren_storage::log::{ReadableLog, StoredRecord};
use warren_storage::{Append, ColdStore, Entry, StorageError};

use super::super::row::{GroupRow, RESTORING_ROW, STATE_ROW};
use super::super::{GroupTask, GroupTaskParams};
use crate::handle::{Cluster, Peers};
use crate::inputs::{GroupInput, GroupStatus, QueueClientInput};
use crate::peer::{LinkState, PeerMessage};
use crate::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, Response, ResponseBatch};

pub(super) const GROUP: GroupId = 1;
pub(super) const NODES: [NodeId; 3] = [1, 2, 3];

/// Messages in flight: sender, receiver, message.
type Wire = Arc<Mutex<VecDeque<(NodeId, NodeId, PeerMessage)>>>;

type RunningNodes = Arc<Mutex<BTreeSet<NodeId>>>;

#[derive(Debug)]
struct TestPeers {
    from: NodeId,
    wire: Wire,
    up: RunningNodes,
}

impl Peers for TestPeers {
    fn send(&self, to: NodeId, message: PeerMessage) {
        self.wire.lock().unwrap().push_back((self.from, to, message));
    }

    fn has_capacity(&self, _: NodeId) -> bool {
        true
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.up.lock().unwrap().contains(&node)
    }
}

/// In-memory log that keeps synced records after a crash.
#[derive(Debug, Default)]
struct MemoryLog(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    synced: Vec<StoredRecord>,
    waiting: Vec<StoredRecord>,
    released: u64,
}

impl MemoryLog {
    /// Syncs all records and returns the last index.
    fn sync(&self) -> Option<u64> {
        let mut records = self.0.lock().unwrap();
        let waiting = std::mem::take(&mut records.waiting);
        let last = waiting.last().map(|record| record.index);
        records.synced.extend(waiting);
        last
    }

    fn crash(&self) {
        self.0.lock().unwrap().waiting.clear();
    }

    fn release(&self, index: u64) {
        let mut records = self.0.lock().unwrap();
        records.released = records.released.max(index);
        records.synced.retain(|record| record.index > index);
    }
}

impl ReadableLog for MemoryLog {
    fn append(&self, appends: Vec<Append>) {
        let record = |append: Append| StoredRecord {
            index: append.index,
            kind: append.kind,
            payload: [&append.head[..], &append.body].concat().into(),
        };
        self.0.lock().unwrap().waiting.extend(appends.into_iter().map(record));
    }

    fn read(
        &self,
        _: u16,
        indexes: RangeInclusive<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        let records = self.0.lock().unwrap();
        for record in records.synced.iter().filter(|record| indexes.contains(&record.index)) {
            bytes += record.payload.len();
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(record.clone());
        }
        assert_eq!(
            found.first().map(|record| record.index),
            Some(*indexes.start()),
            "the records were released"
        );
        Ok(found)
    }
}

pub(super) struct TestNode {
    pub(super) task: GroupTask,
    pub(super) cluster: Arc<Cluster>,
    store: Arc<ColdStore>,
    steps: SteppedColdThreads,
    /// Kept alive; these threads are simulated.
    _threads: ColdThreads,
    log: Arc<MemoryLog>,
    client_mailbox: Arc<Mailbox<QueueClientInput>>,
}

/// State that survives a crash.
#[derive(Clone)]
struct Disk {
    log: Arc<MemoryLog>,
    files: Arc<MemoryFiles>,
}

pub(super) struct TestCluster {
    pub(super) nodes: BTreeMap<NodeId, TestNode>,
    disks: BTreeMap<NodeId, Disk>,
    wire: Wire,
    pub(super) now_ms: u64,
    topology: Topology,
    queues: Vec<Arc<QueueEntry>>,
    pub(super) metadata_index: u64,
    /// Pairs of nodes that cannot communicate.
    pub(super) cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Answers to sessions, by node.
    pub(super) answers: BTreeMap<NodeId, Vec<Response>>,
    /// Leader and term last reported to each node's queue client.
    pub(super) known_leaders: BTreeMap<NodeId, (Option<NodeId>, u64)>,
    running: RunningNodes,
    /// Nodes whose sessions do not register with a new leader.
    pub(super) nodes_without_hello: BTreeSet<NodeId>,
    /// Number of delivered snapshot messages.
    pub(super) snapshot_pieces: usize,
    wiped_nodes: BTreeSet<NodeId>,
}

impl TestCluster {
    pub(super) fn new() -> Self {
        let layout = MailboxLayout { node: 1, shards: 1, groups: 1 };
        let mut topology = Topology::new(layout);
        topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
        let disk = || Disk { log: Arc::default(), files: Arc::default() };
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            disks: NODES.map(|node| (node, disk())).into_iter().collect(),
            wire: Wire::default(),
            now_ms: 1_000_000,
            topology,
            queues: Vec::new(),
            metadata_index: 0,
            cut_links: BTreeSet::new(),
            answers: BTreeMap::new(),
            known_leaders: BTreeMap::new(),
            running: RunningNodes::default(),
            nodes_without_hello: BTreeSet::new(),
            snapshot_pieces: 0,
            wiped_nodes: BTreeSet::new(),
        };
        NODES.into_iter().for_each(|node| cluster.start(node));
        cluster
    }

    /// Starts a node from its disk. All three nodes are initial members.
    pub(super) fn start(&mut self, number: NodeId) {
        let disk = self.disks[&number].clone();
        let layout = MailboxLayout { node: number, shards: 1, groups: 1 };
        self.running.lock().unwrap().insert(number);
        let peers =
            Arc::new(TestPeers { from: number, wire: Arc::clone(&self.wire), up: Arc::clone(&self.running) });
        let cluster = Arc::new(Cluster::new(layout, peers, NODES.into_iter(), usize::MAX));
        cluster.state.set_up_to_date_until_ms(u64::MAX);
        cluster.set_metadata_index(self.metadata_index);
        let clock = Clock::simulated(Box::leak(Box::new(AtomicU64::new(self.now_ms))));
        let mut config = Config::load(None).unwrap();
        config.memory.messages_bytes = 512 * 1024;
        let topology = Topology::new(layout);
        let shared = Shared::new(config, clock, topology, layout, Some(Arc::clone(&cluster.state)));
        let store = Arc::new(ColdStore::in_memory(disk.files, Path::new("")).unwrap());
        let (threads, steps) = SteppedColdThreads::new(Arc::clone(&store));
        let mut builder = PersistentStateBuilder::new(GROUP);
        for record in &disk.log.0.lock().unwrap().synced {
            let shard = shard_of(GROUP);
            let (index, kind) = (record.index, record.kind);
            builder.add(&Entry { shard, index, kind, payload: &record.payload, shared_body: None }).unwrap();
        }
        let row = store.get_group(GROUP, STATE_ROW).unwrap();
        let initial_row = || GroupRow { applied: 1, ..GroupRow::default() };
        let row = row.map_or_else(initial_row, |row| GroupRow::decode(&row).unwrap());
        let restoring = store.get_group(GROUP, RESTORING_ROW).unwrap().is_some();
        let stored = builder.finish(row.applied, restoring);
        let stored = stored.unwrap();
        let is_initial_member = stored.is_empty() && !restoring && !self.wiped_nodes.contains(&number);
        let stored = if is_initial_member { PersistentState::bootstrap(&NODES) } else { stored };
        let client_mailbox = Arc::clone(&cluster.queue_clients[&QueueHome::Group(GROUP)]);
        let params = GroupTaskParams {
            shared: Arc::new(shared),
            cluster: Arc::clone(&cluster),
            options: GroupOptions { saves_replaced_entries: false, ..GroupOptions::new(GROUP, number, 7) },
            stored,
            log: Arc::clone(&disk.log) as Arc<dyn ReadableLog>,
            cold: threads.link(Arc::new(Mailbox::new(usize::MAX))),
            queues: self.queues.clone(),
            metadata_index: row.metadata_index,
            on_failure: Box::new(|error| panic!("{error}")),
        };
        let task = GroupTask::new(params, self.now_ms).unwrap();
        let log = disk.log;
        let node = TestNode { task, cluster, store, steps, _threads: threads, log, client_mailbox };
        self.nodes.insert(number, node);
        for other in self.nodes.keys().copied().filter(|other| *other != number).collect::<Vec<_>>() {
            self.send_input(number, GroupInput::Link(other, LinkState::Up));
            self.send_input(other, GroupInput::Link(number, LinkState::Up));
        }
    }

    /// Kills a node's process.
    pub(super) fn kill(&mut self, number: NodeId) {
        self.nodes.remove(&number);
        self.running.lock().unwrap().remove(&number);
        self.disks[&number].log.crash();
        self.disks[&number].files.crash(0);
        self.wire.lock().unwrap().retain(|(from, to, _)| *from != number && *to != number);
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.send_input(other, GroupInput::Link(number, LinkState::Down));
            self.send_input(other, GroupInput::Link(number, LinkState::Dead));
        }
    }

    /// Replaces the disk of a killed node by an empty one. The node cannot vote until it has received a
    /// snapshot.
    pub(super) fn wipe(&mut self, number: NodeId) {
        self.wiped_nodes.insert(number);
        self.disks.insert(number, Disk { log: Arc::default(), files: Arc::default() });
    }

    pub(super) fn send_input(&self, node: NodeId, input: GroupInput) {
        if let Some(node) = self.nodes.get(&node) {
            node.cluster.group(GROUP).unwrap().push(input);
        }
    }

    /// Declares a quorum queue.
    pub(super) fn declare(&mut self, name: &str) -> QueueId {
        self.declare_with(name, &[])
    }

    pub(super) fn declare_with(&mut self, name: &str, arguments: &[(&str, &str)]) -> QueueId {
        let outcome = self.topology.apply(declare(name, arguments));
        let entry = outcome.unwrap().queue.unwrap();
        self.queues.push(Arc::clone(&entry));
        self.apply_metadata(vec![Arc::clone(&entry)], Vec::new());
        entry.id
    }

    pub(super) fn delete(&mut self, id: QueueId) {
        self.queues.retain(|entry| entry.id != id);
        self.apply_metadata(Vec::new(), vec![id]);
    }

    fn apply_metadata(&mut self, changed: Vec<Arc<QueueEntry>>, deleted: Vec<QueueId>) {
        self.metadata_index += 1;
        let index = self.metadata_index;
        for (number, node) in &self.nodes {
            let (changed, deleted) = (changed.clone(), deleted.clone());
            self.send_input(*number, GroupInput::Topology { changed, deleted, index, is_converted: false });
            node.cluster.set_metadata_index(index);
        }
    }

    /// Runs all nodes until they are idle.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..200 {
            self.step();
            if self.is_idle() {
                return;
            }
        }
    }

    fn is_idle(&mut self) -> bool {
        let now_ms = self.now_ms;
        let is_idle = self
            .nodes
            .values_mut()
            .all(|node| node.task.next_due_ms(now_ms).is_none_or(|due_ms| due_ms > now_ms));
        is_idle && self.wire.lock().unwrap().is_empty()
    }

    /// Runs a round of one node, without a sync and without passing on its messages.
    pub(super) fn run_round(&mut self, number: NodeId) {
        self.nodes.get_mut(&number).unwrap().task.round(self.now_ms);
    }

    pub(super) fn step(&mut self) {
        for number in self.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(node) = self.nodes.get_mut(&number) else { continue };
            while node.steps.write().unwrap() || node.steps.read().unwrap() {}
            if let Some(index) = node.log.sync() {
                node.cluster.group(GROUP).unwrap().push(GroupInput::LogSynced(index));
            }
            node.task.round(self.now_ms);
            let mut inputs = Vec::new();
            node.client_mailbox.take(&mut inputs);
            for input in inputs {
                match input {
                    QueueClientInput::Responses(answers) => self.add_answers(number, answers),
                    QueueClientInput::Leader(leader, term) => {
                        self.leader_announced(number, leader, term);
                    }
                    QueueClientInput::Link(..) | QueueClientInput::LinkHasCapacity => {}
                }
            }
        }
        let messages: Vec<_> = self.wire.lock().unwrap().drain(..).collect();
        for (from, to, message) in messages {
            if !self.cut_links.contains(&(from, to)) && !self.cut_links.contains(&(to, from)) {
                self.deliver(from, to, message);
            }
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Raft(_, messages) => self.send_input(to, GroupInput::Raft(from, messages)),
            PeerMessage::Requests(batch) => self.send_input(to, GroupInput::Requests(batch)),
            PeerMessage::Snapshot(piece) => {
                self.snapshot_pieces += 1;
                self.send_input(to, GroupInput::Snapshot(from, piece));
            }
            PeerMessage::Responses(answers) => self.add_answers(to, answers),
            PeerMessage::Leadership(leaders) => {
                for (_, term) in leaders {
                    self.leader_announced(to, Some(from), term);
                }
            }
            _ => {}
        }
    }

    /// Handles the announcement of a leader: the node's session registers without consumers.
    fn leader_announced(&mut self, node: NodeId, leader: Option<NodeId>, term: u64) {
        self.known_leaders.insert(node, (leader, term));
        if let Some(leader) = leader
            && !self.nodes_without_hello.contains(&node)
        {
            Session::new(node).send(self, leader, 1, Vec::new());
        }
    }

    fn add_answers(&mut self, node: NodeId, answers: ResponseBatch) {
        self.answers.entry(node).or_default().extend(answers.responses);
    }

    /// Advances the clock in steps of 10 ms.
    pub(super) fn advance(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while self.now_ms < until_ms {
            self.now_ms += 10;
            self.run_until_idle();
        }
    }

    /// Waits until a node leads that is not in `excluded`.
    pub(super) fn leader_except(&mut self, excluded: &[NodeId]) -> NodeId {
        for _ in 0..500 {
            let is_leader = |node: &TestNode| matches!(node.task.stage, super::super::Stage::Leader(_));
            let mut leaders =
                self.nodes.iter().filter(|(_, node)| is_leader(node)).map(|(number, _)| *number);
            if let Some(leader) = leaders.rfind(|number| !excluded.contains(number)) {
                return leader;
            }
            self.advance(10);
        }
        panic!("no node leads");
    }

    pub(super) fn leader(&mut self) -> NodeId {
        self.leader_except(&[])
    }

    /// Checks that all nodes have identical queues, and returns their digests.
    pub(super) fn digests(&self) -> BTreeMap<QueueId, Digest> {
        let mut all = self.nodes.iter().map(|(number, node)| {
            let read = |id, first| read_chunk(&node.store, id, first).unwrap();
            let digests = node.task.digests(&read).expect("the queues are not loaded");
            let digests: BTreeMap<_, _> =
                digests.into_iter().map(|(id, digest)| (id, digest.expect("a chunk is missing"))).collect();
            (*number, digests)
        });
        let (first, digests) = all.next().unwrap();
        for (number, others) in all {
            assert_eq!(digests, others, "nodes {first} and {number} differ");
        }
        digests
    }

    pub(super) fn status(&self, node: NodeId) -> GroupStatus {
        self.nodes[&node].task.status()
    }

    /// Returns the contents of a node's disk.
    pub(super) fn store(&self, node: NodeId) -> Arc<ColdStore> {
        Arc::new(ColdStore::in_memory(Arc::clone(&self.disks[&node].files), Path::new("")).unwrap())
    }

    /// Returns the number of the group's records in a node's log.
    pub(super) fn log_records(&self, node: NodeId) -> usize {
        self.nodes[&node].log.0.lock().unwrap().synced.len()
    }

    /// Returns the first and the last index in a node's log.
    pub(super) fn log_bounds(&self, node: NodeId) -> (u64, u64) {
        let records = self.nodes[&node].log.0.lock().unwrap();
        (records.synced.first().unwrap().index, records.synced.last().unwrap().index)
    }

    /// Makes a checkpoint on a node and releases its log.
    pub(super) fn checkpoint(&mut self, number: NodeId) {
        let (reply, mut done) = tokio::sync::oneshot::channel();
        self.send_input(number, GroupInput::Checkpoint(reply));
        // A leader may first have to commit two entries, and each takes two steps of the clock here.
        self.advance(40);
        done.try_recv().unwrap();
        self.nodes[&number].store.flush().unwrap();
        let (reply, mut done) = tokio::sync::oneshot::channel();
        self.send_input(number, GroupInput::Flushed(reply));
        self.advance(20);
        let index = done.try_recv().unwrap();
        self.nodes[&number].log.release(index);
    }
}

/// Session of a node's clients with the group.
pub(super) struct Session {
    pub(super) node: NodeId,
    pub(super) id: u64,
    pub(super) attempt: u64,
    pub(super) next: u64,
    pub(super) sent: Vec<(u64, ForwardedRequest)>,
    /// Whether a client waits for the next requests.
    pub(super) is_awaited: bool,
}

impl Session {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, id: u64::from(node) << 48 | 1, attempt: 1, next: 1, sent: Vec::new(), is_awaited: false }
    }

    /// Sends a request and returns its number.
    pub(super) fn request(
        &mut self,
        cluster: &TestCluster,
        leader: NodeId,
        queue: QueueId,
        operation: QueueRequest,
    ) -> u64 {
        let (number, request) = (self.next, ForwardedRequest { queue, operation });
        self.next += 1;
        self.sent.push((number, request.clone()));
        self.send(cluster, leader, number, vec![request]);
        number
    }

    fn send(
        &self,
        cluster: &TestCluster,
        leader: NodeId,
        first_number: u64,
        requests: Vec<ForwardedRequest>,
    ) {
        let batch = RequestBatch {
            session: self.id,
            from: self.node,
            home: QueueHome::Group(GROUP),
            attempt: self.attempt,
            completed_below: self.sent.first().map_or(self.next, |(number, _)| *number),
            metadata_index: cluster.metadata_index,
            first_number,
            requests,
            recovered_below: 0,
            // The consumers of these tests begin in the first attempt.
            holds_since: Some(1),
            is_awaited: self.is_awaited,
        };
        cluster.send_input(leader, GroupInput::Requests(batch));
    }

    /// Removes completed requests from `sent`.
    pub(super) fn process_answers(&mut self, cluster: &TestCluster) {
        for answer in cluster.answers.get(&self.node).into_iter().flatten() {
            if let Response::Done(first, last) | Response::PublishesDone(first, last) = answer {
                self.sent.retain(|(number, _)| !(*first..=*last).contains(number));
            }
        }
    }

    /// Resends all incomplete requests to a new leader.
    pub(super) fn resend(&mut self, cluster: &TestCluster, leader: NodeId) {
        self.attempt += 1;
        let Some((first, _)) = self.sent.first() else { return };
        let requests = self.sent.iter().map(|(_, request)| request.clone()).collect();
        self.send(cluster, leader, *first, requests);
    }
}

/// Returns a queue declaration with these arguments.
pub(super) fn declare(name: &str, arguments: &[(&str, &str)]) -> Command {
    let mut command = Command::declare_queue("/", name, true);
    let Command::DeclareQueue { arguments: table, .. } = &mut command else { unreachable!() };
    for (key, value) in arguments.iter().chain([&("x-queue-type", "quorum")]) {
        table.insert((*key).into(), AMQPValue::LongString((*value).into()));
    }
    command
}

/// Returns a publish request with these bodies.
pub(super) fn publish(bodies: &[&str]) -> QueueRequest {
    let mut records = Vec::new();
    for body in bodies {
        let message =
            Message { routing_key: b"q", header: &[0; 14], body: body.as_bytes(), ..Message::default() };
        message.encode(&mut records);
    }
    QueueRequest::publish(Batch::parse(Bytes::from(records)).unwrap(), Source::Publisher)
}

pub(super) fn consume(id: u64, is_recovered: bool) -> QueueRequest {
    let (no_ack, exclusive, prefetch, priority, window_bytes) = (false, false, 0, 0, 1 << 40);
    QueueRequest::Consume(Box::new(ConsumerSpec {
        id,
        no_ack,
        exclusive,
        prefetch,
        priority,
        window_bytes,
        is_remote: true,
        is_recovered,
        ..ConsumerSpec::default()
    }))
}

pub(super) fn settle(consumer: u64, kind: Settlement, ranges: &[(u64, u64)]) -> QueueRequest {
    QueueRequest::Settle { consumer, kind, ranges: ranges.to_vec() }
}

/// Returns sequence number, body and redelivered flag of all deliveries.
pub(super) fn delivered(answers: &[Response]) -> Vec<(u64, String, bool)> {
    let mut all = Vec::new();
    for answer in answers {
        let Response::Deliver(delivery) = answer else { continue };
        for entry in &delivery.entries {
            let (message, _) = warren_broker::batch::read(&delivery.data[entry.offset as usize..]).unwrap();
            let body = String::from_utf8(message.body.to_vec()).unwrap();
            all.push((entry.seq, body, entry.redelivered));
        }
    }
    all
}
