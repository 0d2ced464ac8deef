//! Log compaction, and snapshots for members that lack compacted entries or are damaged.
//!
//! The `raft` crate never sends a snapshot. Snapshots consist of rows of the cold store and are sent by the
//! host to the members named by the leader. The receiver installs the snapshot and reports by its commit
//! index that it continues from there.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::{Snapshot, SnapshotMetadata};
use warren_broker::ids::NodeId;

use super::damage::Damage;
use super::entries::EntryPositions;
use super::group::{Group, GroupError};
use super::persistent_state::{BOOTSTRAP_INDEX, PersistentState};
use super::record::{Membership, StateRecord};
use super::term_leaders::Position;

/// Position and members of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The snapshot contains the effects of all entries up to this one, and possibly of later ones.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The members of the group and the leaders of its past terms, encoded.
    pub context: Bytes,
}

/// Snapshots in progress.
#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    /// As leader: the receivers, and for each the index after which the log is kept for it.
    in_progress: BTreeMap<NodeId, u64>,
    /// The index of each delivered snapshot, by its receiver. Until the member responds, its progress is unknown.
    delivered: BTreeMap<NodeId, u64>,
    retry_at_ms: BTreeMap<NodeId, u64>,
    /// As receiver: the installed snapshot.
    pub(super) installation: Option<SnapshotInstallation>,
}

#[derive(Debug)]
pub(super) struct SnapshotInstallation {
    pub(super) index: u64,
    pub(super) members: Membership,
    /// Log index of the state record with the snapshot; `None` until it is written.
    pub(super) log_index: Option<u64>,
    pub(super) is_reported: bool,
}

impl SnapshotTransfers {
    /// Returns the index of the snapshot that a member is receiving, or has received and not caught up after.
    fn index_of(&self, to: NodeId) -> Option<u64> {
        self.in_progress.get(&to).or_else(|| self.delivered.get(&to)).copied()
    }

    pub(super) fn is_in_progress(&self, to: NodeId) -> bool {
        self.in_progress.contains_key(&to)
    }

    pub(super) fn failed(&mut self, to: NodeId, retry_at_ms: u64) {
        if self.in_progress.remove(&to).is_some() {
            self.retry_at_ms.insert(to, retry_at_ms);
        }
    }

    pub(super) fn begin(&mut self, to: NodeId, now_ms: u64) -> bool {
        let must_wait = self.retry_at_ms.get(&to).is_some_and(|retry_at_ms| *retry_at_ms > now_ms);
        if must_wait || self.is_in_progress(to) {
            return false;
        }
        self.retry_at_ms.remove(&to);
        self.delivered.remove(&to);
        self.in_progress.insert(to, 0);
        true
    }

    /// Discards all transfers, because only a leader sends snapshots.
    pub(super) fn stop(&mut self) {
        self.in_progress.clear();
        self.delivered.clear();
        self.retry_at_ms.clear();
    }
}

impl Group {
    /// Returns the metadata for a snapshot of the host's state after the entry `index`. A damaged member has none.
    #[must_use]
    pub fn snapshot_meta(&self, index: u64) -> Option<SnapshotMeta> {
        let storage = self.raw.store();
        let term = storage.entries.term(index).filter(|_| index <= self.emitted() && self.is_intact())?;
        Some(SnapshotMeta { index, term, context: storage.members.encode_with(&self.repair.leaders).into() })
    }

    /// Records that a snapshot at `index` is being sent to a member. Later entries are kept for it (see
    /// `GroupOptions::snapshot_lag_bytes_max`).
    pub fn snapshot_started(&mut self, to: NodeId, index: u64) {
        if let Some(kept_after) = self.snapshots.in_progress.get_mut(&to) {
            *kept_after = index;
        }
    }

    /// Records that the member has received the complete snapshot.
    pub fn snapshot_done(&mut self, to: NodeId) {
        if let Some(kept_after) = self.snapshots.in_progress.get(&to) {
            self.snapshots.delivered.insert(to, *kept_after);
        }
        // Messages that the member sent earlier must not trigger another snapshot.
        let retry_at_ms = self.now_ms + 2 * self.options.election_ms();
        self.snapshots.failed(to, retry_at_ms);
    }

    /// Records that a transfer failed. The snapshot is requested again after a while.
    pub fn snapshot_failed(&mut self, to: NodeId) {
        self.snapshots.failed(to, self.now_ms + self.options.election_ms());
    }

    /// Handles a member's message that it needs a snapshot.
    pub(super) fn on_snapshot_needed(&self, from: NodeId) {
        let id = u64::from(from);
        if self.raw.raft.state == StateRole::Leader && self.raw.raft.prs().get(id).is_some() {
            self.raw.store().request_snapshot(id);
        }
    }

    /// Reports [`Damage::Diverged`] unless an offered snapshot and the committed entries of this member are known to belong
    /// to one history. The host calls this before [`Self::needs_snapshot`].
    ///
    /// Two members confirm messages while the third is down. Then one of them stops, the volume of the other is reset, and
    /// it continues with the third. After their next checkpoint they have no entries left that could contradict those of the
    /// first member, and their snapshot would replace the only copy of these messages.
    pub fn check_snapshot(&mut self, meta: &SnapshotMeta) {
        let Some((_, leaders)) = Membership::decode_with_leaders(&meta.context) else { return };
        let (own, offered) = (self.last_committed(), (meta.term, meta.index));
        if own.1 <= BOOTSTRAP_INDEX || self.is_restoring() {
            return;
        }
        let is_one_history =
            leaders.descends_from(offered, own) || self.repair.leaders.descends_from(own, offered);
        if !is_one_history || self.disputes_leaders(&leaders) {
            self.report_fork(offered);
        }
    }

    /// Returns the last entry of this member that it knows to be committed.
    pub(super) fn last_committed(&self) -> Position {
        let commit = self.known_commit().min(self.last_index());
        (self.raw.raft.raft_log.term(commit).unwrap_or(0), commit)
    }

    /// Returns whether a snapshot may replace the log now. If it lacks the last entries, the host must save them first.
    pub fn may_install(&mut self, meta: &SnapshotMeta) -> bool {
        let Some((_, leaders)) = Membership::decode_with_leaders(&meta.context) else { return true };
        self.is_restoring()
            || self.raw.raft.raft_log.match_term(meta.index, meta.term)
            || leaders.descends_from((meta.term, meta.index), self.log_end())
            || self.may_replace(self.known_commit() + 1)
    }

    /// Returns whether a snapshot at `index` is of use. Others must not be installed, because the member
    /// would be unavailable in the meantime. The transfer counts as done.
    #[must_use]
    pub fn needs_snapshot(&self, index: u64) -> bool {
        self.restoring || self.repair.damage != Damage::None || index > self.emitted()
    }

    /// Begins to replace this node's state by a snapshot. The host has durably recorded that before. Until
    /// [`finish_restore`](Self::finish_restore), also after restarts, this member neither campaigns nor
    /// acknowledges entries. It does vote, because a leader may depend on its vote and be the only one with a
    /// snapshot.
    ///
    /// # Errors
    /// If this member is the leader.
    pub fn begin_restore(&mut self) -> Result<(), GroupError> {
        match self.raw.raft.state {
            StateRole::Leader => return Err(GroupError::Invalid),
            StateRole::Candidate | StateRole::PreCandidate => self.become_follower(self.term()),
            StateRole::Follower => {}
        }
        self.restoring = true;
        self.snapshots.installation = None;
        self.log_writer.discard_messages();
        Ok(())
    }

    /// Installs a complete and persisted snapshot. When it is recorded in the log, `Work::installed_snapshot`
    /// contains its index. Then the host deletes its record and calls
    /// [`finish_restore`](Self::finish_restore).
    ///
    /// # Errors
    /// If no restore was begun, or the log of an intact member begins after the snapshot.
    pub fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<(), GroupError> {
        let (members, leaders) = Membership::decode_with_leaders(&meta.context).ok_or(GroupError::Invalid)?;
        if !self.restoring || meta.index == 0 {
            return Err(GroupError::Invalid);
        }
        self.learn_leaders(&leaders);
        let damage = self.repair.damage;
        if damage >= Damage::State || (damage != Damage::None && meta.index + 1 < self.first_index()) {
            return self.replace_log(meta, members);
        }
        let log = &mut self.raw.raft.raft_log;
        let log_index = if meta.index <= log.committed || log.match_term(meta.index, meta.term) {
            if meta.index + 1 < log.first_index() {
                return Err(GroupError::Invalid);
            }
            log.commit_to(meta.index);
            Some(self.log_writer.next_index() - 1)
        } else {
            let conf_state = Some(members.state.clone());
            let metadata = Some(SnapshotMetadata { conf_state, index: meta.index, term: meta.term });
            if !self.raw.raft.restore(Snapshot { metadata, ..Snapshot::default() }) {
                return Err(GroupError::Invalid);
            }
            None
        };
        self.snapshots.installation =
            Some(SnapshotInstallation { index: meta.index, members, log_index, is_reported: false });
        Ok(())
    }

    /// Begins a new log after a snapshot. The old one may have been longer, so its end becomes the vote floor.
    fn replace_log(&mut self, meta: &SnapshotMeta, members: Membership) -> Result<(), GroupError> {
        let (index, kept) = (meta.index, self.state_without_log());
        let term = kept.term.max(meta.term);
        let state = StateRecord {
            term,
            vote: if term == kept.term { kept.vote } else { 0 },
            commit: index,
            base_index: index,
            base_term: meta.term,
            members: members.clone(),
            leaders: self.repair.leaders.clone(),
            ..kept
        };
        let entries = EntryPositions::starting_after(index, meta.term);
        let persisted =
            PersistentState { state, entries, applied: index, restoring: true, ..PersistentState::default() };
        self.reset(persisted).map_err(|_| GroupError::Invalid)?;
        self.snapshots.installation =
            Some(SnapshotInstallation { index, members, log_index: None, is_reported: false });
        Ok(())
    }

    /// Completes the restore after the host has deleted its record. This member takes part in the group
    /// again, and emits the entries after the snapshot.
    pub fn finish_restore(&mut self) {
        let Some(installation) = self.snapshots.installation.take_if(|installation| installation.is_reported)
        else {
            return;
        };
        self.restoring = false;
        self.emitter.continue_after(installation.index);
        self.clear_unreadable_messages();
    }

    /// Returns whether the host has no usable state: a snapshot is being installed, or must replace a damaged state.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        self.restoring || self.repair.damage >= Damage::State
    }

    /// Returns whether the host has begun to replace or delete its state.
    #[must_use]
    pub fn is_installing_snapshot(&self) -> bool {
        self.restoring
    }

    /// Records damage, after which this member asks for a snapshot. See [`Damage`] for what it does until then.
    pub fn report_damage(&mut self, damage: Damage) {
        // The messages of a member that installs a snapshot are being replaced already.
        if damage <= self.repair.damage || (self.restoring && damage == Damage::Messages) {
            return;
        }
        self.repair.damage = damage;
        self.log_writer.request_state();
        if damage >= Damage::State && self.raw.raft.state != StateRole::Follower {
            self.become_follower(self.term());
        }
        self.hand_over_if_damaged();
    }

    /// Reports [`Damage::Diverged`] for a reason outside this group. The member's log may still be needed for a majority, so
    /// its vote remains bound to it.
    pub fn diverge(&mut self) {
        if self.is_member() && self.repair.damage != Damage::Diverged {
            self.report_fork(self.log_end());
        }
    }

    /// Records that all messages are readable again, for instance because the damaged ones were deleted.
    pub fn clear_unreadable_messages(&mut self) {
        if self.repair.damage == Damage::Messages {
            self.repair.damage = Damage::None;
            self.log_writer.request_state();
        }
    }

    /// Returns the known damage of this member.
    #[must_use]
    pub fn damage(&self) -> Damage {
        self.repair.damage
    }

    /// Returns whether this member knows of no damage, and has all entries that it may have acknowledged.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.repair.damage == Damage::None && !self.lacks_entries()
    }

    /// Returns whether entries that this member may have acknowledged are not in its log.
    pub(super) fn lacks_entries(&self) -> bool {
        let is_below_floor = self.log_end() < self.removals.vote_floor();
        self.repair.damage >= Damage::State || self.repair.question.is_some() || is_below_floor
    }

    /// Continues with what is readable, as the only member.
    pub(super) fn accept_loss(&mut self) {
        self.repair.has_accepted_loss |= self.lacks_entries();
        if self.repair.damage >= Damage::State {
            self.repair.damage = Damage::None;
        }
        self.repair.question = None;
        self.removals.set_vote_floor((0, 0));
        self.set_unhandled_loss(true);
    }

    /// Returns whether an operator has given up entries that may have been committed, and the host has not reacted to
    /// that yet. Clients may have seen their effects. This is persisted, so that a crash cannot prevent the reaction.
    #[must_use]
    pub fn has_unhandled_loss(&self) -> bool {
        self.repair.has_unhandled_loss
    }

    /// Sets [`Self::has_unhandled_loss`]. The host clears it when the entry with its reaction is committed.
    pub fn set_unhandled_loss(&mut self, is_unhandled: bool) {
        if std::mem::replace(&mut self.repair.has_unhandled_loss, is_unhandled) != is_unhandled {
            self.log_writer.request_state();
        }
    }

    /// Returns whether an operator has ordered this member to continue although entries may be missing.
    #[must_use]
    pub fn has_accepted_loss(&self) -> bool {
        self.repair.has_accepted_loss
    }

    /// Emits all entries of a diverged member, so that its host can save their messages. It cannot know which of the
    /// last ones were confirmed.
    pub fn emit_diverged_entries(&mut self) {
        if self.repair.damage == Damage::Diverged {
            self.emitter.set_emittable(self.raw.store().entries.last_index());
        }
    }

    /// Records that the host has persisted the effects of all entries up to `index`. They are kept for a
    /// while for slow members.
    pub fn checkpointed(&mut self, index: u64) {
        let mut delivered = std::mem::take(&mut self.snapshots.delivered);
        delivered.retain(|node, _| !self.has_caught_up(u64::from(*node)));
        self.snapshots.delivered = delivered;
        let index = index.min(self.emitted()).min(self.raw.raft.raft_log.applied);
        let compact_to = self.compaction_index(index);
        if compact_to > self.raw.store().entries.base().0 {
            self.raw.mut_store().entries.compact(compact_to);
        }
        self.log_writer.request_checkpoint(self.blocks_log_release());
    }

    fn compaction_index(&self, index: u64) -> u64 {
        if self.raw.raft.state != StateRole::Leader {
            return index;
        }
        let entries = &self.raw.store().entries;
        let others = self.raw.raft.prs().iter().filter(|(id, _)| **id != self.own_id());
        let needed = others.filter_map(|(id, progress)| {
            let node = NodeId::try_from(*id).ok().filter(|node| self.is_active(*node))?;
            let snapshot_index = self.snapshots.index_of(node);
            let (after, bytes_max) = match snapshot_index {
                Some(snapshot_index) => {
                    (progress.matched.max(snapshot_index), self.options.snapshot_lag_bytes_max)
                }
                None => (progress.matched, self.options.lag_bytes_max),
            };
            (entries.bytes_between(after, index) <= bytes_max).then_some(after)
        });
        needed.chain([index]).min().unwrap_or(index)
    }

    /// Returns whether entries that must stay were already in the log at the last state record, and are small
    /// enough to be written again. Uncommitted entries stay while there is no majority. Committed ones may
    /// exceed the memory, but can be compacted at the next checkpoint.
    fn blocks_log_release(&self) -> bool {
        let entries = &self.raw.store().entries;
        let (base, last) = (entries.base().0, entries.last_index());
        let is_old =
            entries.first_log_index().is_some_and(|log_index| log_index < self.log_writer.last_state_index());
        // A leader accepts this many uncommitted bytes and one more entry of any size. The same amount may be
        // in flight.
        let bytes_max = 2 * self.options.uncommitted_bytes_max;
        is_old && entries.bytes_between(base, last.saturating_sub(1)) <= bytes_max
    }

    /// Returns the log index before which the group needs no records any more.
    #[must_use]
    pub fn first_needed_log_index(&self) -> u64 {
        self.log_writer.first_needed_index()
    }
}
