//! Metrics of a node: the ones that RabbitMQ's dashboards use, and additional ones.

use std::sync::Arc;

use warren_protocol::negotiation::COMPATIBLE_VERSION;
use warren_server::statistics::{ClientStats, NodeStats, QueueTotals, SIZE_BOUNDS_BYTES, SYNC_BUCKETS_US};
use warren_server::{Control, Finding, FindingKind, LoginProtocol, Severity};

use super::text::{Kind, Text, to_f64};

const PREFIX: &str = "rabbitmq_";
const WARREN_PREFIX: &str = "warren_";
/// Queues do not know the protocols of their consumers, so all their counts have this label.
const PROTOCOL: (&str, &str) = ("protocol", "amqp091");

type NodeFamily = (&'static str, Kind, &'static str, fn(&NodeStats) -> u64);
type ClientFamily = (&'static str, Kind, &'static str, fn(&ClientStats) -> u64);

#[rustfmt::skip]
const NODE_FAMILIES: &[NodeFamily] = &[
    ("alarms_file_descriptor_limit", Kind::Untyped, "Always 0, because connections are rejected before file descriptors run out", |_| 0),
    ("alarms_free_disk_space_watermark", Kind::Untyped, "1 while the disk space alarm is active", |node| node.resources.disk_alarm.into()),
    ("alarms_memory_used_watermark", Kind::Untyped, "1 while the memory alarm is active", |node| node.resources.memory_alarm.into()),
    ("connections_opened_total", Kind::Counter, "Connections opened", |node| node.churn.connection_created),
    ("connections_closed_total", Kind::Counter, "Connections closed or lost", |node| node.churn.connection_closed),
    ("channels_opened_total", Kind::Counter, "Channels opened", |node| node.churn.channel_created),
    ("channels_closed_total", Kind::Counter, "Channels closed", |node| node.churn.channel_closed),
    ("queues_declared_total", Kind::Counter, "Queue declarations", |node| node.churn.queue_declared),
    ("queues_created_total", Kind::Counter, "Queues created", |node| node.churn.queue_created),
    ("queues_deleted_total", Kind::Counter, "Queues deleted", |node| node.churn.queue_deleted),
    ("process_open_fds", Kind::Gauge, "Open file descriptors", |node| node.resources.fds),
    ("process_open_tcp_sockets", Kind::Gauge, "Open client connections", |node| node.clients.connections),
    ("process_resident_memory_bytes", Kind::Gauge, "Memory used in bytes", |node| node.resources.memory_bytes),
    ("disk_space_available_bytes", Kind::Gauge, "Disk space available in bytes", |node| node.resources.disk_free_bytes),
    ("process_max_fds", Kind::Gauge, "Limit of open file descriptors", |node| node.resources.fds_max),
    ("process_max_tcp_sockets", Kind::Gauge, "Limit of client connections", |node| node.clients.connections_max),
    ("resident_memory_limit_bytes", Kind::Gauge, "Memory use in bytes above which publishers are blocked", |node| node.resources.memory_limit_bytes),
    ("disk_space_available_limit_bytes", Kind::Gauge, "Free disk space in bytes below which publishers are blocked", |node| node.resources.disk_free_limit_bytes),
    ("erlang_uptime_seconds", Kind::Gauge, "Node uptime", uptime_s),
    ("io_write_bytes_total", Kind::Counter, "Bytes written to the log", |node| node.storage.log_written_bytes),
    ("io_write_ops_total", Kind::Counter, "Synced writes to the log", |node| node.storage.log_syncs),
    ("queue_disk_writes_total", Kind::Counter, "Synced writes to the log, which all queues share", |node| node.storage.log_syncs),
    ("queue_disk_reads_total", Kind::Counter, "Times that queues have read messages from disk", |node| node.storage.cold_reads),
    ("io_sync_ops_total", Kind::Counter, "Syncs of the log", |node| node.storage.log_syncs),
    ("connections", Kind::Gauge, "Connections currently open", |node| node.clients.connections),
    ("channels", Kind::Gauge, "Channels currently open", |node| node.clients.channels),
    ("consumers", Kind::Gauge, "Consumers currently connected", |node| node.clients.consumers),
    ("queues", Kind::Gauge, "Queues hosted on this node", |node| node.queues().queues),
    ("connection_incoming_bytes_total", Kind::Counter, "Bytes received on connections", |node| node.clients.traffic.recv_oct),
    ("connection_outgoing_bytes_total", Kind::Counter, "Bytes sent on connections", |node| node.clients.traffic.send_oct),
    ("connection_incoming_packets_total", Kind::Counter, "Socket reads on connections", |node| node.clients.traffic.recv_cnt),
    ("connection_outgoing_packets_total", Kind::Counter, "Socket writes on connections", |node| node.clients.traffic.send_cnt),
    ("channel_messages_published_total", Kind::Counter, "Messages published on channels", |node| node.clients.messages.publish),
    ("channel_messages_confirmed_total", Kind::Counter, "Messages confirmed on channels", |node| node.clients.messages.confirm),
    ("channel_messages_unroutable_returned_total", Kind::Counter, "Mandatory messages returned as unroutable", |node| node.clients.messages.return_unroutable),
    ("channel_messages_unroutable_dropped_total", Kind::Counter, "Messages dropped as unroutable", |node| node.clients.messages.drop_unroutable),
    ("channel_get_ack_total", Kind::Counter, "Messages fetched with basic.get and manual acknowledgement", |node| node.clients.messages.get),
    ("channel_get_total", Kind::Counter, "Messages fetched with basic.get and automatic acknowledgement", |node| node.clients.messages.get_no_ack),
    ("channel_messages_delivered_ack_total", Kind::Counter, "Messages delivered to consumers with manual acknowledgement", |node| node.clients.messages.deliver),
    ("channel_messages_delivered_total", Kind::Counter, "Messages delivered to consumers with automatic acknowledgement", |node| node.clients.messages.deliver_no_ack),
    ("channel_messages_redelivered_total", Kind::Counter, "Messages redelivered", |node| node.clients.messages.redeliver),
    ("channel_messages_acked_total", Kind::Counter, "Messages acknowledged by consumers", |node| node.clients.messages.ack),
    ("channel_get_empty_total", Kind::Counter, "basic.get requests on an empty queue", |node| node.clients.messages.get_empty),
    ("exchange_messages_published_total", Kind::Counter, "Messages published to exchanges", |node| node.clients.messages.publish),
    ("exchange_messages_confirmed_total", Kind::Counter, "Messages published to exchanges and confirmed", |node| node.clients.messages.confirm),
    ("exchange_messages_unroutable_returned_total", Kind::Counter, "Mandatory messages returned as unroutable", |node| node.clients.messages.return_unroutable),
    ("exchange_messages_unroutable_dropped_total", Kind::Counter, "Messages dropped as unroutable", |node| node.clients.messages.drop_unroutable),
    ("raft_term_total", Kind::Counter, "Sum of the terms of all Raft groups", |node| raft(node, |group| group.term)),
    ("raft_term", Kind::Counter, "Sum of the terms of all Raft groups", |node| raft(node, |group| group.term)),
    ("raft_log_snapshot_index", Kind::Gauge, "Sum of the applied log entries of all Raft groups", |node| raft(node, |group| group.applied)),
    ("raft_snapshot_index", Kind::Gauge, "Sum of the applied log entries of all Raft groups", |node| raft(node, |group| group.applied)),
    ("raft_log_last_applied_index", Kind::Gauge, "Sum of the applied log entries of all Raft groups", |node| raft(node, |group| group.applied)),
    ("raft_last_applied", Kind::Gauge, "Sum of the applied log entries of all Raft groups", |node| raft(node, |group| group.applied)),
    ("raft_log_commit_index", Kind::Gauge, "Sum of the committed log entries of all Raft groups", |node| raft(node, |group| group.commit)),
    ("raft_commit_index", Kind::Gauge, "Sum of the committed log entries of all Raft groups", |node| raft(node, |group| group.commit)),
    ("raft_log_last_written_index", Kind::Gauge, "Sum of the written log entries of all Raft groups", |node| raft(node, |group| group.last_index)),
    ("raft_last_written_index", Kind::Gauge, "Sum of the written log entries of all Raft groups", |node| raft(node, |group| group.last_index)),
];

/// Metrics with the protocol as the only label.
#[rustfmt::skip]
const GLOBAL_FAMILIES: &[ClientFamily] = &[
    ("global_publishers", Kind::Gauge, "Channels that have published", |it| it.publishers),
    ("global_consumers", Kind::Gauge, "Current number of consumers", |it| it.consumers),
    ("global_messages_received_total", Kind::Counter, "Messages received from publishers", |it| it.messages.publish),
    ("global_messages_received_confirm_total", Kind::Counter, "Messages received from publishers that expect confirms", |it| it.received_confirm),
    ("global_messages_confirmed_total", Kind::Counter, "Messages confirmed to publishers", |it| it.messages.confirm),
    ("global_messages_routed_total", Kind::Counter, "Messages routed to queues", |it| it.routed),
    ("global_messages_unroutable_dropped_total", Kind::Counter, "Messages dropped as unroutable", |it| it.messages.drop_unroutable),
    ("global_messages_unroutable_returned_total", Kind::Counter, "Mandatory messages returned as unroutable", |it| it.messages.return_unroutable),
];

#[rustfmt::skip]
const PROTOCOL_FAMILIES: &[ClientFamily] = &[
    ("protocol_connections", Kind::Gauge, "Open connections", |it| it.connections),
    ("protocol_channels", Kind::Gauge, "Open channels, or AMQP 1.0 links", |it| it.channels),
    ("protocol_messages_delivered_total", Kind::Counter, "Messages delivered to consumers", |it| it.messages.deliver_get()),
];

#[rustfmt::skip]
const WARREN_FAMILIES: &[NodeFamily] = &[
    ("log_bytes", Kind::Gauge, "Bytes of the log that a restart would replay", |node| node.storage.log_bytes),
    ("cold_store_bytes", Kind::Gauge, "Size of the cold store in bytes", |node| node.storage.cold_bytes),
    ("storage_damaged_places", Kind::Gauge, "Log segments and parts of the cold store that are known to be damaged",
        |node| node.storage.damaged_places),
    ("storage_damage_found_total", Kind::Counter, "Damaged places that were found, including repaired ones",
        |node| node.storage.damaged_places_found),
    ("alarms_majority_missing", Kind::Gauge, "1 while publishers of this node are affected by a missing cluster majority",
        |node| node.resources.majority_alarm.into()),
    ("stopped_parts", Kind::Gauge, "Queues, Raft groups and tasks that have stopped on this node",
        |node| node.stopped.len() as u64),
    ("undeliverable_total", Kind::Counter, "Confirmed messages that the broker could not deliver to a queue",
        |node| node.deaths.undeliverable),
    ("undeliverable_dropped_total", Kind::Counter, "Undeliverable messages that were not kept, or were removed by the limits",
        |node| node.deaths.dropped),
    ("messages_entered_total", Kind::Counter, "Messages that have entered the queues of this node",
        |node| node.queues().flow.entered()),
];

type ByType = (&'static str, &'static str, fn(&QueueTotals) -> u64);

/// Metrics with protocol and queue type as labels.
#[rustfmt::skip]
const BY_TYPE: &[ByType] = &[
    ("global_messages_delivered_total", "Messages delivered to consumers", |totals| totals.counts.deliver_get()),
    ("global_messages_delivered_consume_auto_ack_total", "Messages delivered to consumers with automatic acknowledgement", |totals| totals.counts.deliver_no_ack),
    ("global_messages_delivered_consume_manual_ack_total", "Messages delivered to consumers with manual acknowledgement", |totals| totals.counts.deliver),
    ("global_messages_delivered_get_auto_ack_total", "Messages fetched with basic.get and automatic acknowledgement", |totals| totals.counts.get_no_ack),
    ("global_messages_delivered_get_manual_ack_total", "Messages fetched with basic.get and manual acknowledgement", |totals| totals.counts.get),
    ("global_messages_get_empty_total", "basic.get requests on an empty queue", |totals| totals.counts.get_empty),
    ("global_messages_redelivered_total", "Messages redelivered", |totals| totals.counts.redeliver),
    ("global_messages_acknowledged_total", "Messages acknowledged by consumers", |totals| totals.counts.ack),
];

fn uptime_s(node: &NodeStats) -> u64 {
    node.now_ms.saturating_sub(node.started_ms) / 1000
}

fn raft(node: &NodeStats, of: fn(&warren_server::statistics::GroupStats) -> u64) -> u64 {
    node.groups.iter().map(of).sum()
}

/// Writes the names of node and cluster; `endpoint` is the requested path.
pub(super) fn write_identity(text: &mut Text, node: &NodeStats, cluster: &str, endpoint: &str) {
    text.family(PREFIX, "build_info", Kind::Untyped, "Version of the broker");
    let version = node.version.as_str();
    let labels = [
        ("rabbitmq_version", COMPATIBLE_VERSION),
        ("product_name", "Warren"),
        ("product_version", version),
        ("prometheus_plugin_version", version),
        ("prometheus_client_version", version),
        ("erlang_version", ""),
    ];
    text.sample(&labels, 1.0);
    text.family(PREFIX, "identity_info", Kind::Untyped, "Names of the node and its cluster");
    let labels = [
        ("rabbitmq_node", node.name.as_str()),
        ("rabbitmq_cluster", cluster),
        ("rabbitmq_cluster_permanent_id", cluster),
        ("rabbitmq_endpoint", endpoint),
    ];
    text.sample(&labels, 1.0);
}

/// Writes the metrics of RabbitMQ's dashboards, except sums that are reported per object.
pub(super) fn write(text: &mut Text, node: &NodeStats, is_per_object: impl Fn(&str) -> bool) {
    for (name, kind, help, value) in NODE_FAMILIES.iter().filter(|family| !is_per_object(family.0)) {
        text.one(PREFIX, name, *kind, help, to_f64(value(node)));
    }
    let help = "Start time of the node in Unix seconds";
    text.one("", "process_start_time_seconds", Kind::Gauge, help, to_f64(node.started_ms / 1000));
    let help = "Always empty, because RabbitMQ's stream protocol is not supported";
    text.family(PREFIX, "stream_consumer_max_offset_lag", Kind::Gauge, help);
    let mean_s = mean_sync_s(node);
    for name in ["raft_entry_commit_latency_seconds", "raft_commit_latency_seconds"] {
        text.one(PREFIX, name, Kind::Gauge, "Mean duration of log syncs", mean_s);
    }
    let help = "Time spent in syncs of the log";
    let sync_s = to_f64(node.storage.log_sync_us) / 1e6;
    text.one(PREFIX, "io_sync_time_seconds_total", Kind::Counter, help, sync_s);
    for (prefix, families) in [(PREFIX, GLOBAL_FAMILIES), (WARREN_PREFIX, PROTOCOL_FAMILIES)] {
        for (name, kind, help, value) in families {
            text.family(prefix, name, *kind, help);
            for (protocol, clients) in &node.clients.by_protocol {
                text.sample(&[("protocol", protocol.label())], to_f64(value(clients)));
            }
        }
    }
    for (name, help, value) in BY_TYPE {
        text.family(PREFIX, name, Kind::Counter, help);
        let types = [
            ("rabbit_classic_queue", &node.classic),
            ("rabbit_quorum_queue", &node.quorum),
            ("rabbit_stream_queue", &node.stream),
        ];
        for (queue_type, totals) in types {
            text.sample(&[PROTOCOL, ("queue_type", queue_type)], to_f64(value(totals)));
        }
    }
    write_dead_letters(text, node);
    text.family(PREFIX, "message_size_bytes", Kind::Histogram, "Size of messages received from publishers");
    for (protocol, clients) in &node.clients.by_protocol {
        let buckets: Vec<_> = SIZE_BOUNDS_BYTES
            .iter()
            .zip(&clients.sizes)
            .map(|(bound, count)| (to_f64(*bound), *count))
            .collect();
        let total = clients.sizes.last().copied().unwrap_or(0);
        text.histogram(&[("protocol", protocol.label())], &buckets, total, to_f64(clients.size_sum));
    }
}

/// Writes the login attempts at this node, and the number of nodes that it cannot reach.
pub(super) fn write_logins_and_peers(text: &mut Text, control: &Control) {
    let families = [
        ("auth_attempts_total", "Login attempts", [1, 1]),
        ("auth_attempts_succeeded_total", "Successful logins", [1, 0]),
        ("auth_attempts_failed_total", "Refused logins", [0, 1]),
    ];
    for (name, help, [per_success, per_failure]) in families {
        text.family(PREFIX, name, Kind::Counter, help);
        for (label, protocol) in [("amqp091", LoginProtocol::Amqp), ("http", LoginProtocol::Http)] {
            let (succeeded, failed) = control.login_attempts().totals(protocol);
            text.sample(&[("protocol", label)], to_f64(succeeded * per_success + failed * per_failure));
        }
    }
    let (help, count) = ("Nodes that this node cannot reach", control.cluster().unreachable_nodes() as u64);
    text.one(PREFIX, "unreachable_cluster_peers_count", Kind::Gauge, help, to_f64(count));
}

fn write_dead_letters(text: &mut Text, node: &NodeStats) {
    let reasons = [
        ("maxlen", node.deaths.maxlen),
        ("rejected", node.deaths.rejected),
        ("expired", node.deaths.expired),
        ("delivery_limit", node.deaths.delivery_limit),
        ("confirmed", node.deaths.confirmed),
    ];
    for (reason, count) in reasons {
        let name = format!("global_messages_dead_lettered_{reason}_total");
        text.family(
            PREFIX,
            &name,
            Kind::Counter,
            "Messages dead-lettered for the reason in the metric's name",
        );
        // Dead letters stay in their queue until all target queues have stored them.
        let labels = [("queue_type", "rabbit_classic_queue"), ("dead_letter_strategy", "at_least_once")];
        text.sample(&labels, to_f64(count));
    }
}

fn mean_sync_s(node: &NodeStats) -> f64 {
    let storage = &node.storage;
    if storage.log_syncs == 0 { 0.0 } else { to_f64(storage.log_sync_us) / to_f64(storage.log_syncs) / 1e6 }
}

/// Writes metrics that RabbitMQ does not have.
pub(super) fn write_warren_families(text: &mut Text, node: &NodeStats) {
    text.family(WARREN_PREFIX, "build_info", Kind::Gauge, "Version of the broker");
    text.sample(&[("version", &node.version)], 1.0);
    let storage = &node.storage;
    for (name, kind, help, value) in WARREN_FAMILIES {
        text.one(WARREN_PREFIX, name, *kind, help, to_f64(value(node)));
    }
    text.family(
        WARREN_PREFIX,
        "messages_left_total",
        Kind::Counter,
        "Messages that have left the queues of this node",
    );
    for (exit, count) in node.queues().flow.exits() {
        text.sample(&[("reason", exit.name())], to_f64(count));
    }
    text.family(
        WARREN_PREFIX,
        "publishes_refused_total",
        Kind::Counter,
        "Publishes that were not stored, counted once per queue",
    );
    for (reason, count) in &node.refused_publishes {
        text.sample(&[("reason", reason)], to_f64(*count));
    }
    let help = "Refusals, errors and lost connections of clients; `warren failures` describes them";
    text.family(WARREN_PREFIX, "client_failures_total", Kind::Counter, help);
    for (reason, count) in &node.client_failures {
        text.sample(&[("reason", reason)], to_f64(*count));
    }
    text.family(WARREN_PREFIX, "log_sync_duration_seconds", Kind::Histogram, "Duration of log syncs");
    let bounds = SYNC_BUCKETS_US.iter().zip(&storage.log_syncs_within);
    let buckets: Vec<_> = bounds.map(|(bound_us, count)| (to_f64(*bound_us) / 1e6, *count)).collect();
    text.histogram(&[], &buckets, storage.log_syncs, to_f64(storage.log_sync_us) / 1e6);
    let oldest_ms = node.queues().oldest_ms;
    let age_s = oldest_ms.map_or(0.0, |oldest_ms| to_f64(node.now_ms.saturating_sub(oldest_ms)) / 1000.0);
    let help = "Age of the oldest ready message in all queues of the node; in delay queues, the time since it was due";
    text.one(WARREN_PREFIX, "oldest_message_age_seconds", Kind::Gauge, help, age_s);
    write_groups(text, node);
}

fn write_groups(text: &mut Text, node: &NodeStats) {
    text.family(
        WARREN_PREFIX,
        "group_leader",
        Kind::Gauge,
        "1 if this node leads the Raft group, otherwise 0",
    );
    for group in &node.groups {
        let leads = f64::from(u8::from(group.leader == node.node));
        text.sample(&[("group", &group.group.to_string())], leads);
    }
    let led_groups = || node.groups.iter().filter(|group| group.leader == node.node);
    let families = [
        ("replication_lag_entries", "Replication lag of a follower in log entries"),
        ("replication_lag_bytes", "Replication lag of a follower in bytes"),
    ];
    for (name, help) in families {
        text.family(WARREN_PREFIX, name, Kind::Gauge, help);
        for group in led_groups() {
            for member in group.members.iter().filter(|member| member.node != node.node) {
                let lag = if name.ends_with("bytes") { member.lag_bytes } else { member.lag_entries };
                let (group, member) = (group.group.to_string(), member.node.to_string());
                text.sample(&[("group", &group), ("member", &member)], to_f64(lag));
            }
        }
    }
}

/// Writes the number of this node's findings of each kind.
pub(super) fn write_findings(text: &mut Text, findings: &[Finding]) {
    text.family(
        "warren_",
        "findings",
        Kind::Gauge,
        "Problems that need attention; `warren doctor` describes them",
    );
    for kind in FindingKind::ALL {
        for severity in [kind.severity(), Severity::Note] {
            let count =
                findings.iter().filter(|it| (it.kind, it.severity) == (*kind, severity)).count() as u64;
            // Most kinds are never a note.
            if count > 0 || severity != Severity::Note {
                text.sample(&[("kind", kind.name()), ("severity", severity.name())], to_f64(count));
            }
        }
    }
}

/// Takes the vhosts that have the limit `max-stored-bytes`, each with its stored bytes and that limit.
pub(super) fn write_stored_bytes(text: &mut Text, vhosts: &[(Arc<str>, u64, u64)]) {
    if vhosts.is_empty() {
        return;
    }
    text.family(
        WARREN_PREFIX,
        "vhost_stored_bytes",
        Kind::Gauge,
        "Size of a vhost's messages in the whole cluster",
    );
    vhosts.iter().for_each(|(vhost, bytes, _)| text.sample(&[("vhost", vhost)], to_f64(*bytes)));
    text.family(
        WARREN_PREFIX,
        "vhost_stored_limit_bytes",
        Kind::Gauge,
        "Size at which a vhost refuses publishes",
    );
    vhosts.iter().for_each(|(vhost, _, limit)| text.sample(&[("vhost", vhost)], to_f64(*limit)));
}
