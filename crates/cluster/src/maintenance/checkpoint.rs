//! Checkpoints: live messages move to the cold store, and the log is released. They begin when the log
//! exceeds its size limit, when many messages were deleted, or during a disk alarm, so that disk space is freed. A
//! damaged log segment causes one too: its content is still in memory, and a restart must not need it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use warren_broker::ids::{Home, METADATA_GROUP, QueueId};
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::inputs::{MetadataInput, ShardInput, TransactionInput};
use warren_node::base::mailbox::Mailbox;
use warren_node::base::resources::resource_alarm::Resource;
use warren_node::base::shared::{METADATA_SHARD, Shared, TRANSACTIONS_SHARD};
use warren_node::queues::cold::CheckpointLink;
use warren_platform::{sometimes, task};
use warren_replication::shard_of;
use warren_storage::{LogHandle, LogPosition};

use super::broken_queues::write_from_log;
use crate::handle::Cluster;
use crate::inputs::{GroupInput, MetadataGroupInput};
use crate::repair::RepairState;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// During a disk alarm, deleted data is removed from disk after this number of checks. Publishers wait for
/// the space, and while they wait the log does not grow enough to cause a checkpoint.
const CHECKS_PER_FLUSH: u32 = 25;
/// Deleted messages of at least this size cause a checkpoint. Smaller amounts wait for the next one.
const DELETED_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Minimum number of checks between a checkpoint and the next one for deleted messages.
const CHECKS_PER_DELETION: u32 = 150;
/// Minimum number of checks between a checkpoint and the next one for a damaged segment. A replicated group may keep the
/// segment for a while.
const CHECKS_PER_REPAIR: u32 = 10;
/// Minimum number of checks between two flushes for new declarations.
const CHECKS_PER_DECLARATIONS: u32 = 25;

/// Watches the size of the log until the node ends. `former_shards` are log positions of shards that no
/// longer exist. If the log `is_damaged`, begins with a checkpoint: the next start must not find the damage
/// again.
pub async fn run(
    shared: Arc<Shared>,
    cluster: Option<Arc<Cluster>>,
    log: LogHandle,
    cold: CheckpointLink,
    former_shards: Vec<(u16, u64)>,
    is_damaged: bool,
) {
    if let Some(cluster) = &shared.cluster {
        // The messages of these queues are only in the log, and no shard would write them to the cold store yet.
        if !cluster.undeclared_queues().is_empty() {
            cluster.up_to_date(&shared.clock).await;
        }
    }
    if is_damaged {
        if checkpoint(&shared, cluster.as_deref(), &log, &cold, &former_shards, |_, _| {}).await.is_none() {
            return;
        }
        RepairState::finish(&shared.config.node.data_dir);
    }
    let (mut schedule, mut checks_since_flush) = (Schedule::default(), 0);
    let mut declarations = DeclarationCopies { index: shared.metadata_sync.index(), checks_left: 0 };
    loop {
        tokio::time::sleep(shared.clock.until_next(CHECK_INTERVAL)).await;
        if declarations.update(&shared, &cold).await.is_none() {
            return;
        }
        let is_disk_short = shared.resources.alarms.is_active(Resource::Disk);
        checks_since_flush = if is_disk_short { checks_since_flush + 1 } else { 0 };
        let live_bytes = log.live_bytes();
        let mut is_due =
            schedule.is_due(live_bytes, shared.config.storage.log_bytes_max, cold.deleted_bytes());
        if checks_since_flush == CHECKS_PER_FLUSH {
            checks_since_flush = 0;
            // Only a checkpoint frees the log, which may be most of what a small disk contains.
            is_due |= schedule.has_log_grown(live_bytes) && shared.resources.disk_budget.fits_checkpoint();
            if !is_due && !cold.flush(Vec::new()).await {
                return;
            }
        }
        is_due |= schedule.may_repair() && log.damage().present > 0 && log.close_damaged_segment();
        if is_due {
            cold.reset_deleted_bytes();
            if checkpoint(&shared, cluster.as_deref(), &log, &cold, &former_shards, |_, _| {}).await.is_none()
            {
                return;
            }
            schedule.checkpoint_done(log.live_bytes(), shared.config.storage.segment_bytes);
            tracing::debug!(log_bytes_before = live_bytes, log_bytes = log.live_bytes(), "checkpoint done");
        }
    }
}

/// Makes the cold store's copy of new declarations durable soon.
///
/// Otherwise a declaration would exist only as one log record until the next checkpoint, which may be weeks away. One
/// damaged sector would then cost a queue its name, its arguments and its bindings. In a cluster, the other nodes have
/// copies.
struct DeclarationCopies {
    /// Index of the last metadata record that is flushed.
    index: u64,
    checks_left: u32,
}

impl DeclarationCopies {
    /// Performs one check. Returns `None` if the node is stopping or the cold store has failed.
    async fn update(&mut self, shared: &Shared, cold: &CheckpointLink) -> Option<()> {
        self.checks_left = self.checks_left.saturating_sub(1);
        if shared.cluster.is_some() || self.checks_left > 0 || shared.metadata_sync.index() <= self.index {
            return Some(());
        }
        self.index = request_index(&shared.metadata, MetadataInput::Checkpoint).await?;
        self.checks_left = CHECKS_PER_DECLARATIONS;
        cold.flush_without_compaction(vec![(METADATA_SHARD, self.index)]).await.then_some(())
    }
}

/// Decides when a checkpoint is due.
#[derive(Debug, Default)]
struct Schedule {
    checks_since_checkpoint: u32,
    /// Size of the log after the last checkpoint.
    log_bytes_left: u64,
    /// Size of the log below which another checkpoint would release too little.
    next_checkpoint_bytes: u64,
}

impl Schedule {
    /// Performs one check.
    fn is_due(&mut self, log_bytes: u64, log_bytes_max: u64, deleted_bytes: u64) -> bool {
        self.checks_since_checkpoint += 1;
        let is_log_full = log_bytes > log_bytes_max.max(self.next_checkpoint_bytes);
        let are_deletions_due = self.checks_since_checkpoint >= CHECKS_PER_DELETION;
        is_log_full || are_deletions_due && deleted_bytes >= DELETED_BYTES_MIN
    }

    fn has_log_grown(&self, log_bytes: u64) -> bool {
        log_bytes > self.log_bytes_left
    }

    fn may_repair(&self) -> bool {
        self.checks_since_checkpoint >= CHECKS_PER_REPAIR
    }

    fn checkpoint_done(&mut self, log_bytes: u64, segment_bytes: u64) {
        (self.checks_since_checkpoint, self.log_bytes_left) = (0, log_bytes);
        // Some of the log may not be released until the next checkpoint. It must not cause one checkpoint
        // after another.
        self.next_checkpoint_bytes = log_bytes + segment_bytes;
    }
}

/// Runs a checkpoint. Returns `None` if the node is stopping or the cold store has failed. After each shard and group,
/// `on_progress` gets the number of those that are written, and the number of all.
pub async fn checkpoint(
    shared: &Shared,
    cluster: Option<&Cluster>,
    log: &LogHandle,
    cold: &CheckpointLink,
    former_shards: &[(u16, u64)],
    mut on_progress: impl FnMut(usize, usize),
) -> Option<()> {
    let (shards, groups) = (shared.queues.local(), cluster.map_or(&[][..], |cluster| &cluster.groups));
    let parts = shards.len() + groups.len();
    let broken_queues = || shared.stopped_parts.broken_queues(Home::Node(shared.queues.own_node()));
    let broken = broken_queues();
    let mut applied = former_shards.to_vec();
    applied.push((METADATA_SHARD, request_index(&shared.metadata, MetadataInput::Checkpoint).await?));
    // Before the shards: everything the transactions task has sent them is then included in their checkpoint.
    let index = request_index(&shared.transactions, TransactionInput::Checkpoint).await?;
    applied.push((TRANSACTIONS_SHARD, index));
    for (number, shard) in (1u16..).zip(shards) {
        applied.push((number, request_index(shard, ShardInput::Checkpoint).await?));
        on_progress(number.into(), parts);
    }
    // A queue that has panicked in the meantime was not written, and may still get a commit of the transactions task.
    // The next checkpoint takes care of it.
    if broken_queues() != broken
        || !write_broken_queues(&shared.current_topology, log, cold, &broken, &applied).await
    {
        return Some(());
    }
    for (number, group) in (1..).zip(groups) {
        // The group reports the index it needs after the flush, below.
        request_index(group, GroupInput::Checkpoint).await?;
        on_progress(shards.len() + number, parts);
    }
    sometimes!("a checkpoint is written but not flushed");
    if !cold.flush(applied.clone()).await {
        return None;
    }
    for (number, group) in (1..).zip(groups) {
        applied.push((shard_of(number), request_index(group, GroupInput::Flushed).await?));
    }
    if let Some(cluster) = cluster {
        applied.push((
            shard_of(METADATA_GROUP),
            request_index(&cluster.metadata, MetadataGroupInput::Flushed).await?,
        ));
    }
    sometimes!("a checkpoint is flushed but the log is not released");
    let synced: Vec<_> = applied.into_iter().map(|(shard, index)| LogPosition { shard, index }).collect();
    let log = log.clone();
    task::spawn_blocking(move || log.release(&synced)).await.ok().map(drop)
}

/// Returns false if only the log has some of their messages, so that it must not be released.
async fn write_broken_queues(
    current_topology: &CurrentTopology,
    log: &LogHandle,
    cold: &CheckpointLink,
    broken: &[QueueId],
    applied: &[(u16, u64)],
) -> bool {
    let durable_entry = |id: &QueueId| {
        current_topology.snapshot().queue_by_id(*id).filter(|entry| entry.survives_restart()).cloned()
    };
    let entries: Vec<_> = broken.iter().filter_map(durable_entry).collect();
    if entries.is_empty() {
        return true;
    }
    let Some(store) = cold.store_after_writes().await else { return false };
    let (log_dir, applied) = (log.dir().to_path_buf(), applied.to_vec());
    let written = task::spawn_blocking(move || write_from_log(&store, &log_dir, &entries, &applied));
    let reason = match written.await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => error.to_string(),
        Err(panic) => panic.to_string(),
    };
    tracing::error!(
        reason,
        "the write-ahead log cannot be truncated, because a stopped queue still needs it: export and delete \
         the queue"
    );
    false
}

/// Waits for the log index with which a task answers. Returns `None` if the task has ended.
async fn request_index<T>(task: &Mailbox<T>, request: fn(oneshot::Sender<u64>) -> T) -> Option<u64> {
    let (reply, index) = oneshot::channel();
    task.push(request(reply));
    index.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_messages_cause_a_checkpoint_within_half_a_minute() {
        let mut schedule = Schedule::default();
        let deletes =
            |schedule: &mut Schedule| (1..=1000).find(|_| schedule.is_due(5, 100, DELETED_BYTES_MIN));
        for _ in 0..2 {
            assert_eq!(deletes(&mut schedule), Some(CHECKS_PER_DELETION));
            assert!(CHECK_INTERVAL * CHECKS_PER_DELETION <= Duration::from_secs(30));
            schedule.checkpoint_done(5, 10);
        }
        assert!(!(0..1000).any(|_| schedule.is_due(5, 100, DELETED_BYTES_MIN - 1)));
        assert_eq!(deletes(&mut schedule), Some(1));
    }

    #[test]
    fn a_log_that_cannot_be_released_does_not_cause_one_checkpoint_after_another() {
        let mut schedule = Schedule::default();
        assert!(!schedule.is_due(100, 100, 0) && schedule.is_due(101, 100, 0));
        schedule.checkpoint_done(101, 10);
        assert!(!schedule.is_due(111, 100, 0) && schedule.is_due(112, 100, 0));
    }
}
