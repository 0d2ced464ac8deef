//! Compares the replicas of a queue.

use bytes::Bytes;
use crc32c::crc32c_append;

use super::messages::Messages;
use super::segment::Segment;

/// Summary of the messages in a queue. It is equal on all replicas that have replayed the same records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Number of unsettled messages.
    pub alive: u64,
    /// Checksum of message numbers, records and requeue counts.
    pub checksum: u32,
}

impl Digest {
    pub(super) fn new(messages: &Messages, mut read: impl FnMut(u64) -> Option<Bytes>) -> Option<Self> {
        let mut digest = Self::default();
        for segment in messages.segments().filter(|segment| segment.alive > 0) {
            if segment.is_hot() {
                digest.add(segment, segment);
            } else {
                let mut loaded = Segment::restore(segment.first, &segment.descriptor())?;
                loaded.load(&read(segment.first)?)?;
                digest.add(segment, &loaded);
            }
        }
        Some(digest)
    }

    fn add(&mut self, segment: &Segment, records: &Segment) {
        for seq in segment.alive() {
            self.alive += 1;
            self.update(&seq.to_le_bytes());
            self.update(&segment.requeues(seq).to_le_bytes());
            self.update(records.record(seq).unwrap_or_default());
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        self.checksum = crc32c_append(self.checksum, bytes);
    }
}
