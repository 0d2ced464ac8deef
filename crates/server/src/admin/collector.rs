//! Collects statistics from the queues of this node, and answers statistics requests of other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use warren_broker::ids::{METADATA_GROUP, QueueId};
use warren_broker::queue::ConsumerId;
use warren_cluster::inputs::{GroupControl, GroupStatus};
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::events::taps::{TapSpec, Tapped};
use warren_node::base::node_requests::Request;
use warren_node::base::resources::Resources;
use warren_node::base::statistics::history::{Series, Spans};
use warren_node::base::statistics::model::{
    ClientStats, ConnectionDetails, ConnectionStats, ConsumerDetails, ExchangeStats, GroupStats, MemberStats,
    NodeStats, QueueStats, ResourceStats, VhostStats,
};
use warren_node::base::statistics::queues::{ANSWER_TIMEOUT, OwnTotals, own_queue_stats, own_queue_totals};
use warren_node::base::statistics::registry::ExchangeKey;
use warren_node::base::statistics::{ClientCounts, ClientProtocol};
use warren_node::base::statistics::{ConnectionState, ConsumerRecord, FailureEntry, HistoryOf, Statistics};

use super::findings::Finding;
use crate::admin::Admin;
use crate::shovels::status::ShovelStatus;

/// Asks for the statistics of those of these queues that the node leads.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetQueues {
    pub(super) ids: Vec<QueueId>,
    pub(super) with_consumers: bool,
}

impl Request for GetQueues {
    const NAME: &'static str = "statistics.queues";
    type Response = Vec<QueueStats>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let shared = &admin.shared;
        let topology = shared.topology();
        let queues: Vec<_> = self.ids.iter().filter_map(|id| topology.queue_by_id(*id).cloned()).collect();
        let mut stats =
            own_queue_stats(&shared.queues, &shared.statistics, &queues, self.with_consumers).await;
        for queue in &mut stats {
            queue.active_ms = shared.clock.to_unix_ms(queue.active_ms);
            let times = queue.head.oldest_ms.iter_mut().chain(&mut queue.head.next_due_ms);
            times.for_each(|at_ms| *at_ms = shared.clock.to_unix_ms(*at_ms));
        }
        stats
    }
}

/// Asks for the connections of a node, with their channels.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetConnections;

impl Request for GetConnections {
    const NAME: &'static str = "statistics.connections";
    type Response = Vec<(ConnectionDetails, ConnectionStats)>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        connection_stats(&admin.shared.config, &admin.shared.resources, &admin.shared.statistics)
    }
}

/// Asks for all consumers of a node, or for those with these IDs.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetConsumers {
    pub(super) ids: Option<BTreeSet<ConsumerId>>,
}

impl Request for GetConsumers {
    const NAME: &'static str = "statistics.consumers";
    type Response = Vec<ConsumerDetails>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let is_wanted =
            |record: &ConsumerRecord| self.ids.as_ref().is_none_or(|ids| ids.contains(&record.id));
        consumer_details(&admin.shared.config, &admin.shared.clock, &admin.shared.statistics, is_wanted)
    }
}

/// Asks how many messages a node's clients have published to each exchange.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetExchanges;

impl Request for GetExchanges {
    const NAME: &'static str = "statistics.exchanges";
    type Response = Vec<ExchangeStats>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        exchange_stats(&admin.shared.statistics)
    }
}

/// Asks for the statistics of the node itself.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetNode;

impl Request for GetNode {
    const NAME: &'static str = "statistics.node";
    type Response = NodeStats;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        node_stats(admin).await
    }
}

/// Asks for a node's share of the statistics of all vhosts, or of one.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetVhosts {
    pub(super) name: Option<String>,
}

impl Request for GetVhosts {
    const NAME: &'static str = "statistics.vhosts";
    type Response = Vec<VhostStats>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let shared = &admin.shared;
        let totals = own_queue_totals(&shared.queues, &shared.statistics).await;
        vhost_stats(&shared.current_topology, &shared.statistics, &totals, self.name.as_deref())
    }
}

/// Asks for the histories of several objects. The response has the same order.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetHistories {
    pub(super) of: Vec<HistoryOf>,
    pub(super) spans: Spans,
}

impl Request for GetHistories {
    const NAME: &'static str = "statistics.histories";
    type Response = Vec<Option<Series>>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let shared = &admin.shared;
        self.of.into_iter().map(|of| history(&shared.clock, &shared.statistics, of, self.spans)).collect()
    }
}

/// Asks for the shovels and federation links that run on a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetShovels;

impl Request for GetShovels {
    const NAME: &'static str = "statistics.shovels";
    type Response = Vec<ShovelStatus>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        admin.shovels.statuses()
    }
}

/// Asks for the current findings of a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetFindings;

impl Request for GetFindings {
    const NAME: &'static str = "statistics.findings";
    type Response = Vec<Finding>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        admin.findings.current().await
    }
}

/// Asks for the failures of a node's clients.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct GetFailures {
    pub(super) only_timeouts: bool,
}

impl Request for GetFailures {
    const NAME: &'static str = "statistics.failures";
    type Response = Vec<FailureEntry>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        let shared = &admin.shared;
        let record = shared.statistics.failures();
        let wanted =
            record.entries().filter(|entry| !self.only_timeouts || entry.failure.reason.is_timeout());
        let convert = |entry: &FailureEntry| {
            let [first_ms, last_ms] = [entry.first_ms, entry.last_ms].map(|ms| shared.clock.to_unix_ms(ms));
            FailureEntry { first_ms, last_ms, ..entry.clone() }
        };
        wanted.map(convert).collect()
    }
}

/// Empties a tap, or starts it. The response is `None` if the node has too many taps.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct ReadTap(pub(super) TapSpec);

impl Request for ReadTap {
    const NAME: &'static str = "statistics.tap";
    type Response = Option<Tapped>;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        admin.shared.events.taps.take(self.0, admin.shared.clock.steady_ms())
    }
}

/// Returns the histories of an object, with the times of the system clock.
fn history(clock: &Clock, statistics: &Statistics, of: HistoryOf, spans: Spans) -> Option<Series> {
    let now_ms = clock.steady_ms();
    let connection = |id| statistics.connections.get(&id).map(|record| Arc::clone(&record));
    let histories = || statistics.histories();
    let mut series = match of {
        HistoryOf::Connection(id) => connection(id)?.history(spans, now_ms),
        HistoryOf::Channel(id, number) => connection(id)?.channel_history(number, spans, now_ms),
        HistoryOf::Node => Some(histories().node(spans, now_ms)),
        HistoryOf::Queue(id) => histories().queue(id, spans, now_ms),
        HistoryOf::Exchange { vhost, name } => {
            histories().exchange(&(vhost.into(), name.into()), spans, now_ms)
        }
        HistoryOf::Vhost(name) => histories().vhost(&name, spans, now_ms),
    }?;
    for sample in series.0.iter_mut().flat_map(|(_, details)| &mut details.samples) {
        sample.timestamp = clock.to_unix_ms(sample.timestamp);
    }
    Some(series)
}

pub(crate) fn connection_stats(
    config: &Config,
    resources: &Resources,
    statistics: &Statistics,
) -> Vec<(ConnectionDetails, ConnectionStats)> {
    let name = &config.node.name;
    let has_alarm = resources.alarms.any_active();
    let all = statistics.connection_records().into_iter();
    all.map(|record| {
        let mut stats = record.stats();
        if has_alarm && stats.state == ConnectionState::Running {
            stats.state = ConnectionState::Blocking;
        }
        (record.details(name), stats)
    })
    .collect()
}

pub(super) fn consumer_details(
    config: &Config,
    clock: &Clock,
    statistics: &Statistics,
    is_wanted: impl Fn(&ConsumerRecord) -> bool,
) -> Vec<ConsumerDetails> {
    let (name, now_ms) = (&config.node.name, clock.now_unix_ms());
    let wanted = statistics.consumer_records().into_iter().filter(|record| is_wanted(record));
    wanted.map(|record| record.details(name, now_ms)).collect()
}

pub(crate) fn exchange_stats(statistics: &Statistics) -> Vec<ExchangeStats> {
    let stats = |(key, counts): (ExchangeKey, _)| {
        let rates = statistics.histories().exchange_rates(&key);
        let unroutable_keys = statistics.unroutable_keys(&key);
        ExchangeStats { vhost: key.0.into(), name: key.1.into(), counts, rates, unroutable_keys }
    };
    statistics.exchanges().into_iter().map(stats).collect()
}

fn vhost_stats(
    current_topology: &CurrentTopology,
    statistics: &Statistics,
    totals: &OwnTotals,
    only: Option<&str>,
) -> Vec<VhostStats> {
    let all = current_topology.snapshot().vhosts().into_iter();
    let stats = |name: Arc<str>| {
        let counts = statistics.vhost_counts(&name);
        let (traffic_rates, rates) = statistics.histories().vhost_rates(&name);
        VhostStats {
            name: name.to_string(),
            recv_oct: counts.recv_oct,
            send_oct: counts.send_oct,
            counts: counts.messages,
            queues: totals.by_vhost.get(&name).copied().unwrap_or_default(),
            traffic_rates,
            rates,
        }
    };
    all.filter(|name| only.is_none_or(|only| *only == **name)).map(stats).collect()
}

pub(crate) async fn node_stats(admin: &Admin) -> NodeStats {
    node_stats_with(admin, &own_queue_totals(&admin.shared.queues, &admin.shared.statistics).await).await
}

fn client_stats(admin: &Admin) -> ClientStats {
    let statistics = &admin.shared.statistics;
    let counted = |protocols: &[ClientProtocol]| {
        let ClientCounts { messages, received_confirm, routed, traffic, sizes, size_sum, .. } =
            statistics.client_counts(protocols);
        let sizes = cumulative_counts(&sizes);
        ClientStats { messages, received_confirm, routed, traffic, sizes, size_sum, ..ClientStats::default() }
    };
    let (mut all, mut by_protocol) =
        (counted(&ClientProtocol::ALL), ClientProtocol::ALL.map(|it| (it, counted(&[it]))));
    for record in statistics.connection_records() {
        record.with_stats(|stats| {
            for sum in [&mut all, &mut by_protocol[record.protocol as usize].1] {
                sum.connections += 1;
                sum.channels += stats.channels.len() as u64;
                sum.publishers +=
                    stats.channels.iter().filter(|channel| channel.counts.publish > 0).count() as u64;
                sum.consumers += stats.channels.iter().map(|channel| channel.consumer_count).sum::<u64>();
            }
        });
    }
    ClientStats {
        connections_max: admin.shared.config.listener.connections_max as u64,
        consumers: statistics.consumers.len() as u64,
        message_rates: statistics.histories().node_rates(),
        by_protocol: by_protocol.into(),
        ..all
    }
}

/// Returns the statistics of this node, with queue totals that the caller has just collected.
pub(crate) async fn node_stats_with(admin: &Admin, totals: &OwnTotals) -> NodeStats {
    let [classic, quorum, stream] = totals.by_type;
    let shared = &admin.shared;
    let statistics = &shared.statistics;
    let client_failures = statistics.failures().totals();
    let alarms = &shared.resources.alarms;
    NodeStats {
        node: shared.queues.own_node(),
        name: shared.config.node.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_ms: shared.clock.started_ms(),
        now_ms: shared.clock.now_ms(),
        process_id: std::process::id(),
        stopped: shared.stopped_parts.list(),
        processors: warren_platform::thread::cores() as u64,
        resources: ResourceStats {
            memory_alarm: alarms.has_memory_alarm(),
            disk_alarm: alarms.has_disk_alarm(),
            majority_alarm: alarms.missing_majorities.any(),
            ..statistics.resources()
        },
        clients: client_stats(admin),
        deaths: statistics.deaths(),
        refused_publishes: statistics.refused_publishes.counts(),
        client_failures,
        churn: statistics.churn(),
        classic,
        quorum,
        stream,
        storage: statistics.storage_stats(),
        groups: group_stats(admin).await,
    }
}

/// Converts counts per bucket to cumulative counts.
fn cumulative_counts(bucket_counts: &[u64]) -> Vec<u64> {
    let sum = |sum: &mut u64, count: &u64| {
        *sum += count;
        Some(*sum)
    };
    bucket_counts.iter().scan(0, sum).collect()
}

/// Returns the state of all groups, as seen by this node.
async fn group_stats(admin: &Admin) -> Vec<GroupStats> {
    let Some(cluster) = &admin.cluster else { return Vec::new() };
    let pending = (METADATA_GROUP..=cluster.layout.groups).map(|group| {
        let (reply, answer) = oneshot::channel();
        cluster.control(group, GroupControl::Status(reply));
        answer
    });
    let pending: Vec<_> = pending.collect();
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut groups = Vec::new();
    for answer in pending {
        if let Ok(Ok(status)) = timeout_at(deadline, answer).await {
            groups.push(group_stats_of(status));
        }
    }
    groups
}

fn group_stats_of(status: GroupStatus) -> GroupStats {
    let members = status.members.into_iter().map(|member| MemberStats {
        node: member.node,
        is_in_sync: member.is_in_sync,
        lag_entries: member.lag_entries,
        lag_bytes: member.lag_bytes,
    });
    GroupStats {
        group: status.group,
        leader: status.leader.unwrap_or(0),
        term: status.term,
        commit: status.commit_index,
        last_index: status.last_index,
        applied: status.applied_index,
        queues: status.queues,
        members: members.collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn nodes_exchange_the_fields_of_all_parts_in_one_object() {
        let queue = json!({"id": 1, "consumers": 2, "consumer_ids": [3, 4], "active_consumer": 3,
            "consumer_capacity": 0.5, "active_ms": 5});
        assert_eq!(to_value(from_value::<QueueStats>(queue.clone()).unwrap()).unwrap(), queue);
        let node: NodeStats = from_value(json!({"fds": 1, "channels": 2, "unknown": 3})).unwrap();
        assert_eq!((node.resources.fds, node.clients.channels), (1, 2));
    }
}
