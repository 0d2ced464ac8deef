//! Values from environment variables and command-line options, which override those of the file.
//!
//! The name of a variable is `WARREN_`, the table, two underscores and the key, in upper case:
//! `WARREN_LISTENER__BIND`. Two underscores also separate nested tables: `WARREN_SECURITY__OAUTH2__ISSUER`.
//! Lists use TOML syntax or are separated by commas.

use toml::Value;

const PREFIX: &str = "WARREN_";

/// A value and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    /// The environment variable or option.
    pub setting: String,
    /// Table and key, separated by a dot.
    pub key: String,
    /// The unparsed value.
    pub value: String,
}

impl Overlay {
    /// Reads the overlays of environment variables. Variables without a table have other purposes.
    pub fn from_environment(variables: impl Iterator<Item = (String, String)>) -> Vec<Self> {
        let mut overlays: Vec<_> = variables
            .filter_map(|(setting, value)| {
                let path = setting.strip_prefix(PREFIX).filter(|path| path.contains("__"))?;
                let key = path.to_ascii_lowercase().replace("__", ".");
                Some(Self { setting, key, value })
            })
            .collect();
        overlays.sort_by(|a, b| a.setting.cmp(&b.setting));
        overlays
    }

    /// Parses the text as a value with the type of `default`.
    pub(super) fn parse_like(&self, default: &Value) -> Option<Value> {
        let text = self.value.trim();
        match default {
            Value::String(_) => Some(self.value.as_str().into()),
            Value::Integer(_) => text.parse().ok().map(Value::Integer),
            Value::Array(_) if !text.starts_with('[') => Some(
                text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect::<Vec<_>>().into(),
            ),
            _ => text.parse().ok().filter(|value: &Value| value.same_type(default)),
        }
    }
}
