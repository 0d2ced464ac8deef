//! No confirmed message is lost.
//!
//! The check runs when all queues are empty. For each queue that a confirmed message must have reached, a consumer has
//! acknowledged it there, or at a place to which it could have moved from there, or it was removed as the user asked.

use std::collections::BTreeSet;

use super::routes::Reasons;
use super::{Excuse, Fact, MessageId, Model, Place, Rule, Time, WORK_MS, Withdrawal};
use crate::scenario::{Feature, JobAction, QueueId, QueueType, Target};
use crate::wire::queue_name;

/// Number of messages of a run with which the sensitivity is measured.
const SAMPLES: usize = 8;

/// How a copy of a message has come to a queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    /// From its publisher, also after a delay or a commit.
    Publish,
    /// It stands for a duplicate that was dropped.
    Twin,
    DeadLetter(QueueId),
    /// With a job or a shovel.
    Transfer(QueueId),
}

/// The search for what has become of a message.
struct Search<'s> {
    /// Purges and deletions of these queues do not count.
    unexcused: &'s [QueueId],
    visited: BTreeSet<(MessageId, QueueId, Way)>,
}

impl Model {
    /// Describes a confirmed message that is not accounted for.
    pub(crate) fn missing_message(&self) -> Option<String> {
        (0..self.messages.len()).find_map(|id| self.loss_of(id))
    }

    fn loss_of(&self, id: MessageId) -> Option<String> {
        let message = &self.messages[id];
        let rule = if message.confirmed.is_some() { Rule::Conservation } else { Rule::CommitIsAtomic };
        let is_lost = |queue: &QueueId| {
            self.is_owed(id, *queue) && rule.is_broken(!self.is_accounted_for(id, *queue, Way::Publish, &[]))
        };
        match (0..self.setup.queues.len()).find(is_lost) {
            Some(queue) => Some(format!("a message is lost (message {id} for q{queue}: {message:?})")),
            None if self.has_ended_its_wait(id) => None,
            None => Some(format!("a waiting message is lost (message {id}: {message:?})")),
        }
    }

    /// Erases, one at a time, all observations of some confirmed persistent messages that have arrived. Returns their number,
    /// and how many of them the model then misses.
    pub(super) fn measure_sensitivity(&mut self) -> (u64, u64) {
        let has_arrived =
            |it: &super::Message| it.confirmed.is_some() && !it.spec.is_transient && !it.copies.is_empty();
        let all: Vec<_> = (0..self.messages.len()).filter(|id| has_arrived(&self.messages[*id])).collect();
        let (count, mut missed) = (all.len().min(SAMPLES), 0);
        // These refer to observations, and matter only for messages without a confirm.
        self.commits.clear();
        for id in (0..count).map(|n| all[(2 * n + 1) * all.len() / (2 * count)]) {
            let copies = std::mem::take(&mut self.messages[id].copies);
            missed += u64::from(self.loss_of(id).or_else(|| self.uncounted_removals()).is_some());
            self.messages[id].copies = copies;
        }
        (count as u64, missed)
    }

    pub(crate) fn check_conservation(&mut self) {
        if let Some(problem) = self.missing_message().or_else(|| self.uncounted_removals()) {
            return self.fail(problem);
        }
        self.check_jobs_into_deleted_queues();
        self.check_committed_acks();
        self.check_deleted_targets();
        self.check_copies();
    }

    /// A delayed or committed message has arrived somewhere, even if bindings have changed during its wait.
    ///
    /// docs/guides/undeliverable-messages.md: "No queue matches a dead letter, a message whose delay has ended, or a committed message."
    fn has_ended_its_wait(&self, id: MessageId) -> bool {
        let message = &self.messages[id];
        let is_owed = message.confirmed.is_some()
            && !message.is_routed_at_once()
            && !message.spec.is_transient
            && matches!(message.withdrawal, Withdrawal::None | Withdrawal::TooLate);
        !is_owed
            || self.is_found_undeliverable(id)
            || self
                .first_queues(id)
                .into_iter()
                .any(|queue| self.is_accounted_for(id, queue, Way::Publish, &[]))
    }

    /// A job that has finished has copied each message that was certainly ready in its source.
    fn check_copies(&mut self) {
        let is_lost = |id, (from, to, began, ended): (QueueId, QueueId, Time, Time)| {
            let message: &super::Message = &self.messages[id];
            let is_stream = self.setup.queues[from].kind == QueueType::Stream;
            let was_ready = message.confirmed.is_some_and(|confirmed| confirmed < began)
                && message.is_routed_at_once()
                && message.spec.identity.is_none()
                && !message.spec.is_transient
                && self.is_owed(id, from)
                && (is_stream || !self.has_readers(from, ended))
                && self.reasons_to_leave(id, from).is_empty()
                && !self.may_be_removed(id, from)
                && self
                    .history
                    .transfers(message.sent)
                    .all(|(action, source, _)| source != from || action == JobAction::Copy);
            was_ready
                && Rule::CopyIsComplete.is_broken(!self.is_accounted_for(id, to, Way::Transfer(from), &[]))
        };
        let lost = self
            .history
            .copies()
            .find_map(|job| Some(((0..self.messages.len()).find(|id| is_lost(*id, job))?, job)));
        self.check(lost.is_none(), || format!("a job has not copied a message: {lost:?}"));
    }

    /// Purges and deletions excuse only as many messages as their answers have counted. Otherwise any loss in a queue
    /// that is purged later would look like the user's wish.
    fn uncounted_removals(&self) -> Option<String> {
        let queues = 0..self.setup.queues.len();
        let (exact, counts): (Vec<_>, Vec<_>) =
            queues.clone().filter_map(|queue| Some((queue, self.exactly_removed_from(queue)?))).unzip();
        exact.iter().find(|queue| self.history.may_have_emptied(**queue, 0, Time::MAX))?;
        let was_removed = |id: &MessageId| {
            let message = &self.messages[*id];
            let is_unexplained =
                |first| self.is_owed(*id, first) && !self.is_accounted_for(*id, first, Way::Publish, &exact);
            message.is_routed_at_once()
                && message.spec.identity.is_none()
                && queues.clone().any(is_unexplained)
        };
        let (missing, counted) = ((0..self.messages.len()).filter(was_removed).count(), counts.iter().sum());
        Rule::RemovalsAreCounted.is_broken(missing > counted).then(|| {
            format!("messages are lost: {missing} are missing, but purges and deletions of {exact:?} have counted {counted}")
        })
    }

    /// The same for a single deletion, which later ones cannot hide: it has counted all that a job has stored meanwhile.
    fn check_jobs_into_deleted_queues(&mut self) {
        let is_exact = |queue: QueueId, until| {
            self.setup.nodes == 1
                && self.setup.queues[queue].kind != QueueType::Stream
                && self.features(queue, 0).next().is_none()
                && self.messages.iter().all(|message| message.spec.expiration_ms.is_none())
                && !self.has_readers(queue, until)
        };
        let lost = self.history.jobs_into_deleted_queues().find(|(queue, until, stored, deleted)| {
            is_exact(*queue, *until) && Rule::JobAvoidsDeletedQueue.is_broken(stored > deleted)
        });
        self.check(lost.is_none(), || format!("a job has stored messages in a deleted queue: {lost:?}"));
    }

    pub(super) fn has_readers(&self, queue: QueueId, until: Time) -> bool {
        self.readers_of(queue, until).next().is_some()
    }

    /// Returns the sum of the answers to the purges and deletions of a queue, if they have counted all that they removed.
    /// They count only ready messages.
    fn exactly_removed_from(&self, queue: QueueId) -> Option<usize> {
        let (counted, last) = self.history.removed_from(queue)?;
        let may_be_held = self.has_readers(queue, last);
        (!may_be_held && !self.gets_dead_letters(queue) && self.setup.queues[queue].kind != QueueType::Stream)
            .then_some(counted)
    }

    /// Whether the broker has promised that the message is in this queue.
    fn is_owed(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        if matches!(message.withdrawal, Withdrawal::Sent | Withdrawal::Confirmed) {
            return false;
        }
        // The moment at which a waiting message is routed is unknown.
        let is_routed_later = message.delay_ms() > 0 || message.is_half();
        match message.confirmed {
            // It was not returned, so a queue of that name has taken it, even during a deletion.
            Some(_) if message.is_mandatory && message.spec.to == Target::Queue(queue) => true,
            Some(confirmed) => {
                self.is_certainly_routed(id, queue, if is_routed_later { Time::MAX } else { confirmed })
            }
            None => self.is_transaction_visible(id) && self.is_certainly_routed(id, queue, Time::MAX),
        }
    }

    pub(super) fn may_get_moved_messages(&self, queue: QueueId) -> bool {
        self.has_transfers(queue) || self.gets_dead_letters(queue)
    }

    /// Purges and deletions of the queues `unexcused` do not count.
    fn is_accounted_for(&self, id: MessageId, queue: QueueId, way: Way, unexcused: &[QueueId]) -> bool {
        self.follow(id, queue, way, &mut Search { unexcused, visited: BTreeSet::new() })
    }

    fn follow(&self, id: MessageId, queue: QueueId, way: Way, search: &mut Search<'_>) -> bool {
        if !search.visited.insert((id, queue, way)) {
            return false;
        }
        let message = &self.messages[id];
        let was_refused =
            matches!(way, Way::Publish | Way::Twin) && !message.is_routed_at_once() && self.may_refuse(queue);
        let may_be_undeliverable = was_refused || self.may_be_unplaceable_from(id, queue);
        if self.is_consumed(id, queue, way) || may_be_undeliverable && self.is_found_undeliverable(id) {
            return true;
        }
        if self.setup.is_strict {
            let target = self.dead_letter_queue(id, queue);
            return target.is_some_and(|to| self.follow(id, to, Way::DeadLetter(queue), search));
        }
        let moves = self
            .history
            .transfers(message.sent)
            .filter(|(action, from, _)| *action == JobAction::Move && *from == queue);
        let mut next: Vec<_> = moves.map(|(.., to)| (id, to, Way::Transfer(queue))).collect();
        let left_by = (way == Way::Publish).then(|| self.passed_at(id, queue)).flatten().unwrap_or(Time::MAX);
        let target =
            self.dead_letter_queue(id, queue).filter(|_| !self.reasons_before(id, queue, left_by).is_empty());
        next.extend(target.map(|to| (id, to, Way::DeadLetter(queue))));
        // docs/reference/queues-and-exchanges.md: "Dead letters, delayed messages and redeliveries never count as duplicates."
        let is_checked = match way {
            Way::Publish | Way::Twin => message.is_routed_at_once(),
            Way::DeadLetter(_) => false,
            Way::Transfer(from) => self.history.may_have_happened(Fact::Shovel(from, queue), true, 0),
        };
        // A publish is the duplicate of a message that was sent before its confirm. A shovel publishes at any time.
        let stored = message.confirmed.filter(|_| way == Way::Publish).unwrap_or(Time::MAX);
        let may_be_first = |twin: &MessageId| self.messages[*twin].sent <= stored;
        next.extend(
            self.twins(id, queue)
                .filter(|_| is_checked)
                .filter(may_be_first)
                .map(|twin| (twin, queue, Way::Twin)),
        );
        next.into_iter().any(|(id, queue, way)| {
            self.follow(id, queue, way, search) && (way != Way::Twin || Excuse::Duplicate.covers(true))
        }) || self.may_be_dropped(id, queue, left_by, search)
            || Excuse::Transient.covers(self.may_lose_transient(id, queue, may_be_undeliverable))
    }

    /// Returns the reasons for which a message may have left a queue before a time.
    fn reasons_before(&self, id: MessageId, queue: QueueId, until: Time) -> Reasons {
        let (message, mut reasons) = (&self.messages[id], self.reasons_to_leave(id, queue));
        let mut limits =
            self.features(queue, message.sent).filter_map(Feature::ttl_ms).chain(message.spec.expiration_ms);
        let may_expire =
            limits.any(|ms| message.sent + ms <= until.saturating_add(self.history.clock_error_ms()));
        reasons.retain(|reason| *reason != "expired" || may_expire);
        reasons
    }

    /// Whether a message may have been removed as the user asked, before the time `left_by`.
    ///
    /// docs/guides/undeliverable-messages.md: "`expired`, `rejected` and `drop_head` without a dead-letter exchange; `purged`, `queue_deleted`"
    fn may_be_dropped(&self, id: MessageId, queue: QueueId, left_by: Time, search: &Search<'_>) -> bool {
        let (sent, reasons) = (self.messages[id].sent, self.reasons_before(id, queue, left_by));
        let is_dropped =
            |reason| self.setup.queues[queue].dead_letter_target().is_none() && reasons.contains(&reason);
        let may_be_emptied =
            !search.unexcused.contains(&queue) && self.history.may_have_emptied(queue, sent, left_by);
        let may_be_in_flight =
            left_by == Time::MAX && self.history.may_have_happened(Fact::NoAck(queue), true, sent);
        is_dropped("rejected")
            || Excuse::Expired.covers(is_dropped("expired"))
            || Excuse::PushedOut.covers(is_dropped("maxlen"))
            || !self.is_certainly_rejected(id, queue)
                && (Excuse::PurgedOrDeleted.covers(may_be_emptied)
                    || Excuse::NoAckInFlight.covers(may_be_in_flight))
    }

    /// Whether a consumer has had the copy that has come this way. A stream without named consumers must still have it
    /// at the end.
    fn is_consumed(&self, id: MessageId, queue: QueueId, way: Way) -> bool {
        let Some(copy) = self.messages[id].copies.get(&Place::Queue(queue)) else { return false };
        let is_this_copy = match way {
            Way::Publish => copy.had_no_death,
            Way::DeadLetter(source) => copy.died_in.contains(&queue_name(source)),
            Way::Twin | Way::Transfer(_) => true,
        };
        match self.setup.queues[queue].kind {
            QueueType::Stream if self.setup.queues[queue].has_named_consumers() => {
                is_this_copy && copy.finished.is_some()
            }
            QueueType::Stream => is_this_copy && copy.last_delivered >= self.drain_began,
            QueueType::Classic | QueueType::Quorum => is_this_copy && copy.first_acknowledged().is_some(),
        }
    }

    /// docs/internals/testing.md: "It reads undeliverable messages by moving them to a queue, where an `expiration` still applies"
    fn is_found_undeliverable(&self, id: MessageId) -> bool {
        let message = &self.messages[id];
        message.copies.contains_key(&Place::Undeliverable)
            || Excuse::ExpiredAsUndeliverable
                .covers(message.spec.expiration_ms.is_some() && !message.is_routed_at_once())
    }

    pub(super) fn may_be_removed(&self, id: MessageId, queue: QueueId) -> bool {
        let sent = self.messages[id].sent;
        self.history.may_have_emptied(queue, sent, Time::MAX)
            || self.history.may_have_happened(Fact::NoAck(queue), true, sent)
    }

    /// Whether a message has left its queue by a rejection, so that no later deletion of that queue excuses its loss.
    fn is_certainly_rejected(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        let Some(copy) = message.copies.get(&Place::Queue(queue)) else { return false };
        // A stream keeps a rejected message until its deletion.
        let is_stream = self.setup.queues[queue].kind == QueueType::Stream;
        copy.rejection.filter(|_| !is_stream).is_some_and(|rejection| {
            (self.channels[rejection.channel].has_ended_in_order()
                || self.history.is_answered_after(rejection))
                && !self.history.is_disturbed(message.sent, rejection.sent + WORK_MS)
                && !self.has_transfers(queue)
                && !self.is_on_cycle(queue)
                && self.history.is_deleted_only_after(queue, message.sent, rejection)
        })
    }

    /// ARCHITECTURE.md: "A confirmed persistent message in a durable queue survives"
    /// docs/guides/undeliverable-messages.md: "Transient messages of classic queues are only counted and logged."
    /// docs/guides/clusters.md: "A replicated queue stores all its messages on disk"
    fn may_lose_transient(&self, id: MessageId, queue: QueueId, may_be_undeliverable: bool) -> bool {
        let message = &self.messages[id];
        let is_alone = self.setup.nodes == 1;
        let is_stored = self.may_be_replicated(queue) && self.transient_home(queue).is_none();
        message.spec.is_transient
            && !is_stored
            && (may_be_undeliverable
                || is_alone && self.history.faults.may_have_ended(0, message.sent, Time::MAX))
    }

    /// Returns the messages as whose duplicate a queue may have dropped this one.
    ///
    /// docs/reference/ways-into-a-queue.md: "only if the first copy is stored at least as safely"
    fn twins(&self, id: MessageId, queue: QueueId) -> impl Iterator<Item = MessageId> {
        let (this, spec) = (&self.messages[id].spec, &self.setup.queues[queue]);
        let is_checked = this.identity.is_some() && spec.drops_duplicates();
        let is_twin = move |twin: &MessageId| {
            let other = &self.messages[*twin];
            let may_be_there = other.released.is_some() && self.reachable_queues(*twin).contains(&queue);
            self.is_as_safe(*twin, id, queue)
                && may_be_there
                && !self.is_forgotten(*twin, queue, self.messages[id].sent)
        };
        (0..self.messages.len())
            .filter(move |twin| is_checked && self.messages[*twin].spec.identity == this.identity)
            .filter(is_twin)
    }

    fn is_as_safe(&self, twin: MessageId, id: MessageId, queue: QueueId) -> bool {
        let spec = &self.setup.queues[queue];
        // docs/guides/producer-sequences.md: "stores all messages as persistent"
        let stores_all = spec.has(Feature::Sequences) || self.may_be_replicated(queue);
        // A replicated queue makes its messages persistent, and they stay so as dead letters.
        let is_source = |source: &QueueId| {
            self.may_be_replicated(*source) && self.dead_letter_queue(twin, *source) == Some(queue)
        };
        let may_be_made_persistent = || self.reachable_queues(twin).iter().any(is_source);
        !self.messages[twin].spec.is_transient
            || self.messages[id].spec.is_transient
            || stores_all
            || may_be_made_persistent()
    }

    /// Whether a queue certainly no longer knew the ID and the number of a message at a time.
    fn is_forgotten(&self, id: MessageId, queue: QueueId, at: Time) -> bool {
        let (message, spec) = (&self.messages[id], &self.setup.queues[queue]);
        let Some(stored) = message.confirmed.filter(|_| message.is_routed_at_once()) else { return false };
        // docs/reference/queues-and-exchanges.md: "Purging a queue forgets all IDs."
        let is_purged = self.history.has_happened_between(Fact::Purge(queue), true, stored, at)
            && (message.copies.is_empty() || spec.has(Feature::Deduplication));
        // docs/reference/queues-and-exchanges.md: "remembers an ID while the message is in the queue"
        let acknowledged = message
            .copies
            .get(&Place::Queue(queue))
            .and_then(|copy| copy.first_acknowledged().and(copy.finished));
        let has_left = acknowledged.is_some_and(|super::Settled { sent, channel, .. }| {
            sent + WORK_MS < at
                && self.channels[channel].has_ended_in_order()
                && !self.history.is_disturbed(message.sent, at)
                && spec.has(Feature::DeduplicationWhileQueued)
        });
        let is_deleted = self.history.has_happened_between(Fact::Exists(queue), false, stored, at);
        (is_deleted || (is_purged || has_left) && !spec.has(Feature::Sequences))
            && !self.may_get_moved_messages(queue)
    }
}
