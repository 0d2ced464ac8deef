//! A set of hops. Small sets are searched linearly, large ones have an index, so that changes stay fast.

use super::Hop;
use crate::broker::maps::Map;

/// Number of hops from which an index is kept.
const INDEX_THRESHOLD: usize = 16;

/// Hops, each with the number of bindings that lead to it.
#[derive(Debug, Default)]
pub(crate) enum HopSet {
    #[default]
    Empty,
    One(CountedHop),
    Many(Box<IndexedHops>),
}

/// A hop and the number of bindings to it that differ only in key or arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CountedHop {
    hop: Hop,
    bindings: u32,
}

#[derive(Debug, Default)]
pub(crate) struct IndexedHops {
    entries: Vec<CountedHop>,
    /// Index into `entries`, present in large sets.
    positions: Option<Map<Hop, usize>>,
}

impl HopSet {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Empty)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries().len()
    }

    pub(crate) fn hops(&self) -> impl Iterator<Item = Hop> + '_ {
        self.entries().iter().map(|entry| entry.hop)
    }

    fn entries(&self) -> &[CountedHop] {
        match self {
            Self::Empty => &[],
            Self::One(entry) => std::slice::from_ref(entry),
            Self::Many(many) => many.entries.as_slice(),
        }
    }

    /// Counts one more binding to this hop.
    pub(crate) fn add(&mut self, hop: Hop) {
        match self {
            Self::Empty => *self = Self::One(CountedHop { hop, bindings: 1 }),
            Self::One(entry) if entry.hop == hop => entry.bindings += 1,
            Self::One(entry) => {
                let entries = vec![*entry, CountedHop { hop, bindings: 1 }];
                *self = Self::Many(Box::new(IndexedHops { entries, positions: None }));
            }
            Self::Many(many) => many.add(hop),
        }
    }

    /// Counts one binding less and removes the hop with its last binding.
    pub(crate) fn remove(&mut self, hop: Hop) {
        match self {
            Self::Empty => {}
            Self::One(entry) if entry.hop != hop => {}
            Self::One(entry) if entry.bindings > 1 => entry.bindings -= 1,
            Self::One(_) => *self = Self::Empty,
            Self::Many(many) => {
                many.remove(hop);
                if let [last] = many.entries[..] {
                    *self = Self::One(last);
                }
            }
        }
    }
}

impl IndexedHops {
    fn add(&mut self, hop: Hop) {
        if let Some(position) = self.position(hop) {
            self.entries[position].bindings += 1;
            return;
        }
        let position = self.entries.len();
        self.entries.push(CountedHop { hop, bindings: 1 });
        match &mut self.positions {
            Some(positions) => {
                positions.insert(hop, position);
            }
            None if self.entries.len() >= INDEX_THRESHOLD => {
                let hops = self.entries.iter().enumerate();
                self.positions = Some(hops.map(|(position, entry)| (entry.hop, position)).collect());
            }
            None => {}
        }
    }

    fn remove(&mut self, hop: Hop) {
        let Some(position) = self.position(hop) else { return };
        let entry = &mut self.entries[position];
        entry.bindings -= 1;
        if entry.bindings > 0 {
            return;
        }
        self.entries.swap_remove(position);
        if let Some(positions) = &mut self.positions {
            positions.remove(&hop);
            if let Some(moved) = self.entries.get(position) {
                positions.insert(moved.hop, position);
            }
        }
        self.shrink();
    }

    fn position(&self, hop: Hop) -> Option<usize> {
        match &self.positions {
            Some(positions) => positions.get(&hop).copied(),
            None => self.entries.iter().position(|entry| entry.hop == hop),
        }
    }

    /// Frees memory after many removals. The generous threshold avoids frequent reallocation.
    fn shrink(&mut self) {
        if self.entries.len() < INDEX_THRESHOLD / 2 {
            self.positions = None;
        }
        if self.entries.capacity() > 4 * self.entries.len() + INDEX_THRESHOLD {
            self.entries.shrink_to(2 * self.entries.len());
            if let Some(positions) = &mut self.positions {
                positions.shrink_to(2 * self.entries.len());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::broker::ids::{QueueId, TargetQueue};

    use super::*;

    fn hop(id: u64) -> Hop {
        Hop::Queue(TargetQueue { id: QueueId(id), shard: 0, durable: false, drops_duplicates: false })
    }

    fn content(hop_set: &HopSet) -> Vec<Hop> {
        let mut hops: Vec<Hop> = hop_set.hops().collect();
        hops.sort_unstable();
        hops
    }

    #[test]
    fn a_hop_is_removed_with_its_last_binding() {
        let mut hop_set = HopSet::default();
        hop_set.add(hop(1));
        hop_set.add(hop(1));
        hop_set.remove(hop(1));
        assert_eq!(content(&hop_set), [hop(1)]);
        hop_set.remove(hop(2));
        hop_set.remove(hop(1));
        assert!(hop_set.is_empty());
    }

    #[test]
    fn growing_and_shrinking_keeps_the_hops() {
        let mut hop_set = HopSet::default();
        (0..500).for_each(|id| hop_set.add(hop(id)));
        (0..500).filter(|id| id % 7 != 0).for_each(|id| hop_set.remove(hop(id)));
        assert_eq!(content(&hop_set), (0..500).step_by(7).map(hop).collect::<Vec<_>>());
        (0..500).step_by(7).for_each(|id| hop_set.remove(hop(id)));
        assert!(hop_set.is_empty());
    }

    #[test]
    fn a_set_of_one_hop_is_small() {
        assert!(size_of::<HopSet>() <= 24, "{}", size_of::<HopSet>());
    }
}
