//! The queues that a message may or must have reached, and the ways on which it may have left them.

use std::collections::BTreeSet;

use super::{Fact, MessageId, Model, Place, Severity, Time};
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
        let failures = self.failed_deliveries_max(id, queue);
        let mut reasons: Reasons =
            Vec::from_iter(self.features(queue, message.sent).filter_map(|feature| match feature {
                Feature::TtlMs(_) => Some("expired"),
                Feature::MaxLength(limit) if self.may_exceed_length(id, queue, limit as usize) => {
                    Some("maxlen")
                }
                Feature::DeliveryLimit(limit) if failures >= (limit as usize).max(1) => {
                    Some("delivery_limit")
                }
                _ => None,
            }));
        reasons.extend(message.spec.expiration_ms.map(|_| "expired"));
        reasons.extend(
            message
                .copies
                .get(&Place::Queue(queue))
                .filter(|copy| copy.rejection.is_some())
                .map(|_| "rejected"),
        );
        // docs/reference/queues-and-exchanges.md: "20 on quorum queues"
        reasons.extend(
            (failures >= 20 && (spec.kind == QueueType::Quorum || self.is_migrated(queue)))
                .then_some("delivery_limit"),
        );
        reasons
    }

    /// Whether a length limit may push a message out of its queue, or pass it on instead of taking it.
    fn may_exceed_length(&self, id: MessageId, queue: QueueId, limit: usize) -> bool {
        let (message, spec) = (&self.messages[id], &self.setup.queues[queue]);
        if spec.has(Feature::RejectPublish) || self.may_get_moved_messages(queue) {
            return !spec.has(Feature::RejectPublish);
        }
        let is_taken = message.confirmed.is_some() && message.is_routed_at_once() && !self.is_migrated(queue);
        let may_enter = |other: &&super::Message| !matches!(other.spec.to, Target::Queue(to) if to != queue);
        // A fault may repeat delayed and half messages.
        let may_be_full = self.messages.iter().filter(may_enter).nth(limit).is_some()
            || self.severity > Severity::None && self.messages.iter().any(|other| !other.is_routed_at_once());
        may_be_full && !(is_taken && spec.has(Feature::RejectPublishDlx))
    }

    /// Whether the broker may have kept a message as undeliverable when it has left a queue.
    ///
    /// docs/reference/undeliverable-messages.md: "The broker keeps messages that it has confirmed but cannot place."
    pub(super) fn may_be_unplaceable_from(&self, id: MessageId, queue: QueueId) -> bool {
        let (reasons, sent) = (self.reasons_to_leave(id, queue), self.messages[id].sent);
        let Some(target) = self.setup.queues[queue].dead_letter_target() else {
            return reasons.contains(&"delivery_limit");
        };
        let exists = |queue| self.history.is_certain(Fact::Exists(queue), sent, Time::MAX);
        let has_place =
            exists(queue) && exists(target) && !self.may_refuse(target) && !self.is_on_cycle(queue);
        !reasons.is_empty() && !has_place
    }

    /// Notes whether the client is to blame for the error with which the broker has closed its channel or connection.
    ///
    /// docs/reference/queues-and-exchanges.md: "Only a consumer's failure counts as a failed delivery."
    pub(crate) fn closed_by_broker(&mut self, connection: usize, code: u16, text: &str) {
        let reasons = ["rejects publishes", "was returned to", "down or inaccessible", "due to timeout"];
        if matches!(code, 320 | 541) || reasons.iter().any(|reason| text.contains(reason)) {
            self.excused.insert(connection);
        }
    }

    /// Returns how many deliveries of a message may have failed: those that a consumer has given back, and one for each
    /// reader that may have left by its own doing, because it need not have seen the message.
    ///
    /// docs/reference/clusters.md: "This does not count towards `x-delivery-limit`."
    pub(super) fn failed_deliveries_max(&self, id: MessageId, queue: QueueId) -> usize {
        if self.may_get_moved_messages(queue) {
            return usize::MAX;
        }
        let place = Place::Queue(queue);
        // During a fault, any request may close its channel, and its client learns that last.
        let may_be_closed = |connection| {
            self.may_be_leaving(connection) || self.asking.contains_key(&connection) && !self.is_calm()
        };
        let has_left = |(from, connection): &&(Place, usize)| {
            *from == place
                && !self.excused.contains(connection)
                && (self.severity == Severity::NodesEnd || may_be_closed(*connection))
        };
        let returns = self.messages[id].copies.get(&place).map_or(0, |copy| copy.returns);
        returns + self.readers.keys().filter(has_left).count()
    }

    /// Checks the reason for which the broker keeps undeliverable messages of a queue.
    ///
    /// docs/reference/http-api.md: "A dead letter that is moved or copied may pass its former queues again; this does not count as a cycle."
    pub(crate) fn check_undeliverable(&mut self, source: &str, reason: &str) {
        let queues = &self.setup.queues;
        let Some(source) = (0..queues.len()).find(|queue| crate::wire::queue_name(*queue) == source) else {
            return;
        };
        self.check(reason != "cycle" || self.is_on_cycle(source), || {
            format!("q{source} reports a cycle, but is on none")
        });
        // docs/reference/undeliverable-messages.md: "source is the queue that it was to reach"
        let may_lack_target = self.setup.queues[source].dead_letter_target().is_some()
            || !self.history.is_certain(Fact::Exists(source), 0, Time::MAX)
            || self.is_migrated(source)
            || self.has_transfers(source)
            || self.severity > Severity::None;
        self.check(reason != "target_deleted" || may_lack_target, || {
            format!("q{source} is the source of a message for another queue, but has no dead letters")
        });
    }

    pub(super) fn gets_dead_letters(&self, queue: QueueId) -> bool {
        self.setup.queues.iter().any(|spec| spec.dead_letter_target() == Some(queue))
    }

    /// Whether the dead letters of a queue can return to it.
    pub(super) fn is_on_cycle(&self, source: QueueId) -> bool {
        let queues = &self.setup.queues;
        let targets = std::iter::successors(Some(source), |queue| queues.get(*queue)?.dead_letter_target());
        targets.skip(1).take(queues.len()).any(|queue| queue == source)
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
                    self.history
                        .transfers(self.messages[id].sent)
                        .filter(|(_, from, _)| *from == queue)
                        .map(|(.., to)| to),
                );
            }
        }
        reached
    }

    /// Whether jobs or shovels may add messages to a queue or hold them, so that its order and duplicates prove nothing.
    pub(super) fn has_transfers(&self, queue: QueueId) -> bool {
        self.history.may_have_happened(Fact::Retry, true, 0)
            || self.history.transfers(0).any(|(_, from, to)| from == queue || to == queue)
    }
}
