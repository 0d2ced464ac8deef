//! Finds the leader of a group.
//!
//! A new leader announces itself to all nodes. If no announcement arrives or the leader does not respond, the
//! client queries one node after the other with an empty message, and sends its requests when a node confirms
//! that it leads.

use warren_broker::ids::{NODES_MAX, NodeId};

use crate::handle::Cluster;
use crate::queue_requests::QueueHome;

/// Time to wait for an announcement before the first query, and between two queries.
const QUERY_INTERVAL_MS: u64 = 200;
/// Longest wait for the answer to a query. An announcement ends it at any time.
const QUERY_TIMEOUT_MS_MAX: u64 = 6400;
/// Initial timeout for the first response of a leader, which may be busy.
const RESPONSE_TIMEOUT_MS: u64 = 2000;
const RESPONSE_TIMEOUT_MS_MAX: u64 = 60_000;

/// The current server, and the search for the next one.
#[derive(Debug)]
pub(super) struct LeaderDiscovery {
    /// False for a home node, which cannot be replaced by another one.
    is_replicated: bool,
    /// The last known leader, or the home node.
    leader: Option<NodeId>,
    term: u64,
    /// Requests are sent to `leader`.
    is_connected: bool,
    /// Time of the next query; `None` while the leader responds.
    next_query_ms: Option<u64>,
    /// The current leader is only a queried node and has not confirmed its role.
    is_guess: bool,
    /// The last queried node.
    last_node: NodeId,
    query_timeout_ms: u64,
    response_timeout_ms: u64,
}

impl LeaderDiscovery {
    pub(super) fn new(home: QueueHome, now_ms: u64) -> Self {
        let leader = match home {
            QueueHome::Group(_) => None,
            QueueHome::Node(node) => Some(node),
        };
        Self {
            is_replicated: leader.is_none(),
            leader,
            term: 0,
            is_connected: false,
            next_query_ms: Some(now_ms + QUERY_INTERVAL_MS),
            is_guess: false,
            last_node: 0,
            query_timeout_ms: QUERY_INTERVAL_MS,
            response_timeout_ms: RESPONSE_TIMEOUT_MS,
        }
    }

    pub(super) fn is_led_by(&self, node: NodeId) -> bool {
        self.leader == Some(node)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Returns the node to which requests are sent.
    pub(super) fn server(&self) -> Option<NodeId> {
        self.leader.filter(|_| self.is_connected)
    }

    pub(super) fn is_guess(&self) -> bool {
        self.is_guess
    }

    /// Returns whether requests go to a server that is known to be the right one.
    pub(super) fn has_leader(&self) -> bool {
        self.is_connected && !self.is_guess
    }

    pub(super) fn next_query_ms(&self) -> Option<u64> {
        self.next_query_ms.filter(|_| self.is_replicated)
    }

    /// Returns whether an announcement replaces the known leader. `None` means that a node no longer leads.
    pub(super) fn is_change(&self, leader: Option<NodeId>, term: u64) -> bool {
        let is_known = leader.is_none() || self.has_leader() && leader == self.leader;
        self.is_replicated && (term > self.term || term == self.term && !is_known)
    }

    pub(super) fn set_leader(&mut self, leader: Option<NodeId>, term: u64) {
        (self.leader, self.term) = (leader, term);
    }

    /// Connects to the known leader. Returns false if there is none or it is unreachable.
    pub(super) fn connect(&mut self, cluster: &Cluster, now_ms: u64) -> bool {
        if !self.leader.is_some_and(|leader| is_reachable(cluster, leader)) {
            return false;
        }
        self.is_connected = true;
        self.is_guess = false;
        self.next_query_ms = Some(now_ms + self.response_timeout_ms);
        // Wait longer each time, so that a slow leader is not flooded with repeated requests.
        self.response_timeout_ms = (self.response_timeout_ms * 2).min(RESPONSE_TIMEOUT_MS_MAX);
        true
    }

    /// Connects to the next reachable node after the last queried one. Returns false if there is none.
    pub(super) fn guess_next(&mut self, cluster: &Cluster, now_ms: u64) -> bool {
        self.restart(now_ms);
        let mut nodes = (self.last_node + 1..NODES_MAX).chain(1..=self.last_node);
        let Some(next) = nodes.find(|node| is_reachable(cluster, *node)) else { return false };
        self.next_query_ms = Some(now_ms + self.query_timeout_ms);
        self.last_node = next;
        self.is_guess = true;
        self.leader = Some(next);
        self.is_connected = true;
        true
    }

    /// Notes that the server has not answered in time. An answer that arrives after the next query is ignored, so with a
    /// fixed timeout, a leader behind a slow or busy link would never be found.
    pub(super) fn timed_out(&mut self) {
        if self.is_guess {
            self.query_timeout_ms = (self.query_timeout_ms * 2).min(QUERY_TIMEOUT_MS_MAX);
        }
    }

    pub(super) fn disconnect(&mut self, now_ms: u64) {
        if self.is_guess {
            self.leader = None;
        }
        self.is_connected = false;
        self.restart(now_ms);
    }

    fn restart(&mut self, now_ms: u64) {
        self.is_guess = false;
        self.next_query_ms = Some(now_ms + QUERY_INTERVAL_MS);
    }

    /// Ends the search. Returns whether the leader was found by a query.
    pub(super) fn leader_confirmed(&mut self) -> bool {
        self.next_query_ms = None;
        self.query_timeout_ms = QUERY_INTERVAL_MS;
        self.response_timeout_ms = RESPONSE_TIMEOUT_MS;
        std::mem::take(&mut self.is_guess)
    }
}

fn is_reachable(cluster: &Cluster, node: NodeId) -> bool {
    node == cluster.own_node() || cluster.peers.is_up(node)
}
