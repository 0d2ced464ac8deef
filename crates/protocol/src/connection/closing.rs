//! Ways to end a connection: a close by the client, a close by the broker, or closing the socket without a
//! method (AMQP 0-9-1, section 2.2.4).

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, Close, CloseOk};
use amq_protocol::types::ShortString;

use super::{Connection, Event, Phase};
use crate::error::{AmqpError, Cause, MethodId};
use crate::inbound::{InboundError, Input};
use crate::outbound::Outbound;
use crate::reply_code::ReplyCode;
use crate::translation::Response;

/// Time to wait for `connection.close-ok`, in milliseconds.
const CLOSE_OK_TIMEOUT_MS: u64 = 10_000;

/// Delay before the socket of a client that is not logged in is closed, in milliseconds. It slows down
/// guessing of passwords.
const SILENT_CLOSE_DELAY_MS: u64 = 1_000;

/// Maximum duration of a close while the peer keeps reading output, in milliseconds.
const CLOSE_DURATION_MS_MAX: u64 = 300_000;

/// Time at which a closing connection is given up. It moves while the peer reads: much output may be queued
/// before the close, and a slow peer is not a dead one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The current deadline, in milliseconds.
    pub at_ms: u64,
    idle_timeout_ms: u64,
    latest_ms: u64,
}

impl Deadline {
    /// Returns a fixed deadline.
    #[must_use]
    pub fn at(at_ms: u64) -> Self {
        Self { at_ms, idle_timeout_ms: 0, latest_ms: at_ms }
    }

    /// Returns a deadline that expires when the peer has read nothing for `idle_timeout_ms`.
    #[must_use]
    pub fn after_idle(idle_timeout_ms: u64, now_ms: u64) -> Self {
        let latest_ms = now_ms.saturating_add(CLOSE_DURATION_MS_MAX);
        Self { at_ms: now_ms.saturating_add(idle_timeout_ms), idle_timeout_ms, latest_ms }
    }

    /// Extends the deadline because the peer has read some output.
    pub fn extend(&mut self, now_ms: u64) {
        self.at_ms = self.at_ms.max(now_ms.saturating_add(self.idle_timeout_ms).min(self.latest_ms));
    }
}

/// Why a connection has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The broker has closed the connection with this error. A client that was not logged in may not have
    /// received it.
    #[error("{0}")]
    Error(Box<AmqpError>),
    #[error("handshake timeout")]
    HandshakeTimeout,
    #[error("missed heartbeats from client, timeout: {interval_s}s")]
    MissedHeartbeats { interval_s: u16 },
    /// A reason that only people need to understand.
    #[error("{0}")]
    Other(String),
}

impl From<&AmqpError> for CloseReason {
    fn from(error: &AmqpError) -> Self {
        Self::Error(Box::new(error.clone()))
    }
}

impl From<&str> for CloseReason {
    fn from(text: &str) -> Self {
        Self::Other(text.to_owned())
    }
}

impl Connection {
    /// Closes the connection with a hard error. Inputs are ignored until `connection.close-ok` or a timeout,
    /// then [`Event::Closed`] follows.
    ///
    /// As in RabbitMQ, a peer that has not sent `connection.open` yet receives no method. No effect if the
    /// connection is closing already.
    pub fn fail(&mut self, error: &AmqpError, cause: MethodId, out: &mut Outbound, now_ms: u64) {
        match self.phase {
            Phase::Closing | Phase::Failed { .. } | Phase::Silent { .. } | Phase::Closed => {}
            Phase::Preamble | Phase::Start | Phase::Login | Phase::Tune | Phase::Open => {
                self.close_silently(error, now_ms);
            }
            Phase::Opening | Phase::Running => {
                self.put_close(error, cause, out);
                let until = Deadline::after_idle(CLOSE_OK_TIMEOUT_MS, now_ms);
                self.phase = Phase::Failed { until, reason: error.into() };
            }
        }
    }

    /// Ends the connection after an error in the inbound stream: with `connection.close`, or by closing the
    /// socket at once.
    pub fn fail_inbound(
        &mut self,
        error: &InboundError,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'static>> {
        match error {
            InboundError::Amqp(error, cause) => {
                self.fail(error, *cause, out, now_ms);
                None
            }
            InboundError::Silent(reason) if self.phase != Phase::Closed => {
                Some(self.closed((*reason).into()))
            }
            InboundError::Silent(_) => None,
        }
    }

    /// Rejects the login: with 403 if the client supports that, otherwise without a method. The socket is
    /// closed after a second.
    pub fn login_refused(&mut self, mechanism: &str, out: &mut Outbound, now_ms: u64) {
        if self.phase != Phase::Login {
            return;
        }
        let text = format!(
            "Login was refused using authentication mechanism {mechanism}. For details see the broker logfile."
        );
        let error = AmqpError::connection(ReplyCode::AccessRefused, text).with_cause(Cause::LoginRefused);
        if !self.has_capability("authentication_failure_close") {
            self.close_silently(&error, now_ms);
            return;
        }
        self.put_close(&error, (0, 0), out);
        let until = Deadline::at(now_ms.saturating_add(SILENT_CLOSE_DELAY_MS));
        self.phase = Phase::Failed { until, reason: CloseReason::from(&error) };
    }

    /// Returns why the broker is closing the connection, until it is closed.
    #[must_use]
    pub fn failure(&self) -> Option<&CloseReason> {
        match &self.phase {
            Phase::Failed { reason, .. } | Phase::Silent { reason, .. } => Some(reason),
            _ => None,
        }
    }

    /// Answers the client's `connection.close`. The owner then flushes `out` and closes the socket.
    pub fn close_ok(&mut self, out: &mut Outbound) {
        if self.phase == Phase::Closing {
            put_close_ok(out);
            self.phase = Phase::Closed;
        }
    }

    /// After the broker's close only `close-ok` matters. A close that the client sent at the same time is
    /// answered too.
    pub(super) fn on_failed(&mut self, input: &Input<'_>, out: &mut Outbound) -> Option<Event<'static>> {
        let Input::Method { channel: 0, method } = input else { return None };
        let AMQPClass::Connection(method) = &**method else { return None };
        match method {
            AMQPMethod::Close(_) => {
                put_close_ok(out);
                None
            }
            AMQPMethod::CloseOk(_) => {
                let Phase::Failed { reason, .. } = &self.phase else { return None };
                let reason = reason.clone();
                Some(self.closed(reason))
            }
            _ => None,
        }
    }

    /// Closes the connection without a method, because the peer is not authenticated yet.
    pub(super) fn close_silently(
        &mut self,
        reason: impl Into<CloseReason>,
        now_ms: u64,
    ) -> Option<Event<'static>> {
        let until = Deadline::at(now_ms.saturating_add(SILENT_CLOSE_DELAY_MS));
        self.phase = Phase::Silent { until, reason: reason.into() };
        None
    }

    pub(super) fn closed(&mut self, reason: CloseReason) -> Event<'static> {
        self.phase = Phase::Closed;
        Event::Closed(reason)
    }

    fn put_close(&self, error: &AmqpError, cause: MethodId, out: &mut Outbound) {
        if self.is_translated {
            return out.respond(0, &Response::ConnectionClosed(error.clone()));
        }
        let close = Close {
            reply_code: error.code.id(),
            reply_text: short_text(error),
            class_id: cause.0,
            method_id: cause.1,
        };
        out.method(0, &AMQPClass::Connection(AMQPMethod::Close(close)));
    }
}

/// Returns the reply text of an error as a short string.
pub(super) fn short_text(error: &AmqpError) -> ShortString {
    // `reply_text` returns at most 255 bytes.
    ShortString::try_new(error.reply_text()).unwrap_or_default()
}

fn put_close_ok(out: &mut Outbound) {
    out.last_method(&AMQPClass::Connection(AMQPMethod::CloseOk(CloseOk {})));
}
