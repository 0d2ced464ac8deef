//! Migration of IDs, producer sequences, requeue counts and priorities.

use amq_protocol::types::AMQPValue;
use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, options};
use crate::broker::arguments::{Features, ProducerSettings, SequenceMode};
use crate::broker::batch::{self, Batch, Message};
use crate::broker::deduplication::{DEFAULT_HEADER, Deduplication};
use crate::broker::queue::{
    BASIC_GET_CONSUMER, DeliveryEntry, Effect, GetReply, MigrationState, Notice, Operation, OperationResult,
    Options, Priorities, QueueCommand, Settlement, wrap_migrated,
};

fn with_producers() -> Options {
    let producers = Some(ProducerSettings { mode: SequenceMode::DetectGaps, producers_max: 9 });
    options(Features { producers, ..Features::default() })
}

fn with_ids(deduplication: Deduplication) -> Options {
    Options { durable: true, deduplication: Some(deduplication), ..Options::default() }
}

fn while_queued() -> Options {
    with_ids(Deduplication { while_queued: true, ..Deduplication::default() })
}

fn with_ttl() -> Options {
    with_ids(Deduplication { ttl_ms: Some(100), ..Deduplication::default() })
}

fn and_producers(options: Options) -> Options {
    Options { features: with_producers().features, ..options }
}

/// The number is also the ID and the sequence number.
fn message(number: u64) -> Numbered {
    message_with(number, number, number)
}

fn message_with(number: u64, id: u64, sequence: u64) -> Numbered {
    let sequence = AMQPValue::LongLongInt(sequence.cast_signed());
    let message = Numbered { priority: Some(priority_of(number)), ..Numbered::padded(number) };
    message.with_text(DEFAULT_HEADER, id).with_text("x-producer-name", 1).with("x-sequence-number", &sequence)
}

fn priority_of(number: u64) -> u8 {
    [0, 127, 128, 255][usize::try_from(number % 4).unwrap()]
}

fn publish(stored: &mut StoredQueue, numbers: impl IntoIterator<Item = u64>) {
    assert!(stored.publish(numbers.into_iter().map(message)).is_empty(), "nothing must be rejected");
}

/// Returns the next message in the form for a successor, and its number.
fn get(stored: &mut StoredQueue) -> Option<(Batch, u64)> {
    stored.apply(QueueCommand::Get { no_ack: false });
    stored.wait(0);
    let is_reply = |effect: &mut Effect| matches!(effect, Effect::ReplyToGet(_));
    let reply = stored.other_effects.extract_if(.., is_reply).last();
    let Some(Effect::ReplyToGet(GetReply::Message { seq, record, requeues, .. })) = reply else {
        return None;
    };
    let entry = DeliveryEntry { seq, offset: 0, redelivered: false, requeues: requeues.try_into().unwrap() };
    Some((Batch::of([wrap_migrated(&entry, &record, &mut Vec::new())]), seq))
}

fn ack(stored: &mut StoredQueue, seq: u64) {
    stored.apply(QueueCommand::Settle(Settlement::Ack, BASIC_GET_CONSUMER, vec![(seq, 1)]));
}

struct Migration {
    predecessor: StoredQueue,
    successor: StoredQueue,
}

impl Migration {
    fn new(options: Options) -> Self {
        let successor =
            Options { migration: MigrationState::InProgress, replicated: true, ..options.clone() };
        Self { predecessor: StoredQueue::new(options), successor: StoredQueue::new(successor) }
    }

    fn wait(&mut self, time_ms: u64) {
        self.predecessor.wait(time_ms);
        self.successor.wait(time_ms);
    }

    fn transfer_ids(&mut self) {
        let OperationResult::Sealed(records) = self.predecessor.inspect(Operation::Seal) else { panic!() };
        self.predecessor.apply(QueueCommand::Tick);
        self.successor.apply(QueueCommand::EnqueueDeadLetters(Batch::parse(records.into()).unwrap()));
    }

    /// Returns the number of the message, which the predecessor keeps.
    fn copy_next(&mut self) -> Option<u64> {
        let (batch, seq) = get(&mut self.predecessor)?;
        self.successor.apply(QueueCommand::EnqueueDeadLetters(batch));
        Some(seq)
    }

    fn transfer_messages(&mut self) {
        while let Some(seq) = self.copy_next() {
            ack(&mut self.predecessor, seq);
        }
    }

    fn complete(&mut self) {
        let options = Options { migration: MigrationState::Complete, ..self.successor.queue.options.clone() };
        self.successor.apply(QueueCommand::SetOptions(Box::new(options)));
    }

    fn finish(&mut self) -> Vec<u64> {
        self.transfer_messages();
        self.complete();
        self.successor.consume(1, 0, None);
        self.successor.drain()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Publish(Vec<u64>),
    TransferIds,
    TransferMessage,
    /// The predecessor crashes before it has settled the message.
    RepeatMessage,
    InPredecessor(Incident),
    InSuccessor(Incident),
}

fn numbers() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(0..40u64, 1..12)
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => numbers().prop_map(Step::Publish),
        1 => Just(Step::TransferIds),
        2 => Just(Step::TransferMessage),
        1 => Just(Step::RepeatMessage),
        1 => incident().prop_map(Step::InPredecessor),
        4 => incident().prop_map(Step::InSuccessor),
    ]
}

proptest! {
    #[test]
    fn each_number_is_delivered_once_and_in_order(
        kind in prop::sample::select(vec![with_producers(), with_ids(Deduplication::default()), while_queued()]),
        has_priorities in any::<bool>(),
        (old, consumed) in (numbers(), 0..5usize),
        steps in prop::collection::vec(step(), 0..30),
    ) {
        let forgets_consumed = kind == while_queued();
        let priorities = has_priorities.then(|| Priorities::up_to(u8::MAX));
        let mut migration = Migration::new(Options { priorities, ..kind });
        let (mut seen, mut expected) = (Vec::new(), Vec::new());
        let accept = |numbers: &[u64], seen: &mut Vec<u64>, expected: &mut Vec<u64>| {
            for number in numbers {
                if !seen.contains(number) {
                    seen.push(*number);
                    expected.push(*number);
                }
            }
            expected.sort_by_key(|number| has_priorities.then(|| !priority_of(*number)));
        };
        accept(&old, &mut seen, &mut expected);
        publish(&mut migration.predecessor, old);
        for _ in 0..consumed {
            let Some((_, seq)) = get(&mut migration.predecessor) else { break };
            ack(&mut migration.predecessor, seq);
            let number = expected.remove(0);
            seen.retain(|other| *other != number || !forgets_consumed);
        }
        let mut has_ids = false;
        for step in steps.into_iter().chain([Step::TransferIds]) {
            match step {
                Step::Publish(numbers) => {
                    accept(&numbers, &mut seen, &mut expected);
                    publish(&mut migration.successor, numbers);
                }
                Step::TransferMessage if has_ids => {
                    migration.copy_next().into_iter().for_each(|seq| ack(&mut migration.predecessor, seq));
                }
                Step::RepeatMessage if has_ids => {
                    migration.copy_next();
                    migration.predecessor.undergo(Incident::Crash);
                }
                Step::TransferIds | Step::TransferMessage | Step::RepeatMessage => {
                    migration.transfer_ids();
                    has_ids = true;
                }
                Step::InPredecessor(incident) => migration.predecessor.undergo(incident),
                Step::InSuccessor(incident) => migration.successor.undergo(incident),
            }
        }
        migration.transfer_messages();
        migration.complete();
        publish(&mut migration.successor, seen.iter().copied());
        prop_assert_eq!(migration.finish(), expected);
        publish(&mut migration.successor, seen.iter().copied());
        prop_assert_eq!(migration.successor.drain().len(), if forgets_consumed { seen.len() } else { 0 });
    }
}

#[derive(Clone, Debug)]
enum Event {
    /// IDs and sequence numbers.
    Publish(Vec<(u64, u64)>),
    Wait(u64),
    Purge,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        6 => prop::collection::vec((0..6u64, 0..30u64), 1..5).prop_map(Event::Publish),
        3 => (0..120u64).prop_map(Event::Wait),
        1 => Just(Event::Purge),
    ];
    prop::collection::vec(event, 0..10)
}

/// `next` is the number of the next message.
fn play(stored: &mut StoredQueue, events: &[Event], next: &mut std::ops::RangeFrom<u64>) {
    for event in events {
        match event {
            Event::Publish(keys) => {
                let messages =
                    keys.iter().zip(&mut *next).map(|(key, number)| message_with(number, key.0, key.1));
                assert!(stored.publish(messages).is_empty());
            }
            Event::Wait(time_ms) => stored.wait(*time_ms),
            Event::Purge => stored.apply(QueueCommand::Purge),
        }
    }
}

proptest! {
    #[test]
    fn the_late_check_equals_that_of_a_queue_that_does_not_migrate(
        kind in prop::sample::select(vec![
            with_ttl(),
            while_queued(),
            with_ids(Deduplication { size: 3, ..Deduplication::default() }),
        ]),
        (has_producers, has_priorities) in any::<(bool, bool)>(),
        (old, unchecked, checked) in (events(), events(), events()),
    ) {
        let kind = if has_producers { and_producers(kind) } else { kind };
        let options = Options { priorities: has_priorities.then(|| Priorities::up_to(u8::MAX)), ..kind };
        let (mut plain, mut migration) = (StoredQueue::new(options.clone()), Migration::new(options));
        play(&mut plain, &[&old[..], &unchecked, &checked].concat(), &mut (0..));
        plain.consume(1, 0, None);

        let next = &mut (0..);
        play(&mut migration.predecessor, &old, next);
        migration.successor.now_ms = migration.predecessor.now_ms;
        play(&mut migration.successor, &unchecked, next);
        migration.predecessor.now_ms = migration.successor.now_ms;
        migration.transfer_ids();
        play(&mut migration.successor, &checked, next);
        // A purge does not reach the predecessor.
        if unchecked.iter().chain(&checked).any(|event| matches!(event, Event::Purge)) {
            migration.predecessor.apply(QueueCommand::Purge);
        }
        prop_assert_eq!(migration.finish(), plain.drain());
    }
}

#[test]
fn unchecked_publishes_are_compared_with_the_ids_at_their_arrival() {
    let mut migration = Migration::new(with_ttl());
    publish(&mut migration.predecessor, [1]);
    publish(&mut migration.successor, [1, 2]);
    migration.wait(100);
    publish(&mut migration.successor, [2]);
    migration.transfer_ids();
    assert_eq!(migration.finish(), [1, 2, 2]);
}

#[test]
fn a_purge_frees_unchecked_and_old_ids_but_no_sequence_numbers() {
    let mut migration = Migration::new(and_producers(with_ttl()));
    publish(&mut migration.predecessor, [1]);
    publish(&mut migration.successor, [2]);
    migration.successor.apply(QueueCommand::Purge);
    migration.successor.undergo(Incident::Crash);
    migration.successor.publish([message_with(3, 1, 3), message_with(4, 2, 4), message_with(5, 5, 2)]);
    migration.transfer_ids();
    assert_eq!(migration.finish(), [1, 3, 4]);
}

#[test]
fn an_unchecked_repetition_of_a_sequence_number_leaves_its_id_free() {
    let mut migration = Migration::new(and_producers(with_ttl()));
    migration.successor.publish([message(1), message_with(2, 9, 1), message_with(3, 9, 3)]);
    migration.transfer_ids();
    assert_eq!(migration.finish(), [1, 3]);
}

#[test]
fn a_committed_repetition_of_a_sequence_number_leaves_its_id_free() {
    let mut stored = StoredQueue::new(and_producers(with_ttl()));
    assert!(stored.commit([message(1), message_with(2, 9, 1), message_with(3, 9, 3)]));
    stored.consume(1, 0, None);
    assert_eq!(stored.drain(), [1, 3]);
}

#[test]
fn a_lost_transient_message_can_be_published_again() {
    for options in [with_ttl(), while_queued()] {
        let mut migration = Migration::new(options);
        let records = migration.predecessor.batch([message(1)]).records;
        let transient = batch::messages(&records).map(|message| Message { persistent: false, ..message });
        migration.predecessor.apply(QueueCommand::Enqueue(Batch::of(transient)));
        migration.transfer_ids();
        migration.predecessor.undergo(Incident::Crash);
        publish(&mut migration.successor, [1]);
        assert_eq!(migration.finish(), [1]);
    }
}

#[test]
fn a_message_that_expires_in_the_predecessor_can_be_published_again() {
    for (message_ttl_ms, delay_ms) in [(Some(50), None), (None, Some(50))] {
        let mut migration = Migration::new(Options { message_ttl_ms, ..while_queued() });
        migration.predecessor.publish([Numbered { delay_ms, ..message(1) }]);
        migration.transfer_ids();
        migration.wait(51);
        publish(&mut migration.successor, [1]);
        assert_eq!(migration.finish(), [1]);
    }
}

#[test]
fn a_crash_during_the_late_check_loses_no_message() {
    for kept in 0..4 {
        let mut migration = Migration::new(with_ttl());
        publish(&mut migration.successor, [1]);
        migration.transfer_ids();
        let before = migration.successor.log.len();
        migration.wait(0);
        migration.successor.log.truncate(before + kept);
        migration.successor.undergo(Incident::Crash);
        assert_eq!(migration.finish(), [1]);
    }
}

#[test]
fn gaps_between_unchecked_publishes_are_reported_after_a_long_wait() {
    let mut migration = Migration::new(with_producers());
    publish(&mut migration.successor, [1, 3]);
    migration.wait(60_000);
    migration.transfer_ids();
    migration.wait(11_000);
    let gap = Notice::SequenceGap { producer: "1".to_owned(), from: 2, to: 2, count: 1 };
    assert!(migration.successor.other_effects.contains(&Effect::Notify(Box::new(gap))));
}

#[test]
fn a_sealed_queue_rejects_publishes_and_commits_but_not_dead_letters() {
    let mut migration = Migration::new(with_producers());
    let predecessor = &mut migration.predecessor;
    let (first, part) = predecessor.queue.reserve(&predecessor.batch([message(1)]), 0).unwrap().remove(0);
    assert!(matches!(predecessor.inspect(Operation::Seal), OperationResult::Conflict(_)));
    predecessor.apply(QueueCommand::FillReservation(first, part));
    migration.transfer_ids();
    let predecessor = &mut migration.predecessor;
    assert!(!predecessor.commit([message(2)]));
    predecessor.apply(QueueCommand::EnqueueDeadLetters(predecessor.batch([message(7)])));
    publish(&mut migration.successor, [1, 2]);
    assert_eq!(migration.finish(), [1, 7, 2]);
    for incident in [Incident::Crash, Incident::Checkpoint, Incident::Checkpoint, Incident::Crash] {
        migration.predecessor.undergo(incident);
        assert_eq!(migration.predecessor.publish([3, 4].map(message)), [0, 1]);
    }
}

#[test]
fn migrated_messages_neither_renew_nor_displace_ids() {
    let mut migration = Migration::new(with_ids(Deduplication { size: 2, ..Deduplication::default() }));
    publish(&mut migration.predecessor, 1..=4);
    migration.transfer_ids();
    publish(&mut migration.successor, [5]);
    assert_eq!(migration.finish(), [1, 2, 3, 4, 5]);
    publish(&mut migration.successor, [5, 4, 3]);
    assert_eq!(migration.successor.drain(), [3]);

    let mut migration = Migration::new(with_ttl());
    publish(&mut migration.predecessor, [1]);
    migration.transfer_ids();
    migration.successor.wait(99);
    assert_eq!(migration.finish(), [1]);
    publish(&mut migration.successor, [1]);
    assert_eq!(migration.successor.drain(), [0; 0]);
    migration.successor.wait(1);
    publish(&mut migration.successor, [1]);
    assert_eq!(migration.successor.drain(), [1]);
}

#[test]
fn the_id_of_a_message_that_never_arrives_is_free_after_the_migration() {
    let mut migration = Migration::new(while_queued());
    publish(&mut migration.predecessor, [1]);
    migration.transfer_ids();
    migration.predecessor.apply(QueueCommand::Purge);
    migration.complete();
    publish(&mut migration.successor, [1]);
    assert_eq!(migration.finish(), [1]);
}

#[test]
fn stored_publishes_are_checked_before_their_delivery_if_the_predecessor_is_lost() {
    let mut migration = Migration::new(with_producers());
    migration.successor.consume(1, 0, None);
    publish(&mut migration.successor, [1, 2, 1]);
    migration.complete();
    assert_eq!(migration.successor.drain(), [1, 2]);
}

#[test]
fn unchecked_duplicates_displace_no_message() {
    let mut migration = Migration::new(Options { max_length: Some(2), ..with_producers() });
    publish(&mut migration.successor, [1, 2, 2, 2]);
    migration.successor.wait(0);
    migration.transfer_ids();
    assert_eq!(migration.finish(), [1, 2]);
}

#[test]
fn unchecked_publishes_are_limited() {
    let mut migration = Migration::new(with_producers());
    let refused =
        (0..10_000).find(|number| !migration.successor.publish([message(*number)]).is_empty()).unwrap();
    migration.transfer_ids();
    publish(&mut migration.successor, [refused]);
    assert_eq!(migration.finish(), Vec::from_iter(0..=refused));
}

#[test]
fn gaps_of_the_predecessor_are_reported_and_can_be_filled() {
    let mut migration = Migration::new(with_producers());
    publish(&mut migration.predecessor, [1, 4]);
    migration.transfer_ids();
    publish(&mut migration.successor, [2, 5]);
    migration.successor.wait(11_000);
    let gap = Notice::SequenceGap { producer: "1".to_owned(), from: 3, to: 3, count: 1 };
    assert!(migration.successor.other_effects.contains(&Effect::Notify(Box::new(gap))));
    assert_eq!(migration.finish(), [1, 4, 2, 5]);
}

#[test]
fn requeue_counts_continue_in_the_successor() {
    let options =
        Options { durable: true, delivery_limit: Some(2), dead_letters: true, ..Options::default() };
    let mut migration = Migration::new(options);
    let requeue_first = |stored: &mut StoredQueue| {
        let (_, seq) = get(stored).unwrap();
        stored.apply(QueueCommand::Settle(Settlement::Fail, BASIC_GET_CONSUMER, vec![(seq, 1)]));
    };
    publish(&mut migration.predecessor, [1, 2]);
    (0..2).for_each(|_| requeue_first(&mut migration.predecessor));
    migration.transfer_messages();
    migration.successor.undergo(Incident::Crash);
    (0..3).for_each(|_| requeue_first(&mut migration.successor));
    assert_eq!(migration.successor.sent, [1], "only the first message has failed three times");
    assert!(!migration.successor.queue.has_features(), "a queue without duplicates needs no tables");
}
