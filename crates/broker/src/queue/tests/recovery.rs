//! Recovery after crashes from the log and the cold store.

use super::disk;

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::model::{Step, options, step};
use super::test_queue::{ExpectedMessage, ExpectedState, StoreEvent, TestQueue};
use crate::batch::{self};
use crate::queue::store::Change;
use crate::queue::{
    BASIC_GET_CONSUMER, ChunkWrite, Delivered, MemoryPressure, Options, Priorities, Queue, Settlement,
};

/// The data that survives a crash.
#[derive(Clone, Default)]
struct DiskState {
    log: Vec<StoreEvent>,
    /// Log position that the cold store covers.
    applied: usize,
    /// Number of logged transactions that the cold store covers.
    transactions: usize,
    row: Option<Vec<u8>>,
    chunks: BTreeMap<u64, ChunkWrite>,
}

impl DiskState {
    /// Returns the disk after a crash with all `events` of the log and the first `flushed` ones of the cold
    /// store. `deletions` selects the deletions since the last checkpoint that were executed.
    fn crash(before: &Self, events: &[StoreEvent], flushed: usize, deletions: u64) -> Self {
        let mut disk = before.clone();
        let offset = disk.log.len();
        let earlier = disk.log.iter().filter(|event| matches!(event, StoreEvent::Transaction(..))).count();
        let flushed = &events[..flushed.min(events.len())];
        let last = flushed.iter().rposition(|event| matches!(event, StoreEvent::Checkpoint(..))).unwrap_or(0);
        for (at, event) in flushed.iter().enumerate() {
            match event {
                StoreEvent::Chunk(write) => disk.write(write),
                StoreEvent::Checkpoint(row, writes, checkpointed, filled) => {
                    disk.row = Some(row.clone());
                    writes.iter().for_each(|write| disk.write(write));
                    disk.applied = offset + checkpointed;
                    disk.transactions = earlier + filled;
                }
                StoreEvent::DeleteChunk(first) if at < last || deletions >> (at % 64) & 1 == 1 => {
                    disk.chunks.remove(first);
                }
                StoreEvent::DeleteChunk(_) | StoreEvent::Log(_) | StoreEvent::Transaction(..) => {}
            }
        }
        disk.log.extend_from_slice(events);
        disk
    }

    fn write(&mut self, write: &ChunkWrite) {
        let parts = if write.parts.is_empty() { &self.chunks[&write.first].parts } else { &write.parts };
        self.chunks.insert(write.first, ChunkWrite { parts: parts.clone(), ..write.clone() });
    }

    /// Recovers the queue.
    fn recover(&self, options: Options, delivered: Option<&Delivered>, now_ms: u64) -> TestQueue {
        self.clone().recover_spilling(options, delivered, now_ms, usize::MAX)
    }

    /// Recovers the queue and spills once per `spill_interval` log records.
    fn recover_spilling(
        &mut self,
        options: Options,
        delivered: Option<&Delivered>,
        now_ms: u64,
        spill_interval: usize,
    ) -> TestQueue {
        let mut queue = disk::restore(self.row.as_deref(), &self.chunks);
        for (at, event) in self.uncovered_events().iter().enumerate() {
            if at % spill_interval == spill_interval - 1 {
                for write in queue.spill(usize::MAX, MemoryPressure::High, now_ms) {
                    self.write(&write);
                    queue.chunk_stored(write.first, true, now_ms);
                }
            }
            event.changes().into_iter().for_each(|changes| disk::replay(&mut queue, changes));
        }
        queue.set_options(options.clone());
        queue.finish_recovery(delivered, now_ms);
        let obsolete_chunks = queue.take_obsolete_chunks();
        let mut recovered = TestQueue::with(queue, options, now_ms);
        recovered.cold.clone_from(&self.chunks);
        for first in obsolete_chunks {
            recovered.cold.remove(&first);
            recovered.events.push(StoreEvent::DeleteChunk(first));
        }
        for (seq, record) in self.expected() {
            let (message, _) = batch::read(&record).unwrap();
            let was_delivered = delivered.is_none_or(|it| is_delivered_below(seq, it.below()));
            let (due_at_ms, requeues) = (message.due_at_ms, self.requeues(seq));
            let expected =
                ExpectedMessage { was_delivered, requeues, ..ExpectedMessage::new(record, due_at_ms) };
            let retry_end_ms = self.retry_end_ms(seq).filter(|due_at_ms| *due_at_ms > now_ms);
            let state = retry_end_ms.map_or(expected.state, ExpectedState::Delayed);
            recovered.model.insert(seq, ExpectedMessage { state, ..expected });
        }
        recovered.check();
        recovered
    }

    /// Returns the part of the log that the cold store does not cover.
    fn uncovered_events(&self) -> Vec<StoreEvent> {
        let (mut events, mut transactions) = (Vec::new(), 0);
        for (at, event) in self.log.iter().enumerate() {
            let is_covered = if matches!(event, StoreEvent::Transaction(..)) {
                transactions += 1;
                transactions <= self.transactions
            } else {
                at < self.applied
            };
            events.extend((!is_covered).then(|| event.clone()));
        }
        events
    }

    /// Returns the persistent messages that were logged and not settled.
    fn expected(&self) -> BTreeMap<u64, Bytes> {
        let mut messages = BTreeMap::new();
        for change in self.changes() {
            match change {
                Change::Append { first, batch, .. } => messages.extend(persistent(*first, &batch.records)),
                Change::Settle((first, count)) => {
                    messages.retain(|seq, _| !(*first..first + count).contains(seq));
                }
                _ => {}
            }
        }
        messages
    }

    /// Returns the end of the last logged retry delay of a message.
    fn retry_end_ms(&self, seq: u64) -> Option<u64> {
        let ends = self.changes().filter_map(|change| match *change {
            Change::Retry((first, count), due_at_ms) if (first..first + count).contains(&seq) => {
                Some(due_at_ms)
            }
            _ => None,
        });
        ends.max()
    }

    /// Returns the last logged requeue count of a message.
    fn requeues(&self, seq: u64) -> u32 {
        let counts = self.changes().filter_map(|change| match *change {
            Change::Requeued((first, count), requeues) if (first..first + count).contains(&seq) => {
                Some(requeues)
            }
            _ => None,
        });
        counts.max().unwrap_or(0)
    }

    fn changes(&self) -> impl Iterator<Item = &Change> {
        self.log.iter().filter_map(StoreEvent::changes).flat_map(|changes| changes.list())
    }
}

fn persistent(first: u64, records: &Bytes) -> Vec<(u64, Bytes)> {
    let (mut at, mut seq, mut messages) = (0, first, Vec::new());
    while at < records.len() {
        let (message, length) = batch::read(&records[at..]).unwrap();
        if message.persistent {
            messages.push((seq, records.slice(at..at + length)));
        }
        at += length;
        seq += 1;
    }
    messages
}

/// Whether a message was delivered before a clean shutdown, according to the saved cursors.
fn is_delivered_below(seq: u64, marks: &[u64]) -> bool {
    let is_of_lane = |mark: &&u64| marks.len() == 1 || **mark >> 56 == seq >> 56;
    marks.iter().find(is_of_lane).is_none_or(|mark| seq < *mark)
}

/// Whether the later run uses only new message numbers.
fn is_ahead(later: &TestQueue, earlier: &TestQueue) -> bool {
    (0..=u8::MAX).all(|priority| later.next_seq(priority) > earlier.next_seq(priority))
}

fn run(queue: &mut TestQueue, steps: Vec<Step>) {
    let mut checkpoint_start = None;
    for step in steps {
        queue.step(step, &mut checkpoint_start);
    }
}

/// Converts two fractions into the number of events before a crash, and the number of those that the cold
/// store has flushed.
fn crash_point(queue: &TestQueue, (events, flushed): (u16, u16)) -> (usize, usize) {
    let cut = (queue.events.len() + 1) * usize::from(events) / 65536;
    (cut, (cut + 1) * usize::from(flushed) / 65536)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    #[test]
    fn logged_unsettled_messages_survive_crashes(
        options in options(true),
        before in prop::collection::vec(step(), 1..80),
        between in prop::collection::vec(step(), 0..60),
        crashes in any::<[((u16, u16), u64); 2]>(),
        spill_interval in 1usize..20,
    ) {
        let mut queue = TestQueue::new(options.clone(), 1000);
        run(&mut queue, before);
        let (cut, flushed) = crash_point(&queue, crashes[0].0);
        let mut disk = DiskState::crash(&DiskState::default(), &queue.events[..cut], flushed, crashes[0].1);
        // A crash during a recovery that spills must not change the result.
        disk.recover_spilling(options.clone(), None, queue.now_ms, spill_interval);
        let mut recovered =
            disk.recover_spilling(options.clone(), None, queue.now_ms + 1, spill_interval + 3);
        prop_assert!(is_ahead(&recovered, &queue));

        run(&mut recovered, between);
        let (cut, flushed) = crash_point(&recovered, crashes[1].0);
        let disk = DiskState::crash(&disk, &recovered.events[..cut], flushed, crashes[1].1);
        let mut last = disk.recover(options.clone(), None, recovered.now_ms + 1);
        prop_assert!(is_ahead(&last, &recovered));

        // The log alone must give the same result.
        let log_only = DiskState { log: disk.log, ..DiskState::default() };
        let mut other = log_only.recover(options, None, recovered.now_ms + 1);
        for queue in [&mut last, &mut other] {
            queue.finish_all_work();
            queue.drain();
        }
    }
}

fn durable() -> Options {
    Options { durable: true, ..Options::default() }
}

#[test]
fn after_a_clean_shutdown_only_delivered_messages_are_redelivered() {
    let mut queue = TestQueue::new(durable(), 1000);
    queue.publish_bodies(&[1, 2, 3]);
    queue.get();
    let stop = queue.queue.delivered(&mut 0);
    let disk = DiskState::crash(&DiskState::default(), &queue.events, 0, 0);
    let mut recovered = disk.recover(durable(), Some(&stop), 2000);
    recovered.consume(7, |_| {});
    let delivered = recovered.take_delivered();
    assert_eq!(super::bodies(&delivered), [1, 2, 3]);
    assert_eq!(delivered.iter().map(|entry| entry.2).collect::<Vec<_>>(), [true, false, false]);
}

#[test]
fn after_a_clean_shutdown_each_priority_has_its_cursor() {
    let options = Options { priorities: Some(Priorities::up_to(9)), ..durable() };
    let mut queue = TestQueue::new(options.clone(), 1000);
    for priority in [0, 5, 9, 5, 9, 0] {
        queue.publish(&[batch::Message {
            priority: Some(priority),
            ..super::test_queue::message(&[priority], 1000)
        }]);
    }
    queue.consume(7, |spec| spec.prefetch = 3);
    let stop = queue.queue.delivered(&mut 0);
    for checkpointed in [false, true] {
        if checkpointed {
            queue.checkpoint(queue.events.len());
        }
        let disk = DiskState::crash(&DiskState::default(), &queue.events, usize::MAX, 0);
        let mut recovered = disk.recover(options.clone(), Some(&stop), 2000);
        recovered.consume(7, |_| {});
        recovered.answer_loads();
        let delivered = recovered.take_delivered();
        assert_eq!(super::bodies(&delivered), [9, 9, 5, 5, 0, 0]);
        let redelivered: Vec<_> = delivered.iter().map(|entry| entry.2).collect();
        assert_eq!(redelivered, [true, true, true, false, false, false]);
    }
}

#[test]
fn messages_from_before_priorities_are_kept() {
    let mut queue = TestQueue::new(durable(), 1000);
    queue.publish_bodies(&[1, 2]);
    queue.checkpoint(1);
    queue.publish_bodies(&[3]);
    let disk = DiskState::crash(&DiskState::default(), &queue.events, usize::MAX, 0);
    let mut recovered =
        disk.recover(Options { priorities: Some(Priorities::up_to(9)), ..durable() }, None, 2000);
    assert_eq!(recovered.queue.counts().ready, 3);
    recovered.publish_bodies(&[4]);
    recovered.consume(7, |_| {});
    recovered.answer_loads();
    assert_eq!(super::bodies(&recovered.take_delivered()), [1, 2, 3, 4]);
}

#[test]
fn a_spilled_tail_does_not_hide_logged_messages_before_it() {
    let mut queue = TestQueue::new(durable(), 1000);
    queue.publish_segments(&[0, 1, 2, 3, 4, 5]);
    queue.publish_bodies(&[6]);
    queue.publish_bodies(&[7]);
    queue.spill(17 * 1024);
    queue.finish_writes(usize::MAX);
    let disk = DiskState::crash(&DiskState::default(), &queue.events, usize::MAX, 0);
    assert!(!disk.chunks.is_empty());
    let mut recovered = disk.recover(durable(), None, 2000);
    assert_eq!(recovered.queue.counts().ready, 8);
    recovered.drain();
}

#[test]
fn small_logged_batches_before_a_chunk_share_a_segment() {
    let mut queue = TestQueue::new(durable(), 1000);
    for body in 0..50 {
        queue.publish_bodies(&[body]);
    }
    queue.publish_segments(&[60, 61, 62, 63]);
    queue.spill(17 * 1024);
    queue.finish_writes(usize::MAX);
    let disk = DiskState::crash(&DiskState::default(), &queue.events, usize::MAX, 0);
    let recovered = disk.recover(durable(), None, 2000);
    assert_eq!(recovered.queue.core.states.store.segments().next().unwrap().span(), 50);
}

#[test]
fn a_replay_can_spill() {
    let mut queue = TestQueue::new(durable(), 1000);
    queue.publish_segments(&[7; 200]);
    queue.consume(7, |spec| (spec.no_ack, spec.window_bytes) = (true, 200 * 1024));
    let mut disk = DiskState::crash(&DiskState::default(), &queue.events, 0, 0);
    let mut recovered = disk.recover_spilling(durable(), None, 2000, 10);
    assert!(disk.chunks.len() > 3);
    assert!(recovered.queue.hot_bytes() < 5 * 256 * 1024);
    recovered.drain();
    disk.recover(durable(), None, 3000).drain();
}

#[test]
fn chunks_do_not_overlap_after_a_second_crash() {
    let mut queue = TestQueue::new(durable(), 1000);
    let body = [1; 9000];
    let kept = super::test_queue::message(&body, 1000);
    let ends = batch::Message { persistent: false, ..super::test_queue::message(b"t", 1000) };
    for after_ms in [10, 1000, 1000] {
        let due_at_ms = Some(queue.now_ms + after_ms);
        queue.publish(&[batch::Message { due_at_ms, ..kept }, ends]);
        queue.advance(20);
    }
    queue.advance(1000);
    queue.spill_under(MemoryPressure::High, usize::MAX);
    queue.finish_writes(usize::MAX);
    let mut disk = DiskState::crash(&DiskState::default(), &queue.events, usize::MAX, 0);
    assert_eq!(disk.chunks.len(), 1, "transient messages must be left in the chunk");
    disk.recover_spilling(durable(), None, 2000, 1);
    disk.recover(durable(), None, 3000).drain();
}

#[test]
fn numbers_of_transient_messages_are_not_reused() {
    let mut queue = TestQueue::new(durable(), 1000);
    queue.publish_bodies(&[1]);
    let transient = batch::Message { persistent: false, ..super::test_queue::message(b"t", 1000) };
    queue.publish(&[transient; 10]);
    let disk = DiskState::crash(&DiskState::default(), &queue.events, 0, 0);
    let recovered = disk.recover(durable(), Some(&queue.queue.delivered(&mut 0)), 1001);
    assert!(recovered.next_seq(0) > 11);
    assert_eq!(recovered.queue.counts().ready, 1);
}

#[test]
fn damaged_rows_and_descriptors_are_rejected() {
    let mut original = TestQueue::new(durable(), 1000);
    original.publish_bodies(&[1, 2, 3]);
    original.get();
    original.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    original.checkpoint(0);
    let (row, chunk) = (original.queue.row(), original.cold[&0].clone());
    let mut queue = Queue::default();
    for cut in 0..row.len() {
        assert_eq!(queue.restore_row(&row[..cut]), None);
    }
    let mut lanes = TestQueue::new(Options { priorities: Some(Priorities::up_to(3)), ..durable() }, 1000);
    lanes.publish_bodies(&[1]);
    let row = lanes.queue.row();
    assert_eq!(Queue::default().restore_row(&row), Some(()));
    for cut in 0..row.len() {
        assert_eq!(Queue::default().restore_row(&row[..cut]), None);
    }
    for cut in 0..chunk.descriptor.len() {
        assert_eq!(queue.restore_chunk(0, &chunk.descriptor[..cut]), None);
    }
    assert_eq!(queue.restore_chunk(u64::MAX, &chunk.descriptor), None);
    assert_eq!(queue.restore_chunk(5, &chunk.descriptor), Some(()));
    assert_eq!(queue.restore_chunk(6, &chunk.descriptor), None, "chunks must not overlap");
}

proptest! {
    #[test]
    fn arbitrary_bytes_cause_no_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..100),
        first in any::<u64>(),
    ) {
        let mut queue = Queue::default();
        let _ = queue.restore_row(&bytes);
        let _ = queue.restore_chunk(first, &bytes);
        queue.set_options(Options { priorities: Some(Priorities::up_to(1)), ..durable() });
        let _ = queue.restore_chunk(first, &bytes);
        queue.finish_recovery(None, 1000);
    }
}
