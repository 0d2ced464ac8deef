//! The ordinary kind of queue: ready messages go to consumers and `basic.get` in the order of their numbers, and leave
//! when they are settled. It supports all options except those that select another kind.

use bytes::Bytes;

use crate::batch;
use crate::debug_unreachable;
use crate::queue::core::Core;

use crate::exit::Exit;
use crate::queue::states::DeliveredSpan;
use crate::queue::store::SegmentPosition;
use crate::queue::{BASIC_GET_CONSUMER, Delivery, DeliveryEntry, Effect, GetReply};

/// Answers `basic.get` requests, then delivers to consumers.
#[inline]
pub(super) fn serve(core: &mut Core, effects: &mut Vec<Effect>) {
    if core.consumers.next_get().is_some() {
        answer_gets(core, effects);
    }
    if core.states.ready() > 0 && !core.options.paused {
        deliver_ready(core, effects);
    }
}

/// Delivers ready messages until there are none left, no consumer has capacity, or a chunk must be loaded
/// first.
#[inline(never)]
fn deliver_ready(core: &mut Core, effects: &mut Vec<Effect>) {
    while core.states.ready() > 0 && core.consumers.next_ready().is_some() {
        let Some((at, seq)) = core.states.next_ready() else { return };
        if !core.states.ensure_in_memory(at, seq, effects) {
            return;
        }
        if core.states.ready() > 1 {
            core.states.read_ahead(at, effects);
        }
        if !deliver_from(core, at, seq, effects) {
            return;
        }
    }
}

/// Delivers messages of one segment, starting with `seq`, as far as consumers have capacity. Returns
/// false if nothing was delivered.
fn deliver_from(core: &mut Core, at: SegmentPosition, seq: u64, effects: &mut Vec<Effect>) -> bool {
    let mut served = std::mem::take(&mut core.scratch().served_slots);
    let start = core.states.marks_of(at.lane).cursor;
    let is_sealed = core.states.store.get(at).is_some_and(|segment| !segment.is_open());
    let Some((first, span)) = core.states.assign_to_consumers(&mut core.consumers, at, seq, &mut served)
    else {
        core.scratch().served_slots = served;
        return false;
    };
    if span.count > 0 {
        send_deliveries(core, at, span, start, &served, effects);
    }
    served.clear();
    core.scratch().served_slots = served;
    if is_sealed {
        core.states.unload_behind_cursor(&core.options, first);
    }
    span.count > 0
}

/// Sends the assigned messages, and settles those that need no acknowledgement. `start` is the cursor
/// before the round.
fn send_deliveries(
    core: &mut Core,
    at: SegmentPosition,
    span: DeliveredSpan,
    start: u64,
    served: &[usize],
    effects: &mut Vec<Effect>,
) {
    let Some(segment) = core.states.store.get(at) else {
        return debug_unreachable!("a position refers to a segment");
    };
    // An open segment would copy the records, which the publisher's batch still has.
    let is_whole_batch = |(end, records): &mut (u64, Bytes)| {
        segment.is_open()
            && *end == segment.end()
            && span.to as usize == segment.bytes().len()
            && (span.to - span.from) as usize == records.len()
    };
    let arrived =
        core.scratch.as_mut().and_then(|it| it.arriving.take_if(is_whole_batch)).map(|(_, records)| records);
    let mut data = arrived.unwrap_or_else(|| segment.share(span.from, span.to));
    // A round delivers either new messages, which moves the cursor, or requeued ones.
    let cursor = core.states.marks_of(at.lane).cursor;
    let are_all_settled =
        cursor > start && served.iter().all(|slot| core.consumers.settles_on_delivery(*slot));
    let (before, several) = (effects.len(), served.len() > 1);
    let mut settled = Vec::new();
    for slot in served {
        let Some((spec, mut entries)) = core.consumers.take_pending(*slot) else {
            debug_unreachable!("a served slot has a consumer");
            continue;
        };
        let (id, no_ack, is_settled) = (spec.id, spec.no_ack, spec.settles_on_delivery());
        let shows_requeues = u16::from(core.options.shows_requeues());
        for entry in &mut entries {
            entry.offset -= span.from;
            entry.requeues *= shows_requeues;
        }
        if is_settled && !are_all_settled {
            settled.extend(entries.iter().map(|entry| entry.seq));
        }
        core.states.uncount_deliveries(&entries, &data);
        if !entries.is_empty() {
            count_delivered(core, at, start, &entries, no_ack);
            // The first clone of a buffer allocates.
            let data = if several { data.clone() } else { std::mem::take(&mut data) };
            effects.push(Effect::Deliver(Delivery { consumer: id, data, entries }));
        }
    }
    if several && core.consumers.has_shared_channel() {
        sort_by_queue_order(effects, before);
    }
    if are_all_settled {
        core.states.settle_deliveries(start, cursor, Exit::NoAck);
    } else if !settled.is_empty() {
        core.states.settle_each(settled);
    }
}

/// Counts deliveries from one segment. `start` is the cursor of its lane before the delivery.
fn count_delivered(
    core: &mut Core,
    at: SegmentPosition,
    start: u64,
    entries: &[DeliveryEntry],
    no_ack: bool,
) {
    let lane = core.states.marks_of(at.lane);
    let are_new = lane.cursor > start && start >= lane.redelivered_below;
    let count = entries.len() as u64;
    let messages = &mut core.counters.messages;
    *(if no_ack { &mut messages.deliver_no_ack } else { &mut messages.deliver }) += count;
    if !are_new {
        messages.redeliver += entries.iter().filter(|entry| entry.redelivered).count() as u64;
    }
}

/// Answers pending `basic.get` requests until a chunk must be loaded.
#[inline(never)]
fn answer_gets(core: &mut Core, effects: &mut Vec<Effect>) {
    while let Some(no_ack) = core.consumers.next_get() {
        let is_allowed = !core.options.paused && core.consumers.throttle.room(no_ack) > 0;
        let next = if is_allowed { core.states.next_ready() } else { None };
        match next {
            None => answer_empty(core, effects),
            Some((at, seq)) if !core.states.ensure_in_memory(at, seq, effects) => return,
            Some((_, seq)) if core.states.deliverable_below(seq).is_none() => return,
            Some((at, seq)) => answer_get(core, at, seq, no_ack, effects),
        }
        core.consumers.pop_get();
    }
}

pub(in crate::queue) fn answer_empty(core: &mut Core, effects: &mut Vec<Effect>) {
    core.counters.messages.get_empty += 1;
    effects.push(Effect::ReplyToGet(GetReply::Empty));
}

pub(in crate::queue) fn answer_get(
    core: &mut Core,
    at: SegmentPosition,
    seq: u64,
    no_ack: bool,
    effects: &mut Vec<Effect>,
) {
    let segment = core.states.store.get(at);
    let Some((segment, record)) = segment.and_then(|segment| Some((segment, segment.share_record(seq)?)))
    else {
        debug_unreachable!("callers have checked that the message is in memory");
        return effects.push(Effect::ReplyToGet(GetReply::Empty));
    };
    let first = segment.first();
    let requeues = if core.options.shows_requeues() { segment.requeues(seq) } else { 0 };
    let redelivered = core.states.take_one(at, seq, no_ack)
        || batch::read(&record).is_some_and(|(message, _)| message.may_be_duplicate);
    core.consumers.throttle.count(1, no_ack);
    let counts = &mut core.counters.messages;
    *(if no_ack { &mut counts.get_no_ack } else { &mut counts.get }) += 1;
    counts.redeliver += u64::from(redelivered);
    let ready = core.states.ready();
    let reply = GetReply::Message { consumer: BASIC_GET_CONSUMER, seq, record, redelivered, requeues, ready };
    effects.push(Effect::ReplyToGet(reply));
    core.states.unload_behind_cursor(&core.options, first);
}

/// Reorders the deliveries of one round by message number. A channel with several consumers of a queue must
/// receive its messages in the order of the queue (AMQP 0-9-1, section 4.7).
fn sort_by_queue_order(effects: &mut Vec<Effect>, from: usize) {
    let mut data = None;
    let mut all = Vec::new();
    for effect in effects.drain(from..) {
        if let Effect::Deliver(delivery) = effect {
            all.extend(delivery.entries.into_iter().map(|entry| (entry, delivery.consumer)));
            data = Some(delivery.data);
        }
    }
    // No consumer has got a message.
    let Some(data) = data else { return };
    all.sort_unstable_by_key(|(entry, _)| entry.seq);
    for run in all.chunk_by(|(_, one), (_, other)| one == other) {
        let (_, consumer) = run[0];
        let entries = run.iter().map(|(entry, _)| *entry).collect();
        effects.push(Effect::Deliver(Delivery { consumer, data: data.clone(), entries }));
    }
}
