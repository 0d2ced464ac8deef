//! Users: name, password hash, tags and limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_protocol::error::AmqpError;

use crate::maps::PersistentMap;
use crate::rights::VhostRights;

use super::{Change, Outcome, Row, errors};

/// A user who may log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name, unique on the node.
    pub name: Arc<str>,
    /// The password hash, whose format names the algorithm. If empty, every password is rejected.
    pub password_hash: String,
    /// Tags such as `administrator`, separated by commas.
    pub tags: String,
    pub limits: UserLimits,
    /// Permissions by vhost.
    pub permissions: BTreeMap<Arc<str>, Arc<VhostRights>>,
}

/// Limits of a user; `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserLimits {
    pub max_connections: Option<u64>,
    /// Maximum number of channels on all connections together.
    pub max_channels: Option<u64>,
}

impl UserLimits {
    /// Returns the limits with their names in the HTTP API and in events.
    #[must_use]
    pub fn named(self) -> [(&'static str, Option<u64>); 2] {
        [("max-connections", self.max_connections), ("max-channels", self.max_channels)]
    }
}

impl User {
    /// Returns the individual tags.
    pub fn tag_list(&self) -> impl Iterator<Item = &str> {
        self.tags.split(',').map(str::trim).filter(|tag| !tag.is_empty())
    }

    #[must_use]
    pub fn is_administrator(&self) -> bool {
        self.tag_list().any(|tag| tag == "administrator")
    }

    /// Returns the user's permissions in a vhost; `None` means no access.
    #[must_use]
    pub fn permissions_in(&self, vhost: &str) -> Option<&Arc<VhostRights>> {
        self.permissions.get(vhost)
    }

    fn row(&self) -> Row {
        Row::User {
            name: self.name.to_string(),
            password_hash: self.password_hash.clone(),
            tags: self.tags.clone(),
        }
    }

    /// Returns the row of the limits, if any are set.
    fn limits_row(&self) -> Option<Row> {
        let is_limited = self.limits != UserLimits::default();
        is_limited.then(|| Row::UserLimits { user: self.name.to_string(), limits: self.limits })
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> {
        let permissions =
            self.permissions.iter().flat_map(|(vhost, rights)| self.permission_rows(vhost, rights));
        std::iter::once(self.row()).chain(self.limits_row()).chain(permissions)
    }

    pub(super) fn set_limits(&mut self, limits: UserLimits) -> Outcome {
        let before = self.limits_row();
        self.limits = limits;
        Outcome::of(Change::between(before, self.limits_row()))
    }
}

/// Users by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Users(PersistentMap<Arc<str>, User>);

impl Users {
    pub(super) fn get(&self, name: &str) -> Option<&User> {
        self.0.get(name)
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Result<&mut User, AmqpError> {
        self.0.get_mut(name).ok_or_else(|| errors::no_user(name))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &User> {
        self.0.values()
    }

    /// Creates a user without limits and permissions, or replaces password and tags.
    pub(super) fn put(&mut self, name: &str, password_hash: String, tags: String) -> Outcome {
        let before = self.0.get(name).cloned();
        let created = before.is_none();
        let (limits, permissions) = before.map(|user| (user.limits, user.permissions)).unwrap_or_default();
        let user = User { name: name.into(), password_hash, tags, limits, permissions };
        let outcome = Outcome::of_put(user.row(), created);
        self.0.insert_mut(Arc::clone(&user.name), user);
        outcome
    }

    pub(super) fn delete(&mut self, name: &str) -> Result<Outcome, AmqpError> {
        let user = self.0.get(name).cloned().ok_or_else(|| errors::no_user(name))?;
        self.0.remove_mut(name);
        Ok(Outcome { deleted_user: Some(name.to_owned()), ..Outcome::of_deleted(user.rows()) })
    }

    /// Removes all permissions in a deleted vhost.
    pub(super) fn remove_vhost(&mut self, vhost: &str) -> Vec<Change> {
        let mut changes = Vec::new();
        let before = self.0.clone();
        for name in before.values().filter(|user| user.permissions.contains_key(vhost)).map(|user| &user.name)
        {
            let Some(user) = self.0.get_mut(name) else { continue };
            let Some(rights) = user.permissions.remove(vhost) else { continue };
            changes.extend(user.permission_rows(vhost, &rights).into_iter().map(Change::delete));
        }
        changes.sort_by_cached_key(Change::key);
        changes
    }
}
