//! The way of changes through the log, and of a queue through the cold store. All tests of recovery use these, and so
//! the real encodings.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::batch::Batch;
use crate::ids::QueueId;
use crate::queue::record::LogRecord;
use crate::queue::{Changes, ChunkWrite, Effect, Queue, record};

/// Replays changes as a restart or a follower reads them.
pub(super) fn replay(queue: &mut Queue, changes: &Changes) {
    let LogRecord { kind, head, body } = record::encode(&[(QueueId(1), changes.clone())]);
    let read_batch = |records: &[u8]| Batch::parse(Bytes::copy_from_slice(records));
    let decoded = record::decode(kind, &[&head[..], &body].concat(), &read_batch).unwrap();
    decoded.iter().for_each(|(_, changes)| queue.replay(changes));
}

/// Returns the log records among these effects.
pub(super) fn records(effects: &[Effect]) -> impl Iterator<Item = &Changes> {
    effects.iter().filter_map(|effect| if let Effect::Log(changes) = effect { Some(changes) } else { None })
}

/// Loads a queue from the cold store.
pub(super) fn restore(row: Option<&[u8]>, chunks: &BTreeMap<u64, ChunkWrite>) -> Queue {
    let mut queue = Queue::default();
    row.into_iter().for_each(|row| queue.restore_row(row).unwrap());
    chunks.iter().for_each(|(first, chunk)| queue.restore_chunk(*first, &chunk.descriptor).unwrap());
    queue
}

/// Completes a row for a checkpoint.
pub(super) fn with_tables(mut row: Vec<u8>, queue: &mut Queue) -> Vec<u8> {
    queue.append_tables(&mut row);
    row
}
