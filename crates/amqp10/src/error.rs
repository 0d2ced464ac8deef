//! Error conditions (sections 2.8.14 to 2.8.18). The place that catches an error decides whether it ends a link, a session or
//! the connection.

use std::fmt;

use warren_protocol::connection::CloseReason;
use warren_protocol::error::{AmqpError, Cause};
use warren_protocol::reply_code::ReplyCode;
use warren_protocol::wire::truncate;

/// Texts may quote the client, and must fit the smallest frame.
const TEXT_BYTES_MAX: usize = 380;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Internal,
    NotFound,
    UnauthorizedAccess,
    Decode,
    ResourceLimitExceeded,
    NotAllowed,
    InvalidField,
    NotImplemented,
    ResourceLocked,
    PreconditionFailed,
    ResourceDeleted,
    IllegalState,
    Forced,
    Framing,
    WindowViolation,
    HandleInUse,
    UnattachedHandle,
    TransferLimitExceeded,
    MessageSizeExceeded,
}

impl Condition {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Internal => "amqp:internal-error",
            Self::NotFound => "amqp:not-found",
            Self::UnauthorizedAccess => "amqp:unauthorized-access",
            Self::Decode => "amqp:decode-error",
            Self::ResourceLimitExceeded => "amqp:resource-limit-exceeded",
            Self::NotAllowed => "amqp:not-allowed",
            Self::InvalidField => "amqp:invalid-field",
            Self::NotImplemented => "amqp:not-implemented",
            Self::ResourceLocked => "amqp:resource-locked",
            Self::PreconditionFailed => "amqp:precondition-failed",
            Self::ResourceDeleted => "amqp:resource-deleted",
            Self::IllegalState => "amqp:illegal-state",
            Self::Forced => "amqp:connection:forced",
            Self::Framing => "amqp:connection:framing-error",
            Self::WindowViolation => "amqp:session:window-violation",
            Self::HandleInUse => "amqp:session:handle-in-use",
            Self::UnattachedHandle => "amqp:session:unattached-handle",
            Self::TransferLimitExceeded => "amqp:link:transfer-limit-exceeded",
            Self::MessageSizeExceeded => "amqp:link:message-size-exceeded",
        }
    }

    /// Returns an error that the translator has found.
    #[cold]
    pub(crate) fn with(self, text: impl AsRef<str>) -> Error {
        Error {
            condition: self,
            text: truncate(text.as_ref(), TEXT_BYTES_MAX).into(),
            origin: Origin::Frame,
            cause: Cause::Other,
            is_temporary: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Error {
    condition: Condition,
    text: Box<str>,
    origin: Origin,
    /// [`Cause::Other`] unless the error comes from the broker.
    cause: Cause,
    /// The handshake has ended for a reason that says nothing about the credentials.
    is_temporary: bool,
}

/// Decides how an error gets into the record of failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Frame,
    Message,
    /// It is recorded already.
    Broker,
}

impl Error {
    /// Converts an error of AMQP 0-9-1.
    pub(crate) fn of_broker(error: &AmqpError) -> Self {
        let condition = match (error.cause, error.code.id()) {
            (
                Cause::TokenExpired
                | Cause::SecretRefused
                | Cause::NoVhostAccess
                | Cause::VhostConnectionLimit
                | Cause::WrongUserId,
                _,
            )
            | (_, 403) => Condition::UnauthorizedAccess,
            (_, 320) => Condition::Forced,
            (_, 404) => Condition::NotFound,
            (_, 405) => Condition::ResourceLocked,
            (_, 406) => Condition::PreconditionFailed,
            (_, 501..=505) => Condition::InvalidField,
            (_, 506) => Condition::ResourceLimitExceeded,
            (_, 530) => Condition::NotAllowed,
            (_, 540) => Condition::NotImplemented,
            _ => Condition::Internal,
        };
        Self { origin: Origin::Broker, cause: error.cause, ..condition.with(error.text_for_client()) }
    }

    /// Converts the reason for which the socket is closed.
    pub(crate) fn of_close(reason: &CloseReason) -> Self {
        let is_temporary = match reason {
            CloseReason::MissedHeartbeats { .. } => {
                return Condition::ResourceLimitExceeded
                    .with("no frame received from client within idle timeout threshold");
            }
            CloseReason::Error(error) => {
                matches!(error.code, ReplyCode::ConnectionForced | ReplyCode::InternalError)
            }
            CloseReason::HandshakeTimeout => true,
            CloseReason::Other(_) => false,
        };
        Self { is_temporary, ..Condition::Forced.with(reason.to_string()) }
    }

    pub(crate) fn too_large(bytes: usize, bytes_max: usize) -> Self {
        Condition::MessageSizeExceeded
            .with(format!("message size ({bytes} bytes) > maximum message size ({bytes_max} bytes)"))
    }

    pub(crate) fn with_origin(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    pub(crate) fn condition(&self) -> Condition {
        self.condition
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn cause(&self) -> Cause {
        self.cause
    }

    pub(crate) fn is_temporary(&self) -> bool {
        self.is_temporary
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.condition.name(), self.text)
    }
}
