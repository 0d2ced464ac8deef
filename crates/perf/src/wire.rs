//! AMQP 0-9-1 encoding, independent of the broker's code: encodes frames and decodes arguments.

/// Bytes around the payload of a frame: type, channel and size before it, 0xCE after it.
pub(crate) const FRAME_HEADER: usize = 7;
pub(crate) const FRAME_OVERHEAD: usize = FRAME_HEADER + 1;
pub(crate) const FRAME_END: u8 = 0xce;

pub(crate) const METHOD: u8 = 1;
pub(crate) const HEADER: u8 = 2;
pub(crate) const BODY: u8 = 3;

pub(crate) const PROTOCOL_HEADER: &[u8] = b"AMQP\0\0\x09\x01";

/// Flags of the properties used in content headers.
pub(crate) const FLAG_HEADERS: u16 = 1 << 13;
pub(crate) const FLAG_DELIVERY_MODE: u16 = 1 << 12;
pub(crate) const FLAG_CORRELATION_ID: u16 = 1 << 10;
pub(crate) const FLAG_REPLY_TO: u16 = 1 << 9;
pub(crate) const FLAG_EXPIRATION: u16 = 1 << 8;
pub(crate) const FLAG_MESSAGE_ID: u16 = 1 << 7;

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Text(String),
    Number(i64),
    Flag(bool),
    Table(Table),
}

pub(crate) type Table = Vec<(String, Value)>;

/// Encodes frames. The methods for fields can be chained.
#[derive(Default)]
pub(crate) struct Encoder {
    pub(crate) bytes: Vec<u8>,
}

impl Encoder {
    /// Writes a frame; `fill` writes the payload.
    pub(crate) fn frame(&mut self, kind: u8, channel: u16, fill: impl FnOnce(&mut Self) -> &mut Self) {
        self.u8(kind).u16(channel).sized(fill).u8(FRAME_END);
    }

    /// Writes a method frame; `fill` writes the arguments.
    pub(crate) fn method(&mut self, channel: u16, id: u32, fill: impl FnOnce(&mut Self) -> &mut Self) {
        self.frame(METHOD, channel, |to| fill(to.u32(id)));
    }

    /// Writes a 32-bit length and the data that `fill` writes.
    fn sized(&mut self, fill: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        let at = self.bytes.len();
        fill(self.u32(0));
        let size = u32::try_from(self.bytes.len() - at - 4).unwrap_or(u32::MAX);
        self.bytes[at..at + 4].copy_from_slice(&size.to_be_bytes());
        self
    }

    pub(crate) fn u8(&mut self, v: u8) -> &mut Self {
        self.bytes.push(v);
        self
    }

    pub(crate) fn u16(&mut self, v: u16) -> &mut Self {
        self.raw(&v.to_be_bytes())
    }

    pub(crate) fn u32(&mut self, v: u32) -> &mut Self {
        self.raw(&v.to_be_bytes())
    }

    pub(crate) fn u64(&mut self, v: u64) -> &mut Self {
        self.raw(&v.to_be_bytes())
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Writes a short string, truncated to 255 bytes.
    pub(crate) fn short(&mut self, text: &str) -> &mut Self {
        let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
        self.u8(length).raw(&text.as_bytes()[..usize::from(length)])
    }

    pub(crate) fn long(&mut self, text: &str) -> &mut Self {
        self.sized(|to| to.raw(text.as_bytes()))
    }

    pub(crate) fn table(&mut self, table: &[(String, Value)]) -> &mut Self {
        self.sized(|to| table.iter().fold(to, |to, (key, value)| to.short(key).value(value)))
    }

    fn value(&mut self, value: &Value) -> &mut Self {
        match value {
            Value::Text(text) => self.u8(b'S').long(text),
            Value::Number(number) => self.u8(b'l').raw(&number.to_be_bytes()),
            Value::Flag(flag) => self.u8(b't').u8(u8::from(*flag)),
            Value::Table(table) => self.u8(b'F').table(table),
        }
    }
}

/// Decodes data; methods return `None` if the data is too short.
pub(crate) struct Decoder<'b>(pub(crate) &'b [u8]);

impl<'b> Decoder<'b> {
    pub(crate) fn take(&mut self, n: usize) -> Option<&'b [u8]> {
        let (head, tail) = self.0.split_at_checked(n)?;
        self.0 = tail;
        Some(head)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, tail) = self.0.split_first_chunk()?;
        self.0 = tail;
        Some(*head)
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads the bytes of a short string.
    pub(crate) fn short(&mut self) -> Option<&'b [u8]> {
        let n = self.u8()?;
        self.take(usize::from(n))
    }

    /// Reads a short string as text.
    pub(crate) fn text(&mut self) -> Option<String> {
        self.short().map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_frame_is_encoded_correctly() {
        let mut to = Encoder::default();
        to.method(3, crate::method::BASIC_ACK, |to| to.u64(7).u8(1));
        let expected = [1, 0, 3, 0, 0, 0, 13, 0, 60, 0, 80, 0, 0, 0, 0, 0, 0, 0, 7, 1, 0xce];
        assert_eq!(to.bytes, expected);
    }

    #[test]
    fn nested_tables_and_strings_are_encoded() {
        let mut to = Encoder::default();
        let inner = vec![("on".to_owned(), Value::Flag(true))];
        to.table(&[("n".to_owned(), Value::Number(5)), ("t".to_owned(), Value::Table(inner))]);
        to.short("key");
        let mut from = Decoder(&to.bytes);
        assert_eq!(from.u32(), Some(23));
        assert_eq!(from.take(23).unwrap(), b"\x01nl\0\0\0\0\0\0\0\x05\x01tF\0\0\0\x05\x02ont\x01");
        assert_eq!(from.text().unwrap(), "key");
        assert!(from.u8().is_none());
    }
}
