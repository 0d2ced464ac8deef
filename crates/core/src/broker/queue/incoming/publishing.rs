//! The way of new messages into a queue: through the checks of `admission`, into their lanes, and to consumers.

use super::admission::Verdict;
use super::priorities::split_by_priority;
use crate::broker::batch::Batch;
use crate::broker::exit::Exit;
use crate::broker::queue::ranks::LaneUse;
use crate::broker::queue::store::{Change, base_of};
use crate::broker::queue::{CommitKey, Effect, Priorities, Queue};
use crate::broker::role::QueueRole;
use crate::broker::source::Source;
use crate::broker::trace::Event;

impl Queue {
    /// Handles the messages of an `Enqueue` command.
    #[inline(always)]
    pub(in crate::broker::queue) fn receive(
        &mut self,
        batch: Batch,
        source: Source,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        match source {
            Source::Publisher | Source::Shovel if self.options.role.serves_exchange() => {
                self.enqueue_waiting(batch, now_ms, effects);
            }
            Source::HalfMessage(key) | Source::Transaction(key) => {
                self.enqueue_committed(source, key, batch, now_ms, effects);
            }
            Source::Migration { requeues } => self.enqueue_migrated(&batch, requeues, now_ms, effects),
            Source::Restore { first_offset: None } => self.enqueue_restored(batch, now_ms, effects),
            // A stream has taken an offset that it can use out of the command.
            Source::Restore { first_offset: Some(_) } => {
                effects.push(Effect::PublishRejected {
                    position: 0,
                    count: batch.count,
                    records: batch.records,
                });
            }
            _ => self.admit(source, batch, 0, now_ms, effects),
        }
    }

    /// Enqueues the messages that pass the checks of their source, drops duplicates and rejects the others. `position` is
    /// that of the first message in the original batch.
    #[inline]
    pub(in crate::broker::queue) fn admit(
        &mut self,
        source: Source,
        batch: Batch,
        position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.has_checks(source) {
            self.admit_runs(source, batch, position, now_ms, effects);
        } else {
            self.enqueue(batch, now_ms, effects);
        }
    }

    #[inline(never)]
    fn admit_runs(
        &mut self,
        source: Source,
        mut rest: Batch,
        mut position: u32,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.options.role == QueueRole::Retained {
            return self.store_retained(&rest, now_ms, effects);
        }
        let producers_max = self.make_room_for_producers(source, &rest, now_ms);
        while rest.count > 0 {
            let (run, verdict) = self.gate(source, producers_max, &[], now_ms).split_run(&mut rest);
            let (count, mut changes) = (run.count, Vec::new());
            self.add_sequence_changes(source, &run, verdict, now_ms, &mut changes);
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
    pub(in crate::broker::queue) fn drop_duplicates(&mut self, count: u64, effects: &mut Vec<Effect>) {
        self.states.pass_through(Exit::Duplicate, count);
        effects.extend(self.options.durable.then_some(Effect::DuplicatesDropped));
    }

    /// Enqueues messages from a backup.
    fn enqueue_restored(&mut self, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        // New messages are offered to consumers before they can expire, but these may have expired long ago.
        self.has_overdue_messages = true;
        self.admit(Source::Restore { first_offset: None }, batch, 0, now_ms, effects);
        self.expire(now_ms, effects);
        self.serve_consumers(effects);
    }

    /// Enqueues committed messages of another queue, unless they have arrived before.
    fn enqueue_committed(
        &mut self,
        source: Source,
        key: CommitKey,
        mut batch: Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        if self.states.store.tables().has_arrived(key) {
            self.drop_duplicates(batch.count.into(), effects);
        } else {
            self.states.store.record(&Change::Arrived(key, now_ms));
            if matches!(source, Source::HalfMessage(_)) && self.options.role.serves_exchange() {
                batch = self.delay_committed(&batch);
            }
            self.admit(source, batch, 0, now_ms, effects);
        }
        effects.push(Effect::SyncNow);
    }

    /// Enqueues messages without any check, and expires those that no consumer takes in time.
    #[inline]
    pub(in crate::broker::queue) fn enqueue(&mut self, batch: Batch, now_ms: u64, effects: &mut Vec<Effect>) {
        self.add_messages(batch, now_ms, effects);
        self.expire(now_ms, effects);
    }

    #[inline]
    pub(in crate::broker::queue) fn add_messages(
        &mut self,
        batch: Batch,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let is_passing = self.states.ready() == 0 && self.has_ready_consumer();
        let mut changes = std::mem::take(&mut self.scratch().added);
        changes.reserve_exact(1);
        self.add_message_changes(batch, is_passing, now_ms, &mut changes);
        changes.iter().for_each(|change| self.states.store.record(change));
        if let Some((first, batch)) = changes.last().and_then(Change::appended)
            && is_passing
            && !batch.has_excess_capacity
        {
            self.scratch().arriving = Some((first + u64::from(batch.count), batch.records.clone()));
        }
        self.on_added(&changes, false, effects);
        self.scratch().arriving = None;
        changes.clear();
        changes.shrink_to(1);
        self.scratch().added = changes;
    }

    /// Gives messages their lanes and numbers. The changes must be recorded or reserved before the next call.
    #[inline(always)]
    pub(in crate::broker::queue) fn add_message_changes(
        &mut self,
        batch: Batch,
        is_passing: bool,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        let mut add = |queue: &Self, base: u64, batch: Batch| {
            let first = queue.states.store.next_seq(base);
            if queue.options.settings.deduplication.is_some() {
                changes.extend(queue.id_changes(first, &batch, now_ms));
            }
            changes.push(Change::Append { first, batch, is_passing });
        };
        if let Some(tenants) = self.kind.tenants_mut() {
            tenants
                .split(&mut self.states, &batch)
                .into_iter()
                .for_each(|(lane, part)| add(self, base_of(lane), part));
        } else if let Some(priorities) = self.lane_priorities() {
            let parts = split_by_priority(&batch, priorities).into_iter();
            parts
                .for_each(|(priority, part)| add(self, self.options.lane_base(LaneUse::Own(priority)), part));
        } else {
            add(self, self.single_lane(), batch);
        }
    }

    /// Returns `None` if all new messages go to one lane, or to those of their tenants.
    #[inline]
    pub(in crate::broker::queue) fn lane_priorities(&self) -> Option<Priorities> {
        let layout = self.states.store.layout();
        self.options.priorities.filter(|_| !layout.ignores_priorities && layout.tenants.is_none())
    }

    /// Returns the base of the lane for new messages if the queue ignores priorities.
    ///
    /// That is the lane of the default priority, unless a lower one still has messages from before a policy for groups.
    /// New messages then go behind those, because they would otherwise pass older ones of their own group.
    #[inline(always)]
    fn single_lane(&self) -> u64 {
        let Some(priorities) = self.options.priorities else {
            return self.options.lane_base(LaneUse::Own(0));
        };
        let used = self.states.lanes().iter().filter(|lane| lane.alive() > 0).map(|lane| lane.base());
        used.fold(self.options.lane_base(LaneUse::Own(priorities.of(None))), u64::max)
    }

    /// Makes the messages among applied changes ready, and offers them to consumers. `is_synced` says that the log has
    /// them already.
    #[inline(always)]
    pub(in crate::broker::queue) fn on_added(
        &mut self,
        changes: &[Change],
        is_synced: bool,
        effects: &mut Vec<Effect>,
    ) {
        let added = || changes.iter().filter_map(Change::appended);
        for (first, batch) in added() {
            self.states.add_ready(first, batch);
            self.kind.note_added(&self.options, first, batch, is_synced, effects);
            if self.options.features().is_traced {
                (first..first + u64::from(batch.count))
                    .for_each(|seq| self.states.trace(&self.options, Event::Routed, seq, effects));
            }
        }
        // Deliver before expiring messages, because the time to live may be 0.
        self.serve_consumers(effects);
        if self.states.ready() > 0 {
            added().for_each(|(first, batch)| self.states.record_due_times(first, batch));
        }
    }
}
