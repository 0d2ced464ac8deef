//! Starts and stops a node.
//!
//! - `load`, `recover`: open log and cold store, and recover the state from them
//! - `check`: finds out what a salvage would lose, without starting
//! - `conversion`: converts the data of an earlier release; `version_1`: its steps for that cluster version
//! - `repair`: recovers a node of a cluster in spite of damage
//! - `peer_setup`, `cluster_creation`, `cluster`: joins, creates and starts a cluster
//! - `tasks`: starts the node's tasks
//! - `failure`: errors that prevent a start or stop the node

mod check;
mod cluster;
mod cluster_creation;
mod conversion;
mod failure;
mod load;
mod peer_setup;
pub(super) mod recover;
mod repair;
mod tasks;
mod version_1;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;
use warren_broker::ids::{METADATA_GROUP, MailboxLayout};
use warren_broker::topology::{Command, Topology};
use warren_cluster::formation::membership::Membership;
use warren_cluster::handle::Cluster;
use warren_cluster::inputs::GroupControl;
use warren_cluster::maintenance::scrub::Scrubber;
use warren_cluster::maintenance::{certificates, disk_reserve};
use warren_cluster::repair::RepairState;
use warren_cluster::upgrade;
use warren_config::{Config, Port};
use warren_node::base::clock::Clock;
use warren_node::base::containment::QueueStop;
use warren_node::base::inputs::ShardInput;
use warren_node::base::resources::machine::FileLimits;
use warren_node::base::shared::{METADATA_SHARD, Shared, TRANSACTIONS_SHARD};
use warren_node::base::tls::Tls;
use warren_node::clients::bound_socket::{BoundSocket, ListenError};
use warren_node::clients::service;
use warren_node::clients::{Clients, listener};
use warren_node::queues::cold::ColdThreads;
use warren_platform::task;
use warren_storage::{ColdOptions, DirectoryLock, LogHandle, StorageError, newest_version, oldest_version};

use crate::admin::Admin;
use crate::admin::control::Control;
use crate::admin::logging::{Logging, log_exchange};
use crate::admin::messages::at_least_once;
use crate::admin::upgrade::finalize_when_due;
use crate::shovels::supervisor;
use crate::shovels::supervisor::Shovels;
use crate::start::recover::RecoveredState;
pub use check::{CheckResult, check_directory};
use cluster::{ClusterMember, RecoveredGroups};
use failure::Failure;
pub use failure::StartError;
use load::{load, lock_directory, shard_count, start_cold, start_log, warn_of_unknown_queues};
use peer_setup::PeerSetup;

/// Time for clients to close their connections, and for message jobs to end, when the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for a majority of the cluster before clients are accepted without one.
const MAJORITY_TIMEOUT_MS: u64 = 5_000;
const METADATA_REMINDER_INTERVAL: Duration = Duration::from_secs(5);

/// Binds the sockets for clients, which do not accept connections yet. Comes first, so that a start with wrong addresses
/// fails early. Replaces the configured addresses by the bound ones.
fn bind(config: &mut Config) -> Result<Vec<(&'static Port, BoundSocket)>, StartError> {
    let mut sockets = Vec::new();
    for (port, bind) in config.client_ports() {
        let setting = if sockets.is_empty() { "listener.bind or --bind" } else { port.setting };
        let socket = BoundSocket::bind(*bind).map_err(|error| ListenError(*bind, setting, error))?;
        *bind = socket.address();
        sockets.push((port, socket));
    }
    Ok(sockets)
}

/// Lowers the connection limit if necessary, so that file descriptors remain for log and cold store.
fn limit_connections(config: &mut Config, file_limits: usize) {
    let configured = config.listener.connections_max;
    if file_limits < configured {
        tracing::info!(
            connections_max = file_limits,
            "the limit of open files (ulimit -n) allows fewer connections than listener.connections_max \
             ({configured})"
        );
        config.listener.connections_max = file_limits;
    }
}

/// A running node.
pub struct Node {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
    addresses: Vec<(&'static Port, SocketAddr)>,
    /// The sockets for these addresses, until [`Self::accept_clients`].
    sockets: Vec<(&'static Port, BoundSocket)>,
    tls: Option<Arc<Tls>>,
    log: LogHandle,
    cold: ColdThreads,
    scrubber: Scrubber,
    failure: Failure,
    /// Cluster state, if the node is clustered.
    cluster_member: Option<ClusterMember>,
    /// Whether the node has no other members yet from which it could get metadata.
    is_initial: bool,
    /// Last log indexes of the shards that an earlier run had, and this one lacks.
    former_shards: Vec<(u16, u64)>,
    /// Locked while the node runs.
    _directory: DirectoryLock,
}

impl Node {
    /// Recovers the state from disk and starts all tasks. With `salvage`, damaged log records are skipped. The next steps are
    /// [`Self::convert`] if the node [needs it](Self::needs_conversion), [`Self::prepare`] and [`Self::accept_clients`].
    ///
    /// # Errors
    /// Fails if an address is in use, or the data directory is locked, unreadable, damaged or in a newer
    /// format.
    pub fn start(
        config: Config,
        salvage: bool,
        tls: Option<Arc<Tls>>,
        file_limits: FileLimits,
    ) -> Pin<Box<dyn Future<Output = Result<Self, StartError>> + Send>> {
        // An `async fn` is compiled in the crate that polls it, and so are all tasks that it spawns. Without the box,
        // most of the broker would become part of the program's crate, which `release` does not optimise.
        Box::pin(Self::recover_and_start(config, salvage, tls, file_limits))
    }

    async fn recover_and_start(
        mut config: Config,
        salvage: bool,
        tls: Option<Arc<Tls>>,
        file_limits: FileLimits,
    ) -> Result<Self, StartError> {
        let sockets = bind(&mut config)?;
        let addresses = sockets.iter().map(|(port, socket)| (*port, socket.address())).collect();
        limit_connections(&mut config, file_limits.client_connections);
        let directory = lock_directory(config.node.data_dir.clone()).await?;
        conversion::check_before_recovery(&config, directory.format())?;
        disk_reserve::release_if_needed(&config);
        let peers = PeerSetup::prepare(&config, salvage).await?;
        let shards = shard_count(&config);
        let layout = peers
            .as_ref()
            .map_or_else(|| MailboxLayout::single_node(shards), |peers| peers.mailbox_layout(shards));
        let clock = Clock::resume(directory.path(), peers.as_ref().and_then(|peers| peers.cluster_time))?;
        let member = peers.as_ref().map(|peers| (peers.membership.clone(), peers.addresses.clone()));
        let recovery_clock = clock.clone();
        let load = move || {
            let now_ms = recovery_clock.now_ms();
            let cold = ColdOptions { open_files_max: file_limits.cold_store_files, ..ColdOptions::default() };
            let (cold, mut recovered) = load(&config, &directory, &cold, layout, now_ms, salvage)?;
            let groups = RecoveredGroups::prepare(&cold, &mut recovered, member.as_ref(), now_ms)?;
            Ok::<_, StartError>((config, directory, cold, recovered, groups))
        };
        let (config, directory, cold, recovered, groups) = task::spawn_blocking(load)
            .await
            .map_err(|error| StartError::System(format!("recovery failed: {error}")))??;
        if let Some(peers) = &peers {
            peers.check_log(&config, groups.log_ends()).await?;
        }
        let RecoveredState { topology, queues, broken_queues, log, indexes, undeclared, .. } = recovered;
        warn_of_unknown_queues(&config, &topology);
        let cluster_member =
            peers.map(|peers| ClusterMember::start(peers, layout, &config, &clock)).transpose()?;
        let cluster = cluster_member.as_ref().map(|member| Arc::clone(&member.cluster));
        if let Some(cluster) = &cluster {
            cluster.state.keep_undeclared_queues(undeclared);
        }
        let is_salvaged = salvage || RepairState::read(directory.path()).is_some();
        let cluster_state = cluster.as_ref().map(|cluster| Arc::clone(&cluster.state));
        let shared = Arc::new(Shared::new(config, clock, topology, layout, cluster_state));
        shared.format_file.get_or_init(|| Arc::clone(directory.format()));
        shared.conversion.set_stage(conversion::first_stage(directory.format(), &shared.topology()));
        for (entry, reason) in broken_queues {
            shared.stopped_parts.add_queue(&entry, QueueStop::Broken, &reason);
        }
        let failure = Failure::new(shared.shutdown.clone());
        let log = start_log(log, &shared, cluster.clone(), &failure);
        let clients = Arc::new(Clients::new(Arc::clone(&shared), Some(log.clone())));
        let admin = Arc::new(Admin::new(Arc::new(Shovels::new(clients)), cluster.clone()));
        shared.statistics.set_log_metrics(log.metrics());
        watch_disk_stalls(&log, shared.config.storage.stall_timeout_ms, cluster)?;
        let cold = Arc::new(cold);
        let scrubber = Scrubber::start(Arc::clone(&shared), log.clone(), Arc::clone(&cold))
            .map_err(|error| StartError::System(format!("cannot start the thread for scrubbing: {error}")))?;
        let cold = start_cold(cold, &log, &shared, &failure)?;
        let node = Self {
            shared,
            admin,
            addresses,
            sockets,
            tls,
            log,
            cold,
            scrubber,
            failure,
            is_initial: groups.is_new_cluster || cluster_member.is_none(),
            cluster_member,
            former_shards: indexes
                .range(shards + 1..TRANSACTIONS_SHARD)
                .map(|(shard, index)| (*shard, *index))
                .collect(),
            _directory: directory,
        };
        node.start_tasks(queues, &indexes, is_salvaged);
        let metadata_index = indexes.get(&METADATA_SHARD).copied().unwrap_or(0);
        node.start_cluster(groups, metadata_index)?;
        Ok(node)
    }

    /// Waits for the metadata of the cluster, or creates that of a new node. Set `skip_default_user` if the caller will
    /// create the users of a new node.
    ///
    /// # Errors
    /// Fails if the metadata cannot be changed.
    pub fn prepare(
        &self,
        skip_default_user: bool,
    ) -> Pin<Box<dyn Future<Output = Result<(), StartError>> + Send + '_>> {
        Box::pin(self.prepare_metadata(skip_default_user))
    }

    async fn prepare_metadata(&self, skip_default_user: bool) -> Result<(), StartError> {
        assert!(!self.needs_conversion(), "the data must be converted first");
        if !self.is_initial {
            self.wait_for_metadata().await;
        }
        // Deletes the auto-delete exchanges whose last bindings have ended with the transient queues of the previous run.
        if self.cluster_member.is_none() {
            let command = Command::DeleteTransientQueues { node: self.shared.queues.own_node() };
            self.control().apply(command).await.map_err(|error| StartError::System(error.to_string()))?;
        }
        let is_up_to_date = self.shared.is_up_to_date(self.shared.clock.now_ms());
        if (self.is_initial || self.is_creator() && is_up_to_date) && self.is_unconfigured() {
            // After an interrupted first start, nodes of the previous release may have joined.
            let version = if self.is_initial { newest_version() } else { oldest_version() };
            upgrade::raise(&self.shared, version).await.map_err(StartError::System)?;
            self.create_defaults(skip_default_user).await?;
        }
        if is_up_to_date {
            self.apply_cluster_name().await?;
        }
        self.supervise_optional(
            "upgrade",
            finalize_when_due(Arc::clone(&self.shared), self.control().cluster()),
        );
        if let Some(tls) = self.tls.clone() {
            let reload =
                certificates::run(self.shared.clock.clone(), self.shared.shutdown.clone(), move || {
                    tls.reload_if_changed()
                });
            self.supervise_optional("certificates", reload);
        }
        Ok(())
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster_member.as_ref().map(|member| Arc::clone(&member.cluster))
    }

    /// Creates the name of the cluster and the default vhost on a new node, and the default user unless the caller will
    /// create users.
    async fn create_defaults(&self, skip_default_user: bool) -> Result<(), StartError> {
        let (control, failed) =
            (self.control(), |error: &dyn std::fmt::Display| StartError::System(error.to_string()));
        if self.shared.topology().cluster_name().is_none() {
            // Federation tells sites apart by their names, and would take two with the same one for a loop.
            let number = || warren_platform::random::u32().map_err(|error| failed(&error));
            let name = format!("warren-{:08x}{:04x}", number()?, number()? >> 16);
            control.apply(Command::SetDefaultClusterName { name }).await.map_err(|error| failed(&error))?;
        }
        let result = if skip_default_user {
            control
                .apply(Command::CreateVhost { name: self.shared.config.security.default_vhost.clone() })
                .await
                .map(drop)
        } else {
            control.create_default_user().await
        };
        result.map_err(|error| failed(&error))
    }

    /// Gives the cluster the name in the configuration, if there is one.
    async fn apply_cluster_name(&self) -> Result<(), StartError> {
        let configured = self.shared.config.node.cluster_name.clone();
        let Some(name) = configured.filter(|name| *name != self.shared.cluster_name()) else { return Ok(()) };
        let refusal = |error| {
            let current = self.shared.cluster_name();
            StartError::System(format!(
                "{error}. To start now, set node.cluster_name to the current name, {current}"
            ))
        };
        self.control().apply(Command::SetDefaultClusterName { name }).await.map(drop).map_err(refusal)
    }

    /// Returns whether the node has no vhost and at most the default user. An empty user list alone is no
    /// sign of a new node, because all users may have been deleted; the default user alone is left by an
    /// interrupted first start.
    fn is_unconfigured(&self) -> bool {
        let (topology, default_user) = (self.shared.topology(), &self.shared.config.security.default_user);
        topology.vhosts().is_empty() && topology.users().iter().all(|user| *user.name == **default_user)
    }

    /// Returns whether this node created the cluster. Once it has applied all metadata, it must create the defaults,
    /// because an interrupted first start may have left none.
    fn is_creator(&self) -> bool {
        self.cluster_member.as_ref().is_some_and(|member| member.membership.is_founder)
    }

    /// Waits until the node has received the cluster's metadata. Before that, no user could log in.
    async fn wait_for_metadata(&self) {
        let mut reminders = tokio::time::interval(METADATA_REMINDER_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = self.shared.current_topology.until(has_metadata) => break,
                _ = self.shared.up_to_date(), if self.is_creator() => break,
                () = self.shared.shutdown.begun() => break,
                _ = reminders.tick() => tracing::info!("waiting for the cluster's metadata before accepting clients"),
            }
        }
        self.wait_until_up_to_date().await;
    }

    /// Waits until a restarted node has applied the latest metadata. Without a majority, continues after a
    /// timeout, so that clients learn why the node cannot serve them.
    async fn wait_until_up_to_date(&self) {
        let Some(cluster) = &self.shared.cluster else { return };
        let (mut version, mut stuck_ms) = (self.shared.topology_version(), 0);
        let step_ms = MAJORITY_TIMEOUT_MS / 20;
        while timeout(Duration::from_millis(step_ms), self.shared.up_to_date()).await.is_err() {
            let before = std::mem::replace(&mut version, self.shared.topology_version());
            // A node that is catching up would confirm nothing yet, so it gets more time.
            stuck_ms = if before == version && !cluster.is_applying() { stuck_ms + step_ms } else { 0 };
            if stuck_ms >= MAJORITY_TIMEOUT_MS {
                return tracing::warn!(
                    "no majority of the cluster found: accepting clients, but durable queues are \
                     unavailable"
                );
            }
        }
    }

    /// Opens the ports for clients and starts the tasks that move messages. Until then, connections are
    /// refused.
    ///
    /// # Errors
    /// If another process listens on one of the addresses.
    #[expect(clippy::disallowed_methods, reason = "tasks are started here")]
    pub fn accept_clients(&mut self) -> Result<(), StartError> {
        if self.sockets.iter().any(|(port, _)| port.protocol == warren_config::PortProtocol::Mqtt) {
            let sessions = warren_cluster::maintenance::mqtt_sessions::run(Arc::clone(&self.shared));
            self.supervise_optional("MQTT sessions", sessions);
        }
        for (port, socket) in std::mem::take(&mut self.sockets) {
            let address = socket.address();
            let listener = socket.listen().map_err(|error| ListenError(address, port.setting, error))?;
            let tls = self.tls.clone().filter(|_| port.is_tls());
            task::spawn(listener::run(Arc::clone(&self.admin.clients), listener, address, port, tls));
        }
        self.supervise_optional("service", service::run(Arc::clone(&self.shared)));
        self.supervise_optional("at-least-once", at_least_once::run(Arc::clone(&self.admin)));
        let control = self.control();
        let running = move || {
            let statistics = control.statistics();
            async move { statistics.running_shovels().await }
        };
        self.supervise_optional("shovels", supervisor::run(Arc::clone(&self.admin.shovels), running));
        Ok(())
    }

    /// Returns the ports for clients. The first one is `listener.bind`.
    #[must_use]
    pub fn addresses(&self) -> &[(&'static Port, SocketAddr)] {
        &self.addresses
    }

    /// Returns a handle for administration.
    #[must_use]
    pub fn control(&self) -> Control {
        Control::new(Arc::clone(&self.admin))
    }

    /// Applies the settings that can change without a restart.
    pub fn reconfigure(&self, config: Config) {
        self.reload_peer_certificates();
        let config = Arc::new(config);
        let previous = self.shared.live_config.swap(Arc::clone(&config));
        self.admin.clients.logins.reconfigure(&previous, &config);
    }

    /// Gives the node access to the log configuration of the process.
    pub fn set_logging(&self, logging: Arc<Logging>) {
        let lines = logging.lines.clone();
        if self.admin.logging.set(logging).is_ok() {
            self.supervise_optional("log exchange", log_exchange::run(Arc::clone(&self.shared), lines));
        }
    }

    /// Waits until the node must stop by itself, for instance because of a failure.
    pub async fn stopped(&self) {
        self.shared.shutdown.begun().await;
    }

    /// Stops the node: closes client connections, then writes and syncs all accepted data.
    ///
    /// # Errors
    /// Returns the failure that stopped the node.
    pub async fn stop(self) -> Result<(), String> {
        self.admin.shovels.stop().await;
        self.drain().await;
        self.cancel_jobs().await;
        self.shared.shutdown.begin();
        self.wait_for_clients().await;
        for shard in self.shared.queues.local() {
            let (reply, done) = oneshot::channel();
            shard.push(ShardInput::Stop(reply));
            let _ = timeout(SHUTDOWN_TIMEOUT, done).await;
        }
        self.stop_groups().await;
        let was_relaxed = self.shared.config.storage.sync != warren_storage::SyncPolicy::Always
            && !self.shared.config.node.is_temporary;
        let Self { log, cold, scrubber, failure, _directory: directory, .. } = self;
        let stopped = task::spawn_blocking(move || {
            scrubber.stop();
            log.stop();
            cold.stop();
            let failure = failure.take();
            if failure.is_none()
                && let Err(error) = Membership::record_stop(directory.path())
            {
                tracing::warn!(
                    error,
                    "cannot record the clean shutdown: a node will refuse to start from a copy of this \
                     data directory"
                );
            }
            if failure.is_none()
                && was_relaxed
                && let Err(error) = recover::offsets::set_known(directory.path())
            {
                tracing::warn!(
                    %error,
                    "cannot record the clean shutdown: streams will skip offsets at the next start"
                );
            }
            drop(directory);
            failure
        });
        match stopped.await {
            Ok(failure) => failure.map_or(Ok(()), Err),
            Err(error) => Err(format!("the store did not stop: {error}")),
        }
    }

    /// Cancels message jobs and waits until they have settled the messages they have moved. This needs the
    /// queues, so it comes before they stop. In a cluster, jobs first get time to follow the leaders that have moved.
    async fn cancel_jobs(&self) {
        if self.shared.cluster.is_some() {
            // The remaining jobs are on queues that stay on this node.
            let _ = timeout(JOB_HANDOVER_TIMEOUT, self.admin.message_jobs.all_ended()).await;
        }
        self.admin.message_jobs.list().iter().for_each(|job| job.cancel());
        if timeout(SHUTDOWN_TIMEOUT, self.admin.message_jobs.all_ended()).await.is_err() {
            tracing::warn!(
                "some message jobs did not stop in time: messages in transfer may be in two queues"
            );
        }
    }

    /// Waits until all clients have disconnected. Their tasks send `connection.close`.
    async fn wait_for_clients(&self) {
        let links = &self.shared.connections.links;
        if timeout(SHUTDOWN_TIMEOUT, self.shared.connections.all_ended()).await.is_err() {
            tracing::warn!(connections = links.len(), "some clients did not close their connections in time");
        }
    }
}

/// A job with the lowest rate notices after a second that its leader has moved.
const JOB_HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Watches the log until it is closed. Notifies group leaders when the disk does not respond, so that other
/// members can take over.
fn watch_disk_stalls(
    log: &LogHandle,
    limit_ms: u64,
    cluster: Option<Arc<Cluster>>,
) -> Result<(), StorageError> {
    log.watch_stalls(Duration::from_millis(limit_ms), move |is_stalled| {
        if is_stalled {
            tracing::error!(limit_ms, "disk stalled: publisher confirms are delayed until it responds");
        } else {
            tracing::warn!("disk responds again");
        }
        let Some(cluster) = &cluster else { return };
        for group in METADATA_GROUP..=cluster.layout.groups {
            cluster.control(group, GroupControl::DiskStalled(is_stalled));
        }
    })
}

/// A vhost is sufficient: there may be no users, because they are imported later or were deleted.
fn has_metadata(topology: &Topology) -> bool {
    !topology.users().is_empty() || !topology.vhosts().is_empty()
}
