//! Values and frames of AMQP 1.0, for the clients of tests. Values are written in their widest encoding, unlike the broker's.
//! All frames are those of session 0.

use crate::codec::{Decoder, Encoder};

pub const SASL_HEADER: &[u8] = b"AMQP\x03\x01\0\0";
pub const AMQP_HEADER: &[u8] = b"AMQP\0\x01\0\0";

// The numbers of descriptors.
pub const OPEN: u64 = 0x10;
pub const BEGIN: u64 = 0x11;
pub const ATTACH: u64 = 0x12;
pub const FLOW: u64 = 0x13;
pub const TRANSFER: u64 = 0x14;
pub const DISPOSITION: u64 = 0x15;
pub const DETACH: u64 = 0x16;
pub const END: u64 = 0x17;
pub const CLOSE: u64 = 0x18;
pub const ACCEPTED: u64 = 0x24;
pub const REJECTED: u64 = 0x25;
pub const RELEASED: u64 = 0x26;
pub const MODIFIED: u64 = 0x27;
pub const SOURCE: u64 = 0x28;
pub const TARGET: u64 = 0x29;
pub const SASL_INIT: u64 = 0x41;
pub const SASL_OUTCOME: u64 = 0x44;
pub const HEADER: u64 = 0x70;
pub const ANNOTATIONS: u64 = 0x72;
pub const PROPERTIES: u64 = 0x73;
pub const APPLICATION_PROPERTIES: u64 = 0x74;
pub const DATA: u64 = 0x75;
pub const VALUE: u64 = 0x77;
pub const FOOTER: u64 = 0x78;

#[derive(Clone, Debug, PartialEq)]
pub enum Term {
    Null,
    Bool(bool),
    Uint(u32),
    Ulong(u64),
    Long(i64),
    Binary(Vec<u8>),
    Text(String),
    Symbol(String),
    /// Also an array.
    List(Vec<Self>),
    /// Keys and values in turn.
    Map(Vec<Self>),
    Described(Box<[Self; 2]>),
    /// Any other constructor, with its bytes.
    Raw(u8, Vec<u8>),
}

use Term::{Binary, Bool, Described, List, Long, Map, Null, Raw, Symbol, Text, Uint, Ulong};

pub fn text(text: &str) -> Term {
    Text(text.to_owned())
}

pub fn symbol(text: &str) -> Term {
    Symbol(text.to_owned())
}

pub fn section(code: u64, content: Term) -> Term {
    Described(Box::new([Ulong(code), content]))
}

pub fn composite<const N: usize>(code: u64, fields: [Term; N]) -> Term {
    section(code, List(fields.into()))
}

impl Term {
    pub fn encode(&self) -> Vec<u8> {
        let code = |code| Encoder::default().u8(code);
        let content = |items: &[Self]| {
            Encoder::default().u32(items.len().try_into().unwrap()).raw(&encode_all(items)).0
        };
        let encoded = match self {
            Null => code(0x40),
            Bool(value) => code(0x56).u8((*value).into()),
            Uint(number) => code(0x70).u32(*number),
            Ulong(number) => code(0x80).u64(*number),
            Long(number) => code(0x81).u64(number.cast_unsigned()),
            Binary(bytes) => code(0xb0).long(bytes),
            Text(text) => code(0xb1).long(text),
            Symbol(text) => code(0xb3).long(text),
            List(items) => code(0xd0).long(content(items)),
            Map(items) => code(0xd1).long(content(items)),
            Described(parts) => code(0).raw(&encode_all(&parts[..])),
            Raw(constructor, bytes) => code(*constructor).raw(bytes),
        };
        encoded.0
    }

    fn decode(input: &mut Decoder<'_>) -> Self {
        Self::decode_as(input.u8(), input)
    }

    fn decode_as(code: u8, input: &mut Decoder<'_>) -> Self {
        let size =
            |input: &mut Decoder<'_>| if code & 0x10 == 0 { input.u8().into() } else { input.u32() as usize };
        let length = match code >> 4 {
            0 => return Described(Box::new([Self::decode(input), Self::decode(input)])),
            4 => 0,
            width @ 5..=9 => 1 << (width - 5),
            _ => size(input),
        };
        let bytes = input.take(length);
        let number = || bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        match code {
            0x40 => Null,
            0x41 | 0x42 | 0x56 => Bool(code == 0x41 || number() == 1),
            0x43 | 0x52 | 0x70 => Uint(number().try_into().unwrap()),
            0x44 | 0x53 | 0x80 => Ulong(number()),
            0x55 => Long(bytes[0].cast_signed().into()),
            0x81 => Long(number().cast_signed()),
            0xa0 | 0xb0 => Binary(bytes.to_vec()),
            0xa1 | 0xb1 => text(&String::from_utf8_lossy(bytes)),
            0xa3 | 0xb3 => symbol(&String::from_utf8_lossy(bytes)),
            0x45 => List(Vec::new()),
            0xc0.. => {
                let content = &mut Decoder(bytes);
                let (count, shared) = (size(content), (code >= 0xe0).then(|| content.u8()));
                let items = (0..count)
                    .map(|_| Self::decode_as(shared.unwrap_or_else(|| content.u8()), content))
                    .collect();
                assert!(content.0.is_empty(), "a compound value is longer than its items");
                if code & 1 == 1 { Map(items) } else { List(items) }
            }
            _ => Raw(code, bytes.to_vec()),
        }
    }

    /// Returns the number of the descriptor, or 0.
    pub fn code(&self) -> u64 {
        if let Described(parts) = self
            && let Ulong(code) = parts[0]
        {
            code
        } else {
            0
        }
    }

    /// Returns the value without its descriptor.
    pub fn content(&self) -> &Self {
        if let Described(parts) = self { &parts[1] } else { self }
    }

    /// Returns a field of a list, or null.
    pub fn at(&self, position: usize) -> &Self {
        if let List(items) = self.content() { items.get(position).unwrap_or(&Null) } else { &Null }
    }

    /// Returns the value for a key of a map, or null.
    pub fn get(&self, key: &str) -> &Self {
        let Map(items) = self.content() else { return &Null };
        items.chunks(2).find(|pair| pair[0].str() == key).map_or(&Null, |pair| &pair[1])
    }

    /// Replaces a field of a composite.
    #[must_use]
    pub fn with(self, position: usize, value: Self) -> Self {
        let List(mut fields) = self.content().clone() else { panic!("{self:?} is no composite") };
        fields.resize(fields.len().max(position + 1), Null);
        fields[position] = value;
        section(self.code(), List(fields))
    }

    pub fn uint(&self) -> u32 {
        if let Uint(number) = self { *number } else { panic!("{self:?} is no uint") }
    }

    /// Returns a string or symbol; other values are empty.
    pub fn str(&self) -> &str {
        if let Text(text) | Symbol(text) = self.content() { text } else { "" }
    }

    /// Returns the frame with this performative.
    pub fn frame(&self, payload: &[u8]) -> Vec<u8> {
        let body = [&self.encode(), payload].concat();
        Encoder::default()
            .u32((8 + body.len()).try_into().unwrap())
            .u8(2)
            .u8((self.code() == SASL_INIT).into())
            .u16(0)
            .raw(&body)
            .0
    }
}

pub fn encode_all(terms: &[Term]) -> Vec<u8> {
    terms.iter().map(Term::encode).collect::<Vec<_>>().concat()
}

/// Returns a section of an encoded message, or null.
pub fn find_section(message: &[u8], code: u64) -> Term {
    let input = &mut Decoder(message);
    std::iter::from_fn(|| (!input.0.is_empty()).then(|| Term::decode(input)))
        .find(|it| it.code() == code)
        .unwrap_or(Null)
}

/// Removes the first complete frame, and returns its performative and its payload. Skips protocol headers. An empty frame is null.
pub fn take_frame(received: &mut Vec<u8>) -> Option<(Term, Vec<u8>)> {
    if received.starts_with(SASL_HEADER) || received.starts_with(AMQP_HEADER) {
        received.drain(..8);
    }
    let length = u32::from_be_bytes(*received.first_chunk()?) as usize;
    let body = &mut Decoder(received.get(8..length)?);
    let frame = (if body.0.is_empty() { Null } else { Term::decode(body) }, body.0.to_vec());
    received.drain(..length);
    Some(frame)
}

/// Returns all that a client sends up to its `open`, without waiting for answers.
pub fn handshake(user: &str, password: &str, open: &Term) -> Vec<u8> {
    let init = composite(SASL_INIT, [symbol("PLAIN"), Binary(format!("\0{user}\0{password}").into())]);
    [SASL_HEADER, &init.frame(&[]), AMQP_HEADER, &open.frame(&[])].concat()
}

pub fn open() -> Term {
    composite(OPEN, [text("test")])
}

/// A window that no test uses up.
const WINDOW: Term = Uint(1 << 30);

pub fn begin() -> Term {
    composite(BEGIN, [Null, Uint(0), WINDOW, WINDOW])
}

pub fn sender(handle: u32, address: &str) -> Term {
    let attach = composite(ATTACH, [text(&format!("link-{handle}")), Uint(handle), Bool(false)]);
    attach
        .with(6, composite(TARGET, [if address.is_empty() { Null } else { text(address) }]))
        .with(9, Uint(0))
}

pub fn receiver(handle: u32, address: &str) -> Term {
    composite(ATTACH, [text(&format!("link-{handle}")), Uint(handle), Bool(true)])
        .with(5, composite(SOURCE, [text(address)]))
}

/// Attaches to a stream at its first message.
pub fn reader(handle: u32, address: &str) -> Term {
    let first = Described(Box::new([symbol("rabbitmq:stream-offset-spec"), text("first")]));
    receiver(handle, address)
        .with(5, composite(SOURCE, [text(address)]).with(7, Map(vec![symbol("start"), first])))
}

pub fn flow(handle: u32, delivery_count: u32, credit: u32, drains: bool) -> Term {
    composite(
        FLOW,
        [
            Uint(0),
            WINDOW,
            Uint(0),
            WINDOW,
            Uint(handle),
            Uint(delivery_count),
            Uint(credit),
            Null,
            Bool(drains),
        ],
    )
}

pub fn transfer(handle: u32, id: u32) -> Term {
    composite(TRANSFER, [Uint(handle), Uint(id), Binary(id.to_be_bytes().into()), Uint(0)])
}

pub fn settle(id: u32, outcome: Term) -> Term {
    composite(DISPOSITION, [Bool(true), Uint(id), Null, Bool(true), outcome])
}

pub fn detach(handle: u32) -> Term {
    composite(DETACH, [Uint(handle), Bool(true)])
}

/// Returns a durable message with one data section.
pub fn durable(body: &[u8]) -> Vec<u8> {
    encode_all(&[composite(HEADER, [Bool(true)]), section(DATA, Binary(body.to_vec()))])
}

/// Returns the first data section of a message.
pub fn body_of(message: &[u8]) -> Vec<u8> {
    if let Binary(body) = find_section(message, DATA).content() {
        body.clone()
    } else {
        panic!("the message has no data")
    }
}
