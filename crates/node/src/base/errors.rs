//! Errors for queues that do not respond, and for messages that are too expensive to route.

use warren_core::broker::arguments::describe_object;
use warren_core::broker::ids::{Home, QueueId};
use warren_core::broker::topology::QueueEntry;
use warren_core::protocol::error::{AmqpError, not_found};

use super::shared::{Shared, shutdown_error};

/// Returns the error for a queue that has stopped. RabbitMQ has the same code for a queue that has crashed.
pub(crate) fn stopped_error(queue: &QueueEntry) -> AmqpError {
    let name = describe_object("queue", &queue.name, &queue.vhost);
    not_found(format!("{name} has stopped and keeps its messages; `warren status` says why"))
}

impl Shared {
    /// Returns the error for a queue that does not respond: this node is stopping, or the leader or home node
    /// is unreachable.
    pub(crate) fn unavailable_error(&self, queue: &QueueEntry) -> AmqpError {
        if self.is_stopping() {
            return shutdown_error();
        }
        let name = describe_object("queue", &queue.name, &queue.vhost);
        let text = match queue.home {
            Home::Node(node) => {
                let node = self.node_name(node);
                format!("home node '{node}' of durable {name} is down or inaccessible")
            }
            Home::Group(_) => format!("failed to perform operation on {name} due to timeout"),
        };
        not_found(text)
    }

    /// Like [`Self::unavailable_error`], for a queue that may no longer exist.
    pub(crate) fn unavailable_error_for(&self, queue: QueueId) -> AmqpError {
        let entry = self.topology().queue_by_id(queue).cloned();
        entry.map_or_else(|| not_found("the queue no longer exists"), |entry| self.unavailable_error(&entry))
    }

    /// Describes [`RouteError::TooManySteps`](warren_core::broker::topology::RouteError::TooManySteps).
    pub(crate) fn too_many_steps(&self, vhost: &str, exchange: &str) -> String {
        let max = self.config.limits.routing_steps_max;
        format!(
            "routing a message of exchange '{exchange}' in vhost '{vhost}' takes more than {max} steps \
             (limits.routing_steps_max): use fewer keys, or bindings with fewer wildcards and headers"
        )
    }
}
