//! Message groups: keeps the order of messages with the same key.
//!
//! Only groups with unacknowledged or waiting messages are known. Nothing is logged: after a restart the groups follow
//! from the messages again.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::hash::BuildHasher;

use serde::{Deserialize, Serialize};

use super::slots::{Slot, Slots};
use super::tenants::is_tenant_lane;
use crate::broker::arguments::KeySettings;
use crate::broker::maps::{HashState, Map, Set};
use crate::broker::queue::delivery::Dispatcher;
use crate::broker::queue::lanes::SegmentPosition;
use crate::broker::queue::operations::first_by_key;
use crate::broker::queue::states::MessageStates;
use crate::broker::queue::{BASIC_GET_CONSUMER, ConsumerId};

/// A hash of the key. Groups with the same one would only wait for each other.
type GroupId = u64;

#[derive(Debug)]
pub(in crate::broker::queue) struct Groups {
    settings: KeySettings,
    has_tenants: bool,
    hasher: HashState,
    /// By their ID. Everything else names a group by its slot.
    groups: Slots<Group>,
    waiting: Slots<Waiting>,
    /// Groups with a returned message. No new one is delivered until the later ones are settled or returned too.
    draining: Slots<()>,
    /// The group of each unacknowledged message.
    unacked: Slots<Slot>,
    /// The first waiting message of each group.
    heads: Slots<Slot>,
    /// Messages that wait only until the consumer of their group has capacity.
    deferred: Map<ConsumerId, Set<u64>>,
    /// Time of the current command.
    now_ms: u64,
}

/// Without padding, a group and its unacknowledged message take at most 64 bytes.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, packed(4))]
struct Group {
    unacked: u32,
    /// The consumer with the unacknowledged messages, and since when it has some, Unix milliseconds.
    consumer: ConsumerId,
    since_ms: u64,
}

/// Messages of a group that are parked, returned, in a retry delay or claimed.
#[derive(Debug, Default)]
struct Waiting {
    /// Sorted by [`rank`]. Those after the first one may have left.
    seqs: VecDeque<u64>,
    /// The key for operators.
    name: Box<[u8]>,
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
fn rank(seq: u64, has_tenants: bool) -> (bool, u64) {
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
        if let Some(mut old) = old.filter(|old| old.settings.key == settings.key) {
            if old.has_tenants != has_tenants {
                // The ranks change, so the waiting messages are sorted again when they are examined.
                (old.heads, old.waiting) = Default::default();
                for slot in old.groups.iter().collect::<Vec<_>>() {
                    old.advance(states, slot);
                }
            }
            return Self { settings, has_tenants, ..old };
        }
        states.watch.reset_changed(true);
        let (hasher, groups, waiting, draining, unacked, heads, deferred) = Default::default();
        Self { settings, has_tenants, hasher, groups, waiting, draining, unacked, heads, deferred, now_ms: 0 }
    }

    fn head(&self, slot: Slot) -> Option<u64> {
        self.waiting.get(slot.into())?.seqs.front().copied()
    }

    fn is_draining(&self, slot: Slot) -> bool {
        self.draining.find(slot.into()).is_some()
    }

    fn add_waiting(&mut self, slot: Slot, seq: u64, states: &MessageStates) -> &mut Waiting {
        let waiting = self.waiting.get_or_default(slot.into());
        let seqs = &mut waiting.seqs;
        if seqs.len() == seqs.capacity() {
            let head = seqs.front().copied();
            seqs.retain(|seq| Some(*seq) == head || states.messages.is_alive(*seq));
            // Doubling would take up to 16 bytes for each message.
            seqs.reserve_exact(seqs.len() / 3 + 2);
        }
        let rank = |seq: &u64| rank(*seq, self.has_tenants);
        let place = if seqs.back().is_none_or(|last| rank(last) < rank(&seq)) {
            Err(seqs.len())
        } else {
            seqs.binary_search_by_key(&rank(&seq), rank)
        };
        if let Err(at) = place {
            seqs.insert(at, seq);
        }
        if place == Err(0) {
            *self.heads.get_or_default(seq) = slot;
            if let Some(old) = seqs.get(1) {
                self.heads.remove(*old);
            }
        }
        waiting
    }

    #[inline]
    fn add_unacked(&mut self, slot: Slot, seq: u64, consumer: ConsumerId) {
        let group = &mut self.groups[slot];
        if group.unacked == 0 {
            (group.consumer, group.since_ms) = (consumer, self.now_ms);
        }
        group.unacked += 1;
        *self.unacked.get_or_default(seq) = slot;
    }

    /// Decides whether a message in memory may be delivered now. Otherwise its group keeps it.
    pub(super) fn admit(
        &mut self,
        queue: &Dispatcher<'_>,
        (at, seq): (SegmentPosition, u64),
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
            if self.unacked.find(seq).is_none() {
                self.add_unacked(slot, seq, BASIC_GET_CONSUMER);
            }
            return None;
        }
        let (group, rank) = (self.groups[slot], |seq| rank(seq, self.has_tenants));
        let is_next = is_ready && self.head(slot).is_none_or(|head| rank(seq) <= rank(head));
        if is_next
            && group.unacked < self.settings.unacked_max
            && (!self.is_draining(slot) || queue.states.was_returned(seq))
        {
            let consumer = (group.unacked > 0).then_some(group.consumer);
            if consumer.is_none_or(|consumer| !is_get && queue.consumers.can_receive(consumer) == Some(true))
            {
                return Some(Admission { group: Some(id), slot: Some(slot), consumer });
            }
            self.deferred.entry(group.consumer).or_default().insert(seq);
        }
        if self.add_waiting(slot, seq, queue.states).name.is_empty() {
            self.waiting.get_or_default(slot.into()).name = self.settings.key.name(&message).into();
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
        if let Some(consumer) = holder {
            let slot = admission.slot.unwrap_or_else(|| self.groups.add(id));
            self.add_unacked(slot, seq, consumer);
        }
        let Some(slot) = admission.slot else { return };
        if self.heads.remove(seq).is_some() {
            self.waiting.get_or_default(slot.into()).seqs.pop_front();
        }
        self.advance(states, slot);
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    pub(super) fn all_states_changed(&self, states: &mut MessageStates) {
        self.heads.iter().for_each(|head| states.watch.state_changed(self.heads.key(head)));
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
            if let Some(slot) = self.unacked.remove(seq) {
                self.groups[slot].unacked -= 1;
                if self.groups[slot].unacked == 0 {
                    self.draining.remove(slot.into());
                } else if !has_left {
                    self.draining.get_or_default(slot.into());
                }
                if !has_left {
                    self.add_waiting(slot, seq, states);
                }
                self.advance(states, slot);
            } else if let Some(slot) = self.heads.get(seq).copied() {
                self.advance(states, slot);
            }
        }
        has_changes
    }

    /// Makes the first waiting message of a group a candidate if it may have its turn. Forgets an idle group.
    #[inline]
    fn advance(&mut self, states: &mut MessageStates, slot: Slot) {
        let unacked = self.groups[slot].unacked;
        if let Some(waiting) = self.waiting.get_mut(slot.into()) {
            while let Some(head) = waiting.seqs.front().copied() {
                if !states.has_left(head) {
                    *self.heads.get_or_default(head) = slot;
                    if unacked < self.settings.unacked_max {
                        states.watch.examine(head);
                    }
                    return;
                }
                self.heads.remove(head);
                waiting.seqs.pop_front();
            }
            self.waiting.remove(slot.into());
        }
        if unacked == 0 {
            self.groups.remove(self.groups.key(slot));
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

    /// Examines every waiting message, because a group learns only of its first one that it has left.
    pub(in crate::broker::queue) fn list(
        &self,
        states: &MessageStates,
        count: usize,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Vec<GroupInfo> {
        let waiting = self.groups.iter().filter_map(|slot| {
            let waiting = self.waiting.get(slot.into())?;
            let parked = waiting.seqs.iter().filter(|seq| !states.has_left(**seq)).count() as u64;
            Some((self.groups[slot], waiting, parked))
        });
        let describe = |(group, waiting, parked): (Group, &Waiting, u64)| GroupInfo {
            group: String::from_utf8_lossy(&waiting.name).into_owned(),
            parked,
            consumer: (group.unacked > 0).then_some(group.consumer),
            unacked_since_ms: (group.unacked > 0).then(|| to_unix_ms(group.since_ms)),
        };
        first_by_key(waiting, count, |(.., parked)| Reverse(*parked)).into_iter().map(describe).collect()
    }

    #[cfg(test)]
    pub(in crate::broker::queue) fn waiting_bytes(&self) -> usize {
        self.waiting.iter().map(|slot| self.waiting[slot].seqs.capacity() * size_of::<u64>()).sum()
    }

    /// Returns the memory without [`Self::waiting_bytes`] and the keys.
    #[cfg(test)]
    pub(in crate::broker::queue) fn group_bytes(&self) -> usize {
        let of_waiting = self.waiting.memory_bytes() + self.heads.memory_bytes();
        self.groups.memory_bytes() + self.unacked.memory_bytes() + self.draining.memory_bytes() + of_waiting
    }

    pub(in crate::broker::queue) fn stats(&self, states: &MessageStates, stalled: bool) -> GroupStats {
        let is_blocked = |slot: &Slot| {
            self.groups[*slot].unacked >= self.settings.unacked_max
                || self.is_draining(*slot)
                || self.head(*slot).is_some_and(|head| states.withheld().contains(&head))
        };
        // Statistics are too frequent to examine a million messages, so those that have left count here.
        let largest =
            || self.waiting.iter().map(|slot| &self.waiting[slot]).max_by_key(|waiting| waiting.seqs.len());
        GroupStats {
            blocked: self.groups.iter().filter(is_blocked).count() as u64,
            parked: states.requeued().len() as u64,
            stalled,
            stalled_by: stalled
                .then(largest)
                .flatten()
                .map(|waiting| String::from_utf8_lossy(&waiting.name).into_owned()),
        }
    }
}
