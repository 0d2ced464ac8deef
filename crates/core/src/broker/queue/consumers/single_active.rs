//! Chooses the single active consumer (RabbitMQ: Single Active Consumer), and hands over to another one.
//!
//! A consumer that is replaced while it is still there *yields*: it gets no more messages, and its successor starts when
//! it has settled those that it has. Otherwise the two would work on consecutive messages at the same time.

use super::{ConsumerId, QueueConsumer, QueueConsumers};
use crate::broker::arguments::Partition;

impl QueueConsumers {
    pub(in crate::broker::queue) fn set_single_active(
        &mut self,
        single_active: bool,
        yields_to_priority: bool,
    ) {
        self.yields_to_priority = yields_to_priority;
        if self.single_active != single_active {
            self.single_active = single_active;
            self.activate(None);
            self.activate_next();
        }
    }

    /// Starts or ends the recovery of consumers. After its end one of them is active.
    pub(in crate::broker::queue) fn set_recovering(&mut self, are_recovering: bool) {
        self.are_recovering = are_recovering;
        if self.active.is_none() {
            self.activate_next();
        }
        self.yield_if_replaced();
    }

    pub(in crate::broker::queue) fn are_recovering(&self) -> bool {
        self.are_recovering
    }

    /// Ends the recovery. Returns whether a consumer has ended during it.
    pub(in crate::broker::queue) fn finish_recovery(&mut self) -> bool {
        self.set_recovering(false);
        std::mem::take(&mut self.lost_one_in_recovery)
    }

    /// Returns the single active consumer.
    pub(in crate::broker::queue) fn active(&self) -> Option<ConsumerId> {
        Some(self.slots.get(self.active?)?.as_ref()?.spec.id)
    }

    pub(super) fn is_active(&self, slot: usize) -> bool {
        !self.single_active || self.active == Some(slot) && !self.is_yielding && !self.is_taking_over
    }

    fn occupied(&self) -> impl Iterator<Item = (usize, &QueueConsumer)> {
        self.slots.iter().enumerate().filter_map(|(slot, consumer)| Some((slot, consumer.as_ref()?)))
    }

    /// Returns the consumer that the partition belongs to, or else the oldest of those with the highest priority.
    fn preferred(&self) -> Option<usize> {
        let claims = self
            .occupied()
            .filter_map(|(slot, it)| Some((slot, it.spec.priority, it.spec.partition.as_deref()?)));
        let rank = |consumer: &QueueConsumer| (consumer.spec.priority, std::cmp::Reverse(consumer.arrival));
        Partition::choose(claims)
            .or_else(|| self.occupied().max_by_key(|(_, it)| rank(it)).map(|(slot, _)| slot))
    }

    /// Lets the active consumer yield to one with a higher priority, or to the one that its partition now belongs to.
    /// Waits until consumer recovery has ended, because not all consumers are known before.
    pub(super) fn yield_if_replaced(&mut self) {
        let Some(active) = self.active.filter(|_| !self.are_recovering) else { return };
        let Some(Some(consumer)) = self.slots.get(active) else { return };
        let is_replaced = if consumer.spec.partition.is_some() {
            self.preferred() != Some(active)
        } else {
            self.yields_to_priority
                && self.occupied().any(|(_, other)| other.spec.priority > consumer.spec.priority)
        };
        let is_free = consumer.unacked == 0;
        let was_yielding = std::mem::replace(&mut self.is_yielding, is_replaced);
        if is_replaced {
            self.leave_turns(active);
            if is_free {
                self.activate_next();
            }
        } else if was_yielding {
            self.wake(active);
        }
    }

    pub(super) fn activate_next(&mut self) {
        if self.single_active && !self.are_recovering {
            self.activate(self.preferred());
        }
    }

    pub(super) fn activate(&mut self, slot: Option<usize>) {
        let has_partition =
            |slot: usize| self.slots[slot].as_ref().is_some_and(|it| it.spec.partition.is_some());
        (self.active, self.is_yielding, self.is_taking_over) = (slot, false, slot.is_some_and(has_partition));
        slot.into_iter().for_each(|slot| self.wake(slot));
    }

    /// Prepares a round of deliveries. `unacked` counts the messages of the whole queue.
    ///
    /// A worker that leaves cancels its consumers, and then settles or returns what it still has. If the next worker of a
    /// partition started at the cancellation, it would overtake these messages. The queue has forgotten the cancelled
    /// consumer, and a new leader has never known it, so the next worker waits for all unacknowledged messages.
    #[inline]
    pub(in crate::broker::queue) fn begin_round(&mut self, unacked: u64) {
        self.throttle.begin_round(unacked, self.progress.now_ms);
        if self.is_taking_over && unacked == 0 {
            self.is_taking_over = false;
            self.active.into_iter().for_each(|slot| self.wake(slot));
        }
    }

    /// Activates a consumer that has deliveries of the previous leader.
    ///
    /// Several consumers may have been active at some time, and their nodes register them in any order. If one of the
    /// others got the next messages, it would work on them while this one still works on earlier ones.
    pub(super) fn activate_holder(&mut self, slot: usize) {
        if self.single_active && self.are_recovering {
            self.active.replace(slot).into_iter().for_each(|before| self.leave_turns(before));
            self.is_taking_over = false;
            self.wake(slot);
        }
    }

    fn leave_turns(&mut self, slot: usize) {
        if let Some(Some(consumer)) = self.slots.get_mut(slot)
            && std::mem::take(&mut consumer.in_ring)
        {
            self.turns.remove(slot, consumer.spec.priority);
        }
    }
}
