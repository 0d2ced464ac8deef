//! The ready messages below the cursor. A queue with message groups may have a million of them.

use std::collections::{BTreeMap, VecDeque};

use crate::broker::queue::lanes::Lane;

/// Message numbers that differ only in this number of low bits share a block.
const BLOCK_BITS: u32 = 13;

/// A set of message numbers that takes about two bytes for each.
#[derive(Debug, Default)]
pub(in crate::broker::queue) struct Requeued {
    /// Ascending entries, by the high bits of their numbers. No block is empty. An entry has the low bits, followed by
    /// one that says whether the message was delivered before.
    blocks: BTreeMap<u64, VecDeque<u16>>,
    count: usize,
}

impl Requeued {
    #[inline]
    pub(in crate::broker::queue) fn len(&self) -> usize {
        self.count
    }

    #[inline]
    pub(in crate::broker::queue) fn is_empty(&self) -> bool {
        self.count == 0
    }

    #[inline]
    pub(in crate::broker::queue) fn contains(&self, seq: u64) -> bool {
        self.was_delivered(seq).is_some()
    }

    /// Returns `None` if the message is not in the set.
    #[inline]
    pub(super) fn was_delivered(&self, seq: u64) -> Option<bool> {
        let block = self.blocks.get(&(seq >> BLOCK_BITS))?;
        Some(block[search(block, seq).ok()?] & 1 == 1)
    }

    /// Returns the lowest number from `seq` on.
    #[inline]
    pub(in crate::broker::queue) fn first_from(&self, seq: u64) -> Option<u64> {
        self.blocks.range(seq >> BLOCK_BITS..).find_map(|(key, block)| {
            let at = block.partition_point(|entry| seq_of(*key, *entry) < seq);
            Some(seq_of(*key, *block.get(at)?))
        })
    }

    #[inline]
    pub(in crate::broker::queue) fn has_any_in(&self, from: u64, to: u64) -> bool {
        self.first_from(from).is_some_and(|seq| seq < to)
    }

    /// Needs no search within blocks, because lanes share none.
    pub(in crate::broker::queue) fn count_in_lane(&self, lane: &Lane) -> usize {
        let keys = lane.base >> BLOCK_BITS..=lane.cursor >> BLOCK_BITS;
        self.blocks.range(keys).map(|(_, block)| block.len()).sum()
    }

    /// Returns the numbers in ascending order.
    #[inline]
    pub(in crate::broker::queue) fn iter(&self) -> impl Iterator<Item = u64> {
        self.blocks.iter().flat_map(|(key, block)| block.iter().map(|entry| seq_of(*key, *entry)))
    }

    /// A message was not delivered if it is parked, or has arrived after the cursor had passed its number.
    pub(super) fn insert(&mut self, seq: u64, was_delivered: bool) {
        let block = self.blocks.entry(seq >> BLOCK_BITS).or_default();
        if let Err(at) = search(block, seq) {
            block.insert(at, low_bits(seq) << 1 | u16::from(was_delivered));
            self.count += 1;
        }
    }

    /// Returns whether the message was in the set and was delivered before.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        let Some(block) = self.blocks.get_mut(&(seq >> BLOCK_BITS)) else { return false };
        let Some(entry) = search(block, seq).ok().and_then(|at| block.remove(at)) else { return false };
        self.count -= 1;
        if block.is_empty() {
            self.blocks.remove(&(seq >> BLOCK_BITS));
        } else if block.len() < block.capacity() / 8 {
            block.shrink_to_fit();
        }
        entry & 1 == 1
    }

    /// Returns the allocated memory if the nodes of the tree are half full.
    #[cfg(test)]
    pub(in crate::broker::queue) fn memory_bytes(&self) -> usize {
        let bytes = |block: &VecDeque<u16>| 2 * size_of::<(u64, VecDeque<u16>)>() + 2 * block.capacity();
        self.blocks.values().map(bytes).sum()
    }
}

fn low_bits(seq: u64) -> u16 {
    (seq & ((1 << BLOCK_BITS) - 1)) as u16
}

fn seq_of(key: u64, entry: u16) -> u64 {
    key << BLOCK_BITS | u64::from(entry >> 1)
}

fn search(block: &VecDeque<u16>, seq: u64) -> Result<usize, usize> {
    block.binary_search_by_key(&low_bits(seq), |entry| entry >> 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Numbers near the ends of blocks, including the last one.
    fn seq() -> impl Strategy<Value = u64> {
        (0..4u64, -8..8i64).prop_map(|(key, offset)| (key << BLOCK_BITS).wrapping_add_signed(offset))
    }

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((seq(), any::<Option<bool>>(), seq()), 0..200)) {
            let (mut requeued, mut model) = (Requeued::default(), BTreeMap::new());
            for (seq, was_delivered, other) in steps {
                if let Some(was_delivered) = was_delivered {
                    requeued.insert(seq, was_delivered);
                    model.entry(seq).or_insert(was_delivered);
                } else {
                    prop_assert_eq!(requeued.remove(seq), model.remove(&seq) == Some(true));
                }
                prop_assert_eq!(requeued.was_delivered(other), model.get(&other).copied());
                prop_assert_eq!(requeued.first_from(other), model.range(other..).next().map(|(seq, _)| *seq));
                prop_assert_eq!(requeued.len(), model.len());
            }
            prop_assert!(requeued.iter().eq(model.keys().copied()));
            model.keys().for_each(|seq| _ = requeued.remove(*seq));
            prop_assert_eq!(requeued.memory_bytes(), 0);
        }
    }
}
