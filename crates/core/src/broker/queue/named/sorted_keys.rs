//! An ordered set in blocks with little unused capacity. A `BTreeSet` needs half as much memory again, and a hash
//! table three times its size while it grows.

use std::collections::BTreeMap;

/// Bound of the last block, which is never removed.
const LAST: u64 = u64::MAX;
const BLOCK_KEYS_MAX: usize = 128;
/// A smaller block joins the next one if that has room.
const BLOCK_KEYS_MIN: usize = 48;
/// Maximum unused capacity of a block.
const SPARE_KEYS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct SortedKeys {
    /// By the highest key that each may contain.
    blocks: BTreeMap<u64, Vec<u64>>,
}

impl SortedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.values().all(Vec::is_empty)
    }

    /// Returns false if the set contained the key.
    pub(super) fn insert(&mut self, key: u64) -> bool {
        let Some((_, block)) = self.blocks.range_mut(key..).next() else {
            self.blocks.insert(LAST, vec![key]);
            return true;
        };
        let Err(at) = block.binary_search(&key) else { return false };
        if block.len() == block.capacity() {
            block.reserve_exact(SPARE_KEYS_MAX);
        }
        block.insert(at, key);
        if block.len() > BLOCK_KEYS_MAX {
            let (lower, upper) = block.split_at(block.len() / 2);
            let lower = lower.to_vec();
            *block = upper.to_vec();
            self.blocks.insert(lower[lower.len() - 1], lower);
        }
        true
    }

    /// Returns whether the set contained the key.
    pub(super) fn remove(&mut self, key: u64) -> bool {
        let mut blocks = self.blocks.range_mut(key..);
        let Some((&bound, block)) = blocks.next() else { return false };
        let Ok(at) = block.binary_search(&key) else { return false };
        block.remove(at);
        if block.len() < BLOCK_KEYS_MIN
            && let Some((_, next)) = blocks.next()
            && block.len() + next.len() <= BLOCK_KEYS_MAX
        {
            *next = [&block[..], next].concat();
            self.blocks.remove(&bound);
        } else if block.capacity() - block.len() > SPARE_KEYS_MAX {
            // With `shrink_to_fit`, the allocator would keep the memory unless half of it is unused.
            *block = block.as_slice().to_vec();
        }
        true
    }

    /// Returns the keys from `first` on, in ascending order.
    pub(super) fn starting_at(&self, first: u64) -> impl Iterator<Item = u64> {
        let blocks = self.blocks.range(first..);
        blocks.flat_map(move |(_, block)| &block[block.partition_point(|key| *key < first)..]).copied()
    }

    /// Returns the allocated memory. Nodes of the tree are at least half full.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let block_bytes =
            |block: &Vec<u64>| block.capacity() * size_of::<u64>() + 2 * size_of::<(u64, Vec<u64>)>();
        self.blocks.values().map(block_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn behaves_like_an_ordered_set(runs in prop::collection::vec((any::<bool>(), 0..3u64, 0..300u64, 1..4usize), 1..16)) {
            let (mut keys, mut model) = (SortedKeys::default(), BTreeSet::new());
            for (inserts, hash, first, step) in runs {
                for key in (first..first + 250).step_by(step).map(|number| hash << 32 | number) {
                    if inserts {
                        prop_assert_eq!(keys.insert(key), model.insert(key));
                    } else {
                        prop_assert_eq!(keys.remove(key), model.remove(&key));
                    }
                }
                prop_assert_eq!(keys.is_empty(), model.is_empty());
                for first in [0, hash << 32 | first] {
                    prop_assert!(keys.starting_at(first).eq(model.range(first..).copied()));
                }
            }
        }
    }
}
