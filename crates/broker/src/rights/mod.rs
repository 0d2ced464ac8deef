//! Permissions of users for queues and exchanges in a vhost (RabbitMQ: Access Control).
//!
//! - `permission`: configure, write and read permissions by queue and exchange name
//! - `topic`: write and read permissions by routing key of topic exchanges
//! - `scope`: permissions from OAuth 2 scopes
//! - `private`: messages that only one connection may see
//!
//! Permissions are checked once for each route that a channel caches, not for each message. A change of
//! permissions invalidates all caches.

mod permission;
mod private;
mod scope;
mod topic;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use permission::{Permission, PermissionSpec};
pub use private::private_to;
pub use scope::Scopes;
pub use topic::{MqttClient, TopicPermission, TopicPermissionSpec};

/// Name of the default exchange in permissions.
pub const DEFAULT_EXCHANGE: &str = "amq.default";

/// An operation on a queue or exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Right {
    /// Declare and delete.
    Configure,
    /// Publish to an exchange, or bind a destination.
    Write,
    /// Consume from a queue, or bind a source.
    Read,
}

impl Right {
    /// Returns the name in RabbitMQ's API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// Permissions of a user in one vhost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VhostRights {
    /// Without a permission the user has no access to the vhost.
    pub permission: Option<Permission>,
    /// Permissions by topic exchange. All routing keys of other exchanges are allowed.
    pub topics: BTreeMap<String, TopicPermission>,
}

impl VhostRights {
    #[must_use]
    pub fn allows(&self, right: Right, name: &str) -> bool {
        self.permission.as_ref().is_some_and(|permission| permission.allows(right, name))
    }

    /// Whether the user may use a routing key of a topic exchange.
    #[must_use]
    pub fn allows_key(&self, right: Right, exchange: &str, key: &str, client: Option<&MqttClient>) -> bool {
        self.topics.get(exchange).is_none_or(|topic| {
            client.map_or_else(|| topic.allows(right, key), |client| topic.allows_client(right, key, client))
        })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.permission.is_none() && self.topics.is_empty()
    }
}
