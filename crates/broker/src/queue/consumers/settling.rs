//! Settlement of deliveries: acknowledgements, requeues and rejections.

use crate::arguments::RequeueCause;
use crate::exit::Exit;
use crate::queue::core::Core;
use crate::queue::kinds::Kind;
use crate::queue::operators::{obstacles, poison};
use crate::queue::store::Change;
use crate::queue::{BASIC_GET_CONSUMER, ConsumerId, DeathReason, Effect, SeqRange, Settlement};
use crate::seq_set::SeqSet;
use crate::trace::Event;

/// Settles deliveries of a queue that is no stream. Returns the number of messages that count as acknowledged.
#[inline(always)]
pub(in crate::queue) fn settle_deliveries(
    core: &mut Core,
    settlement: Settlement,
    consumer: ConsumerId,
    ranges: &[SeqRange],
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> u64 {
    let is_automatic = core.consumers.has_no_ack(consumer);
    let count = match settlement {
        Settlement::Reject if core.options.dead_letters => dead_letter(core, ranges, effects),
        Settlement::Reject => remove(core, ranges, Exit::Rejected),
        Settlement::Ack => remove(core, ranges, if is_automatic { Exit::NoAck } else { Exit::Acknowledged }),
        Settlement::Requeue | Settlement::Fail | Settlement::Release => {
            requeue(core, ranges, settlement, now_ms, effects)
        }
        Settlement::Withdraw | Settlement::Unseen => for_each_unacked(core, ranges, |core, seq| {
            core.states.requeue_delivery(seq, settlement == Settlement::Withdraw, effects);
        }),
    };
    // In a replicated queue all of `ranges` free the consumer's capacity, because a previous leader may have
    // delivered them or another client may have settled them.
    let held = count + poison::forget_taken(core, ranges);
    let freed = if core.options.replicated { ranges.iter().map(|(_, length)| length).sum() } else { held };
    core.consumers.release(consumer, freed);
    if settlement == Settlement::Ack && !is_automatic { count } else { 0 }
}

/// Settles messages for a consumer that has lost them with the link of its node. That saves their repetition.
///
/// A message that was delivered again belongs to its new consumer. If it were settled here, its group and its place
/// under `x-max-unacked` would be free, and another consumer would get the next messages while that one still works.
#[cold]
pub(in crate::queue) fn settle_returned(
    core: &mut Core,
    kind: &mut Kind,
    settlement: Settlement,
    ranges: Vec<SeqRange>,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let delivered = core.states.delivered_seqs(&ranges);
    let mut free = SeqSet::from(ranges);
    for seq in delivered.filter(|seq| core.states.is_unacked(*seq)) {
        free.remove(seq, seq + 1, drop);
    }
    kind.settle_unless_prepared(core, settlement, BASIC_GET_CONSUMER, free.ranges(), now_ms, effects);
}

/// Returns how many of the messages were unacknowledged, like the other settlements.
#[inline]
fn remove(core: &mut Core, ranges: &[SeqRange], exit: Exit) -> u64 {
    let mut count = 0;
    for (first, length) in ranges.iter().copied() {
        let end = first.saturating_add(length);
        if core.states.is_all_unacked(first, end) {
            count += core.states.settle_deliveries(first, end, exit);
        } else {
            settle_ready(core, first, end, exit);
            count += for_each_unacked(core, &[(first, length)], |core, seq| {
                core.states.settle_deliveries(seq, seq + 1, exit);
            });
        }
    }
    count
}

#[inline(never)]
fn requeue(
    core: &mut Core,
    ranges: &[SeqRange],
    settlement: Settlement,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> u64 {
    let cause = if settlement == Settlement::Fail { RequeueCause::Failed } else { RequeueCause::Returned };
    let limit = core.options.settings.delivery_limit.unwrap_or(u64::MAX);
    for_each_unacked(core, ranges, |core, seq| {
        if settlement != Settlement::Release && !count_requeue(core, seq, limit, now_ms) {
            core.states.trace(&core.options, Event::Dropped, seq, effects);
            return remove_delivery(core, seq, DeathReason::DeliveryLimit, effects);
        }
        let requeues = core.states.store.requeues(seq).max(1);
        let Some(delay_ms) =
            core.options.settings.retry.schedule().and_then(|retry| retry.delay_ms(cause, seq, requeues))
        else {
            return core.states.requeue_delivery(seq, true, effects);
        };
        let due_at_ms = now_ms.saturating_add(delay_ms);
        core.states.delay_redelivery(seq, due_at_ms);
    })
}

/// Counts a requeue. Returns false if the limit is exceeded (RabbitMQ: Quorum Queues, Poison Message Handling).
fn count_requeue(core: &mut Core, seq: u64, limit: u64, now_ms: u64) -> bool {
    let count = core.states.store.requeues(seq).saturating_add(1);
    let is_allowed = u64::from(count) <= limit;
    // A count above the limit tells the next leader why the message is leaving.
    if is_allowed || core.options.replicated {
        core.states.store.record(&Change::Requeued((seq, 1), count));
    }
    if is_allowed {
        obstacles::note_requeue(core, seq, count, now_ms);
    }
    is_allowed
}

/// Dead-letters an unacknowledged message. Without a dead-letter exchange it leaves in the same way, as an
/// undeliverable message.
fn remove_delivery(core: &mut Core, seq: u64, reason: DeathReason, effects: &mut Vec<Effect>) {
    log_rejection(core, seq);
    core.counters.failed += 1;
    core.states.withhold_delivery(seq);
    core.dead_letters.send(&core.states, seq, reason, effects);
}

/// A dead letter stays until its target has it, but the consumer's node forgets its rejection as soon as that is executed.
/// Without this record, a new leader would deliver the message again, although it may be in its target too.
fn log_rejection(core: &mut Core, seq: u64) {
    if core.options.replicated && !core.states.store.tables().rejected().contains(&seq) {
        core.states.store.record(&Change::Rejected(seq));
    }
}

#[inline(never)]
fn dead_letter(core: &mut Core, ranges: &[SeqRange], effects: &mut Vec<Effect>) -> u64 {
    let reject = |core: &mut Core, seq| remove_delivery(core, seq, DeathReason::Rejected, effects);
    let count = for_each_unacked(core, ranges, reject);
    reject_ready(core, ranges, effects);
    count
}

/// Returns how many messages in `ranges` were unacknowledged. Clients can send wrong or repeated ranges.
fn for_each_unacked(core: &mut Core, ranges: &[SeqRange], mut work: impl FnMut(&mut Core, u64)) -> u64 {
    let mut count = 0;
    for seq in core.states.delivered_seqs(ranges) {
        if core.states.is_unacked(seq) {
            count += 1;
            work(core, seq);
        }
    }
    count
}

/// Settles ready and withheld messages in `from..to` that a previous leader had delivered.
#[inline(never)]
fn settle_ready(core: &mut Core, from: u64, to: u64, exit: Exit) {
    if core.options.replicated {
        for seq in core.states.ready_in(from, to) {
            core.states.discard_ready(seq, exit);
        }
        core.states.settle_withheld(from, to, exit);
    }
}

/// Dead-letters rejected messages that are ready or in a retry delay, because a previous leader had
/// delivered them.
fn reject_ready(core: &mut Core, ranges: &[SeqRange], effects: &mut Vec<Effect>) {
    if !core.options.replicated {
        return;
    }
    for (first, length) in ranges {
        let end = first.saturating_add(*length);
        for seq in core.states.ready_in(*first, end) {
            log_rejection(core, seq);
            core.dead_letters.remove_ready(&mut core.states, seq, DeathReason::Rejected, effects);
        }
        for seq in core.states.withheld().range(*first..end).copied().collect::<Vec<_>>() {
            if core.states.cancel_retry(seq) {
                log_rejection(core, seq);
                core.dead_letters.send(&core.states, seq, DeathReason::Rejected, effects);
            }
        }
    }
}
