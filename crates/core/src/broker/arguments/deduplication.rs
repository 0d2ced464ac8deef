//! Deduplication arguments of queues and exchanges.

use amq_protocol::types::{AMQPValue, FieldTable};

use crate::broker::deduplication::{DEFAULT_HEADER, DEFAULT_SIZE, Deduplication};
use crate::protocol::error::AmqpError;

use super::validate::{CACHE_SIZE_MAX, QUEUE_ARGUMENTS};
use super::value::number_or_digits;

pub(crate) const ARGUMENTS: [&str; 4] =
    ["x-message-deduplication", "x-cache-size", "x-cache-ttl", "x-deduplication-header"];

/// Checks the deduplication arguments of an exchange. A queue checks them together with its other arguments.
///
/// # Errors
/// 406 for the first invalid argument.
pub(crate) fn check(arguments: &FieldTable, object: &str) -> Result<(), AmqpError> {
    let mut specs = QUEUE_ARGUMENTS.iter().filter(|spec| ARGUMENTS.contains(&spec.name));
    specs.try_for_each(|spec| spec.check.require(spec.name, arguments, object))
}

/// Reads the checked arguments of a queue. Returns `None` unless `x-message-deduplication` is true.
pub(crate) fn read(arguments: &FieldTable) -> Option<Deduplication> {
    let is_enabled = arguments.inner().get("x-message-deduplication") == Some(&AMQPValue::Boolean(true));
    let settings = is_enabled.then(|| cache_settings(arguments))?;
    if ["x-cache-size", "x-cache-ttl"].iter().any(|name| arguments.inner().contains_key(*name)) {
        return Some(settings);
    }
    // Consuming removes nothing from a stream, so its IDs stay until retention deletes their messages.
    let size = usize::try_from(CACHE_SIZE_MAX).unwrap_or(DEFAULT_SIZE);
    Some(Deduplication { while_queued: true, size, ..settings })
}

/// Reads the cache settings even if `x-message-deduplication` is absent.
pub(crate) fn cache_settings(arguments: &FieldTable) -> Deduplication {
    let value = |name: &str| arguments.inner().get(name);
    let header = match value("x-deduplication-header") {
        Some(AMQPValue::LongString(name)) => name.to_string().into(),
        _ => DEFAULT_HEADER.into(),
    };
    let size = value("x-cache-size").and_then(number_or_digits).and_then(|size| usize::try_from(size).ok());
    let ttl_ms =
        value("x-cache-ttl").and_then(number_or_digits).and_then(|ttl_ms| u64::try_from(ttl_ms).ok());
    Deduplication { header, size: size.unwrap_or(DEFAULT_SIZE), ttl_ms, while_queued: false }
}
