//! A queue in JSON.

use std::collections::BTreeMap;

use amq_protocol::types::FieldTable;
use serde::{Serialize, Serializer};
use warren_server::statistics::{HistoryOf, QueueStats};
use warren_server::{QueueDetail, QueueInfo, Waiting};

use crate::api::common::{ConnectionSummary, EMPTY_LIST, GarbageCollection, NULL, Object, Table};
use crate::api::consumers::ConsumerRow;
use crate::api::numbers::{HasHistories, Histories, MessageStats, Rate, flow_json, time_text};

/// Time without activity after which a queue is idle.
const IDLE_MS: u64 = 5_000;

/// A queue with its statistics.
pub(super) struct Row {
    queue: QueueInfo,
    now_ms: u64,
    /// Like the owner, only included when a single queue is requested.
    consumers: Option<Vec<ConsumerRow>>,
    owner: Option<ConnectionSummary>,
    excluded_policies: Vec<String>,
    histories: Histories,
}

/// A queue without statistics, or only with its message counts.
pub(super) struct BasicRow {
    pub(super) queue: QueueInfo,
    pub(super) with_totals: bool,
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
        Self {
            queue,
            now_ms,
            consumers: None,
            owner: None,
            excluded_policies: Vec::new(),
            histories: Histories::default(),
        }
    }

    pub(super) fn with_detail(detail: QueueDetail, histories: Histories, now_ms: u64) -> Self {
        let QueueDetail { queue, consumers, owner, excluded_policies } = detail;
        let consumers = Some(consumers.into_iter().map(ConsumerRow).collect());
        let owner = owner.map(|connection| ConnectionSummary::of(&connection));
        Self { queue, now_ms, consumers, owner, excluded_policies, histories }
    }

    /// Writes the fields of message groups, tenants, producers and streams.
    fn write_features<S: Serializer>(
        &self,
        stats: &QueueStats,
        object: &mut Object<S>,
    ) -> Result<(), S::Error> {
        let features = stats.features.as_deref();
        let stream = features.and_then(|features| features.stream.as_ref());
        let waits =
            "The policy changes tenants or message groups. The change takes effect when the queue is empty.";
        let waiting = features.filter(|features| features.is_policy_waiting).map(|_| waits.to_owned());
        let replicas = self.queue.is_clustered.then_some(self.queue.members.len());
        let mut problems = self.queue.entry.policy_problems(replicas);
        problems.extend(self.excluded_policies.iter().cloned().chain(waiting));
        object.optional("policy_problem", (!problems.is_empty()).then(|| problems.join(" ")))?;
        object.optional("message_groups", features.and_then(|features| features.groups.as_ref()))?;
        object.optional("tenants", features.and_then(|features| features.tenants.as_ref()))?;
        object.optional("producers", features.and_then(|features| features.producers.as_ref()))?;
        object.optional("first_offset", stream.map(|stream| stream.first_offset))?;
        object.optional("committed_offset", stream.map(|stream| stream.committed_offset))?;
        object.optional("first_timestamp", stream.map(|stream| stream.first_timestamp))?;
        object.optional("segments", stream.map(|stream| stream.segments))?;
        object.optional("stream_bytes", stream.map(|stream| stream.stream_bytes))?;
        object.optional("missed_messages", stream.map(|stream| stream.missed_messages))?;
        let readers = || BTreeMap::from([(self.queue.node.as_str(), stats.consumers.count)]);
        object.optional("readers", self.queue.entry.settings.is_stream().then(readers))
    }

    /// Writes the replicas as RabbitMQ does for a quorum queue, also for a replicated classic one.
    fn write_replicas<S: Serializer>(&self, object: &mut Object<S>) -> Result<(), S::Error> {
        let QueueInfo { entry, node, members, online, in_sync, .. } = &self.queue;
        if !entry.is_replicated() && !entry.settings.is_quorum() && !entry.settings.is_stream() {
            return Ok(());
        }
        object.field("leader", node)?;
        object.field("members", members)?;
        object.field("online", online)?;
        object.field("in_sync", in_sync)
    }

    /// Writes the numbers, sizes and rates of messages.
    fn write_messages<S: Serializer>(
        &self,
        stats: &QueueStats,
        object: &mut Object<S>,
    ) -> Result<(), S::Error> {
        let rate = |name: &str| self.histories.rate(name, 0.0);
        let message_stats = MessageStats::of_queue(&stats.counts, stats.rates.as_deref());
        let (ready, messages) = (stats.ready, stats.messages());
        let unacked_bytes = stats.bytes.saturating_sub(stats.ready_bytes);
        let in_memory = stats.in_memory.min(messages);
        object.field("backlog", stats.backlog())?;
        object.field("flow", flow_json(&stats.flow))?;
        object.field("message_bytes", stats.bytes)?;
        object.field("message_bytes_paged_out", stats.bytes.saturating_sub(stats.in_memory_bytes))?;
        object.field("message_bytes_persistent", stats.persistent_bytes)?;
        object.field("message_bytes_ram", stats.in_memory_bytes)?;
        object.field("message_bytes_ready", stats.ready_bytes)?;
        object.field("message_bytes_unacknowledged", unacked_bytes)?;
        object.optional("message_stats", message_stats.map(|stats| stats.with(&self.histories)))?;
        object.field("messages", messages)?;
        object.field("messages_delayed", stats.delayed)?;
        object.field("messages_delayed_details", rate("messages_delayed"))?;
        object.field("messages_details", self.histories.depth_rate())?;
        object.field("messages_paged_out", messages - in_memory)?;
        object.field("messages_persistent", stats.persistent)?;
        object.field("messages_ram", in_memory)?;
        object.field("messages_ready", ready)?;
        object.field("messages_ready_details", rate("messages_ready"))?;
        object.field("messages_ready_ram", in_memory.min(ready))?;
        object.field("messages_unacknowledged", stats.unacked)?;
        object.field("messages_unacknowledged_details", rate("messages_unacknowledged"))?;
        object.field("messages_unacknowledged_ram", stats.unacked.min(in_memory))
    }
}

/// Returns a delivery limit as RabbitMQ shows it. NServiceBus reads it to decide whether it must lift the limit.
fn delivery_limit(limit: u64) -> serde_json::Value {
    if limit == u64::MAX { "unlimited".into() } else { limit.into() }
}

impl HasHistories for Row {
    fn history_of(&self) -> HistoryOf {
        HistoryOf::Queue(self.queue.entry.id.0)
    }

    fn set_histories(&mut self, histories: Histories) {
        self.histories = histories;
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let no_stats = QueueStats { active_ms: self.now_ms, ..QueueStats::default() };
        let stats = self.queue.stats.as_ref().unwrap_or(&no_stats);
        let entry = &self.queue.entry;
        let (policy, no_policy) = (entry.effective_policy.as_deref(), FieldTable::default());
        let definition = policy.map_or(&no_policy, |policy| &policy.definition);
        let operator_policy = policy.and_then(|policy| policy.operator_policy.as_ref());
        let rates = stats.rates.as_deref().copied().unwrap_or_default();
        let [publish, .., ack] = rates;
        let is_idle = self.now_ms.saturating_sub(stats.active_ms) >= IDLE_MS;
        let consumers = self.consumers.as_deref();
        let details = || consumers.into_iter().flatten().map(|consumer| &consumer.0.details);
        let single_active = details().find(|consumer| Some(consumer.id) == stats.consumers.active);
        let exclusive = details().find(|consumer| consumer.exclusive);
        let mut object = Object::new(serializer)?;
        object.field("arguments", Table(&entry.arguments))?;
        object.field("auto_delete", entry.auto_delete)?;
        object.field(
            "backing_queue_status",
            BackingQueueStatus {
                mode: "default",
                len: stats.ready,
                avg_ingress_rate: f64::from(publish),
                avg_egress_rate: f64::from(ack),
                avg_ack_ingress_rate: f64::from(ack),
                avg_ack_egress_rate: f64::from(ack),
            },
        )?;
        object.field("consumer_capacity", f64::from(stats.consumers.capacity))?;
        object.optional("consumer_details", consumers)?;
        object.field("consumer_utilisation", f64::from(stats.consumers.capacity))?;
        object.optional("consumers", self.queue.stats.as_ref().map(|stats| stats.consumers.count))?;
        object.optional("delay_queue", stats.head.is_delay_queue.then_some(true))?;
        object.optional("next_due_at_ms", stats.head.next_due_ms)?;
        object.optional("deliveries", consumers.map(|_| EMPTY_LIST))?;
        object.optional("delivery_limit", entry.settings.delivery_limit.map(delivery_limit))?;
        object.field("durable", entry.durable)?;
        object.field("effective_policy_definition", Table(definition))?;
        object.field("exclusive", entry.exclusive.is_some())?;
        object.field("exclusive_consumer_tag", exclusive.map(|consumer| &consumer.tag))?;
        object.field("garbage_collection", GarbageCollection::default())?;
        object.field("head_message_timestamp", stats.head.timestamp_s)?;
        object.optional("idle_since", is_idle.then(|| time_text(stats.active_ms)))?;
        object.optional("incoming", consumers.map(|_| EMPTY_LIST))?;
        self.write_replicas(&mut object)?;
        object.field("memory", stats.memory_bytes)?;
        self.write_features(stats, &mut object)?;
        // The numbers of a queue whose node is down are unknown. A script that read 0 might delete it as empty.
        if self.queue.stats.is_some() {
            self.write_messages(stats, &mut object)?;
        }
        object.field("name", &*entry.name)?;
        object.field("node", &self.queue.node)?;
        object.optional("oldest_message_received_timestamp", stats.head.oldest_ms)?;
        object.field("operator_policy", operator_policy.map(|policy| &*policy.name))?;
        object.optional("owner_pid_details", self.owner.as_ref())?;
        object.field("policy", policy.and_then(|policy| Some(&*policy.policy.as_ref()?.name)))?;
        object.optional("previous_arguments", entry.previous_arguments.as_ref().map(|it| Table(&it.0)))?;
        object.field("recoverable_slaves", NULL)?;
        object.field("reductions", 0)?;
        object.field("reductions_details", Rate::default())?;
        object.field("single_active_consumer_tag", single_active.map(|consumer| &consumer.tag))?;
        object.field("state", self.queue.state)?;
        object.field("type", entry.settings.queue_type.name())?;
        object.field("vhost", &*entry.vhost)?;
        object.field("waiting_for", Waiting::of(&self.queue))?;
        let warnings = || entry.ineffective_settings().iter().map(ToString::to_string).collect::<Vec<_>>();
        object.optional("warnings", consumers.map(|_| warnings()))?;
        object.end()
    }
}

impl Serialize for BasicRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let QueueInfo { entry, stats, state, node, .. } = &self.queue;
        let totals = stats.as_ref().filter(|_| self.with_totals);
        let mut object = Object::new(serializer)?;
        object.field("arguments", Table(&entry.arguments))?;
        object.field("auto_delete", entry.auto_delete)?;
        object.field("durable", entry.durable)?;
        object.field("exclusive", entry.exclusive.is_some())?;
        object.optional("messages", totals.map(QueueStats::messages))?;
        object.optional("messages_ready", totals.map(|totals| totals.ready))?;
        object.optional("messages_unacknowledged", totals.map(|totals| totals.unacked))?;
        object.field("name", &*entry.name)?;
        object.field("node", node)?;
        object.field("state", state)?;
        object.field("type", entry.settings.queue_type.name())?;
        object.field("vhost", &*entry.vhost)?;
        object.end()
    }
}
