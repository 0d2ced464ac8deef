//! Starts a node's cluster tasks and its links to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use warren_broker::ids::{GroupId, Home, METADATA_GROUP, MailboxLayout, NODES_MAX};
use warren_broker::topology::QueueEntry;
use warren_cluster::dispatch::Dispatcher;
use warren_cluster::formation::NodeAddresses;
use warren_cluster::formation::membership::Membership;
use warren_cluster::groups::GroupTask;
use warren_cluster::handle::Cluster;
use warren_cluster::inputs::{GroupInput, ManagerInput};
use warren_cluster::maintenance::{certificates, majorities};
use warren_cluster::manager::admin_requests::LogEnd;
use warren_cluster::manager::planner::PlanOptions;
use warren_cluster::manager::{FailNode, ManagerOptions, NodeEnvironment};
use warren_cluster::metadata;
use warren_cluster::metadata::group::MetadataGroup;
use warren_cluster::metadata::replicated_state::MetadataState;
use warren_cluster::queue_client::QueueClient;
use warren_cluster::queue_server::QueueServer;
use warren_cluster::transport::{LinkOptions, PeerLinks};
use warren_cluster::{groups, manager};
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::cluster::placement::Placement;
use warren_replication::{GroupOptions, PersistentState};
use warren_storage::{ColdStore, StorageError};

use super::failure::StartError;
use super::peer_setup::PeerSetup;
use super::{Node, cluster_creation};
use crate::admin::messages::backup::rescue;
use crate::admin::node_requests;
use crate::start::recover::{RecoveredGroup, RecoveredState};

const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Groups recovered from disk, or created by this start.
#[derive(Default)]
pub(super) struct RecoveredGroups {
    recovered: BTreeMap<GroupId, RecoveredGroup>,
    state: MetadataState,
    /// Whether this start creates the cluster.
    pub(super) is_new_cluster: bool,
}

impl RecoveredGroups {
    /// Returns the recovered groups. If this node creates the cluster, creates them from its local state.
    /// Returns nothing for a node that is not clustered.
    ///
    /// # Errors
    /// Fails if the cold store is damaged or cannot be written.
    pub(super) fn prepare(
        cold: &ColdStore,
        recovered: &mut RecoveredState,
        member: Option<&(Membership, NodeAddresses)>,
        now_ms: u64,
    ) -> Result<Self, StartError> {
        let Some((membership, addresses)) = member else { return Ok(Self::default()) };
        let is_new_cluster = cluster_creation::creates_cluster(membership, recovered);
        let state = if is_new_cluster {
            cluster_creation::create_groups(cold, recovered, membership, now_ms)?;

            cluster_creation::initial_state(membership, addresses)
        } else {
            cluster_creation::create_missing_groups(&mut recovered.groups, membership);
            MetadataState::restore(recovered.cluster_rows.iter()).map_err(|error| {
                StartError::Cluster(format!("the cluster metadata in the data directory is damaged: {error}"))
            })?
        };
        Ok(Self { recovered: std::mem::take(&mut recovered.groups), state, is_new_cluster })
    }

    /// Returns how far the log of each group reaches. Returns nothing if this node creates the cluster.
    pub(super) fn log_ends(&self) -> Vec<LogEnd> {
        let recovered = self.recovered.iter().filter(|_| !self.is_new_cluster);
        recovered
            .map(|(group, recovered)| {
                let (term, last_index) = recovered.stored.log_end();
                LogEnd { group: *group, term, last_index }
            })
            .collect()
    }

    fn take(&mut self, group: GroupId) -> RecoveredGroup {
        let empty = RecoveredGroup { stored: PersistentState::default(), metadata_index: 0 };
        self.recovered.remove(&group).unwrap_or(empty)
    }
}

/// State of a node that is a member of a cluster.
pub(super) struct ClusterMember {
    pub(super) cluster: Arc<Cluster>,
    pub(super) membership: Membership,
    dispatch: Arc<Dispatcher>,
    pub(super) links: Arc<PeerLinks>,
    options: LinkOptions,
    addresses: NodeAddresses,
}

impl ClusterMember {
    /// Accepts requests from other nodes. Links to them are established by [`Node::start_cluster`].
    pub(super) fn start(
        peer_setup: PeerSetup,
        layout: MailboxLayout,
        config: &Config,
        clock: &Clock,
    ) -> Result<Self, StartError> {
        let dispatch = Arc::new(Dispatcher::default());
        let identity = peer_setup.identity();
        let PeerSetup { membership, listener, options, addresses, .. } = peer_setup;
        let options = LinkOptions { clock: clock.clone(), ..options };
        let incoming = Arc::clone(&dispatch);
        let links =
            PeerLinks::start(identity, options.clone(), incoming, listener).map_err(StartError::Cluster)?;
        let links = Arc::new(links);
        let peers = Arc::clone(&links);
        let nodes = (1..NODES_MAX).filter(|node| *node != layout.node);
        let cluster = Arc::new(Cluster::new(layout, peers, nodes, config.limits.mailbox_bytes));
        cluster.state.is_forming.store(membership.run == 1, Ordering::Relaxed);
        Ok(Self { cluster, membership, dispatch, links, options, addresses })
    }
}

impl Node {
    /// Starts the cluster tasks, then the links to other nodes.
    ///
    /// # Errors
    /// Fails if the stored state of a group is inconsistent.
    pub(super) fn start_cluster(
        &self,
        groups: RecoveredGroups,
        metadata_index: u64,
    ) -> Result<(), StartError> {
        let Some(member) = &self.cluster_member else { return Ok(()) };
        self.shared.use_ids_of_run(member.membership.node, member.membership.run);
        self.record_log_exists(member)?;
        self.start_groups(member, groups, metadata_index)?;
        let homes = member.cluster.queue_clients.keys();
        for queue_client in
            homes.filter_map(|home| QueueClient::new(&self.shared, Arc::clone(&member.cluster), *home))
        {
            self.supervise("queue client", queue_client.run());
        }
        self.supervise(
            "queue server",
            QueueServer::new(&self.shared.queues, &self.shared.transactions, Arc::clone(&member.cluster))
                .run(),
        );
        // Must come before the first link, which the manager establishes at once: events of a link are
        // reported only once.
        member.dispatch.set_tasks(&self.shared, &member.cluster);
        self.supervise_optional(
            "majorities",
            self.after_conversion(majorities::run(Arc::clone(&member.cluster))),
        );
        self.supervise(
            "rescue",
            self.aside(rescue::run(Arc::clone(&self.shared), Arc::clone(&member.cluster))),
        );
        self.start_manager(member);
        if let Some(tls) = member.options.security.tls.clone() {
            let reload_task =
                certificates::run(self.shared.clock.clone(), self.shared.shutdown.clone(), move || {
                    tls.reload_if_changed()
                });
            self.supervise_optional("peer certificates", reload_task);
        }
        for known in &member.membership.members {
            member.links.set_node(known.node, &known.name, &known.address);
        }
        Ok(())
    }

    /// Reloads the certificates for links to other nodes, if there are any.
    pub(super) fn reload_peer_certificates(&self) {
        let security = self.cluster_member.as_ref().map(|member| &member.options.security);
        if let Some(tls) = security.and_then(|security| security.tls.as_ref()) {
            tls.reload().log();
        }
    }

    /// Records that this node has a log. A later start without it would have lost votes and acknowledged
    /// entries, and must fail.
    fn record_log_exists(&self, member: &ClusterMember) -> Result<(), StartError> {
        let mut membership = member.membership.clone();
        if std::mem::replace(&mut membership.has_log, true) {
            return Ok(());
        }
        let data_dir = &self.shared.config.node.data_dir;
        membership.write(data_dir).map_err(StartError::Cluster)
    }

    fn start_groups(
        &self,
        member: &ClusterMember,
        mut groups: RecoveredGroups,
        metadata_index: u64,
    ) -> Result<(), StartError> {
        let now_ms = self.shared.clock.now_ms();
        let mut metadata_group = MetadataGroup::new(
            metadata::group::MetadataGroupParams {
                shared: Arc::clone(&self.shared),
                cluster: Arc::clone(&member.cluster),
                options: self.group_options(member, METADATA_GROUP),
                stored: groups.take(METADATA_GROUP).stored,
                log: Arc::new(self.log.clone()),
                cold: self.cold_link(),
                state: std::mem::take(&mut groups.state),
                is_new_cluster: groups.is_new_cluster,
                run: member.membership.run,
                index: metadata_index,
                spawn: Box::new(|job| drop(warren_platform::task::spawn_blocking(job))),
                on_failure: self.on_failure(),
            },
            now_ms,
        )?;
        // The metadata group must be the first one in the log, because its presence alone shows that the
        // cluster was created.
        metadata_group.round(now_ms);
        for group in 1..=member.membership.groups {
            if self.shared.config.recovery.is_without_group(group) {
                self.shared.stopped_parts.add_group(group, "it is listed in recovery.without_groups");
                self.supervise("group", groups::stopped::run(Arc::clone(&member.cluster), group));
                continue;
            }
            let recovered = groups.take(group);
            let params = groups::GroupTaskParams {
                shared: Arc::clone(&self.shared),
                cluster: Arc::clone(&member.cluster),
                options: self.group_options(member, group),
                stored: recovered.stored,
                log: Arc::new(self.log.clone()),
                cold: self.cold_link(),
                queues: self.queues_of_group(group),
                metadata_index: recovered.metadata_index,
                on_failure: self.on_failure(),
            };
            self.supervise("group", GroupTask::new(params, now_ms)?.run());
        }
        self.supervise("metadata", self.aside(metadata_group.run()));
        Ok(())
    }

    fn queues_of_group(&self, group: GroupId) -> Vec<Arc<QueueEntry>> {
        let is_of_group = |queue: &Arc<QueueEntry>| queue.home == Home::Group(group);
        self.shared.topology().all_queues().into_iter().filter(is_of_group).collect()
    }

    fn group_options(&self, member: &ClusterMember, group: GroupId) -> GroupOptions {
        let Membership { node, run, .. } = member.membership;
        let seed = member.membership.cluster_id().unwrap_or(0)
            ^ (u64::from(node) << 48)
            ^ (u64::from(group) << 32)
            ^ run;
        let defaults = GroupOptions::new(group, node, seed);
        let Some(config) = &self.shared.config.cluster else { return defaults };
        let ticks = config.election_timeout_ms / config.tick_ms.max(1);
        let election_ticks = usize::try_from(ticks).unwrap_or(usize::MAX);
        GroupOptions { tick_ms: config.tick_ms, election_ticks, ..defaults }
    }

    fn on_failure(&self) -> Box<dyn Fn(&StorageError) + Send> {
        let failure = self.failure.clone();
        Box::new(move |error| failure.set(error))
    }

    fn fail_node(&self) -> FailNode {
        let failure = self.failure.clone();
        Box::new(move |reason| failure.set(&reason))
    }

    fn start_manager(&self, member: &ClusterMember) {
        let Some(config) = &self.shared.config.cluster else { return };
        let mut handlers = node_requests::handlers(&self.admin);
        self.add_conversion_handlers(&mut handlers);
        let environment = NodeEnvironment::new(
            Arc::clone(&self.shared),
            Arc::clone(&member.cluster),
            Arc::clone(&member.links),
            Membership { has_log: true, ..member.membership.clone() },
            self.fail_node(),
            handlers,
        );
        let options = ManagerOptions {
            plan: PlanOptions {
                rebuild_after_ms: (config.rebuild_after_s > 0).then_some(config.rebuild_after_s * 1000),
                transfers_per_second: config.leader_moves_per_second,
                changes_max: usize::from(config.member_changes_max),
            },
            peer_address: member.addresses.peers.clone(),
            client_address: member.addresses.clients.clone(),
            placement: Placement::of(config),
            slow_disk_ms: config.slow_disk_ms,
            seeds: config.seeds.clone(),
            drain: Duration::from_millis(config.drain_timeout_ms),
        };
        self.supervise("manager", self.aside(manager::run(environment, member.membership.clone(), options)));
    }

    /// Stops all groups, so that a restart finds their latest state.
    pub(super) async fn stop_groups(&self) {
        let Some(member) = &self.cluster_member else { return };
        let mut stopped = Vec::new();
        for group in &member.cluster.groups {
            let (reply, done) = oneshot::channel();
            group.push(GroupInput::Stop(reply));
            stopped.push(done);
        }
        let all = async {
            for stopped in stopped {
                // Fails if the task has already ended.
                let _ = stopped.await;
            }
        };
        if tokio::time::timeout(STOP_TIMEOUT, all).await.is_err() {
            tracing::debug!("some Raft groups did not stop in time");
        }
    }

    /// Transfers leadership of all groups, so that other nodes continue to serve clients without a gap.
    pub(super) async fn drain(&self) {
        let Some(member) = &self.cluster_member else { return };
        if self.shared.shutdown.has_begun() {
            return;
        }
        let (reply, remaining) = oneshot::channel();
        member.cluster.manager.push(ManagerInput::Drain(reply));
        match remaining.await {
            Ok(0) => tracing::info!("leadership of all groups transferred"),
            Ok(remaining) => tracing::warn!(
                remaining,
                "some Raft groups have no other replica that can take over as leader"
            ),
            Err(_) => {}
        }
    }
}
