//! Metadata groups of several simulated nodes in one thread, with links, logs and cold stores in memory and a
//! manual clock. Shards are simulated by a set of queue IDs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex};

use amq_protocol::types::{AMQPValue, FieldTable};
use tokio::sync::oneshot;
use warren_broker::ids::{Home, METADATA_GROUP, MailboxLayout, NodeId, QueueId};
use warren_broker::topology::{Command, Row, Topology};
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::cluster::members::MemberNode;
use warren_node::base::inputs::{AppliedCommand, DeleteQueue, MetadataInput, ShardInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{DeleteCondition, DeleteError, QueueRequest, QueueResponse};
use warren_node::base::shared::{METADATA_SHARD, Shared};
use warren_node::queues::cold::{ColdThreads, SteppedColdThreads};
use warren_protocol::error::AmqpError;
use warren_replication::{GroupOptions, shard_of};
use warren_storage::ColdStore;
use warren_storage::log::ReadableLog;

use super::super::group::{MetadataGroup, MetadataGroupParams};
use super::disk::{Disk, rows_of, stored};
use crate::handle::{Cluster, Peers};
use crate::inputs::MetadataGroupInput;
use crate::inputs::{GroupControl, GroupInput};
use crate::metadata::replicated_state::MetadataState;
use crate::metadata_command::{MetadataCommand, MetadataReply};
use crate::peer::{LinkState, PeerMessage};

const GROUPS: u16 = 2;
const SHARDS: u16 = 2;
const NODES_MAX: NodeId = 6;
/// Number of rounds per clock step.
pub(super) const STEPS_PER_TICK: u32 = 6;

type Wire = Arc<Mutex<VecDeque<(NodeId, NodeId, PeerMessage)>>>;
type Jobs = Arc<Mutex<Vec<Box<dyn FnOnce() + Send>>>>;
type ConnectedPairs = Arc<Mutex<BTreeSet<(NodeId, NodeId)>>>;

#[derive(Debug)]
struct TestPeers {
    from: NodeId,
    wire: Wire,
    up: ConnectedPairs,
}

impl Peers for TestPeers {
    fn send(&self, to: NodeId, message: PeerMessage) {
        self.wire.lock().unwrap().push_back((self.from, to, message));
    }

    fn has_capacity(&self, _: NodeId) -> bool {
        true
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.up.lock().unwrap().contains(&(self.from, node))
    }
}

pub(super) struct MetadataNode {
    task: MetadataGroup,
    pub(super) shared: Arc<Shared>,
    pub(super) cluster: Arc<Cluster>,
    steps: SteppedColdThreads,
    _threads: ColdThreads,
    jobs: Jobs,
    /// Queues in the node's shards.
    pub(super) queues: BTreeSet<QueueId>,
    /// Queues in the node's groups.
    pub(super) group_queues: BTreeSet<QueueId>,
}

impl MetadataNode {
    /// Returns all metadata rows.
    pub(super) fn rows(&self) -> Vec<Row> {
        self.task.rows()
    }

    /// Runs the jobs that were started. Returns whether there were any.
    pub(super) fn run_jobs(&self) -> bool {
        let jobs = std::mem::take(&mut *self.jobs.lock().unwrap());
        let has_any = !jobs.is_empty();
        jobs.into_iter().for_each(|job| job());
        has_any
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.task.is_sole_voter()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.shared.topology().queue("/", name).is_some()
    }
}

/// Pending answer to a request.
pub(super) struct PendingResult<T>(oneshot::Receiver<Result<T, AmqpError>>);

impl<T> PendingResult<T> {
    pub(super) fn try_take(&mut self) -> Option<Result<T, AmqpError>> {
        self.0.try_recv().ok()
    }

    /// Registers a waker for the answer, which must not have arrived yet.
    pub(super) fn poll_with(&mut self, waker: &std::task::Waker) {
        let answer = std::pin::Pin::new(&mut self.0);
        assert!(answer.poll(&mut std::task::Context::from_waker(waker)).is_pending());
    }

    pub(super) fn ok(mut self) -> T {
        self.0.try_recv().expect("no answer yet").unwrap_or_else(|error| panic!("{error}"))
    }

    pub(super) fn error_text(mut self) -> String {
        self.0.try_recv().expect("no answer yet").err().expect("the request was accepted").to_string()
    }
}

pub(super) struct MetadataCluster {
    pub(super) nodes: BTreeMap<NodeId, MetadataNode>,
    pub(super) disks: BTreeMap<NodeId, Disk>,
    wire: Wire,
    up: ConnectedPairs,
    pub(super) now_ms: u64,
    /// Queues that are in use, so that their shards reject a conditional deletion.
    pub(super) in_use: BTreeSet<QueueId>,
    /// Queues whose shards do not answer.
    pub(super) unresponsive_queues: BTreeSet<QueueId>,
    pub(super) snapshot_pieces: usize,
    /// Node that receives no Raft messages for now.
    pub(super) delayed_node: Option<NodeId>,
    /// Node whose cold store writes nothing for now.
    pub(super) node_with_slow_store: Option<NodeId>,
    /// Nodes whose jobs do not end for now.
    pub(super) busy_nodes: BTreeSet<NodeId>,
    delayed_messages: Vec<(NodeId, NodeId, PeerMessage)>,
}

impl MetadataCluster {
    /// Creates a cluster with this number of nodes. All are voters.
    pub(super) fn with_nodes(nodes: NodeId) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            wire: Wire::default(),
            up: ConnectedPairs::default(),
            now_ms: 1_000_000,
            in_use: BTreeSet::new(),
            unresponsive_queues: BTreeSet::new(),
            snapshot_pieces: 0,
            delayed_node: None,
            node_with_slow_store: None,
            busy_nodes: BTreeSet::new(),
            delayed_messages: Vec::new(),
        };
        cluster.start(1);
        cluster.advance(100);
        (2..=nodes).for_each(|node| cluster.join(node));
        cluster
    }

    /// Adds a node and waits until it has the metadata.
    pub(super) fn join(&mut self, node: NodeId) {
        self.start_join(node);
        self.advance(3_000);
        assert!(self.nodes[&node].cluster.metadata_index() > 0, "the node has no metadata");
    }

    /// Adds a node and starts to make it a voter.
    pub(super) fn start_join(&mut self, node: NodeId) {
        let name = format!("node{node}");
        let added = MetadataCommand::AddMember {
            name,
            peer_address: String::new(),
            client_address: String::new(),
            placement: Default::default(),
            replaces: None,
        };
        let pending = self.propose(1, added);
        self.advance(200);
        assert_eq!(pending.ok().node, Some(node));
        self.start(node);
        let leader = self.leader();
        let voters: Vec<_> = self.nodes.keys().copied().collect();
        let (reply, _answer) = oneshot::channel();
        let change = self.nodes[&leader].task.raft.group.members().change_to(&voters, &[]);
        let control = GroupControl::SetMembers(change, reply);
        self.nodes[&leader].cluster.metadata.push(MetadataGroupInput::Control(control));
    }

    /// Starts a node from its disk.
    pub(super) fn start(&mut self, node: NodeId) {
        let disk = self.disks.entry(node).or_default();
        disk.run += 1;
        let disk = disk.clone();
        let layout = MailboxLayout { node, shards: SHARDS, groups: GROUPS };
        let (wire, up) = (Arc::clone(&self.wire), Arc::clone(&self.up));
        let peers = Arc::new(TestPeers { from: node, wire, up });
        let nodes = (1..NODES_MAX).filter(|other| *other != node);
        let cluster = Arc::new(Cluster::new(layout, peers, nodes, usize::MAX));
        let store = Arc::new(ColdStore::in_memory(Arc::clone(&disk.files), Path::new("")).unwrap());
        let (rows, index) = rows_of(&store, &disk.log);
        let mut state = MetadataState::restore(rows.iter()).unwrap();
        let is_new_cluster = node == 1 && state.members.nodes.is_empty();
        if is_new_cluster {
            state = MetadataState::create(
                9,
                GROUPS,
                MemberNode { name: "node1".to_owned(), ..MemberNode::default() },
            );
        }
        let mut topology = Topology::restore(layout, rows.into_iter()).unwrap();
        if is_new_cluster {
            topology.apply(Command::CreateVhost { name: "/".to_owned() }).unwrap();
        }
        let queues = topology.all_queues();
        let is_local = |home| home == Home::Node(node);
        let config = Config::load(None).unwrap();
        let shared = Shared::new(config, Clock::start(), topology, layout, Some(Arc::clone(&cluster.state)));
        shared.use_ids_of_run(node, disk.run);
        let shared = Arc::new(shared);
        let (threads, steps) = SteppedColdThreads::new(store);
        let jobs = Jobs::default();
        let started = Arc::clone(&jobs);
        let params = MetadataGroupParams {
            shared: Arc::clone(&shared),
            cluster: Arc::clone(&cluster),
            options: GroupOptions::new(METADATA_GROUP, node, 5),
            stored: stored(&disk.log, &state, is_new_cluster),
            log: Arc::clone(&disk.log) as Arc<dyn ReadableLog>,
            cold: threads.link(Arc::new(Mailbox::new(usize::MAX))),
            state,
            is_new_cluster,
            run: disk.run,
            index,
            spawn: Box::new(move |job| started.lock().unwrap().push(job)),
            on_failure: Box::new(|error| panic!("{error}")),
        };
        let task = MetadataGroup::new(params, self.now_ms).unwrap();
        let of = |is_own: bool| {
            let found = queues.iter().filter(|queue| is_local(queue.home) == is_own);
            found
                .filter(|queue| is_own || matches!(queue.home, Home::Group(_)))
                .map(|queue| queue.id)
                .collect()
        };
        let (local_queues, group_queues) = (of(true), of(false));
        let node_state = MetadataNode {
            task,
            shared,
            cluster,
            steps,
            _threads: threads,
            jobs,
            queues: local_queues,
            group_queues,
        };
        self.nodes.insert(node, node_state);
        self.others(node).into_iter().for_each(|other| self.link(node, other, LinkState::Up));
    }

    fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != node).collect()
    }

    /// Changes the link between two nodes.
    pub(super) fn link(&self, one: NodeId, other: NodeId, state: LinkState) {
        for (node, to) in [(one, other), (other, one)] {
            {
                let mut up = self.up.lock().unwrap();
                if state == LinkState::Up {
                    up.insert((node, to))
                } else {
                    up.remove(&(node, to))
                };
            }
            if let Some(node) = self.nodes.get(&node) {
                node.cluster.metadata.push(MetadataGroupInput::Link(to, state));
            }
        }
        let is_theirs = |from: NodeId, to: NodeId| [(one, other), (other, one)].contains(&(from, to));
        if state != LinkState::Up {
            self.wire.lock().unwrap().retain(|(from, to, _)| !is_theirs(*from, *to));
        }
    }

    /// Disconnects a node from all others.
    pub(super) fn cut(&self, node: NodeId, state: LinkState) {
        self.others(node).into_iter().for_each(|other| self.link(node, other, state));
    }

    /// Kills a node's process.
    pub(super) fn kill(&mut self, node: NodeId) {
        self.cut(node, LinkState::Dead);
        self.nodes.remove(&node);
        self.disks[&node].log.crash();
        self.disks[&node].files.crash(0);
    }

    pub(super) fn apply(&self, node: NodeId, command: Command) -> PendingResult<AppliedCommand> {
        let (reply, answer) = oneshot::channel();
        self.nodes[&node].shared.metadata.push(MetadataInput::Apply(Box::new(command), reply));
        PendingResult(answer)
    }

    pub(super) fn propose(&self, node: NodeId, command: MetadataCommand) -> PendingResult<MetadataReply> {
        let (reply, answer) = oneshot::channel();
        self.nodes[&node].cluster.metadata.push(MetadataGroupInput::Propose(Box::new(command), reply));
        PendingResult(answer)
    }

    pub(super) fn delete(
        &self,
        node: NodeId,
        name: &str,
        condition: DeleteCondition,
    ) -> PendingResult<(u64, AppliedCommand)> {
        let (vhost, name, connection) = ("/".to_owned(), name.to_owned(), 1);
        let request = DeleteQueue { vhost, name, connection, condition };
        let (reply, answer) = oneshot::channel();
        self.nodes[&node].shared.metadata.push(MetadataInput::DeleteQueue(request, reply));
        PendingResult(answer)
    }

    /// Declares a queue and returns its ID.
    pub(super) fn declare(&mut self, node: NodeId, command: Command) -> QueueId {
        let pending = self.apply(node, command);
        self.advance(300);
        pending.ok().outcome.queue.unwrap().id
    }

    pub(super) fn leader(&mut self) -> NodeId {
        self.leader_except(0)
    }

    /// Waits until a node other than `excluded` leads.
    pub(super) fn leader_except(&mut self, excluded: NodeId) -> NodeId {
        for _ in 0..500 {
            let is_leader = |(number, node): &(&NodeId, &MetadataNode)| {
                **number != excluded && node.task.leader() == Some(**number)
            };
            if let Some(leader) = self.nodes.iter().filter(is_leader).map(|(number, _)| *number).next_back() {
                return leader;
            }
            self.advance(10);
        }
        panic!("no node leads");
    }

    /// Returns when the node's task is due without inputs.
    pub(super) fn next_due_ms(&self, node: NodeId) -> Option<u64> {
        self.nodes[&node].task.next_due_ms()
    }

    pub(super) fn advance(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while self.now_ms < until_ms {
            self.now_ms += 10;
            (0..STEPS_PER_TICK).for_each(|_| self.step());
        }
    }

    pub(super) fn step(&mut self) {
        for number in self.nodes.keys().copied().collect::<Vec<_>>() {
            let Some(node) = self.nodes.get_mut(&number) else { continue };
            while self.node_with_slow_store != Some(number) && node.steps.write().unwrap() {}
            for (shard, index) in self.disks[&number].log.sync() {
                match shard {
                    METADATA_SHARD => node.shared.metadata.push(MetadataInput::LogSynced(index)),
                    _ => node.cluster.metadata.push(MetadataGroupInput::LogSynced(index)),
                }
            }
            node.task.round(self.now_ms);
            if !self.busy_nodes.contains(&number) && node.run_jobs() {
                node.task.round(self.now_ms);
            }
            self.process_shard_inputs(number);
        }
        let mut messages: Vec<_> = self.wire.lock().unwrap().drain(..).collect();
        let late = self.delayed_node;
        let is_late =
            |of: &mut (_, _, PeerMessage)| Some(of.1) == late && matches!(of.2, PeerMessage::Raft(..));
        self.delayed_messages.extend(messages.extract_if(.., is_late));
        if late.is_none() {
            messages.append(&mut self.delayed_messages);
        }
        for (from, to, message) in messages {
            let is_up = self.up.lock().unwrap().contains(&(from, to));
            if let Some(node) = self.nodes.get(&to).filter(|_| is_up) {
                self.snapshot_pieces += usize::from(matches!(message, PeerMessage::Snapshot(_)));
                node.cluster.metadata.push(MetadataGroupInput::Peer(from, message));
            }
        }
    }

    /// Processes the inputs of shards and groups. Inputs for shards of other nodes are delivered there.
    fn process_shard_inputs(&mut self, number: NodeId) {
        let shards = self.nodes[&number].shared.queues.all().to_vec();
        for (position, shard) in shards.iter().enumerate() {
            let mut inputs = Vec::new();
            shard.take(&mut inputs);
            for input in inputs {
                // Requests to a group are answered by the requesting node.
                let owner = position.checked_sub(usize::from(SHARDS + GROUPS));
                let owner = owner.and_then(|owner| NodeId::try_from(owner).ok()).unwrap_or(number);
                self.handle_shard_input(owner, input);
            }
        }
        let node = self.nodes.get_mut(&number).unwrap();
        for group in &node.cluster.groups {
            let mut inputs = Vec::new();
            group.take(&mut inputs);
            for input in inputs {
                let GroupInput::Topology { changed, deleted, .. } = input else { continue };
                node.group_queues.extend(changed.iter().map(|queue| queue.id));
                node.group_queues.retain(|id| !deleted.contains(id));
            }
        }
    }

    fn handle_shard_input(&mut self, owner: NodeId, input: ShardInput) {
        // There is no answer if the node is down.
        let Some(node) = self.nodes.get_mut(&owner) else { return };
        match input {
            ShardInput::Create(queue) => drop(node.queues.insert(queue.id)),
            ShardInput::Request(id, QueueRequest::Delete(_), _) if self.unresponsive_queues.contains(&id) => {
            }
            ShardInput::Request(id, QueueRequest::Delete(condition), reply) if condition.only_closes => {
                let is_used = condition.if_unused && self.in_use.contains(&id);
                let answer = if is_used { Err(DeleteError::InUse) } else { Ok(7) };
                reply.respond(QueueResponse::Delete(answer));
            }
            ShardInput::Request(id, QueueRequest::Delete(_), _) => drop(node.queues.remove(&id)),
            _ => {}
        }
    }

    /// Makes a checkpoint on a node and releases its log.
    pub(super) fn checkpoint(&mut self, number: NodeId) {
        let (reply, mut written) = oneshot::channel();
        self.nodes[&number].shared.metadata.push(MetadataInput::Checkpoint(reply));
        self.advance(30);
        let (index, mut batch) = (written.try_recv().unwrap(), warren_storage::ColdBatch::new());
        batch.put_applied(METADATA_SHARD, index);
        let store = ColdStore::in_memory(Arc::clone(&self.disks[&number].files), Path::new("")).unwrap();
        store.write(batch).unwrap();
        store.flush().unwrap();
        drop(store);
        let (reply, mut released) = oneshot::channel();
        self.nodes[&number].cluster.metadata.push(MetadataGroupInput::Flushed(reply));
        self.advance(30);
        self.disks[&number].log.release(METADATA_SHARD, index);
        self.disks[&number].log.release(shard_of(METADATA_GROUP), released.try_recv().unwrap());
    }

    /// Checks that all nodes have the same metadata, and that shards and groups have the declared queues.
    pub(super) fn check_equal(&self) {
        let mut all = self.nodes.iter();
        let (_, first) = all.next().unwrap();
        for (number, node) in all {
            assert_eq!(node.rows(), first.rows(), "node {number}");
        }
        for (number, node) in &self.nodes {
            let queues = node.shared.topology().all_queues();
            let local_queues =
                queues.iter().filter(|queue| queue.home == Home::Node(*number)).map(|queue| queue.id);
            assert_eq!(node.queues, local_queues.collect(), "shards of node {number}");
            let replicated = queues.iter().filter(|queue| matches!(queue.home, Home::Group(_)));
            assert_eq!(
                node.group_queues,
                replicated.map(|queue| queue.id).collect(),
                "groups of node {number}"
            );
        }
    }
}

/// Returns a queue declaration.
pub(super) fn queue(name: &str, durable: bool, quorum: bool) -> Command {
    let mut arguments = FieldTable::default();
    if quorum {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    }
    Command::DeclareQueue {
        vhost: "/".to_owned(),
        name: name.to_owned(),
        generated: false,
        passive: false,
        durable,
        exclusive: false,
        auto_delete: false,
        arguments,
        owner: 0,
        restored_below: 0,
        is_relaxed: false,
    }
}
