//! Message groups: keeps the order of messages with the same key.
//!
//! Only groups with unacknowledged or waiting messages are known. Nothing is logged: after a restart the groups follow
//! from the messages again.

use std::cmp::Reverse;
use std::hash::BuildHasher;

use serde::{Deserialize, Serialize};

use super::slots::{Slot, Slots};
use super::tenants::is_tenant_lane;
use super::waiting::{Rank, Waiting};
use crate::broker::arguments::KeySettings;
use crate::broker::maps::{HashState, Map, Set};
use crate::broker::queue::delivery::Dispatcher;
use crate::broker::queue::lanes::SegmentPosition;
use crate::broker::queue::operations::first_by_key;
use crate::broker::queue::segment::to_u32;
use crate::broker::queue::states::MessageStates;
use crate::broker::queue::{BASIC_GET_CONSUMER, ConsumerId};

/// A hash of the key. Groups with the same one would only wait for each other.
type GroupId = u64;

const NO_HEAD: u64 = u64::MAX;
/// Messages and slots that one sweep examines, which takes a few milliseconds.
const SWEEP_STEPS: usize = if crate::HAS_SMALL_LIMITS { 200 } else { 50_000 };
/// Fewer messages that have left are not worth a sweep.
const SWEEP_MESSAGES_MIN: usize = if crate::HAS_SMALL_LIMITS { 0 } else { 1000 };

#[derive(Debug)]
pub(in crate::broker::queue) struct Groups {
    settings: KeySettings,
    has_tenants: bool,
    hasher: HashState,
    /// By their ID. Everything else names a group by its slot.
    groups: Slots<Group>,
    /// The waiting messages after the heads. A group does not learn that one of them has left, so sweeps remove these.
    waiting: Waiting,
    /// Groups with a returned message. No new one is delivered until the later ones are settled or returned too.
    draining: Slots<()>,
    /// The group of each message that holds back others: unacknowledged ones, and heads of groups below their limit.
    blockers: Slots<Slot>,
    /// Messages that wait only until the consumer of their group has capacity.
    deferred: Map<ConsumerId, Set<u64>>,
    /// Time of the current command.
    now_ms: u64,
}

/// Without padding, a group and its entry in `blockers` take at most 64 bytes.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct Group {
    unacked: u16,
    /// Since when it has unacknowledged messages: the low bytes of Unix milliseconds.
    since_ms: [u8; 6],
    /// The consumer with these messages.
    consumer: ConsumerId,
    /// The first waiting message, or [`NO_HEAD`]. A message waits if it is parked, returned, in a retry delay or
    /// claimed. While the group is at its limit, the head may have left.
    head: u64,
}

impl Default for Group {
    fn default() -> Self {
        Self { unacked: 0, since_ms: [0; 6], consumer: 0, head: NO_HEAD }
    }
}

impl Group {
    fn head(self) -> Option<u64> {
        (self.head != NO_HEAD).then_some(self.head)
    }

    fn since_ms(self) -> u64 {
        self.since_ms.iter().rfold(0, |high, byte| high << 8 | u64::from(*byte))
    }
}

/// Permission to deliver a message.
#[derive(Clone, Copy, Default)]
pub(super) struct Admission {
    group: Option<GroupId>,
    /// Present if the group is known.
    slot: Option<Slot>,
    consumer: Option<ConsumerId>,
}

impl Admission {
    /// Returns the consumer that must receive the message, if it is not free to choose.
    pub(super) fn consumer(self) -> Option<ConsumerId> {
        self.consumer
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStats {
    /// Groups whose next message must wait.
    pub blocked: u64,
    /// Ready messages that were skipped or returned.
    pub parked: u64,
    /// No more messages can be parked.
    pub stalled: bool,
    /// While stalled: the group with most parked messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_by: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupInfo {
    pub group: String,
    pub parked: u64,
    pub consumer: Option<ConsumerId>,
    /// Unix milliseconds.
    pub unacked_since_ms: Option<u64>,
}

/// Returns the position of a message in its group. Messages from before a policy for tenants come first, although
/// their numbers are higher in a quorum queue.
fn rank(seq: u64, has_tenants: bool) -> Rank {
    (has_tenants && is_tenant_lane(seq), seq)
}

impl Groups {
    /// Keeps the groups unless the key has changed. The caller must make all waiting messages candidates.
    pub(super) fn configure(
        old: Option<Self>,
        settings: KeySettings,
        has_tenants: bool,
        states: &mut MessageStates,
    ) -> Self {
        if let Some(old) = old.filter(|old| old.settings.key == settings.key) {
            // If the ranks change, the waiting messages are sorted again when they are examined.
            let keeps_ranks = old.has_tenants == has_tenants;
            let mut new = Self { settings, has_tenants, ..old };
            for slot in new.groups.slots() {
                if new.groups[slot].head().is_some() {
                    while !keeps_ranks && new.groups[slot].head().is_some() {
                        new.remove_head(slot);
                    }
                    new.advance(states, slot);
                }
            }
            return new;
        }
        states.watch.reset_changed(true);
        let (hasher, groups, waiting, draining, blockers, deferred) = Default::default();
        Self { settings, has_tenants, hasher, groups, waiting, draining, blockers, deferred, now_ms: 0 }
    }

    fn is_at_limit(&self, group: Group) -> bool {
        u32::from(group.unacked) >= self.settings.unacked_max
    }

    fn is_draining(&self, slot: Slot) -> bool {
        self.draining.find(slot.into()).is_some()
    }

    fn add_waiting(&mut self, slot: Slot, seq: u64) {
        let (group, rank) = (self.groups[slot], |seq| rank(seq, self.has_tenants));
        match group.head() {
            Some(head) if head == seq => return,
            Some(head) if rank(head) < rank(seq) => return self.waiting.insert(slot, rank(seq)),
            Some(head) => {
                self.blockers.remove(head);
                self.waiting.insert(slot, rank(head));
            }
            None => {}
        }
        self.groups[slot].head = seq;
        if !self.is_at_limit(group) {
            *self.blockers.get_or_default(seq) = slot;
        }
    }

    /// [`Self::advance`] must follow.
    fn remove_head(&mut self, slot: Slot) {
        self.blockers.remove(self.groups[slot].head);
        self.groups[slot].head = self.waiting.pop_first(slot).unwrap_or_else(|| {
            self.waiting.remove_name(slot);
            NO_HEAD
        });
    }

    #[inline]
    fn add_unacked(&mut self, slot: Slot, seq: u64, consumer: ConsumerId) {
        let group = &mut self.groups[slot];
        if group.unacked == 0 {
            let [since_ms @ .., _, _] = self.now_ms.to_le_bytes();
            (group.consumer, group.since_ms) = (consumer, since_ms);
        }
        group.unacked += 1;
        *self.blockers.get_or_default(seq) = slot;
    }

    /// Decides whether a message in memory may be delivered now. Otherwise its group keeps it.
    pub(super) fn admit(
        &mut self,
        queue: &Dispatcher<'_>,
        at: SegmentPosition,
        seq: u64,
        is_ready: bool,
        is_get: bool,
    ) -> Option<Admission> {
        let message = queue.states.messages.get(at)?.message(seq)?;
        let Some(key) = self.settings.key.value(&message) else { return is_ready.then(Admission::default) };
        let id = self.hasher.hash_one(key);
        let slot = match self.groups.find(id) {
            Some(slot) => slot,
            None if is_ready => return Some(Admission { group: Some(id), ..Admission::default() }),
            None => self.groups.add(id),
        };
        if !is_ready && queue.states.is_unacked(seq) {
            // The previous leader has delivered it. No consumer gets more of the group until it is settled.
            // Only deliveries from before a policy can exceed the count, and these need not block.
            if self.blockers.find(seq).is_none() && self.groups[slot].unacked < u16::MAX {
                self.add_unacked(slot, seq, BASIC_GET_CONSUMER);
            }
            return None;
        }
        let (group, rank) = (self.groups[slot], |seq| rank(seq, self.has_tenants));
        let is_next = is_ready && group.head().is_none_or(|head| rank(seq) <= rank(head));
        if is_next && !self.is_at_limit(group) && (!self.is_draining(slot) || queue.states.was_returned(seq))
        {
            let consumer = (group.unacked > 0).then_some(group.consumer);
            if consumer.is_none_or(|consumer| !is_get && queue.consumers.can_receive(consumer) == Some(true))
            {
                return Some(Admission { group: Some(id), slot: Some(slot), consumer });
            }
            self.deferred.entry(group.consumer).or_default().insert(seq);
        }
        self.add_waiting(slot, seq);
        if !self.waiting.has_name(slot) {
            self.waiting.add_name(slot, &self.settings.key.name(&message));
        }
        None
    }

    /// Must follow the admission at once. `holder` is `None` if the message needs no acknowledgement.
    #[inline]
    pub(super) fn delivered(
        &mut self,
        states: &mut MessageStates,
        seq: u64,
        admission: Admission,
        holder: Option<ConsumerId>,
    ) {
        let Some(id) = admission.group else { return };
        if let Some(slot) = admission.slot.filter(|slot| self.groups[*slot].head() == Some(seq)) {
            self.remove_head(slot);
        }
        if let Some(consumer) = holder {
            let slot = admission.slot.unwrap_or_else(|| self.groups.add(id));
            self.add_unacked(slot, seq, consumer);
        }
        if let Some(slot) = admission.slot {
            self.advance(states, slot);
        }
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    pub(in crate::broker::queue) fn all_states_changed(&self, states: &mut MessageStates) {
        let heads = self.groups.slots().filter_map(|slot| self.groups[slot].head());
        heads.for_each(|head| states.watch.state_changed(head));
    }

    /// Follows the changed states of messages. Returns whether there were any.
    pub(super) fn update(&mut self, states: &mut MessageStates) -> bool {
        let mut has_changes = false;
        while let Some(seq) = states.watch.pop_changed() {
            has_changes = true;
            let has_left = states.has_left(seq);
            if !has_left && states.is_unacked(seq) {
                continue;
            }
            // A head gets its entry again when the group advances.
            let Some(slot) = self.blockers.remove(seq) else { continue };
            if self.groups[slot].head() != Some(seq) {
                self.groups[slot].unacked -= 1;
                if self.groups[slot].unacked == 0 {
                    self.draining.remove(slot.into());
                } else if !has_left {
                    self.draining.get_or_default(slot.into());
                }
                if !has_left {
                    self.add_waiting(slot, seq);
                }
            }
            self.advance(states, slot);
        }
        has_changes
    }

    /// Makes the head of a group a candidate if it may have its turn. Forgets an idle group.
    #[inline]
    fn advance(&mut self, states: &mut MessageStates, slot: Slot) {
        while let Some(head) = self.groups[slot].head() {
            if !states.has_left(head) {
                if !self.is_at_limit(self.groups[slot]) {
                    *self.blockers.get_or_default(head) = slot;
                    states.watch.examine(head);
                }
                return;
            }
            self.remove_head(slot);
        }
        if self.groups[slot].unacked == 0 {
            self.groups.remove(self.groups.key(slot));
        }
    }

    /// Whether enough waiting messages have left that a sweep takes only a few steps for each of them.
    pub(super) fn needs_sweep(&self, states: &MessageStates) -> bool {
        let present = states.requeued().len() + states.withheld().len();
        self.waiting.len() > present + present / 8 + SWEEP_MESSAGES_MIN
    }

    /// Forgets waiting messages that have left. Many messages need several calls.
    pub(super) fn sweep(&mut self, states: &mut MessageStates) {
        for slot in self.waiting.sweep(self.groups.slots().end, SWEEP_STEPS, |seq| states.has_left(seq)) {
            if self.groups[slot].head().is_some_and(|head| states.has_left(head)) {
                self.advance(states, slot);
            }
        }
    }

    /// Makes messages candidates whose consumer has capacity again.
    pub(super) fn resume_consumers(&mut self, queue: &mut Dispatcher<'_>) {
        self.deferred.retain(|consumer, seqs| {
            let can_receive = queue.consumers.can_receive(*consumer);
            if can_receive == Some(true) {
                seqs.iter().for_each(|seq| queue.states.watch.examine(*seq));
            }
            can_receive == Some(false)
        });
    }

    /// Returns the groups with waiting messages, and the number of these. Some may have left since the last sweep.
    fn waiting_counts(&self) -> impl Iterator<Item = (Slot, u32)> {
        let counts = self.waiting.counts().take(self.groups.slots().len()).enumerate();
        let counts = counts.map(|(at, count)| (to_u32(at), count));
        counts.filter_map(|(slot, count)| self.groups[slot].head().map(|_| (slot, count + 1)))
    }

    fn name(&self, slot: Slot) -> String {
        String::from_utf8_lossy(self.waiting.name(slot).unwrap_or_default()).into_owned()
    }

    pub(in crate::broker::queue) fn list(
        &mut self,
        states: &mut MessageStates,
        count: usize,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Vec<GroupInfo> {
        self.sweep(states);
        let describe = |(slot, parked): (Slot, u32)| {
            let group = self.groups[slot];
            GroupInfo {
                group: self.name(slot),
                parked: parked.into(),
                consumer: (group.unacked > 0).then_some(group.consumer),
                unacked_since_ms: (group.unacked > 0).then(|| to_unix_ms(group.since_ms())),
            }
        };
        let largest = first_by_key(self.waiting_counts(), count, |(_, parked)| Reverse(*parked));
        largest.into_iter().map(describe).collect()
    }

    #[cfg(test)]
    pub(in crate::broker::queue) fn memory_bytes(&self) -> usize {
        let tables = self.groups.memory_bytes() + self.blockers.memory_bytes() + self.draining.memory_bytes();
        tables + self.waiting.memory_bytes()
    }

    pub(in crate::broker::queue) fn stats(&self, states: &MessageStates, stalled: bool) -> GroupStats {
        let is_blocked = |slot: &Slot| {
            self.is_at_limit(self.groups[*slot])
                || self.is_draining(*slot)
                || self.groups[*slot].head().is_some_and(|head| states.withheld().contains(&head))
        };
        let largest = || self.waiting_counts().max_by_key(|(_, count)| *count);
        GroupStats {
            blocked: self.groups.slots().filter(is_blocked).count() as u64,
            parked: states.requeued().len() as u64,
            stalled,
            stalled_by: stalled.then(largest).flatten().map(|(slot, _)| self.name(slot)),
        }
    }
}
