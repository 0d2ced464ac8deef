//! Deletes and moves queues of any vhost, which are found by their ID, owner or home.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::broker::ids::{ConnectionId, Home, NodeId, QueueId, node_of};

use super::queues::Queues;
use super::{Change, Outcome, QueueEntry, Topology};

impl Topology {
    /// The migration of a queue may begin after it has agreed to its deletion. It then has nothing left to pass on, but
    /// its successor may have confirmed new messages, and stays.
    pub(super) fn delete_queue_by_id(&mut self, id: QueueId) -> Outcome {
        if self.successor_of(id).is_some() {
            return self.migrate(|queues| queues.forget_predecessors(|predecessor| predecessor.id == id));
        }
        let outcome = self.remove_queues([id], Outcome::default());
        Outcome { queue: outcome.deleted_queues.first().cloned(), ..outcome }
    }

    pub(super) fn delete_exclusive_queues(&mut self, owner: ConnectionId) -> Outcome {
        self.remove_queues(self.queues.exclusive_queues_of(owner), Outcome::default())
    }

    /// Deletes the transient and exclusive queues of a stopped node. Replicated queues belong to no node, and stay.
    ///
    /// A transient predecessor is deleted too. Its successor delivers nothing new until the migration is complete, so it
    /// would otherwise wait for a node that has lost the remaining messages anyway.
    pub(super) fn delete_transient_queues(&mut self, node: NodeId) -> Outcome {
        let is_lost = |queue: &QueueEntry| {
            let is_exclusive = queue.exclusive.is_some_and(|owner| node_of(owner) == node);
            is_exclusive || (queue.home == Home::Node(node) && !queue.durable)
        };
        let outcome = self.migrate(|queues| queues.forget_predecessors(is_lost));
        self.remove_queues(self.queue_ids_where(is_lost), outcome)
    }

    /// Removes a node that will never return. Queues that only existed there are deleted; internal queues of
    /// exchanges are recreated empty on `replacement`.
    pub(super) fn forget_node(&mut self, node: NodeId, replacement: NodeId) -> Outcome {
        let is_there = |queue: &QueueEntry| queue.home == Home::Node(node);
        let outcome = self.migrate(|queues| queues.forget_predecessors(is_there));
        let outcome = self.remove_queues(self.queue_ids_where(is_there), outcome);
        // Auto-delete exchanges that have lost their last binding with these queues may have left orphans on the node.
        let mut outcome = self.remove_queues(self.queue_ids_where(is_there), outcome);
        for id in self.queue_ids_where(is_there) {
            let moved = self.move_queue(id, Home::Node(replacement));
            outcome.changes.extend(moved.changes);
            outcome.changed_queues.extend(moved.changed_queues);
        }
        Outcome { has_moved_queues: true, ..outcome }
    }

    /// Assigns a queue to another node or group. No effect if the queue does not exist.
    pub(super) fn move_queue(&mut self, id: QueueId, home: Home) -> Outcome {
        let Some(old) = self.queues.get(id).filter(|queue| queue.home != home).cloned() else {
            return Outcome::default();
        };
        let shard = self.queues.shard_of(home, id);
        let queue = Arc::new(QueueEntry { home, shard, ..QueueEntry::clone(&old) });
        self.queues.insert(&queue);
        let mut outcome = Outcome { queue: Some(Arc::clone(&queue)), ..Outcome::default() };
        if let Some(vhost) = self.vhosts.get_mut(&queue.vhost) {
            if vhost.queues.get(&queue.name).is_some_and(|queue| queue.id == id) {
                vhost.replace_queue(&queue);
                outcome.changes.extend(queue.row(&self.queues).map(Change::Put));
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

    /// Executes a step of migrations, and lets the names of the queues refer to the resulting successors.
    pub(super) fn migrate(&mut self, step: impl FnOnce(&mut Queues) -> Outcome) -> Outcome {
        let outcome = step(&mut self.queues);
        let queues = outcome.new_queues.iter().chain(&outcome.changed_queues);
        for successor in queues.filter(|queue| queue.successor.is_none()) {
            if let Some(vhost) = self.vhosts.get_mut(&successor.vhost) {
                vhost.replace_queue(successor);
            }
        }
        self.version += u64::from(outcome.created);
        outcome
    }

    /// Removes queues and adds that to `outcome`.
    fn remove_queues(&mut self, ids: impl IntoIterator<Item = QueueId>, mut outcome: Outcome) -> Outcome {
        // The internal queue of an exchange is deleted only with the exchange, a predecessor only with its successor.
        let is_own = |queue: &&Arc<QueueEntry>| queue.delay_queue_of.is_none() && queue.successor.is_none();
        for id in ids {
            if let Some(queue) = self.queues.get(id).filter(|queue| queue.vhost_queue.is_some())
                && let Some(vhost) = self.vhosts.get_mut(&queue.vhost)
            {
                vhost.own_queues.remove(id, &mut self.queues, &mut outcome);
            } else if let Some(queue) = self.queues.get(id).filter(is_own).cloned()
                && let Some(vhost) = self.vhosts.get_mut(&queue.vhost)
                && vhost.queues.contains_key(&queue.name)
            {
                vhost.remove_queue(&queue, &mut self.queues, &mut outcome);
                self.version += 1;
            }
        }
        outcome
    }

    fn queue_ids_where(&self, predicate: impl Fn(&QueueEntry) -> bool) -> BTreeSet<QueueId> {
        self.queues.iter().filter(|queue| predicate(queue)).map(|queue| queue.id).collect()
    }
}
