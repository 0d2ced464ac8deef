//! Delayed retry.

use super::test_queue::{ExpectedState, TestQueue, message};
use super::{Options, test_queue};
use crate::arguments::{RetrySettings, RetryType};
use crate::batch::Message;
use crate::queue::store::Change;
use crate::queue::{BASIC_GET_CONSUMER, DeathReason, GetReply, Queue, QueueCommand, QueueCounts, Settlement};

fn retrying(kind: RetryType) -> Options {
    let settings =
        RetrySettings { kind: Some(kind), min_ms: Some(100), max_ms: Some(250), ..RetrySettings::default() };
    Options { durable: true, ..Options::default() }.with(|it| it.retry = settings)
}

/// Fetches and requeues a message. Returns its previous requeue count.
fn get_and_requeue(queue: &mut TestQueue) -> u32 {
    let GetReply::Message { seq, requeues, .. } = queue.get() else { panic!("nothing is ready") };
    queue.settle(Settlement::Fail, BASIC_GET_CONSUMER, &[seq]);
    requeues
}

#[test]
fn the_retry_delay_grows_with_each_requeue() {
    let mut queue = test_queue(retrying(RetryType::All));
    queue.publish_bodies(&[1]);
    for (count, delay_ms) in [(0, 100), (1, 200), (2, 250), (3, 250)] {
        assert_eq!(get_and_requeue(&mut queue), count);
        assert_eq!(queue.queue.counts(), QueueCounts { delayed: 1, ..QueueCounts::default() });
        assert_eq!(queue.get(), GetReply::Empty);
        assert_eq!(queue.queue.next_due_at_ms(), Some(queue.now_ms + delay_ms));
        queue.advance(delay_ms - 1);
        assert_eq!(queue.get(), GetReply::Empty);
        queue.advance(1);
        assert_eq!(queue.queue.counts(), QueueCounts { ready: 1, ..QueueCounts::default() });
    }
    let retries = queue.logged().into_iter().filter(|change| matches!(change, Change::Retry(..)));
    assert_eq!(
        retries.collect::<Vec<_>>(),
        [1100, 1300, 1550, 1800].map(|due_at_ms| Change::Retry((0, 1), due_at_ms))
    );
}

#[test]
fn the_retry_type_selects_the_delayed_requeues() {
    for (kind, failed, returned) in
        [(RetryType::All, 1, 1), (RetryType::Failed, 1, 0), (RetryType::Returned, 0, 1)]
    {
        for (settlement, expected) in [(Settlement::Fail, failed), (Settlement::Requeue, returned)] {
            let mut queue = test_queue(retrying(kind));
            queue.publish_bodies(&[1]);
            queue.get();
            queue.settle(settlement, BASIC_GET_CONSUMER, &[0]);
            assert_eq!(queue.queue.counts().delayed, expected, "{kind:?} {settlement:?}");
        }
    }
}

#[test]
fn delayed_messages_return_to_their_old_position() {
    let mut queue = test_queue(retrying(RetryType::All));
    queue.publish_bodies(&[1, 2, 3, 4]);
    queue.consume(7, |spec| spec.prefetch = 2);
    queue.settle(Settlement::Requeue, 7, &[0]);
    assert_eq!(super::bodies(&queue.take_delivered()), [1, 2, 3], "other messages must not wait for it");
    queue.advance(100);
    queue.settle(Settlement::Ack, 7, &[1]);
    assert_eq!(super::bodies(&queue.take_delivered()), [1]);
}

#[test]
fn messages_beyond_the_delivery_limit_are_not_delayed() {
    let mut queue = test_queue(
        Options { dead_letters: true, ..retrying(RetryType::All) }.with(|it| it.delivery_limit = Some(1)),
    );
    queue.publish_bodies(&[1]);
    get_and_requeue(&mut queue);
    queue.advance(100);
    get_and_requeue(&mut queue);
    assert_eq!((queue.queue.counts().delayed, queue.dead_letters.len()), (0, 1));
    assert_eq!(queue.dead_letters[0].1, DeathReason::DeliveryLimit);
}

#[test]
fn messages_expire_only_after_their_retry_delay() {
    let mut queue = test_queue(Options { dead_letters: true, ..retrying(RetryType::All) });
    queue.publish_expiring(1, 50);
    get_and_requeue(&mut queue);
    queue.advance(99);
    assert!(queue.dead_letters.is_empty());
    queue.consume(7, |_| {});
    queue.advance(1);
    assert_eq!(queue.dead_letters, [(0, DeathReason::Expired)]);
    assert!(queue.take_delivered().is_empty());
}

#[test]
fn delayed_messages_are_purged_and_count_towards_the_limit() {
    let mut queue = test_queue(retrying(RetryType::All).with(|it| it.max_length = Some(2)));
    queue.publish_bodies(&[1, 2]);
    get_and_requeue(&mut queue);
    queue.publish_bodies(&[3]);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0], "the oldest message must go, although it is delayed");
    queue.purge();
    assert_eq!((queue.queue.counts(), queue.queue.next_due_at_ms()), (QueueCounts::default(), None));
    queue.advance(1000);
    assert_eq!(queue.queue.counts(), QueueCounts::default());
}

#[test]
fn a_leader_with_a_slow_clock_takes_over_a_delivery_that_has_followed_a_delay() {
    let mut queue = test_queue(retrying(RetryType::All));
    queue.publish(&[message(&[7; 9000], 1000); 2]);
    get_and_requeue(&mut queue);
    queue.checkpoint(0);
    let mut next = Queue::default();
    next.restore_row(&queue.queue.row()).unwrap();
    next.restore_chunk(0, &queue.cold[&0].descriptor).unwrap();
    next.finish_recovery(None, 1099);
    next.begin_delivery_recovery();
    next.apply(QueueCommand::RecoverDeliveries(BASIC_GET_CONSUMER, vec![(0, 1)]), 1099, &mut Vec::new());
    next.apply(QueueCommand::Tick, 1100, &mut Vec::new());
    assert_eq!(next.counts(), QueueCounts { ready: 1, unacked: 1, ..QueueCounts::default() });
}

#[test]
fn retry_delays_are_stored_with_the_chunk() {
    let mut queue = test_queue(retrying(RetryType::All));
    let body = [7; 9000];
    queue.publish(&[Message { ..message(&body, 1000) }; 3]);
    assert_eq!([get_and_requeue(&mut queue), get_and_requeue(&mut queue)], [0, 0]);
    queue.checkpoint(0);
    let (row, chunk) = (queue.queue.row(), queue.cold[&0].clone());
    for (now_ms, delayed) in [(1099, 2), (1100, 0)] {
        let mut recovered = Queue::default();
        recovered.restore_row(&row).unwrap();
        recovered.restore_chunk(0, &chunk.descriptor).unwrap();
        recovered.finish_recovery(None, now_ms);
        assert_eq!(recovered.counts(), QueueCounts { ready: 3 - delayed, delayed, ..QueueCounts::default() });
    }
    for cut in 0..chunk.descriptor.len() {
        assert_eq!(Queue::default().restore_chunk(0, &chunk.descriptor[..cut]), None);
    }
}
