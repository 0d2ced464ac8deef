//! Recovers replicated groups from the log and the cold store.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker::ids::{GroupId, METADATA_GROUP};
use warren_broker::topology::Row;
use warren_replication::{PersistentState, PersistentStateBuilder, shard_of};
use warren_storage::log::READABLE_SHARDS;
use warren_storage::{ColdStore, Entry, StorageError};

use warren_cluster::groups::row::{GroupRow, RESTORING_ROW, STATE_ROW};
use warren_cluster::metadata::replicated_state::MetadataState;

/// A group as recovered from disk.
#[derive(Debug)]
pub(crate) struct RecoveredGroup {
    /// Raft state; empty if this node has never been a member.
    pub(crate) stored: PersistentState,
    /// Metadata index that this node must have applied before it can load the group's queues.
    pub(crate) metadata_index: u64,
}

/// Log records of all groups.
#[derive(Debug, Default)]
pub(super) struct GroupRecords(BTreeMap<GroupId, PersistentStateBuilder>);

impl GroupRecords {
    /// Returns whether the shard number belongs to a group.
    pub(super) fn is_group_shard(shard: u16) -> bool {
        READABLE_SHARDS.contains(&shard)
    }

    pub(super) fn add(&mut self, entry: &Entry<'_>) -> Result<(), StorageError> {
        let group = entry.shard - shard_of(METADATA_GROUP);
        self.0.entry(group).or_insert_with(|| PersistentStateBuilder::new(group)).add(entry)
    }

    /// Calls `note` for each of the groups up to `groups`, also for those without a record so far.
    pub(super) fn for_all(&mut self, groups: GroupId, note: fn(&mut PersistentStateBuilder)) {
        for group in METADATA_GROUP..=groups {
            note(self.0.entry(group).or_insert_with(|| PersistentStateBuilder::new(group)));
        }
    }

    /// Notes that a record of this shard is unreadable.
    pub(super) fn skip_damage(&mut self, shard: u16) {
        let group = shard - shard_of(METADATA_GROUP);
        self.0.entry(group).or_insert_with(|| PersistentStateBuilder::new(group)).skip_damage();
    }

    /// Combines log and cold store. `rows` is the cluster's part of the metadata.
    pub(super) fn finish(
        mut self,
        cold: &ColdStore,
        rows: &[Row],
    ) -> Result<BTreeMap<GroupId, RecoveredGroup>, StorageError> {
        let mut ids: BTreeSet<_> = self.0.keys().copied().collect();
        for name in [STATE_ROW, RESTORING_ROW] {
            for row in cold.groups(name) {
                ids.insert(row?.0);
            }
        }
        let mut groups = BTreeMap::new();
        for group in ids {
            let builder = self.0.remove(&group).unwrap_or_else(|| PersistentStateBuilder::new(group));
            let recovered = if group == METADATA_GROUP {
                let state = MetadataState::restore(rows.iter()).map_err(|error| damaged(group, &error))?;
                let stored = builder.finish(state.applied_index(), state.is_restoring())?;
                RecoveredGroup { stored, metadata_index: 0 }
            } else {
                recover_queue_group(cold, group, builder)?
            };
            groups.insert(group, recovered);
        }
        Ok(groups)
    }
}

/// Recovers a group that contains queues.
fn recover_queue_group(
    cold: &ColdStore,
    group: GroupId,
    builder: PersistentStateBuilder,
) -> Result<RecoveredGroup, StorageError> {
    let row = match cold.get_group(group, STATE_ROW)? {
        Some(row) => GroupRow::decode(&row).ok_or_else(|| damaged(group, &"the row is malformed"))?,
        None => GroupRow { applied: builder.initial_applied(), ..GroupRow::default() },
    };
    let restoring = cold.get_group(group, RESTORING_ROW)?.is_some();
    Ok(RecoveredGroup { stored: builder.finish(row.applied, restoring)?, metadata_index: row.metadata_index })
}

fn damaged(group: GroupId, reason: &dyn std::fmt::Display) -> StorageError {
    StorageError::Cold { action: "read", reason: format!("group {group}: {reason}") }
}
