//! The work that a group requests from its host.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType};
use raft::{ProgressState, StateRole};
use warren_broker::ids::NodeId;
use warren_storage::{Append, StorageError};

use super::damage::Damage;
use super::group::{Group, Role};
use super::lease::HeartbeatContext;
use super::record::{EntryHeader, EntryKind, Membership, RAFT_ENTRY, StateRecord, shard_of};
use super::wire::{self, Note};

/// Work for the host, to be carried out in this order. The host clears and reuses it.
#[derive(Debug, Default)]
pub struct Work {
    /// Records for the node's log, in order. The host calls [`Group::synced`] when they are synced.
    pub appends: Vec<Append>,
    /// Messages to other members. They may be lost.
    pub messages: Vec<(NodeId, Bytes)>,
    /// Newly committed entries in order, each once. Entries without data are included, so that the host knows
    /// their index.
    pub committed: Vec<CommittedEntry>,
    /// Whether more committed entries are pending: call again.
    pub has_more: bool,
    /// The new role, if it has changed. It applies after the committed entries in this work.
    pub role: Option<Role>,
    /// Members that need a snapshot. Each is named once, until `snapshot_done` or `snapshot_failed`. This
    /// member may need them for a majority before it is a leader in its role, and then sends the state that
    /// it has as a follower.
    pub needs_snapshot: Vec<NodeId>,
    /// Index of the installed snapshot, after it has become valid.
    pub installed_snapshot: Option<u64>,
    /// Whether this node was removed from the group and must delete its data
    /// ([`Group::reset_after_removal`]). Repeated until the host begins to do so.
    pub removed: bool,
    /// The data of entries that the leader lacks. The host saves them, and calls [`Group::replaced_entries_saved`].
    pub replaced: Vec<Bytes>,
    /// Damage that was found when entries were read back. The member waits for a snapshot.
    pub damage: Option<StorageError>,
    /// A failure of the node's log, after which the group stops.
    pub failure: Option<StorageError>,
}

/// A committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Index in the group's log.
    pub index: u64,
    /// Term of the leader that appended the entry.
    pub term: u64,
    /// The proposed data; empty for entries of the group itself.
    pub data: Bytes,
}

impl Work {
    /// Removes all work and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.appends.clear();
        self.messages.clear();
        self.committed.clear();
        self.needs_snapshot.clear();
        self.replaced.clear();
        (self.has_more, self.role, self.installed_snapshot, self.failure) = (false, None, None, None);
        (self.removed, self.damage) = (false, None);
    }

    /// Returns whether there is no work.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.appends.is_empty()
            && self.messages.is_empty()
            && self.committed.is_empty()
            && self.needs_snapshot.is_empty()
            && self.replaced.is_empty()
            && self.role.is_none()
            && self.installed_snapshot.is_none()
            && self.failure.is_none()
            && self.damage.is_none()
            && !self.removed
            && !self.has_more
    }
}

impl Group {
    /// Records that the log has synced the group's records up to this index.
    pub fn synced(&mut self, log_index: u64) {
        self.log_writer.set_synced(log_index);
        self.report_persisted();
    }

    fn report_persisted(&mut self) {
        if let Some(number) = self.log_writer.take_synced_ready() {
            self.refill_budget();
            self.raw.on_persist_ready(number);
            self.advance_applied();
        }
    }

    /// Adds all pending work to `out`.
    pub fn collect_work(&mut self, now_ms: u64, out: &mut Work) {
        self.now_ms = self.now_ms.max(now_ms);
        while self.failure.is_none() && self.raw.has_ready() {
            self.take_ready(out);
        }
        self.incoming_data.clear();
        if self.failure.is_none() {
            self.report_replaced(out);
        }
        if self.log_writer.is_state_due() {
            self.write_state(out);
        }
        self.log_writer.release_messages(out);
        let limit = self.emit_limit();
        if !self.restoring
            && self.repair.damage != Damage::State
            && let Err(failure) =
                self.emitter.emit(&self.raw.store().entries, limit, self.options.committed_bytes_max, out)
        {
            self.read_failed(failure, out);
        }
        if out.damage.is_some() {
            self.report_damage(Damage::State);
            out.has_more = true;
        }
        self.report_role(out);
        self.report_snapshots(out);
        let is_leader = self.is_current_leader();
        self.removals.report(&self.raw.raft, is_leader, out);
        let (synced, emitted, memory_max) =
            (self.log_writer.synced(), self.emitted(), self.options.memory_bytes_max);
        self.raw.mut_store().entries.evict(memory_max, synced, emitted);
        out.failure = self.failure.take();
        if cfg!(debug_assertions) && out.failure.is_none() {
            out.check_invariants(self);
        }
    }

    /// Returns the index of the last entry that may be emitted. A membership change takes effect only after its sync,
    /// and is never passed earlier: a snapshot of the host's state would otherwise name the members from before it.
    fn emit_limit(&self) -> u64 {
        let (entries, synced) = (&self.raw.store().entries, self.emitter.emittable());
        if self.options.emits_before_sync && entries.last_member_change() <= synced {
            self.commit().min(entries.last_index()).max(synced)
        } else {
            synced
        }
    }

    /// Handles entries that cannot be read back. No other member can repair the only voter, so it stops.
    pub(super) fn read_failed(&mut self, failure: StorageError, out: &mut Work) {
        if matches!(failure, StorageError::Corrupt { .. } | StorageError::MissingSegment { .. })
            && !self.is_sole_voter()
        {
            out.damage = Some(failure);
        } else {
            self.failure = Some(failure);
        }
    }

    fn take_ready(&mut self, out: &mut Work) {
        let mut ready = self.raw.ready();
        if !ready.snapshot().is_empty() {
            let meta = ready.snapshot().get_metadata();
            self.reset_log(meta.index, meta.term);
        }
        let entries = ready.take_entries();
        let raft = &self.raw.raft;
        let is_change = entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        // Written before the entries, because recovery must not find a membership change without the commit
        // index known at that time.
        if is_change
            || self.log_writer.is_state_due()
            || !self.log_writer.has_written_vote(raft.term, raft.vote)
        {
            self.write_state(out);
        }
        self.append_entries(entries, out);
        let last_log_index = self.log_writer.next_index() - 1;
        let immediate = ready.take_messages();
        let after_sync = ready.take_persisted_messages();
        let committed = ready.take_committed_entries();
        let number = ready.number();
        self.raw.advance_append_async(ready);
        self.log_writer.add_ready(number);
        for message in self.merge(immediate) {
            // Messages of a new term must wait until the term is persisted. Heartbeats wait for nothing else: a
            // checkpoint's record may be behind megabytes of entries, and the followers would begin an election.
            let due = match message.get_msg_type() {
                MessageType::MsgHeartbeat => self.log_writer.vote_index(),
                _ => self.log_writer.last_state_index(),
            };
            self.send(message, due, out);
        }
        for message in after_sync {
            let due = if needs_no_sync(&message) { 0 } else { last_log_index };
            self.send(message, due, out);
        }
        self.report_persisted();
        self.note_committed(&committed);
        self.align_timeout();
    }

    /// Replaces the log by an installed snapshot.
    fn reset_log(&mut self, index: u64, term: u64) {
        let storage = self.raw.mut_store();
        storage.entries.reset(index, term);
        if let Some(installation) = self.snapshots.installation.as_ref().filter(|known| known.index == index)
        {
            storage.members = installation.members.clone();
        }
        self.emitter.set_emittable(index);
        self.log_writer.request_reset();
    }

    fn write_state(&mut self, out: &mut Work) {
        let rewritten = self.log_writer.rewrite_entries(&mut self.raw.mut_store().entries, out);
        let rewrites_entries = rewritten.unwrap_or_else(|failure| {
            self.read_failed(failure, out);
            false
        });
        let raft = &self.raw.raft;
        let storage = self.raw.store();
        let (base_index, base_term) = storage.entries.base();
        let state = StateRecord {
            term: raft.term,
            vote: raft.vote,
            commit: raft.raft_log.committed,
            base_index,
            base_term,
            resets_log: self.log_writer.resets_log(),
            rewrites_entries,
            vote_floor: self.removals.vote_floor(),
            members: storage.members.clone(),
            damage: self.repair.damage,
            may_lack_records: self.repair.question.is_some(),
            leaders: self.repair.leaders.clone(),
            has_unhandled_loss: self.repair.has_unhandled_loss,
        };
        let log_index = self.log_writer.write_state(&state, &storage.entries, out);
        if let Some(installation) = self.snapshots.installation.as_mut().filter(|_| state.resets_log) {
            installation.log_index = Some(log_index);
        }
    }

    fn append_entries(&mut self, entries: Vec<Entry>, out: &mut Work) {
        let Some(first) = entries.first() else { return };
        let shard = shard_of(self.options.group);
        self.raw.mut_store().entries.truncate(first.index);
        let mut at = 0;
        for entry in entries {
            let is_change = entry.get_entry_type() != EntryType::EntryNormal;
            let kind = if is_change { EntryKind::Members } else { EntryKind::Normal };
            let head = EntryHeader::new(entry.index, entry.term, kind, self.commit());
            let data = if is_change { Some(Bytes::from(entry.data)) } else { self.take_data(&mut at, head) };
            let Some(data) = data else {
                let reason = format!("the data of entry {} is missing", head.index);
                self.failure = Some(StorageError::invalid_entry(shard, self.log_writer.next_index(), reason));
                return;
            };
            self.log_writer.write_entry(RAFT_ENTRY, head, data, &mut self.raw.mut_store().entries, out);
        }
    }

    /// Returns the data of an entry. `at` is the position after the previous match, where it usually is.
    fn take_data(&self, at: &mut usize, head: EntryHeader) -> Option<Bytes> {
        let is_match = |(index, term, _): &(u64, u64, Bytes)| *index == head.index && *term == head.term;
        let next_match = self
            .incoming_data
            .get(*at..)
            .and_then(|rest| rest.iter().position(is_match))
            .map(|found| *at + found);
        let found = next_match.or_else(|| self.incoming_data.iter().position(is_match))?;
        *at = found + 1;
        self.incoming_data.get(found).map(|(.., data)| data.clone())
    }

    fn send(&mut self, mut message: Message, due: u64, out: &mut Work) {
        let kind = message.get_msg_type();
        let is_allowed_while_restoring = matches!(
            kind,
            MessageType::MsgHeartbeatResponse
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVoteResponse
        );
        // This response acknowledges nothing. It tells a leader of an earlier term to step down, without which this
        // member would ignore it for good and never get a snapshot.
        let announces_term = kind == MessageType::MsgAppendResponse && message.index == 0 && !message.reject;
        if self.is_restoring() && !is_allowed_while_restoring && !announces_term {
            return;
        }
        match kind {
            MessageType::MsgHeartbeat => {
                let context = HeartbeatContext { term: message.term, sent_ms: self.now_ms, promised_ms: 0 };
                message.context = context.encode();
            }
            MessageType::MsgAppend if self.is_probing(message.to) => {
                self.contacts.probes.shorten_if_repeated(&mut message);
            }
            MessageType::MsgTimeoutNow => self.lease.give_up(message.term),
            _ => {}
        }
        let Ok(to) = NodeId::try_from(message.to) else { return };
        let is_response = matches!(kind, MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse);
        let needs_snapshot = self.restoring || (is_response && self.repair.damage != Damage::None);
        let note = match kind {
            MessageType::MsgAppend => {
                let last_term = message.entries.last().map_or(message.log_term, |entry| entry.term);
                Some(Note::Leaders(self.repair.leaders.within(message.log_term..=last_term)))
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                Some(Note::Leaders(self.repair.leaders.within(0..=message.log_term)))
            }
            MessageType::MsgHeartbeat => self.repair.answer(to, message.term, self.commit()),
            _ => self.loss_note().filter(|_| is_response),
        };
        match wire::encode(message, &self.raw.store().entries, needs_snapshot, note) {
            Ok(Some(bytes)) => self.log_writer.send_when_synced(due, to, bytes, out),
            Ok(None) => {}
            Err(failure) => self.read_failed(failure, out),
        }
    }

    /// Returns messages that only show that this member is alive: a leader's heartbeats, or a follower's response. The host
    /// may repeat them while it is too busy to drive the group. They commit nothing, and extend no lease.
    #[must_use]
    pub fn idle_heartbeats(&self) -> Vec<(NodeId, Bytes)> {
        let raft = &self.raw.raft;
        let (kind, receivers): (_, Vec<_>) = match raft.state {
            _ if !self.is_intact() || self.is_restoring() => return Vec::new(),
            StateRole::Leader => (MessageType::MsgHeartbeat, raft.prs().iter().map(|(id, _)| *id).collect()),
            _ => (MessageType::MsgHeartbeatResponse, vec![raft.leader_id]),
        };
        let heartbeat = |to: u64| {
            let mut message = Message { from: self.own_id(), to, term: raft.term, ..Message::default() };
            message.set_msg_type(kind);
            let bytes = wire::encode(message, &self.raw.store().entries, false, None).ok()??;
            Some((NodeId::try_from(to).ok()?, bytes))
        };
        receivers.into_iter().filter(|to| ![0, self.own_id()].contains(to)).filter_map(heartbeat).collect()
    }

    fn is_probing(&self, member: u64) -> bool {
        self.raw.raft.prs().get(member).is_some_and(|progress| progress.state == ProgressState::Probe)
    }

    /// Returns what the leader must know about entries that this member has lost.
    fn loss_note(&self) -> Option<Note> {
        if let Some(question) = self.repair.question {
            return Some(Note::Question(question));
        }
        let (term, index) = if self.repair.damage >= Damage::State { (0, 0) } else { self.log_end() };
        self.lacks_entries().then_some(Note::LogEnd { term, index })
    }

    /// Merges consecutive entries for the same member into one message. The `raft` crate can do that too, but
    /// fails for a member whose progress was reset.
    fn merge(&self, messages: Vec<Message>) -> Vec<Message> {
        let entries = &self.raw.store().entries;
        let mut merged: Vec<Message> = Vec::with_capacity(messages.len());
        for mut message in messages {
            let is_append = message.get_msg_type() == MessageType::MsgAppend;
            let earlier = merged.iter_mut().rfind(|earlier| earlier.to == message.to).filter(|earlier| {
                let last = earlier.index + earlier.entries.len() as u64;
                let end = message.index + message.entries.len() as u64;
                let fits = entries.bytes_between(earlier.index, end) <= self.options.message_bytes_max;
                let are_both = is_append && earlier.get_msg_type() == MessageType::MsgAppend;
                are_both && earlier.term == message.term && last == message.index && fits
            });
            match earlier {
                Some(earlier) => {
                    earlier.commit = earlier.commit.max(message.commit);
                    earlier.entries.append(&mut message.entries);
                }
                None => merged.push(message),
            }
        }
        merged
    }

    /// Handles entries that the `raft` crate reports as committed. Membership changes take effect here.
    fn note_committed(&mut self, committed: &[Entry]) {
        for entry in committed {
            self.emitter.set_emittable(self.emitter.emittable().max(entry.index));
            if entry.get_entry_type() == EntryType::EntryConfChangeV2
                && entry.index > self.raw.store().members.index
            {
                self.change_members(entry);
            }
        }
        self.advance_applied();
        if !committed.is_empty() {
            self.advance_members_change();
        }
    }

    /// Reports entries as applied to the `raft` crate when their membership changes have taken effect. The
    /// host applies them later.
    fn advance_applied(&mut self) {
        let log = &self.raw.raft.raft_log;
        let applied = self.emitter.emittable().min(log.committed).min(log.persisted);
        if applied > log.applied {
            self.raw.advance_apply_to(applied);
        }
    }

    fn change_members(&mut self, entry: &Entry) {
        let Ok(change) = ConfChangeV2::decode(entry.data.as_slice()) else { return };
        let state = self.raw.store().members.state.clone();
        if self.raw.raft.state == StateRole::Leader && self.removes_own_vote(&change) {
            // The crate does not expect a leader that is not a member.
            let term = self.term();
            self.raw.raft.become_follower(term, 0);
        }
        let old_members =
            [state.voters.clone(), state.learners.clone(), state.voters_outgoing.clone()].concat();
        // Invalid changes are ignored by all members alike.
        let state = self.raw.apply_conf_change(&change).unwrap_or(state);
        old_members
            .into_iter()
            .filter_map(|id| NodeId::try_from(id).ok())
            .for_each(|node| self.check_membership(node));
        self.raw.mut_store().members = Membership { index: entry.index, state };
        self.log_writer.request_state();
    }

    fn removes_own_vote(&self, change: &ConfChangeV2) -> bool {
        let state = &self.raw.store().members.state;
        if change.leave_joint() {
            return !state.voters.contains(&self.own_id());
        }
        let own_change = change.changes.iter().rfind(|single| single.node_id == self.own_id());
        change.enter_joint().is_none() && own_change.is_some_and(|single| single.change_type != 0)
    }

    fn report_role(&mut self, out: &mut Work) {
        self.role = self.current_role();
        if self.role != self.reported_role {
            self.reported_role = self.role;
            out.role = Some(self.role);
        }
        if self.raw.raft.state != StateRole::Leader {
            self.target_members = None;
            self.snapshots.stop();
        }
    }

    /// Returns the current role. A leader counts as one only after it has emitted everything committed by its
    /// predecessors.
    fn current_role(&self) -> Role {
        let raft = &self.raw.raft;
        let role = Role::Leader { term: raft.term };
        let has_taken_over =
            self.role == role || (self.emitted() >= self.commit() && raft.commit_to_current_term());
        match raft.state {
            StateRole::Leader if has_taken_over => role,
            _ if self.is_member() => Role::Follower,
            _ => Role::NonMember,
        }
    }

    fn report_snapshots(&mut self, out: &mut Work) {
        let requests = self.raw.mut_store().snapshot_requests.take();
        if self.raw.raft.state == StateRole::Leader && self.repair.damage == Damage::None {
            let nodes = requests.into_iter().filter_map(|id| NodeId::try_from(id).ok());
            let now_ms = self.now_ms;
            out.needs_snapshot.extend(nodes.filter(|node| self.snapshots.begin(*node, now_ms)));
        }
        let Some(installation) =
            self.snapshots.installation.as_mut().filter(|installation| !installation.is_reported)
        else {
            return;
        };
        if installation.log_index.is_some_and(|log_index| log_index <= self.log_writer.synced()) {
            installation.is_reported = true;
            out.installed_snapshot = Some(installation.index);
        }
    }
}

/// Returns whether a message makes no statement about persisted data, so that it can be sent before a sync.
fn needs_no_sync(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => true,
        MessageType::MsgAppendResponse => message.reject,
        _ => false,
    }
}
