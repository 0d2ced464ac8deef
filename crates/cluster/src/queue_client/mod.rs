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
//! - `sender`: sends them
//! - `consumers`: consumers to restore
//! - `turn`: their shares of a prefetch limit
//! - `leader_discovery`: finds the leader
//! - `leader_loss`: behaviour without a server

mod consumers;
mod in_flight;
mod leader_discovery;
mod leader_loss;
mod requests;
mod responses;
mod sender;
#[cfg(test)]
pub(super) mod tests;
mod turn;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use warren_broker::ids::{Home, NodeId, QueueId};
use warren_node::base::inputs::ShardInput;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::{Leadership, QueueRequest, ReplyTo};
use warren_node::base::shared::Shared;
use warren_node::base::timer::Timer;
use warren_platform::sometimes;

use crate::handle::Cluster;
use crate::inputs::QueueClientInput;
use crate::peer::LinkState;
use crate::queue_requests::QueueHome;
use crate::queue_server::remote_sessions::UnackedDeliveries;
use consumers::AttachedConsumers;
use in_flight::{InFlight, PendingRequest};
use leader_discovery::LeaderDiscovery;
use leader_loss::LeaderLoss;
use sender::RequestSender;

/// Limit for the deliveries in one request to the next leader.
const RECOVERED_RANGES_MAX: usize = 16 * 1024;

/// Client for one group or node.
pub struct QueueClient {
    shared: Arc<Shared>,
    cluster: Arc<Cluster>,
    home: QueueHome,
    requests: Arc<Mailbox<ShardInput>>,
    /// Index of `requests` among the node's mailboxes.
    mailbox_index: u16,
    control: Arc<Mailbox<QueueClientInput>>,
    sender: RequestSender,
    discovery: LeaderDiscovery,
    leader_loss: LeaderLoss,
    in_flight: InFlight,
    consumers: AttachedConsumers,
    /// Messages of a group that clients of this node have received and not settled. The next leader learns
    /// them from here.
    unacked: UnackedDeliveries,
    server_accepts_messages: bool,
    bytes_max: usize,
    now_ms: u64,
    inputs: Vec<ShardInput>,
    control_inputs: Vec<QueueClientInput>,
}

impl QueueClient {
    /// Creates the client. Returns `None` for the local node.
    pub fn new(shared: &Arc<Shared>, cluster: Arc<Cluster>, home: QueueHome) -> Option<Self> {
        let control = Arc::clone(cluster.queue_clients.get(&home)?);
        let location = match home {
            QueueHome::Group(group) => Home::Group(group),
            QueueHome::Node(node) if node != cluster.own_node() => Home::Node(node),
            QueueHome::Node(_) => return None,
        };
        // All queues of a home share one mailbox, so any ID will do.
        let mailbox_index = cluster.layout.mailbox_of(location, QueueId(0));
        let requests = Arc::clone(shared.queues.all().get(usize::from(mailbox_index))?);
        let now_ms = shared.clock.now_ms();
        let mut client = Self {
            sender: RequestSender::new(&cluster, home, shared.next_id()),
            discovery: LeaderDiscovery::new(home, now_ms),
            leader_loss: LeaderLoss::new(&shared.config, home, now_ms),
            in_flight: InFlight::new(),
            consumers: AttachedConsumers::default(),
            unacked: UnackedDeliveries::default(),
            server_accepts_messages: true,
            bytes_max: shared.config.limits.mailbox_bytes,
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
        client.connect_if_up();
        Some(client)
    }

    /// Runs until the runtime shuts down.
    pub async fn run(mut self) {
        let mut timer = Timer::default();
        loop {
            self.wait(&mut timer).await;
            self.round(self.shared.clock.now_ms());
            tokio::task::consume_budget().await;
        }
    }

    async fn wait(&mut self, timer: &mut Timer) {
        let due_ms = self.next_due_ms();
        let Self { shared, requests, control, .. } = self;
        poll_fn(|cx| {
            let is_filled = requests.poll_filled(cx).is_ready() | control.poll_filled(cx).is_ready();
            if is_filled { Poll::Ready(()) } else { timer.poll(&shared.clock, due_ms, cx) }
        })
        .await;
    }

    /// Returns when [`Self::round`] must run even without inputs.
    pub fn next_due_ms(&self) -> Option<u64> {
        let all = [
            self.discovery.next_query_ms(),
            self.leader_loss.timeout_at_ms(),
            self.dead_letter_check_at_ms(),
        ];
        all.into_iter().flatten().min()
    }

    /// Handles all inputs and due timers.
    pub fn round(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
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
        self.sender.send(&mut self.in_flight, &self.discovery);
        self.requests.set_paused(self.must_pause_publishers());
        let is_full = self.in_flight.dead_letter_bytes() > self.bytes_max / 2;
        self.cluster.state.set_dead_letter_backlog(self.mailbox_index, is_full);
        self.cluster.state.set_outage(self.mailbox_index, self.has_outage());
    }

    /// Returns whether publishers must wait. They need not if their messages are rejected anyway.
    fn must_pause_publishers(&self) -> bool {
        let is_full = self.in_flight.bytes() > self.bytes_max || !self.server_accepts_messages;
        is_full && !self.rejects_messages()
    }

    fn handle_control(&mut self, input: QueueClientInput) {
        match input {
            QueueClientInput::Responses(batch) => self.handle_responses(batch),
            // Each round sends what it can.
            QueueClientInput::LinkHasCapacity => {}
            QueueClientInput::Leader(node, term) => self.leadership_announced(node, term),
            QueueClientInput::Link(node, LinkState::Up) => {
                if self.discovery.is_led_by(node) && !self.discovery.is_connected() {
                    self.connect_if_up();
                }
            }
            QueueClientInput::Link(node, LinkState::Down | LinkState::Dead) => {
                if self.discovery.server() == Some(node) {
                    self.disconnect();
                }
            }
        }
    }

    fn is_replicated(&self) -> bool {
        matches!(self.home, QueueHome::Group(_))
    }

    fn leadership_announced(&mut self, leader: Option<NodeId>, term: u64) {
        if let QueueHome::Group(group) = self.home {
            self.cluster.state.observe_term(Leadership { group, term });
        }
        if self.discovery.is_change(leader, term) {
            self.disconnect();
            self.discovery.set_leader(leader, term);
            sometimes!("a node has noticed a change of the leader");
            self.connect_if_up();
        }
    }

    /// Starts an attempt if the server is reachable.
    fn connect_if_up(&mut self) {
        if self.discovery.connect(&self.cluster, self.now_ms) {
            self.begin_attempt();
            self.resend_all();
        }
    }

    /// Queries the next node if it is time.
    fn discover_if_due(&mut self) {
        if self.discovery.next_query_ms().is_none_or(|at_ms| at_ms > self.now_ms) {
            return;
        }
        if self.discovery.is_connected() {
            self.discovery.timed_out();
            self.disconnect();
        }
        if self.discovery.guess_next(&self.cluster, self.now_ms) {
            self.begin_attempt();
        }
    }

    fn begin_attempt(&mut self) {
        self.sender.begin_attempt();
        self.server_accepts_messages = true;
    }

    /// Repeats all incomplete requests and restores the consumers.
    fn resend_all(&mut self) {
        self.in_flight.mark_late_transfers(&self.cluster.state);
        if !self.sender.begin_sending() {
            return;
        }
        self.consumers.clear_withheld(&mut self.unacked);
        let repeated = self.in_flight.rewind();
        for attached in self.consumers.active() {
            let operation = attached.to_request(true);
            self.in_flight.push(PendingRequest::new(attached.queue, operation, ReplyTo::None));
        }
        for ((queue, consumer), ranges) in self.unacked.all() {
            for ranges in ranges.chunks(RECOVERED_RANGES_MAX) {
                let operation = QueueRequest::RecoverDeliveries { consumer, ranges: ranges.to_vec() };
                self.in_flight.push(PendingRequest::new(queue, operation, ReplyTo::None));
            }
        }
        for (queue, consumer) in self.consumers.take_unreported_cancels() {
            self.in_flight.push(PendingRequest::new(queue, QueueRequest::Cancel(consumer), ReplyTo::None));
        }
        self.sender.set_recovered_below(self.in_flight.next_number());
        repeated.into_iter().for_each(|pending| self.request_again(pending));
    }

    /// Starts a new session with new numbers, because the server does not know the old one.
    fn renew_session(&mut self) {
        self.sender.begin_session(self.shared.next_id());
        self.in_flight.mark_sent_transfers();
        if !self.is_replicated() {
            self.in_flight.mark_sent_publishes();
        }
        let mut previous = std::mem::replace(&mut self.in_flight, InFlight::new());
        previous.take_if(|_| true).into_iter().for_each(|pending| self.in_flight.push(pending));
    }
}
