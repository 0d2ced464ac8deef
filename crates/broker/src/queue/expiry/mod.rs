//! Messages that leave without a consumer.
//!
//! - `due_times`: when they expire or their delays end; `due_loading`: loads them from the cold store before that
//! - `dead_letters`: sends dead letters and due messages in order

pub(super) mod dead_letters;
pub(super) mod due_loading;
pub(super) mod due_times;

use super::Effect;
use super::command::MESSAGES_PER_STEP;
use super::deletion::pending_deletion::PendingDeletion;
use crate::queue::core::Core;
use crate::queue::kinds::Kind;

/// A command expires no more messages when its log record has this size. Each check of a half message adds a copy.
const LOGGED_BYTES_PER_STEP: usize = 16 << 20;

pub(super) fn first_due_time_ms(core: &mut Core, kind: &Kind) -> Option<u64> {
    // The next dead letters are sent when others have arrived, not at a certain time.
    let [next_in_memory, next_ttl] = if core.dead_letters.must_wait(&core.states) {
        [None, None]
    } else {
        [core.states.due_times.first(), core.states.next_ttl_expiry(&core.options)]
    };
    let of_messages = [next_in_memory, next_ttl, core.states.retries().first()].into_iter().flatten();
    let others =
        [core.due_loading.next_load_ms(&core.states), unused_expiry_ms(core), kind.features_due_at_ms(core)];
    of_messages.map(|(due_at_ms, _)| due_at_ms).chain(others.into_iter().flatten()).min()
}

/// Whether the queue or any of its messages can become due.
#[inline(always)]
pub(super) fn has_due_times(core: &Core) -> bool {
    core.options.settings.message_ttl_ms.is_some()
        || core.options.settings.expires_ms.is_some()
        || !core.states.due_times.is_empty()
        || core.states.retries().len() > 0
        || core.due_loading.is_active()
}

/// Expires due messages, up to the limit for one step.
#[inline(always)]
pub(super) fn expire(core: &mut Core, kind: &mut Kind, now_ms: u64, effects: &mut Vec<Effect>) {
    if has_due_times(core) || core.has_overdue_messages {
        expire_due(core, kind, now_ms, effects);
    }
}

#[inline(never)]
fn expire_due(core: &mut Core, kind: &mut Kind, now_ms: u64, effects: &mut Vec<Effect>) {
    if core.are_deliveries_recovering {
        return;
    }
    core.states.end_retries(now_ms, effects);
    core.due_loading.add_loaded_messages(&mut core.states);
    let mut left = MESSAGES_PER_STEP;
    core.has_overdue_messages = false;
    while let Some(due) = core.states.due_times.first().filter(|(due_at_ms, _)| *due_at_ms <= now_ms) {
        if is_step_over(core, &mut left, now_ms) {
            break;
        }
        core.states.due_times.remove(due);
        kind.expire_ready(core, due.1, now_ms, effects);
    }
    while let Some((_, seq)) =
        core.states.next_ttl_expiry(&core.options).filter(|(due_at_ms, _)| *due_at_ms <= now_ms)
    {
        if is_step_over(core, &mut left, now_ms) {
            break;
        }
        // The segment has only the arrival time of its first message. The chunk contains that of this
        // message.
        if core.states.store.position(seq).is_some_and(|at| core.states.ensure_in_memory(at, seq, effects)) {
            kind.expire_ready(core, seq, now_ms, effects);
        }
    }
    core.due_loading.request_due(&core.states, core.memory_pressure, now_ms, effects);
    if unused_expiry_ms(core).is_some_and(|due_at_ms| due_at_ms <= now_ms) {
        core.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::QueueExpired)));
    }
}

/// Whether the step ends before the next due message. In that case overdue messages remain.
fn is_step_over(core: &mut Core, left: &mut u64, now_ms: u64) -> bool {
    if core.options.dead_letters {
        core.states.cover_expiry(now_ms);
    }
    let is_record_full = core.options.role.serves_exchange()
        && left.is_multiple_of(8)
        && *left < MESSAGES_PER_STEP
        && core.states.store.unlogged_bytes() > LOGGED_BYTES_PER_STEP;
    core.has_overdue_messages = *left == 0 || is_record_full || core.dead_letters.must_wait(&core.states);
    *left = left.saturating_sub(1);
    core.has_overdue_messages
}

fn unused_expiry_ms(core: &Core) -> Option<u64> {
    let expires_ms = core
        .options
        .settings
        .expires_ms
        .filter(|_| core.consumers.len() == 0 && !core.has_pending_deletion())?;
    Some(core.last_used_ms.saturating_add(expires_ms))
}
