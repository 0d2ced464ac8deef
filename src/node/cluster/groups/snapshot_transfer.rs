//! Snapshots for members that need entries which the log no longer contains.
//!
//! The leader makes a checkpoint and sends the cold store's contents, limited to a few pieces in flight. The
//! receiver durably marks its replica as incomplete, deletes the old queues, stores the pieces, and then
//! continues with the log.
//!
//! A leader's checkpoint ends only when all recorded changes are committed. If that requires the very member
//! that waits for the snapshot, the leader steps down and campaigns again, because a replica can make a
//! checkpoint at any time.

use super::replica_removal::RemovalStep;
use super::row::{GroupRow, RESTORING_ROW, STATE_ROW};
use super::{GroupTask, Stage};
use crate::broker::ids::NodeId;
use crate::node::cluster::inputs::GroupInput;
use crate::node::cluster::peer::SnapshotPiece;
use crate::node::cluster::snapshots::transfer::{
    IncomingSnapshot, Received, SnapshotSource, SnapshotTransfers,
};
use crate::node::cluster::snapshots::{Piece, RestoreLink};
use crate::replication::Work;
use crate::storage::{ColdBatch, SnapshotScope};

/// Time without commits after which a leader steps down to send a snapshot.
const COMMIT_STALL_MS: u64 = 1000;

/// Outgoing snapshots, and the incoming one.
#[derive(Default)]
pub(super) struct Snapshots {
    /// Nodes that get a snapshot after the next checkpoint.
    requested: Vec<NodeId>,
    /// Commit index while nodes wait for a snapshot, and since when it has not changed.
    last_progress: (u64, u64),
    /// The incoming one gets its link when the old replica has been deleted.
    pub(super) transfers: SnapshotTransfers<Option<RestoreLink>>,
}

/// Progress of a snapshot, reported by the cold store. The first field is the ID of the snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotEvent {
    /// A piece was read.
    PieceRead(u64, Piece),
    /// The marker of an incomplete replica is durable.
    MarkerStored(u64),
    /// A piece was stored, or rejected as invalid.
    PieceStored(u64, bool),
    /// All pieces are durable, or the snapshot is incomplete.
    Finished(u64, bool),
    /// The marker is deleted.
    MarkerDeleted(u64),
    /// A step of removing this node's replica.
    Removal(RemovalStep),
}

impl Snapshots {
    /// Returns whether a node waits for a snapshot.
    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Returns whether a node waits for a snapshot and nothing has been committed for too long.
    fn is_blocked(&mut self, commit: u64, now_ms: u64) -> bool {
        if self.requested.is_empty() || self.last_progress.0 != commit {
            self.last_progress = (commit, now_ms);
        }
        now_ms >= self.last_progress.1 + COMMIT_STALL_MS
    }
}

impl GroupTask {
    /// Handles snapshot requests and results in the group's work. A candidate may already need snapshots for
    /// its majority; those are made from the replica.
    pub(super) fn process_snapshot_work(&mut self, work: &mut Work) {
        self.snapshots.requested.append(&mut work.needs_snapshot);
        if self.raft.group.leader() != Some(self.cluster.own_node()) {
            self.snapshots.requested.clear();
            self.snapshots.transfers.stop_sending(&mut self.raft);
        }
        if work.installed_snapshot.take().is_some() {
            let id = self.snapshots.transfers.incoming_id().unwrap_or(0);
            self.cold.batch().delete_group(self.raft.number(), RESTORING_ROW);
            self.report_when_durable(SnapshotEvent::MarkerDeleted(id));
        }
    }

    /// Starts the requested snapshots. The store now contains everything up to `row`.
    pub(super) fn start_snapshots(&mut self, row: &GroupRow) {
        for to in std::mem::take(&mut self.snapshots.requested) {
            let queues = self.queues.keys().map(|id| id.0).collect();
            let scope = SnapshotScope { queues, group: self.raft.number(), names: vec![STATE_ROW] };
            let report = self.reporter();
            self.snapshots.transfers.start(&mut self.raft, to, row.applied, |id| {
                SnapshotSource::ColdStore(
                    self.cold.snapshot(scope, move |piece| report(SnapshotEvent::PieceRead(id, piece))),
                )
            });
        }
    }

    /// Steps down if no checkpoint can complete because the member that waits for the snapshot is needed for
    /// commits. A replica contains only committed changes, so it can make the checkpoint.
    pub(super) fn step_down_if_blocked(&mut self) {
        let Stage::Leader(leader) = &mut self.stage else { return };
        if self.snapshots.is_blocked(self.raft.group.commit(), self.now_ms) && !leader.is_all_committed() {
            tracing::info!(
                group = self.raft.number(),
                "stepping down: commits are blocked until a member has received its snapshot"
            );
            self.raft.group.step_down_and_campaign();
        }
    }

    pub(super) fn handle_snapshot_piece(&mut self, from: NodeId, piece: SnapshotPiece) {
        let report = self.reporter();
        match self.snapshots.transfers.receive(&mut self.raft, from, piece) {
            Some(Received::Begin(new)) => {
                if self.removal.is_some() || self.raft.group.begin_restore().is_err() {
                    return new.finish(&self.raft, false);
                }
                tracing::debug!(
                    group = self.raft.number(),
                    from,
                    index = new.meta.index,
                    "receiving snapshot"
                );
                let event = SnapshotEvent::MarkerStored(new.id);
                self.give_up_replica(Some(new), event);
            }
            Some(Received::Rows(incoming, rows)) => {
                let (id, Some(link)) = (incoming.id, &incoming.data) else { return };
                link.write(rows, move |is_valid| report(SnapshotEvent::PieceStored(id, is_valid)));
            }
            Some(Received::End(id)) => {
                let Some(link) =
                    self.snapshots.transfers.incoming(id).and_then(|incoming| incoming.data.as_ref())
                else {
                    return;
                };
                link.finish(move |is_complete| report(SnapshotEvent::Finished(id, is_complete)));
            }
            None => {}
        }
    }

    pub(super) fn abort_snapshots_with(&mut self, node: NodeId) {
        self.snapshots.requested.retain(|to| *to != node);
        self.snapshots.transfers.abort_with(&mut self.raft, node);
    }

    /// Handles progress reported by the cold store.
    pub(super) fn handle_snapshot_event(&mut self, event: SnapshotEvent) {
        match event {
            SnapshotEvent::PieceRead(id, piece) => {
                self.snapshots.transfers.send_piece(&mut self.raft, id, piece);
            }
            SnapshotEvent::MarkerStored(id) => self.clear_replica(id),
            SnapshotEvent::PieceStored(id, true) => {
                let Some(incoming) = self.snapshots.transfers.incoming(id) else { return };
                incoming.acknowledge(&self.raft, 1);
            }
            SnapshotEvent::Finished(id, true) => {
                let Some(meta) = self.snapshots.transfers.incoming(id).map(|incoming| incoming.meta.clone())
                else {
                    return;
                };
                if self.raft.group.install_snapshot(&meta).is_err() {
                    self.finish_snapshot(id, false);
                }
            }
            SnapshotEvent::PieceStored(id, false) | SnapshotEvent::Finished(id, false) => {
                self.finish_snapshot(id, false);
            }
            SnapshotEvent::Removal(step) => self.removal_step_done(step),
            SnapshotEvent::MarkerDeleted(id) => {
                self.raft.group.finish_restore();
                self.finish_snapshot(id, true);
                if !self.raft.group.is_restoring() {
                    self.load_replica();
                }
            }
        }
    }

    /// Drops the queues in memory, and marks the stored replica as incomplete. `snapshot` will replace it. `event`
    /// follows when the marker is durable.
    pub(super) fn give_up_replica(
        &mut self,
        snapshot: Option<IncomingSnapshot<Option<RestoreLink>>>,
        event: SnapshotEvent,
    ) {
        if matches!(self.stage, Stage::Leader(_)) {
            self.step_down();
        }
        self.load_attempt += 1;
        self.stage = Stage::AwaitsMetadata(0);
        self.checkpoints.restart();
        self.snapshots.transfers.accept(&self.raft, snapshot);
        self.cold.batch().put_group(self.raft.number(), RESTORING_ROW, &[1]);
        self.report_when_durable(event);
    }

    /// Deletes the old replica. The marker is durable, so a restart would know that the replica is
    /// incomplete.
    fn clear_replica(&mut self, id: u64) {
        if self.snapshots.transfers.incoming(id).is_none() {
            return;
        }
        self.cold.batch().delete_group(self.raft.number(), STATE_ROW);
        self.delete_stored_queues();
        // The flush deletes the files of large messages, whose space the snapshot needs.
        self.cold.flush(|| ());
        let link = self.cold.restore();
        let Some(incoming) = self.snapshots.transfers.incoming(id) else { return };
        incoming.data = Some(link);
        incoming.acknowledge(&self.raft, 0);
    }

    /// Deletes the group's queues from the cold store, and sends the collected writes. An interrupted snapshot may
    /// have left queues whose declarations have not reached this node. They are recognized by their IDs.
    pub(super) fn delete_stored_queues(&mut self) {
        self.queues.keys().for_each(|id| self.cold.delete_queue(*id));
        self.cold.send();
        let (group, groups) = (u64::from(self.raft.number()), u64::from(self.cluster.layout.groups));
        let mut number = self.shared.topology().next_queue_id().0;
        self.cold.run_after_writes(move |store| {
            let mut batch = ColdBatch::new();
            while let Some(found) = store.queue_from(number)? {
                if 1 + found % groups.max(1) == group {
                    batch.delete_queue_all(found);
                }
                number = found.saturating_add(1);
            }
            store.write(batch)
        });
    }

    fn finish_snapshot(&mut self, id: u64, is_done: bool) {
        if let Some(incoming) = self.snapshots.transfers.take_incoming(id) {
            incoming.finish(&self.raft, is_done);
        }
    }

    /// Returns the function with which the cold store reports to this task.
    fn reporter(&self) -> impl Fn(SnapshotEvent) + Send + use<> {
        let mailbox = std::sync::Arc::clone(&self.mailbox);
        move |event| mailbox.push(GroupInput::SnapshotStored(event))
    }

    pub(super) fn report_when_durable(&mut self, event: SnapshotEvent) {
        let report = self.reporter();
        self.cold.send();
        self.cold.flush(move || report(event));
    }
}
