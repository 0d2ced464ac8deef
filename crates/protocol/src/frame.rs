//! Frames: type, channel, size, payload and end octet (AMQP 0-9-1, section 2.3.5), and errors for malformed
//! ones.

use super::error::{AmqpError, MethodId};
use super::reply_code::ReplyCode;

// The types of frames.
pub const METHOD: u8 = 1;
pub const HEADER: u8 = 2;
pub const BODY: u8 = 3;
pub const HEARTBEAT: u8 = 8;
/// Not a part of AMQP: a request of a [translator](super::translation), or its response.
pub const TRANSLATION: u8 = 0x80;
/// The octet after every payload.
pub const END: u8 = 0xCE;

/// Length of type, channel and size before a payload, in bytes.
pub const HEAD_LENGTH: usize = 7;
/// Length of a frame without its payload, in bytes.
pub const OVERHEAD: usize = HEAD_LENGTH + 1;

/// Type, channel and payload size of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The type, which may be unknown.
    pub kind: u8,
    pub channel: u16,
    /// The payload's length in bytes.
    pub size: u32,
}

impl Head {
    /// Parses the head of a frame. Returns `None` if `bytes` are too short.
    #[inline]
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let &[kind, c0, c1, s0, s1, s2, s3] = bytes.first_chunk::<HEAD_LENGTH>()?;
        Some(Self { kind, channel: u16::from_be_bytes([c0, c1]), size: u32::from_be_bytes([s0, s1, s2, s3]) })
    }

    /// Returns the length of the payload in bytes.
    #[inline]
    #[must_use]
    pub fn length(&self) -> usize {
        self.size as usize
    }
}

/// Returns payload and end octet of the frame at the beginning of `bytes`; `None` if it is incomplete.
#[inline]
#[must_use]
pub fn payload<'a>(bytes: &'a [u8], head: &Head) -> Option<(&'a [u8], u8)> {
    let (payload, rest) = bytes.get(HEAD_LENGTH..)?.split_at_checked(head.length())?;
    Some((payload, *rest.first()?))
}

/// 501: the frame is malformed.
pub(super) fn frame_error(kind: u8, payload: &[u8], reason: &str) -> AmqpError {
    AmqpError::connection(ReplyCode::FrameError, format!("type {kind}, {}: {reason}", snippet(payload)))
}

/// 505: the frame is well formed but not allowed now.
pub(super) fn unexpected_frame(kind: u8, payload: &[u8]) -> AmqpError {
    AmqpError::connection(ReplyCode::UnexpectedFrame, format!("type {kind}, {}", snippet(payload)))
}

/// 501 with the ID of the method: its arguments do not match its definition.
pub(super) fn cannot_decode(cause: MethodId, arguments: &[u8]) -> (AmqpError, MethodId) {
    // 128 octets printed as numbers always exceed the 255 octets of a reply text.
    let shown = arguments.get(..128).unwrap_or(arguments);
    (AmqpError::connection(ReplyCode::FrameError, format!("cannot decode {}", numbers(shown))), cause)
}

fn snippet(payload: &[u8]) -> String {
    match payload.get(..16) {
        Some(first) if payload.len() > 16 => format!("first 16 octets = {}", erlang_binary(first)),
        _ => format!("all octets = {}", erlang_binary(payload)),
    }
}

/// Formats octets as Erlang does, because RabbitMQ's error texts contain them.
fn erlang_binary(octets: &[u8]) -> String {
    let is_text = |octet: &u8| matches!(octet, b' '..=b'~') && !matches!(octet, b'"' | b'\\');
    if octets.is_empty() || !octets.iter().all(is_text) {
        return numbers(octets);
    }
    format!("<<\"{}\">>", String::from_utf8_lossy(octets))
}

/// Formats octets as an Erlang binary of numbers, such as `<<1,2>>`.
pub fn numbers(octets: &[u8]) -> String {
    format!("<<{}>>", comma_separated(octets.iter().map(u8::to_string)))
}

/// Joins terms as Erlang does in a list, for the error texts of RabbitMQ.
pub fn comma_separated(terms: impl Iterator<Item = String>) -> String {
    terms.reduce(|list, term| list + "," + &term).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_head_is_parsed_from_seven_octets() {
        let bytes = [1, 0, 7, 0, 0, 0, 2, b'a', b'b', END];
        let head = Head::parse(&bytes).unwrap();
        assert_eq!(head, Head { kind: METHOD, channel: 7, size: 2 });
        assert_eq!(payload(&bytes, &head), Some((&b"ab"[..], END)));
        assert_eq!(payload(&bytes[..9], &head), None);
        assert_eq!(Head::parse(&bytes[..6]), None);
    }

    #[test]
    fn texts_print_octets_as_erlang_does() {
        assert_eq!(snippet(&[]), "all octets = <<>>");
        assert_eq!(snippet(&[0, 50]), "all octets = <<0,50>>");
        assert_eq!(snippet(b"xyz"), "all octets = <<\"xyz\">>");
        assert_eq!(snippet(&[120; 20]), "first 16 octets = <<\"xxxxxxxxxxxxxxxx\">>");
        assert_eq!(cannot_decode((50, 10), &[0, 0, 200]).0.text, "cannot decode <<0,0,200>>");
    }
}
