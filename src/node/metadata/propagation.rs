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

use super::group::MetadataGroup;
use super::proposals::ProposalReply;
use crate::broker::ids::NodeId;
use crate::broker::topology::Outcome;
use crate::node::cluster::peer::{LinkState, MetadataProgress, PeerMessage};
use crate::node::metadata::replicated_state::MetadataReply;
use crate::protocol::error::AmqpError;

/// Time for which a node is up to date after its question to the leader. Long enough to elect another leader
/// in the meantime.
const UP_TO_DATE_MS: u64 = 1500;
/// After this time, the leader considers a node outdated. Longer, because clocks run at different speeds.
const EXPIRY_MS: u64 = UP_TO_DATE_MS + UP_TO_DATE_MS / 10;
/// Interval between questions to the leader, and between attempts while it does not answer.
const REFRESH_INTERVAL_MS: u64 = 200;
const RETRY_INTERVAL_MS: u64 = 50;

/// Progress of all nodes, and the answers that wait for it.
#[derive(Debug, Default)]
pub(super) struct Propagation {
    /// All nodes that may be up to date have applied the log up to this index.
    known_index: u64,
    /// Leader and applied index of the last report.
    reported: (NodeId, u64),
    /// Index of the last change with a visible effect.
    last_change_index: u64,
    /// Waiting answers, sorted by index.
    pending_replies: VecDeque<PendingReply>,
    /// Maximum delay of an answer.
    reply_timeout_ms: u64,
    /// Times of the last question, and of the last one that was answered.
    requested_at_ms: u64,
    answered_at_ms: u64,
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
    former_until_ms: u64,
    /// Term and index of the last announcement.
    announced: (u64, u64),
}

impl NodeProgress {
    fn remove_expired(&mut self, now_ms: u64) {
        self.until_ms.retain(|_, until_ms| *until_ms > now_ms);
        if self.former_until_ms <= now_ms {
            self.former_until_ms = 0;
        }
    }
}

#[derive(Debug)]
struct PendingReply {
    index: u64,
    deadline_ms: u64,
    reply: ProposalReply,
    answer: Result<MetadataReply, AmqpError>,
    outcome: Outcome,
}

impl Propagation {
    /// Without a leader, an answer waits until no node can be up to date without the change. A former leader
    /// may still answer questions for the time of an election timeout.
    pub(super) fn new(election_ms: u64) -> Self {
        Self { reply_timeout_ms: election_ms + EXPIRY_MS, ..Self::default() }
    }

    /// Records a change with a visible effect.
    pub(super) fn set_last_change(&mut self, index: u64) {
        self.last_change_index = index;
    }

    /// Returns when the next answer is due without inputs.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let first = self.pending_replies.front()?;
        let former_until_ms = Some(self.nodes.former_until_ms).filter(|until_ms| *until_ms > 0);
        self.nodes.until_ms.values().copied().chain(former_until_ms).chain([first.deadline_ms]).min()
    }
}

impl MetadataGroup {
    pub(super) fn propagation_link_changed(&mut self, node: NodeId, state: LinkState) {
        if state != LinkState::Up {
            return;
        }
        // Earlier messages may be lost.
        self.propagation.reported = (0, 0);
        self.propagation.requested_at_ms = 0;
        if self.raft.group.is_leader() {
            self.send_progress(node, MetadataProgress::Known(self.propagation.known_index));
        }
    }

    fn send_progress(&self, to: NodeId, progress: MetadataProgress) {
        self.cluster.peers.send(to, PeerMessage::MetadataProgress(progress));
    }

    /// Answers a request when all nodes know the latest change.
    pub(super) fn reply_when_propagated(
        &mut self,
        reply: ProposalReply,
        answer: Result<MetadataReply, AmqpError>,
        outcome: Outcome,
    ) {
        let index = self.propagation.last_change_index;
        let deadline_ms = self.now_ms + self.propagation.reply_timeout_ms;
        self.propagation.pending_replies.push_back(PendingReply {
            index,
            deadline_ms,
            reply,
            answer,
            outcome,
        });
    }

    /// Handles a progress message of another node.
    pub(super) fn handle_progress(&mut self, from: NodeId, message: MetadataProgress) {
        let now_ms = self.now_ms;
        let Propagation { known_index, leader_answers, answered_at_ms, nodes, .. } = &mut self.propagation;
        match message {
            MetadataProgress::Applied(applied) => {
                let known = nodes.applied.entry(from).or_default();
                *known = applied.max(*known);
            }
            MetadataProgress::Query(queried_at_ms) => {
                // The next leader must know that this node may be up to date.
                let has_started = self.state.members.nodes.get(&from).is_some_and(|member| member.run > 0);
                if has_started && self.raft.group.lease_until_ms(now_ms) > now_ms {
                    nodes.until_ms.insert(from, now_ms + EXPIRY_MS);
                    self.send_progress(
                        from,
                        MetadataProgress::Committed(queried_at_ms, self.raft.group.commit()),
                    );
                }
            }
            MetadataProgress::Committed(queried_at_ms, commit) => {
                *answered_at_ms = queried_at_ms;
                leader_answers.push_back((queried_at_ms, commit));
            }
            MetadataProgress::Known(index) => *known_index = index.max(*known_index),
        }
    }

    /// Exchanges the nodes' progress, and answers requests that all nodes know.
    pub(super) fn propagate(&mut self) {
        self.propagation.nodes.remove_expired(self.now_ms);
        if self.raft.group.is_leader() {
            self.announce_known_index();
        } else {
            self.report_progress();
        }
        self.stay_up_to_date();
        self.send_due_replies();
    }

    fn report_progress(&mut self) {
        let report = (self.leader(), self.state.applied_index());
        if report != self.propagation.reported && self.cluster.peers.is_up(report.0) {
            self.propagation.reported = report;
            self.send_progress(report.0, MetadataProgress::Applied(report.1));
        }
    }

    fn announce_known_index(&mut self) {
        let (now_ms, term, applied) = (self.now_ms, self.raft.group.term(), self.state.applied_index());
        let nodes = &mut self.propagation.nodes;
        if nodes.term != term && self.raft.group.lease_until_ms(now_ms) > now_ms {
            // No earlier leader can answer questions any more.
            (nodes.term, nodes.former_until_ms) = (term, now_ms + EXPIRY_MS);
        }
        let is_any_possible = nodes.term != term || nodes.former_until_ms > 0;
        let members = self.state.members.nodes.iter().filter(|(_, member)| is_any_possible && member.run > 0);
        let others = members
            .map(|(node, _)| node)
            .chain(nodes.until_ms.keys())
            .filter(|node| **node != self.own_run.node);
        let applied_by = others.map(|node| nodes.applied.get(node).copied().unwrap_or(0));
        let known_index = applied_by.min().unwrap_or(applied).min(applied).max(self.propagation.known_index);
        self.propagation.known_index = known_index;
        if std::mem::replace(&mut nodes.announced, (term, known_index)) != (term, known_index) {
            for node in self.state.members.nodes.keys().filter(|node| self.cluster.peers.is_up(**node)) {
                self.send_progress(*node, MetadataProgress::Known(known_index));
            }
        }
    }

    fn stay_up_to_date(&mut self) {
        let is_leader = self.raft.group.lease_until_ms(self.now_ms) > self.now_ms;
        let is_sole_voter = is_leader && self.raft.group.is_sole_voter();
        // Until now, no change could happen without this node. From now on, the others can commit without it.
        let was_sole_voter = std::mem::replace(&mut self.propagation.was_sole_voter, is_sole_voter);
        if is_sole_voter {
            self.cluster.set_up_to_date_until_ms(u64::MAX);
        } else if is_leader && self.state.applied_index() >= self.raft.group.commit() || was_sole_voter {
            // The others can commit changes that a leader with a stalled disk has not applied.
            self.cluster.set_up_to_date_until_ms(self.now_ms + UP_TO_DATE_MS);
        }
        if is_leader {
            return;
        }
        self.query_leader();
        let applied = self.state.applied_index();
        while let Some((queried_at_ms, _)) =
            self.propagation.leader_answers.front().filter(|(_, commit)| *commit <= applied)
        {
            self.cluster.set_up_to_date_until_ms(queried_at_ms + UP_TO_DATE_MS);
            self.propagation.leader_answers.pop_front();
        }
    }

    fn query_leader(&mut self) {
        let leader = self.leader();
        let Propagation { requested_at_ms, answered_at_ms, .. } = &mut self.propagation;
        let is_answered = answered_at_ms == requested_at_ms;
        let interval_ms = if is_answered { REFRESH_INTERVAL_MS } else { RETRY_INTERVAL_MS };
        if self.now_ms >= *requested_at_ms + interval_ms && self.cluster.peers.is_up(leader) {
            *requested_at_ms = self.now_ms;
            self.send_progress(leader, MetadataProgress::Query(self.now_ms));
        }
    }

    fn send_due_replies(&mut self) {
        let now_ms = self.now_ms;
        let Propagation { pending_replies, known_index, .. } = &mut self.propagation;
        let is_due = |pending: &PendingReply| pending.index <= *known_index || pending.deadline_ms <= now_ms;
        while pending_replies.front().is_some_and(is_due)
            && let Some(PendingReply { reply, answer, outcome, .. }) = pending_replies.pop_front()
        {
            reply.send(answer, outcome);
        }
    }
}
