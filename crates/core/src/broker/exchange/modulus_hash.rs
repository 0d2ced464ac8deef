//! Exchanges of type `x-modulus-hash`: choose a destination by the hash of the routing key modulo their
//! number, and ignore binding keys. Compatible with
//! <https://github.com/rabbitmq/rabbitmq-server/tree/main/deps/rabbitmq_sharding>.

use super::destinations::Destinations;
use super::hash::hash;
use super::{BindingRef, HopSet};

#[derive(Debug, Default)]
pub(crate) struct ModulusHash {
    destinations: Destinations,
}

impl ModulusHash {
    pub(crate) fn add(&mut self, binding: BindingRef<'_>, name: &str) {
        self.destinations.add(binding, name, 1);
    }

    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        self.destinations.remove(binding, 1);
    }

    /// Returns the destination of a message. Only its own routing key counts, not those in `CC` and `BCC`.
    pub(crate) fn matching(&self, keys: &[&str]) -> Option<&HopSet> {
        let count = u64::try_from(self.destinations.len()).ok()?;
        let index = hash(keys.first()?.as_bytes()).checked_rem(count)?;
        self.destinations.get(usize::try_from(index).ok()?).map(|destination| &destination.hops)
    }

    pub(crate) fn hop_sets(&self) -> impl Iterator<Item = &HopSet> {
        self.destinations.iter().map(|destination| &destination.hops)
    }
}
