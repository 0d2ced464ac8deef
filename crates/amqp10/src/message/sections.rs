//! Splits a message into its sections, and checks all but the content of its body.

use std::ops::Range;

use warren_protocol::wire::Reader;

use super::ABSOLUTE_EXPIRY_TIME;
use crate::codec::{Data, Fields, Kind, Value};
use crate::error::{Condition, Error};

/// Sections that are missing are null.
#[derive(Debug, Default)]
pub(crate) struct Sections<'a> {
    bytes: &'a [u8],
    pub(super) header: Value<'a>,
    pub(super) annotations: Value<'a>,
    properties: Value<'a>,
    pub(super) application_properties: Value<'a>,
    /// The content of an `amqp-value`, which is not checked.
    value: Value<'a>,
    bare_start: usize,
    /// The content of the only data section, or else all sections from the body on.
    body: Range<usize>,
    is_data: bool,
}

impl<'a> Sections<'a> {
    /// `other_bytes_max` limits the sections besides the body, whose conversion needs memory for each value.
    ///
    /// The order is strict. With a second section of properties, a publisher could pass the check of `user-id` with one, and
    /// show consumers the other.
    pub(crate) fn parse(bytes: &'a [u8], other_bytes_max: usize) -> Result<Self, Error> {
        let mut sections = Self { bytes, ..Self::default() };
        let (mut end, mut last, mut body_start, mut other_bytes) = (0, None, None, 0);
        while end < bytes.len() {
            let (start, mut reader) = (end, Reader::new(&bytes[end..]));
            let malformed = || {
                Condition::Decode
                    .with(format!("the message section at byte {start} is malformed or out of order"))
            };
            let kind =
                Value::kind_at(reader.rest()).filter(|kind| may_follow(last, *kind)).ok_or_else(malformed)?;
            let (_, value) = Value::read(&mut reader).and_then(Value::described).ok_or_else(malformed)?;
            (end, last) = (bytes.len() - reader.rest().len(), Some(kind));
            if is_body(kind) {
                sections.is_data = kind == Kind::Data && body_start.is_none();
                sections.body = *body_start.get_or_insert(start)..bytes.len();
            } else {
                other_bytes += end - start;
                if other_bytes > other_bytes_max {
                    return Err(too_many_properties());
                }
                value.is_valid().then_some(()).ok_or_else(malformed)?;
            }
            match (kind, value.data()) {
                (Kind::Data, Data::Binary(content)) if sections.is_data => {
                    sections.body = end - content.len()..end;
                }
                (Kind::Data, Data::Null) if sections.is_data => sections.body = end..end,
                (Kind::Header, Data::List) => sections.header = value,
                (Kind::MessageAnnotations, Data::Map) => sections.annotations = value,
                (Kind::Properties, Data::List) => sections.properties = value,
                (Kind::ApplicationProperties, Data::Map) => sections.application_properties = value,
                (Kind::AmqpValue, _) => sections.value = value,
                (Kind::Data, Data::Binary(_)) | (Kind::AmqpSequence, Data::List) | (_, Data::Null) => {}
                (Kind::DeliveryAnnotations | Kind::Footer, Data::Map) => {}
                _ => return Err(malformed()),
            }
            if kind < Kind::Properties {
                sections.bare_start = end;
            }
            // The standard requires a body, but Qpid's clients leave out an empty one.
            if kind < Kind::Data {
                sections.body = end..end;
            }
        }
        sections.is_data |= body_start.is_none();
        if last.is_none() { Err(Condition::Decode.with("message has no body")) } else { Ok(sections) }
    }

    pub(crate) fn properties(&self) -> Fields<'a> {
        self.properties.fields()
    }

    /// Returns the milliseconds until the `absolute-expiry-time`. Older versions of Qpid Proton send 0 for none.
    pub(crate) fn ms_until_expiry(&self, now_ms: u64) -> Option<u64> {
        match self.properties().0[ABSOLUTE_EXPIRY_TIME].data() {
            Data::Timestamp(ms @ 1..) => Some(ms.cast_unsigned().saturating_sub(now_ms)),
            _ => None,
        }
    }

    /// Fails if the annotations ask for a later delivery, as JMS, Artemis or Azure Service Bus would provide it. Only a delayed
    /// exchange can keep a message back, and the translator does not know the type of the target.
    pub(crate) fn check_delivery_time(&self, now_ms: u64) -> Result<(), Error> {
        for (key, value) in self.annotations.entries() {
            let (name, ms_max) = match key.text() {
                Some(name @ ("x-opt-delivery-time" | "x-opt-scheduled-enqueue-time")) => (name, now_ms),
                Some(name @ "x-opt-delivery-delay") => (name, 0),
                _ => continue,
            };
            let ms = match value.data() {
                Data::Null => Some(0),
                Data::Int(ms) => Some(ms.try_into().unwrap_or(0)),
                Data::Long(ms) | Data::Timestamp(ms) => Some(ms.try_into().unwrap_or(0)),
                _ => value.unsigned::<u64>(),
            };
            if ms.is_none_or(|ms| ms > ms_max) {
                return Err(Condition::PreconditionFailed.with(format!(
                    "the annotation '{name}' is not supported: send the message with the annotation 'x-delay' to an exchange of the type x-delayed-message"
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn value(&self) -> Value<'a> {
        self.value
    }

    /// Returns the position of the bytes that the broker stores as the body.
    pub(crate) fn body(&self) -> Range<usize> {
        self.body.clone()
    }

    pub(super) fn is_data(&self) -> bool {
        self.is_data
    }

    /// Returns the bare message before the stored body, that body, and the sections after it.
    pub(super) fn around_body(&self) -> [&'a [u8]; 3] {
        [
            &self.bytes[self.bare_start..self.body.start],
            &self.bytes[self.body()],
            &self.bytes[self.body.end..],
        ]
    }
}

pub(super) fn too_many_properties() -> Error {
    Condition::MessageSizeExceeded
        .with("the properties and annotations of the message do not fit limits.frame_max_bytes")
}

fn is_body(kind: Kind) -> bool {
    (Kind::Data..=Kind::AmqpValue).contains(&kind)
}

fn may_follow(last: Option<Kind>, kind: Kind) -> bool {
    match last {
        Some(last) if is_body(last) && is_body(kind) => kind == last && kind != Kind::AmqpValue,
        _ => kind >= Kind::Header && last < Some(kind),
    }
}

/// Whether a stored body consists of body sections, as far as its `start` proves. A publisher of AMQP 0-9-1 may claim that for
/// any bytes, and consumers would fail on them.
pub(super) fn is_encoded_body(start: &[u8], body_bytes: usize) -> bool {
    let (mut at, mut last) = (0, None);
    while let Some(rest) = start.get(at..)
        && let Some((kind, length)) = Value::kind_at(rest).zip(Value::length(rest))
        && may_follow(last, kind)
        && is_body(last.unwrap_or(kind))
    {
        (at, last) = (at.saturating_add(length), Some(kind));
    }
    at == body_bytes && last.is_some()
}
