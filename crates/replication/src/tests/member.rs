//! A simulated node with its disk, its cold store and its member of the group.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use raft::StateRole;
use warren_broker::ids::NodeId;
use warren_storage::log::ReadableLog;

use super::checker::{Checker, EntryContent, TestRng};
use super::disk::Disk;
use crate::lease::VotePromise;
use crate::{Damage, Group, GroupOptions, PersistentState, Role, SnapshotMeta, Work};

/// A deliberate bug in how a node runs its member. The checker must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    None,
    /// Reports records as synced when they are only written.
    ReportsSyncTooEarly,
    /// Loses term and vote in a crash.
    ForgetsVote,
    /// Delivers without a valid lease while it has the role of leader.
    DeliversWithoutLease,
    /// Treats an incomplete snapshot as complete.
    ForgetsRestoring,
    /// Confirms proposals that are not committed.
    ConfirmsProposals,
    /// Votes with the readable part of a damaged log.
    VotesAfterLoss,
}

/// The persisted state of a queue, apart from the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) content: BTreeMap<u64, EntryContent>,
    pub(super) applied: u64,
    pub(super) restoring: bool,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) node: NodeId,
    pub(super) disk: Arc<Disk>,
    pub(super) store: Store,
    pub(super) group: Option<Group>,
    /// The applied state in memory. `store` is updated at checkpoints.
    pub(super) live: Store,
    /// Written records that are not synced: the time of the sync, and the log index.
    syncs: VecDeque<(u64, u64)>,
    /// The snapshot being received: sender, metadata and contents.
    pub(super) incoming_snapshot: Option<(NodeId, SnapshotMeta, BTreeMap<u64, EntryContent>)>,
    /// While the node is being removed: the log index whose sync completes the removal.
    removal_log_index: Option<u64>,
    proposed: Vec<Bytes>,
    /// Speed of this node's clock.
    rate: f64,
    offset: f64,
    pub(super) election_ticks: usize,
    pub(super) is_paused: bool,
    /// Whether other members have lost data unnoticed.
    pub(super) may_diverge: bool,
    /// The data of the entries that it has saved before a leader replaced them.
    pub(super) replaced: Vec<Bytes>,
    bug: Bug,
    work: Work,
}

/// Results of a round for the other nodes.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) messages: Vec<(NodeId, Bytes)>,
    pub(super) needs_snapshot: Vec<NodeId>,
    /// Sender of a snapshot that was installed.
    pub(super) installed_snapshot_from: Option<NodeId>,
    /// Sender of a snapshot that was rejected.
    pub(super) rejected_snapshot_from: Option<NodeId>,
}

impl Member {
    pub(super) fn new(node: NodeId, bug: Bug, rng: &mut TestRng) -> Self {
        Self {
            node,
            disk: Arc::default(),
            store: Store::default(),
            group: None,
            live: Store::default(),
            syncs: VecDeque::new(),
            incoming_snapshot: None,
            removal_log_index: None,
            proposed: Vec::new(),
            rate: 0.97 + rng.below(60) as f64 / 1000.0,
            offset: rng.below(100_000) as f64,
            election_ticks: 8,
            is_paused: false,
            may_diverge: false,
            replaced: Vec::new(),
            bug,
            work: Work::default(),
        }
    }

    pub(super) fn clock(&self, now: f64) -> u64 {
        (now * self.rate + self.offset) as u64
    }

    pub(super) fn start(
        &mut self,
        now: f64,
        seed: u64,
        initial_voters: Option<&[NodeId]>,
    ) -> Result<(), String> {
        let mut options = GroupOptions::new(1, self.node, seed);
        options.election_ticks = self.election_ticks;
        options.message_bytes_max = 300;
        options.inflight_bytes_max = 900;
        options.uncommitted_bytes_max = 3000;
        options.memory_bytes_max = 700;
        options.committed_bytes_max = 500;
        options.lag_bytes_max = 1500;
        options.snapshot_lag_bytes_max = 4500;
        let restoring = self.store.restoring && self.bug != Bug::ForgetsRestoring;
        let found =
            self.disk.recover(1, self.store.applied, restoring).map_err(|problem| problem.to_string())?;
        let mut stored = match initial_voters {
            Some(initial_voters) if found.is_empty() => {
                self.store.applied = 1;
                PersistentState::bootstrap(initial_voters)
            }
            _ => found,
        };
        if self.bug == Bug::ForgetsVote {
            (stored.state.term, stored.state.vote, stored.state_log_index) = (1, 0, 0);
        }
        if self.bug == Bug::VotesAfterLoss {
            stored.state.may_lack_records = false;
        }
        self.live = self.store.clone();
        let group = Group::new(options, stored, self.disk.clone(), self.clock(now));
        let mut group = group.map_err(|problem| problem.to_string())?;
        if self.bug == Bug::ForgetsVote {
            group.vote_promise = VotePromise::default();
        }
        if self.bug == Bug::VotesAfterLoss {
            // A member that knows of its loss writes its term again. Without that, an assertion would end the run
            // before the checker can find the vote.
            group.log_writer.request_state();
        }
        self.group = Some(group);
        Ok(())
    }

    /// Returns whether the member runs, and nothing of its data is damaged.
    pub(super) fn is_intact(&self) -> bool {
        !self.disk.is_damaged()
            && self.group.as_ref().is_some_and(|group| group.is_intact() && !group.is_restoring())
    }

    pub(super) fn crash(&mut self, rng: &mut TestRng) {
        self.group = None;
        self.incoming_snapshot = None;
        self.removal_log_index = None;
        self.syncs.clear();
        self.proposed.clear();
        self.is_paused = false;
        self.disk.crash(rng.below(4));
    }

    /// Advances the time, syncs records, and carries out all work.
    pub(super) fn round(
        &mut self,
        now: f64,
        rng: &mut TestRng,
        sync_ms: u64,
        checker: &mut Checker,
    ) -> Outcome {
        let clock = self.clock(now);
        let mut outcome = Outcome::default();
        let Some(mut group) = self.group.take() else { return outcome };
        group.tick(clock);
        while let Some((_, log_index)) = self.syncs.front().filter(|(at, _)| *at <= now as u64) {
            self.disk.sync_to(*log_index);
            group.synced(*log_index);
            if self.removal_log_index.take_if(|index| *index <= *log_index).is_some() {
                self.store.restoring = false;
                self.live = self.store.clone();
                group.finish_removal();
            }
            self.syncs.pop_front();
        }
        if rng.per_mille(20) {
            (1..=9).for_each(|node| group.check_membership(node));
        }
        let mut work = std::mem::take(&mut self.work);
        for _ in 0..50 {
            work.clear();
            group.collect_work(clock, &mut work);
            if work.is_empty() {
                break;
            }
            self.carry_out(&mut group, &mut work, &mut outcome, checker);
            if self.disk.last() > self.syncs.back().map_or(0, |(_, log_index)| *log_index) {
                self.syncs.push_back((now as u64 + rng.below(sync_ms), self.disk.last()));
            }
            if self.bug == Bug::ReportsSyncTooEarly {
                group.synced(self.disk.last());
            }
        }
        self.disk.release(group.first_needed_log_index());
        // Includes leaders that have not been reported yet, because they may have won with votes that were
        // given twice.
        if group.raw.raft.state == StateRole::Leader {
            checker.leads(self.node, group.term());
        }
        if group.damage() == Damage::Diverged && !self.may_diverge {
            checker.fail(format!("node {} takes itself for diverged", self.node));
        }
        self.report_lease(&group, now, clock, checker);
        self.work = work;
        self.group = Some(group);
        outcome
    }

    fn report_lease(&self, group: &Group, now: f64, clock: u64, checker: &mut Checker) {
        let until = match group.lease_until_ms(clock) {
            _ if self.bug == Bug::DeliversWithoutLease && group.is_leader() => now + 50.0,
            0 => return checker.no_lease(self.node),
            u64::MAX => now + 1.0,
            until => (until as f64 - self.offset) / self.rate,
        };
        checker.lease(self.node, now, until);
    }

    fn carry_out(
        &mut self,
        group: &mut Group,
        work: &mut Work,
        outcome: &mut Outcome,
        checker: &mut Checker,
    ) {
        if let Some(failure) = work.failure.take() {
            checker.fail(format!("node {}: {failure}", self.node));
        }
        self.disk.append(std::mem::take(&mut work.appends));
        outcome.messages.append(&mut work.messages);
        if !work.replaced.is_empty() {
            self.replaced.append(&mut work.replaced);
            group.replaced_entries_saved();
        }
        outcome.needs_snapshot.append(&mut work.needs_snapshot);
        for entry in work.committed.drain(..) {
            self.apply(entry.index, (entry.term, entry.data.to_vec()), checker);
        }
        match work.role {
            Some(Role::Leader { term }) => checker.leads(self.node, term),
            Some(_) => {
                self.proposed.clear();
                self.live = self.store.clone();
                if !self.store.restoring {
                    group.rewind(self.store.applied);
                }
            }
            None => {}
        }
        if work.removed && self.removal_log_index.is_none() && group.begin_restore().is_ok() {
            self.store = Store { restoring: true, ..Store::default() };
            self.live = self.store.clone();
            outcome.rejected_snapshot_from = self.incoming_snapshot.take().map(|(from, ..)| from);
            self.proposed.clear();
            self.removal_log_index = Some(self.disk.last() + 1);
            if let Err(failure) = group.reset_after_removal() {
                checker.fail(format!("node {}: {failure}", self.node));
            }
        }
        if let Some(index) = work.installed_snapshot {
            self.store.applied = index;
            self.store.restoring = false;
            self.live = self.store.clone();
            group.finish_restore();
            outcome.installed_snapshot_from = self.incoming_snapshot.take().map(|(from, ..)| from);
        }
    }

    fn apply(&mut self, index: u64, content: EntryContent, checker: &mut Checker) {
        if index != self.live.applied + 1 {
            checker
                .fail(format!("node {} has applied {} and receives {index}", self.node, self.live.applied));
        }
        self.live.applied = index;
        if self.proposed.iter().any(|proposed| *proposed == content.1) {
            checker.confirmed(&content.1);
        }
        checker.committed(self.node, index, content.clone());
        self.live.content.insert(index, content);
    }

    pub(super) fn propose(&mut self, data: Bytes, checker: &mut Checker) -> bool {
        let Some(group) = self.group.as_mut() else { return false };
        if group.can_propose().is_err() {
            return false;
        }
        self.proposed.push(data.clone());
        if self.bug == Bug::ConfirmsProposals {
            checker.confirmed(&data);
        }
        match group.propose(data) {
            Ok(_) => group.uncommitted_bytes() < 3000 + 500,
            Err(problem) => {
                checker.fail(format!("proposing is allowed and then fails: {problem:?}"));
                false
            }
        }
    }

    pub(super) fn checkpoint(&mut self) {
        let Some(group) = self.group.as_mut().filter(|_| !self.store.restoring) else { return };
        self.store = self.live.clone();
        group.checkpointed(self.store.applied);
    }

    /// Begins to install a snapshot: records that, then deletes the old contents. Returns whether it is
    /// accepted.
    pub(super) fn begin_snapshot(
        &mut self,
        from: NodeId,
        meta: SnapshotMeta,
        content: BTreeMap<u64, EntryContent>,
    ) -> bool {
        let Some(group) = self.group.as_mut() else { return false };
        group.check_snapshot(&meta);
        if self.removal_log_index.is_some()
            || !group.needs_snapshot(meta.index)
            || !group.may_install(&meta)
            || group.begin_restore().is_err()
        {
            return false;
        }
        self.store = Store { restoring: true, ..Store::default() };
        self.live = self.store.clone();
        self.incoming_snapshot = Some((from, meta, content));
        true
    }

    /// Completes the snapshot. Returns whether it could be installed.
    pub(super) fn finish_snapshot(&mut self) -> bool {
        let (Some(group), Some((_, meta, content))) = (self.group.as_mut(), self.incoming_snapshot.as_mut())
        else {
            return true;
        };
        if content.is_empty() {
            return true;
        }
        self.store.content = std::mem::take(content);
        let is_of_use = group.install_snapshot(meta).is_ok();
        if !is_of_use {
            self.incoming_snapshot = None;
        }
        is_of_use
    }
}
