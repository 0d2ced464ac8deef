//! Exchange types: each finds the bindings that match a message.
//!
//! - `direct`, `topic`, `headers`: any number of destinations per message
//! - `consistent_hash`, `destinations`, `hash`: one destination per message
//! - `hop_limit`: the messages that may cross a federation link
//! - `hop_set`: the destinations for one key, pattern or condition
//! - `steps`: limits the work for one message or search

mod consistent_hash;
mod destinations;
mod direct;
pub(super) mod hash;
mod headers;
pub(super) mod hop_limit;
mod hop_set;
mod steps;
mod topic;

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use serde::{Deserialize, Serialize};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::properties::Properties;

use crate::arguments::QueueType;
use crate::ids::TargetQueue;
use consistent_hash::ConsistentHash;
pub(crate) use consistent_hash::validate as validate_consistent_hash;
use destinations::Destinations;
use direct::Direct;
use hash::{SplitMix64, hash};
use headers::Headers;
use hop_limit::HopLimit;
pub(crate) use hop_set::HopSet;
pub use steps::Steps;
use topic::Topic;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ExchangeKind {
    /// Bindings whose key equals the routing key.
    Direct,
    /// All bindings.
    Fanout,
    /// Bindings whose pattern matches the words of the routing key.
    Topic,
    /// Bindings whose arguments match the message headers.
    Headers,
    /// One binding by a hash. Changed bindings reroute few messages.
    ConsistentHash,
    /// One binding by the hash of the routing key modulo the number of destinations.
    ModulusHash,
    /// One random binding.
    Random,
    /// One random binding to a queue on this node.
    LocalRandom,
    /// All bindings, without messages that must not cross a federation link.
    FederationUpstream,
}

impl ExchangeKind {
    /// Returns the type with this name in `exchange.declare`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "direct" => Some(Self::Direct),
            "fanout" => Some(Self::Fanout),
            "topic" => Some(Self::Topic),
            "headers" => Some(Self::Headers),
            "x-consistent-hash" => Some(Self::ConsistentHash),
            "x-modulus-hash" => Some(Self::ModulusHash),
            "x-random" => Some(Self::Random),
            "x-local-random" => Some(Self::LocalRandom),
            "x-federation-upstream" => Some(Self::FederationUpstream),
            _ => None,
        }
    }

    /// Returns the name in `exchange.declare`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::Random => "x-random",
            Self::LocalRandom => "x-local-random",
            Self::FederationUpstream => "x-federation-upstream",
        }
    }

    /// Checks a binding from an exchange of this type. `queue` is `None` if the destination is an exchange.
    pub(crate) fn check_binding(
        self,
        key: &str,
        arguments: &FieldTable,
        queue: Option<QueueType>,
    ) -> Result<(), AmqpError> {
        match self {
            Self::Headers => headers::validate(arguments),
            Self::ConsistentHash => consistent_hash::validate_binding(key),
            Self::LocalRandom => check_local_binding(key, queue),
            Self::Direct
            | Self::Fanout
            | Self::Topic
            | Self::ModulusHash
            | Self::Random
            | Self::FederationUpstream => Ok(()),
        }
    }
}

fn check_local_binding(key: &str, queue: Option<QueueType>) -> Result<(), AmqpError> {
    let text = match queue {
        _ if !key.is_empty() => format!("Non empty binding '{key}' key not permitted"),
        None => "Destination not found".to_owned(),
        Some(QueueType::Classic) => return Ok(()),
        Some(other) => format!("Queue type rabbit_{}_queue not valid for this exchange type", other.name()),
    };
    Err(precondition_failed(text))
}

/// Number of an exchange in its vhost, on this node and until it restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ExchangeSlot(pub(crate) u64);

/// The destination of a binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Hop {
    Queue(TargetQueue),
    Exchange(ExchangeSlot),
}

/// The parts of a binding that affect routing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BindingRef<'a> {
    pub(crate) key: &'a str,
    /// Encoded argument table, sorted by field name.
    pub(crate) arguments: &'a [u8],
    pub(crate) hop: Hop,
}

/// The bindings of one exchange, organised for routing.
#[derive(Clone, Debug)]
pub(crate) enum Matcher {
    Direct(Direct),
    /// Ignores keys and arguments (AMQP 0-9-1, section 3.1.3.2).
    Fanout(HopSet),
    Topic(Topic),
    Headers(Headers),
    ConsistentHash(ConsistentHash),
    ModulusHash(Destinations),
    /// The generator is seeded with the exchange name, so that exchanges choose independently.
    Random(Destinations, SplitMix64),
    FederationUpstream(HopSet, Arc<HopLimit>),
}

impl Matcher {
    /// Creates the matcher for an exchange with this name and these arguments.
    pub(crate) fn new(kind: ExchangeKind, name: &str, arguments: &FieldTable) -> Self {
        match kind {
            ExchangeKind::Direct => Self::Direct(Direct::default()),
            ExchangeKind::Fanout => Self::Fanout(HopSet::default()),
            ExchangeKind::FederationUpstream => {
                Self::FederationUpstream(HopSet::default(), Arc::new(HopLimit::from_arguments(arguments)))
            }
            ExchangeKind::Topic => Self::Topic(Topic::default()),
            ExchangeKind::Headers => Self::Headers(Headers::default()),
            ExchangeKind::ConsistentHash => Self::ConsistentHash(ConsistentHash::new(arguments)),
            ExchangeKind::ModulusHash => Self::ModulusHash(Destinations::default()),
            ExchangeKind::Random | ExchangeKind::LocalRandom => {
                Self::Random(Destinations::default(), SplitMix64::new(hash(name.as_bytes())))
            }
        }
    }

    /// Adds a new binding; `name` is the name of its destination.
    pub(crate) fn add(&mut self, binding: BindingRef<'_>, name: &str) {
        match self {
            Self::Direct(direct) => direct.add(binding),
            Self::Fanout(hops) | Self::FederationUpstream(hops, _) => hops.add(binding.hop),
            Self::Topic(topic) => topic.add(binding),
            Self::Headers(headers) => headers.add(binding),
            Self::ConsistentHash(hash) => hash.add(binding, name),
            Self::ModulusHash(all) | Self::Random(all, _) => all.add(binding, name, 1),
        }
    }

    /// Removes an existing binding; `name` is the name of its destination.
    pub(crate) fn remove(&mut self, binding: BindingRef<'_>, name: &str) {
        match self {
            Self::Direct(direct) => direct.remove(binding),
            Self::Fanout(hops) | Self::FederationUpstream(hops, _) => hops.remove(binding.hop),
            Self::Topic(topic) => topic.remove(binding),
            Self::Headers(headers) => headers.remove(binding),
            Self::ConsistentHash(hash) => hash.remove(binding, name),
            Self::ModulusHash(all) | Self::Random(all, _) => all.remove(binding, name, 1),
        }
    }

    /// Calls `visitor` for every set of hops that matches any of the unique `keys`. Stops early if `steps`
    /// does not allow more.
    pub(crate) fn visit(
        &self,
        keys: &[&str],
        properties: Option<&Properties<'_>>,
        steps: &Steps,
        mut visitor: impl FnMut(&HopSet),
    ) {
        match self {
            Self::Direct(direct) => {
                let allowed_keys = keys.iter().take_while(|_| steps.take(1));
                allowed_keys.filter_map(|key| direct.matching(key)).for_each(visitor);
            }
            Self::Fanout(hops) => visitor(hops),
            Self::FederationUpstream(hops, limit) => {
                if limit.allows(properties.and_then(|properties| properties.headers).unwrap_or_default()) {
                    visitor(hops);
                }
            }
            Self::Topic(topic) => topic.visit(keys, steps, visitor),
            Self::Headers(headers) => {
                let raw = properties.and_then(|properties| properties.headers).unwrap_or_default();
                headers.visit(raw, steps, visitor);
            }
            Self::ConsistentHash(hash) => {
                hash.matching(keys, properties, steps).into_iter().for_each(visitor);
            }
            // Only the message's own routing key counts, not those in `CC` and `BCC`.
            Self::ModulusHash(all) => {
                keys.first().and_then(|key| all.by_modulus(key)).into_iter().for_each(visitor);
            }
            Self::Random(all, numbers) => all.at_random(numbers).into_iter().for_each(visitor),
        }
    }

    /// Returns an upper bound for the steps of [`Self::visit`] with one key, apart from reading the message's headers.
    pub(crate) fn steps_max(&self, bindings: usize) -> usize {
        match self {
            Self::Topic(topic) => topic.steps_max(bindings),
            Self::Headers(headers) => headers.steps_max(),
            Self::ConsistentHash(hash) => hash.steps(),
            Self::Direct(_) => 1,
            Self::Fanout(_) | Self::FederationUpstream(..) | Self::ModulusHash(_) | Self::Random(..) => 0,
        }
    }

    /// Returns the steps that a binding with this key and these arguments would add to [`Self::steps_max`].
    pub(crate) fn steps_of_new(&self, key: &str, arguments: &[u8]) -> usize {
        match self {
            Self::Topic(topic) => topic.steps_of_new(key),
            Self::Headers(headers) => headers.steps_of_new(arguments),
            _ => matches!(self, Self::ConsistentHash(_)).into(),
        }
    }

    /// Whether routing depends on more than the routing key.
    pub(crate) fn uses_more_than_key(&self) -> bool {
        match self {
            Self::Direct(_) | Self::Fanout(_) | Self::Topic(_) | Self::ModulusHash(_) => false,
            Self::Headers(_) | Self::Random(..) | Self::FederationUpstream(..) => true,
            Self::ConsistentHash(hash) => hash.uses_more_than_key(),
        }
    }

    /// Returns all hops without duplicates, sorted. Stops early if `steps` does not allow more.
    pub(crate) fn hops(&self, steps: &Steps) -> Vec<Hop> {
        let sets: Box<dyn Iterator<Item = &HopSet>> = match self {
            Self::Direct(direct) => Box::new(direct.hop_sets()),
            Self::Fanout(all) | Self::FederationUpstream(all, _) => Box::new(std::iter::once(all)),
            Self::Topic(topic) => Box::new(topic.hop_sets()),
            Self::Headers(headers) => Box::new(headers.hop_sets()),
            Self::ConsistentHash(hash) => Box::new(hash.hop_sets()),
            Self::ModulusHash(all) | Self::Random(all, _) => Box::new(all.hop_sets()),
        };
        let mut hops = Vec::new();
        sets.take_while(|set| steps.take(1 + set.len())).for_each(|set| set.for_each(|hop| hops.push(hop)));
        hops.sort_unstable();
        hops.dedup();
        hops
    }
}

/// A binding key of a topic exchange, for matching routing keys without an exchange.
#[derive(Debug)]
pub struct TopicPattern(Matcher);

impl TopicPattern {
    #[must_use]
    pub fn new(pattern: &str) -> Self {
        let mut matcher = Matcher::Topic(Topic::default());
        matcher.add(BindingRef { key: pattern, arguments: &[], hop: Hop::Exchange(ExchangeSlot(0)) }, "");
        Self(matcher)
    }

    #[must_use]
    pub fn matches(&self, key: &str) -> bool {
        let mut matches = false;
        self.0.visit(&[key], None, &Steps::new(0), |hops| matches |= !hops.is_empty());
        matches
    }
}
