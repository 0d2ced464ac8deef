//! Reads the values of a definition. Errors have the form of RabbitMQ's.

use std::time::Duration;

use amq_protocol::types::{FieldTable, ShortString};
use serde_json::{Map, Value};

use warren_protocol::json::table_from_json;
use warren_protocol::uri::AmqpUri;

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
pub(super) struct Keys {
    unread: Map<String, Value>,
    /// The kind of the definition, for errors.
    noun: &'static str,
}

impl Keys {
    pub(super) fn new(definition: &Value, noun: &'static str) -> Result<Self, String> {
        let not_an_object = || format!("the definition of a {noun} must be a JSON object");
        let mut unread = definition.as_object().ok_or_else(not_an_object)?.clone();
        unread.retain(|_, value| !value.is_null());
        Ok(Self { unread, noun })
    }

    pub(super) fn of_shovel(definition: &Value) -> Result<Self, String> {
        let mut keys = Self::new(definition, "shovel")?;
        for (old, prefix) in OLD_KEYS {
            if let Some(value) = keys.unread.remove(old) {
                keys.unread.entry(format!("{prefix}-{old}")).or_insert(value);
            }
        }
        Ok(keys)
    }

    /// Returns the error for a key that is required.
    pub(super) fn missing(&self, key: &str) -> String {
        format!("Key \"{key}\" not found in the {}", self.noun)
    }

    /// Removes a key and converts its value. `expected` describes the values that `convert` accepts.
    pub(super) fn take<T>(
        &mut self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some(value) = self.unread.remove(key) else { return Ok(None) };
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

    pub(super) fn choice(
        &mut self,
        key: &str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>, String> {
        self.take(key, &format!("one of {choices:?}"), |value| {
            choices.iter().copied().find(|choice| value == choice)
        })
    }

    /// All modes wait for confirms. Otherwise a destination that refuses messages would empty the source.
    pub(super) fn ack_mode(&mut self) -> Result<Option<&'static str>, String> {
        self.choice("ack-mode", &["on-confirm", "on-publish", "no-ack"])
    }

    pub(super) fn seconds(&mut self, key: &str) -> Result<Option<Duration>, String> {
        self.take(key, "a number", |value| Duration::try_from_secs_f64(value.as_f64()?).ok())
    }

    /// Returns at least one URI. Errors do not quote the value, because it contains passwords.
    pub(super) fn uris(&mut self, key: &str, default_vhost: &str) -> Result<Vec<AmqpUri>, String> {
        let values = match self.unread.remove(key).ok_or_else(|| self.missing(key))? {
            Value::Array(list) if (1..=URIS_MAX).contains(&list.len()) => list,
            Value::Array(_) => return Err(format!("{key} should contain 1 to {URIS_MAX} URIs")),
            single => vec![single],
        };
        let uris =
            values.iter().map(|value| AmqpUri::parse(value.as_str().unwrap_or_default(), default_vhost));
        uris.collect::<Result<_, _>>().map_err(|reason| format!("{key} is not a valid URI: {reason}"))
    }

    /// Fails if keys are left.
    pub(super) fn finish(self) -> Result<(), String> {
        let unknown: Vec<_> = self.unread.keys().collect();
        if unknown.is_empty() {
            Ok(())
        } else {
            Err(format!("Unrecognised terms {unknown:?} in the {}", self.noun))
        }
    }
}
