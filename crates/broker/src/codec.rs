//! Encoding of values for the disk and for other nodes: a version byte, then the fields as `postcard` derives them.
//!
//! The encoded bytes do not describe themselves, so the order of fields and variants is part of a format. A changed
//! type needs a new version. Messages have their own format, see [`super::batch`].

use std::convert::Infallible;

use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reason why bytes cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The value has a version that this program does not support.
    #[error("data has version {found}, expected {expected}")]
    Version { found: u8, expected: u8 },
    /// The bytes are truncated or damaged.
    #[error("data is truncated or damaged")]
    Malformed,
    /// Bytes remain after the value.
    #[error("data has trailing bytes")]
    TrailingBytes,
}

/// Encodes a value.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(version: u8, value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    append(&mut out, version, value);
    out
}

/// Appends an encoded value. Values may follow each other without a separator.
pub fn append<T: Serialize + ?Sized>(out: &mut Vec<u8>, version: u8, value: &T) {
    out.push(version);
    put(out, value);
}

/// Appends a value without a version, as part of a format that has one.
pub fn put<T: Serialize + ?Sized>(out: &mut Vec<u8>, value: &T) {
    // Fails only for types that do not know their length, which no derived type does.
    postcard::serialize_with_flavor(value, Output(out)).expect("derived types can be encoded");
}

/// Appends to a buffer. `postcard::to_extend` takes twice as long.
struct Output<'a>(&'a mut Vec<u8>);

impl Flavor for Output<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Decodes a value.
///
/// # Errors
/// If `bytes` are not exactly the output of [`encode`] for this type and version.
pub fn decode<T: DeserializeOwned>(version: u8, mut bytes: &[u8]) -> Result<T, DecodeError> {
    let value = decode_first(version, &mut bytes)?;
    if bytes.is_empty() { Ok(value) } else { Err(DecodeError::TrailingBytes) }
}

/// Decodes the first value in `bytes` and removes it.
///
/// # Errors
/// If `bytes` do not begin with the output of [`encode`] for this type and version.
pub fn decode_first<T: DeserializeOwned>(expected: u8, bytes: &mut &[u8]) -> Result<T, DecodeError> {
    let (version, rest) = bytes.split_first().ok_or(DecodeError::Malformed)?;
    if *version != expected {
        return Err(DecodeError::Version { found: *version, expected });
    }
    *bytes = rest;
    take(bytes)
}

/// Decodes the first value in `bytes`, which has no version, and removes it.
///
/// # Errors
/// If `bytes` do not begin with the output of [`put`] for this type.
pub fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| DecodeError::Malformed)?;
    *bytes = rest;
    Ok(value)
}

/// Encodes argument tables in the format of AMQP, whose decoder limits their nesting. For `#[serde(with)]`.
pub mod field_table {
    use amq_protocol::types::FieldTable;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    use warren_protocol::table;

    /// Encodes a table.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(table: &FieldTable, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&table::from_field_table(table))
    }

    /// Decodes a table.
    ///
    /// # Errors
    /// If the table is malformed or nested too deep.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<FieldTable, D::Error> {
        table::to_field_table(<&[u8]>::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Encodes bytes at once. The derived code would visit each of them. For `#[serde(with)]`.
pub(crate) mod bytes {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        bytes: &impl AsRef<[u8]>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes.as_ref())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<Vec<u8>>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        Ok(<&[u8]>::deserialize(deserializer)?.to_vec().into())
    }
}

/// Encodes a shared text like any other. For `#[serde(with)]`.
pub(crate) mod shared_text {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<str>, D::Error> {
        String::deserialize(deserializer).map(Arc::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_back_and_damaged_ones_rejected() {
        let value = (7u16, "text".to_owned(), vec![(1u64, Some(true)), (u64::MAX, None)]);
        let bytes = encode(3, &value);
        assert_eq!(decode(3, &bytes), Ok(value));
        for cut in 0..bytes.len() {
            assert_eq!(
                decode::<(u16, String, Vec<(u64, Option<bool>)>)>(3, &bytes[..cut]),
                Err(DecodeError::Malformed)
            );
        }
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(
            decode::<(u16, String, Vec<(u64, Option<bool>)>)>(3, &longer),
            Err(DecodeError::TrailingBytes)
        );
        assert_eq!(decode::<u16>(4, &bytes), Err(DecodeError::Version { found: 3, expected: 4 }));
    }

    #[test]
    fn a_claimed_length_beyond_the_end_is_rejected() {
        let claimed = encode(1, &u64::MAX);
        assert_eq!(decode::<Vec<u64>>(1, &claimed), Err(DecodeError::Malformed));
        assert_eq!(decode::<String>(1, &claimed), Err(DecodeError::Malformed));
        assert_eq!(
            decode::<std::collections::BTreeMap<u64, String>>(1, &claimed),
            Err(DecodeError::Malformed)
        );
    }
}
