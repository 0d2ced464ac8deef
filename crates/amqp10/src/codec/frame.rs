//! Frames: size, offset of the body, type and channel, and then a performative with its payload (section 2.3).

use warren_protocol::wire::Reader;

use super::encode::to_u32;
use super::{Fields, Item, Kind, Value};
use crate::error::{Condition, Error};

const HEAD_BYTES: usize = 8;
/// Every peer accepts frames of this size.
pub(crate) const BYTES_MIN: usize = 512;
/// A frame without a body, which is only a sign of life.
pub(crate) const EMPTY: [u8; HEAD_BYTES] = [0, 0, 0, 8, 2, 0, 0, 0];

pub(crate) struct Frame<'a> {
    /// The number of its session.
    pub(crate) number: u16,
    pub(crate) kind: Kind,
    pub(crate) fields: Fields<'a>,
    pub(crate) payload: &'a [u8],
}

/// Returns the bytes of the first frame, or `None` if it is incomplete.
pub(crate) fn split(bytes: &[u8], bytes_max: usize) -> Result<Option<&[u8]>, Error> {
    let Some(size) = Reader::new(bytes).u32().map(|size| size as usize) else { return Ok(None) };
    if size > bytes_max {
        return Err(Condition::Framing
            .with(format!("frame size ({size} bytes) > maximum frame size ({bytes_max} bytes)")));
    }
    Ok(bytes.get(..size))
}

/// Returns `None` for an empty frame.
pub(crate) fn parse(bytes: &[u8]) -> Result<Option<Frame<'_>>, Error> {
    let malformed = || Condition::Framing.with("a frame has an invalid size, data offset or type");
    let &[_, _, _, _, offset @ 2..=255, frame_type, high, low, ..] = bytes else { return Err(malformed()) };
    let mut body = Reader::new(bytes.get(4 * usize::from(offset)..).ok_or_else(malformed)?);
    if body.is_empty() {
        return Ok(None);
    }
    let Some((kind, fields)) = Value::read(&mut body).filter(|it| it.is_valid()).and_then(Value::composite)
    else {
        return Err(Condition::Decode
            .with("a performative is unknown, malformed, or nested more than 32 levels deep"));
    };
    if frame_type != type_of(kind) {
        return Err(malformed());
    }
    Ok(Some(Frame { number: u16::from_be_bytes([high, low]), kind, fields, payload: body.rest() }))
}

fn type_of(kind: Kind) -> u8 {
    u8::from(kind >= Kind::SaslMechanisms)
}

pub(crate) fn put(out: &mut Vec<u8>, number: u16, kind: Kind, fields: &[Item<'_>]) {
    put_with_payload(out, number, kind, fields, &[]);
}

pub(crate) fn put_with_payload(
    out: &mut Vec<u8>,
    number: u16,
    kind: Kind,
    fields: &[Item<'_>],
    payload: &[u8],
) {
    let (start, [high, low]) = (out.len(), number.to_be_bytes());
    out.extend_from_slice(&[0, 0, 0, 0, 2, type_of(kind), high, low]);
    Item::Composite(kind, fields).put(out);
    out.extend_from_slice(payload);
    let size = to_u32(out.len() - start);
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}
