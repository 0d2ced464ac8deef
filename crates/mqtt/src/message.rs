//! Converts messages and topics. Payloads pass unchanged.
//!
//! AMQP has no place for the flag RETAIN, for the ID of the publisher, or for user properties in their order and with repeated
//! names. A message that needs one of them has an [`Original`], which only other clients of MQTT see.

use std::collections::BTreeSet;

use warren_protocol::properties::{self, encode_header};
use warren_protocol::table;
use warren_protocol::translation::{OriginalKind, header_text, put_text_header};
use warren_protocol::wire::{Reader, put_short_str, put_u64};

use crate::codec::{Properties, as_text, id, put_property};
use crate::error::{Error, Reason};

/// RabbitMQ's headers for the response topic, and for correlation data that is no short string.
const REPLY_TO_TOPIC: &str = "x-reply-to-topic";
const CORRELATION_ID: &str = "x-correlation-id";
/// The longest time to live of AMQP messages.
const EXPIRY_S_MAX: u32 = 315_360_000;
/// The properties that a receiver gets as they were sent.
const FORWARDED: [u8; 5] =
    [id::PAYLOAD_FORMAT, id::CONTENT_TYPE, id::RESPONSE_TOPIC, id::CORRELATION_DATA, id::USER_PROPERTY];

/// Returns the routing key for a topic.
pub(crate) fn routing_key(topic: &str) -> Result<String, Error> {
    if topic.is_empty() || topic.len() > 255 || topic.contains(['+', '#']) {
        return Err(Reason::TopicName
            .with(format!("an MQTT topic must have 1 to 255 bytes, and no + or #: '{topic}'")));
    }
    Ok(topic.replace('/', "."))
}

/// Returns the binding key for a topic filter.
pub(crate) fn binding_key(filter: &str) -> Result<String, Error> {
    let key = filter.replace('/', ".");
    let is_whole = |word: &str| word.len() == 1 || !word.contains(['+', '#']);
    if key.is_empty()
        || key.len() > 255
        || !key.split('.').all(is_whole)
        || key.find('#').is_some_and(|at| at + 1 < key.len())
    {
        let text = format!(
            "an MQTT topic filter must have 1 to 255 bytes, + only as a whole level, and # only as the last: '{filter}'"
        );
        return Err(Reason::TopicFilter.with(text));
    }
    Ok(key.replace('+', "*"))
}

/// Returns the topic for a routing key. A client must close its connection at an invalid topic, and would get the same message
/// again. So characters that a topic cannot have become `_`, and so does an empty key.
pub(crate) fn topic(key: &[u8]) -> String {
    if key.is_empty() {
        "_".to_owned()
    } else {
        String::from_utf8_lossy(key).replace('.', "/").replace(['+', '#', '\0'], "_")
    }
}

/// The parts of a message that AMQP cannot express.
#[derive(Debug, Default)]
pub(crate) struct Original<'a> {
    pub(crate) is_retained: bool,
    /// Empty unless the publisher has a subscription with No Local.
    pub(crate) client_id: &'a [u8],
    /// Unix milliseconds at which the interval of the message's expiry has begun; 0 if that is not known.
    pub(crate) published_ms: u64,
    pub(crate) properties: Properties<'a>,
}

impl<'a> Original<'a> {
    pub(crate) fn of(properties: &properties::Properties<'a>) -> Option<Self> {
        let mut reader = Reader::new(properties.original?);
        let is_retained = match reader.u8()? {
            kind if kind == OriginalKind::Mqtt as u8 => false,
            kind if kind == OriginalKind::MqttRetained as u8 => true,
            _ => return None,
        };
        let (client_id, published_ms) = (reader.short_str()?, reader.u64()?);
        Some(Self {
            is_retained,
            client_id,
            published_ms,
            properties: Properties::check(reader.rest()).ok()?,
        })
    }

    fn encode(&self) -> Option<Vec<u8>> {
        (self.is_retained || !self.client_id.is_empty() || self.properties.length() > 0).then(|| {
            let mut out =
                vec![if self.is_retained { OriginalKind::MqttRetained } else { OriginalKind::Mqtt } as u8];
            put_short_str(&mut out, self.client_id);
            put_u64(&mut out, self.published_ms);
            self.put_properties(&mut out);
            out
        })
    }

    fn put_properties(&self, out: &mut Vec<u8>) {
        self.properties
            .iter()
            .filter(|it| FORWARDED.contains(&it.id))
            .for_each(|it| out.extend_from_slice(it.encoded));
    }
}

/// Returns the content header for a message, which must fit one frame of AMQP.
pub(crate) fn content_header(
    original: &Original<'_>,
    qos: u8,
    body_bytes: usize,
    frame_max: usize,
) -> Result<Vec<u8>, Error> {
    let (given, bytes_max) = (original.properties, frame_max.saturating_sub(8));
    let too_large = || {
        Reason::TooLarge.with("the properties of an MQTT message are too large for limits.frame_max_bytes")
    };
    if given.length() > bytes_max {
        return Err(too_large());
    }
    let (mut headers, mut names) = (Vec::new(), BTreeSet::new());
    let mut put = |name, value: &[u8]| {
        if names.insert(name) {
            put_text_header(&mut headers, name, value);
        }
    };
    if let Some(topic) = given.get(id::RESPONSE_TOPIC).and_then(as_text) {
        put(REPLY_TO_TOPIC, routing_key(topic)?.as_bytes());
    }
    let correlation = given.get(id::CORRELATION_DATA);
    let correlation_id = correlation.filter(|data| data.len() <= 255 && as_text(data).is_some());
    correlation.filter(|_| correlation_id.is_none()).into_iter().for_each(|data| put(CORRELATION_ID, data));
    given
        .iter()
        .filter(|it| it.id == id::USER_PROPERTY && it.name.len() <= 255)
        .for_each(|it| put(it.name, it.value));
    let expiration = given
        .number(id::MESSAGE_EXPIRY)
        .map(|seconds| (u64::from(seconds.min(EXPIRY_S_MAX)) * 1000).to_string());
    let original = original.encode();
    let properties = properties::Properties {
        content_type: given.get(id::CONTENT_TYPE).filter(|text| text.len() <= 255),
        headers: (!headers.is_empty()).then_some(&headers),
        delivery_mode: Some(if qos == 0 { 1 } else { 2 }),
        correlation_id,
        expiration: expiration.as_deref().map(str::as_bytes),
        original: original.as_deref(),
        ..Default::default()
    };
    Some(encode_header(body_bytes as u64, &properties))
        .filter(|header| header.len() <= bytes_max)
        .ok_or_else(too_large)
}

/// Returns the properties of a `PUBLISH` for a client of version 5.
pub(crate) fn properties_for_client(
    message: &properties::Properties<'_>,
    original: Option<&Original<'_>>,
    now_ms: u64,
) -> Vec<u8> {
    let mut out = Vec::new();
    if let Some(expiry_ms) = message.expiration.and_then(|text| as_text(text)?.parse::<u64>().ok()) {
        let published_ms = original.map(|it| it.published_ms).filter(|ms| *ms > 0).unwrap_or(now_ms);
        let left_s = (expiry_ms / 1000).saturating_sub(now_ms.saturating_sub(published_ms) / 1000);
        out.push(id::MESSAGE_EXPIRY);
        out.extend(u32::try_from(left_s).unwrap_or(u32::MAX).to_be_bytes());
    }
    if let Some(original) = original {
        original.put_properties(&mut out);
        return out;
    }
    let headers = message.headers.unwrap_or_default();
    let header = |name: &str| table::find(headers, name.as_bytes())?.as_bytes();
    let response_topic = header(REPLY_TO_TOPIC).filter(|key| key.len() <= 255).map(topic);
    let own = [
        (id::CONTENT_TYPE, message.content_type.filter(|text| as_text(text).is_some())),
        (id::RESPONSE_TOPIC, response_topic.as_deref().map(str::as_bytes)),
        (id::CORRELATION_DATA, message.correlation_id.or_else(|| header(CORRELATION_ID))),
    ];
    own.into_iter()
        .for_each(|(id, value)| value.into_iter().for_each(|value| put_property(&mut out, id, &[value])));
    for field in table::fields(headers).map_while(Result::ok) {
        let is_free =
            as_text(field.name).is_some_and(|name| ![REPLY_TO_TOPIC, CORRELATION_ID].contains(&name));
        if let Some(value) = header_text(&field).filter(|value| is_free && as_text(value).is_some()) {
            put_property(&mut out, id::USER_PROPERTY, &[field.name, &value]);
        }
    }
    out
}
