//! Error conditions (sections 2.8.14 to 2.8.18). The place that catches an error decides whether it ends a link, a session or
//! the connection.

use std::fmt;

use warren_core::protocol::wire::truncate;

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
        Error { condition: self, text: truncate(text.as_ref(), TEXT_BYTES_MAX).into(), origin: Origin::Frame }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Error {
    condition: Condition,
    text: Box<str>,
    origin: Origin,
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
    /// Converts the reply code and the reply text of AMQP 0-9-1.
    pub(crate) fn of_broker(code: u16, reply_text: &str) -> Self {
        let text = reply_text.split_once(" - ").map_or(reply_text, |(_, text)| text);
        let condition = match code {
            320 if text.starts_with("the token of") => Condition::UnauthorizedAccess,
            320 => Condition::Forced,
            403 => Condition::UnauthorizedAccess,
            404 => Condition::NotFound,
            405 => Condition::ResourceLocked,
            406 if text.starts_with("user_id property") => Condition::UnauthorizedAccess,
            406 => Condition::PreconditionFailed,
            501..=505 => Condition::InvalidField,
            506 => Condition::ResourceLimitExceeded,
            530 if text.starts_with("access to") || text.starts_with("New secret") => {
                Condition::UnauthorizedAccess
            }
            530 => Condition::NotAllowed,
            540 => Condition::NotImplemented,
            _ => Condition::Internal,
        };
        condition.with(text).with_origin(Origin::Broker)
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

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.condition.name(), self.text)
    }
}
