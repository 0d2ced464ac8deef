//! Transactional messages (RocketMQ: Transactional Message).
//!
//! A half message is due at its next check, and is then stored again with a new due time. A commit logs the outcome
//! and releases the message. After a failure the message is sent again, and its target queues recognise it.

use bytes::Bytes;

use super::index::NameHash;
use super::{NamedMessages, Refusal};
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::exit::Exit;
use crate::broker::ids::QueueId;
use crate::broker::maps::Set;
use crate::broker::named::{self, Failure};
use crate::broker::queue::tables::Change;
use crate::broker::queue::{Effect, Notice, OperationResult};
use crate::broker::report_timer::ReportTimer;
use crate::protocol::properties;

/// Due time of messages in doubt.
pub(super) const NEVER_MS: u64 = 1 << 62;

/// Publishers without confirms do not notice these failures, so they are logged.
#[derive(Debug, Default)]
pub(in crate::broker::queue) struct FailedResolutions {
    count: u64,
    reports: ReportTimer,
}

impl FailedResolutions {
    pub(super) fn count(&self) -> u64 {
        self.count
    }
}

/// Returns the number by which target queues recognise a half message of this queue, see [`Role::Committed`].
#[must_use]
pub fn commit_key(source: QueueId, half: &Message<'_>) -> u64 {
    NameHash::of(half).map_or(0, NameHash::to_u64) ^ half.enqueued_ms ^ source.0.reverse_bits()
}

impl NamedMessages<'_> {
    fn outcome(&self, hash: NameHash) -> Option<Role> {
        self.tables.outcome(&hash.0)
    }

    /// `new` collects the IDs of messages that are not in the index yet.
    pub(super) fn is_repeated_half_message(&self, hash: NameHash, new: &mut Set<NameHash>) -> bool {
        self.outcome(hash).is_some() || self.states.messages.named(hash).next().is_some() || !new.insert(hash)
    }

    /// Removes the messages from the start of `rest`, up to the first one whose ID is pending or resolved.
    pub(in crate::broker::queue) fn split_new_half_messages(&self, rest: &mut Batch) -> Batch {
        let mut new = Set::default();
        rest.split_while(|message| {
            NameHash::of(message).is_none_or(|hash| !self.is_repeated_half_message(hash, &mut new))
        })
    }

    /// Returns the numbers of the repeated half messages in an AMQP transaction.
    pub(in crate::broker::queue) fn repeated_half_messages(&self, first: u64, batch: &Batch) -> Vec<u64> {
        let mut new = Set::default();
        let halves =
            (first..).zip(batch::messages(&batch.records)).filter(|(_, message)| message.role == Role::Half);
        halves
            .filter(|(_, message)| {
                NameHash::of(message).is_some_and(|hash| self.is_repeated_half_message(hash, &mut new))
            })
            .map(|(seq, _)| seq)
            .collect()
    }

    pub(super) fn resolve(
        &mut self,
        hash: NameHash,
        resolution: Role,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        // A crash during an AMQP transaction can leave more than one.
        let mut seqs = self.states.messages.named(hash);
        let (half, copies) = (seqs.next(), seqs.filter(|seq| self.states.is_ready(*seq)).collect::<Vec<_>>());
        match (self.outcome(hash), half.filter(|seq| self.states.is_ready(*seq))) {
            (Some(outcome), _) if outcome == resolution => {}
            (Some(_), _) => return Err(self.fail_resolution(Failure::Conflict, now_ms, effects)),
            (None, None) => return Err(self.fail_resolution(Failure::NotFound, now_ms, effects)),
            (None, Some(seq)) => {
                copies.into_iter().for_each(|copy| self.remove_waiting(copy, Exit::Duplicate));
                self.tables.change(
                    self.states,
                    self.options,
                    Change::Outcome(hash.entry(resolution), now_ms),
                );
                if resolution == Role::Commit {
                    self.release(seq);
                } else {
                    self.remove_waiting(seq, Exit::RolledBack);
                }
            }
        }
        effects.extend(half.filter(|seq| self.states.withheld().contains(seq)).map(Effect::AwaitTransfer));
        Ok(())
    }

    fn fail_resolution(&mut self, failure: Failure, now_ms: u64, effects: &mut Vec<Effect>) -> Refusal {
        let failed = self.failed_resolutions.get_or_insert_default();
        failed.count += 1;
        if failed.reports.is_due(now_ms) {
            effects.push(Effect::Notify(Box::new(Notice::FailedResolutions(failed.count))));
        }
        Refusal::Failed(failure)
    }

    /// Handles a half message that is due. Returns the copy that must be enqueued instead, and the effect to follow it:
    /// the next check, or the notice that the message is in doubt.
    pub(in crate::broker::queue) fn check_half_message(
        &mut self,
        seq: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Option<(Batch, Effect)> {
        let Some(record) = self.states.messages.segment_of(seq).and_then(|segment| segment.share_record(seq))
        else {
            self.states.record_due_time(seq, effects);
            return None;
        };
        let ((half, _), settings) =
            batch::read(&record).zip(self.options.settings().transactions.as_ref())?;
        if NameHash::of(&half).and_then(|hash| self.outcome(hash)).is_some() {
            self.remove_waiting(seq, Exit::Duplicate);
            return None;
        }
        let checks = batch::copies(&record);
        if settings.check_queue.is_some() && u64::from(checks) < settings.checks_max {
            let due_at_ms = Some(now_ms.saturating_add(settings.check_interval_ms));
            let copy = self.copy_waiting(seq, &Message { due_at_ms, ..half }, checks + 1);
            Some((copy, Effect::Check(record, checks + 1)))
        } else {
            let in_doubt = Message { due_at_ms: Some(NEVER_MS), role: Role::InDoubt, ..half };
            let id = String::from_utf8_lossy(named::id_of(&half).unwrap_or_default()).into_owned();
            Some((self.copy_waiting(seq, &in_doubt, checks), Effect::Notify(Box::new(Notice::InDoubt(id)))))
        }
    }

    /// Sends an additional check. It does not count, because applications take the count for the age of a transaction.
    pub(in crate::broker::queue) fn check_now(
        &self,
        records: Vec<(u64, Bytes)>,
        effects: &mut Vec<Effect>,
    ) -> OperationResult {
        if self.options.settings().transactions.as_ref().is_none_or(|settings| settings.check_queue.is_none())
        {
            return OperationResult::Conflict("the exchange has no transaction-check-queue".to_owned());
        }
        let count = records.len() as u64;
        for (_, record) in records {
            let checks = batch::copies(&record).max(1);
            effects.push(Effect::Check(record, checks));
        }
        OperationResult::Done(count)
    }

    /// Returns a committed message as a delayed one. In the exchange that it was published to, it may have an
    /// `x-delay-id` and replace others. Its publisher may have no permission for other exchanges.
    pub(in crate::broker::queue) fn delay_committed(&mut self, mut message: Message<'_>) -> Batch {
        let role = named::delay_role(properties::headers(message.header));
        let is_own = self.options.settings().exchange.as_deref().map(str::as_bytes) == Some(message.exchange);
        message.role = role.ok().filter(|role| is_own && !role.is_request()).unwrap_or_default();
        if let Some(hash) = NameHash::of(&message).filter(|_| message.role == Role::Replacement) {
            self.removable(hash)
                .into_iter()
                .flatten()
                .for_each(|seq| self.remove_waiting(seq, Exit::Replaced));
        }
        Batch::of([message])
    }
}
