//! The sections of a definitions file, in the order of their dependencies.

use serde_json::{Map, Value};

use crate::broker::shovel;

/// A section of a definitions file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Section {
    Vhosts,
    Users,
    Permissions,
    TopicPermissions,
    Parameters,
    GlobalParameters,
    Policies,
    Exchanges,
    Queues,
    Bindings,
    /// The parameters that define shovels.
    Shovels,
}

/// The type of bindings in reports.
pub(super) const BINDING: &str = "binding";

/// All sections in import order. Policies come before queues and exchanges, so that new objects need no later
/// change. Shovels come last, because they would declare missing queues with other arguments.
pub(super) const SECTIONS: [(Section, &str, &str); 11] = [
    (Section::Vhosts, "vhosts", "vhost"),
    (Section::Users, "users", "user"),
    (Section::Permissions, "permissions", "permission"),
    (Section::TopicPermissions, "topic_permissions", "topic permission"),
    (Section::Parameters, "parameters", "parameter"),
    (Section::GlobalParameters, "global_parameters", "global parameter"),
    (Section::Policies, "policies", "policy"),
    (Section::Exchanges, "exchanges", "exchange"),
    (Section::Queues, "queues", "queue"),
    (Section::Bindings, "bindings", BINDING),
    (Section::Shovels, "parameters", "parameter"),
];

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
    /// Returns whether the section can be imported into a single virtual host.
    pub(super) fn is_per_vhost(self) -> bool {
        matches!(
            self,
            Self::Parameters
                | Self::Policies
                | Self::Exchanges
                | Self::Queues
                | Self::Bindings
                | Self::Shovels
        )
    }

    /// Returns whether an object in the section's list is imported with this section.
    pub(super) fn includes(self, object: &Value) -> bool {
        match self {
            Self::Parameters => object["component"] != shovel::COMPONENT,
            Self::Shovels => object["component"] == shovel::COMPONENT,
            _ => true,
        }
    }
}

/// Returns the unknown keys of a file.
pub(super) fn unknown_keys(file: &Map<String, Value>) -> impl Iterator<Item = &str> {
    let is_known = |key: &str| {
        SECTIONS.iter().any(|(_, name, _)| *name == key) || METADATA_KEYS.contains(&key) || key == "limits"
    };
    file.keys().map(String::as_str).filter(move |key| !is_known(key))
}
