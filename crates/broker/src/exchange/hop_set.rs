//! A set of hops. Small sets are lists, which are fast to read. Large ones are trees, so that changes stay fast.

use std::sync::Arc;

use super::Hop;
use crate::maps::PersistentSortedMap;

/// The most hops in a list.
const LISTED_MAX: usize = 64;

/// Hops, each with the number of bindings that lead to it and differ only in key or arguments.
#[derive(Clone, Debug, Default)]
pub(crate) enum HopSet {
    #[default]
    Empty,
    One((Hop, u32)),
    Few(Arc<[(Hop, u32)]>),
    Many(Box<PersistentSortedMap<Hop, u32>>),
}

impl HopSet {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Empty)
    }

    pub(crate) fn len(&self) -> usize {
        if let Self::Many(tree) = self { tree.size() } else { self.listed().len() }
    }

    #[inline]
    pub(crate) fn for_each(&self, mut visit: impl FnMut(Hop)) {
        match self {
            Self::Many(tree) => tree.keys().for_each(|hop| visit(*hop)),
            _ => self.listed().iter().for_each(|(hop, _)| visit(*hop)),
        }
    }

    fn listed(&self) -> &[(Hop, u32)] {
        match self {
            Self::Empty | Self::Many(_) => &[],
            Self::One(entry) => std::slice::from_ref(entry),
            Self::Few(entries) => entries,
        }
    }

    /// Counts one more binding to this hop.
    pub(crate) fn add(&mut self, hop: Hop) {
        self.count(hop, 1);
    }

    /// Counts one binding less and removes the hop with its last binding.
    pub(crate) fn remove(&mut self, hop: Hop) {
        self.count(hop, -1);
    }

    fn count(&mut self, hop: Hop, change: i32) {
        let mut entries = self.listed().to_vec();
        if let Self::Many(tree) = self {
            match tree.get(&hop).unwrap_or(&0).saturating_add_signed(change) {
                0 => drop(tree.remove_mut(&hop)),
                bindings => tree.insert_mut(hop, bindings),
            }
            // The gap to the limit of lists avoids a conversion with each change.
            if tree.size() > LISTED_MAX / 2 {
                return;
            }
            entries.extend(tree.iter().map(|(hop, bindings)| (*hop, *bindings)));
        } else {
            match entries.iter_mut().find(|(known, _)| *known == hop) {
                Some((_, bindings)) => *bindings = bindings.saturating_add_signed(change),
                None => entries.push((hop, u32::from(change > 0))),
            }
            entries.retain(|(_, bindings)| *bindings > 0);
        }
        *self = match entries.len() {
            0 => Self::Empty,
            1 => Self::One(entries[0]),
            2..=LISTED_MAX => Self::Few(entries.into()),
            _ => Self::Many(Box::new(entries.into_iter().collect())),
        };
    }
}

#[cfg(test)]
mod tests {
    use crate::ids::{QueueId, TargetQueue};

    use super::*;

    fn hop(id: u64) -> Hop {
        Hop::Queue(TargetQueue {
            id: QueueId(id),
            shard: 0,
            durable: false,
            drops_duplicates: false,
            is_best_effort: false,
        })
    }

    fn content(hop_set: &HopSet) -> Vec<Hop> {
        let mut hops = Vec::new();
        hop_set.for_each(|hop| hops.push(hop));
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
        assert!(size_of::<HopSet>() <= 32, "{}", size_of::<HopSet>());
    }
}
