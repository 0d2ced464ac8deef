//! Content headers, read in place (AMQP 0-9-1, section 2.3.5.2; basic's properties: section 1.8.1 of the
//! classes).
//!
//! Layout: class u16, weight u16, body size u64, flags u16, then each property whose flag is set.

use super::error::AmqpError;
use super::reply_code::ReplyCode;
use super::table::{self, TableError};
use super::wire::{Reader, put_long_str, put_short_str, put_u16, put_u64};

/// Length of class, weight, body size and flags, the shortest possible content header.
pub(super) const HEADER_MIN: usize = 14;
/// Offset of the body size, after class and weight.
pub(super) const SIZE_OFFSET: usize = 4;

pub(super) const BASIC_CLASS: u16 = 60;
const CONTENT_TYPE: u16 = 1 << 15;
const CONTENT_ENCODING: u16 = 1 << 14;
const HEADERS: u16 = 1 << 13;
const DELIVERY_MODE: u16 = 1 << 12;
const PRIORITY: u16 = 1 << 11;
const CORRELATION_ID: u16 = 1 << 10;
const REPLY_TO: u16 = 1 << 9;
const EXPIRATION: u16 = 1 << 8;
const MESSAGE_ID: u16 = 1 << 7;
const TIMESTAMP: u16 = 1 << 6;
const KIND: u16 = 1 << 5;
const USER_ID: u16 = 1 << 4;
const APP_ID: u16 = 1 << 3;
const CLUSTER_ID: u16 = 1 << 2;
/// AMQP leaves this flag unused, so no client may set it.
const ORIGINAL: u16 = 1 << 1;
/// Announces more flags, which basic does not have.
const UNKNOWN: u16 = 1;

/// Reason why a content header cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PropertiesError {
    /// A property extends beyond the end.
    #[error("properties are truncated")]
    Truncated,
    /// Bytes remain after the last property.
    #[error("properties have trailing bytes")]
    TrailingBytes,
    /// A flag without a property is set.
    #[error("properties have an unknown flag")]
    UnknownFlag,
    /// The headers table is malformed.
    #[error("headers: {0}")]
    Headers(TableError),
}

impl PropertiesError {
    /// Returns the hard error for such a publish. Its cause is `basic.publish`, 60/40.
    #[must_use]
    pub fn to_amqp_error(&self) -> AmqpError {
        AmqpError::connection(ReplyCode::FrameError, format!("cannot decode content header: {self}"))
    }
}

/// The properties of a message, borrowed from its content header. Each is `None` if its flag is not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Properties<'a> {
    /// MIME type.
    pub content_type: Option<&'a [u8]>,
    /// MIME encoding.
    pub content_encoding: Option<&'a [u8]>,
    /// The headers as a raw table.
    pub headers: Option<&'a [u8]>,
    /// 1 for transient, 2 for persistent messages.
    pub delivery_mode: Option<u8>,
    /// 0 to 9, or higher for queues that allow it.
    pub priority: Option<u8>,
    /// Identifies the request to which a reply belongs.
    pub correlation_id: Option<&'a [u8]>,
    /// The queue for replies.
    pub reply_to: Option<&'a [u8]>,
    /// Time to live in milliseconds, as decimal digits.
    pub expiration: Option<&'a [u8]>,
    /// Message ID chosen by the application.
    pub message_id: Option<&'a [u8]>,
    /// Seconds since 1970.
    pub timestamp: Option<u64>,
    /// Message type chosen by the application (`type` on the wire).
    pub kind: Option<&'a [u8]>,
    /// The publisher's user name, which must be the authenticated user.
    pub user_id: Option<&'a [u8]>,
    /// The publishing application.
    pub app_id: Option<&'a [u8]>,
    /// Deprecated.
    pub cluster_id: Option<&'a [u8]>,
    /// Not a property of AMQP: the parts of a message in another protocol that the others cannot express. Only
    /// [translators](super::translation) may set it, and only they get it; its first byte names the protocol. It is in the
    /// content header so that dead letters, jobs and backups preserve it without knowing it.
    pub original: Option<&'a [u8]>,
}

impl<'a> Properties<'a> {
    /// Returns the properties that are short strings, with their names in AMQP.
    #[must_use]
    pub fn short_strings(&self) -> [(&'static str, Option<&'a [u8]>); 10] {
        [
            ("content_type", self.content_type),
            ("content_encoding", self.content_encoding),
            ("correlation_id", self.correlation_id),
            ("reply_to", self.reply_to),
            ("expiration", self.expiration),
            ("message_id", self.message_id),
            ("type", self.kind),
            ("user_id", self.user_id),
            ("app_id", self.app_id),
            ("cluster_id", self.cluster_id),
        ]
    }

    /// Parses the payload of a content header and validates the headers table.
    ///
    /// # Errors
    /// Describes the malformed part.
    #[inline(always)]
    pub fn parse(header_payload: &'a [u8]) -> Result<Self, PropertiesError> {
        let mut reader = Reader::new(header_payload);
        reader.take(HEADER_MIN - 2).ok_or(PropertiesError::Truncated)?;
        let flags = reader.u16().ok_or(PropertiesError::Truncated)?;
        if flags & UNKNOWN != 0 {
            return Err(PropertiesError::UnknownFlag);
        }
        let mut properties = Self::default();
        properties.read(flags, &mut reader).ok_or(PropertiesError::Truncated)?;
        if !reader.is_empty() {
            return Err(PropertiesError::TrailingBytes);
        }
        if let Some(headers) = properties.headers {
            table::validate(headers, table::DEPTH_MAX).map_err(PropertiesError::Headers)?;
        }
        Ok(properties)
    }

    /// Reads the properties that are set, from the highest flag down, which is their order on the wire.
    #[inline]
    fn read(&mut self, mut flags: u16, reader: &mut Reader<'a>) -> Option<()> {
        while flags != 0 {
            let flag = (1 << 15) >> flags.leading_zeros();
            flags ^= flag;
            match flag {
                CONTENT_TYPE => self.content_type = Some(reader.short_str()?),
                CONTENT_ENCODING => self.content_encoding = Some(reader.short_str()?),
                HEADERS => self.headers = Some(reader.long_str()?),
                DELIVERY_MODE => self.delivery_mode = Some(reader.u8()?),
                PRIORITY => self.priority = Some(reader.u8()?),
                CORRELATION_ID => self.correlation_id = Some(reader.short_str()?),
                REPLY_TO => self.reply_to = Some(reader.short_str()?),
                EXPIRATION => self.expiration = Some(reader.short_str()?),
                MESSAGE_ID => self.message_id = Some(reader.short_str()?),
                TIMESTAMP => self.timestamp = Some(reader.u64()?),
                KIND => self.kind = Some(reader.short_str()?),
                USER_ID => self.user_id = Some(reader.short_str()?),
                APP_ID => self.app_id = Some(reader.short_str()?),
                CLUSTER_ID => self.cluster_id = Some(reader.short_str()?),
                _ => self.original = Some(reader.long_str()?),
            }
        }
        Some(())
    }

    fn flags(&self) -> u16 {
        let set = |flag: u16, is_set: bool| if is_set { flag } else { 0 };
        set(CONTENT_TYPE, self.content_type.is_some())
            | set(CONTENT_ENCODING, self.content_encoding.is_some())
            | set(HEADERS, self.headers.is_some())
            | set(DELIVERY_MODE, self.delivery_mode.is_some())
            | set(PRIORITY, self.priority.is_some())
            | set(CORRELATION_ID, self.correlation_id.is_some())
            | set(REPLY_TO, self.reply_to.is_some())
            | set(EXPIRATION, self.expiration.is_some())
            | set(MESSAGE_ID, self.message_id.is_some())
            | set(TIMESTAMP, self.timestamp.is_some())
            | set(KIND, self.kind.is_some())
            | set(USER_ID, self.user_id.is_some())
            | set(APP_ID, self.app_id.is_some())
            | set(CLUSTER_ID, self.cluster_id.is_some())
            | set(ORIGINAL, self.original.is_some())
    }
}

/// Changes to a content header. The default changes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Edit<'a> {
    /// Replaces the headers by this raw table; `None` keeps them.
    pub headers: Option<&'a [u8]>,
    /// Removes the expiration.
    pub drop_expiration: bool,
    /// Replaces `reply_to` by this value of at most 255 bytes; `None` keeps it.
    pub reply_to: Option<&'a [u8]>,
}

/// Returns a content header payload with the changes applied. Everything else stays identical, byte for byte.
///
/// # Errors
/// Describes the malformed part of the old header.
pub fn rewrite(header_payload: &[u8], edit: &Edit<'_>) -> Result<Vec<u8>, PropertiesError> {
    let mut properties = Properties::parse(header_payload)?;
    if edit.headers.is_some() {
        properties.headers = edit.headers;
    }
    if edit.drop_expiration {
        properties.expiration = None;
    }
    if edit.reply_to.is_some() {
        properties.reply_to = edit.reply_to;
    }
    let size = body_size(header_payload).ok_or(PropertiesError::Truncated)?;
    Ok(encode_header(size, &properties))
}

#[inline]
pub(super) fn has_original(header_payload: &[u8]) -> bool {
    header_payload.get(HEADER_MIN - 1).is_some_and(|flags| u16::from(*flags) & ORIGINAL != 0)
}

/// Returns a content header payload that clients of AMQP 0-9-1 can read.
pub(super) fn without_original(header_payload: &[u8]) -> Vec<u8> {
    let properties = Properties { original: None, ..Properties::parse(header_payload).unwrap_or_default() };
    encode_header(body_size(header_payload).unwrap_or(0), &properties)
}

/// Splits a valid content header payload into the bytes before the headers, the headers as a raw table, and the
/// bytes after them.
#[inline]
fn split_at_headers(header_payload: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let mut reader = Reader::new(header_payload);
    reader.take(HEADER_MIN - 2)?;
    let flags = reader.u16()?;
    for _ in 0..(flags & (CONTENT_TYPE | CONTENT_ENCODING)).count_ones() {
        reader.short_str()?;
    }
    let before = header_payload.get(..header_payload.len() - reader.rest().len())?;
    let headers = if flags & HEADERS == 0 { &[] } else { reader.long_str()? };
    Some((before, headers, reader.rest()))
}

/// Returns the headers of a stored message as a raw table. Faster than [`Properties::parse`], which validates them.
#[inline]
#[must_use]
pub fn headers(header_payload: &[u8]) -> &[u8] {
    split_at_headers(header_payload).map_or(&[], |(_, headers, _)| headers)
}

/// Writes a content header payload to `out` whose last header is this 64-bit integer. It replaces one of the same
/// name. Returns `None` if the payload is damaged.
pub fn with_integer_header(header_payload: &[u8], name: &[u8], value: u64, out: &mut Vec<u8>) -> Option<()> {
    rewrite_headers(header_payload, out, |headers, out| {
        table::put_without(out, headers, name);
        put_short_str(out, name);
        out.push(b'l');
        put_u64(out, value);
    })
}

/// Writes a content header payload to `out` with the headers that `put` appends; it gets the old ones. Returns `None`
/// if the payload is damaged.
fn rewrite_headers(
    header_payload: &[u8],
    out: &mut Vec<u8>,
    put: impl FnOnce(&[u8], &mut Vec<u8>),
) -> Option<()> {
    let (before, headers, after) = split_at_headers(header_payload)?;
    out.clear();
    out.extend_from_slice(before);
    *out.get_mut(HEADER_MIN - 2)? |= HEADERS.to_be_bytes()[0];
    out.extend_from_slice(&[0; 4]);
    let start = out.len();
    put(headers, out);
    let length = u32::try_from(out.len() - start).ok()?;
    out.get_mut(before.len()..start)?.copy_from_slice(&length.to_be_bytes());
    out.extend_from_slice(after);
    Some(())
}

/// Returns a content header payload without the headers that `is_dropped` selects by name, and with the raw table
/// `added` after the others. Returns `None` if the payload is damaged.
pub fn replace_headers(
    header_payload: &[u8],
    is_dropped: impl Fn(&[u8]) -> bool,
    added: &[u8],
) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(header_payload.len() + added.len());
    rewrite_headers(header_payload, &mut out, |headers, out| {
        let kept = table::fields(headers).flatten().filter(|field| !is_dropped(field.name));
        kept.for_each(|field| table::put_raw(out, &field));
        out.extend_from_slice(added);
    })?;
    Some(out)
}

/// Returns the body size in a content header payload, in bytes; `None` if it is truncated.
#[must_use]
pub fn body_size(header_payload: &[u8]) -> Option<u64> {
    Reader::new(header_payload.get(4..)?).u64()
}

/// Encodes a content header payload.
#[must_use]
pub fn encode_header(body_size: u64, properties: &Properties<'_>) -> Vec<u8> {
    let mut out =
        Vec::with_capacity(HEADER_MIN + properties.headers.map_or(64, |headers| headers.len() + 64));
    put_u16(&mut out, BASIC_CLASS);
    put_u16(&mut out, 0);
    put_u64(&mut out, body_size);
    put_u16(&mut out, properties.flags());
    put_short(&mut out, properties.content_type);
    put_short(&mut out, properties.content_encoding);
    if let Some(headers) = properties.headers {
        put_long_str(&mut out, headers);
    }
    out.extend(properties.delivery_mode);
    out.extend(properties.priority);
    put_short(&mut out, properties.correlation_id);
    put_short(&mut out, properties.reply_to);
    put_short(&mut out, properties.expiration);
    put_short(&mut out, properties.message_id);
    if let Some(timestamp) = properties.timestamp {
        put_u64(&mut out, timestamp);
    }
    put_short(&mut out, properties.kind);
    put_short(&mut out, properties.user_id);
    put_short(&mut out, properties.app_id);
    put_short(&mut out, properties.cluster_id);
    if let Some(original) = properties.original {
        put_long_str(&mut out, original);
    }
    out
}

fn put_short(out: &mut Vec<u8>, value: Option<&[u8]>) {
    if let Some(value) = value {
        put_short_str(out, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn everything() -> Properties<'static> {
        Properties {
            original: Some(b"original"),
            content_type: Some(b"text/plain"),
            content_encoding: Some(b"gzip"),
            headers: Some(b"\x01at\x01"),
            delivery_mode: Some(2),
            priority: Some(9),
            correlation_id: Some(b"c"),
            reply_to: Some(b"r"),
            expiration: Some(b"1000"),
            message_id: Some(b"m"),
            timestamp: Some(u64::MAX),
            kind: Some(b"t"),
            user_id: Some(b"guest"),
            app_id: Some(b""),
            cluster_id: Some(b"x"),
        }
    }

    #[test]
    fn properties_survive_encoding() {
        for properties in [everything(), Properties::default()] {
            let header = encode_header(7, &properties);
            assert_eq!(Properties::parse(&header), Ok(properties));
            assert_eq!(body_size(&header), Some(7));
            assert_eq!(rewrite(&header, &Edit::default()), Ok(header));
        }
    }

    #[test]
    fn an_edit_changes_nothing_else() {
        let header = encode_header(7, &everything());
        let edit = Edit { headers: Some(b"\x01bV"), drop_expiration: true, reply_to: Some(b"new") };
        let edited = rewrite(&header, &edit).unwrap();
        let expected =
            Properties { headers: Some(b"\x01bV"), expiration: None, reply_to: Some(b"new"), ..everything() };
        assert_eq!(Properties::parse(&edited), Ok(expected));
        assert_eq!(body_size(&edited), Some(7));
    }

    #[test]
    fn malformed_headers_are_rejected() {
        let header = encode_header(7, &everything());
        for cut in 0..header.len() {
            assert!(Properties::parse(&header[..cut]).is_err(), "{cut}");
        }
        assert_eq!(Properties::parse(&[&header[..], b"x"].concat()), Err(PropertiesError::TrailingBytes));
        let mut unknown = encode_header(0, &Properties::default());
        unknown[13] = 1;
        assert_eq!(Properties::parse(&unknown), Err(PropertiesError::UnknownFlag));
        let bad = encode_header(0, &Properties { headers: Some(b"\x01az"), ..Properties::default() });
        assert_eq!(Properties::parse(&bad), Err(PropertiesError::Headers(TableError::UnknownKind(b'z'))));
    }
}
