//! Transactional messages (RocketMQ: Transactional Message).
//!
//! A half message is due at its next check, and is then stored again with a new due time. A commit logs the outcome
//! and releases the message. After a failure the message is sent again, and its target queues recognise it.

use bytes::Bytes;

use super::Refusal;
use super::index::NameHash;
use crate::broker::batch::{self, Batch, Message, Role};
use crate::broker::ids::QueueId;
use crate::broker::maps::Set;
use crate::broker::named::{self, Failure};
use crate::broker::queue::tables::Change;
use crate::broker::queue::{Effect, Notice, OperationResult, Queue};
use crate::protocol::properties;

/// Due time of messages in doubt.
pub(super) const NEVER_MS: u64 = 1 << 62;
const FAILURE_REPORT_INTERVAL_MS: u64 = 60_000;

/// Publishers without confirms do not notice these failures, so they are logged.
#[derive(Debug, Default)]
pub(in crate::broker::queue) struct FailedResolutions {
    count: u64,
    report_at_ms: u64,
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

impl Queue {
    fn outcome(&self, hash: NameHash) -> Option<Role> {
        let tables = self.tables.as_ref()?;
        [Role::Commit, Role::Rollback].into_iter().find(|role| tables.has_outcome(&hash.entry(*role)))
    }

    /// `new` collects the IDs of messages that are not in the index yet.
    pub(super) fn is_repeated_half_message(&self, message: &Message<'_>, new: &mut Set<NameHash>) -> bool {
        NameHash::of(message).is_some_and(|hash| {
            self.outcome(hash).is_some() || self.messages.named(hash).next().is_some() || !new.insert(hash)
        })
    }

    /// Returns the numbers of the repeated half messages in an AMQP transaction.
    pub(in crate::broker::queue) fn repeated_half_messages(&self, first: u64, batch: &Batch) -> Vec<u64> {
        let mut new = Set::default();
        let halves =
            (first..).zip(batch::messages(&batch.records)).filter(|(_, message)| message.role == Role::Half);
        halves
            .filter(|(_, message)| self.is_repeated_half_message(message, &mut new))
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
        let mut seqs = self.messages.named(hash);
        let (half, copies) = (seqs.next(), seqs.filter(|seq| self.is_ready(*seq)).collect::<Vec<_>>());
        match (self.outcome(hash), half.filter(|seq| self.is_ready(*seq))) {
            (Some(outcome), _) if outcome == resolution => {}
            (Some(_), _) => return Err(self.fail_resolution(Failure::Conflict, now_ms, effects)),
            (None, None) => return Err(self.fail_resolution(Failure::NotFound, now_ms, effects)),
            (None, Some(seq)) => {
                copies.into_iter().for_each(|copy| self.remove_waiting(copy));
                self.change_tables(Change::Outcome(hash.entry(resolution), now_ms));
                if resolution == Role::Commit { self.release(seq, effects) } else { self.remove_waiting(seq) }
            }
        }
        effects.extend(half.filter(|seq| self.withheld.contains(seq)).map(Effect::AwaitTransfer));
        Ok(())
    }

    fn fail_resolution(&mut self, failure: Failure, now_ms: u64, effects: &mut Vec<Effect>) -> Refusal {
        let failed = self.features.failed_resolutions.get_or_insert_default();
        failed.count += 1;
        if now_ms >= failed.report_at_ms {
            failed.report_at_ms = now_ms + FAILURE_REPORT_INTERVAL_MS;
            effects.push(Effect::Notify(Box::new(Notice::FailedResolutions(failed.count))));
        }
        Refusal::Failed(failure)
    }

    /// Postpones the checks that are due. Commits continue.
    pub fn set_checks_paused(&mut self, is_paused: bool) {
        self.features.are_checks_paused = is_paused;
    }

    /// Sends the next check for a half message that is due, or marks it as in doubt.
    pub(in crate::broker::queue) fn check_half_message(
        &mut self,
        seq: u64,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(record) = self.segment_of(seq).and_then(|segment| segment.share_record(seq)) else {
            return self.record_due_time(seq, effects);
        };
        let Some(((half, _), settings)) = batch::read(&record).zip(self.settings().transactions.as_ref())
        else {
            return;
        };
        if NameHash::of(&half).and_then(|hash| self.outcome(hash)).is_some() {
            return self.remove_waiting(seq);
        }
        let checks = batch::copies(&record);
        if settings.check_queue.is_some() && u64::from(checks) < settings.checks_max {
            let due_at_ms = Some(now_ms.saturating_add(settings.check_interval_ms));
            self.store_again(seq, &Message { due_at_ms, ..half }, checks + 1, now_ms, effects);
            effects.push(Effect::Check(record, checks + 1));
        } else {
            self.store_again(
                seq,
                &Message { due_at_ms: Some(NEVER_MS), role: Role::InDoubt, ..half },
                checks,
                now_ms,
                effects,
            );
            let id = String::from_utf8_lossy(named::id_of(&half).unwrap_or_default()).into_owned();
            effects.push(Effect::Notify(Box::new(Notice::InDoubt(id))));
        }
    }

    /// Sends an additional check. It does not count, because applications take the count for the age of a transaction.
    pub(in crate::broker::queue) fn check_now(
        &self,
        records: Vec<(u64, Bytes)>,
        effects: &mut Vec<Effect>,
    ) -> OperationResult {
        if self.settings().transactions.as_ref().is_none_or(|settings| settings.check_queue.is_none()) {
            return OperationResult::Conflict("the exchange has no transaction-check-queue".to_owned());
        }
        let count = records.len() as u64;
        for (_, record) in records {
            let checks = batch::copies(&record).max(1);
            effects.push(Effect::Check(record, checks));
        }
        OperationResult::Done(count)
    }

    /// Starts the delay of a committed message, which may have an `x-delay-id`.
    fn delay_committed(&mut self, mut message: Message<'_>, now_ms: u64, effects: &mut Vec<Effect>) {
        let role = named::delay_role(properties::headers(message.header));
        message.role = role.ok().filter(|role| !role.is_request()).unwrap_or_default();
        if let Some(hash) = NameHash::of(&message).filter(|_| message.role == Role::Replacement) {
            self.removable(hash).into_iter().flatten().for_each(|seq| self.remove_waiting(seq));
        }
        self.enqueue_all(&Batch::of([message]), now_ms, effects);
    }

    /// Enqueues committed messages, unless they have arrived before. A full queue cannot reject them, because the
    /// producer's transaction is final.
    pub(in crate::broker::queue) fn enqueue_committed(
        &mut self,
        batch: &Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if batch.count == 0 {
            return;
        }
        // A key must be in the same log record as its message, and each lane has its own records.
        let has_lanes = self.priorities().is_some() || self.settings().tenants.is_some();
        let together = Batch::of(batch::messages(&batch.records).filter_map(|message| {
            let key = message.enqueued_ms;
            if self.tables.as_ref().is_some_and(|tables| tables.has_committed(key)) {
                return None;
            }
            // A transient message may be lost while its key is not.
            if message.persistent || !self.options.durable {
                self.change_tables(Change::Committed(key, now_ms));
            }
            let message = Message { enqueued_ms: now_ms, role: Role::Message, ..message };
            if self.options.is_delay_queue {
                self.delay_committed(message, now_ms, effects);
            } else if has_lanes {
                self.enqueue_all(&Batch::of([message]), now_ms, effects);
            } else {
                return Some(message);
            }
            None
        }));
        if together.count > 0 {
            self.enqueue_all(&together, now_ms, effects);
        }
        effects.extend([Effect::DuplicatesDropped, Effect::SyncNow]);
    }
}
