//! Order of delivery and choice of consumers.

use super::test_queue::ExpectedState;

use std::sync::Arc;

use super::{Options, bodies, default_queue, test_queue};
use crate::arguments::QueueType;
use crate::queue::{BASIC_GET_CONSUMER, Effect, GetReply, QueueCommand, QueueCounts, Settlement};

#[test]
fn order_is_kept_with_and_without_a_waiting_consumer() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1, 2, 3]);
    queue.publish_bodies(&[4]);
    queue.consume(7, |_| {});
    queue.publish_bodies(&[5, 6]);
    queue.publish_bodies(&[7]);
    assert_eq!(bodies(&queue.take_delivered()), [1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(
        queue.queue.counts(),
        QueueCounts { unacked: 7, consumers: 1, is_starved: true, ..QueueCounts::default() }
    );
}

#[test]
fn requeued_messages_return_to_their_old_position() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1, 2, 3, 4]);
    queue.consume(7, |spec| spec.prefetch = 3);
    queue.settle(Settlement::Requeue, 7, &[1]);
    let delivered = queue.take_delivered();
    assert_eq!(bodies(&delivered), [1, 2, 3, 2]);
    assert_eq!(delivered.iter().map(|entry| entry.2).collect::<Vec<_>>(), [false, false, false, true]);
    queue.cancel(7);
    queue.settle(Settlement::Requeue, 7, &[2, 0, 1]);
    queue.consume(8, |_| {});
    let delivered = queue.take_delivered();
    assert_eq!(bodies(&delivered), [1, 2, 3, 4]);
    assert_eq!(delivered.iter().map(|entry| entry.2).collect::<Vec<_>>(), [true, true, true, false]);
}

#[test]
fn a_consumer_receives_no_more_than_its_prefetch() {
    let mut queue = default_queue();
    queue.consume(7, |spec| spec.prefetch = 2);
    queue.publish_bodies(&[1, 2, 3, 4]);
    assert_eq!(bodies(&queue.take_delivered()), [1, 2]);
    queue.settle(Settlement::Ack, 7, &[1]);
    assert_eq!(bodies(&queue.take_delivered()), [3]);
    queue.settle(Settlement::Requeue, 7, &[0]);
    assert_eq!(bodies(&queue.take_delivered()), [1]);
}

#[test]
fn the_prefetch_of_a_consumer_can_change() {
    let mut queue = default_queue();
    queue.consume(7, |spec| spec.prefetch = 2);
    queue.publish_bodies(&[1, 2, 3, 4, 5, 6]);
    assert_eq!(bodies(&queue.take_delivered()), [1, 2]);
    queue.specs.get_mut(&7).unwrap().prefetch = 3;
    queue.apply(QueueCommand::SetPrefetch(7, 3));
    assert_eq!(bodies(&queue.take_delivered()), [3]);
    // A lower prefetch does not affect existing deliveries.
    queue.apply(QueueCommand::SetPrefetch(7, 1));
    queue.settle(Settlement::Ack, 7, &[0, 1]);
    assert!(queue.take_delivered().is_empty(), "one message is still unacknowledged");
    queue.specs.get_mut(&7).unwrap().prefetch = 0;
    queue.apply(QueueCommand::SetPrefetch(7, 0));
    assert_eq!(bodies(&queue.take_delivered()), [4, 5, 6]);
}

#[test]
fn consumers_of_one_channel_receive_messages_in_queue_order() {
    let mut queue = default_queue();
    for id in [7, 8] {
        queue.consume(id, |spec| spec.channel = Some((1, 1)));
    }
    queue.publish_bodies(&[1, 2, 3, 4, 5]);
    let delivered = queue.take_delivered();
    assert_eq!(bodies(&delivered), [1, 2, 3, 4, 5]);
    assert_eq!(delivered.iter().map(|entry| entry.0).collect::<Vec<_>>(), [7, 8, 7, 8, 7]);
    queue.cancel(7);
    queue.cancel(8);
    queue.consume(9, |_| {});
    queue.consume(10, |_| {});
    queue.publish_bodies(&[6, 7, 8]);
    assert_eq!(
        bodies(&queue.take_delivered()),
        [6, 8, 7],
        "consumers on separate channels receive one delivery each"
    );
}

#[test]
fn a_shared_prefetch_limits_all_consumers_of_a_channel() {
    let mut queue = default_queue();
    let shared = Arc::clone(&queue.shared);
    shared.set_limit(3);
    for id in [7, 8] {
        queue.consume(id, |spec| (spec.channel, spec.shared) = (Some((1, 1)), Arc::clone(&shared)));
    }
    queue.publish_bodies(&[1, 2, 3, 4, 5]);
    assert_eq!(queue.take_delivered().len(), 3);
    assert!(!shared.has_capacity());
    let unacked = queue.seqs(ExpectedState::Unacked(8));
    queue.settle(Settlement::Ack, 8, &unacked);
    queue.apply(QueueCommand::Resume(7));
    assert_eq!(queue.take_delivered().len(), 1);
}

#[test]
fn a_full_shared_prefetch_does_not_delay_other_channels() {
    let mut queue = default_queue();
    let shared = Arc::clone(&queue.shared);
    shared.set_limit(1);
    queue.consume(7, |spec| spec.shared = Arc::clone(&shared));
    queue.consume(8, |_| {});
    assert!(shared.try_take(), "another queue of the channel uses the prefetch");
    queue.publish_bodies(&[1, 2, 3]);
    assert_eq!(queue.take_delivered().len(), 3);
    shared.release(1);
    queue.apply(QueueCommand::Resume(7));
    queue.publish_bodies(&[4, 5]);
    assert!(queue.take_delivered().iter().any(|(consumer, ..)| *consumer == 7));
}

#[test]
fn equal_consumers_take_turns() {
    let mut queue = default_queue();
    for id in [7, 8, 9] {
        queue.consume(id, |_| {});
    }
    queue.publish_bodies(&[1, 2, 3, 4, 5, 6, 7]);
    queue.publish_bodies(&[8, 9]);
    let mut seen: Vec<_> = queue.take_delivered().into_iter().map(|(id, body, _)| (body[0], id)).collect();
    seen.sort_unstable();
    assert_eq!(seen.iter().map(|(_, id)| *id).collect::<Vec<_>>(), [7, 8, 9, 7, 8, 9, 7, 8, 9]);
}

#[test]
fn consumers_with_higher_priority_are_served_first() {
    let mut queue = default_queue();
    queue.consume(7, |spec| spec.priority = -1);
    queue.consume(8, |spec| (spec.priority, spec.prefetch) = (10, 2));
    queue.publish_bodies(&[1, 2, 3]);
    let delivered = queue.take_delivered();
    assert_eq!(delivered.iter().filter(|entry| entry.0 == 8).count(), 2);
    queue.settle(Settlement::Ack, 8, &[0]);
    queue.publish_bodies(&[4, 5]);
    let delivered = queue.take_delivered();
    assert_eq!(delivered.iter().map(|entry| (entry.0, entry.1[0])).collect::<Vec<_>>(), [(8, 4), (7, 5)]);
}

#[test]
fn deliveries_without_acknowledgement_are_settled_at_once() {
    let mut queue = test_queue(Options { durable: true, ..Options::default() });
    queue.consume(7, |spec| (spec.no_ack, spec.prefetch) = (true, 1));
    queue.consume(8, |_| {});
    queue.publish_bodies(&[1, 2, 3, 4]);
    assert_eq!(
        queue.queue.counts(),
        QueueCounts { unacked: 2, consumers: 2, is_starved: true, ..QueueCounts::default() }
    );
    assert_eq!(queue.seqs(ExpectedState::Settled), [0, 2]);
    queue.cancel(8);
    queue.settle(Settlement::Requeue, 8, &[1, 3]);
    assert_eq!(queue.queue.counts().unacked, 0);
    assert_eq!(
        queue.queue.hot_bytes(),
        queue.queue.core.states.store.segments().map(|s| s.hot_bytes()).sum::<usize>()
    );
}

#[test]
fn a_full_window_waits_for_its_refill() {
    let mut queue = default_queue();
    queue.consume(7, |spec| (spec.no_ack, spec.window_bytes) = (true, 1));
    queue.publish_bodies(&[1, 2]);
    assert_eq!(bodies(&queue.take_delivered()), [1]);
    queue.apply(QueueCommand::RefillWindow(7, 27));
    assert_eq!(bodies(&queue.take_delivered()), [2]);
}

#[test]
fn an_exclusive_consumer_excludes_others() {
    let mut queue = default_queue();
    assert!(queue.queue.may_consume(true));
    queue.consume(7, |spec| spec.exclusive = true);
    assert!(!queue.queue.may_consume(false) && !queue.queue.may_consume(true));
    queue.cancel(7);
    assert!(queue.queue.may_consume(true));
    queue.consume(8, |_| {});
    assert!(queue.queue.may_consume(false) && !queue.queue.may_consume(true));
    assert!(
        !test_queue(Options::default().with(|it| it.single_active_consumer = true)).queue.may_consume(true)
    );
}

#[test]
fn the_next_active_consumer_is_chosen_by_priority_and_age() {
    let mut queue = test_queue(Options::default().with(|it| it.single_active_consumer = true));
    for (id, priority) in [(7, 0), (8, 0), (9, 5), (10, 5)] {
        queue.consume(id, |spec| spec.priority = priority);
    }
    let mut order = Vec::new();
    for body in 0..4 {
        queue.publish_bodies(&[body]);
        let active = queue.take_delivered()[0].0;
        order.push(active);
        queue.cancel(active);
    }
    assert_eq!(order, [7, 9, 10, 8]);
    assert_eq!(queue.queue.counts().unacked, 4);
}

#[test]
fn the_active_consumer_yields_to_a_higher_priority_after_its_last_settlement() {
    let options = Options::default().with(|settings| {
        settings.single_active_consumer = true;
        settings.queue_type = QueueType::Quorum;
    });
    let mut queue = test_queue(options);
    queue.publish_bodies(&[1, 2, 3, 4]);
    queue.consume(1, |spec| spec.prefetch = 2);
    queue.consume(2, |_| {});
    queue.consume(3, |spec| (spec.priority, spec.prefetch) = (5, 1));
    assert_eq!(queue.queue.core.consumers.active(), Some(1));
    queue.settle(Settlement::Ack, 1, &[0]);
    assert_eq!(queue.seqs(ExpectedState::Unacked(1)), [1], "the consumer must receive no more messages");
    queue.settle(Settlement::Requeue, 1, &[1]);
    assert_eq!(queue.queue.core.consumers.active(), Some(3));
    assert_eq!(queue.seqs(ExpectedState::Unacked(3)), [1]);
    // A waiting consumer may be cancelled before it becomes active.
    queue.consume(4, |spec| spec.priority = 9);
    queue.cancel(4);
    queue.settle(Settlement::Ack, 3, &[1]);
    assert_eq!(
        (queue.queue.core.consumers.active(), queue.seqs(ExpectedState::Unacked(3))),
        (Some(3), vec![2])
    );
    queue.settle(Settlement::Ack, 3, &[2]);
    queue.consume(4, |spec| spec.priority = 9);
    queue.settle(Settlement::Ack, 3, &[3]);
    assert_eq!(queue.queue.core.consumers.active(), Some(4));
}

#[test]
fn the_active_consumer_yields_only_after_consumer_recovery() {
    let options = Options::default().with(|settings| {
        settings.single_active_consumer = true;
        settings.queue_type = QueueType::Quorum;
    });
    let mut queue = test_queue(options);
    queue.queue.begin_consumer_recovery();
    queue.consume(7, |spec| (spec.is_recovered, spec.was_active) = (true, true));
    queue.consume(8, |spec| (spec.is_recovered, spec.priority) = (true, 5));
    queue.publish_bodies(&[1]);
    assert_eq!(queue.take_delivered()[0].0, 7);
    queue.apply(QueueCommand::ConsumersRecovered);
    queue.publish_bodies(&[2]);
    assert!(queue.take_delivered().is_empty(), "the active consumer has an unacknowledged message");
    queue.settle(Settlement::Ack, 7, &[0]);
    assert_eq!(queue.take_delivered()[0].0, 8);
}

#[test]
fn the_active_consumer_stays_active_after_consumer_recovery() {
    let mut queue = test_queue(Options::default().with(|it| it.single_active_consumer = true));
    queue.queue.begin_consumer_recovery();
    queue.consume(7, |spec| spec.is_recovered = true);
    queue.publish_bodies(&[1]);
    assert!(queue.take_delivered().is_empty());
    queue.consume(8, |spec| (spec.is_recovered, spec.was_active) = (true, true));
    assert_eq!(queue.take_delivered()[0].0, 8);
    queue.apply(QueueCommand::ConsumersRecovered);
    queue.publish_bodies(&[2]);
    assert_eq!(queue.take_delivered()[0].0, 8);
}

#[test]
fn another_consumer_becomes_active_if_the_active_one_is_not_recovered() {
    let mut queue = test_queue(Options::default().with(|it| it.single_active_consumer = true));
    queue.queue.begin_consumer_recovery();
    queue.consume(7, |spec| spec.is_recovered = true);
    queue.consume(8, |spec| spec.priority = 3);
    queue.publish_bodies(&[1]);
    queue.cancel(9);
    assert!(queue.take_delivered().is_empty());
    queue.apply(QueueCommand::ConsumersRecovered);
    assert_eq!(queue.take_delivered()[0].0, 8);
}

#[test]
fn a_single_active_consumer_with_a_full_prefetch_is_not_replaced() {
    let mut queue = test_queue(Options::default().with(|it| it.single_active_consumer = true));
    queue.consume(7, |spec| spec.prefetch = 1);
    queue.consume(8, |_| {});
    queue.publish_bodies(&[1, 2]);
    assert_eq!(bodies(&queue.take_delivered()), [1]);
    queue.settle(Settlement::Ack, 7, &[0]);
    assert_eq!(queue.take_delivered()[0].0, 7);
}

#[test]
fn get_returns_one_message_and_the_number_of_ready_ones() {
    let mut queue = default_queue();
    assert_eq!(queue.get(), GetReply::Empty);
    queue.publish_bodies(&[1, 2]);
    assert!(matches!(queue.get(), GetReply::Message { seq: 0, redelivered: false, ready: 1, .. }));
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0]);
    assert!(matches!(queue.get(), GetReply::Message { seq: 0, redelivered: true, ready: 1, .. }));
    queue.model.get_mut(&1).unwrap().state = ExpectedState::Settled;
    let mut effects = Vec::new();
    queue.queue.apply(QueueCommand::Get { no_ack: true }, 1000, &mut effects);
    assert!(matches!(effects[..], [Effect::ReplyToGet(GetReply::Message { seq: 1, ready: 0, .. })]));
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    assert_eq!(queue.queue.counts(), QueueCounts::default());
}

#[test]
fn a_queue_handles_ten_thousand_consumers() {
    let mut queue = super::Queue::new(Options::default(), 1);
    let mut effects = Vec::new();
    let mut specs = default_queue();
    specs.consume(1, |_| {});
    for id in 1..=10_000 {
        assert!(queue.may_consume(false));
        let spec = super::ConsumerSpec { id, ..specs.specs[&1].clone() };
        queue.apply(QueueCommand::Consume(spec), 1, &mut effects);
    }
    assert_eq!(queue.consumer_ids(), (1..=10_000).collect::<Vec<_>>());
    for id in (1..=10_000).rev() {
        queue.apply(QueueCommand::Cancel(id), 1, &mut effects);
    }
    assert_eq!((queue.counts(), effects), (QueueCounts::default(), Vec::new()));
}

#[test]
fn a_channel_with_one_remaining_consumer_receives_one_delivery() {
    let mut queue = default_queue();
    queue.consume(1, |spec| spec.channel = Some((1, 1)));
    queue.consume(2, |_| {});
    queue.consume(3, |spec| spec.channel = Some((1, 1)));
    queue.cancel(3);
    queue.publish_bodies(&[1, 2, 3, 4]);
    assert_eq!(bodies(&queue.take_delivered()), [1, 3, 2, 4], "each consumer must receive one delivery");
}
