//! Restores a snapshot of another store, piece by piece (see `snapshot`).
//!
//! Pieces arrive over the network. An invalid piece is rejected and does not mean that this store is damaged.

use std::mem;

use super::{
    ColdBatch, ColdStore,
    batch::Family,
    keys,
    large_chunks::LargeChunkDraft,
    snapshot::{END_MARKER, LARGE_CHUNK_MARKER, ROW_HEADER_BYTES},
};
use crate::{error::StorageError, log::PAYLOAD_BYTES_MAX};

/// A snapshot that is being received.
#[derive(Debug, Default)]
pub struct SnapshotRestore {
    partial: PartialValue,
    /// Rows received so far.
    rows_received: u64,
    has_failed: bool,
    is_complete: bool,
}

/// A value that is received in parts.
#[derive(Debug, Default)]
enum PartialValue {
    #[default]
    Empty,
    Value {
        family: Family,
        key: Vec<u8>,
        total: u64,
        value: Vec<u8>,
    },
    Large {
        key: Vec<u8>,
        total: u64,
        draft: LargeChunkDraft,
    },
}

/// A row or a part of one.
struct RowPart<'p> {
    family: u8,
    key: &'p [u8],
    total: u64,
    at: u64,
    bytes: &'p [u8],
}

impl SnapshotRestore {
    /// Writes a piece. Returns false if it is invalid or not the next one. In that case none of its rows is
    /// written, and later pieces are rejected.
    ///
    /// # Errors
    /// When the store fails.
    pub fn write(&mut self, store: &ColdStore, piece: &[u8]) -> Result<bool, StorageError> {
        let mut batch = ColdBatch::new();
        let mut rest = piece;
        while !rest.is_empty() && !self.has_failed {
            let is_valid = match RowPart::next(&mut rest) {
                Some(part) => self.handle_part(store, &part, &mut batch)?,
                None => false,
            };
            self.has_failed = !is_valid;
        }
        if self.has_failed {
            self.partial = PartialValue::Empty;
            return Ok(false);
        }
        store.write(batch).map(|()| true)
    }

    /// Makes the snapshot durable after the last piece. Returns false if the snapshot is incomplete.
    ///
    /// # Errors
    /// When the store fails.
    pub fn finish(&mut self, store: &ColdStore) -> Result<bool, StorageError> {
        if self.has_failed || !self.is_complete {
            return Ok(false);
        }
        store.flush().map(|()| true)
    }

    fn handle_part(
        &mut self,
        store: &ColdStore,
        part: &RowPart<'_>,
        batch: &mut ColdBatch,
    ) -> Result<bool, StorageError> {
        if self.is_complete {
            return Ok(false);
        }
        if part.family == END_MARKER {
            let is_whole = part.key.is_empty() && part.bytes == self.rows_received.to_le_bytes();
            self.is_complete = is_whole && matches!(self.partial, PartialValue::Empty);
            return Ok(self.is_complete);
        }
        self.rows_received += 1;
        if part.family == LARGE_CHUNK_MARKER {
            return self.handle_large_part(store, part);
        }
        let Some(family) = part.family() else { return Ok(false) };
        let mut value = match mem::take(&mut self.partial) {
            PartialValue::Empty if part.is_whole() => {
                batch.put_row(family, part.key, part.bytes);
                return Ok(true);
            }
            // Rows of queues with deduplication may be long. Memory is allocated only for received bytes, not
            // for the announced length.
            PartialValue::Empty if part.at == 0 && part.total <= PAYLOAD_BYTES_MAX as u64 => Vec::new(),
            PartialValue::Value { family: of, key, total, value }
                if of == family
                    && key == part.key
                    && total == part.total
                    && value.len() as u64 == part.at =>
            {
                value
            }
            _ => return Ok(false),
        };
        value.extend_from_slice(part.bytes);
        if value.len() as u64 == part.total {
            batch.put_row(family, part.key, &value);
        } else {
            self.partial = PartialValue::Value { family, key: part.key.to_vec(), total: part.total, value };
        }
        Ok(true)
    }

    fn handle_large_part(&mut self, store: &ColdStore, part: &RowPart<'_>) -> Result<bool, StorageError> {
        let Some((queue, first)) = keys::split_chunk_key(part.key) else { return Ok(false) };
        let mut draft = match mem::take(&mut self.partial) {
            PartialValue::Empty if part.at == 0 && part.key.len() == 16 => {
                store.large_chunks.create_draft(queue, first)?
            }
            PartialValue::Large { key, total, draft }
                if key == part.key && total == part.total && draft.len() == part.at =>
            {
                draft
            }
            _ => return Ok(false),
        };
        draft.write(part.bytes)?;
        if draft.len() == part.total {
            return store.large_chunks.finish_draft(draft);
        }
        self.partial = PartialValue::Large { key: part.key.to_vec(), total: part.total, draft };
        Ok(true)
    }
}

impl<'p> RowPart<'p> {
    /// Takes a row from the front of `rest`, or returns `None` if it is incomplete.
    fn next(rest: &mut &'p [u8]) -> Option<Self> {
        let (header, remaining) = rest.split_at_checked(ROW_HEADER_BYTES)?;
        let u64_at = |at: usize| Some(u64::from_le_bytes(*header.get(at..)?.first_chunk()?));
        let len = u32::from_le_bytes(*header.get(18..)?.first_chunk()?);
        let (key, remaining) = remaining.split_at_checked(usize::from(*header.get(1)?))?;
        let (bytes, remaining) = remaining.split_at_checked(usize::try_from(len).ok()?)?;
        *rest = remaining;
        let part = Self { family: *header.first()?, key, total: u64_at(2)?, at: u64_at(10)?, bytes };
        let is_valid = part.at.checked_add(u64::from(len)).is_some_and(|end| end <= part.total);
        // Only empty values may have an empty part, so that every part makes progress.
        (is_valid && (len > 0 || part.total == 0)).then_some(part)
    }

    fn is_whole(&self) -> bool {
        self.at == 0 && self.bytes.len() as u64 == self.total
    }

    /// Returns the column family if snapshots may contain it and the key is valid for it.
    fn family(&self) -> Option<Family> {
        let family = Family::ALL.into_iter().find(|family| *family as u8 == self.family)?;
        let is_valid = match family {
            Family::Default => keys::split_group_key(self.key).is_some(),
            Family::Queues => self.key.len() == 8,
            Family::Chunks | Family::Data => self.key.len() == 16,
            Family::Metadata => false,
        };
        is_valid.then_some(family)
    }
}
