//! The queues that a message may or must have reached, and the ways on which it may have left them.

use std::collections::BTreeSet;

use super::{Fact, MessageId, Model, Place, Time, now};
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
        reasons.extend((failures >= 20 && spec.kind == QueueType::Quorum).then_some("delivery_limit"));
        reasons
    }

    /// Whether a length limit may push a message out of its queue, or pass it on instead of taking it.
    fn may_exceed_length(&self, id: MessageId, queue: QueueId, limit: usize) -> bool {
        let (message, spec) = (&self.messages[id], &self.setup.queues[queue]);
        if spec.has(Feature::RejectPublish) || self.may_get_moved_messages(queue) {
            return !spec.has(Feature::RejectPublish);
        }
        let is_taken = message.confirmed.is_some() && message.is_routed_at_once();
        // docs/reference/queues-and-exchanges.md: "removes the oldest message"
        // So earlier messages of its lane go first, and cannot push it out.
        let (lane_of, drops_head) = (self.lanes(queue), !spec.has(Feature::RejectPublishDlx));
        let may_push = |(at, other): &(MessageId, &super::Message)| {
            let is_ahead = *at < id && other.is_routed_at_once() && lane_of(other) == lane_of(message);
            !(matches!(other.spec.to, Target::Queue(to) if to != queue) || drops_head && is_taken && is_ahead)
        };
        // A fault may repeat messages that pass through the store of an exchange.
        let may_be_full = self.messages.iter().enumerate().filter(may_push).nth(limit).is_some()
            || self.history.is_disturbed(0, now())
                && (0..self.messages.len()).any(|it| self.may_be_repeated(it));
        may_be_full && !(is_taken && spec.has(Feature::RejectPublishDlx))
    }

    /// Whether the broker may have kept a message as undeliverable when it has left a queue.
    ///
    /// docs/guides/undeliverable-messages.md: "The broker keeps confirmed messages that it cannot put into a target queue."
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
    pub(crate) fn closed_by_broker(&mut self, channel: usize, code: u16, text: &str) {
        let reasons = ["rejects publishes", "was returned to", "due to timeout"];
        if matches!(code, 320 | 541) || reasons.iter().any(|reason| text.contains(reason)) {
            self.channels[channel].is_blameless = true;
        }
    }

    /// Returns how many deliveries of a message may have failed: those that a consumer has given back, and one for each
    /// reader that may have left by its own doing, because it need not have seen the message.
    ///
    /// docs/guides/clusters.md: "This does not count towards `x-delivery-limit`."
    pub(super) fn failed_deliveries_max(&self, id: MessageId, queue: QueueId) -> usize {
        if self.may_get_moved_messages(queue) {
            return usize::MAX;
        }
        let message = &self.messages[id];
        let has_left = |channel: &usize| {
            let state = &self.channels[*channel];
            let may_have_ended = self.history.faults.may_have_ended(state.spec.node, state.opened, now());
            !state.is_blameless && (may_have_ended || self.may_be_leaving(*channel))
        };
        let returns = message.copies.get(&Place::Queue(queue)).map_or(0, |copy| copy.returns.len());
        returns + self.readers_of(queue, now()).filter(has_left).count()
    }

    /// Checks the reason for which the broker keeps undeliverable messages of a queue.
    ///
    /// docs/reference/http-api.md: "may re-enter queues that it has already been in; this does not count as a cycle."
    pub(crate) fn check_undeliverable(&mut self, source: &str, reason: &str) {
        let queues = &self.setup.queues;
        let Some(source) = (0..queues.len()).find(|queue| crate::wire::queue_name(*queue) == source) else {
            return;
        };
        self.check(reason != "cycle" || self.is_on_cycle(source), || {
            format!("q{source} reports a cycle, but is on none")
        });
        // docs/guides/undeliverable-messages.md: "pass the name of the queue that they should have reached"
        let may_lack_target = self.setup.queues[source].dead_letter_target().is_some()
            || !self.history.is_certain(Fact::Exists(source), 0, Time::MAX)
            || self.has_transfers(source)
            || self.history.is_disturbed(0, now());
        self.check(reason != "target_deleted" || may_lack_target, || {
            format!("q{source} is the source of a message for another queue, but has no dead letters")
        });
    }

    pub(crate) fn gets_dead_letters(&self, queue: QueueId) -> bool {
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

    /// Whether a message that was delivered can leave its queue in no other way.
    pub(super) fn stays_until_acknowledged(&self, id: MessageId, queue: QueueId) -> bool {
        let (message, mut features) = (&self.messages[id], self.features(queue, 0));
        let is_far_from_limit = !features.any(|feature| matches!(feature, Feature::DeliveryLimit(_)))
            && message.copies.get(&Place::Queue(queue)).is_some_and(|copy| copy.deliveries < 10);
        let has_reason = self.reasons_to_leave(id, queue).iter().any(|reason| *reason != "delivery_limit");
        message.confirmed.is_some()
            && !message.spec.is_transient
            && is_far_from_limit
            && !self.may_be_removed(id, queue)
            && !self.may_be_held_by_transfer(queue, message.sent)
            && !has_reason
    }

    /// Whether a job or a shovel may have had messages of a queue at some time since `since`.
    pub(super) fn may_be_held_by_transfer(&self, queue: QueueId, since: Time) -> bool {
        self.history.transfers(since).any(|(_, from, _)| from == queue)
    }

    /// Whether a fault may have made an exchange pass a message on twice.
    ///
    /// docs/guides/clusters.md: "A dead letter or a delayed message can arrive twice"
    fn may_be_repeated(&self, id: MessageId) -> bool {
        let message = &self.messages[id];
        message.delay_ms() > 0 && self.history.is_disturbed(message.sent + message.delay_ms(), now())
    }

    /// Returns the queues from which a message may have come to this one as a dead letter.
    fn dead_letter_sources(&self, id: MessageId, queue: QueueId) -> Vec<QueueId> {
        let reached = if self.gets_dead_letters(queue) { self.reachable_queues(id) } else { BTreeSet::new() };
        reached.into_iter().filter(|source| self.dead_letter_queue(id, *source) == Some(queue)).collect()
    }

    /// Whether a job, a shovel or a retry of undeliverable messages may have brought a message to a queue.
    fn may_be_transferred(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        let may_be_undeliverable = || {
            !message.is_routed_at_once()
                || message.transaction.is_some() && !self.has_existed_since(queue, message.sent)
                || self.reachable_queues(id).into_iter().any(|it| self.may_be_unplaceable_from(id, it))
        };
        self.history
            .transfers(message.sent)
            .any(|(_, from, to)| to == queue && self.reachable_queues(id).contains(&from))
            || self.history.may_have_happened(Fact::Retry, true, message.sent) && may_be_undeliverable()
    }

    /// Whether a message may have come to a queue on another way than from its publisher.
    pub(super) fn may_be_moved_into(&self, id: MessageId, queue: QueueId) -> bool {
        self.may_be_transferred(id, queue) || !self.dead_letter_sources(id, queue).is_empty()
    }

    /// Whether a queue can have stored a message only once, whatever the flag `redelivered` says.
    ///
    /// docs/guides/clusters.md: "A failure can duplicate a job while it is being moved"
    pub(super) fn has_one_copy(&self, id: MessageId, queue: QueueId) -> bool {
        let has_one_way = match self.dead_letter_sources(id, queue)[..] {
            [] => !self.may_be_repeated(id),
            [source] => {
                !self.history.is_disturbed(self.messages[id].sent, now())
                    && !self.first_queues(id).contains(&queue)
                    && !self.is_on_cycle(source)
                    && self.has_one_copy(id, source)
            }
            _ => false,
        };
        has_one_way && !self.may_be_transferred(id, queue)
    }

    /// Whether jobs or shovels may ever have added messages to a queue, or held some.
    pub(super) fn has_transfers(&self, queue: QueueId) -> bool {
        self.history.may_have_happened(Fact::Retry, true, 0)
            || self.history.transfers(0).any(|(_, from, to)| from == queue || to == queue)
    }
}
