//! Records of the log. Each has a kind and a head:
//!
//! - enqueue, settle, changes: the durable changes of queues, see `broker::queue::record`
//! - delivered: see `delivered`
//! - metadata rows: the encoded changes
//! - part of metadata rows: the log indexes of the first and the last part, both u64 and little-endian; the body
//!   holds the next bytes of the encoded changes
//! - session: progress of remote sessions (`cluster::remote_sessions::table`); only in entries of a group
//! - clean stop, started: empty. The node stopped cleanly if a clean stop is the shard's last record

use bytes::Bytes;
use warren_broker::codec;
use warren_broker::ids::QueueId;
use warren_broker::queue::Delivered;
pub use warren_broker::queue::record::{CHANGES, ENQUEUE, SETTLE};
use warren_storage::Append;

use crate::base::shared::METADATA_SHARD;

/// Version of the derived heads.
const VERSION: u8 = 1;
const U64_PAIR_BYTES: usize = 16;

/// The messages of a queue that may have been delivered.
pub const DELIVERED: u8 = 3;
pub const CLEAN_STOP: u8 = 4;
/// The shard has started. A preceding clean stop no longer counts.
pub const STARTED: u8 = 6;
/// Rows of the topology, in records of the metadata shard.
pub const METADATA_ROWS: u8 = 5;

/// State of remote sessions that a group must remember (`cluster::remote_sessions::table`).
pub const SESSION: u8 = 24;

/// A part of [`METADATA_ROWS`] that are too large for one record.
pub const METADATA_ROWS_PART: u8 = 25;

/// Encodes the head of a [`DELIVERED`] record.
pub(crate) fn delivered(queue: QueueId, delivered: &Delivered) -> Vec<u8> {
    codec::encode(VERSION, &(queue, delivered))
}

pub(crate) fn read_delivered(payload: &[u8]) -> Option<(QueueId, Delivered)> {
    codec::decode(VERSION, payload).ok()
}

/// Reads two `u64`s; returns them and the remaining bytes.
pub fn read_u64_pair(payload: &[u8]) -> Option<(u64, u64, &[u8])> {
    let (first, rest) = payload.split_first_chunk::<8>()?;
    let (second, rest) = rest.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*first), u64::from_le_bytes(*second), rest))
}

/// Returns the records for encoded changes of rows, with indexes from `first` on. There are several only if the changes
/// exceed `payload_bytes_max`.
pub fn metadata_rows(first: u64, rows: Vec<u8>, payload_bytes_max: usize) -> Vec<Append> {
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
