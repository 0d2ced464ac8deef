//! Deduplication arguments of queues and exchanges.

use amq_protocol::types::FieldTable;

use crate::broker::deduplication::{DEFAULT_HEADER, DEFAULT_SIZE, Deduplication};
use crate::protocol::error::AmqpError;

use super::validate::{CACHE_SIZE_MAX, QUEUE_ARGUMENTS};
use super::value::{flag, number_or_digits, text};

pub(crate) const DEDUPLICATION_ARGUMENTS: [&str; 4] =
    ["x-message-deduplication", "x-cache-size", "x-cache-ttl", "x-deduplication-header"];

/// Checks the deduplication arguments of an exchange. A queue checks them together with its other arguments.
///
/// # Errors
/// 406 for the first invalid argument.
pub(crate) fn check_deduplication(arguments: &FieldTable, object: &str) -> Result<(), AmqpError> {
    let mut specs = QUEUE_ARGUMENTS.iter().filter(|spec| DEDUPLICATION_ARGUMENTS.contains(&spec.name));
    specs.try_for_each(|spec| spec.check.require(spec.name, arguments, object))
}

pub(crate) fn has_deduplication(arguments: &FieldTable) -> bool {
    flag(arguments, "x-message-deduplication")
}

/// Reads the checked arguments of a queue.
pub(super) fn read(arguments: &FieldTable) -> Option<Deduplication> {
    let settings = has_deduplication(arguments).then(|| deduplication_cache(arguments))?;
    if ["x-cache-size", "x-cache-ttl"].iter().any(|name| arguments.inner().contains_key(*name)) {
        return Some(settings);
    }
    // Consuming removes nothing from a stream, so its IDs stay until retention deletes their messages.
    let size = usize::try_from(CACHE_SIZE_MAX).unwrap_or(DEFAULT_SIZE);
    Some(Deduplication { while_queued: true, size, ..settings })
}

/// Reads the cache settings even if `x-message-deduplication` is absent.
pub(crate) fn deduplication_cache(arguments: &FieldTable) -> Deduplication {
    let number = |name: &str| arguments.inner().get(name).and_then(number_or_digits);
    Deduplication {
        header: text(arguments, "x-deduplication-header").as_deref().unwrap_or(DEFAULT_HEADER).into(),
        size: number("x-cache-size").and_then(|size| usize::try_from(size).ok()).unwrap_or(DEFAULT_SIZE),
        ttl_ms: number("x-cache-ttl").and_then(|ttl_ms| u64::try_from(ttl_ms).ok()),
        while_queued: false,
    }
}
