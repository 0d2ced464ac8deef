//! The most recent keys with their values: outcomes of transactions, and committed messages.
//!
//! Entries leave in the order of their arrival. Each links to the previous one in its bucket, so a removal changes no
//! other entry: links to removed entries end their chain.

use std::collections::VecDeque;
use std::fmt::{self, Debug};
use std::hash::{BuildHasher, Hash};
use std::hint::black_box;

use serde::{Deserialize, Serialize};

use super::segment::{to_u32, to_usize};
use crate::broker::maps::HashState;

const REMEMBERED_S: u32 = 24 * 3600;
/// Few buckets have more entries.
const PREFETCHED_LINKS: usize = 3;

#[derive(Default, Serialize, Deserialize)]
#[serde(from = "VecDeque<RecentEntry<K, V>>")]
pub(super) struct Recent<K: Eq + Hash, V> {
    /// Oldest first.
    entries: VecDeque<RecentEntry<K, V>>,
    /// Number of the oldest entry. Numbers wrap around.
    #[serde(skip)]
    first: u32,
    /// Number of the newest entry in each bucket. The length is a power of two, and is the capacity of `entries`.
    #[serde(skip)]
    buckets: Vec<u32>,
    #[serde(skip)]
    hasher: HashState,
}

#[derive(Serialize, Deserialize)]
struct RecentEntry<K, V> {
    key: K,
    value: V,
    /// Unix seconds.
    at_s: u32,
    #[serde(skip)]
    previous: u32,
}

impl<K: Debug + Eq + Hash, V: Debug> Debug for Recent<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.entries.iter().map(|entry| (&entry.key, &entry.value, entry.at_s)))
            .finish()
    }
}

impl<K: Eq + Hash, V> From<VecDeque<RecentEntry<K, V>>> for Recent<K, V> {
    fn from(entries: VecDeque<RecentEntry<K, V>>) -> Self {
        let mut recent = Self { entries, first: 0, buckets: Vec::new(), hasher: HashState::default() };
        recent.resize();
        recent
    }
}

impl<K: Eq + Hash, V> Recent<K, V> {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        let (mut number, mut end) = (*self.buckets.get(self.bucket(key))?, self.entries.len());
        loop {
            // After the numbers have wrapped around, an old link may lead to a newer entry.
            end = Some(to_usize(number.wrapping_sub(self.first))).filter(|at| *at < end)?;
            let entry = &self.entries[end];
            if entry.key == *key {
                return Some(&entry.value);
            }
            number = entry.previous;
        }
    }

    /// Loads the entries for these keys into the processor's cache. The reads overlap, whereas [`Self::get`] waits for
    /// one after the other.
    pub(super) fn prefetch(&self, keys: impl Iterator<Item = K>) {
        let buckets: Vec<_> = keys.map(|key| self.bucket(&key)).collect();
        let mut numbers: Vec<_> =
            buckets.into_iter().filter_map(|at| self.buckets.get(at).copied()).collect();
        for _ in 0..PREFETCHED_LINKS {
            numbers.retain_mut(|number| {
                let entry = self.entries.get(to_usize(number.wrapping_sub(self.first)));
                entry.inspect(|entry| *number = entry.previous).is_some()
            });
        }
        black_box(numbers);
    }

    pub(super) fn has_old(&self, now_ms: u64) -> bool {
        self.entries
            .front()
            .is_some_and(|oldest| to_seconds(now_ms).saturating_sub(oldest.at_s) > REMEMBERED_S)
    }

    /// Keeps fewer than `count_max` entries.
    pub(super) fn forget_old(&mut self, now_ms: u64, count_max: usize) {
        while !self.entries.is_empty() && (self.entries.len() >= count_max || self.has_old(now_ms)) {
            self.entries.pop_front();
            self.first = self.first.wrapping_add(1);
        }
    }

    pub(super) fn insert(&mut self, key: K, value: V, now_ms: u64, count_max: usize) {
        self.forget_old(now_ms, count_max);
        if self.entries.len() == self.buckets.len() {
            self.resize();
        }
        self.entries.push_back(RecentEntry { key, value, at_s: to_seconds(now_ms), previous: 0 });
        self.link(self.entries.len() - 1);
    }

    /// Makes room for at least one more entry.
    fn resize(&mut self) {
        let capacity = (self.entries.len() + 1).next_power_of_two();
        self.entries.shrink_to(capacity);
        self.entries.reserve_exact(capacity - self.entries.len());
        self.buckets = vec![self.first.wrapping_sub(1); capacity];
        (0..self.entries.len()).for_each(|at| self.link(at));
    }

    fn link(&mut self, at: usize) {
        let (bucket, number) = (self.bucket(&self.entries[at].key), self.first.wrapping_add(to_u32(at)));
        self.entries[at].previous = std::mem::replace(&mut self.buckets[bucket], number);
    }

    #[expect(clippy::cast_possible_truncation, reason = "only the lowest bits are used")]
    fn bucket(&self, key: &K) -> usize {
        self.hasher.hash_one(key) as usize & self.buckets.len().wrapping_sub(1)
    }
}

fn to_seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::codec;
    use crate::broker::queue::tables::OUTCOMES_MAX;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn behaves_like_a_list(
            steps in prop::collection::vec((0..60u8, 0..3u64, prop::bool::weighted(0.03)), 1..150),
            first in u32::MAX - 100..=u32::MAX,
        ) {
            let (mut recent, mut model, mut hours) = (Recent { first, ..Recent::default() }, Vec::new(), 0);
            for (value, (key, later, restarts)) in steps.into_iter().enumerate() {
                hours += later;
                recent.insert(key, value, hours * 3_600_000, 24);
                model.insert(0, (key, value, hours));
                model.truncate(24);
                model.retain(|(.., at)| hours - at <= 24);
                if restarts {
                    recent = codec::decode(1, &codec::encode(1, &recent)).unwrap();
                }
                for key in 0..60 {
                    prop_assert_eq!(recent.get(&key), model.iter().find(|entry| entry.0 == key).map(|entry| &entry.1));
                }
            }
        }
    }

    #[test]
    fn a_million_outcomes_need_24_mib() {
        let key = |number: usize| *(number as u128).to_le_bytes().first_chunk::<11>().unwrap();
        let mut recent = Recent::default();
        (0..OUTCOMES_MAX + 60_000).for_each(|number| recent.insert(key(number), 0u8, 0, OUTCOMES_MAX));
        assert_eq!([59_999, 60_000].map(|number| recent.get(&key(number))), [None, Some(&0)]);
        let bytes =
            recent.entries.capacity() * size_of_val(&recent.entries[0]) + recent.buckets.capacity() * 4;
        assert!(bytes <= 24 << 20, "{bytes}");
    }
}
