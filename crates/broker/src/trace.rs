//! Entries for the policy key `trace`: one small JSON message for each event in the life of a message.

use std::borrow::Cow;

use amq_protocol::types::AMQPValue;
use serde::Serialize;
use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::table;

use super::arguments::FILTER_VALUE;
use super::batch::Message;

/// The stream that receives the entries of its vhost.
pub const STREAM: &str = "warren.trace";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// An exchange has received the message from a client.
    Published,
    /// A queue has stored the message.
    Routed,
    Delivered,
    Acknowledged,
    Requeued,
    Rejected,
    Expired,
    /// A limit for the length or for deliveries has removed it.
    Dropped,
    DeadLettered,
}

/// The body of an entry. It identifies the message but does not contain it.
#[derive(Debug, Serialize)]
pub struct Entry<'a> {
    event: Event,
    at_ms: u64,
    queue: Option<&'a str>,
    /// Number of the message in its queue; a string as in the HTTP API.
    id: Option<String>,
    exchange: Option<Cow<'a, str>>,
    routing_key: Option<Cow<'a, str>>,
    message_id: Option<Cow<'a, str>>,
    correlation_id: Option<Cow<'a, str>>,
}

impl<'a> Entry<'a> {
    /// `message` is missing if it is only on disk. `at_ms` is a time of the system clock.
    #[must_use]
    pub fn new(
        event: Event,
        in_queue: Option<(&'a str, u64)>,
        message: Option<Message<'a>>,
        at_ms: u64,
    ) -> Self {
        let properties =
            message.and_then(|message| Properties::parse(message.header).ok()).unwrap_or_default();
        let text = String::from_utf8_lossy;
        Self {
            event,
            at_ms,
            queue: in_queue.map(|(name, _)| name),
            id: in_queue.map(|(_, seq)| seq.to_string()),
            exchange: message.map(|message| text(message.exchange)),
            routing_key: message.map(|message| text(message.routing_key)),
            message_id: properties.message_id.map(text),
            correlation_id: properties.correlation_id.map(text),
        }
    }

    /// Passes the entry to `send` as a message. Stream filters select it by the `message_id`.
    pub fn send(&self, now_ms: u64, send: impl FnOnce(&Message<'_>)) {
        let body = serde_json::to_vec(self).unwrap_or_default();
        let mut headers = Vec::new();
        if let Some(id) = self.message_id.as_deref() {
            table::put_field(&mut headers, FILTER_VALUE, &AMQPValue::LongString(id.into()));
        }
        let properties = Properties {
            content_type: Some(b"application/json"),
            headers: Some(&headers),
            ..Properties::default()
        };
        let header = encode_header(body.len() as u64, &properties);
        let routing_key = STREAM.as_bytes();
        send(&Message {
            routing_key,
            header: &header,
            body: &body,
            enqueued_ms: now_ms,
            persistent: true,
            ..Message::default()
        });
    }
}
