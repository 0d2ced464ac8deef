//! JSON request bodies.

use axum::body::HttpBody;
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use serde_json::{Map, Value, json};

use super::error::ApiError;

/// Maximum size of a body. Definitions of many thousand objects fit.
pub const BODY_BYTES_MAX: usize = 20_000_000;

/// Maximum number of JSON values in a body, except for definitions. The smallest value takes two bytes in the
/// body, but hundreds in memory.
const VALUES_MAX: usize = 100_000;

/// Maximum number of bytes that are read and discarded after a body that is too large.
const DRAINED_BYTES_MAX: usize = 4 * BODY_BYTES_MAX;

/// Maximum line length of RabbitMQ's printer.
const LINE_MAX: usize = 79;

/// The JSON object of a request body. An empty body is an empty object.
#[derive(Debug, Default)]
pub struct Body(pub Map<String, Value>);

impl Body {
    /// Parses a body.
    ///
    /// # Errors
    /// 400 if it is not a JSON object or contains too many values.
    pub fn parse(bytes: &[u8]) -> Result<Self, ApiError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        if count_values(bytes) > VALUES_MAX {
            return Err(ApiError::bad_request(format!("the request body has more than {VALUES_MAX} values")));
        }
        match serde_json::from_slice(bytes) {
            Ok(Value::Object(object)) => Ok(Self(object)),
            _ => Err(ApiError::bad_request("not_json")),
        }
    }

    /// Checks that all these fields exist.
    ///
    /// # Errors
    /// 400 with the missing fields in RabbitMQ's format.
    pub fn require(&self, fields: &[&str]) -> Result<(), ApiError> {
        let missing = fields.iter().filter(|field| !self.0.contains_key(**field));
        let missing: Vec<_> = missing.map(|field| format!("{{key_missing,{field}}}")).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let one_line = format!("[{}]", missing.join(","));
        let text = if one_line.len() < LINE_MAX { one_line } else { format!("[{}]", missing.join(",\n ")) };
        Err(ApiError::bad_request(text))
    }

    /// Returns a field that exists and is not null.
    #[must_use]
    pub fn get(&self, field: &str) -> Option<&Value> {
        self.0.get(field).filter(|value| !value.is_null())
    }

    /// Returns a boolean; false if the field is missing.
    ///
    /// # Errors
    /// 400 if the field has another type.
    pub fn boolean(&self, field: &str) -> Result<bool, ApiError> {
        match self.get(field) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(Value::String(text)) if text == "true" => Ok(true),
            Some(Value::String(text)) if text == "false" => Ok(false),
            Some(other) => Err(ApiError::bad_request(json!(["not_boolean", other]))),
        }
    }

    /// Returns an optional string.
    ///
    /// # Errors
    /// 400 if the field has another type.
    pub fn text(&self, field: &str) -> Result<Option<&str>, ApiError> {
        match self.get(field) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(ApiError::bad_request(json!(["not_a_string", other]))),
        }
    }

    /// Returns an object; empty if the field is missing.
    ///
    /// # Errors
    /// 400 if the field has another type.
    pub fn object(&self, field: &str) -> Result<Map<String, Value>, ApiError> {
        match self.get(field) {
            None => Ok(Map::new()),
            Some(Value::Object(object)) => Ok(object.clone()),
            // RabbitMQ writes and accepts an empty table as an empty array.
            Some(Value::Array(array)) if array.is_empty() => Ok(Map::new()),
            Some(_) => Err(ApiError::bad_request(format!("{field} should be an object"))),
        }
    }
}

/// Counts the values in JSON text, or slightly more: each value except the first follows a comma, bracket or
/// brace.
fn count_values(json: &[u8]) -> usize {
    let (mut values, mut is_text, mut is_escaped) = (1, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = is_text,
            b'"' => is_text = !is_text,
            b',' | b'[' | b'{' if !is_text => values += 1,
            _ => {}
        }
    }
    values
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        Self::parse(&read_body(request).await?)
    }
}

/// Reads a complete request body.
///
/// # Errors
/// 400 if it is too large or incomplete.
pub async fn read_body(request: Request) -> Result<Bytes, ApiError> {
    read_body_up_to(request, BODY_BYTES_MAX).await
}

/// Reads a complete request body with a limit of its own.
///
/// # Errors
/// 400 if it is too large or incomplete.
pub async fn read_body_up_to(request: Request, bytes_max: usize) -> Result<Bytes, ApiError> {
    let mut body = request.into_body();
    match Limited::new(&mut body, bytes_max).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => {
            // A client that is still sending would see a broken connection instead of the response.
            let _ = drain(Limited::new(body, DRAINED_BYTES_MAX)).await;
            Err(ApiError::bad_request("Exceeded HTTP request body size limit"))
        }
        Err(_) => Err(ApiError::bad_request("the request body is incomplete")),
    }
}

/// Reads and discards the rest of a body.
async fn drain<B: HttpBody + Unpin>(mut body: B) -> Result<(), B::Error> {
    while body.frame().await.transpose()?.is_some() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_must_be_an_object_or_empty() {
        assert!(Body::parse(b"").unwrap().0.is_empty());
        for bad in ["[]", "{", "1", "null", "\u{1}", "{\"a\":1,}"] {
            assert_eq!(Body::parse(bad.as_bytes()).unwrap_err(), ApiError::bad_request("not_json"), "{bad}");
        }
    }

    #[test]
    fn many_small_values_are_rejected_but_one_long_string_is_not() {
        let many = format!("{{\"a\": [{}0]}}", "{\"\":0},".repeat(VALUES_MAX / 2));
        assert!(Body::parse(many.as_bytes()).unwrap_err().reason.to_string().contains("values"));
        let text = r#"[{,\"\\"#.repeat(VALUES_MAX);
        let long = format!("{{\"a\": \"{text}\"}}");
        assert!(Body::parse(long.as_bytes()).unwrap().text("a").unwrap().is_some());
    }

    #[test]
    fn all_missing_fields_are_reported_together() {
        let body = Body::parse(br#"{"configure": ""}"#).unwrap();
        body.require(&["configure"]).unwrap();
        let error = body.require(&["configure", "write", "read"]).unwrap_err();
        assert_eq!(error.reason, "[{key_missing,write},{key_missing,read}]");
        let error = body.require(&["properties", "payload", "payload_encoding"]).unwrap_err();
        assert_eq!(
            error.reason,
            "[{key_missing,properties},\n {key_missing,payload},\n {key_missing,payload_encoding}]"
        );
    }

    #[test]
    fn booleans_may_be_strings() {
        let body = Body::parse(br#"{"a": true, "b": "true", "c": "no", "d": null, "e": 1}"#).unwrap();
        assert_eq!(body.boolean("a"), Ok(true));
        assert_eq!(body.boolean("b"), Ok(true));
        assert_eq!(body.boolean("d"), Ok(false));
        assert_eq!(body.boolean("z"), Ok(false));
        assert_eq!(body.boolean("c").unwrap_err().reason, json!(["not_boolean", "no"]));
        assert!(body.boolean("e").is_err());
    }
}
