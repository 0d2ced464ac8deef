//! JSON structures that several object types share.

use amq_protocol::types::FieldTable;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};
use serde_json::Value;
use warren_server::statistics::ConnectionDetails;

use crate::http::{ApiError, Body};
use crate::json::table_to_json;

/// An argument table as a JSON object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table<'a>(pub(super) &'a FieldTable);

impl Serialize for Table<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.inner().is_empty() {
            return serializer.collect_map(std::iter::empty::<(&str, ())>());
        }
        let mut fields = table_to_json(self.0);
        name_missing_values(&mut fields);
        fields.serialize(serializer)
    }
}

/// Replaces `null` by the text that RabbitMQ shows for fields without a value.
fn name_missing_values(value: &mut Value) {
    match value {
        Value::Null => *value = "undefined".into(),
        Value::Array(items) => items.iter_mut().for_each(name_missing_values),
        Value::Object(fields) => fields.values_mut().for_each(name_missing_values),
        _ => {}
    }
}

/// A list that RabbitMQ fills and Warren does not.
pub(super) const EMPTY_LIST: [(); 0] = [];
/// JSON's `null`.
pub(super) const NULL: () = ();

/// Writes a JSON object field by field. Unlike the keys of a map, the names are selected without copies.
pub(super) struct Object<S: Serializer>(S::SerializeStruct);

impl<S: Serializer> Object<S> {
    pub(super) fn new(serializer: S) -> Result<Self, S::Error> {
        // JSON only needs to know that the number of fields is not 0.
        serializer.serialize_struct("Object", 1).map(Self)
    }

    pub(super) fn field(&mut self, name: &'static str, value: impl Serialize) -> Result<(), S::Error> {
        self.0.serialize_field(name, &value)
    }

    /// Omits the field if it has no value.
    pub(super) fn optional(
        &mut self,
        name: &'static str,
        value: Option<impl Serialize>,
    ) -> Result<(), S::Error> {
        value.map_or(Ok(()), |value| self.field(name, value))
    }

    pub(super) fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

/// The client connection of a channel or queue.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ConnectionSummary {
    name: String,
    peer_host: String,
    peer_port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_provided_name: Option<String>,
}

impl ConnectionSummary {
    pub(super) fn of(connection: &ConnectionDetails) -> Self {
        Self {
            name: connection.name(),
            peer_host: connection.peer.ip().to_string(),
            peer_port: connection.peer.port(),
            user_provided_name: connection.user_provided_name().map(str::to_owned),
        }
    }
}

/// Garbage collection settings of the Erlang VM. Always 0 in Warren.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct GarbageCollection {
    fullsweep_after: u32,
    max_heap_size: u32,
    min_bin_vheap_size: u32,
    min_heap_size: u32,
    minor_gcs: u32,
}

/// The default exchange has an empty name, so paths use this one.
const DEFAULT_EXCHANGE: &str = "amq.default";

/// Returns the name of an exchange from a path segment.
#[must_use]
pub(super) fn exchange_name(segment: String) -> String {
    if segment == DEFAULT_EXCHANGE { String::new() } else { segment }
}

/// Reads the field `tags`: a comma-separated string or an array of strings.
pub(super) fn read_tags(body: &Body) -> Result<Option<String>, ApiError> {
    match body.get("tags") {
        None => Ok(None),
        Some(Value::String(tags)) => Ok(Some(tags.clone())),
        Some(Value::Array(tags)) => {
            let tags: Option<Vec<_>> = tags.iter().map(Value::as_str).collect();
            let tags = tags.ok_or_else(|| ApiError::bad_request("tags should be strings"))?;
            Ok(Some(tags.join(",")))
        }
        Some(_) => Err(ApiError::bad_request("tags should be strings")),
    }
}

/// Formats a value as RabbitMQ's error texts do, such as `<<"text">>`.
pub(super) fn erlang_term(value: &Value) -> String {
    match value {
        Value::String(text) if text.is_empty() => "<<>>".to_owned(),
        Value::String(text) => format!("<<\"{text}\">>"),
        Value::Array(items) => format!("[{}]", items.iter().map(erlang_term).collect::<Vec<_>>().join(",")),
        Value::Object(fields) => {
            let fields =
                fields.iter().map(|(name, value)| format!("<<\"{name}\">> => {}", erlang_term(value)));
            format!("#{{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        other => other.to_string(),
    }
}

/// Splits comma-separated tags.
#[must_use]
pub(crate) fn split_tags(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect()
}

/// Percent-encodes a query value. Letters, digits, `-`, `_` and `.` remain, a space becomes `+`.
#[must_use]
pub(super) fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b' ');
    utf8_percent_encode(text, ESCAPED).to_string().replace(' ', "+")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::table_from_json;

    #[test]
    fn text_is_encoded_like_a_query_value() {
        assert_eq!(percent_encode("a.b_c-1 /ä~"), "a.b_c-1+%2F%C3%A4%7E");
    }

    #[test]
    fn a_field_without_a_value_is_undefined() {
        let table = table_from_json(&json!({"a": null, "b": [null, {"c": null}], "d": 1})).unwrap();
        let shown = serde_json::to_value(Table(&table)).unwrap();
        assert_eq!(shown, json!({"a": "undefined", "b": ["undefined", {"c": "undefined"}], "d": 1}));
    }

    #[test]
    fn the_default_exchange_has_a_name_in_paths() {
        assert_eq!(exchange_name("amq.default".to_owned()), "");
        assert_eq!(exchange_name("amq.topic".to_owned()), "amq.topic");
    }
}
