//! A compact set of message numbers.

use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

use super::queue::SeqRange;

/// A set of sequence numbers, stored as ranges. Unlike [`RangeSet`] it accepts empty ranges, which the network can send.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<SeqRange>", into = "Vec<SeqRange>")]
pub struct SeqSet(RangeSet<u64>);

impl From<Vec<SeqRange>> for SeqSet {
    fn from(ranges: Vec<SeqRange>) -> Self {
        let mut set = Self::default();
        set.insert_ranges(&ranges);
        set
    }
}

impl From<SeqSet> for Vec<SeqRange> {
    fn from(set: SeqSet) -> Self {
        set.ranges()
    }
}

impl SeqSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has all numbers in `from..to`.
    pub fn contains(&self, from: u64, to: u64) -> bool {
        self.0.get(&from).is_some_and(|range| to <= range.end)
    }

    /// Returns the lowest consecutive numbers.
    pub fn first(&self) -> Option<std::ops::Range<u64>> {
        self.0.first().cloned()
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
        if from < to {
            self.0.insert(from..to);
        }
    }

    /// Removes `from..to` and passes the removed ranges to `each`.
    pub fn remove(&mut self, from: u64, to: u64, mut each: impl FnMut(SeqRange)) {
        if from < to {
            for range in self.0.overlapping(from..to) {
                let first = range.start.max(from);
                each((first, range.end.min(to) - first));
            }
            self.0.remove(from..to);
        }
    }

    pub fn insert_ranges(&mut self, ranges: &[SeqRange]) {
        ranges.iter().for_each(|(first, count)| self.insert(*first, first.saturating_add(*count)));
    }

    /// Passes the parts of `ranges` that were in the set to `each`. Returns how many numbers they have.
    pub fn remove_ranges(&mut self, ranges: &[SeqRange], mut each: impl FnMut(SeqRange)) -> u64 {
        let mut removed = 0;
        for (first, count) in ranges {
            self.remove(*first, first.saturating_add(*count), |range| {
                removed += range.1;
                each(range);
            });
        }
        removed
    }

    pub fn ranges(&self) -> Vec<SeqRange> {
        self.0.iter().map(|range| (range.start, range.end - range.start)).collect()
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
