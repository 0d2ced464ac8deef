//! The way of new messages into a queue: through the checks of `admission`, into their lanes, and to consumers.

use super::admission::Verdict;
use super::priorities::split_by_priority;
use crate::batch::Batch;
use crate::exit::Exit;
use crate::queue::core::Core;
use crate::queue::incoming::{admission, duplicates, producers, quota};
use crate::queue::kinds::waiting::half_messages;
use crate::queue::kinds::{Kind, retained, waiting};
use crate::queue::store::{Change, base_of};
use crate::queue::{CommitKey, Effect, Priorities, expiry};
use crate::role::QueueRole;
use crate::source::Source;
use crate::trace::Event;

/// Handles the messages of an `Enqueue` command.
#[inline(always)]
pub(in crate::queue) fn receive(
    core: &mut Core,
    kind: &mut Kind,
    batch: Batch,
    source: Source,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    match source {
        Source::Publisher | Source::Shovel if core.options.role.serves_exchange() => {
            waiting::enqueue(core, kind, batch, now_ms, effects);
        }
        Source::HalfMessage(key) | Source::Transaction(key) => {
            enqueue_committed(core, kind, source, key, batch, now_ms, effects);
        }
        Source::Restore { first_offset: None } => enqueue_restored(core, kind, batch, now_ms, effects),
        // A stream has taken an offset that it can use out of the command.
        Source::Restore { first_offset: Some(_) } => {
            effects.push(Effect::PublishRejected { position: 0, count: batch.count, records: batch.records });
        }
        _ => admit(core, kind, source, batch, 0, now_ms, effects),
    }
}

/// Enqueues the messages that pass the checks of their source, drops duplicates and rejects the others. `position` is
/// that of the first message in the original batch.
#[inline]
pub(in crate::queue) fn admit(
    core: &mut Core,
    kind: &mut Kind,
    source: Source,
    batch: Batch,
    position: u32,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    if admission::has_checks(core, source) {
        admit_runs(core, kind, source, batch, position, now_ms, effects);
    } else {
        enqueue(core, kind, batch, now_ms, effects);
    }
}

#[inline(never)]
fn admit_runs(
    core: &mut Core,
    kind: &mut Kind,
    source: Source,
    mut rest: Batch,
    mut position: u32,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    if core.options.role == QueueRole::Retained {
        return retained::store(core, source, rest, position, now_ms, effects);
    }
    let producers_max = producers::make_room(core, source, &rest, now_ms);
    while rest.count > 0 {
        let (run, verdict) =
            admission::gate(core, kind, source, producers_max, &[], now_ms).split_run(&mut rest);
        let (count, mut changes) = (run.count, Vec::new());
        producers::add_sequence_changes(core, source, &run, verdict, now_ms, &mut changes);
        changes.iter().for_each(|change| core.states.store.record(change));
        producers::note_sequences(core, &changes, run.publisher, now_ms, effects);
        match verdict {
            Verdict::Accepted => {
                quota::use_room(core, run.records.len());
                enqueue(core, kind, run, now_ms, effects);
            }
            Verdict::RepeatedNumber | Verdict::RepeatedId => drop_duplicates(core, count.into(), effects),
            Verdict::TooManyProducers | Verdict::Full | Verdict::AboveShare | Verdict::NoRoom => {
                effects.push(Effect::PublishRejected { position, count, records: run.records });
            }
        }
        position += count;
    }
}

/// The confirm of a duplicate waits for the log. Otherwise a crash could lose the first message, whose publisher
/// has no confirm yet, after the publisher of the second one has got one.
pub(in crate::queue) fn drop_duplicates(core: &mut Core, count: u64, effects: &mut Vec<Effect>) {
    core.states.pass_through(Exit::Duplicate, count);
    effects.extend(core.options.durable.then_some(Effect::DuplicatesDropped));
}

/// Enqueues messages from a backup.
fn enqueue_restored(core: &mut Core, kind: &mut Kind, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
    // New messages are offered to consumers before they can expire, but these may have expired long ago.
    core.has_overdue_messages = true;
    admit(core, kind, Source::Restore { first_offset: None }, batch, 0, now_ms, effects);
    expiry::expire(core, kind, now_ms, effects);
    kind.serve_consumers(core, effects);
}

/// Enqueues committed messages of another queue, unless they have arrived before.
fn enqueue_committed(
    core: &mut Core,
    kind: &mut Kind,
    source: Source,
    key: CommitKey,
    mut batch: Batch,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    if core.states.store.tables().has_arrived(key) {
        drop_duplicates(core, batch.count.into(), effects);
    } else {
        core.states.store.record(&Change::Arrived(key, now_ms));
        if matches!(source, Source::HalfMessage(_)) && core.options.role.serves_exchange() {
            batch = half_messages::delay_committed(core, &batch);
        }
        admit(core, kind, source, batch, 0, now_ms, effects);
    }
    effects.push(Effect::SyncNow);
}

/// Enqueues messages without any check, and expires those that no consumer takes in time.
#[inline]
pub(in crate::queue) fn enqueue(
    core: &mut Core,
    kind: &mut Kind,
    batch: Batch,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    add_messages(core, kind, batch, now_ms, effects);
    expiry::expire(core, kind, now_ms, effects);
}

#[inline]
pub(in crate::queue) fn add_messages(
    core: &mut Core,
    kind: &mut Kind,
    batch: Batch,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let is_passing = core.states.ready() == 0 && core.has_ready_consumer();
    let mut changes = std::mem::take(&mut core.scratch().added);
    changes.reserve_exact(1);
    add_message_changes(core, kind, batch, is_passing, now_ms, &mut changes);
    changes.iter().for_each(|change| core.states.store.record(change));
    if let Some((first, batch)) = changes.last().and_then(Change::appended)
        && is_passing
        && !batch.has_excess_capacity
    {
        core.scratch().arriving = Some((first + u64::from(batch.count), batch.records.clone()));
    }
    on_added(core, kind, &changes, false, effects);
    core.scratch().arriving = None;
    changes.clear();
    changes.shrink_to(1);
    core.scratch().added = changes;
}

/// Gives messages their lanes and numbers. The changes must be recorded or reserved before the next call.
#[inline(always)]
pub(in crate::queue) fn add_message_changes(
    core: &mut Core,
    kind: &mut Kind,
    batch: Batch,
    is_passing: bool,
    now_ms: u64,
    changes: &mut Vec<Change>,
) {
    if let Some(tenants) = kind.tenants_mut() {
        for (lane, part) in tenants.split(&mut core.states, &batch) {
            add_lane_changes(core, base_of(lane), part, is_passing, now_ms, changes);
        }
    } else if let Some(priorities) = lane_priorities(core) {
        for (priority, part) in split_by_priority(&batch, priorities) {
            add_lane_changes(core, base_of(priority), part, is_passing, now_ms, changes);
        }
    } else {
        add_lane_changes(core, single_lane(core), batch, is_passing, now_ms, changes);
    }
}

/// Adds the changes that append a batch to the lane with this base.
#[inline(always)]
fn add_lane_changes(
    core: &Core,
    base: u64,
    batch: Batch,
    is_passing: bool,
    now_ms: u64,
    changes: &mut Vec<Change>,
) {
    let first = core.states.store.next_seq(base);
    if core.options.settings.deduplication.is_some() {
        changes.extend(duplicates::id_changes(core, first, &batch, now_ms));
    }
    changes.push(Change::Append { first, batch, is_passing });
}

/// Returns `None` if all new messages go to one lane, or to those of their tenants.
#[inline]
fn lane_priorities(core: &Core) -> Option<Priorities> {
    let layout = core.states.store.layout();
    core.options.priorities.filter(|_| !layout.ignores_priorities && layout.tenants.is_none())
}

/// Returns the base of the lane for new messages if the queue ignores priorities.
///
/// That is the lane of the default priority, unless a lower one still has messages from before a policy for groups.
/// New messages then go behind those, because they would otherwise pass older ones of their own group.
#[inline(always)]
fn single_lane(core: &Core) -> u64 {
    let Some(priorities) = core.options.priorities else {
        return base_of(u8::MAX);
    };
    let used = core.states.lanes().iter().filter(|lane| lane.alive() > 0).map(|lane| lane.base());
    used.fold(base_of(priorities.of(None)), u64::max)
}

/// Makes the messages among applied changes ready, and offers them to consumers. `is_synced` says that the log has
/// them already.
#[inline(always)]
pub(in crate::queue) fn on_added(
    core: &mut Core,
    kind: &mut Kind,
    changes: &[Change],
    is_synced: bool,
    effects: &mut Vec<Effect>,
) {
    let added = || changes.iter().filter_map(Change::appended);
    for (first, batch) in added() {
        core.states.add_ready(first, batch);
        kind.note_added(&core.options, first, batch, is_synced, effects);
        if core.options.features().is_traced {
            (first..first + u64::from(batch.count))
                .for_each(|seq| core.states.trace(&core.options, Event::Routed, seq, effects));
        }
    }
    // Deliver before expiring messages, because the time to live may be 0.
    kind.serve_consumers(core, effects);
    if core.states.ready() > 0 {
        added().for_each(|(first, batch)| core.states.record_due_times(first, batch));
    }
}
