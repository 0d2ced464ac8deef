//! The broker refuses a request, or ends a connection, only for a reason that concerns that client or its queue.

use super::{ChannelId, CommitId, Excuse, Harm, MessageId, Model, Place, Rule, Settlement, Time, now};
use crate::scenario::{Feature, NodeId, QueueId, QueueSpec};
use crate::wire::queue_name;

/// The default of `cluster.isolation_timeout_s`.
const ISOLATION_TIMEOUT_MS: u64 = 20_000;

impl Model {
    /// Whether a fault since a time is a reason for a node to refuse requests for these queues: it concerns the node itself,
    /// the home of a transient queue, or enough nodes to be the majority of a group.
    pub(super) fn may_be_unavailable(
        &self,
        node: NodeId,
        queues: impl IntoIterator<Item = QueueId>,
        since: Time,
    ) -> bool {
        let faults = &self.history.faults;
        let harmed = faults.nodes(Harm::Refusals, since, now()) | faults.kept_outside(since);
        let mut needed = queues.into_iter().filter_map(|queue| self.transient_home(queue)).chain([node]);
        harmed.count_ones() > self.setup.tolerated_failures() || needed.any(|node| harmed >> node & 1 == 1)
    }

    pub(crate) fn begin_rejoin(&mut self, node: NodeId) {
        self.history.faults.begin_rejoin(node);
    }

    /// Fails unless a node has had a fault since a time. For requests that may need any of the nodes.
    pub(crate) fn expect_fault_since(&mut self, since: Time, problem: impl FnOnce() -> String) {
        let has_fault = Excuse::FaultOfAnyNode.covers(self.history.is_disturbed(since, now()));
        self.check(has_fault, || problem() + ", without a fault");
    }

    /// Whether a leader may have been cut off or have ended since a time. A planned move of a leader does not count.
    ///
    /// docs/internals/cluster.md: "It waits a second at most for the reports."
    /// That wait follows the election, so deliveries can pause for two seconds.
    pub(crate) fn may_have_failed_over(&self, since: Time) -> bool {
        Excuse::Unavailable.covers(self.history.faults.nodes(Harm::Separation, since, now()) != 0)
    }

    /// Fails unless a request through one of these nodes may have found a queue, or a majority, unavailable.
    pub(crate) fn expect_outage(&mut self, nodes: &[NodeId], since: Time, problem: impl FnOnce() -> String) {
        let has_outage =
            nodes.iter().any(|node| self.may_be_unavailable(*node, 0..self.setup.queues.len(), since));
        self.check(Excuse::Unavailable.covers(has_outage), || problem() + ", without an outage");
    }

    /// A socket that was opened at this time has ended without `connection.close`.
    pub(crate) fn connection_broke(&mut self, node: NodeId, opened: Time, reason: &std::io::Error) {
        let has_fault = self.history.faults.hit(node, Harm::Refusals, opened, now());
        self.require(Rule::ConnectionsLast, has_fault, || {
            format!("a connection to a sound node has ended: {reason}")
        });
    }

    pub(super) fn nacked(&mut self, id: MessageId, channel: ChannelId) {
        let (sent, queues) = (self.messages[id].sent, self.first_queues(id));
        let has_reason = queues.iter().any(|it| self.may_refuse(*it) || !self.has_existed_since(*it, sent))
            || Excuse::Unavailable.covers(self.may_be_unavailable(
                self.channels[channel].spec.node,
                queues,
                sent,
            ));
        self.require(Rule::NackHasReason, has_reason, || {
            format!("message {id} gets a nack without a reason")
        });
    }

    /// Returns the queue that the text of an error names.
    fn named_queue(&self, text: &str) -> Option<QueueId> {
        (0..self.setup.queues.len()).find(|queue| text.contains(&format!("'{}'", queue_name(*queue))))
    }

    /// Whether a text mentions a queue that may have been missing since a time.
    pub(crate) fn mentions_missing_queue(&self, text: &str, since: Time) -> bool {
        (0..self.setup.queues.len())
            .any(|it| text.contains(&queue_name(it)) && !self.has_existed_since(it, since))
    }

    /// The broker has closed a channel or connection, although the client has kept the protocol.
    /// One of the closed channels must have given the reason.
    pub(crate) fn refused(&mut self, channels: &[ChannelId], code: u16, text: &str) {
        let has_reason = channels.iter().any(|channel| self.may_be_refused(*channel, code, text));
        self.require(Rule::RefusalHasReason, has_reason, || {
            format!("a request is refused without a reason: {code} {text} (channels {channels:?})")
        });
    }

    fn may_be_refused(&self, channel: ChannelId, code: u16, text: &str) -> bool {
        let (state, queue) = (&self.channels[channel], self.named_queue(text));
        let commit = state.request.and_then(|request| request.commit);
        // A transaction is routed when it publishes, but learns only at its commit that the node was behind then.
        // docs/internals/cluster.md: "Then it rejects messages that a new binding may have missed."
        let first = commit.and_then(|commit| self.commits[commit].first).map(|id| self.messages[id].sent);
        let since = first.into_iter().chain(state.busy_since()).min().unwrap_or_else(now);
        let is_missing = queue.is_some_and(|queue| !self.has_existed_since(queue, since));
        match (code, commit, queue) {
            (404 | 406, ..) if is_missing => true,
            // No fault deletes a queue, and a missing leader or an outdated node is no reason for a final error.
            (404, ..) if !text.contains("has stopped") => false,
            (406, Some(commit), Some(queue)) if text.contains("was returned") => {
                self.may_be_returned(commit, queue)
            }
            (406, Some(commit), Some(queue)) if text.contains("in order") => {
                self.may_leave_gap(commit, channel, queue) || self.may_be_returned(commit, queue)
            }
            (406, Some(_), Some(queue)) if text.contains("rejects publishes") => self.may_refuse(queue),
            // docs/reference/storage-limits.md: "waiting dead letters and ready messages count together"
            (406, Some(_), Some(queue))
                if text.contains("has no room")
                    && self.setup.queues[queue].has(Feature::AtLeastOnce)
                    && self.may_refuse(queue) =>
            {
                true
            }
            // docs/guides/clusters.md: "after a failover if the worker's node is slow to contact the new leader"
            (406, Some(_), Some(_)) if text.contains("too late") => {
                Excuse::FaultOfAnyNode.covers(self.history.faults.any(Harm::Refusals, since, now()))
            }
            (406, Some(_), None) if text.contains("cannot commit") => self.may_refuse_commits(channel),
            // docs/guides/clusters.md: "waits 5 s for these messages to leave, and fails with 406 if they do not."
            (406, ..) if !text.contains("free disk space") && !text.contains("holds committed messages") => {
                false
            }
            _ => {
                let queues = (0..self.setup.queues.len())
                    .filter(|it| code == 406 || queue.is_none_or(|named| named == *it));
                Excuse::Unavailable.covers(self.may_be_unavailable(state.spec.node, queues, since))
            }
        }
    }

    /// docs/guides/clusters.md: "fails with error 406 if it acknowledges or rejects a message that its queue has taken back"
    fn may_be_returned(&self, commit: CommitId, queue: QueueId) -> bool {
        self.commits[commit].settlements.iter().filter(|it| it.1 == Place::Queue(queue)).any(
            |(id, place, _)| {
                let copy = &self.messages[*id].copies[place];
                self.may_be_taken_back(copy, queue, copy.first_delivered, now())
                    || !self.has_existed_since(queue, self.messages[*id].sent)
            },
        )
    }

    /// Whether a commit leaves out a message of a stream that its channel has got before one that it finishes.
    ///
    /// docs/guides/clusters.md: "must acknowledge in order"
    fn may_leave_gap(&self, commit: CommitId, channel: ChannelId, queue: QueueId) -> bool {
        let place = Place::Queue(queue);
        let settlements = self.commits[commit].settlements.iter();
        let finished =
            settlements.filter(|it| it.1 == place && matches!(it.2, Settlement::Ack | Settlement::Reject));
        let Some(last) = finished.map(|(id, ..)| self.messages[*id].copies[&place].last_delivered).max()
        else {
            return false;
        };
        self.messages.iter().enumerate().any(|(id, message)| {
            let Some(copy) = message.copies.get(&place).filter(|copy| copy.first_delivered <= last) else {
                return false;
            };
            // The client may have settled it in its next transaction meanwhile.
            let mut later = self.commits[commit + 1..].iter().flat_map(|commit| &commit.settlements);
            copy.holder == Some(channel)
                || copy.deliveries > 1
                || !copy.returns.is_empty()
                || later.any(|it| (it.0, it.1) == (id, place))
        })
    }

    /// Whether any commit of a channel may be refused, as far as one can tell without the text of the refusal.
    fn may_refuse_commits(&self, channel: ChannelId) -> bool {
        let (queues, opened) = (&self.setup.queues, self.channels[channel].opened);
        let may_refuse = |it| self.may_refuse(it) || !self.has_existed_since(it, opened);
        // docs/guides/clusters.md: "Warren refuses that commit unless both queues happen to be stored together"
        let has_two_places = queues.iter().filter(|spec| spec.drops_duplicates()).count() > 1;
        queues.iter().any(QueueSpec::has_named_consumers)
            || (0..queues.len()).any(may_refuse)
            || self.setup.nodes > 1
                && (has_two_places || self.history.faults.any(Harm::Refusals, opened, now()))
    }

    /// Whether a refusal, or the close of its connection, may be in flight to a channel.
    pub(super) fn may_be_closed(&self, channel: ChannelId) -> bool {
        let (state, mut queues) = (&self.channels[channel], 0..self.setup.queues.len());
        state
            .busy_since()
            .is_some_and(|since| self.may_be_unavailable(state.spec.node, queues.clone(), since))
            || state.request.is_some_and(|request| match request.commit {
                Some(_) => self.may_refuse_commits(channel),
                None => queues.any(|queue| !self.has_existed_since(queue, request.sent)),
            })
            || self.may_be_dismissed(state.spec.node)
    }

    /// Whether a node may have been without a majority for so long that it closes its connections, even idle ones.
    /// A queue whose own group still has a majority then gives their messages to others.
    ///
    /// docs/guides/clusters.md: "Closed with error 320 after `cluster.isolation_timeout_s` (20 seconds)"
    fn may_be_dismissed(&self, node: NodeId) -> bool {
        let faults = &self.history.faults;
        let may_lack_majority = |at| {
            let separated = faults.nodes(Harm::Separation, at, at) | faults.kept_outside(at);
            2 * separated.count_ones() as usize > self.setup.nodes || separated >> node & 1 == 1
        };
        let throughout = |since| (since..=now()).step_by(1000).all(may_lack_majority);
        self.setup.nodes > 1 && now().checked_sub(ISOLATION_TIMEOUT_MS).is_some_and(throughout)
    }

    pub(super) fn may_refuse(&self, queue: QueueId) -> bool {
        let spec = &self.setup.queues[queue];
        (spec.has(Feature::RejectPublish) || spec.has(Feature::RejectPublishDlx))
            && self.features(queue, 0).any(|feature| matches!(feature, Feature::MaxLength(_)))
    }
}
