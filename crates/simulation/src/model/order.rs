//! The order of deliveries: of one publisher, of priorities, and within a message group.
//!
//! The flag `redelivered` excuses nothing by itself, because after a crash the whole backlog has it.

use std::collections::BTreeMap;

use super::deliveries::ConsumerId;
use super::{
    ChannelId, Copy, Delivery, Excuse, Message, MessageId, Model, Place, Rule, Time, Verdict, WORK_MS, now,
};
use crate::scenario::{Feature, QueueId, QueueType, Target};

/// Messages that stay in order in a queue: their publisher, its target, and their key and tenant if the queue has such.
type Lane = (ChannelId, Target, Option<u8>, Option<u8>);

#[derive(Default)]
pub(super) struct Seen {
    /// The latest message of each lane that a consumer has got, and the latest without the flag `redelivered`.
    latest: BTreeMap<(ConsumerId, QueueId, Lane), [Option<MessageId>; 2]>,
    lowest_priority: BTreeMap<(ConsumerId, QueueId), u8>,
}

impl Model {
    /// Returns the function that sorts the messages of a queue into lanes.
    ///
    /// docs/guides/message-groups.md: "the order of a group holds within each tenant"
    pub(super) fn lanes(&self, queue: QueueId) -> impl Fn(&Message) -> Lane + use<> {
        let is_keyed = |it| matches!(it, Feature::Priorities | Feature::Groups);
        let has_keys =
            self.setup.queues[queue].kind == QueueType::Quorum || self.features(queue, 0).any(is_keyed);
        let has_tenants = self.features(queue, 0).any(|feature| feature == Feature::Tenants);
        move |it| {
            (it.channel, it.spec.to, has_keys.then_some(it.spec.key), has_tenants.then_some(it.spec.tenant))
        }
    }

    /// ARCHITECTURE.md: "Messages of one publisher in one queue stay in order, except after a requeue."
    pub(super) fn check_order(&mut self, delivery: &Delivery, queue: QueueId, is_single: bool) -> Verdict {
        let (message, spec) = (&self.messages[delivery.id], &self.setup.queues[queue]);
        if !message.is_routed_at_once() || delivery.is_redelivered && !is_single {
            return Ok(());
        }
        // The consumers of a channel share its order (AMQP 0-9-1, section 4.7), but each reads a stream by itself.
        let tag = delivery.consumer.map(|tag| if spec.kind == QueueType::Stream { tag } else { 0 });
        let lane = ((delivery.channel, tag), queue, self.lanes(queue)(message));
        let (this, latest) = (Some(delivery.id), self.order.latest.entry(lane).or_default());
        let [any, unmarked] = *latest;
        *latest = [any.max(this), unmarked.max(this.filter(|_| !delivery.is_redelivered))];
        let is_held = || Excuse::HeldByTransfer.covers(self.may_be_held_by_transfer(queue, message.sent));
        if !delivery.is_redelivered && unmarked.is_some() {
            Rule::Order
                .require(unmarked < this || is_held(), || format!("it follows message {unmarked:?}"))?;
        }
        if let Some(before) = any.filter(|_| delivery.is_redelivered || any != unmarked) {
            let since = self.asked(delivery).max(self.messages[before].sent);
            let is_in_order =
                before <= delivery.id || is_held() || self.may_be_requeued(delivery, queue, since);
            Rule::OrderOfRedeliveries
                .require(is_in_order, || format!("without a requeue, it follows message {before}"))?;
        }
        self.check_priority(delivery, queue)
    }

    /// Whether a message may have been away from its place in the queue at some time since `since`.
    fn may_be_requeued(&self, delivery: &Delivery, queue: QueueId, since: Time) -> bool {
        let message = &self.messages[delivery.id];
        let retry_ms =
            self.features(queue, 0).map(|it| if let Feature::RetryDelayMs(ms) = it { ms as u64 } else { 0 });
        let since = since.saturating_sub(retry_ms.max().unwrap_or(0));
        let mut returns = message.copies.get(&delivery.place).into_iter().flat_map(|copy| &copy.returns);
        let is_taken_back = |reader| {
            self.may_give_back(reader, queue, since, now())
                || (reader != delivery.channel || delivery.consumer.is_none())
                    && self.may_miss_deliveries(reader, queue, since, now())
        };
        Excuse::Requeue.covers(
            returns.any(|it| self.done_by(it.channel, it.sent) >= since)
                || self.readers_of(queue, now()).any(is_taken_back),
        )
    }

    /// Of the messages that were there before a consumer, it gets those with a higher priority first.
    ///
    /// docs/reference/queues-and-exchanges.md: "messages with a higher property `priority` are delivered first"
    fn check_priority(&mut self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (message, spec, asked) =
            (&self.messages[delivery.id], &self.setup.queues[queue], self.asked(delivery));
        let has_priorities = (spec.has(Feature::Priorities)
            || spec.kind == QueueType::Quorum && !self.setup.is_rabbitmq)
            && !self.features(queue, 0).any(|it| matches!(it, Feature::Groups | Feature::Tenants));
        if !has_priorities || self.may_be_held_by_transfer(queue, message.sent) {
            return Ok(());
        }
        let lowest = self
            .order
            .lowest_priority
            .entry(((delivery.channel, delivery.consumer), queue))
            .or_insert(u8::MAX);
        *lowest = message.spec.key.min(*lowest);
        let lowest = *lowest;
        if message.confirmed.is_none_or(|at| at >= asked) {
            return Ok(());
        }
        Rule::Priorities
            .require(message.spec.key == lowest || self.may_be_requeued(delivery, queue, asked), || {
                format!("it follows a message with the priority {lowest}")
            })
    }

    /// Returns by when a message that no client has seen must have left its queue, because a later one of its lane was delivered.
    /// A purge or an expiry after that time cannot explain its loss.
    pub(super) fn passed_at(&self, id: MessageId, queue: QueueId) -> Option<Time> {
        let (this, place, lane_of) = (&self.messages[id], Place::Queue(queue), self.lanes(queue));
        if this.copies.contains_key(&place) || !this.is_routed_at_once() {
            return None;
        }
        let (_, next) = (id + 1..self.messages.len())
            .filter(|next| {
                lane_of(&self.messages[*next]) == lane_of(this) && self.messages[*next].is_routed_at_once()
            })
            .find_map(|next| Some((next, self.messages[next].copies.get(&place)?)))
            .filter(|(next, _)| !self.may_be_moved_into(*next, queue))?;
        let (at, done) = (next.first_delivered, self.history.faults.done_by(next.first_delivered));
        let may_have_lost_it = |reader: ChannelId| {
            // The channel that has got the later message has also read all earlier ones on its socket.
            let has_read_on = next.receivers.iter().eq([&reader])
                && !next.was_fetched
                && self.channels[reader]
                    .cancels
                    .iter()
                    .all(|(cancelled, of)| *of != queue || *cancelled > at);
            self.may_miss_deliveries(reader, queue, this.sent, if has_read_on { at } else { done })
                || !has_read_on && self.may_give_back(reader, queue, this.sent, done)
        };
        (!self.may_be_held_by_transfer(queue, this.sent) && !self.readers_of(queue, at).any(may_have_lost_it))
            .then_some(at)
    }

    /// docs/guides/message-groups.md: "unacknowledged messages per group (1 to 65,535), all held by the same consumer"
    /// docs/guides/message-groups.md: "A consumer that stays connected during a leader change keeps its deliveries."
    pub(super) fn check_group(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let (key, spec) = (self.messages[delivery.id].spec.key, &self.setup.queues[queue]);
        if !spec.has(Feature::Groups) {
            return Ok(());
        }
        let may_hold_many = spec.has(Feature::WideGroups).then_some(delivery.channel);
        let is_held = |(id, other): &(MessageId, &Message)| {
            // A delivery with `no_ack` frees its group when it leaves, so the next message can arrive before it.
            let may_be_later = |copy: &Copy| delivery.no_ack && copy.last_delivered + WORK_MS >= now();
            other.spec.key == key
                && other.copies.get(&delivery.place).is_some_and(|copy| {
                    copy.holder != may_hold_many
                        && !may_be_later(copy)
                        && self.is_held_during(*id, delivery, queue)
                })
        };
        let held = self.messages.iter().enumerate().find(is_held).map(|(id, _)| id);
        Rule::GroupHasOneConsumer
            .require(held.is_none(), || format!("message {held:?} of its group is not settled"))
    }

    /// docs/guides/message-groups.md: "is redelivered before later messages of its group"
    pub(super) fn check_group_order(&self, delivery: &Delivery, queue: QueueId) -> Verdict {
        let this = &self.messages[delivery.id];
        if !self.setup.queues[queue].has(Feature::Groups) || !this.is_routed_at_once() {
            return Ok(());
        }
        let is_wide = self.setup.queues[queue].has(Feature::WideGroups);
        let lane_of = self.lanes(queue);
        let is_passed = |(id, other): &(MessageId, &Message)| {
            let is_open = |copy: &Copy| {
                // This message may have been sent before the consumer has returned the other one.
                let were_together = is_wide && copy.receivers.contains(&delivery.channel);
                copy.finished.is_none() && !were_together
            };
            lane_of(other) == lane_of(this)
                && other.copies.get(&delivery.place).is_some_and(is_open)
                && other.is_routed_at_once()
                && self.stays_until_acknowledged(*id, queue)
                && !self.may_be_moved_into(*id, queue)
        };
        let passed = self.messages[..delivery.id].iter().enumerate().find(is_passed).map(|(id, _)| id);
        Rule::GroupOrder
            .require(passed.is_none(), || format!("it has passed message {passed:?} of its group"))
    }
}
