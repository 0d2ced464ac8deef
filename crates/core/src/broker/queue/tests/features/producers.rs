//! Producer sequences.

use std::collections::BTreeSet;

use amq_protocol::types::AMQPValue;
use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, options};
use crate::broker::arguments::{Features, Overflow, ProducerSettings};
use crate::broker::queue::{Effect, Notice, Operation, OperationResult, Options};

fn queue(producers_max: u64, max_length: Option<u64>) -> StoredQueue {
    let producers = Some(ProducerSettings { detects_gaps: true, producers_max });
    let options = options(Features { producers, ..Features::default() });
    StoredQueue::new(Options { max_length, overflow: Overflow::RejectPublish, ..options })
}

/// The thousands are the producer, and the rest is the sequence number.
fn message(number: u64) -> Numbered {
    let sequence = AMQPValue::LongLongInt((number % 1000).cast_signed());
    Numbered::new(number).with_text("x-producer-name", number / 1000).with("x-sequence-number", &sequence)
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
    for records in 0..=5 {
        let mut stored = queue(2, None);
        stored.publish(numbers.map(message));
        stored.log.truncate(records);
        stored.undergo(Incident::Crash);
        stored.publish(numbers.map(message));
        stored.consume(1, 0, None);
        assert_eq!(stored.drain(), numbers, "after {records} log records");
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
