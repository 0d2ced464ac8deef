//! Message groups: keeps the order of messages with the same key.
//!
//! Only groups with unacknowledged or waiting messages are known. Nothing is logged: after a restart the groups follow
//! from the messages again.

use std::cmp::Reverse;
use std::hash::BuildHasher;

use serde::{Deserialize, Serialize};

use super::parked::Parked;
use crate::arguments::KeySettings;
use crate::maps::{HashState, Map, Set};
use crate::queue::core::Core;
use crate::queue::operators::operations::first_by_key;
use crate::queue::states::MessageStates;
use crate::queue::store::SegmentPosition;
use crate::queue::{BASIC_GET_CONSUMER, ConsumerId, WaitReason};

/// A hash of the key. Groups with the same one would only wait for each other.
type MessageGroupId = u64;

#[derive(Debug)]
pub(in crate::queue) struct MessageGroups {
    settings: KeySettings,
    hasher: HashState,
    groups: Map<MessageGroupId, MessageGroup>,
    /// The messages that are parked, returned, in a retry delay or claimed. The first one of a group is its *head*.
    waiting: Parked,
    /// The group of each unacknowledged message, so that a settlement need not read the message.
    unacked: Map<u64, MessageGroupId>,
    /// Messages that wait only until the consumer of their group has capacity.
    deferred: Map<ConsumerId, Set<u64>>,
    /// Time of the current command.
    now_ms: u64,
}

#[derive(Debug, Default)]
struct MessageGroup {
    unacked: u32,
    waiting: u32,
    /// The consumer with the unacknowledged messages, and since when it has some, in Unix milliseconds.
    consumer: ConsumerId,
    since_ms: u64,
    /// A message was returned while later ones are unacknowledged. No new one is delivered until these are settled or
    /// returned too, because the consumer would otherwise get a third message before the second one again.
    is_draining: bool,
    trial: Trial,
    /// Known once a message has had to wait.
    name: Box<[u8]>,
}

/// After a failure, a group gets one message at a time until one of them succeeds.
///
/// A consumer that crashes returns all its messages, and each counts as failed. If it got the same ten messages again and
/// again, nine that it has never tried would reach the delivery limit together with the one that makes it crash.
/// A message that the broker has taken back, and that has never failed, starts no trial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Trial {
    #[default]
    None,
    Pending,
    /// A consumer has this message.
    Running(u64),
}

/// Permission to deliver a message.
#[derive(Clone, Copy, Default)]
pub(super) struct Admission {
    group: Option<MessageGroupId>,
    consumer: Option<ConsumerId>,
    is_trial: bool,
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

impl MessageGroups {
    /// Keeps the groups unless the key has changed. The caller must make all waiting messages candidates.
    pub(super) fn configure(old: Option<Self>, settings: KeySettings, states: &mut MessageStates) -> Self {
        if let Some(old) = old.filter(|old| old.settings.key == settings.key) {
            return Self { settings, ..old };
        }
        states.watch.reset_changed(true);
        let (hasher, groups, waiting, unacked, deferred) = Default::default();
        Self { settings, hasher, groups, waiting, unacked, deferred, now_ms: 0 }
    }

    fn group_of(&self, seq: u64) -> Option<MessageGroupId> {
        self.unacked.get(&seq).copied().or_else(|| self.waiting.key_of(seq))
    }

    fn add_waiting(&mut self, id: MessageGroupId, seq: u64) -> &mut MessageGroup {
        let group = self.groups.entry(id).or_default();
        group.waiting += u32::from(self.waiting.insert(id, seq));
        group
    }

    /// Returns false if the message was not waiting.
    fn remove_waiting(&mut self, id: MessageGroupId, seq: u64) -> bool {
        let was_waiting = self.waiting.remove(seq).is_some();
        if let Some(group) = self.groups.get_mut(&id).filter(|_| was_waiting) {
            group.waiting -= 1;
        }
        was_waiting
    }

    fn add_unacked(&mut self, id: MessageGroupId, seq: u64, consumer: ConsumerId) {
        let group = self.groups.entry(id).or_default();
        if group.unacked == 0 {
            group.consumer = consumer;
            group.since_ms = self.now_ms;
        }
        group.unacked += 1;
        self.unacked.insert(seq, id);
    }

    /// Decides whether a message in memory may be delivered now. Otherwise its group keeps it.
    pub(super) fn admit(
        &mut self,
        core: &Core,
        at: SegmentPosition,
        seq: u64,
        is_ready: bool,
        is_get: bool,
    ) -> Option<Admission> {
        let message = core.states.store.get(at)?.message(seq)?;
        let Some(key) = self.settings.key.value(&message) else { return is_ready.then(Admission::default) };
        let id = self.hasher.hash_one(key);
        if !is_ready && core.states.is_unacked(seq) {
            // The previous leader has delivered it. No consumer gets more of the group until it is settled.
            if self.group_of(seq).is_none() {
                self.add_unacked(id, seq, BASIC_GET_CONSUMER);
            }
            return None;
        }
        let idle = MessageGroup::default();
        let group = self.groups.get(&id).unwrap_or(&idle);
        let is_next =
            is_ready && (group.waiting == 0 || self.waiting.first(id).is_none_or(|head| seq <= head));
        // Messages that have failed twice are always tried alone. Otherwise each of several bad messages in a row would
        // cost the good ones behind them another failure, and so would each change of the leader.
        let failures_min = core.options.settings.delivery_limit.unwrap_or(u64::MAX).clamp(1, 2);
        let is_trial =
            group.trial != Trial::None || u64::from(core.states.store.requeues(seq)) >= failures_min;
        if is_next
            && !matches!(group.trial, Trial::Running(_))
            && group.unacked < self.settings.unacked_max
            && (!group.is_draining || core.states.was_returned(seq))
        {
            let consumer = (group.unacked > 0).then_some(group.consumer);
            if consumer.is_none_or(|consumer| !is_get && core.consumers.can_receive(consumer) == Some(true)) {
                return Some(Admission { group: Some(id), consumer, is_trial });
            }
            self.deferred.entry(group.consumer).or_default().insert(seq);
        }
        let name = group.name.is_empty().then(|| self.settings.key.name(&message).into());
        let group = self.add_waiting(id, seq);
        if let Some(name) = name {
            group.name = name;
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
        self.remove_waiting(id, seq);
        if let Some(consumer) = holder {
            self.add_unacked(id, seq, consumer);
        }
        if admission.is_trial
            && let Some(group) = self.groups.get_mut(&id)
        {
            group.trial = if holder.is_some() { Trial::Running(seq) } else { Trial::None };
        }
        self.advance(states, id);
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Must accompany a purge, which does not report each message.
    pub(in crate::queue) fn all_states_changed(&self, states: &mut MessageStates) {
        self.waiting.seqs().for_each(|seq| states.watch.state_changed(seq));
    }

    /// Follows the changed states of messages. Returns whether there were any.
    pub(super) fn update(&mut self, states: &mut MessageStates) -> bool {
        let mut has_changes = false;
        while let Some(seq) = states.watch.pop_changed() {
            has_changes = true;
            let has_left = states.has_left(seq);
            let Some(id) = self.group_of(seq).filter(|_| has_left || !states.is_unacked(seq)) else {
                continue;
            };
            if !self.remove_waiting(id, seq)
                && let Some(group) = self.groups.get_mut(&id)
            {
                self.unacked.remove(&seq);
                group.unacked -= 1;
                group.is_draining = group.unacked > 0 && (group.is_draining || !has_left);
                // A dead letter is still in the store.
                group.trial = match group.trial {
                    Trial::Running(tried) if tried == seq && !states.store.is_alive(seq) => Trial::None,
                    Trial::Running(tried) if tried == seq => Trial::Pending,
                    Trial::None if !has_left && states.store.requeues(seq) > 0 => Trial::Pending,
                    other => other,
                };
            }
            if !has_left {
                self.add_waiting(id, seq);
            }
            self.advance(states, id);
        }
        has_changes
    }

    /// Makes the head of a group a candidate if it may have its turn. Forgets an idle group.
    #[inline]
    fn advance(&mut self, states: &mut MessageStates, id: MessageGroupId) {
        let Some(group) = self.groups.get(&id).filter(|group| group.unacked < self.settings.unacked_max)
        else {
            return;
        };
        if group.waiting > 0 {
            if let Some(head) = self.waiting.first(id) {
                states.watch.examine(head);
            }
        } else if group.unacked == 0 {
            self.groups.remove(&id);
        }
    }

    /// Makes messages candidates whose consumer has capacity again.
    pub(super) fn resume_consumers(&mut self, core: &mut Core) {
        self.deferred.retain(|consumer, seqs| {
            let can_receive = core.consumers.can_receive(*consumer);
            if can_receive == Some(true) {
                seqs.iter().for_each(|seq| core.states.watch.examine(*seq));
            }
            can_receive == Some(false)
        });
    }

    pub(in crate::queue) fn wait_reason(&self) -> Option<WaitReason> {
        let largest = self.largest(1).pop()?;
        let group = String::from_utf8_lossy(&largest.name).into_owned();
        Some(WaitReason::MessageGroups { group: Some(group), parked: largest.waiting.into() })
    }

    /// Returns the `count` groups with most waiting messages.
    fn largest(&self, count: usize) -> Vec<&MessageGroup> {
        first_by_key(self.groups.values().filter(|group| group.waiting > 0), count, |group| {
            (Reverse(group.waiting), &*group.name)
        })
    }

    pub(in crate::queue) fn list(&self, count: usize, to_unix_ms: &dyn Fn(u64) -> u64) -> Vec<GroupInfo> {
        let describe = |group: &MessageGroup| GroupInfo {
            group: String::from_utf8_lossy(&group.name).into_owned(),
            parked: group.waiting.into(),
            consumer: (group.unacked > 0).then_some(group.consumer),
            unacked_since_ms: (group.unacked > 0).then(|| to_unix_ms(group.since_ms)),
        };
        self.largest(count).into_iter().map(describe).collect()
    }

    pub(in crate::queue) fn stats(&self, states: &MessageStates, stalled: bool) -> GroupStats {
        let is_blocked = |(id, group): &(&MessageGroupId, &MessageGroup)| {
            group.unacked >= self.settings.unacked_max
                || group.is_draining
                || self.waiting.first(**id).is_some_and(|head| states.withheld().contains(&head))
        };
        let largest = stalled.then(|| self.largest(1).pop()).flatten();
        GroupStats {
            blocked: self.groups.iter().filter(is_blocked).count() as u64,
            parked: states.requeued().len() as u64,
            stalled,
            stalled_by: largest.map(|group| String::from_utf8_lossy(&group.name).into_owned()),
        }
    }
}
