//! Opens log and cold store and recovers the state that the tasks start with.

use std::path::PathBuf;
use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::{GroupId, METADATA_GROUP, MailboxLayout};
use warren_broker::queue::{chunk_fits, part_count};
use warren_broker::topology::Topology;
use warren_cluster::handle::Cluster;
use warren_cluster::inputs::{GroupInput, MetadataGroupInput};
use warren_cluster::repair::restart_for_repair;
use warren_config::Config;
use warren_node::base::inputs::{MetadataInput, ShardInput, TransactionInput};
use warren_node::base::shared::{METADATA_SHARD, Shared, TRANSACTIONS_SHARD};
use warren_node::queues::cold::ColdThreads;
use warren_platform::task;
use warren_replication::shard_of;
use warren_storage::log::{LostRecords, READABLE_SHARDS};
use warren_storage::{
    ColdBatch, ColdOptions, ColdStore, DirectoryLock, Log, LogHandle, LogPosition, LogWriter, StorageError,
    SyncPolicy, open_directory,
};

use super::failure::{Failure, StartError};
use super::repair::load_member;
use crate::start::recover::{RecoveredState, Salvage, recover};

pub(super) fn shard_count(config: &Config) -> u16 {
    match config.node.shards {
        0 => u16::try_from(warren_platform::thread::cores()).unwrap_or(1),
        shards => shards,
    }
}

pub(super) async fn lock_directory(dir: PathBuf) -> Result<DirectoryLock, StartError> {
    let opened = task::spawn_blocking(move || open_directory(&dir)).await;
    Ok(opened.map_err(|error| StartError::System(format!("cannot open the data directory: {error}")))??)
}

pub(super) fn load(
    config: &Config,
    directory: &DirectoryLock,
    cold: &ColdOptions,
    layout: MailboxLayout,
    now_ms: u64,
    salvage: bool,
) -> Result<(ColdStore, RecoveredState), StartError> {
    let source = Source { config, directory, options: cold, layout, now_ms };
    if layout.groups > 0 {
        return load_member(&source, salvage);
    }
    let open = |salvage: Option<&mut Salvage>| {
        let Some(salvage) = salvage else { return ColdStore::open(&directory.cold_dir(), cold) };
        let (store, losses) = ColdStore::salvage(&directory.cold_dir(), cold, part_count, chunk_check(cold))?;
        salvage.add_cold_losses(losses);
        Ok(store)
    };
    Ok(load_from(&source, salvage.then(Salvage::default), open)?)
}

/// Returns the test for whether a chunk fits its descriptor. A trial has none: if it rebuilds the store, it copies only
/// the beginning of each chunk, and would then report all of them as lost.
pub(super) fn chunk_check(options: &ColdOptions) -> fn(&[u8], &[bytes::Bytes]) -> bool {
    if options.is_trial { |_, _| true } else { chunk_fits }
}

/// A data directory, and the settings with which it is recovered.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    config: &'a Config,
    pub(super) directory: &'a DirectoryLock,
    pub(super) options: &'a ColdOptions,
    pub(super) layout: MailboxLayout,
    now_ms: u64,
}

/// Recovers the state with the store that `open` returns.
pub(super) fn load_from(
    source: &Source<'_>,
    mut salvage: Option<Salvage>,
    open: impl FnOnce(Option<&mut Salvage>) -> Result<ColdStore, StorageError>,
) -> Result<(ColdStore, RecoveredState), StorageError> {
    let Source { config, directory, layout, now_ms, .. } = *source;
    let (log_dir, cold_dir) = (directory.log_dir(), directory.cold_dir());
    let has_log = Log::exists(&log_dir)?;
    // A salvage that was interrupted between its two renames continues.
    let is_replaced =
        salvage.is_some() && ColdStore::exists(&cold_dir.with_extension("salvage").join("cold"));
    if has_log && !ColdStore::exists(&cold_dir) && !is_replaced {
        let content = "metadata and messages older than the log";
        require_salvage(cold_dir, content, LostRecords::Released, salvage.as_mut())?;
    }
    let are_revocable = config.storage.sync != SyncPolicy::Always || config.cluster.is_some();
    let cold = open(salvage.as_mut())?.with_revocable_settlements(are_revocable);
    let is_new = cold.applied()?.is_empty() && cold.metadata().next().is_none();
    if !has_log && !is_new {
        let content = "changes confirmed since the last checkpoint";
        require_salvage(log_dir, content, LostRecords::Unknown, salvage.as_mut())?;
    }
    let recovered = recover(config, directory, &cold, layout, now_ms, salvage)?;
    // This also flushes the decisions of a salvage, before clients can rely on them.
    cold.follow_log(recovered.log.marks())?;
    for loss in &recovered.salvage_report.losses {
        tracing::warn!("salvage: {loss}");
    }
    if is_new {
        record_log_exists(&cold)?;
    }
    Ok((cold, recovered))
}

/// Fails, or warns if `salvage` is set. Without the missing part, the node would start as if it were new, and
/// its next checkpoint would make the loss permanent.
fn require_salvage(
    path: PathBuf,
    content: &'static str,
    lost: LostRecords<'_>,
    salvage: Option<&mut Salvage>,
) -> Result<(), StorageError> {
    let missing = StorageError::MissingPart { path, content };
    let Some(salvage) = salvage.filter(|salvage| !salvage.is_automatic()) else { return Err(missing) };
    tracing::warn!("salvage: {missing}");
    salvage.add_damage(&missing, lost, |_| false);
    Ok(())
}

/// Records that the data directory has a log. Until then, a missing log may be due to an interrupted first
/// start; afterwards it is data loss.
fn record_log_exists(cold: &ColdStore) -> Result<(), StorageError> {
    let mut batch = ColdBatch::new();
    batch.put_applied(METADATA_SHARD, 0);
    cold.write(batch)?;
    cold.flush()
}

/// After a typing error in `recovery.without_queues`, the queue that was meant runs.
pub(super) fn warn_of_unknown_queues(config: &Config, topology: &Topology) {
    let queues = topology.all_queues();
    for name in config.recovery.unknown_queues(&queues.iter().map(|queue| (&*queue.vhost, &*queue.name))) {
        tracing::warn!(
            "recovery.without_queues names \"{name}\", but this node knows no such queue: correct or remove it"
        );
    }
}

pub(super) fn start_log(
    writer: LogWriter,
    shared: &Arc<Shared>,
    cluster: Option<Arc<Cluster>>,
    failure: &Failure,
) -> LogHandle {
    let node = Arc::clone(shared);
    let on_synced = move |synced: &[LogPosition]| {
        for LogPosition { shard, index } in synced {
            if *shard == TRANSACTIONS_SHARD {
                node.transactions.push(TransactionInput::LogSynced(*index));
                continue;
            }
            if READABLE_SHARDS.contains(shard) {
                group_synced(cluster.as_deref(), *shard - shard_of(METADATA_GROUP), *index);
                continue;
            }
            match shard.checked_sub(1).and_then(|number| node.queues.local().get(usize::from(number))) {
                Some(shard) => shard.push(ShardInput::LogSynced(*index)),
                None => node.metadata.push(MetadataInput::LogSynced(*index)),
            }
        }
    };
    let failure = failure.clone();
    writer.start(Box::new(on_synced), Box::new(move |error| failure.set(&error)))
}

fn group_synced(cluster: Option<&Cluster>, group: GroupId, index: u64) {
    let Some(cluster) = cluster else {
        return debug_unreachable!("only a member of a cluster writes records of groups");
    };
    if group == METADATA_GROUP {
        cluster.metadata.push(MetadataGroupInput::LogSynced(index));
    } else if let Some(mailbox) = cluster.group(group) {
        mailbox.push(GroupInput::LogSynced(index));
    } else {
        debug_unreachable!("only an existing group writes records");
    }
}

pub(super) fn start_cold(
    cold: Arc<ColdStore>,
    log: &LogHandle,
    shared: &Arc<Shared>,
    failure: &Failure,
) -> Result<ColdThreads, StartError> {
    let relaxed_log = (shared.config.storage.sync != SyncPolicy::Always).then(|| log.clone());
    let (shared, failure) = (Arc::clone(shared), failure.clone());
    let on_failure = move |error: StorageError| {
        if matches!(error, StorageError::DamagedStore { .. }) {
            restart_for_repair(&shared.config, &shared.shutdown, shared.cluster.as_deref());
        }
        failure.set(&error);
    };
    ColdThreads::start(cold, relaxed_log, on_failure)
        .map_err(|error| StartError::System(format!("cannot start the cold store's threads: {error}")))
}
