//! Snapshots of all metadata for members that need entries which the log no longer contains.
//!
//! A snapshot fits into memory. It is sent in pieces, replaces the receiver's metadata in a single batch of
//! the cold store, and takes effect when that is durable. Until then, a durable marker records that the
//! group's log does not match the metadata.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::effects::Effects;
use super::group::MetadataGroup;
use crate::broker::ids::{METADATA_GROUP, NodeId};
use crate::broker::topology::{Change, Outcome, Row, RowKey};
use crate::node::cluster::peer::{PeerMessage, SnapshotPiece};
use crate::node::inputs::MetadataInput;
use crate::node::metadata::replicated_state::{MetadataReply, MetadataState};
use crate::node::shared::METADATA_SHARD;
use crate::node::upgrade;
use crate::replication::SnapshotMeta;

const PIECE_BYTES: usize = 256 * 1024;
/// Maximum number of unacknowledged pieces.
const PIECES_IN_FLIGHT: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    last_id: u64,
    outgoing: BTreeMap<NodeId, OutgoingSnapshot>,
    incoming: Option<IncomingSnapshot>,
    received: Option<ReceivedSnapshot>,
    /// Whether the marker exists.
    has_marker: bool,
}

#[derive(Debug)]
struct OutgoingSnapshot {
    id: u64,
    bytes: Bytes,
    sent: u64,
}

#[derive(Debug)]
struct IncomingSnapshot {
    from: NodeId,
    id: u64,
    meta: SnapshotMeta,
    bytes: Vec<u8>,
    pieces: u64,
}

/// A complete snapshot that is being installed.
#[derive(Debug)]
struct ReceivedSnapshot {
    from: NodeId,
    id: u64,
    meta: SnapshotMeta,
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

impl SnapshotTransfers {
    pub(super) fn new(has_marker: bool) -> Self {
        Self { has_marker, ..Self::default() }
    }
}

impl MetadataGroup {
    pub(super) fn start_snapshot(&mut self, to: NodeId) {
        let index = self.state.applied_index();
        let Some(meta) = self.group.snapshot_meta(index) else { return self.group.snapshot_failed(to) };
        self.group.snapshot_started(to, index);
        let bytes = Bytes::from(self.state.snapshot(&self.shared.topology()));
        self.snapshots.last_id += 1;
        // Unique across terms and restarts, and ascending.
        let id = self.group.term() << 24 | self.snapshots.last_id;
        tracing::info!(to, index, bytes = bytes.len(), "sending metadata snapshot");
        let SnapshotMeta { index, term, members } = meta;
        let begin = SnapshotPiece::Begin { group: METADATA_GROUP, id, index, term, members };
        self.send_piece(to, begin);
        self.snapshots.outgoing.insert(to, OutgoingSnapshot { id, bytes, sent: 0 });
        self.send_pieces(to, 0);
    }

    fn send_piece(&self, to: NodeId, piece: SnapshotPiece) {
        self.cluster.peers.send(to, PeerMessage::Snapshot(piece));
    }

    fn send_pieces(&mut self, to: NodeId, acknowledged: u64) {
        let Some(outgoing) = self.snapshots.outgoing.get_mut(&to) else { return };
        let (id, group) = (outgoing.id, METADATA_GROUP);
        let mut pieces = Vec::new();
        while outgoing.sent < acknowledged + PIECES_IN_FLIGHT {
            outgoing.sent += 1;
            if outgoing.bytes.is_empty() {
                pieces.push(SnapshotPiece::End { group, id });
                outgoing.sent = u64::MAX;
            } else {
                let rows = outgoing.bytes.split_to(PIECE_BYTES.min(outgoing.bytes.len()));
                pieces.push(SnapshotPiece::Rows { group, id, rows });
            }
        }
        pieces.into_iter().for_each(|piece| self.send_piece(to, piece));
    }

    fn finish_outgoing(&mut self, to: NodeId, id: u64) -> bool {
        let is_current = self.snapshots.outgoing.get(&to).is_some_and(|outgoing| outgoing.id == id);
        is_current && self.snapshots.outgoing.remove(&to).is_some()
    }

    pub(super) fn handle_snapshot_piece(&mut self, from: NodeId, piece: SnapshotPiece) {
        match piece {
            SnapshotPiece::Begin { id, index, term, members, .. } => {
                // Copied, so that the receive buffer can be freed.
                let members = Bytes::copy_from_slice(&members);
                self.start_receiving(from, id, SnapshotMeta { index, term, members });
            }
            SnapshotPiece::Rows { id, rows, .. } => {
                let Some(incoming) = self.incoming(from, id) else { return };
                incoming.bytes.extend_from_slice(&rows);
                incoming.pieces += 1;
                let pieces = incoming.pieces;
                self.send_piece(from, SnapshotPiece::Received { group: METADATA_GROUP, id, pieces });
            }
            SnapshotPiece::End { id, .. } => {
                if self.incoming(from, id).is_some()
                    && let Some(incoming) = self.snapshots.incoming.take()
                {
                    self.snapshot_received(incoming);
                }
            }
            SnapshotPiece::Received { id, pieces, .. } => {
                if self.snapshots.outgoing.get(&from).is_some_and(|outgoing| outgoing.id == id) {
                    self.send_pieces(from, pieces);
                }
            }
            SnapshotPiece::Done { id, .. } => {
                if self.finish_outgoing(from, id) {
                    self.group.snapshot_done(from);
                }
            }
            SnapshotPiece::Failed { id, .. } => {
                if self.finish_outgoing(from, id) {
                    self.group.snapshot_failed(from);
                }
                if self.incoming(from, id).is_some() {
                    self.snapshots.incoming = None;
                }
            }
        }
    }

    fn start_receiving(&mut self, from: NodeId, id: u64, meta: SnapshotMeta) {
        let new = IncomingSnapshot { from, id, meta, bytes: Vec::new(), pieces: 0 };
        // A delayed message of a former leader must not abort the current leader's snapshot.
        let is_late = self.snapshots.incoming.as_ref().is_some_and(|incoming| incoming.id > id);
        let rejected = if is_late { Some(new) } else { self.snapshots.incoming.replace(new) };
        if let Some(IncomingSnapshot { from, id, .. }) = rejected {
            self.send_piece(from, SnapshotPiece::Failed { group: METADATA_GROUP, id });
        }
    }

    fn incoming(&mut self, from: NodeId, id: u64) -> Option<&mut IncomingSnapshot> {
        self.snapshots.incoming.as_mut().filter(|incoming| (incoming.from, incoming.id) == (from, id))
    }

    fn snapshot_received(&mut self, incoming: IncomingSnapshot) {
        let IncomingSnapshot { from, id, meta, bytes, .. } = incoming;
        let failed = SnapshotPiece::Failed { group: METADATA_GROUP, id };
        // An obsolete snapshot must not replace newer metadata.
        if !self.group.needs_snapshot(meta.index) {
            return self.send_piece(from, SnapshotPiece::Done { group: METADATA_GROUP, id });
        }
        // Snapshots are installed one at a time.
        if self.snapshots.received.is_some() {
            return self.send_piece(from, failed);
        }
        match MetadataState::snapshot_rows(&bytes) {
            Ok(rows) if self.group.begin_restore().is_ok() => {
                self.snapshots.received =
                    Some(ReceivedSnapshot { from, id, meta, awaits: AwaitedStep::Log(rows) });
            }
            Ok(_) | Err(_) => self.send_piece(from, failed),
        }
    }

    /// Continues the installation of a received snapshot.
    pub(super) fn continue_install(&mut self) {
        let Some(received) = &mut self.snapshots.received else { return };
        match &mut received.awaits {
            AwaitedStep::Log(rows) if self.synced_index >= self.index => {
                let rows = std::mem::take(rows);
                let id = received.id;
                received.awaits = AwaitedStep::Store;
                if !self.replace_metadata(rows, id) {
                    self.reject_snapshot();
                }
            }
            AwaitedStep::MarkerRemoval(index) if self.synced_index >= *index => {
                self.group.finish_restore();
                self.snapshots.has_marker = false;
                if let Some(ReceivedSnapshot { from, id, .. }) = self.snapshots.received.take() {
                    self.send_piece(from, SnapshotPiece::Done { group: METADATA_GROUP, id });
                }
            }
            AwaitedStep::Log(_) | AwaitedStep::Store | AwaitedStep::Group | AwaitedStep::MarkerRemoval(_) => {
            }
        }
    }

    /// Replaces this node's metadata by the snapshot. Returns false if the snapshot is invalid.
    fn replace_metadata(&mut self, rows: Vec<Row>, id: u64) -> bool {
        let kept_keys: BTreeSet<RowKey> = rows.iter().map(Row::key).collect();
        let Ok((state, mut after)) = MetadataState::from_rows(self.cluster.layout, rows.clone()) else {
            return false;
        };
        if let Err(error) = upgrade::record_version(&self.shared, after.cluster_version()) {
            self.fail(&error);
            return false;
        }
        self.cold.send_committed(self.index);
        let shared = self.shared.clone();
        let mut topology = shared.topology_mut();
        let deleted = topology.rows().into_iter().chain(self.state.rows());
        deleted.map(|row| row.key()).filter(|key| !kept_keys.contains(key)).for_each(|key| {
            self.cold.batch().delete_metadata(&key.0);
        });
        for row in rows.iter().chain([&MetadataState::restoring_row()]) {
            self.cold.batch().put_metadata(&row.key().0, &row.value());
        }
        // Rows in the log are older than the snapshot.
        self.cold.batch().put_applied(METADATA_SHARD, self.index);
        self.cold.send();
        let notifier = self.shared.clone();
        self.cold.flush(move || notifier.metadata.push(MetadataInput::SnapshotInstalled(id)));
        after.supersede(&topology);
        let mut effects = Effects { shared: &shared, group_updates: &mut self.group_updates };
        effects.replace_topology(&topology, &after);
        self.state = state;
        // Do not log the index before the store has the snapshot: after a crash, the node would find old
        // metadata without a marker.
        self.rows_applied = self.state.applied_index();
        self.propagation.set_last_change(self.state.applied_index());
        self.notify_groups();
        shared.set_topology_version(after.version());
        *topology = after;
        drop(topology);
        self.snapshots.has_marker = true;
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
            self.complete_proposal(number, answer, Outcome { queue, created, ..Outcome::default() }, None);
        }
    }

    /// Handles the durable write of a snapshot.
    pub(super) fn snapshot_stored(&mut self, id: u64) {
        let Some(received) = self.snapshots.received.as_mut().filter(|received| received.id == id) else {
            return;
        };
        match self.group.install_snapshot(&received.meta) {
            Ok(()) => received.awaits = AwaitedStep::Group,
            Err(_) => self.reject_snapshot(),
        }
    }

    /// Removes the marker after the group's log begins after the snapshot.
    pub(super) fn snapshot_installed(&mut self) {
        self.log_changes(&[Change::Delete(MetadataState::restoring_row().key())]);
        if let Some(received) = &mut self.snapshots.received {
            received.awaits = AwaitedStep::MarkerRemoval(self.index);
        }
    }

    /// Rejects the snapshot. The leader will send another one.
    fn reject_snapshot(&mut self) {
        if let Some(ReceivedSnapshot { from, id, .. }) = self.snapshots.received.take() {
            self.send_piece(from, SnapshotPiece::Failed { group: METADATA_GROUP, id });
        }
    }

    /// Aborts all outgoing snapshots. Only a leader sends them.
    pub(super) fn abort_outgoing(&mut self) {
        for (to, OutgoingSnapshot { id, .. }) in std::mem::take(&mut self.snapshots.outgoing) {
            self.send_piece(to, SnapshotPiece::Failed { group: METADATA_GROUP, id });
            self.group.snapshot_failed(to);
        }
    }

    pub(super) fn abort_snapshots_with(&mut self, node: NodeId) {
        if self.snapshots.outgoing.remove(&node).is_some() {
            self.group.snapshot_failed(node);
        }
        self.snapshots.incoming.take_if(|incoming| incoming.from == node);
    }
}
