//! Writes the group's records to the node's log, and tracks which of them are synced and still needed.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_broker::ids::NodeId;
use warren_storage::StorageError;

use super::entries::Entries;
use super::persistent_state::PersistentState;
use super::record::{EntryHeader, RAFT_REWRITTEN_ENTRY, StateRecord};
use super::work::Work;

/// All indexes are those of the node's log, unless noted otherwise.
#[derive(Debug)]
pub(super) struct LogWriter {
    shard: u16,
    next_index: u64,
    /// The group's records are synced up to this index.
    synced: u64,
    /// Whether a new state record must be written.
    is_state_due: bool,
    /// Whether the next state record makes all earlier entries void.
    resets_log: bool,
    /// Whether all entries must be written again before the next state record.
    rewrites_entries: bool,
    /// Term and vote in the last state record, and the index of the first record that has them.
    written_vote: ((u64, u64), u64),
    /// Raft index of the last membership change that was written, and the index of its first state record.
    written_members: (u64, u64),
    /// The state records that are still needed: index, and index of the first entry needed with the record.
    /// Only the first one may be synced.
    state_records: VecDeque<(u64, u64)>,
    /// Numbers of the `raft` crate's `Ready`s that are not synced, with the index up to which each needs a
    /// sync.
    unsynced_readies: VecDeque<(u64, u64)>,
    /// Messages that must wait until the log is synced up to an index.
    held_messages: VecDeque<(u64, NodeId, Bytes)>,
}

impl LogWriter {
    pub(super) fn new(shard: u16, persisted: &PersistentState) -> Self {
        let is_new = persisted.state_log_index == 0;
        let first_entry = persisted.entries.first_log_index().unwrap_or(u64::MAX);
        Self {
            shard,
            next_index: persisted.next_log_index.max(1),
            synced: persisted.next_log_index.saturating_sub(1),
            is_state_due: is_new && persisted.entries.last_index() > 0,
            resets_log: false,
            rewrites_entries: false,
            written_vote: ((persisted.state.term, persisted.state.vote), 0),
            written_members: (persisted.state.members.index, 0),
            state_records: (!is_new)
                .then_some((persisted.state_log_index, first_entry))
                .into_iter()
                .collect(),
            unsynced_readies: VecDeque::new(),
            held_messages: VecDeque::new(),
        }
    }

    /// Continues after the writer of a group that was reset. Its records are needed until the reset is
    /// synced.
    pub(super) fn continue_after(&mut self, previous: &mut Self) {
        self.synced = previous.synced;
        self.state_records = std::mem::take(&mut previous.state_records);
        self.request_reset();
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.synced < self.next_index, "a record cannot be synced before it is written");
        assert!(self.state_records.iter().is_sorted_by_key(|(index, _)| index));
        assert!(self.unsynced_readies.iter().is_sorted_by_key(|(_, index)| index));
        let is_written = |(due, ..): &(u64, NodeId, Bytes)| *due < self.next_index;
        assert!(self.held_messages.iter().all(is_written), "no sync would ever release this message");
    }

    pub(super) fn next_index(&self) -> u64 {
        self.next_index
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced
    }

    pub(super) fn set_synced(&mut self, index: u64) {
        self.synced = self.synced.max(index);
        while self.state_records.get(1).is_some_and(|(next, _)| *next <= self.synced) {
            self.state_records.pop_front();
        }
    }

    /// Returns the index of the last state record.
    pub(super) fn last_state_index(&self) -> u64 {
        self.state_records.back().map_or(0, |(index, _)| *index)
    }

    /// Returns the index before which the group needs no records any more.
    pub(super) fn first_needed_index(&self) -> u64 {
        match self.state_records.front() {
            Some((index, _)) if *index > self.synced => 0,
            Some((index, first_entry)) => (*index).min(*first_entry),
            None => self.next_index,
        }
    }

    /// Returns whether the members of this version are in a synced record.
    pub(super) fn has_synced_members(&self, version: u64) -> bool {
        self.written_members.0 == version && self.written_members.1 <= self.synced
    }

    pub(super) fn has_written_vote(&self, term: u64, vote: u64) -> bool {
        self.written_vote.0 == (term, vote)
    }

    /// Returns the index of the first record with the current term and vote.
    pub(super) fn vote_index(&self) -> u64 {
        self.written_vote.1
    }

    pub(super) fn request_state(&mut self) {
        self.is_state_due = true;
    }

    /// Requests a state record that makes all earlier entries void.
    pub(super) fn request_reset(&mut self) {
        (self.is_state_due, self.resets_log) = (true, true);
    }

    /// Requests the state record of a checkpoint, which may be preceded by all entries.
    pub(super) fn request_checkpoint(&mut self, rewrites_entries: bool) {
        (self.is_state_due, self.rewrites_entries) = (true, rewrites_entries);
    }

    pub(super) fn is_state_due(&self) -> bool {
        self.is_state_due
    }

    pub(super) fn resets_log(&self) -> bool {
        self.resets_log
    }

    /// Appends a state record and returns its index.
    pub(super) fn write_state(&mut self, state: &StateRecord, entries: &Entries, out: &mut Work) -> u64 {
        let index = self.next_index;
        self.next_index += 1;
        out.appends.push(state.append(self.shard, index));
        if !self.has_written_vote(state.term, state.vote) {
            self.written_vote = ((state.term, state.vote), index);
        }
        if self.written_members.0 != state.members.index {
            self.written_members = (state.members.index, index);
        }
        (self.is_state_due, self.resets_log) = (false, false);
        self.state_records.push_back((index, entries.first_log_index().unwrap_or(u64::MAX)));
        index
    }

    /// Appends an entry, with a record of this kind.
    pub(super) fn write_entry(
        &mut self,
        kind: u8,
        head: EntryHeader,
        data: Bytes,
        entries: &mut Entries,
        out: &mut Work,
    ) {
        let index = self.next_index;
        self.next_index += 1;
        out.appends.push(head.append(kind, self.shard, index, data.clone()));
        entries.push(head, index, data);
    }

    /// Writes all entries to the log again if a checkpoint has requested it, and returns whether it has. The
    /// node's log can only release its oldest part, so one old entry would keep everything that all groups
    /// and shards have written after it.
    ///
    /// A crash loses no entries, because the rewritten ones become valid all at once with the state record
    /// after them (`StateRecord::rewrites_entries`):
    /// - Without that record, recovery uses the original records of the entries and ignores the rewritten
    ///   ones, however many there are. The original ones are still there, because the log is released only up
    ///   to what the last *synced* state record needs.
    /// - With that record, all rewritten entries are there, because the log keeps its order, and the original
    ///   ones are not needed. Some of them may remain, because only whole segments are released; they are
    ///   void.
    /// - Entries that a new leader removes or adds are recorded after either of them and apply to whichever
    ///   is valid.
    /// - Rewritten entries begin directly after the base in their state record. Rewritten entries that remain
    ///   from an earlier crash are before that base, or not contiguous with it.
    /// - Entries that are known to be synced remain synced: their original records are valid until the
    ///   rewritten ones are synced.
    pub(super) fn rewrite_entries(
        &mut self,
        entries: &mut Entries,
        out: &mut Work,
    ) -> Result<bool, StorageError> {
        if !std::mem::take(&mut self.rewrites_entries) {
            return Ok(false);
        }
        let (base, last) = (entries.base().0, entries.last_index());
        let mut all = Vec::new();
        entries.read(base + 1, last, &mut |index, data| {
            let (term, kind) = (entries.term(index).unwrap_or(0), entries.kind(index));
            all.push((EntryHeader::new(index, term, kind, 0), data));
        })?;
        entries.truncate(base + 1);
        for (head, data) in all {
            self.write_entry(RAFT_REWRITTEN_ENTRY, head, data, entries, out);
        }
        Ok(true)
    }

    /// Records a `Ready` that is persisted when all records up to now are synced.
    pub(super) fn add_ready(&mut self, number: u64) {
        self.unsynced_readies.push_back((number, self.next_index - 1));
    }

    /// Returns the number of the last `Ready` that has become persisted.
    pub(super) fn take_synced_ready(&mut self) -> Option<u64> {
        let mut number = None;
        while let Some((next, _)) = self.unsynced_readies.front().filter(|(_, index)| *index <= self.synced) {
            number = Some(*next);
            self.unsynced_readies.pop_front();
        }
        number
    }

    /// Sends a message, or holds it until the log is synced up to `due`.
    pub(super) fn send_when_synced(&mut self, due: u64, to: NodeId, bytes: Bytes, out: &mut Work) {
        if due <= self.synced {
            out.messages.push((to, bytes));
        } else {
            self.held_messages.push_back((due, to, bytes));
        }
    }

    pub(super) fn release_messages(&mut self, out: &mut Work) {
        while self.held_messages.front().is_some_and(|(due, ..)| *due <= self.synced) {
            out.messages.extend(self.held_messages.pop_front().map(|(_, to, bytes)| (to, bytes)));
        }
    }

    pub(super) fn discard_messages(&mut self) {
        self.held_messages.clear();
    }
}
