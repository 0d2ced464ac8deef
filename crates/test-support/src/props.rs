//! The fourteen properties of a message, and the content header.

use super::codec::{Decoder, Encoder, Table, Value, lookup};

/// The properties of the Basic class. `None` means absent, which differs from empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Props {
    pub content_type: Option<String>,
    pub content_encoding: Option<String>,
    pub headers: Option<Table>,
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    pub correlation_id: Option<String>,
    pub reply_to: Option<String>,
    pub expiration: Option<String>,
    pub message_id: Option<String>,
    pub timestamp: Option<u64>,
    pub kind: Option<String>,
    pub user_id: Option<String>,
    pub app_id: Option<String>,
    pub cluster_id: Option<String>,
}

impl Props {
    /// Returns the header `key`; the test fails if it is missing.
    pub fn header(&self, key: &str) -> &Value {
        let headers = self.headers.as_ref().expect("the message has headers");
        lookup(headers, key).unwrap_or_else(|| panic!("no header {key} in {headers:?}"))
    }

    /// Returns whether the header `key` exists.
    pub fn has_header(&self, key: &str) -> bool {
        self.headers.as_ref().is_some_and(|h| lookup(h, key).is_some())
    }

    /// Returns the entries of `x-death`, latest first.
    pub fn deaths(&self) -> Vec<&Table> {
        self.header("x-death").items().iter().map(Value::fields).collect()
    }

    /// Returns the payload of a content header frame for a body of `size` octets.
    pub fn encode(&self, class: u16, size: u64) -> Vec<u8> {
        let mut flags = 0_u16;
        let mut fields = Encoder::default();
        let texts = |at: usize| match at {
            0 => &self.content_type,
            1 => &self.content_encoding,
            5 => &self.correlation_id,
            6 => &self.reply_to,
            7 => &self.expiration,
            8 => &self.message_id,
            10 => &self.kind,
            11 => &self.user_id,
            12 => &self.app_id,
            _ => &self.cluster_id,
        };
        for at in 0..14 {
            let before = fields.0.len();
            fields = match at {
                2 => self.headers.iter().fold(fields, Encoder::table),
                3 => self.delivery_mode.iter().fold(fields, |f, v| f.u8(*v)),
                4 => self.priority.iter().fold(fields, |f, v| f.u8(*v)),
                9 => self.timestamp.iter().fold(fields, |f, v| f.u64(*v)),
                _ => texts(at).iter().fold(fields, Encoder::short),
            };
            if fields.0.len() > before {
                flags |= 1 << (15 - at);
            }
        }
        Encoder::method(class, 0).u64(size).u16(flags).raw(&fields.0).0
    }

    /// Parses the payload of a content header frame into the body size and the properties.
    pub fn decode(payload: &[u8]) -> (u64, Self) {
        let mut d = Decoder(payload);
        assert_eq!((d.u16(), d.u16()), (60, 0), "a content header is of class 60, weight 0");
        let size = d.u64();
        let flags = d.u16();
        assert_eq!(flags & 3, 0, "no flag beyond the fourteen properties");
        let on = |at: u16| flags >> (15 - at) & 1 == 1;
        let props = Self {
            content_type: on(0).then(|| d.short()),
            content_encoding: on(1).then(|| d.short()),
            headers: on(2).then(|| d.table()),
            delivery_mode: on(3).then(|| d.u8()),
            priority: on(4).then(|| d.u8()),
            correlation_id: on(5).then(|| d.short()),
            reply_to: on(6).then(|| d.short()),
            expiration: on(7).then(|| d.short()),
            message_id: on(8).then(|| d.short()),
            timestamp: on(9).then(|| d.u64()),
            kind: on(10).then(|| d.short()),
            user_id: on(11).then(|| d.short()),
            app_id: on(12).then(|| d.short()),
            cluster_id: on(13).then(|| d.short()),
        };
        assert!(d.0.is_empty(), "no data after the last property");
        (size, props)
    }
}
