//! Checkpoints: write the group's state to the cold store, so that log records can be released.
//!
//! The order matters: first the queues' rows and chunks, then the group's row. After the flush, the group's
//! own log is truncated, which adds a log record. When that record is synced, the node's log may release
//! everything before it.

use tokio::sync::oneshot;
use warren_node::queues::cold::ColdLink;

use super::Stage;
use super::row::{GroupRow, STATE_ROW};
use crate::raft_driver::RaftDriver;

/// Requested and running checkpoints.
#[derive(Default)]
pub(super) struct Checkpoints {
    waiting: Vec<oneshot::Sender<u64>>,
    running: Option<RunningCheckpoint>,
    /// Last entry in the last checkpoint, until the cold store has been flushed.
    handed_over_index: Option<u64>,
}

struct RunningCheckpoint {
    /// The group's row at the start. It is stored after all queues.
    row: GroupRow,
    replies: Vec<oneshot::Sender<u64>>,
}

impl Checkpoints {
    pub(super) fn request(&mut self, reply: oneshot::Sender<u64>) {
        self.waiting.push(reply);
    }

    /// Aborts the running checkpoint and requests it again.
    pub(super) fn restart(&mut self) {
        self.waiting.extend(self.running.take().into_iter().flat_map(|running| running.replies));
    }

    /// Answers all requests without a checkpoint, so that the group's entries stay in the log.
    pub(super) fn decline(&mut self, raft: &RaftDriver) {
        self.restart();
        self.waiting.drain(..).for_each(|reply| _ = reply.send(raft.released_index()));
    }

    /// Returns whether a checkpoint is requested but not started.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty() && self.running.is_none()
    }

    /// Starts a checkpoint, unless one is running.
    pub(super) fn start(
        &mut self,
        stage: &mut Stage,
        raft: &mut RaftDriver,
        metadata_index: u64,
        now_ms: u64,
    ) {
        if self.running.is_some() {
            return;
        }
        let row = match stage {
            // The store already contains everything.
            Stage::AwaitsMetadata(_) | Stage::Loading => {
                self.decline(raft);
                None
            }
            Stage::Replica(replica) => Some(replica.start_checkpoint()),
            Stage::Leader(leader) => leader.start_checkpoint(&mut raft.group, metadata_index, now_ms),
        };
        self.running = row.map(|row| RunningCheckpoint { row, replies: std::mem::take(&mut self.waiting) });
    }

    /// Continues the running checkpoint. Returns the group's row when everything was sent to the cold store.
    pub(super) fn advance(
        &mut self,
        stage: &mut Stage,
        raft: &RaftDriver,
        cold: &mut ColdLink,
        metadata_index: u64,
    ) -> Option<GroupRow> {
        let RunningCheckpoint { mut row, replies } = self.running.take_if(|_| match stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => false,
            Stage::Replica(replica) => replica.continue_checkpoint(),
            Stage::Leader(leader) => leader.continue_checkpoint(),
        })?;
        // The store may contain queues declared since the checkpoint began, so a reader must know their
        // declarations.
        row.metadata_index = row.metadata_index.max(metadata_index);
        cold.batch().put_group(raft.number(), STATE_ROW, &row.encode());
        cold.send();
        if !replies.is_empty() {
            self.handed_over_index = Some(row.applied);
        }
        let released = raft.released_index();
        replies.into_iter().for_each(|reply| _ = reply.send(released));
        Some(row)
    }

    /// Truncates the group's log after the flush of the last checkpoint.
    pub(super) fn flushed(&mut self, raft: &mut RaftDriver) {
        // Without a checkpoint nothing is new in the store, but truncating the group's log still releases
        // node log records.
        let applied = self.handed_over_index.take().unwrap_or_else(|| raft.group.first_index() - 1);
        raft.group.checkpointed(applied);
    }
}
