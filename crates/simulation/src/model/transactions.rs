//! A commit takes effect as a whole, also if its answer is lost.

use std::collections::BTreeSet;

use super::{
    ChangeId, ChannelId, Fact, Message, MessageId, Model, Origin, Place, Rule, Time, Withdrawal, now,
};
use crate::scenario::{QueueId, QueueType, Settlement, Target};

pub(crate) type CommitId = usize;

pub(super) struct Commit {
    channel: ChannelId,
    pub(super) sent: Time,
    /// The first message that it publishes.
    pub(super) first: Option<MessageId>,
    pub(super) settlements: Vec<(MessageId, Place, Settlement)>,
    pub(super) answered: Option<Time>,
}

impl Model {
    /// Takes the publishes and the settlements of a transaction.
    pub(crate) fn commit_sent(
        &mut self,
        channel: ChannelId,
        ids: &[MessageId],
        settlements: &[(MessageId, Place, Settlement)],
    ) -> CommitId {
        for id in ids {
            let message = &mut self.messages[*id];
            message.transaction = ids.first().copied();
            message.released = (!message.is_half()).then(now);
        }
        self.commits.push(Commit {
            channel,
            sent: now(),
            first: ids.first().copied(),
            settlements: settlements.to_vec(),
            answered: None,
        });
        self.commits.len() - 1
    }

    pub(crate) fn committed(&mut self, commit: CommitId) {
        self.commits[commit].answered = Some(now());
    }

    /// No acknowledged message has returned after a commit that has taken effect, and no other commit has acknowledged it.
    ///
    /// docs/guides/clusters.md: "Each job's results are therefore committed exactly once, whichever node fails."
    pub(super) fn check_committed_acks(&mut self) {
        let has_effect = |commit: &&Commit| {
            let is_seen =
                |message: &Message| message.transaction == commit.first && !message.copies.is_empty();
            commit.answered.is_some() || commit.first.is_some() && self.messages.iter().any(is_seen)
        };
        let mut acknowledged = BTreeSet::new();
        let twice = self.commits.iter().filter(has_effect).find_map(|commit| {
            self.checked_acks(commit).find(|(id, place, is_back)| {
                Rule::JobHasOneResult.is_broken(*is_back || !acknowledged.insert((*id, *place)))
            })
        });
        self.check(twice.is_none(), || {
            format!("a message is back after a commit of its acknowledgement: {twice:?}")
        });
    }

    /// A channel's operations keep their order, so its uncommitted publishes are routed before its deletion.
    pub(super) fn note_deleted_target(&mut self, queue: QueueId, origin: Origin, deletion: ChangeId) {
        let is_open = |(_, message): &(MessageId, &Message)| {
            origin == Origin::Channel(message.channel)
                && message.spec.to == Target::Queue(queue)
                && message.released.is_none()
        };
        let open = self.messages.iter().enumerate().filter(is_open);
        self.deleted_targets.extend(open.map(|(id, _)| (id, queue, deletion)));
    }

    /// A committed message whose queue was deleted after its publish is undeliverable, unless a retry has sent it on or it
    /// has expired where the model reads it.
    ///
    /// docs/guides/clusters.md: "queue is deleted between the publish and the commit"
    pub(super) fn check_deleted_targets(&mut self) {
        if self.setup.is_rabbitmq || self.history.may_have_happened(Fact::Retry, true, 0) {
            return;
        }
        let lost = self.deleted_targets.iter().copied().find(|(id, queue, deletion)| {
            let message = &self.messages[*id];
            message.confirmed.is_some()
                && message.spec.expiration_ms.is_none()
                && self.history.is_certain_until(Fact::Exists(*queue), message.sent, *deletion)
                && Rule::DeletedTargetKeepsResult
                    .is_broken(!message.copies.contains_key(&Place::Undeliverable))
        });
        self.check(lost.is_none(), || format!("a committed message for a deleted queue is lost: {lost:?}"));
    }

    /// A refused commit stores and settles nothing. Neither do the later ones of its channel, which are never sent.
    pub(crate) fn commit_refused(&mut self, channel: ChannelId, commit: CommitId, ids: &[MessageId]) {
        let since = self.commits[commit].sent;
        let undone =
            self.commits[commit..].iter().filter(|it| it.channel == channel).flat_map(|it| &it.settlements);
        for (id, place, _) in undone {
            let Some(copy) = self.messages[*id].copies.get_mut(place) else { continue };
            copy.acknowledgements.retain(|it| it.channel != channel || it.sent < since);
            if copy.finished.is_some_and(|it| it.channel == channel && it.sent >= since) {
                // Another consumer may have acknowledged a repetition of the message.
                copy.finished = copy.acknowledgements.last().copied();
            }
        }
        for id in ids {
            self.messages[*id].withdrawal = Withdrawal::Confirmed;
            self.require(Rule::RefusedCommitStoresNothing, self.messages[*id].copies.is_empty(), || {
                format!("message {id} of a refused commit was delivered")
            });
        }
    }

    /// Returns the acknowledged messages that would be delivered again without the commit, and whether they were.
    ///
    /// docs/guides/clusters.md: "and acknowledge messages from queues on several nodes"
    fn checked_acks<'m>(&'m self, commit: &'m Commit) -> impl Iterator<Item = (MessageId, Place, bool)> + 'm {
        let is_atomic = !self.setup.limits.is_sync_relaxed;
        let acks = commit.settlements.iter().filter(move |(.., how)| is_atomic && *how == Settlement::Ack);
        acks.filter_map(|(id, place, _)| {
            let (Place::Queue(queue), message) = (*place, &self.messages[*id]) else { return None };
            // docs/guides/clusters.md: "If a queue contains two copies of a job, each copy produces a result"
            let may_be_there_twice = !self.has_one_copy(*id, queue);
            let spec = &self.setup.queues[queue];
            let is_certain = (spec.kind != QueueType::Stream || spec.has_named_consumers())
                && !may_be_there_twice
                && self.stays_until_acknowledged(*id, queue);
            let (delivered, ..) = message.copies[place].last_timely;
            // docs/guides/clusters.md: "delayed by a fault can still succeed after its job was redelivered"
            let has_crossed = self.setup.nodes > 1
                && commit.answered.is_some_and(|answered| delivered <= answered)
                && self.history.is_disturbed(commit.sent, delivered);
            is_certain.then_some((*id, *place, delivered > commit.sent && !has_crossed))
        })
    }

    /// Whether a commit without an answer has taken effect, because another of its messages has arrived, or
    /// one that it has acknowledged is gone.
    ///
    /// ARCHITECTURE.md: "A transaction stores all its messages or none"
    pub(super) fn is_transaction_visible(&self, id: MessageId) -> bool {
        let message = &self.messages[id];
        let is_plain =
            |message: &Message| !message.is_half() && message.delay_ms() == 0 && !message.spec.is_transient;
        if message.transaction.is_none() || !is_plain(message) || self.setup.limits.is_sync_relaxed {
            return false;
        }
        // In a cluster, a message with several deliveries may have been acknowledged by another worker instead.
        let is_gone = |(id, place, is_back): (MessageId, Place, bool)| {
            !is_back && (self.setup.nodes == 1 || self.messages[id].copies[&place].deliveries == 1)
        };
        let is_seen = |other: &Message| {
            other.transaction == message.transaction && is_plain(other) && !other.copies.is_empty()
        };
        let commit = self.commits.iter().find(|commit| commit.first == message.transaction);
        commit.is_some_and(|commit| self.checked_acks(commit).any(is_gone))
            || self.messages.iter().any(is_seen)
    }
}
