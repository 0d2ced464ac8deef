//! Reads encoded values without a copy (section 1.2). The upper four bits of a constructor say how long its value is.

use warren_protocol::wire::Reader;

use super::Kind;
use crate::error::{Condition, Error};

/// Limit for values inside one another. Code that calls itself for them runs only after [`Value::is_valid`].
const DEPTH_MAX: usize = 32;
/// No list of the standard has more fields.
const FIELDS_MAX: usize = 14;

/// A value whose length is checked, but not its content. The default is null.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Value<'a> {
    /// 0 for a described value.
    code: u8,
    /// All that follows the code. The elements of an array share their code, so it may be elsewhere.
    bytes: &'a [u8],
}

/// A decoded value. Strings are not checked for UTF-8.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Data<'a> {
    Null,
    Bool(bool),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// Unix milliseconds.
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    String(&'a [u8]),
    Symbol(&'a [u8]),
    List,
    Map,
    Array,
    Described,
    /// A decimal or a character.
    Other,
}

impl Default for Value<'_> {
    fn default() -> Self {
        Self { code: 0x40, bytes: &[] }
    }
}

/// Returns the length of a value without a descriptor. `bytes` follow its code, and may end after its size.
fn plain_length(code: u8, bytes: &[u8]) -> Option<usize> {
    Some(match code {
        0x40..=0x45 => 0,
        0x50..=0x56 => 1,
        0x60 | 0x61 => 2,
        0x70..=0x74 => 4,
        0x80..=0x84 => 8,
        0x94 | 0x98 => 16,
        0xa0 | 0xa1 | 0xa3 | 0xc0 | 0xc1 | 0xe0 => 1 + usize::from(*bytes.first()?),
        0xb0 | 0xb1 | 0xb3 | 0xd0 | 0xd1 | 0xf0 => (Reader::new(bytes).u32()? as usize).checked_add(4)?,
        _ => return None,
    })
}

/// Reads a constructor, and returns its code without the descriptors.
fn read_constructor(reader: &mut Reader<'_>) -> Option<u8> {
    for _ in 0..DEPTH_MAX {
        if let code @ 1.. = reader.u8()? {
            return Some(code);
        }
        Value::read_plain(reader.u8()?, reader)?;
    }
    None
}

impl<'a> Value<'a> {
    pub(crate) fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let (&code, bytes) = reader.take(Self::length(reader.rest())?)?.split_first()?;
        Some(Self { code, bytes })
    }

    fn read_plain(code: u8, reader: &mut Reader<'a>) -> Option<Self> {
        Some(Self { code, bytes: reader.take(plain_length(code, reader.rest())?)? })
    }

    /// Returns the length of the value at the start of `bytes`, which may end after its size.
    pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
        let mut reader = Reader::new(bytes);
        let length = plain_length(read_constructor(&mut reader)?, reader.rest())?;
        length.checked_add(bytes.len() - reader.rest().len())
    }

    /// Returns the descriptor of the value at the start of `bytes`, which may end after it.
    pub(crate) fn kind_at(bytes: &[u8]) -> Option<Kind> {
        Kind::of(Value::read(&mut Reader::new(bytes.strip_prefix(&[0])?))?.data())
    }

    /// Appends the value as it was read.
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        out.push(self.code);
        out.extend_from_slice(self.bytes);
    }

    /// Whether all values inside this one can be read, and are not nested too deep.
    pub(crate) fn is_valid(self) -> bool {
        self.is_valid_within(DEPTH_MAX)
    }

    fn is_valid_within(self, depth: usize) -> bool {
        let is_valid = |inner: Self| depth > 0 && inner.is_valid_within(depth - 1);
        match self.code {
            0 => self.described().is_some_and(|(descriptor, value)| is_valid(descriptor) && is_valid(value)),
            0xc0.. => self.checked_items().is_some_and(|mut items| {
                (self.data() != Data::Map || items.left % 2 == 0)
                    && items.all(is_valid)
                    && items.left == 0
                    && items.reader.is_empty()
            }),
            _ => true,
        }
    }

    fn fixed<const N: usize>(self) -> [u8; N] {
        self.bytes.try_into().unwrap_or([0; N])
    }

    fn is_wide(self) -> bool {
        self.code & 0x10 != 0
    }

    /// Returns the bytes after the size.
    fn content(self) -> &'a [u8] {
        self.bytes.get(if self.is_wide() { 4.. } else { 1.. }).unwrap_or_default()
    }

    pub(crate) fn data(self) -> Data<'a> {
        let byte = self.bytes.first().copied().unwrap_or(0);
        match self.code {
            0 => Data::Described,
            0x40 => Data::Null,
            0x41 => Data::Bool(true),
            0x42 | 0x56 => Data::Bool(byte != 0),
            0x50 => Data::Ubyte(byte),
            0x51 => Data::Byte(byte.cast_signed()),
            0x43 | 0x52 => Data::Uint(byte.into()),
            0x44 | 0x53 => Data::Ulong(byte.into()),
            0x54 => Data::Int(byte.cast_signed().into()),
            0x55 => Data::Long(byte.cast_signed().into()),
            0x60 => Data::Ushort(u16::from_be_bytes(self.fixed())),
            0x61 => Data::Short(i16::from_be_bytes(self.fixed())),
            0x70 => Data::Uint(u32::from_be_bytes(self.fixed())),
            0x71 => Data::Int(i32::from_be_bytes(self.fixed())),
            0x72 => Data::Float(f32::from_be_bytes(self.fixed())),
            0x80 => Data::Ulong(u64::from_be_bytes(self.fixed())),
            0x81 => Data::Long(i64::from_be_bytes(self.fixed())),
            0x82 => Data::Double(f64::from_be_bytes(self.fixed())),
            0x83 => Data::Timestamp(i64::from_be_bytes(self.fixed())),
            0x98 => Data::Uuid(self.fixed()),
            0xa0 | 0xb0 => Data::Binary(self.content()),
            0xa1 | 0xb1 => Data::String(self.content()),
            0xa3 | 0xb3 => Data::Symbol(self.content()),
            0x45 | 0xc0 | 0xd0 => Data::List,
            0xc1 | 0xd1 => Data::Map,
            0xe0 | 0xf0 => Data::Array,
            _ => Data::Other,
        }
    }

    pub(crate) fn is_null(self) -> bool {
        self.code == 0x40
    }

    pub(crate) fn bool(self) -> Option<bool> {
        if let Data::Bool(value) = self.data() { Some(value) } else { None }
    }

    /// Returns an unsigned integer of any width, if it fits.
    pub(crate) fn unsigned<T: TryFrom<u64>>(self) -> Option<T> {
        let number = match self.data() {
            Data::Ubyte(number) => number.into(),
            Data::Ushort(number) => number.into(),
            Data::Uint(number) => number.into(),
            Data::Ulong(number) => number,
            _ => return None,
        };
        number.try_into().ok()
    }

    /// Returns the content of a binary, a string or a symbol.
    pub(crate) fn bytes(self) -> Option<&'a [u8]> {
        matches!(self.code, 0xa0..0xc0).then(|| self.content())
    }

    pub(crate) fn text(self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// Returns the descriptor and the value that it describes.
    pub(crate) fn described(self) -> Option<(Self, Self)> {
        let mut reader = (self.code == 0).then(|| Reader::new(self.bytes))?;
        Self::read(&mut reader).zip(Self::read(&mut reader))
    }

    /// Returns a described list of the standard.
    pub(crate) fn composite(self) -> Option<(Kind, Fields<'a>)> {
        let (descriptor, list) = self.described().filter(|(_, list)| list.data() == Data::List)?;
        Some((Kind::of(descriptor.data())?, list.fields()))
    }

    pub(crate) fn fields(self) -> Fields<'a> {
        let mut fields = Fields::default();
        fields.0.iter_mut().zip(self.items()).for_each(|(field, item)| *field = item);
        fields
    }

    /// Iterates over a list or an array, whose elements lose their descriptor. Other values are empty.
    pub(crate) fn items(self) -> Items<'a> {
        self.checked_items().unwrap_or_else(|| Items { reader: Reader::new(&[]), left: 0, code: None })
    }

    fn checked_items(self) -> Option<Items<'a>> {
        let mut reader = (self.code >= 0xc0).then(|| Reader::new(self.content()))?;
        let left = if self.is_wide() { reader.u32()? as usize } else { reader.u8()?.into() };
        // Some clients leave out the constructor of an empty array.
        let has_constructor = self.code >= 0xe0 && !reader.is_empty();
        let code = if has_constructor { Some(read_constructor(&mut reader)?) } else { None };
        // Elements such as null have no bytes, so ten bytes could otherwise be billions of them.
        (left <= self.bytes.len()).then_some(Items { reader, left, code })
    }

    /// Iterates over the keys and values of a map. Other values are empty.
    pub(crate) fn entries(self) -> impl Iterator<Item = (Self, Self)> {
        let mut items = if self.data() == Data::Map { self } else { Self::default() }.items();
        std::iter::from_fn(move || items.next().zip(items.next()))
    }

    /// Returns the value for a key of a map, or null.
    pub(crate) fn get(self, key: &str) -> Self {
        self.entries().find(|(name, _)| name.bytes() == Some(key.as_bytes())).unwrap_or_default().1
    }

    /// Whether this is the symbol, or an array with it.
    pub(crate) fn has_symbol(self, symbol: &str) -> bool {
        self.items().chain([self]).any(|item| item.text() == Some(symbol))
    }
}

pub(crate) struct Items<'a> {
    reader: Reader<'a>,
    left: usize,
    /// The code of all elements of an array.
    code: Option<u8>,
}

impl<'a> Iterator for Items<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        let left = self.left.checked_sub(1)?;
        let item = match self.code {
            Some(code) => Value::read_plain(code, &mut self.reader),
            None => Value::read(&mut self.reader),
        }?;
        self.left = left;
        Some(item)
    }
}

/// The fields of a composite type by position. Those that are left out are null.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fields<'a>(pub(crate) [Value<'a>; FIELDS_MAX]);

impl<'a> Fields<'a> {
    pub(crate) fn optional<T>(
        &self,
        at: usize,
        name: &str,
        read: fn(Value<'a>) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        if self.0[at].is_null() { Ok(None) } else { self.required(at, name, read).map(Some) }
    }

    pub(crate) fn required<T>(
        &self,
        at: usize,
        name: &str,
        read: fn(Value<'a>) -> Option<T>,
    ) -> Result<T, Error> {
        read(self.0[at]).ok_or_else(|| {
            Condition::InvalidField.with(format!("field '{name}' is missing or has a wrong type"))
        })
    }

    /// Reads a boolean whose default is false.
    pub(crate) fn flag(&self, at: usize, name: &str) -> Result<bool, Error> {
        Ok(self.optional(at, name, Value::bool)? == Some(true))
    }
}
