//! Metadata task: applies all changes of the topology in a single order, logs durable ones and notifies the
//! shards.
//!
//! Each command takes the same steps on a single node and in a cluster:
//!
//! 1. `deletion`: asks a queue before it is deleted
//! 2. `draft`: a copy of the topology applies the command, and returns an outcome that names all effects
//! 3. `row_log`: stores the changed rows
//! 4. `effects`: publishes the copy, and notifies shards, groups and clients
//! 5. `reply`: sends the result
//!
//! Only order and durability differ. A single node ([`MetadataTask`]) executes one command at a time, in the order of
//! its mailbox, and the requester waits for the sync of the rows. A cluster orders commands in a Raft log between the
//! first two steps, and replies when all nodes know the change:
//!
//! - `group`: the task as a member of the metadata group
//! - `apply`, `replicated_state`: apply committed entries
//! - `node_monitor`: detects nodes that are down
//! - `propagation`: delays answers until all nodes have applied a change
//! - `proposals`, `proposal_sender`: pending proposals, and sending them to the leader
//! - `queue_checks`: answers of queues that requests wait for
//! - `refusals`: the nodes agree to refuse a command that panics
//! - `requests`: requests of clients and shards
//! - `snapshot_transfer`: snapshots for members that are too far behind
//! - `worker`: runs the steps that can take long on another thread

mod apply;
mod deletion;
mod draft;
mod effects;
pub mod group;
mod node_monitor;
mod propagation;
mod proposal_sender;
pub(super) mod proposals;
mod queue_checks;
mod refusals;
pub mod replicated_state;
mod reply;
mod requests;
mod row_log;
mod snapshot_transfer;
#[cfg(test)]
mod tests;
mod worker;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use warren_broker::ids::{FIRST_NODE, QueueId};
use warren_broker::topology::Command;
use warren_node::base::containment::{QueueStop, contain};
use warren_node::base::events::topology::{INTERNAL_USER, publish_deletions};
use warren_node::base::inputs::{AppliedCommand, MetadataInput};
use warren_node::base::requests::QueueRequest;
use warren_node::base::shared::Shared;
use warren_node::queues::cold::ColdLink;
use warren_protocol::error::AmqpError;
use warren_storage::LogHandle;

use self::deletion::DeleteCheck;
use self::effects::Effects;
use self::reply::CommandReplyTo;
use self::row_log::RowLog;
use crate::metadata_command::MetadataReply;

/// Rows are written to the cold store when they reach this size, because sorted batches are cheaper than single rows.
const ROW_BATCH_BYTES: usize = 256 * 1024;
/// Fewer rows are written after this time without an input. Until then they are only in the log.
const ROW_BATCH_IDLE: Duration = Duration::from_millis(100);

/// Metadata task of a node that is not clustered.
pub struct MetadataTask {
    shared: Arc<Shared>,
    row_log: RowLog,
    effects: Effects,
}

impl MetadataTask {
    /// `index` is that of the last metadata record in the log.
    pub fn new(shared: Arc<Shared>, log: LogHandle, cold: ColdLink, index: u64) -> Self {
        let effects = Effects::new(Arc::clone(&shared), None);
        Self { shared, row_log: RowLog::new(Arc::new(log), cold, index), effects }
    }

    /// Runs until the runtime shuts down.
    pub async fn run(mut self) {
        let (mut inputs, topology) = (Vec::new(), Arc::clone(&self.shared.current_topology));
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
                if self.is_quick(&input) {
                    self.handle(input).await;
                } else {
                    topology.run_aside(Box::pin(self.handle(input))).await;
                }
            }
            if is_idle || self.row_log.batch_bytes() >= ROW_BATCH_BYTES {
                topology.run_aside(async { self.row_log.close_batch() }).await;
            }
            self.row_log.store_synced();
            tokio::task::consume_budget().await;
        }
    }

    /// Whether an input takes little time even in a large topology. Handing the thread's other tasks away would cost
    /// several times as much as declaring a temporary queue does.
    fn is_quick(&self, input: &MetadataInput) -> bool {
        if !self.shared.current_topology.has_been_large() {
            return true;
        }
        let topology = self.shared.topology();
        match input {
            MetadataInput::Apply(command, _) => topology.is_quick(command),
            MetadataInput::DeleteQueue(request, _) => topology
                .queue(&request.vhost, &request.name)
                .is_none_or(|it| topology.is_quickly_deleted(it.id)),
            MetadataInput::DropQueue(id, _) | MetadataInput::QueueClosed(id) => {
                topology.is_quickly_deleted(*id)
            }
            MetadataInput::LogSynced(_) => true,
            MetadataInput::Checkpoint(_) => false,
        }
    }

    async fn handle(&mut self, input: MetadataInput) {
        match input {
            MetadataInput::Apply(command, reply) => {
                self.execute(*command, CommandReplyTo::Applied(reply)).await;
            }
            MetadataInput::DeleteQueue(request, reply) => {
                self.delete(DeleteCheck::for_client(
                    &self.shared.current_topology,
                    &self.shared.queues,
                    request,
                    reply,
                ))
                .await;
            }
            MetadataInput::DropQueue(id, idle_since_ms) => {
                self.delete(DeleteCheck::for_shard(
                    &self.shared.current_topology,
                    &self.shared.queues,
                    id,
                    idle_since_ms,
                ))
                .await;
            }
            MetadataInput::QueueClosed(id) => {
                self.delete(DeleteCheck::for_shard(
                    &self.shared.current_topology,
                    &self.shared.queues,
                    id,
                    None,
                ))
                .await;
            }
            MetadataInput::LogSynced(index) => {
                self.row_log.log_synced(index);
                self.shared.metadata_sync.advance(index);
            }
            MetadataInput::Checkpoint(reply) => self.row_log.start_checkpoint(reply),
        }
    }

    /// Waits for the queue's answer. No other command may find the queue after its shard has deleted it.
    async fn delete(&mut self, check: Option<DeleteCheck>) {
        let Some(mut check) = check else { return };
        poll_fn(|cx| check.answer.poll(cx)).await;
        let command = check.command();
        if let Some(reply) = check.finish(&self.shared.queues) {
            self.execute(command, reply).await;
        }
    }

    async fn execute(&mut self, command: Command, reply: CommandReplyTo) {
        match self.apply(command).await {
            Ok(applied) if matches!(reply, CommandReplyTo::None) => {
                publish_deletions(&self.shared.events, INTERNAL_USER, &applied.outcome);
            }
            Ok(applied) => reply.send(Ok(MetadataReply::default()), applied),
            Err(error) => reply.fail(error),
        }
    }

    async fn apply(&mut self, command: Command) -> Result<AppliedCommand, AmqpError> {
        let applied = {
            let mut topology = self.shared.current_topology.draft();
            let deleted = if let Command::DeleteQueueById { id } = command { Some(id) } else { None };
            let applied = contain(|| {
                let outcome = topology.apply_from(FIRST_NODE, command)?;
                Ok((draft::apply_policies(&mut topology, &[&outcome]), outcome))
            });
            let (by_policies, mut outcome) = match applied {
                Ok(applied) => applied?,
                Err(reason) => return Err(self.refuse(deleted, &reason)),
            };
            let log_index = if outcome.changes.is_empty() {
                // An existing object may have been declared just before and not be durable yet.
                (!outcome.created).then_some(self.row_log.last_index())
            } else {
                Some(self.row_log.append(&outcome.changes))
            };
            self.effects.run(topology, &mut [&mut outcome], &by_policies, None);
            AppliedCommand { outcome, log_index }
        };
        for queue in &applied.outcome.deleted_queues {
            // The consumers of the queue are cancelled before the requester gets its answer.
            self.shared.queues.request(queue.target(), QueueRequest::Counts).wait().await;
        }
        Ok(applied)
    }

    /// Reports a panic in a command. `deleted` is the queue that it was to delete.
    fn refuse(&self, deleted: Option<QueueId>, reason: &str) -> AmqpError {
        tracing::error!(reason, "a declaration has failed because of an internal error, and was rolled back");
        let topology = self.shared.topology();
        if let Some(queue) = deleted.and_then(|id| topology.queue_by_id(id)) {
            // The queue's shard has deleted it already, and would confirm messages for it without storing them.
            self.shared.stopped_parts.add_queue(
                queue,
                QueueStop::Intact,
                &format!("{reason}, while the queue was being deleted"),
            );
        }
        draft::refusal()
    }
}
