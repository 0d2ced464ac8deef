//! A compact ordered set of due times. It needs half the memory of a set of plain pairs.

use std::collections::BTreeSet;

use crate::queue::store::DueTime;

/// Distance between the first entry and the origin: half the range of 32 bits, so that later entries can be
/// smaller or larger.
const ORIGIN_DISTANCE: u64 = 1 << 31;

/// Due times of ready messages.
///
/// Most due times are within a few weeks of each other, and most message numbers within a few billion. These
/// entries are stored as 32-bit distances from an origin.
#[derive(Debug, Default)]
pub(in crate::queue) struct DueTimes {
    close: BTreeSet<(u32, u32)>,
    /// Entries whose distance from the origin exceeds 32 bits.
    far: BTreeSet<DueTime>,
    origin: DueTime,
}

impl DueTimes {
    #[cfg(test)]
    pub(in crate::queue) fn len(&self) -> usize {
        self.close.len() + self.far.len()
    }

    pub(in crate::queue) fn insert(&mut self, due: DueTime) {
        if self.close.is_empty() {
            self.origin = (due.0.saturating_sub(ORIGIN_DISTANCE), due.1.saturating_sub(ORIGIN_DISTANCE));
        }
        match self.distance(due) {
            // The due time may have been too far from an earlier origin.
            Some(distance) if !self.far.contains(&due) => self.close.insert(distance),
            Some(_) | None => self.far.insert(due),
        };
    }

    /// Returns whether the set contained the entry.
    pub(in crate::queue) fn remove(&mut self, due: DueTime) -> bool {
        self.distance(due).is_some_and(|distance| self.close.remove(&distance)) || self.far.remove(&due)
    }

    pub(in crate::queue) fn contains(&self, due: DueTime) -> bool {
        self.distance(due).is_some_and(|distance| self.close.contains(&distance)) || self.far.contains(&due)
    }

    /// Returns the earliest due time.
    pub(in crate::queue) fn first(&self) -> Option<DueTime> {
        let close = self.close.first().map(|distance| self.at(*distance));
        close.into_iter().chain(self.far.first().copied()).min()
    }

    #[inline]
    pub(in crate::queue) fn is_empty(&self) -> bool {
        self.close.is_empty() && self.far.is_empty()
    }

    pub(in crate::queue) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Whether the condition holds for all message numbers.
    #[cfg(test)]
    pub(in crate::queue) fn all(&self, predicate: impl Fn(u64) -> bool) -> bool {
        let first_seq = self.origin.1;
        self.close.iter().all(|(_, seq)| predicate(first_seq + u64::from(*seq)))
            && self.far.iter().all(|(_, seq)| predicate(*seq))
    }

    /// Returns the distance from the origin if it fits 32 bits.
    fn distance(&self, due: DueTime) -> Option<(u32, u32)> {
        let ms = u32::try_from(due.0.checked_sub(self.origin.0)?).ok()?;
        let numbers = u32::try_from(due.1.checked_sub(self.origin.1)?).ok()?;
        Some((ms, numbers))
    }

    fn at(&self, distance: (u32, u32)) -> DueTime {
        (self.origin.0 + u64::from(distance.0), self.origin.1 + u64::from(distance.1))
    }
}

impl Extend<DueTime> for DueTimes {
    fn extend<I: IntoIterator<Item = DueTime>>(&mut self, due_times: I) {
        for due in due_times {
            self.insert(due);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn part() -> impl Strategy<Value = u64> {
        let center = 1_800_000_000_000_u64;
        prop_oneof![
            6 => center..center + 20,
            1 => 0..3_u64,
            2 => any::<u64>(),
            2 => center - ORIGIN_DISTANCE - 2..center - ORIGIN_DISTANCE + 2,
            2 => center + ORIGIN_DISTANCE - 2..center + ORIGIN_DISTANCE + 22,
        ]
    }

    proptest! {
        #[test]
        fn behaves_like_an_ordered_set(steps in prop::collection::vec((0..10_u8, part(), part()), 1..200)) {
            let (mut due_times, mut model) = (DueTimes::default(), BTreeSet::new());
            for (step, ms, seq) in steps {
                match step {
                    0..6 => {
                        due_times.insert((ms, seq));
                        model.insert((ms, seq));
                    }
                    6 => {
                        prop_assert_eq!(due_times.contains((ms, seq)), model.contains(&(ms, seq)));
                        prop_assert_eq!(due_times.remove((ms, seq)), model.remove(&(ms, seq)));
                    }
                    7 | 8 => {
                        if let Some(first) = model.pop_first() {
                            prop_assert!(due_times.remove(first));
                        }
                    }
                    _ => {
                        due_times.clear();
                        model.clear();
                    }
                }
                prop_assert_eq!((due_times.first(), due_times.len()), (model.first().copied(), model.len()));
            }
            due_times.clear();
            prop_assert_eq!((due_times.first(), due_times.len()), (None, 0));
        }
    }
}
