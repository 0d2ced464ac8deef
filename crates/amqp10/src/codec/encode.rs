//! Writes values, each in its shortest encoding (section 1.6).

use warren_protocol::wire::{put_long_str, put_u32};

use super::{ARRAY, Kind, LIST, MAP, Value};
use crate::error::Error;

/// A value to be written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Item<'a> {
    Null,
    Bool(bool),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Int(i32),
    Long(i64),
    /// Unix milliseconds.
    Timestamp(i64),
    /// A constructor, and the bytes that follow it.
    Fixed(u8, &'a [u8]),
    Binary(&'a [u8]),
    String(&'a str),
    Symbol(&'a str),
    Strings(&'a [&'a str]),
    Symbols(&'a [&'a str]),
    /// An array of maps with symbols as keys.
    Maps(&'a [Vec<(&'a str, Self)>]),
    /// A map with symbols as keys.
    Fields(&'a [(&'a str, Self)]),
    /// A map with strings as keys.
    Map(&'a [(&'a str, Self)]),
    Composite(Kind, &'a [Self]),
    Section(Kind, &'a Self),
    Error(&'a Error),
    Copy(Value<'a>),
    Encoded(&'a [u8]),
}

impl Item<'_> {
    pub(crate) fn to_vec(self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Null => out.push(0x40),
            Self::Bool(value) => out.push(if value { 0x41 } else { 0x42 }),
            Self::Ubyte(value) => out.extend([0x50, value]),
            Self::Ushort(value) => put_fixed(out, 0x60, &value.to_be_bytes()),
            Self::Uint(0) => out.push(0x43),
            Self::Uint(value @ ..256) => out.extend([0x52, value.to_le_bytes()[0]]),
            Self::Uint(value) => put_fixed(out, 0x70, &value.to_be_bytes()),
            Self::Ulong(0) => out.push(0x44),
            Self::Ulong(value @ ..256) => out.extend([0x53, value.to_le_bytes()[0]]),
            Self::Ulong(value) => put_fixed(out, 0x80, &value.to_be_bytes()),
            Self::Int(value @ -128..128) => out.extend([0x54, value.to_le_bytes()[0]]),
            Self::Int(value) => put_fixed(out, 0x71, &value.to_be_bytes()),
            Self::Long(value @ -128..128) => out.extend([0x55, value.to_le_bytes()[0]]),
            Self::Long(value) => put_fixed(out, 0x81, &value.to_be_bytes()),
            Self::Timestamp(value) => put_fixed(out, 0x83, &value.to_be_bytes()),
            Self::Fixed(code, bytes) => put_fixed(out, code, bytes),
            Self::Binary(bytes) => put_variable(out, 0xa0, bytes),
            Self::String(text) => put_variable(out, 0xa1, text.as_bytes()),
            Self::Symbol(text) => put_variable(out, 0xa3, text.as_bytes()),
            Self::Strings(texts) => put_array(out, 0xb1, texts.iter()),
            Self::Symbols(texts) => put_array(out, 0xb3, texts.iter()),
            Self::Maps(maps) => {
                let content = |entries: &Vec<_>| {
                    let mut content = to_u32(2 * entries.len()).to_be_bytes().to_vec();
                    put_entries(&mut content, Self::Symbol, entries);
                    content
                };
                put_array(out, MAP, maps.iter().map(content));
            }
            Self::Fields(entries) => put_compound(out, MAP, |out| put_entries(out, Self::Symbol, entries)),
            Self::Map(entries) => put_compound(out, MAP, |out| put_entries(out, Self::String, entries)),
            Self::Composite(kind, fields) => {
                let count =
                    fields.iter().rposition(|field| !matches!(field, Self::Null)).map_or(0, |last| last + 1);
                put_descriptor(out, kind);
                put_compound(out, LIST, |out| {
                    fields[..count].iter().for_each(|field| field.put(out));
                    count
                });
            }
            Self::Section(kind, value) => {
                put_descriptor(out, kind);
                value.put(out);
            }
            Self::Error(error) => {
                Item::Composite(
                    Kind::Error,
                    &[Item::Symbol(error.condition().name()), Item::String(error.text())],
                )
                .put(out);
            }
            Self::Copy(value) => value.put(out),
            Self::Encoded(bytes) => out.extend_from_slice(bytes),
        }
    }
}

pub(crate) fn put_descriptor(out: &mut Vec<u8>, kind: Kind) {
    out.extend_from_slice(&[0, 0x53, kind as u8]);
}

/// Writes a binary without its bytes.
pub(crate) fn put_binary_head(out: &mut Vec<u8>, length: usize) {
    put_variable_head(out, 0xa0, length);
}

/// Writes a list, map or array. `put_content` returns the number of values that it has written, including keys.
pub(crate) fn put_compound(out: &mut Vec<u8>, code: u8, put_content: impl FnOnce(&mut Vec<u8>) -> usize) {
    let start = out.len();
    out.extend_from_slice(&[code - 0x10, 0, 0]);
    let count = put_content(out);
    let length = out.len() - start - 3;
    match (u8::try_from(length + 1), u8::try_from(count)) {
        (_, Ok(0)) if code == LIST => {
            out.truncate(start);
            out.push(0x45);
        }
        (Ok(size), Ok(count)) => (out[start + 1], out[start + 2]) = (size, count),
        _ => {
            out[start] = code;
            let head = [length + 4, count].map(|number| to_u32(number).to_be_bytes());
            out.splice(start + 1..start + 3, head.as_flattened().iter().copied());
        }
    }
}

fn put_fixed(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    out.push(code);
    out.extend_from_slice(bytes);
}

fn put_variable_head(out: &mut Vec<u8>, code: u8, length: usize) {
    if let Ok(length) = u8::try_from(length) {
        out.extend_from_slice(&[code, length]);
    } else {
        out.push(code + 0x10);
        put_u32(out, to_u32(length));
    }
}

fn put_variable(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    put_variable_head(out, code, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_array(out: &mut Vec<u8>, code: u8, elements: impl Iterator<Item = impl AsRef<[u8]>>) {
    put_compound(out, ARRAY, |out| {
        out.push(code);
        elements.inspect(|element| put_long_str(out, element.as_ref())).count()
    });
}

fn put_entries<'a>(
    out: &mut Vec<u8>,
    key: fn(&'a str) -> Item<'a>,
    entries: &[(&'a str, Item<'a>)],
) -> usize {
    for (name, value) in entries {
        key(name).put(out);
        value.put(out);
    }
    2 * entries.len()
}

/// Messages are limited far below 4 GiB.
pub(super) fn to_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
