//! Message bodies and properties in RabbitMQ's JSON format.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use warren_protocol::properties::Properties;
use warren_protocol::table;

use crate::http::{ApiError, Body};
use crate::json::{table_from_json, table_to_json};

/// Messages that are converted to JSON one by one. The JSON values of all messages would need many times more memory
/// than the messages.
pub(super) struct JsonMessages<'a, M, F: Fn(&M) -> Value>(pub(super) &'a [M], pub(super) F);

impl<M, F: Fn(&M) -> Value> Serialize for JsonMessages<'_, M, F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(&self.1))
    }
}

/// The encoding of message bodies in responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Encoding {
    /// UTF-8 as text, everything else as base64.
    #[default]
    Auto,
    Base64,
}

impl Encoding {
    pub(super) fn of(name: Option<&str>) -> Result<Self, ApiError> {
        match name {
            None | Some("auto") => Ok(Self::Auto),
            Some("base64") => Ok(Self::Base64),
            Some(_) => Err(ApiError::bad_request("Unsupported encoding. Please use auto or base64.")),
        }
    }

    /// Encodes the returned part of a body with `body_bytes` bytes, and names the encoding.
    pub(super) fn write(self, part: &[u8], body_bytes: u64) -> (String, &'static str) {
        match text_of(part, (part.len() as u64) < body_bytes) {
            Some(text) if self == Self::Auto => (text.to_owned(), "string"),
            _ => (STANDARD.encode(part), "base64"),
        }
    }
}

/// Returns the bytes as text if they are UTF-8. If the body was cut within a character, that character is
/// omitted.
fn text_of(bytes: &[u8], is_cut: bool) -> Option<&str> {
    let valid_length = match std::str::from_utf8(bytes) {
        Err(problem) if is_cut && problem.error_len().is_none() => problem.valid_up_to(),
        _ => bytes.len(),
    };
    std::str::from_utf8(bytes.get(..valid_length)?).ok()
}

/// Returns the message body of a publish request.
pub(super) fn body_of(body: &Body) -> Result<Vec<u8>, ApiError> {
    let payload = body.text("payload")?.unwrap_or_default();
    match body.text("payload_encoding")?.unwrap_or_default() {
        "string" => Ok(payload.as_bytes().to_vec()),
        "base64" => {
            STANDARD.decode(payload).map_err(|_| ApiError::bad_request("payload is not valid base64"))
        }
        other => Err(ApiError::bad_request(format!("{{unsupported_encoding,<<\"{other}\">>}}"))),
    }
}

/// Converts the properties that are set to JSON. No properties become an empty array, as in RabbitMQ.
pub(super) fn properties_to_json(properties: &Properties<'_>) -> Value {
    let mut out = Map::new();
    let mut put = |name: &str, value: Option<Value>| {
        if let Some(value) = value {
            out.insert(name.to_owned(), value);
        }
    };
    for (name, text) in properties.short_strings() {
        put(name, text.map(|text| String::from_utf8_lossy(text).into()));
    }
    put("delivery_mode", properties.delivery_mode.map(Value::from));
    put("priority", properties.priority.map(Value::from));
    put("timestamp", properties.timestamp.map(Value::from));
    let headers = properties.headers.and_then(|raw| table::to_field_table(raw).ok());
    put("headers", headers.as_ref().map(table_to_json));
    if out.is_empty() { Value::Array(Vec::new()) } else { Value::Object(out) }
}

/// Returns the encoded headers among message properties.
pub(super) fn headers_of(properties: &Body) -> Result<Option<Vec<u8>>, ApiError> {
    let headers =
        properties.get("headers").map(table_from_json).transpose().map_err(ApiError::bad_request)?;
    Ok(headers.as_ref().map(table::from_field_table))
}

/// Parses message properties. Unknown names are ignored.
pub(super) fn properties_of<'a>(
    properties: &'a Body,
    headers: Option<&'a [u8]>,
) -> Result<Properties<'a>, ApiError> {
    let text = |name: &str| properties.text(name).map(|text| text.map(str::as_bytes));
    Ok(Properties {
        content_type: text("content_type")?,
        content_encoding: text("content_encoding")?,
        headers,
        delivery_mode: small(properties, "delivery_mode")?,
        priority: small(properties, "priority")?,
        correlation_id: text("correlation_id")?,
        reply_to: text("reply_to")?,
        expiration: text("expiration")?,
        message_id: text("message_id")?,
        timestamp: number(properties, "timestamp")?,
        kind: text("type")?,
        user_id: text("user_id")?,
        app_id: text("app_id")?,
        cluster_id: text("cluster_id")?,
        original: None,
    })
}

fn small(body: &Body, name: &str) -> Result<Option<u8>, ApiError> {
    let small = |number| u8::try_from(number).map_err(|_| not_a_number(name));
    number(body, name)?.map(small).transpose()
}

/// Parses a non-negative integer, which may be a string.
pub(super) fn number(body: &Body, name: &str) -> Result<Option<u64>, ApiError> {
    let parse = |value| as_whole_number(value).ok_or_else(|| not_a_number(name));
    body.get(name).map(parse).transpose()
}

/// Parses a single non-negative integer.
pub(super) fn as_whole_number(value: &Value) -> Option<u64> {
    match value {
        Value::Number(number) => number.as_u64(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    }
}

fn not_a_number(name: &str) -> ApiError {
    ApiError::bad_request(format!("{name} should be a non-negative integer"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_is_cut_within_a_character_remains_text() {
        let body = "grün".as_bytes();
        let written = |bytes: usize, encoding: Encoding| encoding.write(&body[..bytes], body.len() as u64);
        assert_eq!(written(5, Encoding::Auto), ("grün".to_owned(), "string"));
        assert_eq!(written(4, Encoding::Auto), ("grü".to_owned(), "string"));
        assert_eq!(written(3, Encoding::Auto), ("gr".to_owned(), "string"));
        assert_eq!(written(3, Encoding::Base64), (STANDARD.encode(&body[..3]), "base64"));
    }

    #[test]
    fn binary_data_is_encoded_as_base64() {
        let written = |bytes: &[u8], body_bytes| Encoding::Auto.write(bytes, body_bytes).1;
        assert_eq!(written(b"gr\xc3", 3), "base64", "the character is incomplete");
        assert_eq!(written(b"gr\xffn", 9), "base64");
    }
}
