//! Removal of a node from a group: notifying the node, and its votes after that.
//!
//! A node may be down or disconnected while it is removed, and the entry that removes it is not replicated to
//! it. So the leader notifies nodes that send messages like members without being one, and former members
//! when they connect. The node ignores the notice if it has entries of a later leader or knows a later
//! membership change, because it may have joined again.
//!
//! A removed node keeps the position of its last log entry, and votes for no candidate with a shorter log.

use std::collections::BTreeSet;

use raft::Raft;
use raft::eraftpb::{Message, MessageType};
use warren_broker::ids::NodeId;

use super::raft_storage::RaftStorage;
use super::wire;
use super::work::Work;

#[derive(Debug)]
pub(super) struct Removals {
    /// Nodes that may believe to be members, to be checked by the leader.
    membership_checks: BTreeSet<NodeId>,
    /// See `StateRecord::vote_floor`.
    vote_floor: (u64, u64),
    /// Whether this node has been removed from the group.
    is_removed: bool,
}

impl Removals {
    pub(super) fn new(vote_floor: (u64, u64)) -> Self {
        Self { membership_checks: BTreeSet::new(), vote_floor, is_removed: false }
    }

    pub(super) fn vote_floor(&self) -> (u64, u64) {
        self.vote_floor
    }

    pub(super) fn set_vote_floor(&mut self, vote_floor: (u64, u64)) {
        self.vote_floor = vote_floor;
    }

    pub(super) fn check(&mut self, node: NodeId) {
        self.membership_checks.insert(node);
    }

    /// Reports this node's removal to the host. A leader also notifies the checked nodes that are not
    /// members.
    pub(super) fn report(&mut self, raft: &Raft<RaftStorage>, is_leader: bool, out: &mut Work) {
        out.removed |= std::mem::take(&mut self.is_removed);
        let nodes = std::mem::take(&mut self.membership_checks);
        for node in nodes.into_iter().filter(|node| is_leader && raft.prs().get(u64::from(*node)).is_none()) {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            (message.from, message.to) = (raft.id, u64::from(node));
            (message.term, message.index) = (raft.term, raft.store().members.index);
            out.messages.push((node, wire::encode_removal_notice(&message)));
        }
    }

    /// Handles a leader's notice that this node is not a member as of a membership change. Returns false if
    /// the notice is ignored.
    pub(super) fn accept_notice(
        &mut self,
        notice: &Message,
        storage: &RaftStorage,
        is_restoring: bool,
    ) -> bool {
        let (term, version) = (notice.term, notice.index);
        let entries = &storage.entries;
        let last = entries.last_index();
        let has_nothing = last == 0 && !is_restoring;
        let has_later_entries = entries.term(last).is_some_and(|last_term| last_term > term);
        // The leader has applied all committed changes of earlier terms, so a later one of such a term was replaced.
        let pending = entries.last_member_change();
        let may_commit = entries.term(pending).is_some_and(|pending_term| pending_term >= term);
        let known = storage.members.index.max(if may_commit { pending } else { 0 });
        if has_nothing || has_later_entries || known > version {
            return false;
        }
        self.is_removed = true;
        true
    }
}
