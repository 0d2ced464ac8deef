//! AMQP reply codes (AMQP 0-9-1, section 1.2 of the generated constants; texts as RabbitMQ prints them).

use serde::{Deserialize, Serialize};

/// A reply code of `connection.close`, `channel.close` or `basic.return`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReplyCode {
    /// 200: the connection or channel was closed normally.
    Success,
    /// 311: the content is larger than the receiver accepts.
    ContentTooLarge,
    /// 312: a mandatory message reached no queue.
    NoRoute,
    /// 313: an immediate message reached no consumer.
    NoConsumers,
    /// 320: an operator closed the connection.
    ConnectionForced,
    /// 402: the name of the vhost is invalid.
    InvalidPath,
    /// 403: the user lacks the permission, or the name is reserved.
    AccessRefused,
    /// 404: the named object does not exist.
    NotFound,
    /// 405: the object is exclusive to another connection.
    ResourceLocked,
    /// 406: arguments or state do not allow the request.
    PreconditionFailed,
    /// 501: a frame could not be decoded.
    FrameError,
    /// 502: a field has an illegal value.
    SyntaxError,
    /// 503: the method is not allowed here.
    CommandInvalid,
    /// 504: the channel is in a state that does not allow this.
    ChannelError,
    /// 505: the frame is not allowed now.
    UnexpectedFrame,
    /// 506: the server lacks resources.
    ResourceError,
    /// 530: the request violates negotiated limits or the server's rules.
    NotAllowed,
    /// 540: the server does not implement this.
    NotImplemented,
    /// 541: the server failed.
    InternalError,
}

impl ReplyCode {
    /// Returns the number.
    #[must_use]
    pub fn id(self) -> u16 {
        self.entry().0
    }

    /// Returns the name with which RabbitMQ begins every reply text.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.entry().1
    }

    fn entry(self) -> (u16, &'static str) {
        match self {
            Self::Success => (200, "OK"),
            Self::ContentTooLarge => (311, "CONTENT_TOO_LARGE"),
            Self::NoRoute => (312, "NO_ROUTE"),
            Self::NoConsumers => (313, "NO_CONSUMERS"),
            Self::ConnectionForced => (320, "CONNECTION_FORCED"),
            Self::InvalidPath => (402, "INVALID_PATH"),
            Self::AccessRefused => (403, "ACCESS_REFUSED"),
            Self::NotFound => (404, "NOT_FOUND"),
            Self::ResourceLocked => (405, "RESOURCE_LOCKED"),
            Self::PreconditionFailed => (406, "PRECONDITION_FAILED"),
            Self::FrameError => (501, "FRAME_ERROR"),
            Self::SyntaxError => (502, "SYNTAX_ERROR"),
            Self::CommandInvalid => (503, "COMMAND_INVALID"),
            Self::ChannelError => (504, "CHANNEL_ERROR"),
            Self::UnexpectedFrame => (505, "UNEXPECTED_FRAME"),
            Self::ResourceError => (506, "RESOURCE_ERROR"),
            Self::NotAllowed => (530, "NOT_ALLOWED"),
            Self::NotImplemented => (540, "NOT_IMPLEMENTED"),
            Self::InternalError => (541, "INTERNAL_ERROR"),
        }
    }
}
