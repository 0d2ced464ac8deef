//! Recovers the node's state from disk: rows and chunks of the cold store, and log records that are newer.

mod gaps;
mod groups;
pub(super) mod offsets;
mod progress;
mod salvage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::{GroupId, Home, MailboxLayout, QueueId};
use warren_broker::maps::Map;
use warren_broker::queue::{MemoryPressure, Queue, SPILL_BYTES_MIN};
use warren_broker::topology::{Change, QueueEntry, Row, Topology};
use warren_config::Config;
use warren_replication::PersistentStateBuilder;
use warren_storage::log::{LogReader, LostRecords};
use warren_storage::{
    ColdBatch, ColdStore, DirectoryLock, Entry, Log, LogOptions, LogWriter, StorageError, SyncPolicy,
};

use super::version_1::ConversionStep;
use gaps::Gaps;
use groups::GroupRecords;
pub(crate) use groups::RecoveredGroup;
use progress::Progress;
pub(crate) use salvage::Salvage;
pub use salvage::{Loss, SalvageReport};
use warren_node::base::containment::contain;
use warren_node::base::shared::{METADATA_SHARD, TRANSACTIONS_SHARD};
use warren_node::queues::cold::put_chunk;
use warren_node::queues::replay::{CleanStop, ReplayError, ReplayQueues, batches_of_entry, replay};
use warren_node::queues::restore::restore_queue;
use warren_node::queues::shard::record;

/// Kinds of records whose loss only repeats deliveries.
const DISPENSABLE_KINDS: [u8; 4] = [record::STARTED, record::CLEAN_STOP, record::DELIVERED, record::SETTLE];

/// State recovered from disk.
pub(crate) struct RecoveredState {
    pub(crate) topology: Topology,
    /// Cluster metadata other than the topology.
    pub(crate) cluster_rows: Vec<Row>,
    pub(crate) queues: Vec<(Arc<QueueEntry>, Queue)>,
    /// The queues whose recovery has panicked, and the reasons. They have what could be replayed.
    pub(crate) broken_queues: Vec<(Arc<QueueEntry>, String)>,
    pub(crate) log: LogWriter,
    /// Last log index of each shard, except those of groups.
    pub(crate) indexes: BTreeMap<u16, u64>,
    /// Groups that this node is or was a member of. Their queues are not in `queues`.
    pub(crate) groups: BTreeMap<GroupId, RecoveredGroup>,
    pub(crate) salvage_report: SalvageReport,
    /// Queues of this node whose declarations were lost in its log. The other nodes have them.
    pub(crate) undeclared: BTreeMap<QueueId, Queue>,
}

/// Reads the cold store and replays the log. Without `salvage`, damage is an error.
pub(crate) fn recover(
    config: &Config,
    dir: &DirectoryLock,
    cold: &ColdStore,
    layout: MailboxLayout,
    now_ms: u64,
    salvage: Option<Salvage>,
) -> Result<RecoveredState, StorageError> {
    let options = LogOptions {
        segment_bytes: config.storage.segment_bytes,
        sync: config.storage.sync,
        ..LogOptions::default()
    };
    let is_salvage = salvage.is_some();
    // A rebuilt store may have an old mark and all newer rows. Its salvage has reported what is really lost.
    let mark = cold.mark()?.filter(|_| !salvage.as_ref().is_some_and(Salvage::is_store_rebuilt));
    let mut replay = Replay::new(config, cold, now_ms)?;
    replay.begin_salvage(salvage);
    replay.gaps = Gaps::new(layout.groups);
    let log = Log::recover_beside(mark, &dir.log_dir(), &options, &mut replay, is_salvage)?;
    let mut state = replay.finish(log, layout)?;
    if !config.node.is_temporary {
        if !offsets::are_known(dir.path()) {
            skip_offsets(&mut state, cold, now_ms)?;
        }
        match config.storage.sync {
            SyncPolicy::Always => offsets::set_known(dir.path())?,
            _ => offsets::set_unknown(dir.path())?,
        }
    }
    Ok(state)
}

fn skip_offsets(state: &mut RecoveredState, cold: &ColdStore, now_ms: u64) -> Result<(), StorageError> {
    // The other nodes may have started from copies too. Replicated streams skip when this node leads them.
    state.groups.values_mut().filter(|it| !it.stored.is_empty()).for_each(|it| it.stored.suspect_loss());
    let mut batch = ColdBatch::new();
    for (entry, queue) in state.queues.iter_mut().filter(|(entry, _)| matches!(entry.home, Home::Node(_))) {
        if state.broken_queues.iter().all(|(broken, _)| broken.id != entry.id)
            && let Some(next) = queue.skip_offsets(now_ms)
        {
            tracing::info!(
                vhost = &*entry.vhost,
                stream = &*entry.name,
                next,
                "skipping stream offsets, because the data directory is a copy, or the node crashed with a \
                 relaxed storage.sync"
            );
            store_queue(&mut batch, entry.id.0, queue, now_ms);
        }
    }
    if batch.is_empty() { Ok(()) } else { cold.write(batch).and_then(|()| cold.flush()) }
}

/// A queue during recovery, when its declaration may not be known yet.
#[derive(Default)]
struct RecoveringQueue {
    queue: Queue,

    hot_bytes: usize,
}

/// Joins the parts of metadata rows that were too large for one record.
#[derive(Default)]
struct RowParts {
    bytes: Vec<u8>,
    /// Log index of the part that continues `bytes`.
    next_index: u64,
}

impl RowParts {
    /// Adds the part at `index` of those from `first` to `last`. Returns the rows once they are complete. A crash can
    /// remove the last parts, and a salvage any part.
    fn add(&mut self, index: u64, first: u64, last: u64, part: &[u8]) -> Option<Vec<u8>> {
        if index == first {
            self.bytes.clear();
        } else if index != self.next_index {
            return None;
        }
        self.bytes.extend_from_slice(part);
        self.next_index = index + 1;
        (index == last).then(|| std::mem::take(&mut self.bytes))
    }
}

struct Replay<'a> {
    cold: &'a ColdStore,
    now_ms: u64,
    memory_bytes: usize,
    hot_bytes: usize,
    /// The value of `hot_bytes` above which queues are spilled next.
    spill_at_bytes: usize,
    progress: Progress,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    row_parts: RowParts,
    /// Metadata rows that are newer than the cold store.
    batch: ColdBatch,
    /// Index up to which the cold store contains each shard.
    applied: Map<u16, u64>,
    indexes: BTreeMap<u16, u64>,
    clean_stop: CleanStop,
    queues: Map<u64, RecoveringQueue>,
    queue_rows: Map<u64, Box<[u8]>>,
    groups: GroupRecords,
    /// The first panic of each queue. Such a queue is not spilled, so the cold store keeps what it had.
    panics: BTreeMap<u64, String>,
    salvage: Option<Salvage>,
    /// A power failure may have lost records that counted as synced.
    is_sync_relaxed: bool,
    gaps: Gaps,
}

impl<'a> Replay<'a> {
    fn new(config: &Config, cold: &'a ColdStore, now_ms: u64) -> Result<Self, StorageError> {
        let applied: Map<_, _> = cold.applied()?.into_iter().collect();
        let mut rows = BTreeMap::new();
        for row in cold.metadata() {
            let (key, value) = row?;
            rows.insert(key.into(), value.into());
        }
        let memory_bytes = warren_node::base::resources::messages_bytes(config);
        Ok(Self {
            cold,
            now_ms,
            memory_bytes,
            hot_bytes: 0,
            spill_at_bytes: memory_bytes,
            progress: Progress::default(),
            rows,
            row_parts: RowParts::default(),
            batch: ColdBatch::new(),
            indexes: applied.iter().map(|(shard, index)| (*shard, *index)).collect(),
            applied,
            clean_stop: CleanStop::default(),
            queues: Map::default(),
            queue_rows: cold.queues().collect::<Result<_, _>>()?,
            groups: GroupRecords::default(),
            panics: BTreeMap::new(),
            salvage: None,
            is_sync_relaxed: config.storage.sync != SyncPolicy::Always,
            gaps: Gaps::default(),
        })
    }

    fn begin_salvage(&mut self, salvage: Option<Salvage>) {
        self.salvage = salvage;
        if let Some(salvage) = &mut self.salvage {
            let rows = self.rows.iter().filter_map(|(key, value)| Row::decode(key, value).ok());
            rows.for_each(|row| salvage.add_row(&row));
        }
    }

    fn entry(&mut self, entry: Entry<'_>) -> Result<(), StorageError> {
        self.progress.record_read(entry.payload.len());
        if GroupRecords::is_group_shard(entry.shard) {
            return self.groups.add(&entry);
        }
        let index = self.indexes.entry(entry.shard).or_default();
        let is_after_loss = self.gaps.is_after_loss(entry.shard, *index, entry.index);
        *index = (*index).max(entry.index);
        if is_after_loss && entry.shard != METADATA_SHARD {
            self.salvage.iter_mut().for_each(Salvage::note_unreplicated_loss);
        }
        // The rows after a lost record come from the metadata group instead; see `gaps`.
        if entry.shard == METADATA_SHARD && self.gaps.are_rows_incomplete() {
            return Ok(());
        }
        let malformed = || StorageError::invalid_entry(entry.shard, entry.index, "the payload is malformed");
        let is_of_shard = ![METADATA_SHARD, TRANSACTIONS_SHARD].contains(&entry.shard);
        let is_done = is_of_shard
            && self.clean_stop.note(entry.shard, entry.kind, entry.payload).ok_or_else(malformed)?;
        if is_done || is_stored(&self.applied, &entry) {
            return Ok(());
        }
        match entry.kind {
            record::METADATA_ROWS if entry.shard == METADATA_SHARD => self.replay_rows(&entry),
            record::METADATA_ROWS_PART if entry.shard == METADATA_SHARD => {
                let (first, last, part) = record::read_u64_pair(entry.payload).ok_or_else(malformed)?;
                // More parts follow, or an earlier one is lost.
                let Some(rows) = self.row_parts.add(entry.index, first, last, part) else { return Ok(()) };
                self.replay_rows(&Entry { payload: &rows, ..entry })
            }
            kind => {
                replay(kind, entry.payload, &batches_of_entry(&entry), self).map_err(|error| match error {
                    ReplayError::Storage(error) => error,
                    ReplayError::Malformed => malformed(),
                    ReplayError::NotAMessageRecord => {
                        let reason =
                            format!("unknown record kind {kind}; was it written by a newer version?");
                        StorageError::invalid_entry(entry.shard, entry.index, reason)
                    }
                })
            }
        }
    }

    fn replay_rows(&mut self, entry: &Entry<'_>) -> Result<(), StorageError> {
        let mut payload = entry.payload;
        while !payload.is_empty() {
            let change = Change::decode(&mut payload)
                .map_err(|error| StorageError::invalid_entry(entry.shard, entry.index, error.to_string()))?;
            match change {
                Change::Put(row) => self.put_row(&row),
                Change::Delete(key) => {
                    self.batch.delete_metadata(&key.0);
                    self.rows.remove(&key.0);
                }
            }
        }
        Ok(())
    }

    /// Changes a queue, after loading it from the cold store if necessary.
    fn change_queue(
        &mut self,
        id: u64,
        change: impl FnOnce(&mut RecoveringQueue),
    ) -> Result<(), StorageError> {
        if !self.queues.contains_key(&id) {
            let queue_state = self.restore(id)?;
            self.queues.insert(id, queue_state);
        }
        let Some(queue_state) = self.queues.get_mut(&id) else {
            debug_unreachable!("the queue has just been loaded");
            return Ok(());
        };
        if let Err(reason) = contain(|| change(queue_state)) {
            self.panics.entry(id).or_insert(reason);
        }
        let hot_bytes = if self.panics.contains_key(&id) { 0 } else { queue_state.queue.hot_bytes() };
        self.hot_bytes = self.hot_bytes + hot_bytes - queue_state.hot_bytes;
        queue_state.hot_bytes = hot_bytes;
        Ok(())
    }

    fn restore(&mut self, id: u64) -> Result<RecoveringQueue, StorageError> {
        let row = self.queue_rows.get(&id).map(|row| &row[..]);
        let queue = contain(|| restore_queue(self.cold, id, row)).unwrap_or_else(|reason| {
            self.panics.insert(id, reason);
            Ok(Queue::default())
        })?;
        Ok(RecoveringQueue { queue, ..RecoveringQueue::default() })
    }

    /// Keeps memory use within the limit that applies to a running node.
    ///
    /// Very small queues cannot be spilled, and enough of them exceed the limit for good. If each further record then
    /// caused a pass over all queues, a start with 50,000 of them would take hours. So the next pass waits until as
    /// much has been added as a pass is meant to free.
    fn spill(&mut self) -> Result<(), StorageError> {
        let sizes = self.queues.iter().map(|(id, queue_state)| (queue_state.hot_bytes, *id));
        let mut ids: Vec<_> = sizes.filter(|(bytes, _)| *bytes >= SPILL_BYTES_MIN).collect();
        ids.sort_unstable();
        for (_, id) in ids.into_iter().rev() {
            if self.hot_bytes <= self.memory_bytes / 2 {
                break;
            }
            let (cold, now_ms) = (self.cold, self.now_ms);
            let mut result = Ok(());
            self.change_queue(id, |queue_state| {
                result = spill_queue(cold, id, &mut queue_state.queue, now_ms);
            })?;
            result?;
        }
        // The memory that cannot be freed grows with the queues, and so does the time for a pass.
        let step_bytes = (self.memory_bytes / 2).max(self.hot_bytes / 8);
        self.spill_at_bytes = self.memory_bytes.max(self.hot_bytes.saturating_add(step_bytes));
        Ok(())
    }

    /// Restores the topology from the rows. Also returns the rows of the cluster.
    fn restore_topology(&mut self, layout: MailboxLayout) -> Result<(Topology, Vec<Row>), StorageError> {
        let rows: Result<Vec<_>, _> = self.rows.iter().map(|(key, value)| Row::decode(key, value)).collect();
        let rows = rows.map_err(|error| damaged_topology(&error.to_string()))?;
        let (cluster_rows, rows) = rows.into_iter().partition(|row| matches!(row, Row::Cluster { .. }));
        let rows: Vec<_> = rows;
        let (topology, errors) = Topology::restore_consistent(layout, rows.into_iter());
        for (key, error) in errors {
            // The metadata of a cluster is the same on all nodes, and is not changed here.
            let Some(salvage) = self.salvage.as_mut().filter(|_| layout.groups == 0) else {
                return Err(damaged_topology(&error.to_string()));
            };
            let row = self.rows.remove(&key.0).and_then(|value| Row::decode(&key.0, &value).ok());
            salvage.add_deleted_row(row.as_ref(), error.text);
            self.batch.delete_metadata(&key.0);
        }
        Ok((topology, cluster_rows))
    }

    fn put_row(&mut self, row: &Row) {
        let (key, value) = (row.key().0, row.value());
        self.batch.put_metadata(&key, &value);
        self.rows.insert(key, value);
    }

    /// Declares the vhosts of all queues and exchanges again, so that a lost vhost does not cost its content.
    fn redeclare_vhosts(&mut self) {
        let vhost_of = |(key, value): (&Vec<u8>, &Vec<u8>)| match Row::decode(key, value) {
            Ok(Row::Queue { vhost, .. } | Row::Exchange { vhost, .. }) => Some(vhost),
            _ => None,
        };
        for name in self.rows.iter().filter_map(vhost_of).collect::<BTreeSet<_>>() {
            self.put_row(&Row::Vhost { name });
        }
    }

    /// Declares the queues that have messages and may have lost their declaration.
    fn redeclare_queues(&mut self, topology: &Topology) -> Result<(), StorageError> {
        let vhosts: BTreeSet<_> = topology.vhosts().iter().map(ToString::to_string).collect();
        let stored = self.queue_rows.keys().copied().chain(self.cold.queues_with_chunks()?);
        let ids: BTreeSet<_> = stored.chain(self.queues.keys().copied()).collect();
        // The counter may be lost too. A new queue with a used ID would get the log records of the old one.
        let next_queue = ids.last().map_or(0, |last| last + 1).max(topology.next_queue_id().0);
        self.put_row(&Row::Counter { next_queue });
        for id in ids {
            if !self.salvage.as_ref().is_some_and(|salvage| salvage.may_lack_declaration(id)) {
                continue;
            }
            self.change_queue(id, |_| {})?;
            let queue =
                self.queues.get(&id).map(|state| &state.queue).filter(|queue| queue.stored_count() > 0);
            let rows =
                self.salvage.as_mut().zip(queue).map(|(salvage, queue)| salvage.declare(id, queue, &vhosts));
            rows.iter().flatten().for_each(|row| self.put_row(row));
        }
        Ok(())
    }

    fn finish(mut self, log: LogWriter, layout: MailboxLayout) -> Result<RecoveredState, StorageError> {
        if self.salvage.as_ref().is_some_and(Salvage::has_damage) && layout.groups == 0 {
            self.redeclare_vhosts();
            let (topology, _) = self.restore_topology(layout)?;
            self.redeclare_queues(&topology)?;
        }
        if let Some(salvage) = self.salvage.as_ref().filter(|_| layout.groups > 0) {
            if salvage.was_interrupted() {
                self.groups.for_all(layout.groups, PersistentStateBuilder::skip_damage);
            }
            if salvage.has_damage() {
                self.groups.for_all(layout.groups, PersistentStateBuilder::expect_damaged_store);
                let index = self.indexes.get(&METADATA_SHARD).copied().unwrap_or(0);
                gaps::keep_consistent_rows(self.cold, &mut self.rows, &mut self.batch, index)?;
            }
        }
        let (topology, cluster_rows) = self.restore_topology(layout)?;
        if let Some(salvage) = self.salvage.as_ref().filter(|_| layout.groups > 0) {
            let has_own = topology.unreplicated_queues().iter().any(|queue| queue.node == layout.node);
            salvage.check_automatic(!self.queues.is_empty() || has_own)?;
        }
        self.rows.clear();
        let groups = std::mem::take(&mut self.groups).finish(self.cold, &cluster_rows)?;
        let is_released = ConversionStep::read(self.cold)? >= ConversionStep::Released;
        let is_replicated = |entry: &QueueEntry| match entry.home {
            Home::Group(group) => groups.get(&group).is_some_and(|group| !group.stored.is_empty()),
            Home::Node(_) => is_released && entry.durable,
        };
        let unreplicated = topology.unreplicated_queues().into_iter();
        let predecessors: Vec<_> = unreplicated.filter(|it| it.is_predecessor).map(|it| it.entry).collect();
        let entries = topology.all_queues().into_iter().chain(predecessors.iter().cloned());
        let queues = self.finish_queues(entries, &is_replicated)?;
        self.delete_orphans(&topology, &predecessors, layout.groups > 0)?;
        self.cold.write(std::mem::take(&mut self.batch))?;
        let with_entry = |(id, reason)| Some((Arc::clone(topology.queue_by_id(QueueId(id))?), reason));
        let broken_queues = self.panics.into_iter().filter_map(with_entry).collect();
        let replayed = self.queues.into_iter().map(|(id, state)| (QueueId(id), state.queue));
        let undeclared =
            replayed.filter(|(id, _)| layout.groups > 0 && *id >= topology.next_queue_id()).collect();
        let salvage_report = self.salvage.map(Salvage::into_report).unwrap_or_default();
        Ok(RecoveredState {
            topology,
            cluster_rows,
            queues,
            broken_queues,
            log,
            indexes: self.indexes,
            groups,
            salvage_report,
            undeclared,
        })
    }

    /// Finishes all queues, except those that satisfy `is_replicated`: these are loaded by their
    /// group once it has started.
    fn finish_queues(
        &mut self,
        entries: impl Iterator<Item = Arc<QueueEntry>>,
        is_replicated: &dyn Fn(&QueueEntry) -> bool,
    ) -> Result<Vec<(Arc<QueueEntry>, Queue)>, StorageError> {
        let mut queues = Vec::new();
        for entry in entries {
            if is_replicated(&entry) {
                self.salvage.iter_mut().for_each(|salvage| salvage.count_losses(&entry, None));
                continue;
            }
            let id = entry.id.0;
            let mut queue_state = match self.queues.remove(&id) {
                Some(queue_state) => queue_state,
                None => self.restore(id)?,
            };
            self.salvage
                .iter_mut()
                .for_each(|salvage| salvage.count_losses(&entry, Some(&queue_state.queue)));
            let delivered = self.clean_stop.delivered(entry.id);
            let finished = contain(|| {
                queue_state.queue.set_options(warren_node::queues::shard::queue_options(&entry));
                queue_state.queue.finish_recovery(delivered, self.now_ms);
                if delivered.is_none()
                    && (self.is_sync_relaxed || self.salvage.as_ref().is_some_and(Salvage::has_damage))
                {
                    queue_state.queue.distrust_high_water_marks(self.now_ms);
                }
                queue_state.queue.take_obsolete_chunks()
            });
            let obsolete = finished.map_err(|reason| _ = self.panics.entry(id).or_insert(reason));
            for first in obsolete.into_iter().flatten().filter(|_| !self.panics.contains_key(&id)) {
                self.batch.delete_chunk(id, first);
            }
            // The offsets of a replicated stream are those of its group.
            if let Some(salvage) = self.salvage.as_mut().filter(|_| matches!(entry.home, Home::Node(_)))
                && salvage.protect_offsets(&entry, &mut queue_state.queue, self.now_ms)
            {
                store_queue(&mut self.batch, id, &mut queue_state.queue, self.now_ms);
            }
            queues.push((entry, queue_state.queue));
            self.progress.queue_loaded();
        }
        Ok(queues)
    }

    /// Deletes data of queues that no longer exist: deleted queues, and transient ones of the last run. In a
    /// cluster, queues with higher IDs may have been declared on other nodes, so their data is kept.
    fn delete_orphans(
        &mut self,
        topology: &Topology,
        predecessors: &[Arc<QueueEntry>],
        is_cluster: bool,
    ) -> Result<(), StorageError> {
        let predecessors: BTreeSet<_> = predecessors.iter().map(|entry| entry.id).collect();
        let may_exist = |id| is_cluster && id >= topology.next_queue_id() || predecessors.contains(&id);
        let is_orphan = |id| topology.queue_by_id(QueueId(id)).is_none() && !may_exist(QueueId(id));
        // A durable queue that has spilled before its first checkpoint has no row. Queues that the replay has
        // spilled have chunks too.
        let stored = self.queue_rows.keys().copied().chain(self.cold.queues_with_chunks()?);
        let orphans: BTreeSet<_> = stored.filter(|id| is_orphan(*id)).collect();
        for id in orphans {
            self.batch.delete_queue_all(id);
        }
        Ok(())
    }
}

impl LogReader for Replay<'_> {
    fn record(&mut self, entry: Entry<'_>) -> Result<(), StorageError> {
        self.entry(entry)?;
        let Some(salvage) = self.salvage.as_mut().filter(|_| !GroupRecords::is_group_shard(entry.shard))
        else {
            return Ok(());
        };
        if entry.shard == METADATA_SHARD {
            salvage.add_metadata_record(&entry);
        } else if !is_stored(&self.applied, &entry) {
            let stored_below =
                |id, seq| self.queues.get(&id).map_or(0, |state| state.queue.stored_below(seq));
            salvage.add_message_record(&entry, stored_below);
        }
        Ok(())
    }

    fn damage(&mut self, error: &StorageError, lost: LostRecords<'_>) {
        // The other members of a group have its records.
        let is_elsewhere =
            |entry: &Entry<'_>| GroupRecords::is_group_shard(entry.shard) || is_stored(&self.applied, entry);
        let Some(salvage) = &mut self.salvage else { return };
        let is_clustered = self.gaps.groups() > 0;
        let is_replicated =
            |entry: &Entry<'_>| is_elsewhere(entry) || (is_clustered && entry.shard == METADATA_SHARD);
        salvage.add_damage(error, lost, is_replicated);
        match lost {
            _ if !is_clustered => {}
            LostRecords::One(entry) if GroupRecords::is_group_shard(entry.shard) => {
                self.groups.skip_damage(entry.shard);
            }
            LostRecords::One(entry) if !is_replicated(&entry) && !DISPENSABLE_KINDS.contains(&entry.kind) => {
                salvage.note_unreplicated_loss();
            }
            LostRecords::One(entry) => self.gaps.skip_record(entry.shard),
            LostRecords::Unknown | LostRecords::Released => {
                self.gaps.skip_unknown();
                self.groups.for_all(self.gaps.groups(), PersistentStateBuilder::skip_damage);
            }
            LostRecords::None => {}
        }
    }
}

/// Whether the cold store contains the effects of a record.
fn is_stored(applied: &Map<u16, u64>, entry: &Entry<'_>) -> bool {
    applied.get(&entry.shard).is_some_and(|applied| entry.index <= *applied)
}

/// Adds a checkpoint of one queue to a batch that is written before the queue is used.
fn store_queue(batch: &mut ColdBatch, id: u64, queue: &mut Queue, now_ms: u64) {
    let (mut row, chunks) = (queue.row(), queue.checkpoint());
    queue.append_tables(&mut row);
    batch.put_queue(id, &row);
    for chunk in chunks {
        let first = chunk.first;
        if put_chunk(batch, QueueId(id), chunk) {
            queue.chunk_stored(first, false, now_ms);
        }
    }
}

impl ReplayQueues for Replay<'_> {
    fn update_queue(&mut self, id: u64, change: impl FnOnce(&mut Queue)) -> Result<(), StorageError> {
        self.change_queue(id, |queue_state| change(&mut queue_state.queue))?;
        if self.hot_bytes > self.spill_at_bytes {
            self.spill()?;
        }
        Ok(())
    }
}

fn spill_queue(cold: &ColdStore, id: u64, queue: &mut Queue, now_ms: u64) -> Result<(), StorageError> {
    let chunks = queue.spill(usize::MAX, MemoryPressure::High, now_ms);
    let firsts: Vec<_> = chunks.iter().map(|chunk| chunk.first).collect();
    let mut batch = ColdBatch::new();
    for chunk in chunks {
        put_chunk(&mut batch, QueueId(id), chunk);
    }
    cold.write(batch)?;
    firsts.into_iter().for_each(|first| queue.chunk_stored(first, true, now_ms));
    Ok(())
}

fn damaged_topology(reason: &str) -> StorageError {
    StorageError::Cold { action: "read the metadata in", reason: reason.to_owned() }
}

#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod tests;
