//! A replicated group of queues on one node, which may be the leader, another member or no member.
//!
//! The task drives the group's Raft state machine (`replication`). A replica replays committed entries. The
//! leader runs a shard whose log records become entries. When a leadership ends, the uncommitted state is
//! discarded, and the replica is loaded again from the cold store and the entries after it.
//!
//! - `checkpoints`: write the group's state to the cold store, so that log records can be released
//! - `chunk_check`: reads all stored messages before they are sent as a snapshot
//! - `consumer_recovery`: consumers register again after a change of leader
//! - `disconnected_nodes`: consumers on nodes that have lost their link
//! - `entry`: format of Raft entries
//! - `inputs`: handles the task's inputs
//! - `invariants`: what must be equal on all nodes, for the simulation
//! - `leader`, `replica`: the queues on the leader and on other members
//! - `leadership`: becoming leader and stepping down
//! - `long_rounds`: heartbeats while a round copies many megabytes
//! - `pending_responses`: responses that wait for a commit
//! - `replica_removal`: deletes the replica of a removed member
//! - `row`: format of the group's row in the cold store
//! - `snapshot_transfer`: snapshots for members that are too far behind or damaged
//! - `stopped`: replaces the task after a panic
//!
//! Only [`GroupTask::run`] reads the clock or waits. The simulation calls [`GroupTask::round`].

mod checkpoints;
pub mod chunk_check;
mod consumer_recovery;
mod disconnected_nodes;
mod entry;
mod inputs;
mod invariants;
mod leader;
mod leadership;
mod long_rounds;
mod pending_responses;
mod replica;
pub mod replica_removal;
pub mod row;
pub mod snapshot_transfer;
pub mod stopped;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use tokio::sync::oneshot;
use warren_broker::debug_unreachable;
use warren_broker::ids::{GroupId, Home, QueueId};
use warren_broker::queue::Queue;
use warren_broker::topology::QueueEntry;
use warren_node::base::containment::contain;
use warren_node::base::mailbox::Mailbox;
use warren_node::base::requests::Leadership;
use warren_node::base::shared::Shared;
use warren_node::base::timer::Timer;
use warren_node::queues::cold::ColdLink;
use warren_node::queues::replay::CleanStop;
use warren_replication::{Damage, GroupOptions, PersistentState, Work};
use warren_storage::StorageError;
use warren_storage::log::ReadableLog;

use self::checkpoints::Checkpoints;
use self::leader::Leader;
use self::replica::{QueueEntries, Replica};
use self::replica_removal::RemovalState;
use self::row::GroupRow;
use self::snapshot_transfer::Snapshots;
use crate::handle::Cluster;
use crate::inputs::{GroupInput, QueueClientInput};
use crate::peer::PeerMessage;
use crate::queue_requests::QueueHome;
use crate::queue_server::remote_sessions::NodeResponses;
use crate::raft_driver::{OnFailure, RaftDriver};

/// Task of one group on this node.
pub struct GroupTask {
    shared: Arc<Shared>,
    cluster: Arc<Cluster>,
    raft: RaftDriver,
    /// For the group's own rows. Its queues have a separate link.
    cold: ColdLink,
    mailbox: Arc<Mailbox<GroupInput>>,
    queues: QueueEntries,
    stage: Stage,
    /// Incremented with each load, so that results of earlier attempts are ignored.
    load_attempt: u64,
    /// For the replica that is being loaded; see [`Self::load_converted`].
    kept_clean_stop: CleanStop,
    /// Metadata index up to which `queues` is complete.
    metadata_index: u64,
    checkpoints: Checkpoints,
    snapshots: Snapshots,
    /// Set while the local replica is being deleted.
    removal: Option<RemovalState>,
    /// Whether the group begins again without data after the removal, with this node as the only member.
    recreates_group: bool,
    next_greeting_ms: u64,
    /// Until this time, rounds may take longer than the election timeout.
    long_rounds_until_ms: u64,
    /// With their deadlines.
    stop_requests: Vec<(u64, oneshot::Sender<()>)>,
    responses: Vec<NodeResponses>,
    inputs: Vec<GroupInput>,
    now_ms: u64,
}

/// State of the group's queues on this node.
enum Stage {
    /// Not loaded: the node must first apply the metadata up to this index.
    AwaitsMetadata(u64),
    /// The cold store is being read.
    Loading,
    Replica(Box<Replica>),
    Leader(Box<Leader>),
}

/// Contents of the cold store.
#[derive(Debug)]
pub struct LoadedReplica {
    attempt: u64,
    /// Metadata index when the store was read. Queues declared later are missing.
    metadata_index: u64,
    row: GroupRow,
    queues: Vec<(QueueId, Queue)>,
}

pub struct GroupTaskParams {
    pub shared: Arc<Shared>,
    pub cluster: Arc<Cluster>,
    pub options: GroupOptions,
    pub stored: PersistentState,
    pub log: Arc<dyn ReadableLog>,
    pub cold: ColdLink,
    /// Declared queues of the group.
    pub queues: Vec<Arc<QueueEntry>>,
    /// Metadata index that must be applied before the queues can be loaded; see [`GroupRow`].
    pub metadata_index: u64,
    pub on_failure: OnFailure,
}

impl GroupTask {
    /// Creates the task from the recovered state.
    ///
    /// # Errors
    /// Fails if the state is inconsistent, or the group does not exist.
    pub fn new(params: GroupTaskParams, now_ms: u64) -> Result<Self, StorageError> {
        let number = params.options.group;
        let mailbox = params.cluster.group(number).cloned().ok_or_else(|| no_such_group(number))?;
        let mut raft = RaftDriver::new(
            &params.cluster,
            params.options,
            params.stored,
            params.log,
            params.on_failure,
            now_ms,
        )?;
        raft.skip_entries(&params.shared.config.recovery);
        // Late dead letters of a former leader may arrive before the present one has announced itself to this run.
        params.cluster.state.observe_term(Leadership { group: number, term: raft.group.term() });
        let metadata_index = params.cluster.metadata_index();
        Ok(Self {
            shared: params.shared,
            cluster: params.cluster,
            raft,
            cold: params.cold,
            mailbox,
            queues: params.queues.into_iter().map(|entry| (entry.id, entry)).collect(),
            stage: Stage::AwaitsMetadata(params.metadata_index),
            load_attempt: 0,
            kept_clean_stop: CleanStop::default(),
            metadata_index,
            checkpoints: Checkpoints::default(),
            snapshots: Snapshots::default(),
            removal: None,
            recreates_group: false,
            next_greeting_ms: 0,
            long_rounds_until_ms: 0,
            stop_requests: Vec::new(),
            responses: Vec::new(),
            inputs: Vec::new(),
            now_ms,
        })
    }

    /// Runs until the runtime shuts down.
    pub async fn run(mut self) {
        let mut timer = Timer::default();
        loop {
            self.wait(&mut timer).await;
            let now_ms = self.shared.clock.now_ms();
            if let Err(reason) = contain(|| self.round(now_ms)) {
                let (cluster, group) = (Arc::clone(&self.cluster), self.raft.number());
                self.give_up(reason);
                return stopped::run(cluster, group).await;
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Ends the task after a panic outside the queues.
    fn give_up(mut self, mut reason: String) {
        match std::mem::replace(&mut self.stage, Stage::Loading) {
            Stage::Replica(replica) => {
                reason = format!("{reason}, after entry {}:{}", self.raft.number(), replica.row.applied);
            }
            // Without this, the sessions notice the next leader a little later.
            Stage::Leader(leader) => drop(contain(|| leader.step_down(&mut self.responses))),
            Stage::AwaitsMetadata(_) | Stage::Loading => {}
        }
        self.send_responses();
        self.checkpoints.decline(&self.raft);
        self.shared.stopped_parts.add_group(self.raft.number(), &reason);
    }

    async fn wait(&mut self, timer: &mut Timer) {
        let now_ms = self.shared.clock.now_ms();
        let due_ms = self.next_due_ms(now_ms);
        if due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            return tokio::task::yield_now().await;
        }
        if let (Stage::Replica(_), Some(due_ms)) = (&self.stage, due_ms) {
            timer.postpone(&self.shared.clock, due_ms);
        }
        poll_fn(|cx| {
            let mut is_ready = self.mailbox.poll_filled(cx).is_ready();
            match &mut self.stage {
                Stage::Leader(leader) => {
                    is_ready |= leader.mailbox.poll_filled(cx).is_ready();
                    is_ready |= leader.sessions.poll(cx).is_ready();
                    is_ready |= leader.shard.poll_blockers(cx).is_ready();
                }
                Stage::Replica(replica) => is_ready |= replica.mailbox.poll_filled(cx).is_ready(),
                Stage::AwaitsMetadata(_) | Stage::Loading => {}
            }
            if is_ready { Poll::Ready(()) } else { timer.poll(&self.shared.clock, due_ms, cx) }
        })
        .await;
    }

    /// Runs one round: processes all inputs and due work.
    pub fn round(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        let mut inputs = std::mem::take(&mut self.inputs);
        self.mailbox.take(&mut inputs);
        self.note_message_count(&inputs);
        for input in inputs.drain(..) {
            self.handle_input(input);
        }
        self.inputs = inputs;
        if self.raft.has_failed() {
            return;
        }
        if now_ms < self.long_rounds_until_ms {
            self.with_heartbeats(Self::do_due_work);
        } else {
            self.do_due_work();
        }
    }

    fn do_due_work(&mut self) {
        self.raft.group.tick(self.now_ms);
        if self.is_node_rescued() && !self.raft.group.is_installing_snapshot() {
            self.raft.group.diverge();
        }
        self.raft.group.emit_diverged_entries();
        self.process_work();
        let metadata_index = self.replay_metadata_index();
        self.update_stage(metadata_index);
        self.run_queues(metadata_index);
        // The replica may just have applied the last entry before this leadership.
        self.update_stage(metadata_index);
        self.start_rescue();
        self.start_check();
        self.continue_checkpoint();
        self.step_down_if_blocked();
        self.continue_removal();
        self.greet_non_members();
        self.process_work();
        self.send_responses();
        self.raft.release_log();
        self.continue_stop();
    }

    /// Returns the metadata index up to which entries may be replayed. The indexes in a diverged log belong to a history
    /// that the metadata may never reach.
    fn replay_metadata_index(&self) -> u64 {
        if self.raft.group.damage() == Damage::Diverged { u64::MAX } else { self.metadata_index }
    }

    fn is_node_rescued(&self) -> bool {
        self.cluster.state.is_rescued.load(Ordering::Relaxed)
    }

    fn run_queues(&mut self, metadata_index: u64) {
        let result = match &mut self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => Ok(()),
            Stage::Replica(replica) => {
                let result = replica.round(&self.queues, metadata_index, self.now_ms);
                replica.report_panics(&self.queues, &self.shared.stopped_parts);
                result
            }
            Stage::Leader(leader) => {
                leader.round(&mut self.raft.group, metadata_index, self.now_ms, &mut self.responses);
                if leader.has_panicked() {
                    self.raft.group.step_down_and_campaign();
                    self.step_down();
                }
                Ok(())
            }
        };
        if let Err(error) = result {
            self.raft.fail(&error);
        }
    }

    fn continue_checkpoint(&mut self) {
        // Only the log has the messages of a broken queue, so neither a checkpoint nor a snapshot may claim to have them.
        if !self.shared.stopped_parts.broken_queues(Home::Group(self.raft.number())).is_empty() {
            if let Stage::Replica(replica) = &mut self.stage {
                replica.cancel_checkpoint();
            }
            return self.checkpoints.decline(&self.raft);
        }
        let Self { checkpoints, stage, raft, cold, .. } = self;
        if checkpoints.has_waiting() || self.snapshots.has_requests() {
            checkpoints.start(stage, raft, self.metadata_index, self.now_ms);
        }
        if let Some(row) = checkpoints.advance(stage, raft, cold, self.metadata_index) {
            self.start_snapshots(&row);
        }
    }

    /// Executes the group's pending work and applies committed entries.
    fn process_work(&mut self) {
        loop {
            let is_behind = match &self.stage {
                Stage::AwaitsMetadata(_) | Stage::Loading => true,
                Stage::Replica(replica) => replica.has_pending_entries(),
                Stage::Leader(_) => false,
            };
            self.raft.group.hold_committed(is_behind);
            let Some(mut work) = self.raft.next_work(self.now_ms) else { return };
            // Responses leave before the Raft messages, because one of those may hand the leadership to another member.
            // Afterwards this node could not release them any more, and their sessions would have to repeat the
            // requests.
            self.release_responses();
            self.raft.send_messages(&mut work);
            self.apply_committed(&mut work);
            self.process_snapshot_work(&mut work);
            if work.removed {
                self.start_removal();
            }
            if !self.raft.finish_work(work) || is_behind {
                break;
            }
        }
    }

    fn apply_committed(&mut self, work: &mut Work) {
        match &mut self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => {}
            Stage::Replica(replica) => replica.add_committed(work.committed.drain(..)),
            Stage::Leader(leader) => {
                // Entries of other terms come from other leaders. Their indexes may match entries of this one
                // that were overwritten.
                let own = work.committed.iter().rev().find(|entry| entry.term == leader.term);
                if let Some(own) = own {
                    leader.committed(own.index);
                }
            }
        }
    }

    fn release_responses(&mut self) {
        if let Stage::Leader(leader) = &mut self.stage {
            let lease_until_ms = self.raft.group.lease_until_ms(self.now_ms);
            leader.release(lease_until_ms, self.now_ms, &mut self.responses);
            self.send_responses();
        }
    }

    fn send_responses(&mut self) {
        for responses in self.responses.drain(..) {
            send_response(&self.cluster, self.raft.number(), responses);
        }
    }

    /// Returns when the next round is due without inputs, in Unix milliseconds. It may be in the past.
    pub fn next_due_ms(&mut self, now_ms: u64) -> Option<u64> {
        if self.raft.has_failed() {
            return None;
        }
        let stage = match &mut self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => None,
            Stage::Replica(replica) => replica.next_due_ms(now_ms),
            Stage::Leader(leader) => leader.next_due_ms(now_ms),
        };
        let tick = self.raft.group.next_tick_ms();
        // The last steps of a round can leave work for the first steps of the next one.
        let metadata_index = self.replay_metadata_index();
        let has_work = match &mut self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => {
                self.may_load(metadata_index) || self.checkpoints.has_waiting()
            }
            Stage::Replica(replica) => replica.can_replay(metadata_index) || self.checkpoints.has_waiting(),
            Stage::Leader(leader) => self.checkpoints.has_waiting() && leader.has_proposed_all(),
        };
        let all = [
            stage,
            tick,
            has_work.then_some(now_ms),
            self.stop_requests.first().map(|(deadline_ms, _)| *deadline_ms),
        ];
        all.into_iter().flatten().min()
    }

    /// Returns digests of all queues, or `None` if they are not loaded. `read` loads chunks that are only in
    /// the cold store.
    #[cfg(test)]
    pub(crate) fn digests(
        &self,
        read: &dyn Fn(QueueId, u64) -> Option<bytes::Bytes>,
    ) -> Option<std::collections::BTreeMap<QueueId, Option<warren_broker::queue::Digest>>> {
        let mut digests = match &self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => return None,
            Stage::Replica(replica) => replica.digests(read),
            Stage::Leader(leader) => leader.digests(read),
        };
        // Replicas create queues only when they receive a record.
        digests.retain(|_, digest| digest.is_none_or(|digest| digest.alive > 0));
        Some(digests)
    }
}

fn send_response(cluster: &Cluster, group: GroupId, (node, responses): NodeResponses) {
    if node == cluster.own_node() {
        notify_queue_client(cluster, group, QueueClientInput::Responses(responses));
    } else {
        cluster.peers.send(node, PeerMessage::Responses(responses));
    }
}

/// Notifies the queue client that connects this node's clients to the group.
fn notify_queue_client(cluster: &Cluster, group: GroupId, input: QueueClientInput) {
    let Some(queue_client) = cluster.queue_clients.get(&QueueHome::Group(group)) else {
        return debug_unreachable!("each group has a queue client on each node");
    };
    queue_client.push(input);
}

fn no_such_group(group: GroupId) -> StorageError {
    StorageError::Cold { action: "start a group", reason: format!("group {group} does not exist") }
}
