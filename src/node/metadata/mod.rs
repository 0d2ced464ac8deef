//! Metadata task: applies all changes of the topology in a single order, logs durable ones and notifies the
//! shards.
//!
//! This file contains the task of a node that is not clustered. In a cluster:
//!
//! - `group`: the task as a member of the metadata group
//! - `apply`, `effects`: apply committed entries, and their effects on local queues
//! - `node_monitor`: detects nodes that are down
//! - `propagation`: delays answers until all nodes have applied a change
//! - `proposals`, `proposal_sender`: pending proposals, and sending them to the leader
//! - `queue_checks`: answers of queues that requests wait for
//! - `requests`: requests of clients and shards
//! - `row_log`: stores changed rows
//! - `snapshot_transfer`: snapshots for members that are too far behind
//!
//! Both report through `sync` how far their log is synced.

mod apply;
mod effects;
pub(crate) mod group;
mod node_monitor;
mod propagation;
mod proposal_sender;
mod proposals;
mod queue_checks;
pub(crate) mod replicated_state;
mod requests;
mod row_log;
mod snapshot_transfer;
pub(crate) mod sync;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use self::effects::{Effects, HISTORY_REPLAY_TIMEOUT_MS};
use self::row_log::RowLog;
use crate::broker::ids::{ConnectionId, FIRST_NODE, QueueId};
use crate::broker::topology::{Command, QueueEntry};
use crate::node::admin::events::topology::{INTERNAL_USER, publish_deletions};
use crate::node::inputs::{AppliedCommand, DeleteQueue, MetadataInput};
use crate::node::queues::cold::ColdLink;
use crate::node::queues::requests::{DeleteCondition, DeleteError, QueueRequest, QueueResponse};
use crate::node::shared::Shared;
use crate::protocol::error::{AmqpError, precondition_failed};
use crate::protocol::reply_code::ReplyCode;
use crate::storage::LogHandle;

/// Rows are written to the cold store when they reach this size, because sorted batches are cheaper than single rows.
const ROW_BATCH_BYTES: usize = 256 * 1024;
/// Fewer rows are written after this time without an input. Until then they are only in the log.
const ROW_BATCH_IDLE: Duration = Duration::from_millis(100);

/// Metadata task of a node that is not clustered.
pub(crate) struct MetadataTask {
    shared: Arc<Shared>,
    row_log: RowLog,
    effects: Effects,
}

impl MetadataTask {
    /// `index` is that of the last metadata record in the log.
    pub(crate) fn new(shared: Arc<Shared>, log: LogHandle, cold: ColdLink, index: u64) -> Self {
        let effects = Effects::new(Arc::clone(&shared));
        Self { shared, row_log: RowLog::new(Arc::new(log), cold, index), effects }
    }

    /// Runs until the runtime shuts down.
    pub(crate) async fn run(mut self) {
        let mut inputs = Vec::new();
        loop {
            let input = self.shared.metadata.wait_until_filled();
            let mut is_idle = false;
            if self.row_log.batch_bytes() == 0 {
                input.await;
            } else {
                is_idle = tokio::time::timeout(ROW_BATCH_IDLE, input).await.is_err();
            }

            self.shared.metadata.take(&mut inputs);
            for input in inputs.drain(..) {
                self.handle(input).await;
            }
            if is_idle || self.row_log.batch_bytes() >= ROW_BATCH_BYTES {
                self.row_log.close_batch();
            }
            self.row_log.store_synced();
            tokio::task::consume_budget().await;
        }
    }

    async fn handle(&mut self, input: MetadataInput) {
        match input {
            MetadataInput::Apply(command, reply) => {
                // The caller may have disappeared.
                let _ = reply.send(self.apply(*command).await);
            }
            MetadataInput::DeleteQueue(request, reply) => {
                let _ = reply.send(self.delete_queue(request).await);
            }
            MetadataInput::DropQueue(id, idle_since_ms) => self.drop_queue(id, idle_since_ms).await,
            MetadataInput::Propose(_, reply) => drop(reply.send(Err(not_clustered_error()))),
            // Only used in clusters.
            MetadataInput::Peer(..)
            | MetadataInput::Link(..)
            | MetadataInput::Control(_)
            | MetadataInput::GroupLogSynced(_)
            | MetadataInput::Flushed(_)
            | MetadataInput::SnapshotInstalled(_) => {}
            MetadataInput::LogSynced(index) => {
                self.row_log.log_synced(index);
                self.shared.metadata_sync.advance(index);
            }
            MetadataInput::Checkpoint(reply) => self.row_log.start_checkpoint(reply),
        }
    }

    async fn apply(&mut self, command: Command) -> Result<AppliedCommand, AmqpError> {
        let (applied, replays) = {
            let mut topology = self.shared.topology_mut();
            let mut outcome = topology.apply_from(FIRST_NODE, command)?;
            let log_index = if outcome.changes.is_empty() {
                // An existing object may have been declared just before and not be durable yet.
                (!outcome.created).then_some(self.row_log.last_index())
            } else {
                Some(self.row_log.append(&outcome.changes))
            };
            let replays = self.effects.run(topology, &mut [&mut outcome], None);
            (AppliedCommand { outcome, log_index }, replays)
        };
        for replayed in replays {
            let _ =
                tokio::time::timeout(Duration::from_millis(HISTORY_REPLAY_TIMEOUT_MS), replayed.wait()).await;
        }
        for queue in &applied.outcome.deleted_queues {
            // The consumers of the queue are cancelled before the requester gets its answer.
            self.shared.request(queue.target(), QueueRequest::Counts).wait().await;
        }
        Ok(applied)
    }

    async fn delete_queue(&mut self, request: DeleteQueue) -> Result<(u64, AppliedCommand), AmqpError> {
        let DeleteQueue { vhost, name, connection, condition } = request;
        let Some(queue) = find_queue_to_delete(&self.shared, &vhost, name, connection)? else {
            return Ok((0, AppliedCommand::default()));
        };
        let ready = self
            .delete_in_shard(&queue, condition)
            .await
            .ok_or_else(|| self.shared.unavailable_error(&queue))?;
        let ready = ready.map_err(|reason| delete_error(reason, &queue))?;
        let applied = self.apply(Command::DeleteQueueById { id: queue.id }).await?;
        Ok((ready, applied))
    }

    async fn drop_queue(&mut self, id: QueueId, idle_since_ms: Option<u64>) {
        let entry = self.shared.topology().queue_by_id(id).cloned();
        let Some(queue) = entry else { return };
        // The queue may be in use again since the shard sent the request.
        let unused = DeleteCondition { if_unused: true, idle_since_ms, ..DeleteCondition::default() };
        if matches!(self.delete_in_shard(&queue, unused).await, Some(Ok(_))) {
            // Cannot fail.
            if let Ok(applied) = self.apply(Command::DeleteQueueById { id }).await {
                publish_deletions(&self.shared, INTERNAL_USER, &applied.outcome);
            }
        }
    }

    async fn delete_in_shard(
        &self,
        queue: &QueueEntry,
        condition: DeleteCondition,
    ) -> Option<Result<u64, DeleteError>> {
        match self.shared.request(queue.target(), QueueRequest::Delete(condition)).wait().await {
            QueueResponse::Delete(result) => Some(result),
            _ => None,
        }
    }
}

/// Returns the queue to delete. A missing queue is not an error (RabbitMQ: Queues, queue.delete is
/// idempotent).
fn find_queue_to_delete(
    shared: &Shared,
    vhost: &str,
    name: String,
    owner: ConnectionId,
) -> Result<Option<Arc<QueueEntry>>, AmqpError> {
    match shared.topology().check_queue(vhost, name, owner) {
        Ok(found) => Ok(found.queue),
        Err(error) if error.code == ReplyCode::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn not_clustered_error() -> AmqpError {
    precondition_failed("this node is not clustered")
}

fn delete_error(reason: DeleteError, queue: &QueueEntry) -> AmqpError {
    let reason = match reason {
        DeleteError::InUse => "in use",
        DeleteError::NotEmpty => "not empty",
    };
    precondition_failed(format!("queue '{}' in vhost '{}' {reason}", queue.name, queue.vhost))
}
