//! Sends requests to the server, in batches that name their session and attempt.

use std::sync::Arc;

use super::in_flight::InFlight;
use super::leader_discovery::LeaderDiscovery;
use super::request_batching::{SendPermit, Urgency};
use crate::broker::ids::NodeId;
use crate::node::base::mailbox::Mailbox;
use crate::node::cluster::handle::Cluster;
use crate::node::cluster::inputs::{GroupInput, QueueClientInput};
use crate::node::cluster::peer::PeerMessage;
use crate::node::cluster::queue_requests::{
    ForwardedRequest, QueueHome, RequestBatch, ResponseBatch, SessionId,
};

/// Interval for checking whether a busy link accepts more requests.
pub(super) const BUSY_RETRY_MS: u64 = 5;

pub(super) struct RequestSender {
    cluster: Arc<Cluster>,
    home: QueueHome,
    /// Receives [`QueueClientInput::MaySend`].
    control: Arc<Mailbox<QueueClientInput>>,
    session: SessionId,
    attempt: u64,
    /// Requests of this session may have been sent.
    has_sent: bool,
    /// All consumers from before this attempt are among the requests below this number.
    recovered_below: u64,
    /// Send a message even without requests, so that the server learns of the attempt.
    must_say_hello: bool,
    /// Permission to send, if requests are waiting for it.
    permit: Option<SendPermit>,
    /// The link to the server is busy; check again at this time.
    busy_until_ms: Option<u64>,
    /// Requests of the current batching round are unanswered.
    is_in_round: bool,
}

impl RequestSender {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        home: QueueHome,
        control: &Arc<Mailbox<QueueClientInput>>,
        session: SessionId,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            home,
            control: Arc::clone(control),
            session,
            attempt: 0,
            has_sent: false,
            recovered_below: 0,
            must_say_hello: false,
            permit: None,
            busy_until_ms: None,
            is_in_round: false,
        }
    }

    pub(super) fn begin_session(&mut self, session: SessionId) {
        self.session = session;
        self.attempt = 0;
        self.has_sent = false;
        self.recovered_below = 0;
    }

    pub(super) fn begin_attempt(&mut self) {
        self.attempt += 1;
        self.must_say_hello = true;
    }

    /// Records that requests are sent from now on. Returns whether some of this session may have been sent
    /// before.
    pub(super) fn begin_sending(&mut self) -> bool {
        std::mem::replace(&mut self.has_sent, true)
    }

    pub(super) fn set_recovered_below(&mut self, number: u64) {
        self.recovered_below = number;
    }

    /// Returns whether the responses belong to the current attempt.
    pub(super) fn is_current(&self, batch: &ResponseBatch) -> bool {
        batch.session == self.session && batch.attempt == self.attempt
    }

    /// Returns when to try again to send the waiting requests.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.permit.and_then(SendPermit::retry_at_ms).into_iter().chain(self.busy_until_ms).min()
    }

    /// Sends the unsent requests, unless they must wait.
    pub(super) fn send(&mut self, in_flight: &mut InFlight, discovery: &LeaderDiscovery, now_us: u64) {
        self.leave_round(in_flight, discovery, now_us);
        let permit = self.permit.take();
        self.busy_until_ms = None;
        let Some(leader) = discovery.server() else { return };
        if discovery.is_guess() {
            if std::mem::take(&mut self.must_say_hello) {
                // The requests follow when the node confirms that it is the leader.
                let batch = self.batch(in_flight, in_flight.completed_below(), Vec::new());
                // A node that may not be the leader gets no information about consumers.
                self.send_batch(leader, RequestBatch { recovered_below: u64::MAX, ..batch });
            }
            return;
        }
        if self.is_leader_busy(leader, now_us) || !self.may_send(in_flight, permit, now_us) {
            return;
        }
        let is_awaited = in_flight.urgency() >= Some(Urgency::Awaited);
        loop {
            let (first, requests) = in_flight.next_batch();
            if requests.is_empty() && !std::mem::take(&mut self.must_say_hello) {
                return;
            }
            self.must_say_hello = false;
            self.send_batch(leader, RequestBatch { is_awaited, ..self.batch(in_flight, first, requests) });
            if self.is_leader_busy(leader, now_us) {
                return;
            }
        }
    }

    /// Returns whether the link to the server is busy. Requests then wait here instead of delaying other
    /// messages.
    fn is_leader_busy(&mut self, leader: NodeId, now_us: u64) -> bool {
        let is_busy = !self.must_say_hello && !self.cluster.peers.has_capacity(leader);
        self.busy_until_ms = is_busy.then_some(now_us / 1000 + BUSY_RETRY_MS);
        is_busy
    }

    /// Returns whether the waiting requests may be sent now; see [`super::request_batching`].
    fn may_send(&mut self, in_flight: &InFlight, permit: Option<SendPermit>, now_us: u64) -> bool {
        let Some(urgency) = in_flight.urgency() else { return true };
        let urgency = if self.must_say_hello { Urgency::Immediate } else { urgency };
        let permit =
            self.cluster.request_batching.request_permit(self.home, &self.control, permit, urgency, now_us);
        self.permit = Some(permit).filter(|permit| *permit != SendPermit::Now);
        self.is_in_round |= permit == SendPermit::Now;
        permit == SendPermit::Now
    }

    /// Ends this client's part in the batching round.
    fn leave_round(&mut self, in_flight: &InFlight, discovery: &LeaderDiscovery, now_us: u64) {
        if self.is_in_round && (in_flight.is_all_completed() || !discovery.is_connected()) {
            self.is_in_round = false;
            self.cluster.request_batching.complete(self.home, now_us);
        }
    }

    fn batch(
        &self,
        in_flight: &InFlight,
        first_number: u64,
        requests: Vec<ForwardedRequest>,
    ) -> RequestBatch {
        RequestBatch {
            session: self.session,
            from: self.cluster.own_node(),
            home: self.home,
            attempt: self.attempt,
            completed_below: in_flight.completed_below(),
            metadata_index: if requests.is_empty() { 0 } else { self.cluster.metadata_index() },
            first_number,
            recovered_below: self.recovered_below,
            is_awaited: false,
            requests,
        }
    }

    fn send_batch(&self, leader: NodeId, batch: RequestBatch) {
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
