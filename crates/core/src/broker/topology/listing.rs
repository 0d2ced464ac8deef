//! Sorted lists of all declared objects.

use std::sync::Arc;

use amq_protocol::types::FieldTable;

use super::{Destination, ExchangeEntry, QueueEntry, Row, Topology, User, shovels};

/// A binding as declared.
#[derive(Clone, Debug, PartialEq)]
pub struct BindingEntry {
    /// The source exchange.
    pub source: Arc<str>,
    /// The destination.
    pub destination: Destination,
    /// The binding key.
    pub routing_key: String,
    /// The arguments.
    pub arguments: FieldTable,
}

impl Topology {
    /// Returns the rows of everything that is persisted. Equal topologies have equal rows.
    #[must_use]
    pub fn rows(&self) -> Vec<Row> {
        let mut rows = vec![self.queues.counter_row()];
        rows.extend(self.versions.row());
        for user in self.users.values() {
            rows.push(user.row());
            rows.extend(user.limits_row());
            rows.extend(user.permission_rows());
        }
        let parameter =
            |(name, value): (&str, &str)| Row::Parameter { name: name.to_owned(), value: value.to_owned() };
        rows.extend(self.parameters().map(parameter));
        rows.extend(self.shovels().map(shovels::row));
        self.vhosts.values().for_each(|vhost| vhost.put_rows(&self.queues, &mut rows));
        rows.sort_by_cached_key(Row::key);
        rows
    }

    /// Returns the names of all vhosts, sorted.
    #[must_use]
    pub fn vhosts(&self) -> Vec<Arc<str>> {
        let mut names: Vec<_> = self.vhosts.keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// Returns all users, sorted by name.
    #[must_use]
    pub fn users(&self) -> Vec<&User> {
        let mut users: Vec<_> = self.users.values().collect();
        users.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        users
    }

    /// Returns the queues of all vhosts, sorted by ID.
    #[must_use]
    pub fn all_queues(&self) -> Vec<Arc<QueueEntry>> {
        let mut queues: Vec<_> = self.queues.iter().cloned().collect();
        queues.sort_unstable_by_key(|queue| queue.id);
        queues
    }

    /// Returns the queues of a vhost, sorted by name. Empty if the vhost does not exist.
    #[must_use]
    pub fn queues(&self, vhost: &str) -> Vec<Arc<QueueEntry>> {
        let queues = self.vhosts.get(vhost).map(|vhost| vhost.queues.values().cloned());
        let mut queues: Vec<_> = queues.into_iter().flatten().collect();
        queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        queues
    }

    /// Returns the exchanges of a vhost without the default exchange, sorted by name. Empty if the vhost does
    /// not exist.
    #[must_use]
    pub fn exchanges(&self, vhost: &str) -> Vec<&ExchangeEntry> {
        let exchanges = self.vhosts.get(vhost).map(|vhost| vhost.exchanges.iter());
        let mut exchanges: Vec<_> = exchanges.into_iter().flatten().collect();
        exchanges.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        exchanges
    }

    /// Returns the bindings of a vhost without those of the default exchange, sorted by source, destination
    /// and key. Empty if the vhost does not exist.
    #[must_use]
    pub fn bindings(&self, vhost: &str) -> Vec<BindingEntry> {
        let Some(vhost) = self.vhosts.get(vhost) else { return Vec::new() };
        let entries = vhost.bindings.iter().map(|binding| vhost.binding_entry(binding, &self.queues));
        let mut entries: Vec<_> =
            entries.zip(vhost.bindings.iter().map(|binding| &binding.arguments)).collect();
        entries.sort_by(|(a, a_arguments), (b, b_arguments)| {
            let order = a.source.cmp(&b.source).then_with(|| a.destination.cmp(&b.destination));
            order.then_with(|| a.routing_key.cmp(&b.routing_key)).then_with(|| a_arguments.cmp(b_arguments))
        });
        entries.into_iter().map(|(entry, _)| entry).collect()
    }
}
