//! Hands committed entries to the host, in order and in limited amounts.

use bytes::Bytes;
use warren_storage::StorageError;

use super::entries::Entries;
use super::record::EntryKind;
use super::work::{CommittedEntry, Work};

#[derive(Debug)]
pub(super) struct Emitter {
    /// Index of the last committed entry that was emitted to the host.
    emitted: u64,
    /// Index of the last committed entry that this member has synced.
    emittable: u64,
    /// Whether the host accepts no committed entries at the moment.
    is_held: bool,
}

impl Emitter {
    pub(super) fn new(emitted: u64, emittable: u64) -> Self {
        Self { emitted, emittable, is_held: false }
    }

    pub(super) fn emitted(&self) -> u64 {
        self.emitted
    }

    pub(super) fn continue_after(&mut self, index: u64) {
        self.emitted = index;
    }

    pub(super) fn emittable(&self) -> u64 {
        self.emittable
    }

    pub(super) fn set_emittable(&mut self, index: u64) {
        self.emittable = index;
    }

    pub(super) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// Emits the next entries up to the index `limit`: as many as fit into `bytes_max`, but at least one.
    pub(super) fn emit(
        &mut self,
        entries: &Entries,
        limit: u64,
        bytes_max: u64,
        out: &mut Work,
    ) -> Result<(), StorageError> {
        if self.is_held || self.emitted >= limit {
            return Ok(());
        }
        let mut last = self.emitted + 1;
        while last < limit && entries.bytes_between(self.emitted, last + 1) <= bytes_max {
            last += 1;
        }
        entries.read(self.emitted + 1, last, &mut |index, data| {
            let term = entries.term(index).unwrap_or(0);
            let data = if entries.kind(index) == EntryKind::Members { Bytes::new() } else { data };
            out.committed.push(CommittedEntry { index, term, data });
            self.emitted = index;
        })?;
        out.has_more = last < limit;
        Ok(())
    }
}
