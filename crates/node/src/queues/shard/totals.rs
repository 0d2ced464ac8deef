//! Running totals of a shard's queues, and the lists of those that have changed. A quiet queue is never visited.
//!
//! A change only marks its queue. When an [`Observer`] asks, the shard reads the marked queues, and replaces the part that
//! each has in the totals.

use std::collections::VecDeque;
use std::sync::Arc;

use warren_broker::codec;
use warren_broker::ids::QueueId;
use warren_broker::maps::{Map, Set};
use warren_broker::queue::WaitReason;

use super::Slot;
use crate::base::clock::Clock;
use crate::base::statistics::queues::{
    Observer, QUEUES_PER_REQUEST, QueueChanges, ShardTotals, UnconsumedQueue,
};
use crate::base::statistics::{QueueStats, QueueTotals, type_index};

#[derive(Default)]
pub(super) struct RunningTotals {
    /// By vhost and index of the queue type.
    groups: Map<(Arc<str>, usize), Sum>,
    /// For each observer, the queues that it has not seen since their last change. Some may be deleted.
    changed: [VecDeque<QueueId>; Observer::COUNT],
}

#[derive(Default)]
struct Sum {
    sums: QueueTotals,
    /// A minimum cannot be subtracted, so the queues with messages are listed.
    heads: Map<QueueId, Head>,
}

struct Head {
    oldest_ms: Option<u64>,
    timestamp_s: Option<u64>,
    unconsumed: Option<UnconsumedQueue>,
}

/// The part of one queue in the totals.
#[derive(Default)]
pub(super) struct Contribution {
    /// For each observer, whether the queue is in its list.
    is_changed: [bool; Observer::COUNT],
    /// The [sums](QueueTotals::sums_mut) that were added. Most are 0, so they are encoded to a tenth of their size.
    sums: Box<[u8]>,
}

impl RunningTotals {
    /// Notes that the statistics of a queue may have changed.
    #[inline]
    pub(super) fn note_change(&mut self, id: QueueId, contribution: &mut Contribution) {
        if contribution.is_changed != [true; Observer::COUNT] {
            self.add_to_lists(id, contribution);
        }
    }

    #[cold]
    fn add_to_lists(&mut self, id: QueueId, contribution: &mut Contribution) {
        for (list, is_changed) in self.changed.iter_mut().zip(&mut contribution.is_changed) {
            if !std::mem::replace(is_changed, true) {
                list.push_back(id);
            }
        }
    }

    /// Answers [`QueueStatsRequest::Changes`](crate::base::inputs::QueueStatsRequest::Changes).
    pub(super) fn take_changes(
        &mut self,
        observer: Observer,
        is_last: bool,
        slots: &mut Map<QueueId, Box<Slot>>,
        clock: &Clock,
    ) -> QueueChanges {
        let list = &mut self.changed[observer as usize];
        let ids: Vec<_> = list.drain(..list.len().min(QUEUES_PER_REQUEST)).collect();
        let (remaining, now_ms, mut changed) = (list.len(), clock.now_ms(), Vec::new());
        if remaining == 0 {
            list.shrink_to(QUEUES_PER_REQUEST);
        }
        for id in ids {
            let Some(slot) = slots.get_mut(&id) else { continue };
            if !std::mem::take(&mut slot.contribution.is_changed[observer as usize]) {
                continue;
            }
            self.remove(slot);
            slot.contribution.sums = Box::default();
            if slot.entry.is_named() {
                let stats = slot.stats(clock, now_ms, false);
                self.add(slot, &stats);
                changed.extend((observer != Observer::Totals).then_some(stats));
            }
            // The totals are up to date now, whichever observer has asked. Only the consumers' capacity still drifts
            // for some seconds after a change.
            let is_drifting = !slot.queue.is_capacity_steady(now_ms);
            slot.contribution.is_changed[Observer::Totals as usize] = is_drifting;
            self.changed[Observer::Totals as usize].extend(is_drifting.then_some(id));
        }
        if observer == Observer::Sampler && remaining == 0 {
            self.prune(slots);
        }
        let totals = (is_last || remaining == 0).then(|| self.totals(observer));
        QueueChanges { changed, remaining, totals }
    }

    /// Removes the entries that other observers have made obsolete from the list of [`Observer::Totals`]. If no request ever
    /// asked for the totals, that list would otherwise grow with every sample of a busy queue.
    fn prune(&mut self, slots: &Map<QueueId, Box<Slot>>) {
        let is_changed = |id: &QueueId| {
            slots.get(id).is_some_and(|it| it.contribution.is_changed[Observer::Totals as usize])
        };
        let (list, mut listed) = (&mut self.changed[Observer::Totals as usize], Set::default());
        list.retain(|id| is_changed(id) && listed.insert(*id));
    }

    fn add(&mut self, slot: &mut Slot, stats: &QueueStats) {
        let (group, mut own) = (self.groups.entry(key_of(slot)).or_default(), QueueTotals::of(stats));
        let mut encoded = Vec::with_capacity(128);
        for (sum, number) in group.sums.sums_mut().zip(own.sums_mut()) {
            *sum += *number;
            codec::put(&mut encoded, number);
        }
        slot.contribution.sums = encoded.as_slice().into();
        if stats.messages() > 0 {
            let reason = stats.obstacles.as_ref().and_then(|it| it.waiting_for.as_ref());
            let unconsumed = (reason == Some(&WaitReason::NoConsumers)).then_some(UnconsumedQueue {
                id: slot.entry.id,
                waiting: stats.ready + stats.delayed,
                ready_bytes: stats.ready_bytes,
                oldest_ms: stats.head.oldest_ms,
                had_consumer: stats.consumers.had_consumer,
            });
            let head = Head { oldest_ms: own.oldest_ms, timestamp_s: own.head_timestamp_s, unconsumed };
            group.heads.insert(slot.entry.id, head);
        }
    }

    /// Takes the part of a queue out of the totals.
    pub(super) fn remove(&mut self, slot: &Slot) {
        let (key, mut encoded) = (key_of(slot), &slot.contribution.sums[..]);
        let Some(group) = self.groups.get_mut(&key).filter(|_| !encoded.is_empty()) else { return };
        for sum in group.sums.sums_mut() {
            *sum -= codec::take::<u64>(&mut encoded).expect("the sums were encoded in the same order");
        }
        group.heads.remove(&slot.entry.id);
        if group.sums.queues == 0 {
            self.groups.remove(&key);
        }
    }

    fn totals(&self, observer: Observer) -> ShardTotals {
        let mut totals = ShardTotals::default();
        for ((vhost, type_index), Sum { sums, heads }) in &self.groups {
            let mut sums = *sums;
            for head in heads.values() {
                sums.merge_oldest(head.oldest_ms, head.timestamp_s);
                totals.unconsumed.extend(head.unconsumed.filter(|_| observer == Observer::Findings));
            }
            totals.groups.push((Arc::clone(vhost), *type_index, sums));
        }
        totals
    }

    /// A queue that has changed without a mark would keep its old part in the totals until its next change.
    pub(super) fn check_invariants(slot: &Slot, clock: &Clock) {
        let Contribution { is_changed, sums, .. } = &slot.contribution;
        if !is_changed[Observer::Totals as usize] && slot.entry.is_named() {
            let (mut encoded, mut now) =
                (&sums[..], QueueTotals::of(&slot.stats(clock, clock.now_ms(), false)));
            let is_counted = now.sums_mut().all(|number| codec::take(&mut encoded).ok() == Some(*number));
            assert!(is_counted, "each change of a queue must reach the totals");
        }
    }
}

#[cfg(test)]
impl RunningTotals {
    pub(super) fn listed(&self) -> usize {
        self.changed.iter().map(VecDeque::len).sum()
    }
}

fn key_of(slot: &Slot) -> (Arc<str>, usize) {
    (Arc::clone(&slot.entry.vhost), type_index(slot.entry.settings.queue_type))
}
