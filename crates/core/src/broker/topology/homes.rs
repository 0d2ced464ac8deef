//! Queues whose home node has stopped, and moves to another home.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::broker::exchange::Hop;
use crate::broker::ids::{Home, NodeId, QueueId, node_of};

use super::bindings::Binding;
use super::vhost::Vhost;
use super::{Change, Outcome, QueueEntry, Topology};

impl Topology {
    /// Deletes the transient and exclusive queues of a stopped node.
    pub(super) fn delete_transient_queues(&mut self, node: NodeId) -> Outcome {
        let is_lost = |queue: &QueueEntry| {
            let is_exclusive = queue.exclusive.is_some_and(|owner| node_of(owner) == node);
            is_exclusive || (queue.home == Home::Node(node) && !queue.durable)
        };
        self.remove_queues_where(is_lost)
    }

    /// Removes a node that will never return. Queues that only existed there are deleted; internal queues of
    /// exchanges are recreated empty on `replacement`.
    pub(super) fn forget_node(&mut self, node: NodeId, replacement: NodeId) -> Outcome {
        let mut outcome = self.forget_predecessors_on(node);
        let removed = self.remove_queues_where(|queue| queue.home == Home::Node(node));
        outcome.changes.extend(removed.changes);
        outcome.deleted_queues.extend(removed.deleted_queues);
        outcome.deleted_exchanges.extend(removed.deleted_exchanges);
        outcome.deleted_bindings.extend(removed.deleted_bindings);
        for id in self.queue_ids_where(|queue| queue.home == Home::Node(node)) {
            let moved = self.move_queue(id, Home::Node(replacement));
            outcome.changes.extend(moved.changes);
            outcome.changed_queues.extend(moved.changed_queues);
        }
        outcome
    }

    /// Assigns a queue to another node or group. No effect if the queue does not exist.
    pub(super) fn move_queue(&mut self, id: QueueId, home: Home) -> Outcome {
        let Some(old) = self.queues.get(id).filter(|queue| queue.home != home).cloned() else {
            return Outcome::default();
        };
        let shard = self.queues.shard_of(home, id);
        let queue = Arc::new(QueueEntry { home, shard, ..QueueEntry::clone(&old) });
        self.queues.replace(&queue);
        let mut outcome = Outcome { queue: Some(Arc::clone(&queue)), ..Outcome::default() };
        if let Some(vhost) = self.vhosts.get_mut(&queue.vhost) {
            if vhost.queues.get(&queue.name).is_some_and(|queue| queue.id == id) {
                vhost.queues.insert(Arc::clone(&queue.name), Arc::clone(&queue));
                vhost.redirect_bindings(&old, &queue);
                outcome.changes.extend(
                    self.queues.persists(queue.durable).then(|| Change::Put(queue.row(&self.queues))),
                );
            } else if let Some(exchange) = vhost
                .exchanges
                .iter_mut()
                .find_map(|exchange| exchange.replace_internal_queue(&queue).then_some(exchange))
            {
                outcome.changes.extend(exchange.rows(&vhost.name, &self.queues).map(Change::Put));
            }
        }
        outcome.changed_queues.push(queue);
        self.version += 1;
        outcome
    }

    fn remove_queues_where(&mut self, predicate: impl Fn(&QueueEntry) -> bool) -> Outcome {
        let mut outcome = Outcome::default();
        for id in self.queue_ids_where(predicate) {
            self.remove_queue(id, &mut outcome);
        }
        outcome
    }

    fn queue_ids_where(&self, predicate: impl Fn(&QueueEntry) -> bool) -> BTreeSet<QueueId> {
        self.queues.iter().filter(|queue| predicate(queue)).map(|queue| queue.id).collect()
    }
}

impl Vhost {
    /// Replaces the target in all bindings to a queue that has moved.
    pub(super) fn redirect_bindings(&mut self, old: &QueueEntry, queue: &QueueEntry) {
        for binding in self.bindings_to(Hop::Queue(old.target())) {
            self.remove_binding(&binding);
            self.add_binding(Binding { destination: Hop::Queue(queue.target()), ..binding }, &queue.name);
        }
    }
}
