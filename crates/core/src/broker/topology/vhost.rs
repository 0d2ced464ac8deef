//! Vhosts: separate namespaces with predeclared exchanges.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::broker::exchange::ExchangeKind;
use crate::broker::maps::Map;
use crate::protocol::error::AmqpError;

use super::bindings::Binding;
use super::exchanges::{ExchangeEntry, Exchanges};
use super::large_arguments::LargeArguments;
use super::policies::Policies;
use super::queues::Queues;
use super::settings::VhostSettings;
use super::{Change, Outcome, QueueEntry, Row, Topology, errors};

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

/// The objects declared in a vhost.
#[derive(Debug)]
pub(super) struct Vhost {
    pub(super) name: Arc<str>,
    pub(super) exchanges: Exchanges,
    pub(super) queues: Map<Arc<str>, Arc<QueueEntry>>,
    /// Sorted by destination, so that the bindings to one destination are adjacent.
    pub(super) bindings: BTreeSet<Binding>,
    pub(super) policies: Policies,
    pub(super) settings: VhostSettings,
    pub(super) large_arguments: LargeArguments,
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
        Self {
            name: name.into(),
            exchanges,
            queues: Map::default(),
            bindings: BTreeSet::new(),
            policies: Policies::default(),
            settings: VhostSettings::default(),
            large_arguments: LargeArguments::default(),
        }
    }

    fn row(&self) -> Row {
        Row::Vhost { name: self.name.to_string() }
    }

    /// Appends the rows of everything in the vhost that is persisted.
    pub(super) fn put_rows(&self, queues: &Queues, out: &mut Vec<Row>) {
        out.push(self.row());
        out.extend(self.settings_row());
        out.extend(self.policies.rows(&self.name));
        out.extend(self.exchanges.iter().flat_map(|exchange| exchange.rows(&self.name, queues)));
        let persisted = self.queues.values().filter(|queue| queues.persists(queue.durable));
        out.extend(persisted.map(|queue| queue.row(queues)));
        let persisted = self.bindings.iter().filter(|binding| queues.persists(self.is_durable(binding)));
        out.extend(persisted.map(|binding| self.binding_row(binding, queues)));
    }
}

impl Topology {
    pub(super) fn create_vhost(&mut self, name: &str) -> Outcome {
        if self.has_vhost(name) {
            return Outcome::default();
        }
        let vhost = Vhost::new(name);
        let changes = vec![Change::Put(vhost.row())];
        self.vhosts.insert(Arc::clone(&vhost.name), vhost);
        self.version += 1;
        Outcome { created: true, changes, ..Outcome::default() }
    }

    pub(super) fn delete_vhost(&mut self, name: &str) -> Result<Outcome, AmqpError> {
        if self.vhost(name)?.settings.is_protected {
            let text = "Refusing to delete virtual host";
            return Err(errors::precondition_failed(format!(
                "{text} '{name}' because it is protected from deletion"
            )));
        }
        let vhost = self.vhosts.remove(name).ok_or_else(|| errors::no_vhost(name))?;
        let mut changes = Vec::new();
        let entry = |binding| (Arc::clone(&vhost.name), vhost.binding_entry(binding, &self.queues));
        let deleted_bindings = vhost.bindings.iter().map(entry).collect();
        let name_of = |exchange: &ExchangeEntry| (Arc::clone(&vhost.name), Arc::clone(&exchange.name));
        let deleted_exchanges = vhost.exchanges.iter().map(name_of).collect();
        let persisted =
            vhost.bindings.iter().filter(|binding| self.queues.persists(vhost.is_durable(binding)));
        changes.extend(persisted.map(|binding| Change::delete(&vhost.binding_row(binding, &self.queues))));
        let mut deleted_queues: Vec<_> = vhost.queues.values().cloned().collect();
        deleted_queues.sort_unstable_by_key(|queue| queue.id);
        let persisted = deleted_queues.iter().filter(|queue| self.queues.persists(queue.durable));
        changes.extend(persisted.map(|queue| Change::delete(&queue.row(&self.queues))));
        let predecessors: Vec<_> =
            vhost.queues.values().filter_map(|queue| self.queues.predecessor(queue).cloned()).collect();
        deleted_queues.extend(predecessors);
        let internal_queues = vhost
            .exchanges
            .iter()
            .flat_map(|exchange| [&exchange.delay_queue, &exchange.internal_queue, &exchange.half_queue]);
        deleted_queues.extend(internal_queues.flatten().cloned());
        deleted_queues.iter().for_each(|queue| self.queues.remove(queue));
        for exchange in vhost.exchanges.iter() {
            let rows = exchange.rows(&vhost.name, &self.queues).rev();
            changes.extend(rows.map(|row| Change::delete(&row)));
        }
        changes.extend(vhost.policies.rows(name).map(|row| Change::delete(&row)));
        changes.extend(self.remove_permissions(name));
        changes.extend(self.remove_shovels(name));
        changes.extend(vhost.settings_row().map(|row| Change::delete(&row)));
        changes.push(Change::delete(&vhost.row()));
        self.version += 1;
        Ok(Outcome { changes, deleted_queues, deleted_exchanges, deleted_bindings, ..Outcome::default() })
    }
}
