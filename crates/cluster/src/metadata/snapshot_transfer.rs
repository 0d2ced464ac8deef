//! Snapshots of all metadata for members that need entries which the log no longer contains.
//!
//! A snapshot fits into memory. It is sent in pieces, replaces the receiver's metadata in a single batch of
//! the cold store, and takes effect when that is durable. Until then, a durable marker records that the
//! group's log does not match the metadata.

use bytes::Bytes;
use warren_broker::debug_unreachable;
use warren_broker::ids::NodeId;
use warren_broker::topology::{Change, Outcome, Row};
use warren_replication::Damage;

use super::group::MetadataGroup;
use super::refusals::Refusals;
use super::worker::Job;
use crate::inputs::MetadataGroupInput;
use crate::metadata::replicated_state::{MetadataState, restoring_row};
use crate::metadata_command::MetadataReply;
use crate::peer::SnapshotPiece;
use crate::snapshots::{IncomingSnapshot, Received, SnapshotSource, SnapshotTransfers};
use crate::upgrade;

/// Interval between log lines about queues that the cluster has forgotten.
const ALARM_INTERVAL_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Snapshots {
    pub(super) transfers: SnapshotTransfers<Vec<u8>>,
    /// Members that need a snapshot which is not begun yet.
    pub(super) receivers: Vec<NodeId>,
    /// The job that encodes the state after an index, and the members that wait for it.
    encoding: Option<(Job<Bytes>, u64, Vec<NodeId>)>,
    received: Option<ReceivedSnapshot>,
    /// When the next refusal of a snapshot is logged.
    next_alarm_ms: u64,
}

/// A complete snapshot that is being installed.
struct ReceivedSnapshot {
    snapshot: IncomingSnapshot<Vec<u8>>,
    awaits: AwaitedStep,
}

#[derive(Debug)]
enum AwaitedStep {
    /// Waits until the log has synced all previous rows. They must be in the store before the snapshot.
    Log(Vec<Row>),
    /// Waits until the store has written the snapshot.
    Store,
    /// Waits until the group's log begins after the snapshot.
    Group,
    /// Waits until the log has synced the removal of the marker, at this index.
    MarkerRemoval(u64),
}

impl MetadataGroup {
    /// Sends an encoded snapshot, and begins to encode the next one if a member needs it.
    pub(super) fn continue_snapshots(&mut self) {
        let Snapshots { transfers, receivers, encoding, .. } = &mut self.snapshots;
        if let Some(bytes) = encoding.as_ref().and_then(|(job, ..)| job.take())
            && let Some((_, index, receivers)) = encoding.take()
        {
            // Not `is_leader`: a node that was elected may need these members to commit its first entry.
            let is_elected = self.raft.group.leader() == Some(self.own_run.node);
            for to in receivers {
                if is_elected && self.cluster.peers.is_up(to) {
                    transfers.start(&mut self.raft, to, index, |_| SnapshotSource::Memory(bytes.clone()));
                } else {
                    self.raft.group.snapshot_failed(to);
                }
            }
        }
        if encoding.is_none() && !receivers.is_empty() {
            let (state, topology) = (self.state.clone(), self.shared.topology());
            let job = self.worker.start(move || state.snapshot(&topology).into());
            *encoding = Some((job, self.state.applied_index(), std::mem::take(receivers)));
        }
    }

    pub(super) fn handle_snapshot_piece(&mut self, from: NodeId, piece: SnapshotPiece) {
        match self.snapshots.transfers.receive(&mut self.raft, from, piece) {
            Some(Received::Begin(new)) => self.snapshots.transfers.accept(&self.raft, Some(new)),
            Some(Received::Rows(incoming, rows)) => {
                incoming.data.extend_from_slice(&rows);
                incoming.acknowledge(&self.raft, 1);
            }
            Some(Received::End(id)) => self.snapshot_received(id),
            None => {}
        }
    }

    fn snapshot_received(&mut self, id: u64) {
        let Some(mut snapshot) = self.snapshots.transfers.take_incoming(id) else {
            return debug_unreachable!("only the end of the incoming snapshot is reported");
        };
        // An obsolete snapshot must not replace newer metadata.
        if !self.raft.group.needs_snapshot(snapshot.meta.index) {
            return snapshot.finish(&self.raft, true);
        }
        match MetadataState::snapshot_rows(&std::mem::take(&mut snapshot.data)) {
            Ok(rows) if self.would_forget_queues(snapshot.meta.index, &rows) => {
                snapshot.finish(&self.raft, false);
            }
            // Snapshots are installed one at a time.
            Ok(rows) if self.snapshots.received.is_none() && self.raft.group.begin_restore().is_ok() => {
                // Its entries must not be applied on top of the snapshot. They are executed again if that fails.
                self.execution = None;
                self.snapshots.received = Some(ReceivedSnapshot { snapshot, awaits: AwaitedStep::Log(rows) });
            }
            Ok(_) | Err(_) => snapshot.finish(&self.raft, false),
        }
    }

    /// Returns whether a snapshot that repairs this member lacks queues that it knows. Installing it would delete their
    /// messages on this node.
    fn would_forget_queues(&mut self, index: u64, rows: &[Row]) -> bool {
        match self.raft.group.damage() {
            Damage::None => return false,
            Damage::Messages | Damage::State => return index < self.state.applied_index(),
            Damage::Diverged => {}
        }
        let Ok((_, after)) = MetadataState::from_rows(self.cluster.layout, rows.to_vec()) else {
            return true;
        };
        let mut queues = self.shared.topology().all_queues();
        queues.retain(|queue| {
            let same = after
                .queue_by_id(queue.id)
                .filter(|other| (&other.vhost, &other.name) == (&queue.vhost, &queue.name));
            queue.survives_restart() && same.is_none()
        });
        if let Some(first) = queues.first().filter(|_| self.now_ms >= self.snapshots.next_alarm_ms) {
            self.snapshots.next_alarm_ms = self.now_ms + ALARM_INTERVAL_MS;
            tracing::error!(
                queues = queues.len(),
                vhost = &*first.vhost,
                queue = &*first.name,
                "the other nodes have lost committed declarations and no longer know some queues of this \
                 node, so this node serves no clients. It saves its messages in the folder `rescued`: follow \
                 \"Older copies of a disk\" in docs/guides/clusters.md"
            );
            self.cluster.rescue_node();
        }
        !queues.is_empty()
    }

    /// Continues the installation of a received snapshot.
    pub(super) fn continue_install(&mut self) {
        let Some(received) = &mut self.snapshots.received else { return };
        match &mut received.awaits {
            AwaitedStep::Log(rows) if self.row_log.is_all_synced() => {
                let rows = std::mem::take(rows);
                let id = received.snapshot.id;
                received.awaits = AwaitedStep::Store;
                if !self.replace_metadata(rows, id) {
                    self.finish_snapshot(false);
                }
            }
            AwaitedStep::MarkerRemoval(index) if self.row_log.is_synced(*index) => {
                self.raft.group.finish_restore();
                self.finish_snapshot(true);
            }
            AwaitedStep::Log(_) | AwaitedStep::Store | AwaitedStep::Group | AwaitedStep::MarkerRemoval(_) => {
            }
        }
    }

    /// Replaces this node's metadata by the snapshot. Returns false if the snapshot is invalid.
    fn replace_metadata(&mut self, rows: Vec<Row>, id: u64) -> bool {
        let Ok((state, after)) = MetadataState::from_rows(self.cluster.layout, rows.clone()) else {
            return false;
        };
        if let Err(error) = upgrade::record_version(&self.shared, after.cluster_version()) {
            self.raft.fail(&error);
            return false;
        }
        let old_rows = self.state.rows(&self.shared.topology());
        let notifier = self.cluster.clone();
        let on_durable = move || notifier.metadata.push(MetadataGroupInput::SnapshotInstalled(id));
        self.row_log.replace(&old_rows, &rows, on_durable);
        // Do not log the index before the store has the snapshot: after a crash, the node would find old
        // metadata without a marker.
        self.index_in_rows = state.applied_index();
        self.effects.replace_topology(after, state.applied_index());
        self.refusals = Refusals::new(state.applied_index());
        self.state = state;
        self.propagation.set_last_change(self.state.applied_index());
        self.members_changed();
        self.answer_from_snapshot();
        true
    }

    /// Answers proposals that the snapshot already contains.
    fn answer_from_snapshot(&mut self) {
        for number in self.proposals.numbers() {
            let Some(answer) = self.state.reply(self.own_run, number).cloned() else { continue };
            let MetadataReply { created, queue, .. } = answer.clone().unwrap_or_default();
            let queue = queue.and_then(|id| self.shared.topology().queue_by_id(id).cloned());
            self.complete_proposal(number, answer, Outcome { queue, created, ..Outcome::default() });
        }
    }

    /// Handles the durable write of a snapshot.
    pub(super) fn snapshot_stored(&mut self, id: u64) {
        let Some(received) = self.snapshots.received.as_mut().filter(|received| received.snapshot.id == id)
        else {
            return;
        };
        match self.raft.group.install_snapshot(&received.snapshot.meta) {
            Ok(()) => received.awaits = AwaitedStep::Group,
            Err(_) => self.finish_snapshot(false),
        }
    }

    /// Removes the marker after the group's log begins after the snapshot.
    pub(super) fn snapshot_installed(&mut self) {
        let removal = Change::Delete(restoring_row().key());
        let index = self.row_log.append(&[removal]);
        if let Some(received) = &mut self.snapshots.received {
            received.awaits = AwaitedStep::MarkerRemoval(index);
        }
    }

    fn finish_snapshot(&mut self, is_done: bool) {
        if let Some(received) = self.snapshots.received.take() {
            received.snapshot.finish(&self.raft, is_done);
        }
    }
}
