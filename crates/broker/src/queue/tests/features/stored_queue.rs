//! A queue with a log, a cold store and a follower. Unlike `TestQueue` it expects no particular order of deliveries.
//!
//! After each command the follower must equal the queue, and so must the queue after each crash.

use std::collections::{BTreeMap, VecDeque};

use proptest::prelude::*;

use super::{Numbered, number_of};
use crate::arguments::StreamConsumer;
use crate::batch::Batch;
use crate::exit::Exit;
use crate::named::{Refusal, Request};
use crate::queue::tests::disk;
use crate::queue::tests::test_queue::{consumer, load_due_messages, read_chunk, store_chunk};
use crate::queue::{
    Changes, ChunkWrite, CommitPart, ConsumerId, ConsumerSpec, Delivered, Effect, FeatureStats, Forwards,
    MemoryPressure, Operation, OperationResult, Options, PartRefusal, Queue, QueueCommand, Reserved,
    Settlement,
};
use crate::source::Source;

/// Something that happens to a queue without its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    Spill,
    Checkpoint,
    Crash,
    /// A crash that loses this number of log records, as far as they are not synced.
    PowerFailure(usize),
    /// This number of milliseconds passes, and the disk answers all requests.
    Wait(u64),
}

pub(super) fn incident() -> impl Strategy<Value = Incident> {
    prop_oneof![
        2 => Just(Incident::Spill),
        2 => Just(Incident::Checkpoint),
        1 => Just(Incident::Crash),
        5 => (0..300u64).prop_map(Incident::Wait),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) consumer: ConsumerId,
    pub(super) seq: u64,
    pub(super) number: u64,
    pub(super) is_redelivered: bool,
}

#[derive(Default)]
pub(super) struct StoredQueue {
    pub(super) queue: Queue,
    pub(super) now_ms: u64,
    pub(super) received: VecDeque<Received>,
    /// Numbers of the messages that were dead-lettered or have left their exchange.
    pub(super) sent: Vec<u64>,
    pub(super) other_effects: Vec<Effect>,
    /// Number of chunks that the queue has requested.
    pub(super) loads: usize,
    pub(super) log: Vec<Changes>,
    /// The state after each of these records, unless it was too large to compare.
    outlines: Vec<Option<String>>,
    /// The cold store depends on this number of records, so a crash cannot lose them.
    synced: usize,
    follower: Queue,
    /// Length of the log after the last checkpoint.
    checkpointed: usize,
    row: Option<Vec<u8>>,
    chunks: BTreeMap<u64, ChunkWrite>,
    requests: VecDeque<Effect>,
}

impl StoredQueue {
    pub(super) fn new(options: Options) -> Self {
        let now_ms = 1_800_000_000_000;
        let mut stored = Self { queue: Queue::new(options, now_ms), now_ms, ..Self::default() };
        stored.wait(0);
        stored
    }

    pub(super) fn apply(&mut self, command: QueueCommand) {
        let mut effects = Vec::new();
        self.queue.apply(command, self.now_ms, &mut effects);
        self.finish_command(effects);
    }

    pub(super) fn change_waiting(&mut self, request: &Request) -> Result<(), Refusal> {
        let mut effects = Vec::new();
        let result = self.queue.change_waiting(request, self.now_ms, &mut effects);
        self.finish_command(effects);
        result
    }

    pub(super) fn finish_command(&mut self, effects: Vec<Effect>) {
        assert!(
            disk::records(effects.get(1..).unwrap_or_default()).next().is_none(),
            "one record must come first"
        );
        effects.into_iter().for_each(|effect| self.carry_out(effect));
        if let Some(outline) = self.outline(&self.queue) {
            crate::queue::invariants::check(&self.queue.core.states);
            assert_eq!(Some(outline), self.outline(&self.follower), "the follower differs");
        }
    }

    /// A queue that is not replicated skips message numbers without a log record.
    fn outline(&self, queue: &Queue) -> Option<String> {
        let is_small =
            self.queue.stored_count() + self.queue.core.states.store.tables().producers().count() < 200;
        let outline = (is_small && self.log.len() < 1000).then(|| queue.outline())?;
        let length = if self.queue.core.options.replicated { None } else { outline.find("next numbers") };
        Some(outline[..length.unwrap_or(outline.len())].to_owned())
    }

    fn append(&mut self, changes: Changes) {
        disk::replay(&mut self.follower, &changes);
        self.log.push(changes);
        self.outlines.push(self.outline(&self.follower));
    }

    fn carry_out(&mut self, effect: Effect) {
        match &effect {
            Effect::Deliver(delivery) | Effect::DeliverCopies(delivery) => {
                self.received.extend(delivery.entries.iter().map(|entry| Received {
                    consumer: delivery.consumer,
                    seq: entry.seq,
                    is_redelivered: entry.redelivered,
                    number: number_of(&delivery.data[entry.offset as usize..]),
                }));
            }
            Effect::Log(changes) => self.append(changes.clone()),
            Effect::DeadLetter { record, .. } => {
                self.sent.push(number_of(record));
                self.requests.push_back(effect);
            }
            Effect::LoadChunk(_) | Effect::LoadDueMessages(_) | Effect::AwaitSync => {
                self.loads += usize::from(matches!(effect, Effect::LoadChunk(_)));
                self.requests.push_back(effect);
            }
            Effect::DeleteChunk(first) => {
                self.chunks.remove(first);
                self.synced = self.log.len();
            }
            _ => self.other_effects.push(effect),
        }
    }

    /// Publishes one batch. Returns the positions of rejected messages.
    pub(super) fn publish(&mut self, messages: impl IntoIterator<Item = Numbered>) -> Vec<u32> {
        self.rejected_by(QueueCommand::Enqueue(self.batch(messages), Source::Publisher))
    }

    /// Applies a command, and returns the positions that it rejects.
    pub(super) fn rejected_by(&mut self, command: QueueCommand) -> Vec<u32> {
        let before = self.other_effects.len();
        self.apply(command);
        let rejected = self.other_effects[before..].iter().flat_map(|effect| match effect {
            Effect::PublishRejected { position, count, .. } => *position..position + count,
            _ => 0..0,
        });
        rejected.collect()
    }

    /// Commits a transaction with these messages. Returns whether the queue accepts it.
    pub(super) fn commit(&mut self, messages: impl IntoIterator<Item = Numbered>) -> bool {
        let part = CommitPart { batch: self.batch(messages), settlements: Vec::new(), prepares_for: None };
        self.reserve(part, Forwards::default()).map(|reserved| self.finish_commit(reserved)).is_ok()
    }

    pub(super) fn reserve(&mut self, part: CommitPart, forwards: Forwards) -> Result<Reserved, PartRefusal> {
        let mut effects = Vec::new();
        let reserved = self.queue.reserve(part, forwards, self.now_ms, &mut effects);
        self.finish_command(effects);
        reserved
    }

    pub(super) fn abandon(&mut self, token: u64) -> bool {
        let mut effects = Vec::new();
        let has_failed = self.queue.abandon(token, self.now_ms, &mut effects);
        self.finish_command(effects);
        has_failed
    }

    pub(super) fn finish_commit(&mut self, reserved: Reserved) {
        reserved.changes.into_iter().for_each(|changes| self.append(changes));
        self.apply(QueueCommand::Commit(reserved.number));
    }

    pub(super) fn batch(&self, messages: impl IntoIterator<Item = Numbered>) -> Batch {
        let mut records = Vec::new();
        messages.into_iter().for_each(|message| message.encode(self.now_ms, &mut records));
        Batch::parse(records.into()).unwrap()
    }

    pub(super) fn consume(&mut self, id: ConsumerId, prefetch: u16, stream: Option<StreamConsumer>) {
        self.apply(QueueCommand::Consume(ConsumerSpec {
            stream: stream.map(Box::new),
            ..consumer(id, prefetch)
        }));
    }

    pub(super) fn ack(&mut self, received: Received) {
        self.apply(QueueCommand::Settle(Settlement::Ack, received.consumer, vec![(received.seq, 1)]));
    }

    /// Acknowledges deliveries until there are no more. Returns their numbers.
    pub(super) fn drain(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.ack_next()).collect()
    }

    pub(super) fn ack_next(&mut self) -> Option<u64> {
        self.wait(0);
        let received = self.received.pop_front()?;
        self.ack(received);
        Some(received.number)
    }

    pub(super) fn inspect(&mut self, operation: Operation) -> OperationResult {
        let mut effects = Vec::new();
        let result = self.queue.operate(operation, Vec::new(), self.now_ms, &|at_ms| at_ms, &mut effects);
        self.finish_command(effects);
        result
    }

    pub(super) fn stats(&self) -> FeatureStats {
        *self.queue.feature_stats(self.now_ms, &|at_ms| at_ms).unwrap()
    }

    /// Lets time pass and answers all requests. The queue gets a tick only if it asks for one.
    pub(super) fn wait(&mut self, time_ms: u64) {
        self.now_ms += time_ms;
        for _ in 0..100_000 {
            let command = match self.requests.pop_front() {
                Some(Effect::LoadChunk(first)) => match self.chunks.get(&first) {
                    Some(chunk) => QueueCommand::ChunkLoaded(first, read_chunk(chunk)),
                    None => continue,
                },
                Some(Effect::LoadDueMessages(request)) => load_due_messages(&self.chunks, request),
                Some(Effect::DeadLetter { seq, .. }) => {
                    QueueCommand::DeadLettered(vec![seq], Exit::DeadLettered)
                }
                Some(_) => QueueCommand::Synced,
                None if self.queue.next_due_at_ms().is_some_and(|at_ms| at_ms <= self.now_ms) => {
                    QueueCommand::Tick
                }
                None => return,
            };
            self.apply(command);
        }
        panic!("the queue never stops working");
    }

    pub(super) fn undergo(&mut self, incident: Incident) {
        match incident {
            Incident::Wait(time_ms) => self.wait(time_ms),
            Incident::Crash => self.crash(),
            Incident::PowerFailure(lost) => {
                // The outline before the first record is not known.
                let kept = self.log.len().saturating_sub(lost).max(self.synced).max(1);
                self.log.truncate(kept);
                self.outlines.truncate(kept);
                self.crash();
            }
            // Every other time, the queue keeps a window of its next messages.
            Incident::Spill => self.spill_within(self.log.len() % 2 * 1024),
            Incident::Checkpoint => {
                self.row = Some(disk::with_tables(self.queue.row(), &mut self.queue));
                let writes = self.queue.checkpoint();
                self.store(writes, false);
                // As in the broker, the replay may begin before the checkpoint.
                self.log.drain(..self.checkpointed);
                self.outlines.drain(..self.checkpointed);
                (self.checkpointed, self.synced) = (self.log.len(), self.log.len());
            }
        }
    }

    /// Answers the oldest request for a chunk as the cold store does if the chunk is damaged.
    pub(super) fn lose_requested_chunk(&mut self) {
        let Some(Effect::LoadChunk(first)) = self.requests.pop_front() else {
            panic!("no chunk was requested")
        };
        self.apply(QueueCommand::ChunkLost(first));
    }

    /// Spills all messages that do not fit into this share of memory.
    pub(super) fn spill_within(&mut self, share_bytes: usize) {
        self.queue.set_memory_share(share_bytes);
        let writes = self.queue.spill(usize::MAX, MemoryPressure::High, self.now_ms);
        self.store(writes, true);
    }

    fn store(&mut self, writes: Vec<ChunkWrite>, is_spilling: bool) {
        self.synced = self.log.len();
        for write in writes {
            if is_spilling || !write.parts.is_empty() {
                self.queue.chunk_stored(write.first, is_spilling, self.now_ms);
            }
            store_chunk(&mut self.chunks, write);
        }
    }

    /// A new leader takes over, and the consumer keeps its deliveries.
    pub(super) fn fail_over(&mut self, id: ConsumerId) {
        let held = std::mem::take(&mut self.received);
        self.change_leader();
        self.consume(id, 0, None);
        self.apply(QueueCommand::RecoverDeliveries(id, held.iter().map(|held| (held.seq, 1)).collect()));
        self.received = held;
        self.apply(QueueCommand::DeliveriesRecovered);
    }

    /// Like [`Self::change_leader`], after a clean stop that may log this number of exceptions.
    pub(super) fn hand_over(&mut self, mut ranges_max: usize) {
        let delivered = self.queue.delivered(&mut ranges_max);
        self.restore(Some(&delivered));
        self.queue.begin_delivery_recovery();
    }

    /// A new leader takes over, and waits for the reports of the deliveries.
    pub(super) fn change_leader(&mut self) {
        self.restore(None);
        self.queue.begin_delivery_recovery();
    }

    fn crash(&mut self) {
        self.restore(None);
        self.apply(QueueCommand::Tick);
    }

    fn restore(&mut self, delivered: Option<&Delivered>) {
        let recover = || {
            let mut queue = disk::restore(self.row.as_deref(), &self.chunks);
            self.log.iter().for_each(|changes| disk::replay(&mut queue, changes));
            queue.set_options(self.queue.core.options.clone());
            queue
        };
        let (queue, follower) = (recover(), recover());
        if let Some((expected, actual)) = self.outlines.last().cloned().flatten().zip(self.outline(&queue)) {
            assert_eq!(actual, expected, "the recovered queue differs");
        }
        (self.queue, self.follower, self.synced) = (queue, follower, self.log.len());
        self.now_ms += 1;
        self.queue.finish_recovery(delivered, self.now_ms);
        self.requests.clear();
        self.received.clear();
    }
}
