//! The constraints on the values of arguments and policy keys, and RabbitMQ's errors for invalid arguments.

use amq_protocol::types::{AMQPValue, FieldTable, LongString};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::translation::parse_flag;

use super::retry::{jitter_percent, multiplier_milli};
use super::value::{integer, number_or_digits, plain_text, type_name};
use super::{QueueType, age_ms, queue_arguments};
use crate::policy::Pattern;
use crate::readable::alternatives;

/// Maximum time to live and queue expiry, as in RabbitMQ: ten years.
const EXPIRY_MAX_MS: i64 = 315_360_000_000;

/// Maximum number of IDs in the deduplication cache.
pub(super) const CACHE_SIZE_MAX: i64 = 1_000_000;

/// Maximum length of an AMQP short string (AMQP 0-9-1, section 4.2.5.3).
const NAME_BYTES_MAX: usize = 255;

/// Constraint on the value of an argument or a policy key.
#[derive(Clone, Copy, Debug)]
pub enum ValueCheck {
    Any,
    Integer,
    NotNegative,
    AtLeastOne,
    /// From 1 to ten years in milliseconds, also for numbers that are no times.
    Positive,
    /// From 0 to ten years in milliseconds.
    TimeToLive,
    /// A number above 1, also with a fraction.
    Multiplier,
    Percent,
    Text,
    /// A string that is sent as an AMQP short string.
    Name,
    Bool,
    /// A string that requires `x-dead-letter-exchange`.
    DeadLetterRoutingKey,
    /// One of these strings; the second field is the error text.
    OneOf(&'static [&'static str], &'static str),
    QueueType,
    QueueVersion,
    /// A non-empty string.
    Tag,
    /// A number, also written as a string.
    CacheSize,
    /// Milliseconds, also written as a string.
    CacheTtl,
    /// An integer from a minimum, which is not negative, up to a maximum.
    Between(i64, i64),
    /// A string of 1 to 255 bytes.
    Identifier,
    /// A number with a unit of time.
    MaxAge,
    /// A regular expression, like the pattern of a policy.
    Regex,
}

/// Allows one of these strings, where RabbitMQ has no Erlang term for another one.
pub(super) const fn one_of(words: &'static [&'static str]) -> ValueCheck {
    ValueCheck::OneOf(words, "unknown_value")
}

/// Returns the value of a queue argument that a client has given as text, or `None` if there is no such argument. Text that
/// does not fit the argument's type stays a string, so that the declaration fails with its usual error.
#[must_use]
pub fn queue_argument_from_text(name: &str, text: &str) -> Option<AMQPValue> {
    use ValueCheck::{Bool, DeadLetterRoutingKey, Identifier, Name, Tag, Text};
    let typed = match queue_arguments().find(|setting| setting.name == name)?.check {
        Bool => parse_flag(text).map(AMQPValue::Boolean),
        Text | Name | DeadLetterRoutingKey | Tag | Identifier => None,
        ValueCheck::Multiplier if text.contains('.') => text.parse().ok().map(AMQPValue::Double),
        _ => text.parse().ok().map(AMQPValue::LongLongInt),
    };
    Some(typed.unwrap_or_else(|| AMQPValue::LongString(text.into())))
}

/// Returns RabbitMQ's error for an invalid argument of this object.
pub(super) fn invalid_argument(name: &str, object: &str, reason: &str) -> AmqpError {
    precondition_failed(format!("invalid arg '{name}' for {object}: {reason}"))
}

impl ValueCheck {
    /// Checks an argument that RabbitMQ also has, if it is present. The error has RabbitMQ's text.
    pub(crate) fn require(self, name: &str, arguments: &FieldTable, object: &str) -> Result<(), AmqpError> {
        let Some(value) = arguments.inner().get(name) else { return Ok(()) };
        let Some(reason) = self.error(value, arguments) else { return Ok(()) };
        Err(invalid_argument(name, object, &reason).with_hint(format!("use {}", self.allowed())))
    }

    /// Checks an argument that only Warren has, if it is present. The error says which values are allowed.
    pub(crate) fn require_own(
        self,
        name: &str,
        arguments: &FieldTable,
        object: &str,
    ) -> Result<(), AmqpError> {
        match arguments.inner().get(name) {
            Some(value) if self.error(value, arguments).is_some() => {
                Err(invalid_argument(name, object, &self.expected(value)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the type that a valid value has in JSON: `number`, `boolean` or `string`.
    #[must_use]
    pub fn json_type(self) -> &'static str {
        match self {
            Self::Bool => "boolean",
            Self::Text
            | Self::Name
            | Self::DeadLetterRoutingKey
            | Self::OneOf(..)
            | Self::QueueType
            | Self::Tag
            | Self::Identifier
            | Self::MaxAge
            | Self::Regex => "string",
            Self::Any
            | Self::Integer
            | Self::NotNegative
            | Self::AtLeastOne
            | Self::Positive
            | Self::TimeToLive
            | Self::Multiplier
            | Self::Percent
            | Self::QueueVersion
            | Self::CacheSize
            | Self::CacheTtl
            | Self::Between(..) => "number",
        }
    }

    /// Returns the valid values, if they are a fixed set of strings.
    #[must_use]
    pub fn words(self) -> Option<Vec<&'static str>> {
        match self {
            Self::OneOf(words, _) => Some(words.to_vec()),
            Self::QueueType => Some(QueueType::ALL.map(QueueType::name).to_vec()),
            _ => None,
        }
    }

    /// Says what is allowed instead of a value, for arguments and headers that RabbitMQ has no text for.
    pub(crate) fn expected(self, value: &AMQPValue) -> String {
        let kind = match value {
            AMQPValue::LongString(_) => "string",
            _ if integer(value).is_some() => "integer",
            _ => type_name(value),
        };
        format!("expected {}, got the {kind} '{}'", self.allowed(), plain_text(value))
    }

    /// Describes the valid values.
    pub(crate) fn allowed(self) -> String {
        let text = match self {
            Self::OneOf(words, _) => return format!("one of the strings {}", alternatives(words)),
            Self::Between(min, max) => return format!("an integer from {min} to {max}"),
            Self::CacheSize => return format!("an integer from 1 to {CACHE_SIZE_MAX}"),
            Self::Any | Self::Integer => "an integer",
            Self::NotNegative => "an integer of 0 or more",
            Self::Positive | Self::AtLeastOne => "an integer of 1 or more",
            Self::TimeToLive => "an integer of milliseconds, from 0 to ten years",
            Self::CacheTtl => "an integer of milliseconds, from 1 to ten years",
            Self::Multiplier => "a number above 1, up to 1000000",
            Self::Percent => "an integer from 0 to 100",
            Self::Text => "a string",
            Self::Regex => "a regular expression",
            Self::Name => "a string of at most 255 bytes",
            Self::Tag | Self::Identifier => "a string of 1 to 255 bytes",
            Self::Bool => "the boolean true or false",
            Self::DeadLetterRoutingKey => {
                "a string of at most 255 bytes, together with x-dead-letter-exchange"
            }
            Self::QueueType => "one of the strings classic, quorum or stream",
            Self::QueueVersion => "the integer 1 or 2",
            Self::MaxAge => "a string such as 7D: a number and one of the units s, m, h, D, M and Y",
        };
        text.to_owned()
    }

    /// Returns the reason why a value is invalid, as the Erlang term that RabbitMQ prints.
    pub(crate) fn error(self, value: &AMQPValue, arguments: &FieldTable) -> Option<String> {
        match self {
            Self::Any => None,
            Self::Between(min, max) => number(value).and_then(|number| between(number, min, max)).err(),
            Self::AtLeastOne => number(value).and_then(not_zero).and_then(not_negative).err(),
            Self::Identifier => name(value).and_then(not_empty).err(),
            Self::MaxAge => {
                text(value).and_then(|age| age_ms(age).ok_or_else(|| "invalid_max_age".to_owned())).err()
            }
            Self::Integer => number(value).err(),
            Self::NotNegative => number(value).and_then(not_negative).err(),
            Self::Positive => number(value).and_then(not_zero).and_then(expiry).err(),
            Self::TimeToLive => number(value).and_then(expiry).err(),
            Self::Multiplier => multiplier_milli(value).is_none().then(|| unacceptable(value)),
            Self::Percent => jitter_percent(value).is_none().then(|| unacceptable(value)),
            Self::Text => text(value).err(),
            Self::Regex => {
                text(value).and_then(|text| Pattern::new(String::from_utf8_lossy(text).into_owned())).err()
            }
            Self::Name => name(value).err(),
            Self::Bool => value.as_bool().is_none().then(|| unacceptable(value)),
            Self::DeadLetterRoutingKey => name(value).and_then(|_| has_dead_letter_exchange(arguments)).err(),
            Self::OneOf(words, reason) => text(value).and_then(|word| known_word(word, words, reason)).err(),
            Self::QueueType => text(value).and_then(queue_type).err(),
            Self::QueueVersion => number(value).and_then(queue_version).err(),
            Self::Tag => text(value).and_then(not_empty).err(),
            Self::CacheSize => number_or_text(value).and_then(|size| between(size, 1, CACHE_SIZE_MAX)).err(),
            Self::CacheTtl => number_or_text(value).and_then(not_zero).and_then(expiry).err(),
        }
    }
}

fn number(value: &AMQPValue) -> Result<i64, String> {
    integer(value).ok_or_else(|| format!("\"expected integer, got {}\"", type_name(value)))
}

/// Reads a number, also one written as a string.
fn number_or_text(value: &AMQPValue) -> Result<i64, String> {
    number_or_digits(value).map_or_else(|| number(value), Ok)
}

fn between(number: i64, min: i64, max: i64) -> Result<i64, String> {
    if number > max {
        return Err(format!("{{max_value_exceeded,{number}}}"));
    }
    not_negative(if min > 0 { not_zero(number)? } else { number })?;
    if number < min { Err(format!("{{value_too_small,{number}}}")) } else { Ok(number) }
}

fn not_negative(number: i64) -> Result<i64, String> {
    if number < 0 { Err(format!("{{value_negative,{number}}}")) } else { Ok(number) }
}

fn not_zero(number: i64) -> Result<i64, String> {
    if number == 0 { Err("{value_zero,0}".to_owned()) } else { Ok(number) }
}

fn expiry(number: i64) -> Result<i64, String> {
    if number > EXPIRY_MAX_MS { Err(format!("{{value_too_large,{number}}}")) } else { not_negative(number) }
}

fn text(value: &AMQPValue) -> Result<&[u8], String> {
    value.as_long_string().map(LongString::as_bytes).ok_or_else(|| unacceptable(value))
}

/// Reads a string that fits into an AMQP short string. RabbitMQ has no error for a longer one.
fn name(value: &AMQPValue) -> Result<&[u8], String> {
    let name = text(value)?;
    if name.len() > NAME_BYTES_MAX {
        Err(format!("it has {} bytes, but at most {NAME_BYTES_MAX} are allowed", name.len()))
    } else {
        Ok(name)
    }
}

/// Returns the reason for a value of the wrong type.
fn unacceptable(value: &AMQPValue) -> String {
    format!("{{unacceptable_type,{}}}", type_name(value))
}

fn has_dead_letter_exchange(arguments: &FieldTable) -> Result<(), String> {
    if arguments.contains_key("x-dead-letter-exchange") {
        Ok(())
    } else {
        Err("routing_key_but_no_dlx_defined".to_owned())
    }
}

fn known_word(word: &[u8], words: &[&str], reason: &str) -> Result<(), String> {
    if words.iter().any(|allowed| allowed.as_bytes() == word) { Ok(()) } else { Err(reason.to_owned()) }
}

fn not_empty(text: &[u8]) -> Result<(), String> {
    if text.is_empty() { Err("empty_string".to_owned()) } else { Ok(()) }
}

fn queue_type(name: &[u8]) -> Result<QueueType, String> {
    let name = String::from_utf8_lossy(name);
    QueueType::from_name(&name).ok_or_else(|| format!("\"unsupported queue type '{name}'\""))
}

fn queue_version(number: i64) -> Result<(), String> {
    match number {
        1 | 2 => Ok(()),
        other => Err(format!("\"unsupported queue version '{other}'\"")),
    }
}
