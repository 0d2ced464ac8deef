//! Recovery: the log contains a transaction or a change of rows completely or not at all.

use std::collections::BTreeSet;
use std::path::Path;

use amq_protocol::types::{AMQPValue, FieldTable};
use bytes::Bytes;
use warren_broker::batch::{Batch, Message};
use warren_broker::queue::record::{LogRecord, encode};
use warren_broker::queue::{Changes, CommitPart, Effect, Forwards, GetReply, Options, QueueCommand};
use warren_broker::source::Source;
use warren_broker::topology::{self, Destination};
use warren_node::queues::cold::read_chunk;
use warren_storage::{Append, ColdOptions, SyncPolicy, open_directory};

use super::*;

const NOW_MS: u64 = 5000;
const SHARDS: u16 = 2;

/// Sequence numbers of messages.
type MessageSeqs = BTreeSet<u64>;

fn config(dir: &Path) -> Config {
    let mut config = Config::load(None).unwrap();
    config.node.data_dir = dir.to_owned();
    (config.storage.sync, config.storage.segment_bytes) = (SyncPolicy::Os, 1 << 20);
    config
}

fn batch(count: u64) -> Batch {
    let mut records = Vec::new();
    let message = Message { body: b"m", enqueued_ms: 1000, persistent: true, ..Message::default() };
    (0..count).for_each(|_| message.encode(&mut records));
    Batch::parse(records.into()).unwrap()
}

/// Returns two durable queues on different shards, and the log record with their declarations.
fn declared_queues() -> ([QueueId; 2], Append) {
    declared_queues_with(&FieldTable::default())
}

fn declared_queues_with(table: &FieldTable) -> ([QueueId; 2], Append) {
    let mut topology = Topology::new(MailboxLayout::single_node(SHARDS));
    let mut head = Vec::new();
    let mut apply = |command| {
        let outcome = topology.apply(command).unwrap();
        outcome.changes.iter().for_each(|change| change.encode(&mut head));
        outcome.queue.map(|queue| queue.id)
    };
    apply(topology::Command::CreateVhost { name: "/".to_owned() });
    let queues = ["a", "b"].map(|name| {
        let mut declare = topology::Command::declare_queue("/", name, true);
        if let topology::Command::DeclareQueue { arguments, .. } = &mut declare {
            arguments.clone_from(table);
        }
        apply(declare).unwrap()
    });
    (
        queues,
        Append { shard: METADATA_SHARD, index: 1, kind: record::METADATA_ROWS, head, body: Bytes::new() },
    )
}

/// A log record and its effect: messages added and removed, by queue.
struct LoggedRecord {
    append: Append,
    added: Vec<(usize, MessageSeqs)>,
    removed: Vec<(usize, MessageSeqs)>,
}

fn append(shard: u16, index: u64, changes: &[(QueueId, Changes)]) -> Append {
    let LogRecord { kind, head, body } = encode(changes);
    Append { shard, index, kind, head, body }
}

fn durable_queue() -> Queue {
    Queue::new(Options { durable: true, ..Options::default() }, 1000)
}

/// Reserves two messages, and returns the number of the reservation.
fn reserve(queue: &mut Queue) -> u64 {
    let part = CommitPart { batch: batch(2), settlements: Vec::new(), prepares_for: None };
    queue.reserve(part, Forwards::default(), 1000, &mut Vec::new()).unwrap().number
}

impl LoggedRecord {
    fn enqueue(queues: [QueueId; 2], index: u64, at: usize, first: u64, count: u64) -> Self {
        let append =
            append(1, index, &[(queues[at], Changes::for_test(0, vec![(first, batch(count))], &[]))]);
        Self { append, added: vec![(at, (first..first + count).collect())], removed: vec![] }
    }

    fn settle(queues: [QueueId; 2], index: u64, at: usize, first: u64, count: u64) -> Self {
        let append = append(1, index, &[(queues[at], Changes::for_test(0, Vec::new(), &[(first, count)]))]);
        Self { append, added: vec![], removed: vec![(at, (first..first + count).collect())] }
    }

    /// Returns a transaction. `publishes` and `settled` contain queue, first sequence number and count.
    fn transaction(
        queues: [QueueId; 2],
        index: u64,
        publishes: &[(usize, u64, u64)],
        settled: &[(usize, u64, u64)],
    ) -> Self {
        // The first one gets the number of the reservation in `checkpoint_with_reservation`.
        let stamp = reserve(&mut durable_queue()) + index - 1;
        let added = publishes.iter().map(|&(at, first, count)| {
            (queues[at], Changes::for_test(stamp, vec![(first, batch(count))], &[]))
        });
        let removed = settled
            .iter()
            .map(|&(at, first, count)| (queues[at], Changes::for_test(stamp, Vec::new(), &[(first, count)])));
        let append = append(TRANSACTIONS_SHARD, index, &added.chain(removed).collect::<Vec<_>>());
        let messages = |parts: &[(usize, u64, u64)]| {
            parts.iter().map(|(at, first, count)| (*at, (*first..first + count).collect())).collect()
        };
        Self { append, added: messages(publishes), removed: messages(settled) }
    }
}

/// Returns a history of two queues in which transactions overtake other records and are overtaken.
fn history(queues: [QueueId; 2]) -> Vec<LoggedRecord> {
    vec![
        LoggedRecord::enqueue(queues, 1, 0, 0, 3),
        LoggedRecord::transaction(queues, 1, &[(0, 3, 2), (1, 0, 1)], &[(0, 0, 1)]),
        LoggedRecord::enqueue(queues, 2, 0, 7, 2),
        LoggedRecord::transaction(queues, 2, &[(1, 1, 4)], &[(0, 1, 2), (0, 7, 1)]),
        LoggedRecord::transaction(queues, 3, &[(0, 5, 2)], &[(1, 0, 2)]),
        LoggedRecord::settle(queues, 3, 0, 4, 2),
        LoggedRecord::transaction(queues, 4, &[], &[(0, 3, 1), (1, 3, 1)]),
        LoggedRecord::transaction(queues, 5, &[(1, 5, 3), (0, 9, 1)], &[]),
    ]
}

fn write_log(dir: &Path, appends: Vec<Append>) {
    let lock = open_directory(dir).unwrap();
    let options = LogOptions { segment_bytes: 1 << 20, sync: SyncPolicy::Os, ..LogOptions::default() };
    let writer = Log::recover(&lock.log_dir(), &options, &mut |_| Ok(()), false).unwrap();
    let log = writer.start(Box::new(|_| {}), Box::new(|error| panic!("{error}")));
    log.append(appends);
    log.stop();
}

/// Recovers the node and returns the messages of the two queues.
fn recovered_messages(dir: &Path) -> [MessageSeqs; 2] {
    let lock = open_directory(dir).unwrap();
    let cold = ColdStore::open(&lock.cold_dir(), &ColdOptions::default()).unwrap();
    let recovered =
        recover(&config(dir), &lock, &cold, MailboxLayout::single_node(SHARDS), NOW_MS, None).unwrap();
    let mut messages: [MessageSeqs; 2] = Default::default();
    for (entry, mut queue) in recovered.queues {
        let at = usize::from(&*entry.name == "b");
        let ready = queue.counts().ready;
        messages[at] = std::iter::from_fn(|| take_next_message(&mut queue, &cold, entry.id)).collect();
        assert_eq!(messages[at].len() as u64, ready);
    }
    messages
}

/// Removes the next message from a queue.
fn take_next_message(queue: &mut Queue, cold: &ColdStore, id: QueueId) -> Option<u64> {
    let mut effects = Vec::new();
    queue.apply(QueueCommand::Get { no_ack: true }, NOW_MS, &mut effects);
    loop {
        let mut loads = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::ReplyToGet(GetReply::Message { seq, .. }) => return Some(seq),
                Effect::ReplyToGet(GetReply::Empty) => return None,
                Effect::LoadChunk(first) => loads.push(first),
                _ => {}
            }
        }
        for first in loads {
            let chunk = read_chunk(cold, id, first).unwrap().unwrap();
            queue.apply(QueueCommand::ChunkLoaded(first, chunk), NOW_MS, &mut effects);
        }
    }
}

#[test]
fn a_truncated_log_contains_transactions_completely_or_not_at_all() {
    let (queues, rows) = declared_queues();
    let count = history(queues).len();
    for cut in 0..=count {
        let dir = tempfile::tempdir().unwrap();
        let mut expected: [MessageSeqs; 2] = Default::default();
        let mut appends = vec![rows.clone()];
        for LoggedRecord { append, added, removed } in history(queues).into_iter().take(cut) {
            appends.push(append);
            added.into_iter().for_each(|(at, mut messages)| expected[at].append(&mut messages));
            removed.into_iter().for_each(|(at, messages)| expected[at].retain(|seq| !messages.contains(seq)));
        }
        write_log(dir.path(), appends);
        assert_eq!(recovered_messages(dir.path()), expected, "the first {cut} records");
        // Recovery must be idempotent.
        assert_eq!(recovered_messages(dir.path()), expected, "the first {cut} records, recovered again");
    }
}

/// Writes a checkpoint of a queue that had reserved the sequence numbers 3 and 4 for a transaction.
fn checkpoint_with_reservation(dir: &Path, id: QueueId, is_filled: bool) {
    let (mut queue, mut effects) = (durable_queue(), Vec::new());
    queue.apply(QueueCommand::Enqueue(batch(3), Source::Publisher), 1000, &mut effects);
    let number = reserve(&mut queue);
    queue.apply(QueueCommand::Enqueue(batch(1), Source::Publisher), 1000, &mut effects);

    if is_filled {
        queue.apply(QueueCommand::Commit(number), 1000, &mut effects);
    }
    let mut write = ColdBatch::new();
    write.put_queue(id.0, &queue.row());
    for chunk in queue.checkpoint() {
        put_chunk(&mut write, id, chunk);
    }
    write.put_applied(1, 2);
    write_cold(dir, write);
}

fn write_cold(dir: &Path, batch: ColdBatch) {
    let lock = open_directory(dir).unwrap();
    let cold = ColdStore::open(&lock.cold_dir(), &ColdOptions::default()).unwrap();
    cold.write(batch).unwrap();
    cold.flush().unwrap();
}

#[test]
fn a_missing_chunk_does_not_prevent_the_start() {
    let mut limited = FieldTable::default();
    limited.insert("x-max-length-bytes".into(), AMQPValue::LongInt(1000));
    let (queues, rows) = declared_queues_with(&limited);
    // Written before the limit is known, so recovery must count the bytes in the chunk.
    let mut queue = Queue::new(Options { durable: true, ..Options::default() }, 1000);
    queue.apply(QueueCommand::Enqueue(batch(3), Source::Publisher), 1000, &mut Vec::new());
    let mut write = ColdBatch::new();
    write.put_queue(queues[0].0, &queue.row());
    for chunk in queue.checkpoint() {
        write.put_descriptor(queues[0].0, chunk.first, &chunk.descriptor);
    }
    let dir = tempfile::tempdir().unwrap();
    write_cold(dir.path(), write);
    write_log(dir.path(), vec![rows]);
    let lock = open_directory(dir.path()).unwrap();
    let cold = ColdStore::open(&lock.cold_dir(), &ColdOptions::default()).unwrap();
    let recovered =
        recover(&config(dir.path()), &lock, &cold, MailboxLayout::single_node(SHARDS), NOW_MS, None).unwrap();
    assert_eq!(recovered.queues.iter().map(|(_, queue)| queue.counts().ready).sum::<u64>(), 3);
}

#[test]
fn chunks_of_deleted_queues_are_deleted_even_without_a_row() {
    let (queues, rows) = declared_queues();
    let mut queue = Queue::new(Options { durable: true, ..Options::default() }, 1000);
    queue.apply(QueueCommand::Enqueue(batch(3), Source::Publisher), 1000, &mut Vec::new());
    let mut write = ColdBatch::new();
    for chunk in queue.checkpoint() {
        for id in [queues[0], QueueId(7), QueueId(8)] {
            put_chunk(&mut write, id, chunk.clone());
        }
    }
    let dir = tempfile::tempdir().unwrap();
    write_cold(dir.path(), write);
    write_log(dir.path(), vec![rows]);
    let lock = open_directory(dir.path()).unwrap();
    let cold = ColdStore::open(&lock.cold_dir(), &ColdOptions::default()).unwrap();
    assert_eq!(cold.queues_with_chunks().unwrap(), [queues[0].0, 7, 8]);
    recover(&config(dir.path()), &lock, &cold, MailboxLayout::single_node(SHARDS), NOW_MS, None).unwrap();
    assert_eq!(cold.queues_with_chunks().unwrap(), [queues[0].0]);
}

#[test]
fn a_salvage_deletes_what_refers_to_lost_objects() {
    let binding = Row::Binding {
        vhost: "/".to_owned(),
        source: "lost".to_owned(),
        destination: Destination::Queue("orders".to_owned()),
        routing_key: String::new(),
        arguments: FieldTable::default(),
    };
    let dir = tempfile::tempdir().unwrap();
    let mut write = ColdBatch::new();
    for row in [Row::Vhost { name: "/".to_owned() }, binding] {
        write.put_metadata(&row.key().0, &row.value());
    }
    // Otherwise a new queue with this ID would get the old messages.
    write.put_queue(7, &Queue::default().row());
    write_cold(dir.path(), write);
    let recover_store = |salvage: bool| {
        let salvage = salvage.then(Salvage::default);
        let lock = open_directory(dir.path()).unwrap();
        let cold = ColdStore::open(&lock.cold_dir(), &ColdOptions::default()).unwrap();
        recover(&config(dir.path()), &lock, &cold, MailboxLayout::single_node(SHARDS), NOW_MS, salvage)
            .map(|recovered| (recovered.topology.vhosts().len(), cold.queue_row(7).unwrap()))
            .map_err(|error| error.to_string())
            .inspect(|_| cold.flush().unwrap())
    };
    let error = recover_store(false).unwrap_err();
    assert!(error.contains("from 'lost' to 'orders'") && error.contains("no exchange 'lost'"), "{error}");
    assert_eq!(recover_store(true), Ok((1, None)));
    assert_eq!(recover_store(false), Ok((1, None)));
}

#[test]
fn a_checkpoint_during_a_transaction_neither_loses_nor_duplicates_messages() {
    let (queues, rows) = declared_queues();
    // Whether the reserved messages had arrived at the time of the checkpoint, and whether the log contains
    // the transaction.
    for (is_filled, is_logged) in [(false, false), (false, true), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        checkpoint_with_reservation(dir.path(), queues[0], is_filled);
        let mut appends = vec![
            rows.clone(),
            LoggedRecord::enqueue(queues, 1, 0, 0, 3).append,
            LoggedRecord::enqueue(queues, 2, 0, 5, 1).append,
        ];
        if is_logged {
            appends.push(LoggedRecord::transaction(queues, 1, &[(0, 3, 2), (1, 0, 2)], &[]).append);
            appends.push(LoggedRecord::settle(queues, 3, 0, 4, 1).append);
        }
        write_log(dir.path(), appends);
        let expected: [MessageSeqs; 2] = if is_logged {
            [[0, 1, 2, 3, 5].into(), [0, 1].into()]
        } else {
            [[0, 1, 2, 5].into(), [].into()]
        };
        assert_eq!(recovered_messages(dir.path()), expected, "filled: {is_filled}, logged: {is_logged}");
    }
}

/// Limit of a record for which [`vhost_records`] returns three parts.
const SMALL_PAYLOAD_BYTES: usize = 56;

/// Returns the records that create a vhost for each of the `names` in one step.
fn vhost_records(first: u64, names: [char; 2]) -> Vec<Append> {
    let mut rows = Vec::new();
    for name in names {
        Change::Put(Row::Vhost { name: name.to_string().repeat(45) }).encode(&mut rows);
    }
    let records = record::metadata_rows(first, rows, SMALL_PAYLOAD_BYTES);
    assert_eq!(records.len(), 3);
    assert!(records.iter().all(|record| record.head.len() + record.body.len() <= SMALL_PAYLOAD_BYTES));
    records
}

/// Recovers the node. Returns the initials of its vhosts, and the index of the last metadata record.
fn recovered_vhosts(dir: &Path) -> (String, u64) {
    let lock = open_directory(dir).unwrap();
    let cold = ColdStore::open(&lock.cold_dir(), &ColdOptions::default()).unwrap();
    let recovered =
        recover(&config(dir), &lock, &cold, MailboxLayout::single_node(SHARDS), NOW_MS, None).unwrap();
    let initials: BTreeSet<_> =
        recovered.topology.vhosts().iter().filter_map(|name| name.chars().next()).collect();
    (initials.into_iter().collect(), recovered.indexes[&METADATA_SHARD])
}

#[test]
fn rows_that_fit_are_one_record() {
    let records = record::metadata_rows(7, vec![1; SMALL_PAYLOAD_BYTES], SMALL_PAYLOAD_BYTES);
    let [Append { index: 7, kind: record::METADATA_ROWS, head, .. }] = &records[..] else {
        panic!("{records:?}");
    };
    assert_eq!(*head, [1; SMALL_PAYLOAD_BYTES]);
}

#[test]
fn rows_in_several_records_are_recovered_completely_or_not_at_all() {
    // A crash removes the last records, a salvage any of them.
    for kept in [&[1, 2, 3][..], &[1], &[1, 2], &[1, 3], &[2, 3]] {
        let dir = tempfile::tempdir().unwrap();
        let mut records = vhost_records(1, ['a', 'b']);
        records.retain(|record| kept.contains(&record.index));
        write_log(dir.path(), records);
        let expected = if kept.len() == 3 { "ab" } else { "" };
        let last = *kept.last().unwrap();
        assert_eq!(recovered_vhosts(dir.path()), (expected.to_owned(), last), "{kept:?}");

        // The next run continues the log.
        write_log(dir.path(), vhost_records(last + 1, ['c', 'd']));
        assert_eq!(recovered_vhosts(dir.path()), (format!("{expected}cd"), last + 3), "{kept:?}");
    }
}
