//! The way of new messages into a queue: through the checks of `admission`, into their lanes, and to consumers.

use super::admission::{Verdict, Way};
use super::priorities::split_by_priority;
use super::store::{Change, base_of};
use super::{CommitKey, Effect, Priorities, Queue};
use crate::broker::batch::{self, Batch, Message};
use crate::broker::exit::Exit;
use crate::broker::trace::Event;

impl Queue {
    /// Returns new messages as this queue stores them: persistent if it stores all, and in a stream without a due time.
    /// Every way into the queue passes here.
    #[inline]
    pub(super) fn adapt_batch(&self, batch: Batch) -> Batch {
        let messages = batch::messages(&batch.records);
        if self.options.is_stream() && messages.clone().any(|message| message.due_at_ms.is_some()) {
            let kept = messages.map(|message| Message { due_at_ms: None, persistent: true, ..message });
            return Batch { publisher: batch.publisher, ..Batch::of(kept) };
        }
        drop(messages);
        if self.options.stores_all() { batch.into_persistent() } else { batch }
    }

    /// Enqueues the messages that pass the checks of their way, drops duplicates and rejects the others. `position` is
    /// that of the first message in the original batch.
    #[inline]
    pub(super) fn admit(
        &mut self,
        way: Way,
        mut rest: Batch,
        mut position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if !self.has_checks(way) {
            return self.enqueue(rest, now_ms, effects);
        }
        let producers_max = self.make_room_for_producers(way, &rest, now_ms);
        while rest.count > 0 {
            let (run, verdict) = self.gate(way, producers_max, &[], now_ms).split_run(&mut rest);
            let (count, mut changes) = (run.count, Vec::new());
            self.add_sequence_changes(way, &run, verdict, now_ms, &mut changes);
            changes.iter().for_each(|change| self.states.store.record(change));
            self.note_sequences(&changes, run.publisher, now_ms, effects);
            match verdict {
                Verdict::Accepted => {
                    self.use_room(run.records.len());
                    self.enqueue(run, now_ms, effects);
                }
                Verdict::RepeatedNumber | Verdict::RepeatedId => self.drop_duplicates(count.into(), effects),
                Verdict::TooManyProducers | Verdict::Full | Verdict::AboveShare | Verdict::NoRoom => {
                    effects.push(Effect::PublishRejected { position, count, records: run.records });
                }
            }
            position += count;
        }
    }

    /// The confirm of a duplicate waits for the log. Otherwise a crash could lose the first message, whose publisher
    /// has no confirm yet, after the publisher of the second one has got one.
    pub(super) fn drop_duplicates(&mut self, count: u64, effects: &mut Vec<Effect>) {
        self.states.pass_through(Exit::Duplicate, count);
        effects.extend(self.options.durable.then_some(Effect::DuplicatesDropped));
    }

    /// Enqueues messages from a backup, in a stream at `first_offset`.
    pub(super) fn enqueue_restored(
        &mut self,
        batch: Batch,
        first_offset: Option<u64>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(offset) = first_offset {
            if !self.options.is_stream() || offset < self.states.store.next_seq(0) {
                let Batch { count, records, .. } = batch;
                return effects.push(Effect::PublishRejected { position: 0, count, records });
            }
            self.states.store.record(&Change::SkipTo(offset));
        }
        // New messages are offered to consumers before they can expire, but these may have expired long ago.
        self.has_overdue_messages = true;
        self.admit(Way::Restore, batch, 0, now_ms, effects);
        self.expire(now_ms, effects);
        self.serve_consumers(effects);
    }

    /// Enqueues committed messages of another queue, unless they have arrived before.
    pub(super) fn enqueue_committed(
        &mut self,
        way: Way,
        key: CommitKey,
        mut batch: Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.states.store.tables().has_arrived(key) {
            self.drop_duplicates(batch.count.into(), effects);
        } else {
            self.states.store.record(&Change::Arrived(key, now_ms));
            if way == Way::Commit && self.options.is_delay_queue {
                batch = self.delay_committed(&batch);
            }
            self.admit(way, batch, 0, now_ms, effects);
        }
        effects.push(Effect::SyncNow);
    }

    /// Enqueues messages without any check, and expires those that no consumer takes in time.
    #[inline]
    pub(super) fn enqueue(&mut self, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        self.add_messages(batch, now_ms, effects);
        self.expire(now_ms, effects);
    }

    #[inline]
    pub(super) fn add_messages(&mut self, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        let is_passing = self.states.ready() == 0 && self.has_ready_consumer();
        let mut changes = Vec::with_capacity(1);
        self.add_message_changes(batch, is_passing, now_ms, &mut changes);
        changes.iter().for_each(|change| self.states.store.record(change));
        self.on_added(&changes, false, effects);
    }

    /// Gives messages their lanes and numbers. The changes must be recorded or reserved before the next call.
    #[inline]
    pub(super) fn add_message_changes(
        &mut self,
        batch: Batch,
        is_passing: bool,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let mut add = |queue: &Self, base: u64, batch: Batch| {
            let first = queue.states.store.next_seq(base);
            changes.extend(queue.id_changes(first, &batch, now_ms));
            changes.push(Change::Append { first, batch, is_passing });
        };
        if let Some(tenants) = self.kind.tenants_mut() {
            tenants
                .split(&mut self.states, &batch)
                .into_iter()
                .for_each(|(lane, part)| add(self, base_of(lane), part));
        } else if let Some(priorities) = self.lane_priorities() {
            let parts = split_by_priority(&batch, priorities).into_iter();
            parts.for_each(|(priority, part)| add(self, self.options.lane_base(priority, false), part));
        } else {
            add(self, self.single_lane(), batch);
        }
    }

    /// Returns `None` if all new messages go to one lane, or to those of their tenants.
    #[inline]
    pub(super) fn lane_priorities(&self) -> Option<Priorities> {
        let layout = self.states.store.layout();
        self.options.priorities.filter(|_| !layout.ignores_priorities && layout.tenants.is_none())
    }

    /// Returns the base of the lane for new messages if the queue ignores priorities.
    ///
    /// That is the lane of the default priority, unless a lower one still has messages from before a policy for groups.
    /// New messages then go behind those, because they would otherwise pass older ones of their own group.
    #[inline]
    fn single_lane(&self) -> u64 {
        let Some(priorities) = self.options.priorities else { return self.options.lane_base(0, false) };
        let used = self.states.lanes().iter().filter(|lane| lane.alive() > 0).map(|lane| lane.base());
        used.fold(self.options.lane_base(priorities.of(None), false), u64::max)
    }

    /// Makes the messages among applied changes ready, and offers them to consumers. `is_synced` says that the log has
    /// them already.
    #[inline]
    pub(super) fn on_added(&mut self, changes: &[Change], is_synced: bool, effects: &mut Vec<Effect>) {
        let added = || changes.iter().filter_map(Change::appended);
        for (first, batch) in added() {
            self.states.add_ready(first, batch);
            if let Some(stream) = self.kind.stream_mut() {
                stream.add(first, batch);
                // A group delivers nothing before its commit anyway.
                if self.options.durable && !is_synced && !self.options.replicated {
                    stream.hide_until_synced(first, effects);
                }
            }
            if self.options.settings().is_traced {
                (first..first + u64::from(batch.count))
                    .for_each(|seq| self.states.trace(&self.options, Event::Routed, seq, effects));
            }
        }
        // Deliver before expiring messages, because the time to live may be 0.
        self.serve_consumers(effects);
        added().for_each(|(first, batch)| self.states.record_due_times(first, batch));
    }
}
