//! Turns a single node into the first member of a new cluster.

use std::collections::BTreeMap;

use warren_broker::ids::{GroupId, METADATA_GROUP, QueueId};
use warren_broker::queue::Queue;
use warren_cluster::formation::NodeAddresses;
use warren_cluster::formation::membership::Membership;
use warren_cluster::groups::row::{GroupRow, STATE_ROW};
use warren_cluster::metadata::replicated_state::MetadataState;
use warren_node::base::cluster::members::MemberNode;
use warren_node::queues::cold::put_chunk;
use warren_replication::PersistentState;
use warren_storage::{ColdBatch, ColdStore, StorageError};

use crate::start::recover::{RecoveredGroup, RecoveredState};

/// Returns whether this start must create the cluster: the node is designated to do so, and the groups do not
/// exist yet.
pub(super) fn creates_cluster(membership: &Membership, recovered: &RecoveredState) -> bool {
    let is_created = recovered.groups.get(&METADATA_GROUP).is_some_and(|group| !group.stored.is_empty());
    membership.is_founder && !is_created
}

/// Creates the groups with this node as the only member, and stores its queues for them.
///
/// Idempotent, so it can be repeated after an interrupted start.
///
/// # Errors
/// Fails if the cold store cannot be written.
pub(super) fn create_groups(
    cold: &ColdStore,
    recovered: &mut RecoveredState,
    membership: &Membership,
    now_ms: u64,
) -> Result<(), StorageError> {
    for (entry, queue) in &mut recovered.queues {
        store_queue(cold, entry.id, queue, now_ms)?;
    }
    let mut batch = ColdBatch::new();
    // The cold store now contains all records up to these indexes. Groups must not replay them again.
    recovered.indexes.iter().for_each(|(shard, index)| batch.put_applied(*shard, *index));
    let initial_row = GroupRow { applied: 1, ..GroupRow::default() }.encode();
    (1..=membership.groups).for_each(|group| batch.put_group(group, STATE_ROW, &initial_row));
    cold.write(batch)?;
    cold.flush()?;
    let create = |group| {
        let stored = PersistentState::bootstrap(&[membership.node]);
        (group, RecoveredGroup { stored, metadata_index: 0 })
    };
    recovered.groups = (METADATA_GROUP..=membership.groups).map(create).collect();
    Ok(())
}

/// Creates groups that are missing because the first start was interrupted after it had created the metadata
/// group, which comes first in the log. No other node can be a member of them yet.
pub(super) fn create_missing_groups(groups: &mut BTreeMap<GroupId, RecoveredGroup>, membership: &Membership) {
    if !membership.is_founder {
        return;
    }
    for group in groups.values_mut().filter(|group| group.stored.is_empty() && group.metadata_index == 0) {
        group.stored = PersistentState::bootstrap(&[membership.node]);
    }
}

/// Returns the initial cluster metadata.
pub(super) fn initial_state(membership: &Membership, addresses: &NodeAddresses) -> MetadataState {
    let first = MemberNode {
        name: membership.name.clone(),
        peer_address: addresses.peers.clone(),
        client_address: addresses.clients.clone(),
        ..MemberNode::default()
    };
    MetadataState::create(membership.cluster_id().unwrap_or(0), membership.groups, first)
}

fn store_queue(cold: &ColdStore, id: QueueId, queue: &mut Queue, now_ms: u64) -> Result<(), StorageError> {
    queue.record_high_water_marks();
    let chunks = queue.checkpoint();
    let mut row = queue.row();
    queue.append_tables(&mut row);
    let mut batch = ColdBatch::new();
    batch.put_queue(id.0, &row);
    let mut stored = Vec::new();
    for chunk in chunks {
        let first = chunk.first;
        if put_chunk(&mut batch, id, chunk) {
            stored.push(first);
        }
    }
    cold.write(batch)?;
    stored.into_iter().for_each(|first| queue.chunk_stored(first, false, now_ms));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(is_founder: bool) -> Membership {
        Membership {
            cluster: Membership::format_cluster_id(7),
            node: 1,
            name: "one".to_owned(),
            run: 2,
            groups: 2,
            is_founder,
            has_left: false,
            has_log: false,
            election_ms: 400,
            used_directory: None,
            members: Vec::new(),
        }
    }

    fn recovered_groups(metadata_index: u64) -> BTreeMap<GroupId, RecoveredGroup> {
        let group = |stored| RecoveredGroup { stored, metadata_index };
        [(1, group(PersistentState::bootstrap(&[1]))), (2, group(PersistentState::default()))].into()
    }

    #[test]
    fn groups_missing_after_an_interrupted_cluster_creation_are_created_at_the_next_start() {
        let mut groups = recovered_groups(0);
        create_missing_groups(&mut groups, &membership(true));
        assert!(groups.values().all(|group| !group.stored.is_empty()));
        // Groups that may have other members are not created.
        for (metadata_index, is_founder) in [(0, false), (5, true)] {
            let mut groups = recovered_groups(metadata_index);
            create_missing_groups(&mut groups, &membership(is_founder));
            assert!(groups[&2].stored.is_empty());
        }
    }
}
