//! Spilling, loading and checkpoints.

use warren_protocol::translation::Credit;

use super::test_queue::{ExpectedState, TestQueue, message};
use super::{Options, bodies, default_queue, test_queue};
use crate::batch::Message;
use crate::queue::store::StoreState;
use crate::queue::{BASIC_GET_CONSUMER, Effect, GetReply, Queue, QueueCommand, Settlement, cold_storage};

const ALL: usize = usize::MAX;
const HOUR_MS: u64 = 60 * 60 * 1000;

/// Fills a queue with one message per segment and spills all but the first three.
fn spilled(mut queue: TestQueue, count: u8) -> TestQueue {
    queue.publish_segments(&(0..count).collect::<Vec<_>>());
    queue.spill(ALL);
    queue.finish_writes(ALL);
    assert_eq!(hot(&queue), [0, 1, 2]);
    queue
}

fn hot(queue: &TestQueue) -> Vec<u64> {
    queue
        .queue
        .core
        .states
        .store
        .segments()
        .filter(|segment| segment.is_hot())
        .map(|segment| segment.first())
        .collect()
}

#[test]
fn spilled_messages_are_loaded_ahead_and_in_order() {
    let mut queue = spilled(default_queue(), 10);
    queue.consume(7, |spec| spec.prefetch = 1);
    queue.settle(Settlement::Ack, 7, &[0]);
    assert_eq!(queue.loads, [3], "the next two chunks must be in memory or requested");
    queue.answer_loads();
    for seq in 1..9 {
        queue.settle(Settlement::Ack, 7, &[seq]);
        queue.answer_loads();
        assert!(hot(&queue).len() <= 3);
    }
    assert_eq!(bodies(&queue.take_delivered()), (0..10).collect::<Vec<_>>());
    assert!(queue.cold.contains_key(&9) && queue.cold.len() == 1, "empty chunks must be deleted");
    queue.settle(Settlement::Ack, 7, &[9]);
    assert!(queue.cold.is_empty());
}

#[test]
fn a_chunk_is_requested_once_and_a_get_waits_for_it() {
    let mut queue = spilled(default_queue(), 6);
    (0..3).for_each(|_| drop(queue.get()));
    queue.apply(QueueCommand::Get { no_ack: false });
    queue.apply(QueueCommand::Get { no_ack: false });
    assert_eq!((queue.loads.len(), queue.get_replies.len()), (1, 0));
    queue.answer_loads();
    let seqs: Vec<_> =
        queue.get_replies.iter().map(|reply| matches!(reply, GetReply::Message { .. })).collect();
    assert_eq!(seqs, [true, true]);
    assert_eq!(queue.seqs(ExpectedState::Ready), [5]);
}

#[test]
fn a_purge_ends_the_wait_for_a_chunk() {
    let mut queue = spilled(default_queue(), 6);
    (0..3).for_each(|_| drop(queue.get()));
    queue.apply(QueueCommand::Get { no_ack: false });
    assert!(queue.queue.needs_chunk(3));
    queue.purge();
    assert!(!queue.queue.needs_chunk(3));
}

#[test]
fn stored_deliveries_leave_memory_and_are_loaded_after_a_requeue() {
    let mut queue = spilled(default_queue(), 5);
    queue.consume(7, |spec| spec.prefetch = 5);
    queue.answer_loads();
    queue.cancel(7);
    assert_eq!(hot(&queue), [0, 1, 2], "3 and 4 are delivered and stored");
    queue.spill(ALL);
    queue.finish_writes(ALL);
    assert_eq!((hot(&queue), queue.queue.hot_bytes() < 100), (vec![], true));
    queue.take_delivered();
    queue.settle(Settlement::Requeue, 7, &[3]);
    queue.consume(8, |_| {});
    assert!(queue.take_delivered().is_empty());
    queue.answer_loads();
    assert_eq!(queue.take_delivered(), [(8, vec![3; 17 * 1024], true)]);
    assert_eq!(hot(&queue), [0u64; 0], "the chunk must be dropped again");
}

#[test]
fn a_segment_settled_during_its_write_is_deleted() {
    let mut queue = default_queue();
    queue.publish_segments(&[1, 2, 3, 4, 5]);
    queue.spill(ALL);
    queue.purge();
    assert!(queue.cold.is_empty());
    queue.finish_writes(ALL);
    assert_eq!(queue.queue.hot_bytes(), 0);
}

#[test]
fn spilling_frees_the_wanted_bytes_and_starts_with_the_newest() {
    let mut queue = default_queue();
    queue.publish_segments(&(0..10).collect::<Vec<_>>());
    queue.spill(30 * 1024);
    queue.finish_writes(ALL);
    assert_eq!(hot(&queue), (0..8).collect::<Vec<_>>());
    queue.spill(0);
    assert_eq!((hot(&queue).len(), queue.writing.len()), (8, 0));
}

#[test]
fn spilling_searches_only_as_far_as_necessary() {
    let mut queue = default_queue();
    queue.publish_segments(&(0..10).collect::<Vec<_>>());
    let mut candidates = |bytes_to_free| -> Vec<_> {
        let Queue { core, kind } = &mut queue.queue;
        cold_storage::spill_candidates(core, kind, bytes_to_free).into_iter().map(|at| at.index).collect()
    };
    assert_eq!(candidates(30 * 1024), [9, 8]);
    assert_eq!(candidates(ALL), [9, 8, 7, 6, 5, 4, 3], "the next messages must stay");
}

#[test]
fn pending_writes_are_not_repeated_and_needed_segments_stay() {
    let mut queue = default_queue();
    queue.publish_segments(&[0, 1, 2, 3, 4, 5]);
    queue.spill(17 * 1024);
    queue.spill(17 * 1024);
    assert_eq!(queue.writing, [(5, true)]);
    (0..4).for_each(|_| drop(queue.get()));
    queue.finish_writes(ALL);
    assert!(hot(&queue).contains(&5));
}

#[test]
fn settled_messages_at_the_cursor_do_not_spill_the_next_ones() {
    let mut queue = test_queue(Options { dead_letters: true, ..Options::default() });
    queue.publish_segments(&[0]);
    queue.consume(7, |spec| spec.prefetch = 1);
    let due_at_ms = Some(queue.now_ms + 10);
    queue.publish(&[Message { due_at_ms, ..message(&[1; 17 * 1024], 1000) }]);
    queue.publish_segments(&[2, 3, 4, 5, 6]);
    queue.advance(10);
    queue.complete_dead_letters(1);
    queue.spill(3 * 17 * 1024);
    queue.finish_writes(ALL);
    assert_eq!(hot(&queue), [2, 3, 4]);
}

#[test]
fn a_spilled_message_expires_at_its_time() {
    for dead_letters in [false, true] {
        let mut queue = test_queue(Options { dead_letters, ..Options::default() });
        queue.publish_segments(&[0, 1, 2, 3]);
        let (now_ms, body) = (queue.now_ms, [4; 17 * 1024]);
        let due_at_ms = Some(now_ms + HOUR_MS);
        queue.publish(&[
            Message { due_at_ms, ..message(&body, now_ms) },
            Message { ..message(&body, now_ms) },
        ]);
        queue.publish_segments(&[5]);
        queue.spill(ALL);
        queue.finish_writes(ALL);
        assert!(
            queue.queue.core.states.due_times.is_empty(),
            "distant due times must be only in the cold store"
        );
        assert_eq!(
            queue.queue.next_due_at_ms(),
            Some(now_ms + HOUR_MS - crate::queue::expiry::due_loading::LOAD_AHEAD_MS)
        );
        queue.advance(HOUR_MS - 1);
        queue.answer_loads();
        assert_eq!((queue.queue.counts().ready, queue.queue.next_due_at_ms()), (7, Some(now_ms + HOUR_MS)));
        queue.advance(1);
        queue.answer_loads();
        assert_eq!(queue.queue.counts().ready, 6);
        assert_eq!(hot(&queue), [0, 1, 2], "a chunk that was loaded for a dead letter must not stay");
        assert_eq!(queue.dead_letters.len(), usize::from(dead_letters));
        queue.complete_dead_letters(1);
        queue.check_nothing_overdue();
    }
}

#[test]
fn the_queue_ttl_applies_to_spilled_messages() {
    let mut queue = spilled(test_queue(Options::default().with(|it| it.message_ttl_ms = Some(100))), 6);
    queue.advance(50);
    queue.publish_bodies(&[9]);
    queue.advance(51);
    assert_eq!(queue.queue.next_due_at_ms(), None, "there is nothing to do until the chunk is loaded");
    queue.answer_loads();
    assert_eq!(queue.seqs(ExpectedState::Ready), [6]);
    queue.check_nothing_overdue();
}

#[test]
fn a_checkpoint_writes_only_new_data() {
    let mut queue = test_queue(Options { durable: true, ..Options::default() });
    assert!(!queue.queue.needs_checkpoint());
    queue.publish_bodies(&[1, 2, 3]);
    queue.publish(&[Message { persistent: false, ..message(&[4; 17 * 1024], 1000) }]);
    assert!(queue.queue.needs_checkpoint());
    queue.checkpoint(0);
    queue.finish_writes(ALL);
    assert_eq!(queue.cold.keys().copied().collect::<Vec<_>>(), [0], "transient messages must not be written");
    let segment = |queue: &TestQueue| {
        queue
            .queue
            .core
            .states
            .store
            .segments()
            .next()
            .map(|segment| (segment.store_state(), segment.is_hot()))
    };
    assert_eq!(segment(&queue), Some((StoreState::Stored, true)));
    queue.get();
    assert!(!queue.queue.needs_checkpoint());
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    assert!(queue.queue.needs_checkpoint(), "the descriptor is outdated");
    queue.checkpoint(0);
    assert_eq!(queue.writing.len(), 0, "only the descriptor must be written again");
}

#[test]
fn credit_is_exact_and_a_drain_waits_for_chunks() {
    let mut queue = spilled(default_queue(), 6);
    queue.consume(7, |spec| spec.credit = Some(Credit { limit: 1, drains: false }));
    queue.settle(Settlement::Ack, 7, &[0]);
    assert_eq!(queue.take_delivered().len(), 1, "a settlement gives no credit");
    queue.apply(QueueCommand::SetCredit(7, Credit { limit: 100, drains: true }));
    assert_eq!((queue.take_delivered().len(), queue.end_effects.len()), (2, 0));
    queue.answer_loads();
    queue.publish_bodies(&[9]);
    assert_eq!((queue.take_delivered().len(), &queue.end_effects[..]), (3, &[Effect::Drained(7)][..]));
}
