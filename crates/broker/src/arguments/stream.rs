//! Arguments of streams and their consumers (RabbitMQ: Streams).

use std::collections::BTreeSet;

use amq_protocol::types::{AMQPValue, FieldTable};
use serde::{Deserialize, Serialize};
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::{properties, table};

use super::settings::MergedArguments;
use super::validate::invalid_argument;
use super::{ValueCheck, erlang_term, flag, integer, number, text, type_name};

/// The consumer argument for the start, and the header with the offset of a delivery.
pub const OFFSET: &str = "x-stream-offset";
/// The header that filters compare.
pub const FILTER_VALUE: &[u8] = b"x-stream-filter-value";
const FILTER: &str = "x-stream-filter";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";
const CONSUMER_NAME: &str = "x-stream-consumer-name";
/// LavinMQ's way to name a consumer by its tag.
const AUTOMATIC_TRACKING: &str = "x-stream-automatic-offset-tracking";

/// Above the highest `x-stream-initial-offset` plus all messages that a stream can ever get, and far from an overflow.
pub const OFFSET_MAX: u64 = 3 << 61;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamSettings {
    /// `x-max-age`.
    pub age_max_ms: Option<u64>,
    /// `x-max-length-bytes`. Whole records count, not only bodies.
    pub bytes_max: Option<u64>,
    /// `x-stream-initial-offset`.
    pub initial_offset: u64,
    /// No argument, but [`QueueEntry::restored_below`](crate::topology::QueueEntry::restored_below).
    pub restored_below: u64,
}

impl StreamSettings {
    /// As in RabbitMQ, the policy takes precedence.
    pub(super) fn read(MergedArguments { arguments, policy }: &MergedArguments<'_>) -> Self {
        let age = text(policy, "max-age").or_else(|| text(arguments, "x-max-age"));
        Self {
            age_max_ms: age.and_then(|age| age_ms(age.as_bytes())),
            bytes_max: number(policy, "max-length-bytes").or_else(|| number(arguments, "x-max-length-bytes")),
            initial_offset: number(arguments, "x-stream-initial-offset").unwrap_or(0),
            restored_below: 0,
        }
    }
}

/// Checks the arguments that have no effect here, so that a declaration that works here works on RabbitMQ too.
pub(super) fn check(arguments: &FieldTable) -> Result<(), AmqpError> {
    if number(arguments, "x-stream-max-segment-size-bytes").is_some_and(|bytes| bytes > 3_000_000_000) {
        return Err(precondition_failed("Exceeded max value for x-stream-max-segment-size-bytes")
            .with_hint("use at most 3000000000"));
    }
    if number(arguments, "x-stream-filter-size-bytes").is_some_and(|bytes| !(16..=255).contains(&bytes)) {
        // RabbitMQ's text has two spaces.
        return Err(
            precondition_failed("Invalid value for  x-stream-filter-size-bytes").with_hint("use 16 to 255")
        );
    }
    Ok(())
}

/// Reads a positive number with a unit, such as `7D`.
pub(crate) fn age_ms(text: &[u8]) -> Option<u64> {
    const DAY_S: u64 = 24 * 3600;
    let (unit, digits) = text.split_last().filter(|(_, digits)| digits.iter().all(u8::is_ascii_digit))?;
    let unit_s = match unit {
        b's' => 1,
        b'm' => 60,
        b'h' => 3600,
        b'D' => DAY_S,
        b'M' => 30 * DAY_S,
        b'Y' => 365 * DAY_S,
        _ => return None,
    };
    let count: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (count > 0).then(|| count.saturating_mul(unit_s * 1000))
}

/// The first message that a consumer receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamStart {
    /// This offset, or the nearest one in the stream.
    Offset(u64),
    /// This number of messages before the end.
    BeforeEnd(u64),
    /// The first message that arrived at this time or later, Unix milliseconds.
    TimeMs(u64),
}

impl StreamStart {
    /// Reads a value of `x-stream-offset`.
    #[must_use]
    pub fn parse(value: &AMQPValue, now_ms: u64) -> Option<Self> {
        Some(match value {
            AMQPValue::LongString(text) => match text.as_bytes() {
                b"first" => Self::Offset(0),
                b"last" => Self::BeforeEnd(1),
                b"next" => Self::BeforeEnd(0),
                age => Self::TimeMs(now_ms.saturating_sub(age_ms(age)?)),
            },
            AMQPValue::Timestamp(seconds) => Self::TimeMs(seconds.saturating_mul(1000)),
            other => match integer(other)? {
                count @ ..0 => Self::BeforeEnd(count.unsigned_abs()),
                offset => Self::Offset(offset.unsigned_abs()),
            },
        })
    }
}

/// The arguments of `basic.consume` on a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamConsumer {
    pub start: StreamStart,
    /// The name under which the stream stores the offset.
    pub name: Option<String>,
    /// Accepted values of [`FILTER_VALUE`]; empty accepts all messages.
    pub filter: BTreeSet<Vec<u8>>,
    /// The filter also accepts messages without a value.
    pub matches_unfiltered: bool,
}

impl StreamConsumer {
    /// Reads the arguments of the consumer with this tag.
    ///
    /// # Errors
    /// 406 for the first invalid argument.
    pub fn parse(arguments: &FieldTable, tag: &str, queue: &str, now_ms: u64) -> Result<Self, AmqpError> {
        ValueCheck::Identifier.require_own(CONSUMER_NAME, arguments, queue)?;
        ValueCheck::Bool.require_own(AUTOMATIC_TRACKING, arguments, queue)?;
        ValueCheck::Bool.require(MATCH_UNFILTERED, arguments, queue)?;
        let start = arguments.inner().get(OFFSET).map_or(Ok(StreamStart::BeforeEnd(0)), |value| {
            let reason =
                || format!("{{invalid_stream_offset_arg,{{{},{}}}}}", type_name(value), erlang_term(value));
            StreamStart::parse(value, now_ms).ok_or_else(|| {
                invalid_argument(OFFSET, queue, &reason())
                    .with_hint("use first, last, next, an integer offset, a timestamp or an age such as 1h")
            })
        })?;
        let is_tracked = flag(arguments, AUTOMATIC_TRACKING) && !tag.is_empty();
        let name = text(arguments, CONSUMER_NAME).or_else(|| is_tracked.then(|| tag.to_owned()));
        if name.is_none() && arguments.contains_key("x-priority") {
            let text = format!("invalid arg 'x-priority' for {queue} of queue type rabbit_stream_queue");
            return Err(precondition_failed(text).with_hint(format!("it needs {CONSUMER_NAME}")));
        }
        let values = match arguments.inner().get(FILTER) {
            Some(AMQPValue::FieldArray(values)) => values.as_slice(),
            value => value.map_or(&[][..], std::slice::from_ref),
        };
        let filter = values.iter().map(|value| match value {
            AMQPValue::LongString(text) => Ok(text.as_bytes().to_vec()),
            other => {
                let reason = format!("expected a string or an array of strings, got {}", type_name(other));
                Err(invalid_argument(FILTER, queue, &reason))
            }
        });
        let filter = filter.collect::<Result<_, _>>()?;
        Ok(Self { start, name, filter, matches_unfiltered: flag(arguments, MATCH_UNFILTERED) })
    }

    /// Whether the filter accepts a message with this content header payload.
    #[inline]
    #[must_use]
    pub fn accepts(&self, header: &[u8]) -> bool {
        let value = || table::find(properties::headers(header), FILTER_VALUE)?.as_bytes();
        let matches =
            |value: &[u8]| self.filter.contains(value) || value.is_empty() && self.matches_unfiltered;
        self.filter.is_empty() || value().map_or(self.matches_unfiltered, matches)
    }
}
