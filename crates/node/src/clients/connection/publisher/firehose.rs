//! Publishes copies of published and delivered messages while the vhost is traced (RabbitMQ: Firehose
//! Tracer).
//!
//! The tracing state is checked once per read. While tracing is on, routes are not cached, so that every
//! publish passes through this module. While it is off, publishing has no extra cost.
//!
//! The copy of a private message, such as a reply, goes only to the exclusive queues of the connection that may see it.

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use warren_broker::batch::Batch;
use warren_broker::batch::{self, Message};
use warren_broker::channel::ChannelId;
use warren_broker::ids::{ConnectionId, QueueId, TargetQueue};
use warren_broker::queue::Delivery;
use warren_broker::rights::private_to;
use warren_broker::trace::{Entry, Event};
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::wire::truncate;
use warren_protocol::{properties, table};

use super::Publisher;
use super::{publish_request, send_now};
use crate::base::events::tracing::TRACE_EXCHANGE;
use crate::base::routing::route_internal;
use crate::clients::connection::context::Context;

/// A routing key is a short string.
const KEY_BYTES_MAX: usize = 255;

/// Whether the vhost is traced or has taps, as of `version`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Watchers {
    version: Option<u64>,
    pub(super) is_traced: bool,
    pub(super) is_tapped: bool,
}

impl Watchers {
    #[inline]
    pub(super) fn any(self) -> bool {
        self.is_traced || self.is_tapped
    }
}

impl Publisher {
    /// Writes the first entry of a message's trace.
    #[cold]
    pub(super) fn trace_published(&mut self, context: &Context, message: &Message<'_>) {
        let (shared, vhost) = (&context.shared, context.access.vhost());
        let is_private =
            private_to(&shared.topology(), vhost, message.exchange, message.routing_key).is_some();
        let Some(target) = shared.events.trace_stream(vhost).filter(|_| !is_private) else { return };
        let entry = Entry::new(
            Event::Published,
            None,
            Some(*message),
            context.shared.clock.to_unix_ms(context.now_ms),
        );
        entry.send(context.now_ms, |entry| {
            if context.shared.resources.pass_alarm_for_node(entry.length()) {
                let request = publish_request(context, Batch::of([*entry]));
                send_now(context, &mut self.full_receivers, target, request, None);
            }
        });
    }

    /// Updates the tracing state of the vhost. Called once per turn.
    #[inline]
    pub(in crate::clients::connection) fn check_tracing(&mut self, context: &mut Context) {
        let version = context.shared.events.tracing.version() + context.shared.events.taps.version();
        if self.watchers.version != Some(version) {
            self.update_watchers(context, version);
        }
    }

    #[cold]
    fn update_watchers(&mut self, context: &mut Context, version: u64) {
        let (events, vhost) = (&context.shared.events, context.access.vhost());
        // The vhost is known only after the handshake.
        if vhost.is_empty() {
            return;
        }
        let watchers = Watchers {
            version: Some(version),
            is_traced: events.tracing.is_on(vhost),
            is_tapped: events.taps.watches(vhost),
        };
        if std::mem::replace(&mut self.watchers, watchers).any() != watchers.any() {
            self.clear_routes(context);
        }
    }

    /// Publishes a copy of a published message that was routed to these queues.
    pub(super) fn trace_publish(
        &mut self,
        context: &Context,
        number: u16,
        message: &Message<'_>,
        queues: &[TargetQueue],
    ) {
        let entries: Vec<_> = {
            let topology = context.shared.topology();
            queues.iter().filter_map(|target| topology.queue_by_id(target.id).cloned()).collect()
        };
        let keys = entries.iter().map(|queue| queue.name.as_bytes());
        let names: Vec<_> = keys.clone().map(long_string).collect();
        let owner = owner_of(context, message, keys.chain([message.routing_key]));
        let mut fields = trace_fields(context, number, message);
        fields.push(("routed_queues", AMQPValue::FieldArray(FieldArray::from(names))));
        let suffix = String::from_utf8_lossy(message.exchange);
        self.publish_trace(context, number, &format!("publish.{suffix}"), &fields, message.body, owner);
    }

    /// Publishes copies of messages that were delivered to a consumer.
    pub(in crate::clients::connection) fn trace_delivery(
        &mut self,
        context: &Context,
        number: u16,
        delivery: &Delivery,
    ) {
        let consumer =
            context.channels.get(number).and_then(|channel| channel.consumers.get(delivery.consumer));
        let Some(queue) = consumer.map(|consumer| consumer.target.id) else { return };
        for entry in &delivery.entries {
            let record = usize::try_from(entry.offset).ok().and_then(|offset| delivery.data.get(offset..));
            if let Some((message, _)) = record.and_then(batch::read) {
                self.trace_delivered(
                    context,
                    number,
                    queue,
                    &message,
                    entry.redelivered || message.may_be_duplicate,
                );
            }
        }
        self.send_batches(context);
    }

    /// Publishes a copy of one delivered message. Trace messages themselves are not traced.
    pub(in crate::clients::connection) fn trace_delivered(
        &mut self,
        context: &Context,
        number: u16,
        queue: QueueId,
        message: &Message<'_>,
        redelivered: bool,
    ) {
        if message.exchange == TRACE_EXCHANGE.as_bytes() {
            return;
        }
        let name = context.shared.topology().queue_by_id(queue).map(|queue| queue.name.to_string());
        let Some(name) = name else { return };
        let mut fields = trace_fields(context, number, message);
        fields.push(("redelivered", AMQPValue::LongInt(redelivered.into())));
        let owner = owner_of(context, message, [name.as_bytes()]);
        self.publish_trace(context, number, &format!("deliver.{name}"), &fields, message.body, owner);
    }

    fn publish_trace(
        &mut self,
        context: &Context,
        number: u16,
        key: &str,
        fields: &[(&str, AMQPValue)],
        body: &[u8],
        owner: Option<ConnectionId>,
    ) {
        let key = truncate(key, KEY_BYTES_MAX);
        let topology = context.shared.topology();
        let mut targets =
            route_internal(&context.shared.config, &topology, context.access.vhost(), TRACE_EXCHANGE, key);
        if owner.is_some() {
            targets.retain(|target| {
                topology.queue_by_id(target.id).is_some_and(|queue| queue.exclusive == owner)
            });
        }
        let Some(epoch) = context.channels.get(number).map(|channel| channel.epoch) else { return };
        if targets.is_empty() {
            return;
        }
        let mut headers = Vec::new();
        fields.iter().for_each(|(name, value)| table::put_field(&mut headers, name.as_bytes(), value));
        let properties = Properties { headers: Some(&headers), ..Properties::default() };
        let header = encode_header(body.len() as u64, &properties);
        let message = Message {
            exchange: TRACE_EXCHANGE.as_bytes(),
            routing_key: key.as_bytes(),
            header: &header,
            body,
            enqueued_ms: context.now_ms,
            ..Message::default()
        };
        // Consumers continue during an alarm, and each of their deliveries would add a copy.
        if !context.shared.resources.pass_alarm_for_node(message.length().saturating_mul(targets.len())) {
            return;
        }
        let channel = ChannelId { number, epoch };
        for target in targets {
            self.outgoing.append(channel, target, false, None, |records| message.encode(records));
        }
    }
}

/// Returns the only connection that may see a message for these queues, if it is private.
fn owner_of<'k>(
    context: &Context,
    message: &Message<'_>,
    queues: impl IntoIterator<Item = &'k [u8]>,
) -> Option<ConnectionId> {
    let topology = context.shared.topology();
    queues
        .into_iter()
        .find_map(|queue| private_to(&topology, context.access.vhost(), message.exchange, queue))
}

fn long_string(bytes: &[u8]) -> AMQPValue {
    AMQPValue::LongString(bytes.to_vec().into())
}

/// Encodes the properties like RabbitMQ's tracer: numbers with 32 bits, everything else as strings.
fn properties_table(header: &[u8]) -> FieldTable {
    let properties = Properties::parse(header).unwrap_or_default();
    let mut out = FieldTable::default();
    let mut put = |name: &str, value: Option<AMQPValue>| {
        value.into_iter().for_each(|value| {
            out.insert(name.into(), value);
        });
    };
    let number = |number: Option<u64>| {
        number.map(|number| match i32::try_from(number) {
            Ok(number) => AMQPValue::LongInt(number),
            Err(_) => AMQPValue::LongLongInt(i64::try_from(number).unwrap_or(i64::MAX)),
        })
    };
    for (name, text) in properties.short_strings() {
        put(name, text.map(|text| long_string(String::from_utf8_lossy(text).as_bytes())));
    }
    put(
        "headers",
        properties.headers.and_then(|raw| table::to_field_table(raw).ok()).map(AMQPValue::FieldTable),
    );
    put("delivery_mode", number(properties.delivery_mode.map(u64::from)));
    put("priority", number(properties.priority.map(u64::from)));
    put("timestamp", number(properties.timestamp));
    out
}

fn trace_fields(context: &Context, number: u16, message: &Message<'_>) -> Vec<(&'static str, AMQPValue)> {
    let cc =
        table::find(properties::headers(message.header), b"CC").into_iter().flat_map(table::Field::strings);
    let keys: Vec<_> = std::iter::once(message.routing_key).chain(cc).map(long_string).collect();
    vec![
        ("exchange_name", long_string(message.exchange)),
        ("routing_keys", AMQPValue::FieldArray(FieldArray::from(keys))),
        ("properties", AMQPValue::FieldTable(properties_table(message.header))),
        ("node", long_string(context.shared.config.node.name.as_bytes())),
        ("vhost", long_string(context.access.vhost().as_bytes())),
        ("connection", long_string(context.endpoint.name().as_bytes())),
        ("channel", AMQPValue::LongInt(number.into())),
        ("user", long_string(context.access.user().as_bytes())),
    ]
}
