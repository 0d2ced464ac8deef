//! Leader leases: how long a leader can be sure to be the only one, based on the vote promises of the
//! members.

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;
use serde::{Deserialize, Serialize};

use warren_broker::codec;
use warren_broker::ids::NodeId;

/// Version of [`HeartbeatContext`].
const VERSION: u8 = 1;

/// The leader's side: until when, by its own clock, each member votes for no other node.
#[derive(Debug, Default)]
pub(super) struct Lease {
    term: u64,
    until_ms: BTreeMap<u64, u64>,
    /// The term in which this leader ordered another member to take over.
    transfer_term: u64,
}

impl Lease {
    /// Starts a lease for a new term. Responses to heartbeats of earlier terms are ignored.
    pub(super) fn begin(&mut self, term: u64) {
        self.term = term;
        self.until_ms.clear();
    }

    /// Returns the last term in which this member was the leader.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// Ends the lease for the rest of a term, because another member was ordered to take over.
    pub(super) fn give_up(&mut self, term: u64) {
        self.transfer_term = term;
    }

    pub(super) fn is_given_up(&self, term: u64) -> bool {
        self.transfer_term == term
    }

    pub(super) fn on_heartbeat_response(&mut self, node: u64, context: HeartbeatContext) {
        if context.term == self.term && context.promised_ms > 0 {
            // Subtract a tenth, because clocks run at different speeds.
            let until_ms = context.sent_ms.saturating_add(context.promised_ms / 10 * 9);
            let latest = self.until_ms.entry(node).or_default();
            *latest = until_ms.max(*latest);
        }
    }

    /// Returns until when a majority votes for no other node. During a membership change, both majorities
    /// count. `own` is the promise of the leader itself.
    pub(super) fn valid_until_ms(&self, own: (u64, Option<u64>), members: &ConfState) -> Option<u64> {
        let voter_sets = [&members.voters, &members.voters_outgoing];
        voter_sets
            .iter()
            .filter(|voters| !voters.is_empty())
            .map(|voters| self.majority_until_ms(own, voters))
            .min()?
    }

    fn majority_until_ms(&self, own: (u64, Option<u64>), voters: &[u64]) -> Option<u64> {
        let promise_of = |node: &u64| if *node == own.0 { own.1 } else { self.until_ms.get(node).copied() };
        let times = voters.iter().filter_map(promise_of);
        times
            .clone()
            .filter(|until_ms| times.clone().filter(|other| other >= until_ms).count() > voters.len() / 2)
            .max()
    }
}

/// Data in the context of a heartbeat. The member returns it in its response with its own promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeartbeatContext {
    pub(super) term: u64,
    pub(super) sent_ms: u64,
    /// How long the member votes for no other node, whatever the leader's settings are. 0 means no promise:
    /// in the leader's heartbeat, and while the lease of a former leader may rely on this member.
    pub(super) promised_ms: u64,
}

impl HeartbeatContext {
    pub(super) fn encode(self) -> Vec<u8> {
        codec::encode(VERSION, &self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(VERSION, bytes).ok()
    }
}

/// The member's side: its promise to vote for no node other than the leader.
#[derive(Debug, Default)]
pub(super) struct VotePromise {
    leader: Option<NodeId>,
    until_ms: u64,
    /// The term of the lease that may rely on this promise; `None` if it is unknown or was given up.
    lease_term: Option<u64>,
    /// The lease of a former leader may rely on this member until then.
    former_until_ms: u64,
}

impl VotePromise {
    /// Creates a promise to a leader; `None` for an unknown leader from before a restart.
    pub(super) fn new(leader: Option<NodeId>, until_ms: u64) -> Self {
        Self { leader, until_ms, lease_term: None, former_until_ms: 0 }
    }

    /// Renews the promise after a heartbeat.
    pub(super) fn renew(&mut self, leader: NodeId, term: u64, until_ms: u64) {
        self.former_until_ms = self.other_leases_until_ms(leader);
        (self.leader, self.lease_term, self.until_ms) = (Some(leader), Some(term), until_ms);
    }

    /// Notes that the leader of a term has ordered a transfer. It has given up its lease, so the next leader
    /// need not wait for it.
    pub(super) fn on_transfer(&mut self, term: u64) {
        self.lease_term.take_if(|lease_term| *lease_term == term);
    }

    /// Returns the leader whose lease may rely on the current promise.
    pub(super) fn lease_holder(&self, now_ms: u64) -> Option<NodeId> {
        self.leader.filter(|_| self.lease_term.is_some() && !self.has_expired(now_ms))
    }

    /// Returns whether this member may vote for a node.
    pub(super) fn allows(&self, candidate: NodeId, now_ms: u64) -> bool {
        self.has_expired(now_ms) || self.leader == Some(candidate)
    }

    pub(super) fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.until_ms
    }

    /// Allows votes for other nodes, because the leader refuses connections. Its process has probably ended,
    /// but a firewall may refuse them too. So the next leader can be elected at once, but gets no lease before
    /// that of this one has expired.
    pub(super) fn release_from(&mut self, leader: NodeId) {
        if self.leader == Some(leader) {
            self.former_until_ms = self.former_until_ms.max(self.until_ms);
            self.until_ms = 0;
        }
    }

    /// Returns whether the lease of this leader may rely on this member.
    pub(super) fn supports_lease(&self, leader: NodeId, now_ms: u64) -> bool {
        now_ms >= self.other_leases_until_ms(leader)
    }

    /// Returns until when the leases of other leaders may rely on this member. The promise itself counts too,
    /// because a majority without this member may have elected the new leader.
    fn other_leases_until_ms(&self, leader: NodeId) -> u64 {
        let is_for_other = self.lease_term.is_some() && self.leader != Some(leader);
        if is_for_other { self.former_until_ms.max(self.until_ms) } else { self.former_until_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_unchanged() {
        let context = proptest::strategy::Just(HeartbeatContext { term: 1, sent_ms: 2000, promised_ms: 400 });
        warren_test_support::golden::check_sent(
            "raft-heartbeat",
            warren_broker::versions::supported(),
            context,
            |context| context.encode(),
            HeartbeatContext::decode,
        );
    }
}
