//! Collects statistics from the queues of this node, and answers statistics requests of other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::history::{Series, Spans};
use super::model::{
    ClientStats, ConnectionDetails, ConnectionStats, ConsumerDetails, ExchangeStats, GroupStats, MemberStats,
    NodeStats, QueueStats, ResourceStats, VhostStats,
};
use super::registry::{ExchangeKey, TotalsByType};
use crate::broker::ids::{ConnectionId, Home, METADATA_GROUP, QueueId};
use crate::broker::topology::QueueEntry;
use crate::node::cluster::inputs::{GroupControl, GroupInput, GroupStatus};
use crate::node::inputs::{MetadataInput, QueueStatsReplyTo, QueueStatsRequest, ShardInput};
use crate::node::resources::resource_alarm::Resource;
use crate::node::shared::Shared;
use crate::node::shovels::status::ShovelStatus;

/// Queues per request, so that a shard or group can do other work in between.
const QUEUES_PER_REQUEST: usize = 512;
/// Timeout for local shards and groups. They always answer, but may be slow on a busy machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Statistics request to another node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum StatsRequest {
    /// Queues led by the node, optionally only those of one vhost, or only one queue.
    Queues {
        vhost: Option<String>,
        name: Option<String>,
    },
    /// Connections with their channels.
    Connections,
    Consumers,
    Exchanges,
    Node,
    /// Vhosts, or only one.
    Vhosts {
        name: Option<String>,
    },
    History {
        of: HistoryOf,
        spans: Spans,
    },
    Shovels,
}

/// An object with histories.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum HistoryOf {
    /// The node that responds.
    Node,
    /// A queue by its ID. Only its leader has a history.
    Queue(u64),
    /// Messages that the node's clients published to an exchange.
    Exchange { vhost: String, name: String },
    /// Clients of a vhost on the node, and queues that the node leads.
    Vhost(String),
    /// A connection. Only its node has a history.
    Connection(ConnectionId),
    /// A channel by its connection and number.
    Channel(ConnectionId, u16),
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) enum StatsResponse {
    Queues(Vec<QueueStats>),
    Connections(Vec<(ConnectionDetails, ConnectionStats)>),
    Consumers(Vec<ConsumerDetails>),
    Exchanges(Vec<ExchangeStats>),
    Node(Box<NodeStats>),
    Vhosts(Vec<VhostStats>),
    History(Option<Series>),
    Shovels(Vec<ShovelStatus>),
}

/// Answers a request with the data of this node.
pub(crate) async fn respond(shared: &Shared, request: StatsRequest) -> StatsResponse {
    match request {
        StatsRequest::Queues { vhost, name } => {
            let with_consumers = name.is_some();
            let queues = declared_queues(shared, vhost.as_deref(), name.as_deref());
            let mut stats = own_queue_stats(shared, &queues, with_consumers).await;
            for queue in &mut stats {
                queue.active_ms = shared.clock.to_unix_ms(queue.active_ms);
                queue.oldest_ms = queue.oldest_ms.map(|oldest_ms| shared.clock.to_unix_ms(oldest_ms));
            }
            StatsResponse::Queues(stats)
        }
        StatsRequest::Connections => StatsResponse::Connections(connection_stats(shared)),
        StatsRequest::Consumers => StatsResponse::Consumers(consumer_details(shared)),
        StatsRequest::Exchanges => StatsResponse::Exchanges(exchange_stats(shared)),
        StatsRequest::Node => StatsResponse::Node(Box::new(node_stats(shared).await)),
        StatsRequest::Vhosts { name } => StatsResponse::Vhosts(vhost_stats(shared, name.as_deref())),
        StatsRequest::History { of, spans } => StatsResponse::History(history(shared, of, spans)),
        StatsRequest::Shovels => StatsResponse::Shovels(shared.shovels.statuses()),
    }
}

/// Returns the histories of an object, with the times of the system clock.
fn history(shared: &Shared, of: HistoryOf, spans: Spans) -> Option<Series> {
    let now_ms = shared.clock.steady_ms();
    let connection = |id| shared.statistics.connections.get(&id).map(|record| Arc::clone(&record));
    let histories = || shared.statistics.histories();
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
        sample.timestamp = shared.clock.to_unix_ms(sample.timestamp);
    }
    Some(series)
}

/// Returns declared queues that clients can name, which excludes internal ones.
pub(crate) fn declared_queues(
    shared: &Shared,
    vhost: Option<&str>,
    name: Option<&str>,
) -> Vec<Arc<QueueEntry>> {
    let topology = shared.topology();
    match (vhost, name) {
        (Some(vhost), Some(name)) => topology.queue(vhost, name).cloned().into_iter().collect(),
        (Some(vhost), None) => topology.queues(vhost),
        (None, _) => topology.vhosts().iter().flat_map(|vhost| topology.queues(vhost)).collect(),
    }
}

/// Task of this node that holds queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QueueOwner {
    Shard(u16),
    Group(u16),
}

type QueuesByOwner = BTreeMap<QueueOwner, Vec<QueueId>>;

/// Returns the queues that this node may lead, sorted by ID. Shards find them faster in this order.
fn by_owner<'q>(shared: &Shared, queues: impl Iterator<Item = &'q Arc<QueueEntry>>) -> QueuesByOwner {
    let mut owners = QueuesByOwner::new();
    for queue in queues {
        let owner = match queue.home {
            Home::Node(home) if home == shared.own_node() => QueueOwner::Shard(queue.shard),
            Home::Node(_) => continue,
            Home::Group(group) => QueueOwner::Group(group),
        };
        owners.entry(owner).or_default().push(queue.id);
    }
    owners.values_mut().for_each(|ids| ids.sort_unstable());
    owners
}

fn send(shared: &Shared, owner: QueueOwner, request: QueueStatsRequest) {
    match owner {
        QueueOwner::Shard(shard) => {
            if let Some(shard) = shared.local_shards().get(usize::from(shard)) {
                shard.push(ShardInput::Statistics(Box::new(request)));
            }
        }
        QueueOwner::Group(group) => {
            if let Some(mailbox) = shared.cluster.as_ref().and_then(|cluster| cluster.group(group)) {
                mailbox.push(GroupInput::Inspect(Box::new(ShardInput::Statistics(Box::new(request)))));
            }
        }
    }
}

/// Queries all local shards and groups at the same time, each in several requests, and passes the answers to `visit`.
/// Those that time out or no longer hold the queues are omitted.
async fn query_owners<T>(
    shared: &Shared,
    owners: &QueuesByOwner,
    with_consumers: bool,
    reply_to: impl Fn(oneshot::Sender<T>) -> QueueStatsReplyTo,
    mut visit: impl FnMut(T),
) {
    let mut remaining: Vec<_> =
        owners.iter().map(|(owner, ids)| (*owner, ids.chunks(QUEUES_PER_REQUEST))).collect();
    while !remaining.is_empty() {
        let mut pending = Vec::new();
        remaining.retain_mut(|(owner, chunks)| {
            let Some(chunk) = chunks.next() else { return false };
            let (reply, answer) = oneshot::channel();
            let request =
                QueueStatsRequest { queues: chunk.to_vec(), with_consumers, reply: reply_to(reply) };
            send(shared, *owner, request);
            pending.push((*owner, answer));
            true
        });
        // Each round has its own deadline. Otherwise one silent owner would use up the time of all others.
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        for (owner, answer) in pending {
            match timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => visit(answer),
                Ok(Err(_)) | Err(_) => remaining.retain(|(unresponsive, _)| *unresponsive != owner),
            }
        }
    }
}

/// Returns statistics of those `queues` that this node leads.
pub(crate) async fn own_queue_stats(
    shared: &Shared,
    queues: &[Arc<QueueEntry>],
    with_consumers: bool,
) -> Vec<QueueStats> {
    let (owners, mut stats) = (by_owner(shared, queues.iter()), Vec::new());
    query_owners(shared, &owners, with_consumers, QueueStatsReplyTo::PerQueue, |more| stats.extend(more))
        .await;
    let histories = shared.statistics.histories();
    for queue in &mut stats {
        queue.rates = histories.queue_rates(queue.id);
    }
    stats
}

/// Returns totals of all queues that this node leads. Passes the statistics of those that have had messages to `visit`,
/// in batches.
pub(crate) async fn own_queue_totals(shared: &Shared, mut visit: impl FnMut(&[QueueStats])) -> TotalsByType {
    let owners = by_owner(shared, shared.topology().named_queues());
    let mut totals = TotalsByType::default();
    let add = |(sums, used): (TotalsByType, Vec<QueueStats>)| {
        totals.iter_mut().zip(&sums).for_each(|(total, sum)| total.merge(sum));
        visit(&used);
    };
    query_owners(shared, &owners, false, QueueStatsReplyTo::Totals, add).await;
    for (total, (counts, flow)) in totals.iter_mut().zip(shared.statistics.deleted_queue_counts()) {
        total.counts.add(&counts);
        total.flow.add(&flow);
    }
    totals
}

pub(crate) fn connection_stats(shared: &Shared) -> Vec<(ConnectionDetails, ConnectionStats)> {
    let name = &shared.config.node.name;
    let has_alarm = shared.resources.alarms.any_active();
    let all = shared.statistics.connections.iter();
    all.map(|record| {
        let mut stats = record.stats();
        if has_alarm && stats.state == super::ConnectionState::Running {
            stats.state = super::ConnectionState::Blocking;
        }
        (record.details(name), stats)
    })
    .collect()
}

fn consumer_details(shared: &Shared) -> Vec<ConsumerDetails> {
    let name = &shared.config.node.name;
    shared.statistics.consumers.iter().map(|record| record.details(name)).collect()
}

pub(crate) fn exchange_stats(shared: &Shared) -> Vec<ExchangeStats> {
    let stats = |(key, counts): (ExchangeKey, _)| {
        let rates = shared.statistics.histories().exchange_rates(&key);
        let unroutable_keys = shared.statistics.unroutable_keys(&key);
        ExchangeStats { vhost: key.0.into(), name: key.1.into(), counts, rates, unroutable_keys }
    };
    shared.statistics.exchanges().into_iter().map(stats).collect()
}

fn vhost_stats(shared: &Shared, only: Option<&str>) -> Vec<VhostStats> {
    let all = shared.topology().vhosts().into_iter();
    let stats = |name: Arc<str>| {
        let counts = shared.statistics.vhost_counts(&name);
        let (traffic_rates, rates) = shared.statistics.histories().vhost_rates(&name);
        VhostStats {
            name: name.to_string(),
            recv_oct: counts.recv_oct,
            send_oct: counts.send_oct,
            counts: counts.messages,
            traffic_rates,
            rates,
        }
    };
    all.filter(|name| only.is_none_or(|only| *only == **name)).map(stats).collect()
}

pub(crate) async fn node_stats(shared: &Shared) -> NodeStats {
    node_stats_with(shared, own_queue_totals(shared, |_| {}).await).await
}

/// Returns the statistics of this node, with queue totals that the caller has just collected.
pub(crate) async fn node_stats_with(shared: &Shared, [classic, quorum, stream]: TotalsByType) -> NodeStats {
    let statistics = &shared.statistics;
    let client_counts = statistics.client_counts();
    let message_rates = statistics.histories().node_rates();
    let (mut channels, mut publishers) = (0, 0);
    for record in &statistics.connections {
        record.with_stats(|stats| {
            channels += stats.channels.len() as u64;
            let publishing = stats.channels.iter().filter(|channel| channel.counts.publish > 0);
            publishers += publishing.count() as u64;
        });
    }
    let alarms = &shared.resources.alarms;
    NodeStats {
        node: shared.own_node(),
        name: shared.config.node.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_ms: shared.clock.started_ms(),
        now_ms: shared.clock.now_ms(),
        process_id: std::process::id(),
        stopped: shared.admin.stopped.list(),
        processors: warren_machine::thread::cores() as u64,
        resources: ResourceStats {
            memory_alarm: alarms.has_memory_alarm(),
            disk_alarm: alarms.has_disk_alarm(),
            majority_alarm: alarms.is_active(Resource::Majority),
            ..statistics.resources()
        },
        clients: ClientStats {
            connections: statistics.connections.len() as u64,
            connections_max: shared.config.listener.connections_max as u64,
            channels,
            consumers: statistics.consumers.len() as u64,
            publishers,
            messages: client_counts.messages,
            received_confirm: client_counts.received_confirm,
            routed: client_counts.routed,
            message_rates,
            traffic: client_counts.traffic,
            sizes: cumulative_counts(&client_counts.sizes),
            size_sum: client_counts.size_sum,
        },
        deaths: statistics.deaths(),
        churn: statistics.churn(),
        classic,
        quorum,
        stream,
        storage: statistics.storage_stats(),
        groups: group_stats(shared).await,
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
async fn group_stats(shared: &Shared) -> Vec<GroupStats> {
    let Some(cluster) = &shared.cluster else { return Vec::new() };
    let pending = (METADATA_GROUP..=cluster.layout.groups).map(|group| {
        let (reply, answer) = oneshot::channel();
        let control = GroupControl::Status(reply);
        match cluster.group(group) {
            _ if group == METADATA_GROUP => shared.metadata.push(MetadataInput::Control(control)),
            Some(mailbox) => mailbox.push(GroupInput::Control(control)),
            None => {}
        }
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
