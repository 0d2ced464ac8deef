//! A JSON schema of the configuration file, with which editors complete and check it.
//!
//! Nothing in it is written twice. Keys, types, defaults and descriptions come from `config/warren.toml`. Ranges and
//! choices are those that the checks apply while they read [`WIDEST`]. Rules that relate several keys, and the form of
//! texts such as addresses, are left to `warren config check`.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json, json};
use toml::{Table, Value};

use super::Config;
use super::network::named_certificate_defaults;
use super::section::{Allowed, Section};
use super::units::Unit;
use super::values::{DEFAULTS, DOCUMENTED, Sources};

/// A configuration with all optional tables, in which the ranges that depend on another key are as wide as possible.
const WIDEST: &str = r#"
storage.segment_bytes = 1048576
cluster.tick_ms = 10
security.oauth2 = { resource_server_id = "warren", jwks_url = "https://localhost/" }
"#;

/// Returns the JSON schema (draft 7) of `warren.toml`.
///
/// # Panics
/// If a change of the checks has made the built-in sample invalid, which the tests show.
#[must_use]
pub fn json_schema() -> Json {
    let sources = Sources { file: None, text: WIDEST, overlays: &[] };
    let root = Section::root(&sources, sources.values().expect("the sample has known keys"));
    Config::read(&root).expect("the sample is valid");
    let mut schema = Keys { allowed: root.take_allowed(), comments: comments() }.table("", &DEFAULTS);
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("warren.toml");
    schema
}

/// Facts about keys, by their names with the table.
struct Keys {
    allowed: BTreeMap<String, Allowed>,
    comments: BTreeMap<String, &'static str>,
}

impl Keys {
    fn table(&self, prefix: &str, defaults: &Table) -> Json {
        let property =
            |(name, default): (&String, _)| (name.clone(), self.key(&format!("{prefix}{name}"), default));
        let properties: Map<_, _> = defaults.iter().map(property).collect();
        json!({"type": "object", "properties": properties, "additionalProperties": false})
    }

    fn key(&self, key: &str, default: &Value) -> Json {
        let mut schema = match (default, Unit::of(key)) {
            (Value::Table(defaults), _) => return self.table(&format!("{key}."), defaults),
            (Value::Integer(_), Some(unit)) => {
                json!({"type": ["integer", "string"], "pattern": unit.pattern()})
            }
            (Value::Integer(_), None) => json!({"type": "integer"}),
            (Value::Boolean(_), _) => json!({"type": "boolean"}),
            (Value::Array(_), _) if key == "tls.certificates" => {
                json!({"type": "array", "items": self.table("tls.certificates.", &named_certificate_defaults())})
            }
            (Value::Array(_), _) => json!({"type": "array", "items": {"type": "string"}}),
            _ => json!({"type": "string"}),
        };
        match self.allowed.get(key) {
            Some(Allowed::Range(range)) => {
                schema["minimum"] = json!(range.start());
                schema["maximum"] = json!(range.end());
            }
            Some(Allowed::Choices(names)) => schema["enum"] = json!(names),
            None => {}
        }
        if let Some(comment) = self.comments.get(key) {
            schema["description"] = json!(comment);
            schema["default"] = json!(default);
        }
        schema
    }
}

/// Returns the line of comment above each key of `config/warren.toml`.
fn comments() -> BTreeMap<String, &'static str> {
    let (mut comments, mut table, mut comment) = (BTreeMap::new(), "", "");
    for line in DOCUMENTED.lines() {
        let code = line.trim_start_matches('#');
        if let Some(text) = line.strip_prefix("# ") {
            comment = text;
        } else if code.starts_with('[') {
            table = code.trim_matches(['[', ']']);
        } else if let Some((name, _)) = code.split_once(" = ") {
            comments.insert(format!("{table}.{name}"), comment);
        }
    }
    comments
}
