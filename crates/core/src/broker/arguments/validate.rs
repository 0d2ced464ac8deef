//! The known arguments of queues and their valid values. See
//! <https://www.rabbitmq.com/docs/queues#optional-arguments>.

use amq_protocol::types::{AMQPValue, FieldTable, LongString};

use super::retry::{jitter_percent, multiplier_milli};
use super::value::{integer, number_or_digits, plain_text, type_name};
use super::{
    KEY_PROPERTIES, PERIOD_MS_MAX, PRODUCER_MODES, PRODUCERS_MAX, QueueType, RATE_MAX, UNACKED_MAX, age_ms,
};
use crate::broker::readable::alternatives;
use crate::protocol::error::{AmqpError, precondition_failed};
use crate::protocol::translation::parse_flag;

/// Maximum time to live and queue expiry, as in RabbitMQ: ten years.
const EXPIRY_MAX_MS: i64 = 315_360_000_000;

/// Maximum number of IDs in the deduplication cache.
pub(super) const CACHE_SIZE_MAX: i64 = 1_000_000;

/// Maximum length of an AMQP short string (AMQP 0-9-1, section 4.2.5.3).
const NAME_BYTES_MAX: usize = 255;

pub(crate) const LEADER_LOCATORS: &[&str] =
    &["client-local", "balanced", "random", "least-leaders", "min-masters"];

/// Arguments that RabbitMQ does not have. Their errors are sentences with the remedy, instead of Erlang terms.
const OWN_PREFIXES: &[&str] = &[
    "x-cache-",
    "x-deduplication-",
    "x-message-deduplication",
    "x-delayed-retry-multiplier",
    "x-delayed-retry-jitter",
    "x-member-",
    "x-delivery-rate",
    "x-delivery-burst",
    "x-max-unacked",
    "x-partition-",
    "x-message-group-",
    "x-tenant-",
    "x-producer-",
    "x-max-producers",
    "x-transaction-",
    "x-stream-consumer-name",
    "x-stream-automatic-",
    "x-stream-initial-",
];

pub(crate) struct ArgumentSpec {
    pub name: &'static str,
    pub check: ArgumentCheck,
    /// The types of queues that accept the argument.
    pub types: &'static [QueueType],
}

/// Constraint on the value of an argument.
#[derive(Clone, Copy)]
pub(crate) enum ArgumentCheck {
    Any,
    Integer,
    NotNegative,
    /// From 1 to [`EXPIRY_MAX_MS`].
    Positive,
    /// From 0 to [`EXPIRY_MAX_MS`].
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
    /// An integer from 0 or 1 up to a maximum.
    Between(i64, i64),
    /// From 1 to this number. Other types are reported as `unacceptable_type`.
    UpTo(i64),
    /// A string of 1 to 255 bytes.
    Identifier,
    /// A number with a unit of time.
    MaxAge,
}

/// In the order in which RabbitMQ checks them.
pub(crate) const QUEUE_ARGUMENTS: &[ArgumentSpec] = &[
    both("x-expires", ArgumentCheck::Positive),
    both("x-message-ttl", ArgumentCheck::TimeToLive),
    both("x-dead-letter-exchange", ArgumentCheck::Name),
    both("x-dead-letter-routing-key", ArgumentCheck::DeadLetterRoutingKey),
    quorum_only(
        "x-dead-letter-strategy",
        ArgumentCheck::OneOf(&["at-most-once", "at-least-once"], "invalid_dlx_strategy"),
    ),
    both("x-max-length", ArgumentCheck::NotNegative),
    all("x-max-length-bytes", ArgumentCheck::NotNegative),
    quorum_only("x-max-in-memory-length", ArgumentCheck::NotNegative),
    quorum_only("x-max-in-memory-bytes", ArgumentCheck::NotNegative),
    classic_only("x-max-priority", ArgumentCheck::Between(0, 255)),
    both(
        "x-overflow",
        ArgumentCheck::OneOf(&["drop-head", "reject-publish", "reject-publish-dlx"], "invalid_overflow"),
    ),
    classic_only("x-queue-mode", ArgumentCheck::Any),
    classic_only("x-queue-version", ArgumentCheck::QueueVersion),
    both("x-single-active-consumer", ArgumentCheck::Bool),
    all("x-queue-type", ArgumentCheck::QueueType),
    quorum_only("x-quorum-initial-group-size", ArgumentCheck::Positive),
    stream_only("x-max-age", ArgumentCheck::MaxAge),
    stream_only("x-stream-max-segment-size-bytes", ArgumentCheck::NotNegative),
    stream_only("x-stream-filter-size-bytes", ArgumentCheck::NotNegative),
    stream_only("x-initial-cluster-size", ArgumentCheck::Positive),
    // Quorum queues only in RabbitMQ. Here it also applies to classic queues.
    both("x-delivery-limit", ArgumentCheck::Integer),
    // Quorum queues only in RabbitMQ, which accepts any value. An unusable value disables the delay.
    both("x-delayed-retry-type", ArgumentCheck::Any),
    both("x-delayed-retry-min", ArgumentCheck::Any),
    both("x-delayed-retry-max", ArgumentCheck::Any),
    both("x-delayed-retry-multiplier", ArgumentCheck::Multiplier),
    both("x-delayed-retry-jitter", ArgumentCheck::Percent),
    // Quorum queues only in RabbitMQ.
    all("x-consumer-timeout", ArgumentCheck::NotNegative),
    all("x-queue-leader-locator", ArgumentCheck::OneOf(LEADER_LOCATORS, "invalid_queue_locator_arg")),
    classic_only("x-queue-master-locator", ArgumentCheck::Text),
    quorum_only("x-consumer-disconnected-timeout", ArgumentCheck::NotNegative),
    quorum_only("x-member-placement-tag", ArgumentCheck::Tag),
    all("x-message-deduplication", ArgumentCheck::Bool),
    all("x-cache-size", ArgumentCheck::CacheSize),
    all("x-cache-ttl", ArgumentCheck::CacheTtl),
    all("x-deduplication-header", ArgumentCheck::Name),
    stream_only("x-stream-initial-offset", ArgumentCheck::Between(0, (1 << 62) - 1)),
    both("x-message-group-header", ArgumentCheck::Identifier),
    both("x-message-group-property", ArgumentCheck::OneOf(KEY_PROPERTIES, "unknown_value")),
    both("x-message-group-max-unacked", ArgumentCheck::Between(1, 65_535)),
    both("x-tenant-header", ArgumentCheck::Identifier),
    both("x-tenant-property", ArgumentCheck::OneOf(KEY_PROPERTIES, "unknown_value")),
    both("x-tenant-max-unacked", ArgumentCheck::Between(0, 65_535)),
    both("x-delivery-rate", ArgumentCheck::Between(1, RATE_MAX)),
    both("x-tenant-delivery-rate", ArgumentCheck::Between(1, RATE_MAX)),
    both("x-delivery-rate-period", ArgumentCheck::Between(1, PERIOD_MS_MAX)),
    both("x-delivery-burst", ArgumentCheck::Between(1, RATE_MAX)),
    both("x-max-unacked", ArgumentCheck::Between(1, UNACKED_MAX)),
    all("x-producer-sequences", ArgumentCheck::OneOf(PRODUCER_MODES, "unknown_value")),
    all("x-max-producers", ArgumentCheck::Between(1, PRODUCERS_MAX)),
];

/// Returns the value of a queue argument that a client has given as text, or `None` if there is no such argument. Text that
/// does not fit the argument's type stays a string, so that the declaration fails with its usual error.
#[must_use]
pub fn queue_argument_from_text(name: &str, text: &str) -> Option<AMQPValue> {
    use ArgumentCheck::{Bool, DeadLetterRoutingKey, Identifier, Name, Tag, Text};
    let typed = match QUEUE_ARGUMENTS.iter().find(|spec| spec.name == name)?.check {
        Bool => parse_flag(text).map(AMQPValue::Boolean),
        Text | Name | DeadLetterRoutingKey | Tag | Identifier => None,
        ArgumentCheck::Multiplier if text.contains('.') => text.parse().ok().map(AMQPValue::Double),
        _ => text.parse().ok().map(AMQPValue::LongLongInt),
    };
    Some(typed.unwrap_or_else(|| AMQPValue::LongString(text.into())))
}

const fn all(name: &'static str, check: ArgumentCheck) -> ArgumentSpec {
    ArgumentSpec { name, check, types: &QueueType::ALL }
}

/// Defines an argument of classic and quorum queues.
const fn both(name: &'static str, check: ArgumentCheck) -> ArgumentSpec {
    ArgumentSpec { name, check, types: &[QueueType::Classic, QueueType::Quorum] }
}

const fn classic_only(name: &'static str, check: ArgumentCheck) -> ArgumentSpec {
    ArgumentSpec { name, check, types: &[QueueType::Classic] }
}

const fn quorum_only(name: &'static str, check: ArgumentCheck) -> ArgumentSpec {
    ArgumentSpec { name, check, types: &[QueueType::Quorum] }
}

const fn stream_only(name: &'static str, check: ArgumentCheck) -> ArgumentSpec {
    ArgumentSpec { name, check, types: &[QueueType::Stream] }
}

pub(super) fn is_own_argument(name: &str) -> bool {
    OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns RabbitMQ's error for an invalid argument of this object.
pub(super) fn invalid_argument(name: &str, object: &str, reason: &str) -> AmqpError {
    precondition_failed(format!("invalid arg '{name}' for {object}: {reason}"))
}

impl ArgumentCheck {
    /// Checks the argument with this name, if it is present.
    pub(crate) fn require(self, name: &str, arguments: &FieldTable, object: &str) -> Result<(), AmqpError> {
        let Some(value) = arguments.inner().get(name) else { return Ok(()) };
        let Some(reason) = self.error(value, arguments) else { return Ok(()) };
        Err(if is_own_argument(name) {
            invalid_argument(name, object, &self.expected(value))
        } else {
            invalid_argument(name, object, &reason).with_hint(format!("use {}", self.allowed()))
        })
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

    fn allowed(self) -> String {
        let text = match self {
            Self::OneOf(words, _) => return format!("one of the strings {}", alternatives(words)),
            Self::Between(min, max) => return format!("an integer from {min} to {max}"),
            Self::UpTo(max) if max < i64::MAX => return format!("an integer from 1 to {max}"),
            Self::CacheSize => return format!("an integer from 1 to {CACHE_SIZE_MAX}"),
            Self::Any | Self::Integer => "an integer",
            Self::NotNegative => "an integer of 0 or more",
            Self::Positive | Self::UpTo(_) => "an integer of 1 or more",
            Self::TimeToLive => "an integer of milliseconds, from 0 to ten years",
            Self::CacheTtl => "an integer of milliseconds, from 1 to ten years",
            Self::Multiplier => "a number above 1, up to 1000000",
            Self::Percent => "an integer from 0 to 100",
            Self::Text => "a string",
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
            Self::UpTo(max) => integer(value)
                .map_or_else(|| Some(unacceptable(value)), |number| between(number, 1, max).err()),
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
            Self::Name => name(value).err(),
            Self::Bool => value.as_bool().is_none().then(|| unacceptable(value)),
            Self::DeadLetterRoutingKey => name(value).and_then(|_| has_dead_letter_exchange(arguments)).err(),
            Self::OneOf(words, reason) => text(value).and_then(|word| one_of(word, words, reason)).err(),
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
    not_negative(if min > 0 { not_zero(number)? } else { number })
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

fn one_of(word: &[u8], words: &[&str], reason: &str) -> Result<(), String> {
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
