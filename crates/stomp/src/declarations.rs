//! The headers that describe a queue or a consumer.

use amq_protocol::protocol::queue;
use amq_protocol::types::{AMQPValue, FieldTable};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use md5::{Digest, Md5};
use warren_protocol::translation::short;

use crate::Settings;
use crate::destination::TOPIC_EXCHANGE;
use crate::error::Error;
use crate::frame::{Frame, HEADERS_MAX};

/// Queue arguments with the name of a header that a message or a consumer can have. They have that meaning.
const AMBIGUOUS: [(&str, &str); 3] =
    [("SEND", "x-deduplication-header"), ("SEND", "x-cache-ttl"), ("SUBSCRIBE", "x-consumer-timeout")];

/// Returns the declaration of a queue. Unless headers say otherwise, a queue that is not durable ends with its consumers, and
/// is exclusive if it `is_private`.
pub(crate) fn declare(
    name: &str,
    durable: bool,
    is_private: bool,
    frame: &Frame<'_>,
    settings: &Settings,
) -> Result<queue::Declare, Error> {
    let mut arguments = FieldTable::default();
    for (name, text) in frame.headers().filter(|(name, _)| !AMBIGUOUS.contains(&(frame.command, name))) {
        if let Some(value) = (settings.queue_argument)(name, text.trim()) {
            arguments.insert(short(name), value);
        }
    }
    Ok(queue::Declare {
        queue: short(name),
        durable,
        exclusive: frame.flag("exclusive")?.unwrap_or(!durable && is_private),
        auto_delete: frame.flag("auto-delete")?.unwrap_or(!durable),
        nowait: true,
        arguments,
        passive: false,
    })
}

/// Whether a `SUBSCRIBE` or `UNSUBSCRIBE` is about a durable subscription. `persistent` is the older name of the header.
pub(crate) fn is_durable(frame: &Frame<'_>) -> Result<bool, Error> {
    let is_durable = frame.flag("durable")? == Some(true) || frame.flag("persistent")? == Some(true);
    if is_durable && frame.header("id").is_none() {
        return Err(Error::new("Missing Header", "Header 'id' is required for durable subscriptions"));
    }
    Ok(is_durable)
}

/// Returns the name of the queue for a subscription to an exchange: a digest of an Erlang tuple with these strings.
///
/// RabbitMQ uses `{"key", "id"}`, and so does Warren for `/topic`, so that durable subscriptions find their queues after a
/// migration. Any other exchange is a third string, or subscriptions to two exchanges would take each other's messages.
pub(crate) fn subscription_queue(key: &str, id: &str, exchange: &str) -> String {
    let exchange = Some(exchange).filter(|name| *name != TOPIC_EXCHANGE);
    let mut term = vec![131, 104, 2 + u8::from(exchange.is_some())];
    for text in [key, id].into_iter().chain(exchange) {
        match u16::try_from(text.len()) {
            Ok(length @ 1..) => {
                term.extend([107].into_iter().chain(length.to_be_bytes()).chain(text.bytes()));
            }
            _ => term.push(106),
        }
    }
    format!("stomp-subscription-{}", URL_SAFE_NO_PAD.encode(Md5::digest(term)))
}

pub(crate) fn consumer_arguments(frame: &Frame<'_>) -> Result<FieldTable, Error> {
    let mut arguments = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    for (name, value) in frame.headers() {
        let value = match name {
            "x-priority" | "x-consumer-timeout" | "x-partition-index" => {
                frame.number(name)?.map(AMQPValue::LongLongInt)
            }
            "x-stream-match-unfiltered" | "x-stream-automatic-offset-tracking" => {
                frame.flag(name)?.map(AMQPValue::Boolean)
            }
            "x-stream-consumer-name" => Some(text(value)),
            "x-stream-filter" if value.split(',').count() > HEADERS_MAX => {
                return Err(Error::invalid_header(name, &format!("a list of at most {HEADERS_MAX} values")));
            }
            "x-stream-filter" => {
                Some(AMQPValue::FieldArray(value.split(',').map(text).collect::<Vec<_>>().into()))
            }
            // Anything else is left to the broker, which knows `first`, `last`, `next` and intervals.
            "x-stream-offset" => match value.split_once('=') {
                Some(("offset", number)) => number.parse().ok().map(AMQPValue::LongLongInt),
                Some(("timestamp", seconds)) => seconds.parse().ok().map(AMQPValue::Timestamp),
                _ => None,
            }
            .or_else(|| Some(text(value))),
            _ => None,
        };
        if let Some(value) = value {
            arguments.insert(short(name), value);
        }
    }
    Ok(arguments)
}
