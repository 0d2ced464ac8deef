//! The requests that change the broker, each with the time in which it may have taken effect.
//!
//! A request takes effect between the moment it is sent and its answer. One without an answer may wait in a paused node
//! or in a log without a majority, so it can take effect until the faults have ended and the nodes have recovered. It
//! cannot take effect later: an unanswered purge does not excuse the loss of a message that is published afterwards.

use super::Time;
use super::disturbances::{Disturbances, Harm};
use crate::machines::SLOWNESS;
use crate::scenario::{Exchange, Feature, JobAction, QueueId};

/// Time in which a healthy broker finishes what it has received.
pub(crate) const WORK_MS: u64 = 2_000 * SLOWNESS;

pub(crate) type ChangeId = usize;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fact {
    Exists(QueueId),
    Bound(QueueId, Exchange),
    Policy(QueueId, Vec<Feature>),
    Purge(QueueId),
    /// A consumer with `no_ack`, which may lose the messages in flight.
    NoAck(QueueId),
    /// A shovel was asked for. For how long it holds messages is unknown.
    Shovel(QueueId, QueueId),
    /// The definition of a shovel exists.
    ShovelIsOn(QueueId, QueueId),
    /// A job from one queue to another. It holds messages until it is answered.
    Job(JobAction, QueueId, QueueId),
    /// A job has copied all messages of the first queue.
    Copied(QueueId, QueueId),
    /// A job has moved all messages out of the queue.
    Emptied(QueueId),
    /// A job that retries undeliverable messages.
    Retry,
    /// Replaces a request that has certainly had no effect.
    Nothing,
}

/// The cause of a change, as far as it tells which operations of a client come before it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Origin {
    Other,
    Channel(usize),
    /// An auto-delete queue has lost its last consumer.
    LastConsumer {
        is_mirrored: bool,
    },
    /// An auto-delete queue has lost its last consumer, which was the shovel from the first queue to the second.
    Shovel(QueueId, QueueId),
    /// A transient queue ends with its node.
    LostNode,
}

/// The moment at which a client has sent a rejection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    pub(super) sent: Time,
    pub(super) channel: usize,
    /// The first change that was asked for afterwards.
    pub(super) next_change: ChangeId,
    /// The client has had a consumer on the queue ever since the delivery. After a break, its new consumer may belong
    /// to a new queue of that name, and the message was deleted with the old one.
    pub(super) was_consuming: bool,
}

struct Change {
    origin: Origin,
    fact: Fact,
    is_true: bool,
    sent: Time,
    /// When it was answered or given up.
    ended: Option<Time>,
    is_answered: bool,
    /// The number of messages in the answer to a purge, a deletion or a job.
    removed: Option<u32>,
}

pub(super) struct History {
    is_cluster: bool,
    changes: Vec<Change>,
    pub(super) faults: Disturbances,
    /// From this time on, no queue is in a grace period.
    pub(super) grace_ended: Time,
}

pub(crate) fn now() -> Time {
    warren_platform::time::uptime_us() / 1000
}

impl History {
    pub(super) fn new(is_cluster: bool) -> Self {
        Self {
            is_cluster,
            changes: Vec::new(),
            faults: Disturbances::new(is_cluster),
            grace_ended: Time::MAX,
        }
    }

    /// Returns by how much the times of the nodes may differ.
    pub(super) fn clock_error_ms(&self) -> u64 {
        if self.is_cluster { 300 } else { SLOWNESS }
    }

    /// Takes back the answers that a power failure may have undone, and returns the time of the first.
    pub(super) fn forget_unsynced(&mut self) -> Time {
        let since = self.faults.unbroken_since().saturating_sub(WORK_MS);
        for change in
            self.changes.iter_mut().filter(|change| change.ended.is_some_and(|ended| ended >= since))
        {
            (change.is_answered, change.removed) = (false, None);
        }
        since
    }

    pub(super) fn is_disturbed(&self, from: Time, to: Time) -> bool {
        self.faults.any(Harm::Delay, from, to)
    }

    pub(super) fn begin(&mut self, fact: Fact, is_true: bool, origin: Origin) -> ChangeId {
        self.changes.push(Change {
            origin,
            fact,
            is_true,
            sent: now(),
            ended: None,
            is_answered: false,
            removed: None,
        });
        self.changes.len() - 1
    }

    pub(super) fn end(&mut self, change: ChangeId, is_answered: bool) {
        (self.changes[change].ended, self.changes[change].is_answered) = (Some(now()), is_answered);
    }

    /// Notes that the current faults may delete a queue, like a request that has got no answer.
    pub(super) fn may_lose(&mut self, queue: QueueId) {
        let exists = Fact::Exists(queue);
        let is_noted = self
            .changes_of(&exists, false)
            .any(|change| change.origin == Origin::LostNode && self.latest(change) == Time::MAX);
        if !is_noted && self.changes_of(&exists, true).next().is_some() {
            let deletion = self.begin(exists, false, Origin::LostNode);
            self.end(deletion, false);
        }
    }

    /// Takes back a request that has certainly had no effect.
    pub(super) fn withdraw(&mut self, change: ChangeId) {
        self.changes[change].fact = Fact::Nothing;
    }

    pub(super) fn sent(&self, change: ChangeId) -> Time {
        self.changes[change].sent
    }

    /// Notes that a change has certainly not happened yet.
    pub(super) fn postpone(&mut self, change: ChangeId) {
        self.changes[change].sent = now();
    }

    pub(super) fn count_removed(&mut self, change: ChangeId, count: u32) {
        self.changes[change].removed = Some(count);
    }

    /// Returns how many messages all purges and deletions of a queue have reported, and the time of the last answer.
    /// `None` if one of them has not reported, may have been repeated because of a fault, or may have missed messages
    /// that a job or a shovel held or added.
    pub(super) fn removed_from(&self, queue: QueueId) -> Option<(usize, Time)> {
        let (purge, exists) = (Fact::Purge(queue), Fact::Exists(queue));
        let mut removals = self.changes_of(&purge, true).chain(self.changes_of(&exists, false));
        removals.try_fold((0, 0), |(sum, last), change| {
            let ended = change.ended.filter(|ended| !self.is_disturbed(change.sent, *ended))?;
            let interferes = |other: &Change| match other.fact {
                Fact::Job(_, from, _) => {
                    from == queue && other.sent <= ended && self.latest(other) >= change.sent
                }
                Fact::Shovel(from, to) => from == queue || to == queue,
                _ => false,
            };
            let removed = change.removed.filter(|_| !self.changes.iter().any(interferes))?;
            Some((sum + removed as usize, last.max(ended)))
        })
    }

    /// Returns for each job that has begun after the deletion of its target, and has ended before anything else happened
    /// to that queue: the queue, the end, and the numbers of messages that the job and the deletion have reported.
    pub(super) fn jobs_into_deleted_queues(&self) -> impl Iterator<Item = (QueueId, Time, u32, u32)> {
        self.changes.iter().filter_map(|job| {
            let (Fact::Job(_, _, queue), Some(stored), Some(ended)) = (&job.fact, job.removed, job.ended)
            else {
                return None;
            };
            let concerns_it = |other: &&Change| match other.fact {
                Fact::Exists(of) | Fact::Purge(of) | Fact::Job(_, of, _) | Fact::Shovel(of, _) => {
                    of == *queue
                }
                _ => false,
            };
            let mut earlier = self.changes.iter().filter(concerns_it).filter(|other| other.sent <= ended);
            let deletion = earlier
                .next_back()
                .filter(|last| last.fact == Fact::Exists(*queue) && last.sent <= job.sent)?;
            let (deleted, ended) = (deletion.removed?, ended.max(deletion.ended?));
            let overlaps = |other: &&Change| other.sent <= ended && self.latest(other) >= deletion.sent;
            let is_alone = self.changes.iter().filter(concerns_it).filter(overlaps).count() == 1;
            (is_alone && !self.is_disturbed(deletion.sent, ended)).then_some((*queue, ended, stored, deleted))
        })
    }

    /// Returns the last moment at which a change may have taken effect.
    fn latest(&self, change: &Change) -> Time {
        let ended = match change.origin {
            Origin::Shovel(from, to) => self.shovel_removed(from, to),
            _ => change.ended,
        };
        match ended {
            None => Time::MAX,
            Some(ended) if change.is_answered => ended,
            Some(_) if self.may_have_grace(change) => self.grace_ended,
            Some(ended) => self.faults.done_by(ended),
        }
    }

    /// Whether the change is the deletion of a mirrored queue whose consumer a fault may have ended, or of the source of
    /// a shovel.
    ///
    /// docs/guides/clusters.md: "The grace period begins again with each new leader"
    fn may_have_grace(&self, change: &Change) -> bool {
        match change.origin {
            Origin::LastConsumer { is_mirrored } => {
                is_mirrored && self.is_disturbed(change.sent, self.grace_ended)
            }
            // docs/guides/shovels.md: "An auto-delete source waits 30 seconds for its shovel"
            Origin::Shovel(..) => true,
            Origin::Other | Origin::Channel(_) | Origin::LostNode => false,
        }
    }

    pub(super) fn may_have_grace_periods(&self) -> bool {
        self.changes.iter().any(|change| self.may_have_grace(change))
    }

    /// Returns since when a shovel is certainly gone for good. Until then, it may end its consumer at any time.
    fn shovel_removed(&self, from: QueueId, to: QueueId) -> Option<Time> {
        let is_on = Fact::ShovelIsOn(from, to);
        let last_start = self.changes_of(&is_on, true).map(|start| self.latest(start)).max()?;
        let removals = self.changes_of(&is_on, false).filter(|removal| removal.is_answered);
        removals.filter(|removal| removal.sent > last_start).filter_map(|removal| removal.ended).min()
    }

    /// Returns the changes that make a fact true or false.
    fn changes_of(&self, fact: &Fact, is_true: bool) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(move |change| match (fact, &change.fact) {
            _ if *fact == change.fact => change.is_true == is_true,
            (Fact::Bound(queue, _), Fact::Exists(deleted)) => queue == deleted && !change.is_true && !is_true,
            _ => false,
        })
    }

    /// Whether a fact was certainly true all the time. `from` is 0 for "since it was first true".
    pub(super) fn is_certain(&self, fact: Fact, from: Time, to: Time) -> bool {
        self.changes_of(&fact, true).any(|made| {
            let is_undone = |undo: &Change| undo.sent <= to && self.latest(undo) >= made.sent;
            made.is_answered
                && (from == 0 || self.latest(made) < from)
                && !self.changes_of(&fact, false).any(is_undone)
        }) && (from > 0 || self.changes_of(&fact, false).next().is_none())
    }

    /// Whether a fact was certainly true from a time on, until exactly this change has ended it.
    pub(super) fn is_certain_until(&self, fact: Fact, from: Time, end: ChangeId) -> bool {
        let end = &self.changes[end];
        self.changes_of(&fact, true).any(|made| {
            let is_undone = |undo: &Change| {
                !std::ptr::eq(undo, end) && undo.sent <= self.latest(end) && self.latest(undo) >= made.sent
            };
            end.is_answered
                && made.is_answered
                && self.latest(made) < from
                && !self.changes_of(&fact, false).any(is_undone)
        })
    }

    /// Whether a fact may have been true at some time since `from`.
    pub(super) fn is_possible(&self, fact: Fact, from: Time) -> bool {
        self.changes_of(&fact, true).any(|made| {
            let is_undone =
                |undo: &Change| undo.is_answered && undo.sent > self.latest(made) && self.latest(undo) < from;
            !self.changes_of(&fact, false).any(is_undone)
        })
    }

    /// Whether a request for this may have taken effect at some time since `from`.
    pub(super) fn may_have_happened(&self, fact: Fact, is_true: bool, from: Time) -> bool {
        self.changes_of(&fact, is_true).any(|change| self.latest(change) >= from)
    }

    /// Whether a purge or a deletion of the queue may have taken effect in a span.
    pub(super) fn may_have_emptied(&self, queue: QueueId, from: Time, to: Time) -> bool {
        let (purge, exists) = (Fact::Purge(queue), Fact::Exists(queue));
        let mut removals = self.changes_of(&purge, true).chain(self.changes_of(&exists, false));
        removals.any(|change| change.sent <= to && self.latest(change) >= from)
    }

    /// Whether the queue may have been deleted, and declared again under a policy with `ha-mode`. Such a policy does nothing
    /// to a queue that exists.
    pub(super) fn may_be_recreated_as_mirrored(&self, queue: QueueId) -> bool {
        self.may_have_happened(Fact::Exists(queue), false, 0)
            && self.policy_features(queue, 0).any(|feature| feature == Feature::Mirrored)
    }

    /// Whether a client has asked to delete any queue, and that may be happening now.
    pub(super) fn has_requested_deletion(&self) -> bool {
        self.changes.iter().any(|change| {
            let is_deletion = matches!(change.fact, Fact::Exists(_)) && !change.is_true;
            is_deletion
                && !matches!(change.origin, Origin::LastConsumer { .. } | Origin::Shovel(..))
                && self.latest(change).saturating_add(self.faults.recovery_ms()) >= now()
        })
    }

    /// Returns the earliest beginning of a deletion of the queue that may be happening now.
    pub(super) fn deletion_since(&self, queue: QueueId) -> Option<Time> {
        let exists = Fact::Exists(queue);
        let deletions = self.changes_of(&exists, false).filter(|change| self.latest(change) >= now());
        deletions.map(|change| change.sent).min()
    }

    /// Whether the broker has answered a request that a client has sent after a rejection.
    pub(super) fn is_answered_after(&self, rejection: Rejection) -> bool {
        let mut later = self.changes[rejection.next_change..].iter();
        later.any(|change| change.origin == Origin::Channel(rejection.channel) && change.is_answered)
    }

    pub(super) fn next_change(&self) -> ChangeId {
        self.changes.len()
    }

    /// Whether no deletion of a queue can have taken effect between `from` and a rejection.
    pub(super) fn is_deleted_only_after(&self, queue: QueueId, from: Time, rejection: Rejection) -> bool {
        self.changes.iter().enumerate().all(|(id, change)| {
            let is_after = match change.origin {
                Origin::LastConsumer { .. } | Origin::Shovel(..) => rejection.was_consuming,
                origin => origin == Origin::Channel(rejection.channel) && id >= rejection.next_change,
            };
            let is_deletion = change.fact == Fact::Exists(queue) && !change.is_true;
            !is_deletion || self.latest(change) < from || is_after || change.sent > rejection.sent + WORK_MS
        })
    }

    /// Returns the answer to the first purge, deletion or move of all messages that was sent after a time.
    pub(super) fn emptied_after(&self, queue: QueueId, after: Time) -> Option<Time> {
        let empties = |change: &&Change| match change.fact {
            Fact::Purge(of) | Fact::Emptied(of) => of == queue,
            Fact::Exists(of) => of == queue && !change.is_true,
            _ => false,
        };
        let answered =
            self.changes.iter().filter(empties).filter(|change| change.is_answered && change.sent > after);
        answered.filter_map(|change| change.ended).min()
    }

    /// Whether a queue was certainly purged or deleted between two times.
    pub(super) fn has_happened_between(&self, fact: Fact, is_true: bool, after: Time, before: Time) -> bool {
        self.changes_of(&fact, is_true)
            .any(|change| change.is_answered && change.sent > after && self.latest(change) < before)
    }

    /// Returns the jobs and shovels that may have been at work since a time.
    pub(super) fn transfers(&self, since: Time) -> impl Iterator<Item = (JobAction, QueueId, QueueId)> {
        self.changes.iter().filter_map(move |change| match change.fact {
            Fact::Job(action, from, to) => {
                let has_ended =
                    change.ended.is_some_and(|ended| ended < since && !self.is_disturbed(change.sent, ended));
                (!has_ended).then_some((action, from, to))
            }
            Fact::Shovel(from, to) => Some((JobAction::Move, from, to)),
            _ => None,
        })
    }

    /// Returns source, target, beginning and end of each job that has reported a complete copy.
    pub(super) fn copies(&self) -> impl Iterator<Item = (QueueId, QueueId, Time, Time)> {
        self.changes.iter().filter(|change| change.is_answered).filter_map(|change| match change.fact {
            Fact::Copied(from, to) => Some((from, to, change.sent, change.ended?)),
            _ => None,
        })
    }

    /// Returns the features of the policy that a queue has certainly had from a time until now.
    pub(super) fn certain_policy(&self, queue: QueueId, since: Time) -> Option<&[Feature]> {
        let mut policies = self.changes.iter().filter_map(|change| match &change.fact {
            Fact::Policy(of, features) if *of == queue => Some((change, features.as_slice())),
            _ => None,
        });
        let (last, features) = policies.next_back()?;
        (last.is_answered
            && self.latest(last) < since
            && policies.all(|(other, _)| self.latest(other) < last.sent))
        .then_some(features)
    }

    /// Returns the features of all policies that a queue may have had since `from`.
    pub(super) fn policy_features(&self, queue: QueueId, from: Time) -> impl Iterator<Item = Feature> {
        let policies = move || {
            self.changes.iter().filter_map(move |change| match &change.fact {
                Fact::Policy(of, features) if *of == queue => Some((change, features)),
                _ => None,
            })
        };
        let is_replaced = move |old: &Change| {
            policies().any(|(new, _)| {
                new.is_answered && new.sent > self.latest(old) && self.latest(new) + WORK_MS < from
            })
        };
        policies()
            .filter(move |(change, _)| !is_replaced(change))
            .flat_map(|(_, features)| features.iter().copied())
    }
}
