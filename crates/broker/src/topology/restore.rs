//! Restoring a topology from its rows after a restart.

use std::error::Error;
use std::sync::Arc;

use amq_protocol::types::FieldTable;

use crate::arguments::QueueSettings;
use crate::ids::{ConnectionId, Home, MailboxLayout, QueueId};
use crate::policy::{ObjectKind, Policy};
use crate::role::QueueRole;

use super::bindings::Binding;
use super::exchanges::ExchangeEntry;
use super::memory::exchange_bytes;
use super::mqtt_sessions::{set_session, set_subscription};
use super::queues::asks_for_replicas;
use super::vhost::Vhost;
use super::{Command, LARGE_VHOST_BYTES, MigrationState, QueueEntry, Row, RowKey, Topology, errors};

/// A row that is inconsistent with the others.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct RestoreError {
    /// The row and the reason.
    pub text: String,
}

/// Reason why a row cannot be restored.
type Reason = Box<dyn Error>;

/// The properties in the row of a queue.
struct StoredQueue {
    durable: bool,
    exclusive: Option<ConnectionId>,
    auto_delete: bool,
    arguments: FieldTable,
    previous_arguments: Option<super::PreviousArguments>,
    home: Option<Home>,
    paused: bool,
    restored_below: u64,
    migration: Option<MigrationState>,
}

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
        let mut rows: Vec<_> = rows.map(|row| (row.key(), row)).collect();
        rows.sort_by_cached_key(|(key, _)| key.restore_order());
        let (mut topology, mut errors) = (Self::new(layout), Vec::new());
        for (key, row) in rows {
            let object = describe(&row);
            if let Err(reason) = topology.restore_row(row) {
                errors.push((key, RestoreError { text: format!("{object} cannot be restored: {reason}") }));
            }
        }
        for name in topology.vhosts() {
            let Some(vhost) = topology.vhosts.get_mut(&name) else { continue };
            vhost.restore_exchange_policies(&mut topology.queues);
            topology.has_been_large |= vhost.object_bytes.max(vhost.policies.bytes()) >= LARGE_VHOST_BYTES;
        }
        (topology, errors)
    }

    fn restore_row(&mut self, row: Row) -> Result<(), Reason> {
        match row {
            Row::ClusterVersion(version) => self.set_cluster_version(version),
            Row::Counter { next_queue } => self.queues.resume_ids_at(next_queue),
            Row::User { name, password_hash, tags } => drop(self.users.put(&name, password_hash, tags)),
            Row::UserLimits { user, limits } => {
                self.users.get_mut(&user).or(Err("the user does not exist"))?.limits = limits;
            }
            Row::Permission { user, vhost, spec } => {
                self.apply(Command::SetPermissions { user, vhost, spec })?;
            }
            Row::TopicPermission { user, vhost, exchange, spec } => {
                self.apply(Command::SetTopicPermissions { user, vhost, exchange, spec })?;
            }
            Row::Vhost { name } => {
                let vhost = Vhost::new(&name);
                self.vhosts.insert_mut(Arc::clone(&vhost.name), vhost);
            }
            Row::VhostSettings { vhost, settings } => self.vhost_mut(&vhost)?.settings = settings,
            Row::Exchange {
                vhost,
                name,
                kind,
                durable,
                auto_delete,
                ends_without_bindings,
                internal,
                waiting_queue,
                arguments,
            } => {
                let exchange = ExchangeEntry::new(&name, kind, arguments);
                let exchange =
                    ExchangeEntry { durable, auto_delete, ends_without_bindings, internal, ..exchange };
                self.restore_exchange(&vhost, exchange, waiting_queue)?;
            }
            Row::Queue {
                id,
                vhost,
                name,
                durable,
                exclusive,
                auto_delete,
                arguments,
                previous_arguments,
                home,
                paused,
                restored_below,
                migration,
            } => {
                let stored = StoredQueue {
                    durable,
                    exclusive,
                    auto_delete,
                    arguments,
                    previous_arguments,
                    home,
                    paused,
                    restored_below,
                    migration,
                };
                self.restore_queue(id, &vhost, &name, stored)?;
            }
            Row::HalfQueue { vhost, exchange, id, home } => {
                let restored = self.restore_half_queue(&vhost, &exchange, id, home);
                restored.ok_or("the exchange is missing or the ID is in use")?;
            }
            Row::VhostQueue { vhost, name, role, id, home } => {
                let vhost = self.vhosts.get_mut(&*vhost).filter(|_| self.queues.get(id).is_none());
                let vhost = vhost.ok_or("the vhost is missing or the ID is in use")?;
                let home = self.queues.restore_home(id, home, true);
                vhost.own_queues.add(role, id, home, &name, &mut self.queues);
                self.queues.resume_ids_at(id.0 + 1);
            }
            Row::Parameter { name, value } => self.parameters.insert_mut(name, value),
            Row::DefaultClusterName(name) => self.default_cluster_name = Some(name),
            Row::FencingToken(token) => self.last_fencing_token = token,
            Row::MqttSession { vhost, client_id, state } => {
                set_session(self.vhost_mut(&vhost)?, &client_id, Some(state));
            }
            Row::MqttSubscription { vhost, client_id, subscription } => {
                self.mqtt_session(&vhost, &client_id).ok_or("its session is missing")?;
                set_subscription(
                    self.vhost_mut(&vhost)?,
                    &client_id,
                    &subscription.filter,
                    Some(subscription.options),
                );
            }
            Row::VhostParameter { component, vhost, name, spec } => {
                self.apply(Command::PutVhostParameter {
                    component,
                    vhost,
                    name,
                    spec: Some(spec),
                    expected: None,
                })?;
            }
            Row::Binding { vhost, source, destination, routing_key, arguments } => {
                let vhost = self.vhost_mut(&vhost)?;
                let source = vhost.exchange_slot(&source)?;
                let (hop, _) = vhost.destination(&destination)?;
                let binding = Binding::new(source, hop, &routing_key, &arguments);
                if !vhost.bindings.contains(&binding) {
                    vhost.add_binding(binding, destination.name());
                }
            }
            Row::Policy { vhost, scope, name, spec } => {
                let policy = Policy::new(&name, scope, spec)?;
                self.vhost_mut(&vhost)?.policies.in_scope_mut(scope).insert(policy);
            }
            // The node reads the rows of the cluster itself.
            Row::Cluster { .. } => {}
        }
        Ok(())
    }

    fn restore_exchange(
        &mut self,
        vhost: &str,
        mut exchange: ExchangeEntry,
        waiting_queue: Option<(QueueId, Option<Home>)>,
    ) -> Result<(), Reason> {
        if self.exchange(vhost, &exchange.name).is_some() {
            return Err("it exists already".into());
        }
        if waiting_queue.is_some_and(|(id, _)| self.queues.get(id).is_some()) {
            return Err("the ID of its internal queue is in use".into());
        }
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| errors::no_vhost(vhost))?;
        if let Some((id, home)) = waiting_queue {
            let home = self.queues.restore_home(id, home, true);
            exchange.waiting_queue =
                Some(self.queues.add_exchange_queue(QueueRole::Delayed, id, home, &vhost.name, &exchange));
        }
        vhost.object_bytes += exchange_bytes(&exchange);
        vhost.exchanges.insert(exchange);
        Ok(())
    }

    fn restore_queue(
        &mut self,
        id: QueueId,
        vhost: &str,
        name: &str,
        stored: StoredQueue,
    ) -> Result<(), Reason> {
        let StoredQueue {
            durable,
            exclusive,
            auto_delete,
            arguments,
            previous_arguments,
            home,
            paused,
            restored_below,
            migration,
        } = stored;
        if self.queues.get(id).is_some() || self.queue(vhost, name).is_some() {
            return Err("its ID or name is in use".into());
        }
        let mut settings = QueueSettings::parse(&arguments, name, vhost)?;
        let vhost = self.vhosts.get_mut(vhost).ok_or_else(|| errors::no_vhost(vhost))?;
        let effective_policy = vhost.policies.effective(ObjectKind::Queue(settings.queue_type), name);
        if let Some(policy) = &effective_policy {
            settings = settings.with_policy(&arguments, &policy.definition);
        }
        let is_replicated = self.queues.replicates_durable && durable
            || asks_for_replicas(&settings, exclusive, effective_policy.as_deref());
        let home = self.queues.restore_home(id, home, is_replicated);
        let queue = Arc::new(QueueEntry {
            durable,
            exclusive,
            auto_delete,
            arguments,
            previous_arguments: previous_arguments.map(Arc::new),
            settings,
            effective_policy,
            paused,
            restored_below,
            migration,
            ..self.queues.plain_entry(id, home, &vhost.name, name)
        });
        vhost.add_queue(&queue, &mut self.queues);
        // In case the counter row is missing. Otherwise this has no effect.
        self.queues.resume_ids_at(id.0 + 1);
        Ok(())
    }

    /// The queue gets its settings when the policies of the exchanges are restored.
    fn restore_half_queue(&mut self, vhost: &str, name: &str, id: QueueId, home: Option<Home>) -> Option<()> {
        let vhost = self.vhosts.get_mut(vhost).filter(|_| self.queues.get(id).is_none())?;
        let exchange = vhost.exchanges.get_mut(vhost.exchanges.find(name)?);
        let home = self.queues.restore_home(id, home, true);
        exchange.half_queue =
            Some(self.queues.add_exchange_queue(QueueRole::HalfMessages, id, home, &vhost.name, exchange));
        Some(())
    }
}

/// Names the object of a row in errors.
fn describe(row: &Row) -> String {
    match row {
        Row::UserLimits { user, .. } => format!("the limits of user '{user}'"),
        Row::Permission { user, vhost, .. } => format!("the permissions of user '{user}' in vhost '{vhost}'"),
        Row::TopicPermission { user, vhost, .. } => {
            format!("the topic permissions of user '{user}' in vhost '{vhost}'")
        }
        Row::Exchange { name, .. } => format!("exchange '{name}'"),
        Row::Queue { name, .. } => format!("queue '{name}'"),
        Row::HalfQueue { exchange, .. } => format!("the half messages of exchange '{exchange}'"),
        Row::VhostQueue { vhost, role: QueueRole::Retained, .. } => {
            format!("the retained messages of vhost '{vhost}'")
        }
        Row::VhostQueue { vhost, .. } => format!("the undeliverable messages of vhost '{vhost}'"),
        Row::VhostParameter { component, name, .. } => format!("{} '{name}'", component.name()),
        Row::Binding { source, destination, .. } => {
            format!("binding from '{source}' to '{}'", destination.name())
        }
        Row::MqttSession { client_id, .. } => format!("the session of MQTT client '{client_id}'"),
        Row::MqttSubscription { client_id, .. } => format!("a subscription of MQTT client '{client_id}'"),
        Row::Policy { name, .. } => format!("policy '{name}'"),
        Row::VhostSettings { .. } => "a setting".to_owned(),
        // Restoring these never fails.
        Row::ClusterVersion(_)
        | Row::DefaultClusterName(_)
        | Row::FencingToken(_)
        | Row::Counter { .. }
        | Row::User { .. }
        | Row::Vhost { .. }
        | Row::Parameter { .. }
        | Row::Cluster { .. } => String::new(),
    }
}
