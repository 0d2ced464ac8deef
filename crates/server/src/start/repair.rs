//! The start of a node of a cluster whose data may be damaged.
//!
//! Replicated data needs no operator, because the other members have it. The node skips what it cannot read, and tells
//! each group what that may have cost it; the group then asks its leader (`crates/replication/src/damage.rs`). Nothing
//! of a replica is dropped here, with or without `--salvage`: the replicas would differ.
//!
//! Data without a second copy is treated as on a single node: the start is refused, and `--salvage` accepts the loss.

use std::collections::BTreeSet;

use warren_broker::ids::{GroupId, Home, METADATA_GROUP, QueueId};
use warren_broker::queue::part_count;
use warren_broker::topology::{Row, Topology};
use warren_cluster::formation::membership::Membership;
use warren_cluster::repair::RepairState;
use warren_platform::fs::{self, Existing, File};
use warren_replication::Damage;
use warren_storage::cold::ColdLosses;
use warren_storage::{ColdStore, StorageError};

use super::failure::StartError;
use super::load::{Source, chunk_check, load_from};
use crate::start::recover::{Loss, RecoveredState, Salvage};

/// A file in a rebuilt store that has older rows, until a start has succeeded. The rebuild leaves an intact store, and the
/// start is refused only afterwards. Without the file, the next attempt would accept the loss without `--salvage`.
const OUTDATED_FILE: &str = "OUTDATED";

/// Recovers a node of a cluster. `accepts_loss` is the option `--salvage`.
pub(super) fn load_member(
    source: &Source<'_>,
    accepts_loss: bool,
) -> Result<(ColdStore, RecoveredState), StartError> {
    let dir = source.directory.path();
    let state = RepairState::read(dir);
    let mut rebuilds_store = accepts_loss || state.is_some();
    if !rebuilds_store {
        match load_from(source, None, |_| ColdStore::open(&source.directory.cold_dir(), source.options)) {
            Err(StorageError::DamagedStore { .. }) => rebuilds_store = true,
            Err(StorageError::Corrupt { .. }) => {}
            loaded => return Ok(loaded?),
        }
    }
    if !accepts_loss {
        RepairState::Begun.write(dir)?;
    }
    let mut repair = Repair { source, accepts_loss, unreadable: BTreeSet::new(), is_store_doubtful: false };
    let was_interrupted = state == Some(RepairState::Begun);
    repair.is_store_doubtful = was_interrupted && fs::is_present(dir.join("cold.damaged"));
    let mut loaded = repair.load(rebuilds_store, was_interrupted);
    if !rebuilds_store && matches!(loaded, Err(StorageError::DamagedStore { .. })) {
        loaded = repair.load(true, true);
    }
    let (cold, mut recovered) = loaded?;
    if state.is_some() || !recovered.salvage_report.damage.is_empty() {
        RepairState::Begun.write(dir)?;
    }
    repair.assess_groups(&cold, &mut recovered)?;
    // Usually there is no such file.
    let _ = fs::remove_file(source.directory.cold_dir().join(OUTDATED_FILE));
    Ok((cold, recovered))
}

struct Repair<'a> {
    source: &'a Source<'a>,
    accepts_loss: bool,
    /// Queues with unreadable messages in the cold store.
    unreadable: BTreeSet<u64>,
    /// Whether the rows of the groups may be older than their queues.
    is_store_doubtful: bool,
}

impl Repair<'_> {
    fn load(
        &mut self,
        rebuilds_store: bool,
        was_interrupted: bool,
    ) -> Result<(ColdStore, RecoveredState), StorageError> {
        let source = self.source;
        let salvage = Salvage::of_member(self.accepts_loss, was_interrupted);
        load_from(source, Some(salvage), |salvage| match salvage.filter(|_| rebuilds_store) {
            Some(salvage) => self.rebuild_store(salvage),
            None => ColdStore::open(&source.directory.cold_dir(), source.options),
        })
    }

    fn rebuild_store(&mut self, salvage: &mut Salvage) -> Result<ColdStore, StorageError> {
        let Source { directory, options, layout, .. } = *self.source;
        let (dir, path) = (directory.cold_dir(), directory.cold_dir().join(OUTDATED_FILE));
        let was_outdated = fs::is_present(&path);
        let (store, mut losses) = ColdStore::salvage_rows(&dir, options, part_count)?;
        losses.is_outdated |= was_outdated;
        if losses.is_outdated {
            let reason = "an earlier start rebuilt it from outdated data".to_owned();
            losses.damage.get_or_insert(StorageError::DamagedStore { reason });
            let written =
                fs::open_private(&path, Existing::Truncate).and_then(|_| File::open(&dir)?.sync_all());
            written.map_err(|source| StorageError::Io { action: "write", path, source })?;
        }
        self.is_store_doubtful |= losses.is_outdated || losses.are_group_rows_outdated;
        let rows = store
            .metadata()
            .filter_map(|row| row.ok().and_then(|(key, value)| Row::decode(&key, &value).ok()));
        let (topology, _) =
            Topology::restore_consistent(layout, rows.filter(|row| !matches!(row, Row::Cluster { .. })));
        let is_local =
            |id| topology.queue_by_id(QueueId(id)).is_some_and(|queue| queue.home == Home::Node(layout.node));
        let fits = chunk_check(options);
        let mut chunks =
            store.drop_unreadable_chunks(part_count, fits, &|id| self.accepts_loss && is_local(id))?;
        self.unreadable.extend(chunks.iter().map(|(id, ..)| *id));
        chunks.retain(|(id, ..)| self.accepts_loss && is_local(*id));
        salvage.add_cold_losses(ColdLosses { chunks, ..losses });
        Ok(store)
    }

    /// Tells the groups about the damage of the store, and handles those that have no other voter.
    fn assess_groups(&self, cold: &ColdStore, recovered: &mut RecoveredState) -> Result<(), StartError> {
        let (node, dir) = (self.source.layout.node, self.source.directory.path());
        let membership = Membership::read(dir).map_err(StartError::Cluster)?;
        let is_alone = membership.is_some_and(|known| known.members.iter().all(|member| member.node == node));
        let RecoveredState { topology, groups, salvage_report, .. } = recovered;
        let group_of = |id| match topology.queue_by_id(QueueId(id))?.home {
            Home::Group(group) => Some(group),
            Home::Node(_) => None,
        };
        let damaged: BTreeSet<GroupId> = self.unreadable.iter().filter_map(|id| group_of(*id)).collect();
        let is_outdated = salvage_report.losses.contains(&Loss::OlderState);
        let mut unreplicated = BTreeSet::new();
        for (number, group) in groups.iter_mut().filter(|(_, group)| !group.stored.is_empty()) {
            let stored = &mut group.stored;
            let voters = stored.voters();
            if voters.iter().all(|voter| *voter == node) && (is_alone || !voters.is_empty()) {
                unreplicated.insert(*number);
                if stored.has_lost_records() && !self.accepts_loss {
                    return Err(refusal(&format!("group {number}, which has no other replica")));
                }
                if stored.has_lost_records() {
                    tracing::warn!(
                        group = number,
                        "salvage: a Raft group without other replicas continues with its readable data"
                    );
                    stored.accept_loss(node);
                }
            } else if is_outdated || (self.is_store_doubtful && *number != METADATA_GROUP) {
                stored.set_damaged(Damage::State);
            } else if damaged.contains(number) {
                stored.set_damaged(Damage::Messages);
            }
        }
        if !self.unreadable.is_empty() {
            salvage_report.damage.push(format!(
                "queues with unreadable messages in the cold store: {}",
                self.unreadable.len()
            ));
        }
        if self.accepts_loss && !unreplicated.is_disjoint(&damaged) {
            let is_dropped = |id| group_of(id).is_some_and(|group| unreplicated.contains(&group));
            let chunks =
                cold.drop_unreadable_chunks(part_count, chunk_check(self.source.options), &is_dropped)?;
            for loss in
                Salvage::losses_of_chunks(topology, chunks.into_iter().filter(|(id, ..)| is_dropped(*id)))
            {
                tracing::warn!("salvage: {loss}");
                salvage_report.losses.push(loss);
            }
        }
        Ok(())
    }
}

fn refusal(what: &str) -> StartError {
    StartError::Cluster(format!(
        "the data directory is damaged, including the data of {what}: restore a backup, or start with \
         --salvage to keep everything readable; `warren check` shows what would be lost"
    ))
}
