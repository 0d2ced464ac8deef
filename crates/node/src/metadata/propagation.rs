//! Delays the answer to a change until all nodes know it. Otherwise, the client could publish through another
//! node that does not know its new queue or binding yet: the message would be confirmed, but missing in the
//! queue.
//!
//! The leader decides until when a node is up to date. Each node regularly asks it for the committed index.
//! After the node has applied the log up to there, it is up to date until [`UP_TO_DATE_MS`] after its question.
//! Otherwise it confirms no messages.
//!
//! Each node reports to the leader which index it has applied. The leader announces the index that all nodes
//! know that may be up to date, and requests up to this index are answered. So a node that is unreachable or
//! stuck is waited for until its time has expired. The reason does not matter: it may still serve clients even
//! if it refuses connections.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_core::broker::ids::NodeId;
use warren_core::broker::topology::Outcome;
use warren_core::protocol::error::AmqpError;
use warren_replication::{Damage, Group};

use super::reply::CommandReplyTo;
use crate::base::inputs::AppliedCommand;
use crate::cluster::handle::Cluster;
use crate::cluster::metadata_command::MetadataReply;
use crate::cluster::peer::{MetadataProgress, PeerMessage};
use crate::metadata::replicated_state::MetadataState;

/// Time for which a node is up to date after its question to the leader. Long enough to elect another leader
/// in the meantime.
const UP_TO_DATE_MS: u64 = 1500;
/// After this time, the leader considers a node outdated. Longer, because clocks run at different speeds.
const EXPIRY_MS: u64 = UP_TO_DATE_MS + UP_TO_DATE_MS / 10;
/// Interval between questions to the leader, and between attempts while it does not answer.
const REFRESH_INTERVAL_MS: u64 = 200;
const RETRY_INTERVAL_MS: u64 = 50;

/// Progress of all nodes, and the answers that wait for it.
pub(super) struct Propagation {
    cluster: Arc<Cluster>,
    /// All nodes that may be up to date have applied the log up to this index.
    known_index: u64,
    /// Leader and applied index of the last report.
    reported: Option<(NodeId, u64)>,
    /// Index of the last change with a visible effect.
    last_change_index: u64,
    /// Waiting answers, sorted by index.
    pending_replies: VecDeque<PendingReply>,
    /// Maximum delay of an answer.
    reply_timeout_ms: u64,
    /// Times of the last question, and of the last one that was answered.
    requested_at_ms: Option<u64>,
    answered_at_ms: Option<u64>,
    /// Whether this node was the only voter in the last round.
    was_sole_voter: bool,
    /// Answers of the leader: time of the question, and commit index.
    leader_answers: VecDeque<(u64, u64)>,
    nodes: NodeProgress,
}

/// The leader's view of the other nodes.
#[derive(Debug, Default)]
struct NodeProgress {
    /// Applied index by node. It stays valid when a node restarts, because the node is not up to date before it
    /// has applied the committed log again.
    applied: BTreeMap<NodeId, u64>,
    /// Until when each node may be up to date. Expired times are removed.
    until_ms: BTreeMap<NodeId, u64>,
    /// Term in which this node became leader, and until when earlier leaders' answers may be valid.
    term: u64,
    former_until_ms: Option<u64>,
    /// Term and index of the last announcement.
    announced: (u64, u64),
}

impl NodeProgress {
    fn remove_expired(&mut self, now_ms: u64) {
        self.until_ms.retain(|_, until_ms| *until_ms > now_ms);
        self.former_until_ms.take_if(|until_ms| *until_ms <= now_ms);
    }
}

#[derive(Debug)]
struct PendingReply {
    index: u64,
    deadline_ms: u64,
    reply: CommandReplyTo,
    answer: Result<MetadataReply, AmqpError>,
    outcome: Outcome,
}

impl Propagation {
    /// Without a leader, an answer waits until no node can be up to date without the change. A former leader
    /// may still answer questions for the time of an election timeout.
    pub(super) fn new(cluster: Arc<Cluster>, election_ms: u64) -> Self {
        Self {
            cluster,
            known_index: 0,
            reported: None,
            last_change_index: 0,
            pending_replies: VecDeque::new(),
            reply_timeout_ms: election_ms + EXPIRY_MS,
            requested_at_ms: None,
            answered_at_ms: None,
            was_sole_voter: false,
            leader_answers: VecDeque::new(),
            nodes: NodeProgress::default(),
        }
    }

    /// Records a change with a visible effect.
    pub(super) fn set_last_change(&mut self, index: u64) {
        self.last_change_index = index;
    }

    /// Returns when the next answer is due without inputs.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let first = self.pending_replies.front()?;
        self.nodes
            .until_ms
            .values()
            .copied()
            .chain(self.nodes.former_until_ms)
            .chain([first.deadline_ms])
            .min()
    }

    pub(super) fn link_restored(&mut self, node: NodeId, is_leader: bool) {
        // Earlier messages may be lost.
        self.reported = None;
        self.requested_at_ms = None;
        if is_leader {
            self.send_progress(node, MetadataProgress::Known(self.known_index));
        }
    }

    /// Answers a request when all nodes know the latest change.
    pub(super) fn reply_when_known(
        &mut self,
        reply: CommandReplyTo,
        answer: Result<MetadataReply, AmqpError>,
        outcome: Outcome,
        now_ms: u64,
    ) {
        let (index, deadline_ms) = (self.last_change_index, now_ms + self.reply_timeout_ms);
        self.pending_replies.push_back(PendingReply { index, deadline_ms, reply, answer, outcome });
    }

    fn send_progress(&self, to: NodeId, progress: MetadataProgress) {
        self.cluster.peers.send(to, PeerMessage::MetadataProgress(progress));
    }

    /// Handles a progress message of another node.
    pub(super) fn handle_progress(
        &mut self,
        from: NodeId,
        message: MetadataProgress,
        group: &Group,
        state: &MetadataState,
        now_ms: u64,
    ) {
        let Self { known_index, leader_answers, answered_at_ms, nodes, .. } = self;
        match message {
            MetadataProgress::Applied(applied) => {
                let known = nodes.applied.entry(from).or_default();
                *known = applied.max(*known);
            }
            MetadataProgress::Query(queried_at_ms) => {
                // The next leader must know that this node may be up to date.
                let has_started = state.members.nodes.get(&from).is_some_and(|member| member.run > 0);
                if has_started && group.lease_until_ms(now_ms) > now_ms {
                    nodes.until_ms.insert(from, now_ms + EXPIRY_MS);
                    self.send_progress(from, MetadataProgress::Committed(queried_at_ms, group.commit()));
                }
            }
            MetadataProgress::Committed(queried_at_ms, commit) => {
                *answered_at_ms = Some(queried_at_ms);
                leader_answers.push_back((queried_at_ms, commit));
            }
            MetadataProgress::Known(index) => *known_index = index.max(*known_index),
        }
    }

    /// Exchanges the nodes' progress, and answers requests that all nodes know.
    pub(super) fn round(
        &mut self,
        group: &Group,
        state: &MetadataState,
        leader: Option<NodeId>,
        now_ms: u64,
    ) {
        self.nodes.remove_expired(now_ms);
        if group.damage() == Damage::Diverged {
            // The applied index counts entries of another history, so it says nothing about the leader's.
            self.leader_answers.clear();
            return self.send_due_replies(now_ms);
        }
        if group.is_leader() {
            self.announce_known_index(group, state, now_ms);
        } else if let Some(leader) = leader {
            self.report_progress(leader, state.applied_index());
        }
        self.stay_up_to_date(group, state.applied_index(), leader, now_ms);
        self.send_due_replies(now_ms);
    }

    fn report_progress(&mut self, leader: NodeId, applied: u64) {
        if self.reported != Some((leader, applied)) && self.cluster.peers.is_up(leader) {
            self.reported = Some((leader, applied));
            self.send_progress(leader, MetadataProgress::Applied(applied));
        }
    }

    fn announce_known_index(&mut self, group: &Group, state: &MetadataState, now_ms: u64) {
        let (term, applied) = (group.term(), state.applied_index());
        let nodes = &mut self.nodes;
        if nodes.term != term && group.lease_until_ms(now_ms) > now_ms {
            // No earlier leader can answer questions any more.
            (nodes.term, nodes.former_until_ms) = (term, Some(now_ms + EXPIRY_MS));
        }
        let is_any_possible = nodes.term != term || nodes.former_until_ms.is_some();
        let members = state.members.nodes.iter().filter(|(_, member)| is_any_possible && member.run > 0);
        let others = members
            .map(|(node, _)| node)
            .chain(nodes.until_ms.keys())
            .filter(|node| **node != self.cluster.own_node());
        let applied_by = others.map(|node| nodes.applied.get(node).copied().unwrap_or(0));
        let known_index = applied_by.min().unwrap_or(applied).min(applied).max(self.known_index);
        self.known_index = known_index;
        if std::mem::replace(&mut nodes.announced, (term, known_index)) != (term, known_index) {
            for node in state.members.nodes.keys().filter(|node| self.cluster.peers.is_up(**node)) {
                self.send_progress(*node, MetadataProgress::Known(known_index));
            }
        }
    }

    fn stay_up_to_date(&mut self, group: &Group, applied: u64, leader: Option<NodeId>, now_ms: u64) {
        let is_leader = group.lease_until_ms(now_ms) > now_ms;
        let is_sole_voter = is_leader && group.is_sole_voter();
        // Until now, no change could happen without this node. From now on, the others can commit without it.
        let was_sole_voter = std::mem::replace(&mut self.was_sole_voter, is_sole_voter);
        if is_sole_voter {
            self.cluster.state.set_up_to_date_until_ms(u64::MAX);
        } else if is_leader && applied >= group.commit() || was_sole_voter {
            // The others can commit changes that a leader with a stalled disk has not applied.
            self.cluster.state.set_up_to_date_until_ms(now_ms + UP_TO_DATE_MS);
        }
        if is_leader {
            return;
        }
        if let Some(leader) = leader {
            self.query_leader(leader, now_ms);
        }
        while let Some((queried_at_ms, _)) =
            self.leader_answers.front().filter(|(_, commit)| *commit <= applied)
        {
            self.cluster.state.set_up_to_date_until_ms(queried_at_ms + UP_TO_DATE_MS);
            self.leader_answers.pop_front();
        }
    }

    fn query_leader(&mut self, leader: NodeId, now_ms: u64) {
        let is_answered = self.answered_at_ms == self.requested_at_ms;
        let interval_ms = if is_answered { REFRESH_INTERVAL_MS } else { RETRY_INTERVAL_MS };
        let is_due = self.requested_at_ms.is_none_or(|at_ms| now_ms >= at_ms + interval_ms);
        if is_due && self.cluster.peers.is_up(leader) {
            self.requested_at_ms = Some(now_ms);
            self.send_progress(leader, MetadataProgress::Query(now_ms));
        }
    }

    fn send_due_replies(&mut self, now_ms: u64) {
        let Self { pending_replies, known_index, .. } = self;
        let is_due = |pending: &PendingReply| pending.index <= *known_index || pending.deadline_ms <= now_ms;
        while pending_replies.front().is_some_and(is_due)
            && let Some(PendingReply { reply, answer, outcome, .. }) = pending_replies.pop_front()
        {
            // Already committed by the group, so there is no local log index to wait for.
            reply.send(answer, AppliedCommand { outcome, log_index: None });
        }
    }
}
