//! Lost records of a node of a cluster, other than those of its groups.
//!
//! Each shard numbers its records without gaps, so the first one after damage shows whether the shard has lost any.
//!
//! The metadata rows of a cluster are the result of the entries of group 0, and name the last entry that they contain.
//! Rows after a lost record would claim an entry whose predecessor is missing. So the replay of rows ends there, and
//! the node gets the rest from the group: from its own entries, or as a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker::ids::GroupId;
use warren_broker::topology::Row;
use warren_storage::{ColdBatch, ColdStore, StorageError};

use warren_cluster::metadata::replicated_state::MetadataState;
use warren_node::base::shared::METADATA_SHARD;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Default)]
pub(super) struct Gaps {
    /// Number of groups with queues; 0 on a single node.
    groups: GroupId,
    /// The shards that have had a record since the last damage of unknown content; `None` before any such damage.
    seen_since_damage: Option<BTreeSet<u16>>,
    /// Whether the last metadata record was damaged.
    is_row_damaged: bool,
    are_rows_incomplete: bool,
}

impl Gaps {
    pub(super) fn new(groups: GroupId) -> Self {
        Self { groups, ..Self::default() }
    }

    pub(super) fn groups(&self) -> GroupId {
        self.groups
    }

    pub(super) fn skip_unknown(&mut self) {
        self.seen_since_damage = Some(BTreeSet::new());
    }

    pub(super) fn skip_record(&mut self, shard: u16) {
        self.is_row_damaged |= shard == METADATA_SHARD;
    }

    /// Returns whether records are lost between a readable one and `last`, up to which the shard was known.
    pub(super) fn is_after_loss(&mut self, shard: u16, last: u64, index: u64) -> bool {
        let is_first = self.seen_since_damage.as_mut().is_some_and(|seen| seen.insert(shard));
        let is_row = shard == METADATA_SHARD;
        let is_lost = (is_first || (is_row && std::mem::take(&mut self.is_row_damaged))) && index > last + 1;
        self.are_rows_incomplete |= is_lost && is_row;
        is_lost
    }

    pub(super) fn are_rows_incomplete(&self) -> bool {
        self.are_rows_incomplete
    }
}

/// Chooses the metadata after damage, and makes the records up to `last_index` void. `rows` are those of the store with
/// the records before the damage, and `batch` has their changes. If the store was already past the damage, that is a
/// mixture of two states, and the store's own rows are used.
pub(super) fn keep_consistent_rows(
    cold: &ColdStore,
    rows: &mut Rows,
    batch: &mut ColdBatch,
    last_index: u64,
) -> Result<(), StorageError> {
    let stored = cold.metadata().map(|row| row.map(|(key, value)| (key.into(), value.into())));
    let stored: Rows = stored.collect::<Result<_, _>>()?;
    if applied_index(&stored) > applied_index(rows) {
        (*rows, *batch) = (stored, ColdBatch::new());
    }
    batch.put_applied(METADATA_SHARD, last_index);
    Ok(())
}

fn applied_index(rows: &Rows) -> u64 {
    let rows: Vec<_> = rows.iter().filter_map(|(key, value)| Row::decode(key, value).ok()).collect();
    MetadataState::restore(rows.iter()).map_or(0, |state| state.applied_index())
}
