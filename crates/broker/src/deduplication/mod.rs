//! Deduplication: drops messages whose ID header repeats that of an earlier message.

mod former_places;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use warren_protocol::table;

pub use former_places::{former_queues, with_former_place};

/// Expiry of IDs that stay until newer IDs replace them.
const NEVER_MS: u64 = u64::MAX;

/// How long a message with the same ID is a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// Until this time, Unix milliseconds.
    UntilMs(u64),
    /// While the message with this number is in the queue.
    WhileQueued(u64),
}

/// Default header that contains the message ID.
pub const DEFAULT_HEADER: &str = "x-deduplication-header";

/// Default number of IDs in the cache.
pub const DEFAULT_SIZE: usize = 10_000;

/// Header with which a message overrides the time to live of its ID, in milliseconds.
const TTL_HEADER: &[u8] = b"x-cache-ttl";

/// Longer values are stored as a hash, so that IDs need little memory.
const VALUE_BYTES_MAX: usize = 64;
/// Type of a hashed value. No field has it.
const HASHED: u8 = b'#';

/// Message ID: type and value of the header, compared byte by byte.
pub type Id = Arc<[u8]>;

/// Deduplication settings of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deduplication {
    /// `x-deduplication-header`: the header that contains the message ID.
    pub header: Box<str>,
    /// `x-cache-size`: maximum number of IDs in the cache.
    pub size: usize,
    /// `x-cache-ttl`: time to live of IDs in milliseconds. Without it they stay until newer IDs replace them.
    pub ttl_ms: Option<u64>,
    /// IDs stay only while their message is in the queue. This is the default, as in RabbitMQ's
    /// plugin.
    pub while_queued: bool,
}

impl Default for Deduplication {
    fn default() -> Self {
        Self { header: DEFAULT_HEADER.into(), size: DEFAULT_SIZE, ttl_ms: None, while_queued: false }
    }
}

impl Deduplication {
    /// Returns the ID of a message with these headers. Integers of different widths can be equal.
    #[must_use]
    pub fn message_id(&self, headers: Option<&[u8]>) -> Option<Id> {
        let field = table::find(headers?, self.header.as_bytes())?;
        if field.kind == b'V' {
            return None;
        }
        let (kind, number) = match field.as_i64() {
            Some(number) => (b'l', Some(number.to_be_bytes())),
            None => (field.kind, None),
        };
        let value = number.as_ref().map_or(field.value, |number| &number[..]);
        let with_kind = |kind, value: &[u8]| std::iter::once(kind).chain(value.iter().copied()).collect();
        if value.len() <= VALUE_BYTES_MAX {
            return Some(with_kind(kind, value));
        }
        let hash = Sha256::new().chain_update([kind]).chain_update(value).finalize();
        Some(with_kind(HASHED, &hash))
    }

    /// Returns the lifetime of the ID of a message with this number and these headers.
    #[must_use]
    pub fn lifetime(&self, seq: u64, headers: Option<&[u8]>, now_ms: u64) -> Lifetime {
        match self.expires_at_ms(headers, now_ms) {
            NEVER_MS if self.while_queued => Lifetime::WhileQueued(seq),
            at_ms => Lifetime::UntilMs(at_ms),
        }
    }

    /// Returns when the ID of a message with these headers expires. The header of the message takes
    /// precedence over the declaration.
    fn expires_at_ms(&self, headers: Option<&[u8]>, now_ms: u64) -> u64 {
        let field = headers.and_then(|headers| table::find(headers, TTL_HEADER));
        let message_ttl_ms = field.and_then(|field| {
            let text = || field.as_str().and_then(|text| text.parse().ok());
            field.as_i64().or_else(text).and_then(|ttl_ms: i64| u64::try_from(ttl_ms).ok())
        });
        let ttl_ms = message_ttl_ms.filter(|ttl_ms| *ttl_ms > 0).or(self.ttl_ms);
        ttl_ms.map_or(NEVER_MS, |ttl_ms| now_ms.saturating_add(ttl_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use amq_protocol::types::{AMQPValue, FieldTable, LongString};

    fn headers(pairs: &[(&str, AMQPValue)]) -> Vec<u8> {
        let mut headers = FieldTable::default();
        for (name, value) in pairs {
            headers.insert((*name).into(), value.clone());
        }
        table::from_field_table(&headers)
    }

    fn text(text: &str) -> AMQPValue {
        AMQPValue::LongString(LongString::from(text))
    }

    fn id(value: AMQPValue) -> Option<Id> {
        Deduplication::default().message_id(Some(&headers(&[(DEFAULT_HEADER, value)])))
    }

    #[test]
    fn ids_are_equal_when_type_and_value_are() {
        assert_eq!(id(AMQPValue::LongInt(5)), id(AMQPValue::ShortShortUInt(5)));
        assert_ne!(id(AMQPValue::LongInt(5)), id(AMQPValue::LongInt(6)));
        assert_ne!(id(AMQPValue::LongInt(5)), id(text("5")));
        assert_eq!(id(text("a")), id(text("a")));
        assert_ne!(id(text("a")), id(text("")));
        assert_ne!(id(AMQPValue::Boolean(true)), id(AMQPValue::Boolean(false)));
        assert!(id(text("")).is_some(), "an empty string is an id");
        let long = "a".repeat(100_000);
        assert_eq!(id(text(&long)), id(text(&long)));
        assert_ne!(id(text(&long)), id(text(&long[1..])));
        assert!(id(text(&long)).unwrap().len() < 64, "long ids need little memory");
    }

    #[test]
    fn a_message_without_the_header_has_no_id() {
        let other = Deduplication { header: "id".into(), ..Deduplication::default() };
        let message = headers(&[(DEFAULT_HEADER, text("a"))]);
        assert_eq!((other.message_id(Some(&message)), other.message_id(None)), (None, None));
        assert_eq!(id(AMQPValue::Void), None);
        assert!(other.message_id(Some(&headers(&[("id", text("a"))]))).is_some());
    }

    #[test]
    fn the_ttl_of_a_message_overrides_the_declaration() {
        let (without_ttl, with_ttl) =
            (Deduplication::default(), Deduplication { ttl_ms: Some(7), ..Deduplication::default() });
        assert_eq!((without_ttl.expires_at_ms(None, 10), with_ttl.expires_at_ms(None, 10)), (NEVER_MS, 17));
        for (value, expected_ms) in [
            (AMQPValue::LongInt(5), 15),
            (text("5"), 15),
            (AMQPValue::LongInt(0), 17),
            (AMQPValue::LongInt(-5), 17),
            (text("soon"), 17),
            (AMQPValue::LongLongInt(i64::MAX), i64::MAX as u64 + 10),
        ] {
            assert_eq!(
                with_ttl.expires_at_ms(Some(&headers(&[("x-cache-ttl", value.clone())])), 10),
                expected_ms,
                "{value:?}"
            );
        }
    }
}
