//! The persistent state of a group, and its recovery from the node's log.

use raft::eraftpb::HardState;

use super::entries::EntryPositions;
use super::record::{
    ENTRY_HEADER_BYTES, EntryHeader, Membership, RAFT_ENTRY, RAFT_REWRITTEN_ENTRY, RAFT_STATE, StateRecord,
    shard_of,
};
use warren_core::broker::ids::{GroupId, NodeId};
use warren_storage::{Entry, StorageError};

/// Index of the entry after which the log of a new group begins.
const BOOTSTRAP_INDEX: u64 = 1;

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
        let state = StateRecord { term: term.max(1), ..new.state };
        Self { state, restoring: true, ..new }
    }

    /// Returns whether the log contained no records of the group.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.state_log_index == 0 && self.entries.last_index() == 0
    }

    /// Returns the latest term that this node knows, and the index of its last entry.
    #[must_use]
    pub fn log_end(&self) -> (u64, u64) {
        (self.state.term.max(self.entries.last_term()), self.entries.last_index())
    }

    /// Returns the first free index for the group's records in the node's log.
    #[must_use]
    pub fn next_log_index(&self) -> u64 {
        self.next_log_index
    }

    pub(super) fn hard_state(&self) -> HardState {
        let term = self.state.term.max(self.entries.last_term());
        let vote = if term == self.state.term { self.state.vote } else { 0 };
        let applied = if self.restoring { 0 } else { self.applied };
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
}

impl PersistentStateBuilder {
    /// Creates a builder without records.
    #[must_use]
    pub fn new(group: GroupId) -> Self {
        Self {
            shard: shard_of(group),
            persisted: PersistentState::default(),
            rewritten: EntryPositions::default(),
        }
    }

    /// Adds a record of the shard.
    ///
    /// # Errors
    /// If the record is malformed or does not continue the earlier ones.
    pub fn add(&mut self, entry: &Entry<'_>) -> Result<(), StorageError> {
        let added = match entry.kind {
            RAFT_ENTRY => add_entry(&mut self.persisted.entries, entry),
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
        if state.resets_log {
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
    /// If entries between the cold store and the log are missing.
    pub fn finish(self, applied: u64, restoring: bool) -> Result<PersistentState, StorageError> {
        let Self { shard, mut persisted, .. } = self;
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
        (persisted.applied, persisted.restoring) = (applied, restoring);
        Ok(persisted)
    }
}

fn add_entry(entries: &mut EntryPositions, entry: &Entry<'_>) -> Option<()> {
    let head = EntryHeader::decode(entry.payload)?;
    entries.recover(head, entry.index, entry.payload.get(ENTRY_HEADER_BYTES..)?)
}
