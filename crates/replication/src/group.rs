//! A member of a Raft group.

use std::sync::Arc;

use bytes::Bytes;
use raft::{Config, RawNode, StateRole};
use warren_broker::ids::NodeId;
use warren_storage::StorageError;
use warren_storage::log::ReadableLog;

use super::damage::{Damage, Repair};
use super::emitter::Emitter;
use super::entries::Entries;
use super::lease::{Lease, VotePromise};
use super::log_writer::LogWriter;
use super::members::TargetMembers;
use super::options::GroupOptions;
use super::persistent_state::PersistentState;
use super::raft_storage::RaftStorage;
use super::record::{StateRecord, shard_of};
use super::removal::Removals;
use super::snapshot::SnapshotTransfers;
use super::step::Contacts;
use super::term_leaders::TermLeaders;

/// A member of a group, or a node that may become one. It performs no I/O and has no clock.
///
/// The task that owns it calls [`tick`](Self::tick) at [`next_tick_ms`](Self::next_tick_ms) and reports messages and other events.
/// After that it calls [`collect_work`](Self::collect_work) and carries out the work in this order: appends
/// to the node's log, messages, committed entries, the role.
pub struct Group {
    pub(super) options: GroupOptions,
    pub(super) raw: RawNode<RaftStorage>,
    pub(super) log_writer: LogWriter,
    /// Data of new entries that the `raft` crate has not returned for persisting yet: index, term, data.
    pub(super) incoming_data: Vec<(u64, u64, Bytes)>,
    pub(super) emitter: Emitter,
    pub(super) role: Role,
    /// The role that was last reported to the host.
    pub(super) reported_role: Role,
    pub(super) lease: Lease,
    pub(super) vote_promise: VotePromise,
    /// A snapshot is being installed and is still incomplete.
    pub(super) restoring: bool,
    pub(super) snapshots: SnapshotTransfers,
    pub(super) target_members: Option<TargetMembers>,
    pub(super) removals: Removals,
    pub(super) repair: Repair,
    pub(super) contacts: Contacts,
    pub(super) is_disk_stalled: bool,
    pub(super) now_ms: u64,
    pub(super) ticked_ms: u64,
    pub(super) election_timeouts: ElectionTimeouts,
    pub(super) failure: Option<StorageError>,
}

/// A node's role in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Role {
    /// Not a member, as far as this node knows.
    #[default]
    NonMember,
    /// A follower, a candidate or a learner.
    Follower,
    /// The leader, which has emitted everything committed by its predecessors. A different term means that
    /// leadership was lost in between.
    Leader {
        /// The term of the leadership.
        term: u64,
    },
}

/// State of the connection to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Connected.
    Up,
    /// Disconnected.
    Down,
    /// Disconnected, and the node's process has probably ended, because its machine refuses connections. A
    /// firewall may refuse them too, so nothing that must be true can rely on this.
    Dead,
}

/// Reason why a group rejects a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupError {
    /// This member is not the leader.
    NotLeader,
    /// Too many bytes are not committed yet.
    Full,
    /// Leadership is being transferred to another member.
    Transferring,
    /// The node is not a voter, or the request is not possible in the current state.
    Invalid,
    /// The change was planned for members that are no longer current, or another change is in progress.
    Outdated,
}

/// Election timeouts derived from a seed.
#[derive(Debug, Default)]
pub(super) struct ElectionTimeouts {
    key: (u64, u8),
    count: u64,
    pub(super) timeout: usize,
}

impl ElectionTimeouts {
    /// Returns the current timeout, which changes with the term and the role.
    pub(super) fn timeout_for(&mut self, options: &GroupOptions, term: u64, state: StateRole) -> usize {
        let key = (term, state as u8);
        if key != self.key || self.timeout == 0 {
            self.key = key;
            self.count += 1;
            let node = u64::from(options.node) << 32 | u64::from(options.group);
            let number = mix(options.seed ^ mix(node) ^ mix(self.count) ^ term);
            let range = options.election_ticks as u64;
            self.timeout = options.election_ticks + usize::try_from(number % range).unwrap_or(0);
        }
        self.timeout
    }
}

/// The finalizer of SplitMix64.
fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

impl Group {
    /// Creates the group from its persistent state.
    ///
    /// # Errors
    /// If options and persistent state are inconsistent.
    pub fn new(
        options: GroupOptions,
        persisted: PersistentState,
        log: Arc<dyn ReadableLog>,
        now_ms: u64,
    ) -> Result<Self, StorageError> {
        let shard = shard_of(options.group);
        let mut log_writer = LogWriter::new(shard, &persisted);
        let question = mix(options.seed ^ mix(now_ms) ^ persisted.next_log_index);
        let mut repair = Repair::new(&persisted.state, question);
        (repair.stored_commit, repair.has_accepted_loss) =
            (persisted.stored_commit, persisted.has_accepted_loss);
        // The next checkpoint removes the damage from the log, so it must be recorded.
        if repair.damage != Damage::None || repair.question.is_some() || repair.has_accepted_loss {
            log_writer.request_state();
        }
        let hard_state = persisted.hard_state();
        let (base, last) = (persisted.entries.base_index, persisted.entries.last_index());
        let entries = Entries::new(shard, log, persisted.entries);
        let storage = RaftStorage::new(entries, hard_state, persisted.state.members);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config(&options, base), storage, &logger).map_err(|error| {
            StorageError::invalid_entry(shard, persisted.next_log_index, error.to_string())
        })?;
        // After a restart it is unknown whether this member has promised its vote to a leader, and to which
        // one. So it waits.
        let vote_promise = VotePromise::new(None, now_ms + options.election_ms());
        let ticked_ms = now_ms - now_ms % options.tick_ms;
        let mut group = Self {
            options,
            raw,
            log_writer,
            incoming_data: Vec::new(),
            emitter: Emitter::new(persisted.applied.clamp(base, last), base),
            role: Role::NonMember,
            reported_role: Role::NonMember,
            lease: Lease::default(),
            vote_promise,
            restoring: persisted.restoring,
            snapshots: SnapshotTransfers::default(),
            target_members: None,
            removals: Removals::new(persisted.state.vote_floor),
            repair,
            contacts: Contacts::default(),
            is_disk_stalled: false,
            now_ms,
            ticked_ms,
            election_timeouts: ElectionTimeouts::default(),
            failure: None,
        };
        group.align_timeout();
        if group.is_sole_voter() {
            group.campaign(now_ms);
        }
        Ok(group)
    }

    /// Resets the group to the state of a node that has never been a member. The host has deleted the node's
    /// data of the group, and has durably recorded before that it began to do so, as for a snapshot
    /// ([`begin_restore`](Self::begin_restore)). Term, vote and the position of the last entry are kept:
    /// members that do not know of the removal yet may still ask for this node's vote, and must not get it
    /// with a shorter log. When the resulting work is synced, the host deletes its record and calls
    /// [`finish_removal`](Self::finish_removal).
    ///
    /// # Errors
    /// If the options are invalid.
    pub fn reset_after_removal(&mut self) -> Result<(), StorageError> {
        self.reset(PersistentState { state: self.state_without_log(), ..PersistentState::default() })
    }

    /// Returns what this member must remember when it deletes its log.
    pub(super) fn state_without_log(&self) -> StateRecord {
        let raft = &self.raw.raft;
        // No candidate can have the entries of a diverged log.
        let log_end = if self.repair.damage == Damage::Diverged { (0, 0) } else { self.log_end() };
        StateRecord {
            term: raft.term,
            vote: raft.vote,
            vote_floor: self.removals.vote_floor().max(log_end),
            may_lack_records: self.repair.question.is_some(),
            ..StateRecord::default()
        }
    }

    /// Returns the term and the index of the last entry.
    #[must_use]
    pub fn log_end(&self) -> (u64, u64) {
        (self.raw.raft.raft_log.last_term(), self.last_index())
    }

    pub(super) fn learn_leaders(&mut self, leaders: &TermLeaders) {
        if self.repair.leaders.learn(leaders) {
            self.log_writer.request_state();
        }
    }

    /// Like [`reset_after_removal`](Self::reset_after_removal), but then creates the group again without data
    /// and with this node as the only member. An operator orders this after all members were lost for good.
    ///
    /// # Errors
    /// If the options are invalid.
    pub fn recreate(&mut self) -> Result<(), StorageError> {
        self.reset(PersistentState::recreated(self.options.node, self.term()))
    }

    pub(super) fn reset(&mut self, mut persisted: PersistentState) -> Result<(), StorageError> {
        persisted.next_log_index = self.log_writer.next_index();
        persisted.state_log_index = self.log_writer.last_state_index();
        let log = self.raw.store().entries.log();
        let mut new = Self::new(self.options.clone(), persisted, log, self.now_ms)?;
        new.log_writer.continue_after(&mut self.log_writer);
        (new.vote_promise, new.ticked_ms) = (std::mem::take(&mut self.vote_promise), self.ticked_ms);
        new.contacts = std::mem::take(&mut self.contacts);
        (new.is_disk_stalled, new.reported_role, new.restoring) =
            (self.is_disk_stalled, self.reported_role, true);
        *self = new;
        Ok(())
    }

    /// Completes the removal, after the host has deleted its record of it.
    pub fn finish_removal(&mut self) {
        self.restoring = false;
    }

    /// Appends data to the group's log and returns its index. The data is committed only when it is emitted
    /// as committed.
    ///
    /// # Errors
    /// If this member is not the leader or accepts no proposals at the moment; see
    /// [`can_propose`](Self::can_propose).
    pub fn propose(&mut self, data: impl Into<Bytes>) -> Result<u64, GroupError> {
        self.can_propose()?;
        self.refill_budget();
        self.raw.propose(Vec::new(), Vec::new()).map_err(|_| GroupError::NotLeader)?;
        let index = self.raw.raft.raft_log.last_index();
        let data: Bytes = data.into();
        if !data.is_empty() {
            self.repair.commit_record_due_ms = Some(self.now_ms + self.options.election_ms());
        }
        self.incoming_data.push((index, self.raw.raft.term, data));
        self.limit_inflight();
        Ok(index)
    }

    /// Returns whether a proposal of any size would be accepted now.
    ///
    /// # Errors
    /// The same as for [`propose`](Self::propose).
    pub fn can_propose(&self) -> Result<(), GroupError> {
        if !self.is_current_leader() {
            Err(GroupError::NotLeader)
        } else if self.raw.raft.lead_transferee.is_some() {
            Err(GroupError::Transferring)
        } else if self.uncommitted_bytes() >= self.options.uncommitted_bytes_max {
            Err(GroupError::Full)
        } else {
            Ok(())
        }
    }

    /// Returns the size of all uncommitted entries, in bytes.
    #[must_use]
    pub fn uncommitted_bytes(&self) -> u64 {
        let entries = &self.raw.store().entries;
        let appended = entries.bytes_between(self.commit(), entries.last_index());
        appended + self.incoming_data.iter().map(|(.., data)| data.len() as u64).sum::<u64>()
    }

    /// Returns this node's role in the group.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns whether this member is the leader and has emitted everything committed by its predecessors.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    /// Returns whether this member is the leader in its role, and still is in the `raft` crate's state.
    pub(super) fn is_current_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Leader && self.role == Role::Leader { term: raft.term }
    }

    /// Returns whether this member is the leader and transfers its role to another one.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Returns the leader known to this member.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        NodeId::try_from(self.raw.raft.leader_id).ok().filter(|leader| *leader != 0)
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the index of the last committed entry.
    #[must_use]
    pub fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the index of the last entry, committed or not.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns the index of the first entry in the log, or of the next one if the log is empty.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.raw.store().entries.base().0 + 1
    }

    /// Returns the index of the last committed entry that was emitted to the host.
    #[must_use]
    pub fn emitted(&self) -> u64 {
        self.emitter.emitted()
    }

    /// Returns the size of the recent entries in memory, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.raw.store().entries.recent_bytes()
    }

    /// Returns until when no other member can be leader; 0 if that is unknown. The lease may end early, so
    /// ask again in every round, after [`collect_work`](Self::collect_work) and before its messages are sent.
    #[must_use]
    pub fn lease_until_ms(&self, now_ms: u64) -> u64 {
        if !self.is_current_leader() || self.raw.raft.lead_transferee.is_some() || self.is_disk_stalled {
            return 0;
        }
        if self.is_sole_voter() {
            return u64::MAX;
        }
        if self.lease.is_given_up(self.term()) {
            return 0;
        }
        let members = &self.raw.store().members.state;
        // The leader itself votes for another node only after losing leadership.
        let own_until_ms = self.vote_promise.supports_lease(self.options.node, now_ms).then_some(u64::MAX);
        let own = (self.own_id(), own_until_ms);
        self.lease.valid_until_ms(own, members).filter(|until_ms| *until_ms > now_ms).unwrap_or(0)
    }

    /// Emits the entries after `applied` again, for a host that restarts from its persisted state.
    pub fn rewind(&mut self, applied: u64) {
        let base = self.first_index() - 1;
        self.emitter.continue_after(applied.clamp(base, self.emitted().max(base)));
    }

    /// Sets whether the host accepts no committed entries at the moment. While it does not, none are emitted,
    /// and this member cannot become leader if any are pending.
    pub fn hold_committed(&mut self, holds: bool) {
        self.emitter.hold(holds);
    }

    pub(super) fn own_id(&self) -> u64 {
        u64::from(self.options.node)
    }

    /// Returns whether this member is the only voter.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        let members = &self.raw.store().members.state;
        // While only learners change, the outgoing voters are the same.
        let is_me = |voters: &[u64]| voters == [self.own_id()];
        is_me(&members.voters) && (members.voters_outgoing.is_empty() || is_me(&members.voters_outgoing))
    }

    /// Replaces the random election timeout of the `raft` crate by the one derived from the seed.
    pub(super) fn align_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let timeout = self.election_timeouts.timeout_for(&self.options, raft.term, raft.state);
        if raft.randomized_election_timeout() != timeout {
            raft.set_randomized_election_timeout(timeout);
        }
        let raft = &self.raw.raft;
        if raft.state == StateRole::Leader && self.lease.term() != raft.term {
            self.lease.begin(raft.term);
            // A new leader appends an empty entry to find out what is committed.
            self.incoming_data.push((raft.raft_log.last_index(), raft.term, Bytes::new()));
            // The seed alone could repeat, because a volume that was reset has also forgotten its later starts.
            let number = mix(self.options.seed ^ mix(self.now_ms ^ mix(self.own_id())));
            let index = raft.raft_log.last_index().saturating_sub(1);
            let previous = (raft.raft_log.term(index).unwrap_or(0), index);
            self.learn_leaders(&TermLeaders::of_term(raft.term, number, previous));
        }
    }

    pub(super) fn refill_budget(&self) {
        self.raw.store().budget_bytes.set(self.options.inflight_bytes_max);
    }
}

fn config(options: &GroupOptions, base: u64) -> Config {
    Config {
        id: u64::from(options.node),
        election_tick: options.election_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        min_election_tick: options.election_ticks,
        max_election_tick: options.election_ticks * 2,
        // The `raft` crate goes through all entries, which is cheap without their data. Entries that the host
        // has applied are skipped here.
        applied: base,
        max_size_per_msg: options.message_bytes_max,
        max_inflight_msgs: options.inflight_messages_max,
        check_quorum: true,
        pre_vote: true,
        skip_bcast_commit: !options.broadcasts_commits,
        max_committed_size_per_ready: 1 << 20,
        ..Config::default()
    }
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group")
            .field("group", &self.options.group)
            .field("node", &self.options.node)
            .field("role", &self.role)
            .field("term", &self.term())
            .field("commit", &self.commit())
            .field("last", &self.last_index())
            .field("repair", &self.repair)
            .finish_non_exhaustive()
    }
}
