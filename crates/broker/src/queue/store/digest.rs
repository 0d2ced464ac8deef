//! Compares the replicas of a queue.

use bytes::Bytes;
use crc32c::crc32c_append;

use super::{Segment, Store};
use crate::codec;

/// Summary of a queue. It is equal on all replicas that have replayed the same records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Number of unsettled messages.
    pub alive: u64,
    /// Checksum of the messages with their numbers, requeue counts and retry delays, and of the tables.
    pub checksum: u32,
}

impl Store {
    /// `read` loads chunks from the cold store. Returns `None` if one is missing or damaged.
    pub(crate) fn digest(&self, mut read: impl FnMut(u64) -> Option<Bytes>) -> Option<Digest> {
        let mut checksum =
            crc32c_append(self.checksum_without_records(), &self.tables_checksum().to_le_bytes());
        for segment in self.segments().filter(|segment| segment.alive > 0) {
            let mut loaded = None;
            if !segment.is_hot() {
                loaded
                    .insert(Segment::restore(segment.first, &segment.descriptor())?)
                    .load(&read(segment.first)?)?;
            }
            let records =
                segment.alive_seqs().filter_map(|seq| loaded.as_ref().unwrap_or(segment).record(seq));
            checksum = records.fold(checksum, crc32c_append);
        }
        Some(Digest { alive: self.alive, checksum })
    }

    /// Describes everything durable except the content of the messages, so that no chunk must be read.
    pub(crate) fn outline(&self) -> String {
        let (messages, tables) = (self.checksum_without_records(), self.tables_checksum());
        let used = self.lanes.iter().filter(|lane| lane.next_seq > lane.base);
        let ends: Vec<_> = used.map(|lane| lane.next_seq).collect();
        format!("{} messages ({messages:x}), tables {tables:x}, next numbers {ends:x?}", self.alive)
    }

    fn checksum_without_records(&self) -> u32 {
        let numbers = self.segments().flat_map(|segment| {
            let counts = segment.alive_seqs().map(|seq| (seq, u64::from(segment.requeues(seq))));
            counts.map(|(seq, requeues)| [seq, requeues, segment.requeues.due_at_ms(segment.position(seq))])
        });
        numbers.flatten().fold(0, |checksum, number| crc32c_append(checksum, &number.to_le_bytes()))
    }

    fn tables_checksum(&self) -> u32 {
        crc32c_append(0, &codec::encode(0, &(self.tables(), self.had_consumer, &self.high_water_marks)))
    }
}
