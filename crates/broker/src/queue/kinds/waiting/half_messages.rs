//! Transactional messages (RocketMQ: Transactional Message).
//!
//! A half message is due at its next check, and is then stored again with a new due time. A commit logs the outcome
//! and releases the message. After a failure the message is sent again, and its target queues recognise it.

use bytes::Bytes;
use warren_protocol::properties;

use super::Refusal;
use crate::batch::{Batch, Message, Role};
use crate::debug_unreachable;
use crate::exit::Exit;
use crate::named::{Failure, Intent, Resolution};
use crate::queue::core::Core;
use crate::queue::kinds::{Kind, waiting};
use crate::queue::store::{Change, NameHash};
use crate::queue::{DeathReason, Effect, Notice, OperationResult};
use crate::report_timer::ReportTimer;
use crate::{batch, named};

/// Due time of messages in doubt.
pub(super) const NEVER_MS: u64 = 1 << 62;

/// Publishers without confirms do not notice these failures, so they are logged.
#[derive(Debug, Default)]
pub(in crate::queue) struct FailedResolutions {
    count: u64,
    reports: ReportTimer,
}

impl FailedResolutions {
    pub(super) fn count(&self) -> u64 {
        self.count
    }
}

/// Whether a half message with this ID is pending or was resolved.
pub(in crate::queue) fn knows_half_message(core: &Core, hash: NameHash) -> bool {
    core.states.store.tables().outcome(hash).is_some() || core.states.store.named(hash).next().is_some()
}

pub(super) fn resolve(
    core: &mut Core,
    kind: &mut Kind,
    hash: NameHash,
    resolution: Resolution,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    let half = core.states.store.named(hash).next();
    match (core.states.store.tables().outcome(hash), half.filter(|seq| core.states.is_ready(*seq))) {
        (Some(outcome), _) if outcome == resolution => {}
        (Some(outcome), _) => {
            return Err(fail_resolution(kind, Failure::AlreadyResolved(outcome), now_ms, effects));
        }
        (None, None) => return Err(fail_resolution(kind, Failure::NoHalfMessage, now_ms, effects)),
        (None, Some(seq)) => {
            core.states.store.record(&Change::Outcome(hash, resolution, now_ms));
            if resolution == Resolution::Commit {
                let number = core.states.store.issue_stamp();
                core.states.store.record(&Change::Release { seq, number });
                core.dead_letters.send_later(&mut core.states, seq, DeathReason::Committed);
            } else {
                core.states.discard_ready(seq, Exit::RolledBack);
            }
        }
    }
    effects.extend(half.filter(|seq| core.states.withheld().contains(seq)).map(Effect::AwaitTransfer));
    Ok(())
}

fn fail_resolution(kind: &mut Kind, failure: Failure, now_ms: u64, effects: &mut Vec<Effect>) -> Refusal {
    let Kind::Waiting(failed) = kind else { return Refusal::Failed(failure) };
    failed.count += 1;
    if failed.reports.is_due(now_ms) {
        effects.push(Effect::Notify(Box::new(Notice::FailedResolutions(failed.count))));
    }
    Refusal::Failed(failure)
}

/// Handles a half message that is due: sends its next check, or reports that it is in doubt.
pub(in crate::queue) fn check(
    core: &mut Core,
    kind: &mut Kind,
    seq: u64,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    // The message is not in memory. It becomes due again when its chunk has been loaded.
    let Some(record) = core.states.store.segment_of(seq).and_then(|segment| segment.share_record(seq)) else {
        return core.states.record_due_time(seq, effects);
    };
    let Some(((half, _), settings)) = batch::read(&record).zip(core.options.features().transactions.as_ref())
    else {
        return debug_unreachable!(
            "a half message is a valid record in the queue of a transactional exchange"
        );
    };
    let checks = batch::checks(&record).unwrap_or(0);
    if settings.check_queue.is_some() && u64::from(checks) < settings.checks_max {
        let due_at_ms = Some(now_ms.saturating_add(settings.check_interval_ms));
        waiting::replace(
            core,
            kind,
            seq,
            &Message { due_at_ms, ..half },
            |record| batch::set_checks(record, checks + 1),
            now_ms,
            effects,
        );
        effects.push(Effect::Check(record, checks + 1));
    } else {
        let in_doubt = Message { due_at_ms: Some(NEVER_MS), role: Role::InDoubt, ..half };
        waiting::replace(
            core,
            kind,
            seq,
            &in_doubt,
            |record| batch::set_checks(record, checks),
            now_ms,
            effects,
        );
        let id = String::from_utf8_lossy(named::id_of(&half).unwrap_or_default()).into_owned();
        effects.push(Effect::Notify(Box::new(Notice::InDoubt(id))));
    }
}

/// Sends an additional check. It does not count, because applications take the count for the age of a transaction.
pub(in crate::queue) fn check_now(
    core: &Core,
    records: Vec<(u64, Bytes)>,
    effects: &mut Vec<Effect>,
) -> OperationResult {
    if core.options.features().transactions.as_ref().is_none_or(|settings| settings.check_queue.is_none()) {
        return OperationResult::Conflict("the exchange has no transaction-check-queue".to_owned());
    }
    let count = records.len() as u64;
    for (_, record) in records {
        let checks = batch::checks(&record).unwrap_or(0).max(1);
        effects.push(Effect::Check(record, checks));
    }
    OperationResult::Done(count)
}

/// Returns a committed message as a delayed one. In the exchange that it was published to, it may have an
/// `x-delay-id` and replace others. Its publisher may have no permission for other exchanges.
pub(in crate::queue) fn delay_committed(core: &mut Core, batch: &Batch) -> Batch {
    let Some((mut message, _)) = batch::read(&batch.records) else {
        debug_unreachable!("a committed half message is a valid record");
        return Batch::default();
    };
    let is_own = core.options.name.as_bytes() == message.exchange;
    message.role = match named::delay_intent(properties::headers(message.header)) {
        Ok(Intent::Store(role)) if is_own => role,
        _ => Role::Message,
    };
    if let Some(hash) = NameHash::of(&message).filter(|_| message.role == Role::Replacement) {
        waiting::removable(core, hash)
            .into_iter()
            .flatten()
            .for_each(|seq| core.states.discard_ready(seq, Exit::Replaced));
    }
    Batch::of([message])
}
