//! Moves the bytes of segments between memory and the cold store. The leader chooses the segments. Nothing here changes
//! which messages the queue has, so nothing is logged.

use bytes::Bytes;

use super::segment::SegmentData;
use super::{ChunkData, DueIndex, Segment, SegmentPosition, Store, StoreState};

/// A write to the cold store.
#[derive(Clone, Debug)]
pub struct ChunkWrite {
    /// Number of the first message, which is the key of the chunk.
    pub first: u64,
    /// Data that a restart needs without reading the chunk.
    pub descriptor: Vec<u8>,
    /// The parts of the chunk. Their keys are consecutive numbers from `first` on. Empty if only the
    /// descriptor has changed.
    pub parts: Vec<ChunkData>,
}

impl ChunkWrite {
    /// Returns the length in bytes.
    #[must_use]
    pub fn length(&self) -> usize {
        self.descriptor.len() + self.parts.iter().map(ChunkData::length).sum::<usize>()
    }
}

impl Store {
    /// Whether a checkpoint would write a chunk, a descriptor or the tables.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_row_unsaved || self.segments().any(|it| it.needs_chunk_write() || it.needs_descriptor_write())
    }

    /// Returns the write for a segment that is not in the cold store. A queue that `counts_bytes` needs the length of
    /// each body while the segment is not in memory.
    pub(crate) fn prepare_write(&mut self, at: SegmentPosition, counts_bytes: bool) -> ChunkWrite {
        let is_stream = self.layout().is_stream;
        self.change(at, |segment| {
            // A replay may have opened the segment, but written data must not grow.
            segment.seal();
            segment.store_state = StoreState::Writing;
            segment.is_dirty = false;
            segment.record_transient();
            if is_stream {
                segment.record_extent();
            }
            if counts_bytes {
                segment.record_body_lengths();
            }
            let parts = segment.encode_parts();
            ChunkWrite { first: segment.first, descriptor: segment.descriptor(), parts }
        })
    }

    /// Returns the write for an outdated descriptor. If the queue `knows_all_due_times` of the segment, a restart can
    /// skip the parts whose messages have left.
    pub(crate) fn prepare_descriptor(
        &mut self,
        at: SegmentPosition,
        knows_all_due_times: bool,
    ) -> ChunkWrite {
        self.change(at, |segment| {
            segment.is_dirty = false;
            if let Some(index) = segment.due_index.as_mut().filter(|_| knows_all_due_times) {
                index.record_drained();
            }
            ChunkWrite { first: segment.first, descriptor: segment.descriptor(), parts: Vec::new() }
        })
    }

    pub(crate) fn mark_stored(&mut self, at: SegmentPosition) {
        self.change(at, |segment| segment.store_state = StoreState::Stored);
    }

    /// Drops the data of a segment that the cold store has.
    pub(crate) fn unload(&mut self, at: SegmentPosition, counts_bytes: bool) {
        self.change(at, |segment| {
            if counts_bytes && !segment.has_body_lengths() {
                segment.record_body_lengths();
                // The next checkpoint saves the body lengths.
                segment.is_dirty = true;
            }
            segment.unload();
        });
    }

    /// Notes that the chunk of a segment is being loaded.
    pub(crate) fn mark_loading(&mut self, at: SegmentPosition) {
        self.change(at, |segment| segment.is_loading = true);
    }

    /// Returns the chunks that can be deleted as soon as the log has the settlements of their messages.
    #[inline]
    pub(crate) fn take_obsolete_chunks(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.obsolete_chunks)
    }

    #[inline]
    pub(crate) fn has_obsolete_chunks(&self) -> bool {
        !self.obsolete_chunks.is_empty()
    }

    /// Loads a chunk from the cold store into its segment. Returns `None` if they do not match.
    pub(crate) fn load_chunk(&mut self, first: u64, chunk: &Bytes) -> Option<SegmentPosition> {
        let at = self.position_of_first(first)?;
        self.change(at, |segment| if segment.is_hot() { Some(()) } else { segment.load(chunk) })?;
        Some(at)
    }

    /// Records that a chunk is missing or damaged. Its messages cannot be delivered.
    pub(crate) fn chunk_lost(&mut self, first: u64) {
        if let Some(at) = self.position_of_first(first) {
            self.change(at, |segment| segment.is_lost = true);
        }
    }

    pub(crate) fn change_due_index(&mut self, at: SegmentPosition, change: impl FnOnce(&mut DueIndex)) {
        self.change(at, |segment| segment.due_index.as_deref_mut().map(change));
    }

    /// Returns the segments among `all` that can leave memory. Stops after `bytes` bytes, so that frequent spilling
    /// does not search a long queue each time.
    pub(crate) fn take_spillable(
        &self,
        all: impl Iterator<Item = SegmentPosition>,
        bytes: usize,
    ) -> Vec<SegmentPosition> {
        let (mut spillable, mut found) = (Vec::new(), 0);
        for at in all {
            let Some(SegmentData::Sealed(records)) = self.get(at).map(|segment| &segment.data) else {
                continue;
            };
            spillable.push(at);
            // Only the records are counted, because other data of a segment may stay in memory.
            found += records.len();
            if found >= bytes {
                break;
            }
        }
        spillable
    }
}

impl Segment {
    /// Whether the segment has persistent messages that are only in the log.
    pub(crate) fn needs_chunk_write(&self) -> bool {
        self.alive > 0 && self.store_state == StoreState::Absent && self.has_persistent()
    }

    /// Whether the stored descriptor is outdated, or will be after pending writes.
    pub(crate) fn needs_descriptor_write(&self) -> bool {
        self.is_dirty && self.store_state != StoreState::Absent
    }
}
