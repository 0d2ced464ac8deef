//! Vhosts: separate namespaces with predeclared exchanges, settings and limits.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_protocol::error::{AmqpError, Cause, precondition_failed};

use crate::arguments::QueueType;
use crate::exchange::ExchangeKind;
use crate::maps::{PersistentMap, PersistentSortedSet};

use super::bindings::{Binding, BindingRequest};
use super::errors::without_line_breaks;
use super::exchanges::{ExchangeEntry, Exchanges};
use super::mqtt_sessions::Sessions;
use super::policies::Policies;
use super::queues::Queues;
use super::vhost_queues::VhostQueues;
use super::{Change, Command, Outcome, QueueEntry, Row};

/// Name, type, and whether the exchange is internal. The default exchange is built into the routing.
const PREDECLARED: [(&str, ExchangeKind, bool); 6] = [
    ("amq.direct", ExchangeKind::Direct, false),
    ("amq.fanout", ExchangeKind::Fanout, false),
    ("amq.topic", ExchangeKind::Topic, false),
    ("amq.headers", ExchangeKind::Headers, false),
    ("amq.match", ExchangeKind::Headers, false),
    ("amq.rabbitmq.trace", ExchangeKind::Topic, true),
];

/// The vhost with the exchanges for events and log lines.
pub const EVENT_VHOST: &str = "/";
/// The exchange for events (RabbitMQ: Event Exchange).
pub const EVENT_EXCHANGE: &str = "amq.rabbitmq.event";
/// The exchange for log lines (RabbitMQ: Logging to Exchange).
pub const LOG_EXCHANGE: &str = "amq.rabbitmq.log";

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
    pub max_connections: Option<u64>,
    pub max_queues: Option<u64>,
    /// Limit for the records and message IDs in all queues of the vhost, including the internal ones.
    pub max_stored_bytes: Option<u64>,
}

impl VhostLimits {
    /// Returns the limits with their names in the HTTP API and in events.
    #[must_use]
    pub fn named(self) -> [(&'static str, Option<u64>); 3] {
        [
            ("max-connections", self.max_connections),
            ("max-queues", self.max_queues),
            ("max-stored-bytes", self.max_stored_bytes),
        ]
    }
}

/// Checks that a vhost can have this default queue type.
pub(super) fn check_default_queue_type(name: &str) -> Result<(), AmqpError> {
    match QueueType::from_name(name) {
        None => Err(precondition_failed(format!("unsupported queue type '{name}'"))),
        Some(_) => Ok(()),
    }
}

/// The objects declared in a vhost.
#[derive(Clone, Debug, Default)]
pub(super) struct Vhost {
    pub(super) name: Arc<str>,
    pub(super) exchanges: Exchanges,
    pub(super) queues: PersistentMap<Arc<str>, Arc<QueueEntry>>,
    pub(super) own_queues: VhostQueues,
    /// Sorted by destination, so that the bindings to one destination are adjacent.
    pub(super) bindings: PersistentSortedSet<Binding>,
    pub(super) sessions: Sessions,
    pub(super) policies: Policies,
    pub(super) settings: VhostSettings,
    /// Estimated memory for the queues, the bindings and the exchanges that are not predeclared.
    pub(super) object_bytes: usize,
    /// The version of the topology after the last change of the routes in this vhost.
    pub(super) version: u64,
}

impl Vhost {
    pub(super) fn new(name: &str) -> Self {
        let mut exchanges = Exchanges::default();
        for (exchange, kind, internal) in PREDECLARED {
            exchanges.insert(ExchangeEntry::predeclared(exchange, kind, internal));
        }
        if name == EVENT_VHOST {
            for exchange in [EVENT_EXCHANGE, LOG_EXCHANGE] {
                exchanges.insert(ExchangeEntry::predeclared(exchange, ExchangeKind::Topic, true));
            }
        }
        Self { name: name.into(), exchanges, own_queues: VhostQueues::new(name), ..Self::default() }
    }

    /// Raises the version of the topology because of a change in this vhost.
    pub(super) fn raise_version(&mut self, version: &mut u64) {
        *version += 1;
        self.version = *version;
    }

    pub(super) fn row(&self) -> Row {
        Row::Vhost { name: self.name.to_string() }
    }

    /// Appends the rows of everything in the vhost that is persisted.
    pub(super) fn put_rows(&self, queues: &Queues, out: &mut Vec<Row>) {
        out.push(self.row());
        out.extend(self.settings_row());
        out.extend(self.policies.rows(&self.name));
        out.extend(self.exchanges.iter().flat_map(|exchange| exchange.rows(&self.name, queues)));
        out.extend(self.queues.values().filter_map(|queue| queue.row(queues)));
        out.extend(self.own_queues.rows(queues).chain(self.sessions.rows(&self.name)));
        out.extend(self.bindings.iter().filter_map(|binding| self.binding_row(binding, queues)));
    }

    /// Fails if the vhost has reached its limit of queues.
    pub(super) fn check_queue_limit(&self, name: &str) -> Result<(), AmqpError> {
        match self.settings.limits.max_queues {
            Some(limit) if self.queues.size() as u64 >= limit => Err(precondition_failed(format!(
                "cannot declare queue '{name}': queue limit in vhost '{}' ({limit}) is reached",
                self.name
            ))
            .with_cause(Cause::QueueLimit)),
            _ => Ok(()),
        }
    }

    /// Returns whether the queue, exchange or binding that a command declares exists already.
    pub(super) fn has_object_of(&self, command: &Command) -> bool {
        match command.clone() {
            Command::DeclareQueue { name, .. } => self.queues.contains_key(&*without_line_breaks(name)),
            Command::DeclareExchange { name, .. } => {
                self.exchanges.find(&without_line_breaks(name)).is_some()
            }
            Command::Bind { source, destination, routing_key, arguments, owner, .. } => {
                let request = BindingRequest { source, destination, routing_key, arguments, owner };
                request.with_clean_names().is_ok_and(|request| self.find_binding(&request).is_some())
            }
            _ => false,
        }
    }

    /// Returns the row of the settings, if any are set.
    fn settings_row(&self) -> Option<Row> {
        let is_set = self.settings != VhostSettings::default();
        is_set.then(|| Row::VhostSettings { vhost: self.name.to_string(), settings: self.settings.clone() })
    }

    pub(super) fn update_settings(&mut self, update: impl FnOnce(&mut VhostSettings)) -> Outcome {
        let before = self.settings_row();
        update(&mut self.settings);
        let after = self.settings_row();
        if before == after {
            Outcome::default()
        } else {
            Outcome { affects_vhost_settings: true, ..Outcome::of(Change::between(before, after)) }
        }
    }

    /// Fails if the vhost is protected from deletion.
    pub(super) fn check_deletable(&self) -> Result<(), AmqpError> {
        if !self.settings.is_protected {
            return Ok(());
        }
        let text = "Refusing to delete virtual host";
        Err(precondition_failed(format!("{text} '{}' because it is protected from deletion", self.name)))
    }

    /// Deletes the vhost with its objects. `dependent` deletes rows outside the vhost that refer to it.
    pub(super) fn delete(self, queues: &mut Queues, dependent: Vec<Change>) -> Outcome {
        let entry = |binding| (Arc::clone(&self.name), self.binding_entry(binding, queues));
        let deleted_bindings = self.bindings.iter().map(entry).collect();
        let name_of = |exchange: &ExchangeEntry| (Arc::clone(&self.name), Arc::clone(&exchange.name));
        let deleted_exchanges = self.exchanges.iter().map(name_of).collect();
        let rows = self.bindings.iter().filter_map(|binding| self.binding_row(binding, queues));
        let mut changes: Vec<_> = rows.map(Change::delete).collect();
        let mut deleted_queues: Vec<_> = self.queues.values().cloned().collect();
        deleted_queues.sort_unstable_by_key(|queue| queue.id);
        changes.extend(deleted_queues.iter().filter_map(|queue| queue.row(queues)).map(Change::delete));
        deleted_queues.extend(self.exchanges.iter().flat_map(ExchangeEntry::own_queues).cloned());
        deleted_queues.extend(self.own_queues.iter().cloned());
        changes
            .extend(self.own_queues.rows(queues).chain(self.sessions.rows(&self.name)).map(Change::delete));
        deleted_queues.iter().for_each(|queue| queues.remove(queue));
        let rows = self.exchanges.iter().flat_map(|exchange| exchange.rows(&self.name, queues).rev());
        changes.extend(rows.chain(self.policies.rows(&self.name)).map(Change::delete));
        changes.extend(dependent);
        changes.extend(self.settings_row().map(Change::delete));
        changes.push(Change::delete(self.row()));
        Outcome {
            changes,
            deleted_queues,
            deleted_exchanges,
            deleted_bindings,
            affects_vhost_settings: true,
            ..Outcome::default()
        }
    }
}
