//! Events for created and closed connections, channels and consumers.

use amq_protocol::types::AMQPValue;
use warren_config::Config;

use crate::base::events::Events;
use crate::base::events::emit::{EventFields, number, text};
use crate::base::statistics::{ConnectionRecord, ConsumerRecord};

pub(super) fn emit_connection_created(config: &Config, events: &Events, record: &ConnectionRecord) {
    events.emit("connection.created", || {
        let mut fields = connection_fields(config, record);
        fields.extend([
            ("peer_host", text(&record.peer.ip().to_string())),
            ("peer_port", number(record.peer.port().into())),
            ("host", text(&record.local.ip().to_string())),
            ("port", number(record.local.port().into())),
            ("protocol", text(&record.protocol_name)),
            ("auth_mechanism", text(&record.auth_mechanism)),
            ("ssl", AMQPValue::Boolean(record.tls.is_some())),
            ("timeout", number(record.timeout_s.into())),
            ("frame_max", number(record.frame_max.into())),
            ("channel_max", number(record.channel_max.into())),
            ("client_properties", AMQPValue::FieldTable((*record.client_properties).clone())),
            ("connected_at", number(record.connected_at_ms)),
        ]);
        fields
    });
}

pub(super) fn emit_connection_closed(config: &Config, events: &Events, record: &ConnectionRecord) {
    events.emit("connection.closed", || connection_fields(config, record));
}

/// Emits `channel.created` or `channel.closed`.
pub(super) fn emit_channel_event(events: &Events, record: &ConnectionRecord, event: &str, channel: u16) {
    events.emit(event, || {
        let connection = record.name();
        vec![
            ("name", text(&format!("{connection} ({channel})"))),
            ("connection", text(&connection)),
            ("number", number(channel.into())),
            ("user", text(&record.user)),
            ("vhost", text(&record.vhost)),
            ("user_who_performed_action", text(&record.user)),
        ]
    });
}

pub(super) fn emit_consumer_event(events: &Events, event: &str, consumer: &ConsumerRecord) {
    let record = &consumer.connection;
    events.emit(event, || {
        vec![
            ("consumer_tag", text(&String::from_utf8_lossy(&consumer.tag))),
            ("exclusive", AMQPValue::Boolean(consumer.exclusive)),
            ("ack_required", AMQPValue::Boolean(!consumer.no_ack)),
            ("channel", text(&format!("{} ({})", record.name(), consumer.channel))),
            ("queue", text(&consumer.queue.name)),
            ("vhost", text(&consumer.queue.vhost)),
            ("prefetch_count", number(consumer.prefetch.into())),
            ("arguments", AMQPValue::FieldTable(consumer.arguments.clone())),
            ("user_who_performed_action", text(&record.user)),
        ]
    });
}

fn connection_fields(config: &Config, record: &ConnectionRecord) -> EventFields {
    vec![
        ("name", text(&record.name())),
        ("node", text(&config.node.name)),
        ("user", text(&record.user)),
        ("vhost", text(&record.vhost)),
        ("user_who_performed_action", text(&record.user)),
    ]
}
