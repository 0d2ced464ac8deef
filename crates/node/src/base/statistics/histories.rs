//! Histories of the node, its active queues, exchanges and vhosts. Those of connections and channels are in the
//! `registry`, and disappear with them.

use std::sync::Arc;

use warren_broker::counts::{ExchangeCounts, MessageCounts};
use warren_broker::exit::Exit;
use warren_broker::ids::QueueId;
use warren_broker::maps::{Map, Set};

use super::history::{History, HistorySlots, ObjectHistory, Series, Spans};
use super::model::{NodeStats, QueueStats, TrafficRates};
use super::queues::OwnTotals;
use super::registry::{ExchangeKey, VhostCounts};

/// Maximum number of queues with a history, and the same for exchanges, connections and channels. Others only have
/// current rates.
pub(crate) const HISTORIES_MAX: usize = 2_000;
/// Maximum number of vhosts with a history.
const VHOST_HISTORIES_MAX: usize = 500;
/// Queues without activity are not sampled after this time.
const QUEUE_EXPIRY_MS: u64 = 8 * 60 * 60 * 1000;

const QUEUE_METRIC_NAMES: [&str; 5] =
    ["messages_ready", "messages_unacknowledged", "messages_delayed", "reject", "dead_letter"];
const QUEUE_METRIC_COUNT: usize = QUEUE_METRIC_NAMES.len() + MessageCounts::COUNT;
/// Metrics of a vhost, without the message counts that follow them.
const VHOST_METRIC_NAMES: [&str; 6] = [
    "messages_ready",
    "messages_unacknowledged",
    "messages_delayed",
    "messages_outside_backlog",
    "recv_oct",
    "send_oct",
];
const VHOST_METRIC_COUNT: usize = VHOST_METRIC_NAMES.len() + MessageCounts::COUNT;
/// RabbitMQ's names of the node metrics, without the message counts that follow them.
const NODE_METRIC_NAMES: [&str; 18] = [
    "messages_ready",
    "messages_unacknowledged",
    "messages_delayed",
    "messages_outside_backlog",
    "mem_used",
    "disk_free",
    "fd_used",
    "sockets_used",
    "connection_created",
    "connection_closed",
    "channel_created",
    "channel_closed",
    "queue_declared",
    "queue_created",
    "queue_deleted",
    "recv_oct",
    "send_oct",
    "io_write_bytes",
];
const NODE_METRIC_COUNT: usize = NODE_METRIC_NAMES.len() + MessageCounts::COUNT;

#[derive(Debug, Default)]
pub struct Histories {
    node: History<NODE_METRIC_COUNT>,
    queues: Map<u64, ObjectHistory<QUEUE_METRIC_COUNT>>,
    queue_slots: HistorySlots,
    /// The queues that need a sample in the next round even if they do not change, because they have a history or a rate.
    watched_queues: Set<QueueId>,
    /// The end of the last round. The other queues still had the values of their latest samples then.
    sampled_ms: u64,
    exchanges: Map<ExchangeKey, ObjectHistory<{ ExchangeCounts::COUNT }>>,
    exchange_slots: HistorySlots,
    vhosts: Map<Arc<str>, ObjectHistory<VHOST_METRIC_COUNT>>,
    vhost_slots: HistorySlots,
}

/// Concatenates two groups of metrics.
fn concatenate<const N: usize>(
    first: impl IntoIterator<Item = u64>,
    second: impl IntoIterator<Item = u64>,
) -> [u64; N] {
    let mut all = first.into_iter().chain(second);
    std::array::from_fn(|_| all.next().unwrap_or(0))
}

impl Histories {
    pub fn record_node(&mut self, node: &NodeStats, now_ms: u64) {
        let (queues, churn) = (node.queues(), &node.churn);
        let own = [
            queues.ready,
            queues.unacked,
            queues.delayed,
            queues.outside_backlog,
            node.resources.memory_bytes,
            node.resources.disk_free_bytes,
            node.resources.fds,
            node.clients.connections,
            churn.connection_created,
            churn.connection_closed,
            churn.channel_created,
            churn.channel_closed,
            churn.queue_declared,
            churn.queue_created,
            churn.queue_deleted,
            node.clients.traffic.recv_oct,
            node.clients.traffic.send_oct,
            node.storage.log_written_bytes,
        ];
        self.node.record(now_ms, concatenate(own, node.clients.messages.to_array()));
    }

    /// Returns the current message rates of the node's clients.
    pub fn node_rates(&self) -> Vec<f32> {
        let rates = self.node.rates().map(|rates| rates[NODE_METRIC_NAMES.len()..].to_vec());
        rates.unwrap_or_else(|| vec![0.0; MessageCounts::COUNT])
    }

    pub fn node(&self, spans: Spans, now_ms: u64) -> Series {
        self.node.series(NODE_METRIC_NAMES.iter().chain(&MessageCounts::NAMES), spans, now_ms)
    }

    /// Starts a round of samples. Returns the queues that need one even if they have not changed.
    pub fn start_round(&mut self) -> Set<QueueId> {
        self.queue_slots.start_round(HISTORIES_MAX);
        self.exchange_slots.start_round(HISTORIES_MAX);
        self.vhost_slots.start_round(VHOST_HISTORIES_MAX);
        std::mem::take(&mut self.watched_queues)
    }

    /// Records a sample of a queue, if the queue was recently active.
    pub fn record_queue(&mut self, queue: &QueueStats, now_ms: u64) {
        if queue.active_ms + QUEUE_EXPIRY_MS < now_ms || queue.counts.is_zero() && queue.messages() == 0 {
            self.queues.remove(&queue.id);
            return;
        }
        let own = [
            queue.ready,
            queue.unacked,
            queue.delayed,
            queue.flow.rejections(),
            queue.flow.count(Exit::DeadLettered),
        ];
        let values = concatenate(own, queue.counts.to_array());
        let history = self.queues.entry(queue.id).or_default();
        history.extend_latest(self.sampled_ms);
        history.record(now_ms, values, &mut self.queue_slots);
        if history.samples().is_some() || history.rates().iter().any(|rate| *rate > 0.0) {
            self.watched_queues.insert(QueueId(queue.id));
        }
    }

    /// Ends the samples of the queues, and forgets those that this node no longer leads. `unanswered` are the watched queues
    /// that have not had a sample.
    pub fn end_queue_samples(&mut self, unanswered: &Set<QueueId>, totals: &OwnTotals, now_ms: u64) {
        self.sampled_ms = now_ms;
        for id in unanswered {
            self.queues.remove(&id.0);
        }
        if totals.are_mostly_gone(self.queues.len()) {
            self.queues.retain(|id, _| self.watched_queues.contains(&QueueId(*id)));
            self.queues.shrink_to_fit();
        }
    }

    /// Returns the current message rates of a queue.
    pub(crate) fn queue_rates(&self, id: u64) -> Option<Box<[f32; MessageCounts::COUNT]>> {
        let rates = self.queues.get(&id)?.rates();
        Some(Box::new(std::array::from_fn(|at| rates[at + QUEUE_METRIC_NAMES.len()])))
    }

    /// Returns the histories of a queue, if they are kept.
    pub fn queue(&self, id: u64, spans: Spans, now_ms: u64) -> Option<Series> {
        let names = QUEUE_METRIC_NAMES.iter().chain(&MessageCounts::NAMES);
        Some(self.queues.get(&id)?.samples()?.series(names, spans, now_ms))
    }

    /// Records samples of exchanges, and removes all others.
    pub fn record_exchanges(&mut self, all: &[(ExchangeKey, ExchangeCounts)], now_ms: u64) {
        for (key, counts) in all {
            let history = self.exchanges.entry(key.clone()).or_default();
            history.record(now_ms, counts.to_array(), &mut self.exchange_slots);
        }
        if self.exchanges.len() > all.len() {
            let kept: Set<_> = all.iter().map(|(key, _)| key).collect();
            self.exchanges.retain(|key, _| kept.contains(key));
            self.exchanges.shrink_to_fit();
        }
    }

    /// Returns the current message rates of an exchange.
    pub fn exchange_rates(&self, key: &ExchangeKey) -> [f32; ExchangeCounts::COUNT] {
        self.exchanges.get(key).map(ObjectHistory::rates).unwrap_or_default()
    }

    /// Returns the histories of an exchange, if they are kept.
    pub fn exchange(&self, key: &ExchangeKey, spans: Spans, now_ms: u64) -> Option<Series> {
        Some(self.exchanges.get(key)?.samples()?.series(&ExchangeCounts::NAMES, spans, now_ms))
    }

    /// Records samples of vhosts, and removes all others.
    pub fn record_vhosts(&mut self, all: &[(Arc<str>, VhostCounts)], totals: &OwnTotals, now_ms: u64) {
        let mut before = std::mem::take(&mut self.vhosts);
        for (name, counts) in all {
            let mut history = before.remove(name).unwrap_or_default();
            let queues = totals.by_vhost.get(name).copied().unwrap_or_default();
            let lengths = [queues.ready, queues.unacked, queues.delayed, queues.outside_backlog];
            let own = lengths.into_iter().chain([counts.recv_oct, counts.send_oct]);
            history.record(now_ms, concatenate(own, counts.messages.to_array()), &mut self.vhost_slots);
            self.vhosts.insert(Arc::clone(name), history);
        }
    }

    /// Returns the current rates of a vhost: network traffic and messages.
    pub fn vhost_rates(&self, name: &str) -> (TrafficRates, [f32; MessageCounts::COUNT]) {
        let Some(history) = self.vhosts.get(name) else { return Default::default() };
        let rates = history.rates();
        let traffic = TrafficRates { recv_oct: rates[4], send_oct: rates[5] };
        (traffic, std::array::from_fn(|at| rates[at + VHOST_METRIC_NAMES.len()]))
    }

    /// Returns the histories of a vhost, if they are kept.
    pub fn vhost(&self, name: &str, spans: Spans, now_ms: u64) -> Option<Series> {
        let names = VHOST_METRIC_NAMES.iter().chain(&MessageCounts::NAMES);
        Some(self.vhosts.get(name)?.samples()?.series(names, spans, now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of `max` histories of `N` metrics after eight hours.
    fn full_size<const N: usize>(max: usize) -> usize {
        let mut history = History::<N>::default();
        (0..8 * 3600).step_by(5).for_each(|at_s| history.record(at_s * 1000, [0; N]));
        max * (size_of::<History<N>>() + history.allocated_bytes())
    }

    #[test]
    fn all_histories_need_about_100_mb() {
        let channels = full_size::<{ MessageCounts::COUNT }>(HISTORIES_MAX);
        let (connections, queues) =
            (full_size::<2>(HISTORIES_MAX), full_size::<QUEUE_METRIC_COUNT>(HISTORIES_MAX));
        let exchanges = full_size::<{ ExchangeCounts::COUNT }>(HISTORIES_MAX);
        let vhosts = full_size::<VHOST_METRIC_COUNT>(VHOST_HISTORIES_MAX);
        let sum = channels + connections + queues + exchanges + vhosts;
        // `docs/reference/http-api.md` contains this number.
        assert!((95_000_000..105_000_000).contains(&sum), "{sum}");
    }
}
