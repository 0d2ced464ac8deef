//! Restoring a topology from its rows after a restart.

use std::fmt;
use std::sync::Arc;

use amq_protocol::types::FieldTable;

use crate::broker::arguments::{QueueSettings, known_arguments};
use crate::broker::ids::{Home, MailboxLayout, QueueId};
use crate::broker::policy::{ObjectKind, Policy};
use crate::protocol::error::AmqpError;
use crate::protocol::table;

use super::bindings::Binding;
use super::cluster_version::VersionHistory;
use super::exchanges::ExchangeEntry;
use super::memory::exchange_bytes;
use super::queues::{QueueDeclaration, is_replicated};
use super::vhost::Vhost;
use super::{Command, Destination, MigrationState, QueueEntry, Row, RowKey, Topology, errors};

/// A row that is inconsistent with the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreError {
    /// The row and the reason.
    pub text: String,
}

impl RestoreError {
    fn new(row: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self { text: format!("{row} cannot be restored: {reason}") }
    }
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for RestoreError {}

impl Topology {
    /// Restores a topology from its rows, which may be in any order.
    ///
    /// # Errors
    /// If a row refers to an object without a row, or has invalid arguments.
    pub fn restore(layout: MailboxLayout, rows: impl Iterator<Item = Row>) -> Result<Self, RestoreError> {
        let (topology, errors) = Self::restore_consistent(layout, rows);
        errors.into_iter().next().map_or(Ok(topology), |(_, error)| Err(error))
    }

    /// Restores a topology without the rows that are inconsistent with the others. Returns the keys of these
    /// rows, and the reasons.
    pub fn restore_consistent(
        layout: MailboxLayout,
        rows: impl Iterator<Item = Row>,
    ) -> (Self, Vec<(RowKey, RestoreError)>) {
        let mut rows: Vec<Row> = rows.collect();
        rows.sort_by_key(Row::restore_order);
        let (mut topology, mut errors) = (Self::new(layout), Vec::new());
        for row in rows {
            let key = row.key();
            errors.extend(topology.restore_row(row).err().map(|error| (key, error)));
        }
        topology.vhosts.values_mut().for_each(|vhost| vhost.restore_exchange_policies(&mut topology.queues));
        (topology, errors)
    }

    fn restore_row(&mut self, row: Row) -> Result<(), RestoreError> {
        match row {
            Row::ClusterVersions(raises) => self.versions = VersionHistory::restore(raises),
            Row::Counter { next_queue } => self.queues.resume_ids_at(next_queue),
            Row::User { name, password_hash, tags } => drop(self.users.put(&name, password_hash, tags)),
            Row::Permission { user, vhost, spec } => {
                let object = format!("the permissions of user '{user}' in vhost '{vhost}'");
                let restored = self.apply(Command::SetPermissions { user, vhost, spec });
                restored.map_err(|error| RestoreError::new(object, error))?;
            }
            Row::TopicPermission { user, vhost, exchange, spec } => {
                let object = format!("the topic permissions of user '{user}' in vhost '{vhost}'");
                let restored = self.apply(Command::SetTopicPermissions { user, vhost, exchange, spec });
                restored.map_err(|error| RestoreError::new(object, error))?;
            }
            Row::Vhost { name } => {
                let vhost = Vhost::new(&name);
                self.vhosts.insert(Arc::clone(&vhost.name), vhost);
            }
            Row::Exchange { vhost, name, kind, durable, auto_delete, internal, delay_queue, arguments } => {
                let object = format!("exchange '{name}'");
                if self.exchange(&vhost, &name).is_some() {
                    return Err(RestoreError::new(object, "it exists already"));
                }
                if delay_queue.is_some_and(|(id, _)| self.queues.get(id).is_some()) {
                    return Err(RestoreError::new(object, "the ID of its internal queue is in use"));
                }
                let vhost_name = Arc::clone(&self.vhost_for_row(&vhost, &object)?.name);
                let delay_queue = delay_queue.map(|(id, home)| {
                    let home = self.queues.restore_home(id, home, durable);
                    self.queues.add_delay_queue(id, &vhost_name, &name, (durable, home))
                });
                let exchange = ExchangeEntry::new(&name, kind, arguments);
                let exchange = ExchangeEntry { durable, auto_delete, internal, delay_queue, ..exchange };
                let vhost = self.vhost_for_row(&vhost, &object)?;
                vhost.object_bytes += exchange_bytes(&exchange);
                vhost.exchanges.insert(exchange);
            }
            Row::Queue {
                id,
                vhost,
                name,
                durable,
                exclusive,
                auto_delete,
                arguments,
                home,
                paused,
                migration,
            } => {
                // `generated` only matters when a client declares the queue.
                let declaration =
                    QueueDeclaration { generated: false, durable, exclusive, auto_delete, arguments };
                self.restore_queue(id, &vhost, &name, declaration, (home, paused, migration))?;
            }
            Row::InternalQueue { vhost, exchange, id, home } => {
                self.restore_internal_queue(&vhost, &exchange, id, home)?;
            }
            Row::HalfQueue { vhost, exchange, id, home } => {
                let object = format!("the half messages of exchange '{exchange}'");
                let restored = self.restore_half_queue(&vhost, &exchange, id, home);
                restored.ok_or_else(|| {
                    RestoreError::new(object, "the exchange is missing or the ID is in use")
                })?;
            }
            Row::Parameter { name, value } => drop(self.parameters.put(name, Some(value))),
            Row::Shovel { vhost, name, spec } => {
                let object = format!("shovel '{name}'");
                let restored =
                    self.apply(Command::PutShovel { vhost, name, spec: Some(spec), expected: None });
                restored.map_err(|error| RestoreError::new(object, error))?;
            }
            Row::Binding { vhost, source, destination, routing_key, arguments } => {
                self.restore_binding(&vhost, &source, &destination, &routing_key, &arguments)?;
            }
            Row::Policy { vhost, scope, name, spec } => {
                let object = format!("policy '{name}'");
                let policy =
                    Policy::new(&name, scope, spec).map_err(|reason| RestoreError::new(&object, reason))?;
                self.vhost_for_row(&vhost, &object)?.policies.in_scope_mut(scope).insert(policy);
            }
            Row::VhostSettings { vhost, settings } => {
                self.vhost_for_row(&vhost, "a setting")?.settings = settings;
            }
            Row::UserLimits { user, limits } => {
                let missing =
                    |_| RestoreError::new(format!("the limits of user '{user}'"), "the user does not exist");
                self.users.get_mut(&user).map_err(missing)?.limits = limits;
            }
            // The node reads the rows of the cluster itself.
            Row::Cluster { .. } => {}
        }
        Ok(())
    }

    fn restore_queue(
        &mut self,
        id: QueueId,
        vhost: &str,
        name: &str,
        declaration: QueueDeclaration,
        (home, paused, migration): (Option<Home>, bool, Option<MigrationState>),
    ) -> Result<(), RestoreError> {
        let object = format!("queue '{name}'");
        let predecessor = migration.and_then(|migration| migration.predecessor).map(|(id, _)| id);
        let is_used = |id: QueueId| self.queues.get(id).is_some();
        if is_used(id) || predecessor.is_some_and(is_used) || self.queue(vhost, name).is_some() {
            return Err(RestoreError::new(object, "its ID or name is in use"));
        }
        let QueueDeclaration { durable, exclusive, auto_delete, arguments, .. } = declaration;
        let known = known_arguments(&arguments, self.versions.of_queue(id));
        let mut settings =
            QueueSettings::parse(&known, name, vhost).map_err(|error| RestoreError::new(&object, error))?;
        let restore_error = |error: AmqpError| RestoreError::new(&object, error);
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| restore_error(errors::no_vhost(vhost)))?;
        let effective_policy = vhost.policies.effective(ObjectKind::Queue(settings.queue_type), name);
        if let Some(policy) = &effective_policy {
            settings = settings.with_policy(&known, &policy.definition);
        }
        let is_replicated = is_replicated(&settings, durable, effective_policy.as_deref());
        let home = self.queues.restore_home(id, home, is_replicated);
        let queue = Arc::new(QueueEntry {
            durable,
            exclusive,
            auto_delete,
            arguments,
            settings,

            effective_policy,
            paused,
            migration,
            cluster_version: self.versions.of_queue(id),
            ..self.queues.plain_entry(id, home, &vhost.name, name)
        });
        vhost.add_queue(&queue, &mut self.queues);
        self.queues.add_predecessor(&queue);
        // In case the counter row is missing. Otherwise this has no effect.
        self.queues.resume_ids_at(id.0 + 1);
        Ok(())
    }

    fn restore_internal_queue(
        &mut self,
        vhost: &str,
        exchange: &str,
        id: QueueId,
        home: Option<Home>,
    ) -> Result<(), RestoreError> {
        let object = format!("the internal queue of exchange '{exchange}'");
        if self.queues.get(id).is_some() {
            return Err(RestoreError::new(object, "its ID is in use"));
        }
        let vhost = self
            .vhosts
            .get_mut(vhost)
            .ok_or_else(|| RestoreError::new(&object, "its vhost does not exist"))?;
        let slot = vhost.exchange_slot(exchange).map_err(|error| RestoreError::new(&object, error))?;
        let home = self.queues.restore_home(id, home, true);
        self.queues.add_internal_queue(id, &vhost.name, vhost.exchanges.get_mut(slot), home);
        self.queues.resume_ids_at(id.0 + 1);
        Ok(())
    }

    /// The queue gets its settings when the policies of the exchanges are restored.
    fn restore_half_queue(&mut self, vhost: &str, name: &str, id: QueueId, home: Option<Home>) -> Option<()> {
        let vhost = self.vhosts.get_mut(vhost).filter(|_| self.queues.get(id).is_none())?;
        let exchange = vhost.exchanges.get_mut(vhost.exchanges.find(name)?);
        let home = self.queues.restore_home(id, home, exchange.durable);
        exchange.half_queue =
            Some(self.queues.add_delay_queue(id, &vhost.name, name, (exchange.durable, home)));
        Some(())
    }

    fn restore_binding(
        &mut self,
        vhost: &str,
        source: &str,
        destination: &Destination,
        routing_key: &str,
        arguments: &FieldTable,
    ) -> Result<(), RestoreError> {
        let object = format!("binding from '{source}' to '{}'", destination.name());
        let vhost = self.vhost_for_row(vhost, &object)?;
        let restore_error = |error: AmqpError| RestoreError::new(&object, error);
        let source = vhost.exchange_slot(source).map_err(restore_error)?;
        let name = destination.name();
        let (destination, _) = vhost.destination(destination).map_err(restore_error)?;
        let arguments = table::from_field_table(arguments).into();
        let binding = Binding { destination, source, key: routing_key.into(), arguments };
        if !vhost.bindings.contains(&binding) {
            vhost.add_binding(binding, name);
        }
        Ok(())
    }

    fn vhost_for_row(&mut self, name: &str, object: &str) -> Result<&mut Vhost, RestoreError> {
        self.vhost_mut(name).map_err(|error| RestoreError::new(object, error))
    }
}
