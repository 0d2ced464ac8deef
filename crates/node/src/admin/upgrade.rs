//! Finalizes an upgrade without a command, as an operator would. `cluster/upgrade.rs` has the rules.

use std::sync::Arc;
use std::time::Duration;

use warren_storage::newest_version;

use super::control::ClusterAdmin;
use super::control::ClusterCommand;
use crate::base::shared::Shared;

use crate::cluster::upgrade::own_versions;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Finalizes an upgrade when its time has come. Returns when the newest version is in use.
pub(crate) async fn finalize_when_due(shared: Arc<Shared>, cluster: ClusterAdmin) {
    let is_pending = || {
        own_versions(&shared.config, &shared.clock, &shared.current_topology).in_use < newest_version()
            && !shared.shutdown.has_begun()
    };
    if is_pending() {
        tracing::info!(
            finalize_in_s =
                own_versions(&shared.config, &shared.clock, &shared.current_topology).finalize_in_s,
            "upgrade not finalized: the previous release can still use this data; see `warren cluster status`"
        );
    }
    while is_pending() {
        if own_versions(&shared.config, &shared.clock, &shared.current_topology).finalize_in_s == Some(0)
            && cluster.status(false).await.is_ok_and(|status| status.finalize_in_s() == Some(0))
            && let Err(error) = cluster.run(ClusterCommand::FinalizeUpgrade).await
        {
            tracing::debug!(%error, "cannot finalize the upgrade yet");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
