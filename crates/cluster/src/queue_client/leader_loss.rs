//! Behaviour without a reachable leader or home node.
//!
//! A group usually elects a new leader soon. If it does not because it has no majority, its publishers are
//! blocked after a timeout, or their messages are rejected. Requests with a reply fail later, since most
//! interruptions are short.
//!
//! The queues of a home node are available only there, so requests to an unreachable one fail at once. Only publishes for the
//! clean session of an MQTT client wait until the node is back or is declared down, which ends that session. A nack would make the
//! publisher repeat its message to all other subscribers, again and again, and an ack would lose it if the node returns.
//!
//! Dead letters never fail. During the *outage* of a group they return to their shard, which stores them in the
//! vhost's at-least-once queue until the target is back. If they waited here, their source would soon reach its limit of
//! dead letters in flight, and send none to its other targets either. Those for a home node do wait here, because
//! their queue is deleted when that node is declared down.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::ids::Home;
use warren_broker::source::Source;
use warren_broker::topology::QueueEntry;
use warren_config::Config;
use warren_config::Minority;
use warren_node::base::connections::Connections;
use warren_node::base::inputs::ClientInput;
use warren_node::base::refused_publishes::RefusalReason;
use warren_node::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::resources::Resources;
use warren_node::base::resources::missing_majorities::Majority;
use warren_protocol::translation::MqttQueue;

use super::QueueClient;
use super::consumers::{AttachedConsumer, ConsumerState};
use super::in_flight::{InFlight, PendingRequest};
use crate::queue_requests::QueueHome;

/// Default for `cluster.leader_timeout_ms`.
const DEFAULT_LEADER_TIMEOUT_MS: u64 = 3000;
/// Requests with a reply fail after the leader timeout multiplied by this.
const REPLY_TIMEOUT_FACTOR: u64 = 4;
/// A home node has an outage after this time without a link. A group has one after the leader timeout.
const NODE_OUTAGE_MS: u64 = 500;
/// Publishes for a clean session wait at most this long. A node that others can still reach is never declared down.
const SESSION_WAIT_MS_MAX: u64 = 15_000;
/// Interval for checking whether the queues of waiting dead letters still exist.
const DEAD_LETTER_CHECK_INTERVAL_MS: u64 = 1000;

/// Duration of the outage and the measures taken.
#[derive(Debug)]
pub(super) struct LeaderLoss {
    home: QueueHome,
    timeout_ms: u64,
    minority: Minority,
    since_ms: Option<u64>,
    /// Publishers are blocked or their messages rejected.
    is_publish_timed_out: bool,
    /// New requests with a reply fail at once.
    is_reply_timed_out: bool,
    /// The group is among the [missing majorities](warren_node::base::resources::missing_majorities).
    has_alarm: bool,
    check_dead_letters_at_ms: u64,
}

impl LeaderLoss {
    pub(super) fn new(config: &Config, home: QueueHome, now_ms: u64) -> Self {
        let config = config.cluster.as_ref();
        Self {
            home,
            timeout_ms: config.map_or(DEFAULT_LEADER_TIMEOUT_MS, |config| config.leader_timeout_ms),
            minority: config.map_or(Minority::Block, |config| config.minority),
            since_ms: Some(now_ms),
            is_publish_timed_out: false,
            is_reply_timed_out: false,
            has_alarm: false,
            check_dead_letters_at_ms: now_ms + DEAD_LETTER_CHECK_INTERVAL_MS,
        }
    }

    /// Returns the time of the next measure.
    pub(super) fn timeout_at_ms(&self) -> Option<u64> {
        let waits_ms = match (self.is_publish_timed_out, self.is_reply_timed_out) {
            (false, _) => self.timeout_ms,
            (true, false) => self.timeout_ms.saturating_mul(REPLY_TIMEOUT_FACTOR),
            (true, true) => return None,
        };
        self.since_ms.filter(|_| matches!(self.home, QueueHome::Group(_))).map(|at_ms| at_ms + waits_ms)
    }

    fn rejects_publishes(&self) -> bool {
        self.is_publish_timed_out && self.minority == Minority::Nack
    }

    /// Blocks publishers after the timeout. Without publishers there is no reason for an alarm.
    fn raise_alarm_if_due(&mut self, resources: &Resources, mailbox: u16, in_flight: &InFlight) {
        let is_due = self.is_publish_timed_out && self.minority == Minority::Block && !self.has_alarm;
        if !is_due || !in_flight.all().any(PendingRequest::has_publishes) {
            return;
        }
        self.has_alarm = true;
        tracing::warn!(
            home = ?self.home,
            "no majority: publishers to the queues of this Raft group are blocked"
        );
        resources.alarms.missing_majorities.begin_wait(Majority::Queues(mailbox));
        // Publishers that wait for confirms may send nothing more and would otherwise not notice the alarm.
        let publisher = |pending: &PendingRequest| match &pending.reply {
            ReplyTo::Publisher(client, _) => Some((client.id, Arc::clone(client))),
            _ => None,
        };
        let waiting: BTreeMap<_, _> = in_flight.all().filter_map(publisher).collect();
        for client in waiting.values() {
            client.mailbox.push(ClientInput::MajorityMissing(mailbox));
        }
    }

    /// Ends the outage.
    pub(super) fn end(&mut self, resources: &Resources, connections: &Connections, mailbox: u16) {
        if self.since_ms.take().is_none() {
            return;
        }
        self.is_publish_timed_out = false;
        self.is_reply_timed_out = false;
        if std::mem::take(&mut self.has_alarm) {
            tracing::info!(home = ?self.home, "majority restored: publishers are unblocked");
            resources.alarms.missing_majorities.end_wait(Majority::Queues(mailbox));
            connections.notify_all(|| ClientInput::AlarmsChanged);
        }
    }
}

impl QueueClient {
    /// Ends the current attempt.
    pub(super) fn disconnect(&mut self) {
        self.discovery.disconnect(self.now_ms);
        self.leader_loss.since_ms.get_or_insert(self.now_ms);
        self.consumers.forget_turns();
        if !self.is_replicated() {
            return self.node_lost();
        }
        // Clients that disconnect do not wait for a new leader.
        self.fail_all(|pending| {
            matches!(
                pending.request,
                QueueRequest::Suspend(_) | QueueRequest::Cancel(_) | QueueRequest::ConsumerLost(_)
            )
        });
    }

    /// Handles the loss of a home node together with its session state. Dead letters are kept, because their
    /// source queues wait for the result.
    fn node_lost(&mut self) {
        self.consumers.take().for_each(AttachedConsumer::report_cancelled);
        let failing = self
            .in_flight
            .numbers_where(|pending| !pending.request.has_dead_letters() && !self.awaits_node(pending));
        for number in failing {
            let Some(pending) = self.in_flight.take(number) else { continue };
            pending.reply.mark_in_doubt();
            self.fail(pending);
        }
        self.renew_session();
    }

    /// Whether a publish for a clean session of MQTT waits for its unreachable node.
    fn awaits_node(&self, pending: &PendingRequest) -> bool {
        let is_clean_session =
            |it: &Arc<QueueEntry>| it.exclusive.is_some() && it.mqtt_use() == Some(MqttQueue::AtLeastOnce);
        pending.request.publish_count() > 0
            && self.leader_loss.since_ms.is_some_and(|since_ms| self.now_ms < since_ms + SESSION_WAIT_MS_MAX)
            && self.shared.topology().queue_by_id(pending.queue).is_some_and(is_clean_session)
    }

    /// Returns the size of the publishes that wait for an unreachable home node.
    fn waiting_bytes(&self) -> usize {
        if self.is_replicated() { 0 } else { self.in_flight.bytes() - self.in_flight.dead_letter_bytes() }
    }

    /// Returns when the loss of a home node becomes an outage.
    fn node_outage_at_ms(&self) -> Option<u64> {
        let is_lost = !self.is_replicated() && !self.discovery.is_connected();
        self.leader_loss.since_ms.filter(|_| is_lost).map(|at_ms| at_ms + NODE_OUTAGE_MS)
    }

    pub(super) fn has_outage(&self) -> bool {
        self.leader_loss.is_publish_timed_out
            || self.node_outage_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms)
    }

    pub(super) fn dead_letter_check_at_ms(&self) -> Option<u64> {
        if !self.has_outage() {
            return self.node_outage_at_ms();
        }
        (self.in_flight.dead_letter_bytes() + self.waiting_bytes() > 0)
            .then_some(self.leader_loss.check_dead_letters_at_ms)
    }

    /// Whether a request has dead letters that wait elsewhere during an outage. A node that has lost contact with the
    /// others keeps them, because it could not store them elsewhere either.
    pub(super) fn must_set_aside(&self, pending: &PendingRequest) -> bool {
        let (QueueRequest::Publish { source, .. }, ReplyTo::Tickets(tickets)) =
            (&pending.request, &pending.reply)
        else {
            return false;
        };
        let is_lasting = |queue: &Arc<QueueEntry>| queue.survives_restart() && !queue.role.belongs_to_vhost();
        matches!(source, Source::DeadLetters | Source::AtLeastOnce)
            && self.has_outage()
            && self.shared.is_up_to_date(self.now_ms)
            && tickets.iter().all(|ticket| ticket.as_ref().is_some_and(|ticket| ticket.sender().is_some()))
            && self.shared.topology().queue_by_id(pending.queue).is_some_and(is_lasting)
    }

    /// Sets dead letters aside during an outage. Also returns those whose target queue no longer belongs to the node, for
    /// instance because the node was removed from the cluster, and ends the wait of publishes for clean sessions.
    pub(super) fn check_dead_letters(&mut self) {
        if !self.has_outage() || self.dead_letter_check_at_ms().is_none_or(|at_ms| at_ms > self.now_ms) {
            return;
        }
        self.leader_loss.check_dead_letters_at_ms = self.now_ms + DEAD_LETTER_CHECK_INTERVAL_MS;
        let numbers = self.in_flight.numbers_where(|pending| self.must_set_aside(pending));
        if !numbers.is_empty() {
            self.in_flight.mark_sent_transfers();
            self.in_flight.mark_late_transfers(&self.cluster.state);
        }
        numbers
            .into_iter()
            .filter_map(|number| self.in_flight.take(number))
            .for_each(PendingRequest::set_aside);
        let QueueHome::Node(node) = self.home else { return };
        let topology = self.shared.topology();
        let is_lost = |pending: &PendingRequest| {
            let queue = topology.queue_by_id(pending.queue);
            pending.request.has_dead_letters() && queue.is_none_or(|queue| queue.home != Home::Node(node))
        };
        let lost = self.in_flight.take_if(is_lost);
        lost.into_iter().for_each(|pending| self.fail(pending));
        for number in
            self.in_flight.numbers_where(|it| it.request.publish_count() > 0 && !self.awaits_node(it))
        {
            match self.in_flight.take(number) {
                Some(pending) if topology.queue_by_id(pending.queue).is_none() => {
                    let count = pending.request.publish_count();
                    self.shared.failures.count_refused_by(RefusalReason::QueueDeleted, pending.queue, count);
                    pending.reply.complete(true);
                }
                pending => pending.into_iter().for_each(|pending| self.fail(pending)),
            }
        }
    }

    /// Takes the measures that are due.
    pub(super) fn check_leader_timeout(&mut self) {
        while self.leader_loss.timeout_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms) {
            if std::mem::replace(&mut self.leader_loss.is_publish_timed_out, true) {
                self.leader_loss.is_reply_timed_out = true;
                self.fail_reply_requests();
            } else if self.leader_loss.rejects_publishes() {
                self.fail_all(can_be_rejected);
            }
        }
        self.leader_loss.raise_alarm_if_due(&self.shared.resources, self.mailbox_index, &self.in_flight);
    }

    /// Fails all requests that wait for a reply. Gets, consumes and cancels that were already sent stay in
    /// the list without their client: their late replies may contain a message or a consumer that must be
    /// returned.
    fn fail_reply_requests(&mut self) {
        let is_connected = self.discovery.has_leader();
        self.fail_all(|pending| {
            pending.request.has_response() && !(is_connected && pending.request.affects_deliveries())
        });
        for pending in self.in_flight.all_mut().filter(|pending| pending.request.affects_deliveries()) {
            let mut response = QueueResponse::Unavailable;
            if let QueueRequest::Suspend(consumer)
            | QueueRequest::Cancel(consumer)
            | QueueRequest::ConsumerLost(consumer) = pending.request
            {
                response = QueueResponse::Done;
                if let Some(attached) = self.consumers.get_mut(consumer) {
                    attached.state = ConsumerState::Cancelled;
                }
            }
            std::mem::take(&mut pending.reply).respond(response);
        }
    }

    /// Returns whether a request must fail at once.
    pub(super) fn rejects(&self, pending: &PendingRequest) -> bool {
        match self.home {
            QueueHome::Node(_) => {
                !self.discovery.is_connected()
                    && !pending.request.has_dead_letters()
                    && !self.awaits_node(pending)
            }
            QueueHome::Group(_) => {
                self.leader_loss.is_reply_timed_out && pending.request.has_response()
                    || self.leader_loss.rejects_publishes() && can_be_rejected(pending)
            }
        }
    }

    pub(super) fn rejects_messages(&self) -> bool {
        match self.home {
            QueueHome::Node(_) => !self.discovery.is_connected() && self.waiting_bytes() <= self.bytes_max,
            QueueHome::Group(_) => self.leader_loss.rejects_publishes(),
        }
    }

    /// Ends the incomplete requests that match, in order.
    pub(super) fn fail_all(&mut self, fits: impl Fn(&PendingRequest) -> bool) {
        for pending in self.in_flight.take_if(fits) {
            pending.reply.mark_in_doubt();
            self.fail(pending);
        }
    }

    /// Ends a request that cannot reach its queue.
    pub(super) fn fail(&mut self, pending: PendingRequest) {
        self.record_cancel(&pending);
        self.remove_cancelled_consumer(&pending);
        let PendingRequest { queue, request, reply, .. } = pending;
        if let QueueRequest::Consume(spec) = &request
            && !self.consumers.is_confirmed(spec.id)
        {
            self.consumers.remove(spec.id);
        }
        let count = request.publish_count();
        if count > 0 {
            self.shared.failures.count_refused_by(RefusalReason::QueueUnavailable, queue, count);
        }
        match (request, reply) {
            (QueueRequest::Commit(commit), reply) => {
                reply.respond(QueueResponse::Unavailable);
                // The commit may not have reached the group, which would then keep its deliveries unacknowledged. A
                // home node has requeued them when the link broke.
                if self.is_replicated() && !commit.is_check {
                    commit.requeues().for_each(|request| self.handle_request(request));
                }
            }
            (QueueRequest::Publish { batch, .. }, mut tickets @ ReplyTo::Tickets(_)) => {
                tickets.refuse_dead_letters(queue, &batch, &[(0, batch.count)]);
            }
            (_, reply @ (ReplyTo::Publisher(..) | ReplyTo::Tickets(_))) => reply.complete(false),
            // Without a server, the consumer receives nothing anyway.
            (QueueRequest::Suspend(_) | QueueRequest::Cancel(_) | QueueRequest::ConsumerLost(_), reply) => {
                reply.respond(QueueResponse::Done);
            }
            (_, reply) => drop(reply.respond(QueueResponse::Unavailable)),
        }
    }

    /// Remembers the end of a consumer that could not be reported, because it may cause the auto-delete of
    /// its queue.
    fn record_cancel(&mut self, pending: &PendingRequest) {
        if let QueueRequest::Cancel(consumer) = pending.request
            && self.is_replicated()
            && !self.consumers.get_mut(consumer).is_some_and(|attached| attached.may_return())
        {
            let topology = self.shared.topology();
            if topology.queue_by_id(pending.queue).is_some_and(|queue| queue.auto_delete) {
                self.consumers.add_unreported_cancel(pending.queue, consumer);
            }
        }
    }
}

/// Returns whether a publish can be rejected on its own. Publishes of a commit fail together with it.
fn can_be_rejected(pending: &PendingRequest) -> bool {
    pending.has_publishes() && !matches!(pending.request, QueueRequest::Commit(_))
}
