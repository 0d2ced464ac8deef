//! Queues that have stopped, after a panic or because `recovery.without_queues` names them.
//!
//! A stopped queue gets no more commands, so no message leaves it: none is delivered, expires or is purged. Publishes are
//! rejected, and consumers are cancelled. Operators can still read and copy its messages, and delete it.
//!
//! After a panic its memory may lack messages, so nothing of it is written to the cold store again. Its confirmed
//! messages stay where a restart finds them; see `crates/cluster/src/maintenance/broken_queues.rs`. The leader of a
//! group does not continue at all: it proposes nothing of that round, and loads the committed state again, in which the
//! queue is stopped but intact.

use std::sync::Arc;

use warren_broker::ids::QueueId;
use warren_broker::queue::{Operation, OperationResult};
use warren_config::Config;

use super::commits::Commits;
use super::core::Core;
use super::dead_letters::Transfers;
use super::{ShardLog, Slot};
use crate::base::containment::{QueueStop, StoppedParts, contain};
use crate::base::inputs::ClientInput;
use crate::base::requests::{
    ConsumeError, DeleteError, OperatorRequest, QueueRequest, QueueResponse, ReplyTo,
};

impl Slot {
    /// Stops a new slot if its queue has stopped before, or if the operator has excluded it.
    pub(super) fn restore_stop(&mut self, stopped: &StoppedParts, config: &Config) {
        let entry = &self.entry;
        if config.recovery.is_without_queue(&entry.vhost, &entry.name) && stopped.queue(entry.id).is_none() {
            stopped.add_queue(entry, QueueStop::Intact, "it is listed in recovery.without_queues");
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
            QueueRequest::Get { .. }
            | QueueRequest::Purge
            | QueueRequest::ReadRetained(_)
            | QueueRequest::Marker(_) => QueueResponse::Stopped,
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

#[cold]
pub(super) fn stop_queue(
    core: &mut Core,
    transfers: &mut Transfers,
    commits: &mut Commits,
    id: QueueId,
    reason: &str,
) {
    // The interrupted command may have left some.
    core.effects.clear();
    let stopped = &core.shared.stopped_parts;
    let stop = match stopped.queue(id) {
        // The leader steps down and loads the queue again. Once is enough, or reading it could cause one election after
        // the other.
        None if core.log.is_group() => QueueStop::Intact,
        _ => QueueStop::Broken,
    };
    core.has_panicked |= stopped.queue(id) != Some(QueueStop::Broken);
    let entry = core.slots.get(&id).map(|slot| Arc::clone(&slot.entry));
    if let Some(entry) = entry.or_else(|| core.shared.topology().queue_by_id(id).cloned()) {
        stopped.add_queue(&entry, stop, reason);
    }
    // The panic may have happened while the queue was created or deleted.
    let Some(slot) = core.slots.get_mut(&id) else { return };
    slot.is_stopped = true;
    slot.queue.mark_broken();
    slot.pending_gets.drain(..).for_each(|reply_to| _ = reply_to.respond(QueueResponse::Stopped));
    for consumer in contain(|| slot.queue.consumer_ids()).unwrap_or_default() {
        if let Some(client) = core.consumers.remove(&consumer) {
            client.mailbox.push(ClientInput::ConsumerCancelled(consumer));
        }
    }
    transfers.pending.take_back(id);
    commits.confirms.reject(id, &mut core.log);
    core.update_slot(transfers, id);
}
