//! Replicated auto-delete queues whose consumers end with their node.

use super::stored_queue::{Incident, StoredQueue};
use super::{Numbered, Options};
use crate::queue::deletion::grace_period::GRACE_PERIOD_MS;
use crate::queue::tests::test_queue::consumer;
use crate::queue::{ConsumerSpec, Effect, QueueCommand, Settlement};

fn auto_delete(replicated: bool) -> Options {
    let options = Options { auto_delete: true, durable: true, dead_letters: true, ..Options::default() };
    Options { replicated, has_grace_period: replicated, ..options }
}

fn with_consumer(replicated: bool) -> StoredQueue {
    let mut stored = StoredQueue::new(auto_delete(replicated));
    stored.consume(7, 0, None);
    stored
}

fn change_leader(stored: &mut StoredQueue) {
    stored.undergo(Incident::Crash);
    stored.queue.begin_consumer_recovery();
    stored.apply(QueueCommand::ConsumersRecovered);
}

fn is_deleted_after(stored: &mut StoredQueue, time_ms: u64) -> bool {
    stored.wait(time_ms);
    stored.other_effects.contains(&Effect::AutoDelete)
}

/// The ways in which the consumer ends without its client.
const FAILURES: [fn(&mut StoredQueue); 3] = [
    |stored| stored.apply(QueueCommand::ConsumerLost(7)),
    change_leader,
    |stored| {
        stored.undergo(Incident::Checkpoint);
        stored.undergo(Incident::Checkpoint);
        change_leader(stored);
    },
];

#[test]
fn a_queue_is_deleted_if_no_consumer_returns_in_time() {
    for fail in FAILURES {
        let mut stored = with_consumer(true);
        fail(&mut stored);
        assert!(!is_deleted_after(&mut stored, GRACE_PERIOD_MS - 1));
        stored.apply(QueueCommand::Touch);
        assert!(is_deleted_after(&mut stored, 1));
    }
}

#[test]
fn a_consumer_that_returns_keeps_the_queue_until_it_is_cancelled() {
    for fail in FAILURES {
        let mut stored = with_consumer(true);
        fail(&mut stored);
        stored.consume(8, 0, None);
        assert!(!is_deleted_after(&mut stored, 2 * GRACE_PERIOD_MS));
        stored.apply(QueueCommand::Cancel(8));
        assert!(is_deleted_after(&mut stored, 0));
    }
}

#[test]
fn a_durable_queue_waits_for_its_next_consumer_however_long_that_takes() {
    for fail in FAILURES {
        let mut stored = StoredQueue::new(Options { has_grace_period: false, ..auto_delete(true) });
        stored.consume(7, 0, None);
        fail(&mut stored);
        assert!(!is_deleted_after(&mut stored, 100 * GRACE_PERIOD_MS));
        stored.consume(8, 0, None);
        stored.apply(QueueCommand::Cancel(8));
        assert!(is_deleted_after(&mut stored, 0));
    }
}

#[test]
fn a_queue_that_has_never_had_a_consumer_stays() {
    let mut stored = StoredQueue::new(auto_delete(true));
    change_leader(&mut stored);
    assert!(!is_deleted_after(&mut stored, 2 * GRACE_PERIOD_MS));
}

#[test]
fn a_queue_whose_deletion_was_cancelled_counts_as_new() {
    let mut stored = with_consumer(true);
    stored.publish([Numbered::default()]);
    let seq = stored.received[0].seq;
    stored.apply(QueueCommand::Settle(Settlement::Reject, 7, vec![(seq, 1)]));
    stored.apply(QueueCommand::Cancel(7));
    stored.apply(QueueCommand::Touch);
    change_leader(&mut stored);
    assert!(!is_deleted_after(&mut stored, 2 * GRACE_PERIOD_MS));
}

#[test]
fn a_queue_without_replicas_does_not_wait() {
    let mut stored = with_consumer(false);
    stored.apply(QueueCommand::ConsumerLost(7));
    assert!(is_deleted_after(&mut stored, 0));
}

#[test]
fn the_source_of_a_shovel_waits_for_it_even_if_it_is_not_replicated() {
    for replicated in [false, true] {
        let mut stored = StoredQueue::new(auto_delete(replicated));
        for id in [7, 8] {
            stored.apply(QueueCommand::Consume(ConsumerSpec { may_return: true, ..consumer(id, 0) }));
            assert!(!is_deleted_after(&mut stored, GRACE_PERIOD_MS));
            stored.apply(QueueCommand::Cancel(id));
            assert!(!is_deleted_after(&mut stored, GRACE_PERIOD_MS - 1));
        }
        assert!(is_deleted_after(&mut stored, 1));
    }
}
