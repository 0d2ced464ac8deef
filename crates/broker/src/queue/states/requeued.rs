//! The ready messages below the cursor.

use std::collections::BTreeMap;
use std::ops::Range;

/// For each message number, whether the message was delivered before. It was not if it is parked, or has arrived after
/// the cursor had passed its number.
#[derive(Debug, Default)]
pub(in crate::queue) struct Requeued(BTreeMap<u64, bool>);

impl Requeued {
    #[inline]
    pub(in crate::queue) fn len(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub(in crate::queue) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(in crate::queue) fn contains(&self, seq: u64) -> bool {
        self.0.contains_key(&seq)
    }

    pub(super) fn was_delivered(&self, seq: u64) -> bool {
        self.0.get(&seq) == Some(&true)
    }

    /// Returns the lowest number from `seq` on.
    #[inline]
    pub(in crate::queue) fn first_from(&self, seq: u64) -> Option<u64> {
        self.0.range(seq..).next().map(|(seq, _)| *seq)
    }

    #[inline]
    pub(in crate::queue) fn has_any_in(&self, from: u64, to: u64) -> bool {
        self.first_from(from).is_some_and(|seq| seq < to)
    }

    pub(in crate::queue) fn count_in(&self, seqs: Range<u64>) -> usize {
        self.0.range(seqs).count()
    }

    /// Returns the numbers in ascending order.
    #[inline]
    pub(in crate::queue) fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    pub(super) fn insert(&mut self, seq: u64, was_delivered: bool) {
        self.0.entry(seq).or_insert(was_delivered);
    }

    /// Returns whether the message was in the set and was delivered before.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        self.0.remove(&seq) == Some(true)
    }
}
