//! Delays the automatic deletion of a queue until its dead letters, and the transactions that it has decided, have arrived.
//!
//! Dead letters that arise later are not awaited. Otherwise a queue with a TTL or a length limit would stay for as
//! long as it has publishers.
//!
//! Frameworks delay messages in durable queues with a time to live, a dead-letter exchange and `x-expires`. Such a queue
//! may expire before its last messages. These *leftovers* become undeliverable before the queue asks for its deletion.

use crate::queue::command::MESSAGES_PER_STEP;
use crate::queue::core::Core;
use crate::queue::states::MessageStates;
use crate::queue::{DeathReason, Effect};

#[derive(Debug)]
pub(in crate::queue) struct PendingDeletion {
    /// Requests the deletion.
    pub(in crate::queue) effect: Effect,
    /// Numbers of the awaited dead letters; `None` until they are known.
    awaited: Option<Vec<u64>>,
}

impl PendingDeletion {
    pub(in crate::queue) fn new(effect: Effect) -> Self {
        Self { effect, awaited: None }
    }

    /// Whether the awaited dead letters are known.
    pub(in crate::queue) fn has_started(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns whether the dead letters that the queue had at the first call have arrived.
    pub(in crate::queue) fn advance(&mut self, states: &MessageStates) -> bool {
        let awaited = self.awaited.get_or_insert_with(|| states.dead_letters().collect());
        while awaited.pop_if(|seq| !states.withheld().contains(seq)).is_some() {}
        awaited.is_empty() && states.store.tables().forward_numbers().is_none()
    }
}

/// Whether the queue is empty before it asks for its deletion.
pub(in crate::queue) fn keeps_leftovers(core: &Core) -> bool {
    core.options.durable && core.options.dead_letters && core.options.settings.expires_ms.is_some()
}

/// Hands over the next leftovers like dead letters. The command for their arrival continues with further ones.
pub(in crate::queue) fn give_up_leftovers(core: &mut Core, now_ms: u64, effects: &mut Vec<Effect>) {
    if !keeps_leftovers(core) || core.are_deliveries_recovering || may_have_overdue_dead_letters(core, now_ms)
    {
        return;
    }
    for _ in 0..MESSAGES_PER_STEP {
        if core.dead_letters.must_wait(&core.states) {
            return;
        }
        let next = core.states.next_ready().or_else(|| core.states.end_first_retry(0..u64::MAX, effects));
        // All leftovers have been handed over.
        let Some((_, seq)) = next else { return };
        core.dead_letters.remove_ready(&mut core.states, seq, DeathReason::QueueExpired, effects);
    }
}

/// Requests the pending deletion if its dead letters have arrived.
pub(in crate::queue) fn advance(core: &mut Core, now_ms: u64, effects: &mut Vec<Effect>) {
    let Some(mut deletion) = core.pending_deletion.take() else { return };
    let are_known = deletion.has_started() || !may_have_overdue_dead_letters(core, now_ms);
    let has_leftovers = keeps_leftovers(core) && core.states.store.alive() > 0;
    if are_known && !has_leftovers && deletion.advance(&core.states) {
        // The queue expires again if the request has no effect.
        core.last_used_ms = now_ms;
        effects.push(deletion.effect);
    } else {
        core.pending_deletion = Some(deletion);
    }
}

/// Whether messages may still be ready although they have expired or exceed a limit. They wait for a later step
/// or for their chunk.
fn may_have_overdue_dead_letters(core: &Core, now_ms: u64) -> bool {
    core.options.dead_letters
        && (core.has_overdue_messages
            || core.is_outpaced()
            || core.due_loading.is_behind(now_ms)
            || core.states.store.segments().any(|segment| segment.is_loading() && segment.must_be_read()))
}
