//! Expiry of messages.

use super::test_queue::{ExpectedState, message};
use super::{Options, bodies, dead_lettering_queue, default_queue, test_queue};
use crate::queue::{BASIC_GET_CONSUMER, DeathReason, GetReply, QueueCommand, Settlement};

fn with_ttl(ttl_ms: u64) -> super::TestQueue {
    test_queue(Options::default().with(|it| it.message_ttl_ms = Some(ttl_ms)))
}

#[test]
fn messages_expire_behind_others_that_live_longer() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1]);
    queue.publish_expiring(2, 5000);
    queue.publish_expiring(3, 50);
    assert_eq!(queue.queue.next_due_at_ms(), Some(1050));
    queue.advance(49);
    assert_eq!(queue.queue.counts().ready, 3);
    queue.advance(1);
    assert_eq!(queue.seqs(ExpectedState::Settled), [2]);
    assert_eq!(queue.queue.next_due_at_ms(), Some(6000));
    queue.advance(5000);
    assert_eq!(queue.queue.next_due_at_ms(), None);
    assert_eq!(queue.queue.counts().ready, 1);
}

#[test]
fn the_queue_ttl_applies_to_all_messages() {
    let mut queue = with_ttl(100);
    queue.publish_bodies(&[1, 2]);
    queue.advance(50);
    queue.publish_bodies(&[3]);
    queue.publish_expiring(4, 20);
    queue.publish_expiring(5, 2000);
    queue.advance(20);
    assert_eq!(queue.seqs(ExpectedState::Settled), [3]);
    queue.advance(30);
    assert_eq!(queue.queue.counts().ready, 4, "messages must not expire early");
    queue.advance(1);
    assert_eq!(queue.seqs(ExpectedState::Ready), [2, 4]);
    queue.advance(50);
    assert_eq!((queue.queue.counts().ready, queue.queue.next_due_at_ms()), (0, None));
}

#[test]
fn an_unacknowledged_message_expires_only_after_a_requeue() {
    for mut queue in [default_queue(), with_ttl(10)] {
        queue.publish_expiring(1, 10);
        queue.publish_expiring(2, 10);
        assert!(matches!(queue.get(), GetReply::Message { seq: 0, .. }));
        queue.advance(100);
        assert_eq!(queue.seqs(ExpectedState::Unacked(BASIC_GET_CONSUMER)), [0]);
        queue.consume(7, |_| {});
        queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0]);
        assert!(queue.take_delivered().is_empty(), "the message must expire at once");
        assert_eq!(queue.seqs(ExpectedState::Settled), [0, 1]);
    }
}

#[test]
fn a_requeued_message_expires_at_its_due_time() {
    let mut queue = default_queue();
    queue.publish_expiring(1, 10);
    queue.get();
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0]);
    assert_eq!(queue.queue.next_due_at_ms(), Some(1010));
    queue.advance(10);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0]);
}

#[test]
fn a_delivered_message_leaves_no_due_time_behind() {
    let mut queue = default_queue();
    queue.publish_expiring(1, 10_000);
    queue.get();
    assert_eq!(queue.queue.next_due_at_ms(), None);
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    queue.consume(7, |_| {});
    queue.publish_expiring(2, 10_000);
    assert_eq!((queue.queue.next_due_at_ms(), queue.queue.core.states.due_times.len()), (None, 0));
}

#[test]
fn a_ttl_of_0_allows_only_immediate_delivery() {
    for is_queue_ttl in [true, false] {
        let mut queue = if is_queue_ttl { with_ttl(0) } else { default_queue() };
        let publish = |queue: &mut super::TestQueue, body| {
            if is_queue_ttl { queue.publish_bodies(&[body]) } else { queue.publish_expiring(body, 0) }
        };
        publish(&mut queue, 1);
        assert_eq!(queue.get(), GetReply::Empty);
        queue.consume(7, |spec| spec.prefetch = 1);
        publish(&mut queue, 2);
        publish(&mut queue, 3);
        assert_eq!(bodies(&queue.take_delivered()), [2]);
        assert_eq!((queue.queue.counts().ready, queue.queue.counts().unacked), (0, 1));
        queue.settle(Settlement::Requeue, 7, &[1]);
        assert!(queue.take_delivered().is_empty());
    }
}

#[test]
fn an_expired_message_is_dead_lettered_once() {
    let mut queue = dead_lettering_queue();
    queue.publish_expiring(1, 10);
    queue.publish_bodies(&[2]);
    queue.advance(10);
    assert_eq!(queue.dead_letters, [(0, DeathReason::Expired)]);
    queue.consume(7, |_| {});
    assert_eq!(bodies(&queue.take_delivered()), [2]);
    queue.advance(100);
    assert_eq!(queue.dead_letters.len(), 1);
    queue.complete_dead_letters(1);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0]);
}

#[test]
fn dead_letters_between_ready_messages_are_skipped() {
    let mut queue = dead_lettering_queue();
    queue.publish_bodies(&[1]);
    queue.publish_expiring(2, 10);
    queue.publish_bodies(&[3]);
    queue.publish_expiring(4, 10);
    queue.publish_expiring(5, 10);
    queue.publish_bodies(&[6]);
    queue.advance(10);
    queue.consume(7, |_| {});
    assert_eq!(bodies(&queue.take_delivered()), [1, 3, 6]);
    queue.settle(Settlement::Requeue, 7, &[0, 2, 5]);
    queue.complete_dead_letters(3);
    assert_eq!(bodies(&queue.take_delivered()), [1, 3, 6]);
}

#[test]
fn overdue_messages_stay_while_dead_letters_are_paused() {
    let mut queue = dead_lettering_queue();
    for _ in 0..9 {
        queue.publish(&[message(&[7; 17 * 1024], 1000)]);
    }
    queue.change(queue.options.clone().with(|it| it.message_ttl_ms = Some(50)));
    queue.spill(usize::MAX);
    queue.finish_writes(usize::MAX);
    queue.queue.pause_dead_letters();
    queue.advance(100);
    assert_eq!((queue.dead_letters.len(), queue.loads.len(), queue.queue.next_due_at_ms()), (0, 0, None));
    queue.apply(QueueCommand::ResumeDeadLetters);
    assert_eq!((queue.dead_letters.len(), queue.loads.len()), (3, 1), "messages in memory must leave");
    queue.answer_loads();
    assert_eq!((queue.dead_letters.len(), queue.queue.counts().ready), (9, 0));
}
