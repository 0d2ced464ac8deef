//! From a delivery of the broker to the sections of a message.

use std::collections::BTreeMap;

use warren_protocol::properties::{Properties, body_size};
use warren_protocol::table::{self, Field};
use warren_protocol::translation::Delivery;
use warren_protocol::wire::Reader;

use super::publish::{header_of_annotation, headers_of_bare_message};
use super::sections::is_encoded_body;
use super::{
    CONTENT_ENCODING, CONTENT_TYPE, CORRELATION_ID, CREATION_TIME, ENCODED_TYPE, GROUP_ID, MESSAGE_ID,
    Original, REPLY_TO, USER_ID, values,
};
use crate::address;
use crate::codec::{Item, Kind, MAP, Value, put_binary_head, put_compound, put_descriptor};
use crate::transport::Outgoing;

/// The headers that become annotations, by name.
type Annotations<'a> = BTreeMap<&'a str, Field<'a>>;

/// Returns the message as far as the delivery has its body.
pub(crate) fn from_delivery(delivery: &Delivery<'_>) -> Outgoing {
    let properties = Properties::parse(delivery.header).unwrap_or_default();
    let original = properties.original.and_then(Original::decode).unwrap_or_default();
    let body_bytes = body_size(delivery.header).and_then(|size| usize::try_from(size).ok()).unwrap_or(0);
    let mut annotations = Annotations::new();
    annotations.extend(
        headers(&properties).filter(is_annotation).filter_map(|field| Some((text(field.name)?, field))),
    );

    let mut bytes = Vec::with_capacity(256 + delivery.header.len() + delivery.body.len());
    put_header(&mut bytes, delivery.redelivered, &properties, &annotations);
    put_descriptor(&mut bytes, Kind::MessageAnnotations);
    put_compound(&mut bytes, MAP, |out| {
        2 * put_annotations(out, delivery, properties.kind, annotations, original)
    });
    match original.before_body {
        Some(before_body) => bytes.extend_from_slice(before_body),
        None => put_before_body(&mut bytes, &properties, delivery.body, body_bytes),
    }
    bytes.extend_from_slice(delivery.body);
    let missing_bytes = body_bytes.saturating_sub(delivery.body.len());
    Outgoing { bytes, missing_bytes, footer: original.footer.to_vec(), ..Outgoing::default() }
}

/// Whether the broker sets this annotation. Clients send it along when they publish a received message again.
pub(super) fn is_annotation_of_broker(name: &str) -> bool {
    matches!(name, "x-exchange" | "x-routing-key" | "x-death" | "x-opt-deaths")
}

fn headers<'a>(properties: &Properties<'a>) -> impl Iterator<Item = Field<'a>> + use<'a> {
    table::fields(properties.headers.unwrap_or_default()).flatten()
}

fn is_annotation(field: &Field<'_>) -> bool {
    field.name.starts_with(b"x-") || field.name == b"CC"
}

fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok()
}

fn milliseconds(expiration: &[u8]) -> Option<Item<'static>> {
    Some(Item::Uint(text(expiration)?.parse::<u64>().ok()?.try_into().unwrap_or(u32::MAX)))
}

fn put_header(
    out: &mut Vec<u8>,
    is_redelivered: bool,
    properties: &Properties<'_>,
    annotations: &Annotations<'_>,
) {
    let failures = annotations.get("x-delivery-count").filter(|_| is_redelivered).and_then(Field::as_i64);
    let fields = [
        Item::Bool(properties.delivery_mode == Some(2)),
        properties.priority.map_or(Item::Null, Item::Ubyte),
        properties.expiration.and_then(milliseconds).unwrap_or(Item::Null),
        Item::Bool(!is_redelivered && !annotations.contains_key("x-death")),
        Item::Uint(failures.and_then(|count| count.try_into().ok()).unwrap_or(0)),
    ];
    Item::Composite(Kind::Header, &fields).put(out);
}

/// Writes keys and values, and returns the number of keys.
///
/// The headers decide, because the broker changes them: it counts deaths, and marks a delay as over. An original annotation
/// only replaces a header that still has its value.
fn put_annotations<'a>(
    out: &mut Vec<u8>,
    delivery: &Delivery<'_>,
    mut kind: Option<&[u8]>,
    mut headers: Annotations<'a>,
    original: Original<'a>,
) -> usize {
    let (mut count, has_headers) = (0, !headers.is_empty());
    let mut put = |key: Item<'_>, value: Item<'_>| {
        key.put(out);
        value.put(out);
        count += 1;
    };
    put(Item::Symbol("x-exchange"), values::text_or_binary(delivery.exchange));
    put(Item::Symbol("x-routing-key"), values::text_or_binary(delivery.routing_key));
    let mut originals = Reader::new(original.annotations);
    while let Some((key, value)) =
        Value::read(&mut originals).zip(Value::read(&mut originals).filter(|it| it.is_valid()))
    {
        let is_current = match header_of_annotation(key, value) {
            Some(header) => remove_unchanged(&mut headers, &header),
            None => key.text().is_none_or(|name| !headers.contains_key(name)),
        };
        if is_current {
            kind = kind.filter(|_| key.text() != Some("x-basic-type"));
            put(Item::Copy(key), Item::Copy(value));
        }
    }
    if let Some(before_body) = original.before_body.filter(|_| has_headers) {
        let [properties, application_properties] =
            [Kind::Properties, Kind::ApplicationProperties].map(|kind| find(before_body, kind));
        for header in headers_of_bare_message(
            &properties.unwrap_or_default().fields(),
            application_properties.unwrap_or_default(),
        ) {
            remove_unchanged(&mut headers, &header);
        }
    }
    if let Some(kind) = kind.filter(|kind| *kind != ENCODED_TYPE && !headers.contains_key("x-basic-type")) {
        put(Item::Symbol("x-basic-type"), values::text_or_binary(kind));
    }
    if let Some(deaths) = headers.get("x-death") {
        put(Item::Symbol("x-opt-deaths"), Item::Encoded(&encode_deaths(deaths)));
    }
    if let Some(keys) = headers.remove("CC") {
        headers.insert("x-cc", keys);
    }
    for (name, field) in headers.iter().filter(|(name, _)| !is_annotation_of_broker(name)) {
        Item::Symbol(name).put(out);
        values::put_field(out, field);
        count += 1;
    }
    count
}

fn remove_unchanged(headers: &mut Annotations<'_>, (name, field): &(&str, Vec<u8>)) -> bool {
    headers.get(name).is_some_and(|now| field.split_first() == Some((&now.kind, now.value)))
        && headers.remove(*name).is_some()
}

/// Returns the content of a section. It is checked again, because it may come from the file of a backup.
fn find(sections: &[u8], kind: Kind) -> Option<Value<'_>> {
    let mut reader = Reader::new(sections);
    while Value::kind_at(reader.rest())? != kind {
        Value::read(&mut reader)?;
    }
    Some(Value::read(&mut reader)?.described()?.1).filter(|content| content.is_valid())
}

/// Converts `x-death`, which has only the time of the first death for each queue and reason.
fn encode_deaths(deaths: &Field<'_>) -> Vec<u8> {
    let events: Vec<_> =
        deaths.items().filter_map(|(kind, event)| event.get(4..).filter(|_| kind == b'F')).collect();
    let keys_of = |event| {
        table::find(event, b"routing-keys").into_iter().flat_map(Field::strings).filter_map(text).collect()
    };
    let keys: Vec<Vec<_>> = events.iter().copied().map(keys_of).collect();
    let maps = events.iter().zip(&keys).map(|(event, keys)| {
        let field = |name: &str| table::find(event, name.as_bytes());
        let time = field("time")
            .and_then(|time| Some(values::from_seconds(u64::from_be_bytes(time.value.try_into().ok()?))));
        let entries = [
            ("ttl", field("original-expiration").and_then(|it| milliseconds(it.as_bytes()?))),
            ("queue", field("queue").and_then(|it| it.as_str()).map(Item::String)),
            ("reason", field("reason").and_then(|it| it.as_str()).map(Item::Symbol)),
            ("count", field("count").and_then(|it| it.as_i64()?.try_into().ok()).map(Item::Ulong)),
            ("first-time", time),
            ("last-time", time),
            ("exchange", field("exchange").and_then(|it| it.as_str()).map(Item::String)),
            ("routing-keys", field("routing-keys").map(|_| Item::Strings(keys))),
        ];
        entries.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    });
    Item::Maps(&maps.collect::<Vec<_>>()).to_vec()
}

/// Writes the bare message up to the first byte of the stored body.
pub(super) fn put_before_body(
    out: &mut Vec<u8>,
    properties: &Properties<'_>,
    body_start: &[u8],
    body_bytes: usize,
) {
    let ids = [(MESSAGE_ID, properties.message_id), (CORRELATION_ID, properties.correlation_id)];
    let uuids = ids.map(|(_, id)| id.and_then(values::uuid_from_text));
    let reply_to = properties.reply_to.map(address::of_queue);
    let mut fields = [None; GROUP_ID + 1];
    for ((at, id), uuid) in ids.into_iter().zip(&uuids) {
        fields[at] =
            uuid.as_ref().map(|bytes| Item::Fixed(0x98, bytes)).or_else(|| id.map(values::text_or_binary));
    }
    fields[USER_ID] = properties.user_id.map(Item::Binary);
    fields[REPLY_TO] = reply_to.as_deref().map(Item::String);
    fields[CONTENT_TYPE] = properties.content_type.and_then(text).map(Item::Symbol);
    fields[CONTENT_ENCODING] = properties.content_encoding.and_then(text).map(Item::Symbol);
    fields[CREATION_TIME] = properties.timestamp.map(values::from_seconds);
    fields[GROUP_ID] = properties.app_id.and_then(text).map(Item::String);
    if fields.iter().any(Option::is_some) {
        Item::Composite(Kind::Properties, &fields.map(|field| field.unwrap_or(Item::Null))).put(out);
    }
    // Application properties may have only simple values (section 3.2.5).
    let mut simple = headers(properties)
        .filter(|field| !is_annotation(field) && !matches!(field.kind, b'A' | b'F'))
        .peekable();
    if simple.peek().is_some() {
        put_descriptor(out, Kind::ApplicationProperties);
        values::put_map(out, Item::String, simple);
    }
    if properties.kind != Some(ENCODED_TYPE) || !is_encoded_body(body_start, body_bytes) {
        put_descriptor(out, Kind::Data);
        put_binary_head(out, body_bytes);
    }
}
