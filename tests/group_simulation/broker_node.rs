//! A node with everything that serves replicated queues: queue clients, groups with their shards, the log and
//! the cold store. All nodes start with the same queues.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use amq_protocol::types::{AMQPValue, FieldTable};
use tokio::sync::oneshot;

use super::clients::Broker;
use super::clients::message_of;
use super::cluster::{Host, NodeProcess};
use super::history::{MessageId, Position};
use super::publisher::KEYED_ARGUMENTS;
use super::random::Random;
use crate::broker::ids::{GroupId, Home, MailboxLayout, NodeId, QueueId};
use crate::broker::policy::{PolicyScope, PolicySpec};
use crate::broker::queue::{ConsumerId, Digest};
use crate::broker::topology::{Command, QueueEntry, Topology};
use crate::config::Config;
use crate::node::cluster::dispatch::Dispatcher;
use crate::node::cluster::groups::row::{GroupRow, STATE_ROW};
use crate::node::cluster::groups::{GroupTask, GroupTaskParams};
use crate::node::cluster::handle::{Cluster, Peers};
use crate::node::cluster::inputs::{GroupControl, GroupInput, QueueClientInput};
use crate::node::cluster::members::{ClusterMembers, MemberNode};
use crate::node::cluster::peer::{LinkState, PeerMessage};
use crate::node::cluster::queue_client::QueueClient;
use crate::node::cluster::queue_requests::{QueueHome, Response};
use crate::node::cluster::queue_server::remote_sessions::AUTO_ACKED_DELIVERIES;
use crate::node::cluster::transport::PeerHandler;
use crate::node::queues::cold::{CheckpointLink, ColdThreads, SteppedColdThreads};
use crate::node::queues::recover::{RecoveredGroup, recover_queue_group};
use crate::node::shared::Shared;
use crate::replication::{
    GroupOptions, Members as GroupMembers, PersistentState, PersistentStateBuilder, shard_of,
};
use crate::storage::log::simulated::SteppedWriter;
use crate::storage::{ColdBatch, ColdStore, Log, LogHandle, LogOptions, LogPosition, StorageError};

/// Exclusive upper bound of node IDs.
pub(super) const NODES_MAX: NodeId = 10;

/// Optional features of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueKind {
    pub(super) max_priority: Option<u8>,
    /// Expired messages are dead-lettered to the first queue.
    pub(super) ttl_ms: Option<u32>,
    /// With message groups, tenants and producer sequences.
    pub(super) is_keyed: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) groups: GroupId,
    /// Initial members of the groups.
    pub(super) voters: Vec<NodeId>,
    /// Whether nodes join and leave during the run.
    pub(super) changes_members: bool,
    pub(super) has_synchronized_clocks: bool,
    pub(super) queues: Vec<QueueKind>,
    pub(super) memory_bytes: u64,
    pub(super) lag_bytes_max: u64,
    pub(super) bug: InjectedBug,
}

/// Bugs that the simulation must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum InjectedBug {
    #[default]
    None,
    /// Disks report a sync that did not happen.
    SkippedSync,
    /// New leaders do not know which requests of a session were already applied.
    ForgottenSessions,
    /// Leaders send responses before the entries are committed.
    UncommittedResponses,
}

/// An event that the checker needs to know.
#[derive(Clone, Debug)]
pub(super) enum NodeEvent {
    BecameLeader(GroupId, u64),
    /// A message was sent to a consumer: group, term of its leader, consumer, sequence number.
    Emitted(GroupId, u64, ConsumerId, u64),
    /// A message was delivered to a consumer with automatic acknowledgement.
    AutoAcked(MessageId),
    /// Text for the trace.
    Trace(String),
}

/// A peer accepts no more requests when this number of messages is queued for sending.
const OUTBOX_MAX: usize = 8;

/// Outgoing messages of a node, and the nodes it is connected to.
#[derive(Debug, Default)]
pub(super) struct Links {
    sent: Mutex<Vec<(NodeId, PeerMessage)>>,
    up: Mutex<BTreeSet<NodeId>>,
}

impl Links {
    pub(super) fn set(&self, to: NodeId, state: LinkState) {
        let mut up = lock(&self.up);
        if state == LinkState::Up {
            up.insert(to)
        } else {
            up.remove(&to)
        };
    }

    pub(super) fn take_sent(&self) -> Vec<(NodeId, PeerMessage)> {
        std::mem::take(&mut lock(&self.sent))
    }
}

impl Peers for Links {
    fn send(&self, to: NodeId, message: PeerMessage) {
        lock(&self.sent).push((to, message));
    }

    fn has_capacity(&self, _: NodeId) -> bool {
        lock(&self.sent).len() < OUTBOX_MAX
    }

    fn is_up(&self, node: NodeId) -> bool {
        lock(&self.up).contains(&node)
    }
}

pub(super) struct BrokerNode {
    pub(super) events: Vec<NodeEvent>,
    pub(super) groups: Vec<GroupTask>,
    node: NodeId,
    shared: Arc<Shared>,
    cluster: Arc<Cluster>,
    dispatch: Dispatcher,
    links: Arc<Links>,
    queue_clients: Vec<QueueClient>,
    terms: BTreeMap<GroupId, u64>,
    log: LogHandle,
    log_writer: SteppedWriter,
    store: Arc<ColdStore>,
    cold: SteppedColdThreads,
    threads: ColdThreads,
    checkpoint: Option<Checkpoint>,
    failure: Arc<Mutex<Option<String>>>,
}

/// Steps of a checkpoint of all groups.
enum Checkpoint {
    Collecting(Vec<oneshot::Receiver<u64>>),
    Flushing(Pin<Box<dyn Future<Output = bool>>>),
    Releasing(Vec<(GroupId, oneshot::Receiver<u64>)>),
}

impl NodeProcess for BrokerNode {
    type Message = PeerMessage;
    type Setup = Setup;

    fn start(setup: &Setup, host: &Host) -> Result<Self, StorageError> {
        let node = host.node;
        let layout = MailboxLayout { node, shards: 1, groups: setup.groups };
        let links: Arc<Links> = Arc::default();
        let peers = Arc::clone(&links);
        let nodes = (1..NODES_MAX).filter(|other| *other != node);
        let cluster = Arc::new(Cluster::new(layout, peers, nodes, 1 << 20));
        cluster.set_metadata_index(1);
        cluster.set_up_to_date_until_ms(u64::MAX);
        if setup.changes_members {
            // Leaders notify former members of a group, so the node must know its peers.
            let nodes = (1..NODES_MAX).map(|node| (node, MemberNode::default())).collect();
            cluster.set_members(ClusterMembers { nodes, ..ClusterMembers::default() });
        }
        let mut config = Config::load(None).unwrap();
        config.memory.messages_bytes = setup.memory_bytes;
        let (topology, queues) = declare_queues(layout, &setup.queues);
        let clock = host.clock.of_node();
        let shared = Arc::new(Shared::new(config, clock, topology, layout, Some(Arc::clone(&cluster))));
        shared.use_ids_of_run(node, host.run);
        let store = Arc::new(ColdStore::in_memory(Arc::clone(&host.cold_files), &host.dir.join("cold"))?);
        let (threads, cold) = SteppedColdThreads::new(Arc::clone(&store));
        let (stored, log, log_writer) = open_log(setup, host, &store, &cluster)?;
        let failure: Arc<Mutex<Option<String>>> = Arc::default();
        let mut groups = Vec::new();
        for (number, (stored, metadata_index)) in stored {
            let failure = Arc::clone(&failure);
            let of_group = |entry: &&Arc<QueueEntry>| entry.home == Home::Group(number);
            let start = GroupTaskParams {
                shared: Arc::clone(&shared),
                cluster: Arc::clone(&cluster),
                options: options(setup, host, number),
                stored,
                log: Arc::new(log.clone()),
                cold: threads.link(Arc::clone(&shared.shards[0])),
                queues: queues.iter().filter(of_group).cloned().collect(),
                metadata_index,
                on_failure: Box::new(move |error| {
                    lock(&failure).get_or_insert(error.to_string());
                }),
            };
            let mut group = GroupTask::new(start, shared.clock.now_ms())?;
            group.faults.forgets_sessions = setup.bug == InjectedBug::ForgottenSessions;
            group.faults.responds_early = setup.bug == InjectedBug::UncommittedResponses;
            groups.push(group);
        }
        let dispatch = Dispatcher::default();
        dispatch.set_tasks(&shared);
        let queue_clients =
            (1..=setup.groups).filter_map(|group| QueueClient::new(&shared, QueueHome::Group(group)));
        Ok(Self {
            events: Vec::new(),
            groups,
            node,
            queue_clients: queue_clients.collect(),
            shared,
            cluster,
            dispatch,
            links,
            terms: BTreeMap::new(),
            log,
            log_writer,
            store,
            cold,
            threads,
            checkpoint: None,
            failure,
        })
    }

    fn has_synchronized_clocks(setup: &Setup) -> bool {
        setup.has_synchronized_clocks
    }

    fn is_datagram(message: &PeerMessage) -> bool {
        matches!(message, PeerMessage::Raft(..))
    }

    fn deliver(&mut self, from: NodeId, message: PeerMessage) {
        self.dispatch.message(from, message);
    }

    fn on_link_change(&mut self, to: NodeId, state: LinkState) {
        self.links.set(to, state);
        self.dispatch.link(to, state);
    }

    fn round(&mut self, now_ms: u64, out: &mut Vec<(NodeId, PeerMessage)>) {
        self.queue_clients.iter_mut().for_each(|client| client.round(now_ms * 1000));
        self.trace_requests();
        self.groups.iter_mut().for_each(|group| group.round(now_ms));
        self.collect_events();
        self.queue_clients.iter_mut().for_each(|client| client.round(now_ms * 1000));
        self.advance_checkpoint();
        out.append(&mut self.links.take_sent());
    }

    fn next_due_ms(&mut self, now_ms: u64) -> Option<u64> {
        let groups = self.groups.iter_mut().filter_map(|group| group.next_due_ms(now_ms));
        let queue_clients = self.queue_clients.iter().filter_map(QueueClient::next_due_ms);
        // Requests that the queue clients have just sent.
        let has_input = self.cluster.groups.iter().any(|group| !group.is_empty());
        groups.chain(queue_clients).chain(has_input.then_some(now_ms)).min()
    }

    fn write_log(&mut self) -> Result<bool, StorageError> {
        self.check()?;
        self.log_writer.write()
    }

    fn sync_log(&mut self) -> Result<(), StorageError> {
        self.check()?;
        self.log_writer.sync().map(drop)
    }

    fn run_cold_store(&mut self, random: &mut Random) -> Result<bool, StorageError> {
        self.check()?;
        let mut has_done = false;
        for _ in 0..1 + random.below(8) {
            has_done |= self.cold.write()?;
            has_done |= self.cold.read()?;
        }
        Ok(has_done)
    }

    fn set_disk_stalled(&mut self, is_stalled: bool) {
        for group in &self.cluster.groups {
            group.push(GroupInput::Control(GroupControl::DiskStalled(is_stalled)));
        }
    }
}

impl Broker for BrokerNode {
    fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    fn is_settled(&self, position: Position) -> bool {
        self.queue_clients.iter().all(|client| client.is_settled(position.0, position.1))
    }
}

impl BrokerNode {
    pub(super) fn control(&self, group: GroupId, control: GroupControl) {
        if let Some(mailbox) = self.cluster.group(group) {
            mailbox.push(GroupInput::Control(control));
        }
    }

    /// Starts a checkpoint unless one is in progress.
    pub(super) fn begin_checkpoint(&mut self) {
        if self.checkpoint.is_none() {
            let pending = self.cluster.groups.iter().map(|group| {
                let (reply, answer) = oneshot::channel();
                group.push(GroupInput::Checkpoint(reply));
                answer
            });
            self.checkpoint = Some(Checkpoint::Collecting(pending.collect()));
        }
    }

    fn advance_checkpoint(&mut self) {
        let next = match self.checkpoint.take() {
            None => None,
            Some(Checkpoint::Collecting(mut pending)) => {
                pending.retain_mut(|answer| answer.try_recv().is_err());
                Some(if pending.is_empty() { self.flush() } else { Checkpoint::Collecting(pending) })
            }
            Some(Checkpoint::Flushing(mut flush)) => {
                match flush.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(true) => Some(self.notify_flushed()),
                    Poll::Ready(false) => None,
                    Poll::Pending => Some(Checkpoint::Flushing(flush)),
                }
            }
            Some(Checkpoint::Releasing(mut pending)) => {
                pending.retain_mut(|(group, answer)| {
                    let index = answer.try_recv();
                    if let Ok(index) = index {
                        self.log.release(&[LogPosition { shard: shard_of(*group), index }]);
                    }
                    index.is_err()
                });
                (!pending.is_empty()).then_some(Checkpoint::Releasing(pending))
            }
        };
        self.checkpoint = next;
    }

    fn flush(&self) -> Checkpoint {
        let link: CheckpointLink = self.threads.checkpoints();
        let mut flush: Pin<Box<dyn Future<Output = bool>>> =
            Box::pin(async move { link.flush(Vec::new()).await });
        // The first poll sends the request.
        let _ = flush.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        Checkpoint::Flushing(flush)
    }

    fn notify_flushed(&self) -> Checkpoint {
        let pending = (1..).zip(&self.cluster.groups).map(|(number, group)| {
            let (reply, answer) = oneshot::channel();
            group.push(GroupInput::Flushed(reply));
            (number, answer)
        });
        Checkpoint::Releasing(pending.collect())
    }

    /// Records deliveries: those to queue clients of this node, and those that will be sent to other nodes.
    fn collect_events(&mut self) {
        for delivery in AUTO_ACKED_DELIVERIES.take() {
            let starts = delivery.entries.iter().filter_map(|entry| usize::try_from(entry.offset).ok());
            let records = starts.filter_map(|at| delivery.data.get(at..));
            self.events.extend(records.filter_map(|record| message_of(record).0).map(NodeEvent::AutoAcked));
        }
        for (home, mailbox) in &self.cluster.queue_clients {
            let QueueHome::Group(group) = home else { continue };
            let mut inputs = Vec::new();
            mailbox.take(&mut inputs);
            for input in inputs {
                match &input {
                    QueueClientInput::Leader(Some(node), term) if *node == self.node => {
                        self.terms.insert(*group, *term);
                        self.events.push(NodeEvent::BecameLeader(*group, *term));
                    }
                    // Sent by this node: responses of other nodes were handled before.
                    QueueClientInput::Responses(responses) => {
                        let term = self.terms.get(group).copied().unwrap_or(0);
                        self.events.extend(emitted_messages(*group, term, &responses.responses));
                        if super::is_traced() {
                            self.events
                                .push(NodeEvent::Trace(format!("{0} -> {0}: {1:?}", self.node, responses)));
                        }
                    }
                    QueueClientInput::Leader(..) | QueueClientInput::Link(..) | QueueClientInput::MaySend => {
                    }
                }
                mailbox.push(input);
            }
        }
        for (_, message) in lock(&self.links.sent).iter() {
            if let PeerMessage::Responses(responses) = message
                && let QueueHome::Group(group) = responses.home
            {
                let term = self.terms.get(&group).copied().unwrap_or(0);
                self.events.extend(emitted_messages(group, term, &responses.responses));
            }
        }
    }

    fn trace_requests(&mut self) {
        if !super::is_traced() {
            return;
        }
        for group in &self.cluster.groups {
            let mut inputs = Vec::new();
            group.take(&mut inputs);
            for input in inputs {
                if let GroupInput::Requests(batch) = &input
                    && batch.from == self.node
                {
                    self.events.push(NodeEvent::Trace(format!("{0} -> {0}: {1:?}", self.node, batch)));
                }
                group.push(input);
            }
        }
    }

    pub(super) fn members(&self, group: GroupId) -> GroupMembers {
        self.groups[usize::from(group) - 1].members()
    }

    /// Returns whether the members of a group are about to change. Unread input may contain such a change,
    /// for instance while the process is paused.
    pub(super) fn is_changing(&self, group: GroupId) -> bool {
        let has_input = self.cluster.group(group).is_some_and(|mailbox| !mailbox.is_empty());
        has_input || self.groups[usize::from(group) - 1].is_changing()
    }

    pub(super) fn is_leader(&self, group: GroupId) -> bool {
        self.groups[usize::from(group) - 1].is_leader()
    }

    /// Returns the last applied and the last committed index of a group, and whether this node is a follower
    /// with data.
    pub(super) fn progress(&self, group: GroupId) -> (u64, u64, bool) {
        let task = &self.groups[usize::from(group) - 1];
        let status = task.status();
        (status.applied_index, status.commit_index, !task.is_leader() && status.applied_index > 0)
    }

    /// Returns the content of a group's queues and the applied index. `None` on the leader and while there is
    /// unread input.
    pub(super) fn digests(&self, group: GroupId) -> Option<(u64, BTreeMap<QueueId, Digest>)> {
        let task = &self.groups[usize::from(group) - 1];
        if task.is_leader() || self.cluster.group(group).is_some_and(|mailbox| !mailbox.is_empty()) {
            return None;
        }
        let applied = task.status().applied_index;
        let digests = task.digests(&|queue, first| self.store.get_chunk(queue.0, first).unwrap())?;
        let all: Option<BTreeMap<_, _>> =
            digests.into_iter().map(|(id, digest)| Some((id, digest?))).collect();
        Some((applied, all?))
    }

    fn check(&self) -> Result<(), StorageError> {
        let failure = lock(&self.failure).clone();
        failure.map_or(Ok(()), |reason| Err(StorageError::Cold { action: "continue", reason }))
    }
}

fn emitted_messages(
    group: GroupId,
    term: u64,
    responses: &[Response],
) -> impl Iterator<Item = NodeEvent> + '_ {
    let deliveries = responses.iter().filter_map(|answer| match answer {
        Response::Deliver(delivery) => Some(delivery),
        _ => None,
    });
    deliveries.flat_map(move |delivery| {
        delivery
            .entries
            .iter()
            .map(move |entry| NodeEvent::Emitted(group, term, delivery.consumer, entry.seq))
    })
}

fn options(setup: &Setup, host: &Host, group: GroupId) -> GroupOptions {
    GroupOptions {
        lag_bytes_max: setup.lag_bytes_max,
        memory_bytes_max: 64 << 10,
        ..GroupOptions::new(group, host.node, host.seed ^ host.run)
    }
}

/// Declares the queues `q1`, `q2` and so on, all of them replicated.
pub(super) fn declare_queues(
    layout: MailboxLayout,
    queues: &[QueueKind],
) -> (Topology, Vec<Arc<QueueEntry>>) {
    let mut topology = Topology::new(layout);
    topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
    let mut definition = FieldTable::default();
    definition.insert("ha-mode".into(), AMQPValue::LongString("all".into()));
    let spec = PolicySpec { pattern: "^q".to_owned(), definition, ..PolicySpec::default() };
    let (vhost, name) = ("/".to_owned(), "all".to_owned());
    topology.apply(Command::SetPolicy { vhost, scope: PolicyScope::User, name, spec }).unwrap();
    let mut entries = Vec::new();
    for (number, kind) in (1..).zip(queues) {
        let mut arguments = FieldTable::default();
        // Quorum queues do not support `x-max-priority`, so the policy replicates these.
        if kind.max_priority.is_none() {
            arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        }
        if let Some(max_priority) = kind.max_priority {
            arguments.insert("x-max-priority".into(), AMQPValue::LongInt(max_priority.into()));
        }
        for (name, value) in KEYED_ARGUMENTS.into_iter().filter(|_| kind.is_keyed) {
            arguments.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        if let Some(ttl_ms) = kind.ttl_ms {
            arguments.insert("x-message-ttl".into(), AMQPValue::LongUInt(ttl_ms));
            arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("".into()));
            arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString("q1".into()));
        }
        let outcome = topology.apply(Command::DeclareQueue {
            vhost: "/".to_owned(),
            name: format!("q{number}"),
            generated: false,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments,
            owner: 1,
        });
        entries.extend(outcome.unwrap().queue);
    }
    (topology, entries)
}

type RecoveredGroups = BTreeMap<GroupId, (PersistentState, u64)>;

/// Replays the log and opens it for writing.
fn open_log(
    setup: &Setup,
    host: &Host,
    store: &ColdStore,
    cluster: &Arc<Cluster>,
) -> Result<(RecoveredGroups, LogHandle, SteppedWriter), StorageError> {
    let mut builders: BTreeMap<u16, _> = (1..=setup.groups)
        .map(|group| (shard_of(group), (group, PersistentStateBuilder::new(group))))
        .collect();
    let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() };
    let writer = Log::recover(
        &host.dir.join("log"),
        &options,
        &mut |entry| builders.get_mut(&entry.shard).map_or(Ok(()), |(_, builder)| builder.add(&entry)),
        false,
    )?;
    if setup.bug == InjectedBug::SkippedSync {
        host.disk.ignore_syncs();
    }
    let cluster = Arc::clone(cluster);
    let on_synced = move |synced: &[LogPosition]| {
        for LogPosition { shard, index } in synced {
            if let Some(group) = cluster.group(shard - shard_of(0)) {
                group.push(GroupInput::LogSynced(*index));
            }
        }
    };
    let (log, log_writer) = writer.start_stepped(Box::new(on_synced), &host.disk);
    let mut found = RecoveredGroups::new();
    for (group, builder) in builders.into_values() {
        let RecoveredGroup { mut stored, metadata_index } = recover_queue_group(store, group, builder)?;
        if stored.is_empty() && metadata_index == 0 && setup.voters.contains(&host.node) {
            let mut row = ColdBatch::new();
            row.put_group(group, STATE_ROW, &GroupRow { applied: 1, ..GroupRow::default() }.encode());
            store.write(row)?;
            store.flush()?;
            stored = PersistentState::bootstrap(&setup.voters);
        }
        found.insert(group, (stored, metadata_index));
    }
    Ok((found, log, log_writer))
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
