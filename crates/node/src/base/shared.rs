//! The list of the node's parts on the base floor, which gives no access to logins, shovels, message jobs or the tasks of a
//! cluster.
//!
//! A task that works with many parts keeps the whole list. A function that needs few gets only these, so that its
//! signature says what it can do. The methods here are the few steps that span several parts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use tokio::sync::oneshot;
use warren_broker::ids::{MailboxLayout, NodeId, RunNumber, connection_id_base};
use warren_broker::topology::{self, Topology};
use warren_config::Config;
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_storage::FormatFile;

use super::barrier::Barrier;
use super::clock::Clock;
use super::cluster::{ClusterState, node_name};
use super::connections::Connections;
use super::containment::StoppedParts;
use super::conversion::Conversion;
use super::current_topology::CurrentTopology;
use super::events::Events;
use super::events::topology::PendingEvents;
use super::inputs::{AppliedCommand, MetadataInput, TransactionInput};
use super::mailbox::Mailbox;
use super::metadata_sync::MetadataSync;
use super::queue_mailboxes::QueueMailboxes;
use super::resources::Resources;
use super::routing::GrowthLocks;
use super::shutdown::{Shutdown, shutdown_error};
use super::statistics::{FailureRecorder, Statistics};

/// Shard number of the topology's records in the log. The shards with queues start at 1.
pub const METADATA_SHARD: u16 = 0;
/// Shard number of the transactions' records in the log.
pub const TRANSACTIONS_SHARD: u16 = u16::MAX;

#[derive(Debug)]
pub struct Shared {
    /// The configuration at startup.
    pub config: Arc<Config>,
    /// The current configuration, for settings that can change without a restart
    /// ([`warren_config::ConfigChange::is_reloadable`]).
    pub live_config: ArcSwap<Config>,
    pub clock: Clock,
    /// Version of the data directory. Simulated nodes have none.
    pub format_file: OnceLock<Arc<FormatFile>>,
    pub current_topology: Arc<CurrentTopology>,
    /// `None` for a single node.
    pub cluster: Option<Arc<ClusterState>>,
    pub queues: Arc<QueueMailboxes>,
    pub metadata: Arc<Mailbox<MetadataInput>>,
    pub transactions: Arc<Mailbox<TransactionInput>>,
    pub metadata_sync: MetadataSync,
    pub connections: Arc<Connections>,
    pub resources: Arc<Resources>,
    pub events: Events,
    pub barrier: Barrier,
    pub conversion: Conversion,
    /// Queues, groups and tasks that need an operator.
    pub stopped_parts: StoppedParts,
    pub statistics: Arc<Statistics>,
    pub failures: FailureRecorder,
    pub shutdown: Shutdown,
    pub(super) growth_locks: GrowthLocks,
    next_id: AtomicU64,
}

impl Shared {
    /// Creates a single node with a recovered topology.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn single_node(config: Config, clock: Clock, topology: Topology, shards: u16) -> Self {
        Self::new(config, clock, topology, MailboxLayout::single_node(shards), None)
    }

    /// Creates the state with a recovered topology.
    #[must_use]
    pub fn new(
        config: Config,
        clock: Clock,
        topology: Topology,
        layout: MailboxLayout,
        cluster: Option<Arc<ClusterState>>,
    ) -> Self {
        let mailbox_bytes = config.limits.mailbox_bytes;
        // Consumer IDs are sent to other nodes, so they must be unique in the cluster.
        let id_base = if cluster.is_some() { connection_id_base(layout.node, 0) } else { 0 };
        let resources = Arc::new(Resources::new(&config, layout));
        resources.storage.set_limits(&topology);
        let (config, current_topology) = (Arc::new(config), Arc::new(CurrentTopology::new(topology)));
        let (connections, statistics) = (Arc::default(), Arc::default());
        let shutdown = Shutdown::new(Arc::clone(&connections));
        let queues = Arc::new(QueueMailboxes::new(
            Arc::clone(&config),
            layout,
            Arc::clone(&resources),
            cluster.clone(),
            Arc::clone(&current_topology),
            shutdown.clone(),
        ));
        Self {
            live_config: ArcSwap::new(Arc::clone(&config)),
            events: Events::new(&config, &clock, &current_topology, &queues, &resources),
            failures: FailureRecorder::new(&clock, &current_topology, &statistics),
            format_file: OnceLock::new(),
            metadata: Arc::new(Mailbox::new(mailbox_bytes)),
            transactions: Arc::new(Mailbox::new(mailbox_bytes)),
            metadata_sync: MetadataSync::default(),
            barrier: Barrier::default(),
            conversion: Conversion::default(),
            stopped_parts: StoppedParts::default(),
            growth_locks: GrowthLocks::default(),
            next_id: AtomicU64::new(id_base + 1),
            config,
            clock,
            current_topology,
            cluster,
            queues,
            connections,
            resources,
            statistics,
            shutdown,
        }
    }

    /// Returns the topology as it is now. Later changes do not appear in it, and do not wait for it.
    pub fn topology(&self) -> Arc<Topology> {
        self.current_topology.snapshot()
    }

    /// Waits until the topology fulfils a condition, or the node stops.
    pub async fn await_topology(&self, condition: impl Fn(&Topology) -> bool) {
        tokio::select! {
            biased;
            () = self.current_topology.until(condition) => {}
            () = self.shutdown.begun() => {}
        }
    }

    /// Changes the topology without a metadata task.
    #[cfg(any(test, feature = "testing"))]
    pub fn change_topology<T>(&self, change: impl FnOnce(&mut Topology) -> T) -> T {
        let mut draft = self.current_topology.draft();
        let result = change(&mut draft);
        self.current_topology.publish(Arc::new(draft), || {});
        result
    }

    /// Returns the current version of the topology. Cached routes of other versions are invalid.
    pub fn topology_version(&self) -> u64 {
        self.current_topology.version()
    }

    /// Starts the IDs of connections and consumers in the range reserved for this run of a cluster node.
    pub fn use_ids_of_run(&self, node: NodeId, run: RunNumber) {
        self.next_id.store(connection_id_base(node, run) + 1, Ordering::Relaxed);
    }

    /// Returns a new ID for a connection or consumer; never 0.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a node's name for display.
    pub fn node_name(&self, node: NodeId) -> String {
        node_name(&self.config, self.cluster.as_deref(), node)
    }

    /// Returns the name of the cluster. That of the node stands in until the first start has generated one.
    pub fn cluster_name(&self) -> String {
        self.topology().cluster_name().unwrap_or_else(|| self.config.node.name.clone())
    }

    /// Returns the current value of `memory.vhost_bytes`.
    pub fn vhost_bytes_max(&self) -> usize {
        self.resources.vhost_bytes_max(&self.live_config.load())
    }

    /// Divides memory equally among all shards and groups.
    pub(crate) fn share_of(&self, bytes: usize) -> usize {
        let MailboxLayout { shards, groups, .. } = self.queues.layout();
        bytes / (usize::from(shards) + usize::from(groups)).max(1)
    }

    /// Returns whether this node knows all declarations that were confirmed before `now_ms`.
    pub fn is_up_to_date(&self, now_ms: u64) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.is_up_to_date(now_ms))
    }

    /// Asks the metadata task to apply `command` on behalf of `user`, which is
    /// [`INTERNAL_USER`](crate::base::events::topology::INTERNAL_USER) for the node itself.
    ///
    /// # Errors
    /// If the topology rejects the command; 541 if the node is stopping.
    pub async fn apply(
        &self,
        user: &str,
        mut command: topology::Command,
    ) -> Result<AppliedCommand, AmqpError> {
        // The command carries this setting, because it must have the same effect on nodes with another configuration.
        if let topology::Command::DeclareQueue { is_relaxed, .. } = &mut command {
            *is_relaxed = self.config.node.relaxed_redeclaration;
        }
        self.topology().check_request(&command, self.vhost_bytes_max())?;
        self.check_no_half_messages(&command).await?;
        self.admit_declaration(&command)?;
        let _growth = self.admit_to_routing(&command).await?;
        let events = PendingEvents::prepare(&self.events, user, &command);
        let (reply, answer) = oneshot::channel();
        self.metadata.push(MetadataInput::Apply(Box::new(command), reply));
        let applied = answer.await.unwrap_or_else(|_| Err(shutdown_error()));
        if let (Some(events), Ok(applied)) = (events, &applied) {
            events.publish(&self.events, &applied.outcome);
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
        let counts = self.queues.counts(&queue).await?.unwrap_or_default();
        if counts.ready + counts.dead_lettering == 0 {
            return Ok(());
        }
        let text = format!("exchange '{name}' in vhost '{vhost}' in use: it has half messages");
        Err(precondition_failed(text).about_exchange(name))
    }

    /// Waits until the log of the topology is synced up to `index`. Returns false if the node stops before.
    pub async fn wait_for_metadata_sync(&self, index: Option<u64>) -> bool {
        let Some(index) = index else { return true };
        tokio::select! {
            biased;
            () = self.metadata_sync.wait(index) => true,
            () = self.shutdown.begun() => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_broker::ids::node_of;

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
