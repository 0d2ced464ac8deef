//! Consistent snapshots of queues for other nodes. They are read in pieces while the store remains in use.
//!
//! A piece is a sequence of rows, little endian. A long value is split into several rows with one part each,
//! in order:
//!
//! ```text
//!  0 family u8 | 1 key length u8 | 2 length of the whole value u64 | 10 offset of the part u64 | 18 its length u32
//! 22 key, part
//! ```
//! Each queue starts with its large chunks, which are files, followed by its other rows and finally its own
//! row. After all queues follow the rows of the group, and the number of rows, which reveals a missing piece.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read},
};

use super::{ColdStore, batch::Family, engine::View, keys, large_chunks::PinnedChunk};
use crate::error::StorageError;

/// Size of a piece in bytes; it may be exceeded by one row.
pub const SNAPSHOT_PIECE_BYTES: usize = 256 << 10;
/// Length of a row before its key, in bytes.
pub(super) const ROW_HEADER_BYTES: usize = 22;
/// Replaces the family for a large chunk. The key is that of the chunk, the value is the file.
pub(super) const LARGE_CHUNK_MARKER: u8 = 0xff;

/// Replaces the family for the end of the snapshot. The key is empty, the value is the number of preceding
/// rows as u64.
pub(super) const END_MARKER: u8 = 0xfe;

/// Column families of a queue in the order of the snapshot. The queue's own row must come last.
const QUEUE_FAMILIES: [Family; 3] = [Family::Data, Family::Chunks, Family::Queues];

/// Contents of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotScope {
    /// Queues with all their data.
    pub queues: Vec<u64>,
    /// Group whose rows are included.
    pub group: u16,
    /// Names of these rows.
    pub names: Vec<&'static str>,
}

/// A snapshot being read.
pub struct ColdSnapshot<'s> {
    store: &'s ColdStore,
    view: Box<dyn View + Send + 's>,
    scope: SnapshotScope,
    large: VecDeque<PinnedChunk>,
    /// Position in `scope.queues` and in `QUEUE_FAMILIES`.
    queue_position: usize,
    family_position: usize,
    /// First key that was not read yet.
    next_key: Vec<u8>,
    /// Rows that are not part of a piece yet.
    rows: VecDeque<SnapshotRow>,
    /// Number of rows in all pieces.
    rows_written: u64,
    stage: ReadStage,
}

/// Next part of the snapshot.
enum ReadStage {
    Queues,
    Group,
    End,
    Finished,
}

/// A row to be written.
struct SnapshotRow {
    family: u8,
    key: Box<[u8]>,
    value: RowValue,
    /// Length of the value in bytes.
    total: u64,
    /// Bytes already written to earlier pieces.
    at: u64,
}

enum RowValue {
    Bytes(Box<[u8]>),
    /// Read sequentially.
    File(File),
}

impl ColdStore {
    /// Takes a snapshot of the current state. It contains each batch completely or not at all. Deleted data
    /// keeps its disk space until the snapshot is dropped.
    ///
    /// # Errors
    /// When files cannot be pinned.
    pub fn snapshot(&self, scope: SnapshotScope) -> Result<ColdSnapshot<'_>, StorageError> {
        let write_lock = self.large_chunks.block_writes();
        let large = self.large_chunks.pin(&scope.queues)?.into();
        let view = self.engine.snapshot();
        drop(write_lock);
        let next_key = scope.queues.first().map_or_else(Vec::new, |queue| keys::queue(*queue).to_vec());
        Ok(ColdSnapshot {
            store: self,
            view,
            scope,
            large,
            queue_position: 0,
            family_position: 0,
            next_key,
            rows: VecDeque::new(),
            rows_written: 0,
            stage: ReadStage::Queues,
        })
    }
}

impl ColdSnapshot<'_> {
    /// Returns the next piece, or `None` after the last one.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn next_piece(&mut self) -> Result<Option<Vec<u8>>, StorageError> {
        let store = self.store;
        let mut piece = Vec::new();
        while let Some(row) = self.next_row()? {
            let left = usize::try_from(row.total - row.at).unwrap_or(usize::MAX);
            let len = left.min(SNAPSHOT_PIECE_BYTES);
            if !piece.is_empty() && piece.len() + len > SNAPSHOT_PIECE_BYTES {
                break;
            }
            row.write_to(&mut piece, len).map_err(StorageError::io("read a chunk of", &store.dir))?;
            let is_whole = row.at == row.total;
            if is_whole {
                self.rows.pop_front();
            }
            self.rows_written += 1;
        }
        Ok((!piece.is_empty()).then_some(piece))
    }

    fn next_row(&mut self) -> Result<Option<&mut SnapshotRow>, StorageError> {
        while self.rows.is_empty() {
            match self.stage {
                ReadStage::Queues => self.read_queues()?,
                ReadStage::Group => self.read_group()?,
                ReadStage::End => {
                    let count = self.rows_written.to_le_bytes().into();
                    self.rows.push_back(SnapshotRow::of(END_MARKER, Box::default(), count));
                    self.stage = ReadStage::Finished;
                }
                ReadStage::Finished => return Ok(None),
            }
        }
        Ok(self.rows.front_mut())
    }

    fn read_queues(&mut self) -> Result<(), StorageError> {
        if let Some(pinned) = self.large.pop_front() {
            self.rows.push_back(open_large_chunk(&pinned)?);
        } else if let Some(queue) = self.scope.queues.get(self.queue_position).copied() {
            self.read_queue_rows(queue)?;
        } else {
            self.stage = ReadStage::Group;
        }
        Ok(())
    }

    /// Reads rows of a queue and family, and advances to the next ones at the end.
    fn read_queue_rows(&mut self, queue: u64) -> Result<(), StorageError> {
        let family = QUEUE_FAMILIES[self.family_position];
        let end = keys::queue_end(queue);
        let mut bytes = 0;
        let mut is_end = true;
        for row in self.view.rows(family, Some((self.next_key.clone(), end.to_vec()))) {
            let (key, value) = row?;
            if bytes >= SNAPSHOT_PIECE_BYTES {
                (self.next_key, is_end) = (key.into_vec(), false);
                break;
            }
            bytes += ROW_HEADER_BYTES + key.len() + value.len();
            self.rows.push_back(SnapshotRow::of(family as u8, key, value));
        }
        if is_end {
            self.family_position += 1;
            if self.family_position == QUEUE_FAMILIES.len() {
                self.family_position = 0;
                self.queue_position += 1;
            }
            let queue = self.scope.queues.get(self.queue_position).copied();
            self.next_key = queue.map_or_else(Vec::new, |queue| keys::queue(queue).to_vec());
        }
        Ok(())
    }

    fn read_group(&mut self) -> Result<(), StorageError> {
        for name in &self.scope.names {
            let key = keys::group(self.scope.group, name);
            let end = [key.as_slice(), &[0]].concat();
            for row in self.view.rows(Family::Default, Some((key, end))) {
                let (key, value) = row?;
                self.rows.push_back(SnapshotRow::of(Family::Default as u8, key, value));
            }
        }
        self.stage = ReadStage::End;
        Ok(())
    }
}

fn open_large_chunk(pinned: &PinnedChunk) -> Result<SnapshotRow, StorageError> {
    let file = File::open(pinned.path()).map_err(StorageError::io("open", pinned.path()))?;
    let total = file.metadata().map_err(StorageError::io("read the metadata of", pinned.path()))?.len();
    let (queue, first) = pinned.key();
    Ok(SnapshotRow {
        family: LARGE_CHUNK_MARKER,
        key: keys::chunk(queue, first).into(),
        value: RowValue::File(file),
        total,
        at: 0,
    })
}

impl SnapshotRow {
    fn of(family: u8, key: Box<[u8]>, value: Box<[u8]>) -> Self {
        let total = value.len() as u64;
        Self { family, key, value: RowValue::Bytes(value), total, at: 0 }
    }

    /// Appends the next `len` bytes of the value to a piece.
    fn write_to(&mut self, piece: &mut Vec<u8>, len: usize) -> io::Result<()> {
        let too_long = |_| io::Error::from(io::ErrorKind::InvalidData);
        piece.reserve(ROW_HEADER_BYTES + self.key.len() + len);
        piece.push(self.family);
        piece.push(u8::try_from(self.key.len()).map_err(too_long)?);
        piece.extend_from_slice(&self.total.to_le_bytes());
        piece.extend_from_slice(&self.at.to_le_bytes());
        piece.extend_from_slice(&u32::try_from(len).map_err(too_long)?.to_le_bytes());
        piece.extend_from_slice(&self.key);
        let start = piece.len();
        match &mut self.value {
            RowValue::Bytes(value) => {
                let from = usize::try_from(self.at).map_err(too_long)?;
                piece.extend_from_slice(&value[from..from + len]);
            }
            RowValue::File(file) => {
                piece.resize(start + len, 0);
                file.read_exact(&mut piece[start..])?;
            }
        }
        self.at += len as u64;
        Ok(())
    }
}
