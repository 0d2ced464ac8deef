//! The parts of MQTT that concern other connections or outlast their own, so that the node must do them.

use serde::{Deserialize, Serialize};

/// The consumer tag with which retained messages are delivered. They need no acknowledgement.
pub const RETAINED_TAG: &[u8] = b"retained";

/// The session that a client asks for in its `CONNECT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MqttSession {
    pub client_id: String,
    /// The exchange of its subscriptions and of its will.
    pub exchange: String,
    /// The names of the queues for QoS 0 and 1.
    pub queues: [String; 2],
    /// An earlier session is discarded.
    pub is_clean: bool,
    /// The time for which the queues outlast the connection.
    pub expiry_s: u32,
    pub will: Option<Will>,
}

/// A message that the node publishes when the connection has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Will {
    pub key: String,
    /// The payload of a content header.
    pub header: Vec<u8>,
    pub body: Vec<u8>,
    /// The will is not published if the client resumes its session within this time.
    pub delay_s: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionBinding {
    pub key: String,
    /// A raw table.
    pub arguments: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedQuery {
    /// See [`matches_filter`].
    pub filter: String,
    /// The lowest routing key: empty, or the one that the last response has named.
    pub from: String,
}

/// Whether a routing key matches a binding key that stands for a topic filter, and so has `#` only as its last word.
#[must_use]
pub fn matches_filter(filter: &str, key: &str) -> bool {
    let mut words = key.split('.');
    for part in filter.split('.') {
        match (part, words.next()) {
            ("#", _) => return true,
            (_, Some(word)) if part == "*" || part == word => {}
            _ => return false,
        }
    }
    words.next().is_none()
}
