//! Messages that leave without a consumer.
//!
//! - `due_times`: when they expire or their delays end; `due_loading`: loads them from the cold store before that
//! - `dead_letters`: sends dead letters and due messages in order

pub(super) mod dead_letters;
pub(super) mod due_loading;
pub(super) mod due_times;

use super::command::MESSAGES_PER_STEP;
use super::deletion::pending_deletion::PendingDeletion;
use super::{Effect, Queue};

/// A command expires no more messages when its log record has this size. Each check of a half message adds a copy.
const LOGGED_BYTES_PER_STEP: usize = 16 << 20;

impl Queue {
    pub(super) fn first_due_time_ms(&mut self) -> Option<u64> {
        // The next dead letters are sent when others have arrived, not at a certain time.
        let [next_in_memory, next_ttl] = if self.dead_letters.must_wait(&self.states) {
            [None, None]
        } else {
            [self.states.due_times.first(), self.states.next_ttl_expiry(&self.options)]
        };
        let of_messages = [next_in_memory, next_ttl, self.states.retries().first()].into_iter().flatten();
        let others =
            [self.due_loading.next_load_ms(&self.states), self.unused_expiry_ms(), self.features_due_at_ms()];
        of_messages.map(|(due_at_ms, _)| due_at_ms).chain(others.into_iter().flatten()).min()
    }

    /// Whether the queue or any of its messages can become due.
    #[inline(always)]
    pub(super) fn has_due_times(&self) -> bool {
        self.options.settings.message_ttl_ms.is_some()
            || self.options.settings.expires_ms.is_some()
            || !self.states.due_times.is_empty()
            || self.states.retries().len() > 0
            || self.due_loading.is_active()
    }

    /// Expires due messages, up to the limit for one step.
    #[inline(always)]
    pub(super) fn expire(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.has_due_times() || self.has_overdue_messages {
            self.expire_due(now_ms, effects);
        }
    }

    #[inline(never)]
    fn expire_due(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.are_deliveries_recovering {
            return;
        }
        self.states.end_retries(now_ms, effects);
        self.due_loading.add_loaded_messages(&mut self.states);
        let mut left = MESSAGES_PER_STEP;
        self.has_overdue_messages = false;
        while let Some(due) = self.states.due_times.first().filter(|(due_at_ms, _)| *due_at_ms <= now_ms) {
            if self.is_step_over(&mut left, now_ms) {
                break;
            }
            self.states.due_times.remove(due);
            self.expire_ready(due.1, now_ms, effects);
        }
        while let Some((_, seq)) =
            self.states.next_ttl_expiry(&self.options).filter(|(due_at_ms, _)| *due_at_ms <= now_ms)
        {
            if self.is_step_over(&mut left, now_ms) {
                break;
            }
            // The segment has only the arrival time of its first message. The chunk contains that of this
            // message.
            if self
                .states
                .store
                .position(seq)
                .is_some_and(|at| self.states.ensure_in_memory(at, seq, effects))
            {
                self.expire_ready(seq, now_ms, effects);
            }
        }
        self.due_loading.request_due(&self.states, self.memory_pressure, now_ms, effects);
        if self.unused_expiry_ms().is_some_and(|due_at_ms| due_at_ms <= now_ms) {
            self.pending_deletion = Some(Box::new(PendingDeletion::new(Effect::QueueExpired)));
        }
    }

    /// Whether the step ends before the next due message. In that case overdue messages remain.
    fn is_step_over(&mut self, left: &mut u64, now_ms: u64) -> bool {
        if self.options.dead_letters {
            self.states.cover_expiry(now_ms);
        }
        let is_record_full = self.options.role.serves_exchange()
            && left.is_multiple_of(8)
            && *left < MESSAGES_PER_STEP
            && self.states.store.unlogged_bytes() > LOGGED_BYTES_PER_STEP;
        self.has_overdue_messages = *left == 0 || is_record_full || self.dead_letters.must_wait(&self.states);
        *left = left.saturating_sub(1);
        self.has_overdue_messages
    }

    fn unused_expiry_ms(&self) -> Option<u64> {
        let expires_ms = self
            .options
            .settings
            .expires_ms
            .filter(|_| self.consumers.len() == 0 && !self.has_pending_deletion())?;
        Some(self.last_used_ms.saturating_add(expires_ms))
    }
}
