//! The sections of a definitions file, in the order of their dependencies.

use serde_json::{Map, Value};
use warren_broker::shovel::Component;

use super::fields::Fields;
use super::step::{Context, ImportStep};
use super::{objects, settings, users, vhosts};

/// Converts an object to commands, or returns why it is invalid.
type Parser = fn(&Fields<'_>, Context<'_>) -> Result<ImportStep, String>;

/// A section of a definitions file.
pub(super) struct Section {
    /// The key of its list in the file.
    pub(super) key: &'static str,
    /// The type of its objects in reports.
    pub(super) kind: &'static str,
    /// Whether it can be imported into a single virtual host.
    pub(super) is_per_vhost: bool,
    /// Returns whether an object in the list is imported with this section.
    includes: fn(&Value) -> bool,
    parser: Parser,
}

/// The types of queues and bindings in reports.
pub(super) const QUEUE: &str = "queue";
pub(super) const BINDING: &str = "binding";

/// All sections in import order. Policies come before queues and exchanges, so that new objects need no later
/// change. Shovels and upstreams come last, because they would declare missing queues with other arguments, and links
/// must find the bindings and the name of the cluster.
pub(super) const SECTIONS: &[Section] = &[
    Section::global("vhosts", "vhost", vhosts::vhost),
    Section::global("users", "user", users::user),
    Section::global("permissions", "permission", users::permissions),
    Section::global("topic_permissions", "topic permission", users::topic_permissions),
    Section { includes: |object| Component::of_json(object).is_none(), ..PARAMETERS },
    Section::global("global_parameters", "global parameter", settings::global_parameter),
    Section::per_vhost("policies", "policy", settings::policy),
    Section::per_vhost("exchanges", "exchange", objects::exchange),
    Section::per_vhost("queues", QUEUE, objects::queue),
    Section::per_vhost("bindings", BINDING, objects::binding),
    Section { includes: |object| Component::of_json(object).is_some(), ..PARAMETERS },
];
const PARAMETERS: Section = Section::per_vhost("parameters", "parameter", settings::parameter);

/// Other keys of a file: the broker that wrote it, and the settings of a virtual host.
const METADATA_KEYS: [&str; 13] = [
    "rabbit_version",
    "rabbitmq_version",
    "rabbitmq_definition_format",
    "product_name",
    "product_version",
    "explanation",
    "original_cluster_name",
    "original_vhost_name",
    "description",
    "tags",
    "metadata",
    "default_queue_type",
    "protected_from_deletion",
];

impl Section {
    const fn global(key: &'static str, kind: &'static str, parser: Parser) -> Self {
        Self { key, kind, is_per_vhost: false, includes: |_| true, parser }
    }

    const fn per_vhost(key: &'static str, kind: &'static str, parser: Parser) -> Self {
        Self { is_per_vhost: true, ..Self::global(key, kind, parser) }
    }

    /// Converts those of these objects that belong to the section.
    pub(super) fn steps(&self, objects: &[Value], context: Context<'_>) -> Vec<ImportStep> {
        let step = |object: &Value| {
            let step = Fields::new(object).and_then(|fields| (self.parser)(&fields, context));
            step.unwrap_or_else(|reason| ImportStep::invalid(object, reason))
        };
        objects.iter().filter(|object| (self.includes)(object)).map(step).collect()
    }
}

/// Returns the unknown keys of a file.
pub(super) fn unknown_keys(file: &Map<String, Value>) -> impl Iterator<Item = &str> {
    let is_known = |key: &str| {
        SECTIONS.iter().any(|section| section.key == key) || METADATA_KEYS.contains(&key) || key == "limits"
    };
    file.keys().map(String::as_str).filter(move |key| !is_known(key))
}
