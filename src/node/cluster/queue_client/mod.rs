//! Client for queues of a replicated group or of another node.
//!
//! To the node's clients it acts like a shard: it takes [`ShardInput`] from a mailbox and replies. Requests
//! are numbered, sent to the **server** (the leader of the group, or the home node), and kept until they are
//! complete.
//!
//! An **attempt** ends when the server changes or its link breaks. The next attempt repeats publishes and
//! settlements with their old numbers, so that they are executed only once. Then it restores the consumers,
//! oldest first, so that exclusive and active ones keep their role, and reports the unacknowledged deliveries,
//! so that a new leader does not repeat them. Finally it repeats the remaining requests under new numbers.
//! Responses to earlier attempts are ignored.
//!
//! - `requests`: requests from clients
//! - `responses`: responses from the server
//! - `in_flight`: incomplete requests
//! - `consumers`: consumers to restore
//! - `leader_discovery`: finds the leader
//! - `leader_loss`: behaviour without a server

mod consumers;
mod in_flight;
mod leader_discovery;
mod leader_loss;
pub(crate) mod request_batching;
mod requests;
mod responses;
#[cfg(test)]
pub(super) mod tests;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use crate::broker::ids::{Home, NodeId, QueueId};
use crate::broker::queue::ConsumerId;
use crate::config::Minority;
use crate::node::cluster::handle::Cluster;
use crate::node::cluster::inputs::{GroupInput, QueueClientInput};
use crate::node::cluster::peer::{LinkState, PeerMessage};
use crate::node::cluster::queue_client::request_batching::{SendPermit, Urgency};
use crate::node::cluster::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, SessionId};
use crate::node::cluster::queue_server::remote_sessions::UnackedDeliveries;
use crate::node::inputs::ShardInput;
use crate::node::mailbox::Mailbox;
use crate::node::queues::requests::{QueueRequest, ReplyTo};
use crate::node::shared::Shared;
use crate::node::timer::Timer;
use consumers::AttachedConsumers;
use in_flight::{InFlight, PendingRequest};
use leader_discovery::LeaderDiscovery;
use leader_loss::LeaderLoss;

/// Default for `cluster.leader_timeout_ms`.
const DEFAULT_LEADER_TIMEOUT_MS: u64 = 3000;

/// Interval for checking whether a busy link accepts more requests.
const BUSY_RETRY_MS: u64 = 5;

/// Limit for the deliveries in one request to the next leader.
const RECOVERED_RANGES_MAX: usize = 16 * 1024;

/// Client for one group or node.
pub(crate) struct QueueClient {
    shared: Arc<Shared>,
    cluster: Arc<Cluster>,
    home: QueueHome,
    requests: Arc<Mailbox<ShardInput>>,
    /// Index of `requests` among the node's mailboxes.
    mailbox_index: u16,
    control: Arc<Mailbox<QueueClientInput>>,
    session: SessionId,
    attempt: u64,
    /// Requests of this session may have been sent.
    has_sent: bool,
    /// All consumers from before this attempt are among the requests below this number.
    recovered_below: u64,
    /// Consumers of auto-delete queues that ended while there was no server. They must be reported to the
    /// next one.
    unreported_cancels: Vec<(QueueId, ConsumerId)>,
    /// The last known leader, or the home node.
    leader: Option<NodeId>,
    term: u64,
    /// Requests are sent to `leader`.
    is_connected: bool,
    /// Send a message even without requests, so that the server learns of the attempt.
    must_say_hello: bool,
    discovery: LeaderDiscovery,
    leader_loss: LeaderLoss,
    in_flight: InFlight,
    consumers: AttachedConsumers,
    /// Messages of a group that clients of this node have received and not settled. The next leader learns
    /// them from here.
    unacked: UnackedDeliveries,
    /// Permission to send, if requests are waiting for it.
    permit: Option<SendPermit>,
    /// The link to the server is busy; check again at this time.
    busy_until_ms: Option<u64>,
    /// Requests of the current batching round are unanswered.
    is_in_round: bool,
    server_accepts_messages: bool,
    /// All nodes know [`super::queue_requests::PublishSource::Connection`].
    names_publishers: bool,
    bytes_max: usize,
    leader_timeout_ms: u64,
    minority: Minority,
    timer: Timer,
    now_us: u64,
    now_ms: u64,
    inputs: Vec<ShardInput>,
    control_inputs: Vec<QueueClientInput>,
}

impl QueueClient {
    /// Creates the client. Returns `None` for a single node or the local node.
    pub(crate) fn new(shared: &Arc<Shared>, home: QueueHome) -> Option<Self> {
        let cluster = Arc::clone(shared.cluster.as_ref()?);
        let control = Arc::clone(cluster.queue_clients.get(&home)?);
        let location = match home {
            QueueHome::Group(group) => Home::Group(group),
            QueueHome::Node(node) if node != cluster.own_node() => Home::Node(node),
            QueueHome::Node(_) => return None,
        };
        // All queues of a home share one mailbox, so any ID will do.
        let mailbox_index = cluster.layout.mailbox_of(location, QueueId(0));
        let requests = Arc::clone(shared.shards.get(usize::from(mailbox_index))?);
        let config = shared.config.cluster.as_ref();
        let now_ms = shared.clock.now_ms();
        let mut client = Self {
            session: shared.next_id(),
            attempt: 0,
            has_sent: false,
            recovered_below: 0,
            unreported_cancels: Vec::new(),
            leader: None,
            term: 0,
            is_connected: false,
            must_say_hello: false,
            discovery: LeaderDiscovery::since(now_ms),
            leader_loss: LeaderLoss::since(now_ms),
            in_flight: InFlight::new(),
            consumers: AttachedConsumers::default(),
            unacked: UnackedDeliveries::default(),
            permit: None,
            busy_until_ms: None,
            is_in_round: false,
            server_accepts_messages: true,
            names_publishers: false,
            bytes_max: shared.config.limits.mailbox_bytes,
            leader_timeout_ms: config.map_or(DEFAULT_LEADER_TIMEOUT_MS, |config| config.leader_timeout_ms),
            minority: config.map_or(Minority::Block, |config| config.minority),
            timer: Timer::default(),
            now_us: now_ms * 1000,
            now_ms,
            inputs: Vec::new(),
            control_inputs: Vec::new(),
            shared: Arc::clone(shared),
            cluster,
            home,
            requests,
            mailbox_index,
            control,
        };
        if let QueueHome::Node(node) = home {
            client.leader = Some(node);
            client.connect_if_up();
        }
        Some(client)
    }

    /// Returns whether no settlement of the message is in flight.
    #[cfg(test)]
    pub(crate) fn is_settled(&self, queue: QueueId, seq: u64) -> bool {
        let covers = |(first, length): &(u64, u64)| (*first..first + length).contains(&seq);
        self.requests.is_empty()
            && !self.in_flight.any(|pending| {
                let QueueRequest::Settle { ranges, .. } = &pending.request else { return false };
                pending.queue == queue && ranges.iter().any(covers)
            })
    }

    /// Runs until the runtime shuts down.
    pub(crate) async fn run(mut self) {
        loop {
            self.wait().await;
            let now_us = self.shared.clock.now_us();
            self.round(now_us);
            tokio::task::consume_budget().await;
        }
    }

    async fn wait(&mut self) {
        let due = self.next_due_ms().map(|due_ms| self.shared.clock.instant_of(due_ms));
        let Self { requests, control, timer, .. } = self;
        poll_fn(|cx| {
            let is_filled = requests.poll_filled(cx).is_ready() | control.poll_filled(cx).is_ready();
            if is_filled { Poll::Ready(()) } else { timer.poll(due, cx) }
        })
        .await;
    }

    /// Returns when [`Self::round`] must run even without inputs.
    pub(crate) fn next_due_ms(&self) -> Option<u64> {
        let permit_ms = self.permit.and_then(SendPermit::retry_at_ms);
        let all =
            [self.discovery_due_ms(), self.leader_timeout_at_ms(), self.dead_letter_check_at_ms(), permit_ms];
        all.into_iter().chain([self.busy_until_ms]).flatten().min()
    }

    /// Handles all inputs and due timers.
    pub(crate) fn round(&mut self, now_us: u64) {
        (self.now_us, self.now_ms) = (now_us, now_us / 1000);
        let mut inputs = std::mem::take(&mut self.control_inputs);
        self.control.take(&mut inputs);
        inputs.drain(..).for_each(|input| self.handle_control(input));
        self.control_inputs = inputs;
        let mut inputs = std::mem::take(&mut self.inputs);
        self.requests.take(&mut inputs);
        inputs.drain(..).for_each(|input| self.handle_request(input));
        self.inputs = inputs;
        self.discover_if_due();
        self.check_leader_timeout();
        self.check_dead_letters();
        self.leave_round();
        self.send();
        self.requests.set_paused(self.must_pause_publishers());
        let is_full = self.in_flight.dead_letter_bytes() > self.bytes_max / 2;
        self.cluster.set_dead_letter_backlog(self.mailbox_index, is_full);
    }

    /// Returns whether publishers must wait. They need not if their messages are rejected anyway.
    fn must_pause_publishers(&self) -> bool {
        let is_full = self.in_flight.bytes() > self.bytes_max || !self.server_accepts_messages;
        is_full && !self.rejects_messages()
    }

    fn handle_control(&mut self, input: QueueClientInput) {
        match input {
            QueueClientInput::Responses(batch) => self.handle_responses(batch),
            QueueClientInput::Leader(node, term) => self.leadership_announced(node, term),
            // Requests are sent after all inputs were handled.
            QueueClientInput::MaySend => {}
            QueueClientInput::Link(node, LinkState::Up) => {
                if self.is_led_by(node) && !self.is_connected {
                    self.connect_if_up();
                }
            }
            QueueClientInput::Link(node, LinkState::Down | LinkState::Dead) => {
                if self.is_led_by(node) && self.is_connected {
                    self.disconnect();
                }
            }
        }
    }

    fn is_led_by(&self, node: NodeId) -> bool {
        self.leader == Some(node)
    }

    /// Starts an attempt if the server is reachable.
    fn connect_if_up(&mut self) {
        let Some(leader) = self.leader else { return };
        if leader != self.cluster.own_node() && !self.cluster.peers.is_up(leader) {
            return;
        }
        self.begin_attempt();
        self.discovery.leader_announced(self.now_ms);
        self.resend_all();
    }

    fn begin_attempt(&mut self) {
        self.is_connected = true;
        self.attempt += 1;
        self.server_accepts_messages = true;
        self.must_say_hello = true;
    }

    /// Repeats all incomplete requests and restores the consumers.
    fn resend_all(&mut self) {
        if !std::mem::replace(&mut self.has_sent, true) {
            // Nothing was sent yet.
            return;
        }
        self.recovered_below = u64::MAX;
        self.consumers.clear_withheld(&mut self.unacked);
        let repeated = self.in_flight.rewind();
        for (_, attached) in self.consumers.active() {
            let operation = attached.to_request(true);
            self.in_flight.push(PendingRequest::new(attached.queue, operation, ReplyTo::None));
        }
        for ((queue, consumer), ranges) in self.unacked.all() {
            for ranges in ranges.chunks(RECOVERED_RANGES_MAX) {
                let operation = QueueRequest::RecoverDeliveries { consumer, ranges: ranges.to_vec() };
                self.in_flight.push(PendingRequest::new(queue, operation, ReplyTo::None));
            }
        }
        self.resend_cancels();
        self.recovered_below = self.in_flight.next_number();
        repeated.into_iter().for_each(|pending| self.request_again(pending));
    }

    /// Starts a new session with new numbers, because the server does not know the old one.
    fn renew_session(&mut self) {
        self.session = self.shared.next_id();
        self.attempt = 0;
        self.has_sent = false;
        self.recovered_below = 0;
        self.in_flight.mark_sent_transfers();
        let mut previous = std::mem::replace(&mut self.in_flight, InFlight::new());
        previous.take_if(|_| true).into_iter().for_each(|pending| self.in_flight.push(pending));
    }

    fn send(&mut self) {
        let permit = self.permit.take();
        self.busy_until_ms = None;
        let (true, Some(leader)) = (self.is_connected, self.leader) else { return };
        if self.discovery.is_guess() {
            if std::mem::take(&mut self.must_say_hello) {
                // The requests follow when the node confirms that it is the leader.
                self.send_batch(leader, self.in_flight.completed_below(), Vec::new());
            }
            return;
        }
        if self.is_leader_busy(leader) || !self.may_send(permit) {
            return;
        }
        loop {
            let (first, requests) = self.in_flight.next_batch();
            if requests.is_empty() && !std::mem::take(&mut self.must_say_hello) {
                return;
            }
            self.must_say_hello = false;
            self.send_batch(leader, first, requests);
            if self.is_leader_busy(leader) {
                return;
            }
        }
    }

    /// Returns whether the link to the server is busy. Requests then wait here instead of delaying other
    /// messages.
    fn is_leader_busy(&mut self, leader: NodeId) -> bool {
        let is_busy = !self.must_say_hello && !self.cluster.peers.has_capacity(leader);
        self.busy_until_ms = is_busy.then_some(self.now_ms + BUSY_RETRY_MS);
        is_busy
    }

    /// Returns whether the waiting requests may be sent now; see [`crate::node::cluster::queue_client::request_batching`].
    fn may_send(&mut self, permit: Option<SendPermit>) -> bool {
        let Some(urgency) = self.in_flight.urgency() else { return true };
        let urgency = if self.must_say_hello { Urgency::Immediate } else { urgency };
        let permit = self.cluster.request_batching.request_permit(
            self.home,
            &self.control,
            permit,
            urgency,
            self.now_us,
        );
        self.permit = Some(permit).filter(|permit| *permit != SendPermit::Now);
        self.is_in_round |= permit == SendPermit::Now;
        permit == SendPermit::Now
    }

    /// Ends this client's part in the batching round.
    fn leave_round(&mut self) {
        if self.is_in_round && (self.in_flight.is_all_completed() || !self.is_connected) {
            self.is_in_round = false;
            self.cluster.request_batching.complete(self.home, self.now_us);
        }
    }

    fn send_batch(&self, leader: NodeId, first_number: u64, requests: Vec<ForwardedRequest>) {
        let batch = RequestBatch {
            session: self.session,
            from: self.cluster.own_node(),
            home: self.home,
            attempt: self.attempt,
            completed_below: self.in_flight.completed_below(),
            metadata_index: if requests.is_empty() { 0 } else { self.cluster.metadata_index() },
            first_number,
            // A node that may not be the leader gets no information about consumers.
            recovered_below: if self.discovery.is_guess() { u64::MAX } else { self.recovered_below },
            requests,
        };
        match self.home {
            QueueHome::Group(group) if leader == self.cluster.own_node() => {
                if let Some(group) = self.cluster.group(group) {
                    group.push(GroupInput::Requests(batch));
                }
            }
            QueueHome::Group(_) | QueueHome::Node(_) => {
                self.cluster.peers.send(leader, PeerMessage::Requests(batch));
            }
        }
    }
}
