//! Converts the headers of `SEND` to properties, and properties to the headers of `MESSAGE`. Bodies pass unchanged.

use std::borrow::Cow;

use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::table;
use warren_protocol::translation::{Delivery, Wires, header_text, put_text_header};

use crate::CHANNEL;
use crate::destination;
use crate::error::Error;
use crate::frame::{Frame, end_head, put_header};

/// The headers that stand for properties, in RabbitMQ's order.
const PROPERTIES: [&str; 12] = [
    "app-id",
    "user-id",
    "type",
    "timestamp",
    "amqp-message-id",
    "expiration",
    "reply-to",
    "correlation-id",
    "priority",
    "persistent",
    "content-encoding",
    "content-type",
];

/// A receiver trusts these, and many clients let the last header with a name win. So a publisher must not be able to set them
/// through the headers of its message.
const RESERVED: [&str; 7] =
    ["subscription", "destination", "message-id", "redelivered", "ack", "content-length", "user-id"];

/// A `SEND` that has been checked. In a transaction, it waits in this form for the commit.
#[derive(Debug)]
pub(crate) struct Publish<'a> {
    pub(crate) exchange: Cow<'a, str>,
    pub(crate) key: Cow<'a, str>,
    pub(crate) is_mandatory: bool,
    pub(crate) header: Vec<u8>,
    pub(crate) body: Cow<'a, [u8]>,
    /// The header `expires` in Unix milliseconds; 0 means never.
    pub(crate) expires_ms: u64,
}

impl Publish<'_> {
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.exchange.len() + self.key.len() + self.header.len() + self.body.len()
    }

    pub(crate) fn into_owned(self) -> Publish<'static> {
        let (exchange, key) = (self.exchange.into_owned().into(), self.key.into_owned().into());
        Publish { exchange, key, body: self.body.into_owned().into(), ..self }
    }

    /// Publishes the message with the time that it has left. Returns false if it has expired already: with an `expiration` of
    /// 0, a waiting consumer would still get it.
    pub(crate) fn send(mut self, wires: &mut Wires) -> bool {
        if self.expires_ms > 0 {
            let left_ms = self.expires_ms.saturating_sub(wires.now_ms);
            if left_ms == 0 {
                let text = "A message was dropped, because the time in 'expires' had passed: check the sender's clock, or use 'expiration'.";
                Error::new("Message expired", text).report(true, wires);
                return false;
            }
            let (mut properties, left) =
                (Properties::parse(&self.header).unwrap_or_default(), left_ms.to_string());
            // An `expiration` that is no number stays, so that the broker answers with its usual error.
            let is_longer =
                |text| str::from_utf8(text).is_ok_and(|it| it.parse().is_ok_and(|ms| left_ms < ms));
            if properties.expiration.is_none_or(is_longer) {
                properties.expiration = Some(left.as_bytes());
                self.header = encode_header(self.body.len() as u64, &properties);
            }
        }
        let (exchange, key) = (self.exchange.as_bytes(), self.key.as_bytes());
        wires.broker.publish(CHANNEL, exchange, key, self.is_mandatory, &self.header, &self.body);
        true
    }
}

/// Returns the content header for a `SEND`. `reply_queue` replaces its header `reply-to`.
pub(crate) fn content_header(frame: &Frame<'_>, reply_queue: Option<&str>) -> Result<Vec<u8>, Error> {
    let mut headers = Vec::new();
    for (name, value) in
        frame.headers().filter(|(name, _)| *name != "destination" && !PROPERTIES.contains(name))
    {
        if name.len() > 255 {
            return Err(Error::new(
                "Invalid header",
                "The name of a header must be at most 255 bytes long.\n",
            ));
        }
        put_text_header(&mut headers, name, value.as_bytes());
    }
    let short = |name| frame.short(name).map(|text| text.map(str::as_bytes));
    let properties = Properties {
        content_type: short("content-type")?,
        content_encoding: short("content-encoding")?,
        headers: Some(&headers),
        delivery_mode: frame.flag("persistent")?.unwrap_or(false).then_some(2),
        priority: frame.number("priority")?,
        correlation_id: short("correlation-id")?,
        reply_to: reply_queue.map(str::as_bytes).or(short("reply-to")?),
        expiration: short("expiration")?,
        message_id: short("amqp-message-id")?,
        timestamp: frame.number("timestamp")?,
        kind: short("type")?,
        user_id: short("user-id")?,
        app_id: short("app-id")?,
        ..Properties::default()
    };
    Ok(encode_header(frame.body.len() as u64, &properties))
}

/// The headers of a `MESSAGE` that come from its subscription.
pub(crate) struct Envelope<'a> {
    pub(crate) subscription: Option<&'a str>,
    pub(crate) message_id: &'a str,
    pub(crate) has_ack: bool,
}

/// Writes a `MESSAGE` up to its body.
pub(crate) fn put_head(out: &mut Vec<u8>, envelope: &Envelope<'_>, delivery: &Delivery<'_>, body_bytes: u64) {
    out.extend(b"MESSAGE\n");
    let destination = destination::of_message(delivery.exchange, delivery.routing_key);
    let own = [
        ("subscription", envelope.subscription),
        ("destination", Some(&destination)),
        ("message-id", Some(envelope.message_id)),
        ("redelivered", Some(if delivery.redelivered { "true" } else { "false" })),
        ("ack", envelope.has_ack.then_some(envelope.message_id)),
    ];
    for (name, value) in own {
        value.into_iter().for_each(|value| put_header(out, name.as_bytes(), value.as_bytes()));
    }
    let it = Properties::parse(delivery.header).unwrap_or_default();
    let (timestamp, priority) = (it.timestamp.map(|it| it.to_string()), it.priority.map(|it| it.to_string()));
    let reply_to = it.reply_to.map(destination::of_reply_to);
    let values = [
        it.app_id,
        it.user_id,
        it.kind,
        timestamp.as_deref().map(str::as_bytes),
        it.message_id,
        it.expiration,
        reply_to.as_deref(),
        it.correlation_id,
        priority.as_deref().map(str::as_bytes),
        it.delivery_mode.map(|mode| if mode == 2 { &b"true"[..] } else { b"false" }),
        it.content_encoding,
        it.content_type,
    ];
    let properties = || PROPERTIES.iter().zip(values).filter_map(|(name, value)| Some((*name, value?)));
    for field in table::fields(it.headers.unwrap_or_default()).map_while(Result::ok) {
        let mut taken = RESERVED.into_iter().chain(properties().map(|(name, _)| name));
        if let Some(text) = header_text(&field).filter(|_| !taken.any(|name| name.as_bytes() == field.name)) {
            put_header(out, field.name, &text);
        }
    }
    properties().for_each(|(name, value)| put_header(out, name.as_bytes(), value));
    end_head(out, body_bytes);
}
