//! Changes that a shovel makes to the properties and headers of messages.

use std::borrow::Cow;

use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::Value;

use super::{Shovel, ShovelSettings};
use crate::protocol::properties::{Properties, PropertiesError, encode_header};
use crate::protocol::server_frames::ReceivedMessage;
use crate::protocol::table;
use crate::protocol::uri::AmqpUri;

/// The shovels that a message has passed, latest first.
const SHOVELLED: &[u8] = b"x-shovelled";
const TIMESTAMP: &[u8] = b"x-shovelled-timestamp";
/// Marks a message that the destination may have received before.
const REDELIVERED: &[u8] = b"x-shovel-redelivered";

/// Creates the content headers for the destination.
#[derive(Debug)]
pub struct HeaderEditor<'a> {
    settings: &'a ShovelSettings,
    /// The entry of this shovel in `x-shovelled`.
    description: AMQPValue,
}

impl<'a> HeaderEditor<'a> {
    /// Creates the editor of a shovel that is connected to these two URIs.
    #[must_use]
    pub fn new(shovel: &'a Shovel, cluster_name: &str, source: &AmqpUri, destination: &AmqpUri) -> Self {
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
        Self { settings, description: AMQPValue::FieldTable(description) }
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
        let settings = self.settings;
        let adds_headers = message.redelivered || settings.adds_forward_headers || settings.adds_timestamp;
        if !adds_headers && settings.publish_properties.is_empty() {
            return Ok(Cow::Borrowed(&message.header));
        }
        let mut properties = Properties::parse(&message.header)?;
        for (name, value) in &settings.publish_properties {
            set_property(&mut properties, name, value);
        }
        let mut headers = properties.headers.unwrap_or_default().to_vec();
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
