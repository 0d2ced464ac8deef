//! Finds the tables of a flush that a crash has interrupted, for a store whose list of files is lost.
//!
//! A flush writes one table for each column family, and takes effect when the manifest lists them all. RocksDB's repair
//! uses every table that it finds instead. After a kill between two tables it would combine new descriptors with old chunks,
//! and the salvage would drop messages as damaged that the log still has.
//!
//! The tables are written in any order. But the family `default` has a copy of all rows, and of a mark that changes with each
//! write of chunks. So the newest tables are left out until the families agree. `an_interrupted_flush_is_left_out` tests this.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use super::{Rocks, locations};
use crate::cold::{batch::Family, engine::Engine};

/// The key of the mark, in `default` and in `data`. It is above those of all queues.
pub(super) const MARK_KEY: &[u8] = b"\xffwritten";
/// The last bytes of each complete table.
const TABLE_MAGIC: [u8; 8] = 0x88e2_41b7_85f4_cff7_u64.to_le_bytes();

/// Returns the number in the name of a file of RocksDB.
pub(super) fn file_number(path: &Path) -> Option<u64> {
    path.file_stem()?.to_str()?.parse().ok()
}

/// Whether a table was written to its end.
pub(super) fn is_complete(table: &Path) -> bool {
    let mut end = [0; TABLE_MAGIC.len()];
    let read = |mut file: File| file.seek(SeekFrom::End(-8)).and_then(|_| file.read_exact(&mut end));
    File::open(table).and_then(read).is_ok() && end == TABLE_MAGIC
}

/// Whether all column families of a repaired store are from the same moment.
pub(super) fn families_agree(repaired: &Rocks) -> bool {
    let mark = |family| repaired.get(family, MARK_KEY).ok().flatten();
    let rows = |at: &'static (Family, &[u8])| {
        repaired.rows_at(at).map_while(Result::ok).map(|(key, value)| (key[at.1.len()..].to_vec(), value))
    };
    let mut copies = Family::ALL.into_iter().flat_map(|family| locations(family).windows(2));
    mark(Family::Default) == mark(Family::Data) && copies.all(|pair| rows(&pair[0]).eq(rows(&pair[1])))
}
