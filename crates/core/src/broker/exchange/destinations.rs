//! Destinations of exchanges that choose one of them for each message.

use super::hash::{SplitMix64, hash, mix, pick_index};
use super::{BindingRef, Hop, HopSet};

/// Unique destinations, sorted by name. The order depends neither on the order of declarations nor on IDs,
/// which can change with a restart.
#[derive(Debug, Default)]
pub(crate) struct Destinations {
    entries: Vec<WeightedDestination>,
}

#[derive(Debug)]
pub(super) struct WeightedDestination {
    name: Box<str>,
    hop: Hop,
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
        self.entries.iter()
    }

    pub(super) fn add(&mut self, binding: BindingRef<'_>, name: &str, weight: u32) {
        let is_queue = matches!(binding.hop, Hop::Queue(_));
        let compare = |entry: &WeightedDestination| {
            (&*entry.name, matches!(entry.hop, Hop::Queue(_))).cmp(&(name, is_queue))
        };
        let index = self.entries.binary_search_by(compare).unwrap_or_else(|index| {
            let seed = mix(hash(name.as_bytes()).wrapping_add(u64::from(is_queue)));
            let hops = HopSet::default();
            self.entries.insert(
                index,
                WeightedDestination { name: name.into(), hop: binding.hop, seed, weight: 0, hops },
            );
            index
        });
        let entry = &mut self.entries[index];
        entry.weight += u64::from(weight);
        entry.hops.add(binding.hop);
    }

    pub(super) fn remove(&mut self, binding: BindingRef<'_>, weight: u32) {
        let Some(index) = self.entries.iter().position(|entry| entry.hop == binding.hop) else { return };
        let entry = &mut self.entries[index];
        entry.weight = entry.weight.saturating_sub(u64::from(weight));
        entry.hops.remove(binding.hop);
        if entry.hops.is_empty() {
            self.entries.remove(index);
            if self.entries.capacity() > 4 * self.entries.len() + 16 {
                self.entries.shrink_to_fit();
            }
        }
    }
}
