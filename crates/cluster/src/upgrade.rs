//! Upgrades: raises the cluster version when all nodes run the new release.
//!
//! No node coordinates this. Each one reports how long it still waits, and any node may raise the version when none
//! waits any more. A second raise has no effect.

use serde::{Deserialize, Serialize};
use warren_broker::topology::Command;
use warren_broker::versions::{self, ClusterVersion};
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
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
}

impl Default for NodeVersions {
    /// Returns the versions of a node that reports none.
    fn default() -> Self {
        Self { in_use: versions::FIRST, newest: versions::FIRST, finalize_in_s: None }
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

    /// Returns the seconds until the version rises by itself; `None` if a node waits for a command.
    #[must_use]
    pub fn finalize_in_s(&self) -> Option<u64> {
        self.nodes.iter().try_fold(0, |longest, node| Some(node.cluster_versions.finalize_in_s?.max(longest)))
    }
}

/// Returns the versions of this node.
pub fn own_versions(config: &Config, clock: &Clock, current_topology: &CurrentTopology) -> NodeVersions {
    let after_s = config
        .cluster
        .as_ref()
        .map_or(config.node.finalize_upgrade_after_s, |cluster| cluster.finalize_upgrade_after_s);
    let uptime_s = clock.steady_ms().saturating_sub(clock.started_ms()) / 1000;
    NodeVersions {
        in_use: current_topology.snapshot().cluster_version(),
        newest: newest_version(),
        finalize_in_s: (after_s > 0).then(|| after_s.saturating_sub(uptime_s)),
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
pub(crate) fn record_version(shared: &Shared, version: ClusterVersion) -> Result<(), StorageError> {
    if let Some(file) = shared.format_file.get()
        && file.raise(version)?
    {
        tracing::info!(version, "cluster version in use; earlier releases cannot open this data directory");
    }
    Ok(())
}
