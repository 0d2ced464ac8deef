//! Deletes a replicated auto-delete queue whose consumers do not return after a failure.
//!
//! A client that ends the last consumer deletes such a queue at once. A node that fails or stops ends its consumers too,
//! but their clients still want the messages, and connect to another node. So the queue waits for them for a while.
//!
//! A new leader knows no consumers, and must tell a queue that has lost them from one that has never had any. The first
//! would otherwise stay and fill up, or the second would be deleted with the messages that wait for its first consumer.
//! The store therefore remembers that there was one.
//!
//! A shovel ends its consumer when it restarts or follows the leader, and has a new one a moment later. So its source waits
//! in the same way, even if it is not replicated.

use super::pending_deletion::PendingDeletion;
use crate::broker::queue::store::Change;
use crate::broker::queue::{ConsumerId, Effect, Queue};

/// Long enough for the reconnection delays of common clients. Declarations and gets do not extend it, or a publisher that
/// declares the queue for each message would keep it without a consumer.
pub(in crate::broker::queue) const GRACE_PERIOD_MS: u64 = 30_000;

impl Queue {
    /// Notes a new consumer, or with `false` that the queue counts as new again. Either ends a grace period.
    pub(in crate::broker::queue) fn set_had_consumer(&mut self, had_consumer: bool) {
        self.consumers.grace_ends_at_ms = None;
        if self.states.store.had_consumer() != had_consumer {
            self.states.store.record(&Change::HadConsumer(had_consumer));
        }
    }

    fn has_grace_period(&self) -> bool {
        self.options.auto_delete && self.options.replicated && self.states.store.had_consumer()
    }

    /// Removes a consumer whose node has failed, has stopped or has lost its link.
    pub(in crate::broker::queue) fn lose_consumer(&mut self, id: ConsumerId, now_ms: u64) {
        if !self.has_grace_period() {
            self.cancel_consumer(id, now_ms);
        } else if self.consumers.remove(id) {
            self.begin_grace_period(now_ms);
        }
    }

    /// Begins the grace period if the queue has had a consumer, and has none now.
    pub(in crate::broker::queue) fn begin_grace_period(&mut self, now_ms: u64) {
        if self.has_grace_period() {
            self.await_consumer(now_ms);
        }
    }

    /// Begins the grace period if the queue has no consumer.
    pub(in crate::broker::queue) fn await_consumer(&mut self, now_ms: u64) {
        if self.consumers.len() == 0 {
            self.last_used_ms = now_ms;
            self.consumers.grace_ends_at_ms = Some(now_ms.saturating_add(GRACE_PERIOD_MS));
        }
    }

    /// Begins the deletion if the grace period is over.
    pub(in crate::broker::queue) fn check_grace_period(&mut self, now_ms: u64) {
        if self.consumers.grace_ends_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
            self.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::AutoDelete)));
        }
    }
}
