//! Deletion of unused queues: `x-expires` and auto-delete.

use super::test_queue::{TestQueue, message};
use super::{Options, test_queue};
use crate::queue::{Effect, QueueCommand, Settlement};

#[test]
fn an_unused_queue_expires() {
    let mut queue = test_queue(Options::default().with(|it| it.expires_ms = Some(100)));
    queue.publish_bodies(&[1, 2, 3]);
    assert_eq!(queue.queue.next_due_at_ms(), Some(1100));
    queue.advance(60);
    queue.apply(QueueCommand::Touch);
    queue.advance(60);
    queue.get();
    queue.advance(99);
    assert!(queue.end_effects.is_empty());
    queue.advance(1);
    assert_eq!(queue.end_effects, [Effect::QueueExpired]);
}

#[test]
fn a_consumer_prevents_expiry_and_its_end_restarts_the_time() {
    let mut queue = test_queue(Options::default().with(|it| it.expires_ms = Some(100)));
    queue.now_ms += 100;
    queue.consume(7, |_| {});
    queue.advance(1000);
    assert_eq!((queue.queue.next_due_at_ms(), &queue.end_effects[..]), (None, &[][..]));
    queue.cancel(7);
    assert_eq!(queue.queue.next_due_at_ms(), Some(2200));
    queue.advance(100);
    assert_eq!(queue.end_effects, [Effect::QueueExpired]);
}

#[test]
fn an_auto_delete_queue_is_deleted_with_its_last_consumer() {
    let mut queue = test_queue(Options { auto_delete: true, ..Options::default() });
    queue.publish_bodies(&[1]);
    queue.get();
    queue.settle(Settlement::Ack, 0, &[0]);
    queue.consume(7, |_| {});
    queue.consume(8, |_| {});
    queue.cancel(7);
    queue.cancel(7);
    assert!(queue.end_effects.is_empty());
    queue.cancel(8);
    assert_eq!(queue.end_effects, [Effect::AutoDelete]);
}

#[test]
fn auto_delete_waits_for_consumer_recovery() {
    let options = Options { auto_delete: true, durable: true, replicated: true, ..Options::default() };
    let mut queue = test_queue(options.clone());
    queue.queue.begin_consumer_recovery();
    queue.cancel(7);
    queue.consume(8, |spec| spec.is_recovered = true);
    queue.cancel(8);
    assert!(queue.end_effects.is_empty());
    queue.apply(QueueCommand::ConsumersRecovered);
    assert_eq!(queue.end_effects, [Effect::AutoDelete]);
    let mut queue = test_queue(options.clone());
    queue.queue.begin_consumer_recovery();
    queue.cancel(7);
    queue.consume(8, |spec| spec.is_recovered = true);
    queue.apply(QueueCommand::ConsumersRecovered);
    assert!(queue.end_effects.is_empty());
    queue.cancel(8);
    assert_eq!(queue.end_effects, [Effect::AutoDelete]);
    let mut queue = test_queue(options);
    queue.queue.begin_consumer_recovery();
    queue.apply(QueueCommand::ConsumersRecovered);
    assert!(queue.end_effects.is_empty(), "the queue may never have had a consumer");
}

/// Returns an auto-delete queue whose only consumer has rejected two messages and ended.
fn cancelled_with_dead_letters() -> TestQueue {
    let mut queue = test_queue(Options { auto_delete: true, dead_letters: true, ..Options::default() });
    queue.publish_bodies(&[1, 2]);
    queue.consume(7, |_| {});
    queue.settle(Settlement::Reject, 7, &[0, 1]);
    queue.cancel(7);
    queue
}

#[test]
fn auto_delete_waits_for_earlier_dead_letters_but_not_for_later_ones() {
    let mut queue = cancelled_with_dead_letters();
    queue.publish_expiring(3, 10);
    queue.advance(10);
    queue.complete_dead_letters(1);
    assert!(queue.end_effects.is_empty());
    queue.complete_dead_letters(1);
    assert_eq!(queue.end_effects, [Effect::AutoDelete]);
    assert_eq!(queue.queue.counts().dead_lettering, 1);
}

#[test]
fn a_new_expiry_time_does_not_cancel_an_auto_delete() {
    let mut queue = cancelled_with_dead_letters();
    queue.change(queue.options.clone().with(|it| it.expires_ms = Some(60_000)));
    queue.complete_dead_letters(2);
    assert_eq!(queue.end_effects, [Effect::AutoDelete]);
}

#[test]
fn using_a_queue_cancels_its_pending_deletion() {
    let uses: [fn(&mut TestQueue); 3] = [
        |queue| queue.apply(QueueCommand::Touch),
        |queue| drop(queue.get()),
        |queue| queue.consume(8, |_| {}),
    ];
    for use_queue in uses {
        let mut queue = cancelled_with_dead_letters();
        use_queue(&mut queue);
        queue.complete_dead_letters(2);
        assert!(queue.end_effects.is_empty());
        queue.consume(9, |_| {});
        queue.cancel(8);
        queue.cancel(9);
        assert_eq!(queue.end_effects, [Effect::AutoDelete]);
    }
}

#[test]
fn expiry_waits_for_dead_letters_without_a_timer() {
    let mut queue =
        test_queue(Options { dead_letters: true, ..Options::default() }.with(|it| it.expires_ms = Some(100)));
    queue.publish_expiring(1, 100);
    queue.advance(100);
    assert_eq!((queue.queue.next_due_at_ms(), &queue.end_effects[..]), (None, &[][..]));
    queue.advance(1000);
    queue.complete_dead_letters(1);
    assert_eq!(queue.end_effects, [Effect::QueueExpired]);
    assert_eq!(queue.queue.next_due_at_ms(), Some(2200));
}

#[test]
fn expiry_waits_for_overdue_messages_in_the_cold_store() {
    let mut queue = test_queue(Options { dead_letters: true, ..Options::default() });
    for _ in 0..9 {
        queue.publish(&[message(&[7; 17 * 1024], 1000)]);
    }
    queue.change(queue.options.clone().with(|settings| {
        settings.message_ttl_ms = Some(50);
        settings.expires_ms = Some(100);
    }));
    queue.spill(usize::MAX);
    queue.finish_writes(usize::MAX);
    queue.queue.pause_dead_letters();
    queue.advance(100);
    queue.apply(QueueCommand::ResumeDeadLetters);
    queue.complete_dead_letters(usize::MAX);
    assert!(queue.queue.counts().ready > 0 && queue.end_effects.is_empty());
    queue.answer_loads();
    assert!(queue.end_effects.is_empty());
    queue.complete_dead_letters(usize::MAX);
    assert_eq!(queue.end_effects, [Effect::QueueExpired]);
    assert_eq!(queue.queue.counts().ready, 0);
}
