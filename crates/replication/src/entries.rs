//! A member's view of the group's log: the position of every entry in the node's log, and the data of recent
//! entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use warren_storage::StorageError;
use warren_storage::log::ReadableLog;

use super::record::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind, RAFT_ENTRY, RAFT_REWRITTEN_ENTRY};

/// The cache may exceed its limit by this factor for entries that have not been emitted yet.
const PENDING_CACHE_FACTOR: usize = 4;
/// Maximum number of consecutive lost entries whose places are kept in memory.
const LOST_ENTRIES_MAX: u64 = 1 << 20;

/// The entries of a running member.
#[derive(Debug)]
pub(super) struct Entries {
    shard: u16,
    log: Arc<dyn ReadableLog>,
    positions: EntryPositions,
    /// Data of the most recent entries.
    recent: VecDeque<Bytes>,
    recent_bytes: usize,
}

/// An entry without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryMeta {
    pub(super) term: u64,
    pub(super) log_index: u64,
    /// Total size of all entries up to and including this one. Only differences are meaningful.
    end_bytes: u64,
}

/// The entries after the base entry, without their data. Of the base entry only index and term are known.
#[derive(Clone, Debug, Default)]
pub(super) struct EntryPositions {
    pub(super) base_index: u64,
    pub(super) base_term: u64,
    base_bytes: u64,
    metas: VecDeque<EntryMeta>,
    /// Membership changes, the only entries whose data the `raft` crate reads.
    member_changes: BTreeMap<u64, Bytes>,
    /// Entries whose records were unreadable at the start. They are read as entries without data, which only a member
    /// that has accepted the loss passes on.
    lost: BTreeSet<u64>,
}

impl EntryPositions {
    /// Creates a log that begins after an entry.
    pub(super) fn starting_after(index: u64, term: u64) -> Self {
        Self { base_index: index, base_term: term, ..Self::default() }
    }

    pub(super) fn last_index(&self) -> u64 {
        self.base_index + self.metas.len() as u64
    }

    pub(super) fn last_term(&self) -> u64 {
        self.metas.back().map_or(self.base_term, |meta| meta.term)
    }

    pub(super) fn first_log_index(&self) -> Option<u64> {
        self.metas.front().map(|meta| meta.log_index)
    }

    /// Adds an entry found at `log_index`. It replaces an entry with the same index and removes those after
    /// it. Entries before the first one may be missing, because they were released. Returns `None` if others
    /// are missing.
    pub(super) fn recover(&mut self, head: EntryHeader, log_index: u64, data: &[u8]) -> Option<()> {
        if head.index <= self.base_index {
            *self = Self::starting_after(head.index - 1, 0);
        } else if head.index > self.last_index() + 1 {
            if !self.metas.is_empty() {
                return None;
            }
            *self = Self::starting_after(head.index - 1, 0);
        }
        let kept = usize::try_from(head.index - self.base_index - 1).ok()?;
        self.metas.truncate(kept);
        self.member_changes.retain(|index, _| *index < head.index);
        self.lost.retain(|index| *index < head.index);
        self.push(head, log_index, data);
        Some(())
    }

    /// Prepares for the first entry after `lost_records` unreadable records. Returns how many of them must have been
    /// entries.
    pub(super) fn bridge_gap(&mut self, head: EntryHeader, log_index: u64, lost_records: u64) -> u64 {
        let (previous, last) = (head.index - 1, self.last_index());
        let missing = previous.saturating_sub(last);
        if last == 0 || missing > lost_records.min(LOST_ENTRIES_MAX) {
            // The log begins here. The state record says whether it should begin earlier.
            *self = Self::starting_after(previous, 0);
            return 0;
        }
        for index in last + 1..head.index {
            self.push(EntryHeader::new(index, head.term, EntryKind::Normal, 0), log_index, &[]);
            self.lost.insert(index);
        }
        // A lost record may have replaced the previous entry, unless that is of the same leader.
        let at = previous.checked_sub(self.base_index + 1).and_then(|at| usize::try_from(at).ok());
        if at.and_then(|at| self.metas.get(at)).is_some_and(|meta| meta.term != head.term) {
            self.lost.insert(previous);
        }
        missing
    }

    pub(super) fn has_lost_entries(&self) -> bool {
        !self.lost.is_empty()
    }

    fn push(&mut self, head: EntryHeader, log_index: u64, data: &[u8]) {
        let start = self.metas.back().map_or(self.base_bytes, |meta| meta.end_bytes);
        let end_bytes = start + (ENTRY_HEADER_BYTES + data.len()) as u64;
        self.metas.push_back(EntryMeta { term: head.term, log_index, end_bytes });
        if head.kind == EntryKind::Members {
            self.member_changes.insert(head.index, Bytes::copy_from_slice(data));
        }
    }

    /// Removes the entries up to this one. No effect if the log begins later.
    pub(super) fn compact(&mut self, index: u64, term: u64) {
        if index < self.base_index && !self.metas.is_empty() {
            return;
        }
        let removed = index.saturating_sub(self.base_index).min(self.metas.len() as u64);
        for _ in 0..removed {
            if let Some(meta) = self.metas.pop_front() {
                self.base_bytes = meta.end_bytes;
            }
        }
        self.member_changes.retain(|at, _| *at > index);
        self.lost.retain(|at| *at > index);
        (self.base_index, self.base_term) = (index, term);
    }
}

impl Entries {
    pub(super) fn new(shard: u16, log: Arc<dyn ReadableLog>, positions: EntryPositions) -> Self {
        Self { shard, log, positions, recent: VecDeque::new(), recent_bytes: 0 }
    }

    pub(super) fn check_invariants(&self) {
        let EntryPositions { base_index, metas, member_changes, lost, .. } = &self.positions;
        assert!(self.recent.len() <= metas.len(), "data in memory must belong to an entry");
        assert_eq!(self.recent_bytes, self.recent.iter().map(Bytes::len).sum::<usize>());
        assert!(metas.iter().is_sorted_by_key(|meta| meta.term), "terms must not decrease");
        assert!(metas.iter().is_sorted_by_key(|meta| meta.log_index), "entries must be read back in order");
        let exists = |index: &u64| (base_index + 1..=self.last_index()).contains(index);
        assert!(member_changes.keys().chain(lost).all(exists), "a removed entry must leave nothing behind");
    }

    pub(super) fn base(&self) -> (u64, u64) {
        (self.positions.base_index, self.positions.base_term)
    }

    pub(super) fn last_index(&self) -> u64 {
        self.positions.last_index()
    }

    pub(super) fn meta(&self, index: u64) -> Option<&EntryMeta> {
        let at = index.checked_sub(self.positions.base_index + 1)?;
        self.positions.metas.get(usize::try_from(at).ok()?)
    }

    /// Returns the term of an entry, or of the base entry.
    pub(super) fn term(&self, index: u64) -> Option<u64> {
        let (base_index, base_term) = self.base();
        if index == base_index { Some(base_term) } else { self.meta(index).map(|meta| meta.term) }
    }

    /// Returns the data of a membership change.
    pub(super) fn member_change(&self, index: u64) -> Option<&Bytes> {
        self.positions.member_changes.get(&index)
    }

    /// Returns the index of the last membership change; 0 if there is none.
    pub(super) fn last_member_change(&self) -> u64 {
        self.positions.member_changes.last_key_value().map_or(0, |(index, _)| *index)
    }

    pub(super) fn log(&self) -> Arc<dyn ReadableLog> {
        Arc::clone(&self.log)
    }

    pub(super) fn kind(&self, index: u64) -> EntryKind {
        if self.positions.member_changes.contains_key(&index) {
            EntryKind::Members
        } else {
            EntryKind::Normal
        }
    }

    /// Returns the position of the first entry in the node's log.
    pub(super) fn first_log_index(&self) -> Option<u64> {
        self.positions.first_log_index()
    }

    /// Returns the total size of all entries up to this one. Only differences are meaningful.
    pub(super) fn end_bytes(&self, index: u64) -> u64 {
        let EntryPositions { base_index, base_bytes, metas, .. } = &self.positions;
        if index <= *base_index {
            return *base_bytes;
        }
        self.meta(index).or_else(|| metas.back()).map_or(*base_bytes, |meta| meta.end_bytes)
    }

    /// Returns the size of the entries after `behind` up to `up_to`, in bytes.
    pub(super) fn bytes_between(&self, after: u64, up_to: u64) -> u64 {
        self.end_bytes(up_to).saturating_sub(self.end_bytes(after))
    }

    /// Removes this entry and all later ones.
    pub(super) fn truncate(&mut self, index: u64) {
        while self.last_index() >= index.max(self.positions.base_index + 1) {
            self.positions.metas.pop_back();
            if let Some(data) = self.recent.pop_back() {
                self.recent_bytes -= data.len();
            }
        }
        self.positions.member_changes.retain(|at, _| *at < index);
        self.positions.lost.retain(|at| *at < index);
    }

    /// Appends the next entry.
    pub(super) fn push(&mut self, head: EntryHeader, log_index: u64, data: Bytes) {
        debug_assert_eq!(head.index, self.last_index() + 1, "entries are appended in order");
        self.positions.push(head, log_index, &data);
        self.recent_bytes += data.len();
        self.recent.push_back(data);
    }

    /// Removes the entries up to this one, which becomes the base.
    pub(super) fn compact(&mut self, index: u64) {
        let Some(term) = self.term(index) else { return };
        self.positions.compact(index, term);
        while self.recent.len() > self.positions.metas.len() {
            self.evict_one();
        }
    }

    fn evict_one(&mut self) {
        if let Some(data) = self.recent.pop_front() {
            self.recent_bytes -= data.len();
        }
    }

    /// Removes all entries. The log begins after the last entry of an installed snapshot.
    pub(super) fn reset(&mut self, index: u64, term: u64) {
        self.positions = EntryPositions::starting_after(index, term);
        self.recent.clear();
        self.recent_bytes = 0;
    }

    /// Removes the data of the oldest entries from memory until it is below `bytes_max`. Entries stay until
    /// they are synced. Entries that have not been emitted yet may use a multiple of the limit, so that they
    /// need not be read back. They are limited too, because a member may receive entries faster than it
    /// applies them for hours.
    pub(super) fn evict(&mut self, bytes_max: usize, synced: u64, emitted: u64) {
        while self.recent_bytes > bytes_max {
            let oldest = self.last_index() + 1 - self.recent.len() as u64;
            let is_synced = self.meta(oldest).is_some_and(|meta| meta.log_index <= synced);
            let is_pending = oldest > emitted && self.recent_bytes <= PENDING_CACHE_FACTOR * bytes_max;
            if is_pending || !is_synced {
                return;
            }
            self.evict_one();
        }
    }

    /// Returns the size of the data in memory, in bytes.
    pub(super) fn recent_bytes(&self) -> usize {
        self.recent_bytes
    }

    /// Passes the data of some entries to `take`, in order.
    ///
    /// # Errors
    /// If the node's log does not contain them.
    pub(super) fn read(
        &self,
        first: u64,
        last: u64,
        take: &mut dyn FnMut(u64, Bytes),
    ) -> Result<(), StorageError> {
        let recent_first = self.last_index() + 1 - self.recent.len() as u64;
        let on_disk = recent_first.min(last + 1);
        let mut next = first;
        while next < on_disk {
            next = self.read_back(next, on_disk - 1, take)?;
        }
        while next <= last {
            let at = usize::try_from(next - recent_first).unwrap_or(usize::MAX);
            let data = self.recent.get(at).ok_or_else(|| self.missing(next))?;
            take(next, data.clone());
            next += 1;
        }
        Ok(())
    }

    /// Reads a part of the node's log. Returns the index of the first entry that was not read.
    fn read_back(
        &self,
        first: u64,
        last: u64,
        take: &mut dyn FnMut(u64, Bytes),
    ) -> Result<u64, StorageError> {
        let last = match self.positions.lost.range(first..=last).next() {
            Some(lost) if *lost == first => {
                take(first, Bytes::new());
                return Ok(first + 1);
            }
            Some(lost) => lost - 1,
            None => last,
        };
        let from = self.meta(first).ok_or_else(|| self.missing(first))?.log_index;
        let to = self.meta(last).ok_or_else(|| self.missing(last))?.log_index;
        let mut next = first;
        let bytes_max = usize::try_from(self.bytes_between(first - 1, last)).unwrap_or(usize::MAX);
        let records = match self.log.read(self.shard, from..=to, bytes_max) {
            // Damage has taken a state record between two entries. The next call continues after it.
            Err(StorageError::NotInLog { index, .. }) if index > from => {
                self.log.read(self.shard, from..=index - 1, bytes_max)
            }
            read => read,
        };
        for record in records? {
            let Some(meta) = self.meta(next) else { break };
            if next > last || record.index != meta.log_index {
                continue;
            }
            let is_entry = matches!(record.kind, RAFT_ENTRY | RAFT_REWRITTEN_ENTRY);
            let head = EntryHeader::decode(&record.payload).filter(|_| is_entry);
            if head.is_none_or(|head| head.index != next || head.term != meta.term) {
                return Err(self.missing(next));
            }
            take(next, record.payload.slice(ENTRY_HEADER_BYTES..));
            next += 1;
        }
        if next == first { Err(self.missing(first)) } else { Ok(next) }
    }

    fn missing(&self, index: u64) -> StorageError {
        let log_index = self.meta(index).map_or(0, |meta| meta.log_index);
        StorageError::invalid_entry(
            self.shard,
            log_index,
            format!("entry {index} of the group cannot be read back"),
        )
    }
}
