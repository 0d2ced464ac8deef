//! Checkpoints: write the group's state to the cold store, so that log records can be released.
//!
//! The order matters: first the queues' rows and chunks, then the group's row. After the flush, the group's
//! own log is truncated, which adds a log record. When that record is synced, the node's log may release
//! everything before it.

use tokio::sync::oneshot;

use super::row::{GroupRow, STATE_ROW};
use super::{GroupTask, Stage};

/// Requested and running checkpoints.
#[derive(Default)]
pub(super) struct Checkpoints {
    waiting: Vec<oneshot::Sender<u64>>,
    /// Replies for the running checkpoint.
    running: Option<Vec<oneshot::Sender<u64>>>,
    /// Last entry in the last checkpoint, until the cold store has been flushed.
    handed_over_index: Option<u64>,
}

impl Checkpoints {
    pub(super) fn request(&mut self, reply: oneshot::Sender<u64>) {
        self.waiting.push(reply);
    }

    /// Aborts the running checkpoint and requests it again.
    pub(super) fn restart(&mut self) {
        self.waiting.extend(self.running.take().into_iter().flatten());
    }

    /// Returns whether a checkpoint is requested but not started.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty() && self.running.is_none()
    }
}

impl GroupTask {
    pub(super) fn continue_checkpoint(&mut self) {
        self.start_checkpoint();
        if self.checkpoints.running.is_none() {
            return;
        }
        let done = match &mut self.stage {
            Stage::AwaitsMetadata(_) | Stage::Loading => None,
            Stage::Replica(replica) => {
                let done = replica.continue_checkpoint();
                replica.cold.send();
                done
            }
            Stage::Leader(leader) => leader.continue_checkpoint(),
        };
        if let Some(mut row) = done {
            // The store may contain queues declared since the checkpoint began, so a reader must know their
            // declarations.
            row.metadata_index = row.metadata_index.max(self.metadata_index);
            self.finish_checkpoint(&row);
        }
    }

    fn start_checkpoint(&mut self) {
        let is_wanted = !self.checkpoints.waiting.is_empty() || self.snapshots.has_requests();
        if !is_wanted || self.checkpoints.running.is_some() {
            return;
        }
        let has_begun = match &mut self.stage {
            // The store already contains everything.
            Stage::AwaitsMetadata(_) | Stage::Loading => {
                let released = self.raft.released_index();
                self.checkpoints.waiting.drain(..).for_each(|reply| _ = reply.send(released));
                false
            }
            Stage::Replica(replica) => {
                replica.start_checkpoint();
                true
            }
            Stage::Leader(leader) => {
                leader.start_checkpoint(&mut self.raft.group, self.metadata_index, self.now_ms)
            }
        };
        if has_begun {
            self.checkpoints.running = Some(std::mem::take(&mut self.checkpoints.waiting));
        }
    }

    fn finish_checkpoint(&mut self, row: &GroupRow) {
        self.cold.batch().put_group(self.raft.number(), STATE_ROW, &row.encode());
        self.cold.send();
        let replies = self.checkpoints.running.take().unwrap_or_default();
        if !replies.is_empty() {
            self.checkpoints.handed_over_index = Some(row.applied);
        }
        let released = self.raft.released_index();
        replies.into_iter().for_each(|reply| _ = reply.send(released));
        self.start_snapshots(row);
    }

    /// Handles the flush of the last checkpoint. Replies with the index up to which the group's log records
    /// can be released.
    pub(super) fn checkpoint_flushed(&mut self, reply: oneshot::Sender<u64>) {
        // Without a checkpoint nothing is new in the store, but truncating the group's log still releases
        // node log records.
        let applied =
            self.checkpoints.handed_over_index.take().unwrap_or_else(|| self.raft.group.first_index() - 1);
        self.raft.group.checkpointed(applied);
        self.process_work();
        self.raft.release_after(self.raft.last_append(), reply);
        self.raft.release_log();
    }
}
