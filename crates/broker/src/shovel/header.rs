//! Changes that a shovel makes to the properties and headers of messages.

use std::borrow::Cow;

use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use serde_json::Value;
use warren_protocol::properties::{self, Properties, PropertiesError, encode_header};
use warren_protocol::server_frames::ReceivedMessage;
use warren_protocol::table;
use warren_protocol::uri::AmqpUri;

use super::federation::LinkHeaders;
use super::{Shovel, ShovelSettings};
use crate::delay::delay_ms;

/// The shovels that a message has passed, latest first.
const SHOVELLED: &[u8] = b"x-shovelled";
const TIMESTAMP: &[u8] = b"x-shovelled-timestamp";
/// Marks a message that the destination may have received before.
const REDELIVERED: &[u8] = b"x-shovel-redelivered";
/// The former header `CC` of a message for which the shovel names the queue or the routing key. The destination would
/// apply `CC` again: other queues would get another copy, and the source one for each time that it is forwarded.
const FORMER_CC: &[u8] = b"x-shovel-cc";
/// Detects loops through exchanges. It lists the exchange and routing key of the last publish by a shovel, and then the
/// shovels that the message has passed. A message that arrives by another route was dead-lettered or published by a
/// client in between, and begins a new path.
const PATH: &[u8] = b"x-shovel-path";

/// Creates the content headers for the destination.
#[derive(Debug)]
pub struct HeaderEditor<'a> {
    settings: &'a ShovelSettings,
    /// The entry of this shovel in `x-shovelled`.
    description: AMQPValue,
    /// The entry of this shovel in `x-shovel-path`.
    path_entry: Vec<u8>,
    /// A link has the headers of federation instead of those above.
    link: Option<LinkHeaders>,
}

impl<'a> HeaderEditor<'a> {
    /// Creates the editor of a shovel that is connected to these two URIs. `source_name` is the cluster name of the source.
    #[must_use]
    pub fn new(
        shovel: &'a Shovel,
        cluster_name: &str,
        [source, destination]: [&AmqpUri; 2],
        source_name: &str,
    ) -> Self {
        let (settings, mut description) = (shovel.settings(), FieldTable::default());
        let mut insert = |key: &str, text: &str| {
            description.insert(key.into(), AMQPValue::LongString(text.into()));
        };
        insert("shovelled-by", cluster_name);
        insert("shovel-type", "dynamic");
        insert("shovel-name", shovel.name());
        insert("shovel-vhost", shovel.vhost());
        for (prefix, end, uri) in
            [("src", &settings.source, source), ("dest", &settings.destination, destination)]
        {
            insert(&format!("{prefix}-uri"), &uri.to_string());
            end.names().for_each(|(key, name)| insert(&format!("{prefix}-{key}"), name));
        }
        let path_entry = format!("{cluster_name} {} {}", shovel.vhost(), shovel.name()).into_bytes();
        let link = shovel.link().map(|link| LinkHeaders::new(link, cluster_name, source, source_name));
        Self { settings, description: AMQPValue::FieldTable(description), path_entry, link }
    }

    /// Returns the exchange and the routing key with which a message is published.
    #[must_use]
    pub fn route<'m>(&'m self, message: &'m ReceivedMessage) -> (&'m [u8], &'m [u8]) {
        let end = &self.settings.destination;
        let bytes = |name: &'m Option<ShortString>| name.as_ref().map(|name| name.as_str().as_bytes());
        match bytes(&end.queue) {
            Some(queue) => (&[], queue),
            None => (
                bytes(&end.exchange).unwrap_or(&message.exchange),
                bytes(&end.exchange_key).unwrap_or(&message.routing_key),
            ),
        }
    }

    /// Returns whether the destination must return messages for which it has no queue.
    #[must_use]
    pub fn is_mandatory(&self) -> bool {
        self.settings.destination.queue.is_some() || !self.settings.drops_unroutable
    }

    /// Returns whether a return would not tell if the message was stored. RabbitMQ's delayed exchange returns all
    /// mandatory messages that it stores, and AMQP does not tell the type of an exchange. Repeating such a message
    /// could make copies without end, and acknowledging it could lose it.
    #[must_use]
    pub fn has_unclear_return(&self, message: &ReceivedMessage) -> bool {
        let destination = &self.settings.destination;
        destination.queue.is_none()
            && self.is_mandatory()
            && destination.uris.iter().any(|uri| uri.address().is_some())
            && delay_ms(properties::headers(&message.header)).is_some()
    }

    /// Returns whether this shovel has forwarded the message before, and only shovels have moved it since.
    #[must_use]
    pub fn has_looped(&self, message: &ReceivedMessage) -> bool {
        passed_shovels(message).contains(&self.path_entry.as_slice())
    }

    /// Returns whether the destination is this broker, on behalf of a federation link.
    #[must_use]
    pub fn is_for_link(&self) -> bool {
        self.link.is_some()
    }

    /// Returns whether a message is only a copy that must not be forwarded, so that it is acknowledged at once.
    #[must_use]
    pub fn is_unwanted_copy(&self, message: &ReceivedMessage) -> bool {
        match &self.link {
            Some(link) => link.has_travelled_enough(message),
            // The exclusive queue has only a copy of a message that this shovel has forwarded before.
            None => self.settings.source.queue.is_none() && self.has_looped(message),
        }
    }

    /// Returns the content header with which a message is published.
    ///
    /// # Errors
    /// If the header must change but is malformed.
    pub fn edit<'m>(
        &self,
        message: &'m ReceivedMessage,
        unix_ms: u64,
    ) -> Result<Cow<'m, [u8]>, PropertiesError> {
        if let Some(link) = &self.link {
            return link.edit(message).map(Cow::Owned);
        }
        let settings = self.settings;
        let (end, old_headers) = (&settings.destination, properties::headers(&message.header));
        let cc =
            table::find(old_headers, b"CC").filter(|_| end.queue.is_some() || end.exchange_key.is_some());
        let passed = passed_shovels(message);
        let adds_path = end.queue.is_none() || !passed.is_empty();
        let adds_headers = cc.is_some()
            || adds_path
            || message.redelivered
            || settings.adds_forward_headers
            || settings.adds_timestamp;
        if !adds_headers && settings.publish_properties.is_empty() {
            return Ok(Cow::Borrowed(&message.header));
        }
        let mut properties = Properties::parse(&message.header)?;
        for (name, value) in &settings.publish_properties {
            set_property(&mut properties, name, value);
        }
        let mut headers = properties.headers.unwrap_or_default().to_vec();
        if let Some(cc) = cc {
            let before = std::mem::take(&mut headers);
            let kept =
                table::fields(&before).flatten().filter(|it| it.name != cc.name && it.name != FORMER_CC);
            kept.for_each(|field| table::put_raw(&mut headers, &field));
            table::put_raw(&mut headers, &table::Field { name: FORMER_CC, ..cc });
        }
        if adds_path {
            let (exchange, routing_key) = self.route(message);
            let entries =
                [exchange, routing_key].into_iter().chain(passed).chain([self.path_entry.as_slice()]);
            let path: Vec<_> = entries.map(|entry| AMQPValue::LongString(entry.to_vec().into())).collect();
            set_header(&mut headers, PATH, &AMQPValue::FieldArray(path.into()));
        }
        if settings.adds_forward_headers {
            let mut shovels = vec![self.description.clone()];
            if let Some(AMQPValue::FieldArray(earlier)) =
                table::find(&headers, SHOVELLED).and_then(|it| it.to_value())
            {
                shovels.extend_from_slice(earlier.as_slice());
            }
            set_header(&mut headers, SHOVELLED, &AMQPValue::FieldArray(shovels.into()));
        }
        if settings.adds_timestamp {
            set_header(&mut headers, TIMESTAMP, &AMQPValue::LongLongInt((unix_ms / 1000).cast_signed()));
        }
        if message.redelivered {
            set_header(&mut headers, REDELIVERED, &AMQPValue::Boolean(true));
        }
        if adds_headers {
            properties.headers = Some(&headers);
        }
        Ok(Cow::Owned(encode_header(message.body.len() as u64, &properties)))
    }
}

/// Returns the shovels in the header `x-shovel-path`, if the message comes directly from the last of them.
fn passed_shovels(message: &ReceivedMessage) -> Vec<&[u8]> {
    let path = table::find(properties::headers(&message.header), PATH);
    let mut entries = path.into_iter().flat_map(table::Field::strings);
    let is_direct =
        entries.next() == Some(&message.exchange[..]) && entries.next() == Some(&message.routing_key[..]);
    if is_direct { entries.collect() } else { Vec::new() }
}

fn set_header(headers: &mut Vec<u8>, name: &[u8], value: &AMQPValue) {
    let before = std::mem::take(headers);
    table::put_without(headers, &before, name);
    table::put_field(headers, name, value);
}

/// Sets a property by its name. Returns `None` if the name is unknown or the value does not fit.
pub(super) fn set_property<'a>(properties: &mut Properties<'a>, name: &str, value: &'a Value) -> Option<()> {
    let text = value.as_str().map(str::as_bytes).filter(|text| text.len() <= 255);
    let octet = value.as_u64().and_then(|number| u8::try_from(number).ok());
    match name {
        "content_type" => properties.content_type = Some(text?),
        "content_encoding" => properties.content_encoding = Some(text?),
        "delivery_mode" => properties.delivery_mode = Some(octet?),
        "priority" => properties.priority = Some(octet?),
        "correlation_id" => properties.correlation_id = Some(text?),
        "reply_to" => properties.reply_to = Some(text?),
        "expiration" => properties.expiration = Some(text?),
        "message_id" => properties.message_id = Some(text?),
        "timestamp" => properties.timestamp = Some(value.as_u64()?),
        "type" => properties.kind = Some(text?),
        "user_id" => properties.user_id = Some(text?),
        "app_id" => properties.app_id = Some(text?),
        "cluster_id" => properties.cluster_id = Some(text?),
        _ => return None,
    }
    Some(())
}
