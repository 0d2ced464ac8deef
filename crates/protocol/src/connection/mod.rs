//! The state machine of one connection. It takes inputs, returns events, and writes answers as bytes.
//!
//! `handshake` covers everything before `Running`, `channels` the methods on channels, and `closing` all ways
//! to end a connection.

mod channels;
mod closing;
mod handshake;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, Blocked, Unblocked};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};

use self::channels::Channels;
pub use self::closing::{CloseReason, Deadline};
use super::error::{AmqpError, MethodId};
use super::heartbeat::Heartbeat;
use super::inbound::Input;
use super::negotiation;
use super::outbound::Outbound;
use super::reply_code::ReplyCode;
use super::table;
use super::translation::ClientSettings;

/// Limits offered to a client and enforced.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Largest frame offered, in bytes.
    pub frame_max: u32,
    /// Largest frame accepted before the login, in bytes.
    pub pre_login_frame_max: u32,
    /// Number of channels offered.
    pub channel_max: u16,
    /// Heartbeat interval offered, in seconds; 0 disables heartbeats.
    pub heartbeat_s: u16,
    /// Time limit for the handshake up to `connection.open-ok`, in milliseconds.
    pub handshake_timeout_ms: u64,
    /// Largest message body accepted, in bytes.
    pub body_max: u64,
    /// Smallest frame-max that a client may request, in bytes.
    pub frame_min: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            frame_max: 131_072,
            pre_login_frame_max: 8192,
            channel_max: 2047,
            heartbeat_s: 60,
            handshake_timeout_ms: 10_000,
            body_max: 128 * 1024 * 1024,
            frame_min: 4096,
        }
    }
}

/// The negotiated parameters of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Largest frame in either direction, in bytes.
    pub frame_max: u32,
    /// Maximum number of open channels; 0 means no limit.
    pub channel_max: u16,
    /// Heartbeat interval in seconds; 0 means disabled.
    pub heartbeat_s: u16,
}

/// Events for the owner of a connection.
#[derive(Debug, PartialEq)]
pub enum Event<'a> {
    /// Tuning is complete: pass [`Connection::tuning`] to `Inbound` and `Outbound`.
    Tuned,
    /// The client wants to log in. Answer with `login_ok` or `login_refused`.
    Login {
        /// The SASL mechanism, to be passed to `login_refused`.
        mechanism: &'static str,
        user: String,
        password: Vec<u8>,
    },
    /// The client opens a vhost. Answer with `open_ok`, or with `fail`, code 530 and the method ID 10/40.
    Open { vhost: String },
    /// The client sends a new secret. Answer with `update_secret_ok` or `fail`.
    UpdateSecret { secret: Vec<u8> },
    /// A channel was opened. The answer is already written.
    ChannelOpened(u16),
    /// A method, publish or settlement on an open channel.
    Channel(u16, Input<'a>),
    /// The client closes a channel. Answer with `channel_close_ok` after releasing its resources.
    ChannelClosing(u16),
    /// The client closes the connection. Answer with `close_ok` after releasing its resources.
    Closing,
    /// The connection has ended. Flush `out`, then close the socket.
    Closed(CloseReason),
}

/// An AMQP connection, from the protocol header to its end.
///
/// The owner passes inputs to `handle` while `wants_input` returns true, calls `handle_timeout` at
/// `next_timeout`, and writes the contents of the [`Outbound`] to the socket. All times are milliseconds of a
/// monotonic clock.
#[derive(Debug)]
pub struct Connection {
    limits: Limits,
    phase: Phase,
    /// Time at which an unfinished handshake is aborted.
    handshake_deadline_ms: u64,
    server_properties: FieldTable,
    /// The offered SASL mechanisms, separated by spaces.
    mechanisms: String,
    client_properties: Arc<FieldTable>,
    tuning: Tuning,
    heartbeat: Heartbeat,
    channels: Channels,
    takes_refusals: bool,
    is_translated: bool,
}

/// Start -> Login -> Tune -> Open -> Opening -> Running -> Closing or Failed -> Closed. Silent can follow
/// every phase before Opening.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the protocol header.
    Preamble,
    /// Waiting for `connection.start-ok`.
    Start,
    /// The owner checks the login.
    Login,
    /// Waiting for `connection.tune-ok`.
    Tune,
    /// Waiting for `connection.open`.
    Open,
    /// The owner checks the vhost.
    Opening,
    /// Channels may be used.
    Running,
    /// The client has closed the connection. The owner releases its resources.
    Closing,
    /// The broker has closed the connection and waits for `connection.close-ok`.
    Failed {
        until: Deadline,
        reason: CloseReason,
    },
    /// The peer is not authenticated. The socket is closed after a delay, without a method.
    Silent {
        until: Deadline,
        reason: CloseReason,
    },
    Closed,
}

impl Connection {
    /// Creates a connection that waits for the protocol header.
    #[must_use]
    pub fn new(limits: Limits, server_properties: FieldTable, now_ms: u64) -> Self {
        let Limits { frame_max, channel_max, heartbeat_s, .. } = limits;
        Self {
            phase: Phase::Preamble,
            handshake_deadline_ms: now_ms.saturating_add(limits.handshake_timeout_ms),
            server_properties,
            mechanisms: negotiation::MECHANISMS.to_owned(),
            client_properties: Arc::default(),
            tuning: Tuning { frame_max, channel_max, heartbeat_s },
            heartbeat: Heartbeat::new(now_ms),
            channels: Channels::default(),
            takes_refusals: false,
            is_translated: false,
            limits,
        }
    }

    /// Returns the limits that the broker offers, whatever the client has chosen in `connection.tune-ok`.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Offers a SASL mechanism in addition to those with user name and password.
    pub fn offer_mechanism(&mut self, mechanism: &str) {
        self.mechanisms.push(' ');
        self.mechanisms.push_str(mechanism);
    }

    /// Marks the peer as a [translator](super::translation), which gets the errors of the broker as typed
    /// responses.
    pub fn set_translated(&mut self) {
        self.is_translated = true;
    }

    /// Replaces the client properties and the heartbeats by those that a translator has negotiated.
    pub fn configure(&mut self, settings: &ClientSettings) {
        self.client_properties = table::to_field_table(&settings.properties).unwrap_or_default().into();
        self.tuning.heartbeat_s = settings.heartbeat_s;
        self.heartbeat.set_times(settings.heartbeat_after_ms, settings.silence_ms_max);
        self.takes_refusals = settings.takes_refusals;
    }

    /// See [`ClientSettings::takes_refusals`].
    #[must_use]
    pub fn takes_refusals(&self) -> bool {
        self.takes_refusals
    }

    /// Returns whether `handle` would return this publish or settlement unchanged as [`Event::Channel`]. The
    /// owner may then skip the call, which saves two copies of the input.
    #[inline]
    #[must_use]
    pub fn is_passed_through(&self, input: &Input<'_>) -> bool {
        match input {
            Input::Publish(_)
            | Input::PublishStarted { .. }
            | Input::LargePublish(_)
            | Input::Ack { .. }
            | Input::Nack { .. }
            | Input::Reject { .. } => self.is_channel_open(input.channel()),
            Input::Preamble(_)
            | Input::Heartbeat
            | Input::TooLarge { .. }
            | Input::Method { .. }
            | Input::Request { .. } => false,
        }
    }

    /// Handles one input. Answers that do not need the owner are written to `out`.
    // Inlined because copying an input is expensive.
    #[inline(always)]
    pub fn handle<'a>(&mut self, input: Input<'a>, out: &mut Outbound, now_ms: u64) -> Option<Event<'a>> {
        let channel = input.channel();
        if channel != 0 && self.is_running() {
            return self.on_channel(channel, input, out, now_ms);
        }
        self.on_connection(input, out, now_ms)
    }

    /// Returns the negotiated parameters; before [`Event::Tuned`] the offered ones.
    #[must_use]
    pub fn tuning(&self) -> Tuning {
        self.tuning
    }

    /// Returns a shared reference to the client properties of `connection.start-ok`.
    #[must_use]
    pub fn shared_client_properties(&self) -> Arc<FieldTable> {
        Arc::clone(&self.client_properties)
    }

    /// Returns whether the client announced this capability.
    #[must_use]
    pub fn has_capability(&self, name: &str) -> bool {
        let capabilities =
            self.client_properties.inner().get("capabilities").and_then(AMQPValue::as_field_table);
        let value = capabilities.and_then(|capabilities| capabilities.inner().get(name));
        value == Some(&AMQPValue::Boolean(true))
    }

    /// Returns whether channels may be used: after `connection.open-ok`, and before either side closes the
    /// connection.
    #[inline]
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    /// Returns whether the socket must be closed after all output is written.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Returns false while the owner has not answered `Login`, `Open` or `Closing`. Inputs must wait until
    /// then.
    #[inline]
    #[must_use]
    pub fn wants_input(&self) -> bool {
        !matches!(self.phase, Phase::Login | Phase::Opening | Phase::Closing | Phase::Closed)
    }

    /// Returns whether the channel is open on both sides, so that methods may be sent on it.
    #[inline]
    #[must_use]
    pub fn is_channel_open(&self, channel: u16) -> bool {
        self.is_running() && self.channels.is_open(channel)
    }

    /// Returns whether a `channel.open` for this number would open the channel instead of being ignored.
    #[must_use]
    pub fn is_channel_free(&self, channel: u16) -> bool {
        self.is_running() && channel != 0 && self.channels.is_free(channel)
    }

    /// Sends `connection.blocked` if the client supports it (RabbitMQ: Blocked Connection Notifications).
    /// Returns whether it was sent.
    pub fn send_blocked(&self, reason: &str, out: &mut Outbound) -> bool {
        if !self.has_capability("connection.blocked") {
            return false;
        }
        let reason = ShortString::try_new(reason).unwrap_or_default();
        out.method(0, &AMQPClass::Connection(AMQPMethod::Blocked(Blocked { reason })));
        true
    }

    /// Sends `connection.unblocked` to a client that received `connection.blocked`.
    pub fn send_unblocked(&self, out: &mut Outbound) {
        out.method(0, &AMQPClass::Connection(AMQPMethod::Unblocked(Unblocked {})));
    }

    /// Records that bytes were received. Any bytes count as a heartbeat.
    #[inline]
    pub fn on_bytes_received(&mut self, now_ms: u64) {
        self.heartbeat.on_received(now_ms);
    }

    /// Records that bytes were sent.
    #[inline]
    pub fn on_bytes_sent(&mut self, now_ms: u64) {
        self.heartbeat.on_sent(now_ms);
        if let Phase::Failed { until, .. } = &mut self.phase {
            until.extend(now_ms);
        }
    }

    /// Returns when to call `handle_timeout`, unless something else happens first.
    #[must_use]
    pub fn next_timeout(&self) -> Option<u64> {
        match &self.phase {
            Phase::Failed { until, .. } | Phase::Silent { until, .. } => Some(until.at_ms),
            Phase::Closed => None,
            Phase::Running | Phase::Closing => self.heartbeat.next_timeout(),
            _ => {
                let until_ms = self.handshake_deadline_ms;
                Some(self.heartbeat.next_timeout().map_or(until_ms, |at_ms| at_ms.min(until_ms)))
            }
        }
    }

    /// Performs the timeouts that are due: sends a heartbeat, or ends the connection of a silent or slow
    /// peer.
    pub fn handle_timeout(&mut self, now_ms: u64, out: &mut Outbound) -> Option<Event<'static>> {
        match &self.phase {
            Phase::Failed { until, reason } | Phase::Silent { until, reason } => {
                let reason = reason.clone();
                return if now_ms >= until.at_ms { Some(self.closed(reason)) } else { None };
            }
            Phase::Closed => return None,
            Phase::Running | Phase::Closing => {}
            _ if now_ms >= self.handshake_deadline_ms => {
                return Some(self.closed(CloseReason::HandshakeTimeout));
            }
            _ => {}
        }
        if self.heartbeat.is_dead(now_ms) {
            let interval_s = self.tuning.heartbeat_s;
            return Some(self.closed(CloseReason::MissedHeartbeats { interval_s }));
        }
        if self.heartbeat.is_due(now_ms) {
            out.heartbeat();
            self.heartbeat.on_sent(now_ms);
        }
        None
    }

    /// Handles inputs on channel 0, and all inputs while the connection is not running.
    #[inline(never)]
    fn on_connection<'a>(&mut self, input: Input<'a>, out: &mut Outbound, now_ms: u64) -> Option<Event<'a>> {
        match &self.phase {
            Phase::Preamble | Phase::Start | Phase::Tune | Phase::Open => {
                self.on_handshake(input, out, now_ms)
            }
            Phase::Running => self.on_running(input, out, now_ms),
            Phase::Failed { .. } => self.on_failed(&input, out),
            // Only possible if the owner ignores `wants_input`.
            Phase::Login | Phase::Opening | Phase::Closing | Phase::Silent { .. } | Phase::Closed => None,
        }
    }

    /// Handles inputs on channel 0 of a running connection.
    fn on_running<'a>(&mut self, input: Input<'a>, out: &mut Outbound, now_ms: u64) -> Option<Event<'a>> {
        let cause = input.method_id();
        match input {
            Input::Heartbeat => return None,
            Input::Method { method, .. } => match *method {
                AMQPClass::Connection(AMQPMethod::Close(_)) => {
                    self.phase = Phase::Closing;
                    return Some(Event::Closing);
                }
                AMQPClass::Connection(AMQPMethod::UpdateSecret(update)) => {
                    return Some(Event::UpdateSecret { secret: update.new_secret.as_bytes().to_vec() });
                }
                // Only a broker may send these. RabbitMQ ignores them too.
                AMQPClass::Connection(AMQPMethod::Blocked(_) | AMQPMethod::Unblocked(_)) => return None,
                _ => {}
            },
            _ => {}
        }
        let text = "unexpected method in connection state running";
        self.fail_with(ReplyCode::ChannelError, text, cause, out, now_ms)
    }

    /// Closes the connection with a hard error found by the state machine itself.
    fn fail_with(
        &mut self,
        code: ReplyCode,
        text: &str,
        cause: MethodId,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'static>> {
        self.fail(&AmqpError::connection(code, text), cause, out, now_ms);
        None
    }
}
