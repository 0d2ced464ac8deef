//! The persistent state of a group, and its recovery from the node's log.

use raft::eraftpb::HardState;
use warren_broker::ids::{GroupId, NodeId};
use warren_storage::{Entry, StorageError};

use super::damage::Damage;
use super::entries::EntryPositions;
use super::record::{
    ENTRY_HEADER_BYTES, EntryHeader, Membership, RAFT_ENTRY, RAFT_REWRITTEN_ENTRY, RAFT_STATE, StateRecord,
    shard_of,
};

/// Index of the entry after which the log of a new group begins.
pub(super) const BOOTSTRAP_INDEX: u64 = 1;

/// The persistent state of a group. The default is that of a node that has never been a member.
#[derive(Clone, Debug, Default)]
pub struct PersistentState {
    pub(super) state: StateRecord,
    pub(super) entries: EntryPositions,
    pub(super) next_log_index: u64,
    /// Index of the state record in the node's log; 0 if there is none.
    pub(super) state_log_index: u64,
    pub(super) applied: u64,
    pub(super) restoring: bool,
    /// The highest commit index that the entries name.
    pub(super) stored_commit: u64,
    pub(super) has_accepted_loss: bool,
}

impl PersistentState {
    /// Creates a new group with these voters. Its initial state is the current state of their stores. Nodes
    /// that join later need a snapshot.
    #[must_use]
    pub fn bootstrap(voters: &[NodeId]) -> Self {
        // The log begins after entry 1. So a node without the initial state cannot mistake it for an empty
        // one.
        let members = Membership { index: 1, ..Membership::of_voters(voters) };
        let state = StateRecord {
            term: 1,
            commit: 1,
            base_index: 1,
            base_term: 1,
            members,
            ..StateRecord::default()
        };
        Self { state, entries: EntryPositions::starting_after(1, 1), applied: 1, ..Self::default() }
    }

    /// Creates the state of a group that begins again with one voter. Its store is not complete yet.
    pub(super) fn recreated(voter: NodeId, term: u64) -> Self {
        let new = Self::bootstrap(&[voter]);
        let state = StateRecord { term: term.max(1), has_unhandled_loss: true, ..new.state };
        Self { state, restoring: true, ..new }
    }

    /// Returns whether the log contained no records of the group, and cannot have lost any.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.state_log_index == 0 && self.entries.last_index() == 0 && !self.has_lost_records()
    }

    /// Returns whether entries, rows or a vote are lost or may be. The member then needs an intact one.
    #[must_use]
    pub fn has_lost_records(&self) -> bool {
        self.state.may_lack_records || self.state.damage >= Damage::State
    }

    /// Returns the voters in the last readable state record; none if there is no such record.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        let members = &self.state.members.state;
        let voters = members.voters.iter().chain(&members.voters_outgoing);
        voters.filter_map(|id| NodeId::try_from(*id).ok()).collect()
    }

    /// Records damage that the host has found in its store.
    pub fn set_damaged(&mut self, damage: Damage) {
        self.state.damage = self.state.damage.max(damage);
    }

    /// Continues with what is readable, by order of an operator. This node must be the only voter: otherwise the
    /// replicas would differ.
    pub fn accept_loss(&mut self, node: NodeId) {
        if self.state.members.state.voters.is_empty() {
            self.state.members = Self::bootstrap(&[node]).state.members;
        }
        if self.entries.last_index() == 0 {
            self.entries = EntryPositions::starting_after(BOOTSTRAP_INDEX, 1);
        }
        (self.state.damage, self.state.may_lack_records) = (Damage::None, false);
        (self.state.vote_floor, self.has_accepted_loss) = ((0, 0), true);
        self.state.has_unhandled_loss = true;
    }

    /// Sets [`Group::has_unhandled_loss`](super::Group::has_unhandled_loss), and changes nothing else.
    pub fn suspect_loss(&mut self) {
        self.state.has_unhandled_loss = true;
    }

    /// Returns the latest term that this node knows, and the index of its last entry. A member that knows of a loss
    /// votes as if it had all entries, so it reports the highest possible position.
    #[must_use]
    pub fn log_end(&self) -> (u64, u64) {
        let (last_term, last_index) = (self.entries.last_term(), self.entries.last_index());
        if self.has_lost_records() || (last_term, last_index) < self.state.vote_floor {
            return (u64::MAX, u64::MAX);
        }
        (self.state.term.max(last_term), last_index)
    }

    /// Returns the first free index for the group's records in the node's log.
    #[must_use]
    pub fn next_log_index(&self) -> u64 {
        self.next_log_index
    }

    /// Decides what the member may do after damage, and makes its log fit its store.
    fn assess_damage(&mut self, gaps: &Gaps) {
        let (first, last) = (self.entries.base_index, self.entries.last_index());
        let is_store_complete = self.restoring || (first..=last).contains(&self.applied);
        if !is_store_complete || self.state.base_index != first || self.entries.has_lost_entries() {
            self.set_damaged(Damage::State);
        }
        let is_log_behind = !self.restoring && self.applied > last;
        if is_log_behind {
            self.entries = EntryPositions::starting_after(self.applied, self.entries.last_term().max(1));
        }
        if gaps.is_open || gaps.since_entry > 0 || gaps.since_state > 0 || is_log_behind {
            self.state.may_lack_records = true;
        }
        if self.has_lost_records() {
            self.stored_commit = 0;
        }
    }

    pub(super) fn hard_state(&self) -> HardState {
        let term = self.state.term.max(self.entries.last_term());
        let vote = if term == self.state.term { self.state.vote } else { 0 };
        let applied = if self.restoring || self.has_lost_records() { 0 } else { self.applied };
        let commit = self.state.commit.max(applied).clamp(self.entries.base_index, self.entries.last_index());
        HardState { term, vote, commit }
    }
}

/// Recovers the persistent state of a group from the records of its shard, in log order.
#[derive(Debug)]
pub struct PersistentStateBuilder {
    shard: u16,
    persisted: PersistentState,
    /// Rewritten entries, until a state record makes them valid (see `Group::rewrite_entries`).
    rewritten: EntryPositions,
    gaps: Gaps,
}

/// Records of the group that may have been in unreadable parts of the log.
///
/// The group's records are numbered without gaps, so the next readable one shows how many are lost. The next entry
/// then shows where the log had ended, and the next state record has the vote. If either is still missing at the end
/// of the log, the member does not know what it has promised.
#[derive(Debug, Default)]
struct Gaps {
    /// Whether any data of the node was unreadable, so that log and store need not fit together.
    is_damaged: bool,
    /// Whether a part of the log after the group's last readable record was skipped.
    is_open: bool,
    /// Number of lost records since the last readable entry.
    since_entry: u64,
    /// Number of lost records since the last readable state record, except those that must have been entries.
    since_state: u64,
}

impl PersistentStateBuilder {
    /// Creates a builder without records.
    #[must_use]
    pub fn new(group: GroupId) -> Self {
        Self {
            shard: shard_of(group),
            persisted: PersistentState::default(),
            rewritten: EntryPositions::default(),
            gaps: Gaps::default(),
        }
    }

    /// Records that an unreadable part of the log was skipped here, which may have contained records of the group.
    pub fn skip_damage(&mut self) {
        (self.gaps.is_damaged, self.gaps.is_open) = (true, true);
    }

    /// Records that the cold store was damaged. If it does not fit the log, the member needs a snapshot.
    pub fn expect_damaged_store(&mut self) {
        self.gaps.is_damaged = true;
    }

    /// Adds a record of the shard.
    ///
    /// # Errors
    /// If the record is malformed or does not continue the earlier ones.
    pub fn add(&mut self, entry: &Entry<'_>) -> Result<(), StorageError> {
        if std::mem::take(&mut self.gaps.is_open) {
            let next = self.persisted.next_log_index;
            // Without an earlier record the number is unknown, unless this is the first one ever.
            let lost =
                if next == 0 && entry.index > 1 { u64::MAX } else { entry.index.saturating_sub(next.max(1)) };
            self.gaps.since_entry = self.gaps.since_entry.saturating_add(lost);
            self.gaps.since_state = self.gaps.since_state.saturating_add(lost);
        }
        let added = match entry.kind {
            RAFT_ENTRY => self.add_original(entry),
            RAFT_REWRITTEN_ENTRY => self.add_rewritten(entry),
            RAFT_STATE => self.add_state(entry),
            _ => None,
        };
        self.persisted.next_log_index = entry.index + 1;
        added.ok_or_else(|| {
            StorageError::invalid_entry(
                self.shard,
                entry.index,
                "the record does not continue the group's log",
            )
        })
    }

    fn add_original(&mut self, entry: &Entry<'_>) -> Option<()> {
        let head = EntryHeader::decode(entry.payload)?;
        let lost = std::mem::take(&mut self.gaps.since_entry);
        if lost > 0 {
            let entries = self.persisted.entries.bridge_gap(head, entry.index, lost);
            self.gaps.since_state = self.gaps.since_state.saturating_sub(entries);
        }
        self.persisted.stored_commit = self.persisted.stored_commit.max(head.commit());
        add_entry(&mut self.persisted.entries, entry)
    }

    fn add_rewritten(&mut self, entry: &Entry<'_>) -> Option<()> {
        let head = EntryHeader::decode(entry.payload)?;
        if head.index != self.rewritten.last_index() + 1 {
            // The earlier rewritten entries are incomplete after a crash, or their beginning was released.
            self.rewritten = EntryPositions::starting_after(head.index - 1, 0);
        }
        add_entry(&mut self.rewritten, entry)
    }

    fn add_state(&mut self, entry: &Entry<'_>) -> Option<()> {
        let state = StateRecord::decode(entry.payload)?;
        if state.rewrites_entries {
            self.persisted.entries = std::mem::take(&mut self.rewritten);
        }
        self.gaps.since_state = 0;
        if state.resets_log {
            (self.gaps.since_entry, self.persisted.stored_commit) = (0, 0);
            self.persisted.entries = EntryPositions::starting_after(state.base_index, state.base_term);
        } else {
            self.persisted.entries.compact(state.base_index, state.base_term);
        }
        self.persisted.state_log_index = entry.index;
        self.persisted.state = StateRecord { resets_log: false, rewrites_entries: false, ..state };
        Some(())
    }

    /// Returns the applied index for a store that has no row of the group: that of the initial state, or 0
    /// for a node that joined later and has no snapshot yet.
    #[must_use]
    pub fn initial_applied(&self) -> u64 {
        self.persisted.entries.base_index.min(BOOTSTRAP_INDEX)
    }

    /// Completes the recovery after all records were added. The cold store contains the effects of the
    /// entries up to `applied`; with `restoring` it contains an incomplete snapshot.
    ///
    /// # Errors
    /// If entries between the cold store and the log are missing, and no damage explains that.
    pub fn finish(self, applied: u64, restoring: bool) -> Result<PersistentState, StorageError> {
        let Self { shard, mut persisted, gaps, .. } = self;
        (persisted.applied, persisted.restoring) = (applied, restoring);
        if gaps.is_damaged || persisted.has_lost_records() {
            persisted.assess_damage(&gaps);
            return Ok(persisted);
        }
        let (first, last) = (persisted.entries.base_index, persisted.entries.last_index());
        if persisted.state.base_index != first {
            let reason = format!(
                "the log must begin after entry {}, but begins after {first}",
                persisted.state.base_index
            );
            return Err(StorageError::invalid_entry(shard, persisted.next_log_index, reason));
        }
        // Without a log, the store can only contain the group's initial state or nothing.
        let is_lost = persisted.is_empty() && applied > BOOTSTRAP_INDEX;
        if !restoring && (is_lost || (!persisted.is_empty() && !(first..=last).contains(&applied))) {
            let reason = format!(
                "the store has applied entries up to {applied}, but the log contains {first} to {last}"
            );
            return Err(StorageError::invalid_entry(shard, persisted.next_log_index, reason));
        }
        Ok(persisted)
    }
}

fn add_entry(entries: &mut EntryPositions, entry: &Entry<'_>) -> Option<()> {
    let head = EntryHeader::decode(entry.payload)?;
    entries.recover(head, entry.index, entry.payload.get(ENTRY_HEADER_BYTES..)?)
}
