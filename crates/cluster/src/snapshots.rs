//! The protocol that sends a snapshot to a member that needs entries which the log no longer contains.
//!
//! The sender stays a few pieces ahead of the receiver's acknowledgements. Each kind of group decides where the pieces
//! come from and how it stores them.

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_broker::ids::NodeId;
use warren_node::queues::snapshots::{Piece, SnapshotLink};
use warren_replication::SnapshotMeta;
use warren_storage::SNAPSHOT_PIECE_BYTES;

use crate::peer::{PeerMessage, SnapshotPiece};
use crate::raft_driver::RaftDriver;

/// Maximum number of unacknowledged pieces.
const PIECES_IN_FLIGHT: u64 = 4;

/// Outgoing snapshots by receiver, and the incoming one with the data `T` of its group.
#[derive(Default)]
pub(crate) struct SnapshotTransfers<T> {
    last_number: u64,
    outgoing: BTreeMap<NodeId, OutgoingSnapshot>,
    incoming: Option<IncomingSnapshot<T>>,
}

pub(crate) enum SnapshotSource {
    Memory(Bytes),
    /// The group passes the pieces to [`SnapshotTransfers::send_piece`].
    ColdStore(SnapshotLink),
}

struct OutgoingSnapshot {
    id: u64,
    /// `None` after the last piece.
    source: Option<SnapshotSource>,
    requested_pieces: u64,
}

pub(crate) struct IncomingSnapshot<T> {
    pub(crate) from: NodeId,
    pub(crate) id: u64,
    pub(crate) meta: SnapshotMeta,
    pub(crate) data: T,
    stored_pieces: u64,
}

/// A step of an incoming snapshot, which its group must handle.
pub(crate) enum Received<'a, T> {
    /// The group calls [`SnapshotTransfers::accept`] or [`IncomingSnapshot::finish`].
    Begin(IncomingSnapshot<T>),
    Rows(&'a mut IncomingSnapshot<T>, Bytes),
    End(u64),
}

impl<T> IncomingSnapshot<T> {
    /// Acknowledges this number of further pieces, so that the sender continues.
    pub(crate) fn acknowledge(&mut self, raft: &RaftDriver, pieces: u64) {
        self.stored_pieces += pieces;
        send(
            raft,
            self.from,
            SnapshotPiece::Received { group: raft.number(), id: self.id, pieces: self.stored_pieces },
        );
    }

    /// Ends the snapshot for a reason that lasts, such as a disk without room for it. The leader pauses before the next one.
    pub(crate) fn refuse(self, raft: &RaftDriver) {
        send(raft, self.from, SnapshotPiece::NoRoom { group: raft.number(), id: self.id });
    }

    /// Reports whether this member has the state of the snapshot. If not, the leader will send another one.
    pub(crate) fn finish(self, raft: &RaftDriver, is_done: bool) {
        let (group, id) = (raft.number(), self.id);
        send(
            raft,
            self.from,
            if is_done { SnapshotPiece::Done { group, id } } else { SnapshotPiece::Failed { group, id } },
        );
    }
}

impl<T: Default> SnapshotTransfers<T> {
    /// Begins to send the state after the entry `index`. `open` gets the ID of the snapshot.
    pub(crate) fn start(
        &mut self,
        raft: &mut RaftDriver,
        to: NodeId,
        index: u64,
        open: impl FnOnce(u64) -> SnapshotSource,
    ) {
        let Some(SnapshotMeta { index, term, context }) = raft.group.snapshot_meta(index) else {
            return raft.group.snapshot_failed(to);
        };
        self.last_number += 1;
        // Unique across terms and restarts, and ascending.
        let (group, id) = (raft.number(), raft.group.term() << 24 | self.last_number);
        raft.group.snapshot_started(to, index);
        tracing::debug!(group, to, index, "sending snapshot");
        let source = open(id);
        // The receiver of a cold store first deletes its old replica.
        let is_receiver_ready = matches!(source, SnapshotSource::Memory(_));
        self.outgoing.insert(to, OutgoingSnapshot { id, source: Some(source), requested_pieces: 0 });
        send(raft, to, SnapshotPiece::Begin { group, id, index, term, context });
        if is_receiver_ready {
            self.request_pieces(raft, to, 0);
        }
    }

    fn request_pieces(&mut self, raft: &mut RaftDriver, to: NodeId, acknowledged: u64) {
        while let Some(OutgoingSnapshot { id, source: Some(source), requested_pieces }) =
            self.outgoing.get_mut(&to)
            && *requested_pieces < acknowledged.saturating_add(PIECES_IN_FLIGHT)
        {
            *requested_pieces += 1;
            match source {
                SnapshotSource::ColdStore(link) => link.next(),
                SnapshotSource::Memory(bytes) => {
                    let (id, rows) = (*id, bytes.split_to(SNAPSHOT_PIECE_BYTES.min(bytes.len())));
                    self.send_piece(raft, id, if rows.is_empty() { Piece::End } else { Piece::Rows(rows) });
                }
            }
        }
    }

    pub(crate) fn send_piece(&mut self, raft: &mut RaftDriver, id: u64, piece: Piece) {
        let Some((&to, outgoing)) = self.outgoing.iter_mut().find(|(_, outgoing)| outgoing.id == id) else {
            return;
        };
        let group = raft.number();
        let piece = match piece {
            Piece::Rows(rows) => SnapshotPiece::Rows { group, id, rows },
            Piece::End => {
                outgoing.source = None;
                SnapshotPiece::End { group, id }
            }
            Piece::Failed(reason) => {
                tracing::error!(group, to = raft.node_name(to), reason, "cannot read snapshot");
                self.outgoing.remove(&to);
                raft.group.snapshot_failed(to);
                SnapshotPiece::Failed { group, id }
            }
        };
        send(raft, to, piece);
    }

    /// Handles a message of another node. Ignores those about earlier snapshots.
    pub(crate) fn receive(
        &mut self,
        raft: &mut RaftDriver,
        from: NodeId,
        piece: SnapshotPiece,
    ) -> Option<Received<'_, T>> {
        let sent = self.outgoing.get(&from).map(|outgoing| outgoing.id);
        let received =
            self.incoming.as_ref().filter(|incoming| incoming.from == from).map(|incoming| incoming.id);
        match piece {
            SnapshotPiece::Begin { id, index, term, context, .. } => {
                // Copied, so that the receive buffer can be freed.
                let meta = SnapshotMeta { index, term, context: Bytes::copy_from_slice(&context) };
                raft.group.check_snapshot(&meta);
                let new = IncomingSnapshot { from, id, meta, data: T::default(), stored_pieces: 0 };
                // A delayed message of a former leader must not abort the current leader's snapshot.
                let is_late = self.incoming.as_ref().is_some_and(|incoming| incoming.id > id);
                let is_needed = raft.group.needs_snapshot(index);
                if is_needed && !is_late && raft.group.may_install(&new.meta) {
                    return Some(Received::Begin(new));
                }
                new.finish(raft, !is_needed);
            }
            SnapshotPiece::Rows { id, rows, .. } if received == Some(id) => {
                return Some(Received::Rows(self.incoming.as_mut()?, rows));
            }
            SnapshotPiece::End { id, .. } if received == Some(id) => return Some(Received::End(id)),
            SnapshotPiece::Failed { id, .. } if received == Some(id) => self.incoming = None,
            SnapshotPiece::Received { id, pieces, .. } if sent == Some(id) => {
                self.request_pieces(raft, from, pieces);
            }
            SnapshotPiece::Done { id, .. } if sent == Some(id) => {
                tracing::debug!(group = raft.number(), to = from, "snapshot delivered");
                self.outgoing.remove(&from);
                raft.group.snapshot_done(from);
            }
            SnapshotPiece::Failed { id, .. } | SnapshotPiece::NoRoom { id, .. } if sent == Some(id) => {
                self.outgoing.remove(&from);
                raft.group.snapshot_failed(from);
            }
            _ => {}
        }
        None
    }

    /// Receives this snapshot, or none, instead of the current one.
    pub(crate) fn accept(&mut self, raft: &RaftDriver, new: Option<IncomingSnapshot<T>>) {
        if let Some(old) = std::mem::replace(&mut self.incoming, new) {
            old.finish(raft, false);
        }
    }

    pub(crate) fn incoming_id(&self) -> Option<u64> {
        self.incoming.as_ref().map(|incoming| incoming.id)
    }

    pub(crate) fn incoming(&mut self, id: u64) -> Option<&mut IncomingSnapshot<T>> {
        self.incoming.as_mut().filter(|incoming| incoming.id == id)
    }

    pub(crate) fn take_incoming(&mut self, id: u64) -> Option<IncomingSnapshot<T>> {
        self.incoming.take_if(|incoming| incoming.id == id)
    }

    /// Only a leader sends snapshots.
    pub(crate) fn stop_sending(&mut self, raft: &mut RaftDriver) {
        std::mem::take(&mut self.outgoing).into_keys().for_each(|to| raft.group.snapshot_failed(to));
    }

    /// Aborts the transfers with a node whose link has changed, because messages may have been lost.
    pub(crate) fn abort_with(&mut self, raft: &mut RaftDriver, node: NodeId) {
        if self.outgoing.remove(&node).is_some() {
            raft.group.snapshot_failed(node);
        }
        self.incoming.take_if(|incoming| incoming.from == node);
    }
}

fn send(raft: &RaftDriver, to: NodeId, piece: SnapshotPiece) {
    raft.send(to, PeerMessage::Snapshot(piece));
}
