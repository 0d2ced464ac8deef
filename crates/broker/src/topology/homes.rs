//! Deletes queues of any vhost, which are found by their ID, owner or home.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::ids::{ConnectionId, Home, NodeId, QueueId, node_of};

use super::mqtt_sessions::release_sessions_of;
use super::{ExchangeEntry, Outcome, QueueEntry, Topology};

impl Topology {
    pub(super) fn delete_queue_by_id(&mut self, id: QueueId) -> Outcome {
        if self.queues.get(id).is_none() {
            return self.forget_predecessors(|predecessor| predecessor.id == id);
        }
        let outcome = self.remove_queues([id], Outcome::default());
        Outcome { queue: outcome.deleted_queues.first().cloned(), ..outcome }
    }

    pub(super) fn delete_exclusive_queues(&mut self, owner: ConnectionId) -> Outcome {
        let ids: Vec<_> = self.queues.exclusive_queues_of(owner).collect();
        self.remove_queues(ids, Outcome::default())
    }

    /// Deletes the transient and exclusive queues of a stopped node, and the auto-delete exchanges that only they have
    /// kept. Replicated queues belong to no node, and stay.
    pub(super) fn delete_transient_queues(&mut self, node: NodeId) -> Outcome {
        let is_lost = |queue: &QueueEntry| {
            let is_exclusive = queue.exclusive.is_some_and(|owner| node_of(owner) == node);
            is_exclusive || (queue.home == Home::Node(node) && !queue.durable)
        };
        let mut outcome = self.forget_predecessors(is_lost);
        for name in self.vhosts() {
            let unbound = self
                .vhosts
                .get(&name)
                .map(|it| it.exchanges.slots_where(ExchangeEntry::has_lost_its_bindings));
            if let Some(unbound) = unbound.filter(|slots| !slots.is_empty())
                && let Some(vhost) = self.vhosts.get_mut(&name)
            {
                vhost.remove_exchanges(None, unbound, &mut self.queues, &mut outcome);
            }
        }
        let outcome = self.remove_queues(self.queue_ids_where(is_lost), outcome);
        release_sessions_of(self, node, outcome)
    }

    /// Removes a node that will never return, and deletes the queues that only existed there. Internal queues of
    /// exchanges and vhosts are never among them, because they are always replicated.
    pub(super) fn forget_node(&mut self, node: NodeId) -> Outcome {
        let is_there = |queue: &QueueEntry| queue.home == Home::Node(node);
        let outcome = self.forget_predecessors(is_there);
        let outcome = self.remove_queues(self.queue_ids_where(is_there), outcome);
        release_sessions_of(self, node, outcome)
    }

    /// Removes queues and adds that to `outcome`.
    fn remove_queues(&mut self, ids: impl IntoIterator<Item = QueueId>, mut outcome: Outcome) -> Outcome {
        // The internal queue of an exchange is deleted only with the exchange.
        let is_own = |queue: &&Arc<QueueEntry>| !queue.role.serves_exchange();
        for id in ids {
            if let Some(queue) = self.queues.get(id).filter(|queue| queue.role.belongs_to_vhost())
                && let Some(vhost) = self.vhosts.get_mut(&queue.vhost)
            {
                vhost.own_queues.remove(id, &mut self.queues, &mut outcome);
            } else if let Some(queue) = self.queues.get(id).filter(is_own).cloned()
                && let Some(vhost) = self.vhosts.get_mut(&queue.vhost)
                && vhost.queues.contains_key(&queue.name)
            {
                vhost.remove_queue(&queue, &mut self.queues, &mut outcome);
                vhost.raise_version(&mut self.version);
            }
        }
        outcome
    }

    fn queue_ids_where(&self, predicate: impl Fn(&QueueEntry) -> bool) -> BTreeSet<QueueId> {
        self.queues.iter().filter(|queue| predicate(queue)).map(|queue| queue.id).collect()
    }
}
