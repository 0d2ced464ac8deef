//! Writes segments with direct I/O: whole blocks from one aligned buffer.
//!
//! The page cache would add a second copy of the data, pages that are never read, and work at each sync.

use std::{
    io::{self, ErrorKind, IoSlice},
    os::unix::fs::FileExt,
};

use warren_platform::fs::{File, set_direct};

use super::file::LogFile;
use crate::unreadable::is_lost_data;

/// Alignment of offsets, lengths and addresses in bytes. No disks with larger blocks are known.
const BLOCK_BYTES: usize = 4096;

/// Maximum number of bytes per write.
const BUFFER_BYTES: usize = 512 * 1024;

/// A write below [`SMALL_WRITE_BYTES`] that reaches a new block is extended to this size with zeros.
///
/// A file system such as ext4 notes in its journal when an allocated block is written for the first time, and the next
/// sync must then write the journal too. Without the zeros, every few messages would pay for that.
const ZEROED_BYTES: usize = 256 * 1024;
const SMALL_WRITE_BYTES: usize = 16 * 1024;

/// A segment file written with direct I/O.
///
/// The last block is rewritten with more content until it is full. Bytes written earlier do not change, so a
/// torn write cannot damage them.
pub(super) struct DirectFile {
    file: File,
    memory: Vec<u8>,
    /// Start of the aligned part of `memory`.
    start: usize,
    /// File offset of the first block in the buffer.
    block_offset: u64,
    /// Used bytes of that block.
    used: usize,
    /// File offset up to which blocks were written, with records or zeros.
    written_end: u64,
    file_bytes: u64,
}

impl DirectFile {
    /// Continues `file` after its first `at` bytes. Returns the file itself if direct I/O is not possible, or
    /// if its length is not a multiple of the block size.
    pub(super) fn open(file: File, at: u64) -> io::Result<Result<Self, File>> {
        let file_bytes = file.metadata()?.len();
        if file_bytes % BLOCK_BYTES as u64 != 0 {
            return Ok(Err(file));
        }
        let memory = vec![0; BUFFER_BYTES + BLOCK_BYTES];
        let start = memory.as_ptr().align_offset(BLOCK_BYTES);
        let in_block = at % BLOCK_BYTES as u64;
        let used = usize::try_from(in_block).unwrap_or(0);
        let mut direct = Self {
            file,
            memory,
            start,
            block_offset: at - in_block,
            used,
            written_end: at.next_multiple_of(BLOCK_BYTES as u64),
            file_bytes,
        };
        match direct.file.read_exact_at(&mut direct.memory[start..start + used], direct.block_offset) {
            // An unreadable sector is damage, which the scrubber reports. It need not stop the node.
            Err(error) if is_lost_data(&error) => return Ok(Err(direct.file)),
            read => read?,
        }
        if !set_direct(&direct.file, true) {
            return Ok(Err(direct.file));
        }
        match direct.write_blocks(used) {
            Ok(()) => Ok(Ok(direct)),
            // The file system accepts the flag but rejects the write, perhaps because it needs another block
            // size.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
                set_direct(&direct.file, false);
                Ok(Err(direct.file))
            }
            Err(error) => Err(error),
        }
    }

    fn buffer(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + BUFFER_BYTES]
    }

    /// Writes the first `len` bytes of the buffer, padded with zeros to whole blocks.
    fn write_blocks(&mut self, len: usize) -> io::Result<()> {
        let mut whole = len.next_multiple_of(BLOCK_BYTES);
        if whole <= SMALL_WRITE_BYTES && self.block_offset + whole as u64 > self.written_end {
            let room = self.file_bytes.saturating_sub(self.block_offset);
            whole = whole.max(usize::try_from(room).map_or(ZEROED_BYTES, |room| room.min(ZEROED_BYTES)));
        }
        self.written_end = self.written_end.max(self.block_offset + whole as u64);
        self.buffer()[len..whole].fill(0);
        let start = self.start;
        self.file.write_all_at(&self.memory[start..start + whole], self.block_offset)
    }
}

impl LogFile for DirectFile {
    fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let before = self.used;
        let mut end = before;
        for part in parts {
            let taken = part.len().min(BUFFER_BYTES - end);
            self.buffer()[end..end + taken].copy_from_slice(&part[..taken]);
            end += taken;
        }
        self.write_blocks(end)?;
        let full = end - end % BLOCK_BYTES;
        self.buffer().copy_within(full..end, 0);
        self.block_offset += full as u64;
        self.used = end - full;
        Ok(end - before)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::file::write_all;
    use proptest::prelude::*;
    use std::io::Write;

    fn file(begin: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(begin).unwrap();
        file.set_len(4 << 20).unwrap();
        file
    }

    #[test]
    fn zeros_ahead_change_neither_the_records_nor_the_length() {
        const LENGTH: usize = ZEROED_BYTES + 8 * BLOCK_BYTES;
        let mut original = tempfile::tempfile().unwrap();
        original.write_all(&vec![0xff; LENGTH]).unwrap();
        let reader = original.try_clone().unwrap();
        let Ok(mut direct) = DirectFile::open(original, 0).unwrap() else { return };
        let expected: Vec<_> = (0..LENGTH - 3 * BLOCK_BYTES).map(|at| (at % 251).to_le_bytes()[0]).collect();
        expected.chunks(1000).for_each(|part| write_all(&mut direct, &mut [IoSlice::new(part)]).unwrap());
        set_direct(&reader, false);
        let mut found = vec![1; LENGTH];
        reader.read_exact_at(&mut found, 0).unwrap();
        assert!(found == [expected, vec![0; 3 * BLOCK_BYTES]].concat(), "the file differs");
        assert_eq!(reader.metadata().unwrap().len(), LENGTH as u64);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn direct_writes_match_the_file_content(
            begin in prop::collection::vec(any::<u8>(), 0..9000),
            writes in prop::collection::vec(prop::collection::vec((any::<u8>(), 0usize..300_000), 1..5), 1..4),
        ) {
            let original = file(&begin);
            let reader = original.try_clone().unwrap();
            // Without support for direct I/O there is nothing to test.
            if let Ok(mut direct) = DirectFile::open(original, begin.len() as u64).unwrap() {
                let mut expected = begin;
                for parts in &writes {
                    let parts: Vec<_> = parts.iter().map(|(byte, len)| vec![*byte; *len]).collect();
                    let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
                    write_all(&mut direct, &mut slices).unwrap();
                    expected.extend(parts.concat());
                }
                direct.sync().unwrap();
                let mut found = vec![0; expected.len()];
                set_direct(&reader, false);
                reader.read_exact_at(&mut found, 0).unwrap();
                prop_assert!(found == expected, "the file differs");
            }
        }
    }
}
