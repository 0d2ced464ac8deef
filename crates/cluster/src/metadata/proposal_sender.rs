//! Sends proposals to the leader or, on the leader, adds them to the log.

use std::sync::Arc;

use bytes::Bytes;
use warren_broker::ids::NodeId;
use warren_replication::{Group, GroupError};

use super::proposals::Proposals;
use crate::handle::Cluster;
use crate::metadata_command::MetadataEntry;
use crate::peer::PeerMessage;

/// Maximum size of a log entry with several commands.
const ENTRY_BYTES: usize = 256 * 1024;
/// Pause after a rejected proposal.
const RETRY_PAUSE_MS: u64 = 20;

pub(super) struct ProposalSender {
    cluster: Arc<Cluster>,
    /// Proposals of other nodes: sender, request number, entries.
    forwarded: Vec<(NodeId, u64, Bytes)>,
    /// No proposals are sent before this time.
    paused_until_ms: Option<u64>,
    /// Leader and term reported by other nodes.
    reported_leader: (Option<NodeId>, u64),
    /// Leader and term to which the proposals were sent.
    proposal_leader: (Option<NodeId>, u64),
}

impl ProposalSender {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            forwarded: Vec::new(),
            paused_until_ms: None,
            reported_leader: (None, 0),
            proposal_leader: (None, 0),
        }
    }

    /// Returns the leader of the metadata group, if it is known.
    pub(super) fn leader(&self, group: &Group) -> Option<NodeId> {
        let own = self.cluster.own_node();
        if group.is_leader() {
            return Some(own);
        }
        let (reported, term) = self.reported_leader;
        let reported = reported.filter(|_| term >= group.term());
        [group.leader(), reported].into_iter().flatten().find(|leader| *leader != own)
    }

    /// Returns the end of the current pause.
    pub(super) fn paused_until_ms(&self, now_ms: u64) -> Option<u64> {
        self.paused_until_ms.filter(|until_ms| *until_ms > now_ms)
    }

    pub(super) fn leader_announced(&mut self, leader: NodeId, term: u64) {
        if term >= self.reported_leader.1 {
            self.reported_leader = (Some(leader), term);
        }
    }

    /// Handles [`PeerMessage::ProposalRejected`], in which 0 stands for an unknown leader.
    pub(super) fn rejected(&mut self, leader: NodeId, now_ms: u64) {
        if leader != 0 && leader != self.cluster.own_node() {
            self.reported_leader.0 = Some(leader);
        }
        self.paused_until_ms = Some(now_ms + RETRY_PAUSE_MS);
    }

    pub(super) fn add_forwarded(&mut self, from: NodeId, number: u64, entries: Bytes) {
        self.forwarded.push((from, number, entries));
    }

    pub(super) fn send(&mut self, proposals: &mut Proposals, group: &mut Group, now_ms: u64) {
        let leader = self.leader(group);
        if (leader, group.term()) != self.proposal_leader {
            self.proposal_leader = (leader, group.term());
            self.paused_until_ms = None;
            proposals.resend_all();
        }
        if group.is_leader() {
            return self.propose(proposals, group, now_ms);
        }
        for (from, number, _) in std::mem::take(&mut self.forwarded) {
            self.cluster.peers.send(from, PeerMessage::ProposalRejected(number, leader.unwrap_or(0)));
        }
        let Some(leader) = leader else { return };
        if self.paused_until_ms(now_ms).is_some() || !self.cluster.peers.is_up(leader) {
            return;
        }
        while let Some(batch) = proposals.next_batch(now_ms) {
            // There is no answer; the command is applied after its commit.
            self.cluster.peers.send(leader, PeerMessage::Propose(0, Bytes::from(batch)));
        }
    }

    /// Combines all proposals into as few log entries as possible. Called on the leader.
    fn propose(&mut self, proposals: &mut Proposals, group: &mut Group, now_ms: u64) {
        let mut entry: Vec<u8> = Vec::new();
        let mut rejection = None;
        if self.paused_until_ms(now_ms).is_none() {
            while rejection.is_none()
                && group.can_propose().is_ok()
                && let Some(batch) = proposals.next_batch(now_ms)
            {
                rejection = append_commands(group, &mut entry, &batch).err();
            }
        }
        for (from, number, entries) in std::mem::take(&mut self.forwarded) {
            if !are_from(from, &entries) {
                let from = self.cluster.state.node_name(from);
                tracing::warn!(from, "ignoring proposals that are malformed or from another node");
                continue;
            }
            let result = match rejection {
                None => group.can_propose(),
                Some(reason) => Err(reason),
            };
            match result.and_then(|()| append_commands(group, &mut entry, &entries)) {
                Ok(()) => {}
                Err(_) => self.cluster.peers.send(from, PeerMessage::ProposalRejected(number, 0)),
            }
        }
        if !entry.is_empty() && group.propose(entry).is_err() {
            rejection = Some(GroupError::NotLeader);
        }
        if rejection.is_some() {
            self.paused_until_ms = Some(now_ms + RETRY_PAUSE_MS);
            proposals.resend_all();
        }
    }
}

/// Appends commands to `entry`. Proposes it first if it is full.
fn append_commands(group: &mut Group, entry: &mut Vec<u8>, commands: &[u8]) -> Result<(), GroupError> {
    if !entry.is_empty() && entry.len() + commands.len() > ENTRY_BYTES {
        group.propose(std::mem::take(entry))?;
    }
    entry.extend_from_slice(commands);
    Ok(())
}

fn are_from(node: NodeId, entries: &[u8]) -> bool {
    MetadataEntry::decode_all(entries)
        .is_ok_and(|entries| entries.iter().all(|entry| entry.node_run.node == node))
}
