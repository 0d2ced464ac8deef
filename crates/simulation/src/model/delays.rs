//! A dead letter of a delay queue arrives when its time to live has ended, not before and not long after.

use super::{ChannelId, Delivery, Fact, MessageId, Model, Place, Rule, Time, Verdict, now};
use crate::codec::lookup;
use crate::scenario::{Feature, QueueId, QueueType};
use crate::wire::queue_name;

impl Model {
    /// Takes the queues in which a channel has a consumer with free prefetch.
    pub(crate) fn has_room_for(&mut self, channel: ChannelId, queues: &[QueueId]) {
        let waits = &mut self.channels[channel].waiting_since;
        waits.retain(|queue, _| queues.contains(queue));
        queues.iter().for_each(|queue| _ = waits.entry(*queue).or_insert_with(now));
    }

    /// docs/internals/behaviours.md: "Moved to another queue => the TTL starts again there. Restart => the TTL keeps running."
    pub(super) fn check_not_early(&self, delivery: &Delivery) -> Verdict {
        let (message, mut due) = (&self.messages[delivery.id], 0);
        for death in delivery.props.deaths() {
            let [name, reason] = ["queue", "reason"].map(|field| lookup(death, field).unwrap().text());
            let queue =
                (0..self.setup.queues.len()).find(|it| queue_name(*it) == name && reason == "expired");
            let limits = queue.map(|queue| self.features(queue, message.sent).filter_map(Feature::ttl_ms));
            let ttl_ms = limits.and_then(|limits| limits.chain(message.spec.expiration_ms).min());
            due += ttl_ms.unwrap_or(0).saturating_sub(self.history.clock_error_ms());
        }
        due += message.sent + message.delay_ms();
        Rule::DelayIsKept.require(now() + self.history.clock_error_ms() >= due, || {
            format!("it has expired {} ms early", due - now())
        })
    }

    /// Fails if a consumer of `target` should have had the first dead letter of this message by now.
    pub(super) fn check_not_late(&self, id: MessageId, target: QueueId) -> Verdict {
        let is_new = !self.messages[id].copies.contains_key(&Place::Queue(target));
        let deadline = is_new.then(|| Some(self.arrives_by(id, target)?.max(self.is_consumed_from(target)?)));
        let Some(deadline) = deadline.flatten() else { return Ok(()) };
        Rule::DelayIsOnTime.require(now() <= deadline, || {
            format!("a dead letter is late: message {id} was due in q{target} by {deadline}")
        })
    }

    /// Fails if any dead letter is overdue. One whose timer never fires has no delivery at which to notice that.
    pub(crate) fn check_overdue_dead_letters(&mut self) {
        let targets = (0..self.setup.queues.len()).filter(|queue| self.gets_dead_letters(*queue));
        let mut all = targets.flat_map(|target| (0..self.messages.len()).map(move |id| (id, target)));
        if let Some(problem) = all.find_map(|(id, target)| self.check_not_late(id, target).err()) {
            self.fail(problem);
        }
    }

    /// Returns by when a message has certainly passed a chain of delay queues that ends in `target`. A fault moves each
    /// step to the end of its recovery.
    fn arrives_by(&self, id: MessageId, target: QueueId) -> Option<Time> {
        let message = &self.messages[id];
        let stored =
            message.confirmed.filter(|_| message.is_routed_at_once() && !message.spec.is_transient)?;
        let through = |(queue, entered): (QueueId, Time)| {
            let ttl_ms = self.certain_features(queue, message.sent).filter_map(Feature::ttl_ms).min()?;
            let left = self.history.faults.done_by(entered.saturating_add(ttl_ms));
            let only_delays = self.is_plain(queue, message.sent)
                && !self.has_readers(queue, left)
                && !self.is_on_cycle(queue);
            Some((self.dead_letter_queue(id, queue).filter(|_| only_delays)?, left))
        };
        let first = (0..self.setup.queues.len()).filter(|queue| self.is_certainly_routed(id, *queue, stored));
        let chains =
            first.flat_map(|queue| std::iter::successors(through((queue, stored)), |step| through(*step)));
        let keeps_it = self.is_plain(target, message.sent) && self.reasons_to_leave(id, target).is_empty();
        chains
            .filter(|(queue, _)| keeps_it && *queue == target && message.spec.identity.is_none())
            .map(|(_, at)| at)
            .min()
    }

    /// Whether nothing but a time to live has kept messages in a queue since a time, or removed them.
    fn is_plain(&self, queue: QueueId, since: Time) -> bool {
        let is_harmless = |it| {
            matches!(
                it,
                Feature::TtlMs(_) | Feature::DeadLetterTo(_) | Feature::Transient | Feature::Mirrored
            )
        };
        self.setup.queues[queue].kind != QueueType::Stream
            && self.features(queue, 0).all(is_harmless)
            && !self.history.may_have_emptied(queue, since, now())
            && !self.history.may_have_happened(Fact::NoAck(queue), true, since)
            && !self.has_transfers(queue)
    }

    /// Returns from when on a consumer has certainly been taking every ready message of a queue. A reader that has left may
    /// have had one in flight.
    fn is_consumed_from(&self, queue: QueueId) -> Option<Time> {
        let waits_since = |channel: ChannelId| {
            let state = &self.channels[channel];
            let is_connected = !self.may_be_leaving(channel)
                && !self.history.faults.may_have_ended(state.spec.node, state.opened, now());
            Some(self.done_by(channel, *state.waiting_since.get(&queue).filter(|_| is_connected)?))
        };
        let since = self.readers_of(queue, now()).filter_map(waits_since).min()?;
        Some(self.readers_of(queue, now()).filter_map(|it| self.returned_by(it)).fold(since, Time::max))
    }
}
