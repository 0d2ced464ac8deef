//! Deletes a mirrored transient auto-delete queue whose consumers do not return after a failure.
//!
//! A client that ends the last consumer deletes such a queue at once. A node that fails or stops ends its consumers too,
//! but their clients still want the messages, and connect to another node. So the queue waits for them for a while. A durable
//! queue waits without a limit, as it does on one node, because its messages must survive a stop of any length.
//!
//! A new leader knows no consumers, and must tell a queue that has lost them from one that has never had any. The first
//! would otherwise stay and fill up, or the second would be deleted with the messages that wait for its first consumer.
//! The store therefore remembers that there was one.
//!
//! A shovel ends its consumer when it restarts or follows the leader, and has a new one a moment later. So its source waits
//! in the same way, even if it is not replicated.

use super::pending_deletion::PendingDeletion;
use crate::queue::core::Core;
use crate::queue::kinds::Kind;
use crate::queue::store::Change;
use crate::queue::{ConsumerId, Effect};

/// Long enough for the reconnection delays of common clients. Declarations and gets do not extend it, or a publisher that
/// declares the queue for each message would keep it without a consumer.
pub(in crate::queue) const GRACE_PERIOD_MS: u64 = 30_000;

/// Notes a new consumer, or with `false` that the queue counts as new again. Either ends a grace period.
pub(in crate::queue) fn set_had_consumer(core: &mut Core, had_consumer: bool) {
    core.consumers.grace_ends_at_ms = None;
    if core.states.store.had_consumer() != had_consumer {
        core.states.store.record(&Change::HadConsumer(had_consumer));
    }
}

/// Removes a consumer whose node has failed, has stopped or has lost its link.
pub(in crate::queue) fn lose_consumer(core: &mut Core, kind: &mut Kind, id: ConsumerId, now_ms: u64) {
    if !(core.options.auto_delete && core.options.replicated) {
        kind.cancel_consumer(core, id, now_ms);
    } else if core.consumers.remove(id) {
        begin(core, now_ms);
    }
}

/// Begins the grace period if the queue has had a consumer, and has none now.
pub(in crate::queue) fn begin(core: &mut Core, now_ms: u64) {
    if core.options.has_grace_period && core.states.store.had_consumer() {
        await_consumer(core, now_ms);
    }
}

/// Begins the grace period if the queue has no consumer.
pub(in crate::queue) fn await_consumer(core: &mut Core, now_ms: u64) {
    if core.consumers.len() == 0 {
        core.last_used_ms = now_ms;
        core.consumers.grace_ends_at_ms = Some(now_ms.saturating_add(GRACE_PERIOD_MS));
    }
}

/// Begins the deletion if the grace period is over.
pub(in crate::queue) fn check(core: &mut Core, now_ms: u64) {
    if core.consumers.grace_ends_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
        core.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::AutoDelete)));
    }
}
