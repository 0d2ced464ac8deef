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
                if self.is_owed(id, queue) && !self.is_accounted_for(id, queue, &mut BTreeSet::new()) {
                    return self.fail(format!(
                        "a message is lost (message {id} for q{queue}: {:?})",
                        self.messages[id]
                    ));
                }
            }
        }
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

    /// Whether a commit without an answer has taken effect, because another of its messages has arrived.
    ///
    /// ARCHITECTURE.md: "A transaction takes effect in all queues of a node or in none."
    /// docs/reference/clusters.md: "A transaction over replicated queues is atomic in each queue, not over all of them."
    fn is_transaction_visible(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        let is_plain = |message: &super::Message| {
            !message.is_half() && message.delay_ms() == 0 && !message.spec.is_transient
        };
        // docs/reference/ways-into-a-queue.md: "`tx.commit` fails with 406"
        let may_be_refused = (0..self.setup.queues.len()).any(|queue| self.may_refuse(queue));
        if message.transaction.is_none() || !is_plain(message) || may_be_refused {
            return false;
        }
        let is_seen = |other: &super::Message| match self.setup.nodes {
            1 => !other.copies.is_empty(),
            _ => other.copies.contains_key(&Place::Queue(queue)) && !self.may_get_moved_messages(queue),
        };
        self.messages
            .iter()
            .any(|other| other.transaction == message.transaction && is_plain(other) && is_seen(other))
    }

    pub(super) fn may_get_moved_messages(&self, queue: QueueId) -> bool {
        self.has_transfers(queue)
            || self.setup.queues.iter().any(|spec| spec.dead_letter_target() == Some(queue))
    }

    fn is_accounted_for(
        &self,
        id: MessageId,
        queue: QueueId,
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
        let is_removed = is_removed && !self.is_certainly_rejected(id, queue);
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
            || next.into_iter().any(|(id, queue)| self.is_accounted_for(id, queue, visited))
    }

    /// Whether a message has left its queue by a rejection, so that no later deletion of that queue excuses its loss.
    fn is_certainly_rejected(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        let Some(copy) = message.copies.get(&Place::Queue(queue)) else { return false };
        // A stream keeps a rejected message until its deletion.
        let is_stream = self.setup.queues[queue].kind == QueueType::Stream;
        copy.rejection.filter(|_| !is_stream).is_some_and(|rejection| {
            self.ended.get(&rejection.connection) == Some(&true)
                && !self.history.is_disturbed(message.sent, rejection.sent + WORK_MS)
                && !self.may_get_moved_messages(queue)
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
            let stores_all = spec.kind != QueueType::Classic || spec.has(Feature::Sequences);
            let is_as_safe = !other.spec.is_transient || this.is_transient || stores_all;
            let may_be_there = other.released.is_some() && self.reachable_queues(*twin).contains(&queue);
            // docs/reference/queues-and-exchanges.md: "Purging a queue forgets all IDs."
            let is_purged = |at| self.history.is_purged_between(queue, at, self.messages[id].sent);
            let is_forgotten = other.confirmed.is_some_and(is_purged)
                && other.copies.is_empty()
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
