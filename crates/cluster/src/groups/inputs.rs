//! Handles the inputs of a group task.

use warren_broker::ids::NodeId;

use super::{GroupTask, Stage};
use crate::inputs::{GroupControl, GroupInput, GroupStatus};
use crate::peer::LinkState;
use crate::queue_server::remote_sessions::not_leader;

/// Maximum time to transfer leadership and commit all records before the node stops.
const STOP_TIMEOUT_MS: u64 = 3000;
/// Less than this is taken from another node also on a full disk. It may acknowledge or purge messages, or be the
/// snapshot of an empty group.
const COUNTED_BYTES_MIN: usize = 128 << 10;

impl GroupTask {
    /// Whether the disk can take a Raft message. If not, the message counts as lost, and the leader repeats it.
    ///
    /// A node that returns with a full disk gets all entries that it has missed. If it took them, it would use up the
    /// reserve with which it has started, stop again, and never start again.
    fn has_room_for_entries(&self, bytes: usize) -> bool {
        // The log and the next checkpoint each write the entries.
        self.has_room_for(2 * bytes, 0)
    }

    /// Whether the disk can take these bytes from another node, and still have more than `kept_bytes`.
    pub(super) fn has_room_for(&self, bytes: usize, kept_bytes: u64) -> bool {
        bytes < COUNTED_BYTES_MIN
            || self.shared.live_config.load().disk.free_bytes_min == 0
            || self.shared.resources.disk_budget.admit(bytes as u64, kept_bytes)
    }

    pub(super) fn handle_input(&mut self, input: GroupInput) {
        match input {
            GroupInput::Requests(requests) => match &mut self.stage {
                Stage::Leader(leader) => {
                    let bytes = requests.message_bytes();
                    leader.receive(requests);
                    self.note_input_size(bytes);
                }
                Stage::AwaitsMetadata(_) | Stage::Loading | Stage::Replica(_) => {
                    self.responses.push(not_leader(&requests));
                }
            },
            GroupInput::Raft(from, mut messages) => {
                messages.retain(|message| self.has_room_for_entries(message.len()));
                self.note_input_size(messages.iter().map(bytes::Bytes::len).sum());
                self.raft.receive(from, &messages, self.now_ms);
            }
            GroupInput::LogSynced(index) => self.raft.log_synced(index),
            GroupInput::BodyWritten => self.raft.body_written(),
            GroupInput::Snapshot(from, piece) => self.handle_snapshot_piece(from, piece),
            GroupInput::Link(node, state) => self.link_changed(node, state),
            GroupInput::Topology { changed, deleted, index, is_converted } => {
                let converted: Vec<_> =
                    changed.iter().filter(|_| is_converted).map(|entry| entry.id).collect();
                changed.into_iter().for_each(|entry| self.change_queue(entry));
                deleted.into_iter().for_each(|id| self.delete_queue(id));
                self.metadata_index = index;
                if !converted.is_empty() {
                    self.load_converted(&converted);
                }
            }
            GroupInput::Checkpoint(reply) => self.checkpoints.request(reply),
            GroupInput::Flushed(reply) => {
                self.checkpoints.flushed(&mut self.raft);
                self.process_work();
                self.raft.release_after(self.raft.last_append(), reply);
                self.raft.release_log();
            }
            GroupInput::ColdStoreRead(replica) => self.replica_loaded(*replica),
            GroupInput::SnapshotStored(event) => self.handle_snapshot_event(event),
            GroupInput::Unreadable(queue) => self.messages_unreadable(queue),
            GroupInput::Control(control) => self.handle_control(control),
            // The round that follows looks at the state of the conversion.
            GroupInput::Converted => {}
            GroupInput::Inspect(input) => {
                if let Stage::Leader(leader) = &mut self.stage {
                    leader.inspect(*input, self.now_ms);
                }
            }
            GroupInput::Stop(reply) => {
                self.stop_requests.push((self.now_ms + STOP_TIMEOUT_MS, reply));
            }
        }
    }

    fn link_changed(&mut self, node: NodeId, state: LinkState) {
        self.raft.group.on_link_change(node, state, self.now_ms);
        self.abort_snapshots_with(node);
        match state {
            LinkState::Up => self.announce_leadership_to(node),
            LinkState::Down | LinkState::Dead => {
                if let Stage::Leader(leader) = &mut self.stage {
                    leader.node_down(node, state == LinkState::Dead, self.now_ms);
                }
            }
        }
    }

    fn change_queue(&mut self, entry: std::sync::Arc<warren_broker::topology::QueueEntry>) {
        match &mut self.stage {
            Stage::Leader(leader) => leader.update_queue(std::sync::Arc::clone(&entry), self.now_ms),
            Stage::Replica(replica) => replica.reconfigure(&entry),
            Stage::AwaitsMetadata(_) | Stage::Loading => {}
        }
        self.queues.insert(entry.id, entry);
    }

    fn delete_queue(&mut self, id: warren_broker::ids::QueueId) {
        self.queues.remove(&id);
        self.shared.stopped_parts.remove_queue(id);
        match &mut self.stage {
            Stage::Leader(leader) => leader.delete_queue(id, self.now_ms),
            Stage::Replica(replica) => replica.delete(id),
            Stage::AwaitsMetadata(_) | Stage::Loading => {
                self.cold.delete_queue(id);
                self.cold.send();
            }
        }
    }

    fn handle_control(&mut self, control: GroupControl) {
        match control {
            GroupControl::Status(reply) => drop(reply.send(self.status())),
            GroupControl::ContinueAlone(reply) => {
                let has_data = self.raft.group.continue_alone().is_ok();
                if !has_data {
                    self.recreates_group = true;
                    self.start_removal();
                }
                // The sender may have gone away.
                let _ = reply.send(has_data);
            }
            control => match (control, &mut self.stage) {
                (GroupControl::TransferLeadership(to), Stage::Leader(leader)) => {
                    leader.hand_over(&mut self.raft.group, to, self.metadata_index, self.now_ms);
                }
                (control, _) => self.raft.apply_control(control),
            },
        }
    }

    /// Transfers leadership, or waits until everything is committed if no member can take over. Then confirms
    /// the stop.
    pub(super) fn continue_stop(&mut self) {
        let Some(&(deadline_ms, _)) = self.stop_requests.first() else { return };
        let may_stop = match &mut self.stage {
            Stage::Leader(leader) => {
                let members = self.raft.group.member_progress();
                let best = members.iter().filter(|member| member.is_voter && member.is_in_sync);
                match best
                    .filter(|member| member.node != self.cluster.own_node())
                    .max_by_key(|member| member.matched)
                {
                    Some(best) => {
                        leader.hand_over(&mut self.raft.group, best.node, self.metadata_index, self.now_ms);
                        false
                    }
                    None => leader.is_all_committed(),
                }
            }
            Stage::AwaitsMetadata(_) | Stage::Loading | Stage::Replica(_) => true,
        };
        if may_stop || self.now_ms >= deadline_ms {
            for (_, reply) in self.stop_requests.drain(..) {
                // The node may have stopped waiting.
                let _ = reply.send(());
            }
        }
    }

    pub fn status(&self) -> GroupStatus {
        let (applied_index, queues) = match &self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => (0, 0),
            Stage::Replica(replica) => (replica.row.applied, self.queues.len()),
            Stage::Leader(leader) => (self.raft.group.emitted(), leader.queues()),
        };
        let status = self.raft.status(self.raft.group.leader());
        GroupStatus { applied_index, queues: queues as u64, ..status }
    }
}
