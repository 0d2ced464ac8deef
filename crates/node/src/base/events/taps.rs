//! Taps: copies of the messages that reach an exchange, for `warren tail`.
//!
//! A temporary queue with a binding would change what it watches. Unroutable messages would count as routed, an
//! alternate exchange would get none, and a hash exchange would give the watcher its share. So each node keeps a small
//! buffer instead, which the watcher empties several times per second. Messages that do not fit are only counted, and
//! publishers never wait. While a vhost has a tap, its publishers bypass their caches.

use std::cell::LazyCell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use warren_broker::batch::Message;
use warren_broker::exchange::TopicPattern;
use warren_broker::rights::private_to;
use warren_broker::topology::RouteQuery;
use warren_platform::sync::lock;
use warren_protocol::properties::Properties;

use super::Events;
use crate::base::routing::route_query;

/// Maximum number of taps on a node, and of those for one user. The first tap of a vhost may exceed the total, so that
/// one tenant cannot take all.
const TAPS_MAX: usize = 64;
const TAPS_PER_USER_MAX: usize = 8;
/// A buffer is full with this number of messages, or with this size of their headers and bodies.
const MESSAGES_MAX: usize = 200;
const BUFFER_BYTES_MAX: usize = 128 * 1024;
/// Longer bodies are cut.
const BODY_BYTES_MAX: usize = 4096;
/// A tap ends when it has not been emptied for this time.
const IDLE_MS_MAX: u64 = 5000;

/// Identifies a tap, and says what it copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TapSpec {
    pub user: String,
    /// Chosen by the watcher, so that several of them get the same messages.
    pub id: String,
    pub vhost: String,
    pub exchange: String,
    /// Selects routing keys, like the binding key of a topic exchange.
    pub pattern: String,
}

/// The messages since a tap was last emptied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tapped {
    pub messages: Vec<TappedMessage>,
    /// The number of messages that did not fit.
    pub skipped: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TappedMessage {
    /// Unix milliseconds.
    pub at_ms: u64,
    /// The exchange that the message was published or dead-lettered to.
    pub exchange: String,
    pub routing_key: String,
    pub is_routed: bool,
    /// The encoded content header.
    pub header: Vec<u8>,
    /// The beginning of the body, and the size of all of it.
    pub body: Vec<u8>,
    pub body_bytes: u64,
}

#[derive(Debug)]
struct Tap {
    spec: TapSpec,
    pattern: Arc<TopicPattern>,
    buffer: Tapped,
    buffer_bytes: usize,
    /// By the steady clock.
    emptied_ms: u64,
}

#[derive(Debug, Default)]
pub struct Taps {
    all: Mutex<Vec<Tap>>,
    has_any: AtomicBool,
    version: AtomicU64,
}

impl Taps {
    /// Returns a number that changes with the set of taps, so that callers can cache `watches`.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn watches(&self, vhost: &str) -> bool {
        self.has_any.load(Ordering::Acquire) && lock(&self.all).iter().any(|tap| tap.spec.vhost == vhost)
    }

    /// Empties a tap, or starts it. Returns `None` if there are too many.
    pub fn take(&self, spec: TapSpec, steady_ms: u64) -> Option<Tapped> {
        let mut all = lock(&self.all);
        self.end_idle(&mut all, steady_ms);
        if let Some(tap) = all.iter_mut().find(|tap| tap.spec == spec) {
            (tap.emptied_ms, tap.buffer_bytes) = (steady_ms, 0);
            return Some(std::mem::take(&mut tap.buffer));
        }
        if all.len() >= TAPS_MAX && all.iter().any(|tap| tap.spec.vhost == spec.vhost)
            || all.iter().filter(|tap| tap.spec.user == spec.user).count() >= TAPS_PER_USER_MAX
        {
            return None;
        }
        let pattern = Arc::new(TopicPattern::new(&spec.pattern));
        all.push(Tap { spec, pattern, buffer: Tapped::default(), buffer_bytes: 0, emptied_ms: steady_ms });
        self.publish_change(&all);
        Some(Tapped::default())
    }

    fn end_idle(&self, all: &mut Vec<Tap>, steady_ms: u64) {
        let before = all.len();
        all.retain(|tap| steady_ms <= tap.emptied_ms + IDLE_MS_MAX);
        if all.len() < before {
            self.publish_change(all);
        }
    }

    fn publish_change(&self, all: &[Tap]) {
        self.has_any.store(!all.is_empty(), Ordering::Release);
        self.version.fetch_add(1, Ordering::AcqRel);
    }
}

impl Events {
    /// Copies a message for the taps of the exchanges that it passes.
    ///
    /// Private messages are left out here, and not only when a tap is emptied: their queue may be gone by then, and nothing
    /// would show that it was exclusive.
    #[cold]
    pub(crate) fn offer_to_taps(&self, vhost: &str, message: &Message<'_>, is_routed: bool) {
        let (exchange, key) =
            (String::from_utf8_lossy(message.exchange), String::from_utf8_lossy(message.routing_key));
        let topology = self.current_topology.snapshot();
        // Without a queue for its key, a message that was routed has taken the keys of `CC` or `BCC` to unknown queues.
        if private_to(&topology, vhost, message.exchange, message.routing_key).is_some()
            || exchange.is_empty() && is_routed && topology.queue(vhost, &key).is_none()
        {
            return self.taps.end_idle(&mut lock(&self.taps.all), self.clock.steady_ms());
        }
        // Matching and routing can take long, so they happen outside the lock, which publishers of all vhosts need.
        let watching = |tap: &Tap| {
            (tap.spec.vhost == vhost).then(|| (tap.spec.exchange.clone(), Arc::clone(&tap.pattern)))
        };
        let mut matched: Vec<_> = lock(&self.taps.all).iter().filter_map(watching).collect();
        let passed = LazyCell::new(|| {
            let (keys, properties) = ([&*key], Properties::parse(message.header).unwrap_or_default());
            let query = route_query(&self.config, vhost, &exchange, &keys);
            topology.passed_exchanges(&RouteQuery { properties: Some(&properties), ..query })
        });
        matched.retain(|(watched, pattern)| {
            pattern.matches(&key) && (*watched == exchange || passed.contains(&&**watched))
        });
        let mut all = lock(&self.taps.all);
        self.taps.end_idle(&mut all, self.clock.steady_ms());
        for tap in
            all.iter_mut().filter(|tap| matched.iter().any(|(_, pattern)| Arc::ptr_eq(pattern, &tap.pattern)))
        {
            if tap.buffer.messages.len() >= MESSAGES_MAX || tap.buffer_bytes >= BUFFER_BYTES_MAX {
                tap.buffer.skipped += 1;
                continue;
            }
            let body = message.body.get(..BODY_BYTES_MAX).unwrap_or(message.body);
            tap.buffer_bytes += message.header.len() + body.len();
            tap.buffer.messages.push(TappedMessage {
                at_ms: self.clock.now_unix_ms(),
                exchange: exchange.to_string(),
                routing_key: key.to_string(),
                is_routed,
                header: message.header.to_vec(),
                body: body.to_vec(),
                body_bytes: message.body.len() as u64,
            });
        }
    }
}
