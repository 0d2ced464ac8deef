//! No confirmed message is lost.
//!
//! The check runs when all queues are empty. For each queue that a confirmed message must have reached, a consumer has
//! acknowledged it there, or at a place to which it could have moved from there, or it was removed as the user asked.

use std::collections::BTreeSet;

use super::{Fact, MessageId, Model, Place, Time, WORK_MS, Withdrawal};
use crate::scenario::{Exchange, Feature, JobAction, QueueId, QueueType, Target};
use crate::wire::queue_name;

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
        self.messages.iter().enumerate().find_map(|(id, message)| {
            let is_lost = |queue: &QueueId| {
                self.is_owed(id, *queue) && !self.is_accounted_for(id, *queue, Way::Publish, &[])
            };
            match (0..self.setup.queues.len()).find(is_lost) {
                Some(queue) => Some(format!("a message is lost (message {id} for q{queue}: {message:?})")),
                None if self.has_ended_its_wait(id) => None,
                None => Some(format!("a waiting message is lost (message {id}: {message:?})")),
            }
        })
    }

    pub(crate) fn check_conservation(&mut self) {
        if let Some(problem) = self.missing_message() {
            return self.fail(problem);
        }
        self.check_removed_count();
        self.check_jobs_into_deleted_queues();
        self.check_committed_acks();
        self.check_deleted_targets();
        self.check_copies();
    }

    /// A delayed or committed message has arrived somewhere, even if bindings have changed during its wait.
    ///
    /// docs/reference/undeliverable-messages.md: "No queue matches a dead letter, a message whose delay has ended, or a committed message."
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
                && !self.is_migrated(from)
                && self.history.transfers(message.sent).filter(|(_, source, _)| *source == from).count() == 1;
            was_ready && !self.is_accounted_for(id, to, Way::Transfer(from), &[])
        };
        let lost = self
            .history
            .copies()
            .find_map(|job| Some(((0..self.messages.len()).find(|id| is_lost(*id, job))?, job)));
        self.check(lost.is_none(), || format!("a job has not copied a message: {lost:?}"));
    }

    /// Purges and deletions excuse only as many messages as their answers have counted. Otherwise any loss in a queue
    /// that is purged later would look like the user's wish.
    fn check_removed_count(&mut self) {
        let queues = 0..self.setup.queues.len();
        let (exact, counts): (Vec<_>, Vec<_>) =
            queues.clone().filter_map(|queue| Some((queue, self.exactly_removed_from(queue)?))).unzip();
        let was_removed = |id: &MessageId| {
            let message = &self.messages[*id];
            let is_unexplained =
                |first| self.is_owed(*id, first) && !self.is_accounted_for(*id, first, Way::Publish, &exact);
            message.is_routed_at_once()
                && message.spec.identity.is_none()
                && queues.clone().any(is_unexplained)
        };
        let (missing, counted) = ((0..self.messages.len()).filter(was_removed).count(), counts.iter().sum());
        self.check(missing <= counted, || {
            format!("messages are lost: {missing} are missing, but purges and deletions of {exact:?} have counted {counted}")
        });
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
        let lost = self
            .history
            .jobs_into_deleted_queues()
            .find(|(queue, until, stored, deleted)| stored > deleted && is_exact(*queue, *until));
        self.check(lost.is_none(), || format!("a job has stored messages in a deleted queue: {lost:?}"));
    }

    pub(super) fn has_readers(&self, queue: QueueId, until: Time) -> bool {
        self.readers.iter().any(|((place, _), since)| *place == Place::Queue(queue) && *since <= until)
    }

    /// Returns the sum of the answers to the purges and deletions of a queue, if they have counted all that they removed.
    /// They count only ready messages.
    fn exactly_removed_from(&self, queue: QueueId) -> Option<usize> {
        let (counted, last) = self.history.removed_from(queue)?;
        let may_be_held = self.is_migrated(queue) || self.has_readers(queue, last);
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
        let (message, spec) = (&self.messages[id], &self.setup.queues[queue]);
        let was_refused =
            matches!(way, Way::Publish | Way::Twin) && !message.is_routed_at_once() && self.may_refuse(queue);
        let may_be_undeliverable = was_refused || self.may_be_unplaceable_from(id, queue);
        if self.is_consumed(id, queue, way) || may_be_undeliverable && self.is_found_undeliverable(id) {
            return true;
        }
        // docs/reference/undeliverable-messages.md: "`expired`, `rejected` and `drop_head` without a dead-letter exchange; `purged`, `queue_deleted`"
        let is_dropped = spec.dead_letter_target().is_none()
            && self.reasons_to_leave(id, queue).iter().any(|reason| *reason != "delivery_limit");
        let is_removed = self.may_be_removed(id, queue)
            && !search.unexcused.contains(&queue)
            && !self.is_certainly_rejected(id, queue);
        if is_dropped || is_removed || self.may_lose_transient(id, queue) {
            return true;
        }
        let moves = self
            .history
            .transfers(message.sent)
            .filter(|(action, from, _)| *action == JobAction::Move && *from == queue);
        let mut next: Vec<_> = moves.map(|(.., to)| (id, to, Way::Transfer(queue))).collect();
        next.extend(self.dead_letter_queue(id, queue).map(|to| (id, to, Way::DeadLetter(queue))));
        // docs/reference/queues-and-exchanges.md: "Dead letters, delayed messages and redeliveries never count as duplicates."
        let is_checked = match way {
            Way::Publish | Way::Twin => message.is_routed_at_once(),
            Way::DeadLetter(_) => false,
            Way::Transfer(from) => self.history.may_have_happened(Fact::Shovel(from, queue), true, 0),
        };
        next.extend(self.twins(id, queue).filter(|_| is_checked).map(|twin| (twin, queue, Way::Twin)));
        for twin in self.twins_in_exchange(id, queue).filter(|_| way == Way::Publish) {
            // The first copy went to the queues that were bound at its time.
            if !self.is_certainly_routed(twin, queue, self.messages[twin].confirmed.unwrap_or(Time::MAX)) {
                return true;
            }
            next.push((twin, queue, Way::Twin));
        }
        next.into_iter().any(|(id, queue, way)| self.follow(id, queue, way, search))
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
                is_this_copy && (copy.acknowledged.is_some() || copy.rejection.is_some())
            }
            QueueType::Stream => is_this_copy && copy.last_delivered >= self.drain_began,
            QueueType::Classic | QueueType::Quorum => is_this_copy && copy.acknowledged.is_some(),
        }
    }

    /// docs/internals/testing.md: "It reads undeliverable messages by moving them to a queue, where an `expiration` still applies"
    fn is_found_undeliverable(&self, id: MessageId) -> bool {
        let message = &self.messages[id];
        message.copies.contains_key(&Place::Undeliverable)
            || message.spec.expiration_ms.is_some() && !message.is_routed_at_once()
    }

    pub(super) fn may_be_removed(&self, id: MessageId, queue: QueueId) -> bool {
        let sent = self.messages[id].sent;
        self.history.may_have_happened(Fact::Removal(queue), true, sent)
            || self.history.may_have_happened(Fact::Exists(queue), false, sent)
    }

    /// Whether a message has left its queue by a rejection, so that no later deletion of that queue excuses its loss.
    fn is_certainly_rejected(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        let Some(copy) = message.copies.get(&Place::Queue(queue)) else { return false };
        // A stream keeps a rejected message until its deletion.
        let is_stream = self.setup.queues[queue].kind == QueueType::Stream;
        copy.rejection.filter(|_| !is_stream).is_some_and(|rejection| {
            (self.ended.get(&rejection.connection) == Some(&true)
                || self.history.is_answered_after(rejection))
                && !self.history.is_disturbed(message.sent, rejection.sent + WORK_MS)
                && !self.has_transfers(queue)
                && !self.is_on_cycle(queue)
                && self.history.is_deleted_only_after(queue, message.sent, rejection)
        })
    }

    /// ARCHITECTURE.md: "A confirmed persistent message in a durable queue survives"
    /// docs/reference/undeliverable-messages.md: "Transient messages of classic queues are only counted and logged."
    fn may_lose_transient(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        // docs/reference/clusters.md: "A replicated queue stores all its messages on disk"
        let spec = &self.setup.queues[queue];
        let is_in_memory = spec.kind == QueueType::Classic && !spec.has(Feature::Replicated);
        let may_move =
            message.delay_ms() > 0 || message.is_half() || !self.reasons_to_leave(id, queue).is_empty();
        message.spec.is_transient
            && is_in_memory
            && (may_move || self.history.is_disturbed(message.sent, Time::MAX))
    }

    /// Returns the messages as whose duplicate a queue may have dropped this one.
    ///
    /// docs/reference/ways-into-a-queue.md: "A message is a duplicate only of one that is at least as safe"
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
        // docs/reference/producer-sequences.md: "stores all messages as persistent"
        let stores_all =
            spec.kind != QueueType::Classic || spec.has(Feature::Sequences) || self.is_migrated(queue);
        // A replicated queue makes its messages persistent, and they stay so as dead letters.
        let is_source = |source: &QueueId| {
            (self.setup.queues[*source].kind == QueueType::Quorum || self.is_migrated(*source))
                && self.dead_letter_queue(twin, *source) == Some(queue)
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
        let is_purged = self.history.has_happened_between(Fact::Removal(queue), true, stored, at)
            && (message.copies.is_empty() || spec.has(Feature::Deduplication));
        // docs/reference/queues-and-exchanges.md: "remembers an ID while the message is in the queue"
        let acknowledged = message.copies.get(&Place::Queue(queue)).and_then(|copy| copy.acknowledged);
        let has_left = acknowledged.is_some_and(|(sent, connection)| {
            sent + WORK_MS < at
                && self.ended.get(&connection) == Some(&true)
                && !self.history.is_disturbed(message.sent, at)
                && spec.has(Feature::DeduplicationWhileQueued)
                && !self.is_migrated(queue)
        });
        let is_deleted = self.history.has_happened_between(Fact::Exists(queue), false, stored, at);
        (is_deleted || (is_purged || has_left) && !spec.has(Feature::Sequences))
            && !self.may_get_moved_messages(queue)
    }

    /// Returns the messages as whose duplicate the exchange may have dropped this one.
    fn twins_in_exchange(&self, id: MessageId, queue: QueueId) -> impl Iterator<Item = MessageId> {
        let this = self.messages[id].spec;
        let is_checked = this.to == Target::Exchange(Exchange::Deduplicating) && this.identity.is_some();
        (0..self.messages.len()).filter(move |twin| {
            let other = self.messages[*twin].spec;
            is_checked
                && *twin != id
                && (other.to, other.identity) == (this.to, this.identity)
                && self.is_as_safe(*twin, id, queue)
        })
    }
}
