//! Where a queue is. In a cluster every durable queue is replicated, so only a transient queue can depend on one node.

use super::{Model, Nodes};
use crate::scenario::{Feature, NodeId, QueueId, QueueType};

impl Model {
    /// Returns the node of a transient queue that may have no replicas.
    pub(super) fn transient_home(&self, queue: QueueId) -> Option<NodeId> {
        let spec = &self.setup.queues[queue];
        spec.has(Feature::Transient).then_some(spec.node)
    }

    /// On a single node, quorum queues and streams count as replicated, because they store all their messages too.
    ///
    /// docs/guides/clusters.md: "No setting turns replication off."
    /// docs/guides/clusters.md: "but only if the policy matches when the queue is declared"
    pub(crate) fn may_be_replicated(&self, queue: QueueId) -> bool {
        match self.transient_home(queue) {
            Some(_) => self.history.may_be_recreated_as_mirrored(queue),
            None => self.setup.nodes > 1 || self.setup.queues[queue].kind != QueueType::Classic,
        }
    }

    /// These nodes may restart or be declared down before the current faults have ended.
    ///
    /// docs/guides/clusters.md: "The queue and its messages are lost."
    pub(super) fn may_lose_transient_queues(&mut self, nodes: Nodes) {
        for queue in self.setup.transient_queues() {
            if nodes >> self.setup.queues[queue].node & 1 == 1 {
                self.history.may_lose(queue);
            }
        }
    }
}
