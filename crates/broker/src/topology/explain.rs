//! Shows operators where a message would go, and which binding it nearly matches.
//!
//! The exchanges answer with the matchers that route real messages. Those keep only destinations, so the bindings that
//! lead there are looked up afterwards.
//!
//! Clients choose the number of bindings and the length of their keys. So each search takes [`Steps`], which the caller
//! shares among all its searches in a vhost.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::bindings::Binding;
use super::route::{HEADER_BYTES_PER_STEP, HOPS_PER_STEP};
use super::vhost::Vhost;
use super::{BindingEntry, Destination, ExchangeEntry, QueueEntry, RouteQuery, Topology};
use crate::exchange::{ExchangeKind, ExchangeSlot, Hop, Matcher, Steps};
use crate::spelling::{changes_to_match, steps_to_compare, typing_errors};
use crate::{delay, readable};

/// Work to try one binding by itself, besides that for its key and arguments.
const BINDING_STEPS: usize = 20;
/// Work to sort and look up one destination.
const HOP_STEPS: usize = 4;
/// The note of an exchange whose bindings or queues were not all compared with a routing key.
const SEARCH_STOPPED: &str =
    "The search for similar names was stopped, because there are too many to compare.";

/// The way of a message through the exchanges of a vhost.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoutePath {
    /// The exchanges in the order in which the message reaches them.
    pub steps: Vec<RouteStep>,
    pub queues: BTreeSet<Arc<str>>,
    /// False if the search has run out of steps, so that exchanges, bindings and queues may be missing.
    pub is_complete: bool,
}

/// The decision of one exchange.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteStep {
    /// Empty for the default exchange.
    pub exchange: Arc<str>,
    pub type_name: &'static str,
    /// The bindings that match.
    pub bindings: Vec<BindingEntry>,
    /// If none matches: the alternate exchange, and the binding that nearly matches.
    pub alternate: Option<Arc<str>>,
    pub nearest: Option<BindingEntry>,
    /// A sentence about anything else that decides the way.
    pub note: Option<String>,
}

impl Topology {
    /// Returns the way that a message would take after any delay, or `None` if the exchange does not exist. The search
    /// for bindings that nearly match has steps of its own, `near_steps`, so that it cannot cut the way short.
    #[must_use]
    pub fn explain_route(
        &self,
        query: &RouteQuery<'_>,
        steps: &Steps,
        near_steps: &Steps,
    ) -> Option<RoutePath> {
        let (vhost, mut path) = (self.vhosts.get(query.vhost)?, RoutePath::default());
        let key = query.keys.first().copied().unwrap_or_default();
        vhost.walk(query.exchange, Some(query), steps, |name, slot, hops| {
            path.queues.extend(self.queues_among(hops).map(|queue| Arc::clone(&queue.name)));
            let mut step = match slot {
                Some(slot) => self.explain_step(vhost, slot, hops, query, (steps, near_steps)),
                None => explain_default_step(vhost, name, key, near_steps),
            };
            if hops.is_empty() && near_steps.is_exceeded() {
                step.note = Some(
                    step.note
                        .map_or_else(|| SEARCH_STOPPED.to_owned(), |note| format!("{note} {SEARCH_STOPPED}")),
                );
            }
            path.steps.push(step);
        });
        path.is_complete = !steps.is_exceeded();
        (query.exchange.is_empty() || vhost.exchanges.find(query.exchange).is_some()).then_some(path)
    }

    /// Returns the exchanges that a message passes, as far as `query.steps_max` allows.
    #[must_use]
    pub fn passed_exchanges<'t>(&'t self, query: &RouteQuery<'_>) -> Vec<&'t str> {
        let (mut passed, steps) = (Vec::new(), Steps::new(query.steps_max));
        if let Some(vhost) = self.vhosts.get(query.vhost) {
            vhost.walk(query.exchange, Some(query), &steps, |_, slot, _| {
                passed.push(slot.map_or("", |slot| &*vhost.exchanges.get(slot).name));
            });
        }
        passed
    }

    /// Returns the queues that messages with this routing key can reach from an exchange, or those with any key. Headers
    /// are unknown, so they count as matching. The result is `None` if any queue may be among them: because each can be
    /// reached by its name, or because the search has run out of steps.
    #[must_use]
    pub fn reachable_queues(
        &self,
        vhost: &str,
        exchange: &str,
        key: Option<&str>,
        steps: &Steps,
    ) -> Option<Vec<&Arc<QueueEntry>>> {
        let keys = key.as_slice();
        let query = key.map(|_| RouteQuery { keys, ..RouteQuery::default() });
        let (mut queues, mut reaches_all) = (Vec::new(), false);
        self.vhosts.get(vhost)?.walk(exchange, query.as_ref(), steps, |_, slot, hops| {
            reaches_all |= slot.is_none() && key.is_none();
            queues.extend(self.queues_among(hops));
        });
        (!reaches_all && !steps.is_exceeded()).then_some(queues)
    }

    /// Returns the exchange that was probably meant by a name that none has.
    #[must_use]
    pub fn nearest_exchange(&self, vhost: &str, name: &str, steps: &Steps) -> Option<&Arc<str>> {
        nearest_name(self.vhosts.get(vhost)?.exchanges.iter().map(|exchange| &exchange.name), name, steps)
    }

    fn queues_among<'t>(&'t self, hops: &[Hop]) -> impl Iterator<Item = &'t Arc<QueueEntry>> {
        hops.iter().filter_map(|hop| match hop {
            Hop::Queue(target) => self.queue_by_id(target.id),
            Hop::Exchange(_) => None,
        })
    }

    fn explain_step(
        &self,
        vhost: &Vhost,
        slot: ExchangeSlot,
        hops: &[Hop],
        query: &RouteQuery<'_>,
        (steps, near_steps): (&Steps, &Steps),
    ) -> RouteStep {
        let exchange = vhost.exchanges.get(slot);
        let entry = |binding| vhost.binding_entry(binding, &self.queues);
        let tried =
            vhost.bindings_between(slot, hops).take_while(|binding| steps.take(steps_to_try(binding)));
        let matching = tried.filter(|binding| matches(exchange, binding, query, steps));
        let mut step = RouteStep {
            exchange: Arc::clone(&exchange.name),
            type_name: exchange.type_name(),
            bindings: matching.map(entry).collect(),
            note: note(vhost, exchange, hops.is_empty(), query),
            ..RouteStep::default()
        };
        if hops.is_empty() {
            let key = query.keys.first().copied().unwrap_or_default();
            step.nearest = vhost.nearest_binding(slot, key, near_steps).map(entry);
            step.alternate.clone_from(&exchange.alternate);
        }
        if exchange.kind == ExchangeKind::Direct
            && step.nearest.as_ref().is_some_and(|near| near.routing_key.contains(['*', '#']))
        {
            step.note =
                Some("A direct exchange compares whole keys; * and # need a topic exchange.".to_owned());
        }
        step
    }
}

impl Vhost {
    /// Visits each exchange on the way once, with its name, its slot and the destinations that match. The default
    /// exchange has no slot. Without a query all bindings match, and so do those that need absent properties. Stops
    /// when `steps` runs out.
    fn walk(
        &self,
        first: &str,
        query: Option<&RouteQuery<'_>>,
        steps: &Steps,
        mut visit: impl FnMut(&str, Option<ExchangeSlot>, &[Hop]),
    ) {
        let (mut pending, mut seen) = (VecDeque::from([first]), BTreeSet::from([first]));
        let headers = query.and_then(|query| query.properties?.headers).unwrap_or_default();
        while let Some(name) =
            pending.pop_front().filter(|_| steps.take(1 + headers.len() / HEADER_BYTES_PER_STEP))
        {
            if name.is_empty() {
                let keys = query.iter().flat_map(|query| query.keys);
                let hops: Vec<_> =
                    keys.filter_map(|key| Some(Hop::Queue(self.queues.get(*key)?.target()))).collect();
                visit(name, None, &hops);
            }
            let Some(slot) = self.exchanges.find(name) else { continue };
            let exchange = self.exchanges.get(slot);
            let query =
                query.filter(|query| query.properties.is_some() || !exchange.matcher.uses_more_than_key());
            let hops = query.map_or_else(
                || exchange.matcher.hops(steps),
                |query| matching_hops(&exchange.matcher, query, steps),
            );
            if steps.is_exceeded() || !steps.take(hops.len() * HOP_STEPS) {
                return;
            }
            let bound = hops.iter().filter_map(|hop| match hop {
                Hop::Exchange(slot) => Some(&*self.exchanges.get(*slot).name),
                Hop::Queue(_) => None,
            });
            let alternate = exchange.alternate.as_deref().filter(|_| hops.is_empty() || query.is_none());
            pending.extend(bound.chain(alternate).filter(|name| seen.insert(name)));
            visit(name, Some(slot), &hops);
        }
    }

    pub(super) fn bindings_between<'v>(
        &'v self,
        source: ExchangeSlot,
        hops: &[Hop],
    ) -> impl Iterator<Item = &'v Binding> {
        let to = move |hop: &Hop| {
            let (destination, first) = (*hop, Binding { source, ..Binding::first_to(*hop) });
            self.bindings
                .range(first..)
                .take_while(move |it| (it.destination, it.source) == (destination, source))
        };
        hops.iter().flat_map(to)
    }

    /// Returns the binding of an exchange whose key resembles a routing key most.
    fn nearest_binding(&self, source: ExchangeSlot, key: &str, steps: &Steps) -> Option<&Binding> {
        let exchange = self.exchanges.get(source);
        // Also for direct exchanges, because a pattern on one is a frequent mistake.
        if !matches!(exchange.kind, ExchangeKind::Topic | ExchangeKind::Direct) {
            return None;
        }
        let all = exchange.matcher.hops(steps);
        let compared =
            self.bindings_between(source, &all).take_while(|it| steps.take(steps_to_compare(&it.key, key)));
        let changes = |pattern| changes_to_match(pattern, key).or_else(|| typing_errors(pattern, key));
        let near = compared.filter_map(|binding| Some((changes(&binding.key)?, binding)));
        near.min_by_key(|(changes, _)| *changes).map(|(_, binding)| binding)
    }
}

fn nearest_name<'n>(
    names: impl Iterator<Item = &'n Arc<str>>,
    name: &str,
    steps: &Steps,
) -> Option<&'n Arc<str>> {
    let compared = names.take_while(|other| steps.take(steps_to_compare(other, name)));
    compared.filter_map(|other| Some((typing_errors(other, name)?, other))).min().map(|(_, other)| other)
}

fn matching_hops(matcher: &Matcher, query: &RouteQuery<'_>, steps: &Steps) -> Vec<Hop> {
    let mut hops = Vec::new();
    matcher.visit(query.keys, query.properties, steps, |set| {
        if steps.take(set.len() / HOPS_PER_STEP) {
            set.for_each(|hop| hops.push(hop));
        }
    });
    hops.sort_unstable();
    hops.dedup();
    hops
}

fn steps_to_try(binding: &Binding) -> usize {
    BINDING_STEPS + 2 * binding.key.len() + binding.arguments.len()
}

/// Returns whether a message would match a binding if its exchange had no others.
fn matches(exchange: &ExchangeEntry, binding: &Binding, query: &RouteQuery<'_>, steps: &Steps) -> bool {
    let mut alone = Matcher::new(exchange.kind, &exchange.name, &exchange.arguments);
    alone.add(binding.bound(), "");
    !matching_hops(&alone, query, steps).is_empty()
}

fn note(
    vhost: &Vhost,
    exchange: &ExchangeEntry,
    is_unmatched: bool,
    query: &RouteQuery<'_>,
) -> Option<String> {
    let headers = query.properties.and_then(|properties| properties.headers).unwrap_or_default();
    let is_missing = |name: &&str| is_unmatched && !name.is_empty() && vhost.exchanges.find(name).is_none();
    Some(if let Some(alternate) = exchange.alternate.as_deref().filter(is_missing) {
        format!("The alternate exchange '{alternate}' does not exist.")
    } else if exchange.bindings_from == 0 {
        "The exchange has no bindings.".to_owned()
    } else if exchange.internal && *exchange.name == *query.exchange {
        "The exchange is internal, so clients cannot publish to it.".to_owned()
    } else if let Some(delay_ms) = exchange.waiting_queue.as_ref().and_then(|_| delay::delay_ms(headers)) {
        format!("The message waits here for {} first.", readable::duration(delay_ms))
    } else if exchange.kind == ExchangeKind::FederationUpstream && is_unmatched {
        "The message has reached max-hops, or has already passed through the broker at the other end of \
         this federation link."
            .to_owned()
    } else if matches!(exchange.kind, ExchangeKind::Random | ExchangeKind::LocalRandom) {
        "The exchange chooses a binding at random, so the next message may go elsewhere.".to_owned()
    } else {
        return None;
    })
}

fn explain_default_step(vhost: &Vhost, name: &str, key: &str, steps: &Steps) -> RouteStep {
    let binding = |queue: &str| BindingEntry {
        source: name.into(),
        destination: Destination::Queue(queue.to_owned()),
        routing_key: queue.to_owned(),
        arguments: Default::default(),
    };
    let step = RouteStep { type_name: "direct", ..RouteStep::default() };
    if vhost.queues.contains_key(key) {
        return RouteStep { bindings: vec![binding(key)], ..step };
    }
    let note = Some("The default exchange routes to the queue whose name is the routing key.".to_owned());
    RouteStep {
        nearest: nearest_name(vhost.queues.keys(), key, steps).map(|queue| binding(queue)),
        note,
        ..step
    }
}
