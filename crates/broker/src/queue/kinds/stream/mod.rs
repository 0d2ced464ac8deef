//! Streams: queues whose consumers do not remove messages (RabbitMQ: Streams).
//!
//! All messages stay ready until retention settles them, and their numbers are their offsets. The queue's own cursor
//! never moves; each consumer has one.
//!
//! A stream has no time to live, dead letters, priorities, groups or tenants, and its declaration refuses them.
//!
//! - `commands`: those that a stream executes differently
//! - `reader`: the position of one consumer, and its deliveries
//! - `names`: named consumers and their stored offsets
//! - `retention`: deletes old messages, and chooses those that leave memory

pub(in crate::queue) mod commands;
mod names;
mod reader;
mod retention;

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::arguments::StreamStart;
use crate::batch::Batch;
use crate::debug_unreachable;
use crate::queue::core::Core;
use crate::queue::states::MessageStates;
use crate::queue::store::{Change, SegmentPosition};
use crate::queue::{ConsumerId, ConsumerSpec, Effect, LastReader, SeqRange, Settlement};
use names::Names;
pub use names::OffsetInfo;
use reader::Reader;
use retention::Retention;

/// Messages that one command examines for all consumers together, before other queues have their turn.
const MESSAGES_PER_STEP: u64 = 32 * 1024;

#[derive(Debug, Default)]
pub(in crate::queue) struct Stream {
    readers: BTreeMap<ConsumerId, Reader>,
    /// Consumers that may be able to continue, in the order of their turns.
    turns: VecDeque<ConsumerId>,
    /// Consumers that wait for new messages or for a chunk.
    waiting: Vec<ConsumerId>,
    names: Names,
    retention: Retention,
    /// First offsets of the batches that are not synced. Consumers stop before them. A crash would give these offsets
    /// to other messages, and a consumer that had stored one of them would skip a message that it has never seen.
    unsynced: VecDeque<u64>,
    missed: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamStats {
    pub first_offset: u64,
    /// The last offset that consumers can receive; -1 before the first message, as in RabbitMQ.
    pub committed_offset: i64,
    /// Arrival time of the oldest message, Unix milliseconds.
    pub first_timestamp: Option<u64>,
    pub segments: u64,
    /// The size that `x-max-length-bytes` limits.
    pub stream_bytes: u64,
    /// Messages that retention has deleted before a named consumer received them, since the leader took over.
    pub missed_messages: u64,
}

impl Stream {
    pub(super) fn configure(&mut self, core: &mut Core) {
        // A consumer may have started after messages that a crash has lost. Their offsets must not be used again.
        let stored = core.states.store.tables().offsets().values().map(|stored| stored.offset);
        let next = stored.fold(core.options.features().stream.map_or(0, |it| it.initial_offset), u64::max);
        if next > core.states.lanes().get(0).next_seq() {
            core.states.store.record(&Change::SkipTo(next));
        }
        self.retention.check_now();
    }

    /// Keeps logged messages from the consumers until they are synced.
    pub(in crate::queue) fn hide_until_synced(&mut self, first: u64, effects: &mut Vec<Effect>) {
        self.unsynced.push_back(first);
        effects.push(Effect::AwaitSync);
        // Without confirms, nothing else would hurry the log for the consumers.
        if !self.readers.is_empty() {
            effects.push(Effect::SyncNow);
        }
    }

    /// The oldest hidden batch is safe in the log.
    pub(in crate::queue) fn synced(&mut self) {
        self.unsynced.pop_front();
        self.wake_waiting();
    }

    /// Notes a chunk that is about to be loaded.
    pub(in crate::queue) fn chunk_loaded(&mut self, states: &mut MessageStates, first: u64) {
        self.retention.add_loaded(states, first, self.readers.len());
        self.wake_waiting();
    }

    /// Takes over deliveries of the previous leader.
    pub(in crate::queue) fn recover_deliveries(
        &mut self,
        core: &mut Core,
        id: ConsumerId,
        ranges: &[SeqRange],
    ) {
        let count = self.readers.get_mut(&id).map_or(0, |reader| reader.recover(ranges));
        core.consumers.recover_unacked(id, count);
    }

    pub(in crate::queue) fn add_consumer(
        &mut self,
        core: &mut Core,
        mut spec: ConsumerSpec,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(arguments) = spec.stream.take() else {
            return debug_unreachable!("the consumer of a stream has stream arguments");
        };
        let (id, offset, name) = (spec.id, offset_of(&core.states, arguments.start), arguments.name.clone());
        if !matches!(arguments.start, StreamStart::TimeMs(_)) {
            effects.push(Effect::StreamPosition(id, offset));
        }
        if let Some((reader, name)) = self.readers.get_mut(&id).zip(name.as_deref()) {
            // The node of a consumer that has got messages asks for the offset after them. That also counts if the consumer
            // has lost its active role with a link: the leader that took its deliveries back may not have committed
            // that, and these messages would then be repeated without the flag.
            let received_below = if spec.delivered > 0 { offset } else { 0 };
            reader.resume(*arguments, received_below.max(names::delivered_below(&core.states, name)));
        } else {
            self.readers.insert(id, Reader::new(id, *arguments, offset));
        }
        if let Some(name) = &name {
            self.names.join(name, &spec);
        }
        core.consumers.add(spec);
        if let Some(name) = &name {
            self.elect(core, name, now_ms);
        }
        self.wake(id);
    }

    pub(in crate::queue) fn settle(
        &mut self,
        core: &mut Core,
        id: ConsumerId,
        ranges: &[SeqRange],
        settlement: Settlement,
        now_ms: u64,
    ) {
        let requeues = !settlement.is_final();
        // The reader is gone if its consumer was cancelled. A stream keeps its messages anyway.
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let count = reader.settle(ranges, requeues);
        reader.log_passed(core);
        core.consumers.release(id, count);
        core.counters.messages.ack += if requeues { 0 } else { count };
        if let Some(name) = reader.name().filter(|_| reader.is_paused()).map(str::to_owned) {
            self.elect(core, &name, now_ms);
        }
        self.names.store_soon(now_ms);
        self.wake(id);
    }

    pub(in crate::queue) fn wake(&mut self, id: ConsumerId) {
        if self.readers.get_mut(&id).is_some_and(Reader::enter_turns) {
            self.turns.push_back(id);
        }
    }

    pub(in crate::queue) fn wake_waiting(&mut self) {
        while let Some(id) = self.waiting.pop() {
            if let Some(reader) = self.readers.get_mut(&id) {
                reader.end_waiting();
            }
            self.wake(id);
        }
    }

    fn remove_reader(&mut self, id: ConsumerId) {
        self.readers.remove(&id);
        self.waiting.retain(|other| *other != id);
    }

    /// Counts new messages.
    pub(in crate::queue) fn add(&mut self, first: u64, batch: &Batch) {
        self.retention.add(first, batch);
        self.wake_waiting();
    }

    /// Returns the offset from which consumers must not receive messages yet.
    fn visible_end(&self, states: &MessageStates) -> u64 {
        let reserved = states.store.reserved().map(|seqs| seqs.start);
        reserved.chain(self.unsynced.front().copied()).fold(retained_offsets(states).end, u64::min)
    }

    /// Whether an active consumer has not examined all messages that it can see.
    pub(super) fn is_behind(&self, id: ConsumerId, states: &MessageStates) -> bool {
        let reader = self.readers.get(&id).filter(|reader| !reader.is_paused());
        let next = reader.and_then(|reader| states.lanes().get(0).next_alive(reader.next_offset()));
        next.is_some_and(|(_, offset)| offset < self.visible_end(states))
    }

    /// Delivers messages, and does everything else that is due.
    pub(in crate::queue) fn work(
        &mut self,
        core: &mut Core,
        may_deliver: bool,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let (end, mut examined) = (self.visible_end(&core.states), 0);
        while examined < MESSAGES_PER_STEP
            && may_deliver
            && let Some(id) = self.turns.pop_front()
        {
            // The consumer may have been cancelled since it got its turn.
            let Some(reader) = self.readers.get_mut(&id) else { continue };
            let turn = reader.take_turn(core, end, effects);
            self.missed += turn.missed;
            examined += turn.examined;
            self.waiting.extend(turn.begins_waiting.then_some(id));
            if turn.examined + turn.missed > 0 {
                self.names.store_soon(now_ms);
                self.wake(id);
            }
        }
        self.store_due_offsets(core, now_ms);
        if self.retention.enforce(core, end, now_ms) {
            // A consumer may wait for a chunk that no longer exists.
            self.wake_waiting();
        }
    }

    pub(in crate::queue) fn due_at_ms(&self, may_deliver: bool) -> u64 {
        if !self.turns.is_empty() && may_deliver {
            0
        } else {
            self.retention.due_at_ms().min(self.names.due_at_ms())
        }
    }

    pub(in crate::queue) fn spill_candidates(
        &mut self,
        states: &MessageStates,
        bytes: usize,
    ) -> Vec<SegmentPosition> {
        self.retention.spill_candidates(states, bytes)
    }

    /// Drops loaded messages until the stream needs at most `bytes_max`, but keeps the next ones of each consumer.
    pub(in crate::queue) fn shrink_loaded(&self, states: &mut MessageStates, bytes_max: usize) {
        let active = self.readers.values().filter(|reader| !reader.is_paused());
        let next = active.filter_map(|reader| states.lanes().get(0).next_alive(reader.next_offset()));
        let mut offsets: Vec<_> = next.map(|(_, offset)| offset).collect();
        offsets.sort_unstable();
        self.retention.shrink_loaded(states, &offsets, bytes_max);
    }

    /// Returns `None` if all consumers and stored offsets are at the end.
    pub(in crate::queue) fn last_reader(&self, states: &MessageStates, now_ms: u64) -> Option<LastReader> {
        let unnamed = self.readers.iter().filter(|(_, reader)| reader.name().is_none());
        let unnamed = unnamed.map(|(id, reader)| (reader.cursor(), None, Some(*id)));
        let stored = states.store.tables().offsets().iter();
        let stored = stored.map(|(name, stored)| (stored.offset, Some(name), None));
        let (offset, name, consumer) = unnamed.chain(stored).min()?;
        let (lag, arrived_ms) = measure_lags(states)(offset);
        Some(LastReader { name: name.cloned(), consumer, lag, lag_ms: now_ms.saturating_sub(arrived_ms?) })
    }

    pub(in crate::queue) fn stats(
        &self,
        states: &MessageStates,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> StreamStats {
        let first_offset = retained_offsets(states).start;
        StreamStats {
            first_offset,
            committed_offset: i64::try_from(self.visible_end(states)).unwrap_or(i64::MAX) - 1,
            first_timestamp: states.store.arrival_ms(first_offset).map(to_unix_ms),
            segments: states.lanes().get(0).segments().len() as u64,
            stream_bytes: self.retention.bytes(),
            missed_messages: self.missed,
        }
    }
}

/// Returns the offsets of the retained messages and of those in commits that have not ended.
fn retained_offsets(states: &MessageStates) -> std::ops::Range<u64> {
    let lane = states.lanes().get(0);
    let first = lane.next_alive(0).map_or_else(|| lane.next_seq(), |(_, first)| first);
    states.store.reserved().map(|seqs| seqs.start).fold(first, u64::min)..lane.next_seq()
}

/// Returns the retained offsets without those that were skipped.
fn used_offsets(states: &MessageStates) -> Vec<std::ops::Range<u64>> {
    let lane = states.lanes().get(0);
    let mut runs: Vec<std::ops::Range<u64>> = Vec::new();
    let all = retained_offsets(states);
    if all.end.saturating_sub(all.start) == lane.alive() {
        runs.push(all);
    } else {
        for segment in lane.segments() {
            match runs.last_mut().filter(|run| run.end == segment.first()) {
                Some(run) => run.end = segment.end(),
                None => runs.push(segment.first()..segment.end()),
            }
        }
    }
    runs
}

/// Returns a function that gives the number of messages from an offset on, and the arrival time of the first one. A
/// difference of offsets would also count those that a restore has left unused.
fn measure_lags(states: &MessageStates) -> impl Fn(u64) -> (u64, Option<u64>) {
    let lane = states.lanes().get(0);
    let runs = used_offsets(states);
    move |offset| {
        let Some((_, next)) = lane.next_alive(offset) else { return (0, None) };
        (
            runs.iter().map(|run| run.end.saturating_sub(run.start.max(next))).sum(),
            states.store.arrival_ms(next),
        )
    }
}

/// Returns the offset for a start. For a time it is the start of a segment, so that no chunk must be read.
pub(in crate::queue) fn offset_of(states: &MessageStates, start: StreamStart) -> u64 {
    let (all, segments) = (retained_offsets(states), &states.lanes().get(0).segments());
    let offset = match start {
        StreamStart::Offset(offset) => offset,
        StreamStart::BeforeEnd(0) => all.end,
        StreamStart::BeforeEnd(mut count) => {
            let within = |run: std::ops::Range<u64>| {
                let taken = count.min(run.end - run.start);
                count -= taken;
                (count == 0).then_some(run.end - taken)
            };
            used_offsets(states).into_iter().rev().find_map(within).unwrap_or(all.start)
        }
        StreamStart::TimeMs(at_ms) => {
            let earlier =
                segments.partition_point(|segment| segment.span() > 0 && segment.first_enqueued_ms() < at_ms);
            segments.get(earlier.saturating_sub(1)).map_or(0, |segment| segment.first())
        }
    };
    offset.clamp(all.start, all.end)
}
