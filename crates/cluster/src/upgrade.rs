//! Upgrades: raises the cluster version when all nodes run the new release.
//!
//! No node coordinates this. Each one reports how long it still waits, and any node may raise the version when none
//! waits any more. A second raise has no effect.

use serde::{Deserialize, Serialize};
use warren_broker::topology::Command;
use warren_broker::versions::{self, ClusterVersion};
use warren_node::base::conversion::ConversionStage;
use warren_node::base::events::topology::INTERNAL_USER;
use warren_node::base::shared::Shared;
use warren_storage::{StorageError, newest_version};

use super::manager::cluster_status::{ClusterStatus, NodeStatus};

/// The cluster versions of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct NodeVersions {
    /// The cluster version, as far as the node knows.
    pub in_use: ClusterVersion,
    /// The newest version that its release supports.
    pub newest: ClusterVersion,
    /// Seconds until the node agrees to use `newest` without a command; `None` if it never does.
    pub finalize_in_s: Option<u64>,
    /// Set while the node converts the data of an earlier release, and serves no clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversion: Option<ConversionStage>,
}

impl Default for NodeVersions {
    /// Returns the versions of a node that reports none.
    fn default() -> Self {
        Self { in_use: versions::FIRST, newest: versions::FIRST, finalize_in_s: None, conversion: None }
    }
}

impl ClusterStatus {
    /// Returns the cluster version.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.nodes.iter().map(|node| node.cluster_versions.in_use).max().unwrap_or(versions::FIRST)
    }

    /// Returns the version to which the cluster can be raised now, or `None` if no node supports a newer one.
    ///
    /// # Errors
    /// Names the nodes that prevent the raise.
    pub fn next_version(&self) -> Result<Option<ClusterVersion>, String> {
        let next = self.version().saturating_add(1);
        let is_ready = |node: &&NodeStatus| node.is_up && node.cluster_versions.newest >= next;
        let (ready, others): (Vec<_>, Vec<_>) = self.nodes.iter().partition(is_ready);
        if ready.is_empty() || others.is_empty() {
            return Ok((!ready.is_empty()).then_some(next));
        }
        let problem = |node: &NodeStatus| {
            format!("{} {}", node.name, if node.is_up { "runs the previous release" } else { "is down" })
        };
        let problems: Vec<_> = others.into_iter().map(problem).collect();
        Err(format!("version {next} cannot be used yet: {}", problems.join(", ")))
    }

    /// Returns the stage of the conversion on the node that collected the status.
    #[must_use]
    pub fn conversion(&self) -> Option<ConversionStage> {
        self.nodes.iter().find(|node| node.node == self.reporting_node)?.cluster_versions.conversion
    }

    /// Returns whether some member reports that the earlier release refuses its data.
    #[must_use]
    pub fn has_conversion_begun(&self) -> bool {
        let mut stages = self.nodes.iter().filter_map(|node| node.cluster_versions.conversion);
        stages.any(|stage| !matches!(stage, ConversionStage::Waiting | ConversionStage::Ready))
    }

    /// Returns why the node that collected the status cannot begin the next stage of its conversion, as a text for the
    /// operator. A node that has nothing to convert holds nobody up.
    #[must_use]
    pub fn conversion_obstacle(&self) -> Option<String> {
        let stage = self.conversion()?;
        let names = |matches: &dyn Fn(&NodeStatus) -> bool| {
            let found = self.nodes.iter().filter(|node| matches(node)).map(|node| node.name.as_str());
            Some(found.collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
        };
        if let Some(missing) = names(&|node| !node.is_up) {
            return Some(format!(
                "these members are down or run an earlier release: {missing}. Start them with this release, or \
                 remove a lost one with `warren cluster forget`"
            ));
        }
        if let Some(group) = self.groups.iter().find(|group| !group.has_leader()) {
            return Some(format!("group {} has no leader to commit its log", group.group));
        }
        let behind = names(&|node| node.cluster_versions.conversion.is_some_and(|other| other < stage))?;
        Some(format!("these members are still working: {behind}"))
    }

    /// Returns the seconds until the version rises by itself; `None` if a node waits for a command.
    #[must_use]
    pub fn finalize_in_s(&self) -> Option<u64> {
        self.nodes.iter().try_fold(0, |longest, node| Some(node.cluster_versions.finalize_in_s?.max(longest)))
    }
}

/// Returns the versions of this node.
pub fn own_versions(shared: &Shared) -> NodeVersions {
    let Shared { config, clock, .. } = shared;
    let after_s = config
        .cluster
        .as_ref()
        .map_or(config.node.finalize_upgrade_after_s, |cluster| cluster.finalize_upgrade_after_s);
    let uptime_s = clock.steady_ms().saturating_sub(clock.started_ms()) / 1000;
    NodeVersions {
        in_use: shared.topology().cluster_version(),
        newest: newest_version(),
        finalize_in_s: (after_s > 0).then(|| after_s.saturating_sub(uptime_s)),
        conversion: shared.conversion.stage(),
    }
}

/// Calls `raise` if all nodes support the next version. Returns a text for the operator, also as the error.
pub async fn finalize<F: Future<Output = Result<(), String>>>(
    status: &ClusterStatus,
    raise: impl FnOnce(ClusterVersion) -> F,
) -> Result<String, String> {
    let Some(version) = status.next_version()? else {
        return Ok(format!("nothing to finalize: cluster version {} is the newest", status.version()));
    };
    raise(version).await?;
    Ok(format!("upgrade finalized: cluster version {version} is in use"))
}

/// Raises the cluster version without asking other nodes, and waits until this is durable.
pub async fn raise(shared: &Shared, version: ClusterVersion) -> Result<(), String> {
    if shared.cluster.is_none() {
        // In a cluster, each node does this when it applies the command.
        record_version(shared, version).map_err(|error| error.to_string())?;
    }
    let applied = shared.apply(INTERNAL_USER, Command::RaiseClusterVersion { version }).await;
    let is_synced = shared.wait_for_metadata_sync(applied.map_err(|error| error.text)?.log_index).await;
    if is_synced { Ok(()) } else { Err("the node is stopping".to_owned()) }
}

/// Marks the data directory with a cluster version, so that earlier releases refuse it.
///
/// # Errors
/// If the file cannot be written, or this release does not support the version.
pub fn record_version(shared: &Shared, version: ClusterVersion) -> Result<(), StorageError> {
    if let Some(file) = shared.format_file.get()
        && file.raise(version)?
    {
        tracing::info!(version, "cluster version in use; earlier releases cannot open this data directory");
    }
    Ok(())
}
