//! The values of all keys: the defaults, replaced by those of the file, then by overlays.

use std::path::Path;
use std::sync::LazyLock;

use toml::{Table, Value};

use super::lines::line_of;
use super::overlay::Overlay;
use super::units::Unit;

/// Tables that exist only if they are configured.
const OPTIONAL_TABLES: [&str; 2] = ["cluster", "security.oauth2"];

/// The file that documents all keys.
pub(super) const DOCUMENTED: &str = include_str!("../../../config/warren.toml");

/// All keys with their types and defaults. In the file, the lines of optional tables begin with `#` without a space.
pub(super) static DEFAULTS: LazyLock<Table> = LazyLock::new(|| {
    let lines = DOCUMENTED.lines().filter(|line| !line.starts_with("# "));
    let lines: Vec<_> = lines.map(|line| line.trim_start_matches('#')).collect();
    lines.join("\n").parse().expect("the documented configuration is valid TOML")
});

/// An invalid configuration. The text contains the file, the key, its value and the allowed values.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(super) String);

/// The places where values are set.
pub(super) struct Sources<'a> {
    pub(super) file: Option<&'a Path>,
    /// Content of the file.
    pub(super) text: &'a str,
    /// Later ones replace earlier ones.
    pub(super) overlays: &'a [Overlay],
}

impl Sources<'_> {
    /// Returns all keys, each with a value of the right type.
    pub(super) fn values(&self) -> Result<Table, ConfigError> {
        let mut given = self.text.parse::<Table>().map_err(|problem| {
            let file = self.file.unwrap_or_else(|| Path::new("")).display();
            // The whole error has several lines, and quotes one of the file, which may have a password.
            let before = problem.span().and_then(|span| self.text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            ConfigError(format!("configuration {file}, line {line}: invalid TOML: {}", problem.message()))
        })?;
        // An overlay must not hide a mistake in the file.
        Sources { overlays: &[], ..*self }.with_defaults("", &given, &DEFAULTS)?;
        for overlay in self.overlays {
            self.apply(overlay, &overlay.key, &mut given, &DEFAULTS)?;
        }
        self.with_defaults("", &given, &DEFAULTS)
    }

    /// Checks the names and types in a table, and adds the missing keys. `prefix` is its name and a dot.
    pub(super) fn with_defaults(
        &self,
        prefix: &str,
        given: &Table,
        defaults: &Table,
    ) -> Result<Table, ConfigError> {
        if let Some(name) = given.keys().find(|name| !defaults.contains_key(*name)) {
            return Err(self.unknown(&format!("{prefix}{name}"), defaults));
        }
        let (mut values, empty) = (Table::new(), Table::new());
        for (name, default) in defaults {
            let key = format!("{prefix}{name}");
            let value = match (given.get(name), default) {
                (None, _) if OPTIONAL_TABLES.contains(&key.as_str()) => continue,
                (Some(Value::String(text)), Value::Integer(_)) if Unit::of(name).is_some() => {
                    self.number_with_unit(&key, text, default)?
                }
                (Some(value), _) if !value.same_type(default) => {
                    // The error shows only the type of any value but a boolean, because it may be a password.
                    let found =
                        value.as_bool().map_or_else(|| type_name(value).to_owned(), |flag| flag.to_string());
                    return Err(self.invalid(&key, &found, allowed_type(&key, default)));
                }
                (given, Value::Table(defaults)) => {
                    let given = given.and_then(Value::as_table).unwrap_or(&empty);
                    self.with_defaults(&format!("{key}."), given, defaults)?.into()
                }
                (given, _) => given.unwrap_or(default).clone(),
            };
            values.insert(name.clone(), value);
        }
        Ok(values)
    }

    /// Converts a size or duration to the plain number of its key.
    fn number_with_unit(&self, key: &str, text: &str, default: &Value) -> Result<Value, ConfigError> {
        let number = Unit::of(key).and_then(|unit| unit.parse(text)).map(Value::Integer);
        number.ok_or_else(|| self.invalid(key, &format!("{text:?}"), allowed_type(key, default)))
    }

    /// Sets the value of an overlay at `path` in a table.
    fn apply(
        &self,
        overlay: &Overlay,
        path: &str,
        table: &mut Table,
        defaults: &Table,
    ) -> Result<(), ConfigError> {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        match (defaults.get(name), table.entry(name).or_insert_with(|| Table::new().into())) {
            (Some(Value::Table(defaults)), Value::Table(inner)) => self.apply(overlay, rest, inner, defaults),
            (Some(default @ Value::Integer(_)), value) if rest.is_empty() && Unit::of(name).is_some() => {
                *value = self.number_with_unit(&overlay.key, &overlay.value, default)?;
                Ok(())
            }
            (Some(default), value) if rest.is_empty() => {
                let invalid =
                    || self.invalid(&overlay.key, &format!("{:?}", overlay.value), type_name(default));
                *value = overlay.parse_like(default).ok_or_else(invalid)?;
                Ok(())
            }
            _ => Err(self.unknown(&overlay.key, defaults)),
        }
    }

    pub(super) fn invalid(&self, key: &str, found: &str, allowed: &str) -> ConfigError {
        ConfigError(format!("{}: {key} is {found}, but must be {allowed}", self.origin(key)))
    }

    fn unknown(&self, key: &str, known: &Table) -> ConfigError {
        let known = known.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        ConfigError(format!("{}: unknown key {key}; the key must be one of: {known}", self.origin(key)))
    }

    /// Names the place where the value of a key was set.
    fn origin(&self, key: &str) -> String {
        match (self.overlays.iter().rfind(|overlay| overlay.key == key), self.file) {
            (Some(overlay), _) => format!("configuration from {}", overlay.setting),
            (None, Some(file)) => {
                let line = line_of(self.text, key).map(|line| format!(", line {line}"));
                format!("configuration {}{}", file.display(), line.unwrap_or_default())
            }
            (None, None) => "configuration".to_owned(),
        }
    }
}

/// Describes the values that a key with this default accepts.
fn allowed_type(key: &str, default: &Value) -> &'static str {
    Unit::of(key).filter(|_| default.is_integer()).map_or_else(|| type_name(default), Unit::allowed)
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "a quoted string",
        Value::Integer(_) => "a whole number",
        Value::Float(_) => "a decimal number",
        Value::Boolean(_) => "true or false",
        Value::Datetime(_) => "a date",
        Value::Array(_) => "a list",
        Value::Table(_) => "a table",
    }
}
