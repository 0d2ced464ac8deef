//! Reads a segment that may be torn or damaged, through a window. A record in an unreadable sector is invalid, like one
//! with a wrong checksum.

use std::io;

use bytes::Bytes;
use warren_platform::fs::File;

use super::record::{BodyReference, Form, RECORD_ALIGNMENT, RECORD_HEADER_LEN, RecordHeader};
use crate::shared_buffers::share;
use crate::unreadable::read_around;

/// Window size for reading all records, in bytes.
const WINDOW_BYTES: u64 = 1 << 20;

/// Reads the records of a segment up to `limit`.
pub(super) struct Scan<'f> {
    file: &'f File,
    seed: u32,
    limit: u64,
    /// Size of the window.
    window_bytes: u64,
    /// Bytes of the file from `start` on.
    window: Vec<u8>,
    start: u64,
}

impl<'f> Scan<'f> {
    pub(super) fn new(file: &'f File, seed: u32, limit: u64) -> Self {
        Self { file, seed, limit, window_bytes: WINDOW_BYTES, window: Vec::new(), start: 0 }
    }

    /// Sets the window size in bytes.
    pub(super) fn with_window(self, window_bytes: u64) -> Self {
        Self { window_bytes, ..self }
    }

    /// Returns the record at `at` if it is complete and valid.
    pub(super) fn record(&mut self, at: u64) -> io::Result<Option<(RecordHeader, &[u8])>> {
        let Some(head) = self.header(at)? else { return Ok(None) };
        if head.size() > self.limit - at {
            return Ok(None);
        }
        let seed = self.seed;
        let payload = self.bytes(at + RECORD_HEADER_LEN as u64, u64::from(head.len))?.unwrap_or_default();
        Ok(head.matches(payload, seed).then_some((head, payload)))
    }

    /// Returns the body that a record refers to, or `None` if it is damaged.
    fn body(&mut self, reference: BodyReference) -> io::Result<Option<Vec<u8>>> {
        if u64::from(reference.len) > self.limit {
            return Ok(None);
        }
        let mut body = vec![0; reference.len as usize];
        let (mut offset, mut missing) = (reference.offset, body.len());
        while let Some((header, payload)) = self.record(offset)? {
            let part = &payload[payload.len().saturating_sub(missing)..];
            body[missing - part.len()..missing].copy_from_slice(part);
            missing -= part.len();
            if missing == 0 {
                return Ok(Some(body));
            }
            if header.form != Form::Piece || header.index >= offset {
                break;
            }
            offset = header.index;
        }
        Ok(None)
    }

    /// Returns the record at `at` if its header is valid, without verifying the payload. That is empty if the file
    /// ends before it.
    pub(super) fn unverified_record(&mut self, at: u64) -> io::Result<Option<(RecordHeader, &[u8])>> {
        let Some(head) = self.header(at)? else { return Ok(None) };
        Ok(Some((head, self.bytes(at + RECORD_HEADER_LEN as u64, u64::from(head.len))?.unwrap_or_default())))
    }

    /// Returns the offset of the next valid record after the damaged header at `at`, or the limit if there is none.
    pub(super) fn next_record(&mut self, at: u64) -> io::Result<u64> {
        let mut next = at + RECORD_ALIGNMENT;
        while next < self.limit {
            if self.record(next)?.is_some() {
                return Ok(next);
            }
            next += RECORD_ALIGNMENT;
        }
        Ok(self.limit)
    }

    /// Returns the highest offset that a mark after `at` reports as synced, or 0 if there is none.
    pub(super) fn highest_synced_offset(&mut self, at: u64) -> io::Result<u64> {
        let (mut highest, mut at, seed) = (0, at, self.seed);
        while let Some(bytes) = self.bytes(at, RECORD_HEADER_LEN as u64)? {
            if RecordHeader::may_be_mark(bytes)
                && let Some(mark) = RecordHeader::decode(bytes, seed)
                && mark.index <= at
            {
                highest = highest.max(mark.index);
            }
            at += RECORD_ALIGNMENT;
        }
        Ok(highest)
    }

    /// Returns the record header at `at` if it is valid.
    pub(super) fn header(&mut self, at: u64) -> io::Result<Option<RecordHeader>> {
        let seed = self.seed;
        Ok(self.bytes(at, RECORD_HEADER_LEN as u64)?.and_then(|bytes| RecordHeader::decode(bytes, seed)))
    }

    /// Returns `len` bytes at `at`, or `None` if they exceed the limit.
    fn bytes(&mut self, at: u64, len: u64) -> io::Result<Option<&[u8]>> {
        let Some(end) = at.checked_add(len).filter(|end| *end <= self.limit) else { return Ok(None) };
        if at < self.start || end > self.start + self.window.len() as u64 {
            self.fill(at, len.max(self.window_bytes).min(self.limit - at))?;
        }
        let (from, to) = (at - self.start, end - self.start);
        Ok(Some(&self.window[usize_of(from)?..usize_of(to)?]))
    }

    fn fill(&mut self, start: u64, len: u64) -> io::Result<()> {
        self.window.resize(usize_of(len)?, 0);
        self.start = start;
        read_around(self.file, &mut self.window, start)
    }
}

/// The body that a record has referred to last. The records that share it are usually next to each other.
#[derive(Default)]
pub(super) struct OriginalBody {
    offset: u64,
    bytes: Bytes,
}

impl OriginalBody {
    /// Returns the head of a payload with a reference, and the body. Returns `None` if it is damaged.
    pub(super) fn read<'a>(
        &'a mut self,
        scan: &mut Scan<'_>,
        payload: &'a [u8],
    ) -> io::Result<Option<(&'a [u8], &'a Bytes)>> {
        let Some((head, reference)) = BodyReference::decode(payload) else { return Ok(None) };
        if reference.offset != self.offset {
            let Some(body) = scan.body(reference)? else { return Ok(None) };
            *self = Self { offset: reference.offset, bytes: share(body.into(), reference.queues as usize) };
        }
        Ok(Some((head, &self.bytes)))
    }
}

fn usize_of(value: u64) -> io::Result<usize> {
    usize::try_from(value).map_err(|_| io::ErrorKind::FileTooLarge.into())
}
