//! Removal of a node from a group: notifying the node, and deleting its state.
//!
//! A node may be down or disconnected while it is removed, and the entry that removes it is not replicated to
//! it. So the leader notifies nodes that send messages like members without being one, and former members
//! when they connect. The node ignores the notice if it has entries of a later leader or knows a later
//! membership change, because it may have joined again.
//!
//! A removed node keeps the position of its last log entry, and votes for no candidate with a shorter log.

use std::sync::Arc;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::group::Group;
use super::persistent_state::PersistentState;
use super::record::StateRecord;
use super::wire;
use super::work::Work;
use warren_core::broker::ids::NodeId;
use warren_storage::StorageError;

impl Group {
    /// Notifies a node if it is not a member. Only the leader does so.
    pub fn check_membership(&mut self, node: NodeId) {
        if node != self.options.node && self.is_current_leader() {
            self.membership_checks.insert(node);
        }
    }

    /// Like [`check_membership`](Self::check_membership), for the sender of a message.
    pub(super) fn check_sender_membership(&mut self, from: NodeId) {
        if self.raw.raft.state == StateRole::Leader && self.raw.raft.prs().get(u64::from(from)).is_none() {
            self.check_membership(from);
        }
    }

    pub(super) fn notify_removed_nodes(&mut self, out: &mut Work) {
        let nodes = std::mem::take(&mut self.membership_checks);
        if !self.is_current_leader() {
            return;
        }
        let version = self.raw.store().members.index;
        for node in nodes.into_iter().filter(|node| self.raw.raft.prs().get(u64::from(*node)).is_none()) {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            (message.from, message.to) = (self.own_id(), u64::from(node));
            (message.term, message.index) = (self.term(), version);
            out.messages.push((node, wire::encode_removal_notice(&message)));
        }
    }

    /// Handles a leader's notice that this node is not a member as of that membership change.
    pub(super) fn on_removal_notice(&mut self, term: u64, version: u64) {
        let entries = &self.raw.store().entries;
        let last = entries.last_index();
        let has_nothing = last == 0 && !self.restoring;
        let has_later_entries = entries.term(last).is_some_and(|last_term| last_term > term);
        let known = self.raw.store().members.index.max(entries.last_member_change());
        if has_nothing || has_later_entries || known > version {
            return;
        }
        let term = term.max(self.term());
        if term > self.term() || self.raw.raft.state != StateRole::Follower {
            self.raw.raft.become_follower(term, 0);
            self.align_timeout();
        }
        self.is_removed = true;
    }

    /// Resets the group to the state of a node that has never been a member. The host has deleted the node's
    /// data of the group, and has durably recorded before that it began to do so, as for a snapshot
    /// ([`begin_restore`](Self::begin_restore)). Term, vote and the position of the last entry are kept:
    /// members that do not know of the removal yet may still ask for this node's vote, and must not get it
    /// with a shorter log. When the resulting work is synced, the host deletes its record and calls
    /// [`finish_removal`](Self::finish_removal).
    ///
    /// # Errors
    /// If the options are invalid.
    pub fn reset_after_removal(&mut self) -> Result<(), StorageError> {
        let (raft, entries) = (&self.raw.raft, &self.raw.store().entries);
        let last = entries.last_index();
        let vote_floor = self.vote_floor.max((entries.term(last).unwrap_or(0), last));
        let state = StateRecord { term: raft.term, vote: raft.vote, vote_floor, ..StateRecord::default() };
        self.reset(PersistentState::after_removal(state, self.next_log_index, self.state_records.last()))
    }

    /// Like [`reset_after_removal`](Self::reset_after_removal), but then creates the group again without data
    /// and with this node as the only member. An operator orders this after all members were lost for good.
    ///
    /// # Errors
    /// If the options are invalid.
    pub fn recreate(&mut self) -> Result<(), StorageError> {
        let (log_index, term) = (self.state_records.last(), self.term());
        self.reset(PersistentState::recreated(self.options.node, term, self.next_log_index, log_index))
    }

    fn reset(&mut self, persisted: PersistentState) -> Result<(), StorageError> {
        let log = self.raw.store().entries.log();
        let mut new = Self::new(self.options.clone(), persisted, Arc::clone(&log), self.now_ms)?;
        new.synced = self.synced;
        new.state_records.records = std::mem::take(&mut self.state_records.records);
        (new.state_records.is_due, new.state_records.resets_log) = (true, true);
        (new.vote_promise, new.ticked_ms) = (std::mem::take(&mut self.vote_promise), self.ticked_ms);
        (new.dead_nodes, new.last_contact_ms) =
            (std::mem::take(&mut self.dead_nodes), std::mem::take(&mut self.last_contact_ms));
        (new.is_disk_stalled, new.reported_role, new.restoring) =
            (self.is_disk_stalled, self.reported_role, true);
        *self = new;
        Ok(())
    }

    /// Completes the removal, after the host has deleted its record of it.
    pub fn finish_removal(&mut self) {
        self.restoring = false;
    }
}
