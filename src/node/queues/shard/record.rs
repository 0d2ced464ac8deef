//! Records of the log. Each has a kind and a head:
//!
//! - enqueue: queue u64, first sequence number u64, both little-endian; the body holds the messages
//! - enqueue with IDs: queue u64, first sequence number u64, length u32, the IDs (`broker::deduplication`);
//!   the body holds the messages
//! - IDs: queue u64, then changes of its tables and its ID cache
//! - settle: queue u64, then (first u64, count u64) for each range, all little-endian
//! - requeued, retry, delivered: see [`changes`]
//! - transaction: [`TransactionHead`]; the body holds all messages, queue by queue. One record makes the
//!   transaction atomic
//! - metadata rows: the encoded changes
//! - part of metadata rows: the log indexes of the first and the last part, both u64 and little-endian; the body
//!   holds the next bytes of the encoded changes
//! - session: progress of remote sessions (`cluster::remote_sessions::table`); only in entries of a group
//! - clean stop, started: empty. The node stopped cleanly if a clean stop is the shard's last record

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::broker::batch::Batch;
use crate::broker::codec;
use crate::broker::ids::QueueId;
use crate::broker::queue::SeqRange;
use crate::node::shared::METADATA_SHARD;
use crate::storage::Append;

/// Version of the derived heads.
const VERSION: u8 = 1;
const U64_PAIR_BYTES: usize = 16;

pub(crate) const ENQUEUE: u8 = 1;
/// Ranges of settled messages.
pub(crate) const SETTLE: u8 = 2;
/// For each lane, the first sequence number that was never delivered.
pub(crate) const DELIVERED: u8 = 3;
pub(crate) const CLEAN_STOP: u8 = 4;
/// The shard has started. A preceding clean stop no longer counts.
pub(crate) const STARTED: u8 = 6;
/// Rows of the topology, in records of the metadata shard.
pub(crate) const METADATA_ROWS: u8 = 5;
/// Runs of messages with their total number of requeues. Replaying it twice has no effect.
pub(crate) const REQUEUED: u8 = 7;
/// Runs of requeued messages in a retry delay, with their due times.
pub(crate) const RETRY: u8 = 8;
/// A commit, in records of the transactions shard.
pub(crate) const TRANSACTION: u8 = 16;

/// Messages with their deduplication IDs, so that a crash cannot separate them.
pub(crate) const ENQUEUE_WITH_IDS: u8 = 20;
/// Changes of a queue's tables and ID cache.
pub(crate) const IDS: u8 = 21;

/// State of remote sessions that a group must remember (`cluster::remote_sessions::table`).
pub(crate) const SESSION: u8 = 24;

/// A part of [`METADATA_ROWS`] that are too large for one record.
pub(crate) const METADATA_ROWS_PART: u8 = 25;

pub(crate) fn enqueue(queue: QueueId, first: u64) -> Vec<u8> {
    u64_pair(queue.0, first)
}

pub(crate) fn enqueue_with_ids(queue: QueueId, first: u64, ids: &[u8]) -> Vec<u8> {
    let mut head = u64_pair(queue.0, first);
    head.extend_from_slice(&u32::try_from(ids.len()).unwrap_or(u32::MAX).to_le_bytes());
    head.extend_from_slice(ids);
    head
}

pub(crate) fn ids(queue: QueueId, ids: &[u8]) -> Vec<u8> {
    [&queue.0.to_le_bytes(), ids].concat()
}

/// Encodes settled ranges. Written by hand, because there can be a record for each message.
pub(crate) fn settle(queue: QueueId, ranges: &[SeqRange]) -> Vec<u8> {
    let mut head = Vec::with_capacity(8 + ranges.len() * 16);
    head.extend_from_slice(&queue.0.to_le_bytes());
    for (first, count) in ranges {
        head.extend_from_slice(&first.to_le_bytes());
        head.extend_from_slice(&count.to_le_bytes());
    }
    head
}

pub(crate) fn read_settle(payload: &[u8]) -> Option<(QueueId, Vec<SeqRange>)> {
    let (queue, mut rest) = payload.split_first_chunk::<8>()?;
    let mut ranges = Vec::with_capacity(rest.len() / 16);
    while !rest.is_empty() {
        let (first, count, tail) = read_u64_pair(rest)?;
        ranges.push((first, count));
        rest = tail;
    }
    Some((QueueId(u64::from_le_bytes(*queue)), ranges))
}

/// Encodes other changes of one queue, whose type depends on the kind of record.
pub(crate) fn changes<T: Serialize>(queue: QueueId, changes: &[T]) -> Vec<u8> {
    codec::encode(VERSION, &(queue, changes))
}

pub(crate) fn read_changes<T: DeserializeOwned>(payload: &[u8]) -> Option<(QueueId, Vec<T>)> {
    codec::decode(VERSION, payload).ok()
}

/// Reads two `u64`s; returns them and the remaining bytes.
pub(crate) fn read_u64_pair(payload: &[u8]) -> Option<(u64, u64, &[u8])> {
    let (first, rest) = payload.split_first_chunk::<8>()?;
    let (second, rest) = rest.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*first), u64::from_le_bytes(*second), rest))
}

/// Returns queue, first sequence number, IDs and messages.
pub(crate) fn read_enqueue_with_ids(payload: &[u8]) -> Option<(u64, u64, &[u8], &[u8])> {
    let (queue, first, rest) = read_u64_pair(payload)?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (ids, records) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    Some((queue, first, ids, records))
}

pub(crate) fn read_ids(payload: &[u8]) -> Option<(u64, &[u8])> {
    let (queue, ids) = payload.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*queue), ids))
}

/// Queues with new messages: ID, first sequence number and length of the messages. Then the settled ranges.
type TransactionHead<T> = (Vec<(QueueId, u64, usize)>, T);

/// Encodes messages with their first sequence numbers, and settlements. Returns head and body.
pub(crate) fn transaction(
    publishes: &[(QueueId, u64, &Batch)],
    settled: &[(QueueId, &[SeqRange])],
) -> (Vec<u8>, Bytes) {
    let published = publishes.iter().map(|(queue, first, batch)| (*queue, *first, batch.records.len()));
    let head: TransactionHead<_> = (published.collect(), settled);
    let body = match publishes {
        [(.., batch)] => batch.records.clone(),
        many => {
            let records: Vec<_> = many.iter().map(|(.., batch)| &*batch.records).collect();
            records.concat().into()
        }
    };
    (codec::encode(VERSION, &head), body)
}

/// Decoded transaction: (queue, first sequence number, messages) and (queue, settled ranges).
pub(crate) type LoggedTransaction<'a> = (Vec<(QueueId, u64, &'a [u8])>, Vec<(QueueId, Vec<SeqRange>)>);

pub(crate) fn read_transaction(payload: &[u8]) -> Option<LoggedTransaction<'_>> {
    let mut rest = payload;
    let (published, settled): TransactionHead<_> = codec::decode_first(VERSION, &mut rest).ok()?;
    let mut publishes = Vec::new();
    for (queue, first, length) in published {
        let (records, tail) = rest.split_at_checked(length)?;
        publishes.push((queue, first, records));
        rest = tail;
    }
    rest.is_empty().then_some((publishes, settled))
}

/// Returns the records for encoded changes of rows, with indexes from `first` on. There are several only if the changes
/// exceed `payload_bytes_max`.
pub(crate) fn metadata_rows(first: u64, rows: Vec<u8>, payload_bytes_max: usize) -> Vec<Append> {
    let shard = METADATA_SHARD;
    if rows.len() <= payload_bytes_max {
        return vec![Append { shard, index: first, kind: METADATA_ROWS, head: rows, body: Bytes::new() }];
    }
    let rows = Bytes::from(rows);
    let parts = rows.chunks(payload_bytes_max - U64_PAIR_BYTES);
    let last = first + parts.len() as u64 - 1;
    let to_record = |(index, part)| {
        let (head, body) = (u64_pair(first, last), rows.slice_ref(part));
        Append { shard, index, kind: METADATA_ROWS_PART, head, body }
    };
    (first..).zip(parts).map(to_record).collect()
}

fn u64_pair(first: u64, second: u64) -> Vec<u8> {
    let mut head = Vec::with_capacity(U64_PAIR_BYTES);
    head.extend_from_slice(&first.to_le_bytes());
    head.extend_from_slice(&second.to_le_bytes());
    head
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip() {
        for runs in [vec![], vec![(1u64, 2u64, 3u32), (u64::MAX, 5, u32::MAX)]] {
            let mut payload = changes(QueueId(7), &runs);
            assert_eq!(read_changes(&payload), Some((QueueId(7), runs)));
            assert!((0..payload.len()).all(|cut| read_changes::<(u64, u64, u32)>(&payload[..cut]).is_none()));
            payload.push(0);
            assert_eq!(read_changes::<(u64, u64, u32)>(&payload), None);
        }
    }

    #[test]
    fn settle_record_round_trips() {
        let ranges = vec![(1, 2), (u64::MAX, 5)];
        let payload = settle(QueueId(7), &ranges);
        assert_eq!(read_settle(&payload), Some((QueueId(7), ranges)));
        for cut in (0..payload.len()).filter(|cut| ![8, 24].contains(cut)) {
            assert_eq!(read_settle(&payload[..cut]), None, "{cut}");
        }
    }

    #[test]
    fn id_records_round_trip() {
        let payload = enqueue_with_ids(QueueId(7), 9, b"ids");
        for cut in 0..payload.len() {
            assert_eq!(read_enqueue_with_ids(&payload[..cut]), None, "{cut}");
        }
        let payload = [&payload[..], b"records"].concat();
        assert_eq!(read_enqueue_with_ids(&payload), Some((7, 9, &b"ids"[..], &b"records"[..])));
        assert_eq!(read_ids(&ids(QueueId(7), b"ids")), Some((7, &b"ids"[..])));
    }

    #[test]
    fn transaction_record_round_trips() {
        let batches =
            [&b"one"[..], b"", b"three"].map(|records| Batch { records: records.into(), ..Batch::default() });
        let publishes: Vec<_> =
            (1..).zip(&batches).map(|(at, batch)| (QueueId(at), at * 100, batch)).collect();
        let ranges = [vec![(1, 2), (u64::MAX, 1)], vec![], vec![(7, 7)]];
        let settled: Vec<_> =
            (5..).zip(&ranges).map(|(at, ranges)| (QueueId(at), ranges.as_slice())).collect();
        for (published, settlements) in [(3, 3), (1, 0), (0, 3), (0, 0)] {
            let (publishes, settled) = (&publishes[..published], &settled[..settlements]);
            let (mut payload, body) = transaction(publishes, settled);
            payload.extend_from_slice(&body);
            let read = read_transaction(&payload).unwrap();
            let written = publishes.iter().map(|(queue, first, batch)| (*queue, *first, &*batch.records));
            assert_eq!(read.0, written.collect::<Vec<_>>());
            assert_eq!(
                read.1,
                settled.iter().map(|(queue, ranges)| (*queue, ranges.to_vec())).collect::<Vec<_>>()
            );
            assert!((0..payload.len()).all(|cut| read_transaction(&payload[..cut]).is_none()));
            payload.push(0);
            assert_eq!(read_transaction(&payload), None);
        }
    }
}
