//! Queries of the cold store.

use bytes::Bytes;

use super::damage::{ChunkState, PartCount};
use super::engine::{ColdRow, ColdRows, KeyRange};
use super::{ColdStore, batch::Family, compression, keys, malformed};
use crate::{DamageCount, error::StorageError, lock, marks::StoreMark};

impl ColdStore {
    /// Returns the bytes of a chunk.
    ///
    /// # Errors
    /// When the chunk cannot be read or does not match its checksum.
    pub fn get_chunk(&self, queue: u64, first_seq: u64) -> Result<Option<Bytes>, StorageError> {
        if let Some(chunk) = self.large_chunks.get(queue, first_seq)? {
            return Ok(Some(chunk));
        }
        self.engine
            .get(Family::Data, &keys::chunk(queue, first_seq))?
            .map(|stored| self.unpack(stored))
            .transpose()
    }

    pub(super) fn unpack(&self, stored: Vec<u8>) -> Result<Bytes, StorageError> {
        let damaged = || StorageError::corrupt(&self.dir, 0, "a chunk cannot be decompressed");
        Ok(compression::decompress(stored).ok_or_else(damaged)?.into())
    }

    /// Returns all rows of the topology, ordered by key.
    pub fn metadata(&self) -> impl Iterator<Item = Result<ColdRow, StorageError>> + '_ {
        self.rows(Family::Metadata, None)
    }

    /// Returns the rows of all queues, ordered by queue.
    pub fn queues(&self) -> impl Iterator<Item = Result<(u64, Box<[u8]>), StorageError>> + '_ {
        self.rows(Family::Queues, None).map(|row| {
            let (key, value) = row?;
            Ok((keys::number(&key, 0).ok_or_else(|| malformed(Family::Queues))?, value))
        })
    }

    /// Returns the first queue from this ID on that has any data in the store.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn queue_from(&self, number: u64) -> Result<Option<u64>, StorageError> {
        let mut first = None;
        for family in [Family::Queues, Family::Chunks] {
            let range = between(&keys::queue(number), &keys::queue_end(u64::MAX));
            let Some(row) = self.rows(family, range).next() else { continue };
            let found = keys::number(&row?.0, 0).ok_or_else(|| malformed(family))?;
            first = Some(first.map_or(found, |first: u64| first.min(found)));
        }
        Ok(first)
    }

    /// Returns the queues that have chunks, in order. They need not have a row.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn queues_with_chunks(&self) -> Result<Vec<u64>, StorageError> {
        let (mut queues, end) = (Vec::new(), keys::queue_end(u64::MAX));
        let mut range = None;
        while let Some(row) = self.rows(Family::Chunks, range).next() {
            let queue = keys::number(&row?.0, 0).ok_or_else(|| malformed(Family::Chunks))?;
            queues.push(queue);
            range = between(&keys::queue_end(queue), &end);
        }
        Ok(queues)
    }

    /// Returns the row of a queue.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn queue_row(&self, queue: u64) -> Result<Option<Box<[u8]>>, StorageError> {
        self.row(Family::Queues, &keys::queue(queue))
    }

    /// Returns a named row of a group.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn get_group(&self, group: u16, name: &str) -> Result<Option<Box<[u8]>>, StorageError> {
        self.row(Family::Default, &keys::group(group, name))
    }

    /// Returns the rows of all groups with this name, ordered by group.
    pub fn groups<'s>(
        &'s self,
        name: &'s str,
    ) -> impl Iterator<Item = Result<(u16, Box<[u8]>), StorageError>> + 's {
        let select = move |row: Result<ColdRow, StorageError>| {
            let (key, value) = row?;
            let (group, found) = keys::split_group_key(&key).ok_or_else(|| malformed(Family::Default))?;
            Ok((found == name.as_bytes()).then_some((group, value)))
        };
        let rows = self.rows(Family::Default, between(keys::GROUP_PREFIX, keys::GROUPS_END));
        rows.map(select).filter_map(Result::transpose)
    }

    /// Returns the first sequence number and descriptor of each chunk of a queue, in order.
    pub fn chunks(&self, queue: u64) -> impl Iterator<Item = Result<(u64, Box<[u8]>), StorageError>> + '_ {
        let range = between(&keys::queue(queue), &keys::queue_end(queue));
        self.rows(Family::Chunks, range).map(|row| {
            let (key, value) = row?;
            Ok((keys::number(&key, 1).ok_or_else(|| malformed(Family::Chunks))?, value))
        })
    }

    /// Returns the queue, the first sequence number and the descriptor of all chunks, in order.
    pub fn all_chunks(&self) -> impl Iterator<Item = Result<(u64, u64, Box<[u8]>), StorageError>> + '_ {
        self.rows(Family::Chunks, None).map(|row| {
            let (key, descriptor) = row?;
            let (queue, first) = keys::split_chunk_key(&key).ok_or_else(|| malformed(Family::Chunks))?;
            Ok((queue, first, descriptor))
        })
    }

    /// Returns the descriptor of a chunk.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn descriptor(&self, queue: u64, first: u64) -> Result<Option<Box<[u8]>>, StorageError> {
        self.row(Family::Chunks, &keys::chunk(queue, first))
    }

    /// Returns the number of chunks and snapshots that share the disk space of a chunk, including itself.
    #[must_use]
    pub fn sharers(&self, queue: u64, first: u64) -> u64 {
        self.large_chunks.links(queue, first)
    }

    /// Returns for each shard the log index up to which the store contains everything.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn applied(&self) -> Result<Vec<(u16, u64)>, StorageError> {
        let parse = |row: Result<ColdRow, StorageError>| {
            let (key, value) = row?;
            let shard = key.last_chunk().map(|shard| u16::from_be_bytes(*shard));
            shard.zip(keys::number(&value, 0)).ok_or_else(|| malformed(Family::Default))
        };
        self.rows(Family::Default, between(keys::APPLIED_PREFIX, keys::APPLIED_END)).map(parse).collect()
    }

    /// Returns the mark of the last batch, if the store has followed a log.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn mark(&self) -> Result<Option<StoreMark>, StorageError> {
        let row = self.row(Family::Default, keys::MARK)?;
        row.map(|row| StoreMark::decode(&row).ok_or_else(|| malformed(Family::Default))).transpose()
    }

    /// Returns queue and first sequence number of the next chunk after this one, or of the first of all.
    ///
    /// # Errors
    /// When the descriptors cannot be read.
    pub fn chunk_after(&self, previous: Option<(u64, u64)>) -> Result<Option<(u64, u64)>, StorageError> {
        let from = previous.map(|(queue, first)| [&keys::chunk(queue, first)[..], &[0]].concat());
        let range = from.map(|from| (from, keys::queue_end(u64::MAX).to_vec()));
        let Some(row) = self.rows(Family::Chunks, range).next() else { return Ok(None) };
        keys::split_chunk_key(&row?.0).map(Some).ok_or_else(|| malformed(Family::Chunks))
    }

    /// Reads all parts of a chunk. A damaged chunk counts in [`Self::damage`] until it is deleted or read successfully.
    ///
    /// # Errors
    /// When the store cannot be read for another reason than damage to this chunk.
    pub fn verify_chunk(
        &self,
        queue: u64,
        first: u64,
        part_count: PartCount,
    ) -> Result<ChunkState, StorageError> {
        let exists = || Ok::<_, StorageError>(self.descriptor(queue, first)?.is_some());
        // A snapshot can delete a chunk and write it again, so only a second failure proves damage.
        for _ in 0..2 {
            if let Some(parts) = self.readable_parts(queue, first, part_count)? {
                lock(&self.damaged_chunks).remove(queue, first);
                return Ok(ChunkState::Intact(parts.iter().map(|part| part.len() as u64).sum()));
            }
            if !exists()? {
                return Ok(ChunkState::Deleted);
            }
        }
        // Under the lock, because a deletion between the check and the insertion would leave the key forever.
        let mut damaged = lock(&self.damaged_chunks);
        if !exists()? {
            return Ok(ChunkState::Deleted);
        }
        damaged.add(queue, first);
        Ok(ChunkState::Damaged)
    }

    /// Reads all rows and descriptors with their second copies, and the list of files, from the disk.
    ///
    /// # Errors
    /// When one of them is damaged or cannot be read.
    pub fn verify_rows(&self) -> Result<(), StorageError> {
        self.engine.verify_rows()
    }

    /// Counts the chunks that [`Self::verify_chunk`] has found damaged.
    #[must_use]
    pub fn damage(&self) -> DamageCount {
        lock(&self.damaged_chunks).count()
    }

    /// Returns the parts of a chunk, or `None` if one is missing or damaged.
    ///
    /// # Errors
    /// When the store cannot be read for another reason than damage to this chunk.
    pub fn readable_parts(
        &self,
        queue: u64,
        first: u64,
        part_count: PartCount,
    ) -> Result<Option<Vec<Bytes>>, StorageError> {
        let Some(first_part) = self.readable_part(queue, first)? else { return Ok(None) };
        let others = (1..part_count(&first_part))
            .map(|number| self.readable_part(queue, first.saturating_add(number)));
        std::iter::once(Ok(Some(first_part))).chain(others).collect()
    }

    pub(super) fn readable_part(&self, queue: u64, number: u64) -> Result<Option<Bytes>, StorageError> {
        match self.get_chunk(queue, number) {
            Err(StorageError::Corrupt { .. }) => Ok(None),
            read => read,
        }
    }

    pub(super) fn row(&self, family: Family, key: &[u8]) -> Result<Option<Box<[u8]>>, StorageError> {
        Ok(self.engine.get(family, key)?.map(Vec::into_boxed_slice))
    }

    pub(super) fn rows(&self, family: Family, range: KeyRange) -> ColdRows<'_> {
        self.engine.rows(family, range)
    }
}

/// Range from `from` up to and excluding `to`.
fn between(from: &[u8], to: &[u8]) -> KeyRange {
    Some((from.to_vec(), to.to_vec()))
}
