//! Converts between values of AMQP 1.0 and the fields of tables. A value without a counterpart is left out.
//!
//! Both directions call themselves for nested values, whose depth was checked when they entered the broker.

use std::fmt::Write;

use warren_protocol::table::{self, Field};
use warren_protocol::wire::{put_long_str, put_short_str};

use crate::codec::{Data, Item, LIST, MAP, Value, put_compound};

/// As in RabbitMQ, a longer string becomes a binary.
const STRING_BYTES_MAX: usize = 4096;
const UUID_PREFIX: &str = "urn:uuid:";

/// Returns the type and the value of a field.
pub(crate) fn to_field(value: Value<'_>) -> Option<Vec<u8>> {
    let fixed = |kind, bytes: &[u8]| [&[kind], bytes].concat();
    Some(match value.data() {
        Data::Null => fixed(b'V', &[]),
        Data::Bool(value) => fixed(b't', &[value.into()]),
        Data::Ubyte(number) => fixed(b'B', &[number]),
        Data::Ushort(number) => fixed(b'u', &number.to_be_bytes()),
        Data::Uint(number) => fixed(b'i', &number.to_be_bytes()),
        Data::Ulong(number) => fixed(b'l', &i64::try_from(number).ok()?.to_be_bytes()),
        Data::Byte(number) => fixed(b'b', &number.to_be_bytes()),
        Data::Short(number) => fixed(b's', &number.to_be_bytes()),
        Data::Int(number) => fixed(b'I', &number.to_be_bytes()),
        Data::Long(number) => fixed(b'l', &number.to_be_bytes()),
        Data::Float(number) if number.is_finite() => fixed(b'f', &number.to_be_bytes()),
        Data::Double(number) if number.is_finite() => fixed(b'd', &number.to_be_bytes()),
        Data::Timestamp(_) => fixed(b'T', &to_seconds(value)?.to_be_bytes()),
        Data::Uuid(bytes) => long_field(b'S', uuid_to_text(bytes).as_bytes()),
        Data::Binary(bytes) | Data::String(bytes) | Data::Symbol(bytes) => long_field(b'S', bytes),
        Data::List | Data::Array => {
            long_field(b'A', &value.items().filter_map(to_field).flatten().collect::<Vec<_>>())
        }
        Data::Map => long_field(b'F', &to_table(value.entries())),
        Data::Float(_) | Data::Double(_) | Data::Described | Data::Other => return None,
    })
}

pub(super) fn long_field(kind: u8, bytes: &[u8]) -> Vec<u8> {
    let mut field = Vec::with_capacity(5 + bytes.len());
    field.push(kind);
    put_long_str(&mut field, bytes);
    field
}

pub(super) fn to_seconds(timestamp: Value<'_>) -> Option<u64> {
    if let Data::Timestamp(ms) = timestamp.data() { u64::try_from(ms / 1000).ok() } else { None }
}

pub(super) fn from_seconds(seconds: u64) -> Item<'static> {
    Item::Timestamp(i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1000))
}

/// Returns a raw table.
pub(crate) fn to_table<'a>(entries: impl Iterator<Item = (Value<'a>, Value<'a>)>) -> Vec<u8> {
    let mut table = Vec::new();
    entries
        .filter_map(|(key, value)| Some((key.text()?, value)))
        .for_each(|(name, value)| put_named(&mut table, name, value));
    table
}

/// Appends a field to a raw table.
pub(crate) fn put_named(table: &mut Vec<u8>, name: &str, value: Value<'_>) {
    if let Some(field) = to_field(value).filter(|_| name.len() <= 255) {
        put_short_str(table, name.as_bytes());
        table.extend(field);
    }
}

/// Writes the value of a field. A decimal becomes a double.
pub(super) fn put_field(out: &mut Vec<u8>, field: &Field<'_>) {
    let Field { kind, value, .. } = *field;
    let (content, number) = (value.get(4..).unwrap_or_default(), field.as_i64().unwrap_or(0));
    let item = match (kind, value) {
        (b't', _) => Item::Bool(value != [0]),
        (b'B', _) => Item::Fixed(0x50, value),
        (b'b', _) => Item::Fixed(0x51, value),
        (b'u', _) => Item::Fixed(0x60, value),
        (b's' | b'U', _) => Item::Fixed(0x61, value),
        (b'i', _) => Item::Uint(number.try_into().unwrap_or(0)),
        (b'I', _) => Item::Int(number.try_into().unwrap_or(0)),
        (b'l' | b'L', _) => Item::Long(number),
        (b'f', _) => Item::Fixed(0x72, value),
        (b'd', _) => Item::Fixed(0x82, value),
        (b'D', &[scale, a, b, c, d]) => {
            let number = f64::from(i32::from_be_bytes([a, b, c, d])) / 10_f64.powi(scale.into());
            return Item::Fixed(0x82, &number.to_be_bytes()).put(out);
        }
        (b'T', _) => from_seconds(value.try_into().map_or(0, u64::from_be_bytes)),
        (b'S', _) if content.len() <= STRING_BYTES_MAX && !content.contains(&0) => text_or_binary(content),
        (b'S' | b'x', _) => Item::Binary(content),
        (b'A', _) => {
            let items = field.items().map(|(kind, value)| Field { name: &[], kind, value });
            return put_compound(out, LIST, |out| items.inspect(|item| put_field(out, item)).count());
        }
        (b'F', _) => return put_map(out, Item::Symbol, table::fields(content).flatten()),
        _ => Item::Null,
    };
    item.put(out);
}

pub(crate) fn put_map<'a>(
    out: &mut Vec<u8>,
    key: fn(&'a str) -> Item<'a>,
    fields: impl Iterator<Item = Field<'a>>,
) {
    put_compound(out, MAP, |out| {
        let named = fields.filter_map(|field| Some((std::str::from_utf8(field.name).ok()?, field)));
        let written = named.inspect(|(name, field)| {
            key(name).put(out);
            put_field(out, field);
        });
        2 * written.count()
    });
}

pub(super) fn text_or_binary(bytes: &[u8]) -> Item<'_> {
    std::str::from_utf8(bytes).map_or(Item::Binary(bytes), Item::String)
}

pub(super) fn uuid_to_text(bytes: [u8; 16]) -> String {
    bytes.iter().enumerate().fold(UUID_PREFIX.to_owned(), |mut text, (at, byte)| {
        let _ = write!(text, "{}{byte:02x}", if matches!(at, 4 | 6 | 8 | 10) { "-" } else { "" });
        text
    })
}

/// Accepts only what [`uuid_to_text`] writes, so that the ID of a request returns unchanged in its reply.
pub(super) fn uuid_from_text(text: &[u8]) -> Option<[u8; 16]> {
    let digits = std::str::from_utf8(text.strip_prefix(UUID_PREFIX.as_bytes())?).ok()?.replace('-', "");
    Some(u128::from_str_radix(&digits, 16).ok()?.to_be_bytes())
        .filter(|bytes| uuid_to_text(*bytes).as_bytes() == text)
}
