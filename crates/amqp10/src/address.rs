//! Addresses of version 2 (RabbitMQ: AMQP 1.0, Address). Names and keys in them are percent-encoded.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, percent_encode};

pub(crate) const MANAGEMENT: &str = "/management";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The exchange and the routing key of a publish. Both have at most 255 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) exchange: String,
    pub(crate) key: String,
}

impl Target {
    pub(crate) fn of_queue(name: String) -> Self {
        Self { exchange: String::new(), key: name }
    }

    pub(crate) fn parse(address: &str) -> Option<Self> {
        let Some(rest) = address.strip_prefix("/exchanges/") else {
            return queue_in(address).map(Self::of_queue);
        };
        let (exchange, key) = rest.split_once('/').unwrap_or((rest, ""));
        let exchange = decode(exchange).filter(|name| !name.is_empty() && name != "amq.default")?;
        Some(Self { exchange, key: decode(key)? })
    }
}

/// Returns the name in `/queues/NAME`, or a plain name.
pub(crate) fn queue_in(address: &str) -> Option<String> {
    match address.strip_prefix("/queues/") {
        Some(name) => decode(name),
        None => (!address.starts_with('/') && address.len() <= 255).then(|| address.to_owned()),
    }
    .filter(|name| !name.is_empty())
}

pub(crate) fn of_queue(name: &[u8]) -> String {
    format!("/queues/{}", encode(name))
}

pub(crate) fn encode(name: &[u8]) -> PercentEncode<'_> {
    percent_encode(name, ESCAPED)
}

/// Decodes one segment of a path, which must fit a short string.
pub(crate) fn decode(segment: &str) -> Option<String> {
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    let name = percent_decode_str(segment).decode_utf8().ok()?;
    (name.len() <= 255 && !segment.contains('/') && segment.split('%').skip(1).all(is_escape))
        .then(|| name.into_owned())
}
