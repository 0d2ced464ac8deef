//! Converts messages and topics. Payloads pass unchanged.
//!
//! AMQP has no place for the flag RETAIN, for the ID of the publisher, or for user properties in their order and with repeated
//! names. A message that needs one of them has an [`MqttOriginal`], which only other clients of MQTT see.

use std::collections::BTreeSet;

use warren_protocol::properties::{self, encode_header};
use warren_protocol::table;
use warren_protocol::translation::{
    Filter, MqttOriginal, TopicMapping, header_text, matches_filter, put_text_header,
};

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

/// Routing keys, binding keys and the names of queues are short strings.
const NAME_BYTES_MAX: usize = 255;
/// AMQP would take these headers for further routing keys. Subscribers of MQTT get them like any other user property.
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];

fn is_topic(text: &str) -> bool {
    !text.is_empty() && !text.contains(['+', '#'])
}

/// Returns the routing key for a topic.
pub(crate) fn routing_key(topic: &str, mapping: TopicMapping) -> Result<String, Error> {
    if !is_topic(topic) || topic.len() > NAME_BYTES_MAX {
        return Err(Reason::TopicName
            .with(format!("an MQTT topic must have 1 to 255 bytes, and no + or #: '{topic}'")));
    }
    Ok(mapping.key(topic))
}

/// Refuses a valid message that a subscriber would reject, or take for one of the broker.
pub(crate) fn check_publish(key: &str, properties: Properties<'_>, body: &[u8]) -> Result<(), Error> {
    if properties.number(id::PAYLOAD_FORMAT) == Some(1) && str::from_utf8(body).is_err() {
        return Err(
            Reason::PayloadFormat.with("the payload of an MQTT message is marked as UTF-8, but is not")
        );
    }
    let is_reserved = key.split('.').next().is_some_and(|level| ["$SYS", "$share"].contains(&level));
    // The bridges of Mosquitto report their state here.
    if is_reserved && !matches_filter("$SYS.broker.connection.*.state", key) {
        return Err(Reason::NotAuthorized
            .with("MQTT topics below $SYS and $share are reserved: publish to another topic"));
    }
    Ok(())
}

/// Reads a topic filter, which may be that of a shared subscription (sections 4.7 and 4.8.2). Returns `None` if it is valid, but
/// too long for a binding.
pub(crate) fn filter(text: &str, mapping: TopicMapping) -> Result<Option<Filter>, Error> {
    let (group, levels) =
        match text.strip_prefix("$share/").map(|rest| rest.split_once('/').unwrap_or((rest, ""))) {
            Some((group, levels)) => (Some(group), levels),
            None => (None, text),
        };
    if levels.is_empty()
        || !group.is_none_or(is_topic)
        || !levels.split('/').all(|level| level.len() == 1 || !level.contains(['+', '#']))
        || levels.find('#').is_some_and(|at| at + 1 < levels.len())
    {
        let text = format!(
            "an MQTT topic filter must not be empty, and may have + only as a whole level and # only as the last: '{text}'"
        );
        return Err(Reason::Malformed.with(text));
    }
    let filter = Filter { group: group.map(str::to_owned), key: mapping.key(levels) };
    Ok((filter.shared_queue().as_ref().unwrap_or(&filter.key).len() <= NAME_BYTES_MAX).then_some(filter))
}

/// Returns the topic for a routing key, or `None` if another protocol has used a key that no topic stands for.
pub(crate) fn topic(key: &[u8], mapping: TopicMapping) -> Option<String> {
    Some(mapping.topic(as_text(key)?)).filter(|topic| is_topic(topic))
}

/// Returns the content header for a message, which must fit one frame of AMQP. `original` lacks its properties.
pub(crate) fn content_header(
    original: MqttOriginal<'_>,
    given: Properties<'_>,
    (qos, body_bytes): (u8, usize),
    mapping: TopicMapping,
    frame_max: usize,
) -> Result<Vec<u8>, Error> {
    let bytes_max = frame_max.saturating_sub(8);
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
        if !is_topic(topic) {
            return Err(Reason::Protocol
                .with("the response topic of an MQTT message must not be empty or contain + or #"));
        }
        put(REPLY_TO_TOPIC, mapping.key(topic).as_bytes());
    }
    let correlation = given.get(id::CORRELATION_DATA);
    let correlation_id = correlation.filter(|data| data.len() <= 255 && as_text(data).is_some());
    correlation.filter(|_| correlation_id.is_none()).into_iter().for_each(|data| put(CORRELATION_ID, data));
    given
        .iter()
        .filter(|it| {
            it.id == id::USER_PROPERTY
                && it.name.len() <= NAME_BYTES_MAX
                && !ROUTING_HEADERS.contains(&it.name)
        })
        .for_each(|it| put(it.name, it.value));
    let expiration = given
        .number(id::MESSAGE_EXPIRY)
        .map(|seconds| (u64::from(seconds.min(EXPIRY_S_MAX)) * 1000).to_string());
    let forwarded: Vec<_> =
        given.iter().filter(|it| FORWARDED.contains(&it.id)).flat_map(|it| it.encoded).copied().collect();
    let original = (original.is_recorded() || !original.client_id.is_empty() || given.length() > 0)
        .then(|| MqttOriginal { properties: &forwarded, ..original }.encode());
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
    original: Option<&MqttOriginal<'_>>,
    mapping: TopicMapping,
    now_ms: u64,
) -> Vec<u8> {
    let mut out = Vec::new();
    if let Some(expiry_ms) = message.expiration.and_then(|text| as_text(text)?.parse::<u64>().ok()) {
        let published_ms = original.map(|it| it.published_ms).filter(|ms| *ms > 0).unwrap_or(now_ms);
        let left_s = (expiry_ms / 1000).saturating_sub(now_ms.saturating_sub(published_ms) / 1000);
        out.push(id::MESSAGE_EXPIRY);
        out.extend(u32::try_from(left_s).unwrap_or(u32::MAX).to_be_bytes());
    }
    // A shovel may have brought them from a broker that cannot be trusted.
    if let Some(original) = original.filter(|it| Properties::check(it.properties, &FORWARDED).is_ok()) {
        out.extend_from_slice(original.properties);
        return out;
    }
    let headers = message.headers.unwrap_or_default();
    let header = |name: &str| table::find(headers, name.as_bytes())?.as_bytes();
    let response_topic = header(REPLY_TO_TOPIC).and_then(|key| topic(key, mapping));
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
