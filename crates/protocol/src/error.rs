//! AMQP errors, which close a channel or a connection.

use serde::{Deserialize, Serialize};

use super::reply_code::ReplyCode;
use super::wire::truncate;

/// Longest reply text in bytes: a short string (AMQP 0-9-1, section 4.2.5.3).
const TEXT_BYTES_MAX: usize = 255;

/// Stands between the name of the reply code and the text.
const SEPARATOR: &str = " - ";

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

/// The reason for an error, where code must tell it from others with the same reply code.
///
/// Never search the text of an error instead. It contains names that clients choose: a vhost called "rate
/// limit test" would look like a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The reply code says all that any code needs to know.
    Other,
    /// The user name or the password is wrong.
    LoginRefused,
    /// The token with which the user has logged in has expired.
    TokenExpired,
    /// The token in `connection.update-secret` is invalid.
    SecretRefused,
    UnknownVhost,
    /// The user has no permissions in the vhost.
    NoVhostAccess,
    /// The user may not configure, write to or read from a queue or an exchange.
    NoPermission,
    /// The user may write to the exchange, but not with this routing key.
    ForbiddenRoutingKey,
    /// The property `user_id` of a message names another user.
    WrongUserId,
    /// The vhost has reached its limit of connections.
    VhostConnectionLimit,
    /// The user has reached their limit of connections or channels.
    UserLimit,
    /// The vhost has reached its limit of queues.
    QueueLimit,
    MessageTooLarge,
    /// A declaration differs from the queue or exchange that exists.
    Inequivalent,
    /// The type of a queue does not allow it to be transient, exclusive or auto-delete.
    InvalidQueueProperty,
    UnknownExchangeType,
    /// An exclusive consumer cannot share its queue with another consumer.
    ExclusiveConsumer,
    /// The node is stopping.
    Shutdown,
    /// Another connection has claimed the MQTT client ID.
    TakenOver,
}

/// The queue or exchange that an error is about, by its name. It need not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorObject {
    Queue(String),
    Exchange(String),
}

/// An error that is sent to the client with `channel.close` or `connection.close`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{} {} - {text}", .code.id(), .code.name())]
pub struct AmqpError {
    pub scope: Scope,
    pub code: ReplyCode,
    pub cause: Cause,
    /// Boxed to keep every `Result` with this error small.
    pub object: Option<Box<ErrorObject>>,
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
            cause: Cause::Other,
            object: None,
            text: text.into(),
            hint: None,
            is_temporary: false,
            is_excused: false,
        }
    }

    /// Creates a hard error.
    pub fn connection(code: ReplyCode, text: impl Into<String>) -> Self {
        Self { scope: Scope::Connection, ..Self::channel(code, text) }
    }

    /// Creates 541 for a state that usually passes within seconds, so that the request is worth another attempt.
    pub fn temporary(text: impl Into<String>) -> Self {
        Self { is_temporary: true, ..Self::connection(ReplyCode::InternalError, text) }
    }

    /// Sets the cause. Call this where the error arises.
    #[must_use]
    pub fn with_cause(mut self, cause: Cause) -> Self {
        self.cause = cause;
        self
    }

    /// Sets the queue that the error is about, under which operators find it in the record of failures.
    #[must_use]
    pub fn about_queue(mut self, name: &str) -> Self {
        self.object = Some(Box::new(ErrorObject::Queue(name.to_owned())));
        self
    }

    /// Like [`Self::about_queue`], for an exchange.
    #[must_use]
    pub fn about_exchange(mut self, name: &str) -> Self {
        self.object = Some(Box::new(ErrorObject::Exchange(name.to_owned())));
        self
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

    /// Returns the reply text in RabbitMQ's format, `NAME - text`.
    #[must_use]
    pub fn reply_text(&self) -> String {
        format!("{}{SEPARATOR}{}", self.code.name(), self.text_for_client())
    }

    /// Returns the text as clients see it. If the reply text would not fit a short string, it is cut and ends
    /// with three dots.
    #[must_use]
    pub fn text_for_client(&self) -> String {
        let bytes_max = TEXT_BYTES_MAX - self.code.name().len() - SEPARATOR.len();
        if self.text.len() <= bytes_max {
            return self.text.clone();
        }
        format!("{}{ELLIPSIS}", truncate(&self.text, bytes_max - ELLIPSIS.len()))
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
