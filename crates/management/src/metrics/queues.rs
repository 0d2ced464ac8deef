//! Metrics of queues, per queue or summed over a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::exit::MessageFlow;
use warren_broker::queue::WaitReason;
use warren_broker::topology::QueueEntry;
use warren_server::statistics::{NodeStats, QueueStats, QueueTotals};
use warren_server::{ConnectionInfo, Control};

use super::text::{Kind, Text, to_f64};

/// A metric of queues.
pub(super) struct Family {
    /// Name of the metric's group in requests to `/metrics/detailed`.
    pub(super) group: &'static str,
    name: &'static str,
    kind: Kind,
    help: &'static str,
    each: fn(&QueueStats) -> f64,
    /// The value for all queues of the node.
    total: fn(&QueueTotals) -> f64,
}

const COARSE: &str = "queue_coarse_metrics";
const CONSUMERS: &str = "queue_consumer_count";
const FINE: &str = "queue_metrics";
const DELIVERY: &str = "queue_delivery_metrics";
const PUBLISHED: &str = "channel_queue_exchange_metrics";

/// With one closure, the totals of all queues have the same fields as one queue.
macro_rules! family {
    ($group:expr, $name:literal, $kind:ident, $help:literal, |$queue:ident| $each:expr) => {
        family!($group, $name, $kind, $help, |$queue| $each, |$queue| $each)
    };
    ($group:expr, $name:literal, $kind:ident, $help:literal, |$queue:ident| $each:expr, |$totals:ident| $total:expr) => {
        Family {
            group: $group,
            name: $name,
            kind: Kind::$kind,
            help: $help,
            each: |$queue| to_f64($each),
            total: |$totals| to_f64($total),
        }
    };
}

#[rustfmt::skip]
pub(super) const FAMILIES: &[Family] = &[
    family!(COARSE, "queue_messages_ready", Gauge, "Messages ready to be delivered to consumers",
        |queue| queue.ready),
    family!(COARSE, "queue_messages_unacked", Gauge, "Messages delivered to consumers but not yet acknowledged",
        |queue| queue.unacked),
    family!(COARSE, "queue_messages", Gauge, "All messages: the depth of the queue",
        |queue| queue.messages()),
    family!(COARSE, "queue_process_reductions_total", Counter, "Always 0, because queues are not Erlang processes",
        |_queue| 0),
    family!(CONSUMERS, "queue_consumers", Gauge, "Consumers on a queue",
        |queue| u64::from(queue.consumers.count), |totals| totals.consumers),
    Family { group: FINE, name: "queue_consumer_capacity", kind: Kind::Gauge,
        help: "Fraction of time in which consumers could receive messages immediately",
        each: |queue| f64::from(queue.consumers.capacity), total: QueueTotals::consumer_capacity },
    Family { group: FINE, name: "queue_consumer_utilisation", kind: Kind::Gauge, help: "Same as consumer capacity",
        each: |queue| f64::from(queue.consumers.capacity), total: QueueTotals::consumer_capacity },
    family!(FINE, "queue_process_memory_bytes", Gauge, "Memory used by queues and their messages",
        |queue| queue.memory_bytes, |totals| totals.in_memory_bytes),
    family!(FINE, "queue_messages_ram", Gauge, "Messages in memory", |queue| queue.in_memory),
    family!(FINE, "queue_messages_ram_bytes", Gauge, "Bytes of messages in memory",
        |queue| queue.in_memory_bytes),
    family!(FINE, "queue_messages_ready_ram", Gauge, "Ready messages in memory",
        |queue| queue.in_memory.min(queue.ready)),
    family!(FINE, "queue_messages_unacked_ram", Gauge, "Unacknowledged messages in memory",
        |queue| queue.in_memory.min(queue.unacked)),
    family!(FINE, "queue_messages_persistent", Gauge, "Persistent messages", |queue| queue.persistent),
    family!(FINE, "queue_messages_persistent_bytes", Gauge, "Bytes of persistent messages",
        |queue| queue.persistent_bytes),
    family!(FINE, "queue_messages_bytes", Gauge, "Bytes of ready and unacknowledged messages",
        |queue| queue.bytes),
    family!(FINE, "queue_messages_ready_bytes", Gauge, "Bytes of ready messages", |queue| queue.ready_bytes),
    family!(FINE, "queue_messages_unacked_bytes", Gauge, "Bytes of unacknowledged messages",
        |queue| queue.bytes - queue.ready_bytes.min(queue.bytes)),
    family!(FINE, "queue_messages_paged_out", Gauge, "Messages stored on disk only",
        |queue| queue.messages().saturating_sub(queue.in_memory)),
    family!(FINE, "queue_messages_paged_out_bytes", Gauge, "Bytes of messages stored on disk only",
        |queue| queue.bytes.saturating_sub(queue.in_memory_bytes)),
    Family { group: FINE, name: "queue_head_message_timestamp", kind: Kind::Gauge,
        help: "Timestamp property of the first message in the queue",
        each: |queue| queue.head.timestamp_s.map_or(f64::NAN, to_f64), total: |totals| totals.head_timestamp_s.map_or(f64::NAN, to_f64) },
    family!(DELIVERY, "queue_get_ack_total", Counter, "Messages fetched with basic.get and manual acknowledgement",
        |queue| queue.counts.get),
    family!(DELIVERY, "queue_get_total", Counter, "Messages fetched with basic.get and automatic acknowledgement",
        |queue| queue.counts.get_no_ack),
    family!(DELIVERY, "queue_messages_delivered_ack_total", Counter, "Messages delivered to consumers with manual acknowledgement",
        |queue| queue.counts.deliver),
    family!(DELIVERY, "queue_messages_delivered_total", Counter, "Messages delivered to consumers with automatic acknowledgement",
        |queue| queue.counts.deliver_no_ack),
    family!(DELIVERY, "queue_messages_redelivered_total", Counter, "Messages redelivered",
        |queue| queue.counts.redeliver),
    family!(DELIVERY, "queue_messages_acked_total", Counter, "Messages acknowledged by consumers",
        |queue| queue.counts.ack),
    family!(DELIVERY, "queue_get_empty_total", Counter, "basic.get requests on an empty queue",
        |queue| queue.counts.get_empty),
    family!(PUBLISHED, "queue_messages_published_total", Counter, "Messages published to queues",
        |queue| queue.counts.publish),
    family!(PUBLISHED, "queue_exchange_messages_published_total", Counter, "Messages published to queues, through any exchange",
        |queue| queue.counts.publish),
];

/// Writes the sums over all queues of a node.
pub(super) fn write_totals(text: &mut Text, node: &NodeStats) {
    let totals = node.queues();
    let help = "Committed transactions whose messages have not reached all their queues";
    text.one("warren_", "commits_pending", Kind::Gauge, help, to_f64(totals.pending_commits));
    for family in FAMILIES {
        text.one("rabbitmq_", family.name, family.kind, family.help, (family.total)(&totals));
    }
}

/// Writes a metric for each queue.
pub(super) fn write(
    text: &mut Text,
    prefix: &str,
    family: &Family,
    queues: &[(Arc<QueueEntry>, QueueStats)],
) {
    text.family(prefix, family.name, family.kind, family.help);
    for (entry, stats) in queues {
        text.sample(&[("vhost", &entry.vhost), ("queue", &entry.name)], (family.each)(stats));
    }
}

/// Writes metrics that RabbitMQ does not have: the age of the oldest message and the lag of consumers.
pub(super) fn write_ages(text: &mut Text, queues: &[(Arc<QueueEntry>, QueueStats)], now_ms: u64) {
    let age_s = |stats: &QueueStats| {
        stats.waiting_since_ms().map_or(0.0, |oldest_ms| to_f64(now_ms.saturating_sub(oldest_ms)) / 1000.0)
    };
    let help = "Age of the oldest ready message; in a delay queue, the time since it was due";
    text.family("warren_", "queue_oldest_message_age_seconds", Kind::Gauge, help);
    for (entry, stats) in queues {
        text.sample(&[("vhost", &entry.vhost), ("queue", &entry.name)], age_s(stats));
    }
    let help = "Time by which the consumers of a queue lag behind";
    text.family("warren_", "queue_time_lag_seconds", Kind::Gauge, help);
    for (entry, stats) in queues.iter().filter(|(_, stats)| stats.consumers.count > 0) {
        text.sample(&[("vhost", &entry.vhost), ("queue", &entry.name)], age_s(stats));
    }
}

/// Writes why queues deliver none of their messages.
pub(super) fn write_wait_reasons(text: &mut Text, queues: &[(Arc<QueueEntry>, QueueStats)]) {
    text.family(
        "warren_",
        "queue_waiting",
        Kind::Gauge,
        "1 while a queue has messages and cannot deliver them",
    );
    for (entry, stats) in queues {
        let reason = stats.obstacles.as_ref().and_then(|obstacles| obstacles.waiting_for.as_ref());
        if let Some(reason) = if stats.is_stopped { Some(&WaitReason::Damaged) } else { reason } {
            text.sample(&[("vhost", &entry.vhost), ("queue", &entry.name), ("reason", &reason.name())], 1.0);
        }
    }
}

/// Writes how many messages have entered each object, and why they have left. `object` is `queue` or `exchange`, and
/// each flow comes with its vhost and name.
pub(super) fn write_flows(text: &mut Text, object: &str, flows: &[(&str, &str, MessageFlow)]) {
    let name = format!("{object}_messages_entered_total");
    let help = format!("Messages that have entered the {object} since its leader took over");
    text.family("warren_", &name, Kind::Counter, &help);
    for (vhost, name, flow) in flows {
        text.sample(&[("vhost", vhost), (object, name)], to_f64(flow.entered()));
    }
    let name = format!("{object}_messages_left_total");
    let help = format!("Messages that have left the {object} since its leader took over");
    text.family("warren_", &name, Kind::Counter, &help);
    for (vhost, name, flow) in flows {
        for (exit, count) in flow.exits() {
            text.sample(&[("vhost", vhost), (object, name), ("reason", exit.name())], to_f64(count));
        }
    }
}

/// Writes the age of the oldest delivery that a client of this node has not acknowledged. Only that node knows the
/// time, so the metric also has queues of other nodes.
pub(super) fn write_unacked_ages(
    text: &mut Text,
    control: &Control,
    own_queues: &[(Arc<QueueEntry>, QueueStats)],
    connections: &[ConnectionInfo],
) {
    let now_ms = control.now_ms();
    let mut ages_ms: BTreeMap<_, u64> = own_queues.iter().map(|(entry, _)| (entry.id.0, 0)).collect();
    for held in connections.iter().flat_map(|connection| &connection.stats.held_deliveries) {
        let age_ms = ages_ms.entry(held.queue).or_default();
        *age_ms = now_ms.saturating_sub(held.oldest_ms).max(*age_ms);
    }
    let help = "Age of the oldest unacknowledged delivery to a client of this node";
    text.family("warren_", "queue_unacked_oldest_age_seconds", Kind::Gauge, help);
    for entry in control.statistics().declared_queues(|_| true) {
        if let Some(age_ms) = ages_ms.get(&entry.id.0) {
            text.sample(&[("vhost", &entry.vhost), ("queue", &entry.name)], to_f64(*age_ms) / 1000.0);
        }
    }
}
