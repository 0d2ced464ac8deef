//! A message as shown to operators.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use warren_broker::undeliverable::Undeliverable;
use warren_protocol::properties::Properties;

/// A message in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct FoundMessage {
    /// ID of the message in its queue, for filters.
    pub number: u64,
    /// `ready`, `unacknowledged`, `delayed` or `dead_lettering`; of a half message `pending` or `in_doubt`.
    pub state: String,
    /// Whether the message was delivered before and returned.
    pub redelivered: bool,
    /// How often the message was requeued.
    pub requeues: u32,
    /// The exchange that the message was published to.
    pub exchange: String,
    pub routing_key: String,
    /// Time of arrival, Unix milliseconds.
    pub arrived_ms: u64,
    /// Expiry time from the message's `expiration` property, Unix milliseconds. In an exchange: the end of the
    /// delay, or the next check.
    pub expires_at_ms: Option<u64>,
    /// The encoded AMQP content header.
    #[serde(serialize_with = "encode_bytes", deserialize_with = "decode_bytes")]
    pub(crate) header: Vec<u8>,
    /// The body, truncated to the requested size.
    #[serde(serialize_with = "encode_bytes", deserialize_with = "decode_bytes")]
    pub body: Vec<u8>,
    /// Size of the whole body.
    pub body_bytes: u64,
    /// Number of checks, if this is a half message.
    #[serde(default)]
    pub checks: Option<u32>,
    /// The description of an undeliverable message, with all times in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undeliverable: Option<Box<Undeliverable>>,
}

impl FoundMessage {
    /// Returns the size of the header and the truncated body.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.header.len() + self.body.len()
    }

    #[must_use]
    pub fn properties(&self) -> Properties<'_> {
        Properties::parse(&self.header).unwrap_or_default()
    }
}

pub(super) fn encode_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}

pub(super) fn decode_bytes<'de, D: Deserializer<'de>, T: From<Vec<u8>>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let text = String::deserialize(deserializer)?;
    STANDARD.decode(text).map(T::from).map_err(serde::de::Error::custom)
}
