//! Cache of the routes that a channel has used; valid for one version of the topology.

use std::sync::Arc;

use crate::ids::TargetQueue;
use crate::maps::Map;

const ROUTES_MAX: usize = 4096;
/// Memory limit for keys and routes. Without it, ever-changing keys with a thousand queues each would use far
/// more.
const BYTES_MAX: usize = 1024 * 1024;

/// The queues for one exchange and routing key.
pub type Route = Arc<[TargetQueue]>;

/// Index of a route in the cache; valid until the next lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteIndex(usize);

/// Routes by exchange and routing key.
#[derive(Debug, Default)]
pub struct RouteCache {
    version: u64,
    index_by_key: Map<Vec<u8>, RouteIndex>,
    routes: Vec<Route>,
    /// Size of keys and routes. A shared route counts once.
    bytes: usize,
    /// Consecutive messages often have the same key.
    last_found: Option<RouteIndex>,
    last_key: Vec<u8>,
    key: Vec<u8>,
}

impl RouteCache {
    /// Looks up a route. Clears the cache if the topology has changed.
    pub fn find(&mut self, version: u64, exchange: &[u8], routing_key: &[u8]) -> Option<RouteIndex> {
        if self.version != version {
            self.version = version;
            self.clear();
        }
        if self.last_found.is_some() && is_key_of(&self.last_key, exchange, routing_key) {
            return self.last_found;
        }
        self.set_key(exchange, routing_key);
        let index = *self.index_by_key.get(&self.key)?;
        std::mem::swap(&mut self.last_key, &mut self.key);
        self.last_found = Some(index);
        self.last_found
    }

    /// Returns the route that [`Self::find`] or [`Self::insert`] has just located.
    #[must_use]
    pub fn get(&self, index: RouteIndex) -> Option<&Route> {
        self.routes.get(index.0)
    }

    /// Returns the topology version for which the routes are valid.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Stores the route that the last [`Self::find`] did not find.
    pub fn insert(&mut self, route: Route) -> RouteIndex {
        if self.routes.len() >= ROUTES_MAX || self.bytes >= BYTES_MAX {
            self.clear();
        }
        // Exchanges that ignore the routing key give the same route for all keys.
        let last_route = self.routes.last().filter(|last| **last == route).cloned();
        self.bytes += self.key.len() + if last_route.is_some() { 0 } else { size_of_val(&*route) };
        let route = last_route.unwrap_or(route);
        let index = RouteIndex(self.routes.len());
        self.routes.push(route);
        self.index_by_key.insert(self.key.clone(), index);
        index
    }

    fn clear(&mut self) {
        self.index_by_key.clear();
        self.routes.clear();
        self.bytes = 0;
        self.last_found = None;
    }

    fn set_key(&mut self, exchange: &[u8], routing_key: &[u8]) {
        self.key.clear();
        self.key.push(length(exchange));
        self.key.extend_from_slice(exchange);
        self.key.extend_from_slice(routing_key);
    }
}

/// Whether `key` is the cache key for this exchange and routing key.
fn is_key_of(key: &[u8], exchange: &[u8], routing_key: &[u8]) -> bool {
    let Some((&first, names)) = key.split_first() else { return false };
    first == length(exchange) && names.strip_prefix(exchange) == Some(routing_key)
}

fn length(name: &[u8]) -> u8 {
    u8::try_from(name.len()).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::QueueId;

    fn route(number: u64) -> Route {
        Arc::from([TargetQueue {
            shard: 0,
            id: QueueId(number),
            durable: false,
            drops_duplicates: false,
            is_best_effort: false,
        }])
    }

    #[test]
    fn routes_are_cached_until_the_topology_changes() {
        let mut cache = RouteCache::default();
        let names: [(&[u8], &[u8]); 4] = [(b"ab", b"c"), (b"a", b"bc"), (b"", b"abc"), (b"abc", b"")];
        for (number, (exchange, key)) in (0..).zip(names) {
            assert_eq!(cache.find(7, exchange, key), None);
            cache.insert(route(number));
        }
        for (number, (exchange, key)) in (0..).zip(names).chain((0..).zip(names)) {
            for _ in 0..2 {
                let index = cache.find(7, exchange, key).unwrap();
                assert_eq!(cache.get(index), Some(&route(number)));
            }
        }
        assert_eq!(cache.find(8, b"abc", b""), None);
        assert_eq!(cache.version(), 8);
    }

    #[test]
    fn a_full_cache_is_cleared() {
        let mut cache = RouteCache::default();
        for number in 0..=ROUTES_MAX as u64 {
            assert_eq!(cache.find(1, b"", &number.to_le_bytes()), None);
            cache.insert(route(number));
        }
        assert_eq!(cache.find(1, b"", &0_u64.to_le_bytes()), None);
        let index = cache.find(1, b"", &(ROUTES_MAX as u64).to_le_bytes()).unwrap();
        assert_eq!(cache.get(index), Some(&route(ROUTES_MAX as u64)));
    }

    #[test]
    fn keys_with_equal_routes_share_them() {
        let mut cache = RouteCache::default();
        let indices = [b"a", b"b"].map(|key| {
            cache.find(1, b"", key);
            cache.insert(route(1))
        });
        let [one, other] = indices.map(|index| cache.get(index).unwrap());
        assert!(Arc::ptr_eq(one, other));
    }

    #[test]
    fn the_cache_limits_its_memory() {
        let mut cache = RouteCache::default();
        let long = |number| -> Route { (0..1000).flat_map(|_| route(number).to_vec()).collect() };
        for number in 0..1000_u64 {
            assert_eq!(cache.find(1, b"", &number.to_le_bytes()), None);
            cache.insert(long(number));
            let size: usize = cache.routes.iter().map(|route| size_of_val(&**route)).sum();
            assert!(size < BYTES_MAX + size_of_val(&*long(0)), "{size} bytes after {number} routes");
        }
        assert!(cache.find(1, b"", &999_u64.to_le_bytes()).is_some());
    }
}
