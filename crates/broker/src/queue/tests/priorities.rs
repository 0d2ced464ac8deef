//! Queues with priorities.

use super::test_queue::{ExpectedState, TestQueue, message};

use super::{Options, bodies, test_queue};
use crate::batch::Message;
use crate::queue::store::rank_of;
use crate::queue::{BASIC_GET_CONSUMER, DeathReason, GetReply, Priorities, Queue, Settlement};
use crate::source::Source;

const ALL: usize = usize::MAX;
const LARGE: usize = 17 * 1024;

fn by_priority(options: Options) -> TestQueue {
    test_queue(Options { priorities: Some(Priorities::up_to(10)), ..options })
}

/// Publishes one batch of messages whose bodies contain their priorities.
fn publish(queue: &mut TestQueue, priorities: &[u8]) {
    let bodies: Vec<_> = priorities.iter().map(|priority| [*priority]).collect();
    let now_ms = queue.now_ms;
    let messages: Vec<_> =
        bodies.iter().map(|body| Message { priority: Some(body[0]), ..message(body, now_ms) }).collect();
    queue.publish(&messages);
}

/// Publishes large messages, each in a separate segment.
fn publish_large(queue: &mut TestQueue, priorities: &[u8]) {
    for priority in priorities {
        let (body, now_ms) = (vec![*priority; LARGE], queue.now_ms);
        queue.publish(&[Message { priority: Some(*priority), ..message(&body, now_ms) }]);
    }
}

fn get_all(queue: &mut TestQueue) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        queue.apply(super::QueueCommand::Get { no_ack: false });
        queue.answer_loads();
        match queue.get_replies.pop() {
            Some(GetReply::Message { record, .. }) => {
                all.extend(crate::batch::read(&record).unwrap().0.body.first());
            }
            _ => return all,
        }
    }
}

fn hot(queue: &TestQueue) -> Vec<u8> {
    let hot = queue.queue.core.states.store.segments().filter(|segment| segment.is_hot());
    hot.map(|segment| rank_of(segment.first())).collect()
}

#[test]
fn messages_are_delivered_by_priority_and_age() {
    let mut queue = by_priority(Options::default());
    publish(&mut queue, &[1, 5, 0, 9, 5, 200, 10]);
    publish(&mut queue, &[5, 9]);
    assert_eq!(get_all(&mut queue), [200, 10, 9, 9, 5, 5, 5, 1, 0]);
}

#[test]
fn a_maximum_priority_of_0_keeps_the_order() {
    for max_priority in [None, Some(0)] {
        let mut queue =
            test_queue(Options { priorities: max_priority.map(Priorities::up_to), ..Options::default() });
        publish(&mut queue, &[1, 5, 0, 255]);
        assert_eq!(get_all(&mut queue), [1, 5, 0, 255]);
    }
}

#[test]
fn messages_behind_dead_letters_in_flight_are_loaded_once() {
    let mut queue = by_priority(Options { dead_letters: true, ..Options::default() });
    let now_ms = queue.now_ms;
    for priority in [9, 8, 7] {
        let due = |after_ms| Message {
            priority: Some(priority),
            due_at_ms: Some(now_ms + after_ms),
            ..message(b"due", now_ms)
        };
        queue.publish(&[due(20), due(10)]);
    }
    publish_large(&mut queue, &[1, 1, 1, 1]);
    queue.advance(30);
    // The dead letters that were sent first are still in flight.
    queue.complete_dead_letters(3);
    queue.spill(ALL);
    queue.finish_writes(ALL);
    assert_eq!(get_all(&mut queue), [1, 1, 1, 1]);
}

#[test]
fn requeued_messages_are_ordered_by_priority_and_age() {
    let mut queue = by_priority(Options::default());
    publish(&mut queue, &[3, 7, 3]);
    queue.consume(7, |spec| spec.prefetch = 2);
    assert_eq!(bodies(&queue.take_delivered()), [7, 3]);
    queue.cancel(7);
    publish(&mut queue, &[9, 7, 1]);
    let unacked = queue.seqs(ExpectedState::Unacked(7));
    queue.settle(Settlement::Requeue, 7, &unacked);
    assert_eq!(get_all(&mut queue), [9, 7, 7, 3, 3, 1]);
    let redelivered: Vec<_> = queue.model.values().map(|expected| expected.was_delivered).collect();
    assert_eq!(redelivered, [true; 6]);
}

#[test]
fn a_new_message_with_high_priority_is_delivered_next() {
    let mut queue = by_priority(Options::default());
    queue.consume(7, |spec| spec.prefetch = 2);
    publish(&mut queue, &[0, 0, 0]);
    publish(&mut queue, &[10]);
    assert_eq!(bodies(&queue.take_delivered()), [0, 0]);
    let unacked = queue.seqs(ExpectedState::Unacked(7));
    queue.settle(Settlement::Ack, 7, &unacked[..1]);
    assert_eq!(bodies(&queue.take_delivered()), [10]);
}

#[test]
fn a_length_limit_drops_the_message_that_is_next() {
    let mut queue =
        by_priority(Options { dead_letters: true, ..Options::default() }.with(|it| it.max_length = Some(3)));
    publish(&mut queue, &[0, 5, 5, 0]);
    assert_eq!(queue.dead_letters.len(), 1);
    assert_eq!((rank_of(queue.dead_letters[0].0), queue.dead_letters[0].1), (5, DeathReason::MaxLength));
    publish(&mut queue, &[9]);
    assert_eq!(rank_of(queue.dead_letters[1].0), 9, "the new message itself must be dropped");
    assert_eq!(get_all(&mut queue), [5, 0, 0]);
}

#[test]
fn the_queue_ttl_applies_to_each_priority() {
    let mut queue = by_priority(Options::default().with(|it| it.message_ttl_ms = Some(100)));
    publish(&mut queue, &[0, 0]);
    queue.advance(60);
    publish(&mut queue, &[9, 4]);
    queue.get();
    assert_eq!(queue.queue.next_due_at_ms(), Some(1101));
    queue.advance(41);
    assert_eq!(queue.queue.counts().ready, 1, "the messages with low priority must have expired");
    let unacked = queue.seqs(ExpectedState::Unacked(BASIC_GET_CONSUMER));
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &unacked);
    assert_eq!(queue.queue.next_due_at_ms(), Some(1161));
    queue.advance(60);
    assert_eq!(queue.queue.counts().ready, 0);
}

#[test]
fn message_expiration_applies_to_each_priority() {
    let mut queue = by_priority(Options { dead_letters: true, ..Options::default() });
    let due_at_ms = Some(1010);
    let low = Message { due_at_ms, ..message(&[0], 1000) };
    let high = Message { priority: Some(9), ..low };
    queue.publish(&[low, high, Message { due_at_ms: None, ..high }, Message { due_at_ms: None, ..low }]);
    queue.advance(10);
    let priorities: Vec<_> = queue.dead_letters.iter().map(|(seq, _)| rank_of(*seq)).collect();
    assert_eq!(priorities, [9, 0]);
    assert_eq!(queue.queue.counts().ready, 2);
}

#[test]
fn the_newest_of_the_lowest_priority_are_spilled_first() {
    let mut queue = by_priority(Options::default());
    publish_large(&mut queue, &[5, 0, 0, 9, 5, 0]);
    queue.spill(2 * LARGE);
    queue.finish_writes(ALL);
    assert_eq!(hot(&queue), [9, 5, 5, 0], "the newest message of the lowest priority must be spilled");
    queue.spill(ALL);
    queue.finish_writes(ALL);
    assert_eq!(hot(&queue), [9, 5, 5], "the next messages must stay");
    queue.consume(7, |spec| spec.prefetch = 1);
    assert_eq!(queue.loads.len(), 0);
    for _ in 0..5 {
        let unacked = queue.seqs(ExpectedState::Unacked(7));
        queue.settle(Settlement::Ack, 7, &unacked);
        queue.answer_loads();
        assert!(hot(&queue).len() <= 4);
    }
    assert_eq!(bodies(&queue.take_delivered()), [9, 5, 5, 0, 0, 0]);
}

#[test]
fn spilled_messages_are_loaded_once_when_they_may_expire() {
    let mut queue = by_priority(Options::default().with(|it| it.message_ttl_ms = Some(100)));
    let body = [0; LARGE / 2];
    queue.now_ms = 1050;
    queue.publish(&[message(&body, 1000), message(&body, 1010), message(&body, 1050)]);
    queue.get();
    publish_large(&mut queue, &[9, 9, 9, 9]);
    queue.spill(ALL);
    queue.finish_writes(ALL);
    assert_eq!(hot(&queue), [9, 9, 9]);
    queue.advance(52);
    assert_eq!(queue.loads.len(), 1, "the unacknowledged message from 1000 hides the age of the others");
    queue.answer_loads();
    assert_eq!(queue.queue.next_due_at_ms(), Some(1111), "the next message is not due yet");
    queue.advance(9);
    assert_eq!(queue.queue.counts().ready, 5, "the next message must have expired");
    let unacked = queue.seqs(ExpectedState::Unacked(BASIC_GET_CONSUMER));
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &unacked);
    queue.spill(ALL);
    assert_eq!((hot(&queue), queue.queue.next_due_at_ms()), (vec![9, 9, 9], Some(1151)));
    queue.advance(40);
    queue.answer_loads();
    assert_eq!((queue.queue.counts().ready, queue.queue.next_due_at_ms()), (0, None));
}

#[test]
fn a_message_with_high_priority_overtakes_a_loading_backlog() {
    let mut queue = by_priority(Options::default());
    publish_large(&mut queue, &[0, 0, 0, 0, 0]);
    queue.spill_under(super::MemoryPressure::High, ALL);
    queue.finish_writes(ALL);
    assert!(hot(&queue).is_empty());
    queue.apply(super::QueueCommand::Get { no_ack: false });
    assert_eq!((queue.get_replies.len(), queue.loads.len()), (0, 1));
    publish(&mut queue, &[7]);
    assert!(matches!(queue.get_replies.pop(), Some(GetReply::Message { seq, .. }) if rank_of(seq) == 7));
    queue.answer_loads();
    assert_eq!(get_all(&mut queue), [0; 5]);
}

#[test]
fn open_segments_of_many_priorities_can_be_spilled() {
    let mut queue = by_priority(Options::default());
    for _ in 0..5 {
        for priority in 0..=10 {
            let (body, now_ms) = (vec![priority; 4000], queue.now_ms);
            queue.publish(&[Message { priority: Some(priority), ..message(&body, now_ms) }]);
        }
    }
    queue.spill(ALL);
    queue.finish_writes(ALL);
    assert!(queue.queue.hot_bytes() < 4 * 32 * 1024, "{}", queue.queue.hot_bytes());
    let expected: Vec<_> = (0..=10).rev().flat_map(|priority| [priority; 5]).collect();
    assert_eq!(get_all(&mut queue), expected);
}

#[test]
fn a_purge_drops_all_priorities_but_no_deliveries() {
    let mut queue = by_priority(Options::default());
    publish(&mut queue, &[0, 9, 3, 9]);
    queue.get();
    queue.purge();
    assert_eq!((queue.queue.counts().ready, queue.queue.counts().unacked), (0, 1));
    publish(&mut queue, &[3]);
    let unacked = queue.seqs(ExpectedState::Unacked(BASIC_GET_CONSUMER));
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &unacked);
    assert_eq!(get_all(&mut queue), [9, 3]);
}

#[test]
fn a_batch_is_logged_once_per_priority() {
    let options = Options { priorities: Some(Priorities::up_to(255)), durable: true, ..Options::default() };
    let mut queue = Queue::new(options, 1000);
    let mut records = Vec::new();
    for priority in [4, 4, 200, 4, 200] {
        Message { priority: Some(priority), ..message(b"m", 1000) }.encode(&mut records);
    }
    let mut effects = Vec::new();
    let batch = super::Batch::parse(records.into()).unwrap();
    queue.apply(super::QueueCommand::Enqueue(batch, Source::Publisher), 1000, &mut effects);
    let appended = super::disk::records(&effects).flat_map(|changes| changes.appended());
    let logged = appended.map(|(first, batch)| (rank_of(first), batch.count));
    assert_eq!(logged.collect::<Vec<_>>(), [(4, 3), (200, 2)]);
}

#[test]
fn unused_priorities_need_no_memory() {
    let mut queue = test_queue(Options { priorities: Some(Priorities::up_to(255)), ..Options::default() });
    assert_eq!((queue.queue.hot_bytes(), queue.queue.core.states.store.lanes().count()), (0, 1));
    publish(&mut queue, &(0..=255).collect::<Vec<_>>());
    assert_eq!(queue.queue.core.states.store.lanes().count(), 256);
    let last = queue.next_seq(7);
    queue.consume(7, |spec| spec.no_ack = true);
    assert_eq!(queue.queue.core.states.store.lanes().count(), 1);
    assert_eq!(queue.next_seq(7), last, "message numbers must not be reused");
}
