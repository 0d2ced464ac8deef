//! Declares, deletes, purges and pauses queues for operators.
//!
//! An operator has no connection, so exclusive queues are locked for operators as they are for other
//! connections.

use std::sync::Arc;

use amq_protocol::types::FieldTable;
use warren_broker::ids::ConnectionId;
use warren_broker::topology::{Command, QueueEntry};
use warren_node::base::events::topology::publish_deletions;
use warren_node::base::inputs::DeleteQueue;
use warren_node::base::requests::DeleteCondition;

use super::{Control, ControlError};

/// Connection ID of operators. IDs of real connections start at 1.
pub const NO_CONNECTION: ConnectionId = 0;

/// Properties of a queue declaration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QueueSpec {
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer ends.
    pub auto_delete: bool,
    pub arguments: FieldTable,
}

impl QueueSpec {
    /// Returns the command that declares the queue.
    #[must_use]
    pub fn declare(self, vhost: &str, name: &str) -> Command {
        Command::DeclareQueue {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            generated: false,
            passive: false,
            durable: self.durable,
            exclusive: false,
            auto_delete: self.auto_delete,
            arguments: self.arguments,
            owner: NO_CONNECTION,
            restored_below: 0,
            is_relaxed: false,
        }
    }
}

impl Control {
    /// Deletes a queue. Returns the number of ready messages it contained.
    ///
    /// # Errors
    /// Fails if the queue does not exist, is exclusive to a connection, or violates `if_unused` or
    /// `if_empty`.
    pub async fn delete_queue(
        &self,
        vhost: &str,
        name: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<u64, ControlError> {
        self.accessible_queue(vhost, name)?;
        let condition = DeleteCondition { if_unused, if_empty, ..DeleteCondition::default() };
        let request = DeleteQueue {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            connection: NO_CONNECTION,
            condition,
        };
        let (ready, applied) = self.shared.delete_queue(request).await?;
        publish_deletions(&self.shared.events, &self.identity.name, &applied.outcome);
        if self.shared.wait_for_metadata_sync(applied.log_index).await {
            Ok(ready)
        } else {
            Err(ControlError::Stopping)
        }
    }

    /// Deletes all ready messages of a queue and returns their number.
    ///
    /// # Errors
    /// Fails if the queue does not exist or is exclusive to a connection.
    pub async fn purge_queue(&self, vhost: &str, name: &str) -> Result<u64, ControlError> {
        let queue = self.accessible_queue(vhost, name)?;
        queue.check_not_stream("queue.purge")?;
        self.shared.queues.purge(&queue).await?.ok_or_else(|| no_queue(vhost, name))
    }

    /// Pauses or resumes deliveries of a queue. The setting survives a restart.
    ///
    /// # Errors
    /// Fails if the queue does not exist or is exclusive to a connection.
    pub async fn pause_queue(&self, vhost: &str, name: &str, paused: bool) -> Result<(), ControlError> {
        self.accessible_queue(vhost, name)?;
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        self.apply(Command::PauseQueue { vhost, name, paused }).await.map(drop)
    }

    fn accessible_queue(&self, vhost: &str, name: &str) -> Result<Arc<QueueEntry>, ControlError> {
        let found = self.shared.topology().check_queue(vhost, name.to_owned(), NO_CONNECTION)?;
        found.queue.ok_or_else(|| no_queue(vhost, name))
    }
}

pub(in crate::admin) fn no_queue(vhost: &str, name: &str) -> ControlError {
    ControlError::NotFound(format!("no queue '{name}' in vhost '{vhost}'"))
}
