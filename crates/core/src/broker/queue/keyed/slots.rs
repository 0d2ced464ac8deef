//! A hash table that is small and whose entries keep their place.
//!
//! A standard map is up to 78 % empty while keys come and go, and spreads its entries over all of its memory. This one
//! grows by a sixteenth, and reuses the entry that was freed last, which is still in the processor's cache.

use std::ops::{Index, IndexMut, Range};

use crate::broker::queue::segment::{to_u32, to_usize};

/// The place of an entry. It is valid until the entry is removed.
pub(super) type Slot = u32;
const END: Slot = Slot::MAX;

#[derive(Debug, Default)]
pub(super) struct Slots<T> {
    entries: Vec<Entry<T>>,
    /// The first entry of each chain. There are as many chains as `entries` has room for.
    chains: Vec<Slot>,
    /// The first entry of the chain of unused ones.
    free: Option<Slot>,
}

#[derive(Debug)]
struct Entry<T> {
    /// As bytes, so that the entry needs no padding.
    key: [u8; 8],
    next: Slot,
    value: T,
}

impl<T: Default> Slots<T> {
    /// Keys are hashes or counters. The golden ratio spreads consecutive ones evenly.
    #[inline]
    fn chain_of(&self, key: u64) -> usize {
        let hash = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        usize::try_from((hash * self.chains.len() as u64) >> 32).unwrap_or(0)
    }

    #[inline]
    pub(super) fn find(&self, key: u64) -> Option<Slot> {
        let mut slot = *self.chains.get(self.chain_of(key))?;
        loop {
            let entry = self.entries.get(to_usize(slot))?;
            if entry.key == key.to_ne_bytes() {
                return Some(slot);
            }
            slot = entry.next;
        }
    }

    #[inline]
    pub(super) fn get_or_default(&mut self, key: u64) -> &mut T {
        let slot = self.find(key).unwrap_or_else(|| self.add(key));
        &mut self[slot]
    }

    /// Adds the default value for a key that is not in the table.
    #[inline]
    pub(super) fn add(&mut self, key: u64) -> Slot {
        let slot = self.free.unwrap_or_else(|| self.push_unused());
        let chain = self.chain_of(key);
        let entry = &mut self.entries[to_usize(slot)];
        self.free = (entry.next != END).then_some(entry.next);
        (entry.key, entry.next) = (key.to_ne_bytes(), std::mem::replace(&mut self.chains[chain], slot));
        slot
    }

    /// All other entries must be in use.
    #[cold]
    fn push_unused(&mut self) -> Slot {
        let count = self.entries.len();
        if count == self.chains.len() {
            self.entries.reserve_exact((count / 16).max(4));
            self.chains = vec![END; self.entries.capacity()];
            for at in 0..count {
                let chain = self.chain_of(self.key(to_u32(at)));
                self.entries[at].next = std::mem::replace(&mut self.chains[chain], to_u32(at));
            }
        }
        self.entries.push(Entry { key: [0; 8], next: END, value: T::default() });
        to_u32(count)
    }

    #[inline]
    pub(super) fn remove(&mut self, key: u64) -> Option<T> {
        let chain = self.chain_of(key);
        let (mut previous, mut slot) = (END, *self.chains.get(chain)?);
        while self.entries.get(to_usize(slot))?.key != key.to_ne_bytes() {
            (previous, slot) = (slot, self.entries[to_usize(slot)].next);
        }
        let entry = &mut self.entries[to_usize(slot)];
        let next = std::mem::replace(&mut entry.next, self.free.replace(slot).unwrap_or(END));
        let value = std::mem::take(&mut entry.value);
        *self.entries.get_mut(to_usize(previous)).map_or(&mut self.chains[chain], |entry| &mut entry.next) =
            next;
        Some(value)
    }

    #[inline]
    pub(super) fn key(&self, slot: Slot) -> u64 {
        u64::from_ne_bytes(self.entries[to_usize(slot)].key)
    }

    /// Returns all slots. Unused ones have the default value.
    pub(super) fn slots(&self) -> Range<Slot> {
        0..to_u32(self.entries.len())
    }

    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<Entry<T>>() + self.chains.capacity() * size_of::<Slot>()
    }
}

impl<T> Index<Slot> for Slots<T> {
    type Output = T;

    #[inline]
    fn index(&self, slot: Slot) -> &T {
        &self.entries[to_usize(slot)].value
    }
}

impl<T> IndexMut<Slot> for Slots<T> {
    #[inline]
    fn index_mut(&mut self, slot: Slot) -> &mut T {
        &mut self.entries[to_usize(slot)].value
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn behaves_like_a_map_whose_entries_keep_their_slots(
        steps in proptest::collection::vec((0..60u64, proptest::bool::weighted(0.7)), 0..300),
    ) {
        let (mut slots, mut model) = (Slots::<u32>::default(), std::collections::BTreeMap::new());
        for (number, is_added) in steps {
            let key = number.pow(7);
            if is_added {
                *slots.get_or_default(key) += 1;
                model.entry(key).or_insert_with(|| (slots.find(key).unwrap(), 0)).1 += 1;
            } else {
                assert_eq!(slots.remove(key), model.remove(&key).map(|(_, count)| count));
            }
            let used = slots.slots().filter(|slot| slots[*slot] > 0);
            let mut all: Vec<_> = used.map(|slot| (slots.key(slot), (slot, slots[slot]))).collect();
            assert!(all.iter().all(|(key, (slot, _))| slots.find(*key) == Some(*slot)));
            all.sort_unstable();
            assert_eq!(all, Vec::from_iter(model.clone()));
        }
        assert!(slots.entries.len() <= 60);
    }
}
