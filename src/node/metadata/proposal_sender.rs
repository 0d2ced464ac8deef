//! Sends proposals to the leader or, on the leader, adds them to the log.

use bytes::Bytes;

use super::group::MetadataGroup;
use crate::broker::ids::NodeId;
use crate::node::cluster::peer::PeerMessage;
use crate::node::metadata::replicated_state::MetadataEntry;
use crate::replication::{Group, GroupError};

/// Maximum size of a log entry with several commands.
const ENTRY_BYTES: usize = 256 * 1024;
/// Pause after a rejected proposal.
pub(super) const RETRY_PAUSE_MS: u64 = 20;

impl MetadataGroup {
    /// Returns the leader of the metadata group; 0 if unknown.
    pub(super) fn leader(&self) -> NodeId {
        let raft_leader = self.raft.group.leader();
        if self.raft.group.is_leader() {
            self.own_run.node
        } else if raft_leader != 0 && raft_leader != self.own_run.node {
            raft_leader
        } else if self.reported_leader.1 >= self.raft.group.term()
            && self.reported_leader.0 != self.own_run.node
        {
            self.reported_leader.0
        } else {
            0
        }
    }

    pub(super) fn send_proposals(&mut self) {
        let leader = (self.leader(), self.raft.group.term());
        if leader != self.proposal_leader {
            self.proposal_leader = leader;
            self.paused_until_ms = 0;
            self.proposals.resend_all();
        }
        if self.raft.group.is_leader() {
            return self.propose();
        }
        for (from, number, _) in std::mem::take(&mut self.forwarded) {
            self.cluster.peers.send(from, PeerMessage::ProposalRejected(number, leader.0));
        }
        if leader.0 == 0 || self.now_ms < self.paused_until_ms || !self.cluster.peers.is_up(leader.0) {
            return;
        }
        while let Some(batch) = self.proposals.next_batch(self.now_ms) {
            // There is no answer; the command is applied after its commit.
            self.cluster.peers.send(leader.0, PeerMessage::Propose(0, Bytes::from(batch)));
        }
    }

    /// Combines all proposals into as few log entries as possible. Called on the leader.
    fn propose(&mut self) {
        let mut entry: Vec<u8> = Vec::new();
        let mut rejection = None;
        if self.now_ms >= self.paused_until_ms {
            while rejection.is_none()
                && self.raft.group.can_propose().is_ok()
                && let Some(batch) = self.proposals.next_batch(self.now_ms)
            {
                rejection = append_commands(&mut self.raft.group, &mut entry, &batch).err();
            }
        }
        for (from, number, entries) in std::mem::take(&mut self.forwarded) {
            if !are_from(from, &entries) {
                tracing::warn!(from, "ignoring proposals that are malformed or from another node");
                continue;
            }
            let result = match rejection {
                None => self.raft.group.can_propose(),
                Some(reason) => Err(reason),
            };
            match result.and_then(|()| append_commands(&mut self.raft.group, &mut entry, &entries)) {
                Ok(()) => {}
                Err(_) => self.cluster.peers.send(from, PeerMessage::ProposalRejected(number, 0)),
            }
        }
        if !entry.is_empty() && self.raft.group.propose(entry).is_err() {
            rejection = Some(GroupError::NotLeader);
        }
        if rejection.is_some() {
            self.paused_until_ms = self.now_ms + RETRY_PAUSE_MS;
            self.proposals.resend_all();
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
