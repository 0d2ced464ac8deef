//! Errors for queues that do not respond.

use warren_broker::arguments::describe_object;
use warren_broker::ids::{Home, QueueId};
use warren_broker::topology::QueueEntry;
use warren_protocol::error::{AmqpError, not_found};
use warren_protocol::reply_code::ReplyCode;

use super::QueueMailboxes;
use crate::base::clock::Clock;
use crate::base::cluster::node_name;
use crate::base::retry_deadline::RetryDeadline;
use crate::base::shutdown::shutdown_error;

/// Returns the error for a queue that has stopped. RabbitMQ has the same code for a queue that has crashed.
pub(crate) fn stopped_error(queue: &QueueEntry) -> AmqpError {
    let name = describe_object("queue", &queue.name, &queue.vhost);
    not_found(format!("{name} has stopped and keeps its messages; `warren status` says why"))
        .about_queue(&queue.name)
        .excused()
}

impl QueueMailboxes {
    /// Returns the error for a queue that does not respond: this node is stopping, or the leader or home node
    /// is unreachable.
    ///
    /// The error for a home node is temporary: its link will return, or the queue will be deleted with the node.
    pub fn unavailable_error(&self, queue: &QueueEntry) -> AmqpError {
        if self.shutdown.has_begun() {
            return shutdown_error();
        }
        let name = describe_object("queue", &queue.name, &queue.vhost);
        let Home::Node(home) = queue.home else {
            // Not temporary, because the queue client has already waited for an election.
            let text = format!(
                "{name} has no leader that this node can reach; try another node, or try again later"
            );
            return AmqpError::connection(ReplyCode::InternalError, text).about_queue(&queue.name);
        };
        let node = node_name(&self.config, self.cluster.as_deref(), home);
        let text = format!("node '{node}' of {name} does not respond; try another node, or try again later");
        AmqpError::temporary(text).about_queue(&queue.name)
    }

    /// Like [`Self::unavailable_error`], for a queue that may no longer exist, and a request that cannot be repeated.
    /// Waits until the home node has returned or is declared down.
    pub(crate) async fn unavailable_error_for(&self, clock: &Clock, queue: QueueId) -> AmqpError {
        let mut deadline = RetryDeadline::default();
        loop {
            let entry = self.current_topology.snapshot().queue_by_id(queue).cloned();
            let Some(entry) = entry else {
                // Not 404, because the same transaction succeeds now.
                let text = "a queue was deleted before it had answered, usually because its node has failed; try again";
                return AmqpError::connection(ReplyCode::InternalError, text);
            };
            let error = self.unavailable_error(&entry);
            if error.is_temporary && self.counts(&entry).await.is_ok() {
                return error;
            }
            if let Err(error) = deadline.pause(clock, &self.shutdown, error).await {
                return error;
            }
        }
    }
}
