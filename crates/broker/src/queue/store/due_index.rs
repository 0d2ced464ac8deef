//! Index of a chunk whose messages have their own due times.
//!
//! The cold store contains such a chunk in parts, sorted by due time. The messages that are due next can
//! therefore be loaded without the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::segment::{to_u32, to_usize};
use crate::batch;

/// Memory that a record needs in addition to its bytes.
const ENTRY_BYTES: usize = 48;

/// Due time in Unix milliseconds, and message number.
pub(crate) type DueTime = (u64, u64);

/// Position in the due times of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DuePosition {
    pub(crate) due: DueTime,
    /// Part of the chunk in which the search for this due time must begin.
    pub(crate) part: u32,
}

impl DuePosition {
    /// After the last due time.
    pub(crate) const END: Self = Self { due: (u64::MAX, u64::MAX), part: u32::MAX };
}

/// Due times of a segment that is in the cold store, or being written to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DueIndex {
    /// First due time of each part; `u64::MAX` if its messages have none.
    parts: Arc<[u64]>,
    /// Number of parts at the start without unsettled messages that have a due time.
    drained: u32,
    /// First message that must be loaded when it is due. Earlier ones are in `records` or not ready. Valid
    /// only while the segment is not in memory.
    next: DuePosition,
    /// Loaded records by position in the segment. Empty while the whole segment is in memory.
    records: BTreeMap<u32, Bytes>,
    record_bytes: usize,
}

impl DueIndex {
    pub(super) fn new(parts: Vec<u64>) -> Self {
        let mut index = Self {
            parts: parts.into(),
            drained: 0,
            next: DuePosition::END,
            records: BTreeMap::new(),
            record_bytes: 0,
        };
        index.reset();
        index
    }

    pub(crate) fn parts(&self) -> &Arc<[u64]> {
        &self.parts
    }

    pub(crate) fn next(&self) -> DuePosition {
        self.next
    }

    pub(crate) fn set_next(&mut self, next: DuePosition) {
        self.next = next;
    }

    /// Moves the next position back to this due time if it is later.
    pub(crate) fn rewind(&mut self, due: DueTime) {
        self.next = self.next.min(DuePosition { due, part: self.part_of(due.0) });
    }

    /// Drops all loaded records. All messages must be loaded again.
    pub(crate) fn reset(&mut self) {
        self.clear();
        let first = self.parts.get(to_usize(self.drained)).filter(|due_at_ms| **due_at_ms < u64::MAX);
        self.next = first
            .map_or(DuePosition::END, |due_at_ms| DuePosition { due: (*due_at_ms, 0), part: self.drained });
    }

    /// Drops all loaded records, because the segment is in memory or contains no ready messages.
    pub(super) fn clear(&mut self) {
        self.records = BTreeMap::new();
        self.record_bytes = 0;
        self.next = DuePosition::END;
    }

    pub(super) fn record(&self, position: u32) -> Option<&Bytes> {
        self.records.get(&position)
    }

    pub(crate) fn insert_record(&mut self, position: u32, record: Bytes) {
        self.record_bytes += record.len() + ENTRY_BYTES;
        if let Some(old) = self.records.insert(position, record) {
            self.record_bytes -= old.len() + ENTRY_BYTES;
        }
    }

    /// Removes the records in `from..to`, because their messages are settled.
    pub(super) fn remove_range(&mut self, from: u32, to: u32) {
        while from < to
            && let Some(position) = self.records.range(from..to).next().map(|(position, _)| *position)
        {
            self.remove_record(position);
        }
    }

    /// Removes the record of a message that must be loaded again when it is due.
    pub(crate) fn release_record(&mut self, position: u32, due: DueTime) {
        self.remove_record(position);
        self.rewind(due);
    }

    fn remove_record(&mut self, position: u32) {
        if let Some(record) = self.records.remove(&position) {
            self.record_bytes -= record.len() + ENTRY_BYTES;
        }
    }

    /// Returns the due times, positions and lengths of the loaded records.
    pub(crate) fn loaded(&self) -> impl Iterator<Item = (u64, u32, usize)> + '_ {
        self.records.iter().filter_map(|(position, record)| {
            let (message, _) = batch::read(record)?;
            Some((message.due_at_ms?, *position, record.len() + ENTRY_BYTES))
        })
    }

    /// Memory used by loaded records in bytes.
    pub(crate) fn record_bytes(&self) -> usize {
        self.record_bytes
    }

    /// Memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.record_bytes + self.parts.len() * 8
    }

    /// Updates which parts a restart can skip. All unsettled messages must be loaded or follow
    /// [`Self::next`].
    pub(super) fn record_drained(&mut self) {
        let loaded = self.loaded().map(|(due_at_ms, ..)| self.part_of(due_at_ms)).min();
        let first = loaded.unwrap_or(u32::MAX).min(self.next.part);
        self.drained = self.drained.max(first.min(to_u32(self.parts.len())));
    }

    /// Returns the first part that may contain messages with this due time.
    fn part_of(&self, due_at_ms: u64) -> u32 {
        to_u32(self.parts.partition_point(|first_ms| *first_ms < due_at_ms).saturating_sub(1))
    }

    /// Returns the data that a restart needs: the number of drained parts, and the first due time of each part.
    pub(super) fn saved(&self) -> (u32, &[u64]) {
        (self.drained, &self.parts)
    }

    /// Restores the result of [`Self::saved`] for a segment with this span. Returns `None` if it is invalid.
    pub(super) fn restore(drained: u32, parts: Vec<u64>, span: u32) -> Option<Self> {
        let length = to_u32(parts.len());
        let is_valid = (1..=span).contains(&length) && drained <= length && parts.is_sorted();
        let mut index = Self::new(parts);
        index.drained = drained;
        index.reset();
        is_valid.then_some(index)
    }
}
