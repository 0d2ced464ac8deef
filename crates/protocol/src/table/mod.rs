//! Field tables, read in place and written in order (AMQP 0-9-1, section 4.2.5.5, with the type codes that
//! RabbitMQ uses).
//!
//! A raw table consists of the bytes after the table's 4-byte length. `value` converts to and from decoded
//! values.

mod value;

use amq_protocol::types::AMQPValue;

pub use self::value::{from_field_table, put_field, put_raw, put_without, to_field_table};
use super::wire::Reader;

/// Maximum nesting depth of tables and arrays sent by a peer.
pub const DEPTH_MAX: usize = 64;

/// Reason why a raw table cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// A name, value or length extends beyond the end.
    #[error("field table is truncated")]
    Truncated,
    /// A field has an unknown type.
    #[error("field table has a field of unknown type {0}")]
    UnknownKind(u8),
    /// Tables and arrays are nested too deep.
    #[error("field table is nested too deep")]
    TooDeep,
    /// A field name is not UTF-8.
    #[error("field table has a name that is not UTF-8")]
    NotUtf8,
}

/// Checks that a raw table and all nested ones can be parsed. `depth_max` includes the table itself.
///
/// # Errors
/// The first error in the table.
pub fn validate(raw: &[u8], depth_max: usize) -> Result<(), TableError> {
    let mut outer: Vec<Level> = Vec::new();
    let mut level = Level { end: raw.len(), is_array: false };
    let mut at = 0;
    loop {
        while at == level.end {
            let Some(parent) = outer.pop() else { return Ok(()) };
            level = parent;
        }
        let mut reader = Reader::new(raw.get(at..level.end).ok_or(TableError::Truncated)?);
        if !level.is_array {
            reader.short_str().ok_or(TableError::Truncated)?;
        }
        let kind = reader.u8().ok_or(TableError::Truncated)?;
        let value = reader.take(value_length(kind, reader.rest())?).ok_or(TableError::Truncated)?;
        let end = level.end - reader.rest().len();
        if !matches!(kind, b'F' | b'A') {
            at = end;
            continue;
        }
        if outer.len() + 2 > depth_max {
            return Err(TableError::TooDeep);
        }
        at = end - value.len() + 4;
        outer.push(level);
        level = Level { end, is_array: kind == b'A' };
    }
}

/// A table or array on the path to the current field.
struct Level {
    end: usize,
    is_array: bool,
}

/// Iterates over the fields of a raw table. Ends after the first error.
#[inline]
#[must_use]
pub fn fields(raw: &[u8]) -> Fields<'_> {
    Fields { reader: Reader::new(raw) }
}

/// Returns the first field with this name. Returns `None` if the table is malformed before it.
#[inline]
#[must_use]
pub fn find<'a>(raw: &'a [u8], name: &[u8]) -> Option<Field<'a>> {
    fields(raw).map_while(Result::ok).find(|field| field.name == name)
}

/// A field of a raw table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field<'a> {
    /// The name, at most 255 octets.
    pub name: &'a [u8],
    /// The type code, an ASCII character.
    pub kind: u8,
    /// The encoded value; for `S`, `x`, `A` and `F` with their 4-byte length.
    pub value: &'a [u8],
}

impl<'a> Field<'a> {
    /// Decodes the value. Returns `None` if a nested value is malformed or nested too deep.
    #[must_use]
    pub fn to_value(&self) -> Option<AMQPValue> {
        value::decode_value(self.kind, self.value, DEPTH_MAX).ok()
    }

    /// Returns the value of a long string if it is UTF-8.
    #[must_use]
    #[inline]
    pub fn as_str(&self) -> Option<&'a str> {
        if self.kind != b'S' {
            return None;
        }
        std::str::from_utf8(self.value.get(4..)?).ok()
    }

    /// Returns the bytes of a long string or byte array.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> Option<&'a [u8]> {
        if matches!(self.kind, b'S' | b'x') { self.value.get(4..) } else { None }
    }

    /// Returns the value of an integer of any width.
    #[must_use]
    #[inline]
    pub fn as_i64(&self) -> Option<i64> {
        integer(self.kind, self.value)
    }

    /// Returns the items of an array as type code and value, up to the first error; nothing for other types.
    #[inline]
    pub fn items(&self) -> impl Iterator<Item = (u8, &'a [u8])> + use<'a> {
        let raw = if self.kind == b'A' { self.value.get(4..) } else { None };
        let mut reader = Reader::new(raw.unwrap_or_default());
        std::iter::from_fn(move || item(&mut reader).ok())
    }

    /// Returns the raw tables among the items of an array.
    #[inline]
    pub fn tables(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.items().filter(|(kind, _)| *kind == b'F').filter_map(|(_, item)| item.get(4..))
    }

    /// Returns the long strings among the items of an array, such as the routing keys in `CC`.
    #[inline]
    pub fn strings(self) -> impl Iterator<Item = &'a [u8]> {
        self.items().filter(|(kind, _)| *kind == b'S').filter_map(|(_, item)| item.get(4..))
    }
}

/// Iterator over the fields of a raw table.
#[derive(Clone, Debug)]
pub struct Fields<'a> {
    reader: Reader<'a>,
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<Field<'a>, TableError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.reader.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_err() {
            self.reader = Reader::new(&[]);
        }
        Some(field)
    }
}

impl<'a> Fields<'a> {
    #[inline]
    fn field(&mut self) -> Result<Field<'a>, TableError> {
        let name = self.reader.short_str().ok_or(TableError::Truncated)?;
        let (kind, value) = item(&mut self.reader)?;
        Ok(Field { name, kind, value })
    }
}

#[inline]
fn item<'a>(reader: &mut Reader<'a>) -> Result<(u8, &'a [u8]), TableError> {
    let kind = reader.u8().ok_or(TableError::Truncated)?;
    let length = value_length(kind, reader.rest())?;
    Ok((kind, reader.take(length).ok_or(TableError::Truncated)?))
}

/// Returns the length of a value of this type at the beginning of `rest`, including its own length field.
#[inline]
fn value_length(kind: u8, rest: &[u8]) -> Result<usize, TableError> {
    Ok(match kind {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'u' | b'U' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'd' | b'T' => 8,
        b'S' | b'x' | b'A' | b'F' => {
            let length = Reader::new(rest).u32().ok_or(TableError::Truncated)?;
            usize::try_from(length)
                .ok()
                .and_then(|length| length.checked_add(4))
                .ok_or(TableError::Truncated)?
        }
        unknown => return Err(TableError::UnknownKind(unknown)),
    })
}

fn integer(kind: u8, value: &[u8]) -> Option<i64> {
    Some(match kind {
        b'b' => i64::from(i8::from_be_bytes(value.try_into().ok()?)),
        b'B' => i64::from(u8::from_be_bytes(value.try_into().ok()?)),
        b's' | b'U' => i64::from(i16::from_be_bytes(value.try_into().ok()?)),
        b'u' => i64::from(u16::from_be_bytes(value.try_into().ok()?)),
        b'I' => i64::from(i32::from_be_bytes(value.try_into().ok()?)),
        b'i' => i64::from(u32::from_be_bytes(value.try_into().ok()?)),
        b'l' | b'L' => i64::from_be_bytes(value.try_into().ok()?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] =
        b"\x01aI\0\0\0\x07\x01bS\0\0\0\x02hi\x01cF\0\0\0\x04\x01dt\x01\x01eA\0\0\0\x03Vb\xFF";

    /// Returns `depth` nested tables. Each level except the last is one field of 7 bytes around the next.
    fn nested(depth: u32) -> Vec<u8> {
        let mut raw = Vec::new();
        for inner in (0..depth - 1).rev() {
            raw.extend_from_slice(b"\x01nF");
            raw.extend_from_slice(&(inner * 7).to_be_bytes());
        }
        raw
    }

    #[test]
    fn fields_are_read_in_place() {
        validate(TABLE, DEPTH_MAX).unwrap();
        let names: Vec<&[u8]> = fields(TABLE).map(|field| field.unwrap().name).collect();
        assert_eq!(names, [b"a", b"b", b"c", b"e"]);
        assert_eq!(find(TABLE, b"a").unwrap().as_i64(), Some(7));
        assert_eq!(find(TABLE, b"b").unwrap().as_str(), Some("hi"));
        let inner = &find(TABLE, b"c").unwrap().value[4..];
        assert_eq!(find(inner, b"d").unwrap().to_value(), Some(AMQPValue::Boolean(true)));
        let items: Vec<(u8, &[u8])> = find(TABLE, b"e").unwrap().items().collect();
        assert_eq!(items, [(b'V', &[][..]), (b'b', &[0xFF][..])]);
        assert_eq!(find(TABLE, b"z"), None);
    }

    #[test]
    fn truncated_tables_are_rejected() {
        let whole: Vec<usize> =
            (0..TABLE.len()).filter(|&cut| validate(&TABLE[..cut], DEPTH_MAX).is_ok()).collect();
        assert_eq!(whole, [0, 7, 16, 27]);
        assert_eq!(fields(&TABLE[..5]).last(), Some(Err(TableError::Truncated)));
    }

    #[test]
    fn nesting_is_limited() {
        assert_eq!(validate(&nested(64), 64), Ok(()));
        assert_eq!(validate(&nested(65), 64), Err(TableError::TooDeep));
        let deep = nested(50_000);
        assert_eq!(validate(&deep, 64), Err(TableError::TooDeep));
        assert_eq!(validate(&deep, usize::MAX), Ok(()));
        assert_eq!(to_field_table(&deep), Err(TableError::TooDeep));
        assert_eq!(find(&deep, b"n").unwrap().to_value(), None);
        assert!(to_field_table(&nested(64)).is_ok());
    }

    #[test]
    fn an_unknown_type_is_rejected() {
        assert_eq!(validate(b"\x01az", DEPTH_MAX), Err(TableError::UnknownKind(b'z')));
        assert_eq!(find(b"\x01az", b"a"), None);
    }

    #[test]
    fn a_length_beyond_its_container_is_rejected() {
        // The inner table's length includes the field that follows it.
        let raw = b"\x01aF\0\0\0\x04\x01bt";
        assert_eq!(validate(raw, DEPTH_MAX), Err(TableError::Truncated));
    }
}
