//! AMQP errors, which close a channel or a connection.

use serde::{Deserialize, Serialize};

use super::reply_code::ReplyCode;
use super::wire::truncate;

/// Longest reply text in bytes: a short string (AMQP 0-9-1, section 4.2.5.3).
const TEXT_BYTES_MAX: usize = 255;

/// Replaces the end of a text that is too long.
const ELLIPSIS: &str = "...";

/// The part of the session that an error closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// The channel is closed, the connection remains open (a soft error).
    Channel,
    /// The connection is closed (a hard error).
    Connection,
}

/// Class ID and method ID of the method that caused a close; `(0, 0)` if there is none.
pub type MethodId = (u16, u16);

/// An error that is sent to the client with `channel.close` or `connection.close`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{} {} - {text}", .code.id(), .code.name())]
pub struct AmqpError {
    pub scope: Scope,
    pub code: ReplyCode,
    /// The text after `NAME - `, with the object and the reason.
    pub text: String,
    /// See [`Self::excused`]. Such errors arise on the client's node, so this is neither stored nor sent.
    #[serde(skip)]
    is_excused: bool,
    /// The remedy for an error that RabbitMQ has too. Operators see it, clients do not.
    pub hint: Option<Box<str>>,
    /// See [`Self::temporary`].
    pub is_temporary: bool,
}

impl AmqpError {
    /// Creates a soft error.
    pub fn channel(code: ReplyCode, text: impl Into<String>) -> Self {
        Self {
            scope: Scope::Channel,
            code,
            text: text.into(),
            hint: None,
            is_temporary: false,
            is_excused: false,
        }
    }

    /// Creates a hard error.
    pub fn connection(code: ReplyCode, text: impl Into<String>) -> Self {
        Self {
            scope: Scope::Connection,
            code,
            text: text.into(),
            hint: None,
            is_temporary: false,
            is_excused: false,
        }
    }

    /// Creates 541 for a state that usually passes within seconds, so that the request is worth another attempt.
    pub fn temporary(text: impl Into<String>) -> Self {
        Self { is_temporary: true, ..Self::connection(ReplyCode::InternalError, text) }
    }

    /// Adds what is allowed, or what to do, to an error that RabbitMQ has too.
    ///
    /// The hint never becomes part of the reply text. Programs compare RabbitMQ's texts as a whole, and some parse
    /// `inequivalent arg` up to its end to learn the arguments of a queue. An error that only Warren has needs no
    /// hint, because its text names the remedy.
    #[must_use]
    pub fn with_hint(mut self, hint: impl std::fmt::Display) -> Self {
        self.hint = Some(hint.to_string().into());
        self
    }

    /// Marks an error for which the client is not to blame although its code says so, such as 404 for a queue whose
    /// node is down, or 406 for a commit to a full queue.
    #[must_use]
    pub fn excused(mut self) -> Self {
        self.is_excused = true;
        self
    }

    /// Whether the client has made a mistake. Only then have the deliveries failed that end with its channel.
    #[must_use]
    pub fn blames_client(&self) -> bool {
        let is_of_broker = matches!(
            self.code,
            ReplyCode::ConnectionForced | ReplyCode::ResourceError | ReplyCode::InternalError
        );
        !is_of_broker && !self.is_excused
    }

    /// Returns the reply text in RabbitMQ's format, `NAME - text`. Texts longer than a short string are cut
    /// and end with three dots.
    #[must_use]
    pub fn reply_text(&self) -> String {
        let mut text = format!("{} - {}", self.code.name(), self.text);
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(truncate(&text, TEXT_BYTES_MAX - ELLIPSIS.len()).len());
            text.push_str(ELLIPSIS);
        }
        text
    }
}

/// 406 on the channel.
pub fn precondition_failed(text: impl Into<String>) -> AmqpError {
    AmqpError::channel(ReplyCode::PreconditionFailed, text)
}

/// 404 on the channel.
pub fn not_found(text: impl Into<String>) -> AmqpError {
    AmqpError::channel(ReplyCode::NotFound, text)
}
