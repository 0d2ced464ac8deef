//! AMQP errors, which close a channel or a connection.

use serde::{Deserialize, Serialize};

use super::reply_code::ReplyCode;
use super::wire::truncate;

/// Longest reply text in bytes: a short string (AMQP 0-9-1, section 4.2.5.3).
const TEXT_BYTES_MAX: usize = 255;

/// Separates a hint from the text of an error.
pub const HINT: &str = ". Hint: ";
/// Longer texts get no hint.
const HINTED_BYTES_MAX: usize = 210;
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
}

impl AmqpError {
    /// Creates a soft error.
    pub fn channel(code: ReplyCode, text: impl Into<String>) -> Self {
        Self { scope: Scope::Channel, code, text: text.into() }
    }

    /// Creates a hard error.
    pub fn connection(code: ReplyCode, text: impl Into<String>) -> Self {
        Self { scope: Scope::Connection, code, text: text.into() }
    }

    /// Adds what is allowed, or what to do. RabbitMQ's text stays in front, because clients match on it. A text that
    /// leaves no room in a short string stays as it is.
    #[must_use]
    pub fn with_hint(mut self, hint: impl std::fmt::Display) -> Self {
        if self.text.len() <= HINTED_BYTES_MAX {
            self.text = format!("{}{HINT}{hint}", self.text);
        }
        self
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

/// Returns the part of an error's text that RabbitMQ sends too.
#[cfg(test)]
pub(crate) fn without_hint(text: &str) -> String {
    text.split_once(HINT).map_or(text, |(text, _)| text).to_owned()
}

/// 406 on the channel.
pub fn precondition_failed(text: impl Into<String>) -> AmqpError {
    AmqpError::channel(ReplyCode::PreconditionFailed, text)
}

/// 404 on the channel.
pub fn not_found(text: impl Into<String>) -> AmqpError {
    AmqpError::channel(ReplyCode::NotFound, text)
}
