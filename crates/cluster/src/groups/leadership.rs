//! Changes of leadership, and loading the replica from the cold store.

use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::{NODES_MAX, NodeId, QueueId};
use warren_node::queues::restore::restore_queue;
use warren_platform::sometimes;
use warren_replication::{Damage, Role};
use warren_storage::{ColdStore, StorageError};

use super::consumer_recovery::ConsumerRecovery;
use super::leader::Leader;
use super::replica::Replica;
use super::row::{GroupRow, STATE_ROW};
use super::{GroupTask, LoadedReplica, Stage, notify_queue_client};
use crate::inputs::{GroupInput, QueueClientInput};
use crate::peer::PeerMessage;

impl GroupTask {
    /// Moves to the stage that matches the node's role and the applied metadata.
    pub(super) fn update_stage(&mut self, metadata_index: u64) {
        if self.may_load(metadata_index) {
            return self.load_replica();
        }
        match &mut self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => {}
            Stage::Replica(replica) => {
                // Entries from before this leadership have all been emitted by now, so this replica is
                // complete. During a conversion the group only commits these entries, and its queues rest.
                if let Role::Leader { term } = self.raft.group.role()
                    && !replica.has_pending_entries()
                    && replica.row.applied >= self.raft.group.commit()
                    && !self.shared.conversion.is_pending()
                {
                    self.become_leader(term);
                }
            }
            Stage::Leader(leader) => {
                if self.raft.group.role() != (Role::Leader { term: leader.term }) {
                    self.step_down();
                } else if leader.take_committed_skip() {
                    self.raft.group.set_unhandled_loss(false);
                }
            }
        }
    }

    /// Whether the queues wait to be loaded, and nothing is missing for that.
    pub(super) fn may_load(&self, metadata_index: u64) -> bool {
        let group = &self.raft.group;
        // A diverged replica is loaded for the rescue of its messages.
        matches!(self.stage, Stage::AwaitsMetadata(needed) if needed <= metadata_index)
            && !group.is_installing_snapshot()
            && group.damage() != Damage::State
    }

    fn become_leader(&mut self, term: u64) {
        let Stage::Replica(mut replica) = std::mem::replace(&mut self.stage, Stage::Loading) else {
            return debug_unreachable!("only a replica becomes the leader");
        };
        let (group, row) = (self.raft.number(), std::mem::take(&mut replica.row));
        let start = replica.hand_over(Arc::clone(&self.shared), &self.queues, self.now_ms);
        let others: Vec<_> = self.connected_nodes().collect();
        let recovery = ConsumerRecovery::new(
            others.iter().copied().chain([self.cluster.own_node()]).collect(),
            self.now_ms,
        );
        let mut leader = Leader::new(group, term, row, start, recovery);
        if self.raft.group.has_unhandled_loss() {
            leader.skip_offsets(&self.queues, &self.shared.stopped_parts, self.now_ms);
        }
        self.stage = Stage::Leader(Box::new(leader));
        self.checkpoints.restart();
        tracing::info!(group, term, queues = self.queues.len(), "became leader");
        sometimes!("a new leader is not announced yet");
        self.announce_leader(Some(self.cluster.own_node()), term);
        others.into_iter().for_each(|node| self.announce_leadership_to(node));
    }

    fn connected_nodes(&self) -> impl Iterator<Item = NodeId> {
        (1..NODES_MAX).filter(|node| *node != self.cluster.own_node() && self.cluster.peers.is_up(*node))
    }

    /// Ends the leadership. Uncommitted changes may be lost, so the replica is loaded again from the
    /// committed state.
    pub(super) fn step_down(&mut self) {
        let Stage::Leader(leader) = std::mem::replace(&mut self.stage, Stage::Loading) else {
            return debug_unreachable!("only a leader steps down");
        };
        tracing::info!(group = self.raft.number(), term = leader.term, "lost leadership");
        sometimes!("a leader steps down");
        leader.step_down(&mut self.responses);
        self.send_responses();
        self.checkpoints.restart();
        self.announce_leader(None, self.raft.group.term());
        self.load_replica();
    }

    fn announce_leader(&self, leader: Option<NodeId>, term: u64) {
        notify_queue_client(&self.cluster, self.raft.number(), QueueClientInput::Leader(leader, term));
        self.cluster.state.note_change();
    }

    /// Announces this node as leader to another node, if it leads.
    pub(super) fn announce_leadership_to(&mut self, node: NodeId) {
        if let Stage::Leader(leader) = &self.stage {
            self.raft.group.check_membership(node);
            self.cluster.peers.send(node, PeerMessage::Leadership(vec![(self.raft.number(), leader.term)]));
        }
    }

    /// Loads the replica again, because a conversion has written these queues to the cold store.
    pub(super) fn load_converted(&mut self, queues: &[QueueId]) {
        match &mut self.stage {
            // The record of the clean stop has left the log with the conversion's checkpoint.
            Stage::Replica(replica) => self.kept_clean_stop = std::mem::take(&mut replica.clean_stop),
            Stage::Loading => {}
            Stage::AwaitsMetadata(_) | Stage::Leader(_) => return,
        }
        queues.iter().for_each(|id| self.kept_clean_stop.forget(*id));
        self.checkpoints.restart();
        self.load_replica();
    }

    /// Loads the replica from the cold store, after all pending writes.
    pub(super) fn load_replica(&mut self) {
        self.stage = Stage::Loading;
        self.load_attempt += 1;
        let (attempt, group, metadata_index) =
            (self.load_attempt, self.raft.number(), self.replay_metadata_index());
        let queues: Vec<_> = self.queues.keys().copied().collect();
        let mailbox = Arc::clone(&self.mailbox);
        self.cold.run_after_writes(move |store| {
            let (row, queues) = read_group(store, group, &queues)?;
            mailbox.push(GroupInput::ColdStoreRead(Box::new(LoadedReplica {
                attempt,
                metadata_index,
                row,
                queues,
            })));
            Ok(())
        });
    }

    pub(super) fn replica_loaded(&mut self, loaded: LoadedReplica) {
        // The replica was given up, or is being loaded again, since this read began.
        if loaded.attempt != self.load_attempt || !matches!(self.stage, Stage::Loading) {
            return;
        }
        if loaded.row.metadata_index > loaded.metadata_index {
            // The replica contains queues whose declarations had not arrived when it was read.
            self.stage = Stage::AwaitsMetadata(loaded.row.metadata_index);
            return;
        }
        let LoadedReplica { row, mut queues, .. } = loaded;
        queues.retain_mut(|(id, queue)| {
            let entry = self.queues.get(id);
            entry.map(|entry| queue.set_options(warren_node::queues::shard::queue_options(entry))).is_some()
        });
        // A conversion leaves a queue's data on its former node. If that is no member of the group, nothing else would
        // ever free the space.
        if row.applied == 0 && self.raft.group.last_index() == 0 && self.raft.group.damage() == Damage::None {
            queues.drain(..).for_each(|(id, _)| self.cold.delete_queue(id));
            self.cold.send();
        }
        let group = &self.raft.group;
        let is_loss_known = group.is_restoring() || group.has_accepted_loss();
        if row.applied + 1 < group.first_index() && group.first_index() > FIRST_INDEX && !is_loss_known {
            return self.raft.fail(&missing_entries(self.raft.number(), row.applied));
        }
        self.raft.group.rewind(row.applied);
        let mut replica =
            Replica::new(self.raft.number(), row, queues, &self.cold, &self.shared.resources.message_budget);
        replica.clean_stop = std::mem::take(&mut self.kept_clean_stop);
        self.stage = Stage::Replica(Box::new(replica));
    }
}

/// Index of a new group's first log entry. The initial state has no entries.
const FIRST_INDEX: u64 = 2;

type StoredGroup = (GroupRow, Vec<(QueueId, warren_broker::queue::Queue)>);

fn read_group(store: &ColdStore, group: u16, queues: &[QueueId]) -> Result<StoredGroup, StorageError> {
    let row = match store.get_group(group, STATE_ROW)? {
        Some(row) => GroupRow::decode(&row).ok_or_else(|| malformed_row(group))?,
        None => GroupRow::default(),
    };
    let mut stored = Vec::new();
    for id in queues {
        let row = store.queue_row(id.0)?;
        if row.is_none() && store.chunks(id.0).next().is_none() {
            continue;
        }
        stored.push((*id, restore_queue(store, id.0, row.as_deref())?));
    }
    Ok((row, stored))
}

fn missing_entries(group: u16, applied: u64) -> StorageError {
    let reason =
        format!("group {group}: the entries after {applied} are neither in the store nor in the log");
    StorageError::Cold { action: "load a replica", reason }
}

fn malformed_row(group: u16) -> StorageError {
    StorageError::Cold { action: "load a replica", reason: format!("the row of group {group} is malformed") }
}
