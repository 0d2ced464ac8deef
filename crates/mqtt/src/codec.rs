//! Packets and their properties, read in place (sections 1.5 and 2).

use warren_protocol::wire::{Reader, put_u16};

use crate::error::{Error, Reason, malformed};

/// The first byte of each packet. That of a `PUBLISH` has flags in its lower half.
pub(crate) mod kind {
    pub(crate) const CONNECT: u8 = 0x10;
    pub(crate) const CONNACK: u8 = 0x20;
    pub(crate) const PUBLISH: u8 = 0x30;
    pub(crate) const PUBACK: u8 = 0x40;
    pub(crate) const PUBREC: u8 = 0x50;
    pub(crate) const PUBREL: u8 = 0x62;
    pub(crate) const PUBCOMP: u8 = 0x70;
    pub(crate) const SUBSCRIBE: u8 = 0x82;
    pub(crate) const SUBACK: u8 = 0x90;
    pub(crate) const UNSUBSCRIBE: u8 = 0xa2;
    pub(crate) const UNSUBACK: u8 = 0xb0;
    pub(crate) const PINGREQ: u8 = 0xc0;
    pub(crate) const PINGRESP: u8 = 0xd0;
    pub(crate) const DISCONNECT: u8 = 0xe0;
}

/// The identifiers of properties (section 2.2.2.2).
pub(crate) mod id {
    pub(crate) const PAYLOAD_FORMAT: u8 = 0x01;
    pub(crate) const MESSAGE_EXPIRY: u8 = 0x02;
    pub(crate) const CONTENT_TYPE: u8 = 0x03;
    pub(crate) const RESPONSE_TOPIC: u8 = 0x08;
    pub(crate) const CORRELATION_DATA: u8 = 0x09;
    pub(crate) const SUBSCRIPTION_ID: u8 = 0x0b;
    pub(crate) const SESSION_EXPIRY: u8 = 0x11;
    pub(crate) const ASSIGNED_CLIENT_ID: u8 = 0x12;
    pub(crate) const AUTHENTICATION_METHOD: u8 = 0x15;
    pub(crate) const AUTHENTICATION_DATA: u8 = 0x16;
    pub(crate) const REQUEST_PROBLEMS: u8 = 0x17;
    pub(crate) const WILL_DELAY: u8 = 0x18;
    pub(crate) const REQUEST_RESPONSE: u8 = 0x19;
    pub(crate) const SERVER_REFERENCE: u8 = 0x1c;
    pub(crate) const REASON_STRING: u8 = 0x1f;
    pub(crate) const RECEIVE_MAX: u8 = 0x21;
    pub(crate) const TOPIC_ALIAS_MAX: u8 = 0x22;
    pub(crate) const TOPIC_ALIAS: u8 = 0x23;
    pub(crate) const USER_PROPERTY: u8 = 0x26;
    pub(crate) const PACKET_BYTES_MAX: u8 = 0x27;
}

/// The largest value of a variable byte integer.
pub(crate) const LENGTH_MAX: usize = (1 << 28) - 1;

/// Returns the length of the packet at the start of `bytes` and the part after its fixed header, or `None` if it is incomplete.
pub(crate) fn split(bytes: &[u8], bytes_max: usize) -> Result<Option<(usize, Fields<'_>)>, Error> {
    let mut fields = Fields::new(bytes.get(1..).unwrap_or_default());
    let length = match fields.length() {
        Err(_) if bytes.len() < 5 && bytes.iter().skip(1).all(|byte| *byte >= 0x80) => return Ok(None),
        length => length?,
    };
    let total = bytes.len() - fields.rest().len() + length;
    if total > bytes_max {
        return Err(Reason::TooLarge
            .with(format!("an MQTT packet has {total} bytes, but at most {bytes_max} are allowed here")));
    }
    Ok(fields.rest().get(..length).map(|content| (total, Fields::new(content))))
}

#[derive(Debug)]
pub(crate) struct Fields<'a>(Reader<'a>);

fn truncated() -> Error {
    malformed("it ends inside a field")
}

impl<'a> Fields<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(Reader::new(bytes))
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.0.rest()
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        self.0.take(length).ok_or_else(truncated)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Error> {
        self.0.u8().ok_or_else(truncated)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Error> {
        self.0.u16().ok_or_else(truncated)
    }

    pub(crate) fn packet_id(&mut self) -> Result<u16, Error> {
        Some(self.u16()?).filter(|id| *id > 0).ok_or_else(|| malformed("its identifier is 0"))
    }

    fn length(&mut self) -> Result<usize, Error> {
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.u8()?;
            length |= usize::from(byte & 0x7f) << shift;
            match byte {
                0 if shift > 0 => return Err(malformed("a length has more bytes than it needs")),
                0..0x80 => return Ok(length),
                _ => {}
            }
        }
        Err(malformed("a length has more than four bytes"))
    }

    pub(crate) fn binary(&mut self) -> Result<&'a [u8], Error> {
        let length = self.u16()?;
        self.take(length.into())
    }

    pub(crate) fn text(&mut self) -> Result<&'a str, Error> {
        as_text(self.binary()?)
            .ok_or_else(|| malformed("a string is not UTF-8, or contains a control character"))
    }

    /// Reads and checks the properties. Only version 5 has any.
    pub(crate) fn properties(&mut self, is_v5: bool, allowed: &[u8]) -> Result<Properties<'a>, Error> {
        let length = if is_v5 { self.length()? } else { 0 };
        Properties::check(self.take(length)?, allowed)
    }

    /// Reads the optional end of an acknowledgement or a `DISCONNECT`: a reason code, and properties.
    pub(crate) fn reason(&mut self, is_v5: bool, allowed: &[u8]) -> Result<(u8, Properties<'a>), Error> {
        let code = if is_v5 { self.u8().unwrap_or(0) } else { 0 };
        let properties = self.properties(is_v5 && !self.rest().is_empty(), allowed)?;
        self.end().map(|()| (code, properties))
    }

    pub(crate) fn end(&self) -> Result<(), Error> {
        if self.rest().is_empty() { Ok(()) } else { Err(malformed("it continues after its last field")) }
    }

    fn property(&mut self) -> Result<Property<'a>, Error> {
        let (start, id) = (self.rest(), self.u8()?);
        let mut name = "";
        let value = match id {
            id::PAYLOAD_FORMAT | id::REQUEST_PROBLEMS | id::REQUEST_RESPONSE => self.take(1)?,
            id::RECEIVE_MAX | id::TOPIC_ALIAS_MAX | id::TOPIC_ALIAS => self.take(2)?,
            id::MESSAGE_EXPIRY | id::SESSION_EXPIRY | id::WILL_DELAY | id::PACKET_BYTES_MAX => {
                self.take(4)?
            }
            id::CORRELATION_DATA | id::AUTHENTICATION_DATA => self.binary()?,
            id::CONTENT_TYPE
            | id::RESPONSE_TOPIC
            | id::AUTHENTICATION_METHOD
            | id::SERVER_REFERENCE
            | id::REASON_STRING => self.text()?.as_bytes(),
            id::USER_PROPERTY => {
                name = self.text()?;
                self.text()?.as_bytes()
            }
            id::SUBSCRIPTION_ID => {
                self.length()?;
                &start[1..start.len() - self.rest().len()]
            }
            _ => return Err(malformed(&format!("a client cannot send the property {id}"))),
        };
        Ok(Property { id, name, value, encoded: &start[..start.len() - self.rest().len()] })
    }
}

/// Returns bytes as a string of MQTT, if they can be one.
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| text.len() <= u16::MAX.into() && text.chars().all(is_allowed_in_text))
}

/// A receiver may treat control characters and noncharacters as malformed (section 1.5.4). If the broker passed them on, one
/// retained message would disconnect such a subscriber each time that it subscribes.
pub(crate) fn is_allowed_in_text(character: char) -> bool {
    !character.is_control()
        && !matches!(character, '\u{fdd0}'..='\u{fdef}')
        && u32::from(character) & 0xfffe != 0xfffe
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Property<'a> {
    pub(crate) id: u8,
    /// Only a user property has one.
    pub(crate) name: &'a str,
    pub(crate) value: &'a [u8],
    pub(crate) encoded: &'a [u8],
}

/// Valid properties, without their total length.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Properties<'a>(&'a [u8]);

impl<'a> Properties<'a> {
    /// Besides user properties, `bytes` may have those in `allowed`.
    pub(crate) fn check(bytes: &'a [u8], allowed: &[u8]) -> Result<Self, Error> {
        let (mut fields, mut seen) = (Fields::new(bytes), 0_u64);
        while !fields.rest().is_empty() {
            let Property { id, value, .. } = fields.property()?;
            let mistake = match id {
                id::USER_PROPERTY => continue,
                id::SUBSCRIPTION_ID if value == [0] || !allowed.contains(&id) => {
                    "must be in a SUBSCRIBE, and not be 0"
                }
                _ if !allowed.contains(&id) => {
                    return Err(malformed(&format!("the property {id} is not allowed in this packet type")));
                }
                _ if seen & 1 << id != 0 => "appears twice",
                id::PAYLOAD_FORMAT | id::REQUEST_PROBLEMS | id::REQUEST_RESPONSE
                    if !matches!(value, [0 | 1]) =>
                {
                    "must be 0 or 1"
                }
                _ => {
                    seen |= 1 << id;
                    continue;
                }
            };
            return Err(Reason::Protocol.with(format!("the property {id} of an MQTT packet {mistake}")));
        }
        Ok(Self(bytes))
    }

    pub(crate) fn length(self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Property<'a>> {
        let mut fields = Fields::new(self.0);
        std::iter::from_fn(move || if fields.rest().is_empty() { None } else { fields.property().ok() })
    }

    pub(crate) fn get(self, id: u8) -> Option<&'a [u8]> {
        self.iter().find(|property| property.id == id).map(|property| property.value)
    }

    pub(crate) fn subscription_id(self) -> Option<u32> {
        Fields::new(self.get(id::SUBSCRIPTION_ID)?).length().ok()?.try_into().ok()
    }

    pub(crate) fn number(self, id: u8) -> Option<u32> {
        self.get(id).map(|bytes| bytes.iter().fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }
}

pub(crate) fn put_length(out: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        out.push(length.to_le_bytes()[0] | 0x80);
        length >>= 7;
    }
    out.push(length.to_le_bytes()[0]);
}

/// Writes a string or binary data of at most 65,535 bytes.
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    put_u16(out, length);
    out.extend_from_slice(&bytes[..length.into()]);
}

/// Writes a property whose value is one string or binary data, or two strings.
pub(crate) fn put_property(out: &mut Vec<u8>, id: u8, values: &[&[u8]]) {
    out.push(id);
    values.iter().for_each(|value| put_binary(out, value));
}

/// Encodes a packet. `properties` are `None` for version 3.
pub(crate) fn packet(kind: u8, start: &[u8], properties: Option<&[u8]>, end: &[u8]) -> Vec<u8> {
    let mut content = start.to_vec();
    if let Some(properties) = properties {
        put_length(&mut content, properties.len());
        content.extend_from_slice(properties);
    }
    content.extend_from_slice(end);
    let mut out = vec![kind];
    put_length(&mut out, content.len());
    out.append(&mut content);
    out
}

/// Encodes a packet of version 5 that ends a connection. It has the text of the error, if the client's limit allows that.
pub(crate) fn error_packet(kind: u8, start: &[u8], error: &Error, bytes_max: usize) -> Vec<u8> {
    let mut properties = Vec::new();
    put_property(&mut properties, id::REASON_STRING, &[error.text().as_bytes()]);
    let whole = packet(kind, start, Some(&properties), &[]);
    if whole.len() <= bytes_max { whole } else { packet(kind, start, Some(&[]), &[]) }
}
