//! Unacknowledged deliveries of a channel, by delivery tag.

use std::collections::VecDeque;

use crate::debug_unreachable;
use crate::ids::{QueueId, TargetQueue};
pub use crate::queue::Settlement;
use crate::queue::{ConsumerId, SeqRange};

/// Settled deliveries that may stay in the list before it is compacted.
const SETTLED_BEFORE_CLEANUP: u64 = 1024;

/// Delivery times are stored in units of this many milliseconds, so that they fit 32 bits.
const TICK_MS: u64 = 10;

const SETTLED: u32 = 1 << 31;
const TIMED_OUT: u32 = 1 << 30;
/// The delivery does not count towards the shared prefetch, which is set by `basic.qos` with `global`.
const OUTSIDE_PREFETCH: u32 = 1 << 29;
/// The queue has taken the delivery back, see [`Unacked::mark_returned`].
const RETURNED: u32 = 1 << 28;
const FLAGS: u32 = SETTLED | TIMED_OUT | OUTSIDE_PREFETCH | RETURNED;

/// Minimum number of sources before unused ones are removed.
const SOURCES_BEFORE_CLEANUP: usize = 32;

/// Recent settlements that are searched for one that can be extended.
const SETTLEMENTS_SEARCHED_MAX: usize = 8;

/// The queue and consumer of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliverySource {
    pub target: TargetQueue,
    /// The consumer, or the ID in the reply to a `basic.get`.
    pub consumer: ConsumerId,
    /// `x-consumer-timeout` of the consumer in milliseconds; 0 disables it, `None` uses that of the queue.
    pub timeout_ms: Option<u64>,
    /// The consumer reads a stream under a name.
    pub is_named: bool,
}

/// Result of a check for acknowledgement timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckTimeout {
    /// A delivery from this source has exceeded its timeout.
    Exceeded(DeliverySource),
    /// No timeout can occur within this number of milliseconds.
    NextCheckIn(u64),
}

/// Deliveries that were settled in the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettledDeliveries {
    pub source: DeliverySource,
    pub settlement: Settlement,
    /// Message numbers in the queue.
    pub ranges: Vec<SeqRange>,
}

#[derive(Clone, Copy, Debug)]
struct UnackedDelivery {
    tag: u64,
    seq: u64,
    /// Delivery time in ticks; only the lower 32 bits.
    tick: u32,
    /// Index of its source. The highest bits are the flags.
    source: u32,
}

impl UnackedDelivery {
    fn has_flag(self, flags: u32) -> bool {
        self.source & flags != 0
    }

    fn source_index(self) -> usize {
        usize::try_from(self.source & !FLAGS).unwrap_or(usize::MAX)
    }

    /// Returns the age at this tick in milliseconds, rounded down.
    fn age_ms(self, tick: u32) -> u64 {
        (u64::from(tick.wrapping_sub(self.tick)) * TICK_MS).saturating_sub(TICK_MS)
    }
}

/// Unacknowledged deliveries in the order of their tags.
#[derive(Debug, Default)]
pub struct Unacked {
    last_tag: u64,
    entries: VecDeque<UnackedDelivery>,
    sources: Vec<DeliverySource>,
    /// Unused sources are removed when there are this many, or [`SOURCES_BEFORE_CLEANUP`] if that is more.
    sources_limit: usize,
    /// Settlements that were not yet sent to the queues.
    settled: Vec<SettledDeliveries>,
    count: u64,
    /// Deliveries that were requeued by [`Self::requeue_from`] and whose acknowledgements may still arrive.
    timed_out: u64,
    /// Places in the shared prefetch that were freed and not yet reported.
    freed_places: u64,
    /// Time of the next deliveries.
    tick: u32,
    /// Time of the last [`Self::renew_timeouts`], Unix milliseconds.
    renewed_ms: Option<u64>,
    /// Settled in the open transaction.
    uncommitted: Vec<(UnackedDelivery, Settlement)>,
}

impl Unacked {
    /// Returns the tag of a delivery that needs no acknowledgement.
    #[inline]
    pub fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Returns the number of deliveries on the channel so far.
    #[must_use]
    pub fn last_tag(&self) -> u64 {
        self.last_tag
    }

    /// Returns the index of a source for [`Self::deliver`]. It is valid until this function is called for
    /// another source.
    #[inline]
    pub fn source(&mut self, source: DeliverySource) -> u32 {
        let at = self.sources.iter().rposition(|other| *other == source).unwrap_or_else(|| {
            if self.sources.len() >= self.sources_limit.max(SOURCES_BEFORE_CLEANUP) {
                self.drop_unused_sources();
            }
            self.sources.push(source);
            self.sources.len() - 1
        });
        u32::try_from(at).unwrap_or(u32::MAX)
    }

    /// Removes unused sources and renumbers the others. Otherwise one old delivery would keep the sources of
    /// all later consumers in memory.
    fn drop_unused_sources(&mut self) {
        let sources = std::mem::take(&mut self.sources);
        let mut new_indexes = vec![None; sources.len()];
        let unsettled = self.entries.iter_mut().filter(|entry| !entry.has_flag(SETTLED));
        for entry in unsettled.chain(self.uncommitted.iter_mut().map(|(entry, _)| entry)) {
            let old = entry.source_index();
            let (Some(source), Some(index)) = (sources.get(old), new_indexes.get_mut(old)) else {
                debug_unreachable!("each delivery has a source");
                continue;
            };
            let index = *index.get_or_insert_with(|| {
                self.sources.push(*source);
                u32::try_from(self.sources.len() - 1).unwrap_or(u32::MAX)
            });
            entry.source = (entry.source & FLAGS) | index;
        }
        self.sources_limit = 2 * self.sources.len();
    }

    /// Records a delivery and returns its tag.
    #[inline]
    pub fn deliver(&mut self, source: u32, seq: u64) -> u64 {
        self.last_tag += 1;
        self.count += 1;
        self.entries.push_back(UnackedDelivery { tag: self.last_tag, seq, tick: self.tick, source });
        self.last_tag
    }

    /// Records a delivery that does not count towards the shared prefetch.
    pub fn deliver_outside_prefetch(&mut self, source: u32, seq: u64) -> u64 {
        self.deliver(source | OUTSIDE_PREFETCH, seq)
    }

    /// Returns how many places in the shared prefetch were freed since the last call.
    pub fn take_freed_places(&mut self) -> u64 {
        std::mem::take(&mut self.freed_places)
    }

    /// Sets the time of the following deliveries, Unix milliseconds.
    pub fn set_time(&mut self, now_ms: u64) {
        self.tick = tick_of(now_ms);
    }

    /// Returns the sources of unacknowledged deliveries by index. Some may be unused.
    #[must_use]
    pub fn sources(&self) -> &[DeliverySource] {
        &self.sources
    }

    /// Starts the timeouts of all deliveries again.
    pub fn renew_timeouts(&mut self, now_ms: u64) {
        self.renewed_ms = Some(now_ms);
    }

    /// Returns each source with unacknowledged deliveries, their number, and the time of the oldest in Unix milliseconds.
    pub fn by_source(&self, now_ms: u64) -> impl Iterator<Item = (&DeliverySource, u64, u64)> {
        let mut found = vec![(0, 0); self.sources.len()];
        // Most channels have one source, and need not look at more than its oldest delivery.
        let (examined, weight) = if self.sources.len() == 1 { (1, self.count) } else { (usize::MAX, 1) };
        for entry in self.entries.iter().filter(|entry| !entry.has_flag(SETTLED | TIMED_OUT)).take(examined) {
            if let Some((count, age_ms)) = found.get_mut(entry.source_index()) {
                (*count, *age_ms) = (*count + weight, entry.age_ms(tick_of(now_ms)).max(*age_ms));
            }
        }
        let held = self.sources.iter().zip(found).filter(|(_, (count, _))| *count > 0);
        held.map(move |(source, (count, age_ms))| (source, count, now_ms.saturating_sub(age_ms)))
    }

    /// Checks for deliveries that exceed the timeout of their source. `limits_ms` has a timeout for each
    /// source. Returns `None` if there are no unacknowledged deliveries.
    #[must_use]
    pub fn check_timeouts(&self, now_ms: u64, limits_ms: &[u64]) -> Option<AckTimeout> {
        let tick = tick_of(now_ms);
        let shortest_ms = limits_ms.iter().copied().min().unwrap_or(u64::MAX);
        let since_renewal_ms = self.renewed_ms.map_or(u64::MAX, |at_ms| now_ms.saturating_sub(at_ms));
        let mut next_ms = None;
        for entry in self.entries.iter().filter(|entry| !entry.has_flag(SETTLED | TIMED_OUT)) {
            let age_ms = entry.age_ms(tick).min(since_renewal_ms);
            if age_ms < shortest_ms {
                // All later deliveries are younger.
                let left_ms = shortest_ms - age_ms;
                let next_ms = next_ms.map_or(left_ms, |next_ms: u64| next_ms.min(left_ms));
                return Some(AckTimeout::NextCheckIn(next_ms));
            }
            let limit_ms = limits_ms.get(entry.source_index()).copied().unwrap_or(u64::MAX);
            if age_ms >= limit_ms {
                return self.sources.get(entry.source_index()).map(|source| AckTimeout::Exceeded(*source));
            }
            let left_ms = limit_ms - age_ms;
            next_ms = Some(next_ms.map_or(left_ms, |next_ms: u64| next_ms.min(left_ms)));
        }
        next_ms.map(AckTimeout::NextCheckIn)
    }

    /// Takes back all deliveries from a source, with [`Settlement::Release`] or [`Settlement::Withdraw`]. Later
    /// acknowledgements of their tags are accepted and ignored, except [in a transaction](Self::returned_queue).
    pub fn requeue_from(&mut self, source: DeliverySource, settlement: Settlement) {
        let before = self.count;
        // The source has no unsettled delivery on this channel.
        let Some(index) = self.sources.iter().position(|other| *other == source) else { return };
        for at in 0..self.entries.len() {
            let Some(entry) = self.entries.get_mut(at) else {
                debug_unreachable!("the loop removes no delivery");
                break;
            };
            if entry.source_index() == index && !entry.has_flag(SETTLED | TIMED_OUT) {
                let delivery = *entry;
                entry.source |= TIMED_OUT;
                self.record_settlement::<false>(delivery, settlement);
            }
        }
        self.timed_out += before - self.count;
    }

    /// Returns the number of unacknowledged deliveries.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the number of deliveries that were settled in the open transaction.
    #[must_use]
    pub fn uncommitted(&self) -> u64 {
        self.uncommitted.iter().filter(|(entry, _)| !entry.has_flag(TIMED_OUT)).count() as u64
    }

    /// Notes that a queue has taken back all deliveries of a consumer so far, because it has lost contact with this node.
    ///
    /// The queue may give the same messages to that consumer again, and then cannot tell which delivery a commit means.
    /// An acknowledgement or rejection outside of a transaction still goes to the queue, where it can save a repetition.
    /// A requeue does not: the queue would apply it to the new delivery, and hand out a message that the client still holds.
    pub fn mark_returned(&mut self, queue: QueueId, consumer: ConsumerId) {
        let is_concerned = |source: &DeliverySource| source.target.id == queue && source.consumer == consumer;
        for entry in self.entries.iter_mut().chain(self.uncommitted.iter_mut().map(|(entry, _)| entry)) {
            if self.sources.get(entry.source_index()).is_some_and(is_concerned) {
                entry.source |= RETURNED;
            }
        }
    }

    /// Returns the queue of a delivery that the open transaction has settled although it was returned to that queue. Such
    /// a transaction must not be committed: another worker gets the same job, and both would publish a result.
    #[must_use]
    pub fn returned_queue(&self) -> Option<QueueId> {
        let (entry, _) = self.uncommitted.iter().find(|(entry, _)| entry.has_flag(TIMED_OUT | RETURNED))?;
        self.sources.get(entry.source_index()).map(|source| source.target.id)
    }

    /// Settles one tag, or with `multiple` all tags up to it; 0 then means all. Returns how many deliveries
    /// were settled, or `None` if the tag is unknown.
    #[inline]
    pub fn settle(&mut self, tag: u64, multiple: bool, settlement: Settlement) -> Option<u64> {
        self.settle_as::<false>(tag, multiple, settlement)
    }

    /// Settles deliveries in a transaction. They take effect with [`Self::commit`].
    pub fn settle_in_transaction(&mut self, tag: u64, multiple: bool, settlement: Settlement) -> Option<u64> {
        self.settle_as::<true>(tag, multiple, settlement)
    }

    /// Returns the settlements of the transaction for the queues. The caller has checked [`Self::returned_queue`].
    pub fn commit(&mut self) -> Vec<SettledDeliveries> {
        debug_assert_eq!(self.returned_queue(), None);
        let uncommitted = std::mem::take(&mut self.uncommitted);
        uncommitted.into_iter().for_each(|(entry, settlement)| self.add_settled(entry, 1, settlement));
        self.take_settled().collect()
    }

    /// Makes the deliveries that the transaction settled unacknowledged again.
    pub fn rollback(&mut self) {
        if self.uncommitted.is_empty() {
            return;
        }
        self.entries.retain(|entry| !entry.has_flag(SETTLED));
        let held = self.uncommitted();
        self.count += held;
        self.timed_out += self.uncommitted.len() as u64 - held;
        self.entries.extend(self.uncommitted.drain(..).map(|(entry, _)| entry));
        self.entries.make_contiguous().sort_unstable_by_key(|entry| entry.tag);
    }

    /// Requeues all deliveries because the channel ends, including those settled in an open transaction.
    pub fn release_all(&mut self, settlement: Settlement) {
        self.rollback();
        self.settle_all(settlement);
    }

    fn settle_as<const TX: bool>(&mut self, tag: u64, multiple: bool, settlement: Settlement) -> Option<u64> {
        let before = self.count;
        if multiple && tag == 0 {
            self.settle_up_to::<TX>(u64::MAX, settlement);
            return Some(before - self.count);
        }
        let is_oldest = self.entries.front()?.tag == tag;
        let at =
            if is_oldest { 0 } else { self.entries.binary_search_by_key(&tag, |entry| entry.tag).ok()? };
        if self.entries.get(at)?.has_flag(SETTLED) {
            return None;
        }
        if multiple {
            self.settle_up_to::<TX>(tag, settlement);
        } else {
            self.settle_at::<TX>(at, settlement);
        }
        Some(before - self.count)
    }

    /// Settles all unacknowledged deliveries.
    pub fn settle_all(&mut self, settlement: Settlement) {
        self.settle_up_to::<false>(u64::MAX, settlement);
    }

    /// Requeues all unacknowledged deliveries, except those that their consumer keeps.
    pub fn requeue_except(&mut self, mut keeps: impl FnMut(ConsumerId) -> bool) {
        let (kept, others) = self.entries.drain(..).partition(|entry| {
            self.sources.get(entry.source_index()).is_some_and(|source| keeps(source.consumer))
        });
        self.entries = others;
        self.settle_all(Settlement::Requeue);
        self.entries = kept;
    }

    fn settle_up_to<const TX: bool>(&mut self, tag: u64, settlement: Settlement) {
        while let Some(entry) = self.entries.front().copied().filter(|entry| entry.tag <= tag) {
            let run = if TX { 1 } else { self.consecutive_run(tag) };
            if run > 1 {
                self.entries.drain(..run);
                self.count -= run as u64;
                self.add_settled(entry, run as u64, settlement);
            } else {
                self.entries.pop_front();
                self.settle_entry::<TX>(entry, settlement);
            }
        }
    }

    /// Returns how many of the oldest deliveries, up to a tag, are consecutive messages from one source.
    /// Returns 1 if the oldest one is already settled.
    fn consecutive_run(&self, tag: u64) -> usize {
        let (oldest, _) = self.entries.as_slices();
        let Some(first) = oldest.first().filter(|first| !first.has_flag(SETTLED | TIMED_OUT)) else {
            return 1;
        };
        let is_next = |(entry, after): (&UnackedDelivery, u64)| {
            entry.tag <= tag && entry.source == first.source && entry.seq == first.seq + after
        };
        oldest.iter().zip(0..).take_while(|(entry, after)| is_next((entry, *after))).count()
    }

    fn settle_at<const TX: bool>(&mut self, at: usize, settlement: Settlement) {
        if let Some(entry) = self.entries.get_mut(at) {
            let before = *entry;
            entry.source |= SETTLED;
            self.settle_entry::<TX>(before, settlement);
        }
        while self.entries.front().is_some_and(|entry| entry.has_flag(SETTLED)) {
            self.entries.pop_front();
        }
        // Otherwise one old delivery would keep all later ones in memory after they are settled.
        if self.entries.len() as u64 > 2 * (self.count + self.timed_out) + SETTLED_BEFORE_CLEANUP {
            self.entries.retain(|entry| !entry.has_flag(SETTLED));
        }
    }

    #[inline]
    fn settle_entry<const TX: bool>(&mut self, entry: UnackedDelivery, settlement: Settlement) {
        if !entry.has_flag(SETTLED | TIMED_OUT) {
            self.record_settlement::<TX>(entry, settlement);
        } else if !entry.has_flag(SETTLED) {
            self.timed_out -= 1;
            if TX {
                self.uncommitted.push((entry, settlement));
            }
        }
    }

    #[inline]
    fn record_settlement<const TX: bool>(&mut self, entry: UnackedDelivery, settlement: Settlement) {
        self.count -= 1;
        if TX {
            self.uncommitted.push((entry, settlement));
        } else {
            self.add_settled(entry, 1, settlement);
        }
    }

    /// Adds `length` consecutive messages, starting with `entry`, to the settlements.
    fn add_settled(&mut self, entry: UnackedDelivery, length: u64, settlement: Settlement) {
        self.freed_places += if entry.has_flag(OUTSIDE_PREFETCH) { 0 } else { length };
        let is_void = entry.has_flag(RETURNED) && !settlement.is_final();
        let Some(source) = self.sources.get(entry.source_index()).copied() else {
            return debug_unreachable!("each delivery has a source");
        };
        // A queue must receive its settlements in order, because a freed prefetch place could let a message
        // overtake others.
        let mut open = self.settled.iter_mut().rev().take(SETTLEMENTS_SEARCHED_MAX);
        let last = open.find(|settled| settled.source.target.id == source.target.id);
        match last.filter(|settled| settled.source == source && settled.settlement == settlement) {
            Some(_) if is_void => {}
            Some(settled) => match settled.ranges.last_mut() {
                Some((first, count)) if *first + *count == entry.seq => *count += length,
                Some(_) | None => settled.ranges.push((entry.seq, length)),
            },
            None => {
                // Also without messages, a settlement resumes the consumers that wait for the shared prefetch.
                let ranges = if is_void { Vec::new() } else { vec![(entry.seq, length)] };
                self.settled.push(SettledDeliveries { source, settlement, ranges });
            }
        }
    }

    /// Returns the settlements for the queues since the last call.
    #[inline]
    pub fn take_settled(&mut self) -> std::vec::Drain<'_, SettledDeliveries> {
        if self.entries.is_empty() && self.uncommitted.is_empty() {
            self.sources.clear();
        }
        self.settled.shrink_to(SETTLEMENTS_SEARCHED_MAX);
        self.settled.drain(..)
    }

    /// Whether [`Self::take_settled`] would return settlements.
    #[inline]
    #[must_use]
    pub fn has_settled(&self) -> bool {
        !self.settled.is_empty()
    }
}

fn tick_of(now_ms: u64) -> u32 {
    u32::try_from(now_ms / TICK_MS % (1 << 32)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
