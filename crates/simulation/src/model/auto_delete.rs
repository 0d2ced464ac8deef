//! An auto-delete queue is deleted when its consumers are gone: a mirrored transient one also if a fault has ended them.

use super::{ChangeId, Fact, Model, Place, now};
use crate::scenario::{Feature, QueueId};

impl Model {
    pub(crate) fn may_have_grace_periods(&self) -> bool {
        self.history.may_have_grace_periods()
    }

    pub(crate) fn end_grace_periods(&mut self) {
        self.history.grace_ended = now();
    }

    /// An idle channel still has the consumer whose end may cause this deletion. Without a fault, it would know otherwise.
    pub(crate) fn keeps_queue(&mut self, deletion: ChangeId) {
        if self.is_calm() {
            self.history.postpone(deletion);
        }
    }

    /// Whether the queue that a line of the log names may have got a message after the end of its last consumer, and has
    /// dead-lettered it by itself. With an immediate deletion, that message would have been unroutable.
    ///
    /// docs/reference/differences.md: "Warren postpones the deletion until these dead letters have been stored"
    pub(super) fn may_have_late_dead_letters(&self, line: &str) -> bool {
        let is_named = |queue: &QueueId| line.contains(&format!("\"{}\"", Place::Queue(*queue).name()));
        let Some(queue) = (0..self.setup.queues.len()).find(is_named) else { return false };
        let Some(since) = self.history.deletion_since(queue) else { return false };
        self.messages.iter().enumerate().any(|(id, message)| {
            message.confirmed.is_none_or(|at| at >= since)
                && self.first_queues(id).contains(&queue)
                && self
                    .reasons_to_leave(id, queue)
                    .iter()
                    .any(|reason| ["expired", "maxlen"].contains(reason))
        })
    }

    /// Whether a queue must be deleted once all clients have gone: it has had a consumer since its last declaration.
    ///
    /// docs/guides/clusters.md: "it is deleted with its messages unless a consumer subscribes within 30 seconds"
    pub(crate) fn is_abandoned(&self, queue: QueueId) -> bool {
        let (spec, place) = (&self.setup.queues[queue], Place::Queue(queue));
        // docs/reference/differences.md: "cancels this deletion"
        let may_be_cancelled = spec.dead_letter_target().is_some()
            || self.setup.clients.iter().any(|client| client.is_transactional);
        let is_after_declarations = |channel: &usize| {
            let since = self.readers.get(&(place, *channel));
            since.is_some_and(|since| !self.history.may_have_happened(Fact::Exists(queue), true, *since))
        };
        let copies = self.messages.iter().filter_map(|message| message.copies.get(&place));
        spec.has(Feature::AutoDelete)
            && (self.setup.nodes > 1 && spec.has(Feature::Mirrored) || !self.history.is_disturbed(0, now()))
            && !may_be_cancelled
            && copies.flat_map(|copy| &copy.consumed_by).any(is_after_declarations)
    }
}
