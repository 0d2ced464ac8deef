//! A compact set of message numbers.

use std::collections::BTreeMap;

use super::queue::SeqRange;

/// A set of sequence numbers, stored as ranges: the end of each range by its first number.
#[derive(Clone, Debug, Default)]
pub struct SeqSet(BTreeMap<u64, u64>);

impl SeqSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has all numbers in `from..to`.
    pub fn contains(&self, from: u64, to: u64) -> bool {
        self.0.range(..=from).next_back().is_some_and(|(_, end)| to <= *end)
    }

    /// Returns the lowest consecutive numbers.
    pub fn first(&self) -> Option<std::ops::Range<u64>> {
        self.0.first_key_value().map(|(first, end)| *first..*end)
    }

    /// Adds numbers. Fast if most of them are consecutive.
    pub fn extend(&mut self, seqs: impl Iterator<Item = u64>) {
        let mut run = (0, 0);
        for seq in seqs {
            if run.1 != seq {
                self.insert(run.0, run.1);
                run.0 = seq;
            }
            run.1 = seq.saturating_add(1);
        }
        self.insert(run.0, run.1);
    }

    /// Adds `from..to`.
    pub fn insert(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        let (mut first, mut end) = (from, to);
        if let Some((before, before_end)) = self.0.range(..=from).next_back()
            && *before_end >= from
        {
            (first, end) = (*before, end.max(*before_end));
        }
        while let Some((behind, behind_end)) = self.0.range(from..=end).next() {
            let behind = *behind;
            end = end.max(*behind_end);
            self.0.remove(&behind);
        }
        self.0.insert(first, end);
    }

    /// Removes `from..to` and passes the removed ranges to `each`.
    pub fn remove(&mut self, from: u64, to: u64, mut each: impl FnMut(SeqRange)) {
        while let Some((first, end)) = self.0.range(..to).next_back().map(|(first, end)| (*first, *end)) {
            if end <= from || from >= to {
                return;
            }
            self.0.remove(&first);
            let (low, high) = (first.max(from), end.min(to));
            each((low, high - low));
            if end > to {
                self.0.insert(to, end);
            }
            if first < from {
                self.0.insert(first, from);
                return;
            }
        }
    }

    pub fn ranges(&self) -> Vec<SeqRange> {
        self.0.iter().map(|(first, end)| (*first, end - first)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn ranges_contain_the_same_numbers_as_a_plain_set(
            steps in prop::collection::vec((any::<bool>(), 0u64..30, 0u64..8), 0..60),
        ) {
            let (mut numbers, mut model) = (SeqSet::default(), BTreeSet::new());
            for (adds, first, count) in steps {
                if adds {
                    numbers.insert(first, first + count);
                    model.extend(first..first + count);
                } else {
                    let (mut removed, covered) = (Vec::new(), first..first + count);
                    numbers.remove(first, first + count, |range| removed.push(range));
                    let removed: BTreeSet<u64> = all_of(removed);
                    prop_assert_eq!(removed, model.iter().copied().filter(|number| covered.contains(number)).collect());
                    model.retain(|number| !covered.contains(number));
                }
            }
            let ranges = numbers.ranges();
            let touching = ranges.windows(2).any(|pair| pair[0].0 + pair[0].1 >= pair[1].0);
            prop_assert!(!touching, "adjacent ranges must be merged: {:?}", ranges);
            prop_assert_eq!(all_of(ranges), model);
        }
    }

    fn all_of(ranges: Vec<SeqRange>) -> BTreeSet<u64> {
        ranges.into_iter().flat_map(|(first, count)| first..first + count).collect()
    }
}
