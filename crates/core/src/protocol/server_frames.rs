//! Decodes the bytes that a server sends to a client with a single channel. Shovels are such clients.

use amq_protocol::protocol::AMQPClass;
use bytes::{Buf, Bytes, BytesMut};

use super::content::BODY_MAX;
use super::frame::{self, Head};
use super::method::{self, BASIC_DELIVER};
use super::properties::body_size;
use super::wire::Reader;

/// Largest accepted frame in bytes. The client must not negotiate more.
pub const FRAME_MAX: u32 = 131_072;

const MALFORMED: &str = "the peer sent an invalid frame; check the port, and whether it needs TLS";

/// A complete method or message.
#[derive(Debug)]
pub enum ServerInput {
    Method(AMQPClass),
    Delivery(ReceivedMessage),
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
    incomplete: Option<ReceivedMessage>,
    /// Collects a body that has several frames.
    body: BytesMut,
}

impl ServerFrames {
    /// Removes frames from `received` until an input is complete. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// If a frame is malformed or out of place. This includes the content after `basic.return`.
    pub fn next(&mut self, received: &mut BytesMut) -> Result<Option<ServerInput>, &'static str> {
        while let Some((kind, payload)) = take_frame(received)? {
            match (kind, &mut self.incomplete) {
                (frame::HEARTBEAT, _) => {}
                (frame::METHOD, _) => {
                    let Some((BASIC_DELIVER, fields)) = method::split(&payload) else {
                        return Ok(Some(ServerInput::Method(method::decode(&payload).or(Err(MALFORMED))?)));
                    };
                    self.incomplete = Some(parse_deliver(&payload, fields).ok_or(MALFORMED)?);
                }
                (frame::HEADER, Some(message)) if message.header.is_empty() => {
                    message.header = payload;
                    self.body.clear();
                }
                (frame::BODY, Some(message)) => {
                    let size =
                        body_size(&message.header).filter(|size| *size <= BODY_MAX).ok_or(MALFORMED)?;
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
                return Ok(Some(ServerInput::Delivery(message)));
            }
        }
        Ok(None)
    }
}

/// Removes the first frame if it is complete. Returns its type and payload.
fn take_frame(received: &mut BytesMut) -> Result<Option<(u8, Bytes)>, &'static str> {
    let Some(head) = Head::parse(received) else { return Ok(None) };
    match frame::payload(received, &head) {
        None if head.size <= FRAME_MAX => Ok(None),
        Some((_, frame::END)) => {
            received.advance(frame::HEAD_LENGTH);
            let payload = received.split_to(head.length()).freeze();
            received.advance(1);
            Ok(Some((head.kind, payload)))
        }
        _ => Err(MALFORMED),
    }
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
    use crate::protocol::outbound::Outbound;
    use crate::protocol::properties::{Properties, encode_header};

    fn encode(body: &[u8]) -> Vec<u8> {
        let mut out = Outbound::new(4096);
        let header = encode_header(body.len() as u64, &Properties::default());
        out.deliver(1, b"consumer", 1, false, b"", b"key", &header, body);
        out.heartbeat();
        out.buf.repeat(2)
    }

    fn decode(bytes: &[u8], read_size: usize) -> Result<Vec<Bytes>, &'static str> {
        let (mut frames, mut received, mut bodies) = (ServerFrames::default(), BytesMut::new(), Vec::new());
        for read in bytes.chunks(read_size) {
            received.extend_from_slice(read);
            while let Some(ServerInput::Delivery(message)) = frames.next(&mut received)? {
                bodies.push(message.body);
            }
        }
        Ok(bodies)
    }

    proptest! {
        #[test]
        fn deliveries_are_assembled_from_reads_of_any_size(size in 0..10_000_usize, read_size in 1..5000_usize) {
            let body = Bytes::from(vec![7; size]);
            prop_assert_eq!(decode(&encode(&body), read_size), Ok(vec![body; 2]));
        }

        #[test]
        fn damaged_frames_cause_no_panic(at: prop::sample::Index, byte: u8) {
            let mut bytes = encode(b"body");
            *at.get_mut(&mut bytes) = byte;
            let _ = decode(&bytes, 10);
        }
    }
}
