//! Damage in the cold store: the state of a chunk, the chunks known to be damaged, and the losses of a salvage.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::{DamageCount, error::StorageError};

/// Returns the number of parts of a chunk, given the first one. Others have the next keys, without descriptors.
pub(super) type PartCount = fn(&[u8]) -> u64;

/// Whether a queue can use a chunk, given its descriptor and its parts.
pub(super) type ChunkCheck = fn(&[u8], &[bytes::Bytes]) -> bool;

/// The result of reading a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkState {
    /// All parts match their checksums, and have this number of bytes together.
    Intact(u64),
    /// The chunk has a descriptor, but a part is missing or damaged.
    Damaged,
    /// The chunk has no descriptor any more.
    Deleted,
}

/// The damaged chunks that still exist, by queue and first sequence number.
#[derive(Debug, Default)]
pub(super) struct DamagedChunks {
    keys: BTreeSet<(u64, u64)>,
    found: u64,
}

impl DamagedChunks {
    pub(super) fn add(&mut self, queue: u64, first: u64) {
        self.found += u64::from(self.keys.insert((queue, first)));
    }

    pub(super) fn remove(&mut self, queue: u64, first: u64) {
        self.keys.remove(&(queue, first));
    }

    pub(super) fn count(&self) -> DamageCount {
        DamageCount { present: self.keys.len() as u64, found: self.found }
    }

    pub(super) fn remove_deleted(&mut self, deleted: &[(u64, Range<u64>)]) {
        if self.keys.is_empty() {
            return;
        }
        for (queue, firsts) in deleted {
            let keys: Vec<_> =
                self.keys.range((*queue, firsts.start)..(*queue, firsts.end)).copied().collect();
            keys.iter().for_each(|key| _ = self.keys.remove(key));
        }
    }
}

/// The damage that a salvage of the cold store has found.
#[derive(Debug, Default)]
pub struct ColdLosses {
    /// The reason why the store was rebuilt, if it was.
    pub damage: Option<StorageError>,
    /// Whether both copies of some rows were damaged, so that the store has older ones or none.
    pub is_outdated: bool,
    /// Whether the rows of groups, which have no second copy, may be older ones or missing.
    pub are_group_rows_outdated: bool,
    /// The deleted chunks: queue, first sequence number and descriptor.
    pub chunks: Vec<UnreadableChunk>,
}

/// Queue, first sequence number and descriptor of a chunk with a missing or damaged part.
pub type UnreadableChunk = (u64, u64, Box<[u8]>);
