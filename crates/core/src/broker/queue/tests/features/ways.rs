//! The row for migrations in `docs/reference/ways-into-a-queue.md`. The tests with clients have the other rows.

use amq_protocol::types::AMQPValue;

use super::stored_queue::StoredQueue;
use super::{Numbered, by_header, options};
use crate::broker::arguments::{Features, Overflow, ProducerSettings, SequenceMode};
use crate::broker::deduplication::{DEFAULT_HEADER, Deduplication};
use crate::broker::queue::{MigrationState, Options, QueueCommand};

const GUIDE: &str = include_str!("../../../../../../../docs/reference/ways-into-a-queue.md");

#[test]
fn migrated_messages_meet_the_checks_of_the_table() {
    let limited = |overflow, features| Options { max_length: Some(1), overflow, ..options(features) };
    let producers = Some(ProducerSettings { mode: SequenceMode::Deduplicate, producers_max: 1 });
    let columns = [
        limited(Overflow::DropHead, Features::default()),
        limited(Overflow::RejectPublish, Features::default()),
        Options { deduplication: Some(Deduplication::default()), ..options(Features::default()) },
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
        (0..2).for_each(|_| stored.apply(QueueCommand::EnqueueMigrated(batch.clone(), 0)));
        let outcome = match (
            stored.queue.counts().ready,
            stored.queue.options.overflow,
            stored.queue.options.max_length,
        ) {
            (2, ..) => "stored",
            (1, Overflow::DropHead, Some(_)) => "pushes out",
            _ => "not stored",
        };
        assert_eq!(outcome, cell);
    }
}
