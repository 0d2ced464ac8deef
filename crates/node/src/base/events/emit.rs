//! Publishes events to `amq.rabbitmq.event` (RabbitMQ: Event Exchange). The event's name is the routing key,
//! its fields are headers, the body is empty. Without bindings, events are not built at all.

use std::sync::atomic::{AtomicU64, Ordering};

use amq_protocol::types::AMQPValue;
use warren_broker::batch::{Batch, Message};
use warren_broker::ids::TargetQueue;
use warren_broker::source::Source;
use warren_broker::topology::{EVENT_EXCHANGE, EVENT_VHOST};
use warren_broker::trace;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::table;

use super::Events;
use crate::base::requests::ReplyTo;
use crate::base::routing::route_internal;

/// Names and values of an event's fields.
pub(crate) type EventFields = Vec<(&'static str, AMQPValue)>;

/// Caches whether the event exchange has bindings: twice the topology version, plus 1 if it has.
#[derive(Debug, Default)]
pub(crate) struct ListenerCache(AtomicU64);

impl Events {
    /// Returns whether the event exchange has bindings.
    pub(crate) fn has_listeners(&self) -> bool {
        let version = self.current_topology.version();
        let cached = self.listeners.0.load(Ordering::Relaxed);
        if cached >> 1 == version && cached != 0 {
            return cached & 1 == 1;
        }
        let has_bindings = self
            .current_topology
            .snapshot()
            .exchange(EVENT_VHOST, EVENT_EXCHANGE)
            .is_some_and(|exchange| exchange.bindings_from() > 0);
        self.listeners.0.store(version << 1 | u64::from(has_bindings), Ordering::Relaxed);
        has_bindings
    }

    /// Publishes an event if the event exchange has bindings. Never blocks: queues without capacity do not
    /// receive the event.
    pub(crate) fn emit(&self, name: &str, fields: impl FnOnce() -> EventFields) {
        if self.has_listeners() {
            self.send_event(name, &fields());
        }
    }

    /// Returns the stream for the trace entries of a vhost, if it can take more.
    pub(crate) fn trace_stream(&self, vhost: &str) -> Option<TargetQueue> {
        let target = self
            .current_topology
            .snapshot()
            .queue(vhost, trace::STREAM)
            .filter(|queue| queue.settings.is_stream())?
            .target();
        self.queues.accepts_dead_letters(target).then_some(target)
    }

    fn send_event(&self, name: &str, fields: &EventFields) {
        let now_ms = self.clock.now_unix_ms();
        let mut headers = Vec::new();
        fields.iter().for_each(|(name, value)| table::put_field(&mut headers, name.as_bytes(), value));
        table::put_field(&mut headers, b"timestamp_in_ms", &number(now_ms));
        let properties = Properties {
            headers: Some(&headers),
            delivery_mode: Some(2),
            timestamp: Some(now_ms / 1000),
            ..Properties::default()
        };
        self.publish_internal(EVENT_EXCHANGE, name, &properties, b"");
    }

    /// Publishes a message of the node itself, without confirm. Never blocks: queues without capacity do not
    /// receive the message, and the result is false. The same holds beyond the budget of an alarm.
    pub fn publish_internal(
        &self,
        exchange: &str,
        key: &str,
        properties: &Properties<'_>,
        body: &[u8],
    ) -> bool {
        let mut targets =
            route_internal(&self.config, &self.current_topology.snapshot(), EVENT_VHOST, exchange, key);
        if targets.is_empty() {
            return true;
        }
        let header = encode_header(body.len() as u64, properties);
        let message = Message {
            exchange: exchange.as_bytes(),
            routing_key: key.as_bytes(),
            header: &header,
            body,
            enqueued_ms: self.clock.now_ms(),
            persistent: properties.delivery_mode == Some(2),
            ..Message::default()
        };
        let target_count = targets.len();
        targets.retain(|target| {
            self.queues.of(*target).has_capacity() && self.resources.pass_alarm_for_node(message.length())
        });
        for target in &targets {
            let mut record = Vec::with_capacity(message.length());
            message.encode(&mut record);
            let batch = Batch::new(record, 1, u32::from(message.persistent));
            self.queues.send_batch(*target, batch, Source::Publisher, ReplyTo::None);
        }
        targets.len() == target_count
    }
}

pub fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.as_bytes().to_vec().into())
}

pub(crate) fn number(number: u64) -> AMQPValue {
    AMQPValue::LongLongInt(i64::try_from(number).unwrap_or(i64::MAX))
}
