//! The requests that change the broker, each with the time in which it may have taken effect, and the times of faults.
//!
//! A request takes effect between the moment it is sent and its answer. One without an answer may wait in a paused node
//! or in a log without a majority, so it can take effect until the faults have ended and the nodes have recovered. It
//! cannot take effect later: an unanswered purge does not excuse the loss of a message that is published afterwards.

use super::Time;
use crate::scenario::{Exchange, Feature, JobAction, QueueId};

/// Time in which a node, or a cluster, must have recovered from all faults.
const RECOVERY_MS: u64 = 3_000;
const CLUSTER_RECOVERY_MS: u64 = 15_000;
/// Time in which a healthy broker finishes what it has received.
pub(crate) const WORK_MS: u64 = 2_000;

pub(crate) type ChangeId = usize;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fact {
    Exists(QueueId),
    Bound(QueueId, Exchange),
    Policy(QueueId, Vec<Feature>),
    /// A purge, or a consumer with `no_ack`.
    Removal(QueueId),
    /// A job or a shovel. When it ends is unknown.
    Transfer(JobAction, QueueId, QueueId),
    /// A job has moved all messages out of the queue.
    Emptied(QueueId),
    /// A job that retries undeliverable messages.
    Retry,
}

/// The cause of a change, as far as it tells which operations of a client come before it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Origin {
    Other,
    Connection(usize),
    /// An auto-delete queue has lost its last consumer.
    LastConsumer,
}

/// The moment at which a client has sent a rejection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    pub(super) sent: Time,
    pub(super) connection: usize,
    /// The first change that was asked for afterwards.
    pub(super) next_change: ChangeId,
    /// The client still had a consumer on the queue.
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
}

pub(super) struct History {
    is_cluster: bool,
    changes: Vec<Change>,
    /// From the first fault until the recovery from the last one.
    disturbances: Vec<(Time, Time)>,
    /// The end of the last fault that cannot be ended earlier.
    lasting_until: Time,
}

pub(crate) fn now() -> Time {
    warren_machine::time::uptime().as_millis() as u64
}

impl History {
    pub(super) fn new(is_cluster: bool) -> Self {
        Self { is_cluster, changes: Vec::new(), disturbances: Vec::new(), lasting_until: 0 }
    }

    /// Returns by how much the times of the nodes may differ.
    pub(super) fn clock_error_ms(&self) -> u64 {
        if self.is_cluster { 300 } else { 1 }
    }

    pub(super) fn disturb(&mut self) {
        match self.disturbances.last_mut().filter(|(_, end)| *end >= now()) {
            Some((_, end)) => *end = Time::MAX,
            None => self.disturbances.push((now(), Time::MAX)),
        }
    }

    pub(super) fn disturb_for(&mut self, ms: u64) {
        self.lasting_until = self.lasting_until.max(now() + ms);
    }

    pub(super) fn heal(&mut self) {
        if let Some((_, end @ Time::MAX)) = self.disturbances.last_mut() {
            *end = now().max(self.lasting_until)
                + if self.is_cluster { CLUSTER_RECOVERY_MS } else { RECOVERY_MS };
        }
    }

    pub(super) fn is_disturbed(&self, from: Time, to: Time) -> bool {
        self.disturbances.iter().any(|(start, end)| *start <= to && from <= *end)
    }

    pub(super) fn begin(&mut self, fact: Fact, is_true: bool, origin: Origin) -> ChangeId {
        self.changes.push(Change { origin, fact, is_true, sent: now(), ended: None, is_answered: false });
        self.changes.len() - 1
    }

    pub(super) fn end(&mut self, change: ChangeId, is_answered: bool) {
        (self.changes[change].ended, self.changes[change].is_answered) = (Some(now()), is_answered);
    }

    /// Returns the last moment at which a change may have taken effect.
    fn latest(&self, change: &Change) -> Time {
        match change.ended {
            None => Time::MAX,
            Some(ended) if change.is_answered => ended,
            Some(ended) => {
                let overlaps = |(start, end): &&(Time, Time)| *start <= ended + WORK_MS && ended <= *end;
                self.disturbances
                    .iter()
                    .filter(overlaps)
                    .map(|(_, end)| *end)
                    .fold(ended + WORK_MS, Time::max)
            }
        }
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

    pub(super) fn next_change(&self) -> ChangeId {
        self.changes.len()
    }

    /// Whether no deletion of a queue can have taken effect between `from` and a rejection.
    pub(super) fn is_deleted_only_after(&self, queue: QueueId, from: Time, rejection: Rejection) -> bool {
        self.changes.iter().enumerate().all(|(id, change)| {
            let is_after = match change.origin {
                Origin::LastConsumer => rejection.was_consuming,
                origin => origin == Origin::Connection(rejection.connection) && id >= rejection.next_change,
            };
            let is_deletion = change.fact == Fact::Exists(queue) && !change.is_true;
            !is_deletion || self.latest(change) < from || is_after || change.sent > rejection.sent + WORK_MS
        })
    }

    /// Returns the answer to the first purge, deletion or move of all messages that was sent after a time.
    pub(super) fn emptied_after(&self, queue: QueueId, after: Time) -> Option<Time> {
        let empties = |change: &&Change| match change.fact {
            Fact::Removal(of) | Fact::Emptied(of) => of == queue,
            Fact::Exists(of) => of == queue && !change.is_true,
            _ => false,
        };
        let answered =
            self.changes.iter().filter(empties).filter(|change| change.is_answered && change.sent > after);
        answered.filter_map(|change| change.ended).min()
    }

    /// Whether a queue was certainly purged between two times.
    pub(super) fn is_purged_between(&self, queue: QueueId, after: Time, before: Time) -> bool {
        self.changes_of(&Fact::Removal(queue), true)
            .any(|purge| purge.is_answered && purge.sent > after && self.latest(purge) < before)
    }

    pub(super) fn transfers(&self) -> impl Iterator<Item = (JobAction, QueueId, QueueId)> {
        self.changes.iter().filter_map(|change| match change.fact {
            Fact::Transfer(action, from, to) => Some((action, from, to)),
            _ => None,
        })
    }

    pub(super) fn policy_count(&self, queue: QueueId) -> usize {
        self.changes.iter().filter(|change| matches!(change.fact, Fact::Policy(of, _) if of == queue)).count()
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
