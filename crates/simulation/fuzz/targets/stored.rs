//! Bytes from the disk. Checksums catch nearly all damage, so these targets begin behind them.

use std::path::Path;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use warren_broker::batch::{self, Batch, Message};
use warren_broker::ids::MailboxLayout;
use warren_broker::queue::{Effect, Options, Queue, QueueCommand, join_parts, records_in_chunk};
use warren_broker::source::Source;
use warren_broker::topology::{Change, Topology};
use warren_broker::undeliverable::Undeliverable;
use warren_platform::control::Conditions;
use warren_platform::{control, fs};
use warren_server::SavedMessage;
use warren_storage::{ColdOptions, ColdStore, Log, LogOptions, SnapshotRestore, SyncPolicy};

const RECORD_HEADER_BYTES: usize = 24;
const NOW_MS: u64 = 1_000_000;

/// Calls `test` with an empty folder on a simulated disk.
pub(super) fn in_folder(test: impl FnOnce(&Path)) {
    let conditions = Conditions {
        latency_ms_max: 0,
        sync_ms_max: 0,
        socket_buffer_bytes: 0,
        hold_up_one_in: 0,
        has_direct_io: false,
    };
    control::simulate(0, conditions, async {
        fs::create_dir_all("/data").unwrap();
        test(Path::new("/data"));
    });
}

/// The pieces of a snapshot from another node, each after its length. They must not damage the store that receives them.
pub(super) fn snapshot(mut input: &[u8]) {
    in_folder(|dir| {
        let open = || ColdStore::open(dir, &ColdOptions::default()).unwrap();
        let (store, mut restore) = (open(), SnapshotRestore::default());
        while let Some((length, rest)) = input.split_first() {
            let piece;
            (piece, input) = rest.split_at(rest.len().min((*length).into()));
            restore.write(&store, piece).unwrap();
        }
        restore.finish(&store).unwrap();
        drop((restore, store));
        let store = open();
        for queue in store.queues() {
            store.chunks(queue.unwrap().0).for_each(|chunk| drop(chunk.unwrap()));
        }
    });
}

/// The records of a log segment. A log that has started once, with or without a salvage, must start again.
pub(super) fn log(input: &[u8]) {
    // The number 1 and the salt 1 make the seed of all checksums 0.
    let mut segment = [b"WRNLOG\r\n".as_slice(), &[1, 0, 0, 0, 1, 0, 0, 0, 1], &[0; 15]].concat();
    segment.extend(u64::from(crc32c(&segment)).to_le_bytes());
    segment.extend(with_checksums(input.to_vec()));
    in_folder(|dir| {
        fs::write(dir.join("0000000000000001.log"), segment).unwrap();
        recover_twice(dir);
    });
}

fn recover_twice(dir: &Path) {
    let options = LogOptions { segment_bytes: 8192, sync: SyncPolicy::Os, spare_segments: 0 };
    let recover = |salvage| {
        let mut records = Vec::new();
        let mut replay = |entry: warren_storage::Entry<'_>| {
            records.push((entry.shard, entry.index, entry.payload.to_vec()));
            Ok(())
        };
        Log::recover(dir, &options, &mut replay, salvage).is_ok().then_some(records)
    };
    match recover(false) {
        Some(records) => assert_eq!(recover(false), Some(records)),
        None => assert_eq!(recover(true), recover(true)),
    }
}

/// Corrects the checksums of all records, except those whose checksum field begins with 255.
fn with_checksums(mut records: Vec<u8>) -> Vec<u8> {
    let mut at = 0;
    while let Some((header, rest)) =
        records.get_mut(at..).and_then(|rest| rest.split_first_chunk_mut::<RECORD_HEADER_BYTES>())
    {
        let length = u32::from_le_bytes(*header.first_chunk().unwrap()) as usize;
        if let Some(payload) = rest.get(..length).filter(|_| header[16] != 255) {
            header[16..20].copy_from_slice(&crc32c_append(0, payload).to_le_bytes());
        }
        if header[20] != 255 {
            let checksum = crc32c_append(0, &header[..20]);
            header[20..].copy_from_slice(&checksum.to_le_bytes());
        }
        at += RECORD_HEADER_BYTES + length.next_multiple_of(8);
    }
    records
}

/// Messages in the log, in a chunk and in a backup, and rows of the topology.
pub(super) fn records(mut input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    if let Some(batch) = Batch::parse(bytes.clone()) {
        assert_eq!(batch::messages(&batch.records).count(), batch.count as usize);
        batch::split_records(batch.records).for_each(|record| drop(Undeliverable::open(&record)));
    }
    let _ = (records_in_chunk(&bytes), join_parts(std::slice::from_ref(&bytes)));
    SavedMessage::decode_all(input).for_each(drop);
    let changes = std::iter::from_fn(|| Change::decode(&mut input).ok());
    let rows = changes.filter_map(|change| if let Change::Put(row) = change { Some(row) } else { None });
    let _ = Topology::restore_consistent(MailboxLayout::single_node(2), rows);
}

/// Changes to a stored queue, three bytes each: row, descriptor or chunk; the place; the new byte. If the queue accepts
/// the result, it must be able to deliver.
pub(super) fn queue(input: &[u8]) {
    let Some((flags, changes)) = input.split_first() else { return };
    let options = Options { durable: true, ..Options::default() };
    let (mut queue, mut effects) = (Queue::new(options.clone(), NOW_MS), Vec::new());
    let message = |number: u64| Message {
        header: &[0; 14],
        body: b"body",
        enqueued_ms: NOW_MS,
        due_at_ms: (flags & 1 == 1).then_some(NOW_MS + number),
        persistent: true,
        ..Message::default()
    };
    queue.apply(
        QueueCommand::Enqueue(Batch::of((1..=4).map(message)), Source::Publisher),
        NOW_MS,
        &mut effects,
    );
    queue.apply(QueueCommand::Get { no_ack: true }, NOW_MS, &mut effects);
    let write = queue.checkpoint().remove(0);
    let mut parts = [queue.row(), write.descriptor, write.parts[0].to_bytes().to_vec()];
    for [part, place, byte] in changes.as_chunks().0 {
        let part = &mut parts[usize::from(*part) % 3];
        match part.get_mut(usize::from(*place)) {
            Some(old) => *old = *byte,
            None => part.push(*byte),
        }
    }
    let [row, descriptor, chunk] = parts.map(Bytes::from);
    let mut queue = Queue::default();
    queue.set_options(options);
    if queue.restore_row(&row).and_then(|()| queue.restore_chunk(write.first, &descriptor)).is_none() {
        return;
    }
    queue.drop_empty();
    queue.take_obsolete_chunks();
    queue.finish_recovery(None, NOW_MS);
    let mut commands = Vec::from([(); 3].map(|()| QueueCommand::Get { no_ack: true }));
    // A queue may ask for a damaged chunk again and again, so the steps are counted.
    for now_ms in NOW_MS..NOW_MS + 10 {
        effects.clear();
        queue.apply(commands.pop().unwrap_or(QueueCommand::Tick), now_ms, &mut effects);
        commands.extend(effects.iter().filter_map(|effect| match effect {
            Effect::LoadChunk(first) => Some(QueueCommand::ChunkLoaded(*first, chunk.clone())),
            Effect::LoadDueMessages(request) => {
                let messages = request.load(|_| Ok::<_, ()>(Some(chunk.clone()))).unwrap();
                Some(QueueCommand::DueMessagesLoaded(Box::new(messages)))
            }
            _ => None,
        }));
    }
}
