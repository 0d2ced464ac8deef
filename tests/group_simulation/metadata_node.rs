//! A node that only runs the metadata group. Clients declare queues and publish through it; all queues store
//! their messages at once.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use super::broker_node::{Links, NODES_MAX, lock};
use super::cluster::{Host, NodeProcess};
use super::random::Random;
use crate::broker::batch;
use crate::broker::ids::{METADATA_GROUP, MailboxLayout, NodeId, QueueId};
use crate::broker::rights::PermissionSpec;
use crate::broker::topology::{Command, Topology};
use crate::config::Config;
use crate::node::clients::auth::Identity;
use crate::node::clients::connection::internal_publisher::{PendingPublish, PublishOutcome};
use crate::node::cluster::dispatch::Dispatcher;
use crate::node::cluster::handle::Cluster;
use crate::node::cluster::inputs::GroupControl;
use crate::node::cluster::members::MemberNode;
use crate::node::cluster::peer::{LinkState, PeerMessage};
use crate::node::cluster::transport::PeerHandler;
use crate::node::inputs::{ClientInput, MetadataInput, ShardInput};
use crate::node::metadata::group::{MetadataGroup, MetadataGroupParams};
use crate::node::metadata::replicated_state::MetadataState;
use crate::node::queues::cold::{ColdThreads, SteppedColdThreads};
use crate::node::queues::recover::recover;
use crate::node::queues::requests::{QueueRequest, ReplyTo};
use crate::node::shared::{METADATA_SHARD, Shared};
use crate::protocol::inbound::Publish;
use crate::replication::{GroupOptions, PersistentState};
use crate::storage::log::simulated::SteppedWriter;
use crate::storage::{ColdStore, DirectoryLock, LogPosition, StorageError, open_directory};

/// The exchange to which all queues are bound.
pub(super) const EXCHANGE: &str = "amq.fanout";
const USER: &str = "ann";
/// Class, weight, body size and flags of a message without properties.
const HEADER: [u8; 14] = [0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0];

pub(super) struct Setup {
    pub(super) nodes: NodeId,
}

/// A message that a client has sent.
pub(super) struct SentMessage {
    pub(super) number: u64,
    /// The queue that must receive it; otherwise, all queues.
    pub(super) queue: Option<String>,
}

/// An event that the checker needs to know.
#[derive(Clone, Copy, Debug)]
pub(super) enum MetadataEvent {
    /// A queue has stored this message.
    Stored(u64, QueueId),
    /// The publisher of this message received its confirm, or learned that the message was rejected.
    Answered(u64, bool),
}

pub(super) struct MetadataNode {
    pub(super) shared: Arc<Shared>,
    pub(super) events: Vec<MetadataEvent>,
    /// Messages that clients have sent and that were not read yet.
    pub(super) received: Vec<SentMessage>,
    publishes: BTreeMap<u64, PendingPublish>,
    task: MetadataGroup,
    dispatch: Dispatcher,
    links: Arc<Links>,
    log_writer: SteppedWriter,
    cold: SteppedColdThreads,
    _threads: ColdThreads,
    _directory: DirectoryLock,
    failure: Arc<Mutex<Option<String>>>,
}

impl NodeProcess for MetadataNode {
    type Message = PeerMessage;
    type Setup = Setup;

    fn start(setup: &Setup, host: &Host) -> Result<Self, StorageError> {
        let layout = MailboxLayout { node: host.node, shards: 1, groups: 1 };
        let links: Arc<Links> = Arc::default();
        let nodes = (1..NODES_MAX).filter(|other| *other != host.node);
        let peers = Arc::clone(&links);
        let cluster = Arc::new(Cluster::new(layout, peers, nodes, 1 << 20));
        let mut config = Config::load(None).unwrap();
        config.storage.segment_bytes = 64 << 10;
        let directory = open_directory(&host.dir)?;
        let store = Arc::new(ColdStore::in_memory(Arc::clone(&host.cold_files), &host.dir.join("cold"))?);
        let clock = host.clock.of_node();
        let now_ms = clock.now_ms();
        let mut recovered = recover(&config, &directory, &store, layout, now_ms, None)?;
        let stored = recovered.groups.remove(&METADATA_GROUP).map(|group| group.stored);
        let stored = stored.filter(|stored| !stored.is_empty());
        let is_new_cluster = stored.is_none();
        let state = if is_new_cluster {
            create_user(&mut recovered.topology);
            initial_state(setup.nodes)
        } else {
            MetadataState::restore(recovered.cluster_rows.iter()).unwrap()
        };
        let shared = Shared::new(config, clock, recovered.topology, layout, Some(Arc::clone(&cluster)));
        shared.use_ids_of_run(host.node, host.run);
        let shared = Arc::new(shared);
        let metadata = Arc::clone(&shared);
        let on_synced = move |synced: &[LogPosition]| {
            for LogPosition { shard, index } in synced {
                metadata.metadata.push(match *shard {
                    METADATA_SHARD => MetadataInput::LogSynced(*index),
                    _ => MetadataInput::GroupLogSynced(*index),
                });
            }
        };
        let (log, log_writer) = recovered.log.start_stepped(Box::new(on_synced), &host.disk);
        let (threads, cold) = SteppedColdThreads::new(store);
        let failure: Arc<Mutex<Option<String>>> = Arc::default();
        let reported = Arc::clone(&failure);
        let voters: Vec<_> = (1..=setup.nodes).collect();
        let params = MetadataGroupParams {
            shared: Arc::clone(&shared),
            cluster,
            options: GroupOptions::new(METADATA_GROUP, host.node, host.seed ^ host.run),
            stored: stored.unwrap_or_else(|| PersistentState::bootstrap(&voters)),
            log: Arc::new(log),
            cold: threads.link(Arc::clone(&shared.shards[0])),
            state,
            is_new_cluster,
            run: host.run,
            index: recovered.indexes.get(&METADATA_SHARD).copied().unwrap_or(0),
            on_failure: Box::new(move |error| {
                lock(&reported).get_or_insert(error.to_string());
            }),
        };
        let task = MetadataGroup::new(params, now_ms)?;
        let dispatch = Dispatcher::default();
        dispatch.set_tasks(&shared);
        Ok(Self {
            shared,
            events: Vec::new(),
            received: Vec::new(),
            publishes: BTreeMap::new(),
            task,
            dispatch,
            links,
            log_writer,
            cold,
            _threads: threads,
            _directory: directory,
            failure,
        })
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
        // Clients and metadata have separate tasks, so either may run first.
        let is_first = |message: &SentMessage| message.number.is_multiple_of(2);
        let (first, last) = self.received.drain(..).partition::<Vec<_>, _>(is_first);
        first.iter().for_each(|message| self.publish(message));
        self.task.round(now_ms);
        last.iter().for_each(|message| self.publish(message));
        self.store_messages();
        self.collect_outcomes();
        out.append(&mut self.links.take_sent());
    }

    fn next_due_ms(&mut self, now_ms: u64) -> Option<u64> {
        let has_input = !self.shared.metadata.is_empty();
        let waits = (!self.publishes.is_empty()).then_some(now_ms + 20);
        [self.task.next_due_ms(), waits, has_input.then_some(now_ms)].into_iter().flatten().min()
    }

    fn write_log(&mut self) -> Result<bool, StorageError> {
        self.check()?;
        self.log_writer.write()
    }

    fn sync_log(&mut self) -> Result<(), StorageError> {
        self.check()?;
        self.log_writer.sync().map(drop)
    }

    fn run_cold_store(&mut self, _: &mut Random) -> Result<bool, StorageError> {
        self.check()?;
        self.cold.write()
    }

    fn set_disk_stalled(&mut self, is_stalled: bool) {
        self.shared.metadata.push(MetadataInput::Control(GroupControl::DiskStalled(is_stalled)));
    }
}

impl MetadataNode {
    fn publish(&mut self, SentMessage { number, queue }: &SentMessage) {
        let message = Publish {
            channel: 0,
            exchange: if queue.is_some() { b"" } else { EXCHANGE.as_bytes() },
            routing_key: queue.as_deref().unwrap_or_default().as_bytes(),
            mandatory: false,
            immediate: false,
            header: &HEADER,
            body: &number.to_be_bytes(),
        };
        let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        // Publishers are blocked without a majority.
        if let Ok(publish) = PendingPublish::start(&self.shared, peer, "/", &Identity::named(USER), &message)
        {
            self.publishes.insert(*number, publish);
        }
    }

    fn store_messages(&mut self) {
        let mut inputs = Vec::new();
        for mailbox in &self.shared.shards {
            mailbox.take(&mut inputs);
            for input in inputs.drain(..) {
                let ShardInput::Request(
                    queue,
                    QueueRequest::Publish { batch: publishes, .. },
                    ReplyTo::Publisher(client, confirm),
                ) = input
                else {
                    continue;
                };
                let message = batch::read(&publishes.records).unwrap().0;
                let number = u64::from_be_bytes(message.body.try_into().unwrap());
                self.events.push(MetadataEvent::Stored(number, queue));
                client.mailbox.push(ClientInput::Confirmed(confirm, true));
            }
        }
        for group in &self.shared.cluster.as_ref().unwrap().groups {
            group.take(&mut Vec::new());
        }
    }

    fn collect_outcomes(&mut self) {
        let Self { publishes, events, .. } = self;
        publishes.retain(|number, publish| {
            let outcome = publish.outcome().unwrap();
            let is_confirmed = outcome.map(|outcome| outcome != PublishOutcome::Rejected);
            events.extend(is_confirmed.map(|is_confirmed| MetadataEvent::Answered(*number, is_confirmed)));
            is_confirmed.is_none()
        });
    }

    fn check(&self) -> Result<(), StorageError> {
        let failure = lock(&self.failure).clone();
        failure.map_or(Ok(()), |reason| Err(StorageError::Cold { action: "continue", reason }))
    }
}

/// All nodes are members from the beginning.
fn initial_state(nodes: NodeId) -> MetadataState {
    let member = |node: NodeId| MemberNode { name: format!("node{node}"), ..MemberNode::default() };
    let mut state = MetadataState::create(7, 1, member(1));
    state.members.nodes = (1..=nodes).map(|node| (node, member(node))).collect();
    state.members.next_node = nodes + 1;
    state
}

fn create_user(topology: &mut Topology) {
    let [vhost, user, all] = ["/", USER, ".*"].map(str::to_owned);
    let spec = PermissionSpec { configure: all.clone(), write: all.clone(), read: all };
    for command in [
        Command::CreateVhost { name: vhost.clone() },
        Command::PutUser { name: user.clone(), password_hash: String::new(), tags: String::new() },
        Command::SetPermissions { user, vhost, spec },
    ] {
        topology.apply(command).unwrap();
    }
}
