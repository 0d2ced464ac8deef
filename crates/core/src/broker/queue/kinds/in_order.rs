//! The ordinary kind of queue: ready messages go to consumers and `basic.get` in the order of their numbers, and leave
//! when they are settled. It supports all options except those that select another kind.

use bytes::Bytes;

use crate::broker::batch;

use crate::broker::exit::Exit;
use crate::broker::queue::states::DeliveredSpan;
use crate::broker::queue::store::SegmentPosition;
use crate::broker::queue::{BASIC_GET_CONSUMER, Delivery, DeliveryEntry, Effect, GetReply, Queue};

impl Queue {
    /// Answers `basic.get` requests, then delivers to consumers.
    #[inline]
    pub(super) fn serve_in_order(&mut self, effects: &mut Vec<Effect>) {
        if self.consumers.next_get().is_some() {
            self.answer_gets(effects);
        }
        if self.states.ready() > 0 && !self.options.paused {
            self.deliver_ready(effects);
        }
    }

    /// Delivers ready messages until there are none left, no consumer has capacity, or a chunk must be loaded
    /// first.
    #[inline(never)]
    fn deliver_ready(&mut self, effects: &mut Vec<Effect>) {
        while self.states.ready() > 0 && self.consumers.next_ready().is_some() {
            let Some((at, seq)) = self.states.next_deliverable(&self.options) else { return };
            if !self.states.ensure_in_memory(at, seq, effects) {
                return;
            }
            if self.states.ready() > 1 {
                self.states.read_ahead(at, effects);
            }
            if !self.deliver_from(at, seq, effects) {
                return;
            }
        }
    }

    /// Delivers messages of one segment, starting with `seq`, as far as consumers have capacity. Returns
    /// false if nothing was delivered.
    fn deliver_from(&mut self, at: SegmentPosition, seq: u64, effects: &mut Vec<Effect>) -> bool {
        let mut served = std::mem::take(&mut self.scratch().served_slots);
        let start = self.states.marks_of(at.lane).cursor;
        let is_sealed = self.states.store.get(at).is_some_and(|segment| !segment.is_open());
        let Some((first, span)) = self.states.assign_to_consumers(&mut self.consumers, at, seq, &mut served)
        else {
            self.scratch().served_slots = served;
            return false;
        };
        if span.count > 0 {
            self.send_deliveries(at, span, start, &served, effects);
        }
        served.clear();
        self.scratch().served_slots = served;
        if is_sealed {
            self.states.unload_behind_cursor(&self.options, first);
        }
        span.count > 0
    }

    /// Sends the assigned messages, and settles those that need no acknowledgement. `start` is the cursor
    /// before the round.
    fn send_deliveries(
        &mut self,
        at: SegmentPosition,
        span: DeliveredSpan,
        start: u64,
        served: &[usize],
        effects: &mut Vec<Effect>,
    ) {
        let Some(segment) = self.states.store.get(at) else { return };
        // An open segment would copy the records, which the publisher's batch still has.
        let is_whole_batch = |(end, records): &mut (u64, Bytes)| {
            segment.is_open()
                && *end == segment.end()
                && span.to as usize == segment.bytes().len()
                && (span.to - span.from) as usize == records.len()
        };
        let arrived = self
            .scratch
            .as_mut()
            .and_then(|it| it.arriving.take_if(is_whole_batch))
            .map(|(_, records)| records);
        let mut data = arrived.unwrap_or_else(|| segment.share(span.from, span.to));
        // A round delivers either new messages, which moves the cursor, or requeued ones.
        let cursor = self.states.marks_of(at.lane).cursor;
        let all_no_ack = cursor > start && served.iter().all(|slot| self.consumers.is_no_ack(*slot));
        let (before, several) = (effects.len(), served.len() > 1);
        let mut no_ack = Vec::new();
        for slot in served {
            let Some((spec, mut entries)) = self.consumers.take_pending(*slot) else { continue };
            let (id, is_no_ack) = (spec.id, spec.no_ack);
            let shows_requeues = u16::from(self.options.shows_requeues());
            for entry in &mut entries {
                (entry.offset, entry.requeues) = (entry.offset - span.from, entry.requeues * shows_requeues);
            }
            if is_no_ack && !all_no_ack {
                no_ack.extend(entries.iter().map(|entry| entry.seq));
            }
            self.states.uncount_deliveries(&entries, &data);
            if !entries.is_empty() {
                self.count_delivered(at, start, &entries, is_no_ack);
                // The first clone of a buffer allocates.
                let data = if several { data.clone() } else { std::mem::take(&mut data) };
                effects.push(Effect::Deliver(Delivery { consumer: id, data, entries }));
            }
        }
        if several && self.consumers.has_shared_channel() {
            sort_by_queue_order(effects, before);
        }
        if all_no_ack {
            self.states.settle_deliveries(start, cursor, Exit::NoAck);
        } else if !no_ack.is_empty() {
            self.states.settle_each(no_ack);
        }
    }

    /// Counts deliveries from one segment. `start` is the cursor of its lane before the delivery.
    fn count_delivered(&mut self, at: SegmentPosition, start: u64, entries: &[DeliveryEntry], no_ack: bool) {
        let lane = self.states.marks_of(at.lane);
        let are_new = lane.cursor > start && start >= lane.redelivered_below;
        let count = entries.len() as u64;
        let messages = &mut self.counters.messages;
        *(if no_ack { &mut messages.deliver_no_ack } else { &mut messages.deliver }) += count;
        if !are_new {
            messages.redeliver += entries.iter().filter(|entry| entry.redelivered).count() as u64;
        }
    }

    /// Answers pending `basic.get` requests until a chunk must be loaded.
    #[inline(never)]
    fn answer_gets(&mut self, effects: &mut Vec<Effect>) {
        while let Some(no_ack) = self.consumers.next_get() {
            let is_allowed = !self.options.paused && self.consumers.throttle.room(no_ack) > 0;
            let next = if is_allowed { self.states.next_deliverable(&self.options) } else { None };
            match next {
                None => self.answer_empty(effects),
                Some((at, seq)) if !self.states.ensure_in_memory(at, seq, effects) => return,
                Some((_, seq)) if self.states.deliverable_below(seq).is_none() => return,
                Some((at, seq)) => self.answer_get(at, seq, no_ack, effects),
            }
            self.consumers.pop_get();
        }
    }

    pub(in crate::broker::queue) fn answer_empty(&mut self, effects: &mut Vec<Effect>) {
        self.counters.messages.get_empty += 1;
        effects.push(Effect::ReplyToGet(GetReply::Empty));
    }

    pub(super) fn answer_get(
        &mut self,
        at: SegmentPosition,
        seq: u64,
        no_ack: bool,
        effects: &mut Vec<Effect>,
    ) {
        let segment = self.states.store.get(at);
        let Some((segment, record)) = segment.and_then(|segment| Some((segment, segment.share_record(seq)?)))
        else {
            return effects.push(Effect::ReplyToGet(GetReply::Empty));
        };
        let first = segment.first();
        let requeues = if self.options.shows_requeues() { segment.requeues(seq) } else { 0 };
        let redelivered = self.states.take_one(at, seq, no_ack)
            || batch::read(&record).is_some_and(|(message, _)| message.may_be_duplicate);
        self.consumers.throttle.count(1, no_ack);
        let counts = &mut self.counters.messages;
        *(if no_ack { &mut counts.get_no_ack } else { &mut counts.get }) += 1;
        counts.redeliver += u64::from(redelivered);
        let ready = self.states.ready();
        let reply =
            GetReply::Message { consumer: BASIC_GET_CONSUMER, seq, record, redelivered, requeues, ready };
        effects.push(Effect::ReplyToGet(reply));
        self.states.unload_behind_cursor(&self.options, first);
    }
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
    let Some(data) = data else { return };
    all.sort_unstable_by_key(|(entry, _)| entry.seq);
    for run in all.chunk_by(|(_, one), (_, other)| one == other) {
        let Some((_, consumer)) = run.first() else { continue };
        let entries = run.iter().map(|(entry, _)| *entry).collect();
        effects.push(Effect::Deliver(Delivery { consumer: *consumer, data: data.clone(), entries }));
    }
}
