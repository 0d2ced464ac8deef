//! A queue in JSON.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};

use crate::broker::arguments::QueueType;
use crate::broker::queue::{GroupStats, ProducerStats, TenantStats};
use crate::management::api::common::{ConnectionSummary, GarbageCollection, Reductions, Table};
use crate::management::api::consumers::ConsumerRow;
use crate::management::api::numbers::{Histories, MessageStats, Rate, time_text};
use crate::node::statistics::QueueStats;
use crate::node::{PolicyInfo, QueueDetail, QueueInfo};

/// Time without activity after which a queue is idle.
const IDLE_MS: u64 = 5_000;

/// A queue with its statistics.
pub(super) struct Row {
    queue: QueueInfo,
    /// Details that are only included when a single queue is requested.
    detail: Option<RowDetail>,
    now_ms: u64,
}

struct RowDetail {
    consumers: Vec<ConsumerRow>,
    owner: Option<ConnectionSummary>,
    histories: Histories,
}

/// A queue without statistics, or only with its message counts.
pub(super) struct BasicRow {
    pub(super) queue: QueueInfo,
    pub(super) with_totals: bool,
}

#[derive(Serialize)]
struct BasicQueueFields<'a> {
    arguments: Table<'a>,
    auto_delete: bool,
    durable: bool,
    exclusive: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages_ready: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages_unacknowledged: Option<u64>,
    name: &'a str,
    node: &'a str,
    state: &'a str,
    #[serde(rename = "type")]
    kind: &'a str,
    vhost: &'a str,
}

#[derive(Serialize)]
struct QueueFields<'a> {
    arguments: Table<'a>,
    auto_delete: bool,
    backing_queue_status: BackingQueueStatus,
    consumer_capacity: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_details: Option<&'a [ConsumerRow]>,
    consumer_utilisation: f64,
    consumers: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliveries: Option<[(); 0]>,
    durable: bool,
    effective_policy_definition: Table<'a>,
    exclusive: bool,
    exclusive_consumer_tag: Option<&'a str>,
    garbage_collection: GarbageCollection,
    head_message_timestamp: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    incoming: Option<[(); 0]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    members: Option<&'a [String]>,
    memory: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_groups: Option<&'a GroupStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenants: Option<&'a TenantStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producers: Option<&'a ProducerStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    committed_offset: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_timestamp: Option<Option<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    segments: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missed_messages: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    readers: Option<BTreeMap<&'a str, u32>>,
    message_bytes: u64,
    message_bytes_paged_out: u64,
    message_bytes_persistent: u64,
    message_bytes_ram: u64,
    message_bytes_ready: u64,
    message_bytes_unacknowledged: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    message_stats: Option<MessageStats>,
    messages: u64,
    messages_delayed: u64,
    messages_details: Rate,
    messages_paged_out: u64,
    messages_persistent: u64,
    messages_ram: u64,
    messages_ready: u64,
    messages_ready_details: Rate,
    messages_ready_ram: u64,
    messages_unacknowledged: u64,
    messages_unacknowledged_details: Rate,
    messages_unacknowledged_ram: u64,
    name: &'a str,
    node: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_message_received_timestamp: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    online: Option<&'a [String]>,
    operator_policy: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner_pid_details: Option<&'a ConnectionSummary>,
    policy: Option<&'a str>,
    recoverable_slaves: Option<[(); 0]>,
    reductions: u64,
    reductions_details: Reductions,
    single_active_consumer_tag: Option<&'a str>,
    state: &'a str,
    #[serde(rename = "type")]
    kind: &'a str,
    vhost: &'a str,
}

/// The parts of RabbitMQ's queue storage statistics that apply to Warren.
#[derive(Serialize)]
struct BackingQueueStatus {
    mode: &'static str,
    len: u64,
    avg_ingress_rate: f64,
    avg_egress_rate: f64,
    avg_ack_ingress_rate: f64,
    avg_ack_egress_rate: f64,
}

impl Row {
    pub(super) fn new(queue: QueueInfo, now_ms: u64) -> Self {
        Self { queue, detail: None, now_ms }
    }

    pub(super) fn with_detail(detail: QueueDetail, histories: Histories, now_ms: u64) -> Self {
        let QueueDetail { queue, consumers, owner } = detail;
        let consumers = consumers.into_iter().map(ConsumerRow).collect();
        let owner = owner.map(|connection| ConnectionSummary::of(&connection));
        Self { queue, detail: Some(RowDetail { consumers, owner, histories }), now_ms }
    }

    fn serialize_stats<S: Serializer>(
        &self,
        stats: &QueueStats,
        policy: &PolicyInfo,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let entry = &self.queue.entry;
        let detail = self.detail.as_ref();
        let is_replicated = entry.settings.queue_type != QueueType::Classic;
        let features = stats.features.as_deref();
        let stream = features.and_then(|features| features.stream.as_ref());
        let histories = detail.map(|detail| &detail.histories);
        let rate = |name: &str| histories.map_or(Rate::Current(0.0), |histories| histories.rate(name, 0.0));
        let sum = histories.and_then(|all| all.sum(&["messages_ready", "messages_unacknowledged"]));
        let message_stats = MessageStats::of_queue(&stats.counts, stats.rates.as_deref());
        let rates = stats.rates.as_deref().copied().unwrap_or_default();
        let [publish, .., ack] = rates;
        let (ready, messages) = (stats.ready, stats.messages());
        let unacked_bytes = stats.bytes.saturating_sub(stats.ready_bytes);
        let is_idle = self.now_ms.saturating_sub(stats.active_ms) >= IDLE_MS;
        let in_memory = stats.in_memory.min(messages);
        let consumers = detail.map(|detail| detail.consumers.as_slice());
        let active = stats.active_consumer;
        let is_active = |consumer: &&'_ ConsumerRow| Some(consumer.0.details.id) == active;
        let single_active = consumers.and_then(|consumers| consumers.iter().find(is_active));
        let exclusive =
            consumers.and_then(|consumers| consumers.iter().find(|consumer| consumer.0.details.exclusive));
        let fields = QueueFields {
            arguments: Table(&entry.arguments),
            auto_delete: entry.auto_delete,
            backing_queue_status: BackingQueueStatus {
                mode: "default",
                len: ready,
                avg_ingress_rate: f64::from(publish),
                avg_egress_rate: f64::from(ack),
                avg_ack_ingress_rate: f64::from(ack),
                avg_ack_egress_rate: f64::from(ack),
            },
            consumer_capacity: f64::from(stats.consumer_capacity),
            consumer_details: consumers,
            consumer_utilisation: f64::from(stats.consumer_capacity),
            consumers: stats.consumers,
            deliveries: detail.map(|_| []),
            durable: entry.durable,
            effective_policy_definition: Table(&policy.definition),
            exclusive: entry.exclusive.is_some(),
            exclusive_consumer_tag: exclusive.map(|consumer| consumer.0.details.tag.as_str()),
            garbage_collection: GarbageCollection::default(),
            head_message_timestamp: stats.head_timestamp_s,
            idle_since: is_idle.then(|| time_text(stats.active_ms)),
            incoming: detail.map(|_| []),
            leader: is_replicated.then_some(&self.queue.node),
            members: is_replicated.then_some(&self.queue.members),
            memory: stats.memory_bytes,
            message_groups: features.and_then(|features| features.groups.as_ref()),
            tenants: features.and_then(|features| features.tenants.as_ref()),
            producers: features.and_then(|features| features.producers.as_ref()),
            first_offset: stream.map(|stream| stream.first_offset),
            committed_offset: stream.map(|stream| stream.committed_offset),
            first_timestamp: stream.map(|stream| stream.first_timestamp),
            segments: stream.map(|stream| stream.segments),
            stream_bytes: stream.map(|stream| stream.stream_bytes),
            missed_messages: stream.map(|stream| stream.missed_messages),
            readers: entry
                .settings
                .is_stream()
                .then(|| BTreeMap::from([(self.queue.node.as_str(), stats.consumers)])),
            message_bytes: stats.bytes,
            message_bytes_paged_out: stats.bytes.saturating_sub(stats.in_memory_bytes),
            message_bytes_persistent: stats.persistent_bytes,
            message_bytes_ram: stats.in_memory_bytes,
            message_bytes_ready: stats.ready_bytes,
            message_bytes_unacknowledged: unacked_bytes,
            message_stats: message_stats.map(|message_stats| match histories {
                Some(histories) => message_stats.with(histories),
                None => message_stats,
            }),
            messages,
            messages_delayed: stats.delayed,
            messages_details: sum.map_or_else(Rate::default, Rate::History),
            messages_paged_out: messages - in_memory,
            messages_persistent: stats.persistent,
            messages_ram: in_memory,
            messages_ready: ready,
            messages_ready_details: rate("messages_ready"),
            messages_ready_ram: in_memory.min(ready),
            messages_unacknowledged: stats.unacked,
            messages_unacknowledged_details: rate("messages_unacknowledged"),
            messages_unacknowledged_ram: stats.unacked.min(in_memory),
            name: &entry.name,
            node: &self.queue.node,
            oldest_message_received_timestamp: stats.oldest_ms,
            online: is_replicated.then_some(&self.queue.online),
            operator_policy: policy.operator_policy.as_deref(),
            owner_pid_details: detail.and_then(|detail| detail.owner.as_ref()),
            policy: policy.policy.as_deref(),
            recoverable_slaves: None,
            reductions: 0,
            reductions_details: Reductions::default(),
            single_active_consumer_tag: single_active.map(|consumer| consumer.0.details.tag.as_str()),
            state: self.queue.state.as_str(),
            kind: entry.settings.queue_type.name(),
            vhost: &entry.vhost,
        };
        fields.serialize(serializer)
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let no_stats = QueueStats { active_ms: self.now_ms, ..QueueStats::default() };
        let totals = self.queue.stats.as_ref().unwrap_or(&no_stats);
        self.serialize_stats(totals, &self.queue.policy(), serializer)
    }
}

impl Serialize for BasicRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let QueueInfo { entry, stats, state, node, .. } = &self.queue;
        let totals = stats.as_ref().filter(|_| self.with_totals);
        let fields = BasicQueueFields {
            arguments: Table(&entry.arguments),
            auto_delete: entry.auto_delete,
            durable: entry.durable,
            exclusive: entry.exclusive.is_some(),
            messages: totals.map(QueueStats::messages),
            messages_ready: totals.map(|totals| totals.ready),
            messages_unacknowledged: totals.map(|totals| totals.unacked),
            name: &entry.name,
            node,
            state: state.as_str(),
            kind: entry.settings.queue_type.name(),
            vhost: &entry.vhost,
        };
        fields.serialize(serializer)
    }
}
