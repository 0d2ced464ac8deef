//! A segment: consecutive messages in memory, in the cold store, or in both.

use std::ops::Range;

use bytes::Bytes;

use super::bits::BitSet;
use super::body_lengths::BodyLengths;
use super::compaction::ChunkSize;
use super::due_index::{DueIndex, DuePosition};
use super::names::SegmentNames;
use super::requeues::Requeues;
use crate::batch;
use crate::debug_unreachable;

/// An open segment is sealed at this size at the latest.
pub(crate) const SEGMENT_BYTES_MAX: usize = 256 * 1024;
/// Segments with due times are longer: the fewer there are, the fewer must be read for the messages that are
/// due in the same second.
const TIMED_SEGMENT_BYTES_MAX: usize = if crate::HAS_SMALL_LIMITS { SEGMENT_BYTES_MAX } else { 1024 * 1024 };
/// The segments of a short queue are sealed at this size, and each further segment raises it by the second number. A
/// chunk is read as a whole, so a thousand short backlogs need small chunks. A single deep backlog needs large ones,
/// because each segment costs some memory.
const SHORT_SEGMENT_BYTES_MAX: usize = 64 * 1024;
const SEGMENT_GROWTH_BYTES: usize = 2 * 1024;
/// Batches of at least this size become a segment without a copy.
pub(crate) const ADOPT_BYTES: usize = 16 * 1024;
/// Batches of messages with due times become a segment without a copy from this size on.
pub(super) const ADOPT_TIMED_BYTES: usize = TIMED_SEGMENT_BYTES_MAX / 2;
/// A segment of this size contains one or few large messages. It stays in memory only while a consumer can receive
/// them.
pub(crate) const LARGE_SEGMENT_BYTES: usize = 4 * 1024 * 1024;
pub(crate) const SEGMENT_MESSAGES_MAX: u32 = 8 * 1024;
/// Memory that an empty segment keeps. There may be 100,000 idle queues.
const IDLE_SEGMENT_BYTES_MAX: usize = 4 * 1024;
/// Smaller segments are not worth compacting.
const COMPACT_BYTES_MIN: usize = 4 * 1024;

#[derive(Debug, Default)]
pub(super) enum SegmentData {
    /// Still growing.
    Open(Vec<u8>),
    Sealed(Bytes),
    /// The cold store has the chunk, and memory has a copy of the messages that are delivered next.
    Window(Bytes),
    /// Only in the cold store.
    #[default]
    Cold,
}

/// State of a segment's chunk in the cold store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StoreState {
    #[default]
    Absent,
    /// Being written; the data must stay in memory until then.
    Writing,
    Stored,
}

/// Data that only some features need. It stays in memory, and is part of the descriptor in the cold store.
#[derive(Debug, Default)]
pub(super) struct Extras {
    /// In a stream: length of the records, and arrival time of the last one. Determined when the segment is written.
    pub(super) extent: Option<(u64, u64)>,
    /// In the queue of an exchange: the hashes of the IDs.
    pub(super) names: SegmentNames,
}

/// The sizes of a segment when they were last measured. Settling does not update them.
#[derive(Debug, Default)]
pub(super) struct Measured {
    /// Number and total body size of the unsettled messages.
    pub(super) bodies: (u32, u64),
    /// [`Segment::stored_bytes`] when the data left memory.
    pub(super) cold_bytes: u32,
    /// The size of the chunk when it was written, or the default.
    pub(super) written: ChunkSize,
    /// The chunk has counted as garbage since its descriptor was last written.
    pub(super) is_garbage_counted: bool,
}

/// Messages `first..first + span`.
#[derive(Debug, Default)]
pub(crate) struct Segment {
    pub(super) first: u64,
    pub(super) span: u32,
    /// Number of unsettled messages.
    pub(super) alive: u32,
    pub(super) store_state: StoreState,
    /// The stored descriptor is outdated because messages were settled or requeued.
    pub(super) is_dirty: bool,
    /// The chunk was requested from the cold store.
    pub(super) is_loading: bool,
    /// The chunk could not be read.
    pub(super) is_lost: bool,
    /// At least one message has its own due time.
    pub(super) has_due_times: bool,
    /// Present if there are due times and the segment was written to the cold store.
    pub(super) due_index: Option<Box<DueIndex>>,
    pub(super) first_enqueued_ms: u64,
    pub(super) measured: Measured,
    pub(super) persistent: u32,
    pub(super) settled: BitSet,
    /// Determined when the segment is written to the cold store.
    pub(super) transient: BitSet,
    /// Determined when the segment is written to the cold store, if the queue has a limit of bytes.
    pub(super) body_lengths: BodyLengths,
    /// Unsettled messages only.
    pub(super) requeues: Requeues,
    pub(super) extras: Option<Box<Extras>>,
    pub(super) data: SegmentData,
    /// Offset of each record in `data`. The records have no gaps. Empty if the data is not in memory.
    pub(super) offsets: Vec<u32>,
    /// Position of each record (message number minus `first`). Empty if all messages of the segment are
    /// present.
    pub(super) positions: Vec<u32>,
}

impl Segment {
    pub(super) fn open(first: u64) -> Self {
        Self { first, data: SegmentData::Open(Vec::new()), ..Self::default() }
    }

    /// Creates a segment from one batch without copying it.
    pub(super) fn adopt(first: u64, records: Bytes, count: u32) -> Self {
        let mut segment = Self::open(first);
        segment.offsets.reserve_exact(usize::try_from(count).unwrap_or(0));
        segment.index(&records, 0);
        segment.data = SegmentData::Sealed(records);
        segment
    }

    #[inline]
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    #[inline]
    pub(crate) fn span(&self) -> u32 {
        self.span
    }

    #[inline]
    pub(crate) fn alive(&self) -> u32 {
        self.alive
    }

    #[inline]
    pub(crate) fn persistent(&self) -> u32 {
        self.persistent
    }

    #[inline]
    pub(crate) fn store_state(&self) -> StoreState {
        self.store_state
    }

    #[inline]
    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading
    }

    #[inline]
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost
    }

    #[inline]
    pub(crate) fn has_due_times(&self) -> bool {
        self.has_due_times
    }

    #[inline]
    pub(crate) fn first_enqueued_ms(&self) -> u64 {
        self.first_enqueued_ms
    }

    /// Returns whether the size of the bodies is known exactly, and the memory for requeue counts.
    #[cfg(test)]
    pub(crate) fn accounting(&self) -> (bool, usize) {
        (self.is_hot() || self.measured.bodies.0 == self.alive, self.requeues.bytes())
    }

    pub(crate) fn settled(&self) -> &BitSet {
        &self.settled
    }

    pub(crate) fn due_index(&self) -> Option<&DueIndex> {
        self.due_index.as_deref()
    }

    /// Returns the number and total body size of the unsettled messages, or the last such measurement if their lengths
    /// are only in the cold store.
    pub(crate) fn measure(&self) -> (u32, u64) {
        if self.measured.bodies.0 != self.alive && self.knows_body_lengths() {
            (self.alive, self.body_bytes())
        } else {
            self.measured.bodies
        }
    }

    /// Returns the size of the unsettled records. In the cold store, settled ones count until the segment is loaded or empty.
    pub(super) fn stored_bytes(&self) -> u32 {
        if self.alive == 0 {
            0
        } else if !self.is_hot() {
            self.measured.cold_bytes
        } else if to_usize(self.alive) == self.offsets.len() {
            to_u32(self.bytes().len())
        } else {
            self.alive_seqs().filter_map(|seq| self.locate(seq)).map(|(_, length)| length).sum()
        }
    }

    /// Returns the length of the records, and the arrival time of the last one.
    pub(crate) fn extent(&self) -> (u64, u64) {
        self.extras.as_ref().and_then(|extras| extras.extent).unwrap_or_else(|| {
            let last = (self.first..self.end()).rev().find_map(|seq| self.message(seq));
            (self.bytes().len() as u64, last.map_or(self.first_enqueued_ms, |message| message.enqueued_ms))
        })
    }

    /// Keeps the extent for the time when the records are only on disk.
    pub(super) fn record_extent(&mut self) {
        self.extras.get_or_insert_default().extent = Some(self.extent());
    }

    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.first + u64::from(self.span)
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.data, SegmentData::Open(_))
    }

    /// Whether all unsettled messages are in memory.
    pub(crate) fn is_hot(&self) -> bool {
        matches!(self.data, SegmentData::Open(_) | SegmentData::Sealed(_))
    }

    pub(crate) fn is_window(&self) -> bool {
        matches!(self.data, SegmentData::Window(_))
    }

    /// Whether this unsettled message can be delivered without loading the chunk.
    #[inline]
    pub(crate) fn has_in_memory(&self, seq: u64) -> bool {
        self.is_hot() || self.locate(seq).is_some()
    }

    /// Whether the chunk must be loaded and is not known to be damaged.
    pub(crate) fn must_be_read(&self) -> bool {
        !self.is_hot() && !self.is_lost
    }

    /// Returns the size of the records in memory. If there are none, returns the size that loading the chunk would add.
    #[inline]
    pub(crate) fn record_bytes(&self) -> usize {
        match self.data {
            SegmentData::Cold => to_usize(self.measured.written.bytes()),
            _ => self.bytes().len(),
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.record_bytes() >= LARGE_SEGMENT_BYTES
    }

    /// Whether a batch fits into this segment, in a lane with this number of segments.
    #[inline]
    pub(super) fn has_room_for(&self, length: usize, segments: usize) -> bool {
        let SegmentData::Open(bytes) = &self.data else { return false };
        let limit = if self.has_due_times { TIMED_SEGMENT_BYTES_MAX } else { SEGMENT_BYTES_MAX };
        let bytes_max = segments.saturating_mul(SEGMENT_GROWTH_BYTES).clamp(SHORT_SEGMENT_BYTES_MAX, limit);
        bytes.is_empty() || bytes.len() + length <= bytes_max && self.span < SEGMENT_MESSAGES_MAX
    }

    /// Copies a batch to the end of an open segment.
    #[inline]
    pub(super) fn append(&mut self, records: &[u8]) {
        let SegmentData::Open(bytes) = &mut self.data else {
            return debug_unreachable!("only an open segment has room");
        };
        let base = bytes.len();
        bytes.extend_from_slice(records);
        self.index(records, base);
    }

    #[inline]
    fn index(&mut self, records: &[u8], base: usize) {
        let mut at = 0;
        while let Some(record) = records.get(at..).and_then(batch::summarize) {
            if self.span == 0 {
                self.first_enqueued_ms = record.enqueued_ms;
            }
            self.persistent += u32::from(record.persistent);
            self.has_due_times |= record.has_due_time;
            self.offsets.push(to_u32(base + at));
            self.span += 1;
            self.alive += 1;
            self.measured.bodies.0 += 1;
            self.measured.bodies.1 += u64::from(batch::body_length(&records[at..]));
            at += record.length;
        }
    }

    /// Seals the segment, so that it cannot grow any more.
    pub(super) fn seal(&mut self) {
        if let SegmentData::Open(bytes) = &mut self.data {
            let mut bytes = std::mem::take(bytes);
            bytes.shrink_to_fit();
            self.data = SegmentData::Sealed(bytes.into());
            self.compact_names();
            if self.is_sparse() {
                self.compact();
            }
        }
    }

    /// Empties an open segment whose messages are all settled, and keeps a little memory for the next ones.
    #[inline]
    pub(super) fn reuse(&mut self, first: u64) {
        let SegmentData::Open(bytes) = &mut self.data else {
            return debug_unreachable!("only an open segment is reused");
        };
        let mut bytes = std::mem::take(bytes);
        let mut offsets = std::mem::take(&mut self.offsets);
        bytes.clear();
        offsets.clear();
        bytes.shrink_to(IDLE_SEGMENT_BYTES_MAX);
        offsets.shrink_to(IDLE_SEGMENT_BYTES_MAX / 16);
        let mut settled = std::mem::take(&mut self.settled);
        settled.clear();
        *self = Self { data: SegmentData::Open(bytes), offsets, settled, ..Self::open(first) };
    }

    /// Settles the messages of this segment in `from..to`. Returns how many were unsettled.
    #[inline]
    pub(super) fn settle(&mut self, from: u64, to: u64) -> u32 {
        let (from, to) = (self.position(from), self.position(to));
        let newly_settled = self.settled.set_range(from, to);
        self.requeues.remove_range(from, to);
        if let Some(index) = &mut self.due_index {
            index.remove_range(from, to);
        }
        self.alive -= newly_settled;
        self.is_dirty |= newly_settled > 0;
        newly_settled
    }

    pub(crate) fn is_settled(&self, seq: u64) -> bool {
        self.settled.get(self.position(seq))
    }

    #[inline]
    pub(crate) fn requeues(&self, seq: u64) -> u32 {
        if self.requeues.is_empty() { 0 } else { self.requeues.count(self.position(seq)) }
    }

    /// Raises the requeue count of the unsettled messages in `from..to`.
    pub(super) fn record_requeues(&mut self, from: u64, to: u64, count: u32) {
        let end = self.position(to);
        let mut at = self.position(from);
        while let Some(position) = self.settled.next_clear(at, end) {
            self.is_dirty |= self.requeues.raise_count(position, count);
            at = position + 1;
        }
    }

    /// Sets the end of the retry delay of the unsettled messages in `from..to`.
    pub(super) fn record_retry(&mut self, from: u64, to: u64, due_at_ms: u64) {
        let (mut at, end) = (self.position(from), self.position(to));
        while let Some(position) = self.settled.next_clear(at, end) {
            self.is_dirty |= self.requeues.set_due_time(position, due_at_ms);
            at = position + 1;
        }
    }

    /// Returns the ends of the last retry delays of unsettled messages, which may be in the past.
    pub(crate) fn retries(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.requeues.retries().map(|(position, due_at_ms)| (self.first + u64::from(position), due_at_ms))
    }

    /// Returns the first unsettled message from `from` on.
    #[inline]
    pub(crate) fn next_alive(&self, from: u64) -> Option<u64> {
        self.settled.next_clear(self.position(from), self.span).map(|at| self.first + u64::from(at))
    }

    /// Returns the numbers of all unsettled messages.
    pub(crate) fn alive_seqs(&self) -> impl Iterator<Item = u64> + '_ {
        std::iter::successors(self.next_alive(self.first), |seq| self.next_alive(seq + 1))
    }

    /// Returns the offset of a record in [`Self::bytes`], and its length.
    #[inline]
    pub(crate) fn locate(&self, seq: u64) -> Option<(u32, u32)> {
        let position = u32::try_from(seq.checked_sub(self.first)?).ok()?;
        let at = if self.positions.is_empty() {
            usize::try_from(position).ok()?
        } else {
            self.positions.binary_search(&position).ok()?
        };
        let offset = *self.offsets.get(at)?;
        Some((offset, self.offset_or_end(at + 1) - offset))
    }

    #[inline]
    fn offset_or_end(&self, at: usize) -> u32 {
        self.offsets.get(at).copied().unwrap_or_else(|| to_u32(self.bytes().len()))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match &self.data {
            SegmentData::Open(bytes) => bytes,
            SegmentData::Sealed(bytes) | SegmentData::Window(bytes) => bytes,
            SegmentData::Cold => &[],
        }
    }

    /// Returns the bytes `from..to`. They are shared if the segment is sealed, otherwise copied.
    pub(crate) fn share(&self, from: u32, to: u32) -> Bytes {
        let (from, to) = (to_usize(from), to_usize(to));
        match &self.data {
            SegmentData::Open(bytes) => bytes.get(from..to).map(Bytes::copy_from_slice).unwrap_or_default(),
            SegmentData::Sealed(bytes) | SegmentData::Window(bytes) => {
                bytes.slice(from.min(bytes.len())..to.min(bytes.len()))
            }
            SegmentData::Cold => Bytes::new(),
        }
    }

    /// Returns a record if it is in memory.
    pub(crate) fn share_record(&self, seq: u64) -> Option<Bytes> {
        match self.locate(seq) {
            Some((offset, length)) => Some(self.share(offset, offset + length)),
            None => self.loaded_record(seq).cloned(),
        }
    }

    /// Returns the record of a message that is due soon, while the segment itself is not in memory.
    fn loaded_record(&self, seq: u64) -> Option<&Bytes> {
        self.due_index.as_ref()?.record(self.position(seq))
    }

    /// Returns when a message arrived. If it is only on disk, this is the time of the segment.
    pub(crate) fn arrival_ms(&self, seq: u64) -> u64 {
        self.message(seq).map_or(self.first_enqueued_ms, |message| message.enqueued_ms)
    }

    /// Returns a message if it is in memory.
    #[inline]
    pub(crate) fn message(&self, seq: u64) -> Option<batch::Message<'_>> {
        self.record(seq).and_then(batch::read).map(|(message, _)| message)
    }

    #[inline]
    pub(crate) fn record(&self, seq: u64) -> Option<&[u8]> {
        match self.locate(seq) {
            Some((offset, length)) => self.bytes().get(to_usize(offset)..to_usize(offset + length)),
            None => self.loaded_record(seq).map(|record| &record[..]),
        }
    }

    /// Returns the body length of a message from its record or from [`Self::record_body_lengths`], otherwise
    /// 0.
    pub(crate) fn body_length(&self, seq: u64) -> u64 {
        let length =
            self.record(seq).map_or_else(|| self.body_lengths.get(self.position(seq)), batch::body_length);
        u64::from(length)
    }

    /// Returns the total body size of unsettled messages.
    pub(crate) fn body_bytes(&self) -> u64 {
        self.alive_seqs().map(|seq| self.body_length(seq)).sum()
    }

    /// Whether body lengths are known without loading the chunk.
    pub(crate) fn knows_body_lengths(&self) -> bool {
        self.is_hot() || self.has_body_lengths()
    }

    pub(super) fn has_body_lengths(&self) -> bool {
        self.body_lengths != BodyLengths::Unknown
    }

    /// Records the body lengths before the data leaves memory. The segment must be sealed.
    pub(super) fn record_body_lengths(&mut self) {
        if self.is_hot() && !self.has_body_lengths() {
            let lengths = self
                .alive_seqs()
                .map(|seq| (self.position(seq), self.record(seq).map_or(0, batch::body_length)));
            self.body_lengths = BodyLengths::new(lengths.collect(), self.span);
        }
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(crate) fn hot_bytes(&self) -> usize {
        let data = match &self.data {
            SegmentData::Open(bytes) => bytes.capacity(),
            SegmentData::Sealed(bytes) | SegmentData::Window(bytes) => bytes.len(),
            SegmentData::Cold => 0,
        };
        let index = (self.offsets.capacity() + self.positions.capacity()) * 4;
        let sets = self.settled.bytes() + self.transient.bytes() + self.body_lengths.bytes();
        let due_times = self.due_index.as_ref().map_or(0, |index| index.bytes());
        data + index + sets + self.requeues.bytes() + due_times
    }

    pub(crate) fn has_persistent(&self) -> bool {
        self.persistent > 0
    }

    /// Whether settled messages use most of the memory, so that [`Self::compact`] is worth a copy.
    pub(super) fn is_sparse(&self) -> bool {
        self.alive > 0
            && to_usize(self.alive) <= self.offsets.len() / 4
            && matches!(&self.data, SegmentData::Sealed(bytes) if bytes.len() > COMPACT_BYTES_MIN)
    }

    /// Keeps only the records of unsettled messages. Otherwise one old message would keep a whole segment in
    /// memory.
    pub(super) fn compact(&mut self) {
        let seqs: Vec<_> = self.alive_seqs().collect();
        self.data = SegmentData::Sealed(self.retain_records(&seqs));
    }

    /// Returns a copy of these records, and makes the offsets and positions describe that copy.
    pub(super) fn retain_records(&mut self, seqs: &[u64]) -> Bytes {
        let records = seqs.iter().map(|seq| self.record(*seq).unwrap_or_default());
        let mut kept = Vec::with_capacity(records.clone().map(<[u8]>::len).sum());
        let mut offsets = Vec::with_capacity(seqs.len());
        for record in records {
            offsets.push(to_u32(kept.len()));
            kept.extend_from_slice(record);
        }
        self.offsets = offsets;
        self.positions = seqs.iter().map(|seq| self.position(*seq)).collect();
        kept.into()
    }

    /// Returns the number after the last message in memory, provided that there is one.
    #[inline]
    pub(crate) fn end_in_memory(&self) -> u64 {
        match self.positions.last() {
            Some(last) if self.is_window() => self.first + u64::from(*last) + 1,
            _ => self.end(),
        }
    }

    /// Returns the due times and numbers of unsettled messages that have their own due time.
    pub(crate) fn due_times(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let alive = self.has_due_times.then(|| self.alive_seqs()).into_iter().flatten();
        alive.filter_map(|seq| Some((self.message(seq)?.due_at_ms?, seq)))
    }

    #[inline]
    pub(crate) fn position(&self, seq: u64) -> u32 {
        u32::try_from(seq.saturating_sub(self.first)).unwrap_or(u32::MAX).min(self.span)
    }

    /// Returns the offsets of consecutive records from the start of `seqs`, up to a settled message or the one that
    /// reaches `bytes`, and the end of the last one. Returns `None` if there are none, or if messages have due times or
    /// requeue counts and must be delivered one by one.
    #[inline]
    pub(crate) fn plain_run(&self, seqs: Range<u64>, bytes: u64) -> Option<(&[u32], u32)> {
        if self.has_due_times || !self.requeues.is_empty() || !self.positions.is_empty() {
            return None;
        }
        let (start, end) = (self.position(seqs.start), self.position(seqs.end));
        let end = self.settled.next_set(start, end).unwrap_or(end);
        let offsets = self.offsets.get(to_usize(start)..to_usize(end))?;
        let from = *offsets.first()?;
        let count = offsets.partition_point(|offset| u64::from(offset - from) < bytes);
        (count > 0).then(|| (&offsets[..count], self.offset_or_end(to_usize(start) + count)))
    }

    /// Returns the first message that must still be loaded before it is due.
    pub(crate) fn next_unloaded(&self) -> Option<DuePosition> {
        let next = self.due_index.as_ref().filter(|_| !self.is_hot())?.next();
        (next != DuePosition::END).then_some(next)
    }

    /// Returns the requeue count for a delivery. Saturates, because a delivery entry has 16 bits for the count.
    #[inline]
    pub(crate) fn entry_requeues(&self, seq: u64) -> u16 {
        u16::try_from(self.requeues(seq)).unwrap_or(u16::MAX)
    }
}

/// Segments and batches are far smaller than 4 GiB.
pub(crate) fn to_u32(offset: usize) -> u32 {
    debug_assert!(u32::try_from(offset).is_ok(), "offsets in segments fit 32 bits");
    u32::try_from(offset).unwrap_or(u32::MAX)
}

pub(crate) fn to_usize(offset: u32) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
