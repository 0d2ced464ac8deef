//! Reads the fields of an object in a definitions file.

use serde_json::{Map, Value};

use super::step::Context;

/// An object of a definitions file.
pub(super) struct Fields<'a>(&'a Map<String, Value>);

impl<'a> Fields<'a> {
    pub(super) fn new(value: &'a Value) -> Result<Self, String> {
        value.as_object().map(Self).ok_or_else(|| format!("not a JSON object: {value}"))
    }

    /// Returns a field that exists and is not null.
    pub(super) fn get(&self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub(super) fn text(&self, name: &str) -> Result<Option<&'a str>, String> {
        let Some(value) = self.get(name) else { return Ok(None) };
        value.as_str().map(Some).ok_or_else(|| format!("'{name}' is not a string: {value}"))
    }

    pub(super) fn required(&self, name: &str) -> Result<&'a str, String> {
        self.text(name)?.ok_or_else(|| format!("'{name}' is missing"))
    }

    pub(super) fn boolean(&self, name: &str) -> Result<bool, String> {
        self.boolean_or(name, false)
    }

    /// Like [`Self::boolean`], with a default for a missing field.
    pub(super) fn boolean_or(&self, name: &str, default: bool) -> Result<bool, String> {
        match self.get(name) {
            None => Ok(default),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(Value::String(text)) if text == "true" => Ok(true),
            Some(Value::String(text)) if text == "false" => Ok(false),
            Some(value) => Err(format!("'{name}' is not a boolean: {value}")),
        }
    }

    pub(super) fn integer(&self, name: &str) -> Result<Option<i64>, String> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = value.as_i64().or_else(|| value.as_str().and_then(|text| text.parse().ok()));
        number.map(Some).ok_or_else(|| format!("'{name}' is not an integer: {value}"))
    }

    /// Returns tags separated by commas. RabbitMQ wrote tags as a string before 3.9 and as a list since then.
    pub(super) fn tags(&self, name: &str) -> Result<String, String> {
        let type_error =
            |value: &Value| format!("'{name}' is neither a string nor a list of strings: {value}");
        let tags: Vec<&str> = match self.get(name) {
            None => Vec::new(),
            Some(Value::String(text)) => text.split(',').map(str::trim).collect(),
            Some(value @ Value::Array(items)) => {
                let tags: Option<Vec<_>> = items.iter().map(Value::as_str).collect();
                tags.ok_or_else(|| type_error(value))?
            }
            Some(value) => return Err(type_error(value)),
        };
        Ok(tags.into_iter().filter(|tag| !tag.is_empty()).collect::<Vec<_>>().join(","))
    }

    /// Returns limits from an object, or from a list of objects with `name` and `value`. A negative value
    /// means no limit.
    pub(super) fn limits<const N: usize>(
        &self,
        name: &str,
        names: [&str; N],
    ) -> Result<Option<[Option<u64>; N]>, String> {
        self.get(name).map(|value| limits(value, names)).transpose()
    }

    /// Returns the virtual host of the object: the import target, if there is one.
    pub(super) fn vhost(&self, context: Context<'_>) -> Result<String, String> {
        context.target_vhost.map_or_else(|| self.required("vhost"), Ok).map(str::to_owned)
    }
}

/// Parses limits in either format.
pub(super) fn limits<const N: usize>(value: &Value, names: [&str; N]) -> Result<[Option<u64>; N], String> {
    let pairs: Vec<(&str, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.as_str(), value)).collect(),
        Value::Array(items) => items
            .iter()
            .map(|item| {
                let name = item.get("name").and_then(Value::as_str);
                name.zip(item.get("value")).ok_or_else(|| format!("a limit has no name or value: {item}"))
            })
            .collect::<Result<_, _>>()?,
        other => return Err(format!("limits are neither an object nor a list: {other}")),
    };
    let mut limits = [None; N];
    for (name, value) in pairs {
        let index = names.iter().position(|limit| *limit == name);
        let index = index.ok_or_else(|| format!("unknown limit '{name}'"))?;
        let number = value.as_i64().ok_or_else(|| format!("limit '{name}' is not an integer: {value}"))?;
        limits[index] = u64::try_from(number).ok().or_else(|| crate::api::negative_limit(name));
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_negative_limit_is_exported_as_it_was_imported() {
        let value = json!({"max-queues": -1});
        let [limit] = limits(&value, ["max-queues"]).unwrap();
        assert_eq!(Value::from(crate::api::limits_object([("max-queues", limit)])), value);
    }
}
