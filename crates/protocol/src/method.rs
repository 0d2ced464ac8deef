//! Methods. All except those in `fast_path` are decoded by amq-protocol, after their fields have been
//! validated here.

use amq_protocol::protocol::{AMQPClass, parse_class};

use super::error::{AmqpError, MethodId};
use super::frame::{self, cannot_decode, frame_error};
use super::inbound::InboundError;
use super::method_writer::put_payload;
use super::reply_code::ReplyCode;
use super::table::{self, TableError};
use super::wire::{Reader, put_u16, put_u32};

pub(super) const CONNECTION_CLOSE: MethodId = (10, 50);
pub(super) const CHANNEL_CLOSE_OK: MethodId = (20, 41);
pub(super) const BASIC_QOS: MethodId = (60, 10);
pub const BASIC_PUBLISH: MethodId = (60, 40);
pub(super) const BASIC_DELIVER: MethodId = (60, 60);
pub(super) const BASIC_ACK: MethodId = (60, 80);
pub(super) const BASIC_REJECT: MethodId = (60, 90);
pub(super) const BASIC_NACK: MethodId = (60, 120);

/// Decodes the payload of a method frame.
///
/// # Errors
/// If the IDs are unknown, the fields do not match the method's definition exactly, a name is not UTF-8, a
/// table is nested deeper than [`table::DEPTH_MAX`], or `basic.qos` has a prefetch size, which the decoded
/// method does not contain.
pub fn decode(payload: &[u8]) -> Result<AMQPClass, InboundError> {
    let (id, arguments) =
        split(payload).ok_or_else(|| (frame_error(frame::METHOD, payload, "unknown_frame"), (0, 0)))?;
    let signature = signature(id).ok_or(InboundError::Silent("unknown class or method id"))?;
    check_fields(id, signature, arguments)?;
    if id == BASIC_QOS
        && let Some(size @ 1..) = Reader::new(arguments).u32()
    {
        let text = format!("prefetch_size!=0 ({size})");
        return Err(InboundError::Amqp(AmqpError::connection(ReplyCode::NotImplemented, text), id));
    }
    let (_, class) = parse_class(payload).map_err(|_| cannot_decode(id, arguments))?;
    Ok(class)
}

/// Appends a complete method frame.
pub fn put_method(out: &mut Vec<u8>, channel: u16, method: &AMQPClass) {
    out.push(frame::METHOD);
    put_u16(out, channel);
    put_u32(out, 0);
    let start = out.len();
    put_payload(out, method);
    let length = u32::try_from(out.len() - start).unwrap_or(u32::MAX);
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    out.push(frame::END);
}

/// Returns class ID and method ID.
#[must_use]
pub fn method_id(method: &AMQPClass) -> MethodId {
    (method.get_amqp_class_id(), method.get_amqp_method_id())
}

/// Splits a payload into the method's IDs and its arguments.
#[inline]
pub(super) fn split(payload: &[u8]) -> Option<(MethodId, &[u8])> {
    let (&[c0, c1, m0, m1], arguments) = payload.split_first_chunk::<4>()?;
    Some(((u16::from_be_bytes([c0, c1]), u16::from_be_bytes([m0, m1])), arguments))
}

/// 501 for a name that is not UTF-8. Like RabbitMQ, it does not name the method.
pub(super) fn malformed_utf8() -> (AmqpError, MethodId) {
    (AmqpError::connection(ReplyCode::FrameError, "Malformed UTF-8 in shortstr"), (0, 0))
}

/// Checks that `arguments` contain exactly these fields. This keeps unchecked tables away from amq-protocol's
/// recursive parser.
fn check_fields(id: MethodId, signature: &[u8], arguments: &[u8]) -> Result<(), (AmqpError, MethodId)> {
    let malformed = || cannot_decode(id, arguments);
    let mut reader = Reader::new(arguments);
    for field in signature {
        let value = match field {
            b's' => reader.short_str(),
            b'S' | b't' => reader.long_str(),
            b'H' => reader.take(2),
            b'L' => reader.take(4),
            b'Q' => reader.take(8),
            _ => reader.take(1),
        };
        let value = value.ok_or_else(malformed)?;
        match field {
            b's' if std::str::from_utf8(value).is_err() => return Err(malformed_utf8()),
            b't' => table::validate(value, table::DEPTH_MAX).map_err(|error| match error {
                TableError::Truncated => malformed(),
                _ => (AmqpError::connection(ReplyCode::SyntaxError, error.to_string()), id),
            })?,
            _ => {}
        }
    }
    if reader.is_empty() { Ok(()) } else { Err(malformed()) }
}

/// Returns the types of a method's fields: o octet, b up to eight bits, H short, L long, Q long long, s short
/// string, S long string, t table (AMQP 0-9-1, section 1 of the classes, with RabbitMQ's extensions).
fn signature(id: MethodId) -> Option<&'static [u8]> {
    Some(match id {
        (10, 10) => b"ootSS",
        (10, 11) => b"tsSs",
        (10, 20 | 21) => b"S",
        (10, 30 | 31) => b"HLH",
        (10, 40) => b"ssb",
        (10, 41 | 60) => b"s",
        (10, 50) => b"HsHH",
        (10, 51 | 61 | 71) => b"",
        (10, 70) => b"Ss",
        (20, 10) => b"s",
        (20, 11) => b"S",
        (20, 20 | 21) => b"b",
        (20, 40) => b"HsHH",
        (20, 41) => b"",
        (30, 10) => b"sb",
        (30, 11) => b"H",
        (40, 10) => b"Hssbt",
        (40, 20) => b"Hsb",
        (40, 30 | 40) | (50, 20) => b"Hsssbt",
        (40, 11 | 21 | 31 | 51) | (50, 21 | 51) => b"",
        (50, 10) => b"Hsbt",
        (50, 11) => b"sLL",
        (50, 30 | 40) => b"Hsb",
        (50, 31 | 41) => b"L",
        (50, 50) => b"Hssst",
        (60, 10) => b"LHb",
        (60, 20) => b"Hssbt",
        (60, 30) => b"sb",
        (60, 21 | 31 | 72) => b"s",
        (60, 40) => b"Hssb",
        (60, 50) => b"Hsss",
        (60, 60) => b"sQbss",
        (60, 70) => b"Hsb",
        (60, 71) => b"QbssL",
        (60, 80 | 90 | 120) => b"Qb",
        (60, 100 | 110) => b"b",
        (60, 11 | 111) => b"",
        (85, 10) => b"b",
        (85, 11) | (90, 10 | 11 | 20 | 21 | 30 | 31) => b"",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use amq_protocol::protocol::basic;

    use super::*;

    fn payload(method: &AMQPClass) -> Vec<u8> {
        let mut out = Vec::new();
        put_method(&mut out, 3, method);
        let head = frame::Head::parse(&out).unwrap();
        assert_eq!((head.kind, head.channel), (frame::METHOD, 3));
        let (payload, end) = frame::payload(&out, &head).unwrap();
        assert_eq!(end, frame::END);
        payload.to_vec()
    }

    fn refused(payload: &[u8]) -> (String, MethodId) {
        match decode(payload) {
            Err(InboundError::Amqp(error, id)) => (error.reply_text(), id),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn arguments_must_fit_exactly() {
        let text = "FRAME_ERROR - cannot decode <<0,0,200>>".to_owned();
        assert_eq!(refused(&[0, 50, 0, 10, 0, 0, 200]), (text, (50, 10)));
        let text = "FRAME_ERROR - cannot decode <<0>>".to_owned();
        assert_eq!(refused(&[0, 90, 0, 10, 0]), (text, (90, 10)));
    }

    #[test]
    fn ids_must_be_known() {
        let text = "FRAME_ERROR - type 1, all octets = <<0,50,0>>: unknown_frame".to_owned();
        assert_eq!(refused(&[0, 50, 0]), (text, (0, 0)));
        let unknown = Err(InboundError::Silent("unknown class or method id"));
        assert_eq!(decode(&[0, 50, 0, 99]), unknown);
        assert_eq!(decode(&[0, 77, 0, 10]), unknown);
    }

    #[test]
    fn names_must_be_utf8() {
        let text = "FRAME_ERROR - Malformed UTF-8 in shortstr".to_owned();
        assert_eq!(refused(&[0, 50, 0, 30, 0, 0, 1, 0xFF, 0]), (text, (0, 0)));
    }

    #[test]
    fn a_prefetch_size_is_refused() {
        let text = "NOT_IMPLEMENTED - prefetch_size!=0 (1)".to_owned();
        assert_eq!(refused(&[0, 60, 0, 10, 0, 0, 0, 1, 0, 5, 0]), (text, (60, 10)));
        let qos = basic::Qos { prefetch_count: 5, global: true };
        let qos = AMQPClass::Basic(basic::AMQPMethod::Qos(qos));
        assert_eq!(decode(&payload(&qos)), Ok(qos));
    }

    #[test]
    fn deeply_nested_tables_are_rejected() {
        let mut raw: Vec<u8> = Vec::new();
        for inner in (0..3000_u32).rev() {
            raw.extend_from_slice(b"\x01nF");
            put_u32(&mut raw, inner * 7);
        }
        let mut declare = vec![0, 50, 0, 10, 0, 0, 1, b'q', 0];
        crate::wire::put_long_str(&mut declare, &raw);
        assert_eq!(refused(&declare).0, "SYNTAX_ERROR - field table is nested too deep");
    }

    /// Returns a payload in which all arguments differ, each text ends with `last`, and `bits` are set.
    fn sample(id: MethodId, signature: &[u8], last: u8, bits: u8) -> Vec<u8> {
        let mut out = [id.0.to_be_bytes(), id.1.to_be_bytes()].concat();
        for (letter, field) in (b'a'..).zip(signature) {
            match field {
                b's' => out.extend([2, letter, last]),
                b'S' => out.extend([0, 0, 0, 2, letter, last]),
                b't' => out.extend([0, 0, 0, 4, 2, letter, last, b'V']),
                b'H' => out.extend([0, letter]),
                b'L' => out.extend([0, 0, 0, letter]),
                b'Q' => out.extend([0, 0, 0, 0, 0, 0, 0, letter]),
                b'b' => out.push(bits),
                _ => out.push(letter),
            }
        }
        out
    }

    #[test]
    fn every_method_survives_encoding_also_with_nul_in_its_strings() {
        let ids = (0..=90).flat_map(|class| (0..=120).map(move |method| (class, method)));
        for (id, signature) in ids.filter_map(|id| Some((id, signature(id)?))) {
            for (last, bit) in [b'x', 0].into_iter().flat_map(|last| (0..5).map(move |bit| (last, bit))) {
                let (_, method) = parse_class(&sample(id, signature, last, 1 << bit)[..]).unwrap();
                assert_eq!(method_id(&method), id);
                assert_eq!(decode(&payload(&method)), Ok(method));
            }
        }
    }
}
