//! Random histories. [`TestQueue::apply`] checks the invariants after every command.

use crate::queue::{BASIC_GET_CONSUMER, MemoryPressure, Options, Priorities, QueueCommand, Settlement};

use std::sync::Arc;

use proptest::prelude::*;

use super::test_queue::{ExpectedState, TestQueue, message};
use crate::arguments::{Overflow, QueueType, RetrySettings, RetryType};
use crate::batch::Message;

/// Maximum retry delay in these histories.
const RETRY_MAX_MS: u64 = 1000;

/// A random event. Indices are taken modulo the number of candidates.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Publish {
        count: usize,
        size: usize,
        persistent: u8,
        after_ms: Option<u64>,
        priorities: u32,
    },
    Consume {
        prefetch: u16,
        no_ack: bool,
        priority: i32,
        shares: bool,
        window_bytes: u64,
    },
    Cancel(usize),
    Settle {
        pick: usize,
        from: usize,
        count: usize,
        settlement: Settlement,
    },
    Get,
    Purge,
    CompleteDeadLetters(usize),
    RefillWindow(usize, u64),
    Reserve {
        count: usize,
        size: usize,
        persistent: u8,
        after_ms: Option<u64>,
        priorities: u32,
    },
    Commit(usize),
    Fill,
    Release(usize),
    Advance(u64),
    Spill(usize),
    FinishWrites(usize),
    LoadChunk,
    BeginCheckpoint,
    Checkpoint,
    /// A policy changes the options.
    Change(Box<Options>),
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let settlement = prop_oneof![
        4 => Just(Settlement::Ack),
        3 => Just(Settlement::Requeue),
        2 => Just(Settlement::Fail),
        2 => Just(Settlement::Reject)
    ];
    let size = prop_oneof![3 => 0usize..200, 1 => 3000usize..9000];
    let window_bytes = prop_oneof![Just(1 << 40), 1u64..5000];
    let short_ms = prop::option::weighted(0.2, 0u64..300);
    let after_ms =
        prop_oneof![4 => Just(None), 1 => prop_oneof![0u64..300, 600_000u64..1_500_000].prop_map(Some)];
    prop_oneof![
        12 => (1usize..6, size, any::<u8>(), after_ms, prop_oneof![Just(0), any::<u32>()])
            .prop_map(|(count, size, persistent, after_ms, priorities)| {
                Step::Publish { count, size, persistent, after_ms, priorities }
            }),
        3 => (0u16..4, prop::bool::weighted(0.2), 0i32..2, any::<bool>(), window_bytes)
            .prop_map(|(prefetch, no_ack, priority, shares, window_bytes)| {
                Step::Consume { prefetch, no_ack, priority, shares, window_bytes }
            }),
        1 => any::<usize>().prop_map(Step::Cancel),
        12 => (any::<usize>(), any::<usize>(), 1usize..8, settlement)
            .prop_map(|(pick, from, count, settlement)| Step::Settle { pick, from, count, settlement }),
        3 => Just(Step::Get),
        1 => prop::bool::weighted(0.3).prop_map(|purge| if purge { Step::Purge } else { Step::Get }),
        3 => (1usize..4).prop_map(Step::CompleteDeadLetters),
        2 => (any::<usize>(), 1u64..9000).prop_map(|(pick, bytes)| Step::RefillWindow(pick, bytes)),
        3 => (1usize..6, 0usize..200, any::<u8>(), short_ms, prop_oneof![Just(0), any::<u32>()])
            .prop_map(|(count, size, persistent, after_ms, priorities)| {
                Step::Reserve { count, size, persistent, after_ms, priorities }
            }),
        3 => any::<usize>().prop_map(Step::Commit),
        3 => Just(Step::Fill),
        1 => any::<usize>().prop_map(Step::Release),
        4 => prop_oneof![3 => 0u64..120, 1 => 100_000u64..700_000].prop_map(Step::Advance),
        3 => prop_oneof![1usize..50_000, Just(usize::MAX)].prop_map(Step::Spill),
        4 => (1usize..5).prop_map(Step::FinishWrites),
        6 => Just(Step::LoadChunk),
        1 => Just(Step::BeginCheckpoint),
        2 => Just(Step::Checkpoint),
    ]
}

fn step_or_change() -> impl Strategy<Value = Step> {
    prop_oneof![12 => step(), 1 => options(false).prop_map(|options| Step::Change(Box::new(options)))]
}

pub(super) fn options(durable: bool) -> impl Strategy<Value = Options> {
    let ttl = prop_oneof![4 => Just(None), 1 => prop_oneof![Just(0u64), 50u64..300].prop_map(Some)];
    let plain = (ttl, any::<bool>(), prop::bool::weighted(0.2), delivery_limit());
    let max_priority =
        prop_oneof![1 => Just(None), 1 => prop_oneof![Just(0u8), 1u8..12, Just(255)].prop_map(Some)];
    (plain, limits(), retry(), max_priority).prop_map(move |(plain, limits, retry, max_priority)| {
        let (message_ttl_ms, dead_letters, single_active_consumer, delivery_limit) = plain;
        let limits =
            Options { durable, priorities: max_priority.map(Priorities::up_to), ..limits }.with(|settings| {
                settings.message_ttl_ms = message_ttl_ms;
                settings.retry = retry;
            });
        let is_quorum = single_active_consumer && message_ttl_ms.is_none();
        let queue_type = if is_quorum { QueueType::Quorum } else { QueueType::Classic };
        Options { dead_letters, ..limits }.with(|settings| {
            settings.single_active_consumer = single_active_consumer;
            settings.queue_type = queue_type;
            settings.delivery_limit = delivery_limit;
        })
    })
}

fn retry() -> impl Strategy<Value = RetrySettings> {
    let kind = prop_oneof![Just(RetryType::All), Just(RetryType::Failed), Just(RetryType::Returned)];
    let settings = (kind, 1u64..300, prop::option::of(1u64..500), prop::option::of(1001u64..3000), 0u8..50);
    let retry = settings.prop_map(|(kind, min_ms, max_ms, multiplier_milli, jitter)| RetrySettings {
        kind: Some(kind),
        min_ms: Some(min_ms),
        max_ms,
        multiplier_milli: multiplier_milli.filter(|_| max_ms.is_some()),
        jitter_percent: Some(jitter),
    });
    prop_oneof![1 => Just(RetrySettings::default()), 1 => retry]
}

fn delivery_limit() -> impl Strategy<Value = Option<u64>> {
    prop_oneof![2 => Just(None), 2 => (0u64..4).prop_map(Some), 1 => Just(Some(u64::MAX))]
}

fn limits() -> impl Strategy<Value = Options> {
    let length = prop_oneof![3 => Just(None), 2 => (0u64..12).prop_map(Some)];
    let bytes =
        prop_oneof![3 => Just(None), 1 => (0u64..600).prop_map(Some), 2 => (5000u64..60_000).prop_map(Some)];
    let overflow = prop_oneof![
        Just(Overflow::DropHead),
        Just(Overflow::RejectPublish),
        Just(Overflow::RejectPublishDlx)
    ];
    (length, bytes, overflow).prop_map(|(max_length, max_length_bytes, overflow)| {
        Options::default().with(|settings| {
            settings.max_length = max_length;
            settings.max_length_bytes = max_length_bytes;
            settings.overflow = overflow;
        })
    })
}

impl TestQueue {
    /// `checkpoint_start` is the log position at which a checkpoint has begun.
    pub(super) fn step(&mut self, step: Step, checkpoint_start: &mut Option<usize>) {
        match step {
            Step::Publish { count, size, persistent, after_ms, priorities } => {
                self.publish_random(count, size, self.as_stored(persistent), after_ms, priorities);
            }
            Step::Consume { prefetch, no_ack, priority, shares, window_bytes } => {
                let id = self.specs.len() as u64 + 1;
                let shared = if shares { Arc::clone(&self.shared) } else { Arc::default() };
                self.consume(id, |spec| {
                    (spec.prefetch, spec.no_ack, spec.priority) = (prefetch, no_ack, priority);
                    (spec.channel, spec.shared, spec.window_bytes) =
                        (shares.then_some((1, 1)), shared, window_bytes);
                });
            }
            Step::Cancel(pick) if !self.specs.is_empty() => self.cancel(self.pick(pick)),
            Step::Settle { pick, from, count, settlement } => {
                self.settle_random(pick, from, count, settlement);
            }
            Step::Get => self.apply(QueueCommand::Get { no_ack: false }),
            Step::Purge => self.purge(),
            Step::CompleteDeadLetters(count) => self.complete_dead_letters(count),
            Step::RefillWindow(pick, bytes) if !self.specs.is_empty() => {
                self.apply(QueueCommand::RefillWindow(self.pick(pick), bytes));
            }
            Step::Reserve { count, size, persistent, after_ms, priorities } => {
                self.reserve_random(count, size, self.as_stored(persistent), after_ms, priorities);
            }
            Step::Commit(pick) => self.commit(pick),
            Step::Fill => drop(self.fill()),
            Step::Release(pick) => self.release(pick),
            Step::Advance(time_ms) => self.advance(time_ms),
            Step::Spill(bytes_to_free) => {
                let pressure =
                    if bytes_to_free % 2 == 0 { MemoryPressure::Normal } else { MemoryPressure::High };
                // Small shares leave windows of one or a few messages.
                let share_bytes = [0, 1024, 20_000, 8 << 20][bytes_to_free / 2 % 4];
                self.spill_within(share_bytes, pressure, bytes_to_free);
            }
            Step::FinishWrites(count) => self.finish_writes(count),
            Step::LoadChunk => drop(self.load_chunk() || self.load_due_messages()),
            Step::BeginCheckpoint if self.options.durable => {
                *checkpoint_start = Some(self.events.len());
                self.transactions.begin_checkpoint();
            }
            Step::Checkpoint if self.options.durable => {
                self.checkpoint(checkpoint_start.take().unwrap_or(self.events.len()));
            }
            Step::Change(options) => self.change(
                Options { durable: self.options.durable, priorities: self.options.priorities, ..*options }
                    .with(|settings| {
                        settings.single_active_consumer = self.options.settings.single_active_consumer;
                        settings.delivery_limit = self.options.settings.delivery_limit;
                        settings.retry = self.options.settings.retry;
                    }),
            ),
            Step::Cancel(_) | Step::RefillWindow(..) | Step::BeginCheckpoint | Step::Checkpoint => {}
        }
    }

    fn pick(&self, pick: usize) -> u64 {
        (pick % self.specs.len()) as u64 + 1
    }

    /// Returns the bits of the persistent messages. The model expects records as published, and a quorum queue would
    /// make transient ones persistent.
    fn as_stored(&self, persistent: u8) -> u8 {
        if self.options.settings.is_quorum() { u8::MAX } else { persistent }
    }

    fn publish_random(
        &mut self,
        count: usize,
        size: usize,
        persistent: u8,
        after_ms: Option<u64>,
        priorities: u32,
    ) {
        let (now_ms, bodies) = (self.now_ms, self.distinct_bodies(count, size));
        self.publish(&random_messages(&bodies, persistent, after_ms, priorities, now_ms));
    }

    /// Returns bodies that differ from those of neighbouring messages.
    pub(super) fn distinct_bodies(&self, count: usize, size: usize) -> Vec<Vec<u8>> {
        let seed = self.model.len() % 200;
        (0..count).map(|at| vec![u8::try_from(seed + at).unwrap(); size + at]).collect()
    }

    fn settle_random(&mut self, pick: usize, from: usize, count: usize, settlement: Settlement) {
        let consumer = if self.specs.is_empty() {
            BASIC_GET_CONSUMER
        } else {
            pick as u64 % (self.specs.len() as u64 + 1)
        };
        let unacked = self.seqs(ExpectedState::Unacked(consumer));
        if unacked.is_empty() {
            return;
        }
        let from = from % unacked.len();
        self.settle(settlement, consumer, &unacked[from..unacked.len().min(from + count)]);
        for id in 1..=self.specs.len() as u64 {
            self.apply(QueueCommand::Resume(id));
        }
    }

    /// Completes all asynchronous work.
    pub(super) fn finish_all_work(&mut self) {
        self.end_transactions();
        self.finish_writes(usize::MAX);
        self.answer_loads();
        // Messages behind a dropped one, or beyond the limit of a step, need another tick.
        for _ in 0..2 {
            self.advance(0);
            self.answer_loads();
        }
        let mut ticks = 0;
        while self.queue.core.is_enforcing_limits || self.queue.core.has_overdue_messages {
            assert!(ticks < 1000, "the queue never becomes idle");
            ticks += 1;
            if self.queue.core.dead_letters.must_wait(&self.queue.core.states) {
                self.complete_dead_letters(usize::MAX);
            }
            self.advance(0);
            self.answer_loads();
        }
        self.check_nothing_overdue();
    }

    /// Delivers or dead-letters all messages, which proves that none is stuck.
    pub(super) fn drain(&mut self) {
        for consumer in 0..=self.specs.len() as u64 {
            self.cancel(consumer);
            let unacked = self.seqs(ExpectedState::Unacked(consumer));
            self.settle(Settlement::Requeue, consumer, &unacked);
        }
        self.advance(RETRY_MAX_MS);
        let id = self.specs.len() as u64 + 1;
        self.consume(id, |spec| spec.no_ack = true);
        self.finish_all_work();
        self.complete_dead_letters(usize::MAX);
        assert_eq!((self.queue.core.states.store.alive(), self.seqs(ExpectedState::Ready)), (0, vec![]));
        assert!(self.cold.is_empty(), "all chunks must be deleted");
    }
}

pub(super) fn random_messages(
    bodies: &[Vec<u8>],
    persistent: u8,
    after_ms: Option<u64>,
    priorities: u32,
    now_ms: u64,
) -> Vec<Message<'_>> {
    let priority = |at: u8| [0, 0, 1, 2, 5, 9, 200, 255][(priorities >> (3 * at) & 7) as usize];
    let messages = (0..8u8).zip(bodies).map(|(at, body)| Message {
        persistent: persistent >> at & 1 == 1,
        priority: Some(priority(at)),
        due_at_ms: after_ms.filter(|_| at % 2 == 0).map(|after_ms| now_ms + after_ms),
        ..message(body, now_ms)
    });
    messages.collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn no_message_is_lost_or_duplicated(
        options in any::<bool>().prop_flat_map(options),
        limit in 0u16..5,
        steps in prop::collection::vec(step_or_change(), 1..120),
    ) {
        let mut queue = TestQueue::new(options, 1000);
        queue.shared.set_limit(limit);
        let mut checkpoint_start = None;
        for step in steps {
            queue.step(step, &mut checkpoint_start);
        }
        queue.finish_all_work();
        queue.drain();
    }
}
