//! Finds waiting messages by their IDs without reading the disk.
//!
//! Each segment keeps a hash of the ID for its messages, also in its descriptor. An index for the whole queue leads
//! from the first bytes of a hash to the message numbers. Together they need about 45 bytes per message.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{BitSet, Segment, SegmentPosition, Store, to_u32, to_usize};
use crate::batch::{Batch, Message, Role};
use crate::{batch, named};

/// A segment drops the entries of its settled messages when they are an eighth of all, and at least this many.
const SETTLED_ENTRIES_MIN: usize = 32;

/// A [`NameHash`] followed by a role.
pub(crate) type NameEntry = [u8; 12];

/// 88 bits of SHA-256. Among a billion IDs, two are equal with a probability of 2 in a billion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct NameHash(pub(super) [u8; 11]);

impl NameHash {
    pub(crate) fn new(id: &[u8]) -> Self {
        Self(Sha256::digest(id).first_chunk().copied().unwrap_or_default())
    }

    pub(crate) fn of(message: &Message<'_>) -> Option<Self> {
        named::id_of(message).map(Self::new)
    }

    pub(crate) fn entry(self, role: Role) -> NameEntry {
        let mut entry = [role as u8; 12];
        entry[..11].copy_from_slice(&self.0);
        entry
    }
}

/// The entries of a segment's messages.
#[derive(Debug, Default)]
pub(super) struct SegmentNames {
    entries: Vec<NameEntry>,
    /// Positions below `end` without an entry.
    gaps: BitSet,
    end: u32,
    /// Number of entries whose messages are settled.
    settled: usize,
}

impl SegmentNames {
    /// Returns an entry for each position up to the last message with an ID. Gaps are all zero.
    pub(super) fn by_position(&self) -> Vec<NameEntry> {
        let mut entries = vec![NameEntry::default(); to_usize(self.end)];
        self.iter().for_each(|(position, entry)| entries[to_usize(position)] = *entry);
        entries
    }

    pub(super) fn decode(encoded: &[NameEntry]) -> Self {
        let mut names = Self { entries: Vec::with_capacity(encoded.len()), ..Self::default() };
        let entries = (0..).zip(encoded).filter(|(_, entry)| entry[11] != 0);
        entries.for_each(|(position, entry)| names.push(position, *entry));
        names.skip_to(to_u32(encoded.len()));
        names
    }

    fn skip_to(&mut self, position: u32) {
        self.gaps.set_range(self.end, position);
        self.end = position;
    }

    fn push(&mut self, position: u32, entry: NameEntry) {
        self.skip_to(position);
        self.entries.push(entry);
        self.end += 1;
    }

    fn get(&self, position: u32) -> Option<&NameEntry> {
        if self.gaps.get(position) {
            return None;
        }
        self.entries.get(to_usize(position - self.gaps.count(position)))
    }

    fn iter(&self) -> impl Iterator<Item = (u32, &NameEntry)> {
        let next = |from| self.gaps.next_clear(from, self.end);
        std::iter::successors(next(0), move |position| next(position + 1)).zip(&self.entries)
    }
}

#[derive(Debug, Default)]
pub(super) struct NameIndex {
    /// The start of each hash, with the number of its message.
    seqs: BTreeSet<(u64, u64)>,
    in_doubt: u64,
}

fn key(entry: &NameEntry, seq: u64) -> (u64, u64) {
    (entry.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)), seq)
}

fn is_in_doubt(entry: &NameEntry) -> u64 {
    u64::from(entry[11] == Role::InDoubt as u8)
}

impl NameIndex {
    fn insert(&mut self, entry: &NameEntry, seq: u64) {
        if self.seqs.insert(key(entry, seq)) {
            self.in_doubt += is_in_doubt(entry);
        }
    }

    /// Adds the messages of a segment from the cold store.
    pub(super) fn restore(&mut self, segment: &mut Segment) {
        segment.compact_names();
        for (position, entry) in segment.extras.iter().flat_map(|extras| extras.names.iter()) {
            self.insert(entry, segment.first + u64::from(position));
        }
    }

    /// Removes the messages of a segment in `from..to`, which were just settled.
    pub(super) fn remove(&mut self, segment: &mut Segment, from: u64, to: u64) {
        let positions = segment.position(from)..segment.position(to);
        let Some(names) = segment.extras.as_mut().map(|extras| &mut extras.names) else { return };
        for position in positions {
            let seq = segment.first + u64::from(position);
            if let Some(entry) = names.get(position).filter(|entry| self.seqs.remove(&key(entry, seq))) {
                self.in_doubt -= is_in_doubt(entry);
                names.settled += 1;
            }
        }
        if names.settled >= SETTLED_ENTRIES_MIN.max(names.entries.len() / 8) {
            segment.compact_names();
        }
    }
}

impl Segment {
    pub(super) fn has_names(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.names.end > 0)
    }

    /// Frees unused capacity and the entries of settled messages.
    pub(super) fn compact_names(&mut self) {
        let Some(names) = self.extras.as_mut().map(|extras| &mut extras.names) else { return };
        let kept = || names.iter().filter(|(position, _)| !self.settled.get(*position));
        let mut entries = Vec::with_capacity(kept().count());
        entries.extend(kept().map(|(_, entry)| *entry));
        names.entries = entries;
        names.settled = 0;
        names.gaps.union_with(&self.settled);
    }

    fn name_entry(&self, seq: u64) -> Option<&NameEntry> {
        self.extras.as_ref()?.names.get(self.position(seq))
    }
}

impl Store {
    /// Adds the IDs of a batch that was just added. Messages with an ID always have a due time.
    pub(super) fn index_names(&mut self, at: SegmentPosition, first: u64, batch: &Batch) {
        let segment = &mut self.lanes.get_mut(at.lane).segments[at.index];
        if !segment.has_due_times {
            return;
        }
        for (seq, message) in (first..).zip(batch::messages(&batch.records)) {
            let Some(entry) = NameHash::of(&message).map(|hash| hash.entry(message.role)) else { continue };
            let position = segment.position(seq);
            segment.extras.get_or_insert_default().names.push(position, entry);
            self.names.get_or_insert_default().insert(&entry, seq);
        }
        if !segment.is_open() {
            segment.compact_names();
        }
    }

    /// Returns the number of half messages whose checks were not answered.
    pub(crate) fn in_doubt(&self) -> u64 {
        self.names.as_ref().map_or(0, |names| names.in_doubt)
    }

    pub(crate) fn has_name(&self, seq: u64) -> bool {
        self.names.is_some() && self.segment_of(seq).is_some_and(|segment| segment.name_entry(seq).is_some())
    }

    /// Returns the numbers of the unsettled messages with an ID, in ascending order.
    pub(crate) fn named(&self, hash: NameHash) -> impl Iterator<Item = u64> {
        let entry = hash.entry(Role::Message);
        let keys =
            self.names.iter().flat_map(move |names| names.seqs.range(key(&entry, 0)..=key(&entry, u64::MAX)));
        let seqs = keys.map(|(_, seq)| *seq);
        seqs.filter(move |seq| {
            self.segment_of(*seq)
                .and_then(|segment| segment.name_entry(*seq))
                .is_some_and(|entry| entry.starts_with(&hash.0))
        })
    }
}
