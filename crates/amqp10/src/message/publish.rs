//! From the sections of a message to a content header.

use std::borrow::Cow;
use std::collections::BTreeMap;

use warren_protocol::properties::{Properties, encode_header};
use warren_protocol::table::Field;
use warren_protocol::wire::put_short_str;

use super::sections::too_many_properties;
use super::{
    CONTENT_ENCODING, CONTENT_TYPE, CORRELATION_ID, CREATION_TIME, ENCODED_TYPE, GROUP_ID, MESSAGE_ID,
    Original, REPLY_TO, Sections, USER_ID, deliver, values,
};
use crate::address;
use crate::codec::{Data, Fields, Item, Value};
use crate::error::{Condition, Error};

/// The first piece of every delivery has this many bytes of its body.
const BODY_START_BYTES: usize = 1024;

/// The type and the value of each header, by name.
pub(super) type Headers<'a> = BTreeMap<&'a str, Vec<u8>>;

/// Returns the payload of the content header. Fails if it is longer than `bytes_max`.
pub(crate) fn to_header(sections: &Sections<'_>, now_ms: u64, bytes_max: usize) -> Result<Vec<u8>, Error> {
    let (header, fields) = (sections.header.fields(), sections.properties());
    let mut headers = headers_of_bare_message(&fields, sections.application_properties);
    let annotations = add_annotations(sections.annotations, &mut headers);
    let mut table = Vec::new();
    for (name, field) in &headers {
        put_short_str(&mut table, name.as_bytes());
        table.extend_from_slice(field);
    }
    // The broker compares it with the login, so it must not be left out or cut.
    let user_id = fields.optional(USER_ID, "user-id", Value::bytes)?.filter(|user| !user.is_empty());
    if user_id.is_some_and(|user| user.len() > 255) {
        return Err(
            Condition::UnauthorizedAccess.with("user_id property is longer than the name of any user")
        );
    }
    let ttl_ms = header.optional(2, "ttl", Value::unsigned::<u32>)?.map(u64::from);
    let expiration =
        ttl_ms.into_iter().chain(sections.ms_until_expiry(now_ms)).min().map(|ms| ms.to_string());
    let [message_id, correlation_id] = [MESSAGE_ID, CORRELATION_ID].map(|at| id_to_text(fields.0[at]));
    let reply_queue = fields.0[REPLY_TO].text().and_then(address::queue_in);
    let properties = Properties {
        content_type: short(fields.0[CONTENT_TYPE]),
        content_encoding: short(fields.0[CONTENT_ENCODING]),
        headers: (!table.is_empty()).then_some(&table),
        delivery_mode: header.flag(0, "durable")?.then_some(2),
        priority: header.optional(1, "priority", Value::unsigned)?,
        correlation_id: correlation_id.as_deref(),
        reply_to: reply_queue.as_deref().map(str::as_bytes).or_else(|| short(fields.0[REPLY_TO])),
        expiration: expiration.as_deref().map(str::as_bytes),
        message_id: message_id.as_deref(),
        timestamp: values::to_seconds(fields.0[CREATION_TIME]),
        kind: if sections.is_data() {
            short(sections.annotations.get("x-basic-type"))
        } else {
            Some(ENCODED_TYPE)
        },
        user_id,
        app_id: short(fields.0[GROUP_ID]),
        ..Properties::default()
    };
    let [before_body, body, footer] = sections.around_body();
    let mut converted = Vec::with_capacity(before_body.len());
    deliver::put_before_body(
        &mut converted,
        &properties,
        body.get(..BODY_START_BYTES).unwrap_or(body),
        body.len(),
    );
    // A delivery sees more of the body than this check does. If a data section has the type of an encoded body, the delivery
    // could take its bytes for sections, so the original is kept.
    let is_exact = converted == before_body && !(sections.is_data() && properties.kind == Some(ENCODED_TYPE));
    let original =
        Original { annotations: &annotations, footer, before_body: (!is_exact).then_some(before_body) }
            .encode();
    let header =
        encode_header(body.len() as u64, &Properties { original: original.as_deref(), ..properties });
    if header.len() > bytes_max { Err(too_many_properties()) } else { Ok(header) }
}

fn short(value: Value<'_>) -> Option<&[u8]> {
    value.text().map(str::as_bytes).filter(|bytes| bytes.len() <= 255)
}

fn id_to_text(id: Value<'_>) -> Option<Cow<'_, [u8]>> {
    match id.data() {
        Data::String(_) => short(id).map(Cow::Borrowed),
        Data::Uuid(bytes) => Some(values::uuid_to_text(bytes).into_bytes().into()),
        _ => Some(id.unsigned::<u64>()?.to_string().into_bytes().into()),
    }
}

/// Returns the application properties, and the IDs that are no short strings.
pub(super) fn headers_of_bare_message<'a>(
    properties: &Fields<'_>,
    application_properties: Value<'a>,
) -> Headers<'a> {
    let mut headers = Headers::new();
    for (key, value) in application_properties.entries() {
        // Only the annotation `x-cc` adds routing keys.
        let name = key.text().filter(|name| name.len() <= 255 && !matches!(*name, "CC" | "BCC"));
        headers.extend(name.zip(values::to_field(value)));
    }
    for (name, at) in [("x-message-id", MESSAGE_ID), ("x-correlation-id", CORRELATION_ID)] {
        match properties.0[at].data() {
            Data::Binary(bytes) => headers.insert(name, values::long_field(b'x', bytes)),
            Data::String(bytes) if bytes.len() > 255 => headers.insert(name, values::long_field(b'S', bytes)),
            _ => None,
        };
    }
    headers
}

/// Returns the name and the field of the header that an annotation becomes, if any.
pub(super) fn header_of_annotation<'a>(key: Value<'a>, value: Value<'_>) -> Option<(&'a str, Vec<u8>)> {
    let name = match key.text()? {
        "x-cc" => "CC",
        name if name.starts_with("x-") && !name.starts_with("x-basic-") && name.len() <= 255 => name,
        _ => return None,
    };
    Some((name, values::to_field(value)?))
}

/// Adds the annotations to the headers. Returns the keys and values of those that the headers cannot reproduce.
fn add_annotations<'a>(annotations: Value<'a>, headers: &mut Headers<'a>) -> Vec<u8> {
    let mut originals = Vec::new();
    for (key, value) in annotations.entries() {
        if key.text() == Some("x-opt-deaths") {
            headers.insert("x-death", deaths_to_field(value));
        }
        if key.text().is_some_and(deliver::is_annotation_of_broker) {
            continue;
        }
        let is_exact = header_of_annotation(key, value).is_some_and(|(name, field)| {
            let mut converted = Vec::new();
            values::put_field(&mut converted, &Field { name: &[], kind: field[0], value: &field[1..] });
            headers.insert(name, field).is_none() && converted == Item::Copy(value).to_vec()
        });
        if !is_exact {
            key.put(&mut originals);
            value.put(&mut originals);
        }
    }
    originals
}

/// Returns `x-death` for a dead letter that a client publishes again. Without it, a queue with deduplication that the message
/// has left would drop it as a duplicate.
fn deaths_to_field(deaths: Value<'_>) -> Vec<u8> {
    let events = deaths.items().flat_map(|death| {
        let mut event = Vec::new();
        for key in ["count", "reason", "queue", "first-time", "exchange", "routing-keys"] {
            if !death.get(key).is_null() {
                values::put_named(&mut event, key.trim_start_matches("first-"), death.get(key));
            }
        }
        values::long_field(b'F', &event)
    });
    values::long_field(b'A', &events.collect::<Vec<_>>())
}
