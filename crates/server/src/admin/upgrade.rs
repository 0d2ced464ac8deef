//! Finalizes an upgrade without a command, as an operator would. `crates/cluster/src/upgrade.rs` has the rules.

use std::sync::Arc;
use std::time::Duration;

use warren_node::base::shared::Shared;
use warren_storage::newest_version;

use super::control::ClusterAdmin;
use super::control::ClusterCommand;

use warren_cluster::upgrade::own_versions;

/// Interval for asking the other nodes whether their time has come too.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Finalizes an upgrade when its time has come. Returns when the newest version is in use, or if only a command may
/// finalize it.
pub(crate) async fn finalize_when_due(shared: Arc<Shared>, cluster: ClusterAdmin) {
    let versions = || own_versions(&shared);
    let is_pending = || versions().in_use < newest_version() && !shared.shutdown.has_begun();
    if is_pending() {
        tracing::info!(
            finalize_in_s = versions().finalize_in_s,
            "upgrade not finalized: the previous release can still use this data; see `warren cluster status`"
        );
    }
    while let Some(left_s) = versions().finalize_in_s.filter(|_| is_pending()) {
        if left_s == 0
            && cluster.status(false).await.is_ok_and(|status| status.finalize_in_s() == Some(0))
            && let Err(error) = cluster.run(ClusterCommand::FinalizeUpgrade).await
        {
            tracing::debug!(%error, "cannot finalize the upgrade yet");
        }
        tokio::time::sleep(RETRY_INTERVAL.max(Duration::from_secs(left_s))).await;
    }
}
