//! Settlement of deliveries: acknowledgements, requeues and rejections.

use crate::broker::arguments::RequeueCause;
use crate::broker::exit::Exit;
use crate::broker::queue::store::Change;
use crate::broker::queue::{
    BASIC_GET_CONSUMER, ConsumerId, DeathReason, Effect, Queue, SeqRange, Settlement,
};
use crate::broker::seq_set::SeqSet;
use crate::broker::trace::Event;

impl Queue {
    /// Settles deliveries of a queue that is no stream. Returns the number of messages that count as acknowledged.
    #[inline]
    pub(in crate::broker::queue) fn settle_deliveries(
        &mut self,
        settlement: Settlement,
        consumer: ConsumerId,
        ranges: &[SeqRange],
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        self.note_settlement(settlement, ranges, effects);
        let count = match settlement {
            Settlement::Reject if self.options.dead_letters => self.dead_letter(ranges, effects),
            Settlement::Reject => self.remove(ranges, Exit::Rejected),
            Settlement::Ack => self.remove(ranges, Exit::Acknowledged),
            Settlement::Migrate => self.remove(ranges, Exit::Migrated),
            Settlement::Requeue | Settlement::Fail | Settlement::Release => {
                self.requeue(ranges, settlement, now_ms, effects)
            }
            Settlement::Withdraw => {
                self.for_each_unacked(ranges, |queue, seq| queue.states.requeue_delivery(seq, effects))
            }
        };
        // In a replicated queue all of `ranges` free the consumer's capacity, because a previous leader may have
        // delivered them or another client may have settled them.
        let held = count + self.forget_taken(ranges);
        let freed =
            if self.options.replicated { ranges.iter().map(|(_, length)| length).sum() } else { held };
        self.consumers.release(consumer, freed);
        if settlement == Settlement::Ack { count } else { 0 }
    }

    /// Settles messages for a consumer that has lost them with the link of its node. That saves their repetition.
    ///
    /// A message that was delivered again belongs to its new consumer. If it were settled here, its group and its place
    /// under `x-max-unacked` would be free, and another consumer would get the next messages while that one still works.
    #[cold]
    pub(in crate::broker::queue) fn settle_returned(
        &mut self,
        kind: Settlement,
        ranges: Vec<SeqRange>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let delivered = self.states.delivered_seqs(&ranges);
        let mut free = SeqSet::from(ranges);
        delivered.filter(|seq| self.states.is_unacked(*seq)).for_each(|seq| free.remove(seq, seq + 1, drop));
        self.settle_unless_promised(kind, BASIC_GET_CONSUMER, free.ranges(), now_ms, effects);
    }

    /// Returns how many of the messages were unacknowledged, like the other settlements.
    #[inline]
    fn remove(&mut self, ranges: &[SeqRange], exit: Exit) -> u64 {
        let mut count = 0;
        for (first, length) in ranges.iter().copied() {
            let end = first.saturating_add(length);
            if self.states.is_all_unacked(first, end) {
                count += self.states.settle_deliveries(first, end, exit);
            } else {
                self.settle_ready(first, end, exit);
                count += self.for_each_unacked(&[(first, length)], |queue, seq| {
                    queue.states.settle_deliveries(seq, seq + 1, exit);
                });
            }
        }
        count
    }

    #[inline(never)]
    fn requeue(
        &mut self,
        ranges: &[SeqRange],
        settlement: Settlement,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        let cause =
            if settlement == Settlement::Fail { RequeueCause::Failed } else { RequeueCause::Returned };
        let limit = self.options.settings.delivery_limit.unwrap_or(u64::MAX);
        self.for_each_unacked(ranges, |queue, seq| {
            if settlement != Settlement::Release && !queue.count_requeue(seq, limit, now_ms) {
                queue.states.trace(&queue.options, Event::Dropped, seq, effects);
                return queue.remove_delivery(seq, DeathReason::DeliveryLimit, effects);
            }
            let requeues = queue.states.store.requeues(seq).max(1);
            let Some(delay_ms) = queue
                .options
                .settings
                .retry
                .schedule()
                .and_then(|retry| retry.delay_ms(cause, seq, requeues))
            else {
                return queue.states.requeue_delivery(seq, effects);
            };
            let due_at_ms = now_ms.saturating_add(delay_ms);
            queue.states.delay_redelivery(seq, due_at_ms);
        })
    }

    /// Tells tenants, groups and traces about deliveries that are about to be settled.
    #[inline]
    fn note_settlement(&mut self, settlement: Settlement, ranges: &[SeqRange], effects: &mut Vec<Effect>) {
        if self.kind.keyed().is_none() && !self.options.features().is_traced {
            return;
        }
        let event = match settlement {
            Settlement::Ack | Settlement::Migrate => Event::Acknowledged,
            Settlement::Reject => Event::Rejected,
            _ => Event::Requeued,
        };
        for seq in self.states.delivered_seqs(ranges) {
            self.states.watch.state_changed(seq);
            if self.states.is_unacked(seq) {
                if let Some(tenants) = self.kind.tenants_mut() {
                    tenants.end_delivery(seq);
                }
                self.states.trace(&self.options, event, seq, effects);
            }
        }
    }

    /// Counts a requeue. Returns false if the limit is exceeded (RabbitMQ: Quorum Queues, Poison Message Handling).
    fn count_requeue(&mut self, seq: u64, limit: u64, now_ms: u64) -> bool {
        let count = self.states.store.requeues(seq).saturating_add(1);
        let is_allowed = u64::from(count) <= limit;
        // A count above the limit tells the next leader why the message is leaving.
        if is_allowed || self.options.replicated {
            self.states.store.record(&Change::Requeued((seq, 1), count));
        }
        if is_allowed {
            self.note_requeue(seq, count, now_ms);
        }
        is_allowed
    }

    /// Dead-letters an unacknowledged message. Without a dead-letter exchange it leaves in the same way, as an
    /// undeliverable message.
    fn remove_delivery(&mut self, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
        self.log_rejection(seq);
        self.counters.failed += 1;
        self.states.withhold_delivery(seq);
        self.dead_letters.send(&self.states, seq, reason, effects);
    }

    /// A dead letter stays until its target has it, but the consumer's node forgets its rejection as soon as that is executed.
    /// Without this record, a new leader would deliver the message again, although it may be in its target too.
    fn log_rejection(&mut self, seq: u64) {
        if self.options.replicated && !self.states.store.tables().rejected().contains(&seq) {
            self.states.store.record(&Change::Rejected(seq));
        }
    }

    #[inline(never)]
    fn dead_letter(&mut self, ranges: &[SeqRange], effects: &mut Vec<Effect>) -> u64 {
        let reject = |queue: &mut Self, seq| queue.remove_delivery(seq, DeathReason::Rejected, effects);
        let count = self.for_each_unacked(ranges, reject);
        self.reject_ready(ranges, effects);
        count
    }

    /// Returns how many messages in `ranges` were unacknowledged. Clients can send wrong or repeated ranges.
    fn for_each_unacked(&mut self, ranges: &[SeqRange], mut work: impl FnMut(&mut Self, u64)) -> u64 {
        let mut count = 0;
        for seq in self.states.delivered_seqs(ranges) {
            if self.states.is_unacked(seq) {
                count += 1;
                work(self, seq);
            }
        }
        count
    }

    /// Settles ready and withheld messages in `from..to` that a previous leader had delivered.
    #[inline(never)]
    fn settle_ready(&mut self, from: u64, to: u64, exit: Exit) {
        if self.options.replicated {
            self.states.ready_in(from, to).into_iter().for_each(|seq| self.states.discard_ready(seq, exit));
            self.states.settle_withheld(from, to, exit);
        }
    }

    /// Dead-letters rejected messages that are ready or in a retry delay, because a previous leader had
    /// delivered them.
    fn reject_ready(&mut self, ranges: &[SeqRange], effects: &mut Vec<Effect>) {
        if !self.options.replicated {
            return;
        }
        for (first, length) in ranges {
            let end = first.saturating_add(*length);
            for seq in self.states.ready_in(*first, end) {
                self.log_rejection(seq);
                self.dead_letters.remove_ready(&mut self.states, seq, DeathReason::Rejected, effects);
            }
            for seq in self.states.withheld().range(*first..end).copied().collect::<Vec<_>>() {
                if self.states.cancel_retry(seq) {
                    self.log_rejection(seq);
                    self.dead_letters.send(&self.states, seq, DeathReason::Rejected, effects);
                }
            }
        }
    }
}
