//! Reads the values of a definition. Errors have the form of RabbitMQ's.

use amq_protocol::types::{FieldTable, ShortString};
use serde_json::{Map, Value};

use crate::protocol::json::table_from_json;
use crate::protocol::uri::AmqpUri;

/// Keys of RabbitMQ before 3.7, and the prefixes that they have now.
const OLD_KEYS: [(&str, &str); 5] = [
    ("prefetch-count", "src"),
    ("delete-after", "src"),
    ("publish-properties", "dest"),
    ("add-forward-headers", "dest"),
    ("add-timestamp-header", "dest"),
];

/// Maximum number of URIs for one end.
const URIS_MAX: usize = 64;

/// The keys of a definition that have not been read yet.
pub(super) struct Keys(Map<String, Value>);

impl Keys {
    pub(super) fn new(definition: &Value) -> Result<Self, String> {
        let mut keys =
            definition.as_object().ok_or("the definition of a shovel must be a JSON object")?.clone();
        keys.retain(|_, value| !value.is_null());
        for (old, prefix) in OLD_KEYS {
            if let Some(value) = keys.remove(old) {
                keys.entry(format!("{prefix}-{old}")).or_insert(value);
            }
        }
        Ok(Self(keys))
    }

    /// Removes a key and converts its value. `expected` describes the values that `convert` accepts.
    pub(super) fn take<T>(
        &mut self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some(value) = self.0.remove(key) else { return Ok(None) };
        convert(&value).map(Some).ok_or_else(|| format!("{key} should be {expected}, actually was {value}"))
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<bool, String> {
        self.take(key, "boolean", Value::as_bool).map(Option::unwrap_or_default)
    }

    pub(super) fn name(&mut self, key: &str) -> Result<Option<ShortString>, String> {
        self.take(key, "a string of at most 255 bytes", |value| ShortString::try_new(value.as_str()?).ok())
    }

    pub(super) fn table(&mut self, key: &str) -> Result<FieldTable, String> {
        self.take(key, "an object", |value| table_from_json(value).ok()).map(Option::unwrap_or_default)
    }

    /// The first choice is the default.
    pub(super) fn choice(&mut self, key: &str, choices: [&'static str; 3]) -> Result<&'static str, String> {
        let find = |value: &Value| choices.into_iter().find(|choice| value == choice);
        Ok(self.take(key, &format!("one of {choices:?}"), find)?.unwrap_or(choices[0]))
    }

    /// Returns at least one URI. Errors do not quote the value, because it contains passwords.
    pub(super) fn uris(&mut self, key: &str) -> Result<Vec<AmqpUri>, String> {
        let values =
            match self.0.remove(key).ok_or_else(|| format!("Key \"{key}\" not found in the shovel"))? {
                Value::Array(list) if (1..=URIS_MAX).contains(&list.len()) => list,
                Value::Array(_) => return Err(format!("{key} should contain 1 to {URIS_MAX} URIs")),
                single => vec![single],
            };
        let uris = values.iter().map(|value| value.as_str().unwrap_or_default().parse::<AmqpUri>());
        uris.collect::<Result<_, _>>().map_err(|reason| format!("{key} is not a valid URI: {reason}"))
    }

    /// Fails if keys are left.
    pub(super) fn finish(self) -> Result<(), String> {
        let unknown: Vec<_> = self.0.keys().collect();
        if unknown.is_empty() { Ok(()) } else { Err(format!("Unrecognised terms {unknown:?} in the shovel")) }
    }
}
