//! Deduplication and history replay.

use warren_protocol::properties::Edit;
use warren_protocol::{properties, table};

use super::disk;
use super::test_queue::message;
use crate::arguments::Overflow;
use crate::batch::{self, Batch, Message};
use crate::deduplication::{DEFAULT_HEADER, Deduplication};
use crate::queue::{BASIC_GET_CONSUMER, Effect, GetReply, Options, Queue, QueueCommand, Settlement};
use crate::source::Source;

fn options() -> Options {
    Options { durable: true, ..Options::default() }.with(|it| it.deduplication = Some(Box::default()))
}

/// Returns a content header with this ID, or without an ID if it is 0.
fn header(id: i32) -> Vec<u8> {
    let plain = [&[0, 60, 0, 0], &[0; 8][..], &[0, 0]].concat();
    let mut headers = amq_protocol::types::FieldTable::default();
    if id != 0 {
        headers.insert(DEFAULT_HEADER.into(), amq_protocol::types::AMQPValue::LongInt(id));
    }
    let headers = table::from_field_table(&headers);
    properties::rewrite(&plain, &Edit { headers: Some(&headers), ..Edit::default() }).unwrap()
}

/// Returns a batch of messages whose bodies contain their IDs.
fn batch(ids: &[i32], persistent: bool) -> Batch {
    let mut records = Vec::new();
    for id in ids {
        let body = id.to_be_bytes();
        Message { header: &header(*id), persistent, ..message(&body, 1000) }.encode(&mut records);
    }
    Batch::parse(records.into()).unwrap()
}

fn apply(queue: &mut Queue, command: QueueCommand) -> Vec<Effect> {
    let mut effects = Vec::new();
    queue.apply(command, 1000, &mut effects);
    effects
}

fn publish(queue: &mut Queue, ids: &[i32]) -> Vec<Effect> {
    apply(queue, QueueCommand::Enqueue(batch(ids, true), Source::Publisher))
}

fn ids_of(records: &[u8]) -> Vec<i32> {
    let (mut at, mut ids) = (0, Vec::new());
    while let Some((message, length)) = batch::read(&records[at..]) {
        ids.push(i32::from_be_bytes(message.body.try_into().unwrap()));
        at += length;
    }
    ids
}

/// Returns the IDs of logged messages in order, followed by 0 for each time that duplicates were dropped.
fn logged(effects: &[Effect]) -> Vec<i32> {
    assert!(disk::records(effects).count() <= 1, "a command must have one record");
    let batches = disk::records(effects).flat_map(|changes| changes.appended());
    let dropped = effects.iter().filter(|effect| **effect == Effect::DuplicatesDropped).map(|_| 0);
    batches.flat_map(|(_, batch)| ids_of(&batch.records)).chain(dropped).collect()
}

/// Fetches all ready messages.
fn take_all(queue: &mut Queue) -> Vec<i32> {
    let mut bodies = Vec::new();
    loop {
        match get_reply(apply(queue, QueueCommand::Get { no_ack: true })) {
            GetReply::Message { record, .. } => bodies.extend(ids_of(&record)),
            GetReply::Empty => return bodies,
        }
    }
}

fn get_reply(effects: Vec<Effect>) -> GetReply {
    let mut replies = effects.into_iter().filter_map(|effect| match effect {
        Effect::ReplyToGet(reply) => Some(reply),
        _ => None,
    });
    replies.next().unwrap()
}

#[test]
fn duplicates_are_dropped_at_any_position_in_a_batch() {
    let mut queue = Queue::new(options(), 1000);
    assert_eq!(logged(&publish(&mut queue, &[1, 2, 1, 3])), [1, 2, 3, 0]);
    assert_eq!(logged(&publish(&mut queue, &[3, 3, 4])), [4, 0]);
    // Messages without an ID are never duplicates.
    let plain = batch(&[0, 0], true);
    assert_eq!(logged(&apply(&mut queue, QueueCommand::Enqueue(plain, Source::Publisher))), [0, 0]);
    assert_eq!(take_all(&mut queue), [1, 2, 3, 4, 0, 0]);
    assert_eq!(
        logged(&publish(&mut queue, &[2, 5])),
        [5, 0],
        "IDs of fetched messages must stay in the cache"
    );
}

#[test]
fn ids_of_rejected_messages_are_not_cached() {
    let mut queue = Queue::new(
        options().with(|settings| {
            settings.max_length = Some(1);
            settings.overflow = Overflow::RejectPublish;
        }),
        1000,
    );
    let effects = publish(&mut queue, &[1, 2, 1, 2, 3]);
    let rejected: Vec<_> = effects
        .iter()
        .filter_map(|effect| match effect {
            Effect::PublishRejected { position, count, records } => {
                Some((*position, *count, ids_of(records)))
            }
            _ => None,
        })
        .collect();
    assert_eq!(rejected, [(1, 1, vec![2]), (3, 2, vec![2, 3])]);
    assert_eq!(take_all(&mut queue), [1]);
    assert_eq!(logged(&publish(&mut queue, &[2])), [2]);
}

#[test]
fn dead_letters_are_not_checked_for_duplicates() {
    let mut queue = Queue::new(options(), 1000);
    publish(&mut queue, &[1]);
    let dead_letters = apply(&mut queue, QueueCommand::Enqueue(batch(&[1, 1, 2], true), Source::DeadLetters));
    assert_eq!(logged(&dead_letters), [1, 1, 2]);
    assert_eq!(logged(&publish(&mut queue, &[1, 2])), [0], "their IDs must be cached");
}

#[test]
fn moved_messages_are_not_checked_for_duplicates() {
    let mut queue = Queue::new(
        options().with(|settings| {
            settings.max_length = Some(3);
            settings.overflow = Overflow::RejectPublish;
        }),
        1000,
    );
    publish(&mut queue, &[1]);
    let effects = apply(&mut queue, QueueCommand::Enqueue(batch(&[1, 2, 3], true), Source::Move));
    assert_eq!(logged(&effects), [1, 2]);
    let rejected = |effect: &Effect| matches!(effect, Effect::PublishRejected { position: 2, count: 1, .. });
    assert!(effects.iter().any(rejected), "length limits must apply to moved messages");
    assert_eq!(take_all(&mut queue), [1, 1, 2]);
    assert_eq!(logged(&publish(&mut queue, &[2, 3])), [3, 0], "their IDs must be cached");
}

#[test]
fn a_purge_clears_the_id_cache() {
    let mut queue = Queue::new(options(), 1000);
    publish(&mut queue, &[1]);
    let effects = apply(&mut queue, QueueCommand::Purge);
    assert!(disk::records(&effects).any(|changes| !changes.only_settles()));
    assert_eq!(logged(&publish(&mut queue, &[1])), [1]);
    let without_ids = apply(&mut Queue::new(options(), 1000), QueueCommand::Purge);
    assert_eq!(without_ids, []);
}

#[test]
fn queues_without_deduplication_have_no_overhead() {
    let mut queue = Queue::new(Options { durable: true, ..Options::default() }, 1000);
    let effects = publish(&mut queue, &[1, 1]);
    assert!(matches!(&effects[..], [Effect::Log(changes)] if changes.list().len() == 1));
    assert!(!queue.has_features());
    let row = queue.row();
    assert!(row.len() < 10, "{row:?}");
}

/// Recovers a queue from a row and the effects logged after it.
fn restart(row: Option<&[u8]>, log: &[Effect], options: Options) -> Queue {
    let mut queue = disk::restore(row, &Default::default());
    disk::records(log).for_each(|changes| disk::replay(&mut queue, changes));
    queue.set_options(options);
    queue.finish_recovery(None, 1000);
    queue
}

/// Evictions were not logged, so a replay kept every ID of the log, and then evicted those of queued messages.
#[test]
fn a_replay_keeps_no_more_ids_than_the_leader() {
    let deduplication = Some(Box::new(Deduplication { size: 3, ..Deduplication::default() }));
    let (mut queue, mut replayed) =
        (Queue::new(options().with(|it| it.deduplication = deduplication), 1000), Queue::default());
    for id in 1..20 {
        disk::records(&publish(&mut queue, &[id])).for_each(|changes| disk::replay(&mut replayed, changes));
        assert_eq!(replayed.id_bytes(), queue.id_bytes());
    }
    assert_eq!(replayed.core.states.store.tables().ids().len(), 3);
}

#[test]
fn ids_are_recovered_from_the_log_and_the_row() {
    let mut queue = Queue::new(options(), 1000);
    let mut log = publish(&mut queue, &[1, 2]);
    log.extend(apply(&mut queue, QueueCommand::Enqueue(batch(&[3], false), Source::Publisher)));
    assert!(queue.needs_checkpoint());
    let mut row = queue.row();
    queue.append_tables(&mut row);
    queue.checkpoint();
    assert!(!queue.needs_checkpoint(), "IDs must be written once");
    log.extend(publish(&mut queue, &[4]));
    let (all, rest) = (restart(None, &log, options()), restart(Some(&row), &log[log.len() - 1..], options()));
    for mut queue in [all, rest, restart(Some(&row), &log, options())] {
        assert_eq!(
            logged(&publish(&mut queue, &[1, 2, 3, 4, 5])),
            [3, 5, 0, 0],
            "the ID of the transient message 3 must be gone"
        );
    }
    let mut plain = restart(Some(&row), &log, Options::default());
    apply(&mut plain, QueueCommand::Tick);
    assert_eq!(plain.id_bytes(), 0);
}

fn options_while_queued() -> Options {
    let deduplication = Deduplication { while_queued: true, ..Deduplication::default() };
    Options { dead_letters: true, ..options() }.with(|it| it.deduplication = Some(Box::new(deduplication)))
}

#[test]
fn an_id_is_free_again_when_its_message_has_left_the_queue() {
    let mut queue = Queue::new(options_while_queued(), 1000);
    assert_eq!(logged(&publish(&mut queue, &[1, 1, 2, 3])), [1, 2, 3, 0]);
    let mut fetch = || match get_reply(apply(&mut queue, QueueCommand::Get { no_ack: false })) {
        GetReply::Message { seq, .. } => seq,
        GetReply::Empty => panic!("no message"),
    };
    let (first, second) = (fetch(), fetch());
    assert_eq!(logged(&publish(&mut queue, &[1, 2, 3])), [0], "unacknowledged messages are in the queue");
    apply(&mut queue, QueueCommand::Settle(Settlement::Ack, BASIC_GET_CONSUMER, vec![(first, 1)]));
    let dead_letters =
        apply(&mut queue, QueueCommand::Settle(Settlement::Reject, BASIC_GET_CONSUMER, vec![(second, 1)]));
    assert!(dead_letters.iter().any(|effect| matches!(effect, Effect::DeadLetter { .. })));
    assert_eq!(logged(&publish(&mut queue, &[1, 2, 3])), [1, 2, 0]);
    assert_eq!(take_all(&mut queue), [3, 1, 2]);
    assert_eq!(logged(&publish(&mut queue, &[3])), [3]);
}

#[test]
fn ids_of_queued_messages_are_recovered() {
    let mut queue = Queue::new(options_while_queued(), 1000);
    let mut log = publish(&mut queue, &[1, 2]);
    log.extend(apply(&mut queue, QueueCommand::Get { no_ack: true }));
    let mut row = queue.row();
    queue.append_tables(&mut row);
    log.extend(publish(&mut queue, &[3]));
    for row in [None, Some(&*row)] {
        let mut recovered = restart(row, &log, options_while_queued());
        // Without chunks, messages from before the row are gone.
        let expected = if row.is_some() { vec![1, 2, 0] } else { vec![1, 0] };
        assert_eq!(logged(&publish(&mut recovered, &[1, 2, 3])), expected);
    }
}
