//! Delays the answer to a change until all nodes know it. Otherwise, the client could publish through another
//! node that does not know its new queue or binding yet: the message would be confirmed, but missing in the
//! queue.
//!
//! The leader decides until when a node is up to date. Each node regularly asks it for a lease, and gets the committed
//! index. After the node has applied the log up to there, it is up to date until [`UP_TO_DATE_MS`] after its question.
//! Otherwise it confirms no messages.
//!
//! Each node reports to the leader which index it has applied. The leader announces the index that all nodes know that
//! may be up to date, and only requests up to this index are answered. So a node that is unreachable or stuck is waited
//! for until its last lease without the change has expired. The reason does not matter: it may still serve clients even
//! if it refuses connections.
//!
//! A node that is busy with an entry gets the announced index instead of the committed one. It stays up to date, since
//! no client has an answer for that entry, and the answers wait for it. Otherwise one tenant's deletion of a huge vhost
//! would stop the confirms of all others on every node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_broker::ids::NodeId;
use warren_broker::topology::Outcome;
use warren_node::base::inputs::AppliedCommand;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;
use warren_replication::{Damage, Group};

use super::proposals::{NO_MAJORITY, PROPOSAL_TIMEOUT_MS};
use super::reply::CommandReplyTo;
use crate::handle::Cluster;
use crate::metadata::replicated_state::MetadataState;
use crate::metadata_command::MetadataReply;
use crate::peer::{MetadataProgress, PeerMessage};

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
    /// Times of the last question, and of the last one that was answered.
    requested_at_ms: Option<u64>,
    answered_at_ms: Option<u64>,
    /// Whether this node was the only voter in the last round.
    was_sole_voter: bool,
    /// Answers of the leader: time of the question, and the index to apply.
    leader_answers: Vec<(u64, u64)>,
    nodes: NodeProgress,
}

/// The leader's view of the other nodes.
#[derive(Debug, Default)]
struct NodeProgress {
    /// Applied index by node. It stays valid when a node restarts, because the node is not up to date before it
    /// has applied the committed log again.
    applied: BTreeMap<NodeId, u64>,
    /// The leases that have not expired, the oldest first.
    leases: VecDeque<Lease>,
    /// Term in which this node became leader, an index that includes all announcements of earlier leaders, and until
    /// when their leases may be valid.
    term: u64,
    former_index: u64,
    former_until_ms: Option<u64>,
    /// Term and index of the last announcement.
    announced: (u64, u64),
}

/// A node may be up to date until `until_ms`, but only after it has applied the log up to `index`.
#[derive(Debug)]
struct Lease {
    node: NodeId,
    index: u64,
    until_ms: u64,
}

impl NodeProgress {
    fn applied_by(&self, node: NodeId) -> u64 {
        self.applied.get(&node).copied().unwrap_or(0)
    }

    fn remove_expired(&mut self, now_ms: u64) {
        self.leases.retain(|lease| lease.until_ms > now_ms);
        self.former_until_ms.take_if(|until_ms| *until_ms <= now_ms);
    }
}

#[derive(Debug)]
struct PendingReply {
    index: u64,
    applied_at_ms: u64,
    reply: CommandReplyTo,
    answer: Result<MetadataReply, AmqpError>,
    outcome: Outcome,
}

impl Propagation {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            known_index: 0,
            reported: None,
            last_change_index: 0,
            pending_replies: VecDeque::new(),
            requested_at_ms: None,
            answered_at_ms: None,
            was_sole_voter: false,
            leader_answers: Vec::new(),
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
        let first_expiry_ms = self.nodes.leases.front().map(|lease| lease.until_ms);
        let times = [first_expiry_ms, self.nodes.former_until_ms, self.deadline_ms(first)];
        times.into_iter().flatten().min()
    }

    /// Whether the leader has answered recently, so that no question must be repeated soon.
    pub(super) fn is_fresh(&self, now_ms: u64) -> bool {
        self.cluster.state.is_up_to_date(now_ms + UP_TO_DATE_MS - 2 * REFRESH_INTERVAL_MS)
    }

    /// Returns when a request fails because this node has lost the leader. It must not succeed instead: the leader may
    /// still give leases without the change to a node that is busy with it.
    fn deadline_ms(&self, pending: &PendingReply) -> Option<u64> {
        pending.applied_at_ms.max(self.cluster.state.up_to_date_until_ms()).checked_add(PROPOSAL_TIMEOUT_MS)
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
        let index = self.last_change_index;
        self.pending_replies.push_back(PendingReply { index, applied_at_ms: now_ms, reply, answer, outcome });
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
        match message {
            MetadataProgress::Applied(applied) => {
                let known = self.nodes.applied.entry(from).or_default();
                *known = applied.max(*known);
            }
            MetadataProgress::Query(queried_at_ms) | MetadataProgress::QueryWhileApplying(queried_at_ms) => {
                // The next leader must know that this node may be up to date.
                let has_started = state.members.nodes.get(&from).is_some_and(|member| member.run > 0);
                if has_started && group.lease_until_ms(now_ms) > now_ms {
                    let is_applying = matches!(message, MetadataProgress::QueryWhileApplying(_));
                    let index = self.grant_lease(from, group, is_applying, now_ms);
                    self.send_progress(from, MetadataProgress::Committed(queried_at_ms, index));
                    // Repeated, because a request does not time out while its node gets leases. It would hang after a
                    // lost announcement.
                    self.send_progress(from, MetadataProgress::Known(self.known_index));
                }
            }
            MetadataProgress::Committed(queried_at_ms, index) => {
                self.answered_at_ms = Some(queried_at_ms);
                self.leader_answers.push((queried_at_ms, index));
            }
            MetadataProgress::Known(index) => self.known_index = index.max(self.known_index),
        }
    }

    /// Records a lease, and returns the index that its node must apply first.
    fn grant_lease(&mut self, node: NodeId, group: &Group, is_applying: bool, now_ms: u64) -> u64 {
        let index = self.index_for_lease(node, group, is_applying);
        self.nodes.leases.push_back(Lease { node, index, until_ms: now_ms + EXPIRY_MS });
        index
    }

    /// Returns an index that includes every change for which a client may have an answer. Only a leader knows one.
    fn index_for_lease(&self, node: NodeId, group: &Group, is_applying: bool) -> u64 {
        let announced = self.known_index.max(self.nodes.former_index);
        // A lease for the announced index holds back all later answers, so a node that is still catching up gets none.
        let keeps_up =
            is_applying && self.nodes.term == group.term() && self.nodes.applied_by(node) >= announced;
        if keeps_up { announced } else { group.commit() }
    }

    /// Exchanges the nodes' progress, and answers requests that all nodes know. `is_applying` says whether this node is
    /// busy with committed entries.
    pub(super) fn round(
        &mut self,
        group: &Group,
        state: &MetadataState,
        leader: Option<NodeId>,
        is_applying: bool,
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
        self.stay_up_to_date(group, state.applied_index(), leader, is_applying, now_ms);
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
        let (has_lease, is_up_to_date) =
            (group.lease_until_ms(now_ms) > now_ms, self.cluster.state.is_up_to_date(now_ms));
        let nodes = &mut self.nodes;
        nodes.applied.insert(self.cluster.own_node(), applied);
        if nodes.term != term && has_lease {
            // No earlier leader can give leases any more, or announce an index that this node lacks.
            (nodes.term, nodes.former_until_ms) = (term, Some(now_ms + EXPIRY_MS));
            nodes.former_index = if is_up_to_date { applied } else { group.commit() };
        }
        // Without the lease of Raft, a later leader may exist and give leases.
        let is_any_possible = !has_lease || nodes.former_until_ms.is_some();
        let members = state.members.nodes.iter().filter(|(_, member)| is_any_possible && member.run > 0);
        let others = members.map(|(node, _)| *node).filter(|node| *node != self.cluster.own_node());
        let with_former_leases = others.map(|node| nodes.applied_by(node));
        let with_leases = nodes.leases.iter().map(|lease| lease.index.max(nodes.applied_by(lease.node)));
        let own = (is_any_possible || is_up_to_date).then_some(applied);
        let lowest = with_former_leases.chain(with_leases).chain(own).fold(group.commit(), u64::min);
        let known_index = lowest.max(self.known_index);
        self.known_index = known_index;
        if std::mem::replace(&mut nodes.announced, (term, known_index)) != (term, known_index) {
            for node in state.members.nodes.keys().filter(|node| self.cluster.peers.is_up(**node)) {
                self.send_progress(*node, MetadataProgress::Known(known_index));
            }
        }
    }

    fn stay_up_to_date(
        &mut self,
        group: &Group,
        applied: u64,
        leader: Option<NodeId>,
        is_applying: bool,
        now_ms: u64,
    ) {
        let is_leader = group.lease_until_ms(now_ms) > now_ms;
        // A leader that has just started, or whose disk stalls, may not have applied what is committed.
        let has_own_lease =
            is_leader && applied >= self.index_for_lease(self.cluster.own_node(), group, is_applying);
        let is_sole_voter = has_own_lease && group.is_sole_voter();
        // Until now, no change could happen without this node. From now on, the others can commit without it.
        let was_sole_voter = std::mem::replace(&mut self.was_sole_voter, is_sole_voter);
        if is_sole_voter {
            self.cluster.state.set_up_to_date_until_ms(u64::MAX);
        } else if has_own_lease || was_sole_voter {
            self.cluster.state.set_up_to_date_until_ms(now_ms + UP_TO_DATE_MS);
        }
        if is_leader && !has_own_lease && self.leader_answers.is_empty() {
            // While clients declare, the committed index may stay ahead of the leader, which would then confirm nothing.
            // So the leader gives itself a lease for a fixed index, as it does for the other nodes.
            let index = self.grant_lease(self.cluster.own_node(), group, is_applying, now_ms);
            self.leader_answers.push((now_ms, index));
        } else if let Some(leader) = leader.filter(|_| !is_leader) {
            self.query_leader(leader, is_applying, now_ms);
        }
        let state = &self.cluster.state;
        self.leader_answers.retain(|&(queried_at_ms, index)| {
            let until_ms = queried_at_ms + UP_TO_DATE_MS;
            if index <= applied {
                state.set_up_to_date_until_ms(until_ms.max(state.up_to_date_until_ms()));
            }
            index > applied && until_ms > now_ms
        });
    }

    fn query_leader(&mut self, leader: NodeId, is_applying: bool, now_ms: u64) {
        let is_answered = self.answered_at_ms == self.requested_at_ms;
        let interval_ms = if is_answered { REFRESH_INTERVAL_MS } else { RETRY_INTERVAL_MS };
        // At these multiples, the question shares a write with the responses to heartbeats.
        let is_due =
            self.requested_at_ms.is_none_or(|at_ms| now_ms >= (at_ms + 1).next_multiple_of(interval_ms));
        if is_due && self.cluster.peers.is_up(leader) {
            self.requested_at_ms = Some(now_ms);
            let query =
                if is_applying { MetadataProgress::QueryWhileApplying } else { MetadataProgress::Query };
            self.send_progress(leader, query(now_ms));
        }
    }

    fn send_due_replies(&mut self, now_ms: u64) {
        while let Some(first) = self.pending_replies.front()
            && (first.index <= self.known_index
                || self.deadline_ms(first).is_some_and(|at_ms| at_ms <= now_ms))
            && let Some(PendingReply { index, reply, mut answer, outcome, .. }) =
                self.pending_replies.pop_front()
        {
            if index > self.known_index {
                answer =
                    answer.and_then(|_| Err(AmqpError::connection(ReplyCode::InternalError, NO_MAJORITY)));
            }
            // Already committed by the group, so there is no local log index to wait for.
            reply.send(answer, AppliedCommand { outcome, log_index: None });
        }
    }
}
