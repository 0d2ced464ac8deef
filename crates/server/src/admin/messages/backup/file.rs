//! The backup file. It is written and read from front to back, so that it can be a pipe. Numbers are little endian.
//!
//! ```text
//! "WARRENBK", u32 version
//! block: contents   JSON: the definitions, and the sources of the messages
//! block: messages   saved messages of one source; any number of these blocks
//! block: end        JSON: the number of messages of each source
//!
//! a block: u8 kind, u32 source, u32 length, u32 checksum, payload, u32 checksum
//! ```
//!
//! Each checksum is the CRC-32C of all earlier bytes of the file except the checksums. So blocks that are missing or
//! exchanged are noticed too, and a damaged length is noticed before memory is allocated for it. A forged
//! length has a valid checksum, so the memory for a block grows only with the bytes that arrive.
//!
//! Each release must read the files of all earlier ones. A change needs a new `VERSION` and a further file in
//! `amqp-tests/fixtures/backup`, all of which `backup::files_of_all_versions_can_be_restored` restores.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::BackupSource;
use super::saved_message::{SAVED_BYTES_MAX, SavedMessage};

const MAGIC: &[u8; 8] = b"WARRENBK";
const VERSION: u32 = 1;

/// A block is read in steps of this size.
const STEP_BYTES: usize = 4 << 20;

const CONTENTS: u8 = 1;
const MESSAGES: u8 = 2;
const END: u8 = 3;

/// The first block of a file.
#[derive(Debug, Deserialize, Serialize)]
pub struct Contents {
    /// When the backup began, Unix milliseconds.
    pub began_ms: u64,
    pub definitions: Value,
    pub sources: Vec<BackupSource>,
}

/// Writes a file. Errors are those of the output.
#[derive(Debug)]
pub struct FileWriter<W> {
    out: W,
    checksum: u32,
    counts: Vec<u64>,
    bytes: u64,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents them")]
impl<W: Write> FileWriter<W> {
    pub fn begin(out: W, contents: &Contents) -> io::Result<Self> {
        let mut writer = Self { out, checksum: 0, counts: vec![0; contents.sources.len()], bytes: 0 };
        writer.write(MAGIC)?;
        writer.write(&VERSION.to_le_bytes())?;
        writer.write_block(CONTENTS, 0, &serde_json::to_vec(contents)?)?;
        Ok(writer)
    }

    /// Adds `count` saved messages of the source at this position in the contents.
    pub fn add(&mut self, source: usize, messages: &[u8], count: u64) -> io::Result<()> {
        self.counts[source] += count;
        if count == 0 { Ok(()) } else { self.write_block(MESSAGES, source, messages) }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the end mark. Returns the number of messages of each source.
    pub fn finish(mut self) -> io::Result<Vec<u64>> {
        self.write_block(END, 0, &serde_json::to_vec(&self.counts)?)?;
        self.out.flush()?;
        Ok(self.counts)
    }

    fn write_block(&mut self, kind: u8, source: usize, payload: &[u8]) -> io::Result<()> {
        if payload.len() > SAVED_BYTES_MAX {
            return Err(io::Error::other("a block is too large: save each vhost separately"));
        }
        self.write(&[kind])?;
        for number in [source, payload.len()] {
            self.write(&u32::try_from(number).map_err(io::Error::other)?.to_le_bytes())?;
        }
        self.write_checksum()?;
        self.write(payload)?;
        self.write_checksum()
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        self.bytes += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    fn write_checksum(&mut self) -> io::Result<()> {
        self.bytes += size_of::<u32>() as u64;
        self.out.write_all(&self.checksum.to_le_bytes())
    }
}

/// Errors are texts that name the position.
#[derive(Debug)]
pub struct FileReader<R> {
    input: R,
    checksum: u32,
    position: u64,
    /// The position of the block that was read last.
    block_position: u64,
    counts: Vec<u64>,
}

/// Saved messages that have passed all checks.
#[derive(Debug)]
pub struct Block {
    /// The position of their source in the contents.
    pub source: usize,
    pub messages: Vec<u8>,
    pub count: u64,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents them")]
impl<R: Read> FileReader<R> {
    pub fn begin(input: R) -> Result<(Self, Contents), String> {
        let mut reader = Self { input, checksum: 0, position: 0, block_position: 0, counts: Vec::new() };
        if reader.read_array()? != *MAGIC {
            return Err("it is not a Warren backup, or is damaged at byte 0".to_owned());
        }
        let version = u32::from_le_bytes(reader.read_array()?);
        if version != VERSION {
            return Err(format!(
                "it has the format version {version} at byte {}, but this release reads only version \
                 {VERSION}: the file needs a newer release, or is damaged",
                MAGIC.len()
            ));
        }
        let contents: Contents = match reader.read_block()? {
            (CONTENTS, _, json) => reader.parse(&json)?,
            _ => return Err(reader.damaged("the contents are missing")),
        };
        if contents
            .sources
            .iter()
            .any(|it| it.name.vhost.len().max(it.name.queue.len()) > usize::from(u8::MAX))
        {
            return Err(reader.damaged("a name has more than 255 bytes"));
        }
        reader.counts = vec![0; contents.sources.len()];
        Ok((reader, contents))
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the next messages, or `None` after the end mark was found and checked.
    pub fn next_block(&mut self) -> Result<Option<Block>, String> {
        match self.read_block()? {
            (MESSAGES, source, messages) if source < self.counts.len() => {
                let count =
                    SavedMessage::decode_all(&messages).try_fold(0, |count, it| it.map(|_| count + 1));
                let count = count.ok_or_else(|| self.damaged("a message is invalid"))?;
                self.counts[source] += count;
                Ok(Some(Block { source, messages, count }))
            }
            (END, _, json) => {
                if self.parse::<Vec<u64>>(&json)? != self.counts {
                    return Err(self.damaged("the message counts in the end mark do not match the blocks"));
                }
                match self.input.read(&mut [0]) {
                    Ok(0) => Ok(None),
                    Ok(_) => Err(format!("it continues after its end mark, at byte {}", self.position)),
                    Err(error) => Err(self.unreadable(&error)),
                }
            }
            _ => Err(self.damaged("its kind or source is unknown")),
        }
    }

    fn read_block(&mut self) -> Result<(u8, usize, Vec<u8>), String> {
        self.block_position = self.position;
        let [kind] = self.read_array()?;
        let source = u32::from_le_bytes(self.read_array()?) as usize;
        let length = u32::from_le_bytes(self.read_array()?) as usize;
        self.verify_checksum()?;
        if length > SAVED_BYTES_MAX {
            return Err(self.damaged("it is too long"));
        }
        let mut payload = Vec::new();
        while payload.len() < length {
            let start = payload.len();
            payload.resize(length.min(start + STEP_BYTES), 0);
            self.read(&mut payload[start..])?;
        }
        self.verify_checksum()?;
        Ok((kind, source, payload))
    }

    fn verify_checksum(&mut self) -> Result<(), String> {
        let expected = self.checksum;
        let found = u32::from_le_bytes(self.read_array()?);
        self.checksum = expected;
        if found == expected { Ok(()) } else { Err(self.damaged("its checksum is wrong")) }
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        let mut bytes = [0; N];
        self.read(&mut bytes).map(|()| bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> Result<(), String> {
        let mut filled = 0;
        while filled < bytes.len() {
            match self.input.read(&mut bytes[filled..]) {
                Ok(0) => {
                    return Err(format!("it is truncated at byte {}, before its end mark", self.position));
                }
                Ok(length) => (filled, self.position) = (filled + length, self.position + length as u64),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.unreadable(&error)),
            }
        }
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }

    fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T, String> {
        serde_json::from_slice(json).map_err(|error| self.damaged(&error.to_string()))
    }

    fn damaged(&self, reason: &str) -> String {
        format!("the block at byte {} is damaged: {reason}", self.block_position)
    }

    fn unreadable(&self, error: &io::Error) -> String {
        format!("it cannot be read at byte {}: {error}", self.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &[u8] = include_bytes!("../../../../../../amqp-tests/fixtures/backup/version-1");

    fn read_all(file: &[u8]) -> Result<(), String> {
        let (mut reader, _) = FileReader::begin(file)?;
        while reader.next_block()?.is_some() {}
        Ok(())
    }

    #[test]
    fn every_truncation_and_a_flipped_bit_in_every_byte_are_refused() {
        assert_eq!(read_all(FILE), Ok(()));
        for at in 0..FILE.len() {
            let reason = read_all(&FILE[..at]).unwrap_err();
            assert!(reason.contains(&format!("truncated at byte {at},")), "{reason}");
            let mut damaged = FILE.to_vec();
            damaged[at] ^= 1 << (at % 8);
            let reason = read_all(&damaged).unwrap_err();
            assert!(reason.contains("at byte "), "{reason}");
        }
    }
}
