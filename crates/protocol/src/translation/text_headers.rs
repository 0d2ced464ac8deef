//! The headers of messages in protocols that have only strings.

use std::borrow::Cow;

use amq_protocol::types::AMQPValue;

use crate::table::{self, Field};
use crate::wire::{put_long_str, put_short_str};

/// The headers that the broker itself reads as numbers or booleans.
const INTEGERS: [&str; 3] = ["x-delay", "x-sequence-number", "x-cache-ttl"];
const BOOLEANS: [&str; 2] = ["x-delay-replace", "x-delay-cancel"];

/// Appends a header to a raw table. The name must have at most 255 bytes. A value that should be a number or a boolean, and
/// is none, stays a string, so that the broker answers with its usual error.
pub fn put_text_header(headers: &mut Vec<u8>, name: &str, value: &[u8]) {
    let text = || str::from_utf8(value).ok();
    let typed = match name {
        _ if INTEGERS.contains(&name) => text().and_then(|it| it.parse().ok()).map(AMQPValue::LongLongInt),
        _ if BOOLEANS.contains(&name) => text().and_then(parse_flag).map(AMQPValue::Boolean),
        _ => None,
    };
    if let Some(typed) = typed {
        return table::put_field(headers, name.as_bytes(), &typed);
    }
    put_short_str(headers, name.as_bytes());
    headers.push(b'S');
    put_long_str(headers, value);
}

/// Reads `true` or `false`. Python's clients write `True` and `False`.
#[must_use]
pub fn parse_flag(text: &str) -> Option<bool> {
    match text {
        "true" | "True" => Some(true),
        "false" | "False" => Some(false),
        _ => None,
    }
}

/// Returns the value of a header as text; `None` for tables, arrays and other values without an obvious one.
#[must_use]
pub fn header_text<'a>(field: &Field<'a>) -> Option<Cow<'a, [u8]>> {
    let text = match (field.kind, field.as_i64()) {
        (b'S', _) => return field.as_bytes().map(Cow::Borrowed),
        (b'A' | b'F' | b'x', _) => return None,
        (_, Some(number)) => number.to_string(),
        _ => match field.to_value()? {
            AMQPValue::Boolean(flag) => flag.to_string(),
            AMQPValue::Float(number) => number.to_string(),
            AMQPValue::Double(number) => number.to_string(),
            AMQPValue::Timestamp(seconds) => seconds.to_string(),
            _ => return None,
        },
    };
    Some(Cow::Owned(text.into_bytes()))
}
