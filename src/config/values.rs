//! The values of all keys: the defaults, replaced by those of the file, then by overlays.

use std::path::Path;
use std::sync::LazyLock;

use toml::{Table, Value};

use super::error::{ConfigError, ValueOrigin};
use super::lines::line_of;
use super::overlay::Overlay;

/// Tables that exist only if they are configured.
const OPTIONAL_TABLES: [&str; 2] = ["cluster", "security.oauth2"];

/// All keys with their types and defaults. In the file, the lines of optional tables begin with `#` without a space.
pub(super) static DEFAULTS: LazyLock<Table> = LazyLock::new(|| {
    let lines = include_str!("../../config/warren.toml").lines().filter(|line| !line.starts_with("# "));
    let lines: Vec<_> = lines.map(|line| line.trim_start_matches('#')).collect();
    lines.join("\n").parse().expect("the documented configuration is valid TOML")
});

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
        let mut given = self.text.parse::<Table>().map_err(|problem| ConfigError::Malformed {
            file: self.file.map(Path::to_owned).unwrap_or_default(),
            detail: problem.to_string(),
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
                (Some(value), _) if !value.same_type(default) => {
                    return Err(self.invalid(&key, type_name(value), type_name(default)));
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
        ConfigError::InvalidValue {
            origin: self.origin(key),
            key: key.to_owned(),
            found: found.to_owned(),
            allowed: allowed.to_owned(),
        }
    }

    fn unknown(&self, key: &str, known: &Table) -> ConfigError {
        ConfigError::UnknownKey {
            origin: self.origin(key),
            key: key.to_owned(),
            known: known.keys().cloned().collect(),
        }
    }

    fn origin(&self, key: &str) -> ValueOrigin {
        match (self.overlays.iter().rfind(|overlay| overlay.key == key), self.file) {
            (Some(overlay), _) => ValueOrigin::Overlay(overlay.setting.clone()),
            (None, Some(file)) => ValueOrigin::File(file.to_owned(), line_of(self.text, key)),
            (None, None) => ValueOrigin::Default,
        }
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "a text in quotes",
        Value::Integer(_) => "a whole number",
        Value::Float(_) => "a decimal number",
        Value::Boolean(_) => "true or false",
        Value::Datetime(_) => "a date",
        Value::Array(_) => "a list",
        Value::Table(_) => "a table",
    }
}
