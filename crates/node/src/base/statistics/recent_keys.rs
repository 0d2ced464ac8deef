//! The routing keys of the last publishes to an exchange that matched no queue.

use serde::{Deserialize, Serialize};

/// Enough to recognise a misspelled key or a missing binding, and at most 1,275 bytes for each exchange.
const KEYS_MAX: usize = 5;

/// A few different routing keys, the latest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentKeys(Vec<String>);

impl RecentKeys {
    /// Returns the keys, the latest first.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|key| keep(key));
    }

    /// Makes a key the latest one.
    pub fn add(&mut self, key: &str) {
        if let Some(at) = self.0.iter().position(|known| known == key) {
            self.0[..=at].rotate_right(1);
        } else {
            self.0.truncate(KEYS_MAX - 1);
            self.0.insert(0, key.to_owned());
        }
    }

    /// Adds keys that count as later than the present ones.
    pub fn add_all(&mut self, later: &Self) {
        later.0.iter().rev().for_each(|key| self.add(key));
    }
}
