//! Parses the frames that a connection task writes, for its translator. Bodies are passed on in pieces, without a copy.

use amq_protocol::protocol::AMQPClass;

use super::requests::{self, Response};
use crate::fast_path::{Frames, parse_settlement};
use crate::frame::{self, Head};
use crate::inbound::Input;
use crate::method::{self, BASIC_DELIVER};
use crate::properties::body_size;
use crate::wire::Reader;

#[derive(Debug, PartialEq)]
pub enum BrokerOutput<'a> {
    /// Any method without a variant below. The content of `basic.return` is left out.
    Method(AMQPClass),
    Response(Response),
    /// The publishes up to this number are answered. Confirms come in the order of their publishes.
    Confirm {
        last: u64,
        is_ack: bool,
    },
    Deliver(Delivery<'a>),
    /// The next piece of the last delivery's body. Nothing comes between the pieces.
    Body(&'a [u8]),
    /// The client may need a sign of life.
    Heartbeat,
}

/// `basic.deliver` with the start of its content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery<'a> {
    pub consumer_tag: &'a [u8],
    pub tag: u64,
    pub redelivered: bool,
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    /// Payload of the content header, which has the size of the whole body.
    pub header: &'a [u8],
    /// The first piece of the body, which is usually all of it.
    pub body: &'a [u8],
}

#[derive(Debug, Default)]
pub struct OutputParser {
    /// The method frame and the header frame of a large delivery, whose body is written separately.
    begun: Vec<u8>,
    /// The last method was not `basic.deliver`.
    skips_content: bool,
}

impl OutputParser {
    /// Passes the first output in `bytes` to `handle`, with its channel. Returns the number of consumed bytes, or `None`
    /// unless they begin with complete and valid frames.
    pub fn next(&mut self, bytes: &[u8], handle: impl FnOnce(u16, BrokerOutput<'_>)) -> Option<usize> {
        let (kind, mut frames) = (Head::parse(bytes)?.kind, all_frames(bytes));
        let (channel, payload) = frames.next(kind)?;
        match kind {
            frame::METHOD if method::split(payload)?.0 == BASIC_DELIVER => {
                (frames, self.skips_content) = (all_frames(bytes), false);
                let delivery = parse_delivery(&mut frames)?;
                if body_size(delivery.header)? == 0 {
                    handle(channel, BrokerOutput::Deliver(delivery));
                } else if let Some((_, body)) = frames.next(frame::BODY) {
                    handle(channel, BrokerOutput::Deliver(Delivery { body, ..delivery }));
                } else {
                    self.begun = bytes[..bytes.len() - frames.rest.len()].to_vec();
                }
            }
            frame::METHOD => {
                self.skips_content = true;
                handle(channel, parse_method(payload)?);
            }
            frame::TRANSLATION => handle(channel, BrokerOutput::Response(requests::decode(payload)?)),
            frame::HEARTBEAT => handle(channel, BrokerOutput::Heartbeat),
            _ if self.skips_content => {}
            _ if self.begun.is_empty() => handle(channel, BrokerOutput::Body(payload)),
            _ => {
                let begun = std::mem::take(&mut self.begun);
                let delivery = parse_delivery(&mut all_frames(&begun))?;
                handle(channel, BrokerOutput::Deliver(Delivery { body: payload, ..delivery }));
            }
        }
        Some(bytes.len() - frames.rest.len())
    }
}

fn all_frames(rest: &[u8]) -> Frames<'_> {
    Frames { rest, payload_max: usize::MAX }
}

fn parse_method(payload: &[u8]) -> Option<BrokerOutput<'static>> {
    let (id, arguments) = method::split(payload)?;
    Some(match parse_settlement(0, id, arguments) {
        Some(Input::Ack { tag, .. }) => BrokerOutput::Confirm { last: tag, is_ack: true },
        Some(Input::Nack { tag, .. }) => BrokerOutput::Confirm { last: tag, is_ack: false },
        _ => BrokerOutput::Method(method::decode(payload).ok()?),
    })
}

fn parse_delivery<'a>(frames: &mut Frames<'a>) -> Option<Delivery<'a>> {
    let mut fields = Reader::new(method::split(frames.next(frame::METHOD)?.1)?.1);
    Some(Delivery {
        consumer_tag: fields.short_str()?,
        tag: fields.u64()?,
        redelivered: fields.u8()? != 0,
        exchange: fields.short_str()?,
        routing_key: fields.short_str()?,
        header: frames.next(frame::HEADER)?.1,
        body: &[],
    })
}
