//! Decodes the bytes that a server sends to a client with a single channel. Shovels are such clients.

use amq_protocol::protocol::{AMQPClass, channel, connection};
use bytes::{Buf, Bytes, BytesMut};

use super::frame::{self, Head};
use super::method::{self, BASIC_DELIVER};
use super::outbound::Outbound;
use super::properties::body_size;
use super::wire::Reader;

/// The largest method in bytes. Content may have larger frames, even above the negotiated size: a header is never split, and
/// brokers add `x-death` to one that has just fitted.
pub const FRAME_MAX: u32 = 131_072;

const CONNECTION_CLOSE: (u16, u16) = (10, 50);
const CONNECTION_CLOSE_OK: (u16, u16) = (10, 51);
const CHANNEL_CLOSE: (u16, u16) = (20, 40);
const CHANNEL_CLOSE_OK: (u16, u16) = (20, 41);
const PUBLISH: (u16, u16) = (60, 40);
const RETURN: (u16, u16) = (60, 50);

const MALFORMED: &str = "the peer sent an invalid frame; check the port, and whether it needs TLS";
const TOO_LARGE: &str =
    "the header of a message is too large: raise limits.message_bytes_max, or remove that message";

/// A complete method or message.
#[derive(Debug)]
pub enum ServerInput {
    Method(AMQPClass),
    Delivery(ReceivedMessage),
    /// The delivery with this tag has a body above the limit, which is skipped.
    TooLarge(u64),
    /// `basic.return`, of which only the content is set.
    Returned(ReceivedMessage),
}

/// `basic.deliver` with its content.
#[derive(Debug, Default)]
pub struct ReceivedMessage {
    pub tag: u64,
    pub redelivered: bool,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    /// Payload of the content header.
    pub header: Bytes,
    pub body: Bytes,
}

/// Assembles frames to inputs.
#[derive(Debug, Default)]
pub struct ServerFrames {
    /// The largest body or header that is kept in memory. A client that expects no messages leaves it at 0.
    pub content_bytes_max: usize,
    incomplete: Option<ReceivedMessage>,
    is_return: bool,
    /// Collects a body that has several frames.
    body: BytesMut,
    /// The rest of a body that is too large.
    skipped_bytes: u64,
}

impl ServerFrames {
    /// Returns the memory for a message that is not complete.
    #[must_use]
    pub fn incomplete_bytes(&self) -> usize {
        self.body.len() + self.incomplete.as_ref().map_or(0, |message| message.header.len())
    }

    /// Removes frames from `received` until an input is complete. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// If a frame is malformed or out of place.
    pub fn next(&mut self, received: &mut BytesMut) -> Result<Option<ServerInput>, &'static str> {
        while let Some((kind, payload)) = take_frame(received, self.content_bytes_max)? {
            match (kind, &mut self.incomplete) {
                (frame::HEARTBEAT, _) => {}
                (frame::BODY, None) => {
                    self.skipped_bytes =
                        self.skipped_bytes.checked_sub(payload.len() as u64).ok_or(MALFORMED)?;
                }
                (frame::METHOD, _) if matches!(method::split(&payload), Some((RETURN, _))) => {
                    (self.incomplete, self.is_return) = (Some(ReceivedMessage::default()), true);
                }
                (frame::METHOD, _) => {
                    let Some((BASIC_DELIVER, fields)) = method::split(&payload) else {
                        return Ok(Some(ServerInput::Method(method::decode(&payload).or(Err(MALFORMED))?)));
                    };
                    self.incomplete = Some(parse_deliver(&payload, fields).ok_or(MALFORMED)?);
                }
                (frame::HEADER, Some(message)) if message.header.is_empty() => {
                    let size = body_size(&payload).ok_or(MALFORMED)?;
                    if size > self.content_bytes_max as u64 {
                        let tag = message.tag;
                        (self.incomplete, self.skipped_bytes) = (None, size);
                        return if self.is_return {
                            Err(MALFORMED)
                        } else {
                            Ok(Some(ServerInput::TooLarge(tag)))
                        };
                    }
                    message.header = payload;
                    self.body.clear();
                }
                (frame::BODY, Some(message)) => {
                    let size = body_size(&message.header).ok_or(MALFORMED)?;
                    let missing =
                        size.checked_sub((self.body.len() + payload.len()) as u64).ok_or(MALFORMED)?;
                    if payload.len() as u64 == size {
                        message.body = payload;
                    } else {
                        self.body.extend_from_slice(&payload);
                        if missing == 0 {
                            message.body = std::mem::take(&mut self.body).freeze();
                        }
                    }
                }
                _ => return Err(MALFORMED),
            }
            let is_complete = |it: &mut ReceivedMessage| body_size(&it.header) == Some(it.body.len() as u64);
            if let Some(message) = self.incomplete.take_if(is_complete) {
                let is_return = std::mem::take(&mut self.is_return);
                return Ok(Some(if is_return {
                    ServerInput::Returned(message)
                } else {
                    ServerInput::Delivery(message)
                }));
            }
        }
        Ok(None)
    }
}

/// Removes the first frame if it is complete. Returns its type and payload.
///
/// The payload is a copy. As a slice, a message of a few bytes could keep a whole read buffer in memory, and no budget would know.
fn take_frame(
    received: &mut BytesMut,
    content_bytes_max: usize,
) -> Result<Option<(u8, Bytes)>, &'static str> {
    let Some(head) = Head::parse(received) else { return Ok(None) };
    let is_large = head.size > FRAME_MAX;
    match frame::payload(received, &head) {
        _ if is_large && !matches!(head.kind, frame::HEADER | frame::BODY) => Err(MALFORMED),
        _ if is_large && head.length() > content_bytes_max => Err(TOO_LARGE),
        None => Ok(None),
        Some((payload, frame::END)) => {
            let payload = Bytes::copy_from_slice(payload);
            received.advance(frame::OVERHEAD + head.length());
            if is_large {
                *received = BytesMut::from(&received[..]);
            }
            Ok(Some((head.kind, payload)))
        }
        Some(_) => Err(MALFORMED),
    }
}

/// A frame, or the beginning of a large one, that is passed on without decoding it.
#[derive(Debug)]
pub struct RawFrame {
    head: Head,
    bytes: BytesMut,
}

impl RawFrame {
    /// Removes the first frame if it is complete, or else its beginning if that has at least `piece_bytes`.
    pub fn take(received: &mut BytesMut, piece_bytes: usize) -> Option<Self> {
        let head = Head::parse(received)?;
        let length = frame::OVERHEAD + head.length();
        (received.len() >= length.min(piece_bytes))
            .then(|| Self { bytes: received.split_to(length.min(received.len())), head })
    }

    /// Returns the length of the rest of the frame.
    #[must_use]
    pub fn missing_bytes(&self) -> usize {
        frame::OVERHEAD + self.head.length() - self.bytes.len()
    }

    /// Returns the bytes of a heartbeat.
    #[must_use]
    pub fn heartbeat() -> BytesMut {
        BytesMut::from(&[frame::HEARTBEAT, 0, 0, 0, 0, 0, 0, frame::END][..])
    }

    #[must_use]
    pub fn is_heartbeat(&self) -> bool {
        self.head.kind == frame::HEARTBEAT
    }

    #[must_use]
    pub fn channel(&self) -> u16 {
        self.head.channel
    }

    #[must_use]
    pub fn ends_connection(&self) -> bool {
        matches!(self.method(), Some(CONNECTION_CLOSE | CONNECTION_CLOSE_OK))
    }

    #[must_use]
    pub fn leaves_channel_open(&self) -> bool {
        !matches!(self.method(), Some(CHANNEL_CLOSE | CHANNEL_CLOSE_OK))
    }

    /// Returns the body bytes that a client's publish lacks after this frame; the maximum until its size is known.
    #[must_use]
    pub fn content_bytes_after(&self, before: u64) -> u64 {
        match self.head.kind {
            frame::HEADER => body_size(&self.bytes[frame::HEAD_LENGTH..]).unwrap_or(0),
            frame::BODY => before.saturating_sub(self.head.size.into()),
            _ if self.method() == Some(PUBLISH) => u64::MAX,
            _ => before,
        }
    }

    /// Returns the bytes of the frame with another channel number.
    #[must_use]
    pub fn on_channel(mut self, channel: u16) -> BytesMut {
        self.bytes[1..3].copy_from_slice(&channel.to_be_bytes());
        self.bytes
    }

    fn method(&self) -> Option<(u16, u16)> {
        let found = method::split(&self.bytes[frame::HEAD_LENGTH..]);
        found.filter(|_| self.head.kind == frame::METHOD).map(|(id, _)| id)
    }
}

/// Returns the frame by which a client closes a channel, or the connection if the number is 0.
#[must_use]
pub fn closing_frame(number: u16) -> BytesMut {
    let (mut out, reply_code) = (Outbound::new(FRAME_MAX), 200);
    let method = if number == 0 {
        AMQPClass::Connection(connection::AMQPMethod::Close(connection::Close {
            reply_code,
            ..Default::default()
        }))
    } else {
        AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close { reply_code, ..Default::default() }))
    };
    out.method(number, &method);
    BytesMut::from(&out.buf[..])
}

/// Returns the frame by which a client confirms that the broker has closed a channel.
#[must_use]
pub fn close_ok_frame(number: u16) -> BytesMut {
    let mut out = Outbound::new(FRAME_MAX);
    out.method(number, &AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})));
    BytesMut::from(&out.buf[..])
}

/// Returns whether the bytes of a frame contain `channel.close`.
#[must_use]
pub fn is_channel_close(bytes: &[u8]) -> bool {
    bytes.first() == Some(&frame::METHOD)
        && matches!(bytes.get(frame::HEAD_LENGTH..).and_then(method::split), Some((CHANNEL_CLOSE, _)))
}

/// `fields` must be a part of `payload`.
fn parse_deliver(payload: &Bytes, fields: &[u8]) -> Option<ReceivedMessage> {
    let mut reader = Reader::new(fields);
    let _consumer_tag = reader.short_str()?;
    Some(ReceivedMessage {
        tag: reader.u64()?,
        redelivered: reader.u8()? & 1 != 0,
        exchange: payload.slice_ref(reader.short_str()?),
        routing_key: payload.slice_ref(reader.short_str()?),
        ..ReceivedMessage::default()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::properties::{Properties, encode_header};

    fn encode(body: &[u8]) -> Vec<u8> {
        let mut out = Outbound::new(4096);
        let header = encode_header(body.len() as u64, &Properties::default());
        out.deliver(1, b"consumer", 1, false, b"", b"key", &header, body);
        out.heartbeat();
        out.buf.repeat(2)
    }

    fn decode(bytes: &[u8], read_size: usize) -> Result<Vec<Bytes>, &'static str> {
        let mut frames = ServerFrames { content_bytes_max: 9000, ..ServerFrames::default() };
        let (mut received, mut bodies) = (BytesMut::new(), Vec::new());
        for read in bytes.chunks(read_size) {
            received.extend_from_slice(read);
            while let Some(input) = frames.next(&mut received)? {
                bodies.push(if let ServerInput::Delivery(message) = input {
                    message.body
                } else {
                    "skipped".into()
                });
            }
        }
        Ok(bodies)
    }

    proptest! {
        #[test]
        fn deliveries_are_assembled_from_reads_of_any_size(size in 0..10_000_usize, read_size in 1..5000_usize) {
            let body = Bytes::from(vec![7; size]);
            prop_assert_eq!(decode(&encode(&body), read_size), Ok(vec![if size > 9000 { "skipped".into() } else { body }; 2]));
        }

        #[test]
        fn damaged_frames_cause_no_panic(at: prop::sample::Index, byte: u8) {
            let mut bytes = encode(b"body");
            *at.get_mut(&mut bytes) = byte;
            let _ = decode(&bytes, 10);
        }
    }
}
