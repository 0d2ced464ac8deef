//! Once the faults have ended, the consumers that have survived them get messages, and shovels and checks do their work.
//!
//! The drain cannot show a consumer that is stuck, because it starts new ones.

use super::{ChannelId, Fact, MessageId, Model, Place, Rule, Withdrawal, now};
use crate::scenario::{Feature, QueueId, QueueType};

/// A half message gets its checks for 15 times 30 s. One of this age still has some ahead.
const CHECKED_MS: u64 = 300_000;

/// The consumers of one queue, as their clients see them.
#[derive(Default)]
pub(crate) struct Demand {
    /// The channels that have a consumer with free prefetch.
    pub(crate) free: Vec<ChannelId>,
    /// A channel has a message that it has not settled.
    pub(crate) is_held: bool,
}

impl Model {
    /// Describes a consumer that waits although there is a message for it. `ready` is the number that the broker reports.
    pub(crate) fn starved_consumer(&self, queue: QueueId, demand: &Demand, ready: u64) -> Option<String> {
        let (spec, first) = (&self.setup.queues[queue], *demand.free.first()?);
        let waits_for_others =
            spec.has_named_consumers() || self.features(queue, now()).any(Feature::restricts_unacked);
        if waits_for_others && (demand.is_held || self.may_be_held_by_transfer(queue, now())) {
            return None;
        }
        let starved = match spec.kind {
            QueueType::Stream => demand.free.iter().copied().find(|channel| self.is_behind(*channel, queue)),
            _ if waits_for_others => Rule::BlockedQueuesContinue.is_broken(ready > 0).then_some(first),
            _ => Rule::ConsumersGetMessages.is_broken(ready > 0).then_some(first),
        };
        starved.map(|channel| {
            format!("a consumer gets no messages: channel {channel}, with {ready} in q{queue}")
        })
    }

    /// Whether a stream has a message that the consumer on this channel, or its name, has not got.
    fn is_behind(&self, channel: ChannelId, queue: QueueId) -> bool {
        let is_named = self.setup.queues[queue].has_named_consumers();
        self.messages.iter().enumerate().any(|(id, message)| {
            let has_got = |copy: &super::Copy| {
                if is_named { copy.finished.is_some() } else { copy.receivers.contains(&channel) }
            };
            message.confirmed.is_some()
                && message.is_routed_at_once()
                && message.spec.identity.is_none()
                && self.is_certainly_routed(id, queue, now())
                && Rule::StreamsAreRead
                    .is_broken(!message.copies.get(&Place::Queue(queue)).is_some_and(has_got))
        })
    }

    /// Whether a shovel must empty its source once no client holds messages.
    pub(crate) fn must_shovel(&self, from: QueueId, to: QueueId) -> bool {
        let facts = [Fact::ShovelIsOn(from, to), Fact::Exists(from), Fact::Exists(to)];
        // docs/guides/shovels.md: "So the shovel keeps its deliveries"
        // That also holds for another shovel from this source, whose destination is missing or full.
        let is_stalled = |other: QueueId| {
            self.history.is_possible(Fact::ShovelIsOn(from, other), now())
                && (self.may_refuse(other) || !self.history.is_certain(Fact::Exists(other), now(), now()))
        };
        // Dead letters could return to the source, so that it never becomes empty.
        facts.into_iter().all(|fact| self.history.is_certain(fact, now(), now()))
            && !(0..self.setup.queues.len()).any(is_stalled)
            && !self.setup.queues[from].has(Feature::AutoDelete)
            && !self.gets_dead_letters(from)
    }

    /// Returns the half messages for which the broker must send a check.
    pub(crate) fn unresolved(&self) -> Vec<MessageId> {
        let is_open = |id: &MessageId| {
            let message = &self.messages[*id];
            message.stored.is_some()
                && now() < message.sent + CHECKED_MS
                && message.released.is_none()
                && message.withdrawal == Withdrawal::None
        };
        (0..self.messages.len()).filter(is_open).collect()
    }
}
