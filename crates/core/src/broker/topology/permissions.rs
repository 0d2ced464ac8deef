//! Permissions of users in vhosts.

use std::sync::Arc;

use crate::broker::rights::{Permission, PermissionSpec, TopicPermission, VhostRights};
use crate::protocol::error::{AmqpError, not_found};

use super::users::User;
use super::{Change, Outcome, Row};

impl User {
    /// Returns the rows of the user's permissions.
    pub(super) fn permission_rows(&self) -> Vec<Row> {
        self.permissions.iter().flat_map(|(vhost, rights)| self.permission_rows_in(vhost, rights)).collect()
    }

    pub(super) fn permission_rows_in(&self, vhost: &str, rights: &VhostRights) -> Vec<Row> {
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

    pub(super) fn set_permissions(&mut self, vhost: &Arc<str>, permission: Permission) -> Outcome {
        let row = Row::Permission {
            user: self.name.to_string(),
            vhost: vhost.to_string(),
            spec: permission.spec(),
        };
        let previous = self.update_permissions(vhost, |rights| rights.permission.replace(permission));
        Outcome { created: previous.is_none(), ..Outcome::of([Change::Put(row)]) }
    }

    pub(super) fn clear_permissions(&mut self, vhost: &Arc<str>) -> Result<Outcome, AmqpError> {
        if self.permissions.get(vhost).is_none_or(|rights| rights.permission.is_none()) {
            return Err(self.not_found("permissions", vhost));
        }
        self.update_permissions(vhost, |rights| rights.permission = None);
        let (user, vhost) = (self.name.to_string(), vhost.to_string());
        Ok(Outcome::of([Change::delete(&Row::Permission { user, vhost, spec: PermissionSpec::default() })]))
    }

    pub(super) fn set_topic_permissions(
        &mut self,
        vhost: &Arc<str>,
        exchange: String,
        topic: TopicPermission,
    ) -> Outcome {
        let (user, spec) = (self.name.to_string(), topic.spec().clone());
        let row = Row::TopicPermission { user, vhost: vhost.to_string(), exchange: exchange.clone(), spec };
        let previous = self.update_permissions(vhost, |rights| rights.topics.insert(exchange, topic));
        Outcome { created: previous.is_none(), ..Outcome::of([Change::Put(row)]) }
    }

    pub(super) fn clear_topic_permissions(
        &mut self,
        vhost: &Arc<str>,
        exchange: Option<&str>,
    ) -> Result<Outcome, AmqpError> {
        let is_selected = |name: &str| exchange.is_none_or(|exchange| exchange == name);
        let rights = self.permissions.get(vhost).cloned().unwrap_or_default();
        let mut rows = self.permission_rows_in(vhost, &rights);
        rows.retain(|row| matches!(row, Row::TopicPermission { exchange, .. } if is_selected(exchange)));
        if rows.is_empty() {
            return Err(self.not_found("topic permissions", vhost));
        }
        self.update_permissions(vhost, |rights| rights.topics.retain(|name, _| !is_selected(name)));
        Ok(Outcome::of(rows.iter().map(Change::delete)))
    }

    fn not_found(&self, kind: &str, vhost: &str) -> AmqpError {
        not_found(format!("no {kind} for user '{}' in vhost '{vhost}'", self.name))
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
