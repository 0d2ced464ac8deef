//! Routing of messages through bindings, exchange-to-exchange bindings and alternate exchanges to queues.

use std::collections::BTreeSet;

use warren_protocol::properties::Properties;

use crate::delay;
use crate::exchange::{ExchangeKind, ExchangeSlot, Hop, Steps};
use crate::ids::TargetQueue;
use crate::maps::Set;

use super::Topology;
use super::vhost::Vhost;

/// Bytes of headers and number of destinations that count as one step. Some exchanges search the headers, and
/// destinations that match several bindings are sorted.
pub(super) const HEADER_BYTES_PER_STEP: usize = 64;
pub(super) const HOPS_PER_STEP: usize = 4;

/// Each exchange on the route raises the limit by this much, and destinations do not count against it. The memory of a vhost
/// limits both, and a subscriber must not be able to fail a message by adding many of them.
pub(super) const FREE_STEPS_PER_EXCHANGE: usize = 32;

/// A message to be routed.
#[derive(Clone, Copy, Debug, Default)]
pub struct RouteQuery<'a> {
    /// The vhost it is published in.
    pub vhost: &'a str,
    /// The exchange it is published to.
    pub exchange: &'a str,
    /// The routing key, followed by the keys in the CC and BCC headers. Each key occurs once.
    pub keys: &'a [&'a str],
    /// The properties, including the headers.
    pub properties: Option<&'a Properties<'a>>,
    /// Whether to accept an internal exchange: for dead letters, not for clients.
    pub allow_internal: bool,
    /// Whether the delay of the message is over, so that delayed exchanges route it immediately.
    pub is_delay_over: bool,
    /// Maximum number of steps; 0 means no limit. A step compares one word, header or key.
    pub steps_max: usize,
}

/// Result of routing, apart from the target queues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteInfo {
    /// Whether the targets depend on exchange and keys only, and are valid for this version of the topology.
    pub is_cacheable: bool,
    /// Internal queues in which delayed exchanges store the message until its delay ends. They are not part
    /// of the targets.
    pub waiting_queues: Vec<TargetQueue>,
    /// The waiting queue of the exchange that the message is published to, whether the message is delayed or not.
    pub own_waiting_queue: Option<TargetQueue>,
    /// Whether an exchange on the route is traced; for the default exchange, a queue.
    pub is_traced: bool,
    /// Whether a federation link wants the message, but it has made its hops or has been at that site.
    pub is_held_back: bool,
    pub steps: usize,
}

/// Reason why a message cannot be routed at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteError {
    /// The exchange or the vhost does not exist.
    NoExchange,
    InternalExchange,
    /// Routing needs more steps than allowed, because the message has too many keys or headers.
    TooManySteps,
}

impl Topology {
    /// Appends the target queues to `out`, each once. Appends none if the message is unroutable.
    ///
    /// # Errors
    /// If the exchange does not exist, or is internal and the query does not allow that, or if routing needs
    /// too many steps.
    pub fn route(&self, query: &RouteQuery<'_>, out: &mut Vec<TargetQueue>) -> Result<RouteInfo, RouteError> {
        let vhost = self.vhosts.get(query.vhost).ok_or(RouteError::NoExchange)?;
        let mut walk = Walk::new(vhost, query, out);
        if query.exchange.is_empty() {
            walk.visit_default();
            return walk.finish();
        }
        let slot = vhost.exchanges.find(query.exchange).ok_or(RouteError::NoExchange)?;
        let exchange = vhost.exchanges.get(slot);
        if exchange.internal && !query.allow_internal {
            return Err(RouteError::InternalExchange);
        }
        walk.info.own_waiting_queue = exchange.waiting_queue.as_ref().map(|queue| queue.target());
        walk.visit(slot);
        if !walk.pending.is_empty() {
            walk.visit_pending(slot);
        }
        walk.finish()
    }
}

/// Removes repeated keys and keeps the order. Messages can have thousands of keys.
pub fn remove_repeated_keys(keys: &mut Vec<&str>) {
    if keys.len() > 1 {
        let mut seen = Set::default();
        keys.retain(|key| seen.insert(*key));
    }
}

/// A walk through the exchanges of a vhost for one message.
struct Walk<'a, 'out> {
    vhost: &'a Vhost,
    query: &'a RouteQuery<'a>,
    out: &'out mut Vec<TargetQueue>,
    /// Length of `out` before this walk.
    first_target: usize,
    /// Number of hop sets that provided targets. Duplicates are possible only with more than one.
    matched_hop_sets: usize,
    /// Exchanges still to be visited. Some may have been visited already.
    pending: Vec<ExchangeSlot>,
    steps: Steps,
    info: RouteInfo,
}

impl<'a, 'out> Walk<'a, 'out> {
    fn new(vhost: &'a Vhost, query: &'a RouteQuery<'a>, out: &'out mut Vec<TargetQueue>) -> Self {
        Self {
            vhost,
            query,
            first_target: out.len(),
            out,
            matched_hop_sets: 0,
            pending: Vec::new(),
            steps: Steps::new(query.steps_max),
            info: RouteInfo { is_cacheable: true, ..RouteInfo::default() },
        }
    }

    /// Visits the default exchange, to which every queue is bound by its name.
    fn visit_default(&mut self) {
        for key in self.query.keys.iter().take_while(|_| self.steps.take(1)) {
            if let Some(queue) = self.vhost.queues.get(*key) {
                self.out.push(queue.target());
                self.info.is_traced |= queue.settings.features().is_traced;
                self.matched_hop_sets += 1;
            }
        }
    }

    fn visit(&mut self, slot: ExchangeSlot) {
        let exchange = self.vhost.exchanges.get(slot);
        let headers = self.query.properties.and_then(|properties| properties.headers).unwrap_or_default();
        let reads_headers = exchange.matcher.uses_more_than_key() || exchange.waiting_queue.is_some();
        self.steps.raise_limit(FREE_STEPS_PER_EXCHANGE);
        if !self.steps.take(1 + if reads_headers { headers.len() / HEADER_BYTES_PER_STEP } else { 0 }) {
            return;
        }
        self.info.is_traced |= exchange.is_traced;
        if let Some(waiting_queue) = &exchange.waiting_queue {
            self.info.is_cacheable = false;
            if !self.query.is_delay_over && delay::delay_ms(headers).is_some() {
                return self.info.waiting_queues.push(waiting_queue.target());
            }
        }
        self.info.is_cacheable &= !exchange.matcher.uses_more_than_key();
        let mut matched = false;
        let Self { query, out, pending, matched_hop_sets, .. } = self;
        let steps = &self.steps;
        exchange.matcher.visit(query.keys, query.properties, steps, |hops| {
            matched |= !hops.is_empty();
            *matched_hop_sets += 1;
            steps.raise_limit(hops.len() / HOPS_PER_STEP);
            if !steps.take(hops.len() / HOPS_PER_STEP) {
                return;
            }
            hops.for_each(|hop| match hop {
                Hop::Queue(target) => out.push(target),
                Hop::Exchange(slot) => pending.push(slot),
            });
        });
        if !matched {
            self.info.is_held_back |=
                exchange.kind == ExchangeKind::FederationUpstream && exchange.bindings_from > 0;
            if let Some(alternate) = &exchange.alternate {
                self.visit_alternate(alternate);
            }
        }
    }

    /// A missing alternate exchange is ignored.
    fn visit_alternate(&mut self, name: &str) {
        if name.is_empty() {
            self.visit_default();
        } else {
            self.pending.extend(self.vhost.exchanges.find(name));
        }
    }

    /// Visits each pending exchange once, so that cycles end.
    fn visit_pending(&mut self, first: ExchangeSlot) {
        let mut seen = BTreeSet::from([first]);
        while let Some(slot) = self.pending.pop() {
            if seen.insert(slot) {
                self.visit(slot);
            }
        }
    }

    fn finish(mut self) -> Result<RouteInfo, RouteError> {
        if self.steps.is_exceeded() {
            self.out.truncate(self.first_target);
            return Err(RouteError::TooManySteps);
        }
        if self.matched_hop_sets > 1 {
            deduplicate(self.out, self.first_target);
        }
        self.info.is_cacheable &= !self.info.is_traced;
        self.info.steps = self.steps.taken();
        Ok(self.info)
    }
}

/// Sorts the targets from `start` on and removes duplicates.
fn deduplicate(out: &mut Vec<TargetQueue>, start: usize) {
    out[start..].sort_unstable();
    let mut length = start;
    for index in start..out.len() {
        if length == start || out[index] != out[length - 1] {
            out[length] = out[index];
            length += 1;
        }
    }
    out.truncate(length);
}
