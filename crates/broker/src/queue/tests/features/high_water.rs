//! High-water marks: a crash marks every message that was delivered, and few others.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, by_header, options};
use crate::arguments::Features;
use crate::queue::{DeathReason, Options};

fn queue(replicated: bool, features: Features) -> StoredQueue {
    StoredQueue::new(Options { replicated, logs_high_water_marks: true, ..options(features) })
}

/// Returns the numbers of the messages that a new consumer gets as redelivered after a crash.
fn marked_after_a_crash(stored: &mut StoredQueue) -> Vec<u64> {
    stored.undergo(Incident::Crash);
    stored.consume(9, 0, None);
    stored.wait(0);
    stored.received.iter().filter(|it| it.is_redelivered).map(|it| it.number).collect()
}

#[test]
fn a_crash_marks_only_a_window_beyond_the_deliveries() {
    for replicated in [false, true] {
        let mut stored = queue(replicated, Features::default());
        stored.publish((0..1000).map(Numbered::new));
        stored.undergo(Incident::Crash);
        stored.consume(1, 3, None);
        stored.wait(0);
        assert!(stored.received.iter().all(|it| !it.is_redelivered), "it has never delivered");
        assert_eq!([(); 5].map(|()| stored.ack_next().unwrap()), [0, 1, 2, 3, 4]);
        stored.undergo(Incident::Checkpoint);
        stored.undergo(Incident::Checkpoint);
        let marked = marked_after_a_crash(&mut stored);
        assert!(marked.starts_with(&[5, 6, 7]) && marked.len() < 20, "{marked:?}");
        assert!(stored.queue.had_consumer());
    }
}

#[test]
fn groups_and_tenants_that_wait_do_not_raise_the_marks() {
    let one_group = (Features { groups: Some(by_header("key", 1)), ..Features::default() }, 1, 5);
    let tenants = (Features { tenants: Some(by_header("key", 0)), ..Features::default() }, 8, 1);
    for (features, keys, prefetch) in [one_group, tenants] {
        let mut stored = queue(false, features);
        stored.publish((0..200).map(|number| Numbered::new(number).with_text("key", number % keys)));
        stored.consume(1, prefetch, None);
        (0..5).for_each(|_| stored.wait(0));
        assert_eq!(stored.received.len(), 1);
        stored.undergo(Incident::Crash);
        stored.consume(9, 0, None);
        let mut marked = 0;
        for _ in 0..200 {
            stored.wait(0);
            let received = stored.received.pop_front().expect("a message");
            marked += u32::from(received.is_redelivered);
            stored.ack(received);
        }
        assert!((1..10).contains(&marked), "{marked}");
    }
}

#[test]
fn a_single_node_waits_for_a_sync_only_at_the_start_of_a_backlog() {
    let mut stored = queue(false, Features::default());
    stored.consume(1, 1, None);
    for number in 0..100 {
        stored.publish([Numbered::new(number)]);
        let received = stored.received.pop_front().expect("a new message shares its record with the mark");
        stored.ack(received);
    }
    stored.publish((100..200).map(Numbered::new));
    stored.undergo(Incident::Crash);
    stored.consume(1, 1, None);
    for _ in 100..200 {
        stored.wait(0);
        let received = stored.received.pop_front().expect("the mark is ahead");
        stored.ack(received);
        assert!(!stored.received.is_empty() || received.number == 199, "it waits after {received:?}");
    }

    let mut stored = queue(false, Features::default());
    stored.publish([Numbered::new(0)]);
    stored.consume(1, 1, None);
    assert!(stored.received.is_empty(), "a power failure could keep the message, and lose its mark");
}

#[test]
fn dead_letters_that_became_due_during_an_outage_are_not_marked() {
    let delays =
        Options { dead_letters: true, ..Options::default() }.with(|it| it.message_ttl_ms = Some(30_000));
    let mut stored = StoredQueue::new(Options { durable: true, logs_high_water_marks: true, ..delays });
    let message = stored.batch([Numbered::new(0)]).records;
    stored.publish([Numbered::new(0)]);
    stored.now_ms += 600_000;
    stored.change_leader();
    assert!(!stored.queue.may_have_sent(0, DeathReason::Expired, &message));
    stored.queue.distrust_high_water_marks(stored.now_ms);
    assert!(stored.queue.may_have_sent(0, DeathReason::Expired, &message));
}

#[test]
fn a_length_limit_may_have_sent_a_message_that_dies_for_another_reason_after_a_crash() {
    let limited = Options { dead_letters: true, ..Options::default() }
        .with(|it| (it.message_ttl_ms, it.max_length) = (Some(30_000), Some(1)));
    let mut stored = StoredQueue::new(Options { durable: true, logs_high_water_marks: true, ..limited });
    let message = stored.batch([Numbered::new(0)]).records;
    stored.publish([Numbered::new(0)]);
    stored.now_ms += 600_000;
    stored.change_leader();
    assert!(stored.queue.may_have_sent(0, DeathReason::Expired, &message));
    assert!(stored.queue.may_have_sent(0, DeathReason::Rejected, &message));
}

proptest! {
    #[test]
    fn each_repetition_is_marked(
        (replicated, has_groups) in any::<(bool, bool)>(),
        steps in prop::collection::vec((0..30u64, 0..30, 1..20u16, incident()), 1..20),
    ) {
        let mut stored = queue(replicated, Features { groups: has_groups.then(|| by_header("g", 1)), ..Features::default() });
        let (mut next, mut seen) = (0, BTreeSet::new());
        stored.consume(1, 5, None);
        for (published, acknowledged, prefetch, incident) in steps {
            stored.publish((next..next + published).map(|number| Numbered::new(number).with_text("g", number / 3 % 4)));
            next += published;
            for _ in 0..acknowledged {
                let Some(received) = stored.received.pop_front() else { break };
                prop_assert!(seen.insert(received.number) || received.is_redelivered, "{received:?}");
                stored.ack(received);
            }
            let held = stored.received.clone();
            stored.undergo(incident);
            if incident == Incident::Crash {
                for received in held {
                    prop_assert!(seen.insert(received.number) || received.is_redelivered, "{received:?}");
                }
                stored.consume(1, prefetch, None);
            }
        }
    }
}
