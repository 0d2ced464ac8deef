//! Migration: messages of the predecessor are delivered first, whenever they arrive.

use super::*;
use crate::arguments::{Overflow, Partition};
use crate::batch::{Message, read};
use crate::queue::Priorities;
use crate::source::Source;

const NOW_MS: u64 = 1000;

/// Creates a queue whose migration is in progress.
fn migrating_queue(options: Options) -> Queue {
    Queue::new(
        Options { migration: MigrationState::InProgress, replicated: true, durable: true, ..options },
        NOW_MS,
    )
}

fn consumer() -> QueueCommand {
    QueueCommand::Consume(test_queue::consumer(7, 0))
}

fn migrated(batch: Batch) -> QueueCommand {
    QueueCommand::Enqueue(batch, Source::Migration { requeues: 0 })
}

fn batch(bodies: &[u8]) -> Batch {
    with_priorities(bodies, 0)
}

/// The first message has this priority, and each following one a lower priority.
fn with_priorities(bodies: &[u8], first: u8) -> Batch {
    let mut records = Vec::new();
    for (index, body) in (0..).zip(bodies.chunks(1)) {
        let priority = first.saturating_sub(index);
        let message = Message {
            body,
            priority: Some(priority),
            persistent: true,
            enqueued_ms: NOW_MS,
            ..Message::default()
        };
        message.encode(&mut records);
    }
    Batch::parse(records.into()).unwrap()
}

fn first_byte(record: &[u8]) -> char {
    char::from(read(record).unwrap().0.body[0])
}

/// Applies a command and returns the delivered bodies, in capitals if redelivered. `-` is an empty reply to
/// `basic.get`, `!` a rejected message.
fn apply_and_show(queue: &mut Queue, command: QueueCommand) -> String {
    let mut effects = Vec::new();
    queue.apply(command, NOW_MS, &mut effects);
    let show = |body: char, redelivered: bool| if redelivered { body.to_ascii_uppercase() } else { body };
    let mut shown = String::new();
    for effect in effects {
        match effect {
            Effect::Deliver(delivery) => shown.extend(delivery.entries.iter().map(|entry| {
                let record = &delivery.data[usize::try_from(entry.offset).unwrap()..];
                show(first_byte(record), entry.redelivered)
            })),
            Effect::ReplyToGet(GetReply::Message { record, redelivered, .. }) => {
                shown.push(show(first_byte(&record), redelivered));
            }
            Effect::ReplyToGet(GetReply::Empty) => shown.push('-'),
            Effect::PublishRejected { count, .. } => shown.extend((0..count).map(|_| '!')),
            _ => {}
        }
    }
    shown
}

fn complete(options: Options) -> QueueCommand {
    let options = Options { migration: MigrationState::Complete, replicated: true, durable: true, ..options };
    QueueCommand::SetOptions(Box::new(options))
}

#[test]
fn an_empty_successor_says_that_it_waits() {
    let mut queue = migrating_queue(Options::default());
    assert_eq!(queue.obstacles(NOW_MS).unwrap().waiting_for.unwrap().name(), "migration");
    apply_and_show(&mut queue, complete(Options::default()));
    assert_eq!(queue.obstacles(NOW_MS), None);
}

#[test]
fn migrated_messages_are_delivered_first_and_marked_as_redelivered() {
    let mut queue = migrating_queue(Options::default());
    apply_and_show(&mut queue, consumer());
    assert_eq!(
        apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"xy"), Source::Publisher)),
        "",
        "more migrated messages may follow"
    );
    assert_eq!(apply_and_show(&mut queue, migrated(batch(b"ab"))), "AB");
    assert_eq!(apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"z"), Source::Publisher)), "");
    assert_eq!(apply_and_show(&mut queue, migrated(batch(b"c"))), "C");
    assert_eq!(apply_and_show(&mut queue, complete(Options::default())), "xyz");
    assert_eq!(apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"v"), Source::Publisher)), "v");
    assert_eq!(apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"w"), Source::DeadLetters)), "w");
}

#[test]
fn migrated_messages_precede_others_of_the_same_priority() {
    [2, MIGRATED_PRIORITY_MAX].into_iter().for_each(check_order_with_priorities);
}

fn check_order_with_priorities(highest: u8) {
    let options = || Options { priorities: Some(Priorities::up_to(highest)), ..Options::default() };
    let mut queue = migrating_queue(options());
    assert_eq!(
        apply_and_show(
            &mut queue,
            QueueCommand::Enqueue(with_priorities(b"xyz", highest), Source::Publisher)
        ),
        ""
    );
    assert_eq!(apply_and_show(&mut queue, migrated(with_priorities(b"bc", highest - 1))), "");
    assert_eq!(
        apply_and_show(&mut queue, QueueCommand::Get { no_ack: true }),
        "B",
        "more migrated messages of the highest priority may follow"
    );
    assert_eq!(apply_and_show(&mut queue, migrated(with_priorities(b"a", highest))), "");
    assert_eq!(apply_and_show(&mut queue, complete(options())), "");
    assert_eq!(apply_and_show(&mut queue, consumer()), "AxyCz");
    assert_eq!(
        apply_and_show(&mut queue, QueueCommand::Enqueue(with_priorities(b"v", 0), Source::Publisher)),
        "v"
    );
}

#[test]
fn requeued_migrated_messages_are_delivered_during_the_migration() {
    const TTL_MS: u64 = 60_000;
    let options = || {
        Options { priorities: Some(Priorities::up_to(9)), ..Options::default() }
            .with(|it| it.message_ttl_ms = Some(TTL_MS))
    };
    let mut queue = migrating_queue(options());
    apply_and_show(&mut queue, consumer());
    assert_eq!(
        apply_and_show(&mut queue, QueueCommand::Enqueue(with_priorities(b"xy", 5), Source::Publisher)),
        ""
    );
    assert_eq!(apply_and_show(&mut queue, migrated(with_priorities(b"a", 1))), "A");
    let all = BrowseRequest { from: 0, skip: 0, messages_max: 9, bytes_max: usize::MAX };
    let seqs: Vec<_> = queue.browse(all).messages.iter().map(|message| message.seq).collect();
    let [x, _, a] = seqs[..] else { panic!("{seqs:?}") };
    assert_eq!(queue.claim(&[x]), [x]);
    assert_eq!(queue.next_due_at_ms(), Some(NOW_MS + TTL_MS + 1), "y expires next because x is claimed");
    assert_eq!(apply_and_show(&mut queue, QueueCommand::ReleaseClaims(vec![x])), "");
    assert_eq!(apply_and_show(&mut queue, QueueCommand::Settle(Settlement::Requeue, 7, vec![(a, 1)])), "A");
    assert_eq!(apply_and_show(&mut queue, complete(options())), "xy");
}

#[test]
fn get_returns_only_migrated_messages_during_the_migration() {
    let mut queue = migrating_queue(Options::default());
    let get = || QueueCommand::Get { no_ack: true };
    apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"x"), Source::Publisher));
    assert_eq!(apply_and_show(&mut queue, get()), "-");
    apply_and_show(&mut queue, migrated(batch(b"a")));
    assert_eq!(apply_and_show(&mut queue, get()), "A");
    assert_eq!(apply_and_show(&mut queue, get()), "-");
    apply_and_show(&mut queue, complete(Options::default()));
    assert_eq!(apply_and_show(&mut queue, get()), "x");
}

#[test]
fn a_full_queue_accepts_migrated_messages() {
    let options = || {
        Options::default().with(|settings| {
            settings.max_length = Some(2);
            settings.overflow = Overflow::RejectPublish;
        })
    };
    let mut queue = migrating_queue(options());
    assert_eq!(apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"xyz"), Source::Publisher)), "!");
    assert_eq!(apply_and_show(&mut queue, migrated(batch(b"ab"))), "");
    assert_eq!(queue.counts().ready, 4);
    assert_eq!(apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"v"), Source::Publisher)), "!");
}

#[test]
fn a_full_queue_accepts_late_messages_of_the_predecessor() {
    let options = || {
        Options::default().with(|settings| {
            settings.max_length = Some(1);
            settings.overflow = Overflow::RejectPublish;
        })
    };
    let mut queue = migrating_queue(options());
    apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"x"), Source::Publisher));
    apply_and_show(&mut queue, complete(options()));
    assert_eq!(apply_and_show(&mut queue, migrated(batch(b"ab"))), "");
    assert_eq!(
        (
            queue.counts().ready,
            apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"y"), Source::Publisher))
        ),
        (3, "!".to_owned())
    );
}

#[test]
fn migrated_messages_are_dropped_first() {
    let options = || Options::default().with(|it| it.max_length = Some(2));
    let mut queue = migrating_queue(options());
    apply_and_show(&mut queue, QueueCommand::Enqueue(batch(b"wxyz"), Source::Publisher));
    apply_and_show(&mut queue, migrated(batch(b"ab")));
    assert_eq!(queue.next_due_at_ms(), None, "there must be nothing left to do");
    apply_and_show(&mut queue, complete(options()));
    assert_eq!(apply_and_show(&mut queue, consumer()), "yz");
}

#[test]
fn a_new_leader_keeps_the_order() {
    let options = Options {
        migration: MigrationState::InProgress,
        replicated: true,
        durable: true,
        ..Options::default()
    };
    let (mut leader, mut follower) = (migrating_queue(Options::default()), Queue::new(options, 0));
    let mut effects = Vec::new();
    for command in [
        QueueCommand::Enqueue(batch(b"x"), Source::Publisher),
        migrated(batch(b"a")),
        QueueCommand::Enqueue(batch(b"y"), Source::Publisher),
        migrated(batch(b"b")),
    ] {
        leader.apply(command, NOW_MS, &mut effects);
    }
    disk::records(&effects).for_each(|changes| disk::replay(&mut follower, changes));
    follower.finish_recovery(None, NOW_MS);
    assert_eq!(apply_and_show(&mut follower, consumer()), "AB");
    assert_eq!(apply_and_show(&mut follower, migrated(batch(b"c"))), "C");
    assert_eq!(apply_and_show(&mut follower, complete(Options::default())), "XY");
}

#[test]
fn a_late_consumer_of_the_predecessor_is_not_refused_because_of_the_migration() {
    let mut queue = Queue::new(Options { migration: MigrationState::Replaced, ..Options::default() }, NOW_MS);
    queue.apply(consumer(), NOW_MS, &mut Vec::new());
    let client = ConsumerSpec { channel: Some((1, 1)), ..test_queue::consumer(8, 0) };
    let partition = Partition { index: 3, first_worker: 0, connection: 1, tag: String::new() };
    let worker = ConsumerSpec { partition: Some(Box::new(partition)), ..client.clone() };
    assert!(queue.may_consume(true) && queue.fits_partition(&worker));
    queue.apply(QueueCommand::Consume(client), NOW_MS, &mut Vec::new());
    assert!(!queue.may_consume(true) && !queue.fits_partition(&worker));
}
