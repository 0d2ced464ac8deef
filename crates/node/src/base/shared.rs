//! The handle that every task of a node has. It contains the base floor only, so it gives no access to logins, shovels,
//! message jobs or the tasks of a cluster.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use tokio::sync::{SetOnce, oneshot};
use warren_config::Config;
use warren_core::broker::batch::Batch;
use warren_core::broker::ids::{MailboxLayout, NodeId, RunNumber, TargetQueue, connection_id_base};
use warren_core::broker::queue::{ConsumerId, ConsumerSpec, GetReply, QueueCounts};
use warren_core::broker::topology::{self, QueueEntry, RouteQuery, Topology};
use warren_core::protocol::error::{AmqpError, precondition_failed};
use warren_core::protocol::reply_code::ReplyCode;
use warren_storage::FormatFile;

use super::clock::Clock;
use super::cluster::ClusterState;
use super::connections::Connections;
use super::containment::StoppedParts;
use super::current_topology::CurrentTopology;
use super::errors::stopped_error;
use super::events::Events;
use super::hold::Hold;
use super::inputs::{AppliedCommand, ClientInput, ClientLink, MetadataInput, ShardInput, TransactionInput};
use super::mailbox::Mailbox;
use crate::base::events::topology::PendingEvents;
use crate::base::metadata_sync::MetadataSync;
use crate::base::requests::{Goal, PendingResponse, PublishSource, QueueRequest, QueueResponse, ReplyTo};
use crate::base::resources::{Resources, disk_budget};
use crate::base::statistics::Statistics;

/// Shard number of the topology's records in the log. The shards with queues start at 1.
pub(crate) const METADATA_SHARD: u16 = 0;
/// Shard number of the transactions' records in the log.
pub(crate) const TRANSACTIONS_SHARD: u16 = u16::MAX;

#[derive(Debug)]
pub(crate) struct Shared {
    /// The configuration at startup.
    pub(crate) config: Config,
    /// The current configuration, for settings that can change without a restart
    /// ([`warren_config::ConfigChange::is_reloadable`]).
    pub(crate) live_config: ArcSwap<Config>,
    pub(crate) clock: Clock,
    /// Version of the data directory. Simulated nodes have none.
    pub(crate) format_file: OnceLock<Arc<FormatFile>>,
    pub(crate) current_topology: Arc<CurrentTopology>,
    /// `None` for a single node.
    pub(crate) cluster: Option<Arc<ClusterState>>,
    /// Mailboxes for queues: first those of the local shards, then those of remote groups and nodes
    /// ([`MailboxLayout`]).
    pub(crate) shards: Vec<Arc<Mailbox<ShardInput>>>,
    pub(crate) layout: MailboxLayout,

    pub(crate) metadata: Arc<Mailbox<MetadataInput>>,
    pub(crate) transactions: Arc<Mailbox<TransactionInput>>,
    pub(crate) metadata_sync: MetadataSync,
    pub(crate) connections: Connections,
    pub(crate) resources: Resources,
    pub(crate) events: Events,
    pub(crate) hold: Hold,
    /// Queues, groups and tasks that need an operator.
    pub(crate) stopped_parts: StoppedParts,
    pub(crate) statistics: Statistics,
    next_id: AtomicU64,
    /// Set when the shutdown begins.
    stopping: SetOnce<()>,
}

impl Shared {
    /// Creates a single node with a recovered topology.
    #[cfg(test)]
    #[must_use]
    pub(crate) fn single_node(config: Config, clock: Clock, topology: Topology, shards: u16) -> Self {
        Self::new(config, clock, topology, MailboxLayout::single_node(shards), None)
    }

    /// Creates the state with a recovered topology.
    #[must_use]
    pub(crate) fn new(
        config: Config,
        clock: Clock,
        topology: Topology,
        layout: MailboxLayout,
        cluster: Option<Arc<ClusterState>>,
    ) -> Self {
        let mailbox_bytes = config.limits.mailbox_bytes;
        // Consumer IDs are sent to other nodes, so they must be unique in the cluster.
        let id_base = if cluster.is_some() { connection_id_base(layout.node, 0) } else { 0 };
        let resources = Resources::new(&config);
        resources.storage.set_limits(&topology);
        Self {
            live_config: ArcSwap::from_pointee(config.clone()),
            connections: Connections::default(),
            resources,
            hold: Hold::default(),
            events: Events::default(),
            stopped_parts: StoppedParts::default(),
            config,
            format_file: OnceLock::new(),
            clock,
            current_topology: Arc::new(CurrentTopology::new(topology)),
            layout,
            shards: (0..layout.mailbox_count()).map(|_| Arc::new(Mailbox::new(mailbox_bytes))).collect(),
            metadata: Arc::new(Mailbox::new(mailbox_bytes)),
            transactions: Arc::new(Mailbox::new(mailbox_bytes)),
            metadata_sync: MetadataSync::default(),

            statistics: Statistics::default(),
            next_id: AtomicU64::new(id_base + 1),
            cluster,
            stopping: SetOnce::new(),
        }
    }

    /// Returns the topology as it is now. Later changes do not appear in it, and do not wait for it.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        self.current_topology.snapshot()
    }

    /// Waits until the topology fulfils a condition, or the node stops.
    pub(crate) async fn await_topology(&self, condition: impl Fn(&Topology) -> bool) {
        tokio::select! {
            biased;
            () = self.current_topology.until(condition) => {}
            () = self.stopped() => {}
        }
    }

    /// Changes the topology without a metadata task.
    #[cfg(test)]
    pub(crate) fn change_topology<T>(&self, change: impl FnOnce(&mut Topology) -> T) -> T {
        let mut draft = self.current_topology.draft();
        let result = change(&mut draft);
        self.current_topology.publish(Arc::new(draft), || {});
        result
    }

    /// Returns the current version of the topology. Cached routes of other versions are invalid.
    pub(crate) fn topology_version(&self) -> u64 {
        self.current_topology.version()
    }

    /// Starts the IDs of connections and consumers in the range reserved for this run of a cluster node.
    pub(crate) fn use_ids_of_run(&self, node: NodeId, run: RunNumber) {
        self.next_id.store(connection_id_base(node, run) + 1, Ordering::Relaxed);
    }

    /// Returns a new ID for a connection or consumer; never 0.
    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the ID of this node, which is 1 outside a cluster.
    pub(crate) fn own_node(&self) -> NodeId {
        self.layout.node
    }

    /// Returns a node's name for display.
    pub(crate) fn node_name(&self, node: NodeId) -> String {
        let Some(cluster) = &self.cluster else { return self.config.node.name.clone() };
        cluster.members().name(node).map_or_else(|| node.to_string(), str::to_owned)
    }

    /// Returns the configured cluster name, or the name of the first node.
    pub(crate) fn cluster_name(&self) -> String {
        let configured_name = self.topology().parameter("cluster_name").map(str::to_owned);
        let configured_name = configured_name.and_then(|text| serde_json::from_str::<String>(&text).ok());
        let members = self.cluster.as_ref().map(|cluster| cluster.members());
        let first = members.as_ref().and_then(|members| members.nodes.values().next());
        configured_name
            .or_else(|| first.map(|first| first.name.clone()))
            .unwrap_or_else(|| self.config.node.name.clone())
    }

    /// Returns the mailboxes of this node's shards.
    pub(crate) fn local_shards(&self) -> &[Arc<Mailbox<ShardInput>>] {
        &self.shards[..usize::from(self.layout.shards)]
    }

    /// Returns the memory for messages of each shard and each group, in bytes.
    pub(crate) fn memory_per_shard_bytes(&self) -> usize {
        self.share_of(usize::try_from(self.config.memory.messages_bytes).unwrap_or(usize::MAX))
    }

    /// Returns the current value of `memory.vhost_bytes`.
    pub(crate) fn vhost_bytes_max(&self) -> usize {
        self.resources.vhost_bytes_max(&self.live_config.load())
    }

    /// Divides memory equally among all shards and groups.
    pub(crate) fn share_of(&self, bytes: usize) -> usize {
        let groups = usize::from(self.layout.groups);
        bytes / (usize::from(self.layout.shards) + groups).max(1)
    }

    /// Returns the mailbox of a queue's shard.
    #[must_use]
    pub(crate) fn shard(&self, target: TargetQueue) -> &Arc<Mailbox<ShardInput>> {
        &self.shards[usize::from(target.shard)]
    }

    /// Returns a query with the node's limit for steps. It accepts internal exchanges, which clients must not use.
    #[inline]
    pub(crate) fn route_query<'a>(
        &self,
        vhost: &'a str,
        exchange: &'a str,
        keys: &'a [&'a str],
    ) -> RouteQuery<'a> {
        let steps_max = self.config.limits.routing_steps_max;
        RouteQuery { vhost, exchange, keys, allow_internal: true, steps_max, ..RouteQuery::default() }
    }

    /// Returns the queues for a message of the node itself; none if it cannot be routed.
    pub(crate) fn route_internal(&self, vhost: &str, exchange: &str, key: &str) -> Vec<TargetQueue> {
        let mut targets = Vec::new();
        let routed = self.topology().route(&self.route_query(vhost, exchange, &[key]), &mut targets);
        if routed.is_ok() { targets } else { Vec::new() }
    }

    /// Counts a group of queues that lost or regained its majority. Notifies all clients when the last alarm has
    /// ended.
    pub(crate) fn track_missing_majority(&self, is_missing: bool) {
        if self.resources.alarms.track_missing_majority(is_missing) {
            self.unblock_publishers();
        }
    }

    /// Returns whether this node knows all declarations that were confirmed before `now_ms`.
    pub(crate) fn is_up_to_date(&self, now_ms: u64) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.is_up_to_date(now_ms))
    }

    /// Returns whether dead letters can be sent to this queue now. Local queues always accept them and
    /// respond later if they are full. For remote queues, the number of waiting dead letters is limited.
    pub(crate) fn accepts_dead_letters(&self, target: TargetQueue) -> bool {
        let is_local = self.cluster.is_none() || target.shard < self.layout.shards;
        is_local || self.shard(target).has_capacity() && !self.has_dead_letter_backlog(target)
    }

    /// Whether many dead letters are in flight to the group or node of a queue.
    pub(crate) fn has_dead_letter_backlog(&self, target: TargetQueue) -> bool {
        target.shard >= self.layout.shards
            && self.cluster.as_ref().is_some_and(|cluster| cluster.has_dead_letter_backlog(target.shard))
    }

    /// Asks the metadata task to apply `command` on behalf of `user`, which is
    /// [`INTERNAL_USER`](crate::base::events::topology::INTERNAL_USER) for the node itself.
    ///
    /// # Errors
    /// If the topology rejects the command; 541 if the node is stopping.
    pub(crate) async fn apply(
        &self,
        user: &str,
        command: topology::Command,
    ) -> Result<AppliedCommand, AmqpError> {
        self.topology().check_request(&command, self.vhost_bytes_max())?;
        self.check_no_half_messages(&command).await?;
        self.admit_declaration(&command).await?;
        let events = PendingEvents::prepare(self, user, &command);
        let (reply, answer) = oneshot::channel();
        self.metadata.push(MetadataInput::Apply(Box::new(command), reply));
        let applied = answer.await.unwrap_or_else(|_| Err(shutdown_error()));
        if let (Some(events), Ok(applied)) = (events, &applied) {
            events.publish(self, &applied.outcome);
        }
        applied
    }

    /// Refuses to delete an exchange with `if-unused` while it has half messages.
    async fn check_no_half_messages(&self, command: &topology::Command) -> Result<(), AmqpError> {
        let topology::Command::DeleteExchange { vhost, name, if_unused: true } = command else {
            return Ok(());
        };
        let queue = self.topology().exchange(vhost, name).and_then(|exchange| exchange.half_queue.clone());
        let Some(queue) = queue else { return Ok(()) };
        let counts = self.counts(&queue).await?.unwrap_or_default();
        if counts.ready + counts.dead_lettering == 0 {
            return Ok(());
        }
        let text = format!("exchange '{name}' in vhost '{vhost}' in use: it has half messages");
        Err(precondition_failed(text))
    }

    /// Sends a request whose result is not needed.
    pub(crate) fn send(&self, target: TargetQueue, request: QueueRequest) {
        self.shard(target).push(ShardInput::Request(target.id, request, ReplyTo::None));
    }

    /// Sends messages to a queue. Their size counts against the capacity of its mailbox and the disk budget.
    #[inline]
    pub(crate) fn send_batch(
        &self,
        target: TargetQueue,
        batch: Batch,
        source: PublishSource,
        reply_to: ReplyTo,
    ) {
        self.send_messages(target, QueueRequest::publish(batch, source), reply_to);
    }

    /// Sends a request with messages, and counts their size like [`Self::send_batch`].
    #[inline(always)]
    pub(crate) fn send_messages(&self, target: TargetQueue, request: QueueRequest, reply_to: ReplyTo) {
        let bytes = request.message_bytes();
        disk_budget::spend(
            self,
            request.batch().map_or(0, |batch| disk_budget::batch_bytes(self, target, &batch.records)),
        );
        self.shard(target).push_counted(ShardInput::Request(target.id, request, reply_to), bytes);
    }

    /// Sends a request at once, also if the response is not awaited yet.
    pub(crate) fn request(&self, target: TargetQueue, request: QueueRequest) -> PendingResponse {
        let (reply_to, response) = ReplyTo::requester();
        self.shard(target).push(ShardInput::Request(target.id, request, reply_to));
        response
    }

    /// Starts a consumer whose deliveries go to `client`.
    pub(crate) async fn consume(
        &self,
        target: TargetQueue,
        spec: Box<ConsumerSpec>,
        client: &Arc<ClientLink>,
    ) -> QueueResponse {
        let (reply_to, response) = ReplyTo::consumer(client);
        self.shard(target).push(ShardInput::Request(target.id, QueueRequest::Consume(spec), reply_to));
        response.wait().await
    }

    /// Returns `None` if the queue was deleted, and an error if it cannot be reached.
    pub(crate) async fn counts(&self, queue: &QueueEntry) -> Result<Option<QueueCounts>, AmqpError> {
        match self.request(queue.target(), QueueRequest::Counts).wait().await {
            QueueResponse::Counts(counts) => Ok(counts),
            _ => Err(self.unavailable_error(queue)),
        }
    }

    /// Waits until a queue has reached a goal, and returns its counts. Returns `None` if it is deleted or cannot be reached.
    pub(crate) async fn await_counts(&self, queue: &QueueEntry, goal: Goal) -> Option<QueueCounts> {
        loop {
            match self.request(queue.target(), QueueRequest::AwaitCounts(goal)).wait().await {
                QueueResponse::Counts(Some(counts)) if goal.is_reached(&counts) => return Some(counts),
                QueueResponse::Counts(Some(_)) => {}
                _ => return None,
            }
        }
    }

    /// Returns the number of deleted messages, otherwise like [`Self::counts`].
    pub(crate) async fn purge(&self, queue: &QueueEntry) -> Result<Option<u64>, AmqpError> {
        match self.request(queue.target(), QueueRequest::Purge).wait().await {
            QueueResponse::Purge(count) => Ok(count),
            QueueResponse::Stopped => Err(stopped_error(queue)),
            _ => Err(self.unavailable_error(queue)),
        }
    }

    /// Executes `basic.get`, with results like [`Self::counts`].
    pub(crate) async fn get(&self, queue: &QueueEntry, no_ack: bool) -> Result<Option<GetReply>, AmqpError> {
        match self.request(queue.target(), QueueRequest::Get { no_ack }).wait().await {
            QueueResponse::Get(reply) => Ok(reply),
            QueueResponse::Stopped => Err(stopped_error(queue)),
            _ => Err(self.unavailable_error(queue)),
        }
    }

    /// Sends a request for each consumer and waits for all responses.
    pub(crate) async fn request_for_each(
        &self,
        consumers: &[(ConsumerId, TargetQueue)],
        request: fn(ConsumerId) -> QueueRequest,
    ) {
        let responses: Vec<_> =
            consumers.iter().map(|(id, target)| self.request(*target, request(*id))).collect();
        for response in responses {
            response.wait().await;
        }
    }

    /// Waits until the log of the topology is synced up to `index`. Returns false if the node stops before.
    pub(crate) async fn wait_for_metadata_sync(&self, index: Option<u64>) -> bool {
        let Some(index) = index else { return true };
        tokio::select! {
            biased;
            () = self.metadata_sync.wait(index) => true,
            () = self.stopped() => false,
        }
    }

    /// Starts the shutdown of the node.
    pub(crate) fn begin_stop(&self) {
        // Fails if the shutdown has begun already.
        let _ = self.stopping.set(());
        // A client that registers later checks the flag itself.
        self.connections.notify_all(|| ClientInput::Stopping);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.initialized()
    }

    /// Waits for the start of the shutdown.
    pub(crate) async fn stopped(&self) {
        self.stopping.wait().await;
    }
}

/// Returns the error for requests during a shutdown.
#[must_use]
pub(crate) fn shutdown_error() -> AmqpError {
    AmqpError::connection(
        ReplyCode::ConnectionForced,
        "broker forced connection closure with reason 'shutdown'",
    )
}

#[cfg(test)]
mod tests {
    use warren_core::broker::ids::node_of;

    use super::*;

    #[test]
    fn connection_ids_contain_the_node() {
        let config = Config::load(None).expect("the default configuration is valid");
        let shared =
            Shared::single_node(config, Clock::start(), Topology::new(MailboxLayout::single_node(1)), 1);
        assert_eq!(shared.next_id(), 1, "IDs of a single node start at 1");
        shared.use_ids_of_run(3, 7);
        let (first, second) = (shared.next_id(), shared.next_id());
        assert_eq!((node_of(first), second), (3, first + 1));
        shared.use_ids_of_run(3, 8);
        assert!(shared.next_id() > second + 1_000_000_000_000);
    }
}
