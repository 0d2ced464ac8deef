//! The parts of MQTT that concern other connections or outlast their own, so that the node must do them.

use serde::{Deserialize, Serialize};

use super::OriginalKind;
use crate::properties::Properties;

/// The consumer tag with which retained messages are delivered. They need no acknowledgement.
pub const RETAINED_TAG: &[u8] = b"retained";

/// The beginning of the names of a session's own queues, as in RabbitMQ.
const SESSION_PREFIX: &str = "mqtt-subscription-";
const SHARED_PREFIX: &str = "mqtt-share-";

/// What a client asks for in its `CONNECT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MqttConnect {
    pub vhost: String,
    pub client_id: String,
    /// An earlier session is discarded.
    pub is_clean: bool,
    /// The time for which the session outlasts the connection.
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

/// The session that a connection has got.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenedSession {
    pub fence: Fence,
    /// The queue for QoS 1 exists. It may have messages even if no subscription is left.
    pub has_queue: bool,
    /// The last connection has ended before it had acknowledged all retained messages, so they are sent again.
    pub lacks_retained: bool,
    /// Each with a flag that says whether the user's present permissions allow it.
    pub subscriptions: Vec<(Subscription, bool)>,
}

/// Orders the connections that have had one client ID, so that a late message of an older one can be refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The fencing token, which is higher for each later claim of the client ID.
    pub token: u64,
    /// The token of the connection that has begun the session.
    pub session: u64,
    pub expiry_s: u32,
}

impl Fence {
    /// Whether the session is older than the connection.
    #[must_use]
    pub fn is_resumed(self) -> bool {
        self.session < self.token
    }
}

/// Records that a publish with QoS 2 is stored, until its `PUBREL` arrives (section 4.3.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    pub packet_id: u16,
    /// A hash of the topic and the payload. A device that has lost its memory uses its packet IDs again, and its new message
    /// must not be dropped as a repetition.
    pub digest: u64,
}

/// A topic filter in the form of a binding key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Filter {
    /// The name in `$share/GROUP/FILTER`.
    pub group: Option<String>,
    pub key: String,
}

impl Filter {
    /// Returns the queue that the members of a shared subscription consume. A group has no `/`, so the name is unique.
    #[must_use]
    pub fn shared_queue(&self) -> Option<String> {
        self.group.as_ref().map(|group| format!("{SHARED_PREFIX}{group}/{}", self.key))
    }
}

/// The options of a subscription (section 3.8.3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionOptions {
    /// 0 or 1.
    pub qos: u8,
    pub is_no_local: bool,
    pub retains_as_published: bool,
    /// Retained messages are sent always (0), for a new subscription (1), or never (2).
    pub retain_handling: u8,
    pub id: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    pub filter: Filter,
    pub options: SubscriptionOptions,
}

impl Subscription {
    /// A shared subscription gets no retained messages (section 4.8.2).
    #[must_use]
    pub fn may_get_retained(&self) -> bool {
        self.filter.group.is_none() && self.options.retain_handling < 2
    }

    /// Returns the name of the queue that gets its messages.
    #[must_use]
    pub fn queue(&self, client_id: &str) -> String {
        self.filter.shared_queue().unwrap_or_else(|| session_queue(client_id, self.options.qos))
    }
}

/// Returns the name of a session's queue for the subscriptions with this QoS.
#[must_use]
pub fn session_queue(client_id: &str, qos: u8) -> String {
    format!("{SESSION_PREFIX}{client_id}qos{qos}")
}

/// The subscriptions whose messages a queue holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MqttQueue {
    /// Those of one session with QoS 0.
    AtMostOnce,
    /// Those of one session with QoS 1.
    AtLeastOnce,
    Shared,
}

impl MqttQueue {
    /// Recognises a queue by its name, which is all that it keeps in a definitions file of RabbitMQ.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        match name.strip_prefix(SESSION_PREFIX) {
            Some(rest) if rest.ends_with("qos0") => Some(Self::AtMostOnce),
            Some(rest) => rest.ends_with("qos1").then_some(Self::AtLeastOnce),
            None => name.starts_with(SHARED_PREFIX).then_some(Self::Shared),
        }
    }
}

/// The parts of a message that AMQP cannot express. They are its [original parts](Properties::original).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MqttOriginal<'a> {
    pub is_retained: bool,
    pub marker: Option<Marker>,
    /// The publisher. Empty unless the message [is recorded](Self::is_recorded), or the publisher uses No Local.
    pub client_id: &'a str,
    pub fence: Fence,
    /// Unix milliseconds at which the interval of the message's expiry has begun.
    pub published_ms: u64,
    /// The properties that subscribers get, encoded as in a packet.
    pub properties: &'a [u8],
}

impl<'a> MqttOriginal<'a> {
    #[must_use]
    pub fn of(properties: &Properties<'a>) -> Option<Self> {
        let (kind, rest) = properties.original?.split_first()?;
        let is_mqtt = [OriginalKind::Mqtt as u8, OriginalKind::MqttRecorded as u8].contains(kind);
        is_mqtt.then(|| postcard::from_bytes(rest).ok())?
    }

    /// See [`OriginalKind::MqttRecorded`].
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.is_retained || self.marker.is_some()
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let kind = if self.is_recorded() { OriginalKind::MqttRecorded } else { OriginalKind::Mqtt };
        postcard::to_vec(&(kind as u8, self)).unwrap_or_default()
    }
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

/// How topics and topic filters become routing keys and binding keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopicMapping {
    /// Swaps `/` with `.` and `+` with `*`, so that each topic has a key of its own: `spBv1.0/x` becomes `spBv1/0.x`.
    #[default]
    Exact,
    /// Replaces `/` by `.` and `+` by `*`. The topics `a/1.2` and `a/1/2` share a key, and both arrive as `a/1/2`.
    RabbitMq,
}

impl TopicMapping {
    /// Returns the key for a topic, a filter, or a name that is a part of one.
    #[must_use]
    pub fn key(self, topic: &str) -> String {
        match self {
            Self::Exact => topic.chars().map(swap).collect(),
            Self::RabbitMq => topic.replace('/', ".").replace('+', "*"),
        }
    }

    /// Returns the topic for a routing key. A key from another protocol may give a text that is no valid topic.
    #[must_use]
    pub fn topic(self, key: &str) -> String {
        match self {
            Self::Exact => self.key(key),
            Self::RabbitMq => key.replace('.', "/"),
        }
    }
}

fn swap(character: char) -> char {
    match character {
        '/' => '.',
        '.' => '/',
        '+' => '*',
        '*' => '+',
        other => other,
    }
}
