//! Atomic batches of changes to the cold store.

use std::ops::Range;

use bytes::Bytes;

use super::large_chunks::{LargeChunk, is_file};
use super::{compression, keys};

/// Range that covers all chunks of a queue.
pub(super) const ALL_SEQS: Range<u64> = 0..u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    /// Format version, applied indexes, rows of groups, and second copies of rows.
    Default,
    Metadata,
    Queues,
    /// Chunk descriptors.
    Chunks,
    /// Chunk bytes.
    Data,
}

impl Family {
    pub(super) const ALL: [Self; 5] = [Self::Default, Self::Metadata, Self::Queues, Self::Chunks, Self::Data];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Metadata => "meta",
            Self::Queues => "queues",
            Self::Chunks => "chunks",
            Self::Data => "data",
        }
    }
}

/// Changes in the order in which they were added. Keys and values are copied into one buffer, except for the
/// records of chunks, which are shared with their queue.
#[derive(Clone, Debug, Default)]
pub struct ColdBatch {
    bytes: Vec<u8>,
    /// Size of the records in `changes`.
    records_bytes: usize,
    changes: Vec<BatchChange>,
    deleted_chunks: Vec<(u64, Range<u64>)>,
    /// Queue and number of the parts that are replaced by shorter ones.
    replaced_parts: Vec<(u64, u64)>,
    large_chunks: Vec<LargeChunk>,
}

#[derive(Clone, Debug)]
struct BatchChange {
    kind: ChangeKind,
    family: Family,
    /// Positions in the buffer: the key is `start..split`, the value or second key `split..end`.
    start: usize,
    split: usize,
    end: usize,
    /// The rest of a chunk's value.
    records: Bytes,
}

#[derive(Clone, Copy, Debug)]
enum ChangeKind {
    Put,
    Delete,
    DeleteRange,
}

/// A change as the store applies it.
#[derive(Clone, Copy)]
pub(super) enum BatchOperation<'b> {
    /// The key, and the value in two parts.
    Put(&'b [u8], [&'b [u8]; 2]),
    Delete(&'b [u8]),
    /// From the first key up to and excluding the second.
    DeleteRange(&'b [u8], &'b [u8]),
}

impl ColdBatch {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Size of keys and values in bytes, without large chunks.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len() + self.records_bytes
    }

    /// Writes a row of the broker's topology.
    pub fn put_metadata(&mut self, key: &[u8], value: &[u8]) {
        self.push(ChangeKind::Put, Family::Metadata, key, value);
    }

    /// Deletes a row of the broker's topology.
    pub fn delete_metadata(&mut self, key: &[u8]) {
        self.push(ChangeKind::Delete, Family::Metadata, key, &[]);
    }

    /// Writes the row of a queue.
    pub fn put_queue(&mut self, queue: u64, value: &[u8]) {
        self.push(ChangeKind::Put, Family::Queues, &keys::queue(queue), value);
    }

    /// Deletes a queue's row and chunks.
    pub fn delete_queue_all(&mut self, queue: u64) {
        self.push(ChangeKind::Delete, Family::Queues, &keys::queue(queue), &[]);
        for family in [Family::Chunks, Family::Data] {
            self.push(ChangeKind::DeleteRange, family, &keys::queue(queue), &keys::queue_end(queue));
        }
        self.deleted_chunks.push((queue, ALL_SEQS));
    }

    /// Writes a chunk from a single slice.
    pub fn put_chunk(&mut self, queue: u64, first_seq: u64, descriptor: &[u8], data: &[u8]) {
        self.put_records(queue, first_seq, descriptor, data.to_vec(), Bytes::new());
    }

    /// Writes a chunk whose bytes are in two parts. If it is large or other queues have the same records, it
    /// gets a file.
    pub fn put_records(
        &mut self,
        queue: u64,
        first_seq: u64,
        descriptor: &[u8],
        front: Vec<u8>,
        records: Bytes,
    ) {
        self.put_descriptor(queue, first_seq, descriptor);
        if is_file(&records) {
            // A former chunk with this number must not remain, or the next start would remove the file.
            self.push(ChangeKind::Delete, Family::Data, &keys::chunk(queue, first_seq), &[]);
            let deletions_before = self.deleted_chunks.len();
            self.large_chunks.push(LargeChunk { queue, first: first_seq, front, records, deletions_before });
        } else {
            self.put_part(queue, first_seq, front, records);
        }
    }

    /// Writes a further part of a chunk under its own number. It never gets a file, so it should be small. No part may
    /// begin with four bytes 0xff.
    pub fn put_part(&mut self, queue: u64, first_seq: u64, front: Vec<u8>, records: Bytes) {
        self.push(ChangeKind::Put, Family::Data, &keys::chunk(queue, first_seq), &front);
        self.records_bytes += records.len();
        if let Some(change) = self.changes.last_mut() {
            change.records = records;
        }
    }

    /// Replaces a part of a chunk by one without its settled records. If the old part is a file, it is removed later.
    pub fn replace_part(&mut self, queue: u64, number: u64, front: Vec<u8>, records: Bytes) {
        self.put_part(queue, number, front, records);
        self.replaced_parts.push((queue, number));
    }

    /// Replaces the descriptor of a chunk and keeps its bytes.
    pub fn put_descriptor(&mut self, queue: u64, first_seq: u64, descriptor: &[u8]) {
        self.push(ChangeKind::Put, Family::Chunks, &keys::chunk(queue, first_seq), descriptor);
    }

    pub fn delete_chunk(&mut self, queue: u64, first_seq: u64) {
        let key = keys::chunk(queue, first_seq);
        self.push(ChangeKind::Delete, Family::Chunks, &key, &[]);
        self.push(ChangeKind::Delete, Family::Data, &key, &[]);
        self.deleted_chunks.push((queue, first_seq..first_seq.saturating_add(1)));
    }

    /// Records that the store contains everything of the shard up to log index `index`.
    pub fn put_applied(&mut self, shard: u16, index: u64) {
        self.push(ChangeKind::Put, Family::Default, &keys::applied(shard), &index.to_be_bytes());
    }

    /// Writes a named row of a group.
    pub fn put_group(&mut self, group: u16, name: &str, value: &[u8]) {
        self.push(ChangeKind::Put, Family::Default, &keys::group(group, name), value);
    }

    /// Deletes a named row of a group.
    pub fn delete_group(&mut self, group: u16, name: &str) {
        self.push(ChangeKind::Delete, Family::Default, &keys::group(group, name), &[]);
    }

    /// Sorts the changes by key, so that the store inserts them faster. Changes of the same key keep their order. Does
    /// nothing if the batch deletes a range.
    pub fn sort(&mut self) {
        let Self { changes, bytes, .. } = self;
        if !changes.iter().any(|change| matches!(change.kind, ChangeKind::DeleteRange)) {
            changes.sort_by_key(|change| &bytes[change.start..change.split]);
        }
    }

    /// Appends the changes of another batch.
    pub fn append(&mut self, later: Self) {
        let (bytes, deletions) = (self.bytes.len(), self.deleted_chunks.len());
        self.bytes.extend_from_slice(&later.bytes);
        self.records_bytes += later.records_bytes;
        self.changes.extend(later.changes.into_iter().map(|change| BatchChange {
            start: change.start + bytes,
            split: change.split + bytes,
            end: change.end + bytes,
            ..change
        }));
        self.deleted_chunks.extend(later.deleted_chunks);
        self.replaced_parts.extend(later.replaced_parts);
        let moved =
            |large: LargeChunk| LargeChunk { deletions_before: large.deletions_before + deletions, ..large };
        self.large_chunks.extend(later.large_chunks.into_iter().map(moved));
    }

    /// Writes a row with its stored key.
    pub(super) fn put_row(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.push(ChangeKind::Put, family, key, value);
    }

    /// Replaces each chunk by its compressed form, if it has one.
    pub(super) fn compress_chunks(&mut self) {
        let mut buffer = Vec::new();
        for change in &mut self.changes {
            let front = &self.bytes[change.split..change.end];
            if let Some(compressed) = compression::compress(front, &change.records, &mut buffer) {
                self.records_bytes = self.records_bytes + compressed.len() - change.records.len();
                (change.end, change.records) = (change.split, compressed.into());
            }
        }
    }

    /// Chunks that are stored as files.
    pub(super) fn large_chunks(&self) -> &[LargeChunk] {
        &self.large_chunks
    }

    pub(super) fn operations(&self) -> impl Iterator<Item = (Family, BatchOperation<'_>)> {
        self.changes.iter().map(|change| {
            let first = &self.bytes[change.start..change.split];
            let second = &self.bytes[change.split..change.end];
            let operation = match change.kind {
                ChangeKind::Put => BatchOperation::Put(first, [second, &change.records]),
                ChangeKind::Delete => BatchOperation::Delete(first),
                ChangeKind::DeleteRange => BatchOperation::DeleteRange(first, second),
            };
            (change.family, operation)
        })
    }

    /// Deleted chunks: queue and range of first sequence numbers.
    pub(super) fn deleted_chunks(&self) -> &[(u64, Range<u64>)] {
        &self.deleted_chunks
    }

    pub(super) fn replaced_parts(&self) -> &[(u64, u64)] {
        &self.replaced_parts
    }

    fn push(&mut self, kind: ChangeKind, family: Family, first: &[u8], second: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(first);
        let split = self.bytes.len();
        self.bytes.extend_from_slice(second);
        let end = self.bytes.len();
        self.changes.push(BatchChange { kind, family, start, split, end, records: Bytes::new() });
    }
}
