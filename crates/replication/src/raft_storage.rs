//! The storage that the `raft` crate reads: entries without data, except for membership changes.

use std::cell::{Cell, RefCell};

use raft::eraftpb::{Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::entries::Entries;
use super::record::{ENTRY_HEADER_BYTES, EntryKind, Membership};

/// Log, hard state and members for the `raft` crate.
#[derive(Debug)]
pub(super) struct RaftStorage {
    pub(super) entries: Entries,
    hard_state: HardState,
    pub(super) members: Membership,
    /// Members that need entries which have been compacted.
    pub(super) snapshot_requests: RefCell<Vec<u64>>,
    /// Bytes that may still be added to messages until the limits for bytes in flight are checked again.
    pub(super) budget_bytes: Cell<u64>,
}

impl RaftStorage {
    pub(super) fn new(entries: Entries, hard_state: HardState, members: Membership) -> Self {
        Self {
            entries,
            hard_state,
            members,
            snapshot_requests: RefCell::default(),
            budget_bytes: Cell::new(0),
        }
    }

    pub(super) fn request_snapshot(&self, to: u64) {
        let mut requests = self.snapshot_requests.borrow_mut();
        if !requests.contains(&to) {
            requests.push(to);
        }
    }

    fn stub(&self, index: u64) -> Entry {
        let term = self.entries.term(index).unwrap_or(0);
        let mut entry = Entry { index, term, ..Entry::default() };
        if self.entries.kind(index) == EntryKind::Members {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
            entry.data = self.entries.member_change(index).map(|data| data.to_vec()).unwrap_or_default();
        }
        entry
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.entries.base().0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.entries.last_index() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        // Only entries for messages may be refused. The crate asks again when the member responds.
        let is_message = context.can_async();
        if is_message && self.budget_bytes.get() == 0 {
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        let bytes_max = max_size.into().filter(|_| is_message).unwrap_or(u64::MAX);
        let mut end = low + 1;
        while end < high && self.entries.bytes_between(low - 1, end) <= bytes_max {
            end += 1;
        }
        if is_message {
            let bytes = self.entries.bytes_between(low - 1, end - 1).max(ENTRY_HEADER_BYTES as u64);
            self.budget_bytes.set(self.budget_bytes.get().saturating_sub(bytes));
        }
        Ok((low..end).map(|index| self.stub(index)).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.entries.term(index).ok_or_else(|| {
            let is_compacted = index < self.entries.base().0;
            if is_compacted { StorageError::Compacted.into() } else { StorageError::Unavailable.into() }
        })
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.entries.base().0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.entries.last_index())
    }

    /// Records that a member needs a snapshot, which the host sends separately.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.request_snapshot(to);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
