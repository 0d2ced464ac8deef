//! Asks a queue whether it can be deleted, before the command that deletes it is applied.

use std::sync::Arc;

use tokio::sync::oneshot;
use warren_broker::ids::QueueId;
use warren_broker::topology::{Command, QueueEntry};
use warren_node::base::current_topology::CurrentTopology;
use warren_node::base::inputs::{AppliedCommand, DeleteQueue};
use warren_node::base::queue_mailboxes::QueueMailboxes;
use warren_node::base::requests::{
    DeleteCondition, DeleteError, PendingResponse, QueueRequest, QueueResponse,
};
use warren_platform::sometimes;
use warren_protocol::error::{AmqpError, precondition_failed};
use warren_protocol::reply_code::ReplyCode;

use super::reply::CommandReplyTo;

/// Source of a deletion request.
#[derive(Debug)]
pub(super) enum DeleteRequester {
    Client(oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>),
    /// The queue's shard. Only if the queue has been unused since this time.
    Shard(Option<u64>),
}

/// A deletion that waits for the queue's consent.
#[derive(Debug)]
pub(super) struct DeleteCheck {
    pub(super) queue: Arc<QueueEntry>,
    pub(super) requester: DeleteRequester,
    pub(super) answer: PendingResponse,
}

impl DeleteCheck {
    /// Starts a `queue.delete`. Returns `None` if the client has been answered already.
    pub(super) fn for_client(
        current_topology: &CurrentTopology,
        queues: &QueueMailboxes,
        request: DeleteQueue,
        reply: oneshot::Sender<Result<(u64, AppliedCommand), AmqpError>>,
    ) -> Option<Self> {
        let DeleteQueue { vhost, name, connection, condition } = request;
        let found =
            current_topology.snapshot().check_queue(&vhost, name, connection).map(|found| found.queue);
        let result = match found {
            Ok(Some(queue)) => {
                return Some(Self::start(queues, queue, condition, DeleteRequester::Client(reply)));
            }
            Err(error) if error.code != ReplyCode::NotFound => Err(error),
            // A missing queue is not an error (RabbitMQ: Queues, queue.delete is idempotent).
            Ok(None) | Err(_) => Ok((0, AppliedCommand::default())),
        };
        drop(reply.send(result));
        None
    }

    /// Starts the deletion of a queue that its shard has found unused. Returns `None` if it no longer exists.
    pub(super) fn for_shard(
        current_topology: &CurrentTopology,
        queues: &QueueMailboxes,
        id: QueueId,
        idle_since_ms: Option<u64>,
    ) -> Option<Self> {
        let queue = current_topology.snapshot().queue_by_id(id).cloned()?;
        // The queue may be in use again since the shard sent the request.
        // An orphan may also have received messages that were routed to its former exchange.
        let if_empty = queue.role.belongs_to_vhost();
        let unused = DeleteCondition {
            if_unused: true,
            if_empty,
            idle_since_ms,
            is_automatic: true,
            only_closes: false,
        };
        Some(Self::start(queues, queue, unused, DeleteRequester::Shard(idle_since_ms)))
    }

    fn start(
        queues: &QueueMailboxes,
        queue: Arc<QueueEntry>,
        condition: DeleteCondition,
        requester: DeleteRequester,
    ) -> Self {
        // On a single node the command cannot fail, so the shard deletes the queue together with the check. In a
        // cluster the queue must keep its place until the command is committed.
        let condition = DeleteCondition { only_closes: queues.is_clustered(), ..condition };
        let answer = queues.request(queue.target(), QueueRequest::Delete(condition));
        sometimes!("a queue is asked before its deletion");
        Self { queue, requester, answer }
    }

    /// Returns the command. It names the queue by ID, so that a new queue with the same name is not affected.
    pub(super) fn command(&self) -> Command {
        Command::DeleteQueueById { id: self.queue.id }
    }

    /// Returns the answer after it has arrived; `None` if the queue is unreachable.
    pub(super) fn result(&mut self) -> Option<Result<u64, DeleteError>> {
        let QueueResponse::Delete(result) = self.answer.get()? else { return None };
        Some(result)
    }

    /// Returns the recipient for [`Self::command`] if the queue has consented. Otherwise a client gets its error. The
    /// answer must have arrived.
    pub(super) fn finish(mut self, queues: &QueueMailboxes) -> Option<CommandReplyTo> {
        let (error, reply) = match (self.result(), self.requester) {
            (Some(Ok(ready)), DeleteRequester::Client(reply)) => {
                return Some(CommandReplyTo::Deleted(ready, reply));
            }
            (Some(Ok(_)), DeleteRequester::Shard(_)) => return Some(CommandReplyTo::None),
            (Some(Err(_)) | None, DeleteRequester::Shard(_)) => return None,
            (Some(Err(reason)), DeleteRequester::Client(reply)) => (delete_error(reason, &self.queue), reply),
            (None, DeleteRequester::Client(reply)) => (queues.unavailable_error(&self.queue), reply),
        };
        drop(reply.send(Err(error)));
        None
    }
}

fn delete_error(reason: DeleteError, entry: &QueueEntry) -> AmqpError {
    let queue = format!("queue '{}' in vhost '{}'", entry.name, entry.vhost);
    let error = match reason {
        DeleteError::InUse => precondition_failed(format!("{queue} in use")),
        DeleteError::NotEmpty => precondition_failed(format!("{queue} not empty")),
    };
    error.about_queue(&entry.name)
}
