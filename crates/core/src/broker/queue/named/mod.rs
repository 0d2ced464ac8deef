//! Messages that wait in an exchange under an ID, and the requests that change them.
//!
//! Requests arrive as records among the messages, so they keep their order and are confirmed and repeated like
//! publishes. Each takes effect at once, without reading the disk.
//!
//! - `index`: from IDs to message numbers
//! - `half_messages`: commits, rollbacks and checks

mod half_messages;
mod index;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(super) use half_messages::FailedResolutions;
pub use half_messages::commit_key;
pub(super) use index::{NameEntry, NameIndex};

use super::dead_letters::CLOCK_DIFFERENCE_MS;
use super::segment::Segment;
use super::tables::Change;
use super::{DeathReason, Effect, OperationResult, Queue};
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::maps::Set;
use crate::broker::named::Failure;
use index::NameHash;

/// Reason why a request has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    Failed(Failure),
    /// It is not known yet whether the message has left. The request should be repeated.
    Undecided,
}

/// Statistics of the delayed messages or the half messages of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingStats {
    /// Messages with a due time.
    pub pending: u64,
    pub in_doubt: u64,
    /// Unix milliseconds. If the message is on disk, it may have been cancelled.
    pub next_due_at_ms: Option<u64>,
    /// Commits and rollbacks that have failed since the leader took over.
    pub failed_resolutions: u64,
}

impl Queue {
    /// Enqueues the messages of a batch, and executes its requests.
    pub(super) fn enqueue_named(&mut self, mut rest: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        self.tables.iter_mut().for_each(|tables| tables.forget_old_outcomes(now_ms));
        let (count, mut in_run) = (rest.count, Set::default());
        loop {
            in_run.clear();
            let run = rest.split_while(|message| match message.role {
                Role::Message | Role::Named => true,
                Role::Half => !self.is_repeated_half_message(message, &mut in_run),
                _ => false,
            });
            if run.count > 0 {
                self.enqueue_all(&run, now_ms, effects);
            }
            let (position, mut is_first) = (count - rest.count, true);
            let request =
                rest.split_while(|message| std::mem::take(&mut is_first) || message.role == Role::Reason);
            let Some((message, _)) = batch::read(&request.records) else { return };
            let has_reasons = request.count > 1;
            let result = self.execute_request(&message, &request, now_ms, effects);
            self.verify_leadership(result, effects);
            let rejected = match result {
                Ok(()) => None,
                Err(Refusal::Failed(failure)) if has_reasons => Some(position + failure as u32),
                // A publisher must be able to repeat a cancellation.
                Err(Refusal::Failed(_)) if message.role == Role::Cancel => None,
                Err(_) => Some(position),
            };
            effects.extend(rejected.map(|position| Effect::PublishRejected {
                position,
                count: 1,
                records: Bytes::new(),
            }));
            // The confirm of a repeated request waits for the first one.
            effects.push(Effect::DuplicatesDropped);
        }
    }

    /// A leader that was replaced does not know the newest messages. An empty log record makes its answer wait for a
    /// majority.
    fn verify_leadership(&self, result: Result<(), Refusal>, effects: &mut Vec<Effect>) {
        if self.options.replicated && result == Err(Refusal::Failed(Failure::NotFound)) {
            effects.push(Effect::LogIds(Vec::new()));
        }
    }

    fn execute_request(
        &mut self,
        message: &Message<'_>,
        request: &Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let Some(hash) = NameHash::of(message) else { return Ok(()) };
        match message.role {
            Role::Cancel => self.cancel_named(hash, request.count > 1),
            Role::Replacement => {
                self.removable(hash)?.into_iter().for_each(|seq| self.remove_waiting(seq));
                self.enqueue_all(request, now_ms, effects);
                Ok(())
            }
            Role::Commit | Role::Rollback => self.resolve(hash, message.role, now_ms, effects),
            // A half message that is repeated.
            _ => Ok(()),
        }
    }

    pub(super) fn request_by_operator(
        &mut self,
        role: Role,
        id: &str,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> OperationResult {
        let hash = NameHash::new(id.as_bytes());
        let result = if role == Role::Cancel {
            self.cancel_named(hash, true)
        } else {
            self.resolve(hash, role, now_ms, effects)
        };
        self.verify_leadership(result, effects);
        match result {
            Ok(()) => OperationResult::Done(1),
            Err(Refusal::Failed(Failure::NotFound)) => OperationResult::NotFound,
            Err(Refusal::Failed(failure)) => OperationResult::Conflict(failure.reply_text(role).to_owned()),
            Err(Refusal::Undecided) => {
                OperationResult::Conflict("the message is being moved or loaded: try again".to_owned())
            }
        }
    }

    /// Returns the messages with an ID that have not begun to leave.
    fn removable(&self, hash: NameHash) -> Result<Vec<u64>, Refusal> {
        let mut seqs: Vec<_> = self.messages.named(hash).collect();
        if seqs.iter().any(|seq| self.claims.contains_key(seq)) {
            return Err(Refusal::Undecided);
        }
        seqs.retain(|seq| self.is_ready(*seq));
        Ok(seqs)
    }

    pub(super) fn waiting_under(&self, id: &str) -> Vec<u64> {
        self.messages.named(NameHash::new(id.as_bytes())).filter(|seq| self.is_ready(*seq)).collect()
    }

    /// Removes the messages with an ID. With `is_reported`, success promises that no consumer gets them.
    fn cancel_named(&mut self, hash: NameHash, is_reported: bool) -> Result<(), Refusal> {
        let mut cancelled = Vec::new();
        for seq in self.removable(hash)? {
            if !is_reported || !self.may_have_left(seq).ok_or(Refusal::Undecided)? {
                cancelled.push(seq);
            }
        }
        cancelled.iter().for_each(|seq| self.remove_waiting(*seq));
        if cancelled.is_empty() { Err(Refusal::Failed(Failure::NotFound)) } else { Ok(()) }
    }

    /// Whether a message may have been routed before the restart or leader change. Returns `None` until the messages
    /// that were due then are loaded.
    fn may_have_left(&self, seq: u64) -> Option<bool> {
        let segment = self.segment_of(seq)?;
        if let Some(record) = segment.record(seq) {
            return Some(self.may_have_sent(seq, DeathReason::Expired, record));
        }
        segment
            .next_unloaded()
            .is_none_or(|next| next.due.0 > self.recovered_ms + CLOCK_DIFFERENCE_MS)
            .then_some(false)
    }

    /// Removes a ready message, in the same log record as the messages that follow.
    fn remove_waiting(&mut self, seq: u64) {
        self.withdraw_ready(seq);
        self.messages.settle(seq, seq + 1);
        self.change_tables(Change::Remove(seq));
    }

    /// Replaces a ready message by a copy with another due time.
    fn store_again(
        &mut self,
        seq: u64,
        message: &Message<'_>,
        copies: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let mut record = Vec::new();
        message.encode(&mut record);
        batch::set_copies(&mut record, copies);
        let batch = Batch::new(record, 1, 1);
        self.remove_waiting(seq);
        let first = self.enqueue(0, &batch, now_ms, effects);
        self.record_due_times(first, &batch);
    }

    /// Returns how many of the messages were still waiting.
    pub(super) fn reschedule(
        &mut self,
        records: &[(u64, Bytes)],
        delay_ms: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        let due_at_ms = Some(now_ms.saturating_add(delay_ms.min(half_messages::NEVER_MS)) + 1);
        let mut count = 0;
        for (seq, record) in records {
            let is_waiting = self.is_ready(*seq) && !self.may_have_sent(*seq, DeathReason::Expired, record);
            if let Some((message, _)) = batch::read(record).filter(|_| is_waiting) {
                self.store_again(
                    *seq,
                    &Message { due_at_ms, ..message },
                    batch::copies(record),
                    now_ms,
                    effects,
                );
                count += 1;
            }
        }
        count
    }

    /// Ends delays and retry delays. Returns how many of the messages had one.
    pub(super) fn release_now(&mut self, seqs: &[u64], now_ms: u64, effects: &mut Vec<Effect>) -> u64 {
        let mut count = 0;
        for seq in seqs.iter().copied() {
            if self.retries.remove(seq) {
                self.retries.insert(seq, now_ms);
            } else if self.options.is_delay_queue && self.is_ready(seq) {
                self.release(seq, effects);
            } else {
                continue;
            }
            count += 1;
        }
        count
    }

    /// Routes a ready message of an exchange now, and again after a failure.
    fn release(&mut self, seq: u64, effects: &mut Vec<Effect>) {
        self.change_tables(Change::Release(seq));
        effects.push(Effect::SyncNow);
        // Target queues recognise only a limited number of messages in flight.
        if self.may_send_dead_letters() {
            self.remove_ready(seq, DeathReason::Expired, effects);
        } else {
            self.send_later(seq);
        }
    }

    fn send_later(&mut self, seq: u64) {
        self.withdraw_ready(seq);
        self.withheld.insert(seq);
        self.pending_dead_letters.push(seq, DeathReason::Expired);
    }

    pub(super) fn resend_released(&mut self) {
        for seq in self.tables.as_mut().map(|tables| tables.resend_released()).unwrap_or_default() {
            if self.is_ready(seq) {
                self.send_later(seq);
            }
        }
    }

    /// Returns `None` if the message may also have left because it was due.
    pub(super) fn was_released_before_recovery(&self, seq: u64) -> Option<bool> {
        let is_resent = self.tables.as_ref()?.is_resent(seq);
        (is_resent || self.settings().transactions.is_some()).then_some(is_resent)
    }

    /// Whether the message with this number is not settled.
    #[must_use]
    pub fn contains(&self, seq: u64) -> bool {
        self.messages.is_alive(seq)
    }

    pub(super) fn waiting_stats(&self, to_unix_ms: &dyn Fn(u64) -> u64) -> WaitingStats {
        let in_doubt = self.messages.names.as_ref().map_or(0, |names| names.in_doubt()).min(self.ready);
        let on_disk = self.messages.segments().filter_map(Segment::next_unloaded).map(|next| next.due);
        let next = on_disk.chain(self.due_times.first()).min().filter(|_| self.ready > in_doubt);
        WaitingStats {
            pending: self.ready - in_doubt,
            in_doubt,
            next_due_at_ms: next.map(|(at_ms, _)| to_unix_ms(at_ms)),
            failed_resolutions: self.features.failed_resolutions.as_ref().map_or(0, |failed| failed.count()),
        }
    }
}
