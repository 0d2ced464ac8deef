//! Names, arguments and messages as the clients send them.

use serde_json::json;

use crate::codec::{Decoder, Encoder, Table, Value, table};
use crate::machines::USER;
use crate::model::{Message, MessageId};
use crate::props::Props;
use crate::scenario::{Exchange, Feature, QueueId, QueueSpec, QueueType, Target, Violation};

const FRAME_BYTES_MAX: usize = 131_072;
const CHANNELS_MAX: u16 = 2047;
/// The routing key of all bindings.
pub(crate) const KEY: &str = "a.b";
/// The queue into which the undeliverable messages are moved at the end.
pub(crate) const FOUND: &str = "found";
pub(crate) const CHECKS: &str = "checks";

pub(crate) fn queue_name(queue: QueueId) -> String {
    format!("q{queue}")
}

pub(crate) fn inlet_name(queue: QueueId) -> String {
    format!("into-q{queue}")
}

pub(crate) fn exchange_name(exchange: Exchange) -> String {
    format!("{exchange:?}").to_lowercase()
}

pub(crate) fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    Encoder::default().u8(kind).u16(channel).long(payload).u8(0xce).0
}

/// Methods of the class `connection` go to channel 0, all others to channel 1.
pub(crate) fn method(method: &Encoder) -> Vec<u8> {
    frame(1, u16::from(!method.0.starts_with(&[0, 10])), &method.0)
}

/// Moves the frames of channel 1 to another one.
pub(crate) fn on_channel(number: u16, mut frames: Vec<u8>) -> Vec<u8> {
    let mut at = 0;
    while number > 1 && at < frames.len() {
        if frames[at + 1..at + 3] == [0, 1] {
            frames[at + 1..at + 3].copy_from_slice(&number.to_be_bytes());
        }
        at += 8 + Decoder(&frames[at + 3..]).u32() as usize;
    }
    frames
}

pub(crate) fn declare_exchange(exchange: Exchange) -> Encoder {
    let (kind, arguments) = match exchange {
        Exchange::Fanout => ("fanout", Table::new()),
        Exchange::Topic => ("topic", Table::new()),
        Exchange::Delayed => ("x-delayed-message", table([("x-delayed-type", "direct".into())])),
        Exchange::Transactional => ("direct", table([("x-transaction-check-queue", CHECKS.into())])),
    };
    Encoder::method(40, 10).u16(0).short(exchange_name(exchange)).short(kind).u8(0b10).table(&arguments)
}

/// Returns the declaration of a queue's inlet, and its binding.
pub(crate) fn declare_inlet(queue: QueueId) -> [Encoder; 2] {
    let exchange = Encoder::method(40, 10).u16(0).short(inlet_name(queue)).short("fanout").u8(0b10);
    let binding =
        Encoder::method(50, 20).u16(0).short(queue_name(queue)).short(inlet_name(queue)).short("").u8(0);
    [exchange, binding].map(|method| method.table(&Table::new()))
}

pub(crate) fn bind_direct(queue: QueueId, key: &str) -> Encoder {
    let method = Encoder::method(50, 20).u16(0).short(queue_name(queue)).short("amq.direct").short(key);
    method.u8(0).table(&Table::new())
}

pub(crate) fn delete_queue(queue: QueueId) -> Encoder {
    Encoder::method(50, 40).u16(0).short(queue_name(queue)).u8(0)
}

pub(crate) fn violation(how: Violation) -> Vec<u8> {
    match how {
        Violation::UnknownTag => method(&Encoder::method(60, 80).u64(1 << 40).u8(0)),
        Violation::UnopenedChannel => frame(1, CHANNELS_MAX, &Encoder::method(90, 10).0),
        Violation::BodyWithoutHeader => frame(3, 1, b"body"),
        Violation::UnknownMethod => method(&Encoder::method(60, 999)),
    }
}

pub(crate) fn declare_queue(name: &str, spec: &QueueSpec, has_inlets: bool) -> Encoder {
    let mut arguments = table([("x-queue-type", (&format!("{:?}", spec.kind).to_lowercase()).into())]);
    let features = spec.features.iter().flat_map(|feature| match *feature {
        Feature::DeadLetterTo(queue) if has_inlets => {
            vec![("dead-letter-exchange", (&inlet_name(queue)).into())]
        }
        Feature::Mirrored => Vec::new(),
        feature => settings(feature),
    });
    arguments.extend(features.map(|(key, value)| (format!("x-{key}"), value)));
    let flags = (u8::from(spec.has(Feature::AutoDelete)) << 3) | (u8::from(spec.is_durable()) << 1);
    Encoder::method(50, 10).u16(0).short(name).u8(flags).table(&arguments)
}

pub(crate) fn bind(queue: QueueId, exchange: Exchange, is_bound: bool) -> Encoder {
    let method = Encoder::method(50, if is_bound { 20 } else { 50 });
    let method = method.u16(0).short(queue_name(queue)).short(exchange_name(exchange)).short(KEY);
    if is_bound { method.u8(0) } else { method }.table(&Table::new())
}

pub(crate) fn consume(name: &str, tag: &str, queue: &QueueSpec, no_ack: bool) -> Encoder {
    let mut arguments = Vec::from_iter(
        (queue.kind == QueueType::Stream).then(|| ("x-stream-offset".to_owned(), "first".into())),
    );
    arguments.extend(queue.partition_index().map(|index| ("x-partition-index".to_owned(), index.into())));
    arguments
        .extend(queue.has_named_consumers().then(|| ("x-stream-consumer-name".to_owned(), "workers".into())));
    Encoder::method(60, 20).u16(0).short(name).short(tag).u8(u8::from(no_ack) << 1).table(&arguments)
}

pub(crate) fn policy(queue: QueueId, features: &[Feature]) -> serde_json::Value {
    json!({"pattern": format!("^{}$", queue_name(queue)), "definition": keys(features, "")})
}

/// Returns the settings of these features as JSON, with a prefix before each key.
pub(crate) fn keys(features: &[Feature], prefix: &str) -> serde_json::Map<String, serde_json::Value> {
    let keys = features.iter().flat_map(|feature| settings(*feature)).map(|(key, value)| match value {
        Value::Str(text) => (format!("{prefix}{key}"), json!(text)),
        number => (format!("{prefix}{key}"), json!(number.int())),
    });
    keys.collect()
}

/// Whether two features use the same argument.
pub(crate) fn overlap(one: Feature, other: Feature) -> bool {
    settings(one).iter().any(|(key, _)| settings(other).iter().any(|(other_key, _)| key == other_key))
}

fn settings(feature: Feature) -> Vec<(&'static str, Value)> {
    let one = |key, value: Value| vec![(key, value)];
    match feature {
        Feature::TtlMs(ms) => one("message-ttl", ms.into()),
        Feature::DeadLetterTo(queue) => {
            vec![
                ("dead-letter-exchange", "".into()),
                ("dead-letter-routing-key", (&queue_name(queue)).into()),
            ]
        }
        Feature::DeadLetterKeyBytes(bytes) => one("dead-letter-routing-key", (&"k".repeat(bytes)).into()),
        Feature::AutoDelete | Feature::Transient | Feature::Partition(_) => Vec::new(),
        Feature::AtLeastOnce => one("dead-letter-strategy", "at-least-once".into()),
        Feature::MaxLength(length) => one("max-length", length.into()),
        Feature::RejectPublish => one("overflow", "reject-publish".into()),
        Feature::RejectPublishDlx => one("overflow", "reject-publish-dlx".into()),
        Feature::DeliveryLimit(limit) => one("delivery-limit", limit.into()),
        Feature::RetryDelayMs(ms) => {
            vec![("delayed-retry-type", "all".into()), ("delayed-retry-min", ms.into())]
        }
        Feature::Priorities => one("max-priority", 5.into()),
        Feature::SingleActiveConsumer => one("single-active-consumer", true.into()),
        Feature::Deduplication => {
            vec![("message-deduplication", true.into()), ("cache-size", 100_000.into())]
        }
        Feature::DeduplicationWhileQueued => one("message-deduplication", true.into()),
        Feature::Sequences => one("producer-sequences", "deduplicate".into()),
        Feature::Groups => one("message-group-header", "key".into()),
        Feature::WideGroups => one("message-group-max-unacked", 100.into()),
        Feature::Tenants => one("tenant-header", "tenant".into()),
        Feature::Rate(count, burst) => {
            vec![("delivery-rate", count.into()), ("delivery-burst", burst.into())]
        }
        Feature::TenantRate(count, burst) => {
            vec![("tenant-delivery-rate", count.into()), ("delivery-burst", burst.into())]
        }
        Feature::MaxUnacked(count) => one("max-unacked", count.into()),
        Feature::Mirrored => one("ha-mode", "all".into()),
    }
}

/// Each byte depends on the message and on its place, so that a mix-up is noticed. The pattern has a prime length.
pub(crate) fn body(id: MessageId, bytes: usize) -> Vec<u8> {
    let pattern: Vec<_> = (0..bytes.min(4099)).map(|at| (id + at + at / 251 * (id + 1)) as u8).collect();
    let mut body = pattern.repeat(bytes.div_ceil(pattern.len().max(1)));
    body.truncate(bytes);
    body
}

/// Returns the properties that must arrive unchanged. The broker may add, change or remove other headers, whose names
/// begin with `x-`, and removes `expiration` from dead letters.
pub(crate) fn lasting_props(id: MessageId, message: &Message) -> Props {
    let mut headers = table([
        ("key", i32::from(message.spec.key).into()),
        ("raw", Value::Bytes(vec![0xff, id as u8])),
        ("tenant", i32::from(message.spec.tenant).into()),
    ]);
    if let Some(identity) = message.spec.identity {
        headers.extend(table([
            ("x-deduplication-header", (&identity.to_string()).into()),
            ("x-producer-name", "producer".into()),
            ("x-sequence-number", Value::I64(identity as i64)),
        ]));
    }
    Props {
        message_id: Some(id.to_string()),
        delivery_mode: Some(if message.spec.is_transient { 1 } else { 2 }),
        priority: Some(message.spec.key),
        headers: Some(headers),
        ..Props::default()
    }
}

/// Whether the broker adds, changes or removes this header, as its documents describe for dead letters, streams, delays,
/// half messages, jobs and shovels.
pub(crate) fn is_header_of_broker(name: &str) -> bool {
    const PREFIXES: [&str; 9] = [
        "x-death",
        "x-first-death-",
        "x-last-death-",
        "x-delivery-count",
        "x-stream-offset",
        "x-delay",
        "x-transaction-",
        "x-moved-from",
        "x-shovel",
    ];
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

pub(crate) fn publish(id: MessageId, message: &Message) -> Vec<u8> {
    let (spec, mut props) = (message.spec, lasting_props(id, message));
    props.expiration = spec.expiration_ms.map(|ms| ms.to_string());
    let (name, headers) = (id.to_string(), props.headers.as_mut().unwrap());
    if spec.to == Target::Exchange(Exchange::Delayed) {
        headers
            .extend(table([("x-delay", Value::I64(spec.delay_ms as i64)), ("x-delay-id", (&name).into())]));
    }
    if spec.to == Target::Exchange(Exchange::Transactional) {
        headers.extend(table([
            ("x-transaction-id", (&name).into()),
            ("x-transaction-action", "prepare".into()),
        ]));
    }
    content(spec.to, message.is_mandatory, &props, &body(id, spec.body_bytes))
}

pub(crate) fn resolution(id: MessageId, commits: bool) -> Vec<u8> {
    let action = if commits { "commit" } else { "rollback" };
    let headers =
        table([("x-transaction-id", (&id.to_string()).into()), ("x-transaction-action", action.into())]);
    content(
        Target::Exchange(Exchange::Transactional),
        false,
        &Props { headers: Some(headers), ..Props::default() },
        &[],
    )
}

/// It is `mandatory`, so that a return says that it has come too late.
pub(crate) fn cancellation(id: MessageId) -> Vec<u8> {
    let headers = table([("x-delay-id", (&id.to_string()).into()), ("x-delay-cancel", true.into())]);
    let props = Props { headers: Some(headers), message_id: Some(id.to_string()), ..Props::default() };
    content(Target::Exchange(Exchange::Delayed), true, &props, &[])
}

fn content(to: Target, is_mandatory: bool, props: &Props, body: &[u8]) -> Vec<u8> {
    let (exchange, key) = match to {
        Target::Queue(queue) => (String::new(), queue_name(queue)),
        Target::Exchange(exchange) => (exchange_name(exchange), KEY.to_owned()),
    };
    message(&exchange, &key, is_mandatory, props, body)
}

pub(crate) fn message(exchange: &str, key: &str, is_mandatory: bool, props: &Props, body: &[u8]) -> Vec<u8> {
    let mut frames =
        method(&Encoder::method(60, 40).u16(0).short(exchange).short(key).u8(is_mandatory.into()));
    frames.extend(frame(2, 1, &props.encode(60, body.len() as u64)));
    frames.extend(body.chunks(FRAME_BYTES_MAX - 8).flat_map(|part| frame(3, 1, part)));
    frames
}

/// Returns the steps that open a connection, each of which has one answer. All users have the password [`USER`].
///
/// Most clients ask for no heartbeats, so that a pause of a node or an outage does not look like their own fault.
pub(crate) fn handshake(vhost: &str, user: &str, heartbeat_s: u16) -> [Vec<u8>; 3] {
    let capabilities = table([("consumer_cancel_notify", true.into()), ("connection.blocked", true.into())]);
    let start_ok = Encoder::method(10, 11).table(&table([("capabilities", capabilities.into())]));
    let tune_ok = Encoder::method(10, 31).u16(CHANNELS_MAX).u32(FRAME_BYTES_MAX as u32).u16(heartbeat_s);
    [
        b"AMQP\0\0\x09\x01".to_vec(),
        method(&start_ok.short("PLAIN").long(format!("\0{user}\0{USER}")).short("en_US")),
        [method(&tune_ok), method(&Encoder::method(10, 40).short(vhost).short("").u8(0))].concat(),
    ]
}
