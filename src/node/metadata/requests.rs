//! Handles requests of this node's clients and shards before they are proposed.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::group::MetadataGroup;
use super::proposals::ProposalReply;
use super::queue_checks::{DeleteCheck, DeleteRequester};
use super::{delete_error, find_queue_to_delete};
use crate::broker::ids::{Home, QueueId};
use crate::broker::topology::{Command, QueueEntry};
use crate::node::inputs::{AppliedCommand, DeleteQueue};
use crate::node::metadata::replicated_state::{MetadataCommand, MetadataReply};
use crate::node::queues::requests::{DeleteCondition, DeleteError, QueueRequest};
use crate::protocol::error::AmqpError;

impl MetadataGroup {
    /// Handles a client's command. Commands that change nothing are answered from local metadata.
    pub(super) fn handle_command(
        &mut self,
        command: Command,
        reply: oneshot::Sender<Result<AppliedCommand, AmqpError>>,
    ) {
        let is_read_only = matches!(
            command,
            Command::CheckQueue { .. }
                | Command::DeclareQueue { passive: true, .. }
                | Command::DeclareExchange { passive: true, .. }
        );
        if let Some(error) = self.unreachable_error(&command) {
            drop(reply.send(Err(error)));
        } else if is_read_only {
            let outcome = self.shared.topology_mut().apply(command);
            drop(reply.send(outcome.map(|outcome| AppliedCommand { outcome, log_index: None })));
        } else if let Command::DeleteExclusiveQueues { owner } = command
            && !self.shared.topology().has_exclusive_queues(owner)
        {
            // Most connections have no exclusive queues.
            drop(reply.send(Ok(AppliedCommand::default())));
        } else {
            // Must succeed eventually, because the connection's exclusive queues have to be deleted.
            let retries_until_applied = matches!(command, Command::DeleteExclusiveQueues { .. });
            let command = MetadataCommand::Topology(command);
            self.proposals.add(command, ProposalReply::Applied(reply), retries_until_applied, self.now_ms);
        }
    }

    /// Returns an error if the command refers to a queue whose node is unreachable. Such a queue must not be
    /// declared again elsewhere.
    fn unreachable_error(&self, command: &Command) -> Option<AmqpError> {
        let (Command::DeclareQueue { vhost, name, .. } | Command::CheckQueue { vhost, name, .. }) = command
        else {
            return None;
        };
        let queue = self.shared.topology().queue(vhost, name).cloned()?;
        let Home::Node(node) = queue.home else { return None };
        let is_reachable = node == self.own_run.node || self.cluster.peers.is_up(node);
        (!is_reachable).then(|| self.shared.unavailable_error(&queue))
    }

    pub(super) fn request_delete(
        &mut self,
        request: DeleteQueue,
        reply: oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>,
    ) {
        let DeleteQueue { vhost, name, connection, condition } = request;
        match find_queue_to_delete(&self.shared, &vhost, name, connection) {
            // Messages of the predecessor are still being transferred.
            Ok(Some(queue)) if condition.if_empty && queue.migration.is_some_and(|it| !it.is_complete) => {
                drop(reply.send(Err(delete_error(DeleteError::NotEmpty, &queue))));
            }
            Ok(Some(queue)) => {
                let condition = DeleteCondition { check_only: true, ..condition };
                self.check_delete(&queue, condition, DeleteRequester::Client(reply));
            }
            Ok(None) => drop(reply.send(Ok((0, AppliedCommand::default())))),
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    pub(super) fn request_drop(&mut self, id: QueueId, idle_since_ms: Option<u64>) {
        let Some(queue) = self.shared.topology().queue_by_id(id).cloned() else { return };
        // The queue may be in use again since the shard sent the request.
        let condition = DeleteCondition {
            if_unused: true,
            idle_since_ms,
            check_only: true,
            ..DeleteCondition::default()
        };
        self.check_delete(&queue, condition, DeleteRequester::Shard(idle_since_ms));
    }

    fn check_delete(
        &mut self,
        queue: &Arc<QueueEntry>,
        condition: DeleteCondition,
        requester: DeleteRequester,
    ) {
        let answer = self.shared.request(queue.target(), QueueRequest::Delete(condition));
        self.queue_checks.add_delete(DeleteCheck { queue: Arc::clone(queue), requester, answer });
    }

    /// Handles answers of queues. Queues are deleted by ID, so that a new queue with the same name is not
    /// affected.
    pub(super) fn process_queue_checks(&mut self) {
        for (reply, outcome) in self.queue_checks.take_finished_bindings(self.now_ms) {
            self.propagation.reply_when_known(reply, Ok(MetadataReply::default()), outcome, self.now_ms);
        }
        for (DeleteCheck { queue, requester, .. }, answer) in self.queue_checks.take_answered_deletes() {
            let command = MetadataCommand::Topology(Command::DeleteQueueById { id: queue.id });
            match (answer, requester) {
                (Some(Ok(ready)), DeleteRequester::Client(reply)) => {
                    self.proposals.add(command, ProposalReply::Deleted(ready, reply), false, self.now_ms);
                }
                (Some(Err(reason)), DeleteRequester::Client(reply)) => {
                    drop(reply.send(Err(delete_error(reason, &queue))));
                }
                (None, DeleteRequester::Client(reply)) => {
                    drop(reply.send(Err(self.shared.unavailable_error(&queue))));
                }
                (Some(Err(_)), DeleteRequester::Shard(_)) => self.proposals.withdraw(&command),
                (answer, DeleteRequester::Shard(idle_since_ms)) => {
                    if answer.is_some() && !self.proposals.contains(&command) {
                        self.proposals.add(command, ProposalReply::None, false, self.now_ms);
                    }
                    // While the metadata group has no leader, the queue may be used again.
                    self.queue_checks.retry_drop(queue.id, idle_since_ms, self.now_ms);
                }
            }
        }
        while let Some((id, idle_since_ms)) = self.queue_checks.next_drop_retry(self.now_ms) {
            self.request_drop(id, idle_since_ms);
        }
    }
}
