//! Moves the bytes of segments between memory and the cold store. The leader chooses the segments. Nothing here changes
//! which messages the queue has, so nothing is logged.

use bytes::Bytes;

use super::compaction::ChunkSize;
use super::segment::{Measured, SegmentData, to_usize};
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

    /// Returns the size of the chunks that have become sparse or empty since the last call.
    #[inline]
    pub(crate) fn take_garbage_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.garbage_bytes).into()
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
            let lengths = segment.alive_seqs().filter_map(|seq| Some(segment.locate(seq)?.1)).collect();
            segment.measured.written =
                ChunkSize::new(lengths, parts.iter().map(|part| part.records.len()).sum());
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
            segment.measured.is_garbage_counted = false;
            if let Some(index) = segment.due_index.as_mut().filter(|_| knows_all_due_times) {
                index.record_drained();
            }
            ChunkWrite { first: segment.first, descriptor: segment.descriptor(), parts: Vec::new() }
        })
    }

    pub(crate) fn mark_stored(&mut self, at: SegmentPosition) {
        self.change(at, |segment| segment.store_state = StoreState::Stored);
    }

    /// Drops the data of a segment that the cold store has, except for the messages in `window`.
    pub(crate) fn unload(&mut self, at: SegmentPosition, window: &[u64], counts_bytes: bool) {
        self.change(at, |segment| {
            if counts_bytes && !segment.has_body_lengths() {
                segment.record_body_lengths();
                // The next checkpoint saves the body lengths.
                segment.is_dirty = true;
            }
            segment.unload(window);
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
            let Some(SegmentData::Sealed(records) | SegmentData::Window(records)) =
                self.get(at).map(|segment| &segment.data)
            else {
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
    /// Copies records, so that the segment can be dropped from memory. Returns their positions too.
    pub(crate) fn copy_records(&self, seqs: &[u64]) -> Vec<(u32, Bytes)> {
        let records = || seqs.iter().filter_map(|seq| Some((self.position(*seq), self.record(*seq)?)));
        let mut copy = Vec::with_capacity(records().map(|(_, record)| record.len()).sum());
        records().for_each(|(_, record)| copy.extend_from_slice(record));
        let mut copy = Bytes::from(copy);
        records().map(|(position, record)| (position, copy.split_to(record.len()))).collect()
    }

    /// Returns the number of records in memory, including settled ones.
    pub(crate) fn records_in_memory(&self) -> usize {
        self.offsets.len()
    }

    /// Returns the unsettled messages from `from` on that are in memory without a gap, and fit into `bytes_max`.
    pub(crate) fn window_from(&self, from: u64, bytes_max: usize) -> Vec<u64> {
        let mut bytes = 0;
        let fits = |seq: &u64| {
            self.locate(*seq).is_some_and(|(_, length)| {
                bytes += to_usize(length);
                bytes <= bytes_max
            })
        };
        std::iter::successors(self.next_alive(from), |seq| self.next_alive(seq + 1))
            .take_while(fits)
            .collect()
    }

    fn unload(&mut self, window: &[u64]) {
        self.measured = Measured { bodies: self.measure(), cold_bytes: self.stored_bytes(), ..self.measured };
        debug_assert_eq!(self.store_state, StoreState::Stored, "only stored data may be dropped");
        let oldest = self.next_alive(self.first).and_then(|seq| self.message(seq));
        self.first_enqueued_ms = oldest.map_or(self.first_enqueued_ms, |message| message.enqueued_ms);
        let records = self.retain_records(window);
        self.data = if window.is_empty() { SegmentData::Cold } else { SegmentData::Window(records) };
        if let Some(index) = &mut self.due_index {
            index.clear();
        }
    }

    /// Returns the size of the chunk if it is sparse or empty, but only once until its descriptor is written again.
    #[inline]
    pub(super) fn count_garbage(&mut self) -> u32 {
        let Measured { written, is_garbage_counted, .. } = &mut self.measured;
        let is_new = written.is_sparse(self.alive) && !std::mem::replace(is_garbage_counted, true);
        if is_new { written.bytes() } else { 0 }
    }

    /// Whether the segment has persistent messages that are only in the log.
    pub(crate) fn needs_chunk_write(&self) -> bool {
        self.alive > 0 && self.store_state == StoreState::Absent && self.has_persistent()
    }

    /// Whether the stored descriptor is outdated, or will be after pending writes.
    pub(crate) fn needs_descriptor_write(&self) -> bool {
        self.is_dirty && self.store_state != StoreState::Absent
    }
}
