//! Behaviour without a reachable leader or home node.
//!
//! A group usually elects a new leader soon. If it does not because it has no majority, publishers are
//! blocked after a timeout, or their messages are rejected. Requests with a reply fail later, since most
//! interruptions are short.
//!
//! The queues of a home node are available only there, so requests to an unreachable one fail at once. Only
//! dead letters wait for the node, unless it was removed from the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::QueueClient;
use super::consumers::ConsumerState;
use super::in_flight::{PendingRequest, ReplyHandle};
use super::responses::report_outcome;
use crate::broker::ids::Home;
use crate::config::Minority;
use crate::node::cluster::queue_requests::{Operation, QueueHome, SettleKind};
use crate::node::inputs::{ClientInput, ReplyTo};

/// Requests with a reply fail after the leader timeout multiplied by this.
const REPLY_TIMEOUT_FACTOR: u64 = 4;
/// Interval for checking whether the queues of waiting dead letters still exist.
const DEAD_LETTER_CHECK_INTERVAL_MS: u64 = 1000;

/// Duration of the outage and the measures taken.
#[derive(Debug)]
pub(super) struct LeaderLoss {
    since_ms: Option<u64>,
    /// Publishers are blocked or their messages rejected.
    is_publish_timed_out: bool,
    /// New requests with a reply fail at once.
    is_reply_timed_out: bool,
    /// The majority alarm of this node counts this group.
    has_alarm: bool,
    check_dead_letters_at_ms: u64,
}

impl LeaderLoss {
    pub(super) fn since(now_ms: u64) -> Self {
        Self {
            since_ms: Some(now_ms),
            is_publish_timed_out: false,
            is_reply_timed_out: false,
            has_alarm: false,
            check_dead_letters_at_ms: now_ms + DEAD_LETTER_CHECK_INTERVAL_MS,
        }
    }
}

impl QueueClient {
    /// Returns the time of the next measure.
    pub(super) fn leader_timeout_at_ms(&self) -> Option<u64> {
        let LeaderLoss { since_ms, is_publish_timed_out, is_reply_timed_out, .. } = self.leader_loss;
        let waits_ms = match (is_publish_timed_out, is_reply_timed_out) {
            (false, _) => self.leader_timeout_ms,
            (true, false) => self.leader_timeout_ms.saturating_mul(REPLY_TIMEOUT_FACTOR),
            (true, true) => return None,
        };
        since_ms.filter(|_| self.is_replicated()).map(|at_ms| at_ms + waits_ms)
    }

    pub(super) fn is_replicated(&self) -> bool {
        matches!(self.home, QueueHome::Group(_))
    }

    /// Ends the current attempt.
    pub(super) fn disconnect(&mut self) {
        if self.discovery.is_guess() {
            self.leader = None;
        }
        self.is_connected = false;
        self.discovery.restart(self.now_ms);
        self.leader_loss.since_ms.get_or_insert(self.now_ms);
        if !self.is_replicated() {
            return self.node_lost();
        }
        // Clients that disconnect do not wait for a new leader.
        let is_consumer_end = |pending: &PendingRequest| {
            matches!(pending.request.operation, Operation::Suspend(_) | Operation::Cancel(_))
        };
        for pending in self.in_flight.take_if(is_consumer_end) {
            self.fail(pending);
        }
    }

    /// Ends the outage.
    pub(super) fn leader_found(&mut self) {
        if self.leader_loss.since_ms.take().is_some() {
            self.leader_loss.is_publish_timed_out = false;
            self.leader_loss.is_reply_timed_out = false;
            self.set_alarm(false);
        }
    }

    /// Handles the loss of a home node together with its session state. Dead letters are kept, because their
    /// source queues wait for the result.
    fn node_lost(&mut self) {
        for (id, attached) in self.consumers.take() {
            attached.client.mailbox.push(ClientInput::ConsumerCancelled(id));
        }
        for pending in self.in_flight.take_if(|pending| !pending.has_dead_letters()) {
            self.fail(pending);
        }
        self.renew_session();
    }

    pub(super) fn dead_letter_check_at_ms(&self) -> Option<u64> {
        let are_waiting =
            !self.is_replicated() && !self.is_connected && self.in_flight.dead_letter_bytes() > 0;
        are_waiting.then_some(self.leader_loss.check_dead_letters_at_ms)
    }

    /// Returns dead letters to their source queues if their target queue no longer belongs to the node, for
    /// instance because the node was removed from the cluster.
    pub(super) fn check_dead_letters(&mut self) {
        let QueueHome::Node(node) = self.home else { return };
        if self.dead_letter_check_at_ms().is_none_or(|at_ms| at_ms > self.now_ms) {
            return;
        }
        self.leader_loss.check_dead_letters_at_ms = self.now_ms + DEAD_LETTER_CHECK_INTERVAL_MS;
        let topology = self.shared.topology();
        let is_lost = |pending: &PendingRequest| {
            let queue = topology.queue_by_id(pending.request.queue);
            pending.has_dead_letters() && queue.is_none_or(|queue| queue.home != Home::Node(node))
        };
        for pending in self.in_flight.take_if(is_lost) {
            if let ReplyHandle::Publish(ReplyTo::DeadLetters(tickets), ..) = pending.reply {
                tickets.iter().flatten().for_each(|ticket| ticket.target_lost());
            }
        }
    }

    /// Takes the measures that are due.
    pub(super) fn check_leader_timeout(&mut self) {
        while self.leader_timeout_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms) {
            if !std::mem::replace(&mut self.leader_loss.is_publish_timed_out, true) {
                if self.minority == Minority::Nack {
                    self.in_flight
                        .take_if(can_be_rejected)
                        .into_iter()
                        .for_each(|pending| self.fail(pending));
                }
            } else {
                self.leader_loss.is_reply_timed_out = true;
                self.fail_reply_requests();
            }
        }
        if self.leader_loss.is_publish_timed_out && self.minority == Minority::Block {
            // Without publishers there is no reason for an alarm.
            let is_waited_for =
                self.leader_loss.has_alarm || self.in_flight.any(PendingRequest::has_publishes);
            self.set_alarm(is_waited_for);
        }
    }

    /// Fails all requests that wait for a reply. Gets, consumes and cancels that were already sent stay in
    /// the list without their client: their late replies may contain a message or a consumer that must be
    /// returned.
    fn fail_reply_requests(&mut self) {
        let is_connected = self.has_leader();
        for pending in self
            .in_flight
            .take_if(|pending| expects_reply(pending) && !(is_connected && needs_reply_handling(pending)))
        {
            self.fail(pending);
        }
        for pending in self.in_flight.all_mut() {
            match &mut pending.reply {
                ReplyHandle::Get(sender, _) => *sender = oneshot::channel().0,
                ReplyHandle::Consume(sender, _) => *sender = oneshot::channel().0,
                ReplyHandle::Unit(_) => {
                    if let Operation::Suspend(consumer) | Operation::Cancel(consumer) =
                        pending.request.operation
                        && let Some(attached) = self.consumers.get_mut(consumer)
                    {
                        attached.state = ConsumerState::Cancelled;
                    }
                    if let ReplyHandle::Unit(sender) =
                        std::mem::replace(&mut pending.reply, ReplyHandle::None)
                    {
                        // The client may be gone.
                        let _ = sender.send(());
                    }
                }
                _ => {}
            }
        }
    }

    fn set_alarm(&mut self, on: bool) {
        if std::mem::replace(&mut self.leader_loss.has_alarm, on) == on {
            return;
        }
        if on {
            tracing::warn!(home = ?self.home, "no majority: publishers are blocked");
            self.shared.track_missing_majority(true);
            return self.notify_waiting_publishers();
        }
        tracing::info!(home = ?self.home, "majority restored: publishers are unblocked");
        self.shared.track_missing_majority(false);
    }

    /// Notifies publishers that wait for confirms. They may send nothing more and would otherwise not notice
    /// the alarm.
    fn notify_waiting_publishers(&self) {
        let publisher = |pending: &PendingRequest| match &pending.reply {
            ReplyHandle::Publish(ReplyTo::Publisher(client, _), ..) => Some((client.id, Arc::clone(client))),
            _ => None,
        };
        let waiting: BTreeMap<_, _> = self.in_flight.all().filter_map(publisher).collect();
        for client in waiting.values() {
            client.mailbox.push(ClientInput::MajorityMissing);
        }
    }

    /// Returns whether a request must fail at once.
    pub(super) fn rejects(&self, pending: &PendingRequest) -> bool {
        match self.home {
            QueueHome::Node(_) => !self.is_connected && !pending.has_dead_letters(),
            QueueHome::Group(_) => {
                self.leader_loss.is_reply_timed_out && expects_reply(pending)
                    || self.leader_loss.is_publish_timed_out
                        && self.minority == Minority::Nack
                        && can_be_rejected(pending)
            }
        }
    }

    pub(super) fn rejects_messages(&self) -> bool {
        match self.home {
            QueueHome::Node(_) => !self.is_connected,
            QueueHome::Group(_) => self.leader_loss.is_publish_timed_out && self.minority == Minority::Nack,
        }
    }

    /// Fails a request. Dropping the reply channel tells the client that there is no reply.
    pub(super) fn fail(&mut self, pending: PendingRequest) {
        self.remove_cancelled_consumer(&pending);
        self.record_cancel(&pending);
        match pending.reply {
            // The messages stay in their source queue, which sends them again after a restart.
            ReplyHandle::Publish(ReplyTo::DeadLetters(_), ..) => {}
            ReplyHandle::Publish(reply_to, count, _) => report_outcome(reply_to, count, &[(0, count)]),
            ReplyHandle::Commit(part, _) => {
                part.fail(self.shared.unavailable_error_for(pending.request.queue));
                // Requeue the deliveries that the commit would have settled.
                if let Operation::Settle { consumer, ranges, .. } = pending.request.operation
                    && self.is_replicated()
                {
                    let operation = Operation::Settle { consumer, kind: SettleKind::Fail, ranges };
                    self.in_flight.push(PendingRequest::new(
                        pending.request.queue,
                        operation,
                        ReplyHandle::None,
                    ));
                }
            }
            ReplyHandle::Consume(_, id) => drop(self.consumers.remove(id)),
            // Without a server, the consumer receives nothing anyway.
            ReplyHandle::Unit(sender) => drop(sender.send(())),
            ReplyHandle::Counts(_)
            | ReplyHandle::Get(..)
            | ReplyHandle::Purge(_)
            | ReplyHandle::Delete(_)
            | ReplyHandle::Recover(_)
            | ReplyHandle::None => {}
        }
    }
}

impl QueueClient {
    /// Remembers the end of a consumer that could not be reported, because it may cause the auto-delete of
    /// its queue.
    fn record_cancel(&mut self, pending: &PendingRequest) {
        if let Operation::Cancel(consumer) = pending.request.operation
            && self.is_replicated()
        {
            let topology = self.shared.topology();
            if topology.queue_by_id(pending.request.queue).is_some_and(|queue| queue.auto_delete) {
                self.unreported_cancels.push((pending.request.queue, consumer));
            }
        }
    }

    /// Reports these consumers to the next leader.
    pub(super) fn resend_cancels(&mut self) {
        for (queue, consumer) in std::mem::take(&mut self.unreported_cancels) {
            self.in_flight.push(PendingRequest::new(queue, Operation::Cancel(consumer), ReplyHandle::None));
        }
    }
}

/// Returns whether a publish can be rejected on its own. Publishes of a commit fail together with it.
fn can_be_rejected(pending: &PendingRequest) -> bool {
    pending.has_publishes() && !matches!(pending.reply, ReplyHandle::Commit(..))
}

/// Returns whether a client waits for the reply and can handle its absence.
fn expects_reply(pending: &PendingRequest) -> bool {
    let is_none = matches!(
        pending.request.operation,
        Operation::Publish { .. }
            | Operation::Settle { .. }
            | Operation::Credit(..)
            | Operation::SetPrefetch(..)
            | Operation::RecoverDeliveries { .. }
            | Operation::Noop
    );
    matches!(pending.reply, ReplyHandle::Commit(..)) || !is_none
}

/// Returns whether the reply must be handled even if the client no longer waits for it.
fn needs_reply_handling(pending: &PendingRequest) -> bool {
    matches!(
        pending.request.operation,
        Operation::Get { .. }
            | Operation::Consume(_)
            | Operation::ConsumeStream(..)
            | Operation::Suspend(_)
            | Operation::Cancel(_)
    )
}
