//! Reason codes (section 2.4).

use warren_protocol::connection::CloseReason;
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::translation::{Request, Wires};
use warren_protocol::wire::truncate;

use crate::codec::is_allowed_in_text;

/// Texts may quote the client.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    NoSubscribers = 0x10,
    NoSubscription = 0x11,
    Unspecified = 0x80,
    Malformed = 0x81,
    Protocol = 0x82,
    Refused = 0x83,
    Version = 0x84,
    ClientId = 0x85,
    Credentials = 0x86,
    NotAuthorized = 0x87,
    Unavailable = 0x88,
    ShuttingDown = 0x8b,
    AuthenticationMethod = 0x8c,
    KeepAlive = 0x8d,
    TakenOver = 0x8e,
    TopicFilter = 0x8f,
    TopicName = 0x90,
    TopicAlias = 0x94,
    TooLarge = 0x95,
    Quota = 0x97,
    Administrator = 0x98,
    PayloadFormat = 0x99,
}

impl Reason {
    fn of(error: &AmqpError) -> Self {
        match (error.cause, error.code) {
            // The vhost is a part of the user name.
            (Cause::LoginRefused | Cause::UnknownVhost, _) => Self::Credentials,
            (Cause::VhostConnectionLimit | Cause::UserLimit | Cause::QueueLimit, _) => Self::Quota,
            (Cause::TakenOver, _) => Self::TakenOver,
            (Cause::Shutdown, _) => Self::ShuttingDown,
            (Cause::MessageTooLarge, _) => Self::TooLarge,
            (_, ReplyCode::AccessRefused | ReplyCode::NotAllowed) => Self::NotAuthorized,
            (_, ReplyCode::ConnectionForced) => Self::Administrator,
            _ => Self::Unspecified,
        }
    }

    /// Returns the code for a publish or a subscription that the broker has refused.
    pub(crate) fn of_refusal(error: &AmqpError) -> Self {
        match Self::of(error) {
            reason @ (Self::NotAuthorized | Self::Quota) => reason,
            _ => Self::Refused,
        }
    }

    #[cold]
    pub(crate) fn with(self, text: impl AsRef<str>) -> Error {
        let text = truncate(text.as_ref(), TEXT_BYTES_MAX);
        Error { reason: self, text: text.replace(|it| !is_allowed_in_text(it), " ") }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Error {
    reason: Reason,
    text: String,
}

impl Error {
    /// Converts an error with which the broker has closed the channel or the connection.
    pub(crate) fn of_broker(error: &AmqpError) -> Self {
        Reason::of(error).with(error.reply_text())
    }

    /// Converts the reason for which the socket is closed.
    pub(crate) fn of_close(close: &CloseReason) -> Self {
        let reason = match close {
            CloseReason::Error(error) => Reason::of(error),
            CloseReason::MissedHeartbeats { .. } => Reason::KeepAlive,
            CloseReason::HandshakeTimeout | CloseReason::Other(_) => Reason::Unspecified,
        };
        reason.with(close.to_string())
    }

    pub(crate) fn reason(&self) -> Reason {
        self.reason
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the code for a `CONNACK`, which allows fewer reasons than a `DISCONNECT`. Version 3 has codes of its own.
    pub(crate) fn connack_code(&self, is_v5: bool) -> u8 {
        use Reason::{Administrator, KeepAlive, ShuttingDown, TakenOver, Unspecified};
        match self.reason {
            Administrator | KeepAlive | ShuttingDown | TakenOver | Unspecified if is_v5 => {
                Reason::Unavailable as u8
            }
            reason if is_v5 => reason as u8,
            Reason::Version => 1,
            Reason::ClientId => 2,
            Reason::Credentials => 4,
            Reason::NotAuthorized | Reason::Quota => 5,
            _ => 3,
        }
    }

    /// Lets operators know of an error that the translator has found.
    pub(crate) fn report(&self, wires: &mut Wires) {
        let is_about_message = matches!(
            self.reason,
            Reason::TopicName | Reason::Refused | Reason::PayloadFormat | Reason::NotAuthorized
        );
        wires.broker.request(0, &Request::Report { text: self.text.clone(), is_about_message });
    }
}

pub(crate) fn malformed(part: &str) -> Error {
    Reason::Malformed.with(format!("malformed MQTT packet: {part}"))
}
