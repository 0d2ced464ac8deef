//! Messages that the cursor has passed and that wait behind each other: those of one group, or of one tenant.

use std::collections::BTreeSet;

use crate::maps::Map;

/// The hash of a group or a tenant.
type Key = u64;

/// Message numbers in their order for each key.
#[derive(Debug, Default)]
pub(super) struct Parked {
    in_order: BTreeSet<(Key, u64)>,
    /// So that a message need not be read again when it leaves.
    keys: Map<u64, Key>,
}

impl Parked {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn seqs(&self) -> impl Iterator<Item = u64> {
        self.in_order.iter().map(|(_, seq)| *seq)
    }

    pub(super) fn first(&self, key: Key) -> Option<u64> {
        self.in_order.range((key, 0)..=(key, u64::MAX)).next().map(|(_, seq)| *seq)
    }

    pub(super) fn key_of(&self, seq: u64) -> Option<Key> {
        self.keys.get(&seq).copied()
    }

    /// Returns false if the message was parked already.
    pub(super) fn insert(&mut self, key: Key, seq: u64) -> bool {
        self.keys.insert(seq, key);
        self.in_order.insert((key, seq))
    }

    /// Returns the key if the message was parked.
    #[inline]
    pub(super) fn remove(&mut self, seq: u64) -> Option<Key> {
        let key = self.keys.remove(&seq)?;
        self.in_order.remove(&(key, seq));
        Some(key)
    }
}
