//! Deletes the local replica after this node was removed from the group.
//!
//! As with incoming snapshots, a marker in the store first declares the replica incomplete, so that after a
//! crash the node neither votes nor campaigns. The marker is deleted when the log records that the node is
//! not a member.

use super::row::{GroupRow, RESTORING_ROW, STATE_ROW};
use super::snapshot_transfer::SnapshotEvent;
use super::{GroupTask, Stage};

/// Interval at which the leader notifies nodes that are not members.
const GREETING_INTERVAL_MS: u64 = 5_000;

/// Completed step of the removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalStep {
    /// The marker is durable.
    MarkerStored,
    /// The store contains nothing of the group.
    StoreCleared,
    /// The log contains nothing of the group either, and the marker is deleted.
    MarkerDeleted,
}

/// Pending step of the removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalState {
    AwaitsStore,
    /// The log must be synced up to this index.
    AwaitsLog(u64),
}

impl GroupTask {
    pub(super) fn start_removal(&mut self) {
        if self.removal.is_some() || self.awaits_rescue() || self.raft.group.begin_restore().is_err() {
            return;
        }
        tracing::info!(
            group = self.raft.number(),
            "this node was removed from the Raft group: deleting the local replica"
        );
        self.removal = Some(RemovalState::AwaitsStore);
        self.give_up_replica(None, SnapshotEvent::Removal(RemovalStep::MarkerStored));
    }

    pub(super) fn removal_step_done(&mut self, step: RemovalStep) {
        match step {
            RemovalStep::MarkerStored => {
                // The log of a new group begins after entry 1.
                let row = GroupRow { applied: u64::from(self.recreates_group), ..GroupRow::default() };
                self.cold.batch().put_group(self.raft.number(), STATE_ROW, &row.encode());
                self.delete_stored_queues();
                self.report_when_durable(SnapshotEvent::Removal(RemovalStep::StoreCleared));
            }
            RemovalStep::StoreCleared => {
                let reset = if self.recreates_group {
                    self.raft.group.recreate()
                } else {
                    self.raft.group.reset_after_removal()
                };
                if let Err(error) = reset {
                    return self.raft.fail(&error);
                }
                self.process_work();
                self.removal = Some(RemovalState::AwaitsLog(self.raft.last_append()));
            }
            RemovalStep::MarkerDeleted => {
                (self.removal, self.recreates_group) = (None, false);
                self.raft.group.finish_removal();
                self.load_replica();
            }
        }
    }

    pub(super) fn continue_removal(&mut self) {
        if let Some(RemovalState::AwaitsLog(index)) = self.removal
            && self.raft.is_synced(index)
        {
            self.removal = Some(RemovalState::AwaitsStore);
            self.cold.batch().delete_group(self.raft.number(), RESTORING_ROW);
            self.report_when_durable(SnapshotEvent::Removal(RemovalStep::MarkerDeleted));
        }
    }

    /// Notifies other nodes periodically, so that former members learn of their removal even if they were
    /// down.
    pub(super) fn greet_non_members(&mut self) {
        if !matches!(self.stage, Stage::Leader(_)) || self.now_ms < self.next_greeting_ms {
            return;
        }
        self.next_greeting_ms = self.now_ms + GREETING_INTERVAL_MS;
        let nodes = self.cluster.state.members().nodes.keys().copied().collect::<Vec<_>>();
        for node in nodes.into_iter().filter(|node| self.cluster.peers.is_up(*node)) {
            self.raft.group.check_membership(node);
        }
    }
}
