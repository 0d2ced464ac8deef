//! Consumers, and the deliveries that they hold.
//!
//! In most queues a message has one holder, and `states` knows that it is unacknowledged. In a stream each consumer holds
//! copies, which only its reader knows. Commands and transactions ask here, and need not know the difference.

use crate::broker::queue::store::Change;
use crate::broker::queue::{
    CommitSettlement, ConsumerId, ConsumerSpec, Effect, PartRefusal, Queue, SeqRange, Settlement,
};
use crate::broker::seq_set::SeqSet;

impl Queue {
    /// Whether a new consumer is allowed (AMQP 0-9-1, basic.consume, exclusive).
    #[must_use]
    pub fn may_consume(&self, exclusive: bool) -> bool {
        self.options.is_stream()
            || !(self.consumers.has_exclusive()
                || exclusive
                    && (self.first_rival().is_some() || self.options.settings.single_active_consumer))
    }

    /// Returns one of the consumers that a new consumer must be compatible with.
    ///
    /// The consumer of a migration, which has no channel, does not count. A node that has not learned of the migration yet
    /// still subscribes its clients to the replaced queue, and moves them to the successor a moment later. An exclusive
    /// consumer or the worker of a partition would otherwise be refused because of a consumer that no client can see.
    fn first_rival(&self) -> Option<ConsumerId> {
        let is_rival = |spec: &&ConsumerSpec| !self.options.is_replaced() || spec.channel.is_some();
        self.consumers.specs().find(is_rival).map(|spec| spec.id)
    }

    /// Whether a new consumer has the same partition index as those that it takes turns with, or like them none.
    #[must_use]
    pub fn fits_partition(&self, spec: &ConsumerSpec) -> bool {
        let peer = match (self.kind.stream(), spec.stream.as_ref().and_then(|stream| stream.name.as_deref()))
        {
            (Some(stream), Some(name)) => stream.first_member(name),
            _ if self.options.is_stream() => None,
            _ => self.first_rival(),
        };
        let index = |spec: &ConsumerSpec| spec.partition.as_ref().map(|partition| partition.index);
        spec.is_recovered
            || peer.and_then(|id| self.consumers.spec(id)).is_none_or(|peer| index(peer) == index(spec))
    }

    #[inline(never)]
    pub(in crate::broker::queue) fn add_consumer(
        &mut self,
        spec: ConsumerSpec,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let id = spec.id;
        self.pending_deletion = None;
        self.set_had_consumer(true);
        if self.options.is_stream() {
            self.with_stream(|stream, queue| stream.add_consumer(queue, spec, now_ms, effects));
        } else {
            self.consumers.add(spec);
        }
        self.consumers.recover_unacked(id, self.promised_by(id));
    }

    #[inline(never)]
    pub(in crate::broker::queue) fn cancel_consumer(&mut self, id: ConsumerId, now_ms: u64) {
        if self.options.auto_delete && self.consumers.may_return(id) {
            self.consumers.remove(id);
            return self.await_consumer(now_ms);
        }
        let is_stream = self.with_stream(|stream, queue| stream.cancel(queue, id, now_ms)).is_some();
        if !is_stream && self.consumers.cancel(id, &self.options) {
            self.check_last_consumer(now_ms);
        }
    }

    #[inline(always)]
    pub(in crate::broker::queue) fn settle(
        &mut self,
        kind: Settlement,
        id: ConsumerId,
        ranges: &[SeqRange],
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.with_stream(|stream, queue| stream.settle(queue, id, ranges, kind, now_ms)).is_none() {
            self.counters.messages.ack += self.settle_deliveries(kind, id, ranges, now_ms, effects);
        }
    }

    /// Makes messages unacknowledged that the previous leader delivered to a consumer.
    #[inline(never)]
    pub(in crate::broker::queue) fn recover_deliveries(&mut self, consumer: ConsumerId, ranges: &[SeqRange]) {
        if self.with_stream(|stream, queue| stream.recover_deliveries(queue, consumer, ranges)).is_some() {
            return;
        }
        for (first, length) in ranges {
            for seq in self.states.recover_range(*first, first.saturating_add(*length)) {
                self.kind.keyed_mut().into_iter().for_each(|keyed| keyed.recover_delivery(&self.states, seq));
            }
        }
        self.consumers.recover_unacked(consumer, ranges.iter().map(|(_, length)| length).sum());
    }

    /// Checks that a transaction may commit these settlements.
    pub(in crate::broker::queue) fn check_settlements(
        &self,
        settlements: &[CommitSettlement],
    ) -> Result<(), PartRefusal> {
        if !settlements.iter().all(|settlement| self.may_settle(settlement)) {
            return Err(PartRefusal::Returned);
        }
        if self.kind.stream().is_some_and(|stream| stream.skips_message(settlements)) {
            return Err(PartRefusal::OutOfOrder);
        }
        Ok(())
    }

    /// Whether the messages of a settlement still belong to its channel.
    ///
    /// After a change of the leader or a broken link, two workers can have the same job. If both could commit, the job
    /// would have two results, so a message must still be unacknowledged, and not promised to another transaction.
    fn may_settle(&self, settlement: &CommitSettlement) -> bool {
        let mut seqs =
            settlement.ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
        let is_free =
            settlement.consumer.is_some_and(|id| self.split_promised(id, &settlement.ranges).is_none());
        match self.kind.stream() {
            Some(stream) => !settlement.is_named || is_free && stream.holds(&self.states, settlement),
            None => is_free && seqs.all(|seq| self.states.is_unacked(seq)),
        }
    }

    /// Returns what a restart must know about the settlements. It requeues all deliveries anyway.
    pub(in crate::broker::queue) fn settlement_changes(
        &self,
        settlements: &[CommitSettlement],
        now_ms: u64,
    ) -> Vec<Change> {
        if let Some(stream) = self.kind.stream() {
            return stream.offset_changes(settlements, now_ms);
        }
        let mut changes = Vec::new();
        for CommitSettlement { kind, ranges, .. } in settlements.iter().filter(|it| it.is_final()) {
            // A policy may add or remove the dead-letter exchange before the commit, so that is left open here.
            if *kind == Settlement::Reject {
                changes.extend(
                    ranges.iter().flat_map(|(first, count)| *first..first + count).map(Change::Rejected),
                );
            } else {
                changes.extend(ranges.iter().copied().map(Change::Settle));
            }
        }
        changes
    }

    /// Returns the promised settlements, except those of unnamed stream consumers, whose deliveries end with the consumer.
    fn promised(&self) -> impl Iterator<Item = &CommitSettlement> {
        let all = self.states.store.tables().promises().values().flat_map(|promise| &promise.settlements);
        all.filter(|it| it.is_named || !self.options.is_stream())
    }

    /// Returns the number of a consumer's deliveries that are promised. They still occupy its prefetch.
    pub(in crate::broker::queue) fn promised_by(&self, id: ConsumerId) -> u64 {
        self.promised()
            .filter(|it| it.consumer == Some(id))
            .flat_map(|it| &it.ranges)
            .map(|range| range.1)
            .sum()
    }

    /// If some of these deliveries are promised, returns their number and the others.
    ///
    /// A worker that has lost a job with its link may still report it to the next leader, and then return or commit it.
    /// Either would give a promised job a second result.
    #[inline]
    pub(in crate::broker::queue) fn split_promised(
        &self,
        id: ConsumerId,
        ranges: &[SeqRange],
    ) -> Option<(u64, Vec<SeqRange>)> {
        if !self.states.store.has_tables() || self.promised().next().is_none() {
            return None;
        }
        let mut others = SeqSet::from(ranges.to_vec());
        // Each consumer of a stream gets every message.
        let rivals = self.promised().filter(|it| !self.options.is_stream() || it.consumer == Some(id));
        let count = rivals.map(|it| others.remove_ranges(&it.ranges, drop)).sum();
        (count > 0).then(|| (count, others.ranges()))
    }

    /// Settles deliveries outside a transaction. Promised ones only stop counting towards the prefetch of this consumer.
    #[inline(always)]
    pub(in crate::broker::queue) fn settle_unless_promised(
        &mut self,
        kind: Settlement,
        id: ConsumerId,
        mut ranges: Vec<SeqRange>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.states.store.has_tables()
            && let Some((count, others)) = self.split_promised(id, &ranges)
        {
            // A stream has not counted them for this consumer a second time.
            self.consumers.release(id, if self.options.is_stream() { 0 } else { count });
            ranges = others;
        }
        self.settle(kind, id, &ranges, now_ms, effects);
    }

    /// Makes the promised messages unacknowledged again, after a restart or a change of the leader.
    fn restore_promises(&mut self) {
        for CommitSettlement { consumer, ranges, .. } in self.promised().cloned().collect::<Vec<_>>() {
            let seqs = ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
            let mut existing = SeqSet::default();
            existing.extend(seqs.filter(|seq| self.options.is_stream() || self.contains(*seq)));
            consumer.into_iter().for_each(|id| self.recover_deliveries(id, &existing.ranges()));
        }
    }

    /// Gives a new leader the holders that its tables know.
    pub(in crate::broker::queue) fn restore_holders(&mut self, now_ms: u64) {
        // Promises come between the readers and the election, which removes a reader without unacknowledged messages. Its
        // promised jobs would then go to the next consumer.
        self.with_stream(|stream, queue| stream.restore_readers(&queue.states));
        self.restore_promises();
        self.with_stream(|stream, queue| stream.elect_all(queue, now_ms));
    }
}
