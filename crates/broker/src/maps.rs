//! Fast hash maps and sets with a random seed, so that clients cannot construct collisions, and persistent ones.
//!
//! A clone of a persistent collection shares its entries with the original. A change copies only the entry and the way
//! to it, so that the topology can change while others read an earlier version of it.

use std::collections::{HashMap, HashSet};

/// Tests use a fixed seed, so that a simulation depends only on its own seed.
#[cfg(any(test, feature = "small-limits"))]
pub type HashState = foldhash::fast::FixedState;
#[cfg(not(any(test, feature = "small-limits")))]
pub type HashState = foldhash::fast::RandomState;

pub type Map<K, V> = HashMap<K, V, HashState>;
pub type Set<T> = HashSet<T, HashState>;

pub(crate) type PersistentMap<K, V> = rpds::HashTrieMap<K, V, archery::ArcTK, HashState>;
pub(crate) type PersistentSortedMap<K, V> = rpds::RedBlackTreeMapSync<K, V>;
pub(crate) type PersistentSortedSet<T> = rpds::RedBlackTreeSetSync<T>;
