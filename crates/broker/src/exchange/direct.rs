//! Direct exchanges (AMQP 0-9-1, section 3.1.3.1): the routing key must equal the binding key.

use super::{BindingRef, HopSet};
use crate::maps::PersistentMap;

/// The bindings of a direct exchange, by key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Direct {
    by_key: PersistentMap<Box<str>, HopSet>,
}

impl Direct {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>) {
        let mut hop_set = self.by_key.get(binding.key).cloned().unwrap_or_default();
        hop_set.add(binding.hop);
        self.by_key.insert_mut(binding.key.into(), hop_set);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        let Some(hop_set) = self.by_key.get_mut(binding.key) else { return };
        hop_set.remove(binding.hop);
        if hop_set.is_empty() {
            self.by_key.remove_mut(binding.key);
        }
    }

    pub(crate) fn matching(&self, key: &str) -> Option<&HopSet> {
        self.by_key.get(key)
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.by_key.values()
    }
}
