//! Settlement of deliveries, and purges.

use super::segment::Segment;
use super::{ConsumerId, DeathReason, Effect, Queue, RequeueRun, SeqRange};
use crate::broker::arguments::RequeueCause;
use crate::broker::trace::Event;

impl Queue {
    /// Returns how many of the messages were unacknowledged.
    pub(super) fn ack(&mut self, consumer: ConsumerId, ranges: &[SeqRange]) -> u64 {
        let mut count = 0;
        for (first, length) in ranges.iter().copied() {
            let end = first.saturating_add(length);
            if self.is_all_unacked(first, end) {
                count += self.messages.settle(first, end);
            } else {
                self.settle_ready(first, end);
                self.settle_withheld(first, end);
                let end = end.min(self.messages.cursor(first));
                let seqs = (first..end).filter(|seq| self.is_unacked(*seq)).collect::<Vec<_>>();
                count += seqs.into_iter().map(|seq| self.messages.settle(seq, seq + 1)).sum::<u64>();
            }
        }
        self.unacked -= count;
        self.release_consumer(consumer, ranges, count);
        count
    }

    pub(super) fn requeue(
        &mut self,
        consumer: ConsumerId,
        ranges: &[SeqRange],
        (cause, now_ms): (RequeueCause, u64),
        effects: &mut Vec<Effect>,
    ) {
        let (mut count, mut not_ready) = (0, 0);
        let (mut runs, mut retries) = (Vec::new(), Vec::new());
        for seq in self.delivered_seqs(ranges) {
            if self.is_unacked(seq) {
                count += 1;
                if let Some(limit) = self.requeue_limit()
                    && !self.count_requeue(seq, limit, &mut runs)
                {
                    self.exceed_delivery_limit(seq, effects);
                    not_ready += 1;
                    continue;
                }
                self.count_body(seq, true);
                let count = self.messages.requeues(seq);
                let delay_ms = self.options.retry.and_then(|retry| retry.delay_ms(cause, seq, count));
                if let Some(delay_ms) = delay_ms {
                    self.delay_redelivery(seq, now_ms.saturating_add(delay_ms), &mut retries);
                    not_ready += 1;
                } else {
                    self.put_back(seq);
                    self.record_due_time(seq, effects);
                }
            }
        }
        self.unacked -= count;
        self.ready += count - not_ready;
        self.release_consumer(consumer, ranges, count);
        if !runs.is_empty() {
            effects.push(Effect::LogRequeues(runs));
        }
        if !retries.is_empty() {
            effects.push(Effect::LogRetries(retries));
        }
    }

    /// Adds a message below the cursor to the ready ones.
    pub(super) fn put_back(&mut self, seq: u64) {
        self.requeued.insert(seq);
        self.features.examine(seq);
    }

    /// Returns the maximum number of requeues if they are counted. Retry delays depend on the count.
    fn requeue_limit(&self) -> Option<u64> {
        self.options.delivery_limit.or_else(|| self.options.retry.map(|_| u64::MAX))
    }

    /// Counts a requeue and adds it to `runs` if it must be logged. Returns false if the limit is exceeded
    /// (RabbitMQ: Quorum Queues, Poison Message Handling).
    fn count_requeue(&mut self, seq: u64, limit: u64, runs: &mut Vec<RequeueRun>) -> bool {
        let count = self.messages.requeues(seq).saturating_add(1);
        if u64::from(count) > limit {
            return false;
        }
        self.messages.record_requeues(seq, seq + 1, count);
        let segment = self.messages.position(seq).and_then(|at| self.messages.get(at));
        if self.options.durable && segment.is_some_and(Segment::has_persistent) {
            match runs.last_mut() {
                Some((first, length, last_count)) if *last_count == count && *first + *length == seq => {
                    *length += 1;
                }
                Some(_) | None => runs.push((seq, 1, count)),
            }
        }
        true
    }

    /// Dead-letters or drops a message that exceeds the delivery limit.
    fn exceed_delivery_limit(&mut self, seq: u64, effects: &mut Vec<Effect>) {
        self.trace(Event::Dropped, seq, effects);
        if self.options.dead_letters {
            self.withheld.insert(seq);
            self.send_dead_letter(seq, DeathReason::DeliveryLimit, effects);
        } else {
            self.messages.settle(seq, seq + 1);
        }
    }

    pub(super) fn reject(&mut self, consumer: ConsumerId, ranges: &[SeqRange], effects: &mut Vec<Effect>) {
        if !self.options.dead_letters {
            self.ack(consumer, ranges);
            return;
        }
        let mut count = 0;
        for seq in self.delivered_seqs(ranges) {
            if self.is_unacked(seq) {
                self.withheld.insert(seq);
                self.send_dead_letter(seq, DeathReason::Rejected, effects);
                count += 1;
            }
        }
        self.unacked -= count;
        self.reject_ready(ranges, effects);
        self.release_consumer(consumer, ranges, count);
    }

    /// Frees the consumer's capacity for settled deliveries. In a replicated queue all of `ranges` count,
    /// because a previous leader may have delivered them or another client may have settled them.
    fn release_consumer(&mut self, consumer: ConsumerId, ranges: &[SeqRange], count: u64) {
        let count =
            if self.options.replicated { ranges.iter().map(|(_, length)| length).sum() } else { count };
        self.consumers.release(consumer, count);
    }

    /// Drops ready messages and those in a retry delay. Deliveries and dead letters in flight stay.
    pub(super) fn purge(&mut self) {
        self.purge_retries();
        for seq in std::mem::take(&mut self.requeued) {
            self.ready -= self.messages.settle(seq, seq + 1);
        }
        self.late_arrivals.clear();
        (0..self.messages.lanes.count()).for_each(|lane| self.purge_lane(lane));
        self.limits.ready_bytes = 0;
        self.due_times.clear();
    }

    fn purge_lane(&mut self, lane: usize) {
        let lane = self.messages.lanes.get_mut(lane);
        let end = lane.next_seq;
        let mut from = std::mem::replace(&mut lane.cursor, end);
        for withheld in self.withheld.range(from..end) {
            self.ready -= self.messages.settle(from, *withheld);
            from = withheld + 1;
        }
        self.ready -= self.messages.settle(from, end);
    }

    /// Settles a dead letter that its targets have stored.
    pub(super) fn dead_lettered(&mut self, seq: u64) {
        if self.withheld.remove(&seq) {
            self.messages.settle(seq, seq + 1);
        }
    }

    /// Whether a message can be delivered now.
    pub(super) fn is_ready(&self, seq: u64) -> bool {
        let is_undelivered = seq >= self.messages.cursor(seq) && !self.withheld.contains(&seq);
        (is_undelivered || self.requeued.contains(&seq)) && self.messages.is_alive(seq)
    }

    pub(super) fn is_unacked(&self, seq: u64) -> bool {
        let is_undelivered = seq >= self.messages.cursor(seq);
        let is_ready_or_withheld =
            is_undelivered || self.requeued.contains(&seq) || self.withheld.contains(&seq);
        !is_ready_or_withheld && self.messages.is_alive(seq)
    }

    /// Whether all unsettled messages in `from..to` are unacknowledged. Clients can send wrong ranges, which
    /// must not settle ready messages.
    fn is_all_unacked(&self, from: u64, to: u64) -> bool {
        to <= self.messages.cursor(from)
            && (from >= to
                || self.requeued.range(from..to).next().is_none()
                    && self.withheld.range(from..to).next().is_none())
    }

    /// Returns the message numbers in these ranges that were delivered at least once.
    pub(super) fn delivered_seqs(&self, ranges: &[SeqRange]) -> impl Iterator<Item = u64> + use<> {
        let cursor = |first: u64| self.messages.cursor(first);
        let ranges =
            ranges.iter().map(|(first, length)| *first..first.saturating_add(*length).min(cursor(*first)));
        ranges.collect::<Vec<_>>().into_iter().flatten()
    }
}
