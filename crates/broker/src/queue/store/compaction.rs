//! Removes settled messages from chunks, so that a few survivors do not keep the space of all the others.
//!
//! Compaction needs nothing but the chunk and its stored descriptor, and the queue does not notice it:
//!
//! - It drops only records that the stored descriptor lists as settled. A recovery begins with that descriptor or a
//!   newer one, and a running queue is ahead of it, so neither can miss a record.
//! - A chunk keeps its key and all its parts, even empty ones, and a record stays in its part. The due times that the
//!   queue has noted for the parts remain valid, and a reader may see any mix of old and new parts.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ChunkData;
use super::chunk::{encode_index, read_descriptor, records_in_part};
use super::segment::{to_u32, to_usize};

/// The size of a chunk, and when it is worth compacting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSize {
    bytes: u32,
    /// With fewer unsettled messages than this, less than half of the bytes may be needed.
    sparse_below: u32,
}

impl ChunkSize {
    /// `lengths` are those of the unsettled records.
    ///
    /// Only the number of settlements is known while a chunk is on disk, so the threshold assumes that the largest
    /// messages leave first. With the average size, a hundred tiny survivors would hide that one huge message has left.
    pub(super) fn new(mut lengths: Vec<u32>, bytes: usize) -> Self {
        lengths.sort_unstable();
        let mut live_bytes = 0;
        let is_less_than_half = |length: &&u32| {
            live_bytes += to_usize(**length);
            live_bytes * 2 < bytes
        };
        let count = lengths.iter().take_while(is_less_than_half).count();
        Self { bytes: to_u32(bytes), sparse_below: to_u32(count) + 1 }
    }

    /// Returns the length of all records before compression, including settled ones.
    #[inline]
    #[must_use]
    pub fn bytes(self) -> u32 {
        self.bytes
    }

    /// Whether most of the chunk may be settled if this number of messages is left.
    #[inline]
    #[must_use]
    pub fn is_sparse(self, alive: u32) -> bool {
        alive < self.sparse_below
    }
}

/// Returns the numbers of unsettled and of settled messages in a descriptor, and the size of its chunk before any
/// compaction. Returns `None` if the descriptor is invalid.
#[must_use]
pub fn measure_chunk(descriptor: &[u8]) -> Option<(u32, u32, ChunkSize)> {
    let (span, settled, written) = read_descriptor(descriptor)?;
    Some((span - settled.count(span), settled.count(span), written))
}

/// Removes the settled messages from the parts of a chunk, if they take more than half of its bytes. Returns its size
/// afterwards, and the parts that must be replaced, each with its number in the chunk. Returns `None` if the chunk is
/// damaged or does not fit the descriptor.
#[must_use]
pub fn compact_chunk(descriptor: &[u8], parts: &[Bytes]) -> Option<(ChunkSize, Vec<(u64, ChunkData)>)> {
    let (span, settled, _) = read_descriptor(descriptor)?;
    let (mut stored_bytes, mut lengths, mut changed) = (0, Vec::new(), Vec::new());
    for (number, part) in (0..).zip(parts) {
        let mut records = records_in_part(part)?;
        let stored_count = records.len();
        stored_bytes += records.iter().map(|(_, record)| record.len()).sum::<usize>();
        records.retain(|(position, _)| !settled.get(*position));
        lengths.extend(records.iter().map(|(_, record)| to_u32(record.len())));
        if records.len() < stored_count {
            changed.push((number, records));
        }
    }
    if to_u32(lengths.len()) != span - settled.count(span) {
        return None;
    }
    let live_bytes: usize = lengths.iter().copied().map(to_usize).sum();
    if live_bytes * 2 >= stored_bytes {
        return Some((ChunkSize::new(lengths, stored_bytes), Vec::new()));
    }
    let encode = |(number, records): (u64, Vec<(u32, &[u8])>)| {
        let (positions, records): (Vec<_>, Vec<_>) = records.into_iter().unzip();
        let index = encode_index(&positions, if number == 0 { to_u32(parts.len()) } else { 1 });
        (number, ChunkData { index, records: records.concat().into() })
    };
    Some((ChunkSize::new(lengths, live_bytes), changed.into_iter().map(encode).collect()))
}
