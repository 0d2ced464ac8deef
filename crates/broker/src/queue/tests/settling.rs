//! Settlement, purges and memory usage.

use super::test_queue::{ExpectedState, message};
use super::{Options, bodies, dead_lettering_queue, default_queue, test_queue};
use crate::batch::Message;
use crate::exit::Exit;
use crate::queue::store::Change;
use crate::queue::{BASIC_GET_CONSUMER, DeathReason, QueueCommand, QueueCounts, Settlement};

#[test]
fn a_purge_drops_only_ready_messages() {
    let mut queue = dead_lettering_queue();
    queue.publish_bodies(&[1, 2, 3, 4]);
    queue.publish_expiring(5, 10);
    queue.publish_bodies(&[6]);
    queue.consume(7, |spec| spec.prefetch = 3);
    queue.cancel(7);
    queue.settle(Settlement::Reject, 7, &[0]);
    queue.settle(Settlement::Requeue, 7, &[1]);
    queue.advance(10);
    assert_eq!(queue.dead_letters, [(0, DeathReason::Rejected), (4, DeathReason::Expired)]);
    assert_eq!(
        queue.queue.counts(),
        QueueCounts { ready: 3, unacked: 1, dead_lettering: 2, ..QueueCounts::default() }
    );
    queue.purge();
    assert_eq!(queue.queue.counts(), QueueCounts { unacked: 1, dead_lettering: 2, ..QueueCounts::default() });
    assert_eq!(queue.seqs(ExpectedState::Withheld), [0, 4]);
    queue.publish_bodies(&[7]);
    queue.complete_dead_letters(2);
    queue.settle(Settlement::Requeue, 7, &[2]);
    queue.consume(8, |_| {});
    assert_eq!(bodies(&queue.take_delivered()[3..]), [3, 7]);
}

#[test]
fn rejected_messages_are_dropped_without_a_dead_letter_exchange() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1, 2]);
    queue.consume(7, |spec| spec.prefetch = 1);
    queue.settle(Settlement::Reject, 7, &[0]);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0]);
    assert_eq!(bodies(&queue.take_delivered()), [1, 2]);
    assert!(queue.dead_letters.is_empty());
}

#[test]
fn a_dead_letter_stays_until_its_targets_have_stored_it() {
    let mut queue = test_queue(Options { durable: true, dead_letters: true, ..Options::default() });
    queue.publish_bodies(&[1]);
    queue.get();
    queue.settle(Settlement::Reject, BASIC_GET_CONSUMER, &[0]);
    assert_eq!(queue.dead_letters, [(0, DeathReason::Rejected)]);
    assert_eq!(queue.queue.counts(), QueueCounts { dead_lettering: 1, ..QueueCounts::default() });
    assert!(matches!(queue.logged()[..], [Change::Append { .. }]), "nothing may be settled yet");
    queue.complete_dead_letters(1);
    assert_eq!(queue.logged()[1..], [Change::Settle((0, 1))]);
    queue.apply(QueueCommand::DeadLettered(vec![0], Exit::DeadLettered));
}

#[test]
fn settling_other_messages_has_no_effect() {
    let mut queue = dead_lettering_queue();
    queue.publish_bodies(&[1, 2, 3, 4, 5]);
    queue.consume(7, |spec| spec.prefetch = 3);
    queue.cancel(7);
    queue.settle(Settlement::Requeue, 7, &[0]);
    queue.settle(Settlement::Reject, 7, &[1]);
    for ranges in [vec![(0, 2)], vec![(3, u64::MAX)], vec![(3, 2)], vec![(u64::MAX, 5)]] {
        queue.apply(QueueCommand::Settle(Settlement::Ack, 7, ranges.clone()));
        queue.apply(QueueCommand::Settle(Settlement::Requeue, 7, ranges.clone()));
        queue.apply(QueueCommand::Settle(Settlement::Reject, 7, ranges));
    }
    assert_eq!(
        queue.queue.counts(),
        QueueCounts { ready: 3, unacked: 1, dead_lettering: 1, ..QueueCounts::default() }
    );
    queue.model.get_mut(&2).unwrap().state = ExpectedState::Settled;
    queue.apply(QueueCommand::Settle(Settlement::Ack, 7, vec![(0, 9)]));
    assert_eq!(queue.queue.counts(), QueueCounts { ready: 3, dead_lettering: 1, ..QueueCounts::default() });
}

#[test]
fn a_late_acknowledgement_leaves_a_message_with_its_next_consumer() {
    let mut queue = test_queue(Options { replicated: true, ..Options::default() });
    queue.publish_bodies(&[1, 2]);
    queue.consume(7, |spec| spec.prefetch = 1);
    queue.model.get_mut(&1).unwrap().state = ExpectedState::Settled;
    queue.apply(QueueCommand::SettleReturned(Settlement::Ack, vec![(0, 2)]));
    assert_eq!(queue.queue.counts(), QueueCounts { unacked: 1, consumers: 1, ..QueueCounts::default() });
}

#[test]
fn only_persistent_messages_of_durable_queues_are_logged() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1]);
    queue.get();
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    assert!(queue.events.is_empty());
    let mut queue = test_queue(Options { durable: true, ..Options::default() });
    queue.publish(&[Message { persistent: false, ..message(b"a", 1000) }]);
    queue.get();
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    assert!(queue.events.is_empty(), "transient messages must not be logged");
    queue.publish_bodies(&[1]);
    queue.get();
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[1]);
    assert!(matches!(queue.logged()[..], [Change::Append { first: 1, .. }, Change::Settle((1, 1))]));
}

#[test]
fn one_old_message_does_not_keep_a_segment_in_memory() {
    let mut queue = default_queue();
    let body = [9; 1000];
    let messages: Vec<_> = (0..100).map(|_| message(&body, 1000)).collect();
    queue.publish(&messages);
    let before = queue.queue.hot_bytes();
    queue.consume(7, |_| {});
    queue.settle(Settlement::Ack, 7, &(1..99).collect::<Vec<_>>());
    assert!(queue.queue.hot_bytes() < before / 10, "{} of {before}", queue.queue.hot_bytes());
    queue.settle(Settlement::Requeue, 7, &[0, 99]);
    queue.settle(Settlement::Ack, 7, &[99, 0]);
    assert_eq!(queue.queue.hot_bytes(), 0);
}

#[test]
fn an_old_message_does_not_keep_a_growing_segment_in_memory() {
    let mut queue = default_queue();
    let body = [9; 3000];
    queue.consume(7, |spec| spec.window_bytes = 1);
    queue.publish_bodies(&[1]);
    for _ in 0..20 {
        queue.publish(&[message(&body, 1000); 4]);
    }
    queue.apply(QueueCommand::RefillWindow(7, 1 << 40));
    queue.settle(Settlement::Ack, 7, &(1..81).collect::<Vec<_>>());
    queue.publish_segments(&[2]);
    assert!(queue.queue.hot_bytes() < 20 * 1024, "{}", queue.queue.hot_bytes());
    queue.settle(Settlement::Requeue, 7, &[0]);
}

#[test]
fn an_empty_queue_needs_little_memory() {
    let mut queue = default_queue();
    let body = [9; 1000];
    for _ in 0..100 {
        queue.publish(&[message(&body, 1000)]);
    }
    queue.purge();
    assert!(queue.queue.hot_bytes() <= 8 * 1024, "{}", queue.queue.hot_bytes());
    queue.publish_bodies(&[1]);
    queue.consume(7, |_| {});
    assert_eq!(bodies(&queue.take_delivered()), [1]);
}
