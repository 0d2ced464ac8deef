//! The deletion of a queue is one step: once the queue has agreed, it accepts nothing more.
//!
//! On a single node the shard deletes the queue when it agrees, and the declaration follows. In a cluster the declaration
//! goes only with an entry of the metadata group, which may take long, or never be proposed if the requester's node fails.
//! Suppose that the queue continued in that time. It could agree to `if-empty`, confirm a message, and then be deleted
//! with it. So the queue *closes* when it agrees. That is a durable change, which a restart or a new leader finds too, and
//! it is final: a closed queue answers like a deleted one, and its node finishes the deletion if the requester does not.

use std::sync::Arc;

use warren_broker::debug_unreachable;
use warren_broker::ids::QueueId;
use warren_broker::queue::Queue;

use super::Slot;
use super::core::Core;
use super::dead_letters::Transfers;
use super::inputs::bytes_on_disk;
use super::log::ShardLog;
use crate::base::inputs::{ClientInput, MetadataInput, ShardInput};
use crate::base::requests::{
    ConsumeError, DeleteCondition, DeleteError, OperatorRequest, QueueRequest, QueueResponse, ReplyTo,
};
use crate::queues::spill::TrackedQueue;

/// A deletion fails if its queue still has unfinished transactions after this time.
const COMMITS_TIMEOUT_MS: u64 = 1000;

/// Deletions that wait until their queues have sent the outcomes and messages of their transactions, with the time of the
/// request. The queue decides no further transactions for other participants meanwhile.
///
/// A closed queue sends nothing more. If it had just decided a transaction, the other queues would take that for failed, and
/// deliver jobs again whose results are stored. Results in flight would have no durable copy.
#[derive(Default)]
pub(super) struct WaitingDeletions(Vec<(QueueId, DeleteCondition, ReplyTo, u64)>);

impl WaitingDeletions {
    pub(super) fn add(&mut self, id: QueueId, condition: DeleteCondition, reply_to: ReplyTo, now_ms: u64) {
        self.0.push((id, condition, reply_to, now_ms));
    }

    /// Refuses the requests that have waited too long, and returns those that need not wait any more.
    pub(super) fn take_ready(&mut self, core: &Core, now_ms: u64) -> Vec<ShardInput> {
        let mut ready = Vec::new();
        for (id, condition, reply_to, since_ms) in std::mem::take(&mut self.0) {
            if now_ms >= since_ms + COMMITS_TIMEOUT_MS {
                reply_to.respond(QueueResponse::Delete(Err(DeleteError::InUse)));
            } else if has_pending_commits(core, id) {
                self.add(id, condition, reply_to, since_ms);
            } else {
                ready.push(ShardInput::Request(id, QueueRequest::Delete(condition), reply_to));
            }
        }
        ready
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(super) fn timeout_at_ms(&self) -> Option<u64> {
        self.0.iter().map(|(.., since_ms)| since_ms + COMMITS_TIMEOUT_MS).min()
    }

    pub(super) fn contains(&self, id: QueueId) -> bool {
        self.0.iter().any(|(queue, ..)| *queue == id)
    }
}

/// Answers a request for a closed queue. Returns it if the usual way is right, on which commands have no effect.
pub(super) fn answer_for_closed_queue(
    request: QueueRequest,
    reply_to: ReplyTo,
    log: &mut ShardLog,
) -> Option<(QueueRequest, ReplyTo)> {
    let response = match &request {
        QueueRequest::Consume(_) => QueueResponse::Consume(Err(ConsumeError::QueueGone)),
        QueueRequest::Get { .. } => QueueResponse::Get(None),
        QueueRequest::Purge => QueueResponse::Purge(None),
        QueueRequest::Operator(operator) if matches!(**operator, OperatorRequest::Claim(_)) => {
            QueueResponse::Claim(None)
        }
        _ => return Some((request, reply_to)),
    };
    log.respond_when_synced(reply_to, response);
    None
}

pub(super) fn has_pending_commits(core: &Core, id: QueueId) -> bool {
    core.slots.get(&id).is_some_and(|slot| slot.takes_commands() && slot.queue.pending_commits() > 0)
}

/// Lets a queue whose store is closed take no more commands, and has this node finish its deletion.
///
/// The deletion must wait until the closing is durable. Suppose that a leader closes a queue for `if-empty`, and is
/// replaced before the commit. The next leader has the queue open, confirms a message, and refuses the repeated
/// request. If the former leader's node still asked for a deletion, it would find the queue unused and delete it.
pub(super) fn note_closed(core: &mut Core, transfers: &Transfers, id: QueueId) {
    let Some(slot) = core.slots.get_mut(&id) else {
        return debug_unreachable!("the queue has just been closed or inserted");
    };
    slot.is_closed = true;
    core.awaited_counts.note_change(id);
    let metadata = Arc::clone(&core.shared.metadata);
    core.log.when_synced(move || metadata.push(MetadataInput::QueueClosed(id)));
    core.update_slot(transfers, id);
}

/// Checks whether a queue may be deleted. Returns the number of ready messages.
pub(super) fn check(core: &Core, id: QueueId, condition: DeleteCondition) -> Result<u64, DeleteError> {
    let Some(slot) = core.slots.get(&id).filter(|slot| !slot.queue.is_broken()) else { return Ok(0) };
    let counts = slot.queue.counts();
    // As in RabbitMQ, the conditions do not apply to streams.
    if slot.is_closed || slot.entry.settings.is_stream() {
        return Ok(counts.ready);
    }
    let was_used = condition.idle_since_ms.is_some_and(|since_ms| slot.queue.last_used_ms() > since_ms);
    // The queue may have asked for this deletion before it got the dead letters that it waits for now.
    let is_in_use = counts.consumers > 0 || slot.queue.has_pending_deletion();
    if was_used || condition.if_unused && is_in_use {
        return Err(DeleteError::InUse);
    }
    let keeps_leftovers = condition.is_automatic && slot.queue.keeps_leftovers();
    let has_messages = counts.ready + counts.delayed + counts.dead_lettering > 0;
    if has_messages && (condition.if_empty || keeps_leftovers) {
        return Err(DeleteError::NotEmpty);
    }
    Ok(counts.ready)
}

pub(super) fn remove(core: &mut Core, transfers: &mut Transfers, id: QueueId) {
    core.shared.stopped_parts.remove_queue(id);
    // A deletion may be repeated.
    let Some(mut slot) = take_slot(core, id) else { return };
    if slot.queue.is_broken() {
        slot.queue = TrackedQueue::new(Queue::default());
    }
    slot.retain_counts(&core.shared.statistics, true);
    core.shared.statistics.count_churn(|churn| churn.queue_deleted += 1);
    clean_up_deleted(core, transfers, id, *slot);
}

/// Removes the durable queues from the shard, but not from the cold store. A checkpoint must have written their messages.
pub(super) fn release_durable(core: &mut Core, transfers: &mut Transfers) {
    let mut released = Vec::new();
    for (id, slot) in core.slots.iter_mut().filter(|(_, slot)| slot.entry.durable) {
        slot.queue.change(|queue| {
            queue.record_high_water_marks();
            let mut row = queue.row();
            queue.append_tables(&mut row);
            core.cold.batch().put_queue(id.0, &row);
        });
        slot.is_stored = false;
        released.push(*id);
    }
    core.cold.send();
    released.sort_unstable();
    for id in released {
        if let Some(slot) = take_slot(core, id) {
            clean_up_deleted(core, transfers, id, *slot);
        }
    }
}

fn take_slot(core: &mut Core, id: QueueId) -> Option<Box<Slot>> {
    let slot = core.slots.remove(&id)?;
    core.awaited_counts.note_change(id);
    core.memory.queues.remove(id, &slot.queue);
    core.totals.remove(&slot);
    Some(slot)
}

fn clean_up_deleted(core: &mut Core, transfers: &mut Transfers, id: QueueId, slot: Slot) {
    if let Some(tick_at_ms) = slot.tick_at_ms {
        core.timers.remove(&(tick_at_ms, id));
    }
    if slot.is_full {
        core.shared.resources.full_queues.set_full(id, false);
    }
    core.cold.count_deleted(bytes_on_disk(&slot));
    core.message_ids.queue_changed(slot.id_bytes, 0);
    if slot.is_stored {
        core.cold.delete_queue(id);
    }
    transfers.forget(core, &slot);
    for consumer in slot.queue.consumer_ids() {
        if let Some(client) = core.consumers.remove(&consumer) {
            client.mailbox.push(ClientInput::ConsumerCancelled(consumer));
        }
    }
    for reply_to in slot.pending_gets {
        reply_to.respond(QueueResponse::Get(None));
    }
}

impl Slot {
    /// Logs the messages that go with a queue whose deletion no client has asked for.
    pub(super) fn log_dropped_messages(&self) {
        let (entry, count) = (&self.entry, self.queue.flow().remaining());
        if count > 0
            && let Some(exchange) = entry.exchange()
        {
            tracing::info!(
                vhost = &*entry.vhost,
                exchange,
                count,
                "waiting messages were dropped with their exchange: to keep such messages across a restart, \
                 declare the exchange as durable"
            );
        } else if count > 0 {
            tracing::info!(
                vhost = &*entry.vhost,
                queue = &*entry.name,
                count,
                "messages were dropped with their queue, which is exclusive, auto-delete, transient or has expired: to \
                 keep such messages, declare a durable queue without these options"
            );
        }
    }
}
