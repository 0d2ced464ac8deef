//! Producer sequences.

use std::collections::BTreeSet;

use amq_protocol::types::AMQPValue;
use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, by_header, options};
use crate::arguments::{Features, Overflow, ProducerSettings, SequenceMode};
use crate::batch::Batch;
use crate::deduplication::{DEFAULT_HEADER, Deduplication};
use crate::queue::{
    CommitPart, Effect, Forwards, Notice, Operation, OperationResult, PartRefusal, ProducerInfo,
};

fn queue(producers_max: u64, max_length: Option<u64>) -> StoredQueue {
    let producers = Some(ProducerSettings { mode: SequenceMode::DetectGaps, producers_max });
    let options = options(Features { producers, ..Features::default() });
    StoredQueue::new(options.with(|settings| {
        settings.max_length = max_length;
        settings.overflow = Overflow::RejectPublish;
    }))
}

/// The thousands are the producer, and the rest is the sequence number.
fn message(number: u64) -> Numbered {
    let sequence = AMQPValue::LongLongInt((number % 1000).cast_signed());
    Numbered::new(number).with_text("x-producer-name", number / 1000).with("x-sequence-number", &sequence)
}

fn of_one_producer(number: i64) -> Numbered {
    Numbered::new(0)
        .with_text("x-producer-name", 0)
        .with("x-sequence-number", &AMQPValue::LongLongInt(number))
}

fn only_producer(stored: &mut StoredQueue) -> ProducerInfo {
    let OperationResult::Producers(mut all) = stored.inspect(Operation::Producers(2)) else { panic!() };
    assert_eq!(all.len(), 1);
    all.remove(0)
}

fn batch() -> impl Strategy<Value = Vec<u64>> {
    let run = (0..2u64, 0..100u64, 1..6usize)
        .prop_map(|(producer, first, count)| (producer * 1000 + first..).take(count));
    prop::collection::vec(run, 1..5).prop_map(|runs| runs.into_iter().flatten().collect())
}

proptest! {
    #[test]
    fn the_queue_agrees_with_a_set_of_all_numbers(
        max_length in prop::option::of(1..100u64),
        rounds in prop::collection::vec((batch(), incident()), 1..30),
    ) {
        let (mut stored, mut seen, mut accepted) = (queue(2, max_length), BTreeSet::new(), Vec::new());
        for (numbers, incident) in rounds {
            let rejected = stored.publish(numbers.iter().copied().map(message));
            for (position, number) in (0..).zip(numbers) {
                let is_full = Some(seen.len() as u64) == max_length;
                prop_assert_eq!(rejected.contains(&position), is_full && !seen.contains(&number));
                accepted.extend((!is_full && seen.insert(number)).then_some(number));
            }
            stored.undergo(incident);
        }
        let OperationResult::Producers(producers) = stored.inspect(Operation::Producers(2)) else { panic!() };
        for producer in producers {
            let own = accepted.iter().filter(|number| (*number / 1000).to_string() == producer.name);
            let own: Vec<_> = own.map(|number| number % 1000).collect();
            let missing: Vec<_> = (own[0]..producer.highest).filter(|number| !own.contains(number)).collect();
            prop_assert_eq!(Some(&producer.highest), own.iter().max());
            prop_assert_eq!(producer.received, own.len() as u64);
            prop_assert_eq!(producer.missing_count, missing.len() as u64);
            prop_assert!(producer.missing.iter().flat_map(|(from, to)| *from..=*to).eq(missing));
        }
        stored.consume(1, 0, None);
        prop_assert_eq!(stored.drain(), accepted);
    }
}

#[test]
fn a_crash_cannot_separate_messages_from_their_numbers() {
    let numbers = [1, 2, 1001, 3, 1002];
    for lost in 0..5 {
        let mut stored = queue(2, None);
        numbers.into_iter().for_each(|number| drop(stored.publish([message(number)])));
        stored.undergo(Incident::PowerFailure(lost));
        stored.publish(numbers.map(message));
        stored.consume(1, 0, None);
        assert_eq!(stored.drain(), numbers, "without {lost} log records");
    }
}

#[test]
fn a_new_producer_replaces_only_one_that_was_unseen_for_a_day() {
    let mut stored = queue(2, None);
    assert_eq!(stored.publish([1, 1001, 2001].map(message)), [2]);
    stored.wait(23 * 3_600_000);
    assert_eq!(stored.publish([2, 2001].map(message)), [1]);
    stored.wait(2 * 3_600_000);
    assert_eq!(stored.publish([2001, 3001, 2].map(message)), [1]);
    assert_eq!(stored.queue.counts().ready, 4);
}

#[test]
fn a_producer_is_seen_when_it_sends_duplicates_or_is_refused() {
    let ways: [fn(&mut StoredQueue); 3] = [
        |stored| assert!(stored.publish([message(1)]).is_empty()),
        |stored| assert!(stored.commit([message(1)])),
        |stored| assert_eq!(stored.publish([message(2), message(3)]), [0, 1]),
    ];
    for (send, max_length) in ways.into_iter().zip([None, None, Some(1)]) {
        let mut stored = queue(1, max_length);
        stored.publish([message(1)]);
        stored.wait(23 * 3_600_000);
        send(&mut stored);
        let seen_ms = stored.now_ms;
        assert_eq!(only_producer(&mut stored).connections, 0);
        stored.undergo(Incident::Crash);
        stored.wait(2 * 3_600_000);
        assert_eq!(stored.publish([message(1001)]), [0]);
        assert_eq!(only_producer(&mut stored).last_seen_ms, seen_ms);
    }
}

#[test]
fn old_ranges_beyond_64_are_forgotten_but_still_counted() {
    let mut stored = queue(1, None);
    stored.publish((0..=70).map(|number| message(number * 2)));
    for (wait_ms, number, first_missing, ranges) in [(60_000, 141, 1, 70), (1, 142, 13, 64)] {
        stored.wait(wait_ms);
        stored.publish([message(number)]);
        let ProducerInfo { missing, missing_count, .. } = only_producer(&mut stored);
        assert_eq!((missing[0].0, missing.len(), missing_count), (first_missing, ranges, 70));
    }
    stored.publish([11, 13].map(message));
    stored.consume(1, 0, None);
    assert!(stored.drain().ends_with(&[142, 11, 13]));
}

#[test]
fn a_message_that_expires_has_used_its_number() {
    let mut stored = queue(1, None);
    stored.publish([Numbered { delay_ms: Some(100), ..message(1) }]);
    stored.wait(1000);
    stored.publish([message(1)]);
    assert_eq!(stored.queue.counts().ready, 0);
}

#[test]
fn a_transaction_does_not_replace_one_of_its_own_producers() {
    let mut stored = queue(1, None);
    stored.publish([message(1)]);
    stored.wait(25 * 3_600_000);
    assert!(!stored.commit([1001, 1].map(message)));
    assert_eq!(only_producer(&mut stored).name, "0");
}

#[test]
fn a_number_in_a_forgotten_gap_is_a_duplicate_only_if_numbers_increase() {
    for (mode, stored_again) in [(SequenceMode::Deduplicate, 2), (SequenceMode::Increasing, 0)] {
        let producers = Some(ProducerSettings { mode, producers_max: 1 });
        let mut stored = StoredQueue::new(options(Features { producers, ..Features::default() }));
        assert!(stored.publish((0..10_100).map(|number| of_one_producer(number * 2))).is_empty());
        assert_eq!(only_producer(&mut stored).missing.len(), 10_000);
        stored.undergo(Incident::Checkpoint);
        stored.undergo(Incident::Crash);
        // The first two are forgotten. Of the recent ones, only the number in a gap is new.
        assert!(stored.publish([1, 20_000, 20_001].map(of_one_producer)).is_empty());
        assert!(stored.commit([2, 20_001].map(of_one_producer)));
        assert_eq!(stored.queue.counts().ready, 10_101 + stored_again, "{mode:?}");
    }
}

#[test]
fn commits_of_two_connections_show_that_a_name_is_shared() {
    for tenants in [None, Some(by_header("x-sequence-number", 0))] {
        let producers = Some(ProducerSettings { mode: SequenceMode::Deduplicate, producers_max: 1 });
        let mut stored = StoredQueue::new(options(Features { producers, tenants, ..Features::default() }));
        // The second connection only repeats a commit at first.
        for (publisher, number, connections) in [(7, 0, 1), (7, 2, 1), (8, 2, 1), (8, 4, 2)] {
            let batch = Batch { publisher, ..stored.batch([number, number + 1].map(message)) };
            let reserved = stored.reserve(
                CommitPart { batch, settlements: Vec::new(), prepares_for: None },
                Forwards::default(),
            );
            stored.finish_commit(reserved.unwrap());
            assert_eq!(only_producer(&mut stored).connections, connections);
        }
        assert_eq!(
            stored.other_effects,
            [Effect::Notify(Box::new(Notice::SharedProducerName("0".to_owned())))]
        );
    }
}

#[test]
fn a_refused_transaction_gives_its_reason_to_the_client_and_once_a_minute_to_the_log() {
    let reason = "the queue has reached x-max-producers";
    let mut stored = queue(1, None);
    stored.publish([message(1)]);
    for (wait_ms, is_logged) in [(0, true), (59_000, false), (1000, true)] {
        stored.wait(wait_ms);
        let part = CommitPart {
            batch: stored.batch([2, 7001].map(message)),
            settlements: Vec::new(),
            prepares_for: None,
        };
        let refused = stored.reserve(part, Forwards::default());
        assert_eq!(refused.err(), Some(PartRefusal::Rule(format!("refuses a producer: {reason}"))));
        let notice = Effect::Notify(Box::new(Notice::ProducerRefused("7".to_owned(), reason)));
        assert_eq!(std::mem::take(&mut stored.other_effects), Vec::from_iter(is_logged.then_some(notice)));
    }
}

#[test]
fn a_gap_is_reported_once_if_it_stays_for_ten_seconds() {
    let mut stored = queue(2, None);
    stored.publish([1, 3, 7].map(message));
    stored.wait(9000);
    stored.publish([message(2)]);
    assert_eq!(stored.other_effects, []);
    (0..30).for_each(|_| stored.wait(1000));
    let gap = Notice::SequenceGap { producer: "0".to_owned(), from: 4, to: 6, count: 3 };
    assert_eq!(stored.other_effects, [Effect::Notify(Box::new(gap))]);
}

#[test]
fn a_committed_repetition_of_a_sequence_number_leaves_its_id_free() {
    let deduplication = Some(Box::new(Deduplication { ttl_ms: Some(100), ..Deduplication::default() }));
    let mut stored =
        StoredQueue::new(queue(9, None).queue.core.options.with(|it| it.deduplication = deduplication));
    let with_id = |number, id, sequence| {
        let message = Numbered::new(number).with_text(DEFAULT_HEADER, id).with_text("x-producer-name", 0);
        message.with("x-sequence-number", &AMQPValue::LongLongInt(sequence))
    };
    assert!(stored.commit([with_id(1, 1, 1), with_id(2, 9, 1), with_id(3, 9, 3)]));
    stored.consume(1, 0, None);
    assert_eq!(stored.drain(), [1, 3]);
}
