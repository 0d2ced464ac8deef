//! Consumers that get a number of messages, whether they settle them or not (AMQP 1.0, section 2.6.7).
//!
//! A credit that drains asks for "all that you have now". Its answer, [`Effect::Drained`], tells the client that the queue has
//! nothing more for it. So it must wait while messages are merely slow: in a chunk that is being loaded, behind a full window,
//! or with a new leader that does not deliver yet. Messages that a rate, a group or a pause keeps back do not delay it,
//! as for `basic.get`.

use warren_protocol::translation::Credit;

use super::{ConsumerId, QueueConsumers};
use crate::queue::Effect;
use crate::queue::core::Core;
use crate::queue::kinds::Kind;

impl QueueConsumers {
    pub(in crate::queue) fn set_credit(&mut self, id: ConsumerId, credit: Credit) {
        // The consumer may have been cancelled.
        let Some((slot, consumer)) = self.find_mut(id) else { return };
        consumer.spec.credit = Some(credit);
        if credit.drains {
            self.add_drain(id);
        }
        self.wake(slot);
    }

    pub(super) fn add_drain(&mut self, id: ConsumerId) {
        self.polls.get_or_insert_default().drains.push(id);
    }

    #[inline]
    pub(in crate::queue) fn has_drains(&self) -> bool {
        self.polls.as_ref().is_some_and(|polls| !polls.drains.is_empty())
    }
}

/// Ends the credits that drain, unless more deliveries are about to follow. A later command then tries again.
#[cold]
pub(in crate::queue) fn finish_drains(core: &mut Core, kind: &Kind, effects: &mut Vec<Effect>) {
    let is_loading = std::cell::OnceCell::new();
    for id in std::mem::take(&mut core.consumers.polls.get_or_insert_default().drains) {
        let is_loading = || {
            *is_loading
                .get_or_init(|| core.states.store.segments().any(|it| it.is_loading() && !it.is_lost()))
        };
        let is_due = core.are_deliveries_recovering
            || core.consumers.can_receive(id) == Some(true)
                && kind.has_slow_messages_for(core, id, is_loading);
        // The consumer may have been cancelled since it asked.
        let Some((_, consumer)) = core.consumers.find_mut(id) else { continue };
        if consumer.prefetch_left() > 0 && (is_due || consumer.window_bytes <= 0) {
            core.consumers.add_drain(id);
        } else {
            consumer.spec.credit = Some(Credit::default());
            effects.push(Effect::Drained(id));
        }
    }
}
