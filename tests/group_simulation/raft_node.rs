//! A node that only runs Raft groups, with the real log. The replicated state is a list of numbers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use super::cluster::{Host, NodeProcess};
use super::random::Random;
use crate::broker::ids::{GroupId, NodeId};
use crate::node::cluster::peer::LinkState;
use crate::replication::{
    CommittedEntry, Group, GroupOptions, PersistentState, PersistentStateBuilder, Role, SnapshotMeta, Work,
    shard_of,
};
use crate::storage::log::simulated::SteppedWriter;
use crate::storage::{ColdBatch, ColdStore, Log, LogHandle, LogOptions, LogPosition, StorageError};

pub(super) struct Setup {
    pub(super) groups: GroupId,
    /// Initial members of the groups.
    pub(super) voters: Vec<NodeId>,
    /// Low values make the node release its log early, so snapshots are needed often.
    pub(super) lag_bytes_max: u64,
    pub(super) memory_bytes_max: usize,
    pub(super) bug: InjectedBug,
}

/// Bugs that the simulation must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum InjectedBug {
    #[default]
    None,
    /// Disks report a sync that did not happen.
    SkippedSync,
    /// Log records are reported as synced when they are written.
    EarlySyncReport,
    /// Terms and votes are not written to disk.
    LostVote,
    /// A leader confirms proposals before they are committed.
    EarlyConfirm,
    /// A leader continues to serve after its lease has expired.
    StaleLeader,
}

#[derive(Clone, Debug)]
pub(super) enum Message {
    Raft(GroupId, Vec<Bytes>),
    Snapshot(GroupId, SnapshotMeta, State),
    /// Whether the snapshot was installed.
    SnapshotDone(GroupId, bool),
}

/// The replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) applied: u64,
    pub(super) numbers: Vec<u64>,
}

impl State {
    fn encode(&self, restoring: bool) -> Vec<u8> {
        let head = [u64::from(restoring), self.applied];
        head.iter().chain(&self.numbers).flat_map(|number| number.to_le_bytes()).collect()
    }

    fn decode(row: &[u8]) -> Option<(bool, Self)> {
        let (chunks, _) = row.as_chunks();
        let mut numbers = chunks.iter().map(|bytes| u64::from_le_bytes(*bytes));
        let (restoring, applied) = (numbers.next()? != 0, numbers.next()?);
        Some((restoring, Self { applied, numbers: numbers.collect() }))
    }
}

/// An event that the checker needs to know.
#[derive(Clone, Debug)]
pub(super) enum GroupEvent {
    Committed(GroupId, CommittedEntry),
    /// A number proposed by this node was committed.
    Confirmed(GroupId, u64),
    BecameLeader(GroupId, u64),
    /// The node holds the leader's lease of this term.
    HoldsLease(GroupId, u64),
    /// An entry arrived out of order: last applied index, index of the entry.
    IndexGap(GroupId, u64, u64),
}

pub(super) struct Member {
    pub(super) group: Group,
    pub(super) state: State,
    proposed: BTreeMap<u64, u64>,
    /// Log index of the last record that was appended.
    last_append: u64,
    /// Set when the node was removed from the group: its data is deleted when the log is synced up to this
    /// index.
    removal_index: Option<u64>,
}

pub(super) struct RaftNode {
    pub(super) members: Vec<Member>,
    pub(super) events: Vec<GroupEvent>,
    bug: InjectedBug,
    log: LogHandle,
    log_writer: SteppedWriter,
    synced: Arc<Mutex<Vec<LogPosition>>>,
    cold: ColdStore,
    inbox: Vec<(NodeId, Message)>,
    links: Vec<(NodeId, LinkState)>,
    disk_stalled: Option<bool>,
    /// Error of the cold store.
    failure: Option<StorageError>,
    work: Work,
    next_tick_ms: u64,
}

const TICK_MS: u64 = 50;
/// Interval at which leaders notify nodes that are no members any more.
const MEMBERSHIP_CHECK_TICKS: u64 = 20;
const NODES_MAX: NodeId = 9;

impl NodeProcess for RaftNode {
    type Message = Message;
    type Setup = Setup;

    fn start(setup: &Setup, host: &Host) -> Result<Self, StorageError> {
        let now_ms = host.clock.of_node().now_ms();
        let cold = ColdStore::in_memory(Arc::clone(&host.cold_files), &host.dir.join("cold"))?;
        let mut builders: Vec<_> = (0..setup.groups).map(PersistentStateBuilder::new).collect();
        let options = LogOptions { segment_bytes: 32 << 10, ..LogOptions::default() };
        let writer = Log::recover(
            &host.dir.join("log"),
            &options,
            &mut |entry| {
                let found = builders.iter_mut().enumerate();
                let mut of_group = found.filter(|(group, _)| entry.shard == shard_of(*group as GroupId));
                of_group.next().map_or(Ok(()), |(_, builder)| builder.add(&entry))
            },
            false,
        )?;
        if setup.bug == InjectedBug::SkippedSync {
            host.disk.ignore_syncs();
        }
        let synced: Arc<Mutex<Vec<LogPosition>>> = Arc::default();
        let log_positions = Arc::clone(&synced);
        let on_synced = move |synced: &[LogPosition]| lock(&log_positions).extend_from_slice(synced);
        let (log, log_writer) = writer.start_stepped(Box::new(on_synced), &host.disk);
        let mut members = Vec::new();
        for (group, builder) in builders.into_iter().enumerate() {
            members.push(member(setup, host, group as GroupId, builder, &cold, &log, now_ms)?);
        }
        Ok(Self {
            members,
            events: Vec::new(),
            bug: setup.bug,
            log,
            log_writer,
            synced,
            cold,
            inbox: Vec::new(),
            links: Vec::new(),
            disk_stalled: None,
            failure: None,
            work: Work::default(),
            next_tick_ms: now_ms,
        })
    }

    fn is_datagram(message: &Message) -> bool {
        matches!(message, Message::Raft(..))
    }

    fn deliver(&mut self, from: NodeId, message: Message) {
        self.inbox.push((from, message));
    }

    fn on_link_change(&mut self, to: NodeId, state: LinkState) {
        self.links.push((to, state));
    }

    fn round(&mut self, now_ms: u64, out: &mut Vec<(NodeId, Message)>) {
        for (to, link) in std::mem::take(&mut self.links) {
            for member in &mut self.members {
                member.group.on_link_change(to, link, now_ms);
                member.group.check_membership(to);
            }
        }
        if let Some(is_stalled) = self.disk_stalled.take() {
            self.members.iter_mut().for_each(|member| member.group.set_disk_stalled(is_stalled));
        }
        let all_synced = std::mem::take(&mut *lock(&self.synced));
        for LogPosition { shard, index } in all_synced {
            let of = self.members.iter_mut().enumerate();
            of.filter(|(group, _)| shard_of(*group as GroupId) == shard)
                .for_each(|(_, member)| member.group.synced(index));
            self.finish_removal(usize::from(shard - shard_of(0)), index);
        }
        for (from, message) in std::mem::take(&mut self.inbox) {
            self.handle_message(from, message, now_ms, out);
        }
        if now_ms >= self.next_tick_ms {
            self.next_tick_ms = (now_ms + TICK_MS).next_multiple_of(TICK_MS);
            self.members.iter_mut().for_each(|member| member.group.tick(now_ms));
            if self.next_tick_ms.is_multiple_of(MEMBERSHIP_CHECK_TICKS * TICK_MS) {
                let check = |member: &mut Member| {
                    (1..=NODES_MAX).for_each(|node| member.group.check_membership(node));
                };
                self.members.iter_mut().for_each(check);
            }
        }
        for group in 0..self.members.len() {
            self.work(group, now_ms, out);
        }
    }

    fn next_due_ms(&mut self, _: u64) -> Option<u64> {
        Some(self.next_tick_ms)
    }

    fn write_log(&mut self) -> Result<bool, StorageError> {
        self.log_writer.write()
    }

    fn sync_log(&mut self) -> Result<(), StorageError> {
        self.log_writer.sync().map(drop)
    }

    /// The store is written synchronously. An error ends the node, as in production.
    fn run_cold_store(&mut self, _: &mut Random) -> Result<bool, StorageError> {
        self.failure.take().map_or(Ok(false), Err)
    }

    fn set_disk_stalled(&mut self, is_stalled: bool) {
        self.disk_stalled = Some(is_stalled);
    }
}

impl RaftNode {
    /// Proposes a number; returns false if this node cannot propose now.
    pub(super) fn propose(&mut self, group: usize, number: u64) -> bool {
        let member = &mut self.members[group];
        let mut data = number.to_le_bytes().to_vec();
        data.resize(8 + (number % 700) as usize, 0xbb);
        let Ok(index) = member.group.propose(data) else { return false };
        if self.bug == InjectedBug::EarlyConfirm {
            self.events.push(GroupEvent::Confirmed(group as GroupId, number));
        }
        member.proposed.insert(index, number);
        true
    }

    /// Writes the state to the cold store, so that the log can be released.
    pub(super) fn checkpoint(&mut self, group: usize) {
        let member = &mut self.members[group];
        if member.group.is_restoring() {
            return;
        }
        if let Err(failure) = store_state(&self.cold, group, &member.state, false) {
            self.failure = Some(failure);
            return;
        }
        member.group.checkpointed(member.state.applied);
        self.release(group);
    }

    fn release(&self, group: usize) {
        let needed_from = self.members[group].group.first_needed_log_index();
        self.log.release(&[LogPosition {
            shard: shard_of(group as GroupId),
            index: needed_from.saturating_sub(1),
        }]);
    }

    fn handle_message(
        &mut self,
        from: NodeId,
        message: Message,
        now_ms: u64,
        out: &mut Vec<(NodeId, Message)>,
    ) {
        match message {
            Message::Raft(group, messages) => {
                for bytes in messages {
                    let stepped = self.members[usize::from(group)].group.step(from, &bytes, now_ms);
                    assert!(stepped.is_ok(), "a message of {from} for group {group} is unusable");
                }
            }
            Message::Snapshot(group, meta, state) => {
                if self.install_snapshot(usize::from(group), &meta, state).is_none() {
                    out.push((from, Message::SnapshotDone(group, false)));
                } else {
                    out.push((from, Message::SnapshotDone(group, true)));
                }
            }
            Message::SnapshotDone(group, is_done) => {
                let group = &mut self.members[usize::from(group)].group;
                if is_done { group.snapshot_done(from) } else { group.snapshot_failed(from) }
            }
        }
    }

    fn install_snapshot(&mut self, group: usize, meta: &SnapshotMeta, state: State) -> Option<()> {
        let member = &mut self.members[group];
        if !member.group.needs_snapshot(meta.index) {
            return Some(());
        }
        if member.removal_index.is_some() {
            return None;
        }
        member.group.begin_restore().ok()?;
        let cleared = store_state(&self.cold, group, &State::default(), true);
        let stored = cleared.and_then(|()| store_state(&self.cold, group, &state, true));
        self.failure = self.failure.take().or_else(|| stored.err());
        if self.failure.is_some() {
            return None;
        }
        member.state = state;
        member.proposed.clear();
        member.group.install_snapshot(meta).ok()
    }

    fn work(&mut self, group: usize, now_ms: u64, out: &mut Vec<(NodeId, Message)>) {
        let mut work = std::mem::take(&mut self.work);
        loop {
            work.clear();
            self.members[group].group.collect_work(now_ms, &mut work);
            self.process_work(group, &mut work, out);
            if !work.has_more {
                break;
            }
        }
        self.work = work;
        let member = &mut self.members[group];
        if let Role::Leader { term } = member.group.role() {
            let serves = self.bug == InjectedBug::StaleLeader || member.group.lease_until_ms(now_ms) > now_ms;
            if serves {
                self.events.push(GroupEvent::HoldsLease(group as GroupId, term));
            }
        }
    }

    fn process_work(&mut self, group: usize, work: &mut Work, out: &mut Vec<(NodeId, Message)>) {
        let id = group as GroupId;
        // Records reported as synced too early may be missing when they are read. That alone does not count
        // as detected.
        let may_fail = self.bug == InjectedBug::EarlySyncReport;
        assert!(may_fail || work.failure.is_none(), "{:?}", work.failure);
        if self.bug == InjectedBug::LostVote {
            let is_bootstrap = |record: &crate::storage::Append| record.index <= 1;
            work.appends
                .retain(|record| record.kind != crate::replication::RAFT_STATE || is_bootstrap(record));
        }
        if let Some(last) = work.appends.last().map(|record| record.index) {
            self.members[group].last_append = last;
            self.log.append(std::mem::take(&mut work.appends));
            if self.bug == InjectedBug::EarlySyncReport {
                self.members[group].group.synced(last);
            }
        }
        for (to, bytes) in work.messages.drain(..) {
            out.push((to, Message::Raft(id, vec![bytes])));
        }
        for committed in work.committed.drain(..) {
            self.apply(group, committed);
        }
        if let Some(Role::Leader { term }) = work.role {
            self.events.push(GroupEvent::BecameLeader(id, term));
        } else if work.role.is_some() {
            self.members[group].proposed.clear();
        }
        for to in work.needs_snapshot.drain(..) {
            self.send_snapshot(group, to, out);
        }
        if work.removed {
            self.start_removal(group);
        }
        if work.installed_snapshot.is_some() {
            let member = &mut self.members[group];
            match store_state(&self.cold, group, &member.state, false) {
                Ok(()) => member.group.finish_restore(),
                Err(failure) => self.failure = Some(failure),
            }
        }
    }

    /// Deletes the state of a group after this node was removed from it; see
    /// `node/cluster/groups/replica_removal`.
    fn start_removal(&mut self, group: usize) {
        let member = &mut self.members[group];
        if member.removal_index.is_some() || member.group.begin_restore().is_err() {
            return;
        }
        let marked = store_state(&self.cold, group, &member.state, true);
        let cleared = marked.and_then(|()| store_state(&self.cold, group, &State::default(), true));
        if let Err(failure) = cleared.and_then(|()| member.group.reset_after_removal()) {
            self.failure = Some(failure);
            return;
        }
        member.state = State::default();
        member.proposed.clear();
        // The next record marks the removal.
        member.removal_index = Some(member.last_append + 1);
    }

    fn finish_removal(&mut self, group: usize, synced: u64) {
        let Some(member) = self.members.get_mut(group) else { return };
        if member.removal_index.take_if(|index| *index <= synced).is_none() {
            return;
        }
        match store_state(&self.cold, group, &State::default(), false) {
            Ok(()) => member.group.finish_removal(),
            Err(failure) => self.failure = Some(failure),
        }
    }

    fn apply(&mut self, group: usize, committed: CommittedEntry) {
        let id = group as GroupId;
        let member = &mut self.members[group];
        // In this test a snapshot is never ahead of its index.
        if committed.index != member.state.applied + 1 {
            self.events.push(GroupEvent::IndexGap(id, member.state.applied, committed.index));
        }
        member.state.applied = committed.index;
        let number = committed.data.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        member.state.numbers.extend(number);
        let proposed = member.proposed.remove(&committed.index);
        if proposed.is_some() && proposed == number {
            self.events.push(GroupEvent::Confirmed(id, number.unwrap_or(0)));
        }
        self.events.push(GroupEvent::Committed(id, committed));
    }

    fn send_snapshot(&mut self, group: usize, to: NodeId, out: &mut Vec<(NodeId, Message)>) {
        let member = &mut self.members[group];
        match member.group.snapshot_meta(member.state.applied) {
            Some(meta) => {
                member.group.snapshot_started(to, meta.index);
                out.push((to, Message::Snapshot(group as GroupId, meta, member.state.clone())));
            }
            None => member.group.snapshot_failed(to),
        }
    }
}

fn member(
    setup: &Setup,
    host: &Host,
    group: GroupId,
    builder: PersistentStateBuilder,
    cold: &ColdStore,
    log: &LogHandle,
    now_ms: u64,
) -> Result<Member, StorageError> {
    let is_initial_voter = setup.voters.contains(&host.node);
    let row = cold.metadata().filter_map(Result::ok).find(|(key, _)| **key == [group as u8]);
    let begin = State { applied: u64::from(is_initial_voter), numbers: Vec::new() };
    let (restoring, state) = row.and_then(|(_, row)| State::decode(&row)).unwrap_or((false, begin));
    let mut stored = builder.finish(state.applied, restoring)?;
    if stored.is_empty() && is_initial_voter {
        stored = PersistentState::bootstrap(&setup.voters);
    }
    let options = GroupOptions {
        tick_ms: TICK_MS,
        lag_bytes_max: setup.lag_bytes_max,
        memory_bytes_max: setup.memory_bytes_max,
        message_bytes_max: 2_000,
        inflight_bytes_max: 20_000,
        uncommitted_bytes_max: 60_000,
        committed_bytes_max: 3_000,
        ..GroupOptions::new(group, host.node, host.seed ^ host.run)
    };
    let last_append = stored.next_log_index().saturating_sub(1);
    let group = Group::new(options, stored, Arc::new(log.clone()), now_ms)?;
    Ok(Member { group, state, proposed: BTreeMap::new(), last_append, removal_index: None })
}

/// Writes the state to the cold store and syncs it.
fn store_state(cold: &ColdStore, group: usize, state: &State, restoring: bool) -> Result<(), StorageError> {
    let mut batch = ColdBatch::new();
    batch.put_metadata(&[group as u8], &state.encode(restoring));
    cold.write(batch)?;
    cold.flush()
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
