//! Message properties as typed values.

use amq_protocol::types::FieldTable;

use super::ControlError;
use crate::protocol::properties::{Properties, encode_header};
use crate::protocol::table;

/// Properties of a message; `None` if not set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MessageProperties {
    /// MIME content type.
    pub content_type: Option<String>,
    /// MIME content encoding.
    pub content_encoding: Option<String>,
    /// Headers.
    pub headers: Option<FieldTable>,
    /// 1: transient, 2: persistent.
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    /// Correlates a reply with its request.
    pub correlation_id: Option<String>,
    /// Queue for replies.
    pub reply_to: Option<String>,
    /// Time to live in milliseconds, as decimal digits.
    pub expiration: Option<String>,
    /// Message ID set by the application.
    pub message_id: Option<String>,
    /// Seconds since 1970.
    pub timestamp: Option<u64>,
    /// Message type set by the application.
    pub kind: Option<String>,
    /// User who published the message.
    pub user_id: Option<String>,
    /// Publishing application.
    pub app_id: Option<String>,
    /// Deprecated by AMQP.
    pub cluster_id: Option<String>,
}

impl MessageProperties {
    /// Parses a content header. Invalid UTF-8 is replaced.
    #[must_use]
    pub fn from_header(header: &[u8]) -> Self {
        let properties = Properties::parse(header).unwrap_or_default();
        let text = |bytes: Option<&[u8]>| bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Self {
            content_type: text(properties.content_type),
            content_encoding: text(properties.content_encoding),
            headers: properties.headers.and_then(|raw| table::to_field_table(raw).ok()),
            delivery_mode: properties.delivery_mode,
            priority: properties.priority,
            correlation_id: text(properties.correlation_id),
            reply_to: text(properties.reply_to),
            expiration: text(properties.expiration),
            message_id: text(properties.message_id),
            timestamp: properties.timestamp,
            kind: text(properties.kind),
            user_id: text(properties.user_id),
            app_id: text(properties.app_id),
            cluster_id: text(properties.cluster_id),
        }
    }

    /// Encodes a content header for a body of this size.
    pub(super) fn to_header(&self, body_size: u64) -> Result<Vec<u8>, ControlError> {
        if self.short_strings().into_iter().flatten().any(|text| text.len() > 255) {
            let text = "a property exceeds the 255 bytes of a short string";
            return Err(ControlError::Invalid(text.to_owned()));
        }
        let headers = self.headers.as_ref().map(table::from_field_table);
        let properties = Properties {
            content_type: bytes(&self.content_type),
            content_encoding: bytes(&self.content_encoding),
            headers: headers.as_deref(),
            delivery_mode: self.delivery_mode,
            priority: self.priority,
            correlation_id: bytes(&self.correlation_id),
            reply_to: bytes(&self.reply_to),
            expiration: bytes(&self.expiration),
            message_id: bytes(&self.message_id),
            timestamp: self.timestamp,
            kind: bytes(&self.kind),
            user_id: bytes(&self.user_id),
            app_id: bytes(&self.app_id),
            cluster_id: bytes(&self.cluster_id),
        };
        let header = encode_header(body_size, &properties);
        Properties::parse(&header)
            .map_err(|error| ControlError::Invalid(error.to_amqp_error().to_string()))?;
        Ok(header)
    }

    fn short_strings(&self) -> [&Option<String>; 10] {
        [
            &self.content_type,
            &self.content_encoding,
            &self.correlation_id,
            &self.reply_to,
            &self.expiration,
            &self.message_id,
            &self.kind,
            &self.user_id,
            &self.app_id,
            &self.cluster_id,
        ]
    }
}

fn bytes(text: &Option<String>) -> Option<&[u8]> {
    text.as_deref().map(str::as_bytes)
}
