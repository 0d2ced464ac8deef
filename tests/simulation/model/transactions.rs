//! A commit takes effect as a whole, also if its answer is lost.

use super::{Message, MessageId, Model, Place, Time, Withdrawal};
use crate::scenario::{QueueId, QueueType};

pub(crate) type CommitId = usize;

pub(super) struct Commit {
    pub(super) sent: Time,
    /// The first message that it publishes.
    pub(super) first: Option<MessageId>,
    pub(super) acks: Vec<(MessageId, Place)>,
    pub(super) is_answered: bool,
}

impl Model {
    /// No acknowledged message has returned after a commit that has taken effect.
    ///
    /// docs/reference/clusters.md: "So if a node fails, messages can be there twice, but are not lost."
    pub(super) fn check_committed_acks(&mut self) {
        let is_broken = |commit: &Commit| {
            let is_seen =
                |message: &Message| message.transaction == commit.first && !message.copies.is_empty();
            let has_effect =
                commit.is_answered || commit.first.is_some() && self.messages.iter().any(is_seen);
            self.checked_acks(commit).find(|(_, is_back)| has_effect && *is_back && self.setup.nodes == 1)
        };
        let back = self.commits.iter().find_map(is_broken);
        self.check(back.is_none(), || {
            format!("a message is back after a commit of its acknowledgement: {back:?}")
        });
    }

    /// A commit that one node has refused stores nothing. In a cluster, some places may have stored their parts.
    pub(crate) fn commit_refused(&mut self, ids: &[MessageId]) {
        for id in ids.iter().filter(|_| self.setup.nodes == 1) {
            self.messages[*id].withdrawal = Withdrawal::Confirmed;
        }
    }

    /// Returns the acknowledged messages that would be delivered again without the commit, and whether they were.
    /// In a cluster, a message with several deliveries may have been acknowledged by another worker instead.
    fn checked_acks<'m>(&'m self, commit: &'m Commit) -> impl Iterator<Item = (MessageId, bool)> + 'm {
        commit.acks.iter().filter(|_| !self.setup.limits.is_sync_relaxed).filter_map(|(id, place)| {
            let (Place::Queue(queue), message) = (*place, &self.messages[*id]) else { return None };
            let is_certain = self.setup.queues[queue].kind != QueueType::Stream
                && (self.setup.nodes == 1 || message.copies[place].deliveries == 1)
                && message.is_routed_at_once()
                && !self.may_get_moved_messages(queue)
                && self.stays_until_acknowledged(*id, queue);
            is_certain.then(|| (*id, message.copies[place].last_delivered > commit.sent))
        })
    }

    /// Whether a commit without an answer has taken effect, because another of its messages has arrived, or
    /// one that it has acknowledged is gone.
    ///
    /// ARCHITECTURE.md: "A transaction takes effect in all queues of a node or in none."
    /// docs/reference/clusters.md: "A transaction over replicated queues is atomic in each queue, not over all of them."
    pub(super) fn is_transaction_visible(&self, id: MessageId, queue: QueueId) -> bool {
        let message = &self.messages[id];
        let is_plain =
            |message: &Message| !message.is_half() && message.delay_ms() == 0 && !message.spec.is_transient;
        if message.transaction.is_none() || !is_plain(message) || self.setup.limits.is_sync_relaxed {
            return false;
        }
        let is_seen = |other: &Message| match self.setup.nodes {
            1 => !other.copies.is_empty(),
            _ => other.copies.contains_key(&Place::Queue(queue)) && !self.may_get_moved_messages(queue),
        };
        let commit = self.commits.iter().find(|commit| commit.first == message.transaction);
        commit.is_some_and(|commit| self.checked_acks(commit).any(|(_, is_back)| !is_back))
            || self
                .messages
                .iter()
                .any(|other| other.transaction == message.transaction && is_plain(other) && is_seen(other))
    }
}
