//! The queues of a backup, and the order in which they are read.
//!
//! Messages move while a backup runs. If a dead-letter target were read before its source, a message that expires in
//! between would be in neither part of the file. A source removes a message only after the targets have stored it. So
//! no message is missed if each queue and exchange is read before all that its messages can move to. The plan is a
//! topological order of this graph:
//!
//! ```text
//! half messages --> delayed messages --> queue --> dead-letter exchange --> queue --> undeliverable messages
//! ```
//!
//! Two kinds of sources get further turns, each of which reads only what has arrived since the last one:
//!
//! - At-least-once dead letters wait between any such queue and its targets. They are read at the beginning, and again
//!   after each of these queues.
//! - Streams are read before everything else, because a restore follows the order of the file. Overdue and expired
//!   messages move on as soon as they are restored, and would take the offsets of a stream that is restored later. A
//!   stream that messages can move to is read again at its place in the order.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_core::broker::ids::QueueId;
use warren_core::broker::maps::Map;
use warren_core::broker::topology::{Destination, QueueEntry, RouteQuery, Topology, VhostQueue};

use super::BackupSource;
use crate::admin::messages::requests::{MessageSource, QueueName};
use crate::base::shared::Shared;

/// Numbers are positions in `sources`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct BackupPlan {
    pub sources: Vec<BackupSource>,
    /// The order of reading.
    pub turns: Vec<usize>,
    /// Sources whose messages can move in a circle, so that no order is safe.
    pub cycles: Vec<Vec<usize>>,
    /// Sources that the user may not read.
    pub forbidden: Vec<usize>,
}

impl BackupPlan {
    pub(crate) fn add_vhost(&mut self, shared: &Shared, vhost: &str) {
        let (graph, has_waiting_dead_letters) = {
            let topology = shared.topology();
            (
                Graph::new(shared, &topology, vhost),
                topology.vhost_queue(vhost, VhostQueue::AtLeastOnce).is_some(),
            )
        };
        let first = self.sources.len();
        self.sources.extend(graph.queues.iter().map(|queue| source_of(queue)));
        // The queues for these two sources may be created while the backup runs.
        let (at_least_once, undeliverable) = (self.sources.len(), self.sources.len() + 1);
        self.sources.push(BackupSource::new(QueueName::of_vhost(vhost, MessageSource::AtLeastOnce)));
        self.sources.push(BackupSource {
            ttl_ms: Some(shared.config.undeliverable.age_max_s * 1000),
            ..BackupSource::new(QueueName::of_vhost(vhost, MessageSource::Undeliverable))
        });
        self.turns.extend((first..at_least_once).filter(|source| self.sources[*source].is_stream));
        self.turns.push(at_least_once);
        // Whether messages can move from a source to this vertex.
        let mut is_fed = vec![false; graph.predecessors.len()];
        for mut component in components(&graph.predecessors) {
            let predecessors = || component.iter().flat_map(|vertex| &graph.predecessors[*vertex]);
            let is_cycle = component.len() > 1 || predecessors().any(|vertex| *vertex == component[0]);
            let is_target = predecessors().any(|vertex| *vertex < graph.queues.len() || is_fed[*vertex]);
            component.iter().for_each(|vertex| is_fed[*vertex] = is_target);
            component.retain(|vertex| *vertex < graph.queues.len());
            component.sort_unstable();
            for (vertex, queue) in component.iter().map(|vertex| (vertex, &graph.queues[*vertex])) {
                if !queue.settings.is_stream() || is_target || has_waiting_dead_letters {
                    self.turns.push(first + vertex);
                }
                let is_after_delay = is_target && queue.delay_queue_of.is_some();
                self.turns
                    .extend((queue.settings.is_at_least_once || is_after_delay).then_some(at_least_once));
            }
            // A message is delayed only once, however its exchanges are bound to each other.
            if is_cycle && component.iter().any(|vertex| graph.queues[*vertex].delay_queue_of.is_none()) {
                self.cycles.push(component.iter().map(|vertex| first + vertex).collect());
            }
        }
        self.turns.push(undeliverable);
    }
}

fn source_of(queue: &QueueEntry) -> BackupSource {
    let stream = queue.settings.features().stream;
    BackupSource {
        is_stream: stream.is_some(),
        is_paused: queue.paused,
        ttl_ms: stream.map_or(queue.settings.message_ttl_ms, |stream| stream.age_max_ms),
        ..BackupSource::new(QueueName::of(queue))
    }
}

/// The ways that messages can take in a vhost without a client.
struct Graph {
    /// The first vertices: half messages, delayed messages and durable queues, in this order. The other vertices are
    /// exchanges and transient queues, which only pass messages on.
    queues: Vec<Arc<QueueEntry>>,
    /// For each vertex, those from which messages can move to it.
    predecessors: Vec<Vec<usize>>,
}

impl Graph {
    fn new(shared: &Shared, topology: &Topology, vhost: &str) -> Self {
        let (exchanges, named) = (topology.exchanges(vhost), topology.queues(vhost));
        let halves = exchanges.iter().filter_map(|exchange| exchange.half_queue.as_ref());
        let delayed = exchanges.iter().filter_map(|exchange| exchange.delay_queue.as_ref());
        let is_saved = |queue: &&Arc<QueueEntry>| queue.durable && queue.exclusive.is_none();
        let queues: Vec<_> = halves.chain(delayed).chain(named.iter().filter(is_saved)).cloned().collect();
        let all = queues.iter().chain(named.iter().filter(|queue| !is_saved(queue)));
        let of_queue: Map<QueueId, usize> = all.map(|queue| queue.id).zip(0..).collect();
        // A delayed exchange is the same vertex as its messages.
        let mut count = of_queue.len();
        let mut of_exchange: Map<&str, usize> = Map::default();
        for (name, delay_queue) in exchanges
            .iter()
            .map(|exchange| (&*exchange.name, exchange.delay_queue.as_ref()))
            .chain([("", None)])
        {
            of_exchange
                .insert(name, delay_queue.and_then(|queue| of_queue.get(&queue.id)).map_or(count, |it| *it));
            count += 1;
        }
        let mut predecessors = vec![Vec::new(); count];
        let mut connect = |from: Option<&usize>, to: Option<&usize>| {
            from.zip(to).into_iter().for_each(|(from, to)| predecessors[*to].push(*from));
        };
        for binding in topology.bindings(vhost) {
            let to = match &binding.destination {
                Destination::Queue(name) => {
                    topology.queue(vhost, name).and_then(|queue| of_queue.get(&queue.id))
                }
                Destination::Exchange(name) => of_exchange.get(name.as_str()),
            };
            connect(of_exchange.get(&*binding.source), to);
        }
        for exchange in &exchanges {
            let vertex = of_exchange.get(&*exchange.name);
            connect(vertex, exchange.alternate.as_deref().and_then(|name| of_exchange.get(name)));
            connect(exchange.half_queue.as_ref().and_then(|queue| of_queue.get(&queue.id)), vertex);
        }
        for queue in &named {
            let vertex = of_queue.get(&queue.id);
            connect(of_exchange.get(""), vertex);
            let Some(exchange) = queue.settings.dead_letter_exchange.as_deref() else { continue };
            match dead_letter_targets(shared, topology, queue, exchange) {
                Some(targets) => targets.iter().for_each(|target| connect(vertex, of_queue.get(target))),
                None => connect(vertex, of_exchange.get(exchange)),
            }
        }
        Self { queues, predecessors }
    }
}

/// Returns the targets of a queue's dead letters if they are the same for all messages. Counting every binding of the
/// exchange instead would find cycles where many queues share it with different keys.
fn dead_letter_targets(
    shared: &Shared,
    topology: &Topology,
    queue: &QueueEntry,
    exchange: &str,
) -> Option<Vec<QueueId>> {
    let keys = [queue.settings.dead_letter_routing_key.as_deref()?];
    let query = RouteQuery { allow_internal: true, ..shared.route_query(&queue.vhost, exchange, &keys) };
    let mut targets = Vec::new();
    let routed = topology.route(&query, &mut targets).ok()?;
    (routed.is_cacheable || exchange.is_empty()).then(|| targets.iter().map(|target| target.id).collect())
}

/// Returns the strongly connected components, each after all that it can be reached from, and otherwise in the order of
/// their vertices. This is Gabow's path-based algorithm, without recursion because a chain of queues can be long.
fn components(predecessors: &[Vec<usize>]) -> Vec<Vec<usize>> {
    #[derive(Clone, Copy)]
    enum State {
        New,
        /// With the position in `open`.
        Open(usize),
        Done,
    }
    let mut states = vec![State::New; predecessors.len()];
    // The vertices without a component, and the positions among them at which one may begin.
    let (mut open, mut starts) = (Vec::new(), Vec::new());
    let mut components = Vec::new();
    for root in 0..predecessors.len() {
        let (mut path, mut next) = (Vec::new(), Some(root));
        loop {
            match next.map(|vertex| (vertex, states[vertex])) {
                Some((vertex, State::New)) => {
                    states[vertex] = State::Open(open.len());
                    starts.push(open.len());
                    path.push((open.len(), predecessors[vertex].iter().copied()));
                    open.push(vertex);
                }
                Some((_, State::Open(position))) => {
                    starts.truncate(starts.partition_point(|it| *it <= position));
                }
                Some((_, State::Done)) => {}
                None => {
                    if let Some((position, _)) = path.pop()
                        && starts.pop_if(|start| *start == position).is_some()
                    {
                        let component = open.split_off(position);
                        component.iter().for_each(|vertex| states[*vertex] = State::Done);
                        components.push(component);
                    }
                }
            }
            let Some((_, unvisited)) = path.last_mut() else { break };
            next = unvisited.next();
        }
    }
    components
}
