//! Destinations of exchanges that choose one of them for each message.

use std::sync::Arc;

use super::hash::{SplitMix64, hash, mix, pick_index};
use super::{BindingRef, Hop, HopSet};

/// Unique destinations, sorted by name. The order depends neither on the order of declarations nor on IDs,
/// which can change with a restart.
#[derive(Clone, Debug, Default)]
pub(crate) struct Destinations {
    entries: Arc<Vec<Arc<WeightedDestination>>>,
}

#[derive(Clone, Debug)]
pub(super) struct WeightedDestination {
    name: Box<str>,
    is_queue: bool,
    /// Hash of its type and name.
    pub(super) seed: u64,
    /// Sum of the weights of its bindings.
    pub(super) weight: u64,
    /// Contains only this hop, with the number of its bindings.
    pub(super) hops: HopSet,
}

impl Destinations {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Chooses for `x-modulus-hash`: by the hash of the routing key modulo the number of destinations. Compatible with
    /// <https://github.com/rabbitmq/rabbitmq-server/tree/main/deps/rabbitmq_sharding>.
    pub(super) fn by_modulus(&self, key: &str) -> Option<&HopSet> {
        let index = hash(key.as_bytes()).checked_rem(u64::try_from(self.len()).ok()?)?;
        Some(&self.entries.get(usize::try_from(index).ok()?)?.hops)
    }

    /// Chooses for `x-random` and `x-local-random`. All queues of a node are local. See
    /// <https://github.com/rabbitmq/rabbitmq-server/tree/main/deps/rabbitmq_random_exchange> and
    /// <https://www.rabbitmq.com/docs/local-random-exchange>.
    pub(super) fn at_random(&self, numbers: &SplitMix64) -> Option<&HopSet> {
        Some(&self.entries.get(pick_index(numbers.next(), self.len())?)?.hops)
    }

    pub(super) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.entries.iter().map(|destination| &destination.hops)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &WeightedDestination> {
        self.entries.iter().map(Arc::as_ref)
    }

    /// Returns the index of a destination, or else the one at which it belongs.
    fn find(&self, hop: Hop, name: &str) -> Result<usize, usize> {
        let is_queue = matches!(hop, Hop::Queue(_));
        self.entries.binary_search_by(|entry| (&*entry.name, entry.is_queue).cmp(&(name, is_queue)))
    }

    pub(super) fn add(&mut self, binding: BindingRef<'_>, name: &str, weight: u32) {
        let found = self.find(binding.hop, name);
        let entries = Arc::make_mut(&mut self.entries);
        let index = found.unwrap_or_else(|index| {
            let is_queue = matches!(binding.hop, Hop::Queue(_));
            let seed = mix(hash(name.as_bytes()).wrapping_add(u64::from(is_queue)));
            let entry =
                WeightedDestination { name: name.into(), is_queue, seed, weight: 0, hops: HopSet::Empty };
            entries.insert(index, Arc::new(entry));
            index
        });
        let entry = Arc::make_mut(&mut entries[index]);
        entry.weight += u64::from(weight);
        entry.hops.add(binding.hop);
    }

    pub(super) fn remove(&mut self, binding: BindingRef<'_>, name: &str, weight: u32) {
        let Ok(index) = self.find(binding.hop, name) else { return };
        let entries = Arc::make_mut(&mut self.entries);
        let entry = Arc::make_mut(&mut entries[index]);
        entry.weight = entry.weight.saturating_sub(u64::from(weight));
        entry.hops.remove(binding.hop);
        if entry.hops.is_empty() {
            entries.remove(index);
            if entries.capacity() > 4 * entries.len() + 16 {
                entries.shrink_to_fit();
            }
        }
    }
}
