//! The messages of a queue at one moment, for a backup.
//!
//! An image shares the bytes of the segments in memory, and only names those in the cold store. So it takes time for each
//! segment, but not for each message. Its owner must keep the chunks, with a snapshot of the cold store.

use bytes::Bytes;

use super::bits::BitSet;
use super::chunk::records_in_chunk;
use super::segment::{Segment, to_u32};
use crate::batch;

/// The unsettled messages of one segment.
#[derive(Clone, Debug)]
pub struct SegmentImage {
    first: u64,
    span: u32,
    alive: u32,
    settled: BitSet,
    /// The records and their [positions](Segment::positions), unless they are only in the cold store.
    in_memory: Option<Box<(Bytes, Vec<u32>)>>,
}

impl SegmentImage {
    pub(crate) fn of(segment: &Segment) -> Self {
        let Segment { first, span, alive, .. } = *segment;
        let share = || Box::new((segment.share(0, to_u32(segment.bytes().len())), segment.positions.clone()));
        Self { first, span, alive, settled: segment.settled.clone(), in_memory: segment.is_hot().then(share) }
    }

    /// Returns the message number after the segment.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.first + u64::from(self.span)
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.alive.into()
    }

    /// Returns the number of the chunk that [`Self::records`] needs, if any.
    #[must_use]
    pub fn chunk(&self) -> Option<u64> {
        self.in_memory.is_none().then_some(self.first)
    }

    /// Returns the numbers and records of the messages in order, or `None` if one is missing in `chunk`.
    #[must_use]
    pub fn records(&self, chunk: Option<&Bytes>) -> Option<Vec<(u64, Bytes)>> {
        let mut all: Vec<_> = match self.in_memory.as_deref().cloned() {
            Some((records, positions)) if positions.is_empty() => {
                (0..).zip(batch::split_records(records)).collect()
            }
            Some((records, positions)) => positions.into_iter().zip(batch::split_records(records)).collect(),
            None => records_in_chunk(chunk?)?,
        };
        all.retain(|(position, _)| *position < self.span && !self.settled.get(*position));
        let is_complete = all.len() as u64 == self.count();
        let numbered = all.into_iter().map(|(position, record)| (self.first + u64::from(position), record));
        is_complete.then(|| numbered.collect())
    }
}
