//! Message groups: keeps the order of messages with the same key.
//!
//! Only groups with unacknowledged or waiting messages are known. Nothing is logged: after a restart the groups follow
//! from the messages again.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::hash::BuildHasher;

use serde::{Deserialize, Serialize};

use super::tenants::is_tenant_lane;
use crate::broker::arguments::KeySettings;
use crate::broker::maps::{Map, Set};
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
    groups: Map<GroupId, Group>,
    unacked: Map<u64, GroupId>,
    /// The first waiting message of each group.
    heads: Map<u64, GroupId>,
    /// Messages that wait only until the consumer of their group has capacity.
    deferred: Map<ConsumerId, Set<u64>>,
    /// Time of the current command.
    now_ms: u64,
}

#[derive(Debug, Default)]
struct Group {
    unacked: u32,
    /// The consumer with the unacknowledged messages, and since when it has some, Unix milliseconds.
    consumer: ConsumerId,
    since_ms: u64,
    /// A message was returned. No new one is delivered until the later ones are settled or returned too.
    is_draining: bool,
    waiting: Option<Box<Waiting>>,
}

/// Messages of a group that are parked, returned, in a retry delay or claimed.
#[derive(Debug, Default)]
struct Waiting {
    /// Sorted by [`rank`]. Those after the first one may have left.
    seqs: VecDeque<u64>,
    /// The key for operators.
    name: Vec<u8>,
}

/// Permission to deliver a message.
#[derive(Clone, Copy, Default)]
pub(super) struct Admission {
    group: Option<GroupId>,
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

impl Group {
    fn head(&self) -> Option<u64> {
        self.waiting.as_ref()?.seqs.front().copied()
    }

    /// Adds a waiting message, and updates `heads`.
    fn add_waiting(
        &mut self,
        id: GroupId,
        seq: u64,
        has_tenants: bool,
        states: &MessageStates,
        heads: &mut Map<u64, GroupId>,
    ) -> &mut Waiting {
        let waiting = self.waiting.get_or_insert_default();
        let seqs = &mut waiting.seqs;
        if seqs.len() == seqs.capacity()
            && let Some(head) = seqs.front().copied()
        {
            seqs.retain(|seq| *seq == head || states.messages.is_alive(*seq));
            // Doubling would take up to 16 bytes for each message.
            seqs.reserve_exact(seqs.len() / 3 + 4);
        }
        let rank = |seq: &u64| rank(*seq, has_tenants);
        let place = if seqs.back().is_none_or(|last| rank(last) < rank(&seq)) {
            Err(seqs.len())
        } else {
            seqs.binary_search_by_key(&rank(&seq), rank)
        };
        if let Err(at) = place {
            seqs.insert(at, seq);
        }
        if place == Err(0) {
            heads.insert(seq, id);
            if let Some(old) = seqs.get(1) {
                heads.remove(old);
            }
        }
        waiting
    }

    fn add_unacked(&mut self, consumer: ConsumerId, now_ms: u64) {
        if self.unacked == 0 {
            (self.consumer, self.since_ms) = (consumer, now_ms);
        }
        self.unacked += 1;
    }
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
                old.heads.clear();
                old.groups.values_mut().for_each(|group| group.waiting = None);
                old.groups.retain(|_, group| group.unacked > 0);
            }
            return Self { settings, has_tenants, ..old };
        }
        states.watch.reset_changed(true);
        let (groups, unacked, heads, deferred) = Default::default();
        Self { settings, has_tenants, groups, unacked, heads, deferred, now_ms: 0 }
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
        let id = self.groups.hasher().hash_one(key);
        let group = match self.groups.entry(id) {
            Entry::Vacant(_) if is_ready => return Some(Admission { group: Some(id), consumer: None }),
            entry => entry.or_default(),
        };
        if !is_ready && queue.states.is_unacked(seq) {
            // The previous leader has delivered it. No consumer gets more of the group until it is settled.
            if self.unacked.insert(seq, id).is_none() {
                group.add_unacked(BASIC_GET_CONSUMER, self.now_ms);
            }
            return None;
        }
        let rank = |seq| rank(seq, self.has_tenants);
        let is_next = is_ready && group.head().is_none_or(|head| rank(seq) <= rank(head));
        if is_next
            && group.unacked < self.settings.unacked_max
            && (!group.is_draining || queue.states.was_returned(seq))
        {
            let consumer = (group.unacked > 0).then_some(group.consumer);
            if consumer.is_none_or(|consumer| !is_get && queue.consumers.can_receive(consumer) == Some(true))
            {
                return Some(Admission { group: Some(id), consumer });
            }
            self.deferred.entry(group.consumer).or_default().insert(seq);
        }
        let waiting = group.add_waiting(id, seq, self.has_tenants, queue.states, &mut self.heads);
        if waiting.name.is_empty() {
            waiting.name = self.settings.key.name(&message).into_owned();
        }
        None
    }

    /// `holder` is `None` if the message needs no acknowledgement.
    pub(super) fn delivered(
        &mut self,
        states: &mut MessageStates,
        seq: u64,
        admission: Admission,
        holder: Option<ConsumerId>,
    ) {
        let Some(id) = admission.group else { return };
        let group = self.groups.entry(id).or_default();
        if let Some(consumer) = holder {
            group.add_unacked(consumer, self.now_ms);
            self.unacked.insert(seq, id);
        }
        if let Some(waiting) = group.waiting.as_mut().filter(|waiting| waiting.seqs.front() == Some(&seq)) {
            waiting.seqs.pop_front();
            self.heads.remove(&seq);
        }
        if group.waiting.is_some() || group.unacked == 0 {
            self.advance(states, id);
        }
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    pub(super) fn all_states_changed(&self, states: &mut MessageStates) {
        self.heads.keys().for_each(|seq| states.watch.state_changed(*seq));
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
            if let Some(id) = self.unacked.remove(&seq) {
                let group = self.groups.entry(id).or_default();
                group.unacked = group.unacked.saturating_sub(1);
                group.is_draining = group.unacked > 0 && (group.is_draining || !has_left);
                if !has_left {
                    group.add_waiting(id, seq, self.has_tenants, states, &mut self.heads);
                }
                self.advance(states, id);
            } else if let Some(id) = self.heads.get(&seq).copied() {
                self.advance(states, id);
            }
        }
        has_changes
    }

    /// Makes the first waiting message of a group a candidate if it may have its turn. Forgets an idle group.
    fn advance(&mut self, states: &mut MessageStates, id: GroupId) {
        let Entry::Occupied(mut entry) = self.groups.entry(id) else { return };
        let group = entry.get_mut();
        while let Some(head) = group.head().filter(|head| states.has_left(*head)) {
            self.heads.remove(&head);
            group.waiting.as_mut().and_then(|waiting| waiting.seqs.pop_front());
        }
        match group.head() {
            Some(head) => {
                self.heads.insert(head, id);
                if group.unacked < self.settings.unacked_max {
                    states.watch.examine(head);
                }
            }
            None if group.unacked == 0 => drop(entry.remove()),
            None => group.waiting = None,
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

    pub(in crate::broker::queue) fn list(
        &self,
        count: usize,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Vec<GroupInfo> {
        let waiting = self.groups.values().filter_map(|group| Some((group, group.waiting.as_deref()?)));
        let describe = |(group, waiting): (&Group, &Waiting)| GroupInfo {
            group: String::from_utf8_lossy(&waiting.name).into_owned(),
            parked: waiting.seqs.len() as u64,
            consumer: (group.unacked > 0).then_some(group.consumer),
            unacked_since_ms: (group.unacked > 0).then(|| to_unix_ms(group.since_ms)),
        };
        first_by_key(waiting, count, |(_, waiting)| Reverse(waiting.seqs.len()))
            .into_iter()
            .map(describe)
            .collect()
    }

    #[cfg(test)]
    pub(in crate::broker::queue) fn waiting_bytes(&self) -> usize {
        let waiting = self.groups.values().filter_map(|group| group.waiting.as_ref());
        waiting.map(|waiting| waiting.seqs.capacity() * size_of::<u64>()).sum()
    }

    pub(in crate::broker::queue) fn stats(&self, states: &MessageStates, stalled: bool) -> GroupStats {
        let is_blocked = |group: &&Group| {
            group.unacked >= self.settings.unacked_max
                || group.is_draining
                || group.head().is_some_and(|head| states.withheld().contains(&head))
        };
        GroupStats {
            blocked: self.groups.values().filter(is_blocked).count() as u64,
            parked: states.requeued().len() as u64,
            stalled,
            stalled_by: stalled.then(|| self.list(1, &|at_ms| at_ms).pop()).flatten().map(|info| info.group),
        }
    }
}
