//! Metrics of single connections, channels and exchanges.

use warren_server::ConnectionInfo;
use warren_server::statistics::{ChannelStats, ExchangeStats};

use super::text::{Kind, Text, to_f64};

type ConnectionFamily = (&'static str, &'static str, Kind, &'static str, fn(&ConnectionInfo) -> u64);
type ChannelFamily = (&'static str, &'static str, Kind, &'static str, fn(&ChannelStats) -> u64);

#[rustfmt::skip]
const CONNECTIONS: &[ConnectionFamily] = &[
    ("connection_coarse_metrics", "connection_incoming_bytes_total", Kind::Counter, "Bytes received on a connection", |it| it.stats.traffic.recv_oct),
    ("connection_coarse_metrics", "connection_outgoing_bytes_total", Kind::Counter, "Bytes sent on a connection", |it| it.stats.traffic.send_oct),
    ("connection_metrics", "connection_incoming_packets_total", Kind::Counter, "Socket reads on a connection", |it| it.stats.traffic.recv_cnt),
    ("connection_metrics", "connection_outgoing_packets_total", Kind::Counter, "Socket writes on a connection", |it| it.stats.traffic.send_cnt),
    ("connection_metrics", "connection_pending_packets", Kind::Gauge, "Bytes waiting to be sent on a connection", |it| it.stats.pending_bytes),
    ("connection_metrics", "connection_channels", Kind::Gauge, "Channels on a connection", |it| it.stats.channels.len() as u64),
];

#[rustfmt::skip]
const CHANNELS: &[ChannelFamily] = &[
    ("channel_metrics", "channel_consumers", Kind::Gauge, "Consumers on a channel", |it| it.consumer_count),
    ("channel_metrics", "channel_messages_unacked", Kind::Gauge, "Delivered but not yet acknowledged messages", |it| it.unacked),
    ("channel_metrics", "channel_messages_unconfirmed", Kind::Gauge, "Published but not yet confirmed messages", |it| it.unconfirmed),
    ("channel_metrics", "channel_messages_uncommitted", Kind::Gauge, "Messages in an open transaction", |it| it.uncommitted),
    ("channel_metrics", "channel_acks_uncommitted", Kind::Gauge, "Acknowledgements in an open transaction", |it| it.acks_uncommitted),
    ("channel_metrics", "consumer_prefetch", Kind::Gauge, "Limit of unacknowledged messages for each consumer", |it| it.prefetch.into()),
    ("channel_metrics", "channel_prefetch", Kind::Gauge, "Limit of unacknowledged messages for all consumers on a channel", |it| it.global_prefetch.into()),
    ("channel_exchange_metrics", "channel_messages_published_total", Kind::Counter, "Messages published on a channel", |it| it.counts.publish),
    ("channel_exchange_metrics", "channel_messages_confirmed_total", Kind::Counter, "Messages confirmed on a channel", |it| it.counts.confirm),
    ("channel_exchange_metrics", "channel_messages_unroutable_returned_total", Kind::Counter, "Mandatory messages returned as unroutable", |it| it.counts.return_unroutable),
    ("channel_exchange_metrics", "channel_messages_unroutable_dropped_total", Kind::Counter, "Messages dropped as unroutable", |it| it.counts.drop_unroutable),
    ("channel_queue_metrics", "channel_get_ack_total", Kind::Counter, "Messages fetched with basic.get and manual acknowledgement", |it| it.counts.get),
    ("channel_queue_metrics", "channel_get_total", Kind::Counter, "Messages fetched with basic.get and automatic acknowledgement", |it| it.counts.get_no_ack),
    ("channel_queue_metrics", "channel_messages_delivered_ack_total", Kind::Counter, "Messages delivered to consumers with manual acknowledgement", |it| it.counts.deliver),
    ("channel_queue_metrics", "channel_messages_delivered_total", Kind::Counter, "Messages delivered to consumers with automatic acknowledgement", |it| it.counts.deliver_no_ack),
    ("channel_queue_metrics", "channel_messages_redelivered_total", Kind::Counter, "Messages redelivered", |it| it.counts.redeliver),
    ("channel_queue_metrics", "channel_messages_acked_total", Kind::Counter, "Messages acknowledged by consumers", |it| it.counts.ack),
    ("channel_queue_metrics", "channel_get_empty_total", Kind::Counter, "basic.get requests on an empty queue", |it| it.counts.get_empty),
];

const EXCHANGE_PUBLISHES: &str = "exchange_messages_published_total";

/// Returns whether a metric exists per connection, channel or exchange. The node then reports no sum with the same
/// name.
pub(super) fn has_family(name: &str) -> bool {
    CONNECTIONS.iter().any(|family| family.1 == name)
        || CHANNELS.iter().any(|family| family.1 == name)
        || name == EXCHANGE_PUBLISHES
}

/// Writes the sums of the gauges. Those of counters would fall when a connection ends, so the node has its own.
pub(super) fn write_sums(text: &mut Text, connections: &[ConnectionInfo]) {
    for (_, name, kind, help, value) in CONNECTIONS.iter().filter(|family| family.2 == Kind::Gauge) {
        text.one("rabbitmq_", name, *kind, help, to_f64(connections.iter().map(value).sum()));
    }
    for (_, name, kind, help, value) in CHANNELS.iter().filter(|family| family.2 == Kind::Gauge) {
        let channels = connections.iter().flat_map(|connection| &connection.stats.channels);
        text.one("rabbitmq_", name, *kind, help, to_f64(channels.map(value).sum()));
    }
}

/// Writes the metrics of connections and their channels.
pub(super) fn write(
    text: &mut Text,
    prefix: &str,
    is_requested: impl Fn(&str) -> bool,
    connections: &[ConnectionInfo],
) {
    let names: Vec<_> = connections.iter().map(|connection| connection.details.name()).collect();
    for (_, name, kind, help, value) in CONNECTIONS.iter().filter(|family| is_requested(family.0)) {
        text.family(prefix, name, *kind, help);
        for (connection, name) in connections.iter().zip(&names) {
            let labels = [("connection", name.as_str()), ("vhost", &connection.details.vhost)];
            text.sample(&labels, to_f64(value(connection)));
        }
    }
    for (_, name, kind, help, value) in CHANNELS.iter().filter(|family| is_requested(family.0)) {
        text.family(prefix, name, *kind, help);
        for (connection, name) in connections.iter().zip(&names) {
            for channel in &connection.stats.channels {
                let label = format!("{name} ({})", channel.number);
                let labels = [("channel", label.as_str()), ("vhost", &connection.details.vhost)];
                text.sample(&labels, to_f64(value(channel)));
            }
        }
    }
}

/// Writes the metrics of exchanges.
pub(super) fn write_exchanges(text: &mut Text, prefix: &str, exchanges: &[ExchangeStats]) {
    let families = [
        (EXCHANGE_PUBLISHES, 0, "Messages published to an exchange"),
        ("exchange_messages_published_in_total", 0, "Messages published to an exchange"),
        (
            "exchange_messages_published_out_total",
            1,
            "Messages routed by an exchange, counted once per target queue",
        ),
        ("exchange_messages_unroutable_total", 2, "Messages published to an exchange that matched no queue"),
    ];
    for (name, at, help) in families {
        text.family(prefix, name, Kind::Counter, help);
        for exchange in exchanges {
            let value = exchange.counts.to_array().get(at).copied().unwrap_or(0);
            text.sample(&[("vhost", &exchange.vhost), ("exchange", &exchange.name)], to_f64(value));
        }
    }
}
