//! Format of segments in the cold store: a chunk with the records, and a descriptor.
//!
//! A chunk has the count u32, the position of each record in the segment u32 (ascending), and the records. Numbers
//! are little-endian.
//!
//! A chunk with due times can have several parts. Each has the format of a chunk, but its records are sorted
//! by due time. The key of a part is the number of the first message plus the number of the part. The count of
//! the first part has the flag [`IN_PARTS`], and the number of parts u32 follows it.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::bits::BitSet;
use super::body_lengths::BodyLengths;
use super::compaction::ChunkSize;
use super::due_index::DueIndex;
use super::names::{NameEntry, SegmentNames};
use super::requeues::Requeues;
use super::segment::{
    Extras, LARGE_SEGMENT_BYTES, Measured, Segment, SegmentData, StoreState, to_u32, to_usize,
};
use crate::{batch, codec};

/// Size of the parts of a chunk with due times. Each time that messages of a chunk are due soon, one or few
/// parts are read.
const PART_BYTES: usize = if crate::HAS_SMALL_LIMITS { 1024 } else { 16 * 1024 };
/// Flag in the number of records: other parts follow.
const IN_PARTS: u32 = 1 << 31;

const VERSION: u8 = 1;

/// The data that a restart needs without reading the chunk.
#[derive(Serialize, Deserialize)]
struct Descriptor<'s> {
    span: u32,
    written: ChunkSize,
    persistent: u32,
    first_enqueued_ms: u64,
    measured: (u32, u64),
    /// See [`Segment::stored_bytes`].
    stored_bytes: u32,
    settled: Cow<'s, BitSet>,
    transient: Cow<'s, BitSet>,
    body_lengths: Cow<'s, BodyLengths>,
    requeues: Cow<'s, Requeues>,
    /// See [`DueIndex::saved`].
    due_index: Option<(u32, Cow<'s, [u64]>)>,
    /// See [`Extras::extent`].
    extent: Option<(u64, u64)>,
    /// See [`SegmentNames::by_position`].
    names: Vec<NameEntry>,
}

/// A chunk for the cold store. It shares the records with the segment in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkData {
    /// Number and positions of the records.
    pub index: Vec<u8>,
    pub records: Bytes,
}

impl ChunkData {
    /// Returns the length in bytes.
    #[must_use]
    pub fn length(&self) -> usize {
        self.index.len() + self.records.len()
    }

    /// Returns the chunk as the cold store returns it.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [&self.index[..], &self.records].concat().into()
    }
}

impl Segment {
    /// Encodes the chunk for the cold store. If messages have due times, it may have several parts.
    pub(super) fn encode_parts(&mut self) -> Vec<ChunkData> {
        if !self.has_due_times {
            return vec![self.to_chunk()];
        }
        let records = self.records_by_due_time();
        let is_divided = (PART_BYTES..LARGE_SEGMENT_BYTES).contains(&self.bytes().len());
        let parts = if is_divided { self.divide(&records) } else { Vec::new() };
        if parts.len() > 1 {
            self.due_index = Some(Box::new(DueIndex::new(parts.iter().map(|part| part.0).collect())));
            return parts.into_iter().map(|part| part.1).collect();
        }
        let first_due_ms = records.first().map_or(u64::MAX, |record| record.due_at_ms);
        self.due_index = Some(Box::new(DueIndex::new(vec![first_due_ms])));
        vec![self.to_chunk()]
    }

    /// Returns the records of all unsettled messages. Those without a due time come last.
    fn records_by_due_time(&self) -> Vec<TimedRecord> {
        let ends = self.offsets.iter().skip(1).copied().chain([to_u32(self.bytes().len())]);
        let records = self.offsets.iter().zip(ends).enumerate().filter_map(|(index, (from, to))| {
            let position = self.positions.get(index).copied().unwrap_or_else(|| to_u32(index));
            let record = self.bytes().get(to_usize(*from)..to_usize(to))?;
            let due_at_ms = batch::read(record)?.0.due_at_ms.unwrap_or(u64::MAX);
            (!self.settled.get(position)).then_some(TimedRecord { due_at_ms, position, from: *from, to })
        });
        let mut records: Vec<_> = records.collect();
        records.sort_unstable_by_key(|record| (record.due_at_ms, record.position));
        records
    }

    /// Divides sorted records into parts. Returns the first due time of each.
    fn divide(&self, records: &[TimedRecord]) -> Vec<(u64, ChunkData)> {
        let mut bytes = Vec::with_capacity(self.bytes().len());
        let mut parts: Vec<(u64, Vec<u32>, usize)> = Vec::new();
        for record in records {
            if parts.last().is_none_or(|(.., start)| bytes.len() - start >= PART_BYTES) {
                parts.push((record.due_at_ms, Vec::new(), bytes.len()));
            }
            if let Some((_, positions, _)) = parts.last_mut() {
                positions.push(record.position);
            }
            bytes.extend_from_slice(&self.bytes()[to_usize(record.from)..to_usize(record.to)]);
        }
        let (count, mut rest) = (to_u32(parts.len()), Bytes::from(bytes));
        let parts = parts.into_iter().enumerate().rev().map(|(number, (first_due_ms, positions, start))| {
            let index = encode_index(&positions, if number == 0 { count } else { 1 });
            (first_due_ms, ChunkData { index, records: rest.split_off(start) })
        });
        let mut parts: Vec<_> = parts.collect();
        parts.reverse();
        parts
    }

    /// Returns the keys of the chunk and its other parts in the cold store, the chunk last. After a crash in
    /// between, its descriptor still exists, so the deletion is repeated.
    pub(super) fn chunk_keys(&self) -> impl Iterator<Item = u64> + use<> {
        let parts = self.due_index.as_ref().map_or(1, |index| index.parts().len().max(1));
        (self.first..self.first + parts as u64).rev()
    }

    /// Encodes the chunk in one part.
    fn to_chunk(&self) -> ChunkData {
        let count = self.offsets.len();
        let mut out = Vec::with_capacity(4 + count * 4);
        out.extend_from_slice(&to_u32(count).to_le_bytes());
        if self.positions.is_empty() {
            out.extend((0..to_u32(count)).flat_map(u32::to_le_bytes));
        } else {
            out.extend(self.positions.iter().copied().flat_map(u32::to_le_bytes));
        }
        ChunkData { index: out, records: self.share(0, to_u32(self.bytes().len())) }
    }

    /// Loads the records from a chunk. Returns `None` if it does not match this segment.
    pub(super) fn load(&mut self, chunk: &Bytes) -> Option<()> {
        let (count, rest) = chunk.split_first_chunk::<4>()?;
        let count = to_usize(u32::from_le_bytes(*count));
        let (positions, records) = rest.split_at_checked(count.checked_mul(4)?)?;
        let positions = read_positions(positions, self.span)?;
        let offsets = read_offsets(records, count)?;
        let is_complete = count == to_usize(self.span);
        if !is_complete && self.alive_seqs().any(|seq| positions.binary_search(&self.position(seq)).is_err())
        {
            return None;
        }
        self.data = SegmentData::Sealed(chunk.slice(chunk.len() - records.len()..));
        self.positions = if is_complete { Vec::new() } else { positions };
        self.offsets = offsets;
        self.is_loading = false;
        if let Some(index) = &mut self.due_index {
            index.clear();
        }
        Some(())
    }

    /// Determines the transient messages for [`Self::descriptor`].
    pub(super) fn record_transient(&mut self) {
        if self.persistent == self.span {
            return;
        }
        let mut transient = BitSet::default();
        if self.persistent == 0 {
            transient.set_range(0, self.span);
        } else {
            for seq in self.alive_seqs() {
                if self.message(seq).is_some_and(|message| !message.persistent) {
                    transient.set_range(self.position(seq), self.position(seq) + 1);
                }
            }
        }
        self.transient = transient;
    }

    pub(super) fn descriptor(&self) -> Vec<u8> {
        let due_index = self.due_index.as_ref().map(|index| index.saved());
        let descriptor = Descriptor {
            span: self.span,
            written: self.measured.written,
            persistent: self.persistent,
            first_enqueued_ms: self.first_enqueued_ms,
            measured: self.measure(),
            stored_bytes: self.stored_bytes(),
            settled: Cow::Borrowed(&self.settled),
            transient: Cow::Borrowed(&self.transient),
            body_lengths: Cow::Borrowed(&self.body_lengths),
            requeues: Cow::Borrowed(&self.requeues),
            due_index: due_index.map(|(drained, parts)| (drained, Cow::Borrowed(parts))),
            extent: self.extras.as_ref().and_then(|extras| extras.extent),
            names: self.extras.as_ref().map(|extras| extras.names.by_position()).unwrap_or_default(),
        };
        codec::encode(VERSION, &descriptor)
    }

    /// Creates a segment from a descriptor. Its transient messages count as settled, because they did not
    /// survive the restart.
    pub(crate) fn restore(first: u64, bytes: &[u8]) -> Option<Self> {
        let descriptor: Descriptor<'_> = codec::decode(VERSION, bytes).ok()?;
        let (extent, names) = (descriptor.extent, descriptor.names.as_slice());
        let extras = (extent.is_some() || !names.is_empty())
            .then(|| Box::new(Extras { extent, names: SegmentNames::decode(names) }));
        let Descriptor { span, written, persistent, first_enqueued_ms, measured, stored_bytes, .. } =
            descriptor;
        first.checked_add(u64::from(span))?;
        let (mut settled, transient) = (descriptor.settled.into_owned(), descriptor.transient.into_owned());
        let body_lengths = descriptor.body_lengths.into_owned();
        let mut requeues = descriptor.requeues.into_owned();
        if !body_lengths.fits(span) || !requeues.fits(span) {
            return None;
        }
        let due_index = match descriptor.due_index {
            Some((drained, parts)) => Some(DueIndex::restore(drained, parts.into_owned(), span)?),
            None => None,
        };
        let stored_count = settled.count(span);
        settled.union_with(&transient);
        requeues.retain(|position| !settled.get(position));
        Some(Self {
            span,
            alive: span - settled.count(span),
            store_state: StoreState::Stored,
            // Compaction frees the space of the transient messages only when the descriptor lists them as settled.
            is_dirty: settled.count(span) > stored_count,
            has_due_times: due_index.is_some(),
            due_index: due_index.map(Box::new),
            first_enqueued_ms,
            measured: Measured {
                bodies: measured,
                cold_bytes: stored_bytes,
                written,
                is_garbage_counted: false,
            },
            persistent,
            settled,
            transient,
            body_lengths,
            requeues,
            extras,
            data: SegmentData::Cold,
            ..Self::open(first)
        })
    }
}

/// Returns a descriptor as a queue without a limit of bytes would have written it.
#[cfg(test)]
pub(crate) fn without_body_lengths(descriptor: &[u8]) -> Vec<u8> {
    Segment { body_lengths: BodyLengths::Unknown, ..Segment::restore(0, descriptor).unwrap() }.descriptor()
}

/// A record and its range in the segment.
struct TimedRecord {
    due_at_ms: u64,
    position: u32,
    from: u32,
    to: u32,
}

/// Encodes what precedes the records of a part. `parts` is the number of parts in the first one, and 1 in all others.
pub(super) fn encode_index(positions: &[u32], parts: u32) -> Vec<u8> {
    let count = to_u32(positions.len());
    let head = if parts > 1 { &[count | IN_PARTS, parts][..] } else { &[count] };
    head.iter().chain(positions).copied().flat_map(u32::to_le_bytes).collect()
}

/// Returns the span of a descriptor, its settled messages without the transient ones, and the size of its chunk when
/// that was written. Returns `None` if the descriptor is invalid.
pub(super) fn read_descriptor(bytes: &[u8]) -> Option<(u32, BitSet, ChunkSize)> {
    let Descriptor { span, settled, written, .. } = codec::decode(VERSION, bytes).ok()?;
    Some((span, settled.into_owned(), written))
}

/// Returns the number of parts of a chunk, given its first part.
#[must_use]
pub fn part_count(first_part: &[u8]) -> u64 {
    let count = first_part.split_first_chunk::<4>().filter(|(count, _)| is_in_parts(**count));
    let parts = count.and_then(|(_, rest)| rest.first_chunk::<4>());
    parts.map_or(1, |parts| u32::from_le_bytes(*parts).into())
}

/// Whether the parts of a chunk contain all unsettled messages of its descriptor, so that a queue can load it.
#[must_use]
pub fn chunk_fits(descriptor: &[u8], parts: &[Bytes]) -> bool {
    let chunk = if let [whole] = parts { Some(whole.clone()) } else { join_parts(parts) };
    Segment::restore(0, descriptor)
        .zip(chunk)
        .is_some_and(|(mut segment, chunk)| segment.load(&chunk).is_some())
}

/// Joins the parts of a chunk. Returns `None` if one is damaged.
#[must_use]
pub fn join_parts(parts: &[Bytes]) -> Option<Bytes> {
    let mut records = Vec::new();
    for part in parts {
        records.extend(records_in_part(part)?);
    }
    records.sort_unstable_by_key(|(position, _)| *position);
    let bytes: usize = records.iter().map(|(_, record)| record.len() + 4).sum();
    let mut chunk = Vec::with_capacity(4 + bytes);
    chunk.extend_from_slice(&to_u32(records.len()).to_le_bytes());
    records.iter().for_each(|(position, _)| chunk.extend_from_slice(&position.to_le_bytes()));
    records.iter().for_each(|(_, record)| chunk.extend_from_slice(record));
    Some(chunk.into())
}

/// Returns the records of a chunk with their positions in the segment, or `None` if the chunk is damaged.
#[must_use]
pub fn records_in_chunk(chunk: &Bytes) -> Option<Vec<(u32, Bytes)>> {
    let records = records_in_part(chunk)?;
    Some(records.into_iter().map(|(position, record)| (position, chunk.slice_ref(record))).collect())
}

/// Returns the records of one part of a chunk with their positions in the segment, or `None` if it is damaged.
pub(crate) fn records_in_part(part: &[u8]) -> Option<Vec<(u32, &[u8])>> {
    let (count, mut rest) = part.split_first_chunk::<4>()?;
    if is_in_parts(*count) {
        rest = rest.get(4..)?;
    }
    let count = to_usize(u32::from_le_bytes(*count) & !IN_PARTS);
    let (positions, mut records) = rest.split_at_checked(count.checked_mul(4)?)?;
    let mut found = Vec::with_capacity(count);
    for &position in positions.as_chunks().0 {
        let (record, rest) = records.split_at_checked(batch::summarize(records)?.length)?;
        found.push((u32::from_le_bytes(position), record));
        records = rest;
    }
    records.is_empty().then_some(found)
}

fn is_in_parts(count: [u8; 4]) -> bool {
    u32::from_le_bytes(count) & IN_PARTS != 0
}

fn read_positions(bytes: &[u8], span: u32) -> Option<Vec<u32>> {
    let positions: Vec<u32> = bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    let ascending = positions.is_sorted_by(|one, other| one < other);
    (ascending && positions.last().is_none_or(|last| *last < span)).then_some(positions)
}

fn read_offsets(records: &[u8], count: usize) -> Option<Vec<u32>> {
    let mut offsets = Vec::with_capacity(count);
    let mut at = 0;
    for _ in 0..count {
        let (_, length) = batch::read(records.get(at..)?)?;
        offsets.push(u32::try_from(at).ok()?);
        at += length;
    }
    (at == records.len()).then_some(offsets)
}
