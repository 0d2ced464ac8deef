//! A hash map that several tasks can change at the same time.

use std::hash::Hash;
use std::ops::Deref;

use dashmap::DashMap;
use warren_broker::maps::HashState;

/// A `DashMap` whose order depends only on the seed of [`HashState`] and on the machine's cores, so that a simulation
/// can be repeated.
#[derive(Debug)]
pub struct ConcurrentMap<K: Eq + Hash, V>(DashMap<K, V, HashState>);

impl<K: Eq + Hash, V> Default for ConcurrentMap<K, V> {
    fn default() -> Self {
        let shards = (warren_platform::thread::cores() * 4).next_power_of_two();
        Self(DashMap::with_hasher_and_shard_amount(HashState::default(), shards))
    }
}

impl<K: Eq + Hash, V> Deref for ConcurrentMap<K, V> {
    type Target = DashMap<K, V, HashState>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'m, K: Eq + Hash, V> IntoIterator for &'m ConcurrentMap<K, V> {
    type Item = <Self::IntoIter as Iterator>::Item;
    type IntoIter = dashmap::iter::Iter<'m, K, V, HashState>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}
