//! Deduplication arguments of queues.

use amq_protocol::types::FieldTable;

use crate::deduplication::{DEFAULT_HEADER, DEFAULT_SIZE, Deduplication};

use super::validate::CACHE_SIZE_MAX;
use super::value::{flag, number_or_digits, text};

pub(crate) fn has_deduplication(arguments: &FieldTable) -> bool {
    flag(arguments, "x-message-deduplication")
}

/// Reads the checked arguments of a queue.
pub(super) fn read(arguments: &FieldTable) -> Option<Deduplication> {
    if !has_deduplication(arguments) {
        return None;
    }
    let number = |name: &str| arguments.inner().get(name).and_then(number_or_digits);
    let while_queued = !arguments.contains_key("x-cache-size") && !arguments.contains_key("x-cache-ttl");
    // Consuming removes nothing from a stream, so its IDs stay until retention deletes their messages.
    let size = if while_queued { Some(CACHE_SIZE_MAX) } else { number("x-cache-size") };
    Some(Deduplication {
        header: text(arguments, "x-deduplication-header").as_deref().unwrap_or(DEFAULT_HEADER).into(),
        size: size.and_then(|size| usize::try_from(size).ok()).unwrap_or(DEFAULT_SIZE),
        ttl_ms: number("x-cache-ttl").and_then(|ttl_ms| u64::try_from(ttl_ms).ok()),
        while_queued,
    })
}
