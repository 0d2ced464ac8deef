//! Opens log and cold store and recovers the state that the tasks start with.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::failure::{Failure, StartError};
use crate::broker::ids::{GroupId, METADATA_GROUP, MailboxLayout, QueueId};
use crate::config::Config;
use crate::node::cluster::inputs::GroupInput;
use crate::node::inputs::{MetadataInput, ShardInput, TransactionInput};
use crate::node::queues::cold::ColdThreads;
use crate::node::queues::recover::{RecoveredState, recover};
use crate::node::shared::{METADATA_SHARD, Shared, TRANSACTIONS_SHARD};
use crate::replication::shard_of;
use crate::storage::log::READABLE_SHARDS;
use crate::storage::{
    ColdBatch, ColdOptions, ColdStore, DirectoryLock, Log, LogHandle, LogPosition, LogWriter, StorageError,
    open_directory,
};

pub(super) fn shard_count(config: &Config) -> u16 {
    match config.node.shards {
        0 => std::thread::available_parallelism()
            .ok()
            .and_then(|cores| u16::try_from(cores.get()).ok())
            .unwrap_or(1),
        shards => shards,
    }
}

pub(super) async fn lock_directory(dir: PathBuf) -> Result<DirectoryLock, StartError> {
    let opened = tokio::task::spawn_blocking(move || open_directory(&dir)).await;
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
    let (log_dir, cold_dir) = (directory.log_dir(), directory.cold_dir());
    let has_log = Log::exists(&log_dir)?;
    let (cold, damaged_queues) = open_cold_store(&cold_dir, cold, has_log, salvage)?;
    let cold = cold.with_log_sync(config.storage.sync);
    let is_new = cold.applied()?.is_empty() && cold.metadata().next().is_none();
    if !has_log && !is_new {
        require_salvage(log_dir, "changes confirmed since the last checkpoint", salvage)?;
    }
    let recovered = recover(config, directory, &cold, layout, now_ms, salvage)?;
    for entry in damaged_queues.into_iter().filter_map(|id| recovered.topology.queue_by_id(QueueId(id))) {
        let (vhost, queue) = (&*entry.vhost, &*entry.name);
        tracing::warn!(vhost, queue, "salvage: messages of a queue are lost");
    }
    if is_new {
        record_log_exists(&cold)?;
    }
    Ok((cold, recovered))
}

/// Also returns the queues that have lost messages in a salvage.
#[cfg(feature = "rocksdb")]
fn open_cold_store(
    dir: &Path,
    options: &ColdOptions,
    has_log: bool,
    salvage: bool,
) -> Result<(ColdStore, BTreeSet<u64>), StorageError> {
    if has_log && !ColdStore::exists(dir) {
        require_salvage(dir.to_path_buf(), "metadata and messages older than the log", salvage)?;
    }
    if salvage {
        return ColdStore::salvage(dir, options, crate::broker::queue::part_count);
    }
    Ok((ColdStore::open(dir, options)?, BTreeSet::new()))
}

#[cfg(not(feature = "rocksdb"))]
fn open_cold_store(
    _: &Path,
    _: &ColdOptions,
    _: bool,
    _: bool,
) -> Result<(ColdStore, BTreeSet<u64>), StorageError> {
    Err(StorageError::Cold {
        action: "open its files",
        reason: "built without the feature rocksdb".to_owned(),
    })
}

/// Fails, or warns if `salvage` is set. Without the missing part, the node would start as if it were new, and
/// its next checkpoint would make the loss permanent.
fn require_salvage(path: PathBuf, content: &'static str, salvage: bool) -> Result<(), StorageError> {
    let missing = StorageError::MissingPart { path, content };
    if !salvage {
        return Err(missing);
    }
    tracing::warn!("salvage: {missing}");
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

pub(super) fn start_log(writer: LogWriter, shared: &Arc<Shared>, failure: &Failure) -> LogHandle {
    let node = Arc::clone(shared);
    let on_synced = move |synced: &[LogPosition]| {
        for LogPosition { shard, index } in synced {
            if *shard == TRANSACTIONS_SHARD {
                node.transactions.push(TransactionInput::LogSynced(*index));
                continue;
            }
            if READABLE_SHARDS.contains(shard) {
                group_synced(&node, *shard - shard_of(METADATA_GROUP), *index);
                continue;
            }
            match shard.checked_sub(1).and_then(|number| node.local_shards().get(usize::from(number))) {
                Some(shard) => shard.push(ShardInput::LogSynced(*index)),
                None => node.metadata.push(MetadataInput::LogSynced(*index)),
            }
        }
    };
    let (shared, failure) = (Arc::clone(shared), failure.clone());
    writer.start(Box::new(on_synced), Box::new(move |error| failure.set(&shared, &error)))
}

fn group_synced(shared: &Shared, group: GroupId, index: u64) {
    if group == METADATA_GROUP {
        shared.metadata.push(MetadataInput::GroupLogSynced(index));
    } else if let Some(mailbox) = shared.cluster.as_ref().and_then(|cluster| cluster.group(group)) {
        mailbox.push(GroupInput::LogSynced(index));
    }
}

pub(super) fn start_cold(
    cold: ColdStore,
    shared: &Arc<Shared>,
    failure: &Failure,
) -> Result<ColdThreads, StartError> {
    let (shared, failure) = (Arc::clone(shared), failure.clone());
    ColdThreads::start(Arc::new(cold), move |error| failure.set(&shared, &error))
        .map_err(|error| StartError::System(format!("cannot start the cold store's threads: {error}")))
}
