//! A queue with a log and a cold store. Unlike `TestQueue` it expects no particular order of deliveries.

use std::collections::{BTreeMap, VecDeque};

use proptest::prelude::*;

use super::{Numbered, number_of};
use crate::broker::arguments::StreamConsumer;
use crate::broker::batch::Batch;
use crate::broker::exit::Exit;
use crate::broker::queue::tests::test_queue::{consumer, load_due_messages, read_chunk, store_chunk};
use crate::broker::queue::{
    ChunkWrite, ConsumerId, ConsumerSpec, Effect, FeatureStats, MemoryPressure, Operation, OperationResult,
    Options, Queue, QueueCommand, Settlement,
};

/// Something that happens to a queue without its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Incident {
    Spill,
    Checkpoint,
    Crash,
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
}

#[derive(Default)]
pub(super) struct StoredQueue {
    pub(super) queue: Queue,
    pub(super) now_ms: u64,
    pub(super) received: VecDeque<Received>,
    /// Numbers of the messages that were dead-lettered or have left their exchange.
    pub(super) sent: Vec<u64>,
    pub(super) other_effects: Vec<Effect>,
    pub(super) log: Vec<Effect>,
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
        let queue = &self.queue;
        assert_eq!(
            queue.states.messages.alive,
            queue.states.ready() + queue.states.unacked() + queue.states.withheld().len() as u64
        );
        effects.into_iter().for_each(|effect| self.carry_out(effect));
    }

    fn carry_out(&mut self, effect: Effect) {
        match &effect {
            Effect::Deliver(delivery) | Effect::DeliverCopies(delivery) => {
                self.received.extend(delivery.entries.iter().map(|entry| Received {
                    consumer: delivery.consumer,
                    seq: entry.seq,
                    number: number_of(&delivery.data[entry.offset as usize..]),
                }));
            }
            Effect::LogEnqueue { .. }
            | Effect::LogIds(_)
            | Effect::LogSettle(_)
            | Effect::LogRequeues(_)
            | Effect::LogRetries(_) => self.log.push(effect),
            Effect::DeadLetter { record, .. } => {
                self.sent.push(number_of(record));
                self.requests.push_back(effect);
            }
            Effect::LoadChunk(_) | Effect::LoadDueMessages(_) | Effect::AwaitSync => {
                self.requests.push_back(effect);
            }
            Effect::DeleteChunk(first) => drop(self.chunks.remove(first)),
            _ => self.other_effects.push(effect),
        }
    }

    /// Publishes one batch. Returns the positions of rejected messages.
    pub(super) fn publish(&mut self, messages: impl IntoIterator<Item = Numbered>) -> Vec<u32> {
        let before = self.other_effects.len();
        self.apply(QueueCommand::Enqueue(self.batch(messages)));
        let rejected = self.other_effects[before..].iter().flat_map(|effect| match effect {
            Effect::PublishRejected { position, count, .. } => *position..position + count,
            _ => 0..0,
        });
        rejected.collect()
    }

    /// Commits a transaction without logging its messages. Returns whether the queue accepts it.
    pub(super) fn commit(&mut self, messages: impl IntoIterator<Item = Numbered>) -> bool {
        let Ok(parts) = self.queue.reserve(&self.batch(messages), 0) else { return false };
        parts.into_iter().for_each(|(first, part)| self.apply(QueueCommand::FillReservation(first, part)));
        true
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
        effects.into_iter().for_each(|effect| self.carry_out(effect));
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
            Incident::Spill => {
                let writes = self.queue.spill(usize::MAX, MemoryPressure::High, self.now_ms);
                self.store(writes, true);
            }
            Incident::Checkpoint => {
                let row = self.row.insert(self.queue.row());
                self.queue.append_ids(row);
                let writes = self.queue.checkpoint();
                self.store(writes, false);
                // As in the broker, the replay may begin before the checkpoint.
                self.log.drain(..self.checkpointed);
                self.checkpointed = self.log.len();
            }
        }
    }

    fn store(&mut self, writes: Vec<ChunkWrite>, is_spilling: bool) {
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
        self.crash();
        self.queue.begin_delivery_recovery();
        self.consume(id, 0, None);
        self.apply(QueueCommand::RecoverDeliveries(id, held.iter().map(|held| (held.seq, 1)).collect()));
        self.received = held;
        self.apply(QueueCommand::DeliveriesRecovered);
    }

    fn crash(&mut self) {
        let options = std::mem::take(&mut self.queue).options;
        let queue = &mut self.queue;
        self.row.iter().for_each(|row| queue.restore_row(row).unwrap());
        self.chunks.iter().for_each(|(first, chunk)| queue.restore_chunk(*first, &chunk.descriptor).unwrap());
        for effect in &self.log {
            match effect {
                Effect::LogEnqueue { first, records, ids, .. } => {
                    assert!(ids.is_empty() || queue.replay_ids(ids).is_some());
                    queue.replay_enqueue(*first, &Batch::parse(records.clone()).unwrap());
                }
                Effect::LogIds(ids) => queue.replay_ids(ids).unwrap(),
                Effect::LogSettle(ranges) => queue.replay_settle(ranges),
                Effect::LogRequeues(runs) => queue.replay_requeues(runs),
                Effect::LogRetries(runs) => queue.replay_retries(runs),
                other => panic!("not a log record: {other:?}"),
            }
        }
        self.now_ms += 1;
        queue.set_options(options);
        queue.finish_recovery(None, self.now_ms);
        self.requests.clear();
        self.received.clear();
        self.apply(QueueCommand::Tick);
    }
}
