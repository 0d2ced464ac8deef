//! Requeue counts and delivery limits.

use super::test_queue::{ExpectedState, TestQueue, message};

use super::{Options, default_queue, test_queue};
use crate::arguments::{RetrySettings, RetryType};
use crate::batch::{Batch, Message};
use crate::queue::store::Change;
use crate::queue::{
    BASIC_GET_CONSUMER, Changes, DeathReason, DeliveryEntry, Effect, GetReply, Queue, QueueCommand,
    QueueCounts, Settlement,
};
use crate::source::Source;

fn limited(limit: u64) -> Options {
    Options { durable: true, ..Options::default() }.with(|it| it.delivery_limit = Some(limit))
}

fn dead_lettering(limit: u64) -> Options {
    Options { dead_letters: true, ..limited(limit) }
}

/// Fetches and requeues a message. Returns its previous requeue count.
fn get_and_requeue(queue: &mut TestQueue) -> u32 {
    let GetReply::Message { seq, requeues, .. } = queue.get() else { panic!("nothing is ready") };
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[seq]);
    requeues
}

#[test]
fn the_delivery_limit_is_the_number_of_requeues() {
    let mut queue = test_queue(limited(2));
    queue.publish_bodies(&[1]);
    assert_eq!(
        [get_and_requeue(&mut queue), get_and_requeue(&mut queue), get_and_requeue(&mut queue)],
        [0, 1, 2]
    );
    assert_eq!(queue.dead_letters, [(0, DeathReason::DeliveryLimit)], "it stays until it is kept elsewhere");
    queue.complete_dead_letters(1);
    assert_eq!((queue.seqs(ExpectedState::Settled), queue.queue.counts()), (vec![0], QueueCounts::default()));
    let requeues = |count| Change::Requeued((0, 1), count);
    assert_eq!(queue.logged()[1..], [requeues(1), requeues(2), Change::Settle((0, 1))]);
}

#[test]
fn withdrawn_deliveries_are_neither_counted_nor_delayed() {
    let retry = RetrySettings { kind: Some(RetryType::All), min_ms: Some(100), ..RetrySettings::default() };
    let options = limited(0).with(|it| it.retry = retry);
    let (mut queue, mut effects) = (Queue::new(options, 0), Vec::new());
    queue.apply(QueueCommand::Enqueue(Batch::of([Message::default()]), Source::Publisher), 0, &mut effects);
    for (round, settlement) in
        [Settlement::Unseen, Settlement::Withdraw, Settlement::Withdraw].into_iter().enumerate()
    {
        effects.clear();
        queue.apply(QueueCommand::Get { no_ack: false }, 0, &mut effects);
        let [Effect::ReplyToGet(GetReply::Message { seq, redelivered, requeues: 0, .. })] = effects[..]
        else {
            panic!("{effects:?}")
        };
        assert_eq!(redelivered, round > 1);
        queue.apply(QueueCommand::Settle(settlement, BASIC_GET_CONSUMER, vec![(seq, 1)]), 0, &mut effects);
        assert_eq!((queue.counts().ready, queue.counts().unacked), (1, 0));
    }
}

#[test]
fn messages_beyond_the_delivery_limit_are_dead_lettered() {
    let mut queue = test_queue(dead_lettering(0));
    queue.publish_bodies(&[1, 2]);
    queue.consume(7, |_| {});
    queue.settle(Settlement::Requeue, 7, &[0, 1]);
    assert_eq!(queue.dead_letters, [(0, DeathReason::DeliveryLimit), (1, DeathReason::DeliveryLimit)]);
    assert_eq!(
        queue.queue.counts(),
        QueueCounts { dead_lettering: 2, consumers: 1, is_starved: true, ..QueueCounts::default() }
    );
    queue.complete_dead_letters(2);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0, 1]);
}

#[test]
fn dead_letters_are_loaded_from_the_cold_store() {
    let mut queue = test_queue(dead_lettering(0));
    queue.publish_segments(&[0, 1, 2, 3, 4, 5]);
    queue.get();
    queue.spill(usize::MAX);
    queue.finish_writes(usize::MAX);
    queue.settle(Settlement::Requeue, BASIC_GET_CONSUMER, &[0]);
    queue.answer_loads();
    assert_eq!(queue.dead_letters, [(0, DeathReason::DeliveryLimit)]);
    queue.drain();
}

#[test]
fn dropping_a_message_frees_the_prefetch() {
    let mut queue = test_queue(limited(1));
    queue.publish_bodies(&[1, 2]);
    queue.consume(7, |spec| spec.prefetch = 1);
    queue.settle(Settlement::Requeue, 7, &[0]);
    queue.settle(Settlement::Requeue, 7, &[0]);
    assert_eq!(queue.last_delivered, [1], "the next message must be delivered");
    queue.settle(Settlement::Ack, 7, &[1]);
    queue.complete_dead_letters(1);
    assert_eq!(queue.seqs(ExpectedState::Settled), [0, 1]);
}

#[test]
fn deliveries_show_their_requeues_only_with_a_limit() {
    let mut queue = default_queue();
    queue.publish_bodies(&[1]);
    assert_eq!([get_and_requeue(&mut queue), get_and_requeue(&mut queue)], [0, 0]);
    let mut queue = test_queue(limited(u64::MAX));
    queue.publish_bodies(&[1]);
    (0..100).for_each(|count| assert_eq!(get_and_requeue(&mut queue), count));
}

#[test]
fn requeues_of_persistent_messages_are_logged_in_runs() {
    let mut queue = test_queue(limited(5));
    queue.publish(&[Message { persistent: false, ..message(b"t", 1000) }]);
    get_and_requeue(&mut queue);
    assert!(queue.events.is_empty(), "requeues of transient messages must not be logged");
    queue.get();
    queue.settle(Settlement::Ack, BASIC_GET_CONSUMER, &[0]);
    queue.publish_bodies(&[1, 2, 3, 4, 5]);
    queue.consume(7, |_| {});
    queue.cancel(7);
    queue.settle(Settlement::Requeue, 7, &[1, 2, 4]);
    assert!(
        queue.logged().ends_with(&[Change::Requeued((1, 2), 1), Change::Requeued((4, 1), 1)]),
        "{:?}",
        queue.events
    );
}

#[test]
fn delivery_entries_are_small() {
    assert_eq!(size_of::<DeliveryEntry>(), 16);
}

#[test]
fn a_checkpoint_saves_new_requeue_counts() {
    let mut queue = test_queue(limited(5));
    queue.publish_bodies(&[1, 2]);
    queue.checkpoint(0);
    queue.finish_writes(usize::MAX);
    get_and_requeue(&mut queue);
    assert!(queue.queue.needs_checkpoint());
    queue.checkpoint(0);
    let descriptor = queue.cold[&0].descriptor.clone();

    let mut recovered = Queue::default();
    for cut in 0..descriptor.len() {
        assert_eq!(recovered.restore_chunk(0, &descriptor[..cut]), None);
    }
    recovered.restore_chunk(0, &descriptor).unwrap();
    // The log may contain lower or higher counts than the chunk, and counts of settled messages.
    let changes = vec![
        Change::Requeued((0, 1), 1),
        Change::Requeued((1, u64::MAX), 3),
        Change::Settle((1, 1)),
        Change::Requeued((1, 1), 4),
    ];
    recovered.replay(&Changes::of(changes));
    recovered.set_options(limited(5));
    recovered.finish_recovery(None, 2000);
    assert_eq!((recovered.core.states.store.requeues(0), recovered.core.states.store.requeues(1)), (1, 0));
    let mut effects = Vec::new();
    recovered.apply(QueueCommand::Get { no_ack: false }, 2000, &mut effects);
    assert_eq!(effects, [Effect::LoadChunk(0)]);
}
