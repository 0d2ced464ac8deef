//! Shows operators where a message would go, and which binding it nearly matches.
//!
//! The exchanges answer with the matchers that route real messages. Those keep only destinations, so the bindings that
//! lead there are looked up afterwards.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::bindings::Binding;
use super::vhost::Vhost;
use super::{BindingEntry, Destination, ExchangeEntry, QueueEntry, RouteQuery, Topology};
use crate::broker::exchange::{ExchangeKind, ExchangeSlot, Hop, Matcher, Steps};
use crate::broker::spelling::{changes_to_match, typing_errors};
use crate::broker::{delay, readable};

/// Maximum number of bindings or queue names that one search examines. The topology is locked meanwhile.
const EXAMINED_MAX: usize = 2000;

/// The way of a message through the exchanges of a vhost.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoutePath {
    /// The exchanges in the order in which the message reaches them.
    pub steps: Vec<RouteStep>,
    pub queues: BTreeSet<Arc<str>>,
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
    /// Returns the way that a message would take after any delay, or `None` if the exchange does not exist.
    #[must_use]
    pub fn explain_route(&self, query: &RouteQuery<'_>) -> Option<RoutePath> {
        let (vhost, mut path) = (self.vhosts.get(query.vhost)?, RoutePath::default());
        let key = query.keys.first().copied().unwrap_or_default();
        vhost.walk(query.exchange, Some(query), |name, slot, hops| {
            path.queues.extend(self.queues_among(hops).map(|queue| Arc::clone(&queue.name)));
            path.steps.push(match slot {
                Some(slot) => self.explain_step(vhost, slot, hops, query),
                None => explain_default_step(vhost, name, key),
            });
        });
        (!path.steps.is_empty()).then_some(path)
    }

    /// Returns whether a message passes an exchange.
    #[must_use]
    pub fn passes_exchange(&self, query: &RouteQuery<'_>, exchange: &str) -> bool {
        let mut passes = false;
        if let Some(vhost) = self.vhosts.get(query.vhost) {
            vhost.walk(query.exchange, Some(query), |name, _, _| passes |= name == exchange);
        }
        passes
    }

    /// Returns the queues that messages with this routing key can reach from an exchange, or those with any key. Headers
    /// are unknown, so they count as matching. The result is `None` if every queue can be reached by its name.
    #[must_use]
    pub fn reachable_queues(
        &self,
        vhost: &str,
        exchange: &str,
        key: Option<&str>,
    ) -> Option<Vec<&Arc<QueueEntry>>> {
        let keys = key.as_slice();
        let query = key.map(|_| RouteQuery { keys, ..RouteQuery::default() });
        let (mut queues, mut reaches_all) = (Vec::new(), false);
        self.vhosts.get(vhost)?.walk(exchange, query.as_ref(), |_, slot, hops| {
            reaches_all |= slot.is_none() && key.is_none();
            queues.extend(self.queues_among(hops));
        });
        (!reaches_all).then_some(queues)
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
    ) -> RouteStep {
        let exchange = vhost.exchanges.get(slot);
        let entry = |binding| vhost.binding_entry(binding, &self.queues);
        let matching = vhost.bindings_between(slot, hops).filter(|binding| matches(exchange, binding, query));
        let mut step = RouteStep {
            exchange: Arc::clone(&exchange.name),
            type_name: exchange.type_name(),
            bindings: matching.map(entry).collect(),
            note: note(vhost, exchange, hops.is_empty(), query),
            ..RouteStep::default()
        };
        if hops.is_empty() {
            let (key, all) = (query.keys.first().copied().unwrap_or_default(), exchange.matcher.hops());
            let near = vhost.bindings_between(slot, &all).filter_map(|binding| {
                let changes = match exchange.kind {
                    // A pattern on a direct exchange is a frequent mistake.
                    ExchangeKind::Topic | ExchangeKind::Direct => changes_to_match(&binding.key, key),
                    _ => return None,
                };
                Some((changes.or_else(|| typing_errors(&binding.key, key))?, binding))
            });
            step.nearest = near.min_by_key(|(changes, _)| *changes).map(|(_, binding)| entry(binding));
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
    /// exchange has no slot. Without a query all bindings match, and so do those that need absent properties.
    fn walk(
        &self,
        first: &str,
        query: Option<&RouteQuery<'_>>,
        mut visit: impl FnMut(&str, Option<ExchangeSlot>, &[Hop]),
    ) {
        let (mut pending, mut seen) = (VecDeque::from([first]), BTreeSet::from([first]));
        while let Some(name) = pending.pop_front() {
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
            let hops = query
                .map_or_else(|| exchange.matcher.hops(), |query| matching_hops(&exchange.matcher, query));
            let bound = hops.iter().filter_map(|hop| match hop {
                Hop::Exchange(slot) => Some(&*self.exchanges.get(*slot).name),
                Hop::Queue(_) => None,
            });
            let alternate = exchange.alternate.as_deref().filter(|_| hops.is_empty() || query.is_none());
            pending.extend(bound.chain(alternate).filter(|name| seen.insert(name)));
            visit(name, Some(slot), &hops);
        }
    }

    fn bindings_between<'v>(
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
        hops.iter().flat_map(to).take(EXAMINED_MAX)
    }
}

fn matching_hops(matcher: &Matcher, query: &RouteQuery<'_>) -> Vec<Hop> {
    let mut hops = Vec::new();
    matcher.visit(query.keys, query.properties, &Steps::new(query.steps_max), |set| hops.extend(set.hops()));
    hops.sort_unstable();
    hops.dedup();
    hops
}

/// Returns whether a message would match a binding if its exchange had no others.
fn matches(exchange: &ExchangeEntry, binding: &Binding, query: &RouteQuery<'_>) -> bool {
    let mut alone = Matcher::new(exchange.kind, &exchange.name, &exchange.arguments);
    alone.add(binding.bound(), "");
    !matching_hops(&alone, query).is_empty()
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
    } else if let Some(delay_ms) = exchange.delay_queue.as_ref().and_then(|_| delay::delay_ms(headers)) {
        format!("The message waits here for {} first.", readable::duration(delay_ms))
    } else if matches!(exchange.kind, ExchangeKind::Random | ExchangeKind::LocalRandom) {
        "The exchange chooses a binding at random, so the next message may go elsewhere.".to_owned()
    } else {
        return None;
    })
}

fn explain_default_step(vhost: &Vhost, name: &str, key: &str) -> RouteStep {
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
    let near =
        vhost.queues.keys().take(EXAMINED_MAX).filter_map(|queue| Some((typing_errors(queue, key)?, queue)));
    let note = Some("The default exchange routes to the queue whose name is the routing key.".to_owned());
    RouteStep { nearest: near.min().map(|(_, queue)| binding(queue)), note, ..step }
}
