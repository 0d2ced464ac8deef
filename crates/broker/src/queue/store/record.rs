//! The log records for the [`Changes`] of queues. Numbers in the two short kinds are little-endian.
//!
//! | Kind | Head | Body |
//! |---|---|---|
//! | [`ENQUEUE`] | queue u64, first message number u64 | the messages |
//! | [`SETTLE`] | queue u64, then first number u64 and count u64 of each range | |
//! | [`CHANGES`] | queues with their changes, then the length of each batch but the last | the batches |
//!
//! Nearly all commands only add one batch or only settle, and get a short record that is written by hand. The record of
//! a transaction has the changes of several queues, and its checksum makes them atomic.

use bytes::Bytes;

use super::{Change, Changes};
use crate::batch::Batch;
use crate::codec;
use crate::ids::QueueId;

pub const ENQUEUE: u8 = 1;
pub const SETTLE: u8 = 2;
pub const CHANGES: u8 = 7;

const VERSION: u8 = 1;

/// The payload of a record is its head followed by its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    pub kind: u8,
    pub head: Vec<u8>,
    /// Shares its bytes with the queue if there is one batch.
    pub body: Bytes,
}

/// Encodes the changes of one or more queues.
#[must_use]
pub fn encode(queues: &[(QueueId, Changes)]) -> LogRecord {
    if let [(queue, changes @ Changes { stamp: 0, list })] = queues {
        let mut head = Vec::with_capacity(8 + list.len() * 16);
        head.extend_from_slice(&queue.0.to_le_bytes());
        if let [Change::Append { first, batch, .. }] = list.as_slice() {
            head.extend_from_slice(&first.to_le_bytes());
            return LogRecord { kind: ENQUEUE, head, body: batch.records.clone() };
        }
        if changes.only_settles() {
            for (first, count) in changes.settled() {
                head.extend_from_slice(&first.to_le_bytes());
                head.extend_from_slice(&count.to_le_bytes());
            }
            return LogRecord { kind: SETTLE, head, body: Bytes::new() };
        }
    }
    let batches: Vec<_> =
        queues.iter().flat_map(|(_, it)| it.appended()).map(|(_, batch)| &batch.records).collect();
    let lengths: Vec<_> = batches.iter().take(batches.len().saturating_sub(1)).map(|it| it.len()).collect();
    let body = match batches.as_slice() {
        [only] => Bytes::clone(only),
        many => many.iter().map(|records| &records[..]).collect::<Vec<_>>().concat().into(),
    };
    LogRecord { kind: CHANGES, head: codec::encode(VERSION, &(queues, lengths)), body }
}

/// Decodes the payload of a record. `read_batch` turns a part of it into a batch. Returns `None` if the record is
/// damaged, or of another kind.
pub fn decode(
    kind: u8,
    mut payload: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
) -> Option<Vec<(QueueId, Changes)>> {
    if kind == CHANGES {
        return decode_changes(payload, read_batch);
    }
    let queue = QueueId(take_u64(&mut payload)?);
    let mut list = Vec::new();
    match kind {
        ENQUEUE => list.push(Change::append(take_u64(&mut payload)?, read_batch(payload)?)),
        SETTLE => {
            while !payload.is_empty() {
                list.push(Change::Settle((take_u64(&mut payload)?, take_u64(&mut payload)?)));
            }
        }
        _ => return None,
    }
    Some(vec![(queue, Changes { stamp: 0, list })])
}

fn decode_changes(
    mut rest: &[u8],
    read_batch: &impl Fn(&[u8]) -> Option<Batch>,
) -> Option<Vec<(QueueId, Changes)>> {
    let (mut queues, lengths): (Vec<(QueueId, Changes)>, Vec<usize>) =
        codec::decode_first(VERSION, &mut rest).ok()?;
    let mut lengths = lengths.into_iter();
    for change in queues.iter_mut().flat_map(|(_, changes)| &mut changes.list) {
        if let Change::Append { batch, .. } = change {
            let length = lengths.next().unwrap_or(rest.len());
            *batch = read_batch(rest.split_off(..length)?)?;
        }
    }
    (rest.is_empty() && lengths.next().is_none()).then_some(queues)
}

fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*number))
}

#[test]
fn the_format_is_unchanged() {
    use crate::batch::Message;
    let append = |first, body| Change::append(first, Batch::of([Message { body, ..Message::default() }]));
    let of = |queue, stamp, list| (QueueId(queue), Changes { stamp, list });
    let records = vec![
        vec![of(1, 0, vec![append(2, b"one")])],
        vec![of(3, 0, vec![Change::Settle((4, 5)), Change::Settle((10, 1))])],
        vec![of(6, 0, vec![append(7, b"one"), Change::Settle((7, 1))])],
        vec![of(8, 9, vec![append(10, b"one"), append(11, b"two")]), of(12, 13, vec![append(14, b"six")])],
    ];
    let to_bytes = |queues: &Vec<_>| {
        let LogRecord { kind, head, body } = encode(queues);
        [&[kind][..], &head, &body].concat()
    };
    let read_batch = |records: &[u8]| Batch::parse(Bytes::copy_from_slice(records));
    let from_bytes = |bytes: &[u8]| decode(*bytes.first()?, &bytes[1..], &read_batch);
    for mut bytes in records.iter().map(to_bytes) {
        bytes.push(0);
        assert_eq!((from_bytes(&bytes), from_bytes(&bytes[..bytes.len() - 2])), (None, None));
    }
    warren_test_support::golden::check(
        "queue-record",
        crate::versions::supported(),
        proptest::sample::select(records),
        to_bytes,
        from_bytes,
    );
}
