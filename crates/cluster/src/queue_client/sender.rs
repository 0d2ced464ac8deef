//! Sends requests to the server, in batches that name their session and attempt.

use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::NodeId;

use super::in_flight::InFlight;
use super::leader_discovery::LeaderDiscovery;
use crate::handle::Cluster;
use crate::inputs::GroupInput;
use crate::peer::PeerMessage;
use crate::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, ResponseBatch, SessionId};

pub(super) struct RequestSender {
    cluster: Arc<Cluster>,
    home: QueueHome,
    session: SessionId,
    attempt: u64,
    /// Requests of this session may have been sent.
    has_sent: bool,
    /// All consumers from before this attempt are among the requests below this number.
    recovered_below: u64,
    /// See [`RequestBatch::holds_since`].
    holds_since: Option<u64>,
    /// Send a message even without requests, so that the server learns of the attempt.
    must_say_hello: bool,
}

impl RequestSender {
    pub(super) fn new(cluster: &Arc<Cluster>, home: QueueHome, session: SessionId) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            home,
            session,
            attempt: 0,
            has_sent: false,
            recovered_below: 0,
            holds_since: None,
            must_say_hello: false,
        }
    }

    pub(super) fn begin_session(&mut self, session: SessionId) {
        self.session = session;
        self.has_sent = false;
        self.recovered_below = 0;
        self.holds_since = None;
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

    /// Records that the session has forgotten all deliveries up to now.
    pub(super) fn deliveries_returned(&mut self) {
        self.holds_since = Some(self.attempt);
    }

    /// Returns whether the responses belong to the current attempt.
    pub(super) fn is_current(&self, batch: &ResponseBatch) -> bool {
        batch.session == self.session && batch.attempt == self.attempt
    }

    /// Sends the unsent requests, unless there is no server or its link is busy.
    pub(super) fn send(&mut self, in_flight: &mut InFlight, discovery: &LeaderDiscovery) {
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
        if self.is_leader_busy(leader) {
            return;
        }
        let is_awaited = in_flight.has_awaited();
        loop {
            let (first, requests) = in_flight.next_batch();
            if requests.is_empty() && !std::mem::take(&mut self.must_say_hello) {
                return;
            }
            self.must_say_hello = false;
            self.send_batch(leader, RequestBatch { is_awaited, ..self.batch(in_flight, first, requests) });
            if self.is_leader_busy(leader) {
                return;
            }
        }
    }

    /// Returns whether the link to the server is busy. Requests then wait here instead of delaying other
    /// messages, until `QueueClientInput::LinkHasCapacity` arrives.
    fn is_leader_busy(&self, leader: NodeId) -> bool {
        !self.must_say_hello && !self.cluster.peers.has_capacity(leader)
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
            holds_since: self.holds_since,
            is_awaited: false,
            requests,
        }
    }

    fn send_batch(&self, leader: NodeId, batch: RequestBatch) {
        match self.home {
            QueueHome::Group(group) if leader == self.cluster.own_node() => {
                let Some(group) = self.cluster.group(group) else {
                    return debug_unreachable!("each group has a mailbox on each node");
                };
                group.push(GroupInput::Requests(batch));
            }
            QueueHome::Group(_) | QueueHome::Node(_) => {
                self.cluster.peers.send(leader, PeerMessage::Requests(batch));
            }
        }
    }
}
