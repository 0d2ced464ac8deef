//! Checks the data directory of a stopped node, without changing it.
//!
//! The check is a real salvage, of a [`ScratchCopy`]. So it reads everything that a start with `--salvage` reads, and
//! cannot disagree with it about the losses.

use std::path::Path;

use warren_broker::ids::MailboxLayout;
use warren_cluster::formation::membership::Membership;
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_storage::{ColdOptions, ScratchCopy, StorageError, open_directory};

use super::failure::StartError;
use super::load::{load, shard_count};
use crate::start::recover::SalvageReport;

/// The result of [`check_directory`].
#[derive(Debug)]
pub enum CheckResult {
    /// A start with `--salvage` would succeed. Its report has no damage if the directory is intact.
    Readable {
        report: SalvageReport,
        /// Whether the directory belongs to a node of a cluster.
        is_clustered: bool,
    },
    /// Even a start with `--salvage` would fail, for this reason.
    Unusable(String),
}

/// Reads all data in `node.data_dir`. Temporary files go to a new directory inside `scratch_dir`.
///
/// # Errors
/// When the check is not possible: the directory has no data, a node uses it, rights or temporary space are lacking.
pub fn check_directory(config: &Config, scratch_dir: &Path) -> Result<CheckResult, String> {
    let dir = &config.node.data_dir;
    if !["FORMAT", "log", "cold"].iter().any(|name| dir.join(name).exists()) {
        return Err(format!("'{}' is not a data directory: name one with --data-dir", dir.display()));
    }
    let copy = ScratchCopy::create(dir, scratch_dir).map_err(|error| match error {
        StorageError::Locked { .. } => {
            format!("{error}: stop the node, or run `warren health` while it runs")
        }
        error => error.to_string(),
    })?;
    let membership = match Membership::read(dir) {
        Ok(membership) => membership,
        Err(reason) => return Ok(CheckResult::Unusable(reason)),
    };
    let shards = shard_count(config);
    let layout = membership.as_ref().map_or_else(
        || MailboxLayout::single_node(shards),
        |membership| MailboxLayout { node: membership.node, shards, groups: membership.groups },
    );
    match try_salvage(config, &copy, layout) {
        Ok(mut report) => {
            report.damage.iter_mut().for_each(|text| *text = copy.with_original_paths(text));
            Ok(CheckResult::Readable { report, is_clustered: membership.is_some() })
        }
        Err(StartError::Storage(error)) if !matches!(error, StorageError::Io { .. }) => {
            Ok(CheckResult::Unusable(copy.with_original_paths(&error.to_string())))
        }
        Err(error) => Err(error.to_string()),
    }
}

fn try_salvage(
    config: &Config,
    copy: &ScratchCopy,
    layout: MailboxLayout,
) -> Result<SalvageReport, StartError> {
    let directory = open_directory(copy.path())?;
    let now_ms = Clock::resume(copy.path(), None)?.now_ms();
    let options = ColdOptions { is_trial: true, ..ColdOptions::default() };
    let (_, recovered) = load(config, &directory, &options, layout, now_ms, true)?;
    Ok(recovered.salvage_report)
}
