//! Exchange types: each finds the bindings that match a message.
//!
//! - `direct`, `fanout`, `topic`, `headers`: any number of destinations per message
//! - `consistent_hash`, `modulus_hash`, `random`: one destination per message
//! - `hop_set`: the destinations for one key, pattern or condition
//! - `destinations`, `hash`: shared by the types that choose one destination
//! - `steps`: limits the work for one message

mod consistent_hash;
mod destinations;
mod direct;
mod fanout;
mod hash;
mod headers;
mod hop_set;
mod modulus_hash;
mod random;
mod steps;
mod topic;

use amq_protocol::types::FieldTable;

use crate::broker::ids::TargetQueue;
use crate::protocol::properties::Properties;

pub(crate) use consistent_hash::{
    validate as validate_consistent_hash, validate_binding as validate_consistent_hash_binding,
};
pub(crate) use headers::validate as validate_headers_binding;
pub(crate) use hop_set::HopSet;
pub(crate) use random::validate_local_binding as validate_local_random_binding;
pub(crate) use steps::Steps;

use consistent_hash::ConsistentHash;
use direct::Direct;
use fanout::Fanout;
use headers::Headers;
use modulus_hash::ModulusHash;
use random::Random;
use serde::{Deserialize, Serialize};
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
    /// All bindings. A new binding receives the latest messages.
    RecentHistory,
    /// All bindings, without messages whose ID was seen before.
    Deduplication,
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
            "x-recent-history" => Some(Self::RecentHistory),
            "x-message-deduplication" => Some(Self::Deduplication),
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
            Self::RecentHistory => "x-recent-history",
            Self::Deduplication => "x-message-deduplication",
        }
    }
}

/// Index of an exchange in its vhost. Reused after the exchange was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ExchangeSlot(pub(crate) u32);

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
#[derive(Debug)]
pub(crate) enum Matcher {
    Direct(Direct),
    Fanout(Fanout),
    Topic(Topic),
    Headers(Headers),
    ConsistentHash(ConsistentHash),
    ModulusHash(ModulusHash),
    Random(Random),
}

impl Matcher {
    /// Creates the matcher for an exchange with this name and these arguments.
    pub(crate) fn new(kind: ExchangeKind, name: &str, arguments: &FieldTable) -> Self {
        match kind {
            ExchangeKind::Direct => Self::Direct(Direct::default()),
            ExchangeKind::Fanout | ExchangeKind::RecentHistory | ExchangeKind::Deduplication => {
                Self::Fanout(Fanout::default())
            }
            ExchangeKind::Topic => Self::Topic(Topic::default()),
            ExchangeKind::Headers => Self::Headers(Headers::default()),
            ExchangeKind::ConsistentHash => Self::ConsistentHash(ConsistentHash::new(arguments)),
            ExchangeKind::ModulusHash => Self::ModulusHash(ModulusHash::default()),
            ExchangeKind::Random | ExchangeKind::LocalRandom => Self::Random(Random::new(name)),
        }
    }

    /// Adds a new binding; `name` is the name of its destination.
    pub(crate) fn add(&mut self, binding: BindingRef<'_>, name: &str) {
        match self {
            Self::Direct(direct) => direct.add(binding),
            Self::Fanout(fanout) => fanout.add(binding),
            Self::Topic(topic) => topic.add(binding),
            Self::Headers(headers) => headers.add(binding),
            Self::ConsistentHash(hash) => hash.add(binding, name),
            Self::ModulusHash(hash) => hash.add(binding, name),
            Self::Random(random) => random.add(binding, name),
        }
    }

    /// Removes an existing binding.
    pub(crate) fn remove(&mut self, binding: BindingRef<'_>) {
        match self {
            Self::Direct(direct) => direct.remove(binding),
            Self::Fanout(fanout) => fanout.remove(binding),
            Self::Topic(topic) => topic.remove(binding),
            Self::Headers(headers) => headers.remove(binding),
            Self::ConsistentHash(hash) => hash.remove(binding),
            Self::ModulusHash(hash) => hash.remove(binding),
            Self::Random(random) => random.remove(binding),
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
            Self::Fanout(fanout) => visitor(fanout.matching()),
            Self::Topic(topic) => topic.visit(keys, steps, visitor),
            Self::Headers(headers) => {
                let raw = properties.and_then(|properties| properties.headers).unwrap_or_default();
                headers.visit(raw, steps, visitor);
            }
            Self::ConsistentHash(hash) => {
                hash.matching(keys, properties, steps).into_iter().for_each(visitor);
            }
            Self::ModulusHash(hash) => hash.matching(keys).into_iter().for_each(visitor),
            Self::Random(random) => random.matching().into_iter().for_each(visitor),
        }
    }

    /// Whether routing depends on more than the routing key.
    pub(crate) fn uses_more_than_key(&self) -> bool {
        match self {
            Self::Direct(_) | Self::Fanout(_) | Self::Topic(_) | Self::ModulusHash(_) => false,
            Self::Headers(_) | Self::Random(_) => true,
            Self::ConsistentHash(hash) => hash.uses_more_than_key(),
        }
    }

    /// Returns all hops without duplicates, sorted.
    pub(crate) fn hops(&self) -> Vec<Hop> {
        let mut hops = Vec::new();
        let mut add = |hop_set: &HopSet| hops.extend(hop_set.hops());
        match self {
            Self::Direct(direct) => direct.hop_sets().for_each(&mut add),
            Self::Fanout(fanout) => add(fanout.matching()),
            Self::Topic(topic) => topic.hop_sets().for_each(&mut add),
            Self::Headers(headers) => headers.hop_sets().for_each(&mut add),
            Self::ConsistentHash(hash) => hash.hop_sets().for_each(&mut add),
            Self::ModulusHash(hash) => hash.hop_sets().for_each(&mut add),
            Self::Random(random) => random.hop_sets().for_each(&mut add),
        }
        hops.sort_unstable();
        hops.dedup();
        hops
    }
}
