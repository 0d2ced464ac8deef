//! Finds waiting messages by their IDs without reading the disk.
//!
//! Each segment keeps a hash of the ID for its messages, also in its descriptor. An index for the whole queue leads
//! from the first bytes of a hash to the message numbers. Together they need about 22 bytes per message.

use std::collections::BTreeMap;
use std::hash::Hash;

use ring::digest;

use super::sorted_keys::SortedKeys;
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::named;
use crate::broker::queue::bits::BitSet;
use crate::broker::queue::messages::Messages;
use crate::broker::queue::segment::{Segment, to_u32, to_usize};

/// A segment drops the entries of its settled messages when they are an eighth of all, and at least this many.
const SETTLED_ENTRIES_MIN: usize = 32;
const LOWER_HALF: u64 = 0xffff_ffff;

/// A [`NameHash`] followed by a role.
pub(in crate::broker::queue) type NameEntry = [u8; 12];

/// 88 bits of SHA-256. Among a billion IDs, two are equal with a probability of 2 in a billion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::broker::queue) struct NameHash(pub(super) [u8; 11]);

impl NameHash {
    pub(super) fn new(id: &[u8]) -> Self {
        Self(digest::digest(&digest::SHA256, id).as_ref().first_chunk().copied().unwrap_or_default())
    }

    pub(super) fn of(message: &Message<'_>) -> Option<Self> {
        named::id_of(message).map(Self::new)
    }

    pub(super) fn entry(self, role: Role) -> NameEntry {
        let mut entry = [role as u8; 12];
        entry[..11].copy_from_slice(&self.0);
        entry
    }

    pub(super) fn to_u64(self) -> u64 {
        self.0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

/// The entries of a segment's messages.
#[derive(Debug, Default)]
pub(in crate::broker::queue) struct SegmentNames {
    entries: Vec<NameEntry>,
    /// Positions below `end` without an entry.
    gaps: BitSet,
    end: u32,
    /// Number of entries whose messages are settled.
    settled: usize,
}

impl SegmentNames {
    /// Returns an entry for each position up to the last message with an ID. Gaps are all zero.
    pub(in crate::broker::queue) fn by_position(&self) -> Vec<NameEntry> {
        let mut entries = vec![NameEntry::default(); to_usize(self.end)];
        self.iter().for_each(|(position, entry)| entries[to_usize(position)] = *entry);
        entries
    }

    pub(in crate::broker::queue) fn decode(encoded: &[NameEntry]) -> Self {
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
pub(in crate::broker::queue) struct NameIndex {
    /// By the upper half of the message numbers, which seldom changes except at a restart. A key consists of the start
    /// of the hash and the lower half.
    seqs: BTreeMap<u64, SortedKeys>,
    in_doubt: u64,
}

fn key(entry: &NameEntry, seq: u64) -> u64 {
    u64::from(u32::from_le_bytes([entry[0], entry[1], entry[2], entry[3]])) << 32 | seq & LOWER_HALF
}

fn is_in_doubt(entry: &NameEntry) -> u64 {
    u64::from(entry[11] == Role::InDoubt as u8)
}

impl NameIndex {
    pub(super) fn in_doubt(&self) -> u64 {
        self.in_doubt
    }

    fn insert(&mut self, entry: &NameEntry, seq: u64) {
        if self.seqs.entry(seq >> 32).or_default().insert(key(entry, seq)) {
            self.in_doubt += is_in_doubt(entry);
        }
    }

    fn remove_key(&mut self, entry: &NameEntry, seq: u64) -> bool {
        let is_newest = self.seqs.last_key_value().is_some_and(|(upper, _)| *upper == seq >> 32);
        let Some(keys) = self.seqs.get_mut(&(seq >> 32)) else { return false };
        let is_removed = keys.remove(key(entry, seq));
        if !is_newest && keys.is_empty() {
            self.seqs.remove(&(seq >> 32));
        }
        is_removed
    }

    /// Adds the messages of a segment from the cold store.
    pub(in crate::broker::queue) fn restore(&mut self, segment: &mut Segment) {
        segment.compact_names();
        for (position, entry) in segment.extras.iter().flat_map(|extras| extras.names.iter()) {
            self.insert(entry, segment.first + u64::from(position));
        }
    }

    /// Removes the messages of a segment in `from..to`, which were just settled.
    pub(in crate::broker::queue) fn remove(&mut self, segment: &mut Segment, from: u64, to: u64) {
        let positions = segment.position(from)..segment.position(to);
        let Some(names) = segment.extras.as_mut().map(|extras| &mut extras.names) else { return };
        for position in positions {
            let seq = segment.first + u64::from(position);
            if let Some(entry) = names.get(position).filter(|entry| self.remove_key(entry, seq)) {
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
    pub(in crate::broker::queue) fn has_names(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.names.end > 0)
    }

    /// Frees unused capacity and the entries of settled messages.
    pub(in crate::broker::queue) fn compact_names(&mut self) {
        let Some(names) = self.extras.as_mut().map(|extras| &mut extras.names) else { return };
        let kept = || names.iter().filter(|(position, _)| !self.settled.get(*position));
        let mut entries = Vec::with_capacity(kept().count());
        entries.extend(kept().map(|(_, entry)| *entry));
        (names.entries, names.settled) = (entries, 0);
        names.gaps.union_with(&self.settled);
    }

    fn name_entry(&self, seq: u64) -> Option<&NameEntry> {
        self.extras.as_ref()?.names.get(self.position(seq))
    }
}

impl Messages {
    /// Adds the IDs of a batch that was just added. Messages with an ID always have a due time.
    pub(in crate::broker::queue) fn index_names(&mut self, first: u64, batch: &Batch) {
        let Some(at) = self.position(first) else { return };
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

    /// Returns the memory that is allocated for IDs.
    #[cfg(test)]
    pub(in crate::broker::queue) fn name_bytes(&self) -> usize {
        let of_segments = self.segments().filter_map(|segment| segment.extras.as_deref()).map(|extras| {
            size_of_val(extras)
                + extras.names.entries.capacity() * size_of::<NameEntry>()
                + 2 * extras.names.gaps.bytes()
        });
        of_segments
            .chain(self.names.iter().flat_map(|names| names.seqs.values()).map(SortedKeys::bytes))
            .sum()
    }

    /// Returns the numbers of the unsettled messages with an ID, in ascending order.
    pub(super) fn named(&self, hash: NameHash) -> impl Iterator<Item = u64> {
        let first = key(&hash.entry(Role::Message), 0);
        let seqs = self.names.iter().flat_map(|names| &names.seqs).flat_map(move |(upper, keys)| {
            let keys = keys.starting_at(first).take_while(move |key| key & !LOWER_HALF == first);
            keys.map(move |key| upper << 32 | key & LOWER_HALF)
        });
        seqs.filter(move |seq| {
            self.segment_of(*seq)
                .and_then(|segment| segment.name_entry(*seq))
                .is_some_and(|entry| entry.starts_with(&hash.0))
        })
    }
}
