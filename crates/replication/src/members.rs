//! Members of a group: their progress, and membership changes.
//!
//! A new node joins as a learner and becomes a voter when it has caught up. Voters change together through
//! joint consensus, in which majorities of both the old and the new voters must agree. A leader that will be
//! removed transfers leadership first.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use raft::{ProgressState, StateRole};
use serde::{Deserialize, Serialize};
use warren_broker::ids::NodeId;

use super::group::{Group, GroupError};
use super::record::Membership;

/// A learner has caught up when it lacks fewer bytes than this.
const CAUGHT_UP_LAG_BYTES_MAX: u64 = 1 << 20;

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// Members that count for majorities, sorted.
    pub voters: Vec<NodeId>,
    /// Members that receive all entries but do not vote, sorted.
    pub learners: Vec<NodeId>,
    /// Whether a change is in progress that needs majorities of the old and the new voters, or the current
    /// members are not persisted yet. In the latter case this node might need the removed members again after
    /// a restart.
    pub is_changing: bool,
    /// Index of the entry that made them the members.
    pub version: u64,
}

/// A membership change, with the version of the members for which it was planned.
///
/// The planner sees the group from outside, and its view may be outdated or incomplete. So only voters named
/// in `leaving` are removed, and the change is rejected if the members have changed since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct MembersChange {
    /// [`Members::version`] of the members for which the change was planned.
    pub from: u64,
    /// The new voters.
    pub voters: Vec<NodeId>,
    /// The new learners.
    pub learners: Vec<NodeId>,
    /// Voters to be demoted or removed, and learners to be removed. Those that are not in `learners` are
    /// removed.
    pub leaving: Vec<NodeId>,
}

impl Members {
    /// Returns the change from these members to others. Voters and learners that are not listed leave.
    pub fn change_to(&self, voters: &[NodeId], learners: &[NodeId]) -> MembersChange {
        let members = self.voters.iter().chain(&self.learners);
        let leaving = members.filter(|node| !voters.contains(node)).copied().collect();
        MembersChange { from: self.version, voters: voters.to_vec(), learners: learners.to_vec(), leaving }
    }
}

/// Progress of a member, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member.
    pub node: NodeId,
    /// Whether it counts for majorities.
    pub is_voter: bool,
    /// Index of the last entry that it has synced.
    pub matched: u64,
    /// Number of entries it lacks.
    pub lag_entries: u64,
    /// Size of these entries in bytes.
    pub lag_bytes: u64,
    /// Whether it has sent a message recently, is not damaged, and lacks only entries that are in flight.
    pub is_in_sync: bool,
    /// Whether a snapshot is being sent to it.
    pub is_receiving_snapshot: bool,
}

/// The members that a change should result in.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetMembers {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    leaving: BTreeSet<u64>,
}

impl Group {
    /// Returns the members known to this node.
    #[must_use]
    pub fn members(&self) -> Members {
        let Membership { index, state } = &self.raw.store().members;
        let learners = [&state.learners[..], &state.learners_next[..]].concat();
        Members {
            voters: sorted_nodes(&state.voters),
            learners: sorted_nodes(&learners),
            is_changing: !state.voters_outgoing.is_empty() || !self.log_writer.has_synced_members(*index),
            version: *index,
        }
    }

    /// Returns the progress of all members, sorted by node. Empty if this member is not the leader.
    #[must_use]
    pub fn member_progress(&self) -> Vec<MemberProgress> {
        if !self.is_current_leader() {
            return Vec::new();
        }
        let mut all: Vec<_> =
            self.raw.raft.prs().iter().filter_map(|(id, _)| self.progress_of(*id)).collect();
        all.sort_unstable_by_key(|member| member.node);
        all
    }

    fn progress_of(&self, id: u64) -> Option<MemberProgress> {
        let progress = self.raw.raft.prs().get(id)?;
        let node = NodeId::try_from(id).ok()?;
        let last = self.last_index();
        let lag_bytes = self.raw.store().entries.bytes_between(progress.matched, last);
        let is_receiving_snapshot = self.snapshots.is_in_progress(node);
        Some(MemberProgress {
            node,
            is_voter: is_voter(&self.raw.store().members.state, id),
            matched: progress.matched,
            lag_entries: last.saturating_sub(progress.matched),
            lag_bytes,
            is_in_sync: if id == self.own_id() {
                self.is_intact()
            } else {
                self.has_caught_up(id) && !is_receiving_snapshot
            },
            is_receiving_snapshot,
        })
    }

    /// Changes the members. Returns true if they are the current ones already. Otherwise the change continues
    /// step by step while this member is the leader. It may be requested again, also from a later leader.
    ///
    /// # Errors
    /// If this member is not the leader, there would be no voters, a current voter is neither kept nor in
    /// `leaving`, or the members have changed since the change was planned.
    pub fn set_members(&mut self, change: &MembersChange) -> Result<bool, GroupError> {
        if !self.is_current_leader() {
            return Err(GroupError::NotLeader);
        }
        let Membership { index, state } = &self.raw.store().members;
        if change.from != *index || !state.voters_outgoing.is_empty() || self.raw.raft.has_pending_conf() {
            return Err(GroupError::Outdated);
        }
        let target = TargetMembers::of(change, state);
        if target.voters.is_empty() || target.voters.contains(&0) || !target.accounts_for(&state.voters) {
            return Err(GroupError::Invalid);
        }
        self.target_members = Some(target);
        self.advance_members_change();
        Ok(self.target_members.is_none())
    }

    /// Makes this node the only member, with all entries in its log. An operator orders this after the other
    /// members were lost for good. They may have confirmed entries that this node lacks, so they must never
    /// take part in the group again. A damaged member continues with what is readable.
    ///
    /// # Errors
    /// If this node is not a member or lacks a snapshot; see [`recreate`](Self::recreate).
    pub fn continue_alone(&mut self) -> Result<(), GroupError> {
        let (own_id, last, term) = (self.own_id(), self.last_index(), self.term());
        if !self.is_member() || self.restoring || last == 0 {
            return Err(GroupError::Invalid);
        }
        self.accept_loss();
        self.raw.raft.become_follower(term, 0);
        let leave_joint = ConfChangeV2::default();
        if !self.raw.store().members.state.voters_outgoing.is_empty() {
            self.raw.apply_conf_change(&leave_joint).map_err(|_| GroupError::Invalid)?;
        }
        let others: Vec<_> =
            self.raw.raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != own_id).collect();
        let removals = others.into_iter().map(|id| single_change(id, ConfChangeType::RemoveNode));
        let changes = removals.chain([single_change(own_id, ConfChangeType::AddNode)]).collect();
        let mut change = ConfChangeV2 { changes, ..ConfChangeV2::default() };
        change.set_transition(ConfChangeTransition::Explicit);
        self.raw.apply_conf_change(&change).map_err(|_| GroupError::Invalid)?;
        let state = self.raw.apply_conf_change(&leave_joint).map_err(|_| GroupError::Invalid)?;
        // Replaces all membership changes in the log, also uncommitted ones.
        self.raw.mut_store().members = Membership { index: last, state };
        self.log_writer.request_state();
        self.align_timeout();
        self.campaign(self.now_ms);
        Ok(())
    }

    /// Takes the next step of a membership change.
    pub(super) fn advance_members_change(&mut self) {
        let raft = &self.raw.raft;
        if !self.is_current_leader() || raft.lead_transferee.is_some() || raft.has_pending_conf() {
            return;
        }
        let state = &self.raw.store().members.state;
        if !state.voters_outgoing.is_empty() {
            self.propose_change(ConfChangeV2::default());
            return;
        }
        let Some(target) = self.target_members.clone() else { return };
        let step = self.next_step(state, &target);
        match step {
            MembersStep::Done => self.target_members = None,
            MembersStep::Wait => {}
            MembersStep::Change(changes) => self.propose_change(joint_change(changes)),
            MembersStep::HandOver(to) => self.raw.transfer_leader(to),
        }
    }

    /// Returns whether a membership change is planned, proposed or incomplete.
    pub fn is_changing(&self) -> bool {
        let Membership { index, .. } = &self.raw.store().members;
        let is_proposed = self.raw.store().entries.last_member_change() > *index;
        self.target_members.is_some() || is_proposed || self.members().is_changing
    }

    fn next_step(&self, state: &ConfState, target: &TargetMembers) -> MembersStep {
        let voters: BTreeSet<_> = state.voters.iter().copied().collect();
        let learners: BTreeSet<_> = state.learners.iter().copied().collect();
        if voters == target.voters && learners == target.learners {
            return MembersStep::Done;
        }
        let target_nodes = target.voters.union(&target.learners);
        let new: Vec<_> =
            target_nodes.filter(|node| !voters.contains(node) && !learners.contains(node)).collect();
        if !new.is_empty() {
            return MembersStep::Change(
                new.into_iter().map(|node| single_change(*node, ConfChangeType::AddLearnerNode)).collect(),
            );
        }
        if target.voters.difference(&voters).any(|node| !self.has_caught_up(*node)) {
            return MembersStep::Wait;
        }
        let mut new_voters = target.voters.clone();
        if !new_voters.contains(&self.own_id()) {
            if let Some(best) = self.best_successor(target.voters.intersection(&voters)) {
                return MembersStep::HandOver(best);
            }
            new_voters.insert(self.own_id());
        }
        let mut changes = Vec::new();
        for node in voters.union(&learners) {
            let kind = match (new_voters.contains(node), target.learners.contains(node)) {
                (true, _) if voters.contains(node) => continue,
                (true, _) => ConfChangeType::AddNode,
                (false, true) if learners.contains(node) => continue,
                (false, true) => ConfChangeType::AddLearnerNode,
                (false, false) => ConfChangeType::RemoveNode,
            };
            changes.push(single_change(*node, kind));
        }
        if changes.is_empty() || !self.is_safe_change(&voters, &new_voters, target) {
            return MembersStep::Wait;
        }
        MembersStep::Change(changes)
    }

    /// Returns whether only voters in `leaving` are removed, and a majority of the remaining ones has caught
    /// up.
    fn is_safe_change(
        &self,
        voters: &BTreeSet<u64>,
        new_voters: &BTreeSet<u64>,
        target: &TargetMembers,
    ) -> bool {
        let ready =
            new_voters.iter().filter(|node| **node == self.own_id() || self.has_caught_up(**node)).count();
        voters.difference(new_voters).all(|node| target.leaving.contains(node))
            && ready > new_voters.len() / 2
    }

    /// A member that has all entries receives nothing after a reconnect, so its state remains `Probe` until
    /// the next entry.
    pub(super) fn has_caught_up(&self, id: u64) -> bool {
        let Some(progress) = self.raw.raft.prs().get(id) else { return false };
        let last = self.last_index();
        let lag_bytes = self.raw.store().entries.bytes_between(progress.matched, last);
        let is_close = progress.state == ProgressState::Replicate && lag_bytes < CAUGHT_UP_LAG_BYTES_MAX;
        let is_able = |node| self.is_active(node) && !self.repair.is_impaired(node);
        NodeId::try_from(id).is_ok_and(is_able) && (progress.matched == last || is_close)
    }

    fn propose_change(&mut self, change: ConfChangeV2) {
        self.refill_budget();
        if self.raw.propose_conf_change(Vec::new(), change).is_ok() {
            // Required if the `raft` crate replaces the change by an empty entry.
            self.incoming_data.push((self.last_index(), self.term(), Bytes::new()));
        }
    }

    pub(super) fn is_member(&self) -> bool {
        let state = &self.raw.store().members.state;
        let lists = [&state.voters, &state.learners, &state.voters_outgoing, &state.learners_next];
        lists.iter().any(|list| list.contains(&self.own_id()))
    }

    /// Notifies a node if it is not a member. Only the leader does so.
    pub fn check_membership(&mut self, node: NodeId) {
        if node != self.options.node && self.is_current_leader() {
            self.removals.check(node);
        }
    }

    /// Like [`check_membership`](Self::check_membership), for the sender of a message.
    pub(super) fn check_sender_membership(&mut self, from: NodeId) {
        if self.raw.raft.state == StateRole::Leader && self.raw.raft.prs().get(u64::from(from)).is_none() {
            self.check_membership(from);
        }
    }
}

impl TargetMembers {
    /// Learners that are not mentioned stay.
    fn of(change: &MembersChange, state: &ConfState) -> Self {
        let to_ids = |nodes: &[NodeId]| nodes.iter().map(|node| u64::from(*node)).collect::<BTreeSet<_>>();
        let (voters, leaving) = (to_ids(&change.voters), to_ids(&change.leaving));
        let staying = state.learners.iter().copied().filter(|node| !leaving.contains(node));
        let mut learners = to_ids(&change.learners);
        learners.extend(staying);
        learners.retain(|node| !voters.contains(node));
        Self { voters, learners, leaving }
    }

    fn accounts_for(&self, voters: &[u64]) -> bool {
        voters.iter().all(|node| self.voters.contains(node) || self.leaving.contains(node))
    }
}

enum MembersStep {
    Done,
    Wait,
    Change(Vec<ConfChangeSingle>),
    HandOver(u64),
}

fn single_change(node: u64, kind: ConfChangeType) -> ConfChangeSingle {
    let mut single = ConfChangeSingle { node_id: node, ..ConfChangeSingle::default() };
    single.set_change_type(kind);
    single
}

/// Several changes at once require joint consensus. This leader ends the joint state explicitly.
fn joint_change(changes: Vec<ConfChangeSingle>) -> ConfChangeV2 {
    let several = changes.len() > 1;
    let mut change = ConfChangeV2 { changes, ..ConfChangeV2::default() };
    if several {
        change.set_transition(ConfChangeTransition::Explicit);
    }
    change
}

fn is_voter(state: &ConfState, id: u64) -> bool {
    state.voters.contains(&id) || state.voters_outgoing.contains(&id)
}

fn sorted_nodes(ids: &[u64]) -> Vec<NodeId> {
    let mut nodes: Vec<_> = ids.iter().filter_map(|id| NodeId::try_from(*id).ok()).collect();
    nodes.sort_unstable();
    nodes
}
