//! Permissions of users in vhosts.

use std::sync::Arc;

use crate::broker::rights::{Permission, PermissionSpec, TopicPermission, TopicPermissionSpec, VhostRights};
use crate::protocol::error::AmqpError;
use crate::protocol::reply_code::ReplyCode;

use super::errors::{self, precondition_failed};
use super::users::User;
use super::{Change, Outcome, Row, Topology};

impl User {
    /// Returns the rows of the user's permissions.
    pub(super) fn permission_rows(&self) -> Vec<Row> {
        self.permissions.iter().flat_map(|(vhost, rights)| self.permission_rows_in(vhost, rights)).collect()
    }

    fn permission_rows_in(&self, vhost: &str, rights: &VhostRights) -> Vec<Row> {
        let permission = rights.permission.iter().map(|permission| Row::Permission {
            user: self.name.to_string(),
            vhost: vhost.to_owned(),
            spec: permission.spec(),
        });
        let topics = rights.topics.iter().map(|(exchange, topic)| Row::TopicPermission {
            user: self.name.to_string(),
            vhost: vhost.to_owned(),
            exchange: exchange.clone(),
            spec: topic.spec().clone(),
        });
        permission.chain(topics).collect()
    }

    /// Changes the user's permissions in a vhost.
    fn update_permissions<T>(&mut self, vhost: &Arc<str>, change: impl FnOnce(&mut VhostRights) -> T) -> T {
        let rights = self.permissions.entry(Arc::clone(vhost)).or_default();
        let changed = change(Arc::make_mut(rights));
        if rights.is_empty() {
            self.permissions.remove(vhost);
        }
        changed
    }
}

impl Topology {
    pub(super) fn set_permissions(
        &mut self,
        user: &str,
        vhost: &str,
        spec: PermissionSpec,
    ) -> Result<Outcome, AmqpError> {
        let permission = Permission::new(spec.clone()).map_err(precondition_failed)?;
        self.update_permissions(user, vhost, |user, vhost| {
            let row = Row::Permission { user: user.name.to_string(), vhost: vhost.to_string(), spec };
            let previous = user.update_permissions(vhost, |rights| rights.permission.replace(permission));
            Ok((previous.is_none(), vec![Change::Put(row)]))
        })
    }

    pub(super) fn clear_permissions(&mut self, user: &str, vhost: &str) -> Result<Outcome, AmqpError> {
        self.update_permissions(user, vhost, |user, vhost| {
            let missing = || not_found(&format!("permissions for user '{}' in vhost '{vhost}'", user.name));
            let name = user.name.to_string();
            let row =
                Row::Permission { user: name, vhost: vhost.to_string(), spec: PermissionSpec::default() };
            let previous = user.permissions.get(vhost).is_some_and(|rights| rights.permission.is_some());
            if !previous {
                return Err(missing());
            }
            user.update_permissions(vhost, |rights| rights.permission = None);
            Ok((false, vec![Change::delete(&row)]))
        })
    }

    pub(super) fn set_topic_permissions(
        &mut self,
        user: &str,
        vhost: &str,
        exchange: String,
        spec: TopicPermissionSpec,
    ) -> Result<Outcome, AmqpError> {
        let topic = TopicPermission::new(spec.clone(), user, vhost).map_err(precondition_failed)?;
        self.update_permissions(user, vhost, |user, vhost| {
            let (name, exchange_name) = (user.name.to_string(), exchange.clone());
            let row =
                Row::TopicPermission { user: name, vhost: vhost.to_string(), exchange: exchange_name, spec };
            let previous = user.update_permissions(vhost, |rights| rights.topics.insert(exchange, topic));
            Ok((previous.is_none(), vec![Change::Put(row)]))
        })
    }

    pub(super) fn clear_topic_permissions(
        &mut self,
        user: &str,
        vhost: &str,
        exchange: Option<&str>,
    ) -> Result<Outcome, AmqpError> {
        self.update_permissions(user, vhost, |user, vhost| {
            let is_selected = |name: &str| exchange.is_none_or(|exchange| exchange == name);
            let rights = user.permissions.get(vhost).cloned().unwrap_or_default();
            let rows = user.permission_rows_in(vhost, &rights);
            let rows = rows
                .iter()
                .filter(|row| matches!(row, Row::TopicPermission { exchange, .. } if is_selected(exchange)));
            let changes: Vec<_> = rows.map(Change::delete).collect();
            if changes.is_empty() {
                return Err(not_found(&format!(
                    "topic permissions for user '{}' in vhost '{vhost}'",
                    user.name
                )));
            }
            user.update_permissions(vhost, |rights| rights.topics.retain(|name, _| !is_selected(name)));
            Ok((false, changes))
        })
    }

    /// Removes all permissions in a deleted vhost.
    pub(super) fn remove_permissions(&mut self, vhost: &str) -> Vec<Change> {
        let mut changes = Vec::new();
        for user in self.users.values_mut() {
            let Some(rights) = user.permissions.remove(vhost) else { continue };
            changes.extend(user.permission_rows_in(vhost, &rights).iter().map(Change::delete));
        }
        changes.sort_by_cached_key(Change::key);
        changes
    }

    /// Changes a user's permissions in a vhost. Open connections notice it by the version.
    fn update_permissions(
        &mut self,
        user: &str,
        vhost: &str,
        change: impl FnOnce(&mut User, &Arc<str>) -> Result<(bool, Vec<Change>), AmqpError>,
    ) -> Result<Outcome, AmqpError> {
        let vhost = Arc::clone(&self.vhost(vhost)?.name);
        let user = self.users.get_mut(user).ok_or_else(|| errors::no_user(user))?;
        let mut updated = user.clone();
        let (created, changes) = change(&mut updated, &vhost)?;
        *user = updated;
        self.version += 1;
        Ok(Outcome { created, changes, ..Outcome::default() })
    }
}

fn not_found(object: &str) -> AmqpError {
    AmqpError::channel(ReplyCode::NotFound, format!("no {object}"))
}
