//! Metadata task of a clustered node: a member of the metadata group, which orders all changes of the
//! topology and of the cluster's members.
//!
//! Changes are proposed to the group's leader. Each node applies them in log order after the commit. The node
//! that received the request answers it.
//!
//! Only [`MetadataGroup::run`] reads the clock or waits. The simulation calls [`MetadataGroup::round`].

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::oneshot;
use warren_broker::ids::{METADATA_GROUP, NodeId, RunNumber};
use warren_broker::topology::{Change, Outcome};
use warren_node::base::inputs::{ClientInput, MetadataInput};
use warren_node::base::shared::Shared;
use warren_node::base::timer::Timer;
use warren_node::queues::cold::ColdLink;
use warren_protocol::error::AmqpError;
use warren_replication::{GroupOptions, PersistentState, Role};
use warren_storage::StorageError;
use warren_storage::log::ReadableLog;

use super::apply::Execution;
use super::deletion::DeleteCheck;
use super::effects::Effects;
use super::node_monitor::NodeMonitor;
use super::propagation::Propagation;
use super::proposal_sender::ProposalSender;
use super::proposals::Proposals;
use super::queue_checks::QueueChecks;
use super::refusals::Refusals;
use super::reply::CommandReplyTo;
use super::row_log::RowLog;
use super::snapshot_transfer::Snapshots;
use super::worker::{Spawn, Worker};
use crate::handle::Cluster;
use crate::inputs::MetadataGroupInput;
use crate::inputs::{GroupControl, GroupStatus};
use crate::metadata::replicated_state::{MetadataState, applied_row};
use crate::metadata_command::{MetadataReply, NodeRun};
use crate::peer::{LinkState, PeerMessage};
use crate::raft_driver::{OnFailure, RaftDriver};

/// A member acknowledges entries only after its sync. The leader sends this many messages without waiting for that,
/// enough for the declarations of several seconds.
const INFLIGHT_MESSAGES_MAX: usize = 8192;

/// Parameters of a new [`MetadataGroup`].
pub struct MetadataGroupParams {
    pub shared: Arc<Shared>,
    pub cluster: Arc<Cluster>,
    pub options: GroupOptions,
    pub stored: PersistentState,
    pub log: Arc<dyn ReadableLog>,
    pub cold: ColdLink,
    /// Cluster metadata other than the topology.
    pub state: MetadataState,
    /// Whether this node creates the cluster. The state has not been stored yet then.
    pub is_new_cluster: bool,
    pub run: RunNumber,
    /// Index of the last metadata record in the log.
    pub index: u64,
    pub spawn: Spawn,
    pub on_failure: OnFailure,
}

/// Metadata task of a clustered node.
pub struct MetadataGroup {
    pub(super) shared: Arc<Shared>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) own_run: NodeRun,
    pub(super) raft: RaftDriver,
    pub(super) state: MetadataState,
    pub(super) row_log: RowLog,
    /// Raft index that the logged rows contain.
    pub(super) index_in_rows: u64,
    /// Raft index in the last checkpoint.
    checkpointed_index: u64,
    pub(super) proposals: Proposals,
    pub(super) refusals: Refusals,
    pub(super) worker: Worker,
    pub(super) execution: Option<Execution>,
    sender: ProposalSender,
    pub(super) queue_checks: QueueChecks,
    pub(super) effects: Effects,
    pub(super) snapshots: Snapshots,
    node_monitor: NodeMonitor,
    pub(super) propagation: Propagation,
    inputs: Vec<MetadataInput>,
    pub(super) now_ms: u64,
}

impl MetadataGroup {
    /// Creates the task from the recovered state.
    ///
    /// # Errors
    /// Fails if the state is inconsistent.
    pub fn new(params: MetadataGroupParams, now_ms: u64) -> Result<Self, StorageError> {
        let own_run = NodeRun { node: params.cluster.own_node(), run: params.run };
        // A declaration waits until all nodes have applied it, so applying must not wait for a slow disk. This is
        // safe because the rows follow their entry in the node's log, and reach the cold store only after its sync:
        // a crash never leaves rows without the entry.
        let options = GroupOptions {
            emits_before_sync: true,
            inflight_messages_max: INFLIGHT_MESSAGES_MAX,
            ..params.options
        };
        let mut raft = RaftDriver::new(
            &params.cluster,
            options,
            params.stored,
            Arc::clone(&params.log),
            params.on_failure,
            now_ms,
        )?;
        raft.skip_entries(&params.shared.config.recovery);
        let applied = params.state.applied_index();
        params.cluster.state.set_members(params.state.members.clone());
        params.cluster.set_metadata_index(applied);
        let mut task = Self {
            sender: ProposalSender::new(Arc::clone(&params.cluster)),
            propagation: Propagation::new(Arc::clone(&params.cluster)),
            worker: Worker::new(params.spawn, Arc::clone(&params.cluster)),
            execution: None,
            effects: Effects::new(Arc::clone(&params.shared), Some(Arc::clone(&params.cluster))),
            shared: params.shared,
            cluster: params.cluster,
            own_run,
            raft,
            row_log: RowLog::new(params.log, params.cold, params.index),
            index_in_rows: applied,
            checkpointed_index: 0,
            snapshots: Snapshots::default(),
            state: params.state,
            proposals: Proposals::new(own_run),
            refusals: Refusals::new(applied),
            queue_checks: QueueChecks::default(),
            node_monitor: NodeMonitor::default(),
            inputs: Vec::new(),
            now_ms,
        };
        if params.is_new_cluster {
            let rows = task.state.rows(&task.shared.topology());
            let changes: Vec<_> = rows.into_iter().map(Change::Put).collect();
            task.row_log.append(&changes);
        }
        task.announce_up();
        Ok(task)
    }

    /// Runs until the runtime shuts down.
    pub async fn run(mut self) {
        let mut timer = Timer::default();
        loop {
            self.wait(&mut timer).await;
            let now_ms = self.shared.clock.now_ms();
            self.round(now_ms);
            tokio::task::consume_budget().await;
        }
    }

    async fn wait(&mut self, timer: &mut Timer) {
        let due_ms = self.next_due_ms();
        poll_fn(|cx| {
            let is_filled = self.shared.metadata.poll_filled(cx).is_ready()
                || self.cluster.metadata.poll_filled(cx).is_ready();
            if self.queue_checks.poll(cx).is_ready() || is_filled {
                return Poll::Ready(());
            }
            timer.poll(&self.shared.clock, due_ms, cx)
        })
        .await;
    }

    /// Returns when the next round is due without inputs, in Unix milliseconds.
    pub fn next_due_ms(&self) -> Option<u64> {
        if self.raft.has_failed() {
            return None;
        }
        let times = [
            self.next_tick_ms(),
            self.timeouts_stopped_until_ms().or_else(|| self.proposals.next_due_ms()),
            self.queue_checks.next_due_ms(),
            self.sender.paused_until_ms(self.now_ms).filter(|_| self.proposals.has_unsent()),
            self.node_monitor.next_due_ms(),
            self.propagation.next_due_ms(),
        ];
        times.into_iter().flatten().min()
    }

    fn timeouts_stopped_until_ms(&self) -> Option<u64> {
        self.execution.as_ref()?.stops_timeouts_until_ms(self.now_ms)
    }

    /// While nothing is declared and the node stays up to date, the heartbeats are enough. A single member needs none.
    fn next_tick_ms(&self) -> Option<u64> {
        let of_group = self.raft.group.next_tick_ms();
        let is_quiet =
            self.proposals.is_empty() && self.execution.is_none() && self.propagation.is_fresh(self.now_ms);
        if of_group.is_some() && is_quiet || of_group.is_none() && self.raft.group.is_leader() {
            return of_group;
        }
        Some((self.now_ms + 1).next_multiple_of(self.raft.tick_ms()))
    }

    /// Runs one round: processes all inputs and due work.
    pub fn round(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        let mut group_inputs = Vec::new();
        self.cluster.metadata.take(&mut group_inputs);
        for input in group_inputs {
            self.handle_group_input(input);
        }
        let mut inputs = std::mem::take(&mut self.inputs);
        self.shared.metadata.take(&mut inputs);
        for input in inputs.drain(..) {
            self.handle(input);
        }
        self.inputs = inputs;
        if self.raft.has_failed() {
            return;
        }
        self.raft.group.tick(self.now_ms);
        self.process_queue_checks();
        self.check_nodes();
        if self.timeouts_stopped_until_ms().is_none() {
            self.proposals.check_timeouts(&self.shared.config.node.name, self.now_ms);
        }
        self.sender.send(&mut self.proposals, &mut self.raft.group, self.now_ms);
        self.apply_committed();
        self.process_work();
        self.continue_install();
        self.process_work();
        self.continue_snapshots();
        self.effects.notify_groups(self.state.applied_index());
        let leader = self.leader();
        let is_applying = self.execution.as_ref().is_some_and(|it| !it.is_overdue(self.now_ms));
        self.cluster.state.set_applying(is_applying);
        let lease_end_ms = self.cluster.state.up_to_date_until_ms();
        self.propagation.round(&self.raft.group, &self.state, leader, is_applying, self.now_ms);
        // After a refused `continue-alone`, the majority can return and agree with this node's declarations.
        if self.raft.group.is_intact() && self.cluster.state.is_up_to_date(self.now_ms) {
            self.cluster.state.is_rescued.store(false, std::sync::atomic::Ordering::Relaxed);
        }
        // Connections hold their confirms back after the end of a lease, and wait for this notice.
        // The clock is read after the renewal: a connection may have seen the old lease end during this round.
        if lease_end_ms < self.cluster.state.up_to_date_until_ms()
            && lease_end_ms <= self.shared.clock.now_ms()
        {
            self.shared.connections.notify_all(|| ClientInput::UpToDate);
        }
        self.row_log.close_batch();
        self.row_log.store_synced();
        self.raft.release_log();
    }

    fn handle(&mut self, input: MetadataInput) {
        match input {
            MetadataInput::Apply(command, reply) => self.handle_command(*command, reply),
            MetadataInput::DeleteQueue(request, reply) => {
                self.queue_checks.add_delete(DeleteCheck::for_client(
                    &self.shared.current_topology,
                    &self.shared.queues,
                    request,
                    reply,
                ));
            }
            MetadataInput::QueueClosed(id) => self.queue_checks.retry_drop(id, None, self.now_ms),
            MetadataInput::DropQueue(id, idle_since_ms) => {
                self.queue_checks.add_delete(DeleteCheck::for_shard(
                    &self.shared.current_topology,
                    &self.shared.queues,
                    id,
                    idle_since_ms,
                ));
            }
            MetadataInput::LogSynced(index) => {
                self.row_log.log_synced(index);
                self.shared.metadata_sync.advance(index);
            }
            MetadataInput::Checkpoint(reply) => self.start_checkpoint(reply),
        }
    }

    fn handle_group_input(&mut self, input: MetadataGroupInput) {
        match input {
            MetadataGroupInput::Peer(from, message) => self.handle_peer_message(from, message),
            MetadataGroupInput::Link(node, state) => self.link_changed(node, state),
            MetadataGroupInput::Propose(command, reply) => {
                self.proposals.add(*command, CommandReplyTo::Answer(reply), false, self.now_ms);
            }
            MetadataGroupInput::Control(control) => self.handle_control(control),
            MetadataGroupInput::LogSynced(index) => self.raft.log_synced(index),
            MetadataGroupInput::Flushed(reply) => {
                self.raft.group.checkpointed(self.checkpointed_index);
                // The next round writes the Raft state again. Earlier records can be released after that.
                self.raft.release_after(self.raft.last_append() + 1, reply);
            }
            MetadataGroupInput::SnapshotInstalled(number) => self.snapshot_stored(number),
            MetadataGroupInput::JobDone => {}
        }
    }

    fn start_checkpoint(&mut self, reply: oneshot::Sender<u64>) {
        let applied = self.state.applied_index();
        if self.index_in_rows != applied {
            // Raft's own entries change no rows, but the log must not begin after the index that the rows
            // contain.
            self.row_log.append(&[Change::Put(applied_row(applied))]);
            self.index_in_rows = applied;
        }
        self.checkpointed_index = applied;
        self.row_log.start_checkpoint(reply);
    }

    fn handle_peer_message(&mut self, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Raft(_, messages) => self.raft.receive(from, &messages, self.now_ms),
            PeerMessage::Propose(number, entries) => self.sender.add_forwarded(from, number, entries),
            PeerMessage::ProposalRejected(_, leader) => {
                self.sender.rejected(leader, self.now_ms);
                self.proposals.resend_all();
            }
            PeerMessage::Leadership(leaders) => {
                for (_, term) in leaders {
                    self.sender.leader_announced(from, term);
                }
            }
            PeerMessage::Snapshot(piece) => self.handle_snapshot_piece(from, piece),
            PeerMessage::MetadataProgress(progress) => {
                self.propagation.handle_progress(from, progress, &self.raft.group, &self.state, self.now_ms);
            }
            PeerMessage::Requests(_)
            | PeerMessage::Responses(_)
            | PeerMessage::AdminRequest(..)
            | PeerMessage::AdminResponse(..)
            | PeerMessage::NodeSpace(_)
            | PeerMessage::DirectReply(_) => {}
        }
    }

    fn link_changed(&mut self, node: NodeId, state: LinkState) {
        self.raft.group.on_link_change(node, state, self.now_ms);
        self.node_monitor.link_changed(node, state, self.now_ms);
        if state != LinkState::Up {
            return self.snapshots.transfers.abort_with(&mut self.raft, node);
        }
        self.propagation.link_restored(node, self.raft.group.is_leader());
        if let Role::Leader { term } = self.raft.group.role() {
            self.cluster.peers.send(node, PeerMessage::Leadership(vec![(METADATA_GROUP, term)]));
        }
        if self.leader() == Some(node) {
            self.proposals.resend_all();
        }
    }

    fn handle_control(&mut self, control: GroupControl) {
        match control {
            GroupControl::Status(reply) => {
                let status = self.raft.status(self.leader());
                // The caller may have disappeared.
                let _ = reply.send(GroupStatus { applied_index: self.state.applied_index(), ..status });
            }
            control => self.raft.apply_control(control),
        }
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.sender.leader(&self.raft.group)
    }

    fn check_nodes(&mut self) {
        let is_leader = self.raft.group.is_leader();
        for command in self.node_monitor.check(is_leader, &self.state.members, &self.cluster, self.now_ms) {
            self.proposals.add(command, CommandReplyTo::None, false, self.now_ms);
        }
    }

    /// Executes the group's pending work and applies committed entries.
    pub(super) fn process_work(&mut self) {
        loop {
            self.raft.group.hold_committed(self.refusals.is_full());
            let Some(mut work) = self.raft.next_work(self.now_ms) else { return };
            self.raft.send_messages(&mut work);
            for committed in work.committed.drain(..) {
                self.refusals.add_committed(committed.index, committed.data);
            }
            self.apply_committed();
            if let Some(role) = work.role {
                self.role_changed(role);
            }
            self.snapshots.receivers.append(&mut work.needs_snapshot);
            if work.installed_snapshot.is_some() {
                self.snapshot_installed();
            }
            if !self.raft.finish_work(work) || self.refusals.is_full() {
                break;
            }
        }
    }

    fn role_changed(&mut self, role: Role) {
        self.cluster.state.note_change();
        match role {
            Role::Leader { term } => {
                tracing::info!(term, "became leader of the metadata group");
                for node in self.state.members.nodes.keys().filter(|node| **node != self.own_run.node) {
                    self.cluster.peers.send(*node, PeerMessage::Leadership(vec![(METADATA_GROUP, term)]));
                }
            }
            Role::Follower | Role::NonMember => self.snapshots.transfers.stop_sending(&mut self.raft),
        }
    }

    /// Answers the request behind a proposal. Returns false if it is unknown.
    pub(super) fn complete_proposal(
        &mut self,
        number: u64,
        answer: Result<MetadataReply, AmqpError>,
        outcome: Outcome,
    ) -> bool {
        // The proposal may have timed out, or a snapshot may have answered it.
        let Some(reply) = self.proposals.complete(number, self.now_ms) else { return false };
        match reply {
            CommandReplyTo::None => self.publish_unrequested(outcome),
            reply => self.propagation.reply_when_known(reply, answer, outcome, self.now_ms),
        }
        true
    }

    #[cfg(test)]
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.raft.group.is_sole_voter()
    }

    /// Returns all rows, for comparison between nodes.
    #[cfg(test)]
    pub fn rows(&self) -> Vec<warren_broker::topology::Row> {
        self.state.rows(&self.shared.topology())
    }
}
