//! The contract between the broker and the translators of other protocols.
//!
//! ```text
//! client <-> socket, TLS, WebSocket <-> driver with a translator <-> the ordinary connection task
//! ```
//!
//! To the connection task, a translator is a client of AMQP 0-9-1. So logins, permissions, limits, alarms and clusters have
//! one implementation. Translators are crates of their own; the driver is in the node.
//!
//! - `requests`: typed requests for all that AMQP 0-9-1 cannot express; `mqtt`: the types in those for MQTT
//! - `output`: parses the frames of the broker for a translator
//! - `methods`, `login`, `text_headers`: parts that several translators need
//!
//! The broker treats a translator differently from a client in four ways. A mistake on a channel closes only
//! that channel. Errors arrive as [typed responses](Response::ChannelClosed), so that no translator has to
//! search their texts. If it [asks for that](ClientSettings::takes_refusals), a failed publish closes
//! nothing. And content headers may have the [original parts](super::properties::Properties::original) of
//! their message.

mod login;
mod methods;
mod mqtt;
mod output;
mod requests;
mod text_headers;

pub use login::Login;
pub use methods::{Method, short};
pub use mqtt::{
    Fence, Filter, Marker, MqttConnect, MqttOriginal, MqttQueue, OpenedSession, RETAINED_TAG, RetainedQuery,
    Subscription, SubscriptionOptions, TopicMapping, Will, matches_filter, session_queue,
};
pub use output::{BrokerOutput, Delivery, OutputParser};
pub use requests::{BindingQuery, ClientSettings, Credit, Link, LinkRole, QueueInfo, Request, Response};
pub use text_headers::{header_text, parse_flag, put_text_header};

use super::connection::CloseReason;
use super::outbound::Outbound;

/// The first byte of the [original parts](super::properties::Properties::original) of a message. It names their format.
#[derive(Clone, Copy, Debug)]
pub enum OriginalKind {
    Amqp10 = 1,
    Mqtt = 2,
    /// Like [`Self::Mqtt`], for a message that is retained or has a [`Marker`]. If a client of MQTT publishes it, the vhost's
    /// queue for retained messages gets a copy, and records these.
    MqttRecorded = 3,
}

impl OriginalKind {
    /// Whether a message has the kind [`Self::MqttRecorded`].
    #[inline]
    #[must_use]
    pub fn is_recorded(properties: &super::properties::Properties<'_>) -> bool {
        properties.original.is_some_and(|original| original.first() == Some(&(Self::MqttRecorded as u8)))
    }
}

/// The buffers to which a translator appends. The driver empties them.
#[derive(Debug)]
pub struct Wires {
    pub client: Vec<u8>,
    pub broker: Outbound,
    /// Unix milliseconds, which the driver sets before it calls the translator.
    pub now_ms: u64,
}

impl Default for Wires {
    fn default() -> Self {
        let mut broker = Outbound::new(0);
        broker.keep_originals();
        Self { client: Vec::new(), broker, now_ms: 0 }
    }
}

/// The state machine of one connection in another protocol. It has no socket, task or clock.
///
/// The driver has sent the protocol header of AMQP 0-9-1, so the first output of the broker is `connection.start`.
pub trait Translator: Send {
    /// Handles the frame at the start of the client's `bytes`, and returns its length. If the result is 0, it is passed again.
    ///
    /// The driver lets other connections run between two frames, but not within one. So the work for a frame, and for an output
    /// in [`Self::handle`], must not grow with the state that the client has built up.
    fn receive_frame(&mut self, bytes: &[u8], wires: &mut Wires) -> usize;

    /// Handles frames until one is incomplete, the translator must wait, or `may_continue` says no. Returns their length.
    fn receive(&mut self, bytes: &[u8], wires: &mut Wires, may_continue: &mut dyn FnMut() -> bool) -> usize {
        let mut consumed = 0;
        while consumed < bytes.len()
            && self.wants_input()
            && may_continue()
            && let length @ 1.. = self.receive_frame(&bytes[consumed..], wires)
        {
            consumed += length;
        }
        consumed
    }

    /// Returns false while the next frame must wait for the broker, so that the client's socket is not read.
    fn wants_input(&self) -> bool;

    /// Handles an output of the broker on one of its channels.
    fn handle(&mut self, channel: u16, output: BrokerOutput<'_>, wires: &mut Wires);

    /// Returns the memory for incomplete messages of the client, which counts against the budget of the node.
    fn incomplete_bytes(&self) -> usize;

    /// Returns the size of the output that waits for the client's permission. If it is large, the broker waits too.
    fn withheld_bytes(&self) -> usize;

    /// Whether the socket must be closed without a `connection.close`, because the handshake has failed.
    fn has_failed(&self) -> bool;

    /// The socket is about to be closed. If the client does not know why, it may get this reason.
    fn finish(&mut self, reason: &CloseReason, wires: &mut Wires);
}
