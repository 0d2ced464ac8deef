//! Consumers, and the deliveries that they hold.
//!
//! In most queues a message has one holder, and `states` knows that it is unacknowledged. In a stream each consumer holds
//! copies, which only its reader knows. Commands and transactions ask here, and need not know the difference.

use crate::queue::consumers::settling;
use crate::queue::core::Core;
use crate::queue::deletion::grace_period;
use crate::queue::kinds::Kind;
use crate::queue::store::Change;
use crate::queue::{CommitSettlement, ConsumerId, ConsumerSpec, Effect, PartRefusal, SeqRange, Settlement};
use crate::seq_set::SeqSet;
use crate::trace::Event;

impl Kind {
    /// Whether a new consumer has the same partition index as those that it takes turns with, or like them none.
    pub(in crate::queue) fn fits_partition(&self, core: &Core, spec: &ConsumerSpec) -> bool {
        let peer = match (self.stream(), spec.stream.as_ref().and_then(|stream| stream.name.as_deref())) {
            (Some(stream), Some(name)) => stream.first_member(name),
            _ if core.options.is_stream() => None,
            _ => first_rival(core),
        };
        let index = |spec: &ConsumerSpec| spec.partition.as_ref().map(|partition| partition.index);
        spec.is_recovered
            || peer.and_then(|id| core.consumers.spec(id)).is_none_or(|peer| index(peer) == index(spec))
    }

    #[inline(never)]
    pub(in crate::queue) fn add_consumer(
        &mut self,
        core: &mut Core,
        spec: ConsumerSpec,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let id = spec.id;
        core.pending_deletion = None;
        grace_period::set_had_consumer(core, true);
        if let Some(stream) = self.stream_mut() {
            stream.add_consumer(core, spec, now_ms, effects);
        } else {
            core.consumers.add(spec);
        }
        core.consumers.recover_unacked(id, prepared_by(core, id));
    }

    #[inline(never)]
    pub(in crate::queue) fn cancel_consumer(&mut self, core: &mut Core, id: ConsumerId, now_ms: u64) {
        if core.options.auto_delete && core.consumers.may_return(id) {
            core.consumers.remove(id);
            return grace_period::await_consumer(core, now_ms);
        }
        if let Some(stream) = self.stream_mut() {
            stream.cancel(core, id, now_ms);
        } else if core.consumers.cancel(id, &core.options) {
            core.check_last_consumer(now_ms);
        }
    }

    #[inline(always)]
    pub(in crate::queue) fn settle(
        &mut self,
        core: &mut Core,
        settlement: Settlement,
        id: ConsumerId,
        ranges: &[SeqRange],
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(stream) = self.stream_mut() {
            return stream.settle(core, id, ranges, settlement, now_ms);
        }
        if self.keyed().is_some() || core.options.features().is_traced {
            self.note_settlement(core, settlement, ranges, effects);
        }
        core.counters.messages.ack +=
            settling::settle_deliveries(core, settlement, id, ranges, now_ms, effects);
    }

    /// Makes messages unacknowledged that the previous leader delivered to a consumer.
    #[inline(never)]
    pub(in crate::queue) fn recover_deliveries(
        &mut self,
        core: &mut Core,
        consumer: ConsumerId,
        ranges: &[SeqRange],
    ) {
        if let Some(stream) = self.stream_mut() {
            return stream.recover_deliveries(core, consumer, ranges);
        }
        for (first, length) in ranges {
            for seq in core.states.recover_range(*first, first.saturating_add(*length)) {
                if let Some(keyed) = self.keyed_mut() {
                    keyed.recover_delivery(&core.states, seq);
                }
            }
        }
        core.consumers.recover_unacked(consumer, ranges.iter().map(|(_, length)| length).sum());
    }

    /// Checks that a transaction may commit these settlements.
    pub(in crate::queue) fn check_settlements(
        &self,
        core: &Core,
        settlements: &[CommitSettlement],
    ) -> Result<(), PartRefusal> {
        if !settlements.iter().all(|settlement| self.may_settle(core, settlement)) {
            return Err(PartRefusal::Returned);
        }
        if self.stream().is_some_and(|stream| stream.skips_message(settlements)) {
            return Err(PartRefusal::OutOfOrder);
        }
        Ok(())
    }

    /// Whether the messages of a settlement still belong to its channel.
    ///
    /// After a change of the leader or a broken link, two workers can have the same job. If both could commit, the job
    /// would have two results, so a message must still be unacknowledged, and not prepared for another transaction.
    fn may_settle(&self, core: &Core, settlement: &CommitSettlement) -> bool {
        let mut seqs =
            settlement.ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
        let is_free =
            settlement.consumer.is_some_and(|id| split_prepared(core, id, &settlement.ranges).is_none());
        match self.stream() {
            Some(stream) => !settlement.is_named || is_free && stream.holds(&core.states, settlement),
            None => is_free && seqs.all(|seq| core.states.is_unacked(seq)),
        }
    }

    /// Returns what a restart must know about the settlements. It requeues all deliveries anyway.
    pub(in crate::queue) fn settlement_changes(
        &self,
        settlements: &[CommitSettlement],
        now_ms: u64,
    ) -> Vec<Change> {
        if let Some(stream) = self.stream() {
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

    /// Settles deliveries outside a transaction. Prepared ones only stop counting towards the prefetch of this consumer.
    #[inline(always)]
    pub(in crate::queue) fn settle_unless_prepared(
        &mut self,
        core: &mut Core,
        settlement: Settlement,
        id: ConsumerId,
        mut ranges: Vec<SeqRange>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if core.states.store.has_tables()
            && let Some((count, others)) = split_prepared(core, id, &ranges)
        {
            // A stream has not counted them for this consumer a second time.
            core.consumers.release(id, if core.options.is_stream() { 0 } else { count });
            ranges = others;
        }
        self.settle(core, settlement, id, &ranges, now_ms, effects);
    }

    /// Makes the prepared messages unacknowledged again, after a restart or a change of the leader.
    fn restore_prepared(&mut self, core: &mut Core) {
        for CommitSettlement { consumer, ranges, .. } in
            prepared_settlements(core).cloned().collect::<Vec<_>>()
        {
            let seqs = ranges.iter().flat_map(|(first, count)| *first..first.saturating_add(*count));
            let mut existing = SeqSet::default();
            existing.extend(seqs.filter(|seq| core.options.is_stream() || core.contains(*seq)));
            if let Some(id) = consumer {
                self.recover_deliveries(core, id, &existing.ranges());
            }
        }
    }

    /// Gives a new leader the holders that its tables know.
    pub(in crate::queue) fn restore_holders(&mut self, core: &mut Core, now_ms: u64) {
        // Prepared settlements come between the readers and the election, which removes a reader without unacknowledged
        // messages. Its prepared jobs would then go to the next consumer.
        if let Some(stream) = self.stream_mut() {
            stream.restore_readers(&core.states);
        }
        self.restore_prepared(core);
        self.elect_readers(core, now_ms);
    }

    /// Tells tenants, groups and traces about deliveries that are about to be settled.
    #[inline(never)]
    fn note_settlement(
        &mut self,
        core: &mut Core,
        settlement: Settlement,
        ranges: &[SeqRange],
        effects: &mut Vec<Effect>,
    ) {
        let event = match settlement {
            Settlement::Ack => Event::Acknowledged,
            Settlement::Reject => Event::Rejected,
            _ => Event::Requeued,
        };
        for seq in core.states.delivered_seqs(ranges) {
            core.states.watch.state_changed(seq);
            if core.states.is_unacked(seq) {
                if let Some(tenants) = self.tenants_mut() {
                    tenants.end_delivery(seq);
                }
                core.states.trace(&core.options, event, seq, effects);
            }
        }
    }
}

/// Whether a new consumer is allowed (AMQP 0-9-1, basic.consume, exclusive).
pub(in crate::queue) fn may_consume(core: &Core, exclusive: bool) -> bool {
    core.options.is_stream()
        || !(core.consumers.has_exclusive()
            || exclusive && (first_rival(core).is_some() || core.options.settings.single_active_consumer))
}

/// Returns one of the consumers that a new consumer must be compatible with.
fn first_rival(core: &Core) -> Option<ConsumerId> {
    core.consumers.specs().next().map(|spec| spec.id)
}

/// Returns the prepared settlements, except those of unnamed stream consumers, whose deliveries end with the consumer.
fn prepared_settlements(core: &Core) -> impl Iterator<Item = &CommitSettlement> {
    let all = core.states.store.tables().prepared().values().flat_map(|prepared| &prepared.settlements);
    all.filter(|it| it.is_named || !core.options.is_stream())
}

/// Returns the number of a consumer's deliveries that are prepared. They still occupy its prefetch.
pub(in crate::queue) fn prepared_by(core: &Core, id: ConsumerId) -> u64 {
    prepared_settlements(core)
        .filter(|it| it.consumer == Some(id))
        .flat_map(|it| &it.ranges)
        .map(|range| range.1)
        .sum()
}

/// If some of these deliveries are prepared, returns their number and the others.
///
/// A worker that has lost a job with its link may still report it to the next leader, and then return or commit it.
/// Either would give a prepared job a second result.
#[inline]
pub(in crate::queue) fn split_prepared(
    core: &Core,
    id: ConsumerId,
    ranges: &[SeqRange],
) -> Option<(u64, Vec<SeqRange>)> {
    if !core.states.store.has_tables() || prepared_settlements(core).next().is_none() {
        return None;
    }
    let mut others = SeqSet::from(ranges.to_vec());
    // Each consumer of a stream gets every message.
    let rivals = prepared_settlements(core).filter(|it| !core.options.is_stream() || it.consumer == Some(id));
    let count = rivals.map(|it| others.remove_ranges(&it.ranges, drop)).sum();
    (count > 0).then(|| (count, others.ranges()))
}
