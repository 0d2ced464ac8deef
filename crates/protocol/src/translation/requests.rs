//! Requests that only translators can make, and their responses.
//!
//! They travel among the methods, in frames of the type [`frame::TRANSLATION`], so that they keep their order. These frames
//! never leave the process; from a socket, they are refused like any unknown type.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Filter, Marker, MqttConnect, OpenedSession, RetainedQuery, Subscription};
use crate::error::AmqpError;
use crate::frame;
use crate::outbound::Outbound;
use crate::wire::{put_long_str, put_u16};

/// The first four are sent on channel 0, the others on an open channel, which an error closes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Sent between `connection.tune-ok` and `connection.open`.
    Configure(ClientSettings),
    /// Adds a mistake of the client to the log and to the record of failures. Text about a message is shown only to its readers.
    Report { text: String, is_about_message: bool },
    /// Sent before [`Self::Configure`], because the client's previous connection may have to make room for this one.
    Connect(Box<MqttConnect>),
    /// The client of MQTT ends its connection in order, so its will must not be published.
    DiscardWill,
    /// The client of MQTT has acknowledged the retained messages for all its subscriptions.
    RetainedSent,
    /// Tells operators what the channel is used for.
    NameLink(Link),
    /// Sets the credit of the channel's only consumer. A consumer has credit if this has preceded its `basic.consume`.
    SetCredit(Credit),
    /// Requeues the delivery with this tag. A retry delay applies, but the delivery does not count as failed.
    Release(u64),
    /// Ends the consumers, and requeues their deliveries without counting a failure. Only `channel.close` may follow.
    Withdraw,
    /// Checks that the user may publish to an exchange, and that it exists. For the default exchange, the queue with the name of
    /// the key must exist. A passive declaration would need other permissions. Answered by [`Response::TargetExists`].
    CheckTarget { exchange: String, key: String },
    /// Needs any permission for the queue. Answered by [`Response::Queue`].
    DescribeQueue(String),
    /// Needs the permissions for creating such a binding. Answered by [`Response::Bindings`].
    ListBindings(BindingQuery),
    /// Asks for the address of the channel's consumer of direct replies. Answered by [`Response::ReplyName`].
    ReplyName,
    /// Counts a direct reply that the translator could not pass on.
    CountDroppedReply,
    /// Claims the client ID of [`Self::Connect`], and discards or resumes its session. Answered by [`Response::Session`].
    OpenSession,
    /// Replaces [`MqttConnect::expiry_s`].
    SetSessionExpiry(u32),
    /// Adds or replaces subscriptions, and creates their queues. Answered by [`Response::Subscriptions`].
    Subscribe(Vec<Subscription>),
    /// Answered by [`Response::Subscriptions`].
    Unsubscribe(Vec<Filter>),
    /// Needs the permissions for subscribing to the filter. Answered by deliveries with the
    /// [`RETAINED_TAG`](super::RETAINED_TAG), and then by [`Response::Retained`].
    ReadRetained(RetainedQuery),
    /// Holds the next publish back until [`Self::CommitOnce`].
    BeginOnce,
    /// Stores the held publish in all its queues together with its marker, unless the marker exists. Its confirm follows.
    CommitOnce(Marker),
    /// Removes the marker with this packet ID. Answered by [`Response::MarkerRemoved`] when that is durable.
    RemoveMarker(u16),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// Ends a [`Credit`] that drains. No delivery follows until there is new credit.
    Drained,
    /// The publish with this number has failed. Its `basic.nack` follows in the order of the confirms.
    Refused(u64, AmqpError),
    /// Replaces `channel.close`, which has no room for the cause of an error. Answer with `channel.close-ok`.
    ChannelClosed(AmqpError),
    /// Replaces `connection.close` in the same way. Answer with `connection.close-ok`.
    ConnectionClosed(AmqpError),
    TargetExists,
    /// `None` if the queue does not exist.
    Queue(Option<Box<QueueInfo>>),
    /// The arguments of each binding, as a raw table.
    Bindings(Vec<Vec<u8>>),
    ReplyName(String),
    Session(Box<OpenedSession>),
    /// One result for each filter of the request.
    Subscriptions(Vec<Result<(), AmqpError>>),
    MarkerRemoved(u16),
    /// Follows the deliveries of one page. `next` is the key at which more may follow, even if this page was empty.
    Retained {
        next: Option<String>,
    },
}

/// The deliveries that a consumer may get (AMQP 1.0, section 2.6.7). Unlike a prefetch count, settlements do not renew it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credit {
    /// Counts all deliveries since the consumer has started. So the same request can be repeated for a new leader.
    pub limit: u64,
    /// The credit ends as soon as the queue has nothing more to deliver. No other credit may be set until then.
    pub drains: bool,
}

/// The parts of a client's handshake that come too late for those of AMQP 0-9-1, or do not fit them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSettings {
    /// A raw table that replaces the client properties.
    pub properties: Vec<u8>,
    /// The interval that the client has promised for its signs of life. Only lists and errors show it.
    pub heartbeat_s: u16,
    /// A heartbeat is due when nothing was sent for this time; 0 means never.
    pub heartbeat_after_ms: u64,
    /// The client counts as dead when nothing was received for this time; 0 means never.
    pub silence_ms_max: u64,
    /// The translator can stop the client's publishes. It then gets `connection.blocked` at the start of each alarm, and its
    /// connection is still read, so that consumers can continue.
    pub has_flow_control: bool,
    /// A publish that fails in confirm mode gets [`Response::Refused`]. Otherwise it closes its channel, so that nothing that
    /// follows it there takes effect.
    pub takes_refusals: bool,
    /// The negotiated version as operators see it, such as `1.2`; empty if the name of the protocol has it.
    pub version: String,
}

/// A sender or receiver of the client. Its translator uses one channel for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The numbers that the client has chosen for the session and for the link.
    pub session: u16,
    pub handle: u32,
    pub name: String,
    pub role: LinkRole,
    /// The address at the broker; empty if each message has its own.
    pub address: String,
}

/// The role of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkRole {
    Sender,
    Receiver,
}

/// Selects the bindings between two objects that have one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingQuery {
    pub source: String,
    pub destination: String,
    pub is_to_queue: bool,
    pub key: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueInfo {
    pub name: String,
    /// A value of `x-queue-type`.
    pub kind: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub exclusive: bool,
    /// A raw table.
    pub arguments: Vec<u8>,
    /// Names of nodes. Both are empty if the cluster has not reported them in time.
    pub leader: String,
    pub replicas: Vec<String>,
    pub ready: u64,
    pub consumers: u32,
}

impl Request {
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        decode(payload)
    }
}

pub(super) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Option<T> {
    postcard::from_bytes(payload).ok()
}

impl Outbound {
    /// Writes a request of a translator.
    pub fn request(&mut self, channel: u16, request: &Request) {
        self.translation_frame(channel, request);
    }

    /// Writes a response to a translator.
    pub fn respond(&mut self, channel: u16, response: &Response) {
        self.translation_frame(channel, response);
    }

    fn translation_frame(&mut self, channel: u16, content: &impl Serialize) {
        self.buf.push(frame::TRANSLATION);
        put_u16(&mut self.buf, channel);
        put_long_str(&mut self.buf, &postcard::to_vec(content).expect("all lengths are known"));
        self.buf.push(frame::END);
    }
}
