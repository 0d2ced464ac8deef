//! Queues that have stopped, after a panic or because `recovery.without_queues` names them.
//!
//! A stopped queue gets no more commands, so no message leaves it: none is delivered, expires or is purged. Publishes are
//! rejected, and consumers are cancelled. Operators can still read and copy its messages, and delete it.
//!
//! After a panic its memory may lack messages, so nothing of it is written to the cold store again. Its confirmed
//! messages stay where a restart finds them; see `queues/broken.rs`. The leader of a group does not continue at all:
//! it proposes nothing of that round, and loads the committed state again, in which the queue is stopped but intact.

use std::sync::Arc;

use warren_config::Config;
use warren_core::broker::ids::QueueId;
use warren_core::broker::queue::{Operation, OperationResult};

use super::{Shard, ShardLog, Slot};
use crate::base::containment::StoppedParts;
use crate::base::containment::{QueueStop, contain};
use crate::base::inputs::ClientInput;
use crate::base::requests::{
    ConsumeError, DeleteError, OperatorRequest, QueueRequest, QueueResponse, ReplyTo,
};

impl Slot {
    /// Stops a new slot if its queue has stopped before, or if the operator has excluded it.
    pub(super) fn restore_stop(&mut self, stopped: &StoppedParts, config: &Config) {
        let entry = &self.entry;
        if config.recovery.is_without_queue(&entry.vhost, &entry.name) && stopped.queue(entry.id).is_none() {
            stopped.add_queue(entry, QueueStop::Intact, "recovery.without_queues names it");
        }
        let stop = stopped.queue(entry.id);
        self.is_stopped = stop.is_some();
        if stop == Some(QueueStop::Broken) {
            self.queue.mark_broken();
        }
    }

    /// Answers a request for a stopped queue. Returns it if the usual way is right, on which commands have no effect.
    pub(super) fn refuse(
        &self,
        request: QueueRequest,
        reply_to: ReplyTo,
        log: &mut ShardLog,
        now_ms: u64,
    ) -> Option<(QueueRequest, ReplyTo)> {
        let response = match &request {
            QueueRequest::Consume(_) => QueueResponse::Consume(Err(ConsumeError::Stopped)),
            QueueRequest::Get { .. } | QueueRequest::Purge | QueueRequest::ReadRetained(_) => {
                QueueResponse::Stopped
            }
            // Only a deletion without conditions may discard the messages.
            QueueRequest::Delete(condition) if condition.if_unused => {
                QueueResponse::Delete(Err(DeleteError::InUse))
            }
            QueueRequest::Delete(condition) if condition.if_empty => {
                QueueResponse::Delete(Err(DeleteError::NotEmpty))
            }
            QueueRequest::Counts => QueueResponse::Counts(Some(self.queue.counts())),
            QueueRequest::MessageBytes => QueueResponse::MessageBytes(0),
            QueueRequest::Operator(operator) => match &**operator {
                OperatorRequest::Claim(_) => QueueResponse::Claim(Some(Vec::new())),
                OperatorRequest::Operate { operation, .. } => {
                    QueueResponse::Operate(Some(self.operate_while_stopped(operation, now_ms)))
                }
                _ => return Some((request, reply_to)),
            },
            QueueRequest::ChangeWaiting { .. } => {
                log.reject(reply_to);
                return None;
            }
            _ => return Some((request, reply_to)),
        };
        reply_to.respond(response);
        None
    }

    /// A backup needs the offsets of a stream. All other operations need the queue to run.
    fn operate_while_stopped(&self, operation: &Operation, now_ms: u64) -> OperationResult {
        if *operation == Operation::Offsets {
            return self
                .queue
                .stream_offsets(now_ms)
                .map_or(OperationResult::NotFound, OperationResult::Offsets);
        }
        OperationResult::Conflict("the queue has stopped: `warren health` says why".to_owned())
    }
}

impl Shard {
    /// A panic that belongs to no queue stops all of them, unless the shard belongs to a group, or they have all stopped
    /// already: then the caller gets it.
    #[cold]
    pub(super) fn stop_after_panic(&mut self, reason: String) {
        match self.current_queue.take() {
            Some(id) => self.stop_queue(id, &reason),
            None if self.log.is_group() || self.slots.values().all(|slot| slot.queue.is_broken()) => {
                std::panic::resume_unwind(Box::new(reason));
            }
            None => self.queue_ids().into_iter().for_each(|id| self.stop_queue(id, &reason)),
        }
    }

    /// Stops the queues that have panicked while they were spilled or written.
    #[cold]
    pub(super) fn stop_panicked_queues(&mut self) {
        self.memory.queues.take_panics().into_iter().for_each(|(id, reason)| self.stop_queue(id, &reason));
    }

    #[cold]
    pub(super) fn stop_queue(&mut self, id: QueueId, reason: &str) {
        // The interrupted command may have left some.
        self.effects.clear();
        let stopped = &self.shared.stopped_parts;
        let stop = match stopped.queue(id) {
            // The leader steps down and loads the queue again. Once is enough, or reading it could cause one election after
            // the other.
            None if self.log.is_group() => QueueStop::Intact,
            _ => QueueStop::Broken,
        };
        self.has_panicked |= stopped.queue(id) != Some(QueueStop::Broken);
        let entry = self.slots.get(&id).map(|slot| Arc::clone(&slot.entry));
        if let Some(entry) = entry.or_else(|| self.shared.topology().queue_by_id(id).cloned()) {
            stopped.add_queue(&entry, stop, reason);
        }
        let Some(slot) = self.slots.get_mut(&id) else { return };
        slot.is_stopped = true;
        slot.queue.mark_broken();
        slot.pending_gets.drain(..).for_each(|reply_to| _ = reply_to.respond(QueueResponse::Stopped));
        for consumer in contain(|| slot.queue.consumer_ids()).unwrap_or_default() {
            if let Some(client) = self.consumers.remove(&consumer) {
                client.mailbox.push(ClientInput::ConsumerCancelled(consumer));
            }
        }
        self.transfers.pending.take_back(id);
        self.commits.confirms.reject(id, &mut self.log);
        self.update_slot(id);
    }
}
