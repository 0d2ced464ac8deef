//! Cost of a message in its queue: enqueue, delivery, acknowledgement and expiry, with small and large
//! backlogs.

#![expect(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::sync::Arc;

use divan::counter::ItemsCount;
use divan::{Bencher, black_box};
use warren_broker::batch::{Batch, Message};
use warren_broker::queue::{
    ConsumerSpec, Effect, Options, Priorities, Queue, QueueCommand, SeqRange, Settlement, SharedPrefetch,
};
use warren_broker::source::Source;
use warren_protocol::properties::{self, Properties};

/// The allocator of the broker binary, because a queue allocates the data that it delivers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CONSUMER: u64 = 1;
const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const BATCH_SIZES: [u16; 3] = [1, 8, 500];
/// Messages ahead of the measured ones. A backlog a thousand times as large may cost only a deeper search.
const BACKLOGS: [u64; 2] = [1_000, 1_000_000];
/// Messages per batch in benchmarks with a backlog.
const BACKLOG_BATCH_SIZE: u16 = 8;
/// Fixed, because divan would otherwise derive it from the first call, which runs with a cold cache.
const CALLS_PER_SAMPLE: u32 = 100;

fn main() {
    divan::Divan::default().sample_size(CALLS_PER_SAMPLE).config_with_args().main();
}

#[divan::bench(args = BATCH_SIZES)]
fn deliver_no_ack(bencher: Bencher<'_, '_>, count: u16) {
    let mut bench = QueueBench::new();
    bench.consume(true, 0);
    let batch = batch(count, |_| None);
    bencher.counter(ItemsCount::new(count)).bench_local(|| {
        bench.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher));
    });
    bench.check(0, 0);
}

#[divan::bench(args = BATCH_SIZES)]
fn deliver_and_ack(bencher: Bencher<'_, '_>, count: u16) {
    let mut bench = QueueBench::new();
    bench.consume(false, 0);
    let batch = batch(count, |_| None);
    bencher.counter(ItemsCount::new(count)).bench_local(|| {
        bench.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher));
        let delivered = bench.delivered();
        bench.apply(QueueCommand::Settle(Settlement::Ack, CONSUMER, vec![delivered]));
    });
    bench.check(0, 0);
}

/// The arguments are the number of priorities used and the batch size. The queue has 256 priorities, or none
/// if the first argument is 0.
#[divan::bench(args = [(0, 8), (1, 8), (10, 8), (0, 500), (1, 500), (10, 500)])]
fn deliver_and_ack_by_priority(bencher: Bencher<'_, '_>, (priorities, count): (u8, u16)) {
    let mut bench = QueueBench::with_options(Options {
        priorities: (priorities > 0).then_some(Priorities::up_to(255)),
        ..Options::default()
    });
    bench.consume(false, 0);
    let batch =
        batch_of(count, |_| None, |index| u8::try_from(index % u64::from(priorities.max(1))).unwrap());
    bencher.counter(ItemsCount::new(count)).bench_local(|| {
        bench.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher));
        let delivered = bench.delivered_ranges();
        bench.apply(QueueCommand::Settle(Settlement::Ack, CONSUMER, delivered));
    });
    bench.check(0, 0);
}

#[divan::bench(args = BATCH_SIZES)]
fn enqueue_and_expire(bencher: Bencher<'_, '_>, count: u16) {
    expire(bencher, count, 0);
}

/// Messages with a distant due time stay in the queue while others expire behind them.
#[divan::bench(args = BACKLOGS)]
fn expire_behind_backlog(bencher: Bencher<'_, '_>, backlog: u64) {
    expire(bencher, BACKLOG_BATCH_SIZE, backlog);
}

/// A consumer takes messages from the head while others are enqueued at the tail.
#[divan::bench(args = BACKLOGS)]
fn deliver_and_ack_from_backlog(bencher: Bencher<'_, '_>, backlog: u64) {
    let mut bench = QueueBench::new();
    bench.fill(backlog, |_| None);
    bench.consume(false, BACKLOG_BATCH_SIZE);
    let mut delivered = bench.delivered();
    let batch = batch(BACKLOG_BATCH_SIZE, |_| None);
    bencher.counter(ItemsCount::new(BACKLOG_BATCH_SIZE)).bench_local(|| {
        bench.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher));
        bench.apply(QueueCommand::Settle(Settlement::Ack, CONSUMER, vec![delivered]));
        delivered = bench.delivered();
    });
    bench.check(backlog - u64::from(BACKLOG_BATCH_SIZE), u64::from(BACKLOG_BATCH_SIZE));
}

/// Enqueues and expires batches behind a backlog of this size.
fn expire(bencher: Bencher<'_, '_>, count: u16, backlog: u64) {
    let mut bench = QueueBench::new();
    bench.fill(backlog, |index| Some(NOW_MS + HOUR_MS + index));
    let batch = batch(count, |index| Some(NOW_MS + index));
    bencher.counter(ItemsCount::new(count)).bench_local(|| {
        bench.now_ms = NOW_MS - 1;
        bench.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher));
        bench.now_ms = NOW_MS + u64::from(count);
        bench.apply(QueueCommand::Tick);
    });
    bench.check(backlog, 0);
}

/// A queue and the effects of its last command.
struct QueueBench {
    queue: Queue,
    effects: Vec<Effect>,
    now_ms: u64,
}

impl QueueBench {
    fn new() -> Self {
        Self::with_options(Options::default())
    }

    fn with_options(options: Options) -> Self {
        Self { queue: Queue::new(options, NOW_MS), effects: Vec::new(), now_ms: NOW_MS }
    }

    fn apply(&mut self, command: QueueCommand) {
        self.effects.clear();
        self.queue.apply(command, self.now_ms, &mut self.effects);
        black_box(&self.effects);
    }

    fn consume(&mut self, no_ack: bool, prefetch: u16) {
        let spec = ConsumerSpec {
            credit: None,
            delivered: 0,
            id: CONSUMER,
            no_ack,
            exclusive: false,
            prefetch,
            priority: 0,
            window_bytes: u64::MAX,
            channel: None,
            shared: Arc::new(SharedPrefetch::default()),
            is_remote: false,
            is_recovered: false,
            was_active: false,
            may_return: false,
            stream: None,
            partition: None,
        };
        self.apply(QueueCommand::Consume(spec));
    }

    /// Returns the delivered range of the last command; the numbers must be consecutive.
    fn delivered(&self) -> SeqRange {
        let entries = self.effects.iter().flat_map(|effect| match effect {
            Effect::Deliver(delivery) => delivery.entries.as_slice(),
            _ => &[],
        });
        entries.fold((0, 0), |(_, count), entry| (entry.seq - count, count + 1))
    }

    /// Returns the delivered ranges of the last command.
    fn delivered_ranges(&self) -> Vec<SeqRange> {
        let mut ranges: Vec<SeqRange> = Vec::new();
        for effect in &self.effects {
            let Effect::Deliver(delivery) = effect else { continue };
            for entry in &delivery.entries {
                match ranges.last_mut() {
                    Some((first, count)) if *first + *count == entry.seq => *count += 1,
                    Some(_) | None => ranges.push((entry.seq, 1)),
                }
            }
        }
        ranges
    }

    fn fill(&mut self, count: u64, due_at_ms: impl Fn(u64) -> Option<u64>) {
        for index in 0..count {
            self.apply(QueueCommand::Enqueue(batch(1, |_| due_at_ms(index)), Source::Publisher));
        }
    }

    /// Asserts that the benchmark left the queue in its initial state.
    fn check(&self, ready: u64, unacked: u64) {
        let counts = self.queue.counts();
        assert_eq!((counts.ready, counts.unacked), (ready, unacked));
    }
}

/// Builds a batch of `count` messages with 16-byte bodies.
fn batch(count: u16, due_at_ms: impl Fn(u64) -> Option<u64>) -> Batch {
    batch_of(count, due_at_ms, |_| 0)
}

/// Builds a batch with a due time and a priority for each message.
fn batch_of(count: u16, due_at_ms: impl Fn(u64) -> Option<u64>, priority: impl Fn(u64) -> u8) -> Batch {
    let body = [b'x'; 16];
    let header = properties::encode_header(body.len() as u64, &Properties::default());
    let message = Message {
        exchange: b"amq.topic",
        routing_key: b"device.77.up",
        header: &header,
        body: &body,
        enqueued_ms: NOW_MS,
        ..Message::default()
    };
    let mut records = Vec::new();
    for index in 0..u64::from(count) {
        Message { due_at_ms: due_at_ms(index), priority: Some(priority(index)), ..message }
            .encode(&mut records);
    }
    Batch::parse(records.into()).unwrap()
}
