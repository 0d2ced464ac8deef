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
    io::{self, Read},
    iter::Peekable,
    sync::atomic::Ordering,
};

use bytes::Bytes;
use warren_platform::fs::File;

use super::{
    ColdStore,
    batch::Family,
    engine::View,
    keys,
    large_chunks::{PinnedChunk, read_file},
};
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

impl SnapshotScope {
    /// Returns the ranges of all rows, in the order of the snapshot.
    fn into_ranges(self) -> Box<dyn Iterator<Item = RowRange> + Send> {
        let Self { queues, group, names } = self;
        let of_queue = |queue| {
            QUEUE_FAMILIES.map(|family| RowRange {
                family,
                from: keys::queue(queue).to_vec(),
                to: keys::queue_end(queue).to_vec(),
            })
        };
        let of_name = move |name| {
            let key = keys::group(group, name);
            RowRange { family: Family::Default, to: [key.as_slice(), &[0]].concat(), from: key }
        };
        Box::new(queues.into_iter().flat_map(of_queue).chain(names.into_iter().map(of_name)))
    }
}

/// A snapshot being read.
pub struct ColdSnapshot<'s> {
    store: &'s ColdStore,
    view: Box<dyn View + Send + 's>,
    large: VecDeque<PinnedChunk>,
    /// Rows that were not read yet.
    ranges: Peekable<Box<dyn Iterator<Item = RowRange> + Send>>,
    /// Rows that are not part of a piece yet.
    rows: VecDeque<SnapshotRow>,
    /// Number of rows in all pieces.
    rows_written: u64,
    /// Whether the end marker was added to `rows`.
    has_ended: bool,
}

/// The rows from the key `from` up to and excluding `to`.
struct RowRange {
    family: Family,
    from: Vec<u8>,
    to: Vec<u8>,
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
        let ranges = scope.into_ranges().peekable();
        Ok(ColdSnapshot {
            store: self,
            view,
            large,
            ranges,
            rows: VecDeque::new(),
            rows_written: 0,
            has_ended: false,
        })
    }
}

impl Drop for ColdSnapshot<'_> {
    fn drop(&mut self) {
        self.store.has_changed.store(true, Ordering::Relaxed);
    }
}

impl ColdSnapshot<'_> {
    /// Like [`ColdStore::get_chunk`], for a snapshot that is not read in pieces.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn get_chunk(&self, queue: u64, number: u64) -> Result<Option<Bytes>, StorageError> {
        if let Ok(at) = self.large.binary_search_by_key(&(queue, number), PinnedChunk::key) {
            return read_file(self.large[at].path());
        }
        let key = keys::chunk(queue, number);
        let row = self.view.rows(Family::Data, Some((key.to_vec(), [&key[..], &[0]].concat()))).next();
        row.map(|row| self.store.unpack(row?.1.into())).transpose()
    }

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
            row.write_to(&mut piece, len).map_err(StorageError::read(&store.dir, 0))?;
            if row.at == row.total {
                self.rows.pop_front();
            }
            self.rows_written += 1;
        }
        Ok((!piece.is_empty()).then_some(piece))
    }

    fn next_row(&mut self) -> Result<Option<&mut SnapshotRow>, StorageError> {
        while self.rows.is_empty() && !self.has_ended {
            self.read_rows()?;
        }
        Ok(self.rows.front_mut())
    }

    /// Reads the next large chunk, or else rows of the next range for about one piece, or else adds the end marker.
    fn read_rows(&mut self) -> Result<(), StorageError> {
        if let Some(pinned) = self.large.pop_front() {
            self.rows.push_back(open_large_chunk(&pinned)?);
            return Ok(());
        }
        let Some(range) = self.ranges.peek_mut() else {
            let count = self.rows_written.to_le_bytes().into();
            self.rows.push_back(SnapshotRow::of(END_MARKER, Box::default(), count));
            self.has_ended = true;
            return Ok(());
        };
        let mut bytes = 0;
        for row in self.view.rows(range.family, Some((range.from.clone(), range.to.clone()))) {
            let (key, value) = row?;
            if bytes >= SNAPSHOT_PIECE_BYTES {
                range.from = key.into_vec();
                return Ok(());
            }
            bytes += ROW_HEADER_BYTES + key.len() + value.len();
            self.rows.push_back(SnapshotRow::of(range.family as u8, key, value));
        }
        self.ranges.next();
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
