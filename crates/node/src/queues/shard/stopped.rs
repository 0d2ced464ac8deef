//! Queues that have stopped, after a panic or because `recovery.without_queues` names them.
//!
//! A stopped queue gets no more commands, so no message leaves it: none is delivered, expires or is purged. Publishes are
//! rejected, and consumers are cancelled. Operators can still read and copy its messages, and delete it.
//!
//! After a panic its memory may lack messages, so nothing of it is written to the cold store again. Its confirmed
//! messages stay where a restart finds them; see `queues/broken.rs`. The leader of a group does not continue at all:
//! it proposes nothing of that round, and loads the committed state again, in which the queue is stopped but intact.

use warren_core::broker::queue::{Operation, OperationResult};

use super::{ShardLog, Slot};
use crate::base::containment::QueueStop;
use crate::base::requests::{
    ConsumeError, DeleteError, OperatorRequest, QueueRequest, QueueResponse, ReplyTo,
};
use crate::base::shared::Shared;

impl Slot {
    /// Stops a new slot if its queue has stopped before, or if the operator has excluded it.
    pub(super) fn restore_stop(&mut self, shared: &Shared) {
        let (stopped, entry) = (&shared.stopped_parts, &self.entry);
        if shared.config.recovery.is_without_queue(&entry.vhost, &entry.name)
            && stopped.queue(entry.id).is_none()
        {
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
            QueueRequest::Get { .. } | QueueRequest::Purge => QueueResponse::Stopped,
            // Only a deletion without conditions may discard the messages.
            QueueRequest::Delete(condition) if condition.if_unused => {
                QueueResponse::Delete(Err(DeleteError::InUse))
            }
            QueueRequest::Delete(condition) if condition.if_empty => {
                QueueResponse::Delete(Err(DeleteError::NotEmpty))
            }
            QueueRequest::Counts => QueueResponse::Counts(Some(self.queue.counts())),
            QueueRequest::MessageBytes => QueueResponse::MessageBytes(0),
            QueueRequest::ReplayHistory { .. } => QueueResponse::Done,
            QueueRequest::Operator(operator) => match &**operator {
                OperatorRequest::Claim(_) => QueueResponse::Claim(Some(Vec::new())),
                OperatorRequest::Operate { operation, .. } => {
                    QueueResponse::Operate(Some(self.operate_while_stopped(operation, now_ms)))
                }
                _ => return Some((request, reply_to)),
            },
            QueueRequest::Deduplicate { .. } | QueueRequest::Resolve { .. } => {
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
