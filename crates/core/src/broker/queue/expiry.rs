//! Expiry of messages and of the queue.
//!
//! An ordered set contains the due times of ready messages with their own `expiration`. The queue's
//! `x-message-ttl` is the same for all messages, so it is enough to watch the oldest ready one.

use super::Queue;
use super::delivery::remove_due_time;
use super::effect::{DeathReason, Effect};
use super::lanes::SegmentPosition;
use super::reconfigure::MESSAGES_PER_STEP;
use crate::broker::batch::{self, Batch};
use crate::broker::trace::Event;

/// Maximum number of a queue's dead letters and delayed messages that are in flight to their targets.
pub(super) const DEAD_LETTERS_IN_FLIGHT_MAX: usize = if crate::HAS_SMALL_LIMITS { 64 } else { 16 * 1024 };

impl Queue {
    /// Returns when the queue needs the next [`super::QueueCommand::Tick`], Unix milliseconds.
    #[must_use]
    pub fn next_due_at_ms(&mut self) -> Option<u64> {
        if self.are_deliveries_recovering {
            return None;
        }
        if self.is_enforcing_limits && self.can_enforce_limits() || self.can_send_pending_dead_letters() {
            return Some(0);
        }
        let next_retry = self.retries.first().map(|(due_at_ms, _)| due_at_ms);
        // The next dead letters are sent when others have arrived, not at a certain time.
        let is_waiting = self.is_waiting_for_dead_letters();
        let next_in_memory = self.due_times.first().filter(|_| !is_waiting).map(|(due_at_ms, _)| due_at_ms);
        let next_ttl = if is_waiting { None } else { self.next_ttl_expiry().map(|(due_at_ms, _)| due_at_ms) };
        [
            next_in_memory,
            self.next_load_ms(),
            next_retry,
            next_ttl,
            self.unused_expiry_ms(),
            self.features_due_at_ms(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Expires due messages, up to the limit for one step.
    pub(super) fn expire(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        if self.are_deliveries_recovering {
            return;
        }
        self.end_retries(now_ms, effects);
        self.add_loaded_messages();
        let mut left = MESSAGES_PER_STEP;
        self.has_overdue_messages = false;
        while let Some(due) = self.due_times.first().filter(|(due_at_ms, _)| *due_at_ms <= now_ms) {
            if self.is_step_over(&mut left) {
                break;
            }
            self.due_times.remove(due);
            self.expire_ready(due.1, now_ms, effects);
        }
        while let Some((_, seq)) = self.next_ttl_expiry().filter(|(due_at_ms, _)| *due_at_ms <= now_ms) {
            if self.is_step_over(&mut left) {
                break;
            }
            // The segment has only the arrival time of its first message. The chunk contains that of this
            // message.
            if self.messages.position(seq).is_some_and(|at| self.ensure_hot(at, effects)) {
                self.expire_ready(seq, now_ms, effects);
            }
        }
        self.load_due_messages(now_ms, effects);
        if self.unused_expiry_ms().is_some_and(|due_at_ms| due_at_ms <= now_ms) {
            self.last_used_ms = now_ms;
            effects.push(Effect::QueueExpired);
        }
    }

    /// Whether the step has reached its limit. In that case overdue messages remain.
    fn is_step_over(&mut self, left: &mut u64) -> bool {
        self.has_overdue_messages = *left == 0 || self.is_waiting_for_dead_letters();
        *left = left.saturating_sub(1);
        self.has_overdue_messages
    }

    fn unused_expiry_ms(&self) -> Option<u64> {
        let expires_ms = self.options.expires_ms.filter(|_| self.consumers.len() == 0)?;
        Some(self.last_used_ms.saturating_add(expires_ms))
    }

    /// Returns the next expiry by the queue's time to live. The oldest message of each lane is a candidate.
    fn next_ttl_expiry(&mut self) -> Option<(u64, u64)> {
        let ttl_ms = self.options.message_ttl_ms.filter(|_| self.ready > 0)?;
        (0..self.messages.lanes.count()).filter_map(|lane| self.next_ttl_expiry_of(lane, ttl_ms)).min()
    }

    /// Returns `None` while the chunk is loading, because the message cannot be processed before.
    fn next_ttl_expiry_of(&mut self, lane: usize, ttl_ms: u64) -> Option<(u64, u64)> {
        let (at, seq) = self.oldest_ready_of(lane)?;
        let segment = self.messages.get(at).filter(|segment| !segment.is_loading)?;
        let enqueued_ms =
            if segment.is_hot() { segment.message(seq)?.enqueued_ms } else { segment.first_enqueued_ms };
        Some((ttl_expiry_ms(enqueued_ms, ttl_ms), seq))
    }

    /// Expires a message if it is ready. Unacknowledged messages do not expire (RabbitMQ: Time-To-Live).
    fn expire_ready(&mut self, seq: u64, now_ms: u64, effects: &mut Vec<Effect>) {
        if !self.is_ready(seq) {
            return;
        }
        if self.settings().transactions.is_some() {
            return self.check_half_message(seq, now_ms, effects);
        }
        self.trace(Event::Expired, seq, effects);
        self.remove_ready(seq, DeathReason::Expired, effects);
    }

    /// Dead-letters or drops a ready message.
    pub(super) fn remove_ready(&mut self, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
        self.withdraw_ready(seq);
        if self.options.dead_letters {
            self.withheld.insert(seq);
            self.send_dead_letter(seq, reason, effects);
        } else {
            self.messages.settle(seq, seq + 1);
        }
    }

    /// Updates the state for a message that is no longer ready.
    pub(super) fn withdraw_ready(&mut self, seq: u64) {
        if let Some(segment) = self.messages.position(seq).and_then(|at| self.messages.get(at)) {
            remove_due_time(segment, seq, &mut self.due_times);
        }
        self.count_body(seq, false);
        self.requeued.remove(&seq);
        self.late_arrivals.remove(&seq);
        self.features.state_changed(seq);
        self.ready -= 1;
    }

    /// Records the due times of the ready messages in a batch.
    pub(super) fn record_due_times(&mut self, first: u64, batch: &Batch) {
        let segment = self.messages.position(first).and_then(|at| self.messages.get(at));
        if !segment.is_some_and(|segment| segment.has_due_times) {
            return;
        }
        let mut records: &[u8] = &batch.records;
        let mut seq = first;
        while let Some(record) = batch::summarize(records) {
            if record.has_due_time
                && self.is_ready(seq)
                && let Some((message, _)) = batch::read(records)
            {
                self.due_times.extend(message.due_at_ms.map(|due_at_ms| (due_at_ms, seq)));
            }
            records = records.get(record.length..).unwrap_or_default();
            seq += 1;
        }
    }

    /// Records the due time of a requeued message. Requests its chunk if the message is not in memory.
    pub(super) fn record_due_time(&mut self, seq: u64, effects: &mut Vec<Effect>) {
        let Some(at) = self.messages.position(seq) else { return };
        let Some(segment) = self.messages.get(at).filter(|segment| segment.has_due_times) else { return };
        if segment.record(seq).is_some() || self.ensure_hot(at, effects) {
            let message = self.messages.get(at).and_then(|segment| segment.message(seq));
            self.due_times
                .extend(message.and_then(|message| message.due_at_ms).map(|due_at_ms| (due_at_ms, seq)));
        }
    }

    /// Records the due times of all ready messages in a loaded segment.
    pub(super) fn record_segment_due_times(&mut self, at: SegmentPosition) {
        let Some(segment) = self.messages.get(at) else { return };
        let due_times = segment.due_times().filter(|(_, seq)| self.is_ready(*seq)).collect::<Vec<_>>();
        self.due_times.extend(due_times);
    }
}

/// Adds one millisecond because arrival times are truncated, and a message must not expire early. A time to
/// live of 0 allows only immediate delivery.
fn ttl_expiry_ms(enqueued_ms: u64, ttl_ms: u64) -> u64 {
    enqueued_ms.saturating_add(ttl_ms).saturating_add(u64::from(ttl_ms > 0))
}
