//! Dead letters and delayed messages that wait for their transfer. All of them pass through this queue, whatever the
//! reason, so that one round of the shard transfers only some of them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use warren_broker::ids::QueueId;
use warren_broker::queue::DeathReason;
use warren_broker::topology::QueueEntry;

use crate::base::ticket::Ticket;

/// Maximum size of pending messages that are still in their queue. More would only delay those of others.
const IN_QUEUE_BYTES_MAX: usize = 256 * 1024;

/// A message that waits for its transfer.
pub(super) struct PendingTransfer {
    pub(super) source: Arc<QueueEntry>,
    pub(super) reason: DeathReason,
    pub(super) record: Bytes,
    /// The number of the message, if the source still has the message and can keep it. Otherwise the source was full
    /// and has refused it.
    pub(super) seq: Option<u64>,
    /// For a refused message: the ticket with which it has arrived.
    pub(super) ticket: Option<Arc<Ticket>>,
}

#[derive(Default)]
pub(super) struct PendingTransfers {
    messages: VecDeque<PendingTransfer>,
    /// Total size of messages that are still in their queue.
    in_queue_bytes: usize,
    /// Total size of the other messages.
    refused_bytes: usize,
    /// Queues with more dead letters, in the order of their turns.
    waiting: VecDeque<QueueId>,
}

impl PendingTransfers {
    pub(super) fn push(&mut self, message: PendingTransfer) {
        *self.bytes_mut(&message) += message.size();
        self.messages.push_back(message);
    }

    pub(super) fn pop(&mut self) -> Option<PendingTransfer> {
        let message = self.messages.pop_front()?;
        *self.bytes_mut(&message) -= message.size();
        Some(message)
    }

    fn bytes_mut(&mut self, message: &PendingTransfer) -> &mut usize {
        if message.seq.is_some() { &mut self.in_queue_bytes } else { &mut self.refused_bytes }
    }

    /// Whether dead letters must stay in their queue until its next turn.
    pub(super) fn is_full(&self) -> bool {
        self.in_queue_bytes >= IN_QUEUE_BYTES_MAX
    }

    /// Returns the size of the messages that no queue has.
    pub(super) fn refused_bytes(&self) -> usize {
        self.refused_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.waiting.is_empty()
    }

    /// Notes that a queue has more dead letters.
    pub(super) fn wait_for_turn(&mut self, id: QueueId) {
        self.waiting.push_back(id);
    }

    /// Returns the queue whose turn it is, if those of the last one were transferred.
    pub(super) fn next_turn(&mut self) -> Option<QueueId> {
        if self.in_queue_bytes == 0 { self.waiting.pop_front() } else { None }
    }

    /// Removes the messages that are still in this queue.
    pub(super) fn take_back(&mut self, id: QueueId) -> Vec<PendingTransfer> {
        let is_taken = |message: &PendingTransfer| message.seq.is_some() && message.source.id == id;
        let (taken, others): (Vec<_>, Vec<_>) = self.messages.drain(..).partition(is_taken);
        self.messages = others.into();
        self.in_queue_bytes -= taken.iter().map(PendingTransfer::size).sum::<usize>();
        taken
    }
}

impl PendingTransfer {
    /// Returns the memory that the message uses.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>() + self.record.len()
    }
}
