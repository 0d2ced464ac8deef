//! The queues that a message may or must have reached, and the ways on which it may have left them.

use std::collections::BTreeSet;

use super::{Fact, MessageId, Model, Place, Time};
use crate::scenario::{Feature, QueueId, QueueType, Target};

/// Why a queue may have dead-lettered a message, with the names of `x-death`.
pub(super) type Reasons = Vec<&'static str>;

impl Model {
    fn fact_of_route(&self, id: MessageId, queue: QueueId) -> Option<Fact> {
        match self.messages[id].spec.to {
            Target::Queue(target) => (target == queue).then_some(Fact::Exists(queue)),
            Target::Exchange(exchange) => Some(Fact::Bound(queue, exchange)),
        }
    }

    /// Returns the queues to which a message may have been routed.
    pub(super) fn first_queues(&self, id: MessageId) -> Vec<QueueId> {
        let sent = self.messages[id].sent;
        let is_possible = |queue: &QueueId| {
            self.fact_of_route(id, *queue).is_some_and(|fact| self.history.is_possible(fact, sent))
        };
        (0..self.setup.queues.len()).filter(is_possible).collect()
    }

    /// Whether a message must have been routed to a queue, if that has happened before `until`.
    pub(super) fn is_certainly_routed(&self, id: MessageId, queue: QueueId, until: Time) -> bool {
        let sent = self.messages[id].sent;
        self.fact_of_route(id, queue).is_some_and(|fact| self.history.is_certain(fact, sent, until))
    }

    pub(super) fn reasons_to_leave(&self, id: MessageId, queue: QueueId) -> Reasons {
        let (message, spec) = (&self.messages[id], &self.setup.queues[queue]);
        if spec.kind == QueueType::Stream {
            return Vec::new();
        }
        let mut reasons: Reasons =
            Vec::from_iter(self.features(queue, message.sent).filter_map(|feature| match feature {
                Feature::TtlMs(_) => Some("expired"),
                Feature::MaxLength(_) if !spec.has(Feature::RejectPublish) => Some("maxlen"),
                Feature::DeliveryLimit(_) => Some("delivery_limit"),
                _ => None,
            }));
        reasons.extend(message.spec.expiration_ms.map(|_| "expired"));
        reasons.extend(
            message.copies.get(&Place::Queue(queue)).filter(|copy| copy.is_rejected).map(|_| "rejected"),
        );
        // docs/reference/queues-and-exchanges.md: "20 on quorum queues"
        reasons
            .extend((spec.kind == QueueType::Quorum || self.is_migrated(queue)).then_some("delivery_limit"));
        reasons
    }

    /// Returns the queue that a message reaches if it is dead-lettered, if that is possible.
    pub(super) fn dead_letter_queue(&self, id: MessageId, queue: QueueId) -> Option<QueueId> {
        let target =
            self.setup.queues[queue].dead_letter_target().filter(|target| *target < self.setup.queues.len());
        target.filter(|_| !self.reasons_to_leave(id, queue).is_empty())
    }

    /// Returns all queues that a message may have reached, on any way.
    pub(super) fn reachable_queues(&self, id: MessageId) -> BTreeSet<QueueId> {
        let (mut reached, mut open) = (BTreeSet::new(), self.first_queues(id));
        while let Some(queue) = open.pop() {
            if reached.insert(queue) {
                open.extend(self.dead_letter_queue(id, queue));
                open.extend(
                    self.history.transfers().filter(|(_, from, _)| *from == queue).map(|(.., to)| to),
                );
            }
        }
        reached
    }

    /// Whether jobs or shovels may add messages to a queue or hold them, so that its order and duplicates prove nothing.
    pub(super) fn has_transfers(&self, queue: QueueId) -> bool {
        self.history.may_have_happened(Fact::Retry, true, 0)
            || self.history.transfers().any(|(_, from, to)| from == queue || to == queue)
    }
}
