//! No confirmed message is lost.
//!
//! The check runs when all queues are empty. For each queue that a confirmed message must have reached, a consumer has
//! acknowledged it there, or at a place to which it could have moved from there, or it was removed as the user asked.

use std::collections::BTreeSet;

use super::{Fact, MessageId, Model, Place, Time, WORK_MS, Withdrawal};
use crate::scenario::{Exchange, Feature, JobAction, QueueId, QueueType, Target};

impl Model {
    pub(crate) fn check_conservation(&mut self) {
        for id in 0..self.messages.len() {
            for queue in 0..self.setup.queues.len() {
                if self.is_owed(id, queue) && !self.is_accounted_for(id, queue, &[], &mut BTreeSet::new()) {
                    return self.fail(format!(
                        "a message is lost (message {id} for q{queue}: {:?})",
                        self.messages[id]
                    ));
                }
            }
        }
        self.check_removed_count();
        self.check_jobs_into_deleted_queues();
        self.check_committed_acks();
    }

    /// Purges and deletions excuse only as many messages as their answers have counted. Otherwise any loss in a queue
    /// that is purged later would look like the user's wish.
    fn check_removed_count(&mut self) {
        let queues = 0..self.setup.queues.len();
        let (exact, counts): (Vec<_>, Vec<_>) =
            queues.clone().filter_map(|queue| Some((queue, self.exactly_removed_from(queue)?))).unzip();
        let was_removed = |id: &MessageId| {
            let message = &self.messages[*id];
            let is_unexplained = |first| {
                self.is_owed(*id, first) && !self.is_accounted_for(*id, first, &exact, &mut BTreeSet::new())
            };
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
        // In a cluster, moved messages can arrive between the count and the deletion.
        let may_arrive_late = self.setup.nodes > 1 && self.has_transfers(queue)
            || self.setup.queues.iter().any(|spec| spec.dead_letter_target() == Some(queue));
        (!may_be_held && !may_arrive_late && self.setup.queues[queue].kind != QueueType::Stream)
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
            Some(confirmed) => {
                self.is_certainly_routed(id, queue, if is_routed_later { Time::MAX } else { confirmed })
            }
            None => self.is_transaction_visible(id, queue) && self.is_certainly_routed(id, queue, Time::MAX),
        }
    }

    pub(super) fn may_get_moved_messages(&self, queue: QueueId) -> bool {
        self.has_transfers(queue)
            || self.setup.queues.iter().any(|spec| spec.dead_letter_target() == Some(queue))
    }

    /// Purges and deletions of the queues `unexcused` do not count.
    fn is_accounted_for(
        &self,
        id: MessageId,
        queue: QueueId,
        unexcused: &[QueueId],
        visited: &mut BTreeSet<(MessageId, QueueId)>,
    ) -> bool {
        if !visited.insert((id, queue)) {
            return false;
        }
        let (message, spec) = (&self.messages[id], &self.setup.queues[queue]);
        let is_consumed = |place| message.copies.get(&place).is_some_and(|copy| copy.acknowledged.is_some());
        let reasons = self.reasons_to_leave(id, queue);
        let waits = message.delay_ms() > 0 || message.is_half();
        let may_be_undeliverable = waits || !reasons.is_empty();
        if is_consumed(Place::Queue(queue)) || is_consumed(Place::Undeliverable) && may_be_undeliverable {
            return true;
        }
        // docs/reference/undeliverable-messages.md: "`expired`, `rejected` and `drop_head` without a dead-letter exchange; `purged`, `queue_deleted`"
        let is_dropped =
            spec.dead_letter_target().is_none() && reasons.iter().any(|reason| *reason != "delivery_limit");
        let is_removed = self.history.may_have_happened(Fact::Removal(queue), true, message.sent)
            || self.history.may_have_happened(Fact::Exists(queue), false, message.sent);
        let is_removed = is_removed && !unexcused.contains(&queue) && !self.is_certainly_rejected(id, queue);
        // A message that is moved from the undeliverable ones to be counted may expire on the way.
        let expires_when_found = may_be_undeliverable && message.spec.expiration_ms.is_some() && waits;
        if is_dropped || is_removed || expires_when_found || self.may_lose_transient(id, queue) {
            return true;
        }
        let moves =
            self.history.transfers().filter(|(action, from, _)| *action == JobAction::Move && *from == queue);
        let mut next: Vec<_> = self
            .dead_letter_queue(id, queue)
            .into_iter()
            .chain(moves.map(|(.., to)| to))
            .map(|to| (id, to))
            .collect();
        next.extend(self.twins(id, queue).map(|twin| (twin, queue)));
        self.has_twin_in_exchange(id)
            || next.into_iter().any(|(id, queue)| self.is_accounted_for(id, queue, unexcused, visited))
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
        let is_in_memory = self.setup.queues[queue].kind == QueueType::Classic;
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
            // docs/reference/producer-sequences.md: "stores all messages as persistent"
            let stores_all =
                spec.kind != QueueType::Classic || spec.has(Feature::Sequences) || self.is_migrated(queue);
            let is_as_safe = !other.spec.is_transient || this.is_transient || stores_all;
            let may_be_there = other.released.is_some() && self.reachable_queues(*twin).contains(&queue);
            // docs/reference/queues-and-exchanges.md: "Purging a queue forgets all IDs."
            let is_purged = |at| self.history.is_purged_between(queue, at, self.messages[id].sent);
            let is_forgotten = other.confirmed.is_some_and(is_purged)
                && (other.copies.is_empty() || spec.has(Feature::Deduplication))
                && other.is_routed_at_once()
                && !spec.has(Feature::Sequences)
                && !self.may_get_moved_messages(queue);
            is_as_safe && may_be_there && !is_forgotten
        };
        (0..self.messages.len())
            .filter(move |twin| is_checked && self.messages[*twin].spec.identity == this.identity)
            .filter(is_twin)
    }

    /// Whether the exchange may have dropped the message as a duplicate of one that has not been lost itself.
    fn has_twin_in_exchange(&self, id: MessageId) -> bool {
        let this = &self.messages[id];
        if this.spec.to != Target::Exchange(Exchange::Deduplicating) || this.spec.identity.is_none() {
            return false;
        }
        let is_twin = |(twin, other): &(MessageId, &super::Message)| {
            *twin != id
                && other.spec.to == this.spec.to
                && other.spec.identity == this.spec.identity
                && other.released.is_some()
        };
        // The first copy went to the queues that were bound at its time.
        self.messages.iter().enumerate().filter(is_twin).any(|(twin, other)| {
            let may_have_left = |queue| {
                !self.is_certainly_routed(twin, queue, Time::MAX)
                    || !self.reasons_to_leave(twin, queue).is_empty()
                    || self.history.may_have_happened(Fact::Removal(queue), true, other.sent)
                    || self.may_lose_transient(twin, queue)
                    || self.twins(twin, queue).next().is_some()
            };
            !other.copies.is_empty() || (0..self.setup.queues.len()).any(may_have_left)
        })
    }
}
