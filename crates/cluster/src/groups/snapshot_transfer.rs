//! Snapshots for members that need entries which the log no longer contains, or are damaged.
//!
//! The leader checks that its messages are readable, makes a checkpoint and sends the cold store's contents, limited
//! to a few pieces in flight. The receiver durably marks its replica as incomplete, deletes the old queues, stores the
//! pieces, and then continues with the log.
//!
//! A leader's checkpoint ends only when all recorded changes are committed. If that requires the very member
//! that waits for the snapshot, the leader steps down and campaigns again, because a replica can make a
//! checkpoint at any time.

use std::collections::BTreeMap;

use warren_broker::debug_unreachable;
use warren_broker::ids::{NodeId, QueueId};
use warren_node::base::barrier::ShardImage;
use warren_node::base::resources::disk_budget::margin_bytes;
use warren_node::queues::snapshots::{Piece, RestoreLink};
use warren_replication::{Damage, Work};
use warren_storage::{ColdBatch, SnapshotScope};

use super::chunk_check::{CheckProgress, ChunkCheck};
use super::replica_removal::RemovalStep;
use super::row::{GroupRow, RESTORING_ROW, STATE_ROW};
use super::{GroupTask, Stage, entry};
use crate::inputs::GroupInput;
use crate::peer::SnapshotPiece;
use crate::rescue::{OnSaved, Rescue};
use crate::snapshots::{IncomingSnapshot, Received, SnapshotSource, SnapshotTransfers};

/// Time without commits after which a leader steps down to send a snapshot.
const COMMIT_STALL_MS: u64 = 1000;
/// Interval at which a damaged leader checks whether its unreadable messages have been deleted.
const RECHECK_INTERVAL_MS: u64 = 10_000;
/// After a node had no room for a snapshot, the next attempt waits this many times as long as the last one took, and at
/// least [`NO_ROOM_PAUSE_MS`]. Each attempt reads the whole replica.
const NO_ROOM_PAUSE_FACTOR: u64 = 10;
const NO_ROOM_PAUSE_MS: u64 = 10_000;

/// Outgoing snapshots, and the incoming one.
#[derive(Default)]
pub(super) struct Snapshots {
    /// Nodes that need a snapshot and wait for the check of this replica.
    unchecked: Vec<NodeId>,
    /// When the running check began.
    check_started_ms: Option<u64>,
    /// When the last check that has passed began.
    attempt_started_ms: u64,
    /// Nodes that had no room for a snapshot, and until when they get none.
    postponed: BTreeMap<NodeId, u64>,
    /// When unreadable messages were last found.
    unreadable_at_ms: u64,
    /// Whether the messages of a diverged replica are saved, so that a snapshot may replace it.
    is_rescued: bool,
    /// Nodes that get a snapshot after the next checkpoint.
    requested: Vec<NodeId>,
    /// Commit index while nodes wait for a snapshot, and since when it has not changed.
    last_progress: (u64, u64),
    /// The incoming one gets its link when the old replica has been deleted.
    pub(super) transfers: SnapshotTransfers<Option<RestoreLink>>,
}

/// Progress of a snapshot, reported by the cold store. The first field is the ID of the snapshot.
#[derive(Debug)]
pub enum SnapshotEvent {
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
    /// A step of checking this node's replica.
    Checked(CheckProgress),
    /// The messages of this node's diverged replica are saved.
    Rescued,
    /// The messages of the entries that the leader replaces are saved.
    ReplacedSaved,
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
        if !work.replaced.is_empty() {
            let (group, records) = (self.raft.number(), entry::messages_in(&work.replaced));
            let on_saved = self.on_saved(SnapshotEvent::ReplacedSaved);
            self.cluster.rescues.push(Rescue::Replaced { group, records, on_saved });
        }
        for to in work.needs_snapshot.drain(..) {
            if self.snapshots.postponed.get(&to).is_some_and(|until_ms| self.now_ms < *until_ms) {
                self.raft.group.snapshot_failed(to);
            } else {
                self.snapshots.unchecked.push(to);
            }
        }
        if !self.is_elected() || self.raft.group.damage() != Damage::None {
            let Snapshots { unchecked, requested, .. } = &mut self.snapshots;
            unchecked.drain(..).chain(requested.drain(..)).for_each(|to| self.raft.group.snapshot_failed(to));
            self.snapshots.transfers.stop_sending(&mut self.raft);
        }
        if work.installed_snapshot.take().is_some() {
            let id = self.snapshots.transfers.incoming_id().unwrap_or(0);
            self.cold.batch().delete_group(self.raft.number(), RESTORING_ROW);
            self.report_when_durable(SnapshotEvent::MarkerDeleted(id));
        }
    }

    /// Returns whether this member has won the last election, although it may not serve the queues yet.
    fn is_elected(&self) -> bool {
        self.raft.group.leader() == Some(self.cluster.own_node())
    }

    /// Handles messages that cannot be read from the store. The group hands over to an intact member, whose snapshot
    /// then replaces this replica.
    pub(super) fn messages_unreadable(&mut self, id: QueueId) {
        // The queue may have been deleted while its messages were read.
        let Some(entry) = self.queues.get(&id) else { return };
        self.snapshots.unreadable_at_ms = self.now_ms;
        let (vhost, queue, group) = (&*entry.vhost, &*entry.name, self.raft.number());
        let has_successor = self.raft.group.intact_successor().is_some();
        if self.raft.group.is_sole_voter() {
            tracing::error!(
                vhost,
                queue,
                group,
                "messages of a queue with one replica are unreadable, so delivery stops at the first of \
                 them: restart with --salvage to drop only these messages, or purge or delete the queue"
            );
        } else if self.is_elected() && !has_successor {
            tracing::error!(
                vhost,
                queue,
                group,
                "messages of a queue are unreadable and no intact replica is reachable, so delivery stops \
                 at the first of them: start the nodes that are down. If all replicas are damaged, see \
                 docs/guides/disasters.md"
            );
        } else {
            tracing::error!(
                vhost,
                queue,
                group,
                "messages of a queue are unreadable on this node: the other replicas still have them"
            );
        }
        if has_successor && let Stage::Leader(leader) = &mut self.stage {
            leader.prepare_transfer(&mut self.raft.group, self.metadata_index);
        }
        self.raft.group.report_damage(Damage::Messages);
    }

    /// Starts to check the replica if a node needs a snapshot. A damaged member that leads, because no intact one can,
    /// checks from time to time: once its unreadable messages are deleted, it can repair the others.
    pub(super) fn start_check(&mut self) {
        let is_recheck_due = self.raft.group.damage() == Damage::Messages
            && self.raft.group.is_leader()
            && self.now_ms >= self.snapshots.unreadable_at_ms + RECHECK_INTERVAL_MS;
        if self.snapshots.check_started_ms.is_none()
            && (is_recheck_due || !self.snapshots.unchecked.is_empty())
        {
            self.snapshots.check_started_ms = Some(self.now_ms);
            self.continue_check(CheckProgress::Incomplete(ChunkCheck::new(
                self.queues.keys().copied().collect(),
            )));
        }
    }

    fn continue_check(&mut self, progress: CheckProgress) {
        let Some(started_ms) = self.snapshots.check_started_ms.take().filter(|_| self.is_elected()) else {
            return;
        };
        match progress {
            CheckProgress::Incomplete(check) => {
                self.snapshots.check_started_ms = Some(started_ms);
                let report = self.reporter();
                self.cold.read_in_background(move |store| {
                    check.step(store).map(|progress| report(SnapshotEvent::Checked(progress)))
                });
            }
            // The check may have passed a chunk before it was found damaged.
            CheckProgress::AllReadable if started_ms <= self.snapshots.unreadable_at_ms => {}
            CheckProgress::AllReadable => {
                self.raft.group.clear_unreadable_messages();
                self.snapshots.attempt_started_ms = started_ms;
                self.snapshots.requested.append(&mut self.snapshots.unchecked);
            }
            CheckProgress::Unreadable(queue) => self.messages_unreadable(queue),
        }
    }

    /// Saves the messages of a diverged replica when it has replayed all its entries.
    pub(super) fn start_rescue(&mut self) {
        let group = &self.raft.group;
        let is_replayed = matches!(&self.stage, Stage::Replica(replica) if !replica.has_pending_entries());
        if !self.awaits_rescue() || !is_replayed || group.emitted() < group.last_index() {
            return;
        }
        let Stage::Replica(replica) = std::mem::replace(&mut self.stage, Stage::Loading) else {
            return debug_unreachable!("only a replica can have replayed its entries");
        };
        self.checkpoints.restart();
        let queues = replica.into_queues(&self.queues, self.now_ms);
        let queues: Vec<_> = queues.into_iter().map(|(entry, queue)| (entry, queue.image())).collect();
        let image = ShardImage { term: None, chunks: self.cold.keep_chunks(&queues), queues };
        let (log_end, on_saved) = (group.log_end(), self.on_saved(SnapshotEvent::Rescued));
        self.cluster.rescues.push(Rescue::Replica { group: self.raft.number(), log_end, image, on_saved });
    }

    fn on_saved(&self, event: SnapshotEvent) -> OnSaved {
        let report = self.reporter();
        OnSaved(Box::new(move || report(event)))
    }

    /// Returns whether the replica may be the only one with some confirmed messages, so that nothing may replace it.
    pub(super) fn awaits_rescue(&self) -> bool {
        let group = &self.raft.group;
        group.damage() == Damage::Diverged && !self.snapshots.is_rescued && !group.is_installing_snapshot()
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
        match &piece {
            SnapshotPiece::Rows { id, rows, .. } if !self.has_room_for_rows(rows.len()) => {
                return self.refuse_snapshot(from, *id);
            }
            SnapshotPiece::NoRoom { .. } => {
                let attempt_ms = self.now_ms.saturating_sub(self.snapshots.attempt_started_ms);
                let pause_ms = NO_ROOM_PAUSE_MS.max(attempt_ms.saturating_mul(NO_ROOM_PAUSE_FACTOR));
                self.snapshots.postponed.insert(from, self.now_ms.saturating_add(pause_ms));
            }
            _ => {}
        }
        let report = self.reporter();
        match self.snapshots.transfers.receive(&mut self.raft, from, piece) {
            Some(Received::Begin(new)) => {
                // If the node's declarations have diverged too, the leader's queues mean nothing here.
                let may_have_diverged = self.raft.group.damage() == Damage::Diverged
                    && !self.cluster.state.is_up_to_date(self.now_ms);
                if may_have_diverged || self.is_node_rescued() {
                    return new.refuse(&self.raft);
                }
                // The others may have finished the conversion. This node must know that first, or it would mix the snapshot
                // with its own copies of the converted queues.
                let may_be_converted =
                    self.shared.conversion.is_pending() && !self.cluster.state.is_up_to_date(self.now_ms);
                if may_be_converted
                    || self.removal.is_some()
                    || self.awaits_rescue()
                    || self.raft.group.begin_restore().is_err()
                {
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
                // The sender must wait until `clear_replica` has created the link. Pieces that it sends
                // earlier, including the end, are ignored.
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

    /// Whether the disk can take the next piece of a snapshot.
    ///
    /// A voter only replaces what it had, so it may use the space below the alarm. A new replica must stay above it.
    /// Otherwise the loss of one node would fill the disks of all others, on which its replicas are rebuilt, and their
    /// alarms would block the publishers of the whole cluster.
    fn has_room_for_rows(&self, bytes: usize) -> bool {
        let free_bytes_min = self.shared.live_config.load().disk.free_bytes_min;
        let is_voter = self.raft.group.members().voters.contains(&self.cluster.own_node());
        let kept_bytes =
            margin_bytes(free_bytes_min).saturating_add(if is_voter { 0 } else { free_bytes_min });
        self.has_room_for(bytes, kept_bytes)
    }

    /// Ends an incoming snapshot that does not fit, and frees the space of its first pieces.
    fn refuse_snapshot(&mut self, from: NodeId, id: u64) {
        if self.snapshots.transfers.incoming(id).is_none_or(|incoming| incoming.from != from) {
            return;
        }
        tracing::warn!(
            group = self.raft.number(),
            "not enough disk space to receive a replica, so the Raft group is one replica short: add disk \
             space or a node, or consume messages; the leader will retry"
        );
        if let Some(incoming) = self.snapshots.transfers.take_incoming(id) {
            incoming.refuse(&self.raft);
        }
        self.delete_stored_queues();
        self.free_deleted_space();
    }

    /// Removes the files of deleted queues at once, not at the next checkpoint. A disk may have room for only one
    /// version of a replica.
    fn free_deleted_space(&self) {
        self.cold.run_after_writes(|store| store.flush().and_then(|()| store.compact_deleted()));
    }

    pub(super) fn abort_snapshots_with(&mut self, node: NodeId) {
        // The node may return with a larger disk.
        self.snapshots.postponed.remove(&node);
        self.snapshots.unchecked.retain(|to| *to != node);
        self.snapshots.requested.retain(|to| *to != node);
        self.snapshots.transfers.abort_with(&mut self.raft, node);
    }

    /// Handles progress reported by the cold store. The snapshot may have been aborted or replaced in the
    /// meantime, and its events are then ignored.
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
            SnapshotEvent::Checked(progress) => self.continue_check(progress),
            SnapshotEvent::ReplacedSaved => self.raft.group.replaced_entries_saved(),
            SnapshotEvent::Rescued => {
                (self.snapshots.is_rescued, self.stage) = (true, Stage::AwaitsMetadata(0));
            }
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
        self.snapshots.is_rescued = false;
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
        self.free_deleted_space();
        let link = self.cold.restore();
        let Some(incoming) = self.snapshots.transfers.incoming(id) else {
            return debug_unreachable!("the snapshot was there at the start of this function");
        };
        incoming.data = Some(link);
        incoming.acknowledge(&self.raft, 0);
    }

    /// Deletes the group's queues from the cold store, and sends the collected writes. An interrupted snapshot may
    /// have left queues whose declarations have not reached this node. They are recognized by their IDs.
    pub(super) fn delete_stored_queues(&mut self) {
        self.queues.keys().for_each(|id| self.cold.delete_queue(*id));
        self.cold.send();
        let (group, groups) = (u64::from(self.raft.number()), u64::from(self.cluster.layout.groups));
        // Queues that were recovered without their declaration belong to this node, whatever their numbers are.
        let local = self.cluster.state.undeclared_queues();
        let mut number = self.shared.topology().next_queue_id().0;
        self.cold.run_after_writes(move |store| {
            let mut batch = ColdBatch::new();
            while let Some(found) = store.queue_from(number)? {
                if 1 + found % groups.max(1) == group && !local.contains(&QueueId(found)) {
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
