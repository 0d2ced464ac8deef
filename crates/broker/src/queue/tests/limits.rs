//! Length limits.

use super::checks::expiry_of;

use super::test_queue::{ExpectedMessage, ExpectedState, TestQueue, message};
use super::{Options, bodies, test_queue};
use crate::arguments::Overflow;
use crate::batch::{self, Batch, Message};
use crate::queue::store::{Change, Segment, without_body_lengths};
use crate::queue::{
    BASIC_GET_CONSUMER, ChunkWrite, DeathReason, Effect, MemoryPressure, Queue, QueueCommand, Settlement,
};
use crate::source::Source;

const ALL: usize = usize::MAX;

impl TestQueue {
    /// Returns the number and body size of messages that count towards the limits.
    pub(super) fn ready_usage(&self) -> (u64, u64) {
        let counts = |expected: &&ExpectedMessage| {
            matches!(expected.state, ExpectedState::Ready | ExpectedState::Delayed(_))
        };
        let ready = self.model.values().filter(counts);
        ready.fold((0, 0), |(count, bytes), expected| (count + 1, bytes + body_length(&expected.record)))
    }

    pub(super) fn exceeds_limits(&self, (count, bytes): (u64, u64)) -> bool {
        self.options.settings.max_length.is_some_and(|max| count > max)
            || self.options.settings.max_length_bytes.is_some_and(|max| bytes > max)
    }

    /// After every command the limits must hold and the byte count must be correct. After a change of limits
    /// this takes a few steps.
    pub(super) fn check_limits(&self) {
        if self.queue.core.is_enforcing_limits {
            return;
        }
        let ready = self.ready_usage();
        // Messages in a retry delay cannot be dropped.
        if self.options.settings.overflow == Overflow::DropHead && !self.seqs(ExpectedState::Ready).is_empty()
        {
            assert!(!self.exceeds_limits(ready), "{ready:?} exceed the limits");
        }
        let counted = self.queue.core.states.limits().ready_bytes();
        assert_eq!(counted, if self.options.settings.max_length_bytes.is_some() { ready.1 } else { 0 });
    }

    /// Only the oldest messages may be dropped, and only if necessary. `left` also contains messages that may
    /// have expired.
    pub(super) fn check_drops(&self, left: &[u64], dropped: &[u64]) {
        let Some(newest) = dropped.iter().max() else { return };
        assert_eq!(
            self.options.settings.overflow,
            Overflow::DropHead,
            "message {newest} was dropped without need"
        );
        let (count, bytes) = self.ready_usage();
        let more = left.iter().map(|seq| body_length(&self.model[seq].record)).max().unwrap_or(0);
        assert!(self.exceeds_limits((count + 1, bytes + more)), "message {newest} was dropped without need");
        assert!(self.seqs(ExpectedState::Ready).first().is_none_or(|oldest| newest < oldest));
    }

    /// Exactly those messages must be rejected that did not fit at their turn.
    pub(super) fn check_rejections(&self, messages: &[Message<'_>], before: (u64, u64), accepted: &[u64]) {
        if self.options.settings.overflow == Overflow::DropHead {
            assert_eq!(accepted.len(), messages.len());
        } else if self.last_delivered.is_empty() && !self.has_other_overdue(accepted) {
            let (mut usage, mut fitting_count) = (before, 0);
            for message in messages {
                let usage_after = (usage.0 + 1, usage.1 + message.body.len() as u64);
                if self.exceeds_limits(usage_after) {
                    continue;
                }
                fitting_count += 1;
                let record = self.expected_message(message);
                if expiry_of(&record, self.options.settings.message_ttl_ms)
                    .is_none_or(|due_at_ms| due_at_ms > self.now_ms)
                {
                    usage = usage_after;
                }
            }
            assert_eq!(accepted.len(), fitting_count);
        }
    }

    /// Whether other messages than these are ready although they are overdue, because a chunk is loading.
    fn has_other_overdue(&self, excluded: &[u64]) -> bool {
        let is_overdue = |expected| {
            expiry_of(expected, self.options.settings.message_ttl_ms)
                .is_some_and(|due_at_ms| due_at_ms <= self.now_ms)
        };
        let mut others = self.model.iter().filter(|(seq, _)| !excluded.contains(seq));
        others.any(|(_, expected)| expected.state == ExpectedState::Ready && is_overdue(expected))
    }

    fn expected_message(&self, message: &Message<'_>) -> ExpectedMessage {
        let mut record = Vec::new();
        message.encode(&mut record);
        ExpectedMessage::new(record.into(), message.due_at_ms)
    }
}

fn body_length(record: &[u8]) -> u64 {
    batch::read(record).map_or(0, |(message, _)| message.body.len() as u64)
}

fn length_limit(max: u64) -> Options {
    Options::default().with(|it| it.max_length = Some(max))
}

fn bytes_limit(max: u64) -> Options {
    Options::default().with(|it| it.max_length_bytes = Some(max))
}

fn rejecting(options: Options) -> TestQueue {
    test_queue(options.with(|it| it.overflow = Overflow::RejectPublish))
}

fn publish_sizes(queue: &mut TestQueue, sizes: &[usize]) {
    let bodies: Vec<_> = sizes.iter().map(|size| vec![7; *size]).collect();
    let messages: Vec<_> = bodies.iter().map(|body| message(body, queue.now_ms)).collect();
    queue.publish(&messages);
}

#[test]
fn the_oldest_messages_are_dropped() {
    let mut queue = test_queue(length_limit(2));
    queue.publish_bodies(&[1, 2, 3, 4]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [2, 3]);
    queue.publish_bodies(&[5]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [3, 4]);
}

#[test]
fn both_length_limits_apply() {
    let mut queue = test_queue(bytes_limit(10));
    publish_sizes(&mut queue, &[4, 4, 4]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [1, 2]);
    publish_sizes(&mut queue, &[0, 0, 0, 2]);
    assert_eq!(queue.ready_usage(), (6, 10));
    publish_sizes(&mut queue, &[11]);
    assert_eq!(queue.ready_usage(), (0, 0), "a message above the limit must be dropped");
    let mut queue = test_queue(bytes_limit(10).with(|it| it.max_length = Some(3)));
    publish_sizes(&mut queue, &[1, 1, 1, 1]);
    assert_eq!(queue.ready_usage(), (3, 3));
    publish_sizes(&mut queue, &[9]);
    assert_eq!(queue.ready_usage(), (2, 10));
}

#[test]
fn a_maximum_length_of_0_allows_only_immediate_delivery() {
    let mut queue = test_queue(length_limit(0));
    queue.publish_bodies(&[1]);
    assert_eq!(queue.queue.counts().ready, 0);
    queue.consume(7, |spec| spec.prefetch = 2);
    queue.publish_bodies(&[2, 3, 4]);
    assert_eq!(bodies(&queue.take_delivered()), [2, 3]);
    assert_eq!((queue.queue.counts().ready, queue.queue.counts().unacked), (0, 2));
}

#[test]
fn unacknowledged_messages_do_not_count() {
    let mut queue = test_queue(length_limit(2));
    queue.publish_bodies(&[1, 2]);
    queue.get();
    queue.get();
    queue.publish_bodies(&[3, 4]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [2, 3]);
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0, 1]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [2, 3], "requeued messages are the oldest");
    assert_eq!(queue.seqs(ExpectedState::Settled), [0, 1]);
}

#[test]
fn dropped_messages_are_dead_lettered() {
    let mut queue = test_queue(Options { dead_letters: true, ..length_limit(1) });
    queue.publish_bodies(&[1, 2, 3]);
    assert_eq!(queue.dead_letters, [(0, DeathReason::MaxLength), (1, DeathReason::MaxLength)]);
    queue.complete_dead_letters(2);
    assert_eq!(queue.seqs(ExpectedState::Ready), [2]);
    queue.get();
    queue.publish_bodies(&[4]);
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[2]);
    assert_eq!(queue.dead_letters, [(2, DeathReason::MaxLength)]);
}

#[test]
fn dropped_messages_are_logged_as_settled_and_do_not_expire() {
    let mut queue = test_queue(Options { durable: true, ..length_limit(1) });
    queue.publish_expiring(1, 50);
    queue.publish_bodies(&[2]);
    assert_eq!(queue.logged().last(), Some(&Change::Settle((0, 1))));
    assert_eq!(queue.queue.next_due_at_ms(), None);
}

#[test]
fn spilled_messages_are_dropped_without_loading_them() {
    for limit in [length_limit(5), bytes_limit(5 * 17 * 1024)] {
        let mut queue = test_queue(limit);
        queue.publish_segments(&[0, 1, 2, 3, 4]);
        queue.get();
        queue.get();
        queue.get();
        queue.spill(ALL);
        queue.finish_writes(ALL);
        queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0, 1, 2]);
        queue.publish_segments(&[5, 6, 7, 8]);
        assert_eq!((queue.seqs(ExpectedState::Ready), queue.loads.len()), (vec![4, 5, 6, 7, 8], 0));
        assert!(!queue.cold.contains_key(&0) && !queue.cold.contains_key(&3));
    }
}

/// Recovers a queue from a chunk with twenty messages of different sizes.
fn restarted(options: &Options, change: impl FnOnce(&mut ChunkWrite)) -> (TestQueue, ChunkWrite) {
    let mut queue = test_queue(Options { durable: true, ..options.clone() });
    publish_sizes(&mut queue, &[&[0], &(2..21).collect::<Vec<_>>()[..]].concat());
    queue.get();
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    queue.checkpoint(0);
    let mut chunk = queue.cold[&0].clone();
    change(&mut chunk);
    let mut recovered = Queue::default();
    recovered.restore_chunk(0, &chunk.descriptor).unwrap();
    recovered.set_options(Options { durable: true, ..options.clone() });
    recovered.finish_recovery(None, 2000);
    let mut recovered = TestQueue::with(recovered, Options { durable: true, ..options.clone() }, 2000);
    recovered.model = queue.model;
    recovered.model.values_mut().for_each(|expected| expected.was_delivered = true);
    recovered.cold.insert(0, chunk.clone());
    (recovered, chunk)
}

#[test]
fn body_lengths_are_known_after_a_restart() {
    let (mut queue, _) = restarted(&bytes_limit(209), |_| {});
    assert_eq!(
        (queue.queue.core.states.limits().ready_bytes(), queue.queue.core.states.chunks_without_lengths()),
        (209, vec![])
    );
    publish_sizes(&mut queue, &[1]);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0, 1]);
    publish_sizes(&mut queue, &[5]);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0, 1, 2, 3]);
    assert!(
        queue.loads.is_empty()
            && queue.queue.core.states.store.segments().next().is_some_and(|segment| !segment.is_hot())
    );
    queue.drain();
}

#[test]
fn chunks_without_body_lengths_are_loaded_once() {
    let without_lengths = |chunk: &mut ChunkWrite| {
        chunk.descriptor = without_body_lengths(&chunk.descriptor);
    };
    let (mut queue, _) = restarted(&bytes_limit(209), without_lengths);
    assert_eq!(
        (queue.queue.core.states.limits().ready_bytes(), queue.queue.core.states.chunks_without_lengths()),
        (0, vec![0])
    );
    queue.advance(0);
    queue.answer_loads();
    assert_eq!(
        (queue.queue.core.states.limits().ready_bytes(), queue.queue.core.states.chunks_without_lengths()),
        (209, vec![])
    );
    publish_sizes(&mut queue, &[1]);
    assert_eq!((queue.seqs(ExpectedState::Settled), queue.loads.len()), (vec![0, 1], 0));
    queue.spill_under(MemoryPressure::High, ALL);
    queue.checkpoint(0);
    let mut recovered = Queue::default();
    recovered.restore_chunk(0, &queue.cold[&0].descriptor).unwrap();
    recovered.set_options(bytes_limit(209));
    assert_eq!(
        (recovered.core.states.limits().ready_bytes(), recovered.core.states.chunks_without_lengths()),
        (207, vec![])
    );
}

#[test]
fn body_lengths_are_stored_only_with_a_limit_of_bytes() {
    let (queue, chunk) = restarted(&length_limit(30), |_| {});
    let segment = Segment::restore(chunk.first, &chunk.descriptor).unwrap();
    assert_eq!(
        (segment.knows_body_lengths(), queue.queue.core.states.chunks_without_lengths()),
        (false, vec![])
    );
}

#[test]
fn only_messages_that_do_not_fit_are_rejected() {
    let mut queue = rejecting(length_limit(2));
    queue.publish_bodies(&[1, 2, 3, 4]);
    assert_eq!((queue.seqs(ExpectedState::Ready), &queue.rejected), (vec![0, 1], &vec![vec![3], vec![4]]));
    queue.get();
    queue.publish_bodies(&[5, 6]);
    assert_eq!((queue.seqs(ExpectedState::Ready), &queue.rejected[2..]), (vec![1, 2], &[vec![6]][..]));
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [0, 1, 2], "requeued messages must not be rejected");
    let mut queue = rejecting(bytes_limit(10));
    publish_sizes(&mut queue, &[4, 4, 4, 2, 1, 0]);
    assert_eq!(queue.ready_usage(), (4, 10));
    assert_eq!(queue.rejected.iter().map(Vec::len).collect::<Vec<_>>(), [4, 1]);
}

#[test]
fn immediate_deliveries_make_room_for_later_messages() {
    let mut queue = rejecting(length_limit(1));
    queue.consume(7, |spec| spec.prefetch = 3);
    queue.publish_bodies(&[1, 2, 3, 4, 5, 6]);
    assert_eq!(bodies(&queue.take_delivered()), [1, 2, 3]);
    assert_eq!((queue.seqs(ExpectedState::Ready), &queue.rejected), (vec![3], &vec![vec![5], vec![6]]));
    let mut queue = rejecting(length_limit(0));
    queue.consume(7, |_| {});
    queue.publish_bodies(&[1]);
    assert_eq!(queue.rejected, [[1]], "with a limit of 0 every message must be rejected");
}

#[test]
fn rejected_messages_are_not_logged() {
    let options =
        Options { durable: true, ..length_limit(1) }.with(|it| it.overflow = Overflow::RejectPublishDlx);
    let mut queue = test_queue(options);
    queue.publish_bodies(&[1, 2]);
    queue.publish_bodies(&[3]);
    assert!(matches!(&queue.logged()[..], [Change::Append { first: 0, batch, .. }] if batch.count == 1));
    let mut effects = Vec::new();
    let mut records = Vec::new();
    message(&[9], 1000).encode(&mut records);
    let batch = Batch::parse(records.clone().into()).unwrap();
    queue.queue.apply(QueueCommand::Enqueue(batch, Source::Publisher), 1000, &mut effects);
    assert_eq!(effects, [Effect::PublishRejected { position: 0, count: 1, records: records.into() }]);
}

#[test]
fn a_queue_that_rejects_publishes_does_not_keep_a_mostly_empty_buffer() {
    let options = Options::default().with(|settings| {
        settings.max_length = Some(1);
        settings.overflow = Overflow::RejectPublish;
    });
    let mut records = Vec::with_capacity(256 * 1024);
    Message { body: &[0; 20_000], ..Message::default() }.encode(&mut records);
    let (mut queue, batch) = (Queue::new(options, 0), Batch::new(records, 1, 0));
    queue.apply(QueueCommand::Enqueue(batch.clone(), Source::Publisher), 0, &mut Vec::new());
    assert_eq!(queue.counts().ready, 1);
    assert!(batch.records.is_unique());
}

#[test]
fn an_empty_queue_is_small() {
    let bytes = size_of::<Queue>();
    assert!(
        bytes < 1500,
        "an empty queue has {bytes} bytes: put what few queues use into `Features` or a `Box`"
    );
}
