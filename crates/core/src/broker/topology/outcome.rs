//! Results of commands.

use std::sync::Arc;

use super::internal_queues::HistoryReplay;
use super::queues::QueueEntry;
use super::{BindingEntry, Change};

/// The result of a successful command.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The queue that was declared, found or deleted; for a delayed exchange its internal queue.
    pub queue: Option<Arc<QueueEntry>>,
    /// Whether the command created the object.
    pub created: bool,
    /// Changes of rows to persist, in order.
    pub changes: Vec<Change>,
    /// Queues that their shards must create, including the internal ones of exchanges.
    pub new_queues: Vec<Arc<QueueEntry>>,
    /// Recent messages to send to the new binding.
    pub history_replay: Option<HistoryReplay>,
    /// Deleted queues. Their shards delete the messages and cancel the consumers.
    pub deleted_queues: Vec<Arc<QueueEntry>>,
    /// Deleted exchanges: vhost and name.
    pub deleted_exchanges: Vec<(Arc<str>, Arc<str>)>,
    /// Deleted bindings with their vhosts, including those deleted with one of their ends.
    pub deleted_bindings: Vec<(Arc<str>, BindingEntry)>,
    /// Queues with changed settings, which their shards must apply.
    pub changed_queues: Vec<Arc<QueueEntry>>,
}

impl Outcome {
    /// Returns the result of a command that only changes rows.
    pub(super) fn of(changes: impl IntoIterator<Item = Change>) -> Self {
        Self { changes: changes.into_iter().collect(), ..Self::default() }
    }

    pub(super) fn of_new_queue(queue: Arc<QueueEntry>, changes: Vec<Change>) -> Self {
        let new_queues = vec![Arc::clone(&queue)];
        Self { queue: Some(queue), created: true, changes, new_queues, ..Self::default() }
    }

    pub(super) fn has_deletions(&self) -> bool {
        !(self.deleted_queues.is_empty()
            && self.deleted_exchanges.is_empty()
            && self.deleted_bindings.is_empty())
    }
}
