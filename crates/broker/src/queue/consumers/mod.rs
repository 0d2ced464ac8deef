//! The consumers of a queue and their capacity.
//!
//! After a leader change, the new leader does not know the consumers of the previous one. The nodes of the
//! clients register them again one by one. Until this recovery ends, no other consumer replaces the single
//! active one, and an auto-delete queue is not deleted.
//!
//! - `single_active`: the single active consumer, and partitions
//! - `turns`, `prefetch`: the order of consumers, and the capacity that they share; `throttle`: rate limits
//! - `credit`: a number of deliveries instead of a prefetch count
//! - `settling`: the end of a delivery; `pace`: how fast each consumer settles

pub(super) mod credit;
pub(super) mod pace;
pub(super) mod prefetch;
pub(super) mod settling;
mod single_active;
pub(super) mod throttle;
pub(super) mod turns;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use warren_protocol::translation::Credit;

use self::pace::{Pace, Progress};
use self::prefetch::SharedPrefetch;
use self::throttle::Throttle;
use self::turns::Turns;
use super::effect::DeliveryEntry;
use super::store::Segment;
use super::{Options, WaitReason};
use crate::arguments::{Partition, StreamConsumer};
use crate::debug_unreachable;
use crate::ids::ConsumerId;
use crate::maps::Map;

/// Maximum number of entries for which memory is reserved at once.
const RESERVED_ENTRIES_MAX: u64 = 1024;

/// A sequence of ready messages.
pub(super) trait MessageSource {
    fn is_empty(&self) -> bool;
    /// Takes the next message. Returns its entry and the length of its record.
    fn take(&mut self) -> Option<(DeliveryEntry, u32)>;
    /// Takes up to `max` messages, and stops after the one that reaches `bytes`. Returns the length of their
    /// records. Takes none if the messages must be processed one by one.
    fn take_run(&mut self, max: u64, bytes: u64, entries: &mut Vec<DeliveryEntry>) -> u64;
}

/// Appends the entries for a [`Segment::plain_run`] of first deliveries. Returns their number and the range of their
/// records.
#[inline]
pub(super) fn take_plain_run(
    segment: &Segment,
    seqs: Range<u64>,
    bytes: u64,
    entries: &mut Vec<DeliveryEntry>,
) -> Option<(u64, Range<u32>)> {
    let (offsets, end) = segment.plain_run(seqs.clone(), bytes)?;
    entries.extend(seqs.zip(offsets).map(|(seq, &offset)| DeliveryEntry {
        seq,
        offset,
        redelivered: false,
        requeues: 0,
    }));
    Some((offsets.len() as u64, *offsets.first()?..end))
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ConsumerSpec {
    pub id: ConsumerId,
    /// The client sends no acknowledgements.
    pub no_ack: bool,
    /// The deliveries pass through a queue client: the queue is replicated, or it is on another node than the consumer.
    pub is_remote: bool,
    /// No other consumer is allowed.
    pub exclusive: bool,
    /// Maximum number of unacknowledged messages; 0 means unlimited.
    pub prefetch: u16,
    /// Present if a translator limits the deliveries; the prefetch is 0 then. A remote consumer also gets a credit when its
    /// channel has reached a shared limit.
    pub credit: Option<Credit>,
    /// The deliveries that the consumer has got so far, also from earlier leaders.
    pub delivered: u64,
    /// `x-priority`: consumers with higher values are served first.
    pub priority: i32,
    /// Maximum number of bytes in flight to the consumer.
    pub window_bytes: u64,
    /// The connection and the number of its channel; `None` if it shares none with others. A channel must receive its
    /// messages in order, also if it has several consumers (AMQP 0-9-1, section 4.7).
    pub channel: Option<(u64, u16)>,
    /// The prefetch that all consumers of the channel share. Other nodes do not know it.
    #[serde(skip)]
    pub shared: Arc<SharedPrefetch>,
    /// The consumer existed before a leader change.
    pub is_recovered: bool,
    /// The consumer received messages before the leader change. With a single active consumer, this was the active one.
    pub was_active: bool,
    /// The consumer belongs to a shovel, which ends it whenever it restarts or moves to another node.
    pub may_return: bool,
    /// Present if the queue is a stream.
    pub stream: Option<Box<StreamConsumer>>,
    /// Present if the consumer has `x-partition-index`.
    pub partition: Option<Box<Partition>>,
}

impl ConsumerSpec {
    /// Whether a message leaves the queue as soon as it is delivered.
    ///
    /// For a remote consumer with `no_ack`, the client's node acknowledges each message when it arrives there. Suppose
    /// that a leader settled the message at once, sent it, and was replaced. The next leader would no longer have the
    /// message, so it would be lost with the link, or arrive after the newer ones from the next leader.
    pub(in crate::queue) fn settles_on_delivery(&self) -> bool {
        self.no_ack && !self.is_remote
    }
}

#[derive(Debug)]
pub(super) struct QueueConsumer {
    pub(super) spec: ConsumerSpec,
    unacked: u64,
    window_bytes: i64,
    arrival: u64,
    /// Whether the consumer is in `turns`.
    in_ring: bool,
    /// Messages assigned in this round.
    pending: Vec<DeliveryEntry>,
    /// Unacknowledged messages in `pending` that the shared prefetch does not count yet.
    uncounted_in_prefetch: u64,
    pace: Pace,
}

impl QueueConsumer {
    fn has_capacity(&self) -> bool {
        self.window_bytes > 0 && self.prefetch_left() > 0 && self.spec.shared.has_capacity()
    }

    /// Returns how many more messages the consumer's own prefetch and its credit allow.
    fn prefetch_left(&self) -> u64 {
        let credit = self.spec.credit.map_or(u64::MAX, |it| it.limit.saturating_sub(self.spec.delivered));
        if self.spec.no_ack || self.spec.prefetch == 0 {
            return credit;
        }
        credit.min(u64::from(self.spec.prefetch).saturating_sub(self.unacked))
    }

    /// Whether the shared prefetch allows one more message. A delivery without acknowledgement needs a free
    /// place but does not occupy it, as in RabbitMQ.
    fn has_shared_capacity(&self, needs_ack: bool) -> bool {
        if needs_ack { self.spec.shared.try_take() } else { self.spec.shared.has_capacity() }
    }

    #[inline]
    fn add_unacked(&mut self, count: u64, now: Progress) {
        if self.unacked == 0 {
            self.pace.begin(now);
        }
        self.unacked += count;
    }

    /// Assigns up to `max` messages, and returns their number.
    fn take(&mut self, max: u64, source: &mut impl MessageSource, now: Progress) -> u64 {
        let needs_ack = !self.spec.settles_on_delivery();
        let limited = self.spec.shared.is_limited();
        let before = self.pending.len();
        if !limited && max > 1 {
            let bytes = source.take_run(max, self.window_bytes.unsigned_abs(), &mut self.pending);
            self.window_bytes -= i64::try_from(bytes).unwrap_or(i64::MAX);
        }
        let mut count = (self.pending.len() - before) as u64;
        while count < max && self.window_bytes > 0 && !source.is_empty() {
            if limited && !self.has_shared_capacity(needs_ack) {
                break;
            }
            let Some((entry, length)) = source.take() else { break };
            self.window_bytes -= i64::from(length);
            self.pending.push(entry);
            count += 1;
        }
        self.spec.delivered += count;
        if needs_ack {
            self.add_unacked(count, now);
            self.uncounted_in_prefetch += if limited { 0 } else { count };
        }
        count
    }
}

/// No real channel with consumers has the number 0.
fn channel_of(spec: &ConsumerSpec) -> (u64, u16) {
    spec.channel.unwrap_or((spec.id, 0))
}

/// Consumers by slot.
#[derive(Debug, Default)]
pub(super) struct QueueConsumers {
    slots: Vec<Option<QueueConsumer>>,
    free: Vec<usize>,
    by_id: Map<ConsumerId, usize>,
    /// Consumers that can receive messages.
    turns: Turns,
    arrivals: u64,
    exclusive: usize,
    /// Number of consumers for each channel.
    by_channel: BTreeMap<(u64, u16), usize>,
    single_active: bool,
    /// Slot of the active consumer if `single_active` is set.
    active: Option<usize>,
    /// Whether the active consumer is replaced by one with a higher priority. It first receives no more
    /// messages, until all its deliveries are settled.
    yields_to_priority: bool,
    /// Slot of the next active consumer, while a handover lasts.
    successor: Option<usize>,
    /// Consumers from before a leader change may still be registered. One of them may be the active one.
    are_recovering: bool,
    /// A consumer ended during this recovery.
    lost_one_in_recovery: bool,
    /// When an auto-delete queue stops waiting for the consumers that it has lost in a failure, or for its shovel.
    pub(super) grace_ends_at_ms: Option<u64>,
    /// Boxed, because most queues are never polled.
    polls: Option<Box<Polls>>,
    progress: Progress,
    pub(super) throttle: Throttle,
    /// The number of consumers that do not acknowledge.
    no_ack: usize,
}

/// Requests for the messages that are there now.
#[derive(Debug, Default)]
struct Polls {
    /// `basic.get` requests that wait for a chunk, with their `no_ack` flag.
    gets: VecDeque<bool>,
    /// Consumers that wait for the end of their credit.
    drains: Vec<ConsumerId>,
}

impl QueueConsumers {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    #[inline]
    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.progress.now_ms = now_ms;
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress
    }

    /// Returns each consumer with the number of its unacknowledged deliveries.
    pub(super) fn paces(&self) -> impl Iterator<Item = (ConsumerId, u64, &Pace)> {
        self.slots.iter().flatten().map(|consumer| (consumer.spec.id, consumer.unacked, &consumer.pace))
    }

    /// Returns why no consumer can receive a message, or `None` if one can.
    pub(super) fn reason_if_full(&self, now_ms: u64) -> Option<WaitReason> {
        if self.successor.is_some() && !self.is_active_busy() {
            return Some(WaitReason::Handover);
        }
        let slots = self.slots.iter().enumerate();
        let serving = slots.filter(|(slot, _)| !self.single_active || self.active == Some(*slot));
        let serving = serving.filter_map(|(_, consumer)| consumer.as_ref());
        if self.successor.is_none() && serving.clone().any(QueueConsumer::has_capacity) {
            return None;
        }
        let has_prefetch = |it: &QueueConsumer| it.prefetch_left() > 0 && it.spec.shared.has_capacity();
        if let Some(unread) = serving.clone().find(|it| has_prefetch(it) && it.window_bytes <= 0) {
            return Some(WaitReason::SlowClient { consumer: unread.spec.id });
        }
        let now = Progress { now_ms, ..self.progress };
        let slowest = serving.max_by_key(|it| (it.unacked > 0, it.pace.recent(now)))?;
        // With a prefetch, the credit comes from a shared limit, and is not one that the client could raise.
        if slowest.unacked == 0 && slowest.spec.credit.is_some() && slowest.spec.prefetch == 0 {
            return Some(WaitReason::Credit { consumer: slowest.spec.id });
        }
        Some(WaitReason::Prefetch { consumer: slowest.spec.id })
    }

    /// Whether a consumer has room. Those with a priority below 0 do not count, because federation links have one. Two
    /// queues that federate each other would otherwise keep their links consuming after the last application has left.
    pub(super) fn has_own_demand(&self) -> bool {
        self.slots.iter().flatten().any(|consumer| consumer.spec.priority >= 0 && consumer.has_capacity())
    }

    pub(super) fn spec(&self, id: ConsumerId) -> Option<&ConsumerSpec> {
        Some(&self.slots.get(*self.by_id.get(&id)?)?.as_ref()?.spec)
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &ConsumerSpec> {
        self.slots.iter().flatten().map(|consumer| &consumer.spec)
    }

    pub(super) fn has_exclusive(&self) -> bool {
        self.exclusive > 0
    }

    /// Whether a channel has several consumers on this queue.
    pub(super) fn has_shared_channel(&self) -> bool {
        self.by_channel.len() < self.by_id.len()
    }

    pub(super) fn ids(&self) -> Vec<ConsumerId> {
        let mut ids: Vec<_> =
            self.slots.iter().flatten().map(|consumer| (consumer.arrival, consumer.spec.id)).collect();
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    pub(super) fn add(&mut self, spec: ConsumerSpec) {
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if self.slots.is_empty() {
            // Most queues have one consumer.
            self.slots.reserve_exact(1);
        }
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        *self.by_channel.entry(channel_of(&spec)).or_default() += 1;
        self.arrivals += 1;
        self.by_id.insert(spec.id, slot);
        self.exclusive += usize::from(spec.exclusive);
        self.no_ack += usize::from(spec.no_ack);
        if spec.credit.is_some_and(|credit| credit.drains) {
            self.add_drain(spec.id);
        }
        // A partition may have moved since its consumer was last active.
        let was_active = spec.was_active && spec.partition.is_none();
        self.slots[slot] = Some(QueueConsumer {
            unacked: 0,
            window_bytes: i64::try_from(spec.window_bytes).unwrap_or(i64::MAX),
            arrival: self.arrivals,
            in_ring: false,
            pending: Vec::new(),
            uncounted_in_prefetch: 0,
            pace: Pace::default(),
            spec,
        });
        if self.single_active && self.active.is_none() && self.are_recovering && was_active {
            self.active = Some(slot);
        }
        self.wake(slot);
        self.choose_successor();
    }

    /// Removes a consumer. Returns whether the queue must check now if it was the last one.
    pub(super) fn cancel(&mut self, id: ConsumerId, options: &Options) -> bool {
        // The new leader does not know consumers that ended during the election.
        let was_registered = self.remove(id) || options.replicated;
        self.lost_one_in_recovery |= was_registered && self.are_recovering;
        was_registered && !self.are_recovering
    }

    pub(super) fn may_return(&self, id: ConsumerId) -> bool {
        self.by_id.get(&id).and_then(|slot| self.slots[*slot].as_ref()).is_some_and(|it| it.spec.may_return)
    }

    fn leave_channel(&mut self, channel: (u64, u16)) {
        if let Some(count) = self.by_channel.get_mut(&channel) {
            *count -= 1;
            if *count == 0 {
                self.by_channel.remove(&channel);
            }
        }
    }

    pub(super) fn remove(&mut self, id: ConsumerId) -> bool {
        let Some(slot) = self.by_id.remove(&id) else { return false };
        if let Some(consumer) = self.slots[slot].take() {
            if consumer.in_ring {
                self.turns.remove(slot, consumer.spec.priority);
            }
            self.exclusive -= usize::from(consumer.spec.exclusive);
            self.no_ack -= usize::from(consumer.spec.no_ack);
            self.leave_channel(channel_of(&consumer.spec));
            self.free.push(slot);
        }
        self.active.take_if(|active| *active == slot);
        self.choose_successor();
        true
    }

    /// Queues a consumer for its turn if it can receive messages.
    fn wake(&mut self, slot: usize) {
        let may_receive = self.is_active(slot);
        let Some(Some(consumer)) = self.slots.get_mut(slot) else {
            return debug_unreachable!("only the slots of consumers are woken");
        };
        if may_receive && !consumer.in_ring && consumer.has_capacity() {
            consumer.in_ring = true;
            self.turns.push(slot, consumer.spec.priority);
        }
    }

    /// Records that messages of this consumer were settled. With a shared prefetch the channel decides which
    /// consumer continues, because its consumers take turns across queues.
    #[inline]
    pub(super) fn release(&mut self, id: ConsumerId, count: u64) {
        // Messages can be settled after their consumer was cancelled, and those of `basic.get` never had one.
        let Some(slot) = self.by_id.get(&id).copied() else { return };
        let Some(Some(consumer)) = self.slots.get_mut(slot) else {
            return debug_unreachable!("each ID refers to a used slot");
        };
        if count > 0 && consumer.unacked > 0 {
            consumer.pace.settle(self.progress, count);
            self.progress.settled += count;
        }
        consumer.unacked = consumer.unacked.saturating_sub(count);
        if !consumer.spec.shared.is_limited() {
            self.wake(slot);
        }
    }

    /// Counts deliveries that a consumer received from the previous leader.
    pub(super) fn recover_unacked(&mut self, id: ConsumerId, count: u64) {
        let now = self.progress;
        if let Some((slot, consumer)) = self.find_mut(id).filter(|_| count > 0) {
            consumer.add_unacked(count, now);
            self.activate_holder(slot);
        }
    }

    /// Lets a consumer continue that the shared prefetch had stopped.
    pub(super) fn resume(&mut self, id: ConsumerId) {
        if let Some(slot) = self.by_id.get(&id).copied() {
            self.wake(slot);
        }
    }

    pub(super) fn set_prefetch(&mut self, id: ConsumerId, prefetch: u16) {
        // The consumer may have been cancelled.
        let Some((slot, consumer)) = self.find_mut(id) else { return };
        consumer.spec.prefetch = prefetch;
        self.wake(slot);
    }

    /// Stops deliveries to a consumer. It stays registered, so no other consumer becomes active yet.
    pub(super) fn suspend(&mut self, id: ConsumerId) {
        if let Some((_, consumer)) = self.find_mut(id) {
            // Low enough that no refill can make it positive.
            consumer.window_bytes = i64::MIN / 2;
        }
    }

    /// Refills the window after bytes were written to the consumer's socket.
    pub(super) fn refill_window(&mut self, id: ConsumerId, bytes: u64) {
        // The consumer may have been cancelled.
        let Some((slot, consumer)) = self.find_mut(id) else { return };
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        consumer.window_bytes = consumer.window_bytes.saturating_add(bytes);
        self.wake(slot);
    }

    /// Returns a consumer and its slot.
    #[inline]
    fn find_mut(&mut self, id: ConsumerId) -> Option<(usize, &mut QueueConsumer)> {
        let slot = *self.by_id.get(&id)?;
        Some((slot, self.slots.get_mut(slot)?.as_mut()?))
    }

    /// Whether a consumer can receive messages now.
    #[inline]
    pub(super) fn any_ready(&self, options: &Options) -> bool {
        !options.paused && !self.turns.is_empty()
    }

    pub(super) fn push_get(&mut self, no_ack: bool) {
        self.polls.get_or_insert_default().gets.push_back(no_ack);
    }

    /// Returns the `no_ack` flag of the oldest unanswered `basic.get`.
    #[inline]
    pub(super) fn next_get(&self) -> Option<bool> {
        self.polls.as_ref()?.gets.front().copied()
    }

    pub(super) fn pop_get(&mut self) {
        self.polls.get_or_insert_default().gets.pop_front();
    }

    /// Returns the consumer whose turn it is. Removes consumers without capacity from the turns.
    #[inline]
    pub(super) fn next_ready(&mut self) -> Option<usize> {
        if self.throttle.room(false) == 0 {
            return self.next_without_acks();
        }
        loop {
            let slot = self.turns.first()?;
            let consumer = self.slots.get_mut(slot)?.as_mut()?;
            if consumer.has_capacity() {
                return Some(slot);
            }
            consumer.in_ring = false;
            self.turns.remove(slot, consumer.spec.priority);
        }
    }

    /// Returns a consumer that `x-max-unacked` does not apply to. The others keep their places in the turns.
    #[cold]
    fn next_without_acks(&self) -> Option<usize> {
        if self.no_ack == 0 || self.throttle.room(true) == 0 {
            return None;
        }
        let can_receive =
            |slot: &usize| self.slots[*slot].as_ref().is_some_and(|it| it.spec.no_ack && it.has_capacity());
        self.turns.iter().find(can_receive)
    }

    /// Assigns messages until there are none left or no consumer has capacity. A consumer without others of
    /// the same priority receives as many as possible at once. Adds the slots that received messages to
    /// `served`.
    #[inline(always)]
    pub(super) fn serve(&mut self, source: &mut impl MessageSource, hint: u64, served: &mut Vec<usize>) {
        while !source.is_empty() {
            // No consumer has capacity.
            let Some(slot) = self.next_ready() else { return };
            let is_alone = self.turns.is_alone() && self.turns.first() == Some(slot);
            let Some(Some(consumer)) = self.slots.get_mut(slot) else {
                return debug_unreachable!("only the slots of consumers have turns");
            };
            let ConsumerSpec { no_ack, priority, .. } = consumer.spec;
            let max = if is_alone { consumer.prefetch_left().min(self.throttle.room(no_ack)) } else { 1 };
            if consumer.pending.is_empty() {
                served.push(slot);
                consumer.pending =
                    Vec::with_capacity(usize::try_from(max.min(hint).min(RESERVED_ENTRIES_MAX)).unwrap_or(0));
            }
            self.throttle.count(consumer.take(max.min(hint), source, self.progress), no_ack);
            if !is_alone {
                self.turns.end_turn(slot, priority);
            }
        }
    }

    /// Returns whether a consumer can receive a message now, or `None` if it does not exist.
    pub(super) fn can_receive(&self, id: ConsumerId) -> Option<bool> {
        let slot = *self.by_id.get(&id)?;
        let consumer = self.slots.get(slot)?.as_ref()?;
        Some(self.is_active(slot) && consumer.has_capacity() && self.throttle.room(consumer.spec.no_ack) > 0)
    }

    /// Returns as many messages as one consumer can receive, regardless of turns.
    pub(super) fn serve_only(
        &mut self,
        id: ConsumerId,
        source: &mut impl MessageSource,
    ) -> Vec<DeliveryEntry> {
        let now = self.progress;
        let Some((slot, consumer)) = self.find_mut(id) else {
            debug_unreachable!("a reader takes its turn only while its consumer can receive");
            return Vec::new();
        };
        consumer.take(consumer.prefetch_left(), source, now);
        self.take_pending(slot).map(|(_, entries)| entries).unwrap_or_default()
    }

    /// Counts one message of this length for a consumer, or for the one whose turn it is. Returns the consumer, or
    /// `None` if another queue has just filled the shared prefetch.
    pub(super) fn assign_one(&mut self, id: Option<ConsumerId>, length: u32) -> Option<&ConsumerSpec> {
        let slot = match id {
            Some(id) => *self.by_id.get(&id)?,
            None => self.next_ready()?,
        };
        let consumer = self.slots.get_mut(slot)?.as_mut()?;
        if id.is_none() {
            self.turns.end_turn(slot, consumer.spec.priority);
        }
        let needs_ack = !consumer.spec.settles_on_delivery();
        if !consumer.has_shared_capacity(needs_ack) {
            return None;
        }
        self.throttle.count(1, consumer.spec.no_ack);
        consumer.window_bytes -= i64::from(length);
        consumer.spec.delivered += 1;
        consumer.add_unacked(u64::from(needs_ack), self.progress);
        Some(&consumer.spec)
    }

    /// Estimates how many of `count` messages a consumer receives in one delivery, including one that is assigned.
    pub(super) fn share_of(&self, id: ConsumerId, count: u64) -> usize {
        let consumer = self.by_id.get(&id).and_then(|slot| self.slots.get(*slot)?.as_ref());
        let more = consumer
            .filter(|_| !self.has_shared_channel())
            .map_or(0, |consumer| consumer.prefetch_left().min(count.saturating_sub(1) / self.len() as u64));
        usize::try_from(more + 1).unwrap_or(1)
    }

    pub(super) fn settles_on_delivery(&self, slot: usize) -> bool {
        matches!(self.slots.get(slot), Some(Some(consumer)) if consumer.spec.settles_on_delivery())
    }

    #[inline]
    fn has_no_ack(&mut self, id: ConsumerId) -> bool {
        self.no_ack > 0 && self.find_mut(id).is_some_and(|(_, consumer)| consumer.spec.no_ack)
    }

    /// Returns a consumer and the messages assigned to it since the last call.
    pub(super) fn take_pending(&mut self, slot: usize) -> Option<(&ConsumerSpec, Vec<DeliveryEntry>)> {
        let consumer = self.slots.get_mut(slot)?.as_mut()?;
        if consumer.uncounted_in_prefetch > 0 {
            consumer.spec.shared.take_many(std::mem::take(&mut consumer.uncounted_in_prefetch));
        }
        let pending = std::mem::take(&mut consumer.pending);
        Some((&consumer.spec, pending))
    }
}
