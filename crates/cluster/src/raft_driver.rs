//! Connects a member of a Raft group to the node's log and links. Used by the metadata group and by the groups
//! that hold queues.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::oneshot;
use warren_broker::ids::{GroupId, NodeId};
use warren_config::Recovery;
use warren_replication::{
    Damage, Group, GroupOptions, MemberProgress, PersistentState, Role, Work, has_entries,
};
use warren_storage::{Append, ReadableLog, StorageError};

use super::handle::Cluster;
use super::peer::PeerMessage;
use crate::inputs::{GroupControl, GroupInput, GroupStatus};
use crate::manager::cluster_status::GroupMember;

/// Stops the node when a group has failed.
pub(crate) type OnFailure = Box<dyn Fn(&StorageError) + Send>;

pub(crate) struct RaftDriver {
    pub(crate) group: Group,
    number: GroupId,
    tick_ms: u64,
    cluster: Arc<Cluster>,
    log: Arc<dyn ReadableLog>,
    /// Index of the group's last record in the node's log, and index up to which the log is synced.
    last_append: u64,
    synced: u64,
    /// A record whose large body the log writes ahead, and all records behind it.
    waiting: Vec<Append>,
    /// Requests to release log records, which wait until the log is synced up to an index.
    releases: Vec<(u64, oneshot::Sender<u64>)>,
    /// `None` after a failure.
    on_failure: Option<OnFailure>,
    /// Indexes of the entries that count as empty.
    skipped_entries: Vec<u64>,
    /// The group's damage, and whether it was intact, when the last change of them was logged.
    logged_health: (Damage, bool),
    /// Reused buffers.
    work: Work,
}

impl RaftDriver {
    /// Fails if the stored state is inconsistent.
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        options: GroupOptions,
        stored: PersistentState,
        log: Arc<dyn ReadableLog>,
        on_failure: OnFailure,
        now_ms: u64,
    ) -> Result<Self, StorageError> {
        let last_append = stored.next_log_index().saturating_sub(1);
        Ok(Self {
            number: options.group,
            tick_ms: options.tick_ms.max(1),
            group: Group::new(options, stored, Arc::clone(&log), now_ms)?,
            cluster: Arc::clone(cluster),
            log,
            last_append,
            synced: last_append,
            waiting: Vec::new(),
            releases: Vec::new(),
            on_failure: Some(on_failure),
            skipped_entries: Vec::new(),
            logged_health: (Damage::None, true),
            work: Work::default(),
        })
    }

    pub(crate) fn skip_entries(&mut self, recovery: &Recovery) {
        self.skipped_entries = recovery.skipped_entries(self.number);
    }

    pub(crate) fn number(&self) -> GroupId {
        self.number
    }

    pub(crate) fn tick_ms(&self) -> u64 {
        self.tick_ms
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        self.cluster.state.node_name(node)
    }

    pub(crate) fn receive(&mut self, from: NodeId, messages: &[Bytes], now_ms: u64) {
        for message in messages {
            if self.group.step(from, message, now_ms).is_err() {
                tracing::debug!(group = self.number, from, "ignoring an invalid Raft message");
            }
        }
    }

    pub(crate) fn send(&self, to: NodeId, message: PeerMessage) {
        self.cluster.peers.send(to, message);
    }

    /// Appends the group's new records to the log, and returns its other work; `None` after a failure. The caller
    /// continues with [`Self::send_messages`] and [`Self::finish_work`].
    pub(crate) fn next_work(&mut self, now_ms: u64) -> Option<Work> {
        let mut work = std::mem::take(&mut self.work);
        work.clear();
        self.group.collect_work(now_ms, &mut work);
        if let Some(failure) = work.failure.take() {
            self.fail(&failure);
            return None;
        }
        if let Some(error) = work.damage.take() {
            tracing::error!(group = self.number, %error, "cannot read entries of a group");
        }
        self.log_health();
        if let Some(last) = work.appends.last() {
            self.last_append = last.index;
            if self.waiting.is_empty() {
                self.append(std::mem::take(&mut work.appends), 0);
            } else {
                warren_platform::sometimes!("records of a group wait behind a large body");
                self.waiting.append(&mut work.appends);
            }
        }
        for entry in work.committed.iter_mut().filter(|entry| self.skipped_entries.contains(&entry.index)) {
            tracing::warn!(
                group = self.number,
                index = entry.index,
                "skipping an entry (recovery.skip_entries)"
            );
            entry.data = Bytes::new();
            self.group.set_unhandled_loss(true);
        }
        Some(work)
    }

    /// Appends records up to the first large one, whose body is written ahead so that other groups do not wait for it. The
    /// first `written` records have passed that step.
    ///
    /// The metadata group never waits. It applies entries before their sync, so the records of a new queue would pass its
    /// declaration.
    fn append(&mut self, mut records: Vec<Append>, written: usize) {
        if let Some(at) = (written..records.len()).find(|at| self.log.is_large(&records[*at].body))
            && let Some(mailbox) = self.cluster.group(self.number).cloned()
        {
            let then = Box::new(move || mailbox.push(GroupInput::BodyWritten));
            records[at].body = self.log.write_ahead(records[at].body.clone(), then);
            self.waiting = records.split_off(at);
        }
        self.log.append(records);
    }

    pub(crate) fn body_written(&mut self) {
        let records = std::mem::take(&mut self.waiting);
        self.append(records, 1);
    }

    /// Tells the operator when the member has become damaged, and when it is whole again.
    fn log_health(&mut self) {
        // A snapshot ends the damage when it is installed, but the member is of use only after its last step.
        if self.group.is_installing_snapshot() {
            return;
        }
        // A node that is not a member has nothing to repair.
        let is_intact = self.group.is_intact() || self.group.role() == Role::NonMember;
        let (group, damage) = (self.number, self.group.damage());
        let before = std::mem::replace(&mut self.logged_health, (damage, is_intact));
        match (before.0 != Damage::None, damage != Damage::None) {
            (false, true) => _ = self.cluster.state.damaged_replicas.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.cluster.state.damaged_replicas.fetch_sub(1, Ordering::Relaxed),
            (false, false) | (true, true) => {}
        }
        match damage {
            _ if before == (damage, is_intact) => {}
            Damage::None if before.0 != Damage::None => {
                tracing::warn!(group, "the damaged replica is repaired");
            }
            Damage::None if is_intact => tracing::info!(group, "the replica has all its entries again"),
            Damage::None => tracing::info!(
                group,
                "the replica may have lost its newest entries: it will not vote until a leader has \
                 confirmed its state"
            ),
            Damage::Messages | Damage::State => tracing::warn!(
                group,
                "the replica is damaged: keeping its data until a leader with an intact replica sends a \
                 snapshot"
            ),
            Damage::Diverged => {
                self.cluster.state.has_diverged.store(true, Ordering::Relaxed);
                tracing::error!(
                    group,
                    "this node has committed entries that the group's leader lacks, so other nodes have \
                     lost data: was a volume restored from a snapshot? The messages of this replica are \
                     rescued before it is replaced"
                );
            }
        }
    }

    /// Combines messages of the same kind to the same node.
    pub(crate) fn send_messages(&self, work: &mut Work) {
        let key = |(to, bytes): &(NodeId, Bytes)| (*to, has_entries(bytes));
        work.messages.sort_by_key(key);
        for run in work.messages.chunk_by(|one, other| key(one) == key(other)) {
            if let Some((to, _)) = run.first() {
                let messages = run.iter().map(|(_, bytes)| bytes.clone()).collect();
                self.send(*to, PeerMessage::Raft(self.number, messages));
            }
        }
        work.messages.clear();
    }

    /// Returns whether the group has more work.
    pub(crate) fn finish_work(&mut self, work: Work) -> bool {
        self.work = work;
        self.work.has_more && !self.has_failed()
    }

    pub(crate) fn last_append(&self) -> u64 {
        self.last_append
    }

    pub(crate) fn is_synced(&self, index: u64) -> bool {
        index <= self.synced
    }

    pub(crate) fn log_synced(&mut self, index: u64) {
        self.synced = self.synced.max(index);
        self.group.synced(index);
    }

    /// Returns the index up to which the group needs none of its log records.
    pub(crate) fn released_index(&self) -> u64 {
        self.group.first_needed_log_index().saturating_sub(1)
    }

    /// Makes [`Self::release_log`] reply with the released index when the log is synced up to `index`.
    pub(crate) fn release_after(&mut self, index: u64, reply: oneshot::Sender<u64>) {
        self.releases.push((index, reply));
    }

    pub(crate) fn release_log(&mut self) {
        while let Some(at) = self.releases.iter().position(|(index, _)| self.is_synced(*index)) {
            let _ = self.releases.remove(at).1.send(self.released_index());
        }
    }

    /// Stops the node.
    pub(crate) fn fail(&mut self, error: &StorageError) {
        if let Some(on_failure) = self.on_failure.take() {
            on_failure(error);
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.on_failure.is_none()
    }

    /// Executes a control request that needs only the Raft group.
    pub(crate) fn apply_control(&mut self, control: GroupControl) {
        let (group, number) = (&mut self.group, self.number);
        match control {
            GroupControl::TransferLeadership(to) => {
                if let Err(reason) = group.transfer_leadership(to) {
                    let to = self.cluster.state.node_name(to);
                    tracing::info!(group = number, to, ?reason, "leadership transfer rejected");
                }
            }
            GroupControl::SetMembers(change, reply) => {
                let has_started = group.set_members(&change).is_ok();
                // The sender may have gone away.
                let _ = reply.send(has_started);
            }
            GroupControl::ContinueAlone(reply) => {
                let has_data = group.continue_alone().is_ok();
                let _ = reply.send(has_data);
            }
            GroupControl::DiskStalled(stalls) => group.set_disk_stalled(stalls),
            // Answered by the caller, which has more information.
            GroupControl::Status(_) => {}
        }
    }

    /// Returns the status without the applied index and the number of queues.
    pub(crate) fn status(&self, leader: Option<NodeId>) -> GroupStatus {
        group_status(&self.group, self.number, self.cluster.own_node(), leader)
    }
}

/// Returns the status of a group as seen by `node`.
pub(crate) fn group_status(
    group: &Group,
    number: GroupId,
    node: NodeId,
    leader: Option<NodeId>,
) -> GroupStatus {
    let (members, progress) = (group.members(), group.member_progress());
    let knows_all = !progress.is_empty();
    let mut visible: Vec<_> = progress.into_iter().map(member_status).collect();
    let is_voter = members.voters.contains(&node);
    if !knows_all && (is_voter || members.learners.contains(&node)) {
        visible.push(GroupMember { node, is_voter, ..GroupMember::default() });
    }
    GroupStatus {
        group: number,
        // Before a new leader is active, it does not know the other members. It then reports no leader, so that
        // its incomplete list of members is not taken as complete.
        leader: leader.filter(|leader| *leader != node || knows_all),
        term: group.term(),
        commit_index: group.commit(),
        last_index: group.last_index(),
        members: visible,
        members_version: if knows_all && !members.is_changing { members.version } else { 0 },
        has_diverged: group.damage() == Damage::Diverged,
        ..GroupStatus::default()
    }
}

fn member_status(member: MemberProgress) -> GroupMember {
    GroupMember {
        node: member.node,
        is_voter: member.is_voter,
        is_in_sync: member.is_in_sync,
        lag_entries: member.lag_entries,
        lag_bytes: member.lag_bytes,
        is_receiving_snapshot: member.is_receiving_snapshot,
    }
}
