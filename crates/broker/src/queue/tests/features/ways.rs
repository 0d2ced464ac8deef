//! Messages that other queues send: the row for migrations in `docs/reference/ways-into-a-queue.md`, whose other rows
//! the tests with clients have, and the state that arrives with a message.

use amq_protocol::types::AMQPValue;

use super::stored_queue::{Incident, StoredQueue};
use super::{Numbered, by_header, options};
use crate::arguments::{Features, Overflow, ProducerSettings, SequenceMode};
use crate::deduplication::DEFAULT_HEADER;
use crate::ids::QueueId;
use crate::queue::{CommitKey, MigrationState, Options, Priorities, QueueCommand, Settlement};
use crate::source::Source;

const GUIDE: &str = include_str!("../../../../../../docs/reference/ways-into-a-queue.md");

#[test]
fn migrated_messages_meet_the_checks_of_the_table() {
    let limited = |overflow, features| {
        options(features).with(|settings| {
            settings.max_length = Some(1);
            settings.overflow = overflow;
        })
    };
    let producers = Some(ProducerSettings { mode: SequenceMode::Deduplicate, producers_max: 1 });
    let columns = [
        limited(Overflow::DropHead, Features::default()),
        limited(Overflow::RejectPublish, Features::default()),
        options(Features::default()).with(|it| it.deduplication = Some(Box::default())),
        options(Features { producers, ..Features::default() }),
        limited(
            Overflow::RejectPublish,
            Features { tenants: Some(by_header(DEFAULT_HEADER, 0)), ..Features::default() },
        ),
    ];
    let row = GUIDE.lines().find_map(|line| line.strip_prefix("| migration |")).unwrap();
    for (options, cell) in columns.into_iter().zip(row.split('|').map(str::trim)) {
        if options.drops_duplicates() {
            assert_eq!(cell, "no migration");
            continue;
        }
        let mut stored = StoredQueue::new(Options { migration: MigrationState::InProgress, ..options });
        let message = Numbered::new(0).with_text(DEFAULT_HEADER, 0).with_text("x-producer-name", 0);
        let batch = stored.batch([message.with("x-sequence-number", &AMQPValue::LongInt(1))]);
        (0..2).for_each(|_| {
            stored.apply(QueueCommand::Enqueue(batch.clone(), Source::Migration { requeues: 0 }));
        });
        let outcome = match (
            stored.queue.counts().ready,
            stored.queue.core.options.settings.overflow,
            stored.queue.core.options.settings.max_length,
        ) {
            (2, ..) => "stored",
            (1, Overflow::DropHead, Some(_)) => "pushes out",
            _ => "not stored",
        };
        assert_eq!(outcome, cell);
    }
}

#[test]
fn requeue_counts_continue_in_the_successor() {
    let limited = Options { durable: true, dead_letters: true, ..Options::default() }
        .with(|it| it.delivery_limit = Some(2));
    let mut stored =
        StoredQueue::new(Options { migration: MigrationState::InProgress, replicated: true, ..limited });
    for (number, requeues) in [(1, 2), (2, 0)] {
        stored.apply(QueueCommand::Enqueue(
            stored.batch([Numbered::new(number)]),
            Source::Migration { requeues },
        ));
    }
    stored.undergo(Incident::Crash);
    stored.consume(1, 1, None);
    for _ in 0..3 {
        stored.wait(0);
        let seq = stored.received.pop_front().unwrap().seq;
        stored.apply(QueueCommand::Settle(Settlement::Fail, 1, vec![(seq, 1)]));
    }
    assert_eq!(stored.sent, [1], "only the first message has failed three times");
}

#[test]
fn a_committed_message_and_its_key_are_one_log_record() {
    for priorities in [None, Some(Priorities::QUORUM)] {
        let mut stored = StoredQueue::new(Options { durable: true, priorities, ..Options::default() });
        let key = CommitKey { source: QueueId(1), number: 1, completed_below: 0 };
        let before = stored.log.len();
        for _ in 0..2 {
            stored.apply(QueueCommand::Enqueue(stored.batch([Numbered::new(1)]), Source::HalfMessage(key)));
            assert_eq!(stored.queue.counts().ready, 1);
            stored.log.truncate(before + 1);
            stored.undergo(Incident::Crash);
        }
    }
}
