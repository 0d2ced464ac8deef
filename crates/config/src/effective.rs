//! All effective settings, for display and comparison.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use toml::{Table, Value};

/// Settings that a reload applies without a restart. Most of them affect new connections only.
const RELOADABLE: [&str; 16] = [
    "limits.channel_max",
    "limits.consumer_timeout_ms",
    "limits.frame_max_bytes",
    "limits.heartbeat_s",
    "limits.message_bytes_max",
    "limits.send_timeout_ms",
    "listener.handshake_timeout_ms",
    "logging.filter",
    "logging.exchange",
    "proxy_protocol.trusted",
    "disk.free_bytes_min",
    "memory.limit_bytes",
    "memory.vhost_bytes",
    "security.loopback_users",
    "security.oauth2",
    "undeliverable.keep",
];

/// All keys with their values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EffectiveConfig(pub(super) Table);

/// A key whose value has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigChange {
    /// Table and key, separated by a dot.
    pub key: String,
    /// Old and new value; secrets are masked.
    pub from_to: String,
    /// Whether the change takes effect without a restart.
    pub is_reloadable: bool,
}

/// Returns whether the value of a key must not be shown.
fn is_secret(key: &str) -> bool {
    key.ends_with("password") || key.ends_with(".secret") || key.ends_with("_secret")
}

impl EffectiveConfig {
    /// Returns the value of a key. Secrets are not masked.
    #[must_use]
    pub fn value(&self, table: &str, key: &str) -> Option<&Value> {
        self.0.get(table)?.get(key)
    }

    /// Formats the settings as a TOML file with masked secrets.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let mut text = String::new();
        for (section, keys) in self.0.iter().filter_map(|(name, value)| Some((name, value.as_table()?))) {
            let gap = if text.is_empty() { "" } else { "\n" };
            let _ = writeln!(text, "{gap}[{section}]");
            for (key, value) in keys {
                let _ = writeln!(text, "{key} = {}", display_value(&format!("{section}.{key}"), value));
            }
        }
        text
    }

    /// Returns the keys whose values differ in `other`.
    #[must_use]
    pub fn changes(&self, other: &Self) -> Vec<ConfigChange> {
        let (before, after) = (self.flat(), other.flat());
        let mut keys: Vec<_> = before.keys().chain(after.keys()).collect();
        keys.sort();
        keys.dedup();
        let changed = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
        let text_of = |key: &str, value: Option<&&Value>| {
            value.map_or_else(|| "nothing".to_owned(), |value| display_value(key, value))
        };
        changed
            .map(|key| ConfigChange {
                key: key.clone(),
                from_to: format!("{} -> {}", text_of(key, before.get(key)), text_of(key, after.get(key))),
                is_reloadable: RELOADABLE.contains(&key.as_str()),
            })
            .collect()
    }

    /// Copies the values that need no restart from `other`. The remaining changes are reported again by the
    /// next reload.
    pub fn apply_reloadable(&mut self, other: &Self) {
        for key in RELOADABLE {
            let Some((section, name)) = key.split_once('.') else { continue };
            let value = other.0.get(section).and_then(|keys| keys.get(name));
            let Some(Value::Table(keys)) = self.0.get_mut(section) else { continue };
            match value {
                Some(value) => drop(keys.insert(name.to_owned(), value.clone())),
                None => drop(keys.remove(name)),
            }
        }
    }

    fn flat(&self) -> BTreeMap<String, &Value> {
        let tables = self.0.iter().filter_map(|(name, value)| Some((name, value.as_table()?)));
        tables
            .flat_map(|(name, keys)| keys.iter().map(move |(key, value)| (format!("{name}.{key}"), value)))
            .collect()
    }
}

fn display_value(key: &str, value: &Value) -> String {
    let is_empty = value.as_str().is_some_and(str::is_empty);
    if is_secret(key) && !is_empty { "\"********\"".to_owned() } else { value.to_string() }
}
