//! Users: name, password hash and tags.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::broker::rights::VhostRights;
use crate::protocol::error::AmqpError;

use super::settings::UserLimits;
use super::{Change, Outcome, Row, Topology, errors};

/// A user who may log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name, unique on the node.
    pub name: Arc<str>,
    /// The password hash, whose format names the algorithm. If empty, every password is rejected.
    pub password_hash: String,
    /// Tags such as `administrator`, separated by commas.
    pub tags: String,
    /// Limits for connections and channels.
    pub limits: UserLimits,
    /// Permissions by vhost.
    pub permissions: BTreeMap<Arc<str>, Arc<VhostRights>>,
}

impl User {
    /// Creates a user without permissions.
    pub(super) fn new(name: &str, password_hash: String, tags: String) -> Self {
        let (limits, permissions) = (UserLimits::default(), BTreeMap::new());
        Self { name: name.into(), password_hash, tags, limits, permissions }
    }

    /// Returns the individual tags.
    pub fn tag_list(&self) -> impl Iterator<Item = &str> {
        self.tags.split(',').map(str::trim).filter(|tag| !tag.is_empty())
    }

    /// Returns the user's permissions in a vhost; `None` means no access.
    #[must_use]
    pub fn permissions_in(&self, vhost: &str) -> Option<&Arc<VhostRights>> {
        self.permissions.get(vhost)
    }

    pub(super) fn row(&self) -> Row {
        Row::User {
            name: self.name.to_string(),
            password_hash: self.password_hash.clone(),
            tags: self.tags.clone(),
        }
    }
}

impl Topology {
    pub(super) fn put_user(&mut self, name: &str, password_hash: String, tags: String) -> Outcome {
        let before = self.users.remove(name);
        let created = before.is_none();
        let before = before.unwrap_or_else(|| User::new(name, String::new(), String::new()));
        let user = User { password_hash, tags, ..before };
        let changes = vec![Change::Put(user.row())];
        self.users.insert(Arc::clone(&user.name), user);
        Outcome { created, changes, ..Outcome::default() }
    }

    pub(super) fn delete_user(&mut self, name: &str) -> Result<Outcome, AmqpError> {
        let user = self.users.remove(name).ok_or_else(|| errors::no_user(name))?;
        let mut changes = vec![Change::delete(&user.row())];
        changes.extend(user.limits_row().map(|row| Change::delete(&row)));
        changes.extend(user.permission_rows().iter().map(Change::delete));
        self.version += 1;
        Ok(Outcome { changes, ..Outcome::default() })
    }
}
