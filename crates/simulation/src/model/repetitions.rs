//! A message is stored once, has one consumer at a time, is marked when it is repeated, and is gone after its settlement.

use super::{Copy, Delivery, Excuse, Fact, MessageId, Model, Place, Rule, Time, Verdict, now};
use crate::scenario::{Exchange, Feature, JobAction, QueueId, QueueType, Target};

impl Model {
    /// Whether a delivery may have left its queue before a time, and have been taken back since. A paused node still passes
    /// on what it had received.
    ///
    /// docs/guides/clusters.md: "Its unacknowledged messages are delivered again, marked as redelivered."
    pub(super) fn may_be_stale(&self, delivery: &Delivery, queue: QueueId, before: Time) -> bool {
        let may_be_late = || {
            self.may_be_leaving(delivery.channel)
                || self.may_lose_contact(delivery.channel, queue, before, before)
                    && self.may_lose_contact(delivery.channel, queue, now(), now())
        };
        Excuse::StaleDelivery.covers(self.asked(delivery) <= before && may_be_late())
    }

    /// Whether this may be an earlier delivery than one that another channel has already got.
    pub(super) fn may_be_overtaken(&self, delivery: &Delivery, queue: QueueId) -> bool {
        let is_late_first = |copy: &Copy| {
            !copy.was_unmarked
                && !delivery.is_redelivered
                && !copy.receivers.contains(&delivery.channel)
                && self.may_be_stale(delivery, queue, copy.first_delivered)
        };
        self.channels[delivery.channel].is_leaving()
            || self.messages[delivery.id].copies.get(&delivery.place).is_some_and(is_late_first)
    }

    /// Whether this can be the delivery that another channel has got as a repetition.
    pub(super) fn may_be_held_up(&self, delivery: &Delivery) -> bool {
        let copy = self.messages[delivery.id].copies.get(&delivery.place);
        let (Place::Queue(queue), Some(copy)) = (delivery.place, copy) else { return false };
        let (at, channel, was_repetition) = copy.last_timely;
        was_repetition && channel != delivery.channel && self.may_be_stale(delivery, queue, at)
    }

    /// `is_direct`: only its publisher can have brought the message here. `is_single`: the queue has stored it once.
    pub(super) fn check_repetition(
        &self,
        delivery: &Delivery,
        queue: QueueId,
        is_direct: bool,
        is_single: bool,
    ) -> Verdict {
        let spec = &self.setup.queues[queue];
        let Some(copy) = self.messages[delivery.id].copies.get(&delivery.place) else { return Ok(()) };
        let is_stream = spec.kind == QueueType::Stream;
        if is_stream && (!spec.has_named_consumers() || self.may_have_lost_end()) {
            return Ok(());
        }
        if is_direct || is_single {
            let is_marked =
                delivery.is_redelivered || !copy.was_unmarked && self.may_be_overtaken(delivery, queue);
            Rule::RepetitionIsMarked
                .require(is_marked, || "it is repeated without the flag redelivered".to_owned())?;
        }
        if Excuse::SecondCopy.covers(!is_single)
            || self.may_be_overtaken(delivery, queue)
            || self.may_be_held_up(delivery)
        {
            return Ok(());
        }
        Rule::OneHolder
            .require(self.holder_of(copy, queue).is_none(), || "two consumers have it".to_owned())?;
        // If an earlier delivery has already shown that the settlement was undone, this one proves nothing.
        let Some(finished) = copy.finished.filter(|it| it.sent >= copy.last_timely.0) else { return Ok(()) };
        // docs/guides/streams.md: "as well as every message that follows an unacknowledged message"
        let has_reason = self.may_be_undone(finished, copy, queue)
            || Excuse::EarlierOffset.covers(is_stream && self.may_follow_open_message(delivery, queue));
        Rule::SettlementLasts
            .require(has_reason, || "it is back after its acknowledgement or rejection".to_owned())
    }

    /// However many jobs try to move a message, a target gets one copy without the flag `redelivered`. This is checked where
    /// the moves from one queue are its only way, and that queue has it once.
    ///
    /// docs/guides/undeliverable-messages.md: "A retry therefore sends nothing to the other two queues."
    pub(super) fn check_moved_once(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let message = &self.messages[delivery.id];
        let is_repeated = message.copies.get(&delivery.place).is_some_and(|copy| copy.was_unmarked);
        if !is_repeated || delivery.is_redelivered || self.setup.queues[queue].kind == QueueType::Stream {
            return Ok(());
        }
        let into = |queue: QueueId| self.history.transfers(0).filter(move |(.., to)| *to == queue);
        let Some((_, source, _)) = into(queue).next() else { return Ok(()) };
        let has_one_way = into(queue).all(|(action, from, _)| action == JobAction::Move && from == source)
            && into(source).next().is_none()
            && !self.history.may_have_happened(Fact::Shovel(source, queue), true, 0)
            && !self.history.may_have_happened(Fact::Retry, true, 0)
            && !self.first_queues(delivery.id).contains(&queue)
            && ![source, queue].into_iter().any(|it| self.gets_dead_letters(it));
        Rule::MovedOnce.require(
            !has_one_way || !message.is_routed_at_once() || self.history.is_disturbed(message.sent, now()),
            || "jobs have repeated it without the flag redelivered".to_owned(),
        )
    }

    /// Of two persistent publishes with the same ID or sequence number, a queue stores one.
    pub(super) fn check_deduplication(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let spec = &self.setup.queues[queue];
        if !spec.drops_duplicates() {
            return Ok(());
        }
        // docs/reference/queues-and-exchanges.md: "Dead letters, delayed messages and redeliveries never count as duplicates."
        let is_checked = |message: &super::Message| {
            let waits =
                matches!(message.spec.to, Target::Exchange(Exchange::Delayed | Exchange::Transactional));
            // docs/reference/ways-into-a-queue.md: "rejects a message, and republishes it in the same transaction"
            let settles =
                |first| self.commits.iter().any(|it| it.first == Some(first) && !it.settlements.is_empty());
            !waits
                && !message.spec.is_transient
                && !message.transaction.is_some_and(settles)
                && message.spec.identity.is_some()
        };
        let this = &self.messages[delivery.id];
        let is_twin = |(id, other): &(MessageId, &super::Message)| {
            let is_same = other.spec.identity == this.spec.identity && *id != delivery.id;
            // A delivery does not wait for the sync, so a crash can undo the first copy after it was seen.
            let is_safe = |copy: &Copy| {
                other.confirmed.is_some_and(|at| at < this.sent)
                    || !self.history.is_disturbed(copy.last_delivered, now())
            };
            // docs/reference/queues-and-exchanges.md: "remembers an ID while the message is in the queue"
            let is_remembered = |copy: &Copy| {
                let was_queued = |at| {
                    other.confirmed.is_some_and(|first| first < this.sent)
                        && copy.first_acknowledged().is_none_or(|left| left > at)
                };
                spec.has(Feature::Deduplication)
                    || spec.has(Feature::Sequences)
                    || this.confirmed.is_some_and(was_queued) && self.stays_until_acknowledged(*id, queue)
            };
            // docs/reference/queues-and-exchanges.md: "Purging a queue forgets all IDs."
            let stored = this.confirmed.zip(other.confirmed).map_or_else(now, |(a, b)| a.max(b));
            let may_be_forgotten = || self.history.may_have_emptied(queue, this.sent.min(other.sent), stored);
            is_same
                && is_checked(other)
                && other.copies.get(&delivery.place).is_some_and(|copy| is_safe(copy) && is_remembered(copy))
                && !self.may_be_moved_into(*id, queue)
                && !Excuse::ForgottenIds.covers(may_be_forgotten())
        };
        let twin =
            self.messages.iter().enumerate().find(is_twin).filter(|_| is_checked(this)).map(|(id, _)| id);
        Rule::QueueDropsDuplicates
            .require(twin.is_none(), || format!("it is a duplicate of message {twin:?}"))
    }
}
