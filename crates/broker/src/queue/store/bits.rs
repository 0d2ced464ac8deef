//! A growable bit set.

use serde::{Deserialize, Serialize};

/// Bits beyond the last word are clear.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BitSet {
    words: Vec<u64>,
}

impl BitSet {
    pub(crate) fn get(&self, at: u32) -> bool {
        self.words.get(word_of(at)).is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    /// Clears all bits, and keeps the memory for a few.
    #[inline]
    pub(super) fn clear(&mut self) {
        self.words.clear();
        self.words.shrink_to(4);
    }

    /// Sets the bits `from..to` and returns how many of them were clear.
    #[inline]
    pub(crate) fn set_range(&mut self, from: u32, to: u32) -> u32 {
        if from >= to {
            return 0;
        }
        let needed = word_of(to - 1) + 1;
        if self.words.len() < needed {
            self.words.resize(needed, 0);
        }
        let mut newly_set = 0;
        let mut at = from;
        while at < to {
            let end = to.min((at / 64 + 1) * 64);
            let mask = mask_of(at % 64, end - at);
            if let Some(word) = self.words.get_mut(word_of(at)) {
                newly_set += (mask & !*word).count_ones();
                *word |= mask;
            }
            at = end;
        }
        newly_set
    }

    /// Returns the first clear bit in `from..to`.
    #[inline]
    pub(super) fn next_clear(&self, from: u32, to: u32) -> Option<u32> {
        let mut at = from;
        while at < to {
            let Some(word) = self.words.get(word_of(at)) else { return Some(at) };
            let clear = !word >> (at % 64);
            if clear != 0 {
                let found = at + clear.trailing_zeros();
                return (found < to).then_some(found);
            }
            at = (at / 64 + 1) * 64;
        }
        None
    }

    /// Returns the first set bit in `from..to`.
    pub(super) fn next_set(&self, from: u32, to: u32) -> Option<u32> {
        let mut at = from;
        while at < to {
            let set = *self.words.get(word_of(at))? >> (at % 64);
            if set != 0 {
                return Some(at + set.trailing_zeros()).filter(|found| *found < to);
            }
            at = (at / 64 + 1) * 64;
        }
        None
    }

    pub(super) fn union_with(&mut self, other: &Self) {
        if self.words.len() < other.words.len() {
            self.words.resize(other.words.len(), 0);
        }
        for (word, more) in self.words.iter_mut().zip(&other.words) {
            *word |= more;
        }
    }

    /// Returns the number of set bits below `to`.
    pub(super) fn count(&self, to: u32) -> u32 {
        let full_words = word_of(to);
        let ones: u32 = self.words.iter().take(full_words).map(|word| word.count_ones()).sum();
        let last = self.words.get(full_words).map_or(0, |word| (word & mask_of(0, to % 64)).count_ones());
        ones + last
    }

    pub(super) fn bytes(&self) -> usize {
        self.words.len() * 8
    }
}

fn word_of(at: u32) -> usize {
    usize::try_from(at / 64).unwrap_or(usize::MAX)
}

fn mask_of(shift: u32, count: u32) -> u64 {
    let ones = if count == 64 { u64::MAX } else { (1 << count) - 1 };
    ones << shift
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn behaves_like_a_set(
            ranges in prop::collection::vec((0u32..500, 0u32..200), 0..20),
            from in 0u32..600,
        ) {
            let mut bits = BitSet::default();
            let mut set = BTreeSet::new();
            for (start, length) in ranges {
                let newly_set = (start..start + length).filter(|at| set.insert(*at)).count();
                prop_assert_eq!(bits.set_range(start, start + length) as usize, newly_set);
            }
            for at in 0..800 {
                prop_assert_eq!(bits.get(at), set.contains(&at));
            }
            prop_assert_eq!(bits.next_clear(from, 650), (from..650).find(|at| !set.contains(at)));
            prop_assert_eq!(bits.next_set(from, 650), (from..650).find(|at| set.contains(at)));
            prop_assert_eq!(bits.count(from) as usize, set.range(..from).count());
            let mut both = BitSet::default();
            both.set_range(from, from + 70);
            both.union_with(&bits);
            for at in 0..800 {
                prop_assert_eq!(both.get(at), set.contains(&at) || (from..from + 70).contains(&at));
            }
        }
    }
}
