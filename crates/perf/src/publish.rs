//! Encodes basic.publish: single messages, or a block that is encoded once and then reused with new stamps.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Write;

use crate::method::BASIC_PUBLISH;
use crate::wire::{
    BODY, Decoder, Encoder, FLAG_DELIVERY_MODE, FLAG_EXPIRATION, FLAG_HEADERS, FLAG_MESSAGE_ID,
    FRAME_OVERHEAD, HEADER, Value,
};

/// Bytes of a body that contain the stamp: stream and sequence number (32 bits each), time (64 bits).
pub(crate) const STAMP: usize = 16;

/// Hexadecimal digits of a message ID, which is also the ID of its trace.
const ID_DIGITS: usize = 32;
/// A `traceparent` header has the ID of the trace between these parts (W3C Trace Context).
const TRACE_START: &str = "00-";
const TRACE_END: &str = "-00f067aa0ba902b7-01";

const BLOCK_BYTES: usize = 64 * 1024;

/// Exchange and routing key of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) exchange: String,
    pub(crate) key: String,
}

/// Properties that all messages of a producer share.
#[derive(Clone)]
pub(crate) struct MessageFormat {
    /// Size of a body, at least [`STAMP`].
    pub(crate) size: usize,
    pub(crate) persistent: bool,
    pub(crate) frame_max: usize,
    /// Each message has its own ID and trace header, and a body that cannot be compressed.
    pub(crate) is_distinct: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) stream: u32,
    pub(crate) sequence: u32,
    /// When the message was due, on the clock of this process.
    pub(crate) time_ns: u64,
}

impl Stamp {
    /// Reads the stamp at the start of a body.
    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        let mut from = Decoder(body.get(..STAMP)?);
        Some(Self { stream: from.u32()?, sequence: from.u32()?, time_ns: from.u64()? })
    }

    pub(crate) fn to_bytes(self) -> [u8; STAMP] {
        let bits = u128::from(self.stream) << 96 | u128::from(self.sequence) << 64 | u128::from(self.time_ns);
        bits.to_be_bytes()
    }
}

/// Encodes a publish on channel 1 and returns the position of its stamp.
pub(crate) fn encode(
    to: &mut Encoder,
    route: &Route,
    format: &MessageFormat,
    expiration: Option<&str>,
) -> usize {
    to.method(1, BASIC_PUBLISH, |to| to.u16(0).short(&route.exchange).short(&route.key).u8(0));
    to.frame(HEADER, 1, |to| {
        let mode = if format.persistent { FLAG_DELIVERY_MODE } else { 0 };
        let flags = mode | if expiration.is_some() { FLAG_EXPIRATION } else { 0 };
        let flags = flags | if format.is_distinct { FLAG_HEADERS | FLAG_MESSAGE_ID } else { 0 };
        to.u32(60 << 16).u64(format.size as u64).u16(flags);
        let id = if format.is_distinct { "0".repeat(ID_DIGITS) } else { String::new() };
        if format.is_distinct {
            to.table(&[("traceparent".to_owned(), Value::Text(format!("{TRACE_START}{id}{TRACE_END}")))]);
        }
        if format.persistent {
            to.u8(2);
        }
        if let Some(expiration) = expiration {
            to.short(expiration);
        }
        if format.is_distinct { to.short(&id) } else { to }
    });
    let stamp = to.bytes.len() + FRAME_OVERHEAD - 1;
    let mut rest = format.size;
    while rest > 0 {
        let part = rest.min(format.frame_max - FRAME_OVERHEAD);
        to.frame(BODY, 1, |to| {
            let (start, end) = (to.bytes.len(), to.bytes.len() + part);
            if format.is_distinct {
                to.bytes.extend((start..end).map(noise));
            } else {
                to.bytes.resize(end, b'w');
            }
            to
        });
        rest -= part;
    }
    stamp
}

/// Returns a byte that looks unrelated to those for neighbouring positions.
fn noise(position: usize) -> u8 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(position).to_le_bytes()[0]
}

/// Encoded publishes for the routes of a producer in turn. Each route is a stream with its own sequence
/// numbers.
pub(crate) struct Block {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
    cursor: usize,
    /// The stream of the first route; the others have the following numbers.
    first_stream: u32,
    /// Next sequence number per route.
    next: Vec<u32>,
    /// How many bytes before its stamp a message has the copies of its ID.
    id_distances: Vec<usize>,
}

struct Slot {
    stamp: usize,
    end: usize,
}

impl Block {
    /// `routes` must not be empty.
    pub(crate) fn new(routes: &[Route], format: &MessageFormat, first_stream: u32) -> Self {
        let mut to = Encoder::default();
        let mut slots = Vec::new();
        while slots.is_empty() || to.bytes.len() < BLOCK_BYTES {
            for route in routes {
                let stamp = encode(&mut to, route, format, None);
                slots.push(Slot { stamp, end: to.bytes.len() });
            }
        }
        // The message ID ends the content header. The trace header, the delivery mode and a length precede it.
        let message_id = ID_DIGITS + FRAME_OVERHEAD;
        let trace_id = message_id + 1 + usize::from(format.persistent) + TRACE_END.len() + ID_DIGITS;
        let id_distances = if format.is_distinct { vec![message_id, trace_id] } else { Vec::new() };
        Self { bytes: to.bytes, slots, cursor: 0, first_stream, next: vec![0; routes.len()], id_distances }
    }

    /// Returns the next messages and their number, at most `limit` and about 64 KiB. `time_ns` returns the
    /// time of each message by its position.
    pub(crate) fn take(&mut self, limit: u64, time_ns: impl Fn(u64) -> u64) -> (&[u8], u64) {
        let start = self.cursor;
        let from = if start == 0 { 0 } else { self.slots[start - 1].end };
        let mut count = 0;
        for (slot, at) in self.slots[start..].iter().zip(start..) {
            if count > 0 && (count == limit || slot.end - from > BLOCK_BYTES + 1024) {
                break;
            }
            let route = at % self.next.len();
            let stream = self.first_stream + u32::try_from(route).unwrap_or(0);
            let stamp = Stamp { stream, sequence: self.next[route], time_ns: time_ns(count) };
            self.bytes[slot.stamp..slot.stamp + STAMP].copy_from_slice(&stamp.to_bytes());
            for at in self.id_distances.iter().map(|distance| slot.stamp - distance) {
                let _ = write!(
                    &mut self.bytes[at..at + ID_DIGITS],
                    "{:032x}",
                    u128::from_be_bytes(stamp.to_bytes())
                );
            }
            self.next[route] += 1;
            count += 1;
        }
        let end = start + usize::try_from(count).unwrap_or(0);
        self.cursor = end % self.slots.len();
        (&self.bytes[from..self.slots[end - 1].end], count)
    }

    /// Returns the number of messages per route.
    pub(crate) fn sent(self) -> Vec<u32> {
        self.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::parse_frame;

    fn routes(count: usize) -> Vec<Route> {
        (0..count).map(|n| Route { exchange: "x".to_owned(), key: format!("key{n}") }).collect()
    }

    /// Returns the stamps of all messages.
    fn stamps(mut bytes: &[u8]) -> Vec<Stamp> {
        let mut stamps = Vec::new();
        while let Some((frame, length)) = parse_frame(bytes).unwrap() {
            if frame.kind == BODY {
                stamps.push(Stamp::read(frame.payload).unwrap());
            }
            bytes = &bytes[length..];
        }
        assert!(bytes.is_empty());
        stamps
    }

    #[test]
    fn streams_alternate_and_are_numbered_without_gaps() {
        let format = MessageFormat { size: 20, persistent: true, frame_max: 4096, is_distinct: false };
        let mut block = Block::new(&routes(3), &format, 10);
        let (mut all, mut limit) = (Vec::new(), 1);
        while all.len() < 5000 {
            let (bytes, count) = block.take(limit, |index| index);
            let part = stamps(bytes);
            assert_eq!(part.len() as u64, count);
            all.extend(part);
            limit = limit % 400 + 7;
        }
        for (at, stamp) in (0_u32..).zip(&all) {
            assert_eq!((stamp.stream, stamp.sequence), (10 + at % 3, at / 3));
        }
        assert_eq!(block.sent().iter().sum::<u32>() as usize, all.len());
    }

    #[test]
    fn a_distinct_message_has_its_stamp_as_message_id_and_trace() {
        for persistent in [false, true] {
            let format = MessageFormat { size: 20, persistent, frame_max: 4096, is_distinct: true };
            let mut block = Block::new(&routes(1), &format, 10);
            for sequence in 0..1000 {
                let text = String::from_utf8_lossy(block.take(1, |_| 255).0).into_owned();
                let id = format!("0000000a{sequence:08x}00000000000000ff");
                assert!(
                    text.contains(&format!("00-{id}{TRACE_END}")) && text.contains(&format!(" {id}")),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn long_bodies_are_split_into_frames() {
        let format = MessageFormat { size: 10_000, persistent: false, frame_max: 4096, is_distinct: false };
        let mut block = Block::new(&routes(1), &format, 0);
        let (bytes, count) = block.take(1, |_| 9);
        let (mut rest, mut bodies) = (bytes, Vec::new());
        while let Some((frame, length)) = parse_frame(rest).unwrap() {
            bodies.extend((frame.kind == BODY).then_some(frame.payload.len()));
            rest = &rest[length..];
        }
        assert_eq!((count, bodies), (1, vec![4088, 4088, 1824]));
    }

    #[test]
    fn a_stamp_is_decoded_unchanged() {
        let stamp = Stamp { stream: 7, sequence: u32::MAX, time_ns: 1 << 60 };
        assert_eq!(Stamp::read(&stamp.to_bytes()), Some(stamp));
        assert_eq!(Stamp::read(&[0; 15]), None);
    }
}
