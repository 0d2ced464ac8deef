//! Deletion of unused queues: `x-expires` and auto-delete.

use super::{Options, test_queue};
use crate::broker::queue::{Effect, QueueCommand, Settlement};

#[test]
fn an_unused_queue_expires() {
    let mut queue = test_queue(Options { expires_ms: Some(100), ..Options::default() });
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
    let mut queue = test_queue(Options { expires_ms: Some(100), ..Options::default() });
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
