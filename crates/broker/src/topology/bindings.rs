//! Bindings: bind, unbind, and their removal with a queue or an exchange.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use warren_protocol::error::AmqpError;
use warren_protocol::table;

use super::errors::without_line_breaks;
use super::exchanges::clean_name;
use super::memory::binding_bytes;
use super::queues::Queues;
use super::vhost::Vhost;
use super::{BindingEntry, Change, Destination, Outcome, QueueEntry, Row, errors};
use crate::exchange::{BindingRef, ExchangeSlot, Hop, Steps};
use crate::ids::ConnectionId;

/// One binding. `destination` is the first field, so that the bindings to one destination form a range of the
/// set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Binding {
    pub(super) destination: Hop,
    pub(super) source: ExchangeSlot,
    pub(super) key: Box<str>,
    /// The raw argument table with its fields sorted by name, so that equal tables have equal bytes.
    pub(super) arguments: Box<[u8]>,
}

impl Binding {
    pub(super) fn new(source: ExchangeSlot, destination: Hop, key: &str, arguments: &FieldTable) -> Self {
        Self { destination, source, key: key.into(), arguments: table::from_field_table(arguments).into() }
    }

    /// Returns the lowest binding to this destination in the order of the set.
    pub(super) fn first_to(destination: Hop) -> Self {
        Self { destination, source: ExchangeSlot(0), key: Box::default(), arguments: Box::default() }
    }

    pub(super) fn bound(&self) -> BindingRef<'_> {
        BindingRef { key: &self.key, arguments: &self.arguments, hop: self.destination }
    }
}

/// Arguments of a bind or unbind.
pub(super) struct BindingRequest {
    pub(super) source: String,
    pub(super) destination: Destination,
    pub(super) routing_key: String,
    pub(super) arguments: FieldTable,
    pub(super) owner: ConnectionId,
}

impl BindingRequest {
    pub(super) fn with_clean_names(self) -> Result<Self, AmqpError> {
        let source = clean_name(self.source)?;
        let destination = match self.destination {
            Destination::Queue(name) => Destination::Queue(without_line_breaks(name).into_owned()),
            Destination::Exchange(name) => Destination::Exchange(clean_name(name)?),
        };
        Ok(Self { source, destination, ..self })
    }
}

impl Vhost {
    pub(super) fn bind(&mut self, request: BindingRequest, queues: &Queues) -> Result<Outcome, AmqpError> {
        let source = self.exchange_slot(&request.source)?;
        let (destination, queue) = self.destination(&request.destination)?;
        if let Some(queue) = &queue {
            queue.check_exclusive_access(request.owner)?;
        }
        let queue_type = queue.as_ref().map(|queue| queue.settings.queue_type);
        self.exchanges.get(source).kind.check_binding(
            &request.routing_key,
            &request.arguments,
            queue_type,
        )?;
        let mut outcome = Outcome { queue, ..Outcome::default() };
        let binding = Binding::new(source, destination, &request.routing_key, &request.arguments);
        if self.bindings.contains(&binding) {
            return Ok(outcome);
        }
        outcome.changes.extend(self.binding_row(&binding, queues).map(Change::Put));
        self.add_binding(binding, request.destination.name());
        let exchange = self.exchanges.get_mut(source);
        if exchange.auto_delete && !std::mem::replace(&mut exchange.ends_without_bindings, true) {
            outcome.changes.push(Change::Put(exchange.row(&self.name, queues)));
        }
        outcome.created = true;
        Ok(outcome)
    }

    /// Succeeds if the binding, the exchange or the destination does not exist.
    pub(super) fn unbind(
        &mut self,
        request: BindingRequest,
        queues: &mut Queues,
    ) -> Result<Outcome, AmqpError> {
        let mut outcome = Outcome::default();
        let Some((binding, queue)) = self.find_binding(&request) else { return Ok(outcome) };
        if let Some(queue) = &queue {
            queue.check_exclusive_access(request.owner)?;
        }
        let unused = self.delete_binding(&binding, queues, &mut outcome);
        self.remove_exchanges(None, unused.into_iter().collect(), queues, &mut outcome);
        outcome.queue = queue;
        Ok(outcome)
    }

    /// Returns the binding if it exists, and its destination if that is a queue.
    pub(super) fn find_binding(
        &self,
        request: &BindingRequest,
    ) -> Option<(Binding, Option<Arc<QueueEntry>>)> {
        let source = self.exchanges.find(&request.source)?;
        let (destination, queue) = self.destination(&request.destination).ok()?;
        let binding = Binding::new(source, destination, &request.routing_key, &request.arguments);
        self.bindings.contains(&binding).then_some((binding, queue))
    }

    /// Returns the row of a binding, if its destination has one.
    pub(super) fn binding_row(&self, binding: &Binding, queues: &Queues) -> Option<Row> {
        let is_transient = matches!(binding.destination, Hop::Queue(target) if !target.durable);
        queues.persists(!is_transient).then(|| {
            let BindingEntry { source, destination, routing_key, arguments } =
                self.binding_entry(binding, queues);
            let (vhost, source) = (self.name.to_string(), source.to_string());
            Row::Binding { vhost, source, destination, routing_key, arguments }
        })
    }

    pub(super) fn binding_entry(&self, binding: &Binding, queues: &Queues) -> BindingEntry {
        BindingEntry {
            source: Arc::clone(&self.exchanges.get(binding.source).name),
            destination: self.destination_name(binding.destination, queues),
            routing_key: binding.key.to_string(),
            arguments: table::to_field_table(&binding.arguments).unwrap_or_default(),
        }
    }

    /// Adds a binding; `destination` is the name of its destination.
    pub(super) fn add_binding(&mut self, binding: Binding, destination: &str) {
        let source = self.exchanges.get_mut(binding.source);
        source.matcher.add(binding.bound(), destination);
        source.bindings_from += 1;
        self.object_bytes += binding_bytes(&binding, source.kind);
        self.bindings.insert_mut(binding);
    }

    /// Replaces the target in all bindings to a queue that has moved.
    ///
    /// All old bindings go before the first new one comes. Exchanges that choose one destination find it by name, so
    /// they would count a new binding for the old target while that still has another one. This route would outlive
    /// the queue, and its share of the messages would be confirmed and reach no queue.
    pub(super) fn redirect_bindings(&mut self, old: &QueueEntry, queue: &QueueEntry) {
        let bindings = self.bindings_to(Hop::Queue(old.target()));
        bindings.iter().for_each(|binding| self.remove_binding(binding, &old.name));
        for binding in bindings {
            self.add_binding(Binding { destination: Hop::Queue(queue.target()), ..binding }, &queue.name);
        }
    }

    pub(super) fn exchange_slot(&self, name: &str) -> Result<ExchangeSlot, AmqpError> {
        self.exchanges.find(name).ok_or_else(|| errors::no_exchange(name, &self.name))
    }

    pub(super) fn destination(
        &self,
        destination: &Destination,
    ) -> Result<(Hop, Option<Arc<QueueEntry>>), AmqpError> {
        match destination {
            Destination::Exchange(name) => Ok((Hop::Exchange(self.exchange_slot(name)?), None)),
            Destination::Queue(name) => {
                let queue = self.queue(name)?;
                Ok((Hop::Queue(queue.target()), Some(Arc::clone(queue))))
            }
        }
    }

    fn destination_name(&self, hop: Hop, queues: &Queues) -> Destination {
        match hop {
            Hop::Exchange(slot) => Destination::Exchange(self.exchanges.get(slot).name.to_string()),
            Hop::Queue(target) => {
                let name = queues.get(target.id).map(|queue| queue.name.to_string());
                Destination::Queue(name.unwrap_or_default())
            }
        }
    }

    /// Removes a binding and records that in `outcome`. Returns the source if it must be deleted too
    /// (auto-delete).
    fn delete_binding(
        &mut self,
        binding: &Binding,
        queues: &Queues,
        outcome: &mut Outcome,
    ) -> Option<ExchangeSlot> {
        outcome.changes.extend(self.binding_row(binding, queues).map(Change::delete));
        let entry = self.binding_entry(binding, queues);
        self.remove_binding(binding, entry.destination.name());
        outcome.deleted_bindings.push((Arc::clone(&self.name), entry));
        let source = self.exchanges.get(binding.source);
        (source.auto_delete && source.bindings_from == 0).then_some(binding.source)
    }

    pub(super) fn delete_bindings_to(
        &mut self,
        destination: Hop,
        queues: &Queues,
        outcome: &mut Outcome,
    ) -> Vec<ExchangeSlot> {
        let bindings = self.bindings_to(destination);
        for from_source in bindings.chunk_by(|one, next| one.source == next.source) {
            let source = self.exchanges.get_mut(from_source[0].source);
            if source.bindings_from == from_source.len() && from_source.len() > 1 {
                source.take_matcher();
            }
        }
        bindings.iter().filter_map(|binding| self.delete_binding(binding, queues, outcome)).collect()
    }

    pub(super) fn bindings_to(&self, destination: Hop) -> Vec<Binding> {
        let range = self.bindings.range(Binding::first_to(destination)..);
        range.take_while(|binding| binding.destination == destination).cloned().collect()
    }

    /// Removes a binding without recording it and without regard to auto-delete. `destination` is the name of its
    /// destination.
    fn remove_binding(&mut self, binding: &Binding, destination: &str) {
        self.bindings.remove_mut(binding);
        let source = self.exchanges.get_mut(binding.source);
        source.matcher.remove(binding.bound(), destination);
        source.bindings_from -= 1;
        self.object_bytes -= binding_bytes(binding, source.kind);
    }

    pub(super) fn delete_bindings_from(
        &mut self,
        source: ExchangeSlot,
        queues: &Queues,
        outcome: &mut Outcome,
    ) {
        for destination in self.exchanges.get_mut(source).take_matcher().hops(&Steps::new(0)) {
            let first = Binding { source, ..Binding::first_to(destination) };
            let range = self.bindings.range(first..);
            let is_match =
                |binding: &&Binding| (binding.destination, binding.source) == (destination, source);
            let bindings: Vec<_> = range.take_while(is_match).cloned().collect();
            for binding in bindings {
                self.delete_binding(&binding, queues, outcome);
            }
        }
    }
}
