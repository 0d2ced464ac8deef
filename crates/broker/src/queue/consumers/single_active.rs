//! Chooses the single active consumer (RabbitMQ: Single Active Consumer), and hands over to another one.
//!
//! Every change is a handover: the *successor* is chosen at once, no consumer gets messages from then on, and the successor
//! starts when the earlier ones are settled. Otherwise two consumers would work on consecutive messages at the same time.

use super::{ConsumerId, QueueConsumer, QueueConsumers};
use crate::arguments::Partition;

impl QueueConsumers {
    /// Must precede the first consumer.
    pub(in crate::queue) fn set_single_active(&mut self, single_active: bool, yields_to_priority: bool) {
        self.yields_to_priority = yields_to_priority;
        self.single_active = single_active;
    }

    /// Starts or ends the recovery of consumers. After its end one of them is active.
    pub(in crate::queue) fn set_recovering(&mut self, are_recovering: bool) {
        debug_assert!(!are_recovering || self.len() == 0, "a recovery begins before the first consumer");
        self.are_recovering = are_recovering;
        self.choose_successor();
    }

    pub(in crate::queue) fn are_recovering(&self) -> bool {
        self.are_recovering
    }

    /// Ends the recovery. Returns whether a consumer has ended during it.
    pub(in crate::queue) fn finish_recovery(&mut self) -> bool {
        self.set_recovering(false);
        std::mem::take(&mut self.lost_one_in_recovery)
    }

    /// Returns the single active consumer.
    pub(in crate::queue) fn active(&self) -> Option<ConsumerId> {
        Some(self.slots.get(self.active.or(self.successor)?)?.as_ref()?.spec.id)
    }

    pub(super) fn is_active(&self, slot: usize) -> bool {
        !self.single_active || self.active == Some(slot) && self.successor.is_none()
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

    /// Whether the active consumer must yield to one with a higher priority, or to the one that its partition now belongs to.
    fn is_replaced(&self, active: usize) -> bool {
        let Some(consumer) = &self.slots[active] else { return true };
        if consumer.spec.partition.is_some() {
            return self.preferred() != Some(active);
        }
        self.yields_to_priority
            && self.occupied().any(|(_, other)| other.spec.priority > consumer.spec.priority)
    }

    /// Begins, changes or abandons a handover after the consumers have changed. During their recovery, not all are known.
    pub(super) fn choose_successor(&mut self) {
        if !self.single_active || self.are_recovering {
            return;
        }
        match self.active {
            Some(active) if !self.is_replaced(active) => {
                if self.successor.take().is_some() {
                    self.wake(active);
                }
            }
            former => {
                self.successor = self.preferred();
                if let Some(slot) = former {
                    self.leave_turns(slot);
                }
            }
        }
    }

    /// Prepares a round of deliveries. `unacked` counts the messages of the whole queue.
    #[inline]
    pub(in crate::queue) fn begin_round(&mut self, unacked: u64) {
        self.throttle.begin_round(unacked, self.progress.now_ms);
        if let Some(successor) = self.successor {
            self.continue_handover(successor, unacked);
        }
    }

    /// Activates the successor if the messages before it are settled.
    ///
    /// A worker that leaves cancels its consumers, and then settles or returns what it still has. If the next worker of a
    /// partition started at the cancellation, it would overtake these messages. The queue has forgotten the cancelled
    /// consumer, and a new leader has never known it, so the next worker waits for all unacknowledged messages. Other
    /// successors wait only for a consumer that is still there, as in RabbitMQ.
    #[cold]
    fn continue_handover(&mut self, successor: usize, unacked: u64) {
        let has_partition = self.slots[successor].as_ref().is_some_and(|it| it.spec.partition.is_some());
        let must_wait = self.is_active_busy() || has_partition && unacked > 0;
        if !must_wait {
            self.active = self.successor.take();
            self.wake(successor);
        }
    }

    /// Whether the active consumer has unacknowledged messages.
    pub(super) fn is_active_busy(&self) -> bool {
        self.active.and_then(|slot| self.slots[slot].as_ref()).is_some_and(|active| active.unacked > 0)
    }

    /// Activates a consumer that has deliveries of the previous leader.
    ///
    /// Several consumers may have been active at some time, and their nodes register them in any order. If one of the
    /// others got the next messages, it would work on them while this one still works on earlier ones.
    pub(super) fn activate_holder(&mut self, slot: usize) {
        if self.single_active && self.are_recovering {
            if let Some(before) = self.active.replace(slot) {
                self.leave_turns(before);
            }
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
