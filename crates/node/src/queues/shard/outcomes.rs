//! Carries the outcome of a transaction from the queue that decides it to those that have prepared their settlements.
//!
//! `prepared.rs` of the queue explains the protocol. Each attempt is a short task, and the queues repeat what has
//! failed, so nothing here needs to survive a change of the leader.

use std::sync::Arc;

use warren_broker::ids::QueueId;
use warren_broker::queue::{QueueCommand, TransactionId};
use warren_platform::{sometimes, task};

use super::core::Core;
use crate::base::inputs::ShardInput;
use crate::base::requests::{QueueRequest, QueueResponse, ReplyTo};
use crate::base::shared::Shared;
use crate::queues::commit::RETRY_DELAY;

/// Tells `target` that the queue `id` has committed a transaction, once that decision is durable.
#[expect(clippy::disallowed_methods, reason = "each attempt runs in its own task")]
pub(super) fn send_outcome(core: &mut Core, id: QueueId, target: QueueId, token: u64) {
    let (shared, mailbox) = (Arc::clone(&core.shared), Arc::clone(&core.mailbox));
    let attempt = async move {
        sometimes!("a decided transaction has a prepared participant");
        let request = QueueRequest::ResolvePrepared { token, is_committed: true };
        let is_logged = is_done_or_deleted(&shared, target, request).await;
        if !is_logged {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        mailbox.push(ShardInput::Command(id, QueueCommand::OutcomeSent { target, token, is_logged }));
    };
    core.log.hurry();
    core.log.when_synced(move || drop(task::spawn(attempt)));
}

/// Requeues what the queue `id` has prepared if the transaction can no longer succeed.
#[expect(clippy::disallowed_methods, reason = "the question runs in its own task")]
pub(super) fn ask_for_outcome(core: &Core, id: QueueId, TransactionId { coordinator, token }: TransactionId) {
    let (shared, mailbox) = (Arc::clone(&core.shared), Arc::clone(&core.mailbox));
    task::spawn(async move {
        if is_done_or_deleted(&shared, coordinator, QueueRequest::Abandon(token)).await {
            mailbox
                .push(ShardInput::Command(id, QueueCommand::ResolvePrepared { token, is_committed: false }));
        }
    });
}

/// `response` is `None` if the queue takes no commands. A deleted queue neither delivers nor decides any more, but a
/// stopped one may continue later.
pub(super) fn respond(core: &mut Core, id: QueueId, response: Option<QueueResponse>, reply_to: ReplyTo) {
    let otherwise = if core.is_deleted(id) { QueueResponse::Done } else { QueueResponse::Stopped };
    core.log.respond_when_synced(reply_to, response.unwrap_or(otherwise));
}

/// Sends a request to a queue on any node. Returns whether the queue has executed it or no longer exists.
async fn is_done_or_deleted(shared: &Shared, id: QueueId, request: QueueRequest) -> bool {
    let is_up_to_date = shared.is_up_to_date(shared.clock.now_ms());
    let topology = shared.topology();
    let Some(queue) = topology.queue_by_id(id).map(|queue| queue.target()) else {
        // After a restart the node may not know a new queue yet.
        return is_up_to_date || id < topology.next_queue_id();
    };
    drop(topology);
    matches!(shared.queues.request(queue, request).wait().await, QueueResponse::Done)
}
