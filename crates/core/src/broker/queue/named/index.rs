//! Finds waiting messages by their IDs without reading the disk.
//!
//! Each segment keeps a hash of the ID for its messages, also in its descriptor. One tree for the whole queue leads
//! from the first bytes of a hash to the message numbers. Together they need about 30 bytes per message.

use std::collections::BTreeSet;
use std::hash::Hash;

use ring::digest;

use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::named;
use crate::broker::queue::messages::Messages;
use crate::broker::queue::segment::{Segment, to_usize};

/// A [`NameHash`] followed by a role. All zero for a message without an ID.
pub(in crate::broker::queue) type NameEntry = [u8; 12];

/// 88 bits of SHA-256. Among a billion IDs, two are equal with a probability of 2 in a billion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::broker::queue) struct NameHash([u8; 11]);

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

#[derive(Debug, Default)]
pub(in crate::broker::queue) struct NameIndex {
    /// The start of the hash, and the message number as bytes, which need no padding.
    seqs: BTreeSet<(u32, [u8; 8])>,
    in_doubt: u64,
}

fn key(entry: &NameEntry, seq: u64) -> (u32, [u8; 8]) {
    (u32::from_le_bytes([entry[0], entry[1], entry[2], entry[3]]), seq.to_be_bytes())
}

fn is_in_doubt(entry: &NameEntry) -> u64 {
    u64::from(entry[11] == Role::InDoubt as u8)
}

impl NameIndex {
    pub(super) fn in_doubt(&self) -> u64 {
        self.in_doubt
    }

    fn insert(&mut self, entry: &NameEntry, seq: u64) {
        if self.seqs.insert(key(entry, seq)) {
            self.in_doubt += is_in_doubt(entry);
        }
    }

    /// Adds the messages of a segment from the cold store.
    pub(in crate::broker::queue) fn restore(&mut self, segment: &Segment) {
        for seq in segment.alive() {
            segment.name_entry(seq).into_iter().for_each(|entry| self.insert(entry, seq));
        }
    }

    /// Removes the messages of a segment in `from..to`.
    pub(in crate::broker::queue) fn remove(&mut self, segment: &Segment, from: u64, to: u64) {
        for seq in from.max(segment.first)..to.min(segment.end()) {
            if let Some(entry) = segment.name_entry(seq).filter(|entry| self.seqs.remove(&key(entry, seq))) {
                self.in_doubt -= is_in_doubt(entry);
            }
        }
    }
}

impl Segment {
    pub(in crate::broker::queue) fn has_names(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| !extras.names.is_empty())
    }

    fn name_entry(&self, seq: u64) -> Option<&NameEntry> {
        self.extras.as_ref()?.names.get(to_usize(self.position(seq))).filter(|entry| entry[11] != 0)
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
            let position = to_usize(segment.position(seq));
            let entries = &mut segment.extras.get_or_insert_default().names;
            entries.resize(position, NameEntry::default());
            entries.push(entry);
            self.names.get_or_insert_default().insert(&entry, seq);
        }
    }

    /// Returns the numbers of the unsettled messages with an ID, in ascending order.
    pub(super) fn named(&self, hash: NameHash) -> impl Iterator<Item = u64> {
        let entry = hash.entry(Role::Message);
        let keys =
            self.names.iter().flat_map(move |names| names.seqs.range(key(&entry, 0)..=key(&entry, u64::MAX)));
        keys.map(|(_, seq)| u64::from_be_bytes(*seq)).filter(move |seq| {
            self.segment_of(*seq)
                .and_then(|segment| segment.name_entry(*seq))
                .is_some_and(|entry| entry.starts_with(&hash.0))
        })
    }
}
