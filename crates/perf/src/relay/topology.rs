//! The relay's queues, exchanges and consumers. Connections cache the results, so lookups are rare.

use std::collections::HashMap;
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::relay::lock;

/// The declared objects. Each change increments the version, which invalidates cached routes.
#[derive(Default)]
pub(super) struct Topology {
    state: Mutex<TopologyState>,
    version: AtomicU64,
}

#[derive(Default)]
struct TopologyState {
    /// Type by name.
    exchanges: HashMap<String, String>,
    bindings: Vec<Binding>,
    queues: HashMap<String, Vec<Arc<ConsumerEndpoint>>>,
}

struct Binding {
    exchange: String,
    key: String,
    queue: String,
}

/// A consumer as the target of deliveries.
pub(super) struct ConsumerEndpoint {
    pub(super) connection: u64,
    pub(super) socket: Arc<Mutex<TcpStream>>,
    pub(super) channel: u16,
    pub(super) name: String,
    pub(super) next_tag: AtomicU64,
}

impl Topology {
    pub(super) fn version(&self) -> u64 {
        self.version.load(Relaxed)
    }

    pub(super) fn declare_exchange(&self, name: String, kind: String) {
        self.change().exchanges.insert(name, kind);
    }

    pub(super) fn delete_exchange(&self, name: &str) {
        let mut state = self.change();
        state.exchanges.remove(name);
        state.bindings.retain(|binding| binding.exchange != name);
    }

    pub(super) fn declare_queue(&self, name: String) {
        self.change().queues.entry(name).or_default();
    }

    pub(super) fn delete_queue(&self, name: &str) {
        let mut state = self.change();
        state.queues.remove(name);
        state.bindings.retain(|binding| binding.queue != name);
    }

    pub(super) fn bind(&self, queue: String, exchange: String, key: String) {
        self.change().bindings.push(Binding { exchange, key, queue });
    }

    pub(super) fn consume(&self, queue: String, endpoint: ConsumerEndpoint) {
        self.change().queues.entry(queue).or_default().push(Arc::new(endpoint));
    }

    /// Removes the consumers of a closed connection.
    pub(super) fn remove_connection(&self, connection: u64) {
        let has_consumers = |state: &TopologyState| {
            state.queues.values().flatten().any(|consumer| consumer.connection == connection)
        };
        if has_consumers(&lock(&self.state)) {
            for endpoints in self.change().queues.values_mut() {
                endpoints.retain(|endpoint| endpoint.connection != connection);
            }
        }
    }

    /// Returns the consumers of each queue that a message is routed to.
    pub(super) fn route(&self, exchange: &str, key: &str) -> Vec<Vec<Arc<ConsumerEndpoint>>> {
        let state = lock(&self.state);
        state
            .targets(exchange, key)
            .into_iter()
            .filter_map(|queue| state.queues.get(queue).cloned())
            .collect()
    }

    /// Locks the state for a change. A connection that sees the new version waits for the lock before it routes.
    fn change(&self) -> MutexGuard<'_, TopologyState> {
        let state = lock(&self.state);
        self.version.fetch_add(1, Relaxed);
        state
    }
}

impl TopologyState {
    fn targets<'s>(&'s self, exchange: &str, key: &'s str) -> Vec<&'s str> {
        if exchange.is_empty() {
            return vec![key];
        }
        let kind = self.exchanges.get(exchange).map_or("direct", String::as_str);
        let matches = |binding: &&Binding| {
            binding.exchange == exchange
                && match kind {
                    "fanout" => true,
                    "topic" => topic_matches(&binding.key, key),
                    _ => binding.key == key,
                }
        };
        let mut queues: Vec<_> =
            self.bindings.iter().filter(matches).map(|binding| binding.queue.as_str()).collect();
        queues.sort_unstable();
        queues.dedup();
        queues
    }
}

/// Matches a topic: `*` is one word, `#` any number of words.
fn topic_matches(pattern: &str, key: &str) -> bool {
    fn words_match(pattern: &[&str], key: &[&str]) -> bool {
        match (pattern.split_first(), key.split_first()) {
            (None, None) => true,
            (Some((&"#", rest)), _) => (0..=key.len()).any(|skip| words_match(rest, &key[skip..])),
            (Some((word, rest)), Some((first, others))) => {
                (*word == "*" || word == first) && words_match(rest, others)
            }
            _ => false,
        }
    }
    words_match(&pattern.split('.').collect::<Vec<_>>(), &key.split('.').collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_match_word_by_word() {
        for (pattern, key, expected) in [
            ("*.g1.#", "k0.g1.used", true),
            ("*.g1.#", "k0.g1", true),
            ("*.g1.#", "k0.g2.used", false),
            ("*.g1.unused.b0", "k0.g1.used", false),
            ("#", "", true),
        ] {
            assert_eq!(topic_matches(pattern, key), expected, "{pattern} {key}");
        }
    }
}
