//! Messages that wait in an exchange under an ID, and the requests that change them.
//!
//! Requests arrive as records among the messages, so they keep their order and are confirmed and repeated like
//! publishes. Each takes effect at once, without reading the disk.
//!
//! - `index`: from IDs to message numbers; `sorted_keys`: its compact set
//! - `half_messages`: commits, rollbacks and checks

mod half_messages;
mod index;
mod sorted_keys;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(super) use half_messages::FailedResolutions;
pub use half_messages::commit_key;
pub(super) use index::{NameEntry, NameIndex, SegmentNames};

use super::dead_letters::DeadLetters;
use super::segment::{Segment, to_usize};
use super::states::MessageStates;
use super::tables::{Change, QueueTables};
use super::{DeathReason, Effect, OperationResult, Options};
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::exit::{Exit, MessageFlow};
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

/// Returns an operator's result for [`Refusal::Undecided`].
fn undecided() -> OperationResult {
    OperationResult::Conflict("the message is being moved or loaded: try again".to_owned())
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
    pub flow: MessageFlow,
}

impl WaitingStats {
    pub(super) fn new(
        states: &MessageStates,
        failed: Option<&FailedResolutions>,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Self {
        let in_doubt = states.messages.names.as_ref().map_or(0, |names| names.in_doubt()).min(states.ready());
        let on_disk = states.messages.segments().filter_map(Segment::next_unloaded).map(|next| next.due);
        let next = on_disk.chain(states.due_times.first()).min().filter(|_| states.ready() > in_doubt);
        Self {
            pending: states.ready() - in_doubt,
            in_doubt,
            next_due_at_ms: next.map(|(at_ms, _)| to_unix_ms(at_ms)),
            failed_resolutions: failed.map_or(0, FailedResolutions::count),
            flow: states.messages.flow(),
        }
    }
}

/// Executes the requests of one command. The queue enqueues the messages that result.
pub(super) struct NamedMessages<'q> {
    pub(super) options: &'q Options,
    pub(super) states: &'q mut MessageStates,
    pub(super) tables: &'q mut QueueTables,
    pub(super) dead_letters: &'q mut DeadLetters,
    pub(super) failed_resolutions: &'q mut Option<Box<FailedResolutions>>,
}

impl NamedMessages<'_> {
    /// Returns the hash of each record's ID, if the record may be a request or a repeated half message.
    pub(super) fn hashes(&self, batch: &Batch) -> Vec<Option<NameHash>> {
        let mut hashes = Vec::with_capacity(to_usize(batch.count));
        hashes.extend(batch::messages(&batch.records).map(|message| match message.role {
            Role::Message | Role::Named => None,
            _ => NameHash::of(&message),
        }));
        if self.options.settings().transactions.is_some() {
            self.tables.prefetch_outcomes(hashes.iter().flatten().map(|hash| hash.0));
        }
        hashes
    }

    /// Removes the messages from the start of `rest`, up to a request or a repeated half message. `hashes` are those of
    /// `rest`. `in_run` is a reused buffer.
    pub(super) fn split_messages(
        &self,
        rest: &mut Batch,
        hashes: &[Option<NameHash>],
        in_run: &mut Set<NameHash>,
    ) -> Batch {
        in_run.clear();
        let mut hashes = hashes.iter().copied();
        rest.split_while(|message| match (message.role, hashes.next().flatten()) {
            (Role::Half, Some(hash)) => !self.is_repeated_half_message(hash, in_run),
            (role, _) => matches!(role, Role::Message | Role::Named | Role::Half),
        })
    }

    /// Executes a request, which may be followed by its reasons. `position` is that in the original batch. Returns
    /// whether the request is a replacement that must be enqueued.
    pub(super) fn execute(
        &mut self,
        request: &Batch,
        hash: Option<NameHash>,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(((message, _), hash)) = batch::read(&request.records).zip(hash) else { return false };
        let has_reasons = request.count > 1;
        let result = match message.role {
            Role::Cancel => self.cancel(hash, has_reasons),
            Role::Replacement => self
                .removable(hash)
                .map(|seqs| seqs.into_iter().for_each(|seq| self.remove_waiting(seq, Exit::Replaced))),
            Role::Commit | Role::Rollback => self.resolve(hash, message.role, now_ms, effects),
            // A half message that is repeated.
            _ => {
                self.states.messages.pass_through(Exit::Duplicate, 1);
                Ok(())
            }
        };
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
        result.is_ok() && message.role == Role::Replacement
    }

    /// A leader that was replaced does not know the newest messages. An empty log record makes its answer wait for a
    /// majority.
    fn verify_leadership(&self, result: Result<(), Refusal>, effects: &mut Vec<Effect>) {
        if self.options.replicated && result == Err(Refusal::Failed(Failure::NotFound)) {
            effects.push(Effect::LogIds(Vec::new()));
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
            self.cancel(hash, true)
        } else {
            self.resolve(hash, role, now_ms, effects)
        };
        self.verify_leadership(result, effects);
        match result {
            Ok(()) => OperationResult::Done(1),
            Err(Refusal::Failed(Failure::NotFound)) => OperationResult::NotFound,
            Err(Refusal::Failed(failure)) => OperationResult::Conflict(failure.reply_text(role).to_owned()),
            Err(Refusal::Undecided) => undecided(),
        }
    }

    /// Returns the messages with an ID that have not begun to leave.
    fn removable(&self, hash: NameHash) -> Result<Vec<u64>, Refusal> {
        let mut seqs: Vec<_> = self.states.messages.named(hash).collect();
        if seqs.iter().any(|seq| self.states.is_claimed(*seq)) {
            return Err(Refusal::Undecided);
        }
        seqs.retain(|seq| self.states.is_ready(*seq));
        Ok(seqs)
    }

    /// Asks for the records of the messages that wait under an ID.
    pub(super) fn find_waiting(&self, id: &str) -> OperationResult {
        self.removable(NameHash::new(id.as_bytes()))
            .map_or_else(|_| undecided(), OperationResult::NeedsRecords)
    }

    /// Removes the messages with an ID. With `is_reported`, success promises that no consumer gets them.
    fn cancel(&mut self, hash: NameHash, is_reported: bool) -> Result<(), Refusal> {
        let mut cancelled = Vec::new();
        for seq in self.removable(hash)? {
            if !is_reported || !self.may_have_left(seq).ok_or(Refusal::Undecided)? {
                cancelled.push(seq);
            }
        }
        cancelled.iter().for_each(|seq| self.remove_waiting(*seq, Exit::Cancelled));
        if cancelled.is_empty() { Err(Refusal::Failed(Failure::NotFound)) } else { Ok(()) }
    }

    /// Whether a message may have been routed before the restart or leader change. Returns `None` until the messages
    /// that were due then are loaded.
    fn may_have_left(&self, seq: u64) -> Option<bool> {
        let segment = self.states.messages.segment_of(seq)?;
        if let Some(record) = segment.record(seq) {
            return Some(self.may_have_sent(seq, record));
        }
        segment
            .next_unloaded()
            .is_none_or(|next| !self.dead_letters.was_due_before_recovery(next.due.0))
            .then_some(false)
    }

    /// Whether the delay may have ended before the restart or leader change.
    fn may_have_sent(&self, seq: u64, record: &[u8]) -> bool {
        self.dead_letters.may_have_sent(
            self.states,
            self.options,
            self.tables,
            seq,
            DeathReason::Expired,
            record,
        )
    }

    /// Removes a ready message, in the same log record as the messages that follow.
    fn remove_waiting(&mut self, seq: u64, exit: Exit) {
        self.states.discard_ready(seq, exit);
        self.tables.change(self.states, self.options, Change::Remove(seq));
    }

    /// Removes a ready message, and returns the copy with another due time that must be enqueued instead.
    fn copy_waiting(&mut self, seq: u64, message: &Message<'_>, copies: u32) -> Batch {
        let mut record = Vec::new();
        message.encode(&mut record);
        batch::set_copies(&mut record, copies);
        self.remove_waiting(seq, Exit::Rescheduled);
        Batch::new(record, 1, 1)
    }

    /// Returns the copy with the new delay, or `None` if the message is not waiting any more.
    pub(super) fn reschedule(
        &mut self,
        seq: u64,
        record: &[u8],
        delay_ms: u64,
        now_ms: u64,
    ) -> Option<Batch> {
        let due_at_ms = Some(now_ms.saturating_add(delay_ms.min(half_messages::NEVER_MS)) + 1);
        let is_waiting = self.states.is_ready(seq) && !self.may_have_sent(seq, record);
        let (message, _) = batch::read(record).filter(|_| is_waiting)?;
        Some(self.copy_waiting(seq, &Message { due_at_ms, ..message }, batch::copies(record)))
    }

    /// Routes a ready message of an exchange at the end of the command, and again after a failure.
    pub(super) fn release(&mut self, seq: u64) {
        self.tables.change(self.states, self.options, Change::Release(seq));
        self.dead_letters.send_later(self.states, seq);
    }

    pub(super) fn resend_released(&mut self) {
        for seq in self.tables.resend_released() {
            if self.states.is_ready(seq) {
                self.dead_letters.send_later(self.states, seq);
            }
        }
    }
}
