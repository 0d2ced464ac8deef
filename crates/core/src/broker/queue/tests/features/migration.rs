//! Migration of IDs, producer sequences, requeue counts and priorities.

use amq_protocol::types::AMQPValue;
use proptest::prelude::*;

use super::stored_queue::{Incident, StoredQueue, incident};
use super::{Numbered, options};
use crate::broker::arguments::{Features, ProducerSettings};
use crate::broker::batch::Batch;
use crate::broker::deduplication::{DEFAULT_HEADER, Deduplication};
use crate::broker::queue::{
    BASIC_GET_CONSUMER, DeliveryEntry, Effect, GetReply, MigrationState, Notice, Operation, OperationResult,
    Options, Priorities, QueueCommand, wrap_migrated,
};

fn with_producers() -> Options {
    let producers = Some(ProducerSettings { detects_gaps: true, producers_max: 9 });
    options(Features { producers, ..Features::default() })
}

fn with_ids(deduplication: Deduplication) -> Options {
    Options { durable: true, deduplication: Some(deduplication), ..Options::default() }
}

fn while_queued() -> Options {
    with_ids(Deduplication { while_queued: true, ..Deduplication::default() })
}

/// The number is also the ID and the sequence number.
fn message(number: u64) -> Numbered {
    let sequence = AMQPValue::LongLongInt(number.cast_signed());
    let message = Numbered { priority: Some(priority_of(number)), ..Numbered::padded(number) };
    message
        .with_text(DEFAULT_HEADER, number)
        .with_text("x-producer-name", 1)
        .with("x-sequence-number", &sequence)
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
    stored.apply(QueueCommand::Ack(BASIC_GET_CONSUMER, vec![(seq, 1)]));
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

    let mut migration =
        Migration::new(with_ids(Deduplication { ttl_ms: Some(100), ..Deduplication::default() }));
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
        stored.apply(QueueCommand::Fail(BASIC_GET_CONSUMER, vec![(seq, 1)]));
    };
    publish(&mut migration.predecessor, [1, 2]);
    (0..2).for_each(|_| requeue_first(&mut migration.predecessor));
    migration.transfer_messages();
    migration.successor.undergo(Incident::Crash);
    (0..3).for_each(|_| requeue_first(&mut migration.successor));
    assert_eq!(migration.successor.sent, [1], "only the first message has failed three times");
    assert!(!migration.successor.queue.has_features(), "a queue without duplicates needs no tables");
}
