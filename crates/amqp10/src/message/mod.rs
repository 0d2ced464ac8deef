//! Converts messages (section 3.2; RabbitMQ: Inter-Protocol Property Conversions).
//!
//! Every message is stored as one of AMQP 0-9-1, so that all features and all clients can read it. But the *bare message*, which
//! is properties, application properties and body, must reach a client of AMQP 1.0 byte for byte. So each publish is converted
//! back at once, and the parts that come out differently are stored too, as its [`Original`]. The body is never stored twice.
//!
//! - `sections`: splits a message of the client; `publish`: converts it
//! - `deliver`: converts a message of the broker
//! - `values`: converts values in both directions

mod deliver;
mod publish;
mod sections;
pub(crate) mod values;

use warren_protocol::wire::{Reader, put_long_str};

pub(crate) use deliver::from_delivery;
pub(crate) use publish::to_header;
pub(crate) use sections::Sections;

// Positions in the properties (section 3.2.4).
pub(crate) const MESSAGE_ID: usize = 0;
const USER_ID: usize = 1;
pub(crate) const TO: usize = 2;
pub(crate) const SUBJECT: usize = 3;
const REPLY_TO: usize = 4;
pub(crate) const CORRELATION_ID: usize = 5;
const CONTENT_TYPE: usize = 6;
const CONTENT_ENCODING: usize = 7;
const ABSOLUTE_EXPIRY_TIME: usize = 8;
const CREATION_TIME: usize = 9;
const GROUP_ID: usize = 10;

/// The `type` of a message whose body consists of encoded sections.
const ENCODED_TYPE: &[u8] = b"amqp-1.0";

/// The encoded parts of a message that its conversion would lose. This format is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Original<'a> {
    /// Keys and values of message annotations.
    annotations: &'a [u8],
    /// The sections after the body.
    footer: &'a [u8],
    /// The bare message up to the first byte of the stored body.
    before_body: Option<&'a [u8]>,
}

impl<'a> Original<'a> {
    /// Distinguishes the originals of this protocol from others.
    const PROTOCOL: u8 = warren_protocol::translation::OriginalKind::Amqp10 as u8;

    fn encode(self) -> Option<Vec<u8>> {
        (self != Self::default()).then(|| {
            let mut out = vec![Self::PROTOCOL];
            [self.annotations, self.footer]
                .into_iter()
                .chain(self.before_body)
                .for_each(|part| put_long_str(&mut out, part));
            out
        })
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes.strip_prefix(&[Self::PROTOCOL])?);
        Some(Self {
            annotations: reader.long_str()?,
            footer: reader.long_str()?,
            before_body: reader.long_str(),
        })
    }
}
