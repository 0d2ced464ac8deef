//! Settings of vhosts and users: descriptions, default queue types and limits.

use serde::{Deserialize, Serialize};

use crate::broker::arguments::QueueType;
use crate::broker::versions;
use crate::protocol::error::AmqpError;

use super::errors::{self, precondition_failed};
use super::users::User;
use super::vhost::Vhost;
use super::{Change, Outcome, Row, Topology};

/// Settings of a vhost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostSettings {
    /// Free text for users.
    pub description: String,
    /// Tags, separated by commas.
    pub tags: String,
    /// The type of queues declared without one, if it is not `classic`.
    pub default_queue_type: Option<String>,
    pub limits: VhostLimits,
    /// Whether the vhost is protected from deletion.
    pub is_protected: bool,
}

/// Limits of a vhost; `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VhostLimits {
    /// Maximum number of connections.
    pub max_connections: Option<u64>,
    /// Maximum number of queues.
    pub max_queues: Option<u64>,
}

/// Limits of a user; `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserLimits {
    /// Maximum number of connections.
    pub max_connections: Option<u64>,
    /// Maximum number of channels on all connections together.
    pub max_channels: Option<u64>,
}

impl Vhost {
    /// Fails if the vhost has reached its limit of queues.
    pub(super) fn check_queue_limit(&self, name: &str) -> Result<(), AmqpError> {
        match self.settings.limits.max_queues {
            Some(limit) if self.queues.len() as u64 >= limit => Err(precondition_failed(format!(
                "cannot declare queue '{name}': queue limit in vhost '{}' ({limit}) is reached",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the row of the settings, if any are set.
    pub(super) fn settings_row(&self) -> Option<Row> {
        let is_set = self.settings != VhostSettings::default();
        is_set.then(|| Row::VhostSettings { vhost: self.name.to_string(), settings: self.settings.clone() })
    }

    /// Replaces the settings. Returns the changes of rows to persist.
    fn update_settings(&mut self, settings: VhostSettings) -> Vec<Change> {
        let before = self.settings_row();
        self.settings = settings;
        match (before, self.settings_row()) {
            (before, after) if before == after => Vec::new(),
            (_, Some(row)) => vec![Change::Put(row)],
            (Some(before), None) => vec![Change::delete(&before)],
            (None, None) => Vec::new(),
        }
    }
}

impl User {
    /// Returns the row of the limits, if any are set.
    pub(super) fn limits_row(&self) -> Option<Row> {
        let is_limited = self.limits != UserLimits::default();
        is_limited.then(|| Row::UserLimits { user: self.name.to_string(), limits: self.limits })
    }
}

impl Topology {
    pub(super) fn update_vhost_metadata(
        &mut self,
        name: &str,
        description: String,
        tags: String,
        default_queue_type: Option<String>,
    ) -> Result<Outcome, AmqpError> {
        if let Some(name) = default_queue_type.as_deref().filter(|name| !is_supported_queue_type(name)) {
            return Err(precondition_failed(format!("unsupported queue type '{name}'")));
        }
        if default_queue_type.as_deref() == Some(QueueType::Stream.name()) {
            versions::require(self.cluster_version(), versions::QUEUE_TABLES, "a stream")?;
        }
        let vhost = self.vhost_mut(name)?;
        let before = vhost.settings.clone();
        let changes =
            vhost.update_settings(VhostSettings { description, tags, default_queue_type, ..before });
        Ok(Outcome { changes, ..Outcome::default() })
    }

    pub(super) fn protect_vhost(&mut self, name: &str, is_protected: bool) -> Result<Outcome, AmqpError> {
        let vhost = self.vhost_mut(name)?;
        let changes = vhost.update_settings(VhostSettings { is_protected, ..vhost.settings.clone() });
        Ok(Outcome { changes, ..Outcome::default() })
    }

    pub(super) fn set_vhost_limits(&mut self, name: &str, limits: VhostLimits) -> Result<Outcome, AmqpError> {
        let vhost = self.vhost_mut(name)?;
        let changes = vhost.update_settings(VhostSettings { limits, ..vhost.settings.clone() });
        Ok(Outcome { changes, ..Outcome::default() })
    }

    pub(super) fn set_user_limits(&mut self, name: &str, limits: UserLimits) -> Result<Outcome, AmqpError> {
        let user = self.users.get_mut(name).ok_or_else(|| errors::no_user(name))?;
        let before = user.limits_row();
        user.limits = limits;
        let changes = match (before, user.limits_row()) {
            (_, Some(row)) => vec![Change::Put(row)],
            (Some(before), None) => vec![Change::delete(&before)],
            (None, None) => Vec::new(),
        };
        Ok(Outcome { changes, ..Outcome::default() })
    }

    /// Returns the settings of a vhost.
    #[must_use]
    pub fn vhost_settings(&self, name: &str) -> Option<&VhostSettings> {
        Some(&self.vhosts.get(name)?.settings)
    }
}

fn is_supported_queue_type(name: &str) -> bool {
    QueueType::ALL.iter().any(|supported| supported.name() == name)
}
