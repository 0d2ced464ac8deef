//! Converts the data of a cluster version with which this release does not run, before the node admits clients.
//!
//! Meanwhile the queues rest, but the Raft groups elect leaders and commit what their logs hold. The topology still has the
//! old version, so these entries are applied with their old meaning. Each node passes the stages of [`ConversionStage`], and
//! leaves a stage only when all members have reached it:
//!
//! 1. `Waiting`, or `Resuming` after a restart: the node applies all committed entries, and checks its disk space.
//! 2. `Ready`: the node raises the version in `FORMAT`. Up to here, the earlier release can still use the directory.
//! 3. `Converting`: the node empties its log. All directories are marked by now. Otherwise the operator could restart a
//!    majority with the earlier release, which would append old entries to logs whose replicas are converted elsewhere.
//! 4. `Copying`: the node fetches what it needs from the others.
//! 5. `Merging`: the node rewrites its data.
//! 6. `Converted`: the node raises the version of the topology, which ends the conversion on all nodes.
//!
//! The stage is not stored. A node that restarts before its topology has the new version begins again, while the others wait
//! for it. So every step must be idempotent, and must accept data that it has rewritten in part.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_broker::ids::Home;
use warren_broker::topology::Topology;
use warren_cluster::inputs::GroupInput;
use warren_cluster::maintenance::checkpoint::checkpoint;
use warren_cluster::maintenance::disk_reserve;
use warren_cluster::manager::cluster_status::{ClusterStatus, GroupOverview};
use warren_cluster::upgrade;
use warren_config::Config;
use warren_node::base::conversion::ConversionStage;
use warren_node::base::resources::machine;
use warren_storage::{FormatFile, oldest_version};

use super::failure::StartError;
use super::version_1::cannot_write;
use super::{Node, has_metadata};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two log lines about the same kind of progress.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// An obstacle that does not change is logged again after this time.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the stage in which a node begins, or `None` if it has nothing to convert. The empty topology of a new node has the
/// first version too, until the node raises it or receives the cluster's metadata.
pub(super) fn first_stage(format: &FormatFile, topology: &Topology) -> Option<ConversionStage> {
    if format.version() < oldest_version() {
        return Some(ConversionStage::Waiting);
    }
    (topology.cluster_version() < oldest_version() && has_metadata(topology))
        .then_some(ConversionStage::Resuming)
}

/// Refuses a start that could not convert its data, before the recovery writes to the directory. The space is that of the
/// recovery and of [`Node::empty_log`] together, so that an operator who frees it is not refused again after the recovery.
/// Only the queues of other nodes cannot be measured yet.
pub(super) fn check_before_recovery(config: &Config, format: &FormatFile) -> Result<(), StartError> {
    if format.version() >= oldest_version() {
        return Ok(());
    }
    let log_bytes = disk_reserve::log_bytes(config);
    check_disk_space(config, disk_reserve::needed_bytes(config, log_bytes) + log_bytes)
}

/// Checks that the disk can take these bytes, and still has the room that the node needs to run.
fn check_disk_space(config: &Config, written_bytes: u64) -> Result<(), StartError> {
    let dir = &config.node.data_dir;
    let unknown =
        |error| StartError::System(format!("cannot measure the disk of '{}': {error}", dir.display()));
    // The reserve is deleted before its room is needed.
    let usable_bytes =
        machine::free_bytes(dir).map_err(unknown)?.saturating_add(disk_reserve::reserved_bytes(config));
    let needed_bytes = written_bytes.saturating_add(config.disk.free_bytes_min);
    if usable_bytes < needed_bytes {
        let missing_bytes = needed_bytes - usable_bytes;
        return Err(StartError::NoSpaceToConvert { dir: dir.clone(), missing_bytes });
    }
    Ok(())
}

impl Node {
    /// Whether [`Self::convert`] has work to do.
    #[must_use]
    pub fn needs_conversion(&self) -> bool {
        self.shared.conversion.is_pending()
    }

    /// Converts the data of an earlier release together with all other members, however long they take to appear. The future
    /// may be dropped at any time, and the node stopped. It must be dropped when [`Self::stopped`] returns.
    ///
    /// # Errors
    /// Fails if the disk has too little space, or cannot be written.
    pub fn convert(&self) -> Pin<Box<dyn Future<Output = Result<(), StartError>> + Send + '_>> {
        Box::pin(async move {
            let (from, to) = (self.shared.topology().cluster_version(), oldest_version());
            tracing::info!(from, to, "converting the data to a new cluster version before accepting clients");
            // Any member may be the one that raises the version.
            tokio::select! {
                biased;
                () = self.shared.current_topology.until(|topology| topology.cluster_version() >= to) => {}
                Err(error) = self.pass_stages() => return Err(error),
            }
            self.delete_orphans();
            self.shared.conversion.set_stage(None);
            let groups = self.cluster_member.iter().flat_map(|member| &member.cluster.groups);
            groups.for_each(|group| group.push(GroupInput::Converted));
            tracing::info!(version = to, "the data is converted");
            Ok(())
        })
    }

    async fn pass_stages(&self) -> Result<(), StartError> {
        self.await_members().await;
        check_disk_space(&self.shared.config, self.log.live_bytes() + self.bytes_to_copy().await?)?;
        self.enter(ConversionStage::Ready).await;
        upgrade::record_version(&self.shared, oldest_version())?;
        self.enter(ConversionStage::Converting).await;
        disk_reserve::release(&self.shared.config);
        self.release_queues().await?;
        self.enter(ConversionStage::Copying).await;
        self.copy_queues().await?;
        self.enter(ConversionStage::Merging).await;
        self.merge_successors().await?;
        self.enter(ConversionStage::Converted).await;
        while let Err(error) = upgrade::raise(&self.shared, oldest_version()).await {
            tracing::warn!(error, "conversion: cannot raise the cluster version yet; trying again");
            sleep(LOG_INTERVAL).await;
        }
        Ok(())
    }

    /// Moves everything from the old logs to the cold store. No entry of the old version is then left for a leader to send,
    /// so a member never has to apply one after its topology has the new version.
    pub(super) async fn empty_log(&self) -> Result<(), StartError> {
        let mut logged = Instant::now();
        let log_progress = |written: usize, all: usize| {
            if written == all || logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!(written, all, "conversion: writing the queues of shards and groups");
            }
        };
        let (cluster, cold) = (self.cluster(), self.cold.checkpoints());
        let written =
            checkpoint(&self.shared, cluster.as_deref(), &self.log, &cold, &self.former_shards, log_progress);
        written.await.ok_or_else(cannot_write)
    }

    /// Reports a stage to the other members, and waits until they have reached it too.
    async fn enter(&self, stage: ConversionStage) {
        self.shared.conversion.set_stage(Some(stage));
        tracing::info!(?stage, "conversion: this node has reached the next stage");
        self.await_members().await;
    }

    /// Waits until nothing prevents the next stage, and logs what does.
    async fn await_members(&self) {
        let (mut logged, mut last_obstacle) = (Instant::now(), String::new());
        while let Some(obstacle) = self.obstacle().await {
            if logged.elapsed() >= if obstacle == last_obstacle { REMINDER_INTERVAL } else { LOG_INTERVAL } {
                tracing::warn!("conversion: no client is admitted yet, because {obstacle}");
                (logged, last_obstacle) = (Instant::now(), obstacle);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn obstacle(&self) -> Option<String> {
        let cluster = self.cluster()?;
        // No checkpoint can take the messages of such a queue out of the old log.
        let mut homes = (1..=cluster.layout.groups).map(Home::Group).chain([Home::Node(cluster.own_node())]);
        if homes.any(|home| !self.shared.stopped_parts.broken_queues(home).is_empty()) {
            let text = "a queue of this node has stopped after an internal error: restart the node, or return to the \
                        earlier release and delete the queue";
            return Some(text.to_owned());
        }
        // Before the status: its list of members is complete only if this node knew all metadata by then.
        let is_up_to_date = self.control().cluster().is_up_to_date();
        let status = match self.control().cluster().status(false).await {
            Ok(status) => status,
            Err(error) => return Some(error.to_string()),
        };
        // This node has converted its data before a restart, and the others may be serving clients by now.
        if status.version() >= oldest_version() {
            return Some("this node has not applied the end of the conversion yet".to_owned());
        }
        if let Some(obstacle) = status.conversion_obstacle() {
            return Some(obstacle);
        }
        let applied: Vec<_> = cluster.group_statuses().await.iter().map(|own| own.applied_index).collect();
        unapplied_entries(&status, is_up_to_date, &applied)
    }

    /// Wraps a task that may change or move messages, or that expects the queues to run.
    pub(super) fn after_conversion<F: Future<Output = ()>>(
        &self,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let (shared, task) = (Arc::clone(&self.shared), Box::pin(task));
        async move {
            shared.conversion.ended().await;
            task.await;
        }
    }
}

/// Names a group whose replica on this node lacks committed entries. `applied` has this node's index for each group.
///
/// A leader reports itself only after it has committed an entry of its own term. It runs this release, so its commit index
/// is beyond all entries of the earlier release that will ever be committed.
fn unapplied_entries(status: &ClusterStatus, is_up_to_date: bool, applied: &[u64]) -> Option<String> {
    let is_own =
        |group: &GroupOverview| group.members.iter().any(|member| member.node == status.reporting_node);
    // A node that had only just joined gets the metadata after the conversion, and can apply nothing until then.
    status.groups.first().filter(|metadata| is_own(metadata))?;
    let mut groups = status.groups.iter().zip(applied);
    match groups.find(|(group, applied)| is_own(group) && **applied < group.commit_index) {
        Some((GroupOverview { group, commit_index, .. }, applied)) => {
            Some(format!("this node has applied {applied} of the {commit_index} entries of group {group}"))
        }
        None => (!is_up_to_date).then(|| "this node is still receiving the cluster's metadata".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use warren_cluster::manager::cluster_status::{GroupMember, NodeStatus};
    use warren_cluster::upgrade::NodeVersions;

    use super::ConversionStage::{Converted, Converting, Ready, Resuming, Waiting};
    use super::*;

    /// Returns the status that node 1 collects. All nodes are members of group 0, and all but node 1 of group 1.
    fn status(stages: [Option<ConversionStage>; 3]) -> ClusterStatus {
        let node = |(node, conversion)| NodeStatus {
            node,
            name: format!("node{node}"),
            is_up: true,
            cluster_versions: NodeVersions { conversion, ..NodeVersions::default() },
            ..NodeStatus::default()
        };
        let group = |group| GroupOverview {
            group,
            leader: 2,
            commit_index: 9,
            members: (1 + group..=3).map(|node| GroupMember { node, ..GroupMember::default() }).collect(),
            ..GroupOverview::default()
        };
        ClusterStatus {
            reporting_node: 1,
            nodes: (1..).zip(stages).map(node).collect(),
            groups: vec![group(0), group(1)],
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn a_node_leaves_a_stage_only_when_all_members_have_reached_it() {
        let obstacle = |stages: [_; 3]| status(stages.map(Some)).conversion_obstacle();
        assert_eq!(obstacle([Ready, Waiting, Converting]).unwrap(), "these members are still working: node2");
        assert!(obstacle([Converted, Converting, Waiting]).unwrap().ends_with("node2, node3"));
        // After a restart, a node catches up with the others.
        assert_eq!(obstacle([Resuming, Converted, Converted]), None);
        assert_eq!(status([Some(Converted), None, Some(Converted)]).conversion_obstacle(), None);
    }

    #[test]
    fn a_conversion_has_not_begun_while_the_ready_members_wait_for_another() {
        assert!(!status([Ready, Ready, Waiting].map(Some)).has_conversion_begun());
        assert!(status([Ready, Converting, Ready].map(Some)).has_conversion_begun());
        assert!(status([Waiting, Resuming, Waiting].map(Some)).has_conversion_begun());
    }

    #[test]
    fn the_error_asks_for_no_less_space_than_is_missing() {
        let error = StartError::NoSpaceToConvert { dir: "data".into(), missing_bytes: (3 << 20) + 1 };
        assert!(error.to_string().contains("Free 4 MiB more"), "{error}");
    }

    #[test]
    fn missing_members_and_leaders_are_named() {
        let mut status = status([Some(Waiting); 3]);
        status.groups[1].leader = 0;
        assert_eq!(status.conversion_obstacle().unwrap(), "group 1 has no leader to commit its log");
        status.nodes[2] = NodeStatus { name: "node3".to_owned(), ..NodeStatus::default() };
        assert!(status.conversion_obstacle().unwrap().contains("down or run an earlier release: node3."));
    }

    #[test]
    fn a_node_waits_for_the_entries_of_its_own_replicas() {
        let mut status = status([Some(Waiting); 3]);
        let expected = "this node has applied 8 of the 9 entries of group 0";
        assert_eq!(unapplied_entries(&status, true, &[8, 0]).unwrap(), expected);
        assert_eq!(unapplied_entries(&status, true, &[9, 0]), None);
        assert!(unapplied_entries(&status, false, &[9, 0]).is_some());
        status.groups[0].members.remove(0);
        assert_eq!(unapplied_entries(&status, false, &[0, 0]), None);
    }
}
