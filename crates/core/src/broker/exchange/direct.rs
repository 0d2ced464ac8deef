//! Direct exchanges (AMQP 0-9-1, section 3.1.3.1): the routing key must equal the binding key.

use super::{BindingRef, HopSet};
use crate::broker::maps::Map;

/// The bindings of a direct exchange, by key.
#[derive(Debug, Default)]
pub(crate) struct Direct {
    by_key: Map<Box<str>, HopSet>,
}

impl Direct {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>) {
        match self.by_key.get_mut(binding.key) {
            Some(hop_set) => hop_set.add(binding.hop),
            None => self.by_key.entry(binding.key.into()).or_default().add(binding.hop),
        }
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        let Some(hop_set) = self.by_key.get_mut(binding.key) else { return };
        hop_set.remove(binding.hop);
        if hop_set.is_empty() {
            self.by_key.remove(binding.key);
            // Removed bindings no longer count against the memory of the vhost.
            if self.by_key.capacity() > 4 * self.by_key.len() + 16 {
                self.by_key.shrink_to_fit();
            }
        }
    }

    pub(crate) fn matching(&self, key: &str) -> Option<&HopSet> {
        self.by_key.get(key)
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.by_key.values()
    }
}
