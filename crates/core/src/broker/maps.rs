//! Fast hash maps and sets with a random seed, so that clients cannot construct collisions.

use std::collections::{HashMap, HashSet};

/// Tests use a fixed seed, so that a simulation depends only on its own seed.
#[cfg(any(test, feature = "small-limits"))]
pub type HashState = foldhash::fast::FixedState;
#[cfg(not(any(test, feature = "small-limits")))]
pub type HashState = foldhash::fast::RandomState;

pub type Map<K, V> = HashMap<K, V, HashState>;
pub type Set<T> = HashSet<T, HashState>;
