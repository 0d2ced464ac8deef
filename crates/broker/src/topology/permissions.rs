//! Permissions of users in vhosts.

use std::sync::Arc;

use warren_protocol::error::{AmqpError, not_found};

use crate::rights::{Permission, TopicPermission, VhostRights};

use super::users::User;
use super::{Outcome, Row};

impl User {
    /// Returns the rows of the user's permissions in a vhost.
    pub(super) fn permission_rows(&self, vhost: &str, rights: &VhostRights) -> Vec<Row> {
        let permission = rights.permission.iter().map(|permission| self.permission_row(vhost, permission));
        let topics = rights.topics.iter().map(|(exchange, topic)| self.topic_row(vhost, exchange, topic));
        permission.chain(topics).collect()
    }

    fn permission_row(&self, vhost: &str, permission: &Permission) -> Row {
        Row::Permission { user: self.name.to_string(), vhost: vhost.to_owned(), spec: permission.spec() }
    }

    fn topic_row(&self, vhost: &str, exchange: &str, topic: &TopicPermission) -> Row {
        let (user, spec) = (self.name.to_string(), topic.spec().clone());
        Row::TopicPermission { user, vhost: vhost.to_owned(), exchange: exchange.to_owned(), spec }
    }

    pub(super) fn set_permissions(&mut self, vhost: &Arc<str>, permission: Permission) -> Outcome {
        let row = self.permission_row(vhost, &permission);
        let previous = self.update_permissions(vhost, |rights| rights.permission.replace(permission));
        Outcome::of_put(row, previous.is_none())
    }

    pub(super) fn clear_permissions(&mut self, vhost: &Arc<str>) -> Result<Outcome, AmqpError> {
        let permission = self.permissions.get(vhost).and_then(|rights| rights.permission.as_ref());
        let row = self.permission_row(vhost, permission.ok_or_else(|| self.not_found("permissions", vhost))?);
        self.update_permissions(vhost, |rights| rights.permission = None);
        Ok(Outcome::of_deleted([row]))
    }

    pub(super) fn set_topic_permissions(
        &mut self,
        vhost: &Arc<str>,
        exchange: String,
        topic: TopicPermission,
    ) -> Outcome {
        let row = self.topic_row(vhost, &exchange, &topic);
        let previous = self.update_permissions(vhost, |rights| rights.topics.insert(exchange, topic));
        Outcome::of_put(row, previous.is_none())
    }

    pub(super) fn clear_topic_permissions(
        &mut self,
        vhost: &Arc<str>,
        exchange: Option<&str>,
    ) -> Result<Outcome, AmqpError> {
        let is_selected = |name: &str| exchange.is_none_or(|exchange| exchange == name);
        let rights = self.permissions.get(vhost).cloned().unwrap_or_default();
        let mut rows = self.permission_rows(vhost, &rights);
        rows.retain(|row| matches!(row, Row::TopicPermission { exchange, .. } if is_selected(exchange)));
        if rows.is_empty() {
            return Err(self.not_found("topic permissions", vhost));
        }
        self.update_permissions(vhost, |rights| rights.topics.retain(|name, _| !is_selected(name)));
        Ok(Outcome::of_deleted(rows))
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
